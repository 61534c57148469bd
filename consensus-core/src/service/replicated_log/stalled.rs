//! Ends the calls that a deposed leader would hold forever.
//!
//! A call gets its response when the log reaches the call's index. The new leader's log may be
//! shorter than the deposed leader's, and in an idle group it never grows that far.

use super::{Answer, LogService, Outbox, Refusal};
use crate::{Index, Protocol, StateMachine, Time};
use core::{mem, time::Duration};

/// How long the log must stand still under the new leader. That leader usually commits the entries
/// of its predecessor, and a result is worth more to a client than an early `Unknown`.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A pending check of whether the log still advances.
#[derive(Clone, Copy, Debug)]
pub(super) struct StallCheck {
    pub(super) due_at: Time,
    /// The applied index when the check was scheduled.
    applied_index: Index,
}

impl<S: StateMachine + 'static> LogService<S> {
    /// Schedules a check if a leader is known and calls depend on an earlier one. Without a leader
    /// the calls keep waiting, because this node may be elected again and commit them.
    #[cold]
    pub(super) fn schedule_stall_check(&mut self, now: Time) {
        let has_old_proposal = self.appended_proposals.iter().any(|proposal| {
            proposal.epoch < self.newest_epoch && proposal.is_waiting(self.applied_index)
        });
        let has_old_calls = has_old_proposal || !self.confirmed_reads.is_empty();
        self.stall_check = (self.leader.is_some() && has_old_calls).then_some(StallCheck {
            due_at: now + STALL_TIMEOUT,
            applied_index: self.applied_index,
        });
    }

    /// Ends the calls of earlier epochs if a check is due and the log has not advanced.
    pub(super) fn end_stalled_calls<P: Protocol>(&mut self, now: Time, out: &mut Outbox<P>) {
        let Some(stall_check) = self.stall_check.take_if(|stall_check| stall_check.due_at <= now)
        else {
            return;
        };
        if self.applied_index > stall_check.applied_index {
            return self.schedule_stall_check(now);
        }
        // Not a rejection: a later leader may still find these entries on another node.
        let newest_epoch = self.newest_epoch;
        self.fail_oldest_proposals(|proposal| proposal.epoch < newest_epoch, out);
        // A read index may also lie among the discarded entries. A read is safe to repeat.
        let reads = mem::take(&mut self.confirmed_reads).into_values().flatten();
        let rejection = Answer::Refused(Refusal::NotLeader(self.leader));
        self.respond_to_all(reads.map(|(id, _)| id), &rejection, out);
    }
}
