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
//! # let folder = std::env::temp_dir().join(format!("wal-example-{}", std::process::id()));
//! let owner = Identity { cluster: ClusterId(1), node: NodeId(1) };
//! wal::format(&folder, owner)?; // once, for a new log
//!
//! let (sender, reports) = channel();
//! let mut log = Wal::open(&folder, owner, Options::default(), Reports(sender))?;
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
//! let log = Wal::open(&folder, owner, Options::default(), Reports(sender))?;
//! assert_eq!(log.records[0].bytes, "paid");
//! # drop(log);
//! # std::fs::remove_dir_all(folder)?;
//! # Ok(())
//! # }
//! ```
//!
//! # Shape
//!
//! A folder of numbered *segments*, each set aside in one piece and written once from its start to
//! its end by one run of a node; a file of *identity*; a *lock*; and a *reserve*, a segment's room
//! set aside for a full disk.
//!
//! ```text
//! identity             cluster, node, disk, boot, newest segment, a group surely on disk
//! 0000000000000007.wal header │ group │ group │ seal │ group │ 0 0 0 …
//!                      who, boot,     └ header: number, what the group before held, checksums
//!                      where the one    frames: group id, first record, records
//!                      before ends
//! ```
//!
//! A *group* is everything that was queued when the sync before it ended: one write, which bypasses the page cache where the
//! file system [can](FileSystem::open_direct), and one `fdatasync`. One group at a time is being written, so **a group on
//! disk shows that all before it had been synced: it seals them**. When nothing follows for a few milliseconds an empty
//! group is written, the *seal*; a clean stop writes one too.
//!
//! # What opening distinguishes
//!
//! | found | what it is | answer |
//! |---|---|---|
//! | the newest group is not whole, nothing whole follows | torn tail | cut, synced, reported |
//! | a group is not whole, a later one is; or its segment has a successor | damage | [`OpenError::Damaged`]: file, offset, record; never cut |
//! | a segment in the middle, or the one that identity names, is gone | a lost file | [`OpenError::MissingSegment`] |
//! | a checksum holds for another cluster, node or disk | a foreign file | [`OpenError::Foreign`] |
//! | segment and successor, or segment and identity, are of different ages | a backup of a part | [`OpenError::OlderCopy`] or damage |
//! | nothing | a new or a wiped disk | [`OpenError::NotFormatted`]; [`format()`] is the explicit act |
//!
//! No log can distinguish three images from a crash: the very last group, acknowledged and then rotted
//! before a seal followed; the newest segment of a run that crashed, cut short by hand (after a clean
//! stop the file of identity shows it); and a backup of the whole folder.
//!
//! # Identity without sixty bytes a frame
//!
//! The segment's header carries cluster, node, [`DiskId`](crate::DiskId), [`Boot`](crate::Boot) and
//! its own number, and its checksum is the *seed* of those of its groups, together with their place
//! and number; frames continue from there. Whatever was written elsewhere does not verify here.
//! Segments name the end and the checksum of the one before, so that no link can be exchanged.
//!
//! # After an error
//!
//! After a failed write or sync nothing is acknowledged any more and the thread ends. A full disk is
//! no error: the half-written group is rolled back, the reserve is taken so that what reclaims room
//! can be written, and everything is tried again until there is room.

mod error;
mod executor;
mod file_system;
mod inbox;
mod index;
mod inspect;
mod kept;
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

pub use error::{Damage, FormatError, OpenError};
pub(in crate::storage) use file_system::write_all;
pub use file_system::{FileSystem, LogFile, RealFileSystem};
pub use inspect::{FlawReport, Inspection, Range, SegmentReport, inspect, inspect_on, whose};
pub use open::{LOST_AND_FOUND, Opened, Report, format, format_on};
pub use places::{RecordPlace, places, places_on};
pub use read::{read_damaged_group, read_group, read_short_groups, read_unwritten_group};
pub use recover::TornTail;

use super::{Append, Completion, Disk, GroupRecords, RecordReader, files::Files};
use crate::{ClusterId, GroupId, Lsn, NodeId, platform};
use executor::Executor;
use inbox::{Command, Inbox};
use index::Reader;
use kept::Wanted;
use layout::{FILE_MAX, GroupBuffer};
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

/// How a log behaves. May differ from one start to the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// Bytes of a segment, 2¹⁰ to 2²⁹. 64 MiB: a change of segment costs about four syncs, which
    /// that many bytes make up for; two segments at least are always set aside. A record that does
    /// not fit gets a longer segment. On a file system below 4 GiB they are shorter: a 64th of it.
    pub segment_bytes: u64,
    /// An idle log is sealed after this, by a sync of its own; otherwise the next group of records seals the one
    /// before. 100 ms: from ten commands a second on no command costs a second sync, and a crash seldom meets an
    /// idle log that is not sealed.
    pub seal_after: Duration,
    /// Records that are not forced are written after this at the latest. 50 ms: with the sync they
    /// stay below the promised 100 ms.
    pub lazy_within: Duration,
    /// A group that keeps more segments than this is asked to reclaim. 4. A group that needs as many for what is alive
    /// is asked when its log has twice that.
    pub reclaim_segments: usize,
    /// How many bytes of zeros are written ahead of a log of small groups. 1 MiB; zero for none.
    /// Overwriting zeros spares the file system a change of its own books at each sync.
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

/// An open log. Dropping it writes and syncs what is pending and seals the log.
pub struct Wal {
    inbox: Arc<Inbox>,
    writer: Option<Executor>,
    last: BTreeMap<GroupId, Lsn>,
    released: BTreeMap<GroupId, Lsn>,
    reader: Arc<Reader>,
    /// Unlocked after the thread has ended.
    _lock: Box<dyn Send>,
}

