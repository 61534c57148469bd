//! What is known about the path of the calls: its rate, and the latency that it has without a queue.
//!
//! That *base* latency differs between clusters, and changes with the links, the disks and the calls.
//! The path is measured in rounds of about one allowed latency.

use super::work::Work;
use crate::{Time, runtime::timing::recent_minimum::RecentMinimum};
use core::{mem, num::NonZeroU64, time::Duration};

/// The latency that is allowed on any path. It fills any batch, and is far below the timeouts of
/// callers, and below the 100 ms after which protocols resend.
pub(super) const LATENCY_ALLOWED_MIN: Duration = Duration::from_millis(50);
/// A shorter round would measure the rate of a single batch. This latency is allowed if the timeout is twice as long.
pub(super) const ROUND_MIN: Duration = Duration::from_millis(100);
/// A call that is faster has met no queue. It may also have missed the bottleneck, so it does not
/// count in the latency.
pub(super) const PROMPT_LATENCY: Duration = Duration::from_millis(25);
/// How much of a past round's rate still counts in the next.
const RATE_DECAY: f64 = 0.75;
/// How long a low latency shows that the path can be fast. BBR keeps its minimum for as long.
const MINIMUM_PERIOD_MS: u64 = 10_000;
/// Conflicts are frequent above this share of the results.
const CONFLICT_SHARE_MAX: f64 = 1.0 / 16.0;

/// A sum of durations, and their number.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mean {
    pub(super) count: u32,
    sum: Duration,
}

impl Mean {
    pub(super) const fn add(&mut self, duration: Duration) {
        self.count = self.count.saturating_add(1);
        self.sum = self.sum.saturating_add(duration);
    }

    /// Zero without a sample.
    pub(super) fn get(self) -> Duration {
        self.sum / self.count.max(1)
    }
}

/// The measurements since the limit was last reconsidered.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) started_at: Time,
    pub(super) completed: Work,
    /// Calls that complete together were worked on before their round began. So, as in BBR, the rate is
    /// measured from the admission of the oldest one. Has that time, and the work completed until then.
    pub(super) rate_start: (Time, Work),
    /// The latencies of the calls that were not prompt.
    pub(super) slow: Mean,
    /// The same for the calls that were admitted before the current drain. These are not in `slow`.
    pub(super) drained: Mean,
    /// The time from admission to deadline of the completed calls.
    pub(super) timeout: Mean,
    /// What was open at the start, and the most since.
    pub(super) initial: Work,
    pub(super) peak: Work,
    /// Whether a call has found no room. Only then is there a reason to grow.
    pub(super) was_full: bool,
    pub(super) rejected_count: usize,
    /// Whether calls ended after their deadline that would have been in time with a short queue.
    pub(super) has_late_calls: bool,
}

impl Round {
    pub(super) fn new(started_at: Time, open: Work, completed_before: Work) -> Self {
        let rate_start = (started_at, completed_before);
        Self { started_at, rate_start, initial: open, peak: open, ..Self::default() }
    }
}

#[derive(Debug, Default)]
pub(in crate::runtime) struct Path {
    /// The time of one step of a protocol: the longest round trip to a peer, and a write to disk.
    pub(super) round_trip: Duration,
    pub(super) write_time: Duration,
    /// The bytes per second that [random loss](crate::runtime::Transport::steady_state_rate) will leave of the best link.
    pub(in crate::runtime) steady_state_rate: Option<NonZeroU64>,
    /// The work completed per second in the best recent round. A round with a stall, or after a cut,
    /// shows less than the path can carry.
    pub(super) rate: Work,
    /// The highest rate since the latency was last too high. A light load does not lower it.
    pub(super) capacity: Work,
    /// The capacity when the latency was last low enough.
    pub(super) capacity_before_queue: Work,
    /// The mean latency of the last round's slow calls. Zero if it had none.
    pub(super) latency: Duration,
    pub(super) lowest_latency: RecentMinimum<MINIMUM_PERIOD_MS>,
    /// The mean timeout of the latest calls.
    pub(super) timeout: Duration,
    /// The service's total of conflicts at the start of the round.
    conflict_count: u64,
    pub(super) has_conflicts: bool,
}

