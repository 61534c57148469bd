//! Bounds the memory of a log by evicting the payloads of old entries, which stay in the WAL.
//!
//! Adjacent runs are replaced by one *placeholder*: a [`Run`] that has their indexes, epoch and
//! size, and the LSNs of their records, but no payloads. Everything that looks only at indexes and
//! epochs works on placeholders unchanged.
//!
//! A protocol never reads the disk. If it needs an evicted entry during a
//! [`flush`](crate::Protocol::flush), it postpones that work and the placeholder becomes *wanted*.
//! The driver reads the records, passes them to [`Eviction::load`] and runs another batch.
//!
//! The WAL may also hold entries that were overwritten later. An index and an epoch identify one
//! entry, in Raft [Ongaro14 §3.5] and in Multi-Paxos, where a ballot proposes one value per slot.
//! An entry that is read back is therefore accepted only if both match the placeholder's.

use super::{Commands, EntryKind, Place, Run};
use crate::{Index, Lsn};
use alloc::{collections::VecDeque, vec::Vec};
use core::ops::RangeInclusive;

/// The memory that a run takes in addition to its payloads.
const RUN_OVERHEAD_BYTES: usize = 128;
/// The maximum size of a placeholder's entries, unless a single run is larger. This is the unit in
/// which entries are read back.
const PLACEHOLDER_BYTES_MAX: usize = 1 << 20;
/// The records of one placeholder are at most this many LSNs apart, so that reading it back does
/// not scan a long stretch of unrelated records.
const RECORD_GAP_MAX: u64 = 64;
/// The number of runs that were read back and are cached until their last entry has been used.
const CACHED_RUNS_MAX: usize = 4;

/// An element of a log whose payloads can be evicted.
pub trait Evictable {
    /// The entries.
    fn run(&self) -> &Run;
    /// The record that holds the entries.
    fn lsn(&self) -> Lsn;
    /// Whether one element may stand for this one and `next`, as far as fields other than the run
    /// are concerned.
    fn can_merge(&self, next: &Self) -> bool;
    /// Replaces the entries and keeps the other fields.
    fn set_run(&mut self, run: Run);
}

/// Who needs evicted entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Consumer {
    Protocol,
    Application,
}

/// A run that was read back.
#[derive(Clone, Debug)]
struct CachedRun {
    run: Run,
    /// Whether its last entry was used in this batch.
    is_consumed: bool,
}

/// The eviction state of one log: its memory limit, and the entries that are being read back.
///
/// Above its memory limit, a log replaces its oldest durable entries by placeholders that name
/// their records. A protocol that needs such an entry postpones the work. Between batches the
/// driver reads the records, about 1 MiB at a time, and pauses a replay while the state machine is
/// behind.
#[derive(Clone, Debug)]
pub struct Eviction {
    bytes_max: usize,
    /// Every run of commands that ends before this index is a placeholder.
    next_to_evict: Index,
    /// No later entry is evicted.
    last_evicted: Index,
    placeholder_count: usize,
    /// The payload bytes that the placeholders stand for.
    evicted_bytes: usize,
    /// The placeholders that the last flush needed, in that order.
    read_requests: Vec<(Run, Consumer)>,
    cache: VecDeque<CachedRun>,
    is_delivery_paused: bool,
}

impl Default for Eviction {
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

/// A request to read records from the WAL, and the entries found in them so far.
#[derive(Clone, Debug)]
pub struct ReadBack {
    records: RangeInclusive<Lsn>,
    entries: RangeInclusive<Index>,
    loaded_runs: Vec<Run>,
}

impl ReadBack {
    /// The records to read. The oldest ones may have been released, and are not needed then.
    #[must_use]
    pub fn records(&self) -> RangeInclusive<Lsn> {
        self.records.clone()
    }

    /// Adds the [entries](crate::Algorithm::entries) of one of the records.
    pub fn add(&mut self, run: &Run) {
        let index_range = *self.entries.start()..self.entries.end().next();
        self.loaded_runs.extend(run.cut(index_range));
    }

