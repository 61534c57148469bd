//! How much work a service may have open.
//!
//! While calls meet their deadlines, the window is *lenient*: it admits whatever the path's capacity
//! can finish in time. A stall, a burst or a long queue of patient callers is no overload.
//!
//! Once calls miss them or are about to, the window keeps the queue short, until no call waits any more. As in
//! TCP Vegas, the signal is the latency above the [base](super::path). The window measures the base the way
//! BBR does: when the latency is too high, it drains its own queue, and takes the latency that remains.
//!
//! A transaction holds its locks while it queues, so a queue also multiplies the conflicts, whose
//! retries add to the load. Frequent conflicts among many calls therefore count as overload too.

use super::{
    host::HostShare,
    path::{LATENCY_ALLOWED_MIN, PROMPT_LATENCY, Path, ROUND_MIN, Round},
    work::Work,
};
use crate::Time;
use core::{mem, time::Duration};

/// Up to this much, nothing is held back, unless the calls are [slow](Window::minimum).
const LIMIT_MIN: Work = Work { calls: 128.0, bytes: 32_768.0 };
/// So many calls may be open, however large or slow they are.
const OPEN_CALLS_MIN: usize = 4;
/// Under overload, a longer timeout justifies no longer queue. Its call can wait outside, where it delays no other.
const TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// The most that a lenient window's queue grows in one round. Transactions that start together end
/// together, so nothing would complete for that long.
const BURST_SECONDS_MAX: f64 = 2.0;
/// The resolution of the runtime's timers.
const GAP_MIN: Duration = Duration::from_millis(1);

/// An open call's share of the window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Charge {
    admitted_at: Time,
    pub(super) deadline: Time,
    work: Work,
    /// The window's `completed` at that time.
    completed_before: Work,
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    /// The limit applies only where it exceeds what the capacity allows.
    #[default]
    Lenient,
    /// The limit grows until the latency is too high.
    Probing,
    /// The limit was cut, and the effect on the latency is not known yet. Has the load and the rate before the cut.
    Draining { started_at: Time, peak: Work, rate: Work },
}

#[derive(Debug, Default)]
pub(in crate::runtime) struct Window {
    pub(in crate::runtime) path: Path,
    pub(super) round: Round,
    phase: Phase,
    /// Applies where it exceeds the [minimum](Self::minimum).
    limit: Work,
    /// The latency above which the limit is cut.
    allowed_latency: Duration,
    /// Whether calls were late in the last round, or more were offered than fit their timeout.
    is_overloaded: bool,
    /// Whether the latency has risen under load since the window was last idle.
    has_seen_queue: bool,
    /// Whether the latency has ever been too high.
    has_been_late: bool,
    /// Until then, the host may have this many times [`LIMIT_MIN`] open.
    initial_factor: f64,
    host: HostShare,
    pub(super) open: Work,
    /// The total since the start.
    completed: Work,
    /// When a call was last admitted or ended.
    last_progress_at: Time,
    last_result_at: Option<Time>,
    is_stalled: bool,
}

impl Window {
    pub(super) fn new(host: HostShare) -> Self {
        Self { allowed_latency: ROUND_MIN, host, ..Self::default() }
    }

    /// Whether a call of this size and deadline may be admitted.
    pub(super) fn has_room(&self, body_bytes: usize, deadline: Time) -> bool {
        let time_left = deadline.since(self.last_progress_at);
        // A call that has waited gets no less room, or a window that is still growing would starve it.
        let seconds = time_left.max(self.path.timeout).as_secs_f64();
        let mut limit = self.limit();
        if self.is_lenient() {
            let mut fitting = self.path.capacity * seconds;
            if self.path.latency > self.allowed_latency {
                // A full link carries its bytes in order, so the call would only be late behind more.
                fitting.bytes = self.path.capacity.bytes * time_left.as_secs_f64();
            }
            let burst_end = self.round.initial + self.path.capacity * BURST_SECONDS_MAX;
            limit = limit.max(fitting.min(burst_end));
        }
        // A lossy link is fast at first, so its measured capacity cannot be trusted.
        if self.path.lossy_seconds(self.host.total_bytes()) > seconds {
            limit = self.minimum();
        }
        // Small calls do not take the places of the few large ones that are always admitted.
        self.open.is_below(limit.max(Work::of_call(body_bytes) * self.calls_min()))
            || self.is_stalled
            || self.open.calls < self.calls_min()
    }

