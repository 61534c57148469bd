//! Linearizable reads of the newest chosen version of a key. An uncontended read takes one round
//! trip.
//!
//! # What a reader may conclude
//!
//! Each round asks the acceptors for their *current* durable state; [`ReadId`] filters out older
//! responses. Let R be the phase 1 quorum that responded, A the newest version that any member of R
//! has accepted, and M the newest version in which any member of R participates.
//!
//! 1. *Freshness.* Every version chosen before the round began is ≤ A, because R intersects the
//!    quorum that chose it in an acceptor that holds that version or a newer one (see
//!    `acceptor.rs`). So if A is chosen, the read may return it. If nothing is accepted, the read
//!    may return *nothing chosen*, even if version 1 is being chosen concurrently.
//! 2. A *is* chosen if a phase 2 quorum reports it under one ballot, or if an acceptor knows that
//!    it is chosen.
//! 3. M > A shows that M−1 was chosen before M was started, but not with which value: the reports
//!    were made at different times, and some may predate that choice. The reader therefore starts a
//!    new round, in which M−1 (the round's *floor*) was chosen before *every* report. Then A ≥
//!    floor. If A = floor, the value with the highest ballot reported for A is the chosen one, by
//!    the lemma that lets a proposer adopt it [Lamport01 §2.2, P2c]: R intersects the quorum that
//!    chose A, and every acceptance from that ballot on has the chosen value. A round is repeated
//!    only when another node has made progress, so reads are lock-free.
//! 4. Otherwise (A = M, some acceptors have accepted it, and none knows more), it is unknown
//!    whether A is chosen. The reader gives the proposer some time to finish. Then it completes the
//!    proposal itself, running both phases with the value that it found. It may propose for A
//!    because the original proposer knew that A−1 was chosen.
//!
//! A read never returns a value that is accepted but possibly not chosen, because a later read
//! could miss that value.
//!
//! # Values that the reader already has
//!
//! A query names the version K that the reader has learned, and an acceptor omits an acceptance of K
//! or an older version. The reader puts K's value in its place. That is the report that the acceptor
//! would have sent after a `Chosen` for K, so the rules above hold. Otherwise the readers of a large
//! value would fill the links, ahead of the write that replaces it.
//!
//! While a proposer's large value is in transit, reads complete among the other acceptors, and each would
//! leave another copy on the proposer's link. So an acceptor sends a reader one copy of a large value that
//! it does not know to be chosen, and ignores further queries for it. A reader that still needs its report resends.

use crate::{
    Message, Paxos, Timer,
    acceptor::is_valid_proposal,
    learner::{LearnSource, LearnedValue},
    message::{Acceptance, Purpose, ReadId},
    node::PendingOperation,
    proposer::{LocalResponse, OWN_BALLOT_AUTHORITY},
};
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Early, Effects, NodeId, Tally, Token,
    contract::register::{Event, Instance, Key, Reason, Version},
};

/// A smaller value fits the first round trip of a connection [RFC 9002, section 7.2], so a copy costs less than a resend.
const LARGE_VALUE_BYTES: usize = 16 << 10;

/// An acceptor's report about a key, which may include what it knows as a learner.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Report {
    pub(crate) version: Version,
    pub(crate) accepted: Option<(Version, Acceptance)>,
    pub(crate) chosen: bool,
}

/// A read in flight.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Read {
    key: Key,
    token: Token,
    id: ReadId,
    /// The value that `id` names. The learner may forget it during the round.
    known_value: Option<LearnedValue>,
    /// A version known to have been chosen before this round began.
    chosen_floor: Version,
    contacted_peers: Tally,
    responders: Tally,
    reports: Vec<(NodeId, Report)>,
    attempt_count: u32,
    /// The position of this round's request among the probes. See `flow/resend.rs`.
    request_position: u64,
    /// The value found may not be chosen, and the read is waiting for its proposer to finish.
    is_awaiting_proposer: bool,
    /// A local proposal is completing the value found.
    is_repairing: bool,
}

/// The conclusion from the reports received so far.
enum ReadDecision {
    /// More reports are needed.
    Wait,
    /// Nothing was chosen when the read began.
    NothingChosen,
    /// The local learner knows a chosen version that is recent enough.
    AlreadyLearned,
    /// This version is chosen with this value.
    Chosen(Version, Acceptance),
    /// Version `floor` is chosen, but the reports may be too old to show its value.
    NewRound { floor: Version },
    /// Some acceptors have accepted this value, which may or may not be chosen.
    MaybeChosen(Version, Bytes),
}

