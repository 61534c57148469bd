//! How much work a service may have open.
//!
//! More open work than keeps the slowest resource busy only adds queueing delay, inside the
//! protocol, where it cannot be taken back. As in TCP Vegas, the signal is therefore the latency
//! above that of an unloaded path. That base differs between clusters and changes with the links,
//! the disks and the calls, so the window measures it the way BBR does: when the latency is too
//! high, it drains its own queue, and takes the latency that remains as the base.
//!
//! A stall raises the latency too, but its queue dissolves without a drain. A load that the window
//! has not held back is therefore left alone until its calls come close to their timeout.
//!
//! A transaction holds its locks while it queues, so a queue also multiplies the conflicts, whose
//! retries add to the load. While conflicts are frequent, the window allows a shorter queue.

use super::measurements::{RecentMinimum, Round};
use crate::Time;
use alloc::{collections::VecDeque, sync::Arc};
use core::{
    mem,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

/// The latency up to which the window always grows. It fills any batch, and is far below the
/// timeouts of callers, and below the 100 ms after which protocols resend.
const LATENCY_ALLOWED_MIN: Duration = Duration::from_millis(50);
/// A shorter round would measure the rate of a single batch. The latency of one round is allowed
/// until there is a measurement, and with any timeout.
const ROUND_MIN: Duration = Duration::from_millis(100);
/// A round takes up to this many times as long while most open calls are still to complete.
const ROUND_EXTENSION_MAX: u32 = 4;
/// A call that is faster has met no queue. It may also have missed the bottleneck, like a local
/// read, so it does not count in the latency.
const PROMPT_LATENCY: Duration = Duration::from_millis(25);
/// Conflicts are frequent above one for this many results.
const RESULTS_PER_CONFLICT: u64 = 16;
/// The cost of a call without its body: about the size of its messages and records.
const CALL_COST: u64 = 256;
/// Up to this cost or this number of calls, nothing is held back. The groups of a host
/// [share](BusyWindows) both, but each may have one call open.
const LIMIT_MIN: u64 = 32 << 10;
const OPEN_CALLS_MIN: usize = 4;
/// How much of a past round's rate still counts in the next.
const RATE_DECAY: f64 = 0.75;
/// A rate counts as higher from this factor on.
const RATE_GAIN_MIN: f64 = 1.125;
/// A latency counts as unchanged up to one part in this many.
const LATENCY_NOISE_DIVISOR: u32 = 32;
/// The longest queue that a window without pressure leaves room for.
const RESERVE_MAX: Duration = Duration::from_millis(2_500);
/// A transaction takes up to four writes in sequence, and each waits for the sync before its own.
/// One more write is the margin.
const SYNCS_PER_CALL_MAX: u32 = 10;
/// Fewer large calls may be part of a mixed load.
const LARGE_CALLS_IN_A_ROW: u32 = 8;
/// The resolution of the runtime's timers.
const GAP_MIN: Duration = Duration::from_millis(1);

/// Counts the windows of one host that have open calls. Its groups share their links and their
/// disk, so a minimum for each would add up to a long queue.
#[derive(Clone, Debug, Default)]
pub(in crate::runtime) struct BusyWindows(Arc<AtomicUsize>);

/// An open call's share of the window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Charge {
    admitted_at: Time,
    cost: u64,
    /// The window's `completed_cost` at that time.
    completed_before: u64,
    /// Whether so little was open before the call that it met no queue of this window.
    is_first: bool,
}

