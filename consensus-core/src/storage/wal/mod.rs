//! A write-ahead log on a real file system. Feature `wal`.
//!
//! ```
//! use consensus_core::{
//!     ClusterId, GroupId, Lsn, NodeId,
//!     storage::{
//!         Append, Completion, Disk as _, DiskFailure,
//!         wal::{self, Identity, Options, Wal},
//!     },
//! };
//! use std::sync::mpsc::{Sender, channel};
//!
//! struct Reports(Sender<Result<Lsn, DiskFailure>>);
//!
//! impl Completion for Reports {
//!     fn durable(&self, _: GroupId, lsn: Lsn) {
//!         let _ = self.0.send(Ok(lsn));
//!     }
//!     fn failed(&self, failure: DiskFailure) {
//!         let _ = self.0.send(Err(failure));
//!     }
//!     /// Records wait until there is room.
//!     fn full(&self, _: bool) {}
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let temp = tempfile::tempdir()?;
//! # let dir = temp.path().join("log");
//! let owner = Identity { cluster: ClusterId(1), node: NodeId(1) };
//! wal::format(&dir, owner)?; // once, for a new log
//!
//! let (sender, reports) = channel();
//! let mut log = Wal::open(&dir, owner, Options::default(), Reports(sender))?;
//! let group = GroupId(0);
//! let mut append = Append::new(group, log.durable(group).next());
//! append.push(|out| out.extend_from_slice(b"paid"));
//! append.forced = true;
//! let last = append.last();
//! log.wal.append(append);
//! while reports.recv()?? < last {} // then it is on disk
//! drop(log);
//!
//! let (sender, _) = channel();
//! let log = Wal::open(&dir, owner, Options::default(), Reports(sender))?;
//! assert_eq!(log.records[0].bytes, "paid");
//! # drop(log);
//! # Ok(())
//! # }
//! ```
//!
//! # Layout
//!
//! The directory contains numbered *segments*, an *identity* file, a *lock* file and a *reserve*.
//! Each segment is preallocated and written once, sequentially, by one boot of the node. The
//! reserve holds the space of one segment for when the disk is full.
//!
//! ```text
//! identity             cluster, node, disk, boot, newest segment, a durable write group
//! 0000000000000007.wal header │ group │ group │ seal │ group │ 0 0 0 …
//!                      IDs, boot,     └ header: sequence, previous group's LSNs, checksums
//!                      end of former    frames: group id, first record, records
//!                      segment
//! ```
//!
//! A *write group* is everything that was queued when the previous sync finished. It takes one
//! write, which bypasses the page cache where [supported](FileSystem::open_direct), and one
//! `fdatasync`. Write groups are written one at a time, so **a write group on disk proves that all
//! earlier ones were synced: it seals them**. If the log stays idle for [`Options::seal_after`],
//! and on a clean shutdown, an empty write group is written: the *seal*.
//!
//! # Recovery
//!
//! | finding | meaning | result |
//! |---|---|---|
//! | the newest write group is incomplete, and no valid one follows | torn tail | truncated, synced, reported |
//! | a write group is invalid, and a valid one or another segment follows | corruption | [`OpenError::Damaged`] with file, offset and record; never truncated |
//! | a middle segment, or the one that the identity file names, is missing | lost file | [`OpenError::MissingSegment`] |
//! | a checksum is valid for another cluster, node or disk | foreign file | [`OpenError::Foreign`] |
//! | a segment does not match its successor or the identity file | partial restore | [`OpenError::OlderCopy`], or corruption |
//! | no files | new or wiped disk | [`OpenError::NotFormatted`]; call [`format()`] explicitly |
//!
//! Three cases are indistinguishable from a crash:
//!
//! - the last write group was acknowledged, and then corrupted before it was sealed;
//! - the newest segment was truncated manually after a crash (after a clean shutdown, the identity
//!   file reveals this);
//! - the whole directory was restored from a backup.
//!
//! # Identity without sixty bytes per frame
//!
//! A segment's header contains the cluster, node, [`DiskId`](crate::DiskId), [`Boot`](crate::Boot)
//! and segment number. Its checksum, together with a write group's offset and sequence number,
//! *seeds* the checksums of that write group and its frames, so data written elsewhere fails
//! verification here. Each header also records the end and the checksum of the previous segment, so
//! no segment can be swapped.
//!
//! # After an error
//!
//! After a failed write or sync, nothing more is acknowledged and the writer thread exits. A full
//! disk is not an error: the partial write group is rolled back, the reserve is used for the
//! records that reclaim space, and the write is retried until there is space.

mod collector;
mod error;
mod executor;
mod inbox;
mod index;
mod inspect;
mod layout;
mod ledger;
mod open;
mod places;
mod queue;
mod read;
mod recover;
mod scan;
mod segment;
mod writer;