    /// The limit, with this window's shares of the host. They change with the number of groups that have open calls.
    fn limit(&self) -> Work {
        let factor = if self.has_been_late { 0.0 } else { self.initial_factor };
        self.limit.max(self.minimum()).max(LIMIT_MIN * (factor / self.host.sharer_count() as f64))
    }

    /// Whether only bytes fill the window, and calls of this size add hardly any.
    pub(super) fn has_room_beside_larger_calls(&self, body_bytes: usize) -> bool {
        let (minimum, Work { calls, bytes }) = (self.minimum(), self.limit());
        let equal_calls = Work::of_call(body_bytes) * (self.open.calls + 1.0);
        self.open.bytes >= bytes && equal_calls.is_below(Work { calls, ..minimum })
    }

    fn calls_min(&self) -> f64 {
        OPEN_CALLS_MIN.div_ceil(self.host.sharer_count()) as f64
    }

    /// This window's share of [`LIMIT_MIN`]: a whole one for each group would add up to a long queue. That many calls
    /// may take an application many seconds, so once calls have been late, only those count that take a small part of
    /// the timeout. The same holds while calls queue on a path that the smallest window would fill.
    fn minimum(&self) -> Work {
        let mut minimum = LIMIT_MIN * (1.0 / self.host.sharer_count() as f64);
        let is_narrow = self.path.work_for(self.path.lowest_latency.get()).calls < self.calls_min();
        if self.has_been_late || is_narrow && self.path.latency > self.allowed_latency {
            minimum.calls = minimum.calls.min(self.path.work_for(self.path.timeout / 6).calls);
            // A disk syncs many small calls as fast as one.
            let disk_time = (8 * self.path.write_time).min(self.path.timeout);
            minimum.calls = minimum.calls.max(self.path.work_for(disk_time).calls);
        }
        minimum
    }

    /// Whether `work` is so much that a cut could shorten its queue.
    fn exceeds_minimum(&self, work: Work) -> bool {
        work.calls > self.calls_min() + 1.0 && !work.is_below(self.minimum() * 1.5)
    }

    pub(in crate::runtime) const fn is_empty(&self) -> bool {
        self.open.calls == 0.0
    }

    pub(super) const fn is_lenient(&self) -> bool {
        matches!(self.phase, Phase::Lenient)
    }

    const fn is_draining(&self) -> bool {
        matches!(self.phase, Phase::Draining { .. })
    }

    /// How long to pause, if a quarter of the window has been admitted since `earlier` was open.
    /// A whole window would travel as one message and complete at once, and the link would be idle
    /// during every round trip.
    pub(super) fn gap_after_burst(&self, earlier: Work) -> Option<Duration> {
        let gap = self.path.round_trip.min(self.path.latency) / 8;
        let burst_max = self.limit().max(LIMIT_MIN).max(earlier) * 0.25;
        (gap >= GAP_MIN && !(self.open - earlier).is_below(burst_max)).then_some(gap)
    }

    /// The time that a call needs once it is admitted, with a reserve for the queue to grow. A large
    /// reserve costs nothing under overload, when another call can take the place of a rejected one.
    pub(super) fn time_needed(&self) -> Duration {
        let reserve = self.allowed_latency / if self.is_overloaded { 1 } else { 4 };
        // A drain admits no call until the queue that was measured has gone.
        let latency_max = if self.is_draining() { self.allowed_latency } else { Duration::MAX };
        let latency = self.path.latency.min(latency_max);
        if latency.is_zero() { PROMPT_LATENCY } else { latency + reserve }
    }

    /// Whether a call would be late, and take the place of another. An empty window measures again.
    pub(super) fn would_be_wasted(&self, timeout: Duration) -> bool {
        let latency = self.path.latency.min(self.allowed_latency);
        self.is_overloaded && !self.is_empty() && timeout < latency * 5 / 4
    }

