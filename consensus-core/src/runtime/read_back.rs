//! Reads a node's own records from its disk: all of them at a start, and later the entries that
//! the protocol has [evicted](crate::log::Eviction) from memory.

use super::{
    applier::set_aside,
    node::NodeError,
    pump::{Application, Pump},
};
use crate::{
    Algorithm, Boot, Lsn, RecoverError, Wire,
    log::{Eviction, ReadBack},
    storage::{Disk, DiskFailure, GroupRecords, RecordReader, Recovered},
};
use alloc::{format, string::ToString, sync::Arc};
use core::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// With a lower limit, a log would need nearly one placeholder per run.
const LOG_MEMORY_MIN: usize = 1 << 20;

/// The memory limit of a node's log, shared by its handle and its pump.
#[derive(Clone, Debug)]
pub(super) struct LogMemory(Arc<AtomicUsize>);

impl LogMemory {
    pub(super) fn set(&self, bytes: usize) {
        self.0.store(bytes.max(LOG_MEMORY_MIN), Relaxed);
    }
}

/// The pump's state for reading entries back.
pub(super) struct EntryReader {
    /// `None` if the disk cannot be read while it is written. Nothing is evicted then.
    reader: Option<Arc<dyn RecordReader>>,
    pub(super) limit: LogMemory,
    /// An unfinished read, its log, and its next record.
    pending: Option<(ReadBack, usize, Lsn)>,
    /// The total size of the records that were read for the application or for peers.
    pub(super) bytes: u64,
}

impl EntryReader {
    pub(super) fn new(disk: &dyn Disk) -> Self {
        Self {
            reader: disk.reader(),
            limit: LogMemory(Arc::new(AtomicUsize::new(Eviction::BYTES_DEFAULT))),
            pending: None,
            bytes: 0,
        }
    }

    /// The limit that applies to the protocol.
    pub(super) fn bytes_max(&self) -> usize {
        match self.reader {
            Some(_) => self.limit.0.load(Relaxed),
            None => usize::MAX,
        }
    }
}

fn decode<A: Algorithm>(record: Recovered) -> Result<A::Record, NodeError> {
    let lsn = record.lsn;
    A::Record::decode(record.bytes).map_err(|source| NodeError::Record { lsn, source })
}

/// Rebuilds a protocol from `records`, decoding one at a time. Its log keeps at most `log_memory`
/// bytes in memory. Also returns the LSN of the last record, if there is one.
///
/// # Errors
/// If a record cannot be read or decoded, or the records contradict each other.
#[doc(hidden)]
pub fn recover<A: Algorithm>(
    config: A::Config,
    boot: Boot,
    records: &GroupRecords,
    log_memory: usize,
) -> Result<(A, Option<Lsn>), NodeError> {
    let (mut last, mut error) = (None::<Lsn>, None);
    let mut next = |record: Result<Recovered, DiskFailure>| {
        let record = record?;
        let lsn = record.lsn;
        if last.replace(lsn).is_some_and(|last| last.next() != lsn) {
            let reason = "records before it are missing";
            return Err(NodeError::Recover(RecoverError { lsn, reason }));
        }
        Ok((lsn, decode::<A>(record)?))
    };
    let replay = || {
        let decoded = records.iter().map(&mut next);
        let decoded = decoded.map_while(|next| next.map_err(|cause| error = Some(cause)).ok());
        let mut decoded = decoded.fuse();
        let protocol = A::recover_within(config, boot, decoded.by_ref(), log_memory);
        // A protocol may ignore its records, but the next LSN must follow the last of them.
        if protocol.is_ok() {
            decoded.for_each(drop);
        }
        protocol
    };
    let protocol = match records.is_on_disk() {
        true => set_aside(replay),
        false => replay(),
    };
    // After an error the protocol has seen only a prefix, so its own verdict means nothing.
    error.map_or_else(|| Ok((protocol?, last)), Err)
}

impl<A: Algorithm, T> Pump<A, T> {
    /// Continues the read that the protocol is waiting for, if there is one, and returns whether
    /// there was. Reads one portion per call, so that messages are handled in between.
    pub(super) fn read_back(&mut self) -> Result<bool, NodeError> {
        let bytes_max = self.entries.bytes_max();
        let Some(reader) = &self.entries.reader else {
            return Ok(false);
        };
        for (log, eviction) in self.protocol.evictions() {
            eviction.set_bytes_max(bytes_max);
            if let Application::Apart(channel, _) = &self.application {
                // Queued events keep their entries in memory, evicted or not.
                channel.set_bytes_max(bytes_max as u64);
                eviction.pause_delivery(channel.is_behind(self.options.events_waiting));
            }
            if self.entries.pending.is_none()
                && let Some(read) = eviction.wanted()
            {
                let first = *read.records().start();
                self.entries.pending = Some((read, log, first));
            }
        }
        let Some((mut read, log, next)) = self.entries.pending.take() else {
            return Ok(false);
        };
        let (group, last) = (self.records.reports.group(), *read.records().end());
        let records = set_aside(|| reader.read(group, next))?;
        let next = records.last().map(|record| record.lsn.next());
        for record in records.into_iter().take_while(|record| record.lsn <= last) {
            self.entries.bytes += record.bytes.len() as u64;
            if let Some(run) = A::entries_of(log, &decode::<A>(record)?) {
                read.add(run);
            }
        }
        if let Some(next) = next.filter(|next| *next <= last) {
            self.entries.pending = Some((read, log, next));
        } else if let Some((_, eviction)) =
            self.protocol.evictions().find(|(log_id, _)| *log_id == log)
        {
            eviction
                .load(&read)
                .map_err(|missing| DiskFailure::Broken {
                    operation: "read",
                    file: format!("the log of group {group}"),
                    reason: missing.to_string(),
                })?;
        }
        Ok(true)
    }
}