impl Read {
    fn newest_accepted_version(&self) -> Version {
        let acceptances = self.reports.iter().filter_map(|(_, report)| report.accepted.as_ref());
        acceptances.map(|(version, _)| *version).max().unwrap_or_default()
    }

    /// The reported acceptances of `version`, each with whether its sender knows that it is chosen.
    fn acceptances(&self, version: Version) -> impl Iterator<Item = (&Acceptance, bool)> {
        self.reports.iter().filter_map(move |(_, report)| {
            let (accepted_version, acceptance) = report.accepted.as_ref()?;
            (*accepted_version == version).then_some((acceptance, report.chosen))
        })
    }
}

impl Paxos {
    pub(crate) fn on_read(&mut self, token: Token, key: Key, effects: &mut Effects<Self>) {
        if self.is_at_capacity() {
            let reason = Reason::Busy;
            effects.emit(Event::Rejected { token, reason });
            return;
        }
        let read_number = self.allocate_operation_number();
        self.pending_requests.insert(token, PendingOperation::Read(read_number));
        self.read_numbers_by_key.get_or_default(key.clone()).push(read_number);
        let read = Read {
            key,
            token,
            id: ReadId { boot: self.boot, number: read_number, round: 0 },
            known_value: None,
            chosen_floor: Version::ZERO,
            contacted_peers: Tally::EMPTY,
            responders: Tally::EMPTY,
            reports: Vec::new(),
            attempt_count: 0,
            request_position: 0,
            is_awaiting_proposer: false,
            is_repairing: false,
        };
        self.reads.insert(read_number, read);
        self.start_read_round(read_number, Version::ZERO, effects);
    }

    /// Starts a new round. Version `chosen_floor` is known to be chosen.
    fn start_read_round(
        &mut self,
        read_number: u64,
        chosen_floor: Version,
        effects: &mut Effects<Self>,
    ) {
        let Some(read) = self.reads.get_mut(&read_number) else {
            return;
        };
        let learned = self.slots.get(&read.key).and_then(|slot| slot.learned.as_ref());
        // A version that does not fit is not named, so acceptors send its value.
        let known_version = learned.and_then(|learned| u32::try_from(learned.version.0).ok());
        read.known_value = known_version.and(learned).cloned();
        let purpose = Purpose::Read {
            number: read_number,
            round: (read.id.round as u32).wrapping_add(1),
            known_version: known_version.unwrap_or(0),
        };
        read.id = ReadId::new(self.boot, purpose);
        read.request_position = self.loss_detector.begin_request(read_number);
        read.chosen_floor = read.chosen_floor.max(chosen_floor);
        read.responders = Tally::EMPTY;
        read.reports.clear();
        read.attempt_count = read.attempt_count.saturating_add(1);
        (read.is_awaiting_proposer, read.is_repairing) = (false, false);
        let (read_id, key) = (read.id, read.key.clone());
        let own_id = self.config.node();
        let mut contacted_peers = Tally::EMPTY;
        for node in self.select_peers(self.config.quorums().phase1_size(), Tally::EMPTY) {
            contacted_peers.add(self.config.quorums().members(), node);
            let (key, read) = (key.clone(), read_id);
            effects.send_early(node, Message::Query { key, read }, OWN_BALLOT_AUTHORITY);
        }
        if let Some(read) = self.reads.get_mut(&read_number) {
            read.contacted_peers = contacted_peers;
        }
        let report = self.local_report(&key);
        self.set_resend_timer(Timer::Ask(read_number), effects);
        if effects.last() > effects.durable() {
            // The local report may include state that is not yet durable, so count it later.
            self.unsynced_responses
                .push(effects.last(), LocalResponse::Report { read: read_id, report });
        } else {
            self.on_report(own_id, read_id, report, effects);
        }
    }

