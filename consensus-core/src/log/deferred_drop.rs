//! Deferred deallocation of runs that a log has dropped.

use alloc::collections::VecDeque;
use core::mem;

/// Number of runs freed per idle batch: few enough not to delay a command noticeably.
const RUNS_FREED_PER_BATCH: usize = 4;
/// Under load, up to this many consecutive batches append no run, because they only report a
/// commit.
const BATCHES_BEFORE_IDLE: u8 = 2;

/// Runs that a log has dropped but not yet freed. Freeing 400,000 single-command runs in one go
/// takes 90 ms, and a snapshot may drop millions, which is long enough to trigger an election.
/// Instead, one run is freed for each appended run, which reuses the memory immediately. While
/// nothing is appended, a few runs are freed per batch.
#[derive(Clone, Debug)]
pub struct Spent<R> {
    runs: VecDeque<R>,
    /// Number of batches since the last append.
    batches_since_append: u8,
}

impl<R> Default for Spent<R> {
    fn default() -> Self {
        Self::new()
    }
}

impl<R> Spent<R> {
    /// Creates an empty queue.
    #[must_use]
    pub const fn new() -> Self {
        Self { runs: VecDeque::new(), batches_since_append: 0 }
    }

    /// Moves the oldest `drop_count` of `runs` into this queue. `total_bytes` is the total size of `runs`.
    /// Returns the size of the runs that remain.
    ///
    /// Sums either the removed or the remaining runs, whichever are fewer. They were written long
    /// ago, and a cache miss on each costs more than appending it did.
    pub fn take(
        &mut self,
        runs: &mut VecDeque<R>,
        drop_count: usize,
        total_bytes: usize,
        bytes_of: impl Fn(&R) -> usize,
    ) -> usize {
        let remaining_bytes = if drop_count < runs.len() / 2 {
            total_bytes - runs.range(..drop_count).map(bytes_of).sum::<usize>()
        } else {
            runs.range(drop_count..).map(bytes_of).sum()
        };
        if self.runs.is_empty() {
            mem::swap(&mut self.runs, runs);
            runs.extend(self.runs.drain(drop_count..));
        } else {
            self.runs.extend(runs.drain(..drop_count));
        }
        remaining_bytes
    }

    /// Frees one run. Call when a run is appended to the log.
    #[inline]
    pub fn make_way(&mut self) {
        self.batches_since_append = 0;
        self.runs.pop_front();
    }

    /// Frees a few runs if appends have stopped. Call once per batch.
    #[inline]
    pub fn free_some(&mut self) {
        if self.runs.is_empty() {
            return;
        }
        self.batches_since_append = self.batches_since_append.saturating_add(1);
        if self.batches_since_append > BATCHES_BEFORE_IDLE {
            self.runs.drain(..RUNS_FREED_PER_BATCH.min(self.runs.len()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drop_oldest(values: core::ops::Range<u32>, count: usize) -> (Spent<u32>, VecDeque<u32>) {
        let (mut drop_queue, mut runs) = (Spent::new(), VecDeque::from_iter(values));
        let total_bytes = runs.len();
        assert_eq!(drop_queue.take(&mut runs, count, total_bytes, |_| 1), total_bytes - count);
        (drop_queue, runs)
    }

    #[test]
    fn oldest_runs_are_freed_first_and_the_log_keeps_the_rest() {
        let (mut drop_queue, mut runs) = drop_oldest(0..9, 5);
        assert_eq!(runs, [5, 6, 7, 8]);
        assert_eq!(drop_queue.take(&mut runs, 1, 4, |_| 1), 3);
        assert_eq!(drop_queue.take(&mut runs, 2, 3, |_| 1), 1);
        assert_eq!((&drop_queue.runs, &runs), (&(0..8).collect(), &[8].into()));
        drop_queue.make_way();
        assert_eq!(drop_queue.runs.front(), Some(&1));
    }

    #[test]
    fn a_busy_log_frees_one_run_per_append_and_an_idle_log_frees_all() {
        let (mut drop_queue, _) = drop_oldest(0..100, 100);
        for remaining_count in (50..100).rev() {
            drop_queue.make_way();
            (0..BATCHES_BEFORE_IDLE).for_each(|_| drop_queue.free_some());
            assert_eq!(drop_queue.runs.len(), remaining_count);
        }
        let batches = (0..100).take_while(|_| {
            let len_before = drop_queue.runs.len();
            drop_queue.free_some();
            assert!(len_before - drop_queue.runs.len() <= RUNS_FREED_PER_BATCH);
            len_before > 0
        });
        assert_eq!(batches.count(), 50_usize.div_ceil(RUNS_FREED_PER_BATCH));
    }
}