    /// How long a call may take if `held` were open too. `None` under overload, or without a measured rate.
    pub(super) fn latency_without_limit(&self, held: Work) -> Option<Duration> {
        let seconds = (self.open.calls + held.calls) / self.path.rate.calls;
        // The other groups probably hold as much.
        let bytes = self.host.total_bytes() + held.bytes * self.host.sharer_count() as f64;
        let seconds = seconds.max(self.path.lossy_seconds(bytes));
        // Calls with a timeout of less than a round would all be late before the overload is noticed.
        let seconds = seconds.max(ROUND_MIN.as_secs_f64());
        let is_overloaded = self.is_overloaded || self.round.has_late_calls;
        Duration::try_from_secs_f64(seconds).ok().filter(|_| !is_overloaded)
    }

    /// Notes the time that an admitted call had left when it arrived.
    pub(super) fn note_timeout(&mut self, timeout: Duration) {
        let (mean, timeout) = (self.path.timeout, timeout.min(TIMEOUT_MAX));
        self.path.timeout = if mean.is_zero() { timeout } else { (mean * 15 + timeout) / 16 };
    }

    pub(super) fn admit(&mut self, now: Time, work: Work, deadline: Time) -> Charge {
        // Calls without a result do not end an idle time, because a follower rejects all its calls.
        let last_result_age = self.last_result_at.map_or(Duration::MAX, |at| now.since(at));
        if self.is_empty() && last_result_age >= self.allowed_latency {
            (self.phase, self.has_seen_queue) = (Phase::Lenient, false);
            // An idle time would lower the measured rate.
            self.round = Round::new(now, self.open, self.completed);
        }
        self.open = self.open + work;
        self.host.set_open(self.open);
        self.round.peak = self.round.peak.max(self.open);
        (self.last_progress_at, self.is_stalled) = (now, false);
        Charge { admitted_at: now, deadline, work, completed_before: self.completed }
    }

    /// Frees the share of a call that has ended. Without a result, it says nothing about the rate.
    pub(super) fn release(&mut self, now: Time, charge: Charge, has_result: bool, is_extra: bool) {
        let Charge { admitted_at, deadline, work, completed_before } = charge;
        let timeout = deadline.since(admitted_at);
        // A short queue would clearly have saved the late call, unless other slow calls need far less time.
        let is_outlier = || (self.allowed_latency..timeout * 3 / 4).contains(&self.path.latency);
        if deadline < now && timeout >= self.allowed_latency * 3 / 2 && !is_outlier() {
            self.round.has_late_calls = true;
            if self.is_lenient() {
                self.phase = Phase::Probing;
            }
        }
        self.open = self.open - work;
        self.host.set_open(self.open);
        self.last_progress_at = now;
        if !has_result {
            return;
        }
        self.completed = self.completed + work;
        self.round.completed = self.round.completed + work;
        self.round.timeout.add(timeout);
        if admitted_at < self.round.rate_start.0 {
            self.round.rate_start = (admitted_at, completed_before);
        }
        self.last_result_at = Some(now);
        // Growing only between rounds would take long: double, like TCP's slow start.
        if self.record_latency(now, now.since(admitted_at), is_extra) && self.round.was_full {
            self.limit = (self.limit() + work).min((self.open + work) * 2.0).max(self.limit);
        }
    }

    /// Returns whether the call has met no queue. It `is_extra` if it overtook the waiting calls without room.
    fn record_latency(&mut self, now: Time, latency: Duration, is_extra: bool) -> bool {
        if latency < PROMPT_LATENCY {
            let Round { slow, drained, .. } = &self.round;
            return self.path.latency.is_zero() && slow.count == 0 && drained.count == 0;
        }
        // Early in a drain, an extra call waits in the old queue. A lone window would take that for a slower path.
        let is_behind = is_extra && self.host.sharer_count() == 1;
        let age = if is_behind { latency + self.path.latency / 2 } else { latency };
        if matches!(self.phase, Phase::Draining { started_at, .. } if now < started_at + age) {
            self.round.drained.add(latency);
            return false;
        }
        self.round.slow.add(latency);
        !self.has_seen_queue && latency <= self.path.lowest_latency.get() * 9 / 8
    }

