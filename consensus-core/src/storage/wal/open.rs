//! Formatting a folder, and opening the log in it.

use super::{
    Identity, Options, Wal,
    error::{FormatError, OpenError, io_error},
    executor::Executor,
    file_system::{FileSystem, LogFile, used, write_all},
    inbox::Inbox,
    index::Reader,
    kept::Wanted,
    layout::{
        FILE_MAX, IDENTITY, IDENTITY_NEW, LOCK, RESERVE, SEGMENT_NEW, SegmentHeader, Stored,
        VERSION, segment_name,
    },
    recover::{Log, Newest, TornTail, identity, names, recover_wanted},
    segment::{Folder, SLACK, Trouble, trouble},
    writer::{State, Writer},
};
use crate::{
    Boot, DiskId, GroupId, Lsn, platform,
    storage::{Completion, DiskFailure, Recovered, files::Files},
};
use std::{
    borrow::ToOwned,
    boxed::Box,
    collections::BTreeMap,
    io,
    ops::Range,
    path::{Path, PathBuf},
    string::String,
    sync::Arc,
    vec::Vec,
};

/// The folder for what a repair of the file system finds. Each new ext4 disk has it.
pub const LOST_AND_FOUND: &str = "lost+found";

/// An open log and what was found in it.
pub struct Opened {
    /// Takes records from here on.
    pub wal: Wal,
    /// This run: on disk already.
    pub boot: Boot,
    /// This disk.
    pub disk: DiskId,
    /// The records of all groups that were not released, of each group in order and without a gap;
    /// groups in ascending order.
    pub records: Vec<Recovered>,
    /// What was found and done.
    pub report: Report,
    durable: BTreeMap<GroupId, Lsn>,
}

impl Opened {
    /// Every group that has ever written here, and its newest record: of some all records are released.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, Lsn)> + '_ {
        self.durable.iter().map(|(group, last)| (*group, *last))
    }

    /// The newest record of `group` on disk, released ones too: the next is numbered after it.
    #[must_use]
    pub fn durable(&self, group: GroupId) -> Lsn {
        self.durable.get(&group).copied().unwrap_or_default()
    }
}

/// What opening a log found and did.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Segments that were read.
    pub segments: usize,
    /// The torn tail that was cut. What it held had not been acknowledged, with one exception that no
    /// log can distinguish: the very last group before a crash, acknowledged and then rotted before
    /// anything followed it.
    pub torn: Option<TornTail>,
    /// Released segments whose deletion a crash had cut short, deleted now.
    pub leftovers: usize,
}

/// Makes a disk of an empty or missing folder: the explicit act by which a node begins. Returns once
/// that is durable.
///
/// # Errors
/// When the folder is not empty, or the system refuses. `lost+found` of a new disk does not count.
pub fn format(dir: &Path, identity: Identity) -> Result<DiskId, FormatError> {
    let disk = draw_disk_id().map_err(|source| FormatError::Io {
        operation: "draw an identity",
        file: dir.to_owned(),
        source,
    })?;

    format_on(&*platform::files(), dir, identity, disk)?;
    Ok(disk)
}

fn draw_disk_id() -> io::Result<DiskId> {
    let mut bytes = [0; 16];
    match platform::simulated() {
        Some(process) => process.fill_random(&mut bytes),
        None => bytes = random_bytes()?,
    }
    Ok(DiskId(u128::from_le_bytes(bytes)))
}

#[cfg(target_os = "linux")]
fn random_bytes() -> io::Result<[u8; 16]> {
    let mut bytes = [0; 16];
    let mut filled = 0;
    while filled < bytes.len() {
        let flags = rustix::rand::GetRandomFlags::empty();
        filled += rustix::rand::getrandom(&mut bytes[filled..], flags)?;
    }
    Ok(bytes)
}

