//! The simulated disk: real files in a temporary directory, plus a record of what is not durable.
//!
//! The real files act as the page cache. Nothing is ever synced for real. A power loss rewrites the
//! files to a state that [`FileSystem`] allows: each unsynced sector, length and name change is
//! kept or lost on its own. Files that a program writes by other means count as durable at once,
//! so a state machine can use any storage library.

use super::{
    process::Context,
    state::{State, lock},
    world::World,
};
use consensus_core::{
    NodeId,
    storage::wal::{FileSystem, LogFile, RealFileSystem},
};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

const SECTOR_BYTES: u64 = 512;

/// The capacity that a disk without a [`Volume`] reports. A node derives its segment size from
/// it, so short runs fill many segments.
const DEFAULT_CAPACITY_BYTES: u64 = 4 << 20;

/// Creating a file on a [`Volume`] needs this much free space, as on XFS.
const CREATION_BYTES: u64 = 32 << 10;

/// A directory whose files together cannot exceed a capacity.
struct Volume {
    dir: PathBuf,
    capacity: u64,
    used_bytes: u64,
}

/// The total length of the files at or below `path`.
fn bytes_below(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_below(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.len()),
    }
}

impl World {
    /// Puts the data directory `dir` of `machine` on a volume of `capacity_bytes` bytes, which its node
    /// can fill. Call it again to resize the volume.
    pub fn set_volume(&self, machine: NodeId, dir: &Path, capacity_bytes: u64) {
        self.with_slot(machine, |slot| {
            let volume = &mut lock(&slot.machine.disk).volume;
            let previous_volume = volume.take().filter(|volume| volume.dir == dir);
            let used_bytes =
                previous_volume.map_or_else(|| bytes_below(dir), |volume| volume.used_bytes);
            let dir = dir.to_owned();
            *volume = Some(Volume { dir, capacity: capacity_bytes, used_bytes });
        });
    }

    /// Cuts the power of `machine` when it next shrinks a deleted log segment. A random power loss
    /// almost never hits that moment.
    #[doc(hidden)]
    pub fn lose_power_at_shrink(&self, machine: NodeId, is_armed: bool) {
        self.with_slot(machine, |slot| lock(&slot.machine.disk).loses_power_at_shrink = is_armed);
    }

    /// The bytes that `machine` has written to its disk.
    #[doc(hidden)]
    #[must_use]
    pub fn written_bytes(&self, machine: NodeId) -> u64 {
        self.with_slot(machine, |slot| lock(&slot.machine.disk).written_bytes)
    }

    /// The free bytes on the disk of `machine`. `None` if they are unlimited.
    #[must_use]
    pub fn free_space(&self, machine: NodeId) -> Option<u64> {
        self.with_slot(machine, |slot| lock(&slot.machine.disk).available_bytes())
    }
}

enum FileChange {
    Write(u64, Vec<u8>),
    Length(u64),
}

impl FileChange {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Length(length) => content.resize(*length as usize, 0),
            Self::Write(offset, bytes) => {
                let (start, end) = (*offset as usize, *offset as usize + bytes.len());
                content.resize(content.len().max(end), 0);
                content[start..end].copy_from_slice(bytes);
            }
        }
    }
}

struct Journal {
    durable_content: Vec<u8>,
    unsynced_changes: Vec<FileChange>,
    /// A failed sync has dropped changes, so the real file may differ from `durable_content` for good.
    has_lost_changes: bool,
}

struct Inode {
    file: File,
    /// None until the first change.
    journal: Mutex<Option<Journal>>,
    /// Whether a name of the file has been removed or replaced. Saves a system call per dirty file and write.
    has_lost_name: AtomicBool,
}

impl Inode {
    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn has_name(&self) -> bool {
        !self.has_lost_name.load(Relaxed)
            || self.file.metadata().is_ok_and(|metadata| metadata.nlink() > 0)
    }

    fn content(&self) -> io::Result<Vec<u8>> {
        let mut content = vec![0; self.length()? as usize];
        self.file.read_exact_at(&mut content, 0)?;
        Ok(content)
    }
}

