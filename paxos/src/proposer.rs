//! The proposer: runs both phases under its own ballots, and retries until a value is chosen.
//!
//! `Prepare` and `Accept` are sent without waiting for the disk. They are requests under a ballot,
//! and a ballot needs no record: it contains the boot number, which is durable before the node
//! starts. [`MY_BALLOT`] is therefore valid from the first input. Neither message binds this node,
//! whose own promise and acceptance count only once they are durable ([`LocalResponse`]). `Chosen`
//! does not wait either, because it reports a value that is durable on a quorum.

use crate::node::Work;
use crate::{
    Ballots, Message, Paxos, Timer,
    acceptor::{Verdict, is_sound},
    learner::Source,
    message::Acceptance,
};
use alloc::{collections::BTreeMap, vec::Vec};
use bytes::Bytes;
use consensus_core::{
    Ballot, Early, Effects, IgnoredInEq, Lsn, NodeId, Tally, Token,
    contract::register::{Event, Instance, Key, Reason, Version},
};

/// Why requests may be sent early: their ballot or read ID contains this incarnation's boot number,
/// which was durable before the first record.
pub(crate) const MY_BALLOT: Early = Early::Authority(Lsn::ZERO);

/// A response of the local acceptor. It counts only once the record behind it is durable.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum LocalResponse {
    Promise {
        instance: Instance,
        ballot: Ballot,
        accepted: Option<Acceptance>,
    },
    Acceptance {
        instance: Instance,
        ballot: Ballot,
    },
    Report {
        read: crate::message::ReadId,
        report: crate::reader::Report,
    },
}

/// The phase of a proposal.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Phase {
    /// Phase 1: the promises received so far, and the highest acceptance that they report.
    Preparing {
        promised: Tally,
        highest: Option<Acceptance>,
    },
    /// Phase 2: the only value that this ballot may propose.
    Accepting { value: Bytes },
    /// The ballot was abandoned. The next one starts after the backoff.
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
    pub(crate) repair: bool,
    /// Whether `value` has been sent to acceptors. If not, this node cannot have caused it to be
    /// chosen.
    pub(crate) offered: bool,
    /// The waiting requests, each with whether its value equals `value`.
    pub(crate) waiting: Vec<(Token, bool)>,
    pub(crate) ballot: Ballot,
    /// The highest ballot seen for this instance.
    pub(crate) seen: Ballot,
    pub(crate) phase: Phase,
    /// The acceptors that have accepted this ballot.
    pub(crate) accepted: Tally,
    /// The acceptors that were sent this phase's request.
    pub(crate) asked: Tally,
    /// The acceptors that have rejected this ballot.
    pub(crate) rejected: Tally,
    /// Number of rounds started plus retransmissions.
    pub(crate) attempts: u32,
    /// Number of ballots abandoned.
    pub(crate) lost: u32,
    /// Number of retransmissions in this phase. Affects only the next timeout.
    pub(crate) repeats: IgnoredInEq<u32>,
}

impl Proposal {
    /// The acceptors that have granted this phase's request.
    pub(crate) fn responded(&self) -> Tally {
        match &self.phase {
            Phase::Preparing { promised, .. } => *promised,
            Phase::Accepting { .. } => self.accepted,
            Phase::Waiting => self.asked,
        }
    }
}

