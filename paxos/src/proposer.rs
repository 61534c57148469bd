//! The proposer: runs both phases under its own ballots, and retries until a value is chosen.
//!
//! `Prepare` and `Accept` are sent without waiting for the disk. They are requests under a ballot,
//! and a ballot needs no record: it contains the boot number, which is durable before the node
//! starts. [`OWN_BALLOT_AUTHORITY`] is therefore valid from the first input. Neither message binds this node,
//! whose own promise and acceptance count only once they are durable ([`LocalResponse`]). `Chosen`
//! does not wait either, because it reports a value that is durable on a quorum.

use crate::node::PendingOperation;
use crate::{
    Ballots, Message, Paxos, Timer,
    acceptor::{Verdict, is_valid_proposal, is_valid_version},
    learner::{LearnSource, is_uncontended},
    message::Acceptance,
    slots::{Slot, SlotId},
};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;
use consensus_core::{
    Ballot, Early, Effects, Lsn, NodeId, Tally, Token,
    contract::register::{Event, Instance, Reason, Version},
};

/// Why requests may be sent early: their ballot or read ID contains this incarnation's boot number,
/// which was durable before the first record.
pub(crate) const OWN_BALLOT_AUTHORITY: Early = Early::Authority(Lsn::ZERO);

/// A response of the local acceptor. It counts only once the record behind it is durable.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum LocalResponse {
    Promise { slot: SlotId, version: Version, ballot: Ballot, accepted: Option<Acceptance> },
    Acceptance { slot: SlotId, version: Version, ballot: Ballot },
    Report { read: crate::message::ReadId, report: crate::extensions::reader::Report },
}

/// The phase of a proposal.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Phase {
    /// Phase 1: the promises received so far, and the highest acceptance that they report.
    Preparing { promised: Tally, highest_acceptance: Option<Acceptance> },
    /// Phase 2: the only value that this ballot may propose, and whether no promise reported one.
    Accepting { value: Bytes, is_unconstrained: bool },
    /// No ballot is running: the last one was abandoned, or the first has not started.
    Waiting,
}

/// An instance that this node is trying to decide. There is at most one per key, because the
/// proposer of a version knows that the previous version is chosen.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Proposal {
    /// Identifies the proposal in timers.
    pub(crate) number: u64,
    pub(crate) version: Version,
    /// The value to propose if no promise reports an acceptance.
    pub(crate) value: Bytes,
    /// Whether this proposal completes a value that a read found, instead of proposing a new one.
    pub(crate) is_repair: bool,
    /// Whether `value` has been sent to acceptors. If not, this node cannot have caused it to be
    /// chosen.
    pub(crate) was_offered: bool,
    /// The waiting requests, each with whether its value equals `value`.
    pub(crate) waiters: Vec<(Token, bool)>,
    pub(crate) ballot: Ballot,
    /// The highest ballot seen for this instance.
    pub(crate) highest_seen_ballot: Ballot,
    pub(crate) phase: Phase,
    /// The acceptors that have accepted this ballot.
    pub(crate) accepted_by: Tally,
    /// The acceptors that were sent this phase's request.
    pub(crate) contacted_peers: Tally,
    /// The acceptors that have rejected this ballot.
    pub(crate) rejected_by: Tally,
    /// Number of rounds started plus timeouts.
    pub(crate) attempt_count: u32,
    /// Number of ballots abandoned.
    pub(crate) preemption_count: u32,
    /// The position of this phase's request among the probes. See `flow/resend.rs`.
    pub(crate) request_position: u64,
}

impl Proposal {
    /// The acceptors that have granted this phase's request.
    pub(crate) fn responders(&self) -> Tally {
        match &self.phase {
            Phase::Preparing { promised, .. } => *promised,
            Phase::Accepting { .. } => self.accepted_by,
            Phase::Waiting => self.contacted_peers,
        }
    }
}

impl Slot {
    /// The pending proposal for `version`, if `ballot` is its current ballot.
    pub(crate) fn current_proposal(
        &mut self,
        version: Version,
        ballot: Ballot,
    ) -> Option<&mut Proposal> {
        let proposal = self.proposal.as_deref_mut();
        proposal.filter(|proposal| proposal.version == version && proposal.ballot == ballot)
    }

    pub(crate) fn instance(&self, version: Version) -> Instance {
        Instance { key: self.key.clone(), version }
    }
}

