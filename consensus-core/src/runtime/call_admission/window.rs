//! How much work a service may have open.
//!
//! More open work than keeps the slowest resource busy only adds queueing delay, inside the
//! protocol, where it cannot be taken back. As in TCP Vegas, the signal is therefore the latency
//! above that of an unloaded path. That base differs between clusters and changes with the links,
//! the disks and the calls, so the window measures it the way BBR does: when the latency is too
//! high, it drains its own queue, and takes the latency that remains as the base.

use crate::Time;
use core::time::Duration;

/// The latency up to which the window always grows. It fills any batch, and is far below the
/// timeouts of callers and protocols.
const LATENCY_ALLOWED_MIN: Duration = Duration::from_millis(100);
/// A call that is faster has met no queue. It may also have missed the bottleneck, like a local
/// read, so it does not count in the latency.
const PROMPT_LATENCY: Duration = Duration::from_millis(25);
/// The cost of a call without its body: about the size of its messages and records.
const CALL_COST: u64 = 256;
const LIMIT_INITIAL: u64 = 64 << 10;
/// Up to this cost or this number of calls, nothing is held back.
const LIMIT_MIN: u64 = 32 << 10;
const OPEN_CALLS_MIN: usize = 4;
/// How long a low latency shows that the path can be fast. BBR keeps its minimum for as long.
const MINIMUM_PERIOD: Duration = Duration::from_secs(10);

/// An open call's share of the window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Charge {
    admitted_at: Time,
    cost: u64,
}

/// The measurements since the limit was last reconsidered.
#[derive(Debug, Default)]
struct Round {
    started_at: Time,
    completed_cost: u64,
    /// The number of completed calls that were not prompt, and the sum of their latencies.
    slow_count: u32,
    slow_latency_sum: Duration,
    /// Whether a slow call that was admitted before the current drain has completed.
    has_drained_call: bool,
    was_full: bool,
    exceeded_minimum: bool,
    /// The number of calls that arrived, and the sum of their timeouts.
    arrival_count: u32,
    timeout_sum: Duration,
}

/// A cut of the limit, whose effect on the latency is not known yet.
#[derive(Clone, Copy, Debug)]
struct Drain {
    started_at: Time,
    /// If all calls are prompt until then, the cause of the cut has passed.
    ends_at: Time,
    previous_limit: u64,
}

/// The lowest value of the current and the previous [`MINIMUM_PERIOD`].
#[derive(Debug, Default)]
struct RecentMinimum {
    current: Option<Duration>,
    previous: Option<Duration>,
    period_ends_at: Time,
}

impl RecentMinimum {
    fn add(&mut self, now: Time, value: Duration) {
        if self.period_ends_at <= now {
            self.previous =
                self.current.take().filter(|_| now < self.period_ends_at + MINIMUM_PERIOD);
            self.period_ends_at = now + MINIMUM_PERIOD;
        }
        self.current = Some(self.current.map_or(value, |minimum| minimum.min(value)));
    }

    fn get(&self) -> Duration {
        self.current.into_iter().chain(self.previous).min().unwrap_or_default()
    }
}

#[derive(Debug)]
pub(super) struct Window {
    limit: u64,
    open_cost: u64,
    open_count: usize,
    /// The latency above which the limit is cut.
    allowed_latency: Duration,
    /// The mean latency of the last round's slow calls. Zero if it had none.
    latency: Duration,
    lowest_latency: RecentMinimum,
    /// Whether the latency has risen under load since the window was last idle.
    has_seen_queue: bool,
    /// The mean timeout of the latest calls.
    timeout: Duration,
    round: Round,
    drain: Option<Drain>,
    /// When a call was last admitted or ended.
    last_progress_at: Time,
    /// The number of calls admitted beyond the limit since a call last ended.
    stall_count: u32,
    /// When the last of those calls was allowed, until a call that is as new completes.
    stalled_at: Option<Time>,
    may_exceed_limit: bool,
}