    /// The entries of `placeholder` as one run, or the first index that was not found.
    fn assemble(&self, placeholder: &Run) -> Result<Run, Index> {
        let mut commands = Commands::with_room(placeholder.payload_bytes());
        let (mut next_index, end_index) = (placeholder.first(), placeholder.last().next());
        // The records of a placeholder are in the order of their entries, so one pass finds all.
        for run in &self.loaded_runs {
            if run.first() <= next_index
                && (run.epoch(), run.kind()) == (placeholder.epoch(), placeholder.kind())
                && let Some(matching_entries) = run.cut(next_index..end_index)
            {
                matching_entries.iter().for_each(|payload| commands.push(payload));
                next_index = matching_entries.last().next();
            }
        }
        if next_index < end_index {
            return Err(next_index);
        }
        Ok(commands.place(log_position_of(placeholder)))
    }
}

/// The WAL does not have an entry that was evicted from memory. The node must stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("entry {index} is missing from records {first} to {last}, to which it was written")]
pub struct MissingEntry {
    index: Index,
    first: Lsn,
    last: Lsn,
}

fn log_position_of(run: &Run) -> Place {
    Place { first: run.first(), epoch: run.epoch(), previous: run.previous(), kind: run.kind() }
}

/// For drivers.
impl Eviction {
    /// The default limit of a node's log memory: 32 MiB per replicated log.
    pub const BYTES_DEFAULT: usize = 32 << 20;

    /// Changes the limit. It is enforced from the next batch on.
    pub const fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// While `is_paused`, no evicted entries are delivered to the application or read back for it.
    /// This lets a driver pace the replay of a long log.
    pub const fn pause_delivery(&mut self, is_paused: bool) {
        self.is_delivery_paused = is_paused;
    }

    /// The next read that the protocol is waiting for. Call this after a batch.
    #[inline]
    #[must_use]
    pub fn wanted(&self) -> Option<ReadBack> {
        let mut requests = self.read_requests.iter();
        let (placeholder, _) = requests.find(|(_, requester)| self.may_serve(*requester))?;
        let (records, entries) = placeholder.evicted_ranges()?;
        Some(ReadBack { records, entries, loaded_runs: Vec::new() })
    }

