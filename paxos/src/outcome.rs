//! How a proposal ends (chosen, superseded, undecided or cancelled), or retries after losing a
//! ballot.

use crate::{
    GiveUp, Message, Paxos, Timer,
    node::PendingOperation,
    proposer::{OWN_BALLOT_AUTHORITY, Phase, Proposal},
    slots::SlotId,
};
use alloc::boxed::Box;
use bytes::Bytes;
use consensus_core::{
    Ballot, Early, Effects, NodeId, Tally, Token,
    contract::register::{Event, Instance, Reason, Version},
};

impl Paxos {
    /// Handles a rejection from an acceptor that has promised a higher ballot. [`GiveUp`]
    /// determines whether the current ballot is abandoned. The next ballot must exceed `promised_ballot`
    /// to succeed.
    pub(crate) fn on_reject(
        &mut self,
        from: NodeId,
        slot: SlotId,
        version: Version,
        ballot: Ballot,
        promised_ballot: Ballot,
        effects: &mut Effects<Self>,
    ) {
        let quorums = self.config.quorums();
        let give_up = self.config.options().give_up;
        let Some(proposal) = self.slots[slot].current_proposal(version, ballot) else {
            return; // The rejection is for an older ballot.
        };
        proposal.highest_seen_ballot = proposal.highest_seen_ballot.max(promised_ballot);
        proposal.rejected_by.add(quorums.members(), from);
        let quorum_size = match proposal.phase {
            Phase::Preparing { .. } => quorums.phase1_size(),
            Phase::Accepting { .. } => quorums.phase2_size(),
            Phase::Waiting => return,
        };
        let non_rejecting_count = quorums.members().count() - proposal.rejected_by.count();
        if give_up == GiveUp::FirstReject || non_rejecting_count < quorum_size {
            self.abandon_ballot(slot, effects);
        }
    }

    /// Abandons the current ballot and schedules the next one according to the backoff policy.
    fn abandon_ballot(&mut self, slot: SlotId, effects: &mut Effects<Self>) {
        let Some(proposal) = self.slots.proposal_mut(slot) else {
            return;
        };
        self.counters.preempted += 1;
        proposal.phase = Phase::Waiting;
        proposal.preemption_count = proposal.preemption_count.saturating_add(1);
        if self.is_out_of_attempts(slot) {
            self.give_up_proposal(slot, effects);
            return;
        }
        if let Some(proposal) = self.slots.proposal(slot) {
            effects.cancel_timer(Timer::Resend(proposal.number));
            effects.set_timer(Timer::Retry(proposal.number), self.retry_delay(proposal));
        }
    }

    fn is_out_of_attempts(&self, slot: SlotId) -> bool {
        self.slots.proposal(slot).is_some_and(|proposal| {
            let quorums = self.config.quorums();
            let quorum_size = match proposal.phase {
                Phase::Preparing { .. } | Phase::Waiting => quorums.phase1_size(),
                Phase::Accepting { .. } => quorums.phase2_size(),
            };
            self.should_give_up(proposal.attempt_count, quorum_size, proposal.responders())
        })
    }

    /// Starts the next ballot once the backoff has elapsed.
    pub(crate) fn on_retry(&mut self, proposal_number: u64, effects: &mut Effects<Self>) {
        let Some(&slot) = self.proposal_slots.get(&proposal_number) else {
            return;
        };
        if self.slots.proposal(slot).is_some_and(|proposal| proposal.phase == Phase::Waiting) {
            self.start_phase1(slot, effects);
        }
    }