/// `rustix` has no `getrandom` here. On Linux this file would give bytes before the system has gathered any entropy.
#[cfg(not(target_os = "linux"))]
fn random_bytes() -> io::Result<[u8; 16]> {
    let mut bytes = [0; 16];
    let mut file = std::fs::File::open("/dev/urandom")?;
    io::Read::read_exact(&mut file, &mut bytes)?;
    Ok(bytes)
}

/// As [`format`], on any file system, under a [`DiskId`] that the caller has drawn.
///
/// # Errors
/// As [`format`].
pub fn format_on(
    files: &dyn FileSystem,
    dir: &Path,
    identity: Identity,
    disk: DiskId,
) -> Result<(), FormatError> {
    let failed = |operation, file: &Path| {
        let file = file.to_owned();
        move |source| FormatError::Io {
            operation,
            file,
            source,
        }
    };
    let files = Files(files);
    let existed = files.list(dir).is_ok();
    files.create_dir(dir).map_err(failed("create", dir))?;
    let names = files.list(dir).map_err(failed("list", dir))?;
    // Neither files that an interrupted formatting leaves behind count, nor the folder of a new ext4 disk.
    let counts = |name: &String| ![LOCK, IDENTITY_NEW, LOST_AND_FOUND].contains(&name.as_str());
    let found = names.into_iter().find(counts);
    if let Some(found) = found {
        return Err(FormatError::NotEmpty {
            dir: dir.to_owned(),
            found,
        });
    }
    // Before anything is there: where this fails, the folder can be formatted when it works.
    files.sync_dir(dir).map_err(failed("sync", dir))?;
    let stored = Stored {
        version: VERSION,
        cluster: identity.cluster,
        node: identity.node,
        disk,
        boot: Boot(0),
        segment: 0,
        sequence: 0,
    };
    let new = dir.join(IDENTITY_NEW);
    let file = files.create(&new).map_err(failed("create", &new))?;
    write_all(&*file, &stored.encode(), 0).map_err(failed("write", &new))?;
    file.sync().map_err(failed("sync", &new))?;
    let path = dir.join(IDENTITY);
    files.rename(&new, &path).map_err(failed("rename", &new))?;
    let synced = files.sync_dir(dir).map_err(|error| (dir.to_owned(), error));
    let synced = synced.and_then(|()| files.sync_parent(dir, existed));
    synced.map_err(|(dir, error)| {
        // A folder that is half formatted can be formatted again.
        let _ = files.remove(&path);
        failed("sync", &dir)(error)
    })
}

pub(super) fn open(
    files: Arc<dyn FileSystem>,
    dir: &Path,
    expected: Identity,
    options: Options,
    completion: Box<dyn Completion>,
    wanted: Wanted,
) -> Result<Opened, OpenError> {
    let system = Files(&*files);
    let found = names(system, dir)?;
    // Before the lock, which makes a file: a folder without a log stays as it is.
    identity(system, dir, &found, Some(expected))?;
    let lock = lock(system, dir)?;
    let found = names(system, dir)?;
    let stored = identity(system, dir, &found, Some(expected))?;
    let mut log = recover_wanted(system, dir, &found, stored, wanted, &mut |_| {})?;
    let reader = Arc::new(Reader {
        files: Arc::clone(&files),
        dir: dir.to_owned(),
        index: log.ledger.index.clone(),
    });
    let segment_bytes = options.segment_bytes.min(fitting(system.capacity(dir)));
    let mut folder = Folder {
        reserve: has_reserve(system, dir, &found, segment_bytes + SLACK)?,
        files,
        dir: dir.to_owned(),
        stored,
        segment_bytes,
        undeleted: Vec::new(),
    };
    let report = Report {
        segments: log.ledger.count(),
        torn: log.torn.clone(),
        leftovers: log.leftovers.len(),
    };
    let boot = prepare(&mut folder, &log)?;
    let writer = begin(&mut folder, &mut log, boot)?;
    let durable = log.ledger.lasts().clone();
    let inbox = Arc::new(Inbox::new());
    let disk = stored.disk;
    let (segment, newest) = writer;
    let mut ledger = log.ledger;
    if let Some(newest) = newest {
        ledger.cut(newest.end);
    }
    ledger.open(segment.number, segment.length);
    inbox.set_length(
        ledger.length(),
        ledger.reclaim(options.reclaim_segments, folder.room(ledger.count())),
    );
    let writer = Writer {
        inbox: Arc::clone(&inbox),
        completion,
        options,
        folder,
        segment,
        ledger,
        sequence: newest.map_or(0, |newest| newest.sequence),
        chain: newest.map_or(0, |newest| newest.chain),
        state: State::default(),
    };
    let writer = Executor::start(writer).map_err(io_error("start the writer of", dir))?;
    Ok(Opened {
        wal: Wal::new(inbox, writer, lock, durable.clone(), reader),
        boot,
        disk,
        records: log.records.by_group.into_values().flatten().collect(),
        report,
        durable,
    })
}