/// A name that referred to one file, or to none, and now refers to another.
struct Relink {
    path: PathBuf,
    old_inode: Option<Arc<Inode>>,
    new_inode: Option<Arc<Inode>>,
}

/// A fault that hits a later file operation.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trap {
    /// The power fails just before the operation.
    PowerLoss,
    /// The operation fails with an I/O error.
    Error,
}

#[derive(Default)]
pub(super) struct Disk {
    /// By inode number. The order differs between runs, so nothing may depend on it.
    inodes: BTreeMap<u64, Weak<Inode>>,
    /// The files whose content differs from their durable content.
    dirty_inodes: Vec<Arc<Inode>>,
    /// Name changes whose directory has not been synced. Those of one entry are atomic.
    relinks: Vec<Vec<Relink>>,
    /// The locks that the process holds, by sequence number.
    locks: BTreeMap<u64, Box<dyn Send>>,
    locks_taken: u64,
    /// The free bytes while the disk is nearly full.
    pub(super) free_bytes: Option<u64>,
    volume: Option<Volume>,
    written_bytes: u64,
    loses_power_at_shrink: bool,
    /// The number of reads that succeed before one fails.
    pub(super) reads_until_error: Option<u64>,
    /// A trap, and the number of modifying operations that succeed before it.
    pub(super) trap: Option<(Trap, u64)>,
    /// Set when the power has failed: the percentage of unsynced changes that survive.
    pub(super) power_loss_survival_percent: Option<u64>,
}

impl Disk {
    pub(super) fn release_locks(&mut self) {
        self.locks.clear();
    }

    fn inode(&mut self, path: &Path) -> io::Result<Option<Arc<Inode>>> {
        let file = match File::options().read(true).write(true).open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            open_result => open_result?,
        };
        self.inodes.retain(|_, inode| inode.strong_count() > 0);
        let weak_inode = self.inodes.entry(file.metadata()?.ino()).or_default();
        Ok(Some(weak_inode.upgrade().unwrap_or_else(|| {
            let (journal, has_lost_name) = Default::default();
            let inode = Arc::new(Inode { file, journal, has_lost_name });
            *weak_inode = Arc::downgrade(&inode);
            inode
        })))
    }

    fn available_bytes(&self) -> Option<u64> {
        let volume = self.volume.as_ref();
        let unused_bytes = volume.map(|volume| volume.capacity.saturating_sub(volume.used_bytes));
        unused_bytes.into_iter().chain(self.free_bytes).min()
    }

    /// Accounts for a file whose length changes.
    fn account_resize(&mut self, old_length: u64, new_length: u64) -> io::Result<()> {
        // A full volume is not an injected fault, so a node must not exit because of it.
        let exceeds_capacity = |volume: &Volume| {
            new_length > old_length
                && volume.used_bytes + (new_length - old_length) > volume.capacity
        };
        if self.volume.as_ref().is_some_and(exceeds_capacity) {
            return Err(ErrorKind::StorageFull.into());
        }
        if let Some(free_bytes) = &mut self.free_bytes {
            *free_bytes =
                (*free_bytes + old_length).checked_sub(new_length).ok_or(ErrorKind::StorageFull)?;
        }
        if let Some(volume) = &mut self.volume {
            volume.used_bytes = (volume.used_bytes + new_length).saturating_sub(old_length);
        }
        Ok(())
    }

    fn apply_change(&mut self, inode: &Arc<Inode>, change: FileChange) -> io::Result<()> {
        let length = inode.length()?;
        match &change {
            FileChange::Length(new_length) => self.account_resize(length, *new_length)?,
            FileChange::Write(offset, bytes) => {
                self.account_resize(length, length.max(offset + bytes.len() as u64))?
            }
        }
        let mut journal = lock(&inode.journal);
        let journal = match &mut *journal {
            Some(journal) => journal,
            None => journal.insert(Journal {
                durable_content: inode.content()?,
                unsynced_changes: Vec::new(),
                has_lost_changes: false,
            }),
        };
        match &change {
            FileChange::Length(new_length) => inode.file.set_len(*new_length)?,
            FileChange::Write(offset, bytes) => inode.file.write_all_at(bytes, *offset)?,
        }
        journal.unsynced_changes.push(change);
        if !self.dirty_inodes.iter().any(|dirty_inode| Arc::ptr_eq(dirty_inode, inode)) {
            // No power loss can bring back a file that nothing refers to.
            self.dirty_inodes.retain(|inode| Arc::strong_count(inode) > 1 || inode.has_name());
            self.dirty_inodes.push(Arc::clone(inode));
        }
        Ok(())
    }

    /// Reverts the files to a state that a power loss may leave, if the power has failed.
    pub(super) fn recover(&mut self, state: &State) -> io::Result<()> {
        let Some(survival_percent) = self.power_loss_survival_percent.take() else {
            return Ok(());
        };
        let survives = || state.random(1..=100) <= survival_percent;
        for inode in self.dirty_inodes.drain(..) {
            let Some(Journal { durable_content: mut content, unsynced_changes, .. }) =
                lock(&inode.journal).take()
            else {
                continue;
            };
            let sectors = unsynced_changes.into_iter().flat_map(split_into_sectors);
            sectors.filter(|_| survives()).for_each(|change| change.apply(&mut content));
            inode.file.set_len(content.len() as u64)?;
            inode.file.write_all_at(&content, 0)?;
        }
        let mut inodes_by_path = BTreeMap::new();
        for relinks in self.relinks.drain(..) {
            let is_retained = survives();
            for relink in relinks {
                let linked_inode = inodes_by_path.entry(relink.path).or_insert(relink.old_inode);
                if is_retained {
                    *linked_inode = relink.new_inode;
                }
            }
        }
        // An operator may have moved or deleted a whole directory in the meantime.
        inodes_by_path.retain(|path, _| path.parent().is_some_and(Path::exists));
        for (path, inode) in inodes_by_path {
            if path.exists() {
                fs::remove_file(&path)?;
            }
            if let Some(inode) = inode {
                fs::write(&path, inode.content()?)?;
            }
        }
        Ok(())
    }

    /// Makes everything durable, as the kernel does some time after a process has exited.
    pub(super) fn write_back(&mut self) {
        self.dirty_inodes.drain(..).for_each(|inode| *lock(&inode.journal) = None);
        self.relinks.clear();
    }
}