    /// The local report for `key`: the value known to be chosen, or the accepted value if its
    /// version is newer.
    fn local_report(&self, key: &Key) -> Report {
        let slot = self.slots.get(key);
        let register = slot.map(|slot| &slot.register);
        let accepted = register.and_then(|register| register.accepted.clone());
        let version = register.map_or(Version::ZERO, |register| register.version);
        let newest_accepted_version =
            accepted.as_ref().map_or(Version::ZERO, |(accepted_version, _)| *accepted_version);
        match slot.and_then(|slot| slot.learned.as_ref()) {
            Some(learned) if learned.version >= newest_accepted_version => Report {
                version: version.max(learned.version),
                accepted: Some((learned.version, learned.acceptance.clone())),
                chosen: true,
            },
            _ => Report { version, accepted, chosen: false },
        }
    }

    pub(crate) fn on_query(
        &mut self,
        from: NodeId,
        key: Key,
        read_id: ReadId,
        effects: &mut Effects<Self>,
    ) {
        let Report { version, mut accepted, chosen } = self.local_report(&key);
        if let Purpose::Read { known_version, .. } = read_id.purpose() {
            accepted.take_if(|(version, _)| version.0 <= u64::from(known_version));
        }
        let chosen = chosen && accepted.is_some();
        if let Some((version, Acceptance { value, .. })) = &accepted
            && !chosen
            && value.len() >= LARGE_VALUE_BYTES
            && self.is_further_query(
                from,
                Instance { key: key.clone(), version: *version },
                read_id,
            )
        {
            return;
        }
        let message = Message::Report { key, read: read_id, version, accepted, chosen };
        effects.send(from, message);
    }

    /// Notes a query for the large value of `instance`. Returns whether it follows another for the same
    /// value, and is not resent.
    fn is_further_query(&mut self, from: NodeId, instance: Instance, read_id: ReadId) -> bool {
        match self.large_value_reads.get_mut(&from) {
            Some((last_instance, newest_id)) if *last_instance == instance => {
                core::mem::replace(newest_id, read_id.max(*newest_id)) < read_id
            }
            _ => {
                self.large_value_reads.insert(from, (instance, read_id));
                false
            }
        }
    }

    pub(crate) fn on_report(
        &mut self,
        from: NodeId,
        read_id: ReadId,
        mut report: Report,
        effects: &mut Effects<Self>,
    ) {
        let is_valid = report.version.0 < 1 << 62
            && report.accepted.as_ref().is_none_or(|(version, acceptance)| {
                *version <= report.version && is_valid_proposal(*version, acceptance.ballot)
            });
        if !is_valid {
            self.counters.refused.unsound_numbers += 1;
            return;
        }
        let members = self.config.quorums().members();
        let Some(read) = self.reads.get_mut(&read_id.number).filter(|read| read.id == read_id)
        else {
            return; // The report is for an older round or incarnation, or a finished read.
        };
        if let (None, Some(known)) = (&report.accepted, &read.known_value) {
            let accepted = Some((known.version, known.acceptance.clone()));
            report = Report { version: report.version.max(known.version), accepted, chosen: true };
        }
        if read.responders.add(members, from) {
            read.reports.push((from, report));
            self.advance_read(read_id.number, effects);
        }
    }

    /// Applies the rules in the module documentation to the reports received so far.
    fn decide_read(&self, read: &Read) -> ReadDecision {
        let quorums = self.config.quorums();
        if !quorums.is_phase1(read.responders) {
            return ReadDecision::Wait;
        }
        let newest_accepted_version = read.newest_accepted_version();
        let learned_version = self.learned(&read.key).map(|learned| learned.version);
        if learned_version.is_some_and(|learned_version| learned_version >= newest_accepted_version)
        {
            return ReadDecision::AlreadyLearned;
        }
        if newest_accepted_version == Version::ZERO {
            return ReadDecision::NothingChosen;
        }
        let highest_acceptance =
            read.acceptances(newest_accepted_version).map(|(acceptance, _)| acceptance).max();
        let highest_acceptance =
            highest_acceptance.expect("somebody has accepted the newest version");
        // Rule 2: a phase 2 quorum reports one ballot, or an acceptor knows the outcome.
        let is_chosen = |candidate: &Acceptance| {
            let same_ballot_acceptances = read
                .acceptances(newest_accepted_version)
                .filter(|(other, _)| other.ballot == candidate.ballot);
            same_ballot_acceptances.count() >= quorums.phase2_size()
        };
        let chosen_acceptance = read
            .acceptances(newest_accepted_version)
            .find(|(candidate, is_learned)| *is_learned || is_chosen(candidate));
        if let Some((acceptance, _)) = chosen_acceptance {
            return ReadDecision::Chosen(newest_accepted_version, acceptance.clone());
        }
        // Rule 3: the floor was chosen before every report, so the highest ballot has its value.
        if newest_accepted_version == read.chosen_floor || planted!(self.config, ReadUnchosen) {
            return ReadDecision::Chosen(newest_accepted_version, highest_acceptance.clone());
        }
        let highest_started_version = read.reports.iter().map(|(_, report)| report.version).max();
        let highest_started_version = highest_started_version.unwrap_or_default();
        if highest_started_version > newest_accepted_version {
            let floor = highest_started_version.previous();
            // If the floor does not advance, a version was started before its predecessor was
            // chosen: an application violated succession. Retry on the timer, not immediately.
            return if floor > read.chosen_floor {
                ReadDecision::NewRound { floor }
            } else {
                ReadDecision::Wait
            };
        }
        ReadDecision::MaybeChosen(newest_accepted_version, highest_acceptance.value.clone())
    }