/// A cut of the limit, whose effect on the latency is not known yet.
#[derive(Clone, Copy, Debug)]
struct Drain {
    started_at: Time,
    /// If all calls are prompt until then, the cause of the cut has passed.
    ends_at: Time,
    previous_limit: u64,
    /// Whether a round has had only prompt calls since. The window then grows again by itself.
    had_prompt_round: bool,
    /// The latency before the cut, if the window was bound to its lowest latency.
    bound_latency: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct Window {
    /// Applies where it exceeds the minimum.
    limit: u64,
    /// If the limit is a [reserve](Self::reserve), the size of the bodies that it has room for.
    reserved_bytes: Option<u64>,
    busy_windows: BusyWindows,
    open_cost: u64,
    open_count: usize,
    /// The total since the start. It wraps around.
    completed_cost: u64,
    /// The latency above which the limit is cut.
    allowed_latency: Duration,
    /// The mean latency of the last round's slow calls. Zero if it had none.
    latency: Duration,
    lowest_latency: RecentMinimum,
    /// The lowest latency since [`has_path_slowed`](Self::has_path_slowed) was last true. That test
    /// can be wrong, so this value is only used to lower the allowed latency.
    reachable_latency: RecentMinimum,
    /// The cost completed per second in the best recent round. A round with a stall, or after a cut,
    /// shows less than the path can carry.
    rate: f64,
    /// The longest round trip to a peer.
    round_trip: Duration,
    sync_time: Duration,
    /// Whether the latency has risen under load since the window was last idle.
    has_seen_queue: bool,
    /// Whether the rate has risen in every full round, as in BBR's startup. It then shows what the window
    /// allows, and not what the path can carry.
    is_starting: bool,
    /// The mean timeout of the latest calls.
    timeout: Duration,
    /// The service's total of conflicts at the start of the round.
    conflict_count: u64,
    has_conflicts: bool,
    /// The prompt calls while others are slow and conflict. They were probably aborted at once, and
    /// their messages are still in the queue, until a call that is as new completes.
    aborted_calls: VecDeque<Charge>,
    aborted_cost: u64,
    round: Round,
    drain: Option<Drain>,
    /// The moving average of the completed calls' cost.
    call_cost: u64,
    /// The number of consecutive admitted calls that cost far more.
    large_count: u32,
    /// When a call was last admitted or ended.
    last_progress_at: Time,
    last_result_at: Option<Time>,
    /// The number of calls admitted beyond the limit since a call last ended.
    stall_count: u32,
    /// When the last of those calls was allowed, until a call that is as new completes.
    stalled_at: Option<Time>,
    may_exceed_limit: bool,
}

impl Window {
    pub(super) fn new(busy_windows: BusyWindows) -> Self {
        Self {
            limit: 0,
            reserved_bytes: None,
            busy_windows,
            open_cost: 0,
            open_count: 0,
            completed_cost: 0,
            allowed_latency: ROUND_MIN,
            latency: Duration::ZERO,
            lowest_latency: RecentMinimum::default(),
            reachable_latency: RecentMinimum::default(),
            rate: 0.0,
            round_trip: Duration::ZERO,
            sync_time: Duration::ZERO,
            has_seen_queue: false,
            is_starting: true,
            timeout: Duration::ZERO,
            conflict_count: 0,
            has_conflicts: false,
            aborted_calls: VecDeque::new(),
            aborted_cost: 0,
            round: Round::default(),
            drain: None,
            call_cost: 0,
            large_count: 0,
            last_progress_at: Time::ZERO,
            last_result_at: None,
            stall_count: 0,
            stalled_at: None,
            may_exceed_limit: false,
        }
    }

    pub(super) fn has_room(&self) -> bool {
        let cost = self.open_cost + self.aborted_cost;
        cost < self.limit || self.may_exceed_limit || {
            let (cost_min, count_min) = self.minimum();
            cost < cost_min || self.open_count + self.aborted_calls.len() < count_min
        }
    }

    /// This window's share of [`LIMIT_MIN`] and [`OPEN_CALLS_MIN`].
    fn minimum(&self) -> (u64, usize) {
        match self.busy_windows.0.load(Relaxed) {
            0 | 1 => (LIMIT_MIN, OPEN_CALLS_MIN),
            count => (LIMIT_MIN / count as u64, OPEN_CALLS_MIN.div_ceil(count)),
        }
    }

    /// Whether several groups of the host have open calls.
    fn is_shared(&self) -> bool {
        self.busy_windows.0.load(Relaxed) > 1
    }

    fn grow_by(&mut self, cost: u64) {
        self.limit = self.limit.max(self.minimum().0).saturating_add(cost);
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.open_count == 0
    }

    pub(super) const fn open_count(&self) -> usize {
        self.open_count
    }

    pub(super) const fn open_cost(&self) -> u64 {
        self.open_cost
    }