impl Wal {
    /// Opens the log in `dir`: reads and verifies everything in it, cuts a torn tail, and raises the
    /// durable counter of runs, all of which is on disk before this returns. Starts the thread that
    /// writes, on which `completion` is called.
    ///
    /// # Errors
    /// [`OpenError`]; a log that is not opened is not changed, unless the system failed halfway.
    ///
    /// # Panics
    /// When [`Options::segment_bytes`] is out of its range.
    pub fn open(
        dir: &Path,
        expected: Identity,
        options: Options,
        completion: impl Completion,
    ) -> Result<Opened, OpenError> {
        Self::open_on(platform::files(), dir, expected, options, completion)
    }

    /// As [`Wal::open`], on any file system.
    ///
    /// # Errors
    /// As [`Wal::open`].
    ///
    /// # Panics
    /// As [`Wal::open`].
    pub fn open_on(
        files: Arc<dyn FileSystem>,
        dir: &Path,
        expected: Identity,
        options: Options,
        completion: impl Completion,
    ) -> Result<Opened, OpenError> {
        let completion = Box::new(completion);
        Self::open_for(files, dir, expected, options, completion, Wanted::All)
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
        files: Arc<dyn FileSystem>,
        dir: &Path,
        expected: Identity,
        options: Options,
        completion: impl Completion,
        bytes_max: usize,
    ) -> Result<(Opened, BTreeMap<GroupId, GroupRecords>), OpenError> {
        // The scan keeps up to twice this many bytes of a group.
        let (completion, wanted) = (Box::new(completion), Wanted::NewestOfAll(bytes_max / 2));
        let mut opened = Self::open_for(files, dir, expected, options, completion, wanted)?;
        let mut newest = BTreeMap::<_, Vec<_>>::new();
        for record in core::mem::take(&mut opened.records) {
            newest.entry(record.group).or_default().push(record);
        }
        let records_of = |(group, last)| {
            let in_memory = GroupRecords::from(newest.remove(&group).unwrap_or_default());
            let on_disk = GroupRecords::on_disk(opened.wal.reader.clone(), group, last);
            let is_whole = in_memory.first() == on_disk.first();
            (group, if is_whole { in_memory } else { on_disk })
        };
        let records = opened.groups().map(records_of).collect();
        Ok((opened, records))
    }

    fn open_for(
        files: Arc<dyn FileSystem>,
        dir: &Path,
        expected: Identity,
        options: Options,
        completion: Box<dyn Completion>,
        wanted: Wanted,
    ) -> Result<Opened, OpenError> {
        assert!(
            (1024..=FILE_MAX / 2).contains(&options.segment_bytes),
            "a segment has 2^10 to 2^29 bytes"
        );
        open::open(files, dir, expected, options, completion, wanted)
    }

    fn new(
        inbox: Arc<Inbox>,
        writer: Executor,
        lock: Box<dyn Send>,
        last: BTreeMap<GroupId, Lsn>,
        reader: Arc<Reader>,
    ) -> Self {
        Self {
            inbox,
            writer: Some(writer),
            last,
            released: BTreeMap::new(),
            reader,
            _lock: lock,
        }
    }

    fn hand_over(&mut self, append: Append, command: fn(Append) -> Command) {
        if append.count() == 0 {
            return;
        }
        let last = self.last.entry(append.group).or_default();
        assert_eq!(
            append.first,
            last.next(),
            "records of group {} are numbered without a gap",
            append.group
        );
        assert!(
            GroupBuffer::cost(&append) <= FILE_MAX / 2,
            "a batch is bounded by the driver"
        );
        *last = append.last();
        let (forced, bytes) = (append.forced, append.bytes.len());
        self.inbox.push(command(append), forced, bytes);
    }
}

impl Disk for Wal {
    /// # Panics
    /// When the numbers do not follow the last record of the group, or the batch has over 2²⁹ bytes.
    fn append(&mut self, append: Append) {
        self.hand_over(append, Command::Append);
    }

    /// # Panics
    /// As [`append`](Self::append).
    fn write_anew(&mut self, append: Append) -> bool {
        if append.count() == 0 {
            return false;
        }
        let released = self.released.entry(append.group).or_default();
        *released = append.first.max(*released);
        self.reader.index.release(append.group, append.first);
        self.hand_over(append, Command::Anew);
        true
    }

    fn release(&mut self, group: GroupId, before: Lsn) {
        let released = self.released.entry(group).or_default();
        if before > *released {
            *released = before;
            // Before the writer deletes any segment: a reader that starts now must not need one.
            self.reader.index.release(group, before);
            self.inbox.push(Command::Release(group, before), false, 0);
        }
    }

    fn backlog(&self) -> usize {
        self.inbox.backlog()
    }

    fn reader(&self) -> Option<Arc<dyn RecordReader>> {
        Some(self.reader.clone())
    }

    fn free(&self) -> Option<u64> {
        Files(&*self.reader.files).free(&self.reader.dir)
    }

    fn buffer(&mut self) -> Vec<u8> {
        self.inbox.spare()
    }

    fn reclaim(&self, group: GroupId) -> Option<Lsn> {
        self.inbox.reclaim(group)
    }

    fn syncs(&self) -> Option<u64> {
        Some(self.inbox.syncs())
    }

    fn length(&self) -> Option<u64> {
        Some(self.inbox.length())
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
            .field("last", &self.last)
            .field("backlog", &self.backlog())
            .finish_non_exhaustive()
    }
}