#[doc(inline)]
pub use crate::file_system::{FileSystem, LogFile, RealFileSystem};
pub use error::{Damage, FormatError, OpenError};
pub use inspect::{
    FlawReport, Inspection, Range, SegmentReport, inspect, inspect_on, last_lsns, whose,
};
pub use open::{LOST_AND_FOUND, Opened, Report, format, format_on};
pub use places::{RecordPlace, places, places_on};
pub use read::{
    read_damaged_group, read_damaged_groups, read_group, read_short_groups, read_unwritten_group,
};
pub use recover::TornTail;

use super::{Append, Completion, Disk, GroupRecords, LogUsage, RecordReader, files::Files};
use crate::{ClusterId, GroupId, Lsn, NodeId, platform, wire::Splices};
use collector::Selection;
use executor::Executor;
use inbox::{Command, Inbox};
use index::Reader;
use layout::FILE_BYTES_MAX;
use std::{
    boxed::Box, collections::BTreeMap, fmt, path::Path, sync::Arc, time::Duration, vec::Vec,
};

/// The node that a log belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node in it.
    pub node: NodeId,
}

/// Tuning options of a log. They may change between starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// Segment size in bytes, 2¹⁰ to 2²⁹. Default 64 MiB, which amortizes the roughly four syncs of
    /// a segment switch. At least two segments are always preallocated. A record that does not fit
    /// gets a longer segment. On a file system below 4 GiB, a segment is about 1/64 of the
    /// capacity.
    pub segment_bytes: u64,
    /// Idle time after which the log is sealed with an extra sync; otherwise the next write group
    /// seals the previous one. Default 100 ms: above ten commands per second no command costs a
    /// second sync, and a crash rarely finds an idle log unsealed.
    pub seal_after: Duration,
    /// Maximum delay before lazy records are written. Default 50 ms, which leaves time for the sync
    /// within the promised 100 ms.
    pub lazy_within: Duration,
    /// A group that pins more segments than this is asked to reclaim. Default 4. A group whose live
    /// data needs that many is asked once its log is twice that size.
    pub reclaim_segments: usize,
    /// Bytes of zeros written ahead of the log while write groups are below 1/128 of this size.
    /// Default 1 MiB; zero disables it. Overwriting zeros saves the file system a metadata update at
    /// each sync.
    pub zero_ahead: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            seal_after: Duration::from_millis(100),
            lazy_within: Duration::from_millis(50),
            reclaim_segments: 4,
            zero_ahead: 1 << 20,
        }
    }
}

/// An open log. Dropping it writes and syncs pending records and seals the log.
pub struct Wal {
    inbox: Arc<Inbox>,
    writer: Option<Executor>,
    last_lsns: BTreeMap<GroupId, Lsn>,
    released_before: BTreeMap<GroupId, Lsn>,
    reader: Arc<Reader>,
    /// Unlocked after the writer thread has exited.
    _lock: Box<dyn Send>,
}

impl Wal {
    /// Opens the log in `dir`: reads and verifies it, truncates a torn tail, and increments the
    /// boot number. These changes are durable when this returns. Starts the writer thread, which
    /// calls `completion`.
    ///
    /// # Errors
    /// [`OpenError`]. The log is then unchanged, unless an I/O error interrupted the changes.
    ///
    /// # Panics
    /// When [`Options::segment_bytes`] is out of its range.
    pub fn open(
        dir: &Path,
        expected_identity: Identity,
        options: Options,
        completion: impl Completion,
    ) -> Result<Opened, OpenError> {
        Self::open_on(platform::files(), dir, expected_identity, options, completion)
    }

    /// Like [`Wal::open`], on any file system.
    ///
    /// # Errors
    /// As [`Wal::open`].
    ///
    /// # Panics
    /// As [`Wal::open`].
    pub fn open_on(
        file_system: Arc<dyn FileSystem>,
        dir: &Path,
        expected_identity: Identity,
        options: Options,
        completion: impl Completion,
    ) -> Result<Opened, OpenError> {
        let completion = Box::new(completion);
        Self::open_with_selection(
            file_system,
            dir,
            expected_identity,
            options,
            completion,
            Selection::All,
        )
    }