    /// How long to pause, if a quarter of the window has been admitted since `earlier_cost` was open.
    /// A whole window would travel as one message and complete at once, and the link would be idle
    /// during every round trip.
    pub(super) fn gap_after_burst(&self, earlier_cost: u64) -> Option<Duration> {
        let burst_cost = self.open_cost.saturating_sub(earlier_cost);
        let gap = self.round_trip.min(self.latency) / 8;
        (gap >= GAP_MIN && burst_cost >= self.limit.max(LIMIT_MIN) / 4).then_some(gap)
    }

    /// The time that a call needs once it is admitted, with a reserve for the queue to grow.
    pub(super) fn time_needed(&self) -> Duration {
        if self.latency.is_zero() {
            PROMPT_LATENCY
        } else if self.is_starting {
            self.latency.max(self.allowed_latency)
        } else {
            self.latency + self.allowed_latency
        }
    }

    /// Whether `count` calls with bodies of `bytes` are known to take longer than `time`.
    pub(super) fn takes_longer(&self, count: usize, bytes: usize, time: Duration) -> bool {
        let cost = CALL_COST * count as u64 + bytes as u64;
        !self.is_starting && self.rate > 0.0 && cost > self.cost_for(time)
    }

    /// The latency that a call would probably have if it were admitted now.
    pub(super) const fn latency(&self) -> Duration {
        self.latency
    }

    /// Notes the time that an admitted call had left when it arrived. Rejected calls do not count,
    /// because most are retries at the end of their timeout.
    pub(super) fn note_timeout(&mut self, timeout: Duration) {
        self.round.timeout_count = self.round.timeout_count.saturating_add(1);
        self.round.timeout_sum = self.round.timeout_sum.saturating_add(timeout);
    }

    /// Notes that a call has found no room. Only then is there a reason to grow.
    pub(super) const fn on_full(&mut self) {
        self.round.was_full = true;
    }

    pub(super) fn admit(&mut self, now: Time, body_bytes: usize) -> Charge {
        if self.is_idle(now) {
            (self.has_seen_queue, self.is_starting) = (false, true);
            // An idle time would lower the measured rate.
            self.restart_round(now);
        }
        if self.is_empty() {
            self.busy_windows.0.fetch_add(1, Relaxed);
        }
        let cost = CALL_COST + body_bytes as u64;
        self.open_cost += cost;
        self.open_count += 1;
        self.may_exceed_limit = false;
        let is_first = !self.exceeds_minimum();
        self.note_size(now, cost);
        let open_bytes = self.open_cost - CALL_COST * self.open_count as u64;
        if self.reserved_bytes.take_if(|reserved_bytes| open_bytes >= *reserved_bytes).is_some() {
            self.limit_to_open_calls();
        }
        self.round.exceeded_minimum |= !is_first;
        self.last_progress_at = now;
        Charge { admitted_at: now, cost, completed_before: self.completed_cost, is_first }
    }

    /// Measures again if the calls have become far larger. The rate of small calls, such as those that
    /// open sessions, says little about that of large ones.
    fn note_size(&mut self, now: Time, cost: u64) {
        let is_large = self.call_cost > 0 && cost > 4 * self.call_cost;
        self.large_count = if is_large { self.large_count.saturating_add(1) } else { 0 };
        if self.large_count == LARGE_CALLS_IN_A_ROW {
            self.limit_to_open_calls();
            (self.rate, self.is_starting) = (0.0, true);
            self.restart_round(now);
        }
    }

    fn limit_to_open_calls(&mut self) {
        let initial_limit = self.limit_for(self.round_trip + 2 * self.sync_time);
        self.limit = self.limit.min(self.open_cost.max(initial_limit));
    }

    fn restart_round(&mut self, now: Time) {
        let Round { timeout_count, timeout_sum, .. } = self.round;
        self.round = Round { started_at: now, timeout_count, timeout_sum, ..Round::default() };
    }

    /// The limit for an unmeasured path that has this delay without any load.
    fn limit_for(&self, delay: Duration) -> u64 {
        self.minimum().0 * delay.div_duration_f64(LATENCY_ALLOWED_MIN) as u64
    }

    fn exceeds_minimum(&self) -> bool {
        let (cost_min, count_min) = self.minimum();
        self.open_cost > cost_min + cost_min / 2 && self.open_count > count_min + 1
    }

