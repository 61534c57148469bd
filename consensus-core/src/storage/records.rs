//! Access to the durable records of a group without holding all of them in memory.

use super::{DiskFailure, Recovered};
use crate::{GroupId, Lsn};
use alloc::{boxed::Box, format, sync::Arc, vec::Vec};
use core::{fmt, iter};

/// Reads durable records while the disk is being written. See [`Disk::reader`](super::Disk::reader).
pub trait RecordReader: Send + Sync + 'static {
    /// The oldest record of `group` that has not been released.
    fn first(&self, group: GroupId) -> Lsn;

    /// Reads consecutive records of `group`, starting at `from_lsn` or at [`first`](Self::first),
    /// whichever is later. Returns at least one record if there is one, and about a MiB at most,
    /// because the caller waits.
    ///
    /// # Errors
    /// If the records cannot be read or are corrupt. The node stops.
    fn read(&self, group: GroupId, from_lsn: Lsn) -> Result<Vec<Recovered>, DiskFailure>;
}

/// The records from which a group is recovered: in memory if they are few, or else on disk.
#[derive(Clone)]
pub struct GroupRecords(Source);

#[derive(Clone)]
enum Source {
    Memory(Vec<Recovered>),
    Disk { reader: Arc<dyn RecordReader>, group: GroupId, first: Lsn, last: Lsn },
}

impl Default for GroupRecords {
    fn default() -> Self {
        Vec::new().into()
    }
}

impl From<Vec<Recovered>> for GroupRecords {
    fn from(records: Vec<Recovered>) -> Self {
        Self(Source::Memory(records))
    }
}

impl fmt::Debug for GroupRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Source::Memory(records) => write!(f, "{} records in memory", records.len()),
            Source::Disk { first, last, .. } => write!(f, "records {first} to {last} on disk"),
        }
    }
}

impl GroupRecords {
    /// The unreleased records of `group` up to `last_lsn`, all of which must be durable.
    #[must_use]
    pub fn on_disk(reader: Arc<dyn RecordReader>, group: GroupId, last_lsn: Lsn) -> Self {
        Self(Source::Disk { first: reader.first(group), reader, group, last: last_lsn })
    }

    /// The LSN of the oldest record. `None` if there are no records.
    #[must_use]
    pub fn first(&self) -> Option<Lsn> {
        match &self.0 {
            Source::Memory(records) => records.first().map(|record| record.lsn),
            Source::Disk { first, last, .. } => (first <= last).then_some(*first),
        }
    }

    /// Whether there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.first().is_none()
    }

    /// Whether [`iter`](Self::iter) reads the disk.
    #[must_use]
    pub const fn is_on_disk(&self) -> bool {
        matches!(self.0, Source::Disk { .. })
    }

    /// Omits the records up to and including `lsn`.
    pub fn skip_through(&mut self, lsn: Lsn) {
        match &mut self.0 {
            Source::Memory(records) => records.retain(|record| record.lsn > lsn),
            Source::Disk { first, .. } => *first = lsn.next().max(*first),
        }
    }

    /// The records, if they are in memory.
    #[must_use]
    pub fn into_memory(self) -> Option<Vec<Recovered>> {
        match self.0 {
            Source::Memory(records) => Some(records),
            Source::Disk { .. } => None,
        }
    }

    /// The records in order. Ends after an error.
    pub fn iter(&self) -> impl Iterator<Item = Result<Recovered, DiskFailure>> + '_ {
        let records: Box<dyn Iterator<Item = _>> = match &self.0 {
            Source::Memory(records) => Box::new(records.iter().cloned().map(Ok)),
            Source::Disk { reader, group, first, last } => {
                Box::new(stream_records(&**reader, *group, *first, *last))
            }
        };
        records
    }
}

fn stream_records(
    reader: &dyn RecordReader,
    group: GroupId,
    mut next_lsn: Lsn,
    last_lsn: Lsn,
) -> impl Iterator<Item = Result<Recovered, DiskFailure>> + '_ {
    let mut buffered_records = Vec::new().into_iter();
    iter::from_fn(move || {
        if next_lsn > last_lsn {
            return None;
        }
        let mut read_next = || {
            if buffered_records.len() == 0 {
                buffered_records = reader.read(group, next_lsn)?.into_iter();
            }
            let record = buffered_records.next().filter(|record| record.lsn == next_lsn);
            record.ok_or_else(|| DiskFailure::Broken {
                operation: "read",
                file: format!("the log of group {group}"),
                reason: format!("record {next_lsn} is missing"),
            })
        };
        let record = read_next();
        next_lsn = if record.is_ok() { next_lsn } else { last_lsn }.next();
        Some(record)
    })
}
