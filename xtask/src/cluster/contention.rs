//! Contention in a run: retries, and whether they amount to a livelock.

use std::time::Duration;

/// A livelock wastes at least this many attempts per completed operation.
const LIVELOCK_RETRIES: u64 = 10;

/// The progress of a run within its measured time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contention {
    /// Operations that completed.
    pub(super) completed: u64,
    /// Lost ballots and aborted attempts; none if a node did not report its count.
    pub(super) retries: Option<u64>,
    /// The aborted attempts among these that lost no conflict.
    pub(super) interrupted: u64,
    /// Attempts that their clients gave up.
    pub(super) timeouts: u64,
    /// The longest time in which no operation completed.
    pub(super) longest_stall: Duration,
}

impl Contention {
    /// Retries for each completed operation.
    pub(super) fn retries_per_operation(&self) -> Option<f64> {
        let retries = self.retries.filter(|_| self.completed > 0)?;
        Some(retries as f64 / self.completed as f64)
    }

    /// Describes the livelock, if there was one in a run without faults.
    ///
    /// Retries alone are not a livelock: with one hot key most transactions abort while another
    /// commits. Nor is a stall alone: nodes may be waiting for a slow disk. A livelock needs both,
    /// with a stall of at least half the clients' `timeout` or half of `measured_time`.
    ///
    /// Only conflicts count, and they must end more attempts than timeouts do: if a timeout is too
    /// short, nothing completes either, and a few of the many attempts collide by chance.
    pub(super) fn describe_livelock(
        &self,
        measured_time: Duration,
        timeout: Duration,
    ) -> Option<String> {
        let retries = self.retries?.saturating_sub(self.interrupted);
        let has_many_retries = retries >= LIVELOCK_RETRIES * self.completed.max(1)
            && retries > self.interrupted + self.timeouts;
        let is_stalled = self.longest_stall >= measured_time.min(timeout) / 2;
        (has_many_retries && is_stalled).then(|| {
            format!(
                "livelock: {retries} attempts were lost while {} operations completed, and none \
                 completed for {} ms",
                self.completed,
                self.longest_stall.as_millis()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_livelock_needs_both_retries_and_a_stall() {
        let is_livelock = |completed, retries, stall_ms| {
            let contention = Contention {
                completed,
                retries,
                interrupted: 0,
                timeouts: 0,
                longest_stall: Duration::from_millis(stall_ms),
            };
            let second = Duration::from_secs(1);
            contention.describe_livelock(3 * second, second).is_some()
        };
        assert!(is_livelock(0, Some(900), 3_000));
        assert!(is_livelock(5, Some(900), 800));
        assert!(!is_livelock(500, Some(50_000), 20), "aborts with progress");
        assert!(!is_livelock(500, Some(100), 800), "a slow disk");
        assert!(!is_livelock(0, Some(0), 3_000), "a cluster that is down");
        assert!(!is_livelock(0, None, 3_000), "retries are unknown");
    }

    #[test]
    fn a_livelock_needs_conflicts_and_not_timeouts() {
        let second = Duration::from_secs(1);
        for (interrupted, timeouts, is_livelock) in
            [(0, 20, true), (900, 0, false), (0, 5_000, false)]
        {
            let contention = Contention {
                completed: 0,
                retries: Some(900),
                interrupted,
                timeouts,
                longest_stall: second,
            };
            assert_eq!(contention.describe_livelock(second, second).is_some(), is_livelock);
        }
    }
}
