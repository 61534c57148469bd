//! Formatting a directory, and opening the log in it.

use super::{
    Identity, Options, Wal,
    collector::Selection,
    error::{FormatError, OpenError, io_error},
    executor::Executor,
    inbox::Inbox,
    index::Reader,
    layout::{
        FILE_BYTES_MAX, IDENTITY_FILE, IDENTITY_TEMP_FILE, LOCK_FILE, RESERVE_FILE,
        SEGMENT_TEMP_FILE, SegmentHeader, StoredIdentity, VERSION, segment_name,
    },
    recover::{
        NewestSegment, RecoveredLog, TornTail, list_files, read_identity, recover_selected,
        zero_tail_len,
    },
    segment::{LogDir, RESERVE_SLACK_BYTES, WriteFailure, classify_error},
    writer::{State, Writer},
};
use crate::file_system::{FileSystem, LogFile, write_all};
use crate::storage::replace::Step;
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

/// The directory in which `fsck` puts recovered files. Every new ext4 file system has it.
#[doc(hidden)]
pub const LOST_AND_FOUND: &str = "lost+found";

/// An open log and its recovered contents.
pub struct Opened {
    /// The log, ready for appends.
    pub wal: Wal,
    /// The new boot number, which is already durable.
    pub boot: Boot,
    /// The disk ID.
    pub disk: DiskId,
    /// The unreleased records, sorted by group and then by LSN, without gaps within a group.
    pub records: Vec<Recovered>,
    /// A summary of the recovery.
    pub report: Report,
    durable_lsns: BTreeMap<GroupId, Lsn>,
}

impl Opened {
    /// Every group that has ever written here, with its last LSN, even if all its records are
    /// released.
    pub fn groups(&self) -> impl Iterator<Item = (GroupId, Lsn)> + '_ {
        self.durable_lsns.iter().map(|(group, last_lsn)| (*group, *last_lsn))
    }

    /// The last durable LSN of `group`, even if that record is released. The next record follows
    /// it.
    #[must_use]
    pub fn durable(&self, group: GroupId) -> Lsn {
        self.durable_lsns.get(&group).copied().unwrap_or_default()
    }
}

/// A summary of the recovery that opening a log performed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Segments that were read.
    pub segments: usize,
    /// The torn tail that was truncated. It was never acknowledged, with one undetectable
    /// exception: the last write group before a crash was acknowledged, and then corrupted before
    /// it was sealed.
    pub torn: Option<TornTail>,
    /// Released segments whose deletion a crash had interrupted, and that were deleted now.
    pub leftovers: usize,
}

/// Formats an empty or missing directory as a new disk: the explicit step that creates a node. The
/// result is durable when this returns.
///
/// # Errors
/// If the directory is not empty, ignoring `lost+found`, or on an I/O error.
pub fn format(dir: &Path, identity: Identity) -> Result<DiskId, FormatError> {
    let disk = random_disk_id().map_err(|source| FormatError::Io {
        operation: "draw an identity",
        file: dir.to_owned(),
        source,
    })?;

    format_on(&*platform::files(), dir, identity, disk)?;
    Ok(disk)
}

fn random_disk_id() -> io::Result<DiskId> {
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
    let mut filled_len = 0;
    while filled_len < bytes.len() {
        let flags = rustix::rand::GetRandomFlags::empty();
        filled_len += rustix::rand::getrandom(&mut bytes[filled_len..], flags)?;
    }
    Ok(bytes)
}

/// `rustix` has no `getrandom` on these systems. Linux avoids `/dev/urandom`, which there returns
/// bytes even before the kernel has gathered entropy.
#[cfg(not(target_os = "linux"))]
fn random_bytes() -> io::Result<[u8; 16]> {
    let mut bytes = [0; 16];
    let mut file = std::fs::File::open("/dev/urandom")?;
    io::Read::read_exact(&mut file, &mut bytes)?;
    Ok(bytes)
}

