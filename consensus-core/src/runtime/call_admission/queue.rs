//! The calls that wait for room in one window, and the order in which they get it.

use super::{
    Verdict,
    host::HostShare,
    window::{Charge, Window},
    work::Work,
};
use crate::{
    Time,
    runtime::{applier::pending_calls::slot_index, handle::QueuedCall},
    service::CallId,
};
use alloc::{
    collections::{BTreeMap, VecDeque},
    vec::Vec,
};
use core::{mem, time::Duration};

/// The waiting calls are searched for late ones at most this often.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(10);
/// The number of open calls divided by this limits the calls of one turn. Each turn admits one or more.
const TURNS_PER_WINDOW_MIN: usize = 32;

/// A size class, which spans a factor of eight, and a source. So a client's small calls do not queue
/// behind its own large ones. The class comes first, so that the first key of a map has the smallest calls.
type Flow = (u32, u64);

fn flow_of(call: &QueuedCall) -> Flow {
    ((Work::of_call(call.call.body.len()).cost() as u64).ilog(8), call.options.source)
}

#[derive(Debug)]
struct HeldCall {
    call: QueuedCall,
    arrived_at: Time,
    /// When half of the timeout has passed.
    halftime: Time,
    deadline: Time,
}

#[derive(Debug, Default)]
pub(in crate::runtime) struct CallQueue {
    pub(in crate::runtime) window: Window,
    /// The shares of the open calls, by the slot of their ID.
    charges: Vec<Option<Charge>>,
    /// The waiting calls of each flow, oldest first. No queue is empty.
    queues: BTreeMap<Flow, VecDeque<HeldCall>>,
    /// The keys of `queues`, in the order of their turns.
    turns: VecDeque<Flow>,
    /// The work admitted in the current turn, and in the one before.
    turn: Work,
    previous_turn: Work,
    /// The waiting calls.
    pub(in crate::runtime) held: Work,
    /// No waiting call has an earlier [halftime](HeldCall::halftime).
    earliest_halftime: Time,
    last_expiry_at: Time,
    /// The one open call that was admitted without room, ahead of the waiting calls.
    overtaking_call: Option<CallId>,
    /// When waiting calls were last admitted, and how much of the window was open before.
    burst: (Time, Work),
    /// The end of the gap after a burst.
    paused_until: Option<Time>,
}

impl CallQueue {
    pub(super) fn new(host: HostShare) -> Self {
        Self { window: Window::new(host), ..Self::default() }
    }

    pub(in crate::runtime) fn holds_calls_like(&self, call: &QueuedCall) -> bool {
        self.queues.contains_key(&flow_of(call))
    }

    /// The place in `turns` of the flow that is served next. While large calls wait for bytes, the smallest go ahead.
    pub(in crate::runtime) fn next_turn(&self) -> Option<usize> {
        let oldest_call = |index| self.queues.get(self.turns.get(index)?)?.front();
        let first = oldest_call(0).filter(|_| self.paused_until.is_none())?;
        if self.window.has_room(first.call.call.body.len(), first.deadline) {
            return Some(0);
        }
        let (smallest_class, _) = self.queues.keys().next()?;
        let index = self.turns.iter().position(|(class, _)| class == smallest_class)?;
        let body_bytes = oldest_call(index)?.call.call.body.len();
        self.window.has_room_beside_larger_calls(body_bytes).then_some(index)
    }

    /// Judges a new call. Without overload, one that finds room is admitted however late it is,
    /// so a wrong estimate does not reject it.
    #[inline]
    pub(in crate::runtime) fn judge(
        &mut self,
        now: Time,
        call: &QueuedCall,
        deadline: Time,
    ) -> Verdict {
        let (body_bytes, timeout) = (call.call.body.len(), deadline.since(now));
        let has_room = self.queues.is_empty() && self.window.has_room(body_bytes, deadline)
            || self.window.has_room_beside_larger_calls(body_bytes);
        if !has_room || self.window.would_be_wasted(timeout) {
            self.window.round.was_full = true;
            if timeout < self.window.time_needed() {
                self.window.round.rejected_count += 1;
                return Verdict::Reject;
            }
            // As in FQ-CoDel, a flow without a queue goes first. It does not wait for a drain either.
            let may_overtake = self.held.calls > 0.0 && self.overtaking_call.is_none();
            if !may_overtake || self.holds_calls_like(call) {
                return Verdict::Hold;
            }
        }
        self.window.note_timeout(timeout);
        Verdict::Admit
    }

