//! Applies the [admission of calls](crate::runtime::call_admission) to a service.

use super::ServiceRunner;
use crate::{
    Algorithm, Time,
    runtime::{call_admission::Verdict, handle::QueuedCall},
    service::{Answer, CallId, Refusal},
};
use alloc::vec::Vec;

impl<A: Algorithm> ServiceRunner<A> {
    #[inline]
    pub(super) fn handle_new_call(&mut self, now: Time, queued_call: QueuedCall) {
        if let Some(deadline) = queued_call.options.deadline {
            let deadline = self.clock.time_of(deadline);
            let verdict = self.admission.judge(now, queued_call.options.source, deadline);
            // A repair may be what the open calls wait for, and a full disk has its own rejection.
            if verdict != Verdict::Admit
                && !self.calls.reports().is_full()
                && !self.service.is_repair(&queued_call.call)
            {
                return self.hold_or_reject(now, queued_call, deadline, verdict);
            }
        }
        self.handle_call(now, queued_call);
    }

    fn hold_or_reject(
        &mut self,
        now: Time,
        queued_call: QueuedCall,
        deadline: Time,
        verdict: Verdict,
    ) {
        let admission = &self.admission;
        let is_full = self.open_call_count + admission.held_count() >= self.calls.open_limit()
            || admission.held_bytes() >= self.calls.queued_bytes_max();
        if verdict == Verdict::Reject {
            self.counters.refused_late.add(1);
        } else if !is_full || !admission.holds_calls_of(queued_call.options.source) {
            // Each source keeps one place, so that the others cannot lock it out.
            return self.admission.hold(now, queued_call, deadline);
        }
        self.counters.refused_busy.add_shared(1);
        self.reject(queued_call.call.id, Refusal::Busy);
    }

    /// Rejects the held calls that are too late, and passes on those for which there is room.
    pub(super) fn handle_held_calls(&mut self, now: Time) {
        if self.calls.is_stopped() {
            return self.reject_all_held(Refusal::ShuttingDown);
        }
        let late_ids = self.admission.expire(now);
        if !late_ids.is_empty() {
            self.counters.refused_late.add(late_ids.len() as u64);
            self.counters.refused_busy.add_shared(late_ids.len() as u64);
            self.reject_each(late_ids, Refusal::Busy);
        }
        for _ in 0..self.batch_calls_max {
            let Some(queued_call) = self.admission.next_call(now) else {
                break;
            };
            self.handle_call(now, queued_call);
        }
    }

    pub(super) fn reject_all_held(&mut self, refusal: Refusal) {
        let ids = self.admission.remove_held(|_, _| true);
        self.reject_each(ids, refusal);
    }

    fn reject_each(&mut self, ids: Vec<CallId>, refusal: Refusal) {
        let mut responses = ids.into_iter().map(|id| (id, Answer::Refused(refusal))).collect();
        self.calls.deliver_responses(&mut responses, &mut self.wakers, drop);
    }
}