    /// Frees the share of a call that ended without a result, and so says nothing about the rate.
    pub(super) fn release(&mut self, now: Time, charge: Charge) {
        self.open_cost -= charge.cost;
        self.open_count -= 1;
        if self.is_empty() {
            self.busy_windows.0.fetch_sub(1, Relaxed);
            self.forget_aborted(now);
        }
        self.last_progress_at = now;
        self.stall_count = 0;
    }

    fn forget_aborted(&mut self, until: Time) {
        while let Some(charge) = self.aborted_calls.pop_front_if(|call| call.admitted_at <= until) {
            self.aborted_cost -= charge.cost;
        }
    }

    pub(super) fn complete(&mut self, now: Time, charge: Charge) {
        self.release(now, charge);
        self.last_result_at = Some(now);
        self.call_cost = match self.call_cost {
            0 => charge.cost,
            mean => (7 * mean + charge.cost) / 8,
        };
        if self.stalled_at.take_if(|stalled_at| charge.admitted_at >= *stalled_at).is_some() {
            // The calls that this one has overtaken are not in a queue.
            self.limit = self.limit.max(self.open_cost + charge.cost);
        }
        let latency = now.since(charge.admitted_at);
        if latency >= PROMPT_LATENCY {
            self.forget_aborted(charge.admitted_at);
        } else if self.has_conflicts && !self.latency.is_zero() && !self.is_empty() {
            self.aborted_calls.push_back(charge);
            self.aborted_cost += charge.cost;
        }
        self.completed_cost = self.completed_cost.wrapping_add(charge.cost);
        let round = &mut self.round;
        if round.oldest_call.is_none_or(|(admitted_at, _)| charge.admitted_at < admitted_at) {
            round.oldest_call = Some((charge.admitted_at, charge.completed_before));
        }
        round.completed_cost += charge.cost;
        round.completed_count += 1;
        let elapsed = now.since(round.started_at);
        let stall = elapsed.saturating_sub(mem::replace(&mut round.last_completion, elapsed));
        round.longest_stall = round.longest_stall.max(stall);
        let has_met_no_queue = if latency < PROMPT_LATENCY {
            self.latency.is_zero() && round.slow_count == 0 && round.drained_count == 0
        } else if self.drain.is_some_and(|drain| charge.admitted_at < drain.started_at) {
            round.drained_count += 1;
            round.drained_latency_sum += latency;
            false
        } else {
            round.slow_count += 1;
            round.slow_latency_sum += latency;
            round.last_latency = latency;
            if charge.is_first {
                round.first_latency =
                    Some(round.first_latency.map_or(latency, |first| first.max(latency)));
            }
            let is_lowest = !self.has_seen_queue && latency <= self.lowest_latency.get() * 9 / 8;
            // The transport's own slow start delays the first calls on a long link, like a queue.
            let latency_of_link = (self.round_trip * 3 / 2).min(self.allowed_latency / 2);
            is_lowest || self.is_starting && latency <= latency_of_link
        };
        // Growing only between rounds would take long: double, like TCP's slow start.
        if has_met_no_queue && round.was_full && self.limit < 2 * (self.open_cost + charge.cost) {
            self.grow_by(charge.cost);
        }
    }

    /// Raises the limit of a window without a current measurement, such as that of a new leader. A
    /// slow path holds more calls without a queue, and a window takes longer to grow on it.
    pub(super) fn fit_path(&mut self, now: Time, round_trip: Duration, sync_time: Duration) {
        self.sync_time = sync_time;
        // A write waits for the sync in progress, and then for its own.
        let disk_delay = if self.is_idle(now) { 2 * sync_time } else { Duration::ZERO };
        let delay = disk_delay + if self.rate == 0.0 { round_trip } else { Duration::ZERO };
        if delay >= LATENCY_ALLOWED_MIN {
            self.limit = self.limit.max(self.limit_for(delay));
            self.allowed_latency = self.allowed_latency.max(disk_delay * 3 / 2);
            if self.rate == 0.0 && self.latency.is_zero() {
                // Until a call has been measured, the round trip stands for the base.
                self.round_trip = round_trip;
                self.allowed_latency = self.allowed_latency.max(2 * round_trip);
            }
        }
    }

