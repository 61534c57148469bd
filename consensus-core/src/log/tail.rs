//! The in-memory suffix of a replicated log: all entries after the newest snapshot.

use super::{Commands, EntryKind, Evictable, Eviction, Place, Run, Spent};
use crate::{Epoch, Index, Lsn};
use alloc::collections::VecDeque;
use core::{
    hash::{Hash, Hasher},
    ops::Deref,
};

/// A run and the record that holds it.
#[derive(Clone, Debug)]
struct StoredRun {
    run: Run,
    lsn: Lsn,
}

impl Deref for StoredRun {
    type Target = Run;

    #[inline]
    fn deref(&self) -> &Run {
        &self.run
    }
}

impl Evictable for StoredRun {
    #[inline]
    fn run(&self) -> &Run {
        &self.run
    }

    fn lsn(&self) -> Lsn {
        self.lsn
    }

    fn can_merge(&self, _: &Self) -> bool {
        true
    }

    fn set_run(&mut self, run: Run) {
        self.run = run;
    }
}

/// Log entries, addressed by index and stored as the runs in which they were appended. Equality
/// ignores the run boundaries, and the payloads of [evicted](Self::evict) entries.
///
/// Invariant: the runs are contiguous, the first starts directly after `base`, and the last ends at
/// `last`.
#[derive(Clone, Debug)]
pub struct Tail {
    runs: VecDeque<StoredRun>,
    base: Index,
    base_epoch: Epoch,
    last: Index,
    last_epoch: Epoch,
    bytes: usize,
    runs_to_free: Spent<StoredRun>,
    eviction: Eviction,
}

impl Default for Tail {
    fn default() -> Self {
        Self::after(Index::ZERO, Epoch::ZERO)
    }
}

impl Tail {
    /// Creates an empty log that continues after the entry at `base`, which has the given `epoch`.
    #[must_use]
    pub const fn after(base: Index, epoch: Epoch) -> Self {
        Self {
            runs: VecDeque::new(),
            base,
            base_epoch: epoch,
            last: base,
            last_epoch: epoch,
            bytes: 0,
            runs_to_free: Spent::new(),
            eviction: Eviction::new(usize::MAX),
        }
    }

    /// Drops all entries and continues after the entry at `base`. Keeps the memory limit.
    pub fn reset(&mut self, base: Index, epoch: Epoch) {
        *self =
            Self { eviction: Eviction::new(self.eviction.bytes_max()), ..Self::after(base, epoch) };
    }

    /// The index of the last compacted entry, which a snapshot covers, or zero.
    #[inline]
    #[must_use]
    pub const fn base(&self) -> Index {
        self.base
    }

    /// The index of the last entry.
    #[inline]
    #[must_use]
    pub const fn last(&self) -> Index {
        self.last
    }

    /// The epoch of the last entry.
    #[inline]
    #[must_use]
    pub const fn last_epoch(&self) -> Epoch {
        self.last_epoch
    }

    /// The total payload size in bytes, evicted entries included.
    #[inline]
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The payload bytes that are in memory.
    #[must_use]
    pub const fn resident_bytes(&self) -> usize {
        self.bytes - self.eviction.evicted_bytes()
    }

    /// The epoch of the entry at `index`. `None` if `index` is before the base or after the last
    /// entry.
    #[inline]
    #[must_use]
    pub fn epoch(&self, index: Index) -> Option<Epoch> {
        if index == self.last {
            return Some(self.last_epoch);
        }
        if index == self.base {
            return Some(self.base_epoch);
        }
        self.run_position(index).map(|position| self.runs[position].epoch())
    }

    /// The position of the next run that is appended in `epoch`.
    #[inline]
    #[must_use]
    pub fn next_place(&self, epoch: Epoch) -> Place {
        Place { first: self.last.next(), epoch, previous: self.last_epoch, ..Place::default() }
    }

