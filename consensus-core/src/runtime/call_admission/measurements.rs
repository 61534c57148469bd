//! What a window measures.

use crate::Time;
use core::time::Duration;

/// How long a low latency shows that the path can be fast. BBR keeps its minimum for as long.
const MINIMUM_PERIOD: Duration = Duration::from_secs(10);

/// The measurements since the limit was last reconsidered.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) started_at: Time,
    pub(super) completed_cost: u64,
    pub(super) completed_count: u64,
    /// When the oldest completed call was admitted, and the cost that the window had completed until then.
    pub(super) oldest_call: Option<(Time, u64)>,
    /// The time from the start of the round to its latest completion.
    pub(super) last_completion: Duration,
    /// The longest time without a completion.
    pub(super) longest_stall: Duration,
    /// The number of completed calls that were not prompt, and the sum of their latencies.
    pub(super) slow_count: u32,
    pub(super) slow_latency_sum: Duration,
    /// The latency of the last of those calls.
    pub(super) last_latency: Duration,
    /// The highest latency of a call that met no queue of the window.
    pub(super) first_latency: Option<Duration>,
    /// The number of slow completed calls that were admitted before the current drain, and the sum of
    /// their latencies.
    pub(super) drained_count: u64,
    pub(super) drained_latency_sum: Duration,
    pub(super) was_full: bool,
    pub(super) exceeded_minimum: bool,
    /// The number of calls that were admitted, and the sum of their timeouts.
    pub(super) timeout_count: u32,
    pub(super) timeout_sum: Duration,
}

/// The lowest value of the current and the previous [`MINIMUM_PERIOD`].
#[derive(Debug, Default)]
pub(super) struct RecentMinimum {
    current: Option<Duration>,
    previous: Option<Duration>,
    period_ends_at: Time,
}

impl RecentMinimum {
    pub(super) fn add(&mut self, now: Time, value: Duration) {
        if self.period_ends_at <= now {
            self.previous =
                self.current.take().filter(|_| now < self.period_ends_at + MINIMUM_PERIOD);
            self.period_ends_at = now + MINIMUM_PERIOD;
        }
        self.current = Some(self.current.map_or(value, |minimum| minimum.min(value)));
    }

    pub(super) fn get(&self) -> Duration {
        self.current.into_iter().chain(self.previous).min().unwrap_or_default()
    }
}