impl Window {
    pub(super) fn new() -> Self {
        Self {
            limit: LIMIT_INITIAL,
            open_cost: 0,
            open_count: 0,
            allowed_latency: LATENCY_ALLOWED_MIN,
            latency: Duration::ZERO,
            lowest_latency: RecentMinimum::default(),
            has_seen_queue: false,
            timeout: Duration::ZERO,
            round: Round::default(),
            drain: None,
            last_progress_at: Time::ZERO,
            stall_count: 0,
            stalled_at: None,
            may_exceed_limit: false,
        }
    }

    pub(super) const fn has_room(&self) -> bool {
        self.open_cost < self.limit || self.open_count < OPEN_CALLS_MIN || self.may_exceed_limit
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.open_count == 0
    }

    /// The time that a call needs once it is admitted, with a reserve for the queue to grow.
    pub(super) fn time_needed(&self) -> Duration {
        if self.latency.is_zero() { PROMPT_LATENCY } else { self.latency + self.allowed_latency }
    }

    /// The latency that a call would probably have if it were admitted now.
    pub(super) const fn latency(&self) -> Duration {
        self.latency
    }

    /// Notes the time that the caller of a new call will wait.
    pub(super) fn on_arrived(&mut self, timeout: Duration) {
        self.round.arrival_count = self.round.arrival_count.saturating_add(1);
        self.round.timeout_sum = self.round.timeout_sum.saturating_add(timeout);
    }

    /// Notes that a call has found no room. Only then is there a reason to grow.
    pub(super) const fn on_full(&mut self) {
        self.round.was_full = true;
    }

    pub(super) fn admit(&mut self, now: Time, body_bytes: usize) -> Charge {
        if self.is_empty() && now.since(self.last_progress_at) >= self.allowed_latency {
            self.has_seen_queue = false;
            // An idle time would lower the measured rate.
            let Round { arrival_count, timeout_sum, .. } = self.round;
            self.round = Round { started_at: now, arrival_count, timeout_sum, ..Round::default() };
        }
        let cost = CALL_COST + body_bytes as u64;
        self.open_cost += cost;
        self.open_count += 1;
        self.may_exceed_limit = false;
        self.round.exceeded_minimum |= self.exceeds_minimum();
        self.last_progress_at = now;
        Charge { admitted_at: now, cost }
    }

    const fn exceeds_minimum(&self) -> bool {
        self.open_cost > LIMIT_MIN + LIMIT_MIN / 2 && self.open_count > OPEN_CALLS_MIN + 1
    }

    /// Frees the share of a call that ended without a result, and so says nothing about the rate.
    pub(super) const fn release(&mut self, now: Time, charge: Charge) {
        self.open_cost -= charge.cost;
        self.open_count -= 1;
        self.last_progress_at = now;
        self.stall_count = 0;
    }

    pub(super) fn complete(&mut self, now: Time, charge: Charge) {
        self.release(now, charge);
        if self.stalled_at.take_if(|stalled_at| charge.admitted_at >= *stalled_at).is_some() {
            // The calls that this one has overtaken are not in a queue.
            self.limit = self.limit.max(self.open_cost + charge.cost);
        }
        let round = &mut self.round;
        round.completed_cost += charge.cost;
        let latency = now.since(charge.admitted_at);
        let has_met_no_queue = if latency < PROMPT_LATENCY {
            self.latency.is_zero() && round.slow_count == 0 && !round.has_drained_call
        } else if self.drain.is_some_and(|drain| charge.admitted_at < drain.started_at) {
            round.has_drained_call = true;
            false
        } else {
            round.slow_count += 1;
            round.slow_latency_sum += latency;
            !self.has_seen_queue && latency <= self.lowest_latency.get() * 9 / 8
        };
        // Growing only between rounds would take long: double, like TCP's slow start.
        if has_met_no_queue && round.was_full && self.limit < 2 * (self.open_cost + charge.cost) {
            self.limit += charge.cost;
        }
    }