fn split_into_sectors(change: FileChange) -> Vec<FileChange> {
    let FileChange::Write(mut offset, bytes) = change else {
        return vec![change];
    };
    let (mut rest, mut sectors) = (&bytes[..], Vec::new());
    while !rest.is_empty() {
        let length = rest.len().min((SECTOR_BYTES - offset % SECTOR_BYTES) as usize);
        sectors.push(FileChange::Write(offset, rest[..length].to_vec()));
        (offset, rest) = (offset + length as u64, &rest[length..]);
    }
    sectors
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    CreateDir,
    Create,
    Rename,
    Remove,
    SyncDir,
    Write,
    Sync,
    Resize,
}

/// The disk of a machine as one process sees it.
pub(super) struct SimulatedFiles(pub(super) Arc<Context>);

impl SimulatedFiles {
    fn disk(&self) -> io::Result<MutexGuard<'_, Disk>> {
        match self.0.is_alive() {
            true => Ok(lock(&self.0.machine.disk)),
            false => Err(io::Error::other("the process has crashed")),
        }
    }

    /// Begins an operation that modifies the disk, unless a trap hits it.
    fn begin_modification(
        &self,
        operation: Operation,
        byte_count: u64,
    ) -> io::Result<MutexGuard<'_, Disk>> {
        let (context, mut disk) = (&self.0, self.disk()?);
        context.state.record_event([context.id, operation as u64, byte_count]);
        if disk.free_bytes.is_some() {
            // A node may be unable to start on a full disk.
            context.record_injected_error(ErrorKind::StorageFull.into());
        }
        match disk.trap.take() {
            None => {}
            Some((trap, remaining_operations @ 1..)) => {
                disk.trap = Some((trap, remaining_operations - 1))
            }
            Some((trap, 0)) => {
                context.log(format_args!("fault: {trap:?} at the file operation {operation:?}"));
                if matches!(trap, Trap::PowerLoss) {
                    disk.power_loss_survival_percent = Some(context.state.random(0..=100));
                    context.kill();
                }
                return Err(context.record_injected_error(io::Error::other("simulated I/O error")));
            }
        }
        Ok(disk)
    }

    /// Begins a read, unless a fault hits it.
    fn begin_read(&self) -> io::Result<()> {
        let mut disk = lock(&self.0.machine.disk);
        let remaining_reads = disk.reads_until_error.take();
        if remaining_reads == Some(0) {
            self.0.log("fault: a read fails");
            return Err(self.0.record_injected_error(io::Error::other("simulated read error")));
        }
        disk.reads_until_error = remaining_reads.map(|remaining_reads| remaining_reads - 1);
        Ok(())
    }

    fn register_lock(&self, guard: Option<Box<dyn Send>>) -> io::Result<Option<Box<dyn Send>>> {
        let mut disk = self.disk()?;
        Ok(guard.map(|guard| {
            disk.locks_taken += 1;
            let lock_number = disk.locks_taken;
            disk.locks.insert(lock_number, guard);
            Box::new(HeldLock(Arc::clone(&self.0), lock_number)) as _
        }))
    }

    fn file_handle(&self, inode: Option<Arc<Inode>>) -> io::Result<Box<dyn LogFile>> {
        let (files, inode) = (Self(Arc::clone(&self.0)), inode.ok_or(ErrorKind::NotFound)?);
        Ok(Box::new(SimulatedFile { files, inode, unlinked_from: None }))
    }
}