    /// Advances a read according to its current reports.
    fn advance_read(&mut self, read_number: u64, effects: &mut Effects<Self>) {
        let Some(read) = self.reads.get(&read_number) else {
            return;
        };
        match self.decide_read(read) {
            ReadDecision::Wait => {}
            ReadDecision::NothingChosen => {
                self.complete_read(read_number, Version::ZERO, Bytes::new(), effects)
            }
            ReadDecision::AlreadyLearned => {
                let learned = self.learned(&read.key).expect("this node knows it");
                let (version, value) = (learned.version, learned.acceptance.value.clone());
                self.complete_read(read_number, version, value, effects);
            }
            ReadDecision::Chosen(version, acceptance) => {
                let key = read.key.clone();
                // Learning the value completes every read of the key that has a quorum of reports,
                // including this one.
                let instance = Instance { key, version };
                let slot = self.slots.find_or_create(&instance.key);
                self.learn(slot, &instance, acceptance, LearnSource::Read, effects);
            }
            ReadDecision::NewRound { floor } => self.start_read_round(read_number, floor, effects),
            ReadDecision::MaybeChosen(..) => {
                let read = self.reads.get_mut(&read_number).expect("it is under review");
                if !read.is_awaiting_proposer && !read.is_repairing {
                    read.is_awaiting_proposer = true;
                    let repair_delay = self.config.options().repair;
                    effects.set_timer(
                        Timer::Ask(read_number),
                        repair_delay..=repair_delay.saturating_mul(2),
                    );
                }
            }
        }
    }

    /// Re-evaluates the reads of `key` after the learner has changed.
    pub(crate) fn advance_reads(&mut self, key: &Key, effects: &mut Effects<Self>) {
        for read_number in self.pending_read_numbers(key).to_vec() {
            self.advance_read(read_number, effects);
        }
    }

    /// Handles a read's timer: responses are overdue, or the proposer of the value found has not
    /// finished in time.
    pub(crate) fn on_read_timeout(&mut self, read_number: u64, effects: &mut Effects<Self>) {
        let Some(read) = self.reads.get(&read_number) else {
            return;
        };
        if read.is_repairing {
            return; // The proposal has timers of its own.
        }
        if let ReadDecision::MaybeChosen(version, value) = self.decide_read(read) {
            let slot = self.slots.find_or_create(&read.key);
            if self.slots.proposal(slot).is_some_and(|proposal| proposal.version != version) {
                self.start_read_round(read_number, Version::ZERO, effects);
                return;
            }
            let read = self.reads.get_mut(&read_number).expect("it was there");
            read.is_repairing = true;
            self.start_repair(slot, version, value, effects);
            return;
        }
        let quorum_size = self.config.quorums().phase1_size();
        if self.should_give_up(read.attempt_count, quorum_size, read.responders) {
            self.give_up_read(read_number, effects);
            return;
        }
        let read = self.reads.get_mut(&read_number).expect("it was there");
        read.attempt_count = read.attempt_count.saturating_add(1);
        let Read { request_position, contacted_peers, responders, .. } = *read;
        self.on_request_overdue(
            read_number,
            request_position,
            contacted_peers,
            responders,
            effects,
        );
        self.set_resend_timer(Timer::Ask(read_number), effects);
    }