    /// The position of the run that contains `index`. Readers usually want recent entries, so this
    /// searches exponentially from the back and then bisects.
    #[inline]
    fn run_position(&self, index: Index) -> Option<usize> {
        if index > self.last || index <= self.base {
            return None;
        }
        let (mut high, mut step) = (self.runs.len(), 1);
        loop {
            let low = high.saturating_sub(step);
            if low == 0 || self.runs[low].first() <= index {
                return Some(if high - low == 1 {
                    low
                } else {
                    self.binary_search(low, high, index)
                });
            }
            (high, step) = (low, step * 2);
        }
    }

    #[cold]
    fn binary_search(&self, mut low: usize, mut high: usize, index: Index) -> usize {
        while high - low > 1 {
            let middle = usize::midpoint(low, high);
            if self.runs[middle].first() <= index {
                low = middle;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Appends a run directly after the last entry. It has no record, so it is never evicted.
    ///
    /// # Panics
    /// *Log contiguity*: if the run does not start at the next index.
    #[inline]
    pub fn append(&mut self, run: Run) {
        self.append_written(run, Lsn(u64::MAX));
    }

    /// Appends a run that is written to the WAL in record `lsn`.
    ///
    /// # Panics
    /// Like [`append`](Self::append).
    #[inline]
    pub fn append_written(&mut self, run: Run, lsn: Lsn) {
        assert!(run.first() == self.last.next(), "log contiguity: {run:?} after {}", self.last);
        self.last = run.last();
        self.last_epoch = run.epoch();
        self.bytes += run.payload_bytes();
        self.eviction.added(&run);
        self.runs.push_back(StoredRun { run, lsn });
        self.runs_to_free.make_way();
    }

    /// Drops all entries after `last_kept`.
    ///
    /// # Panics
    /// If `last_kept` is before the base. Entries that a snapshot covers are committed and must never be
    /// truncated.
    pub fn truncate(&mut self, last_kept: Index) {
        assert!(
            last_kept >= self.base,
            "truncation to {last_kept} cuts into the snapshot at {}",
            self.base
        );
        while let Some(last_run) = self.runs.back()
            && last_run.last() > last_kept
        {
            self.bytes -= last_run.payload_bytes();
            self.eviction.removed(last_run);
            let (prefix, lsn) = (last_run.cut(last_run.first()..last_kept.next()), last_run.lsn);
            self.runs.pop_back();
            if let Some(run) = prefix {
                self.bytes += run.payload_bytes();
                self.eviction.added(&run);
                self.runs.push_back(StoredRun { run, lsn });
            }
        }
        self.last = self.last.min(last_kept);
        self.last_epoch = self.runs.back().map_or(self.base_epoch, |run| run.epoch());
    }

    /// Drops all entries up to and including `through_index`, which a snapshot now covers. Their memory
    /// is freed gradually, by later appends and by [`free_some`](Self::free_some).
    ///
    /// # Panics
    /// If `through_index` is after the last entry.
    pub fn compact(&mut self, through_index: Index) {
        if through_index <= self.base {
            return;
        }
        let epoch = self.epoch(through_index);
        assert!(epoch.is_some(), "compaction to {through_index} goes beyond {}", self.last);
        let covered_count = self.runs.partition_point(|run| run.last() <= through_index);
        self.eviction.remove_all(self.runs.range(..covered_count).map(StoredRun::run));
        self.bytes = self
            .runs_to_free
            .take(&mut self.runs, covered_count, self.bytes, |run| run.payload_bytes());
        if let Some(front_run) = self.runs.front_mut()
            && let Some(remaining_run) =
                front_run.cut(through_index.next()..front_run.last().next())
        {
            self.bytes -= front_run.payload_bytes() - remaining_run.payload_bytes();
            self.eviction.removed(front_run);
            self.eviction.added(&remaining_run);
            front_run.run = remaining_run;
        }
        self.base = through_index;
        self.base_epoch = epoch.unwrap_or_default();
    }

    /// Frees some of the compacted runs. Call once per batch.
    #[inline]
    pub fn free_some(&mut self) {
        self.runs_to_free.free_some();
    }

    /// The memory limit, of which there is none at first, and the entries to read back.
    #[inline]
    pub const fn eviction(&mut self) -> &mut Eviction {
        &mut self.eviction
    }

    /// Enforces the memory limit: see [`Eviction::enforce`]. Call once per batch.
    #[inline]
    pub fn evict(&mut self, last_evictable_index: Index, durable_lsn: Lsn) {
        self.eviction.enforce(&mut self.runs, self.bytes, last_evictable_index, durable_lsn);
    }

    /// Passes the entries `from..=to` to `deliver`, up to the first that must be read back. Returns
    /// the last index delivered, or the one before `from`.
    #[inline]
    pub fn deliver(&mut self, from: Index, to: Index, mut deliver: impl FnMut(Run)) -> Index {
        if self.eviction.reaches(from) {
            return self.eviction.deliver(&self.runs, (from, to), deliver);
        }
        self.each(from, to, |run| deliver(run.clone()));
        to
    }

    /// Like [`gather`](Self::gather), but also for evicted entries. Returns `None` until they have
    /// been read back.
    #[inline]
    pub fn read(&mut self, from: Index, bytes_max: usize) -> Option<Run> {
        self.gather(from, bytes_max).or_else(|| {
            let run = &self.runs[self.run_position(from)?];
            self.eviction.read(run, from, self.last, bytes_max)
        })
    }

    /// Calls `f` for each run that overlaps `from..=to`, trimmed to that range. An evicted run has
    /// no payloads.
    #[inline]
    pub fn each(&self, from: Index, to: Index, mut f: impl FnMut(&Run)) {
        if let Some(last_run) = self.runs.back()
            && last_run.first() == from
            && to == self.last
        {
            return f(last_run);
        }
        let Some(start_position) = self.run_position(from) else {
            return;
        };
        for run in self.runs.range(start_position..) {
            if run.first() > to {
                break;
            }
            if from <= run.first() && run.last() <= to {
                f(run);
            } else if let Some(part) = run.cut(from..to.next()) {
                f(&part);
            }
        }
    }

    /// Collects entries to send, starting at `from`: at most `bytes_max` of payload, but at least
    /// one entry. Returns `None` if `from` is not in the tail or is evicted. Small runs of the same
    /// epoch are merged, so that a follower catches up in few messages.
    #[inline]
    #[must_use]
    pub fn gather(&self, from: Index, bytes_max: usize) -> Option<Run> {
        if let Some(last_run) = self.runs.back()
            && last_run.first() == from
            && last_run.payload_bytes() <= bytes_max
            && !last_run.is_evicted()
        {
            return Some(last_run.run.clone());
        }
        let start_position = self.run_position(from)?;
        let first_run = Some(&self.runs[start_position]).filter(|run| !run.is_evicted())?;
        let first_run = first_run.cut(from..first_run.last().next())?.beginning(bytes_max);
        Some(self.merge(first_run, start_position + 1, bytes_max))
    }

    /// Merges `first_run` with the command runs that follow it, as long as they have the same epoch and
    /// fit into `bytes_max`.
    fn merge(&self, first_run: Run, next_position: usize, bytes_max: usize) -> Run {
        let mut merged_bytes = first_run.payload_bytes();
        let mut last_index = first_run.last();
        let following_run_count: usize = self
            .runs
            .range(next_position..)
            .take_while(|run| {
                merged_bytes += run.payload_bytes();
                let is_contiguous = run.first() == last_index.next();
                last_index = run.last();
                is_contiguous
                    && !run.is_evicted()
                    && run.epoch() == first_run.epoch()
                    && run.kind() == EntryKind::Command
                    && first_run.kind() == EntryKind::Command
                    && merged_bytes <= bytes_max
            })
            .count();
        if following_run_count == 0 {
            return first_run;
        }
        let following_run_sizes = self
            .runs
            .range(next_position..next_position + following_run_count)
            .map(|run| run.payload_bytes());
        let mut merged_commands =
            Commands::with_room(first_run.payload_bytes() + following_run_sizes.sum::<usize>());
        first_run.iter().for_each(|payload| merged_commands.push(payload));
        for run in self.runs.range(next_position..next_position + following_run_count) {
            run.iter().for_each(|payload| merged_commands.push(payload));
        }
        merged_commands.place(Place {
            first: first_run.first(),
            epoch: first_run.epoch(),
            previous: first_run.previous(),
            kind: EntryKind::Command,
        })
    }

    /// The index and epoch of the newest entry at or before `index` whose epoch is at most `epoch`.
    /// Given an entry of another log, this is the last position at which the two logs can match.
    /// Returns the base if there is no such entry after it.
    #[must_use]
    pub fn latest_at_most(&self, index: Index, epoch: Epoch) -> (Index, Epoch) {
        if index >= self.last && self.last_epoch <= epoch {
            return (self.last, self.last_epoch);
        }
        for run in self.runs.iter().rev() {
            if run.first() <= index && run.epoch() <= epoch {
                return (run.last().min(index), run.epoch());
            }
        }
        (self.base, self.base_epoch)
    }

    /// The stored runs, oldest first.
    pub fn runs(&self) -> impl Iterator<Item = &Run> + '_ {
        self.runs.iter().map(StoredRun::run)
    }

    /// The stored runs, newest first.
    pub fn runs_reversed(&self) -> impl Iterator<Item = &Run> + '_ {
        self.runs.iter().rev().map(StoredRun::run)
    }

    fn entries(&self) -> impl Iterator<Item = (Epoch, &[u8])> + '_ {
        self.runs()
            .filter(|run| !run.is_evicted())
            .flat_map(|run| run.iter().map(move |entry| (run.epoch(), entry)))
    }
}

