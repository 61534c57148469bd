//! The disk interface of a driver.
//!
//! A driver submits encoded records in order without waiting, and the disk reports through a
//! [`Completion`] which of them are durable. One disk may serve several groups, each with its own
//! sequence of LSNs.

#[cfg(feature = "wal")]
mod direct;
#[cfg(feature = "wal")]
mod files;
#[cfg(feature = "wal")]
#[doc(hidden)]
pub mod founding;
mod memory;
mod records;
#[cfg(feature = "wal")]
mod replace;
#[cfg(feature = "wal")]
pub mod snapshots;
#[cfg(feature = "wal")]
mod unlinked;
#[cfg(feature = "wal")]
pub mod wal;

pub use memory::MemoryDisk;
pub use records::{GroupRecords, RecordReader};
#[cfg(feature = "wal")]
#[doc(hidden)]
pub use replace::{install_file, replace_file, stage_file};

use crate::{GroupId, Lsn, wire::Splices};
use alloc::{string::String, sync::Arc, vec::Vec};
use bytes::Bytes;

/// A batch of one group's records to be written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Append {
    /// The group that it belongs to.
    pub group: GroupId,
    /// The LSN of the first record. The others follow consecutively.
    pub first: Lsn,
    /// Each record's bytes, concatenated.
    pub bytes: Vec<u8>,
    /// The end offset of each record in `bytes`, ascending.
    pub ends: Vec<u32>,
    /// Whether messages or events wait for these records. Lazy records are written with the next
    /// forced ones, or within 100 ms.
    pub forced: bool,
}

impl Append {
    /// An empty batch whose first record will be `first_lsn`.
    #[must_use]
    pub const fn new(group: GroupId, first_lsn: Lsn) -> Self {
        Self { group, first: first_lsn, bytes: Vec::new(), ends: Vec::new(), forced: false }
    }

    /// Like [`new`](Self::new), but clears and reuses `buffer`, such as one from [`Disk::buffer`].
    #[must_use]
    pub fn in_buffer(group: GroupId, first_lsn: Lsn, mut buffer: Vec<u8>) -> Self {
        buffer.clear();
        Self { bytes: buffer, ..Self::new(group, first_lsn) }
    }

    /// Adds a record by letting `encode` write its bytes.
    pub fn push(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        encode(&mut self.bytes);
        self.ends.push(u32::try_from(self.bytes.len()).expect("a batch is bounded by the driver"));
    }

    /// The number of records.
    #[must_use]
    pub fn count(&self) -> usize {
        self.ends.len()
    }

    /// The LSN of the last record, or `first - 1` if the batch is empty.
    #[must_use]
    pub fn last(&self) -> Lsn {
        Lsn(self.first.0 + self.ends.len() as u64 - 1)
    }

    /// The records with their LSNs.
    pub fn iter(&self) -> impl Iterator<Item = (Lsn, &[u8])> + '_ {
        let mut start = 0;
        self.ends.iter().enumerate().map(move |(i, end)| {
            let record = &self.bytes[start..*end as usize];
            start = *end as usize;
            (Lsn(self.first.0 + i as u64), record)
        })
    }
}

/// A record recovered from disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovered {
    /// The group that it belongs to.
    pub group: GroupId,
    /// Its LSN.
    pub lsn: Lsn,
    /// Its bytes.
    pub bytes: Bytes,
}

/// Why a disk no longer accepts records. These failures are fatal for the process. A full disk is
/// not a failure: see [`Completion::full`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskFailure {
    /// A write or a sync failed. The kernel may have marked the lost pages clean, so a retried sync
    /// would falsely succeed. Nothing more is acknowledged, the node stops, and the next start
    /// reads the actual disk contents.
    #[error(
        "{operation} of {file} failed: {reason}; the node stops, restart it when the disk works again"
    )]
    Broken {
        /// `write`, `fdatasync`, …
        operation: &'static str,
        /// The file.
        file: String,
        /// The system's error message.
        reason: String,
    },
    /// The data directory no longer contains the file that the log writes to. Writes to that file
    /// still succeed, but the next start would not find them.
    #[error(
        "the data directory {dir} was deleted, moved or replaced while the node was running, so the \
         node stops; move the original directory back, or treat the disk as lost \
         (docs/operating/lost-disk.md). Never start the node on an older copy"
    )]
    Displaced {
        /// The path of the data directory.
        dir: String,
    },
    /// The data directory is a copy, and the original has run since it was taken. The copy lacks
    /// the votes and acknowledgements of that time, so no quorum may count it.
    #[error(
        "the data directory {dir} is an old copy or a clone, so the node does not run on it: \
         {evidence}. Keep this directory until the cluster serves the newest data. Run the node \
         on its newest directory or, if the group is a replicated log, have it readmit the node \
         (`--rejoin`). If this directory is the newest, see docs/operating/old-copy.md"
    )]
    OldCopy {
        /// The path of the data directory.
        dir: String,
        /// Which node has detected it, and how.
        evidence: String,
    },
}

