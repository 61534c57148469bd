//! A file system in memory with fault injection: crashes, full disks, failing calls.

use consensus_core::storage::wal::{FileSystem, LogFile};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, MutexGuard},
};

const SECTOR_BYTES: usize = 512;
/// Space that a full disk still has for small files. A real one has it because of the log's reserve.
const SMALL_FILE_BYTES: usize = 128;

/// A change that a crash may lose.
#[derive(Clone, Debug)]
enum Change {
    Length(usize),
    /// Never crosses a sector.
    Write(usize, Vec<u8>),
}

impl Change {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Length(length) => content.resize(*length, 0),
            Self::Write(offset, bytes) => overwrite(content, *offset, bytes),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Content {
    live_bytes: Vec<u8>,
    synced_bytes: Vec<u8>,
    unsynced_changes: Vec<Change>,
}

#[derive(Clone, Debug)]
enum DirectoryChange {
    Create(PathBuf, usize),
    Rename(PathBuf, PathBuf, usize),
    Remove(PathBuf),
}

/// The operations of a file system.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Operation {
    List,
    Read,
    Open,
    Create,
    Rename,
    Remove,
    SyncDir,
    Write,
    Sync,
    Allocate,
    SetLen,
}

/// Calls that fail.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailurePlan {
    /// The number of the first one, counted from one over all operations.
    pub(crate) first_call: usize,
    /// Whether later calls that need disk space fail as well.
    pub(crate) is_persistent: bool,
    /// The error that they return.
    pub(crate) kind: io::ErrorKind,
}

/// The faults, and when they occur. Operations count from one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults {
    /// Calls that fail, whatever they are.
    pub(crate) failure_plan: Option<FailurePlan>,
    /// The first call that failed.
    pub(crate) failed_operation: Option<Operation>,
    operation_count: usize,

    /// A write takes no more than this many bytes.
    pub(crate) write_bytes_max: Option<usize>,
    /// This write finds the disk full, after the write before it has taken half of its bytes.
    pub(crate) full_at_write: Option<usize>,
    /// Every write and allocation from this one on finds the disk full, until the fault is lifted.
    pub(crate) full_from_write: Option<usize>,
    /// Files cannot grow: allocations find the disk full, and so do writes beyond a file's end.
    pub(crate) files_cannot_grow: bool,
    /// The greatest size of all files together, which the file system also reports.
    pub(crate) capacity: Option<u64>,
    /// Creating a file needs this much of the capacity to be free, as on XFS.
    pub(crate) creation_bytes: u64,
    /// This file cannot be read.
    pub(crate) unreadable_file: Option<PathBuf>,
    /// This directory cannot be synced.
    pub(crate) unsyncable_dir: Option<PathBuf>,
    /// No file is deleted.
    pub(crate) fails_deletions: bool,
    /// Another process deletes each file a moment earlier.
    pub(crate) deletes_concurrently: bool,
    /// Syncs never complete.
    is_stalled: bool,
    /// This sync fails. Later ones report success without effect.
    pub(crate) fail_at_sync: Option<usize>,
    /// The number of writes and allocations, including rejected ones.
    pub(crate) write_count: usize,
    pub(crate) sync_count: usize,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    contents: Vec<Content>,
    live_files: BTreeMap<PathBuf, usize>,
    durable_files: BTreeMap<PathBuf, usize>,
    directory_changes: Vec<DirectoryChange>,
    locked_files: BTreeSet<PathBuf>,
    directories: BTreeSet<PathBuf>,
    pub(crate) faults: Faults,
    /// If set, direct writes are supported, and must be aligned to this many bytes.
    pub(crate) direct_alignment: Option<usize>,
    /// The number of accepted direct writes.
    pub(crate) direct_write_count: usize,
    /// The last record that the log acknowledged, kept with the state to be compared with it.
    pub(crate) acknowledged_lsn: u64,
    /// Whether the state before each change is kept.
    is_recording: bool,
    history: Vec<State>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct FaultyDisk(Arc<(Mutex<State>, Condvar)>);