    pub(in crate::runtime) fn hold(&mut self, now: Time, call: QueuedCall, deadline: Time) {
        let (flow, halftime) = (flow_of(&call), now + deadline.since(now) / 2);
        if self.queues.is_empty() || halftime < self.earliest_halftime {
            self.earliest_halftime = halftime;
        }
        self.held = self.held + Work::of_call(call.call.body.len());
        let queue = self.queues.entry(flow).or_default();
        if queue.is_empty() {
            self.turns.push_back(flow);
        }
        queue.push_back(HeldCall { call, arrived_at: now, halftime, deadline });
    }

    /// Takes the waiting call whose turn it is, if the window has room.
    pub(in crate::runtime) fn next_call(&mut self, now: Time) -> Option<QueuedCall> {
        let index = self.next_turn()?;
        if self.burst.0 != now {
            self.burst = (now, self.window.open);
        } else if let Some(gap) = self.window.gap_after_burst(self.burst.1) {
            self.paused_until = Some(now + gap);
            return None;
        }
        self.window.round.was_full = true;
        let flow = self.turns.remove(index)?;
        let queue = self.queues.get_mut(&flow)?;
        // In a queue that is far too long, the oldest call is always about to expire, and any delay would
        // waste it. The newest has time to spare.
        let wait_max = queue.back()?.deadline.since(now + self.window.time_needed());
        // The flows take turns, so a short queue is served soon however long the others are.
        let calls_ahead = self.held.calls.min((queue.len() * (self.turns.len() + 1)) as f64);
        let work_ahead = Work::of_call((self.held.bytes / self.held.calls) as usize) * calls_ahead;
        let work_max = self.window.path.work_for(wait_max * 3 / 2);
        let is_too_long = self.window.path.rate.calls > 0.0 && work_ahead.cost() > work_max.cost();
        let HeldCall { call, arrived_at, deadline, .. } =
            if is_too_long { queue.pop_back()? } else { queue.pop_front()? };
        self.window.note_timeout(deadline.since(arrived_at));
        let work = Work::of_call(call.call.body.len());
        (self.turn, self.held) = (self.turn + work, self.held - work);
        if queue.is_empty() {
            self.queues.remove(&flow);
        } else if self.is_turn_over() {
            self.turns.push_back(flow);
        } else {
            self.turns.push_front(flow);
            return Some(call);
        }
        self.previous_turn = mem::take(&mut self.turn);
        Some(call)
    }

    /// The responses of a turn share a packet. With turns of one call, many connections would cost a
    /// packet for nearly every call. A few connections fill their packets anyway.
    ///
    /// After a large call, a turn has room for many small ones, as in deficit round robin.
    fn is_turn_over(&self) -> bool {
        let calls_min =
            (self.window.open.calls as usize / TURNS_PER_WINDOW_MIN).min(self.queues.len() / 2);
        self.turn.calls as usize >= calls_min && 2.0 * self.turn.cost() > self.previous_turn.cost()
    }

    /// When [`expire`](Self::expire) next has something to do.
    pub(in crate::runtime) fn next_wake(&self) -> Option<Time> {
        let wake = (self.held.calls > 0.0).then(|| self.next_expiry().min(self.window.stalls_at()));
        wake.map(|at| self.paused_until.map_or(at, |until| until.min(at)))
    }

    fn next_expiry(&self) -> Time {
        let latency = self.window.latency_without_limit(self.held).unwrap_or_default();
        let lead = self.window.time_needed().max(latency / 2);
        let expires_in = self.earliest_halftime.since(Time::ZERO + lead);
        (Time::ZERO + expires_in).max(self.last_expiry_at + EXPIRY_INTERVAL)
    }