    /// Handles overdue responses by probing the peers that have not responded. If
    /// any acceptor has rejected the ballot, abandons it instead, because the remaining acceptors
    /// may be down.
    pub(crate) fn on_resend(&mut self, proposal_number: u64, effects: &mut Effects<Self>) {
        let Some(&slot) = self.proposal_slots.get(&proposal_number) else {
            return;
        };
        if self.is_out_of_attempts(slot) {
            self.give_up_proposal(slot, effects);
            return;
        }
        let all_are_sticky = self.all_members_are_sticky();
        let Some(proposal) = self.slots.proposal_mut(slot) else {
            return;
        };
        if proposal.phase == Phase::Waiting {
            return; // The timer fired while it was being cancelled.
        }
        if proposal.rejected_by != Tally::EMPTY {
            self.abandon_ballot(slot, effects);
            return;
        }
        if proposal.ballot.round == 0 && !all_are_sticky {
            // A peer has withdrawn its consent, and may be dropping the request.
            return self.start_phase1(slot, effects);
        }
        proposal.attempt_count = proposal.attempt_count.saturating_add(1);
        let position = proposal.request_position;
        let contacted_peers = proposal.contacted_peers;
        let responders = proposal.responders();
        self.on_request_overdue(proposal_number, position, contacted_peers, responders, effects);
        self.set_resend_timer(Timer::Resend(proposal_number), effects);
    }

    /// Handles a peer that may be down. A thrifty proposer that has sent it a request immediately
    /// contacts the remaining peers.
    pub(crate) fn on_unreachable(&mut self, node: NodeId, effects: &mut Effects<Self>) {
        self.silent_peers.insert(node);
        self.lost_peers.insert(node);
        self.sticky_negotiation.on_unreachable(node);
        self.skip_turns_of(node, effects);
        if !self.config.options().thrifty {
            return;
        }
        let members = self.config.quorums().members().clone();
        for slot in self.proposals_where(|proposal| proposal.contacted_peers.has(&members, node)) {
            let contacted_peers =
                self.slots.proposal(slot).map_or(Tally::EMPTY, |proposal| proposal.contacted_peers);
            self.resend_to(slot, |other| !contacted_peers.has(&members, other), effects);
        }
    }

    /// Sends this phase's request to the peers that have not granted it and that satisfy
    /// `is_recipient`.
    pub(crate) fn resend_to(
        &mut self,
        slot: SlotId,
        is_recipient: impl Fn(NodeId) -> bool,
        effects: &mut Effects<Self>,
    ) {
        let members = self.config.quorums().members();
        let slot_state = &mut self.slots[slot];
        let Some(proposal) = &mut slot_state.proposal else {
            return;
        };
        let instance = Instance { key: slot_state.key.clone(), version: proposal.version };
        let ballot = proposal.ballot;
        let (responders, message) = match &proposal.phase {
            Phase::Preparing { promised, .. } => (*promised, Message::Prepare { instance, ballot }),
            Phase::Accepting { value, .. } => {
                let value = value.clone();
                let message = Message::Accept { instance, ballot, value };
                (proposal.accepted_by, message)
            }
            Phase::Waiting => return,
        };
        for node in members.others(self.config.node()) {
            let has_responded =
                responders.has(members, node) || proposal.rejected_by.has(members, node);
            if !has_responded && is_recipient(node) {
                proposal.contacted_peers.add(members, node);
                effects.send_early(node, message.clone(), OWN_BALLOT_AUTHORITY);
            }
        }
    }

    /// An acceptor participates in a newer version, so `version` is already decided.
    pub(crate) fn on_superseded(
        &mut self,
        slot: SlotId,
        version: Version,
        newer_version: Version,
        effects: &mut Effects<Self>,
    ) {
        if newer_version <= version || newer_version.0 >= 1 << 62 {
            return; // No correct node sends this.
        }
        if self.slots.proposal(slot).is_some_and(|proposal| proposal.version == version) {
            self.supersede(slot, newer_version, effects);
        }
    }

    /// Ends the proposal of `slot` without knowing its outcome.
    pub(crate) fn supersede(
        &mut self,
        slot: SlotId,
        newer_version: Version,
        effects: &mut Effects<Self>,
    ) {
        let Some(proposal) = self.remove_proposal(slot, effects) else {
            return;
        };
        for (token, is_same_value) in &proposal.waiters {
            effects.emit(Event::Superseded {
                token: *token,
                instance: self.slots[slot].instance(proposal.version),
                by: newer_version,
                offered: proposal.was_offered && *is_same_value,
            });
        }
        self.restart_reads(&self.slots[slot].key.clone(), newer_version, effects);
    }