/// Releases a lock. A crash releases it even if this value has leaked.
struct HeldLock(Arc<Context>, u64);

impl Drop for HeldLock {
    fn drop(&mut self) {
        lock(&self.0.machine.disk).locks.remove(&self.1);
    }
}

impl FileSystem for SimulatedFiles {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let _disk = self.begin_modification(Operation::CreateDir, 0)?;
        RealFileSystem.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let _disk = self.disk()?;
        let mut names = RealFileSystem.list(dir)?;
        names.sort();
        Ok(names)
    }

    fn read(&self, file: &Path, limit: u64) -> io::Result<Vec<u8>> {
        self.begin_read()?;
        let _disk = self.disk()?;
        RealFileSystem.read(file, limit)
    }

    fn create(&self, file: &Path) -> io::Result<Box<dyn LogFile>> {
        let mut disk = self.begin_modification(Operation::Create, 0)?;
        if let Some(inode) = disk.inode(file)? {
            disk.apply_change(&inode, FileChange::Length(0))?;
            return self.file_handle(Some(inode));
        }
        if disk.volume.is_some() {
            disk.account_resize(0, CREATION_BYTES)?;
            disk.account_resize(CREATION_BYTES, 0)?;
        }
        RealFileSystem.create(file)?;
        let inode = disk.inode(file)?;
        disk.relinks.push(vec![Relink {
            path: file.to_owned(),
            old_inode: None,
            new_inode: inode.clone(),
        }]);
        self.file_handle(inode)
    }

    fn open(&self, file: &Path) -> io::Result<Box<dyn LogFile>> {
        let inode = self.disk()?.inode(file)?;
        self.file_handle(inode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.begin_modification(Operation::Rename, 0)?;
        let (moved_inode, replaced_inode) = (disk.inode(from)?, disk.inode(to)?);
        fs::rename(from, to)?;
        if let Some(replaced_inode) = &replaced_inode {
            replaced_inode.has_lost_name.store(true, Relaxed);
            disk.account_resize(replaced_inode.length()?, 0)?;
        }
        disk.relinks.push(vec![
            Relink { path: from.to_owned(), old_inode: moved_inode.clone(), new_inode: None },
            Relink { path: to.to_owned(), old_inode: replaced_inode, new_inode: moved_inode },
        ]);
        Ok(())
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        self.unlink(file).map(drop)
    }

    fn unlink(&self, file: &Path) -> io::Result<Option<Box<dyn LogFile>>> {
        let mut disk = self.begin_modification(Operation::Remove, 0)?;
        let removed_inode = disk.inode(file)?.ok_or(ErrorKind::NotFound)?;
        fs::remove_file(file)?;
        removed_inode.has_lost_name.store(true, Relaxed);
        disk.relinks.push(vec![Relink {
            path: file.to_owned(),
            old_inode: Some(Arc::clone(&removed_inode)),
            new_inode: None,
        }]);
        Ok(Some(Box::new(SimulatedFile {
            files: Self(Arc::clone(&self.0)),
            inode: removed_inode,
            unlinked_from: Some(file.to_owned()),
        })))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.begin_modification(Operation::SyncDir, 0)?;
        fs::metadata(dir)?;
        let is_inside = |relink: &Relink| relink.path.parent() == Some(dir);
        disk.relinks.retain(|relinks| !relinks.iter().any(is_inside));
        Ok(())
    }

    fn lock(&self, file: &Path) -> io::Result<Option<Box<dyn Send>>> {
        self.register_lock(RealFileSystem.lock(file)?)
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Option<Box<dyn Send>>> {
        // A node is starting. A power loss or an operator may have changed its files.
        if let Some(volume) = &mut self.disk()?.volume {
            volume.used_bytes = bytes_below(&volume.dir);
        }
        self.register_lock(RealFileSystem.lock_dir(dir)?)
    }

    fn capacity(&self, _: &Path) -> io::Result<Option<u64>> {
        let disk = lock(&self.0.machine.disk);
        Ok(Some(disk.volume.as_ref().map_or(DEFAULT_CAPACITY_BYTES, |volume| volume.capacity)))
    }

    fn free(&self, _: &Path) -> io::Result<Option<u64>> {
        Ok(self.disk()?.available_bytes())
    }
}

struct SimulatedFile {
    files: SimulatedFiles,
    inode: Arc<Inode>,
    /// The former name of a deleted file. Closing such a file frees its space.
    unlinked_from: Option<PathBuf>,
}

impl Drop for SimulatedFile {
    fn drop(&mut self) {
        if self.unlinked_from.is_some()
            && let Ok(length) = self.inode.length()
        {
            // Freeing space cannot fail.
            let _ = lock(&self.files.0.machine.disk).account_resize(length, 0);
        }
    }
}

impl LogFile for SimulatedFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.files.begin_read()?;
        self.inode.file.read_at(bytes, offset)
    }

    fn length(&self) -> io::Result<u64> {
        self.inode.length()
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let mut disk = self.files.begin_modification(Operation::Write, bytes.len() as u64)?;
        disk.apply_change(&self.inode, FileChange::Write(offset, bytes.to_vec()))?;
        disk.written_bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn sync(&self) -> io::Result<()> {
        let begin_result = self.files.begin_modification(Operation::Sync, 0);
        let mut journal = lock(&self.inode.journal);
        let Some(Journal { durable_content, unsynced_changes, has_lost_changes }) = &mut *journal
        else {
            return begin_result.map(drop);
        };
        let mut disk = begin_result.inspect_err(|_| {
            // After a failed sync Linux marks the pages clean: reads still return them, but no
            // later sync writes them (Rebello et al., "Can Applications Recover from fsync
            // Failures?", 2020).
            if self.files.0.is_alive() {
                unsynced_changes.retain(|change| matches!(change, FileChange::Length(_)));
                *has_lost_changes = true;
            }
        })?;
        unsynced_changes.drain(..).for_each(|change| change.apply(durable_content));
        if !*has_lost_changes {
            disk.dirty_inodes.retain(|dirty_inode| !Arc::ptr_eq(dirty_inode, &self.inode));
        }
        Ok(())
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        match length > self.length()? {
            true => self.set_len(length),
            false => Ok(()),
        }
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let mut disk = self.files.begin_modification(Operation::Resize, length)?;
        let extension = self.unlinked_from.as_deref().and_then(Path::extension);
        if extension == Some("wal".as_ref()) && std::mem::take(&mut disk.loses_power_at_shrink) {
            disk.trap = Some((Trap::PowerLoss, 0));
        }
        disk.apply_change(&self.inode, FileChange::Length(length))
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        let inode = self.files.disk()?.inode(path)?;
        Ok(inode.is_some_and(|inode| Arc::ptr_eq(&inode, &self.inode)))
    }
}