    /// Accepts a completed read. Run a batch afterwards, even without inputs. Other batches may
    /// have run during the read; if they made it unnecessary, it is ignored.
    ///
    /// # Errors
    /// If an entry that is still needed was not in the records.
    pub fn load(&mut self, read_back: &ReadBack) -> Result<(), MissingEntry> {
        let read_ranges = Some((read_back.records.clone(), read_back.entries.clone()));
        // Several followers may wait for the same placeholder. All slices end at the same entry.
        let placeholders = self.read_requests.iter().map(|(placeholder, _)| placeholder);
        let placeholders =
            placeholders.filter(|placeholder| placeholder.evicted_ranges() == read_ranges);
        let Some(placeholder) = placeholders.min_by_key(|placeholder| placeholder.first()) else {
            return Ok(());
        };
        let run = read_back.assemble(placeholder).map_err(|index| MissingEntry {
            index,
            first: *read_back.records.start(),
            last: *read_back.records.end(),
        })?;
        self.read_requests.clear();
        if self.cache.len() == CACHED_RUNS_MAX {
            self.cache.pop_front();
        }
        self.cache.push_back(CachedRun { run, is_consumed: false });
        Ok(())
    }
}

/// For logs.
impl Eviction {
    /// Creates the state of an empty log that may use `bytes_max` of memory. With `usize::MAX`,
    /// nothing is ever evicted.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            next_to_evict: Index::ZERO,
            last_evicted: Index::ZERO,
            placeholder_count: 0,
            evicted_bytes: 0,
            read_requests: Vec::new(),
            cache: VecDeque::new(),
            is_delivery_paused: false,
        }
    }

    /// The limit.
    #[must_use]
    pub const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// The payload bytes of the log that are not in memory.
    #[inline]
    #[must_use]
    pub const fn evicted_bytes(&self) -> usize {
        self.evicted_bytes
    }

    /// Whether any entry from `index` on may be evicted.
    #[inline]
    #[must_use]
    pub const fn reaches(&self, index: Index) -> bool {
        self.placeholder_count > 0 && index.0 <= self.last_evicted.0
    }

    /// Notes that `run` has entered the log.
    #[inline]
    pub fn added(&mut self, run: &Run) {
        if run.is_evicted() {
            self.placeholder_count += 1;
            self.evicted_bytes += run.payload_bytes();
            self.last_evicted = self.last_evicted.max(run.last());
        } else {
            self.next_to_evict = self.next_to_evict.min(run.first());
        }
    }

    /// Notes that `run` has left the log.
    #[inline]
    pub fn removed(&mut self, run: &Run) {
        if run.is_evicted() {
            self.placeholder_count -= 1;
            self.evicted_bytes -= run.payload_bytes();
        }
    }

    /// Notes that `runs` are about to leave the log. Stops at the log's last placeholder.
    pub fn remove_all<'a>(&mut self, runs: impl Iterator<Item = &'a Run>) {
        for run in runs {
            if !self.reaches(run.first()) {
                break;
            }
            self.removed(run);
        }
    }

    /// Call at the start of a flush, which asks again for the entries that it still needs.
    #[inline]
    pub fn begin_flush(&mut self) {
        self.read_requests.clear();
    }

    /// Call at the end of a flush. Evicts the oldest commands while the log exceeds its limit, but
    /// only entries up to `last_evictable_index` in records up to `durable_lsn`. `payload_bytes` is the payload size
    /// of `runs`, placeholders included.
    #[inline]
    pub fn enforce<T: Evictable>(
        &mut self,
        runs: &mut VecDeque<T>,
        payload_bytes: usize,
        last_evictable_index: Index,
        durable_lsn: Lsn,
    ) {
        if !self.cache.is_empty() {
            let has_placeholders = self.placeholder_count > 0;
            self.cache.retain(|cached_run| has_placeholders && !cached_run.is_consumed);
        }
        while payload_bytes - self.evicted_bytes
            + RUN_OVERHEAD_BYTES * (runs.len() - self.placeholder_count)
            > self.bytes_max
            && self.evict_oldest(runs, last_evictable_index, durable_lsn)
        {}
    }

    /// Replaces the oldest runs of commands by one placeholder. Returns whether there were any.
    #[cold]
    fn evict_oldest<T: Evictable>(
        &mut self,
        runs: &mut VecDeque<T>,
        last_evictable_index: Index,
        durable_lsn: Lsn,
    ) -> bool {
        // Other kinds of entry are few and small, and recovery and elections read memberships.
        let has_commands = |run: &Run| run.kind() == EntryKind::Command && !run.is_evicted();
        let may_evict = |stored_run: &T| {
            stored_run.run().last() <= last_evictable_index && stored_run.lsn() <= durable_lsn
        };
        let mut start_position =
            runs.partition_point(|stored_run| stored_run.run().last() < self.next_to_evict);
        while let Some(stored_run) =
            runs.get(start_position).filter(|stored_run| !has_commands(stored_run.run()))
        {
            self.next_to_evict = stored_run.run().last().next();
            start_position += 1;
        }
        if !runs.get(start_position).is_some_and(may_evict) {
            return false;
        }
        let run_bytes = |run: &Run| run.payload_bytes() + run.count() + RUN_OVERHEAD_BYTES;
        let placeholder_bytes_max = PLACEHOLDER_BYTES_MAX.min(self.bytes_max / 2);
        let (mut end_position, mut total_bytes) =
            (start_position + 1, run_bytes(runs[start_position].run()));
        while let Some(next_run) = runs.get(end_position) {
            let last_merged_run = &runs[end_position - 1];
            total_bytes += run_bytes(next_run.run());
            let is_mergeable = next_run.run().first() == last_merged_run.run().last().next()
                && next_run.run().epoch() == last_merged_run.run().epoch()
                && (last_merged_run.lsn().0..=last_merged_run.lsn().0 + RECORD_GAP_MAX)
                    .contains(&next_run.lsn().0)
                && last_merged_run.can_merge(next_run);
            if total_bytes > placeholder_bytes_max
                || !is_mergeable
                || !has_commands(next_run.run())
                || !may_evict(next_run)
            {
                break;
            }
            end_position += 1;
        }
        let evicted_runs = || runs.range(start_position..end_position).map(T::run);
        let placeholder = Run::placeholder(
            log_position_of(runs[start_position].run()),
            evicted_runs().map(Run::count).sum(),
            evicted_runs().map(Run::payload_bytes).sum(),
            runs[start_position].lsn()..=runs[end_position - 1].lsn(),
        );
        self.added(&placeholder);
        self.next_to_evict = placeholder.last().next();
        runs[start_position].set_run(placeholder);
        runs.drain(start_position + 1..end_position);
        true
    }

    /// A placeholder for the commands of `run`, which are in record `lsn`. For a run that is kept
    /// outside the log during recovery. Other kinds of entry are returned unchanged.
    #[must_use]
    pub fn placeholder_for(run: Run, lsn: Lsn) -> Run {
        if run.kind() != EntryKind::Command || run.is_evicted() {
            return run;
        }
        Run::placeholder(log_position_of(&run), run.count(), run.payload_bytes(), lsn..=lsn)
    }

    /// The entries of `run` from `from` to `to`: at most `bytes_max` of payload, but at least one
    /// entry. `run` must contain `from`. If `run` is a placeholder whose entries have not been read
    /// back, it becomes wanted and the result is `None`.
    pub fn read(&mut self, run: &Run, from: Index, to: Index, bytes_max: usize) -> Option<Run> {
        self.read_for(Consumer::Protocol, run, (from, to), bytes_max)
    }

    fn may_serve(&self, consumer: Consumer) -> bool {
        consumer == Consumer::Protocol || !self.is_delivery_paused
    }

    fn read_for(
        &mut self,
        consumer: Consumer,
        run: &Run,
        (from, to): (Index, Index),
        bytes_max: usize,
    ) -> Option<Run> {
        let index_range = from..to.min(run.last()).next();
        if !run.is_evicted() {
            return Some(run.cut(index_range)?.beginning(bytes_max));
        }
        let has_entry = |cached_run: &&mut CachedRun| {
            cached_run.run.epoch() == run.epoch()
                && (cached_run.run.first()..=cached_run.run.last()).contains(&from)
        };
        // While delivery is paused, the application must not get entries cached for a follower.
        let may_serve = self.may_serve(consumer);
        let Some(cached_run) = self.cache.iter_mut().find(has_entry).filter(|_| may_serve) else {
            let remaining_run = run.cut(from..run.last().next())?;
            self.read_requests.push((remaining_run, consumer));
            return None;
        };
        let entries = cached_run.run.cut(index_range)?.beginning(bytes_max);
        cached_run.is_consumed |= entries.last() == cached_run.run.last();
        Some(entries)
    }

    /// Passes the entries `from..=to` of `runs` to `deliver`, for the application, as far as they
    /// are in memory. Returns the last index delivered, or the one before `from`.
    #[cold]
    pub fn deliver<T: Evictable>(
        &mut self,
        runs: &VecDeque<T>,
        (from, to): (Index, Index),
        mut deliver: impl FnMut(Run),
    ) -> Index {
        let mut next_to_deliver = from;
        let start_position = runs.partition_point(|stored_run| stored_run.run().last() < from);
        for run in runs.range(start_position..).map(T::run) {
            while next_to_deliver <= to.min(run.last()) {
                let Some(entries) =
                    self.read_for(Consumer::Application, run, (next_to_deliver, to), usize::MAX)
                else {
                    return next_to_deliver.previous();
                };
                next_to_deliver = entries.last().next();
                deliver(entries);
            }
            if next_to_deliver > to {
                break;
            }
        }
        next_to_deliver.previous()
    }
}

#[cfg(test)]
mod tests;