impl FaultyDisk {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().expect("no panic under the lock")
    }

    fn from_state(state: State) -> Self {
        Self(Arc::new((Mutex::new(state), Condvar::new())))
    }

    /// Stalls or resumes all syncs.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.state().faults.is_stalled = is_stalled;
        self.0.1.notify_all();
    }

    /// The state, once no sync is stalled.
    fn wait_until_resumed(&self) -> MutexGuard<'_, State> {
        let state = self.state();
        let wait_result = self.0.1.wait_while(state, |state| state.faults.is_stalled);
        wait_result.expect("no panic under the lock")
    }

    /// An unlocked disk with the same files, all of them durable.
    pub(crate) fn copy(&self) -> Self {
        let state = self.state();
        let mut copy = State {
            contents: state.contents.clone(),
            live_files: state.live_files.clone(),
            ..State::default()
        };
        copy.sync_all();
        Self::from_state(copy)
    }

    /// Keeps the state before each change from now on.
    pub(crate) fn start_recording(&self) {
        self.state().is_recording = true;
    }

    /// The recorded states, and the present one.
    pub(crate) fn history(&self) -> Vec<State> {
        let mut state = self.state();
        state.is_recording = false;
        let mut history = core::mem::take(&mut state.history);
        history.push(state.clone());
        history
    }

    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        self.state().live_files.keys().cloned().collect()
    }

    pub(crate) fn bytes(&self, file: &Path) -> Vec<u8> {
        let state = self.state();
        state.contents[state.live_files[file]].live_bytes.clone()
    }

    /// Adds or replaces a file, durably.
    pub(crate) fn put(&self, file: &Path, bytes: Vec<u8>) {
        let mut state = self.state();
        state.contents.push(Content { live_bytes: bytes, ..Content::default() });
        let content_id = state.contents.len() - 1;
        state.live_files.insert(file.to_owned(), content_id);
        state.sync_all();
    }

    pub(crate) fn delete(&self, file: &Path) {
        let mut state = self.state();
        state.live_files.remove(file);
        state.sync_all();
    }

    /// Changes a file's bytes in place, durably.
    pub(crate) fn damage(&self, file: &Path, modify_bytes: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.bytes(file);
        modify_bytes(&mut bytes);
        self.put(file, bytes);
    }
}

impl State {
    fn sync_all(&mut self) {
        for content in &mut self.contents {
            content.synced_bytes = content.live_bytes.clone();
            content.unsynced_changes.clear();
        }
        self.durable_files = self.live_files.clone();
        self.directory_changes.clear();
    }

    /// How many changes a crash may lose, independently of each other.
    pub(crate) fn pending_change_count(&self) -> usize {
        let content_change_count: usize =
            self.contents.iter().map(|c| c.unsynced_changes.len()).sum();
        self.directory_changes.len() + content_change_count
    }

    /// The disk after its process was killed and the operating system kept running: all changes are
    /// visible, and unsynced ones can still be lost. It has no faults, and is not locked.
    pub(crate) fn after_kill(&self) -> FaultyDisk {
        let mut image = self.clone();
        image.locked_files.clear();
        image.faults = Faults::default();
        (image.is_recording, image.history) = (false, Vec::new());
        FaultyDisk::from_state(image)
    }

    /// The disk after a crash that keeps the changes whose bit is set in `survivor_mask`.
    pub(crate) fn crash(&self, survivor_mask: u64) -> FaultyDisk {
        // If there are more changes than bits, the others are all kept or all lost.
        let survives_at = |bit| survivor_mask.checked_shr(bit).map(|bits| bits & 1 == 1);
        let mut survival_flags =
            (0..).map(|bit_index| survives_at(bit_index).unwrap_or(survivor_mask == u64::MAX));
        let mut next_survives = move || survival_flags.next().unwrap_or(false);
        let mut image = State { live_files: self.durable_files.clone(), ..State::default() };
        for change in self.directory_changes.iter().filter(|_| next_survives()) {
            match change {
                DirectoryChange::Create(path, content_id) => {
                    image.live_files.insert(path.clone(), *content_id);
                }
                DirectoryChange::Rename(from, to, content_id) => {
                    image.live_files.remove(from);
                    image.live_files.insert(to.clone(), *content_id);
                }
                DirectoryChange::Remove(path) => {
                    image.live_files.remove(path);
                }
            }
        }
        for content in &self.contents {
            let mut surviving_bytes = content.synced_bytes.clone();
            for change in content.unsynced_changes.iter().filter(|_| next_survives()) {
                change.apply(&mut surviving_bytes);
            }
            image.contents.push(Content { live_bytes: surviving_bytes, ..Content::default() });
        }
        image.sync_all();
        FaultyDisk::from_state(image)
    }