impl Paxos {
    /// Handles a proposal from the application. Requests for the same instance share one proposal,
    /// which uses the value of the first request.
    pub(crate) fn on_propose(
        &mut self,
        token: Token,
        instance: Instance,
        value: Bytes,
        effects: &mut Effects<Self>,
    ) {
        if !is_valid_version(instance.version) {
            let reason = Reason::NoSuchVersion;
            effects.emit(Event::Rejected { token, reason });
            return;
        }
        // A request that is rejected as busy must not leave a slot behind.
        let existing_slot = self.slots.find(&instance.key);
        if let Some(slot) = existing_slot {
            if self.respond_if_decided(token, slot, &instance, effects) {
                return;
            }
            if let Some(pending_proposal) = self.slots.proposal_mut(slot) {
                if pending_proposal.version == instance.version {
                    pending_proposal.waiters.push((token, pending_proposal.value == value));
                    self.pending_requests.insert(token, PendingOperation::Proposal(slot));
                    return;
                }
                // The application proposes this version, so it knows that the older one is chosen.
                self.supersede(slot, instance.version, effects);
            }
        }
        if self.is_at_capacity() {
            let reason = Reason::Busy;
            effects.emit(Event::Rejected { token, reason });
            return;
        }
        let slot = existing_slot.unwrap_or_else(|| self.slots.find_or_create(&instance.key));
        self.pending_requests.insert(token, PendingOperation::Proposal(slot));
        self.start_proposal(slot, instance.version, value, Some(token), effects);
    }

    /// Responds immediately and returns true if this node knows the chosen value, or knows that the
    /// instance is superseded.
    fn respond_if_decided(
        &mut self,
        token: Token,
        slot: SlotId,
        instance: &Instance,
        effects: &mut Effects<Self>,
    ) -> bool {
        let slot_state = &self.slots[slot];
        let learned = slot_state.learned.as_ref();
        if let Some(learned) = learned
            && learned.version == instance.version
        {
            let event = Event::Chosen {
                token: Some(token),
                instance: instance.clone(),
                value: learned.acceptance.value.clone(),
            };
            effects.emit_early(event, Early::QuorumHolds);
            return true;
        }
        let pending_proposal = slot_state.proposal.as_ref();
        let newest_version = learned
            .map_or(Version::ZERO, |learned| learned.version)
            .max(slot_state.register.version)
            .max(
                pending_proposal.map_or(Version::ZERO, |pending_proposal| pending_proposal.version),
            );
        if newest_version <= instance.version {
            return false;
        }
        effects.emit(Event::Superseded {
            token,
            instance: instance.clone(),
            by: newest_version,
            offered: false,
        });
        true
    }

    /// Starts a proposal that completes a value found by a read.
    pub(crate) fn start_repair(
        &mut self,
        slot: SlotId,
        version: Version,
        value: Bytes,
        effects: &mut Effects<Self>,
    ) {
        if self.slots.proposal(slot).is_none() {
            self.start_proposal(slot, version, value, None, effects);
        }
    }

    fn start_proposal(
        &mut self,
        slot: SlotId,
        version: Version,
        value: Bytes,
        token: Option<Token>,
        effects: &mut Effects<Self>,
    ) {
        let proposal_number = self.allocate_operation_number();
        self.proposal_slots.insert(proposal_number, slot);
        let proposal = Proposal {
            number: proposal_number,
            version,
            value,
            is_repair: token.is_none(),
            was_offered: false,
            waiters: token.map(|token| (token, true)).into_iter().collect(),
            ballot: self.ballot_template,
            highest_seen_ballot: self.slots[slot].register.promised_for(version),
            phase: Phase::Waiting,
            accepted_by: Tally::EMPTY,
            contacted_peers: Tally::EMPTY,
            rejected_by: Tally::EMPTY,
            attempt_count: 0,
            preemption_count: 0,
            request_position: 0,
        };
        // Replacing a proposal would leave its requests without a response.
        let replaced_proposal = self.slots[slot].proposal.replace(Box::new(proposal));
        assert!(replaced_proposal.is_none(), "one proposal per key");
        self.ask_who_is_sticky(effects);
        if self.claim_round_zero(slot, version) && token.is_some() {
            self.round_zero_proposal_numbers.push_back(proposal_number);
        } else {
            self.take_turn(slot, effects);
        }
    }