/// Like [`format`], on any file system, with a [`DiskId`] that the caller has generated.
///
/// # Errors
/// As [`format`].
pub fn format_on(
    files: &dyn FileSystem,
    dir: &Path,
    identity: Identity,
    disk: DiskId,
) -> Result<(), FormatError> {
    let format_error = |operation, file: &Path| {
        let file = file.to_owned();
        move |source| FormatError::Io { operation, file, source }
    };
    let files = Files(files);
    let dir_existed = files.list(dir).is_ok();
    files.create_dir(dir).map_err(format_error("create", dir))?;
    let file_names = files.list(dir).map_err(format_error("list", dir))?;
    // Ignore the leftovers of an interrupted format, and the `lost+found` of a new ext4 disk.
    let prevents_format =
        |name: &String| ![LOCK_FILE, IDENTITY_TEMP_FILE, LOST_AND_FOUND].contains(&name.as_str());
    let existing_name = file_names.into_iter().find(prevents_format);
    if let Some(existing_name) = existing_name {
        return Err(FormatError::NotEmpty { dir: dir.to_owned(), found: existing_name });
    }
    // Test the directory sync before creating files, so that a failure leaves it empty.
    files.sync_dir(dir).map_err(format_error("sync", dir))?;
    let stored_identity = StoredIdentity {
        version: VERSION,
        cluster: identity.cluster,
        node: identity.node,
        disk,
        boot: Boot(0),
        segment: 0,
        sequence: 0,
    };
    let (temp_path, path) = (dir.join(IDENTITY_TEMP_FILE), dir.join(IDENTITY_FILE));
    let sync_result = match files.replace(&temp_path, &path, &stored_identity.encode()) {
        Ok(()) => files.sync_parent(dir, dir_existed),
        Err((Step::Create, error)) => return Err(format_error("create", &temp_path)(error)),
        Err((Step::Write, error)) => return Err(format_error("write", &temp_path)(error)),
        Err((Step::Sync, error)) => return Err(format_error("sync", &temp_path)(error)),
        Err((Step::Rename, error)) => return Err(format_error("rename", &temp_path)(error)),
        Err((Step::SyncDir, error)) => Err((dir.to_owned(), error)),
    };
    sync_result.map_err(|(dir, error)| {
        // Undo the rename, so that the directory can be formatted again.
        let _ = files.remove(&path);
        format_error("sync", &dir)(error)
    })
}

pub(super) fn open(
    files: Arc<dyn FileSystem>,
    dir: &Path,
    expected_identity: Identity,
    options: Options,
    completion: Box<dyn Completion>,
    selection: Selection,
) -> Result<Opened, OpenError> {
    let file_system = Files(&*files);
    let file_names = list_files(file_system, dir)?;
    // Check before locking, which creates a file: a directory without a log must stay unchanged.
    read_identity(file_system, dir, &file_names, Some(expected_identity))?;
    let lock = lock(file_system, dir)?;
    let file_names = list_files(file_system, dir)?;
    let stored_identity = read_identity(file_system, dir, &file_names, Some(expected_identity))?;
    let mut recovered_log =
        recover_selected(file_system, dir, &file_names, stored_identity, selection, &mut |_| {})?;
    let reader = Arc::new(Reader {
        files: Arc::clone(&files),
        dir: dir.to_owned(),
        index: recovered_log.ledger.index.clone(),
    });
    let segment_bytes = options.segment_bytes.min(segment_bytes_max_for(file_system.capacity(dir)));
    let mut log_dir = LogDir {
        has_reserve: recover_reserve(
            file_system,
            dir,
            &file_names,
            segment_bytes + RESERVE_SLACK_BYTES,
        )?,
        files,
        dir: dir.to_owned(),
        identity: stored_identity,
        segment_bytes,
        undeleted_segments: Vec::new(),
        unlinked_segment: None,
    };
    let report = Report {
        segments: recovered_log.ledger.segment_count(),
        torn: recovered_log.torn_tail.clone(),
        leftovers: recovered_log.leftover_segments.len(),
    };
    let boot = prepare_boot(&mut log_dir, &recovered_log)?;
    let new_and_previous_segments = create_first_segment(&mut log_dir, &mut recovered_log, boot)?;
    let durable_lsns = recovered_log.ledger.last_lsns().clone();
    let inbox = Arc::new(Inbox::new());
    let disk = stored_identity.disk;
    let (segment, previous_segment) = new_and_previous_segments;
    let mut ledger = recovered_log.ledger;
    if let Some(previous_segment) = previous_segment {
        ledger.truncate_newest(previous_segment.end);
    }
    ledger.add_segment(segment.number, segment.length);
    inbox.set_usage(
        ledger.usage(segment_bytes),
        ledger.start_reclaim(
            options.reclaim_segments,
            log_dir.segment_capacity(ledger.segment_count()),
        ),
    );
    let writer = Writer {
        inbox: Arc::clone(&inbox),
        completion,
        options,
        log_dir,
        segment,
        ledger,
        sequence: previous_segment.map_or(0, |previous_segment| previous_segment.sequence),
        chain_crc: previous_segment.map_or(0, |previous_segment| previous_segment.chain_crc),
        state: State::default(),
    };
    let writer = Executor::start(writer).map_err(io_error("start the writer of", dir))?;
    Ok(Opened {
        wal: Wal::new(inbox, writer, lock, durable_lsns.clone(), reader),
        boot,
        disk,
        records: recovered_log.records.by_group.into_values().flatten().collect(),
        report,
        durable_lsns,
    })
}