    /// Calls without a result do not count, because a follower rejects all its calls.
    fn is_idle(&self, now: Time) -> bool {
        self.is_empty()
            && self.last_result_at.is_none_or(|at| now.since(at) >= self.allowed_latency)
    }

    /// Reconsiders the limit if a round is over. To be called after a batch of completions.
    pub(super) fn adjust(
        &mut self,
        now: Time,
        is_idle: bool,
        conflict_count: u64,
        round_trip: Duration,
    ) {
        if !self.is_round_over(now, is_idle) {
            return;
        }
        self.round_trip = round_trip;
        let (previous_rate, previous_latency) = (self.rate, self.latency);
        let round = self.end_round(now, conflict_count);
        let has_gained_rate = self.rate > previous_rate * RATE_GAIN_MIN;
        self.is_starting &= has_gained_rate || !round.was_full;
        // The calls from before a drain say nothing about its effect.
        if round.slow_count == 0 && round.drained_count > 0 {
            return;
        }
        self.measure_latency(now, &round);

        let allowed_latency = self.allowed_latency.max(self.disk_latency());
        // A load that is not held back may use more of its timeout, and its last calls show whether
        // the queue of a stall has dissolved.
        let has_queue = round.was_full
            || self.has_conflicts
            || self.latency.min(round.last_latency) > allowed_latency.max(self.usable_timeout());
        // A full window measures its limit, which is then no longer a reserve.
        self.reserved_bytes.take_if(|_| round.was_full);
        if !has_queue {
            self.reserve(&round);
        } else if self.latency <= allowed_latency {
            if round.was_full {
                // Slightly too much, so that a drain follows and corrects a base that is too high.
                let step = self.cost_for(allowed_latency - self.latency + allowed_latency / 8);
                // If the last step gained rate and cost no latency, the base is too low.
                let has_spare_capacity = has_gained_rate
                    && self.latency < previous_latency + previous_latency / LATENCY_NOISE_DIVISOR;
                self.grow_by(if has_spare_capacity { step.max(self.limit / 2) } else { step });
            }
        } else if round.exceeded_minimum {
            self.begin_drain(now, allowed_latency);
        }
        if self.latency.max(round.last_latency) > allowed_latency {
            // Unless it has stalled, the path carries less than the reserve assumes.
            let working_time = now.since(round.started_at).saturating_sub(round.longest_stall);
            let cost =
                round.completed_cost as f64 * self.reserved_time().div_duration_f64(working_time);
            self.limit = self.limit.min(cost as u64);
        }
    }

    fn is_round_over(&self, now: Time, is_idle: bool) -> bool {
        // A round waits for the slower calls, unless there are none.
        let round_length = if is_idle { ROUND_MIN } else { self.allowed_latency.max(ROUND_MIN) };
        let length_min =
            if self.is_sample_biased() { ROUND_EXTENSION_MAX * round_length } else { round_length };
        now.since(self.round.started_at) >= length_min && self.round.completed_cost > 0
    }

    /// Begins the next round, and takes the timeout, the conflicts and the rate from the one it returns.
    fn end_round(&mut self, now: Time, conflict_count: u64) -> Round {
        let exceeded_minimum = self.exceeds_minimum();
        let next_round = Round { started_at: now, exceeded_minimum, ..Round::default() };
        let round = mem::replace(&mut self.round, next_round);
        if let Some(timeout) = round.timeout_sum.checked_div(round.timeout_count) {
            // A round may admit only a few retries.
            self.timeout = timeout.max(self.timeout / 2);
        }
        let new_conflicts =
            conflict_count.saturating_sub(mem::replace(&mut self.conflict_count, conflict_count));
        self.has_conflicts = new_conflicts > round.completed_count / RESULTS_PER_CONFLICT;
        // The open calls may be stuck.
        let oldest_start = Time::ZERO + now.since(Time::ZERO + self.latency_max());
        self.forget_aborted(oldest_start.min(round.started_at));
        let rate = self.rate_of(&round, now);
        self.rate = rate.max(self.rate * RATE_DECAY);
        round
    }