    /// Notes the longest round trip to a peer, and the write time of the disk.
    #[inline]
    pub(in crate::runtime) fn fit_path(&mut self, round_trip: Duration, write_time: Duration) {
        (self.path.round_trip, self.path.write_time) = (round_trip + write_time, write_time);
        // A new leader has measured nothing. A long path holds more calls, and its window grows slowly.
        if self.path.rate.calls == 0.0 && round_trip >= LATENCY_ALLOWED_MIN {
            let factor = round_trip.div_duration_f64(LATENCY_ALLOWED_MIN);
            self.initial_factor = self.initial_factor.max(factor);
            // Until a call has been measured, the round trip stands for the base.
            self.allowed_latency = self.allowed_latency.max(2 * round_trip);
        }
    }

    /// Reconsiders the limit if a round is over. Takes the number of `held` calls, and the total of `conflicts`.
    pub(super) fn adjust(&mut self, now: Time, held: f64, conflicts: u64) {
        // A round waits for the slower calls, unless there are none.
        let has_calls = held > 0.0 || !self.is_empty();
        let length = if has_calls { self.allowed_latency.max(ROUND_MIN) } else { ROUND_MIN };
        let elapsed = now.since(self.round.started_at);
        let is_over = elapsed >= length && self.round.completed.calls > 0.0;
        if !is_over || self.path.has_only_aborts(&self.round, conflicts) {
            return;
        }
        let round = mem::replace(&mut self.round, Round::new(now, self.open, self.completed));
        let (since, completed_before) = round.rate_start;
        let rate = (self.completed - completed_before) * now.since(since).as_secs_f64().recip();
        self.path.end_round(&round, rate, conflicts);
        // The calls from before a drain say nothing about its effect. The first results after them
        // may be only those of the shortest calls, such as for a local shard, so they set no new low.
        let is_new_low = round.slow.get() < self.path.lowest_latency.get();
        if round.drained.count > 0 && (round.slow.count == 0 || is_new_low) {
            return;
        }
        self.measure_latency(now, &round);
        let (latency, allowed_latency) = (self.path.latency, self.allowed_latency);
        if latency > allowed_latency {
            self.path.lower_capacity(&round, elapsed, self.open);
        } else {
            self.path.capacity_before_queue = self.path.capacity;
        }
        // If the capacity is falling, the whole queue is lost by the time that its first call is late.
        // So calls must then not use most of their time, unless the disk explains that.
        let will_be_late = self.path.capacity.is_below(self.path.capacity_before_queue * 0.75)
            && latency > (round.timeout.get() * 3 / 5).max(8 * self.path.write_time);
        self.choose_phase(&round, elapsed, held, will_be_late);

        if latency <= allowed_latency && round.was_full {
            // Slightly too much, so that a drain follows and corrects a base that is too high.
            let step = self.path.work_for(allowed_latency - latency + allowed_latency / 8);
            // The latency shows a step only a round later, so whole steps would overshoot under overload.
            self.limit = self.limit() + if self.is_overloaded { step * 0.5 } else { step };
        } else if latency > allowed_latency && !self.is_lenient() {
            self.has_been_late = true;
            if self.exceeds_minimum(round.peak) {
                // Less than the base, so that the next round shows it.
                self.limit = self.limit.min(self.path.work_for(allowed_latency / 2));
                let (peak, rate) = (round.peak, self.path.rate);
                self.phase = Phase::Draining { started_at: now, peak, rate };
            }
        }
    }

    /// Leaves the lenient phase on evidence of overload, and returns when that has passed.
    fn choose_phase(&mut self, round: &Round, elapsed: Duration, held: f64, will_be_late: bool) {
        // A call that was rejected early would otherwise still be waiting.
        let rejected = round.rejected_count as f64 * self.time_needed().div_duration_f64(elapsed);
        let demand = self.open.calls + held + rejected;
        let fitting = self.path.capacity.calls * self.path.timeout.as_secs_f64();
        // A lenient window may not have measured all its capacity yet, so it waits for a rejection.
        let exceeds_capacity = demand > fitting && (rejected > 0.0 || !self.is_lenient());
        self.is_overloaded = round.has_late_calls || exceeds_capacity;
        // Only a large queue is cut on suspicion. The rate of a few calls falls whenever another kind of call
        // takes its share. A burst that has just arrived and has found room has caused no conflicts.
        let is_crowded = demand.min(round.initial.calls + held) > LIMIT_MIN.calls;
        let is_still_full = round.was_full && !self.is_lenient();
        let has_reason =
            self.is_overloaded || is_crowded && (will_be_late || self.path.has_conflicts);
        self.phase = if has_reason || is_still_full { Phase::Probing } else { Phase::Lenient };
    }