    /// Begins an operation: counts it, and returns the error if it has to fail. Records the state before an
    /// operation that changes something, if that is requested.
    fn begin_operation(&mut self, operation: Operation) -> io::Result<()> {
        use Operation::{Allocate, Create, List, Open, Read, Rename, Write};
        if self.is_recording && !matches!(operation, List | Read | Open) {
            let mut state = self.clone();
            state.history.clear();
            self.history.push(state);
        }
        let faults = &mut self.faults;
        faults.operation_count += 1;
        let Some(failure_plan) = faults.failure_plan else {
            return Ok(());
        };
        let needs_room = matches!(operation, Create | Rename | Write | Allocate);
        let still_fails = failure_plan.is_persistent
            && needs_room
            && faults.operation_count > failure_plan.first_call;
        if faults.operation_count != failure_plan.first_call && !still_fails {
            return Ok(());
        }
        faults.failed_operation.get_or_insert(operation);
        Err(failure_plan.kind.into())
    }

    /// Checks that there is space for a file of `end` bytes.
    fn check_space(&mut self, content_id: usize, end: usize) -> io::Result<()> {
        self.faults.write_count += 1;
        let write_number = self.faults.write_count;
        let length = self.contents[content_id].live_bytes.len();
        let other_files = self.live_files.values().filter(|other_id| **other_id != content_id);
        let other_bytes: usize =
            other_files.map(|other_id| self.contents[*other_id].live_bytes.len()).sum();
        let required_bytes = (other_bytes + end.max(length)) as u64;
        let is_full = self
            .faults
            .full_from_write
            .is_some_and(|first_full_write| first_full_write <= write_number)
            || self.faults.capacity.is_some_and(|capacity| required_bytes > capacity)
            || (self.faults.files_cannot_grow && end > length + SMALL_FILE_BYTES);
        if is_full || self.faults.full_at_write == Some(write_number) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

fn overwrite(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[offset..end].copy_from_slice(bytes);
}

fn no_such_file() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl FileSystem for FaultyDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.state().directories.insert(dir.to_owned());
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut state = self.state();
        state.begin_operation(Operation::List)?;
        let paths = state.live_files.keys().filter(|file| file.parent() == Some(dir));
        let file_name_of =
            |file: &PathBuf| file.file_name().unwrap().to_string_lossy().into_owned();
        let file_names: Vec<_> = paths.map(file_name_of).collect();
        if file_names.is_empty() && !state.directories.contains(dir) {
            return Err(no_such_file());
        }
        Ok(file_names)
    }