    /// Calls that complete together were worked on before their round began. If the round's rate is
    /// too high for that reason, it is measured over the life of its oldest call, as in BBR.
    fn rate_of(&self, round: &Round, now: Time) -> f64 {
        let rate_since = |since: Time, cost: u64| cost as f64 / now.since(since).as_secs_f64();
        let rate = rate_since(round.started_at, round.completed_cost);
        let oldest_call =
            round.oldest_call.filter(|(admitted_at, _)| *admitted_at < round.started_at);
        let lasting_rate = oldest_call.map_or(rate, |(admitted_at, completed_before)| {
            rate_since(admitted_at, self.completed_cost.wrapping_sub(completed_before))
        });
        // While the window starts, the rate really rises from round to round.
        let is_rising = self.is_starting && round.was_full;
        if rate > lasting_rate * RATE_GAIN_MIN && !is_rising { lasting_rate } else { rate }
    }

    /// Takes the latency from `round`, and the base too if the round had no queue of this window.
    fn measure_latency(&mut self, now: Time, round: &Round) {
        let allowance = if self.has_conflicts { PROMPT_LATENCY } else { LATENCY_ALLOWED_MIN };
        if round.slow_count == 0 {
            self.latency = Duration::ZERO;
            let drain = self.drain.filter(|drain| now < drain.ends_at);
            self.drain = drain.map(|drain| Drain { had_prompt_round: true, ..drain });
            self.allowed_latency = allowance;
            return;
        }
        self.latency = round.slow_latency_sum / round.slow_count;
        if self.has_path_slowed(round) {
            self.reachable_latency = RecentMinimum::default();
        }
        self.reachable_latency.add(now, self.latency);
        self.lowest_latency.add(now, self.latency);
        self.has_seen_queue |= self.latency > self.lowest_latency.get() * 5 / 4;
        self.allowed_latency = self.allowed_latency.min(self.allowed_max());
        let drain = self.drain.take();
        if drain.is_some() || !round.exceeded_minimum {
            self.adopt_base(self.latency, drain, allowance);
        } else if let Some(base) =
            round.first_latency.filter(|_| !round.was_full && !self.has_conflicts)
        {
            // A drain would hold back a load that the path may well carry.
            self.adopt_base(base, None, allowance);
        }
    }

    /// Whether the lowest latency is out of reach: a cut has not lowered the latency, or nothing is left
    /// to cut.
    fn has_path_slowed(&self, round: &Round) -> bool {
        let drain = self.drain.filter(|drain| !drain.had_prompt_round);
        // The queue may still have been growing when it was cut.
        let drained_latency = round.drained_latency_sum / round.drained_count.max(1) as u32;
        let latency_before =
            drain.and_then(|drain| Some(drain.bound_latency?.max(drained_latency)));
        // A drain aims at 3/4 or less. Half of that effect counts, because the latency is noisy.
        latency_before.is_some_and(|latency| self.latency >= latency * 7 / 8)
            || self.is_bound_to_lowest_latency() && !round.exceeded_minimum
    }

    /// Cuts the limit so far that the next round shows the base.
    fn begin_drain(&mut self, now: Time, allowed_latency: Duration) {
        let ends_at = now + 4 * self.latency;
        self.drain = Some(Drain {
            started_at: now,
            ends_at,
            previous_limit: self.limit,
            had_prompt_round: false,
            bound_latency: self.is_bound_to_lowest_latency().then_some(self.latency),
        });
        self.is_starting = false;
        let without_loss = allowed_latency - self.round_trip.min(allowed_latency / 2);
        let lowest = self.lowest_latency.get();
        // Aborts inflate the rate. The usual cut would leave a queue, which would pass for the base
        // and cause more aborts.
        let target = match self.has_conflicts {
            true => (lowest * 3 / 4).clamp(without_loss / 4, without_loss / 2),
            false => without_loss / 2,
        };
        // Less than the base empties the queue. Far less would leave a long link idle.
        let base = lowest.min(allowed_latency).min(3 * self.round_trip);
        self.limit = self.cost_for(target.max(base * 3 / 4)).min(self.limit);
    }

    /// Little's law: the open cost that gives `latency` at the measured rate.
    fn cost_for(&self, latency: Duration) -> u64 {
        (self.rate * latency.as_secs_f64()) as u64
    }

