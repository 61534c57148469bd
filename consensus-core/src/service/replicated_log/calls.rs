//! Pending client calls, which wait for a log index, for their command to be applied, or for a read
//! index.

use super::{Answer, Call, CallId, LogService, Outbox, Refusal, apply::EntryOutcome, envelope};
use crate::{
    Epoch, Index, Protocol, StateMachine, Token,
    contract::{
        leadership::Leadership,
        replicated_log::{Reason, Request},
    },
    log::Commands,
};
use alloc::{format, string::String, vec::Vec};

/// The maximum number of bytes to reserve for commands that have not arrived yet.
const RESERVED_BYTES_MAX: usize = 1 << 20;

/// A proposal with a known index, waiting to be applied.
#[derive(Debug)]
pub(super) struct AppendedProposal {
    first_index: Index,
    epoch: Epoch,
    calls: Vec<CallId>,
}

impl<S: StateMachine + 'static> LogService<S> {
    /// Proposes the call's command. Adds it to the previous proposal if that is still the last
    /// request in the outbox, so that a batch of calls needs one proposal. Reads that arrive
    /// together share one round in the same way.
    pub(super) fn propose<P: Protocol<Request = Request>>(
        &mut self,
        call: &Call,
        out: &mut Outbox<P>,
    ) {
        let write_command = |out: &mut Vec<u8>| {
            envelope::write(call.client, call.sequence, &call.body, out);
        };
        let command_bytes_max = envelope::HEADER_BYTES_MAX + call.body.len();
        if let Some(Request::Propose { token: Some(token), commands }) = out.requests.last_mut()
            && commands.payload_bytes() + command_bytes_max <= Commands::BYTES_MAX / 64
            && let Some(calls) = self.pending_proposals.get_mut(token)
        {
            commands.push_with(write_command);
            calls.push(call.id);
            self.last_proposal_size = (commands.count(), commands.payload_bytes());
            return;
        }
        let token = self.new_token();
        // Reserve as much as the previous proposal used, to avoid repeated copying as a large
        // buffer grows.
        let (previous_command_count, previous_bytes) = self.last_proposal_size;
        let mut commands =
            Commands::with_room(previous_bytes.min(RESERVED_BYTES_MAX).max(command_bytes_max));
        commands.push_with(write_command);
        self.last_proposal_size = (1, commands.payload_bytes());
        let mut calls = Vec::with_capacity(previous_command_count);
        calls.push(call.id);
        self.pending_proposals.insert(token, calls);
        out.requests.push(Request::Propose { token: Some(token), commands });
    }

    pub(super) fn read<P: Protocol<Request = Request>>(&mut self, call: Call, out: &mut Outbox<P>) {
        if let Some(Request::Read { token }) = out.requests.last()
            && let Some(calls) = self.unconfirmed_reads.get_mut(token)
        {
            calls.push((call.id, call.body));
            return;
        }
        let token = self.new_token();
        self.unconfirmed_reads.insert(token, alloc::vec![(call.id, call.body)]);
        out.requests.push(Request::Read { token });
    }

    /// Responds to the call whose command was appended at `index`. If the command was appended in a
    /// different epoch than the committed entry, it has been replaced and was definitely not
    /// applied.
    #[inline]
    pub(super) fn respond_to_entry<P: Protocol>(
        &mut self,
        index: Index,
        epoch: Epoch,
        outcome: EntryOutcome,
        out: &mut Outbox<P>,
    ) {
        while let Some(oldest_proposal) = self.appended_proposals.front()
            && oldest_proposal.first_index.0 + (oldest_proposal.calls.len() as u64) <= index.0
        {
            self.appended_proposals.pop_front();
        }
        let Some(oldest_proposal) = self.appended_proposals.front() else {
            return;
        };
        if oldest_proposal.first_index > index {
            return;
        }
        // This node has proposed the entry since it started, so its state cannot have had it before.
        if oldest_proposal.epoch == epoch && index <= self.applied_index_at_start {
            return self.fail_state_ahead_of_log(index);
        }
        let id = oldest_proposal.calls[(index.0 - oldest_proposal.first_index.0) as usize];
        let response = match outcome {
            _ if oldest_proposal.epoch != epoch => Answer::Refused(Refusal::NotLeader(self.leader)),
            EntryOutcome::Done => Answer::Done(self.result_buffer.copy(&self.last_result)),
            EntryOutcome::Rejected(refusal) => Answer::Refused(refusal),
            EntryOutcome::Unknown => Answer::Unknown,
        };
        let retried_calls = self.in_flight_calls.remove(id);
        self.respond_to_all(retried_calls, &response, out);
        self.respond(id, response, out);
    }

    /// Responds to the calls of the newest proposal, which has no result, and to their retries.
    fn fail_proposal<P: Protocol>(
        &mut self,
        calls: Vec<CallId>,
        response: &Answer,
        out: &mut Outbox<P>,
    ) {
        for id in calls.iter().rev() {
            let retried_calls = self.in_flight_calls.remove(*id);
            self.respond_to_all(retried_calls, response, out);
        }
        self.respond_to_all(calls, response, out);
    }

    /// The group's log ends at `last_index`, before the state does. The node would acknowledge the
    /// commands in between without applying them.
    #[cold]
    pub(super) fn fail_state_ahead_of_log(&mut self, last_index: Index) {
        let location = self.state_location();
        self.failure.get_or_insert(format!(
            "{location} has applied entries up to {}, but the cluster's log ends at {last_index}, so the \
             state belongs to another log; move the state away, and the node rebuilds it",
            self.applied_index_at_start
        ));
    }

    /// Names the state on disk in an error message.
    pub(super) fn state_location(&self) -> String {
        let location = self.machine.on_disk().map(|on_disk| on_disk.location);
        location.unwrap_or_else(|| "the application's state on disk".into())
    }

    pub(super) fn serve_ready_reads<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        // A state machine on disk may be ahead of the entries replayed since the restart.
        let applied_index = self.applied_index.max(self.stored_state.applied_index());
        while let Some(entry) = self.confirmed_reads.first_entry()
            && *entry.key() <= self.applied_index
        {
            for (id, query) in entry.remove() {
                let result = self.query_machine(|machine| machine.read(applied_index, &query));
                let response = result.map_or(Answer::Refused(Refusal::Malformed), Answer::Done);
                self.respond(id, response, out);
            }
        }
    }

    pub(super) fn reject<P: Protocol>(
        &mut self,
        token: Token,
        reason: &Reason,
        out: &mut Outbox<P>,
    ) {
        let refusal = match reason {
            Reason::NotLeader { hint } => Refusal::NotLeader(*hint),
            _ => Refusal::Busy,
        };
        if let Some(calls) = self.pending_proposals.remove(&token) {
            self.fail_proposal(calls, &Answer::Refused(refusal), out);
        }
        if let Some(reads) = self.unconfirmed_reads.remove(&token) {
            self.respond_to_all(
                reads.into_iter().map(|(id, _)| id),
                &Answer::Refused(refusal),
                out,
            );
        }
    }

    /// Records the index of a proposal.
    pub(super) fn on_appended<P: Protocol>(
        &mut self,
        token: Token,
        first_index: Index,
        epoch: Epoch,
        out: &mut Outbox<P>,
    ) {
        let Some(calls) = self.pending_proposals.remove(&token) else {
            return;
        };
        if epoch < self.newest_epoch {
            return self.fail_proposal(calls, &Answer::Unknown, out);
        }
        self.fail_oldest_proposals(|proposal| proposal.epoch < epoch, out);
        self.appended_proposals.push_back(AppendedProposal { first_index, epoch, calls });
    }

    /// Applies the [rule for open requests](crate::contract::leadership) after a change of leader.
    #[cold]
    pub(super) fn end_calls_of_former_leader<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        let leadership = Leadership { epoch: self.newest_epoch, leader: self.leader };
        self.fail_oldest_proposals(|proposal| leadership.ends(proposal.epoch), out);
        let reads = core::mem::take(&mut self.confirmed_reads).into_values().flatten();
        let rejection = Answer::Refused(Refusal::NotLeader(self.leader));
        self.respond_to_all(reads.map(|(id, _)| id), &rejection, out);
    }

    /// Responds to the calls whose index a restored snapshot covers. Their outcome is unknown: the
    /// sessions may hold the results, but this node no longer knows which command belongs to which
    /// call. Must run before `applied_index` advances to the snapshot's index.
    pub(super) fn fail_proposals_through<P: Protocol>(
        &mut self,
        snapshot_index: Index,
        out: &mut Outbox<P>,
    ) {
        self.fail_oldest_proposals(|proposal| proposal.first_index <= snapshot_index, out);
    }

    /// Ends the waiting calls of the oldest proposals as unknown, as long as `should_fail` holds.
    fn fail_oldest_proposals<P: Protocol>(
        &mut self,
        should_fail: impl Fn(&AppendedProposal) -> bool,
        out: &mut Outbox<P>,
    ) {
        while let Some(oldest_proposal) =
            self.appended_proposals.pop_front_if(|proposal| should_fail(proposal))
        {
            // A proposal keeps the calls whose entries are applied, which already have a response.
            let applied_count =
                self.applied_index.next().0.saturating_sub(oldest_proposal.first_index.0) as usize;
            for id in oldest_proposal.calls.into_iter().skip(applied_count) {
                let retried_calls = self.in_flight_calls.remove(id);
                self.respond_to_all(retried_calls.into_iter().chain([id]), &Answer::Unknown, out);
            }
        }
    }
}