    /// Phase 1a under the next ballot.
    pub(crate) fn start_phase1(&mut self, slot: SlotId, effects: &mut Effects<Self>) {
        let slot_state = &mut self.slots[slot];
        let Some(proposal) = &mut slot_state.proposal else {
            return;
        };
        let version = proposal.version;
        // The first ballot must exceed the local promise, and thereby every ballot that an earlier
        // proposal of this incarnation has used.
        let should_outrank =
            proposal.preemption_count == 0 || self.config.options().ballots == Ballots::Outrank;
        proposal.highest_seen_ballot =
            proposal.highest_seen_ballot.max(slot_state.register.promised_for(version));
        let ballot_to_exceed =
            if should_outrank { proposal.highest_seen_ballot } else { Ballot::ZERO };
        let Some(ballot) = proposal.ballot.above(ballot_to_exceed) else {
            self.end_unchosen(slot, Some(Reason::Exhausted), effects);
            return;
        };
        proposal.ballot = ballot;
        proposal.attempt_count += 1;
        proposal.rejected_by = Tally::EMPTY;
        proposal.phase = Phase::Preparing { promised: Tally::EMPTY, highest_acceptance: None };
        self.counters.rounds += 1;
        let instance = slot_state.instance(version);
        let verdict = self.prepare_local(slot, &instance, ballot, effects);
        if !matches!(verdict, Verdict::Superseded { .. }) {
            self.send_phase_request(
                slot,
                Tally::EMPTY,
                &Message::Prepare { instance, ballot },
                effects,
            );
        }
        self.on_local_verdict(slot, version, ballot, verdict, effects);
    }

    /// Sends this phase's request to all peers or, in thrifty mode, to a minimal quorum that
    /// prefers the members of `preferred_peers`.
    fn send_phase_request(
        &mut self,
        slot: SlotId,
        preferred_peers: Tally,
        message: &Message,
        effects: &mut Effects<Self>,
    ) {
        let quorums = self.config.quorums();
        let Some(proposal) = self.slots.proposal(slot) else {
            return;
        };
        let quorum_size = match proposal.phase {
            Phase::Preparing { .. } => quorums.phase1_size(),
            Phase::Accepting { .. } | Phase::Waiting => quorums.phase2_size(),
        };
        let mut contacted_peers = Tally::EMPTY;
        for node in self.select_peers(quorum_size, preferred_peers) {
            contacted_peers.add(quorums.members(), node);
            effects.send_early(node, message.clone(), OWN_BALLOT_AUTHORITY);
        }
        if let Some(proposal) = self.slots.proposal_mut(slot) {
            proposal.contacted_peers = contacted_peers;
            proposal.request_position = self.loss_detector.begin_request(proposal.number);
            let timer = Timer::Resend(proposal.number);
            self.set_resend_timer(timer, effects);
        }
    }

    pub(crate) fn on_promise(
        &mut self,
        from: NodeId,
        slot: SlotId,
        version: Version,
        ballot: Ballot,
        accepted: Option<Acceptance>,
        effects: &mut Effects<Self>,
    ) {
        if accepted.as_ref().is_some_and(|acceptance| {
            acceptance.ballot >= ballot || !is_valid_proposal(version, acceptance.ballot)
        }) {
            // Either a late duplicate from an acceptor that has since accepted this ballot, or a
            // faulty peer.
            return;
        }
        let adopts_first_value = planted!(self.config, WrongPromiseValue);
        let quorums = self.config.quorums();
        let Some(proposal) = self.slots[slot].current_proposal(version, ballot) else {
            return; // The ballot was abandoned, or the proposal has ended.
        };
        let Phase::Preparing { promised, highest_acceptance } = &mut proposal.phase else {
            return; // Phase 1 is over, so further promises do not matter.
        };
        if !promised.add(quorums.members(), from) {
            return; // A duplicate: each acceptor counts once.
        }
        // Adopt the value of the highest ballot, whatever the order in which the promises arrive
        // [Lamport01 §2.2, P2c].
        let is_higher = accepted.as_ref().map(|acceptance| acceptance.ballot)
            > highest_acceptance.as_ref().map(|acceptance| acceptance.ballot);
        if is_higher && !(adopts_first_value && highest_acceptance.is_some()) {
            *highest_acceptance = accepted;
        }
        if quorums.is_phase1(*promised) {
            let (promised_by, highest_acceptance) = (*promised, highest_acceptance.take());
            self.start_phase2(slot, promised_by, highest_acceptance, effects);
        }
    }