    /// Makes room for more calls like those of `round`. Its small calls do not show that the links
    /// could carry as many bytes as they cost.
    fn reserve(&mut self, round: &Round) {
        let cost = self.cost_for(self.reserved_time());
        if cost > self.limit {
            let body_bytes = round.completed_cost - CALL_COST * round.completed_count;
            let bytes = (cost as f64 * body_bytes as f64 / round.completed_cost as f64) as u64;
            self.reserved_bytes =
                Some(self.reserved_bytes.unwrap_or(self.limit).max(bytes).max(LIMIT_MIN));
            self.limit = cost;
        }
    }

    /// How much of the present load the window keeps room for, in case the path stalls.
    fn reserved_time(&self) -> Duration {
        let mut reserve = self.usable_timeout().min(RESERVE_MAX);
        if self.is_shared() {
            // Each group measures its best recent rate, and together these exceed the capacity.
            reserve = reserve.min(self.allowed_latency.max(self.disk_latency()));
        }
        self.latency.min(self.allowed_latency) + reserve
    }

    /// Whether the round would give too low a base: the first calls to complete are the fastest kind.
    /// That does not matter if even they are too slow.
    fn is_sample_biased(&self) -> bool {
        let Round { completed_count, drained_count, slow_count, slow_latency_sum, .. } = self.round;
        completed_count - drained_count < self.open_count as u64 / 2
            && (self.timeout.is_zero() || slow_latency_sum <= self.latency_max() * slow_count)
    }

    /// Takes `base` as the latency of a path without this window's queue. A latency of
    /// `allowance` is acceptable on any path.
    fn adopt_base(&mut self, base: Duration, drain: Option<Drain>, allowance: Duration) {
        let was_too_slow = self.latency > self.allowed_latency;
        // A lost packet delays the calls behind it by a round trip, which is no queue.
        self.allowed_latency =
            (base * 3 / 2 + allowance / 2 + self.round_trip).min(self.allowed_max()).max(allowance);
        if let Some(drain) = drain
            && was_too_slow
            && self.latency <= self.allowed_latency
            && !(self.has_conflicts && drain.had_prompt_round)
        {
            // The path is slow, not full.
            self.limit = self.limit.max(drain.previous_limit);
        }
    }

    /// Groups that share a link see each other's queues as the base, and would outbid each other
    /// until all calls are late. With a common maximum they drain together. Only a path that has not
    /// been fast lately may exceed it, or one whose disk explains the latency.
    fn latency_max(&self) -> Duration {
        let fast_latency = self.lowest_latency.get() * 5 / 4;
        let (sixth, third) = (self.timeout / 6, self.timeout / 3);
        // The queues of groups fluctuate more, because no window controls the whole queue.
        let share =
            if self.is_shared() { (3 * self.round_trip).clamp(sixth, third) } else { third };
        share.max(self.disk_latency()).max(fast_latency).max(ROUND_MIN)
    }

    /// Whether the base is too unreliable to set the allowed latency alone. The work of aborted calls
    /// outlasts a drain and inflates the base, so each queue would justify a longer one. Groups are
    /// exempt, because one cannot drain the queue of the others.
    fn is_bound_to_lowest_latency(&self) -> bool {
        self.has_conflicts && !self.is_shared()
    }

    /// The upper limit of the allowed latency, whatever base was measured.
    fn allowed_max(&self) -> Duration {
        if !self.is_bound_to_lowest_latency() {
            return self.latency_max();
        }
        // A lost packet at most doubles the latency.
        self.latency_max().min(self.disk_latency().max(2 * self.reachable_latency.get()))
    }

    /// The latency that the disk may cause without any queue.
    fn disk_latency(&self) -> Duration {
        // Shorter syncs may be the effect of the load.
        if self.sync_time < ROUND_MIN {
            return Duration::ZERO;
        }
        (SYNCS_PER_CALL_MAX * self.sync_time).min(self.usable_timeout())
    }

    /// The latency beyond which some calls are probably late.
    fn usable_timeout(&self) -> Duration {
        self.timeout * 3 / 4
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

impl Drop for Window {
    fn drop(&mut self) {
        if !self.is_empty() {
            self.busy_windows.0.fetch_sub(1, Relaxed);
        }
    }
}