impl Path {
    /// Whether only quick aborts have overtaken the open calls. The more keys those lock, the faster the path would seem.
    pub(super) fn has_only_aborts(&self, round: &Round, conflict_count: u64) -> bool {
        round.completed.calls <= conflict_count.saturating_sub(self.conflict_count) as f64
            && round.completed.calls < round.initial.calls
            && round.slow.get().max(round.drained.get()) < self.latency / 2
    }

    /// Takes the conflicts and the rate from a round that has ended.
    pub(super) fn end_round(&mut self, round: &Round, rate: Work, conflict_count: u64) {
        let earlier_count = mem::replace(&mut self.conflict_count, conflict_count);
        let new_conflicts = conflict_count.saturating_sub(earlier_count);
        self.has_conflicts = new_conflicts as f64 > round.completed.calls * CONFLICT_SHARE_MAX;
        // Aborts that took no time say nothing about what the path carries.
        let prompt = round.completed.calls - f64::from(round.slow.count + round.drained.count);
        let rate = rate * (1.0 - prompt.min(new_conflicts as f64) / round.completed.calls);
        // If even the mean call was late, the earlier rate was that of cheaper calls.
        let is_late = round.slow.get().max(round.drained.get()) > self.timeout * 3 / 4;
        self.rate = if is_late { rate } else { rate.max(self.rate * RATE_DECAY) };
        self.capacity = self.capacity.max(self.rate);
    }

    /// How long `bytes` may take if the links lose packets. The steady-state rate is only a mean, so this assumes half of it.
    pub(super) fn lossy_seconds(&self, bytes: f64) -> f64 {
        self.steady_state_rate.map_or(0.0, |rate| 2.0 * bytes / rate.get() as f64)
    }

    /// A round with a queue shows all that the path can carry. A stall completes little too, but it
    /// leaves work `open`, unlike a slow batch in the application.
    pub(super) fn lower_capacity(&mut self, round: &Round, time: Duration, open: Work) {
        let carried = self.work_for(time).max(round.completed).min(round.completed + open);
        self.capacity = self.capacity.min(carried * time.as_secs_f64().recip());
    }

    /// Little's law: the open work that gives `latency` at the measured rate.
    pub(super) fn work_for(&self, latency: Duration) -> Work {
        self.rate * latency.as_secs_f64()
    }

    /// The latency that links and disks can explain: a transaction takes up to about eight steps.
    pub(super) fn transit_max(&self) -> Duration {
        8 * self.round_trip
    }

    /// Whether a base of the current latency is more than the path seemed to need, but within the timeout.
    /// No round trip shows the slow disk of a peer, or the writes that reads wait for.
    pub(super) fn has_slowed(&self) -> bool {
        !self.has_conflicts && (self.allowed_max(false)..self.timeout).contains(&self.latency)
    }

    /// The upper limit of the allowed latency, whatever base was measured. Groups that share a link see each
    /// other's queues as the base, and would otherwise outbid each other until all calls are late.
    pub(super) fn allowed_max(&self, is_shared: bool) -> Duration {
        let lowest = self.lowest_latency.get();
        let timeout_share = (self.timeout / 3).max(ROUND_MIN.min(self.timeout / 2));
        // A path may need more, if it has not been fast lately or its links explain the latency. A quarter is for noise.
        // The queues of groups lengthen their round trip too, but their calls take only one step.
        let transit_max = if is_shared { 2 * self.round_trip } else { self.transit_max() };
        let recent = lowest * 5 / 4 + if is_shared { Duration::ZERO } else { self.round_trip };
        let latency_max = timeout_share.max(recent).max(transit_max.min(self.latency * 5 / 4));
        // The work of aborted calls outlasts a drain and inflates the base, so each queue would justify a
        // longer one. The lowest latency may be half the usual one, and a lost packet adds a round trip.
        let conflicts_max = 2 * lowest + self.round_trip.min(lowest / 2);
        if self.has_conflicts { latency_max.min(conflicts_max) } else { latency_max }
    }
}