/// Receives a disk's reports. Called on the disk's thread; must not block.
pub trait Completion: Send + 'static {
    /// All records of `group` up to `lsn` are durable.
    fn durable(&self, group: GroupId, lsn: Lsn);
    /// Nothing more will become durable.
    fn failed(&self, failure: DiskFailure);
    /// The disk has become full (`true`), so records wait in memory and are retried; or it has
    /// space again (`false`).
    fn full(&self, full: bool);
    /// The obsolete `file` could not be deleted, for this `reason`. Deletion is retried. A further
    /// failure is reported only after all such files have been deleted.
    fn undeleted(&self, file: &str, reason: &str) {
        let _ = (file, reason);
    }
}

/// The disk space that a log has taken and returned since it was opened.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct LogUsage {
    /// The log grows and shrinks in steps of this size.
    pub segment_bytes: u64,
    /// The bytes of all segments, including the deleted ones.
    pub allocated: u64,
    /// The bytes of the deleted segments.
    pub deleted: u64,
    /// The preallocated bytes at the end of the newest segment.
    pub unused: u64,
}

impl LogUsage {
    /// The current size of the log.
    #[must_use]
    pub const fn length(&self) -> u64 {
        self.allocated - self.deleted
    }
}

/// A disk, from the driver's side. Dropping it writes and syncs pending records and seals the log.
pub trait Disk: Send + 'static {
    /// Queues records in order, without blocking.
    fn append(&mut self, append: Append);
    /// Like [`append`](Self::append), for records whose large payloads are in `splices`. The
    /// offsets in [`Append::ends`] include those. Default: copies them into the batch.
    #[doc(hidden)]
    fn append_spliced(&mut self, mut append: Append, splices: Splices) {
        splices.copy_into(&mut append.bytes);
        self.append(append);
    }
    /// Releases the records of `group` before `before_lsn`, which will not be read again.
    fn release(&mut self, group: GroupId, before_lsn: Lsn);
    /// Queues records that atomically replace all earlier ones of their group: a crash leaves
    /// either the old or the new records. This frees old parts of the log when the group has no
    /// running replica to rewrite its state. Returns false and writes nothing if unsupported, which
    /// is the default.
    fn write_anew(&mut self, append: Append) -> bool {
        let _ = append;
        false
    }
    /// Bytes submitted but not yet durable. Above a limit, the driver stops reading from peers.
    fn backlog(&self) -> usize;
    /// Whether records are persisted. If not, the driver skips encoding and submits empty records.
    fn keeps(&self) -> bool {
        true
    }
    /// A reader for the durable records. With one, a replicated log evicts old entries from memory.
    /// Default: none, and a log stays in memory until a snapshot covers it.
    fn reader(&self) -> Option<Arc<dyn RecordReader>> {
        None
    }
    /// The free bytes of the file system, if known.
    fn free(&self) -> Option<u64> {
        None
    }
    /// A buffer for the next batch, recycled from a written batch if possible. For a large batch,
    /// fresh memory costs as much as the checksum.
    fn buffer(&mut self) -> Vec<u8> {
        Vec::new()
    }
    /// If the log is too long because of `group`, the LSN before which it should release its
    /// records. The driver passes [`Input::Reclaim`](crate::Input::Reclaim) with this LSN until it
    /// has.
    fn reclaim(&self, group: GroupId) -> Option<Lsn> {
        let _ = group;
        None
    }
    /// The number of syncs, if the disk counts them.
    fn syncs(&self) -> Option<u64> {
        None
    }
    /// Whether other groups write to the same log.
    fn is_shared(&self) -> bool {
        false
    }
    /// The approximate size of the whole log in bytes, if known.
    fn length(&self) -> Option<u64> {
        None
    }
    /// The log's use of the file system. With this and [`free`](Self::free), the driver keeps room
    /// for the next snapshot.
    #[doc(hidden)]
    fn usage(&self) -> Option<LogUsage> {
        None
    }
    /// Marks the log so that release 0.1.0 refuses to open it. The mark is written soon, and before
    /// the next record is durable. Default: ignored.
    fn forbid_downgrade(&mut self) {}
}