/// The pending proposal for `instance`, if `ballot` is its current ballot.
pub(crate) fn current<'a>(
    proposals: &'a mut BTreeMap<Key, Proposal>,
    instance: &Instance,
    ballot: Ballot,
) -> Option<&'a mut Proposal> {
    proposals
        .get_mut(&instance.key)
        .filter(|proposal| proposal.version == instance.version && proposal.ballot == ballot)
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
        if !is_sound(instance.version) {
            let reason = Reason::NoSuchVersion;
            effects.emit(Event::Rejected { token, reason });
            return;
        }
        if self.respond_if_decided(token, &instance, effects) {
            return;
        }
        if let Some(running) = self.proposals.get(&instance.key)
            && running.version < instance.version
        {
            // The application proposes this version, so it knows that the older one is chosen.
            self.supersede(&instance.key, instance.version, effects);
        }
        if let Some(running) = self.proposals.get_mut(&instance.key) {
            running.waiting.push((token, running.value == value));
            self.tokens.insert(token, Work::Proposal(instance.key));
            return;
        }
        if self.is_full() {
            let reason = Reason::Busy;
            effects.emit(Event::Rejected { token, reason });
            return;
        }
        self.tokens
            .insert(token, Work::Proposal(instance.key.clone()));
        self.begin(instance, value, Some(token), effects);
    }

    /// Responds immediately and returns true if this node knows the chosen value, or knows that the
    /// instance is superseded.
    fn respond_if_decided(
        &mut self,
        token: Token,
        instance: &Instance,
        effects: &mut Effects<Self>,
    ) -> bool {
        let learned = self.learned(&instance.key);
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
        let here = self.acceptor.register(&instance.key);
        let by = learned
            .map_or(Version::ZERO, |learned| learned.version)
            .max(here.map_or(Version::ZERO, |register| register.version));
        if by <= instance.version {
            return false;
        }
        effects.emit(Event::Superseded {
            token,
            instance: instance.clone(),
            by,
            offered: false,
        });
        true
    }

    /// Starts a proposal that completes a value found by a read.
    pub(crate) fn repair(&mut self, instance: Instance, value: Bytes, effects: &mut Effects<Self>) {
        if self.proposals.contains_key(&instance.key) {
            return;
        }
        self.begin(instance, value, None, effects);
    }

    fn begin(
        &mut self,
        instance: Instance,
        value: Bytes,
        token: Option<Token>,
        effects: &mut Effects<Self>,
    ) {
        let number = self.number();
        self.numbers.insert(number, instance.key.clone());
        let proposal = Proposal {
            number,
            version: instance.version,
            value,
            repair: token.is_none(),
            offered: false,
            waiting: token.map(|token| (token, true)).into_iter().collect(),
            ballot: Ballot {
                round: 0,
                ..self.own
            },
            seen: self.acceptor.promised(&instance),
            phase: Phase::Waiting,
            accepted: Tally::EMPTY,
            asked: Tally::EMPTY,
            rejected: Tally::EMPTY,
            attempts: 0,
            lost: 0,
            repeats: IgnoredInEq(0),
        };
        self.proposals.insert(instance.key.clone(), proposal);
        self.prepare(instance.key, effects);
    }

    /// Phase 1a under the next ballot.
    pub(crate) fn prepare(&mut self, key: Key, effects: &mut Effects<Self>) {
        let Some(proposal) = self.proposals.get_mut(&key) else {
            return;
        };
        let instance = Instance {
            key,
            version: proposal.version,
        };
        let outrank = proposal.lost == 0 || self.config.options().ballots == Ballots::Outrank;
        proposal.seen = proposal.seen.max(self.acceptor.promised(&instance));
        let seen = if outrank { proposal.seen } else { Ballot::ZERO };
        let Some(ballot) = proposal.ballot.above(seen) else {
            self.exhausted(&instance.key, effects);
            return;
        };
        proposal.ballot = ballot;
        proposal.attempts += 1;
        proposal.repeats.0 = 0;
        proposal.rejected = Tally::EMPTY;
        proposal.phase = Phase::Preparing {
            promised: Tally::EMPTY,
            highest: None,
        };
        self.counters.rounds += 1;
        let verdict = self.prepare_local(&instance, ballot, effects);
        if !matches!(verdict, Verdict::Superseded { .. }) {
            let message = Message::Prepare {
                instance: instance.clone(),
                ballot,
            };
            self.ask(&instance, Tally::EMPTY, message, effects);
            self.arm_resend_timer(&instance.key, effects);
        }
        self.on_local_verdict(&instance, ballot, verdict, effects);
    }

    /// Sends this phase's request to all peers or, in thrifty mode, to a minimal quorum that
    /// prefers the members of `first`.
    fn ask(
        &mut self,
        instance: &Instance,
        first: Tally,
        message: Message,
        effects: &mut Effects<Self>,
    ) {
        let quorums = self.config.quorums();
        let Some(proposal) = self.proposals.get(&instance.key) else {
            return;
        };
        let needed = match proposal.phase {
            Phase::Preparing { .. } => quorums.phase1_size(),
            Phase::Accepting { .. } | Phase::Waiting => quorums.phase2_size(),
        };
        let mut asked = Tally::EMPTY;
        for node in self.select_peers(needed, first) {
            asked.add(quorums.members(), node);
            effects.send_early(node, message.clone(), MY_BALLOT);
        }
        if let Some(proposal) = self.proposals.get_mut(&instance.key) {
            proposal.asked = asked;
        }
    }

    /// Sets the retransmission timer for this phase's request.
    pub(crate) fn arm_resend_timer(&self, key: &Key, effects: &mut Effects<Self>) {
        let Some(proposal) = self.proposals.get(key) else {
            return;
        };
        let bytes = match &proposal.phase {
            Phase::Accepting { value } => value.len(),
            // Promises carry the accepted value, which is the value that a repair proposes.
            Phase::Preparing { .. } if proposal.repair => proposal.value.len(),
            Phase::Preparing { .. } | Phase::Waiting => 0,
        };
        let timer = Timer::Resend(proposal.number);
        self.arm(timer, bytes, proposal.repeats.0, effects);
    }

    pub(crate) fn on_promise(
        &mut self,
        from: NodeId,
        instance: Instance,
        ballot: Ballot,
        accepted: Option<Acceptance>,
        effects: &mut Effects<Self>,
    ) {
        if accepted
            .as_ref()
            .is_some_and(|a| a.ballot >= ballot || !a.ballot.is_sound())
        {
            // Either a late duplicate from an acceptor that has since accepted this ballot, or a
            // faulty peer.
            return;
        }
        let first_wins = planted!(self.config, WrongPromiseValue);
        let quorums = self.config.quorums();
        let Some(proposal) = current(&mut self.proposals, &instance, ballot) else {
            return; // The ballot was abandoned, or the proposal has ended.
        };
        let Phase::Preparing { promised, highest } = &mut proposal.phase else {
            return; // Phase 1 is over, so further promises do not matter.
        };
        if !promised.add(quorums.members(), from) {
            return; // A duplicate: each acceptor counts once.
        }
        // Adopt the value of the highest ballot, whatever the order in which the promises arrive
        // [Lamport01 §2.2, P2c].
        let higher = accepted.as_ref().map(|a| a.ballot) > highest.as_ref().map(|a| a.ballot);
        if higher && !(first_wins && highest.is_some()) {
            *highest = accepted;
        }
        if quorums.is_phase1(*promised) {
            self.accept(instance, effects);
        }
    }

    /// Phase 2a. Called once a phase 1 quorum has promised.
    fn accept(&mut self, instance: Instance, effects: &mut Effects<Self>) {
        let mixes = planted!(self.config, LearnerMixesBallots);
        let Some(proposal) = self.proposals.get_mut(&instance.key) else {
            return;
        };
        let Phase::Preparing { promised, highest } = &mut proposal.phase else {
            return;
        };
        let (promised, highest) = (*promised, highest.take());
        let value = highest.map_or_else(|| proposal.value.clone(), |held| held.value);
        proposal.offered |= value == proposal.value;
        // A value is chosen by a quorum at a single ballot, so discard the acceptances of earlier
        // ballots.
        if !mixes {
            proposal.accepted = Tally::EMPTY;
        }
        proposal.phase = Phase::Accepting {
            value: value.clone(),
        };
        proposal.repeats.0 = 0;
        let ballot = proposal.ballot;
        let verdict = self.accept_local(&instance, ballot, &value, effects);
        if !matches!(verdict, Verdict::Superseded { .. }) {
            let message = Message::Accept {
                instance: instance.clone(),
                ballot,
                value,
            };
            self.ask(&instance, promised, message, effects);
            self.arm_resend_timer(&instance.key, effects);
        }
        self.on_local_verdict(&instance, ballot, verdict, effects);
    }

    /// Handles the local acceptor's verdict. A rejection takes effect immediately; a promise or
    /// acceptance counts only once it is durable.
    fn on_local_verdict(
        &mut self,
        instance: &Instance,
        ballot: Ballot,
        verdict: Verdict,
        effects: &mut Effects<Self>,
    ) {
        let me = self.config.node();
        match verdict {
            Verdict::Yes { .. } => {
                if planted!(self.config, WrongEarly) {
                    self.on_accepted(me, instance, ballot, effects);
                    let accepted = None;
                    self.on_promise(me, instance.clone(), ballot, accepted, effects);
                }
            }
            Verdict::Reject { promised } => {
                self.on_reject(me, instance, ballot, promised, effects);
            }
            Verdict::Superseded { by } => self.on_superseded(instance, by, effects),
            Verdict::Conflict => self.counters.refused.second_values += 1,
        }
    }

    pub(crate) fn on_accepted(
        &mut self,
        from: NodeId,
        instance: &Instance,
        ballot: Ballot,
        effects: &mut Effects<Self>,
    ) {
        let quorums = self.config.quorums();
        let Some(proposal) = current(&mut self.proposals, instance, ballot) else {
            return; // The ballot was abandoned, or the proposal has ended.
        };
        let Phase::Accepting { value } = &proposal.phase else {
            return; // This proposer has abandoned the ballot.
        };
        let value = value.clone();
        if proposal.accepted.add(quorums.members(), from) && quorums.is_phase2(proposal.accepted) {
            let accepted = proposal.accepted;
            self.announce(instance, ballot, &value, accepted, effects);
            self.learn(
                instance,
                Acceptance { ballot, value },
                Source::Counted,
                effects,
            );
        }
    }

    /// Sends `Chosen` to the other learners. Omits the value for those that have accepted it.
    fn announce(
        &self,
        instance: &Instance,
        ballot: Ballot,
        value: &Bytes,
        accepted: Tally,
        effects: &mut Effects<Self>,
    ) {
        let members = self.config.quorums().members();
        for node in members.others(self.config.node()) {
            let message = Message::Chosen {
                instance: instance.clone(),
                ballot,
                value: (!accepted.has(members, node)).then(|| value.clone()),
            };
            effects.send_early(node, message, Early::QuorumHolds);
        }
    }

    /// Counts a response of the local acceptor whose record has become durable.
    pub(crate) fn on_local_response(&mut self, fact: LocalResponse, effects: &mut Effects<Self>) {
        let me = self.config.node();
        match fact {
            LocalResponse::Promise {
                instance,
                ballot,
                accepted,
            } => self.on_promise(me, instance, ballot, accepted, effects),
            LocalResponse::Acceptance { instance, ballot } => {
                self.on_accepted(me, &instance, ballot, effects);
            }
            LocalResponse::Report { read, report } => self.on_report(me, read, report, effects),
        }
    }
}