    /// Sends the query of a read's current round to `node`, unless that node has responded.
    pub(crate) fn resend_query(
        &mut self,
        read_number: u64,
        node: NodeId,
        effects: &mut Effects<Self>,
    ) {
        let members = self.config.quorums().members();
        if let Some(read) = self.reads.get_mut(&read_number)
            && !read.responders.has(members, node)
        {
            read.contacted_peers.add(members, node);
            let message = Message::Query { key: read.key.clone(), read: read.id };
            effects.send_early(node, message, OWN_BALLOT_AUTHORITY);
        }
    }

    /// Restarts the reads whose repair was superseded by version `newer_version`. The version
    /// before `newer_version` is chosen.
    pub(crate) fn restart_reads(
        &mut self,
        key: &Key,
        newer_version: Version,
        effects: &mut Effects<Self>,
    ) {
        for read_number in self.reads_awaiting_repair(key) {
            self.start_read_round(read_number, newer_version.previous(), effects);
        }
    }

    /// Fails the reads whose repair has run out of attempts or ballots.
    pub(crate) fn give_up_reads(&mut self, key: &Key, effects: &mut Effects<Self>) {
        for read_number in self.reads_awaiting_repair(key) {
            self.give_up_read(read_number, effects);
        }
    }

    /// Clears the waiting state of the reads whose repair has ended, so that their reports are
    /// evaluated again.
    pub(crate) fn clear_repair_waits(&mut self, key: &Key) {
        for read_number in self.reads_awaiting_repair(key) {
            if let Some(read) = self.reads.get_mut(&read_number) {
                (read.is_repairing, read.is_awaiting_proposer) = (false, false);
            }
        }
    }

    fn pending_read_numbers(&self, key: &Key) -> &[u64] {
        // Every write calls this, so do not hash the key while there are no reads.
        match self.read_numbers_by_key.is_empty() {
            true => &[],
            false => self.read_numbers_by_key.get(key).map_or(&[], Vec::as_slice),
        }
    }

    fn reads_awaiting_repair(&self, key: &Key) -> Vec<u64> {
        let read_numbers = self.pending_read_numbers(key).iter();
        let awaits_repair =
            |read_number: &&u64| self.reads.get(read_number).is_some_and(|read| read.is_repairing);
        read_numbers.filter(awaits_repair).copied().collect()
    }

    /// Whether a read waits for the proposal of `key`.
    pub(crate) fn has_reads_awaiting_repair(&self, key: &Key) -> bool {
        !self.reads_awaiting_repair(key).is_empty()
    }

    fn give_up_read(&mut self, read_number: u64, effects: &mut Effects<Self>) {
        if let Some(read) = self.remove_read(read_number, effects) {
            effects.emit(Event::Undecided { token: read.token });
        }
    }

    fn complete_read(
        &mut self,
        read_number: u64,
        version: Version,
        value: Bytes,
        effects: &mut Effects<Self>,
    ) {
        if let Some(Read { key, token, .. }) = self.remove_read(read_number, effects) {
            let event = Event::Newest { token, key, version, value };
            effects.emit_early(event, Early::QuorumHolds);
        }
    }

    pub(crate) fn cancel_read(&mut self, read_number: u64, effects: &mut Effects<Self>) {
        let Some(read) = self.remove_read(read_number, effects) else {
            return;
        };
        self.mark_silent_peers(read.contacted_peers, read.responders);
        if let Some(slot) = self.slots.find(&read.key)
            && self.slots.proposal(slot).is_some_and(|proposal| proposal.waiters.is_empty())
            && !self.has_reads_awaiting_repair(&read.key)
        {
            self.remove_proposal(slot, effects);
        }
    }

    fn remove_read(&mut self, read_number: u64, effects: &mut Effects<Self>) -> Option<Read> {
        let read = self.reads.remove(&read_number)?;
        self.pending_requests.remove(&read.token);
        self.loss_detector.end_request(read_number);
        if let Some(read_numbers) = self.read_numbers_by_key.get_mut(&read.key) {
            read_numbers.retain(|other_number| *other_number != read_number);
            if read_numbers.is_empty() {
                self.read_numbers_by_key.remove(&read.key);
            }
        }
        effects.cancel_timer(Timer::Ask(read_number));
        Some(read)
    }
}