    /// Takes the latency from `round`, and the base too if the round had no queue of this window.
    fn measure_latency(&mut self, now: Time, round: &Round) {
        let allowance = if self.path.has_conflicts { PROMPT_LATENCY } else { LATENCY_ALLOWED_MIN };
        let latency = round.slow.get();
        let previous_latency = mem::replace(&mut self.path.latency, latency);
        if latency.is_zero() {
            self.allowed_latency = allowance;
            return;
        }
        self.path.lowest_latency.add(now, latency);
        self.has_seen_queue |= latency > self.path.lowest_latency.get() * 5 / 4;
        let was_too_slow = latency > self.allowed_latency;
        if self.is_draining() || !self.exceeds_minimum(round.peak) {
            // This is the base. A lost packet delays the calls behind it by a round trip, which is no queue.
            self.allowed_latency = latency * 3 / 2 + allowance / 2 + self.path.round_trip;
            // The queue of another group cannot be ruled out.
            if self.host.sharer_count() == 1 && self.path.has_slowed() {
                self.accept_slower_path(now, round, previous_latency);
            }
        }
        let allowed_max = self.path.allowed_max(self.host.sharer_count() > 1);
        self.allowed_latency = self.allowed_latency.min(allowed_max).max(allowance);
        if let Phase::Draining { peak, rate, .. } = self.phase
            && latency <= self.allowed_latency
        {
            // If the drain has not helped, the path is slow and not full. Otherwise Little's law gives the part
            // of the load that formed no queue. Growing back in steps would leave a long link idle for many rounds.
            let transit_share =
                latency.min(self.path.transit_max()).div_duration_f64(previous_latency);
            let share = if was_too_slow { 1.0 } else { transit_share.min(1.0) };
            // That load may have been far too high, and its queue still growing.
            let carried = rate.max(self.path.rate) * self.allowed_latency.as_secs_f64();
            let time_max = (2 * self.allowed_latency).min(self.path.timeout * 3 / 4);
            let restored = (peak * share).min(carried).min(self.path.work_for(time_max));
            self.limit = self.limit.max(restored);
        }
    }

    /// Forgets the lowest latency, if the latest one is certainly not that of a queue.
    fn accept_slower_path(&mut self, now: Time, round: &Round, previous_latency: Duration) {
        let latency = self.path.latency;
        let is_smallest = self.limit.calls <= 2.0 * self.calls_min();
        // Near the timeout, only the smallest window proves it. A latency that still rises is that of another kind of call.
        let is_steady = round.was_full && latency <= previous_latency * 9 / 8;
        let is_proven = if is_smallest { is_steady } else { latency < self.path.timeout * 2 / 3 };
        if !is_proven {
            return;
        }
        self.path.lowest_latency = Default::default();
        self.path.lowest_latency.add(now, latency);
        // The limit may double again, unless the few calls of the smallest window may be a slow application's queue.
        let was_drain_useless = self.is_draining() && latency > previous_latency * 3 / 4;
        if !is_smallest || was_drain_useless {
            self.has_seen_queue = false;
        }
    }

    /// When the open calls count as stuck. They may all wait for one shard or lock that others do not need.
    pub(super) fn stalls_at(&self) -> Time {
        self.last_progress_at + 2 * self.allowed_latency
    }

    /// A stall makes room for one more call. If that is prompt, the window grows from there.
    pub(super) fn check_for_stall(&mut self, now: Time) {
        if self.stalls_at() <= now {
            (self.last_progress_at, self.is_stalled) = (now, true);
        }
    }
}