    /// Removes the calls that can wait no longer. Returns those to admit without room, and those to reject.
    ///
    /// Drains and turns make some calls wait longer than one queue of all calls would. If such a queue
    /// would serve a call in time, the limit must not make it fail.
    pub(in crate::runtime) fn expire(&mut self, now: Time) -> (Vec<QueuedCall>, Vec<CallId>) {
        self.paused_until.take_if(|until| *until <= now);
        self.window.check_for_stall(now);
        if now < self.next_expiry() {
            return Default::default();
        }
        self.last_expiry_at = now;
        let finishes_at = now + self.window.time_needed();
        let mut due_calls = Vec::new();
        if let Some(latency) = self.window.latency_without_limit(self.held) {
            // A lenient window has a long queue of its own, so a call may use only half of its spare time here.
            let is_lenient = self.window.is_lenient();
            let lead = if is_lenient { latency / 2 } else { Duration::ZERO };
            // However long a call has waited, it is served after the open ones.
            let open_time = self.window.latency_without_limit(Work::default()).unwrap_or(latency);
            due_calls = self.remove_calls(|held| {
                let served_at = held.arrived_at + latency;
                let is_overtaken = held.halftime <= now + lead && (is_lenient || served_at <= now);
                (is_overtaken || held.deadline <= finishes_at)
                    && served_at.max(now + open_time) < held.deadline
            });
        }
        let late_calls = self.remove_calls(|held| held.deadline <= finishes_at);
        self.window.round.rejected_count += late_calls.len();
        (due_calls, late_calls.iter().map(|late| late.call.id).collect())
    }

    /// Removes and returns the waiting calls that `pick` selects.
    pub(in crate::runtime) fn remove_held(&mut self, pick: impl Fn(CallId) -> bool) -> Vec<CallId> {
        let calls = self.remove_calls(|held| pick(held.call.call.id));
        calls.iter().map(|removed| removed.call.id).collect()
    }

    fn remove_calls(&mut self, should_remove: impl Fn(&HeldCall) -> bool) -> Vec<QueuedCall> {
        let mut removed_calls = Vec::new();
        // In the order of the turns: the values of the sources differ between replays of a seed.
        for flow in &self.turns {
            let queue = self.queues.entry(*flow).or_default();
            let removed: VecDeque<_>;
            (removed, *queue) = mem::take(queue).into_iter().partition(&should_remove);
            removed_calls.extend(removed.into_iter().map(|held| held.call));
        }
        self.queues.retain(|_, queue| !queue.is_empty());
        self.turns.retain(|flow| self.queues.contains_key(flow));
        let halftimes = self.queues.values().flatten().map(|held| held.halftime);
        self.earliest_halftime = halftimes.min().unwrap_or(Time::from_nanos(u64::MAX));
        let removed_work = removed_calls.iter().map(|held| Work::of_call(held.call.body.len()));
        self.held = removed_work.fold(self.held, |held, work| held - work);
        removed_calls
    }

    /// Counts a call that is passed to the service.
    #[inline]
    pub(in crate::runtime) fn on_admitted(
        &mut self,
        now: Time,
        id: CallId,
        body_bytes: usize,
        deadline: Time,
    ) {
        let index = slot_index(id) as usize;
        self.charges.resize(self.charges.len().max(index + 1), None);
        if self.held.calls > 0.0 && !self.window.has_room(body_bytes, deadline) {
            self.overtaking_call.get_or_insert(id);
        }
        self.charges[index] = Some(self.window.admit(now, Work::of_call(body_bytes), deadline));
    }

    /// Notes the end of a call, unless it is not open here. Must be called before its slot is used again.
    /// Returns its deadline.
    #[inline]
    pub(in crate::runtime) fn on_ended(
        &mut self,
        now: Time,
        id: CallId,
        has_result: bool,
    ) -> Option<Time> {
        let is_extra = self.overtaking_call.take_if(|call| *call == id).is_some();
        let charge = self.charges.get_mut(slot_index(id) as usize)?.take()?;
        self.window.release(now, charge, has_result, is_extra);
        Some(charge.deadline)
    }

    /// Ends a batch of calls to [`on_ended`](Self::on_ended). `conflict_count` is the service's
    /// [total](crate::service::Service::conflict_count).
    pub(in crate::runtime) fn on_batch_ended(&mut self, now: Time, conflict_count: u64) {
        self.window.adjust(now, self.held.calls, conflict_count);
    }
}