/// Locks the log. Earlier releases lock the file alone. An operator may take it for a leftover and delete it, so the folder is
/// locked too, where the file system can.
fn lock(files: Files<'_>, dir: &Path) -> Result<Box<dyn Send>, OpenError> {
    let locked = || OpenError::Locked {
        dir: dir.to_owned(),
    };
    let folder = match files.lock_dir(dir) {
        Ok(None) => return Err(locked()),
        Ok(folder) => folder,
        Err(_) => None,
    };
    let file = dir.join(LOCK);
    let file = files.lock(&file).map_err(io_error("lock", &file))?;
    Ok(Box::new((file.ok_or_else(locked)?, folder)))
}

/// The longest segments for a file system of that many bytes. Two are always set aside, some more wait to be
/// released, the snapshots want room too, and a small cluster may have all its nodes there.
fn fitting(capacity: Option<u64>) -> u64 {
    let share = capacity.map_or(FILE_MAX, |capacity| capacity / 64);
    share.next_power_of_two().max(64 << 10)
}

/// Whether there is a reserve that a crash did not leave half made or half taken. It gets `length` bytes of the disk, which
/// it may lack: a copy of the folder can have made a hole of its zeros.
fn has_reserve(
    files: Files<'_>,
    dir: &Path,
    names: &[String],
    length: u64,
) -> Result<bool, OpenError> {
    let path = dir.join(RESERVE);
    if !names.iter().any(|name| name == RESERVE) {
        return Ok(false);
    }
    let clean = match files.read_written(&path, FILE_MAX) {
        Ok((bytes, written)) => !bytes.is_empty() && used(&bytes[..written]) == 0,
        Err(_) => false,
    };
    if clean {
        // A full XFS refuses that also where the file has its room.
        let _ = files.open(&path).and_then(|file| file.allocate(length));
    } else {
        files.remove(&path).map_err(io_error("delete", &path))?;
    }
    Ok(clean)
}

/// Puts the folder in order before anything new is written, and chooses the number of this run.
fn prepare(folder: &mut Folder, log: &Log) -> Result<Boot, OpenError> {
    for name in [SEGMENT_NEW, IDENTITY_NEW] {
        let path = folder.dir.join(name);
        match folder.files().remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io_error("delete", &path)(error));
            }
            _ => {}
        }
    }
    if let Some(newest) = log.newest {
        // Cuts a torn tail, and gives back room that was set aside.
        let path = folder.dir.join(segment_name(newest.number));
        let file = folder
            .files()
            .open(&path)
            .map_err(io_error("open", &path))?;
        if newest.length > newest.end {
            file.set_len(newest.end).map_err(io_error("cut", &path))?;
        }
        // Also where there is nothing to cut: a process that was killed between a write and its sync
        // leaves a whole group that only the system's memory holds. What is reported durable now
        // must be.
        if newest.sequence > folder.stored.sequence {
            write_again(&*file, newest.last..newest.end)
                .map_err(|error| refuse(&folder.dir, trouble("write", &path)(error)))?;
        }
        file.sync().map_err(io_error("sync", &path))?;
    }
    // What cannot be deleted is left to the writer.
    folder.delete(&log.leftovers);
    // Neither may a name that was found be lost once another builds on it.
    let synced = folder.sync_names();
    synced.map_err(|trouble| refuse(&folder.dir, trouble))?;
    // A start that was interrupted may have used a number that the file of identity does not know.
    let newest = log.newest.map_or(Boot(0), |newest| newest.boot);
    let boot = folder.stored.boot.max(newest);
    Ok(Boot(
        boot.0
            .checked_add(1)
            .expect("a node starts fewer than 2^32 times"),
    ))
}