    /// Like [`Wal::open_on`], for a log that may not fit into memory. The records are returned by
    /// group, and [`Opened::records`] is empty. Those of a group that has more than about
    /// `bytes_max` stay on disk until they are iterated.
    ///
    /// # Errors
    /// As [`Wal::open`].
    ///
    /// # Panics
    /// As [`Wal::open`].
    pub fn open_within(
        file_system: Arc<dyn FileSystem>,
        dir: &Path,
        expected_identity: Identity,
        options: Options,
        completion: impl Completion,
        bytes_max: usize,
    ) -> Result<(Opened, BTreeMap<GroupId, GroupRecords>), OpenError> {
        // The scan keeps up to twice this many bytes of a group.
        let (completion, selection) = (Box::new(completion), Selection::NewestOfAll(bytes_max / 2));
        let mut opened = Self::open_with_selection(
            file_system,
            dir,
            expected_identity,
            options,
            completion,
            selection,
        )?;
        let mut newest_records = BTreeMap::<_, Vec<_>>::new();
        for record in core::mem::take(&mut opened.records) {
            newest_records.entry(record.group).or_default().push(record);
        }
        let records_of = |(group, last_lsn)| {
            let records_in_memory =
                GroupRecords::from(newest_records.remove(&group).unwrap_or_default());
            let records_on_disk = GroupRecords::on_disk(opened.wal.reader.clone(), group, last_lsn);
            let is_complete = records_in_memory.first() == records_on_disk.first();
            (group, if is_complete { records_in_memory } else { records_on_disk })
        };
        let records = opened.groups().map(records_of).collect();
        Ok((opened, records))
    }

    fn open_with_selection(
        file_system: Arc<dyn FileSystem>,
        dir: &Path,
        expected_identity: Identity,
        options: Options,
        completion: Box<dyn Completion>,
        selection: Selection,
    ) -> Result<Opened, OpenError> {
        assert!(
            (1024..=FILE_BYTES_MAX / 2).contains(&options.segment_bytes),
            "a segment has 2^10 to 2^29 bytes"
        );
        open::open(file_system, dir, expected_identity, options, completion, selection)
    }

    fn new(
        inbox: Arc<Inbox>,
        writer: Executor,
        lock: Box<dyn Send>,
        last_lsns: BTreeMap<GroupId, Lsn>,
        reader: Arc<Reader>,
    ) -> Self {
        Self {
            inbox,
            writer: Some(writer),
            last_lsns,
            released_before: BTreeMap::new(),
            reader,
            _lock: lock,
        }
    }

    fn submit(&mut self, command: Command) {
        let Some(append) = command.records().filter(|append| append.count() > 0) else {
            return;
        };
        let last_lsn = self.last_lsns.entry(append.group).or_default();
        assert_eq!(
            append.first,
            last_lsn.next(),
            "records of group {} are numbered without a gap",
            append.group
        );
        assert!(command.encoded_len() <= FILE_BYTES_MAX / 2, "a batch is bounded by the driver");
        *last_lsn = append.last();
        let (is_forced, bytes) = (append.forced, command.bytes());
        self.inbox.push(command, is_forced, bytes);
    }
}

impl Disk for Wal {
    /// # Panics
    /// If the LSNs do not follow the group's last record, or the batch exceeds 2²⁹ bytes.
    fn append(&mut self, append: Append) {
        self.append_spliced(append, Splices::default());
    }

    fn append_spliced(&mut self, append: Append, splices: Splices) {
        self.submit(Command::Append(append, splices));
    }

    /// # Panics
    /// As [`append`](Self::append).
    fn write_anew(&mut self, append: Append) -> bool {
        if append.count() == 0 {
            return false;
        }
        let released_before = self.released_before.entry(append.group).or_default();
        *released_before = append.first.max(*released_before);
        self.reader.index.release(append.group, append.first);
        self.submit(Command::Rewrite(append));
        true
    }

    fn release(&mut self, group: GroupId, before_lsn: Lsn) {
        let released_before = self.released_before.entry(group).or_default();
        if before_lsn > *released_before {
            *released_before = before_lsn;
            // Before the writer deletes any segment: a reader that starts now must not need one.
            self.reader.index.release(group, before_lsn);
            self.inbox.push(Command::Release(group, before_lsn), false, 0);
        }
    }

    fn backlog(&self) -> usize {
        self.inbox.backlog()
    }

    fn reader(&self) -> Option<Arc<dyn RecordReader>> {
        Some(self.reader.clone())
    }

    fn free(&self) -> Option<u64> {
        Files(&*self.reader.files).free_bytes(&self.reader.dir)
    }

    fn buffer(&mut self) -> Vec<u8> {
        self.inbox.take_spare_buffer()
    }

    fn reclaim(&self, group: GroupId) -> Option<Lsn> {
        self.inbox.reclaim_request(group)
    }

    fn syncs(&self) -> Option<u64> {
        Some(self.inbox.sync_count())
    }

    fn length(&self) -> Option<u64> {
        Some(self.inbox.usage().length())
    }

    fn usage(&self) -> Option<LogUsage> {
        Some(self.inbox.usage())
    }

    fn forbid_downgrade(&mut self) {
        self.inbox.forbid_downgrade();
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.inbox.stop();
        if let Some(writer) = self.writer.take() {
            writer.join();
        }
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal")
            .field("last", &self.last_lsns)
            .field("backlog", &self.backlog())
            .finish_non_exhaustive()
    }
}