    /// Reconsiders the limit if a round is over. To be called after a batch of completions.
    pub(super) fn adjust(&mut self, now: Time) {
        if now.since(self.round.started_at) < self.allowed_latency || self.round.completed_cost == 0
        {
            return;
        }
        let exceeded_minimum = self.exceeds_minimum();
        let next_round = Round { started_at: now, exceeded_minimum, ..Round::default() };
        let round = core::mem::replace(&mut self.round, next_round);
        if let Some(timeout) = round.timeout_sum.checked_div(round.arrival_count) {
            // Some rounds see only retries, which have little time left.
            self.timeout = timeout.max(self.timeout / 2);
        }
        // Little's law: the open cost that gives a latency at the measured rate.
        let rate = round.completed_cost as f64 / now.since(round.started_at).as_secs_f64();
        let cost_for = |latency: Duration| (rate * latency.as_secs_f64()) as u64;

        if round.slow_count > 0 {
            self.latency = round.slow_latency_sum / round.slow_count;
            self.lowest_latency.add(now, self.latency);
            self.has_seen_queue |= self.latency > self.lowest_latency.get() * 5 / 4;
            self.allowed_latency = self.allowed_latency.min(self.latency_max());
            let drain = self.drain.take();
            if drain.is_some() || !round.exceeded_minimum {
                self.adopt_base(drain);
            }
        } else if round.has_drained_call {
            return;
        } else {
            self.latency = Duration::ZERO;
            self.drain.take_if(|drain| drain.ends_at <= now);
            self.allowed_latency = LATENCY_ALLOWED_MIN;
        }

        let allowed_latency = self.allowed_latency;
        if self.latency <= allowed_latency {
            if round.was_full {
                // Slightly too much, so that a drain follows and corrects a base that is too high.
                let target = cost_for(allowed_latency - self.latency + allowed_latency / 8);
                self.limit = self.limit.saturating_add(target);
            }
        } else if round.exceeded_minimum {
            let ends_at = now + 4 * self.latency;
            self.drain = Some(Drain { started_at: now, ends_at, previous_limit: self.limit });
            self.limit = cost_for(allowed_latency / 2).min(self.limit).max(LIMIT_MIN);
        }
    }

    /// Takes the current latency as that of a path without this window's queue.
    fn adopt_base(&mut self, drain: Option<Drain>) {
        let was_too_slow = self.latency > self.allowed_latency;
        self.allowed_latency = (self.latency * 3 / 2 + LATENCY_ALLOWED_MIN / 2)
            .min(self.latency_max())
            .max(LATENCY_ALLOWED_MIN);
        if let Some(drain) = drain
            && was_too_slow
            && self.latency <= self.allowed_latency
        {
            // The path is slow, not full.
            self.limit = self.limit.max(drain.previous_limit);
        }
    }

    /// Groups that share a link see each other's queues as the base, and would outbid each other
    /// until all calls are late. With a common maximum they drain together. Only a path that has not
    /// been fast lately may exceed it.
    fn latency_max(&self) -> Duration {
        (self.timeout / 3).max(self.lowest_latency.get() * 5 / 4).max(LATENCY_ALLOWED_MIN)
    }

    /// When the open calls count as stuck. They may all wait for one shard or lock that other calls
    /// do not need.
    pub(super) fn stalls_at(&self) -> Time {
        self.last_progress_at + self.allowed_latency.saturating_mul(2 << self.stall_count.min(16))
    }

    /// Makes room for one more call. If that overtakes the others, the window grows from there.
    pub(super) const fn on_stalled(&mut self, now: Time) {
        self.may_exceed_limit = true;
        self.stalled_at = Some(now);
        self.last_progress_at = now;
        self.stall_count += 1;
    }
}