/// Writes what is there once more. After a failed sync the system takes pages for clean that never reached the
/// disk, so another sync would pass them over and succeed. Only the last group can be concerned:
/// none is written before the one in front of it has been synced.
fn write_again(file: &dyn LogFile, range: Range<u64>) -> io::Result<()> {
    let mut bytes = std::vec![0; 1 << 20];
    let mut at = range.start;
    while at < range.end {
        let most = (range.end - at).min(bytes.len() as u64) as usize;
        let count = file.read_at(&mut bytes[..most], at)?;
        if count == 0 {
            // The file was cut in what fills the last sector.
            return Ok(());
        }
        write_all(file, &bytes[..count], at)?;
        at += count as u64;
    }
    Ok(())
}

/// Makes this run's first segment, then names run and segment in the file of identity.
fn begin(
    folder: &mut Folder,
    log: &mut Log,
    boot: Boot,
) -> Result<(super::segment::Segment, Option<Newest>), OpenError> {
    let stored = folder.stored;
    let newest = log.newest;
    let dir: PathBuf = folder.dir.clone();
    // The reserve first: with it, a disk that fills up now still takes a segment.
    let mut reserved = folder.replenish();
    if matches!(reserved, Err(Trouble::Full)) {
        reserved = delete_released(folder, log).and_then(|()| folder.replenish());
    }
    match reserved {
        Ok(()) | Err(Trouble::Full) => {}
        Err(trouble) => return Err(refuse(&dir, trouble)),
    }
    let header = SegmentHeader {
        cluster: stored.cluster,
        node: stored.node,
        disk: stored.disk,
        boot,
        number: newest.map_or(1, |newest| newest.number + 1),
        previous_end: newest.map_or(0, |newest| newest.end),
        sequence: newest.map_or(0, |newest| newest.sequence),
        chain: newest.map_or(0, |newest| newest.chain),
        standings: log.ledger.standings(),
    };
    let segment = folder
        .make_to_fit(&header)
        .map_err(|trouble| refuse(&dir, trouble))?;
    let identity = Stored {
        boot,
        segment: header.number,
        sequence: header.sequence,
        ..stored
    };
    folder
        .identify(identity)
        .map_err(|trouble| refuse(&dir, trouble))?;
    Ok((segment, newest))
}

/// A running log deletes them one by one. On a full disk it might not come to run again for want of their room.
fn delete_released(folder: &mut Folder, log: &mut Log) -> Result<(), Trouble> {
    let mut numbers = Vec::new();
    while let Some(number) = log.ledger.deletable() {
        numbers.push(number);
        log.ledger.deleted();
    }
    folder.delete(&numbers);
    folder.sync_names()
}

fn refuse(dir: &Path, trouble: Trouble) -> OpenError {
    match trouble {
        Trouble::Full => OpenError::Full { dir: dir.into() },
        Trouble::Broken(DiskFailure::Broken {
            operation,
            file,
            reason,
        }) => io_error(operation, file)(io::Error::other(reason)),
        Trouble::Broken(failure) => io_error("open", dir)(io::Error::other(failure)),
    }
}