    fn read(&self, file: &Path, limit: u64) -> io::Result<Vec<u8>> {
        let mut state = self.state();
        state.begin_operation(Operation::Read)?;
        if state.faults.unreadable_file.as_deref() == Some(file) {
            return Err(io::Error::other("a bad sector"));
        }
        let content_id = state.live_files.get(file).ok_or_else(no_such_file)?;
        let bytes = &state.contents[*content_id].live_bytes;
        if bytes.len() as u64 > limit {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(bytes.clone())
    }

    fn create(&self, file: &Path) -> io::Result<Box<dyn LogFile>> {
        let mut state = self.state();
        state.begin_operation(Operation::Create)?;
        if let (Some(capacity), needed_bytes @ 1..) =
            (state.faults.capacity, state.faults.creation_bytes)
        {
            let lengths = state
                .live_files
                .values()
                .map(|content_id| state.contents[*content_id].live_bytes.len());
            if lengths.sum::<usize>() as u64 + needed_bytes > capacity {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        state.contents.push(Content::default());
        let content_id = state.contents.len() - 1;
        state.live_files.insert(file.to_owned(), content_id);
        state.directory_changes.push(DirectoryChange::Create(file.to_owned(), content_id));
        drop(state);
        Ok(Box::new(FaultyFile(self.clone(), content_id, None)))
    }

    fn open(&self, file: &Path) -> io::Result<Box<dyn LogFile>> {
        let mut state = self.state();
        state.begin_operation(Operation::Open)?;
        let content_id = *state.live_files.get(file).ok_or_else(no_such_file)?;
        Ok(Box::new(FaultyFile(self.clone(), content_id, None)))
    }

    fn open_direct(&self, file: &Path) -> Option<Box<dyn LogFile>> {
        let state = self.state();
        let (content_id, alignment) = (*state.live_files.get(file)?, state.direct_alignment?);
        Some(Box::new(FaultyFile(self.clone(), content_id, Some(alignment))))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.begin_operation(Operation::Rename)?;
        let content_id = state.live_files.remove(from).ok_or_else(no_such_file)?;
        state.live_files.insert(to.to_owned(), content_id);
        let change = DirectoryChange::Rename(from.to_owned(), to.to_owned(), content_id);
        state.directory_changes.push(change);
        Ok(())
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        let mut state = self.state();
        if !state.live_files.contains_key(file) {
            return Err(no_such_file());
        }
        state.begin_operation(Operation::Remove)?;
        if state.faults.fails_deletions {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        state.live_files.remove(file);
        state.directory_changes.push(DirectoryChange::Remove(file.to_owned()));
        if state.faults.deletes_concurrently {
            return Err(no_such_file());
        }
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        if state.faults.unsyncable_dir.as_deref() == Some(dir) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        state.begin_operation(Operation::SyncDir)?;
        state.durable_files = state.live_files.clone();
        state.directory_changes.clear();
        Ok(())
    }

    fn capacity(&self, _: &Path) -> io::Result<Option<u64>> {
        Ok(self.state().faults.capacity)
    }

    fn lock(&self, file: &Path) -> io::Result<Option<Box<dyn Send>>> {
        let is_acquired = self.state().locked_files.insert(file.to_owned());
        if !is_acquired {
            return Ok(None);
        }
        Ok(Some(Box::new(Lock(self.clone(), file.to_owned()))))
    }
}

struct Lock(FaultyDisk, PathBuf);

impl Drop for Lock {
    fn drop(&mut self) {
        self.0.state().locked_files.remove(&self.1);
    }
}

/// An open file, with the required alignment if its writes are direct.
struct FaultyFile(FaultyDisk, usize, Option<usize>);

impl LogFile for FaultyFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.0.state();
        let live_bytes = &state.contents[self.1].live_bytes;
        let remaining_bytes = live_bytes.get(offset as usize..).unwrap_or_default();
        let read_len = remaining_bytes.len().min(bytes.len());
        bytes[..read_len].copy_from_slice(&remaining_bytes[..read_len]);
        Ok(read_len)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.state().contents[self.1].live_bytes.len() as u64)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let mut state = self.0.state();
        if let Some(alignment) = self.2 {
            let values_to_align = [offset as usize, bytes.len(), bytes.as_ptr().addr()];
            if values_to_align.iter().any(|value| value % alignment != 0) {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            state.direct_write_count += 1;
        }
        state.begin_operation(Operation::Write)?;
        state.check_space(self.1, offset as usize + bytes.len())?;
        let mut write_len = bytes.len().min(state.faults.write_bytes_max.unwrap_or(usize::MAX));
        if state.faults.full_at_write == Some(state.faults.write_count + 1) {
            write_len = write_len.min(bytes.len() / 2 + 1);
        }
        let content = &mut state.contents[self.1];
        let mut start = offset as usize;
        let end = start + write_len;
        while start < end {
            let part_end = ((start / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
            let part = &bytes[start - offset as usize..part_end - offset as usize];
            let is_unchanged = |content: &[u8]| content.get(start..part_end) == Some(part);
            // A write that changes nothing cannot be lost.
            if !is_unchanged(&content.live_bytes) || !is_unchanged(&content.synced_bytes) {
                content.unsynced_changes.push(Change::Write(start, part.to_vec()));
            }
            overwrite(&mut content.live_bytes, start, part);
            start = part_end;
        }
        Ok(write_len)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.0.wait_until_resumed();
        state.faults.sync_count += 1;
        let should_fail = state.faults.fail_at_sync == Some(state.faults.sync_count);
        let result = state.begin_operation(Operation::Sync);
        if matches!(&result, Err(error) if error.kind() == io::ErrorKind::Interrupted) {
            return result;
        }
        let content = &mut state.contents[self.1];
        // After a failed sync the pages are marked clean, and no later sync writes them either.
        let unsynced_changes = core::mem::take(&mut content.unsynced_changes);
        result?;
        if should_fail {
            return Err(io::Error::other("injected"));
        }
        for change in unsynced_changes {
            change.apply(&mut content.synced_bytes);
        }
        Ok(())
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        let mut state = self.0.state();
        // This disk has no sparse files.
        if length as usize <= state.contents[self.1].live_bytes.len() {
            return Ok(());
        }
        state.begin_operation(Operation::Allocate)?;
        state.check_space(self.1, length as usize)?;
        let content = &mut state.contents[self.1];
        content.live_bytes.resize(length as usize, 0);
        content.unsynced_changes.push(Change::Length(length as usize));
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let mut state = self.0.state();
        state.begin_operation(Operation::SetLen)?;
        let content = &mut state.contents[self.1];
        content.live_bytes.resize(length as usize, 0);
        content.unsynced_changes.push(Change::Length(length as usize));
        Ok(())
    }
}