/// Locks the log. Earlier releases lock only the lock file. An operator may delete that as a
/// leftover, so the directory is locked too where supported.
fn lock(files: Files<'_>, dir: &Path) -> Result<Box<dyn Send>, OpenError> {
    let locked_error = || OpenError::Locked { dir: dir.to_owned() };
    let dir_lock = match files.lock_dir(dir) {
        _ if platform::NodeBug::UnlockedDirectory.is_planted() => None,
        Ok(None) => return Err(locked_error()),
        Ok(guard) => guard,
        Err(_) => None,
    };
    let lock_path = dir.join(LOCK_FILE);
    let file_lock = files.lock(&lock_path).map_err(io_error("lock", &lock_path))?;
    Ok(Box::new((file_lock.ok_or_else(locked_error)?, dir_lock)))
}

/// The maximum segment size for a file system of this capacity. Two segments are always
/// preallocated, more wait to be released, snapshots need space too, and a small cluster may keep
/// all its nodes on one file system.
fn segment_bytes_max_for(capacity: Option<u64>) -> u64 {
    let capacity_share = capacity.map_or(FILE_BYTES_MAX, |capacity| capacity / 64);
    capacity_share.next_power_of_two().max(64 << 10)
}

/// Whether an intact reserve exists; deletes one that a crash left half created or half used.
/// Allocates its `reserve_bytes` again, because copying the directory may have made the file sparse.
fn recover_reserve(
    files: Files<'_>,
    dir: &Path,
    file_names: &[String],
    reserve_bytes: u64,
) -> Result<bool, OpenError> {
    let path = dir.join(RESERVE_FILE);
    if !file_names.iter().any(|name| name == RESERVE_FILE) {
        return Ok(false);
    }
    let is_intact = matches!(zero_tail_len(files, &path, 0), Ok(Some(1..)));
    if is_intact {
        // A full XFS rejects this even if the space is already allocated.
        let _ = files.open(&path).and_then(|file| file.allocate(reserve_bytes));
    } else {
        files.remove(&path).map_err(io_error("delete", &path))?;
    }
    Ok(is_intact)
}

/// Cleans up the directory before anything new is written, and chooses the boot number.
fn prepare_boot(log_dir: &mut LogDir, log: &RecoveredLog) -> Result<Boot, OpenError> {
    for name in [SEGMENT_TEMP_FILE, IDENTITY_TEMP_FILE] {
        let path = log_dir.dir.join(name);
        match log_dir.files().remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io_error("delete", &path)(error));
            }
            _ => {}
        }
    }
    if let Some(newest_segment) = log.newest_segment {
        // Truncate a torn tail, and free the preallocated space.
        let path = log_dir.dir.join(segment_name(newest_segment.number));
        let file = log_dir.files().open(&path).map_err(io_error("open", &path))?;
        if newest_segment.length > newest_segment.end {
            file.set_len(newest_segment.end).map_err(io_error("cut", &path))?;
        }
        // Sync even without a truncation. A process killed between a write and its sync leaves a
        // valid write group in the page cache only, and it is about to be reported as durable.
        if newest_segment.sequence > log_dir.identity.sequence {
            rewrite_in_place(&*file, newest_segment.last_group_offset..newest_segment.end)
                .map_err(|error| {
                    to_open_error(&log_dir.dir, classify_error("write", &path)(error))
                })?;
        }
        file.sync().map_err(io_error("sync", &path))?;
    }
    // The writer retries failed deletions.
    log_dir.delete_now(&log.leftover_segments);
    // The directory entries found must also be durable before new files depend on them.
    let sync_result = log_dir.sync_dir();
    sync_result.map_err(|failure| to_open_error(&log_dir.dir, failure))?;
    // An interrupted start may have used a boot number that the identity file does not record.
    let segment_boot = log.newest_segment.map_or(Boot(0), |newest_segment| newest_segment.boot);
    let boot = log_dir.identity.boot.max(segment_boot);
    Ok(Boot(boot.0.checked_add(1).expect("a node starts fewer than 2^32 times")))
}