    /// Phase 2a. Called once a phase 1 quorum has promised, or in round 0. `highest_acceptance` is the highest
    /// acceptance that the promises report.
    pub(crate) fn start_phase2(
        &mut self,
        slot: SlotId,
        promised_by: Tally,
        highest_acceptance: Option<Acceptance>,
        effects: &mut Effects<Self>,
    ) {
        let mixes_ballots = planted!(self.config, LearnerMixesBallots);
        let Some(proposal) = self.slots.proposal_mut(slot) else {
            return;
        };
        // A second phase 2 could offer another value under the same ballot [Lamport01 §2.2].
        assert!(!matches!(proposal.phase, Phase::Accepting { .. }), "one value per ballot");
        let is_unconstrained = highest_acceptance.is_none();
        let value = highest_acceptance
            .map_or_else(|| proposal.value.clone(), |acceptance| acceptance.value);
        proposal.was_offered |= is_unconstrained || value == proposal.value;
        // A value is chosen by a quorum at a single ballot, so discard the acceptances of earlier
        // ballots.
        if !mixes_ballots {
            proposal.accepted_by = Tally::EMPTY;
        }
        proposal.phase = Phase::Accepting { value: value.clone(), is_unconstrained };
        let (version, ballot) = (proposal.version, proposal.ballot);
        let instance = self.slots[slot].instance(version);
        let verdict = self.accept_local(slot, &instance, ballot, &value, effects);
        if !matches!(verdict, Verdict::Superseded { .. }) {
            let message = Message::Accept { instance, ballot, value };
            self.send_phase_request(slot, promised_by, &message, effects);
        }
        self.on_local_verdict(slot, version, ballot, verdict, effects);
    }

    /// Handles the local acceptor's verdict. A rejection takes effect immediately; a promise or
    /// acceptance counts only once it is durable.
    fn on_local_verdict(
        &mut self,
        slot: SlotId,
        version: Version,
        ballot: Ballot,
        verdict: Verdict,
        effects: &mut Effects<Self>,
    ) {
        let own_id = self.config.node();
        match verdict {
            Verdict::Granted { .. } => {
                if planted!(self.config, WrongEarly) {
                    self.on_accepted(own_id, slot, version, ballot, effects);
                    let accepted = None;
                    self.on_promise(own_id, slot, version, ballot, accepted, effects);
                }
            }
            Verdict::Reject { promised } => {
                self.on_reject(own_id, slot, version, ballot, promised, effects);
            }
            Verdict::Superseded { by } => self.on_superseded(slot, version, by, effects),
            Verdict::Conflict => self.counters.refused.second_values += 1,
        }
    }

    /// The commit rule: a value is chosen once a phase 2 quorum has accepted it under one ballot
    /// [Lamport01 §2.2].
    pub(crate) fn on_accepted(
        &mut self,
        from: NodeId,
        slot: SlotId,
        version: Version,
        ballot: Ballot,
        effects: &mut Effects<Self>,
    ) {
        let quorums = self.config.quorums();
        let Some(proposal) = self.slots[slot].current_proposal(version, ballot) else {
            return; // The ballot was abandoned, or the proposal has ended.
        };
        let Phase::Accepting { value, is_unconstrained } = &proposal.phase else {
            return; // This proposer has abandoned the ballot.
        };
        if proposal.accepted_by.add(quorums.members(), from)
            && quorums.is_phase2(proposal.accepted_by)
        {
            let (value, is_unconstrained) = (value.clone(), *is_unconstrained);
            let instance = self.slots[slot].instance(version);
            self.grant_round_zero(slot, version, is_unconstrained);
            self.broadcast_chosen(slot, &instance, &value, effects);
            let acceptance = Acceptance { ballot, value };
            self.learn(slot, &instance, acceptance, LearnSource::LocalQuorum, effects);
        }
    }

    /// Sends `Chosen` to the other learners. Omits the value for those that have accepted it, or will
    /// have when the message arrives. A learner that lacks it after all ignores the message.
    fn broadcast_chosen(
        &self,
        slot: SlotId,
        instance: &Instance,
        value: &Bytes,
        effects: &mut Effects<Self>,
    ) {
        let Some(proposal) = self.slots.proposal(slot) else {
            return;
        };
        let (ballot, members) = (proposal.ballot, self.config.quorums().members());
        let has_no_competitor = is_uncontended(ballot) && proposal.rejected_by == Tally::EMPTY;
        let value_holders =
            if has_no_competitor { proposal.contacted_peers } else { proposal.accepted_by };
        for node in members.others(self.config.node()) {
            let message = Message::Chosen {
                instance: instance.clone(),
                ballot,
                value: (!value_holders.has(members, node)).then(|| value.clone()),
            };
            effects.send_early(node, message, Early::QuorumHolds);
        }
    }

    /// Counts a response of the local acceptor whose record has become durable.
    pub(crate) fn on_local_response(
        &mut self,
        response: LocalResponse,
        effects: &mut Effects<Self>,
    ) {
        let own_id = self.config.node();
        match response {
            LocalResponse::Promise { slot, version, ballot, accepted } => {
                self.on_promise(own_id, slot, version, ballot, accepted, effects)
            }
            LocalResponse::Acceptance { slot, version, ballot } => {
                self.on_accepted(own_id, slot, version, ballot, effects);
            }
            LocalResponse::Report { read, report } => self.on_report(own_id, read, report, effects),
        }
    }
}
