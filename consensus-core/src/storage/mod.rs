//! The disk interface of a driver.
//!
//! A driver hands over encoded records in order and goes on; the disk reports through a
//! [`Completion`] which of them are durable. One disk may serve several groups; each group numbers
//! its own records.

#[cfg(feature = "wal")]
mod direct;
#[cfg(feature = "wal")]
mod files;
#[cfg(feature = "wal")]
pub mod founding;
mod memory;
mod records;
#[cfg(feature = "wal")]
pub mod snapshots;
#[cfg(feature = "wal")]
pub mod wal;

pub use memory::MemoryDisk;
pub use records::{GroupRecords, RecordReader};

use crate::{GroupId, Lsn};
use alloc::{string::String, sync::Arc, vec::Vec};
use bytes::Bytes;

/// Records on their way to disk: one batch of one group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Append {
    /// The group that it belongs to.
    pub group: GroupId,
    /// The number of the first; the others follow without a gap.
    pub first: Lsn,
    /// Each record's bytes, concatenated.
    pub bytes: Vec<u8>,
    /// Where each record ends in `bytes`, ascending; as many as there are records.
    pub ends: Vec<u32>,
    /// Whether messages or events wait for them. Other records are written together with the next
    /// forced ones, or within 100 ms.
    pub forced: bool,
}

impl Append {
    /// An empty batch whose first record will be `first`.
    #[must_use]
    pub const fn new(group: GroupId, first: Lsn) -> Self {
        Self {
            group,
            first,
            bytes: Vec::new(),
            ends: Vec::new(),
            forced: false,
        }
    }

    /// The same, whose records are encoded into `buffer`: what it holds is discarded, the room it has
    /// is used, such as that of [`Disk::buffer`].
    #[must_use]
    pub fn in_buffer(group: GroupId, first: Lsn, mut buffer: Vec<u8>) -> Self {
        buffer.clear();
        Self {
            bytes: buffer,
            ..Self::new(group, first)
        }
    }

    /// Adds a record by letting `encode` write its bytes.
    pub fn push(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        encode(&mut self.bytes);
        self.ends
            .push(u32::try_from(self.bytes.len()).expect("a batch is bounded by the driver"));
    }

    /// How many records.
    #[must_use]
    pub fn count(&self) -> usize {
        self.ends.len()
    }

    /// The number of the last record; the one before `first` when there are none.
    #[must_use]
    pub fn last(&self) -> Lsn {
        Lsn(self.first.0 + self.ends.len() as u64 - 1)
    }

    /// The records with their numbers.
    pub fn iter(&self) -> impl Iterator<Item = (Lsn, &[u8])> + '_ {
        let mut start = 0;
        self.ends.iter().enumerate().map(move |(i, end)| {
            let record = &self.bytes[start..*end as usize];
            start = *end as usize;
            (Lsn(self.first.0 + i as u64), record)
        })
    }
}

/// A record as it was found on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovered {
    /// The group that it belongs to.
    pub group: GroupId,
    /// Its number.
    pub lsn: Lsn,
    /// Its bytes.
    pub bytes: Bytes,
}

/// Why a disk no longer takes records. After any of these but a full disk, nothing in this process
/// is trusted again.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskFailure {
    /// A write or a sync failed. The file system may have marked the lost pages clean, so a second
    /// sync would report success wrongly: nothing is acknowledged, the node stops, and the next
    /// start reads what is on disk.
    #[error(
        "{operation} of {file} failed: {reason}; the node stops, restart it when the disk is well"
    )]
    Broken {
        /// `write`, `fdatasync`, …
        operation: &'static str,
        /// Which file.
        file: String,
        /// The system's error message.
        reason: String,
    },
    /// The data directory no longer contains the file that the log writes to. Writes to that file
    /// still succeed, but the next start would not find them.
    #[error(
        "the data directory {dir} was deleted, moved or replaced while the node was running, so the \
         node stops; move the original directory back, or treat the disk as lost and let the node \
         rejoin. Never start the node on an older copy"
    )]
    Displaced {
        /// The path of the data directory.
        dir: String,
    },
}

/// How a disk reports. Called on the disk's own thread; must not block.
pub trait Completion: Send + 'static {
    /// Every record of `group` up to `lsn` is on disk.
    fn durable(&self, group: GroupId, lsn: Lsn);
    /// Nothing more will become durable.
    fn failed(&self, failure: DiskFailure);
    /// The disk is full (`true`): records wait in memory and are retried; or has room again.
    fn full(&self, full: bool);
    /// The system does not delete `file`, which nobody needs, for this `reason`. It is tried again, and told again only once
    /// everything of the kind has been deleted.
    fn undeleted(&self, file: &str, reason: &str) {
        let _ = (file, reason);
    }
}

/// A disk, from the driver's side. Dropping it writes and syncs what is pending and seals the log.
pub trait Disk: Send + 'static {
    /// Takes records in order and returns at once.
    fn append(&mut self, append: Append);
    /// Records of `group` before `before` will not be asked for again.
    fn release(&mut self, group: GroupId, before: Lsn);
    /// Takes records that replace all earlier ones of their group, and returns at once: a crash leaves the earlier ones or
    /// these, never both. So the old parts of a log can go although the group has no replica that would write anew what it
    /// needs. False, and nothing is written, where the disk cannot do that, as by default.
    fn write_anew(&mut self, append: Append) -> bool {
        let _ = append;
        false
    }
    /// Bytes handed over and not yet on disk. The driver stops reading from peers above a bound.
    fn backlog(&self) -> usize;
    /// Whether records can be read again later. If not, the driver does not encode them, and hands over
    /// empty ones.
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
    /// A buffer for the next batch: of a batch that is on disk already, where the disk has one left.
    /// Fresh memory costs a large batch as much as its checksum.
    fn buffer(&mut self) -> Vec<u8> {
        Vec::new()
    }
    /// The group's log is longer than the disk would like: the driver passes
    /// [`Input::Reclaim`](crate::Input::Reclaim) with this number until it is released.
    fn reclaim(&self, group: GroupId) -> Option<Lsn> {
        let _ = group;
        None
    }
    /// How often it has synced; none where it does not count that.
    fn syncs(&self) -> Option<u64> {
        None
    }
    /// Whether other groups write to the same log.
    fn is_shared(&self) -> bool {
        false
    }
    /// Bytes that the whole log takes, about; none where that is not known.
    fn length(&self) -> Option<u64> {
        None
    }
    /// Has release 0.1.0 refuse to open this log: soon, and before the next record is on disk. Default: ignored.
    fn forbid_downgrade(&mut self) {}
}