impl PartialEq for Tail {
    fn eq(&self, other: &Self) -> bool {
        (self.base, self.last, self.base_epoch) == (other.base, other.last, other.base_epoch)
            && self.entries().eq(other.entries())
    }
}

impl Eq for Tail {}

impl Hash for Tail {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.base, self.last).hash(state);
        self.entries().for_each(|entry| entry.hash(state));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Commands;
    use alloc::{vec, vec::Vec};

    fn next_run(tail: &Tail, term: u64, commands: &[&str]) -> Run {
        let mut batch = Commands::default();
        commands.iter().for_each(|command| batch.push(command.as_bytes()));
        batch.place(tail.next_place(Epoch::of_term(term)))
    }

    fn tail_with_runs(runs: &[(u64, &[&str])]) -> Tail {
        let mut tail = Tail::default();
        for (term, commands) in runs {
            let run = next_run(&tail, *term, commands);
            tail.append(run);
        }
        tail
    }

    #[test]
    fn equality_ignores_run_boundaries() {
        assert_eq!(
            tail_with_runs(&[(1, &["a", "b"]), (1, &["c"])]),
            tail_with_runs(&[(1, &["a"]), (1, &["b", "c"])])
        );
        assert_ne!(
            tail_with_runs(&[(1, &["a"]), (1, &["b"])]),
            tail_with_runs(&[(1, &["a"]), (2, &["b"])])
        );
    }

    #[test]
    fn truncation_and_compaction_keep_exactly_the_entries_between() {
        for compact_through in 0..=6u64 {
            for last_kept in compact_through..=6u64 {
                let mut tail =
                    tail_with_runs(&[(1, &["1", "2", "3"]), (2, &["4"]), (3, &["5", "6"])]);
                tail.compact(Index(compact_through));
                tail.truncate(Index(last_kept));
                let mut payloads = vec![];
                tail.each(Index(compact_through + 1), Index(last_kept), |run| {
                    payloads.extend(run.iter().map(|payload| payload.to_vec()));
                });
                let expected_payloads: Vec<_> =
                    (compact_through + 1..=last_kept).map(|i| i.to_string().into_bytes()).collect();
                assert_eq!(payloads, expected_payloads);
                let term_at = |i: u64| [0, 1, 1, 1, 2, 3, 3][i as usize];
                for index in compact_through..=last_kept {
                    assert_eq!(tail.epoch(Index(index)), Some(Epoch::of_term(term_at(index))));
                }
                assert_eq!(tail.last_epoch(), Epoch::of_term(term_at(last_kept)));
                assert_eq!(tail.bytes() as u64, last_kept - compact_through);
            }
        }
    }

    use alloc::string::ToString;
}