/// Rewrites `range` in place. After a failed sync, the kernel marks pages clean that never reached
/// the disk, so another sync would skip them and succeed. Only the last write group can be
/// affected, because each is written after its predecessor was synced.
fn rewrite_in_place(file: &dyn LogFile, range: Range<u64>) -> io::Result<()> {
    let mut bytes = std::vec![0; 1 << 20];
    let mut offset = range.start;
    while offset < range.end {
        let chunk_length = (range.end - offset).min(bytes.len() as u64) as usize;
        let bytes_read = file.read_at(&mut bytes[..chunk_length], offset)?;
        if bytes_read == 0 {
            // The file was truncated within the last sector's padding.
            return Ok(());
        }
        write_all(file, &bytes[..bytes_read], offset)?;
        offset += bytes_read as u64;
    }
    Ok(())
}

/// Creates this boot's first segment, then records boot and segment in the identity file.
fn create_first_segment(
    log_dir: &mut LogDir,
    log: &mut RecoveredLog,
    boot: Boot,
) -> Result<(super::segment::Segment, Option<NewestSegment>), OpenError> {
    let stored_identity = log_dir.identity;
    let newest_segment = log.newest_segment;
    let dir: PathBuf = log_dir.dir.clone();
    // Create the reserve first, so that a segment can still be created if the disk fills up now.
    let mut reserve_result = log_dir.ensure_reserve();
    if matches!(reserve_result, Err(WriteFailure::Full)) {
        reserve_result = delete_released(log_dir, log).and_then(|()| log_dir.ensure_reserve());
    }
    match reserve_result {
        Ok(()) | Err(WriteFailure::Full) => {}
        Err(failure) => return Err(to_open_error(&dir, failure)),
    }
    let header = SegmentHeader {
        cluster: stored_identity.cluster,
        node: stored_identity.node,
        disk: stored_identity.disk,
        boot,
        number: newest_segment.map_or(1, |newest_segment| newest_segment.number + 1),
        previous_end: newest_segment.map_or(0, |newest_segment| newest_segment.end),
        sequence: newest_segment.map_or(0, |newest_segment| newest_segment.sequence),
        chain_crc: newest_segment.map_or(0, |newest_segment| newest_segment.chain_crc),
        positions: log.ledger.positions(),
    };
    let mut segment =
        log_dir.create_segment_to_fit(&header).map_err(|failure| to_open_error(&dir, failure))?;
    let identity = StoredIdentity {
        boot,
        segment: header.number,
        sequence: header.sequence,
        ..stored_identity
    };
    log_dir.activate(&mut segment, identity).map_err(|failure| to_open_error(&dir, failure))?;
    Ok((segment, newest_segment))
}

/// Deletes all released segments. The writer would delete them one by one, but on a full disk it
/// may need their space to start at all.
fn delete_released(log_dir: &mut LogDir, log: &mut RecoveredLog) -> Result<(), WriteFailure> {
    let mut segment_numbers = Vec::new();
    while let Some(number) = log.ledger.deletable_segment() {
        segment_numbers.push(number);
        log.ledger.remove_oldest();
    }
    log_dir.delete_now(&segment_numbers);
    log_dir.sync_dir()
}

fn to_open_error(dir: &Path, failure: WriteFailure) -> OpenError {
    match failure {
        WriteFailure::Full => OpenError::Full { dir: dir.into() },
        WriteFailure::Broken(DiskFailure::Broken { operation, file, reason }) => {
            io_error(operation, file)(io::Error::other(reason))
        }
        WriteFailure::Broken(failure) => io_error("open", dir)(io::Error::other(failure)),
    }
}
