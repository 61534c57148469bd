//! Applies the [admission of calls](crate::runtime::call_admission) to a service.

use super::{ServiceRunner, pending_calls::slot_index};
use crate::{
    Algorithm, Sequence, Time,
    runtime::{call_admission::Verdict, handle::QueuedCall},
    service::{Answer, CallId, Refusal},
};
use alloc::vec::Vec;
use core::{num::NonZeroU64, time::Duration};

impl<A: Algorithm> ServiceRunner<A> {
    pub(super) fn held_count(&self) -> usize {
        self.admission.iter().map(|queue| queue.held.calls as usize).sum()
    }

    /// Passes the latest measurements of the links and the disk to the windows.
    pub(super) fn fit_admission(&mut self) {
        let round_trip = Duration::from_nanos(self.counters.round_trip_ns.get());
        let write_time = Duration::from_nanos(self.counters.write_time_ns.get());
        let steady_state_rate = NonZeroU64::new(self.counters.steady_state_rate.get());
        for queue in &mut self.admission {
            queue.window.fit_path(round_trip, write_time);
            queue.window.path.steady_state_rate = steady_state_rate;
        }
    }

    #[inline]
    pub(super) fn handle_new_call(&mut self, now: Time, queued_call: QueuedCall) {
        let Some(deadline) = queued_call.options.deadline.filter(|_| self.calls.has_admission())
        else {
            return self.handle_call(now, queued_call, None);
        };
        let deadline = self.clock.time_of(deadline);
        // In the order of `BusyWindows::new_queues`: writes, reads, openings of sessions.
        let queue_index = match &queued_call.call {
            call if call.sequence == Sequence(0) && call.body.is_empty() => 2,
            call => usize::from(self.service.is_query(call)),
        };
        let verdict = self.admission[queue_index].judge(now, &queued_call, deadline);
        // A repair may be what the open calls wait for, and a full disk has its own rejection.
        if verdict == Verdict::Admit
            || self.calls.reports().is_full()
            || self.service.is_repair(&queued_call.call)
        {
            return self.handle_call(now, queued_call, Some((queue_index, deadline)));
        }
        let held_bytes: usize = self.admission.iter().map(|queue| queue.held.bytes as usize).sum();
        let is_full = self.open_call_count + self.held_count() >= self.calls.open_limit()
            || held_bytes >= self.calls.queued_bytes_max();
        let queue = &mut self.admission[queue_index];
        if verdict == Verdict::Reject {
            self.counters.refused_late.add(1);
        } else if !is_full || !queue.holds_calls_like(&queued_call) {
            // Each flow keeps one place, so that the others cannot lock it out.
            self.may_hold_calls = true;
            return queue.hold(now, queued_call, deadline);
        }
        self.counters.refused_busy.add_shared(1);
        self.reject(queued_call.call.id, Refusal::Busy);
    }

    /// Rejects the held calls that are too late, and passes on those for which there is room.
    pub(super) fn handle_held_calls(&mut self, now: Time) {
        if self.calls.is_stopped() {
            return self.reject_all_held(Refusal::ShuttingDown);
        }
        for queue_index in 0..self.admission.len() {
            if self.admission[queue_index].held.calls == 0.0 {
                continue;
            }
            let (due_calls, late_ids) = self.admission[queue_index].expire(now);
            for queued_call in due_calls {
                self.admit_held(now, queue_index, queued_call);
            }
            if !late_ids.is_empty() {
                self.counters.refused_late.add(late_ids.len() as u64);
                self.counters.refused_busy.add_shared(late_ids.len() as u64);
                self.reject_each(late_ids, Refusal::Busy);
            }
            for _ in 0..self.batch_calls_max {
                let Some(queued_call) = self.admission[queue_index].next_call(now) else {
                    break;
                };
                self.admit_held(now, queue_index, queued_call);
            }
        }
    }

    fn admit_held(&mut self, now: Time, queue_index: usize, queued_call: QueuedCall) {
        let deadline = queued_call.options.deadline.map(|at| self.clock.time_of(at));
        self.handle_call(now, queued_call, Some(queue_index).zip(deadline));
    }

    /// Frees the room of a call that waits for a key. Nothing limits its retries from then on, so they
    /// end when its caller has left.
    pub(super) fn handle_blocked_call(&mut self, id: CallId) {
        let now = self.clock.now();
        let slot = slot_index(id);
        let deadline = self.admission.iter_mut().find_map(|queue| queue.on_ended(now, id, false));
        self.blocked_deadlines.extend(deadline.map(|deadline| (slot, (id, deadline))));
        let is_late = |&(call, deadline): &(CallId, Time)| call == id && deadline < now;
        if self.blocked_deadlines.get(&slot).is_some_and(is_late) {
            self.service.abandon(now, id, &mut self.outbox);
            self.outbox.answers.push((id, Answer::Unknown));
        }
    }

    pub(super) fn reject_all_held(&mut self, refusal: Refusal) {
        let ids = self.admission.iter_mut().flat_map(|queue| queue.remove_held(|_| true));
        let ids = ids.collect();
        self.reject_each(ids, refusal);
    }

    fn reject_each(&mut self, ids: Vec<CallId>, refusal: Refusal) {
        let mut responses = ids.into_iter().map(|id| (id, Answer::Refused(refusal))).collect();
        self.calls.deliver_responses(&mut responses, &mut self.wakers, drop);
    }
}