    /// Completes the local proposal for `instance`, or for an older version of the key, now that
    /// `value` is chosen. Returns whether any request was completed with this value.
    pub(crate) fn complete_proposal(
        &mut self,
        slot: SlotId,
        instance: &Instance,
        value: &Bytes,
        effects: &mut Effects<Self>,
    ) -> bool {
        let Some(pending_proposal) = self.slots.proposal(slot) else {
            return false;
        };
        if pending_proposal.version > instance.version {
            return false;
        }
        if pending_proposal.version < instance.version {
            self.supersede(slot, instance.version, effects);
            return false;
        }
        let Some(proposal) = self.remove_proposal(slot, effects) else {
            return false;
        };
        if !proposal.is_repair && proposal.value == *value {
            self.slots[slot].seniority = 0;
        }
        for (token, _) in &proposal.waiters {
            let event = Event::Chosen {
                token: Some(*token),
                instance: instance.clone(),
                value: value.clone(),
            };
            effects.emit_early(event, Early::QuorumHolds);
        }
        self.clear_repair_waits(&instance.key);
        !proposal.waiters.is_empty()
    }

    /// Ends a proposal that is out of attempts.
    fn give_up_proposal(&mut self, slot: SlotId, effects: &mut Effects<Self>) {
        // A sticky node takes writes while it reaches only a phase 2 quorum, so it has to reject
        // those that turn out to need phase 1.
        let lacks_quorum = self.is_sticky() && self.config.options().attempts.is_none();
        self.end_unchosen(slot, lacks_quorum.then_some(Reason::NoQuorum), effects);
    }

    /// Ends a proposal without a chosen value. A value that was never sent to an acceptor is certainly
    /// not chosen, so its request is rejected for `reason`, if there is one, instead of left undecided.
    pub(crate) fn end_unchosen(
        &mut self,
        slot: SlotId,
        reason: Option<Reason>,
        effects: &mut Effects<Self>,
    ) {
        let Some(proposal) = self.remove_proposal(slot, effects) else {
            return;
        };
        for &(token, is_same_value) in &proposal.waiters {
            let may_be_chosen = proposal.was_offered && is_same_value;
            effects.emit(match reason {
                Some(reason) if !may_be_chosen => Event::Rejected { token, reason },
                _ => Event::Undecided { token },
            });
        }
        self.give_up_reads(&self.slots[slot].key.clone(), effects);
    }

    /// Removes the proposal for `slot`, with its timer and tokens.
    pub(crate) fn remove_proposal(
        &mut self,
        slot: SlotId,
        effects: &mut Effects<Self>,
    ) -> Option<Box<Proposal>> {
        let proposal = self.slots[slot].proposal.take()?;
        self.proposal_slots.remove(&proposal.number);
        self.loss_detector.end_request(proposal.number);
        for (token, _) in &proposal.waiters {
            self.pending_requests.remove(token);
        }
        effects.cancel_timer(match proposal.phase {
            Phase::Waiting => Timer::Retry(proposal.number),
            Phase::Preparing { .. } | Phase::Accepting { .. } => Timer::Resend(proposal.number),
        });
        Some(proposal)
    }

    /// Cancels the request `token`. The value that it proposed may still be chosen.
    pub(crate) fn on_cancel(&mut self, token: Token, effects: &mut Effects<Self>) {
        match self.pending_requests.remove(&token) {
            None => {}
            Some(PendingOperation::Read(number)) => self.cancel_read(number, effects),
            Some(PendingOperation::Proposal(slot)) => {
                let Some(proposal) = self.slots.proposal_mut(slot) else {
                    return;
                };
                proposal.waiters.retain(|(waiter_token, _)| *waiter_token != token);
                // Suspect the acceptors that have not responded, even though the retransmission
                // timer has not fired: the client's timeout may be shorter than this node's.
                let (contacted_peers, responders) =
                    (proposal.contacted_peers, proposal.responders());
                let has_no_waiters = proposal.waiters.is_empty();
                self.mark_silent_peers(contacted_peers, responders);
                if has_no_waiters && !self.has_reads_awaiting_repair(&self.slots[slot].key) {
                    self.remove_proposal(slot, effects);
                }
            }
        }
    }
}
