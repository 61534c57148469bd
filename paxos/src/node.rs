//! One node with all three roles: dispatches each input to the role that handles it.

use crate::{
    Config, Message, Record,
    extensions::{
        reader::{Read, Report},
        reclaim::ReclaimCursor,
        status::{Counters, Status},
        sticky::StickyNegotiation,
    },
    flow::resend::LossDetector,
    message::{Purpose, ReadId},
    proposer::{LocalResponse, Proposal},
    slots::{SlotId, Slots},
};
use alloc::{collections::VecDeque, vec::Vec};
use consensus_core::{
    Ballot, Boot, Effects, Input, Lsn, Members, NodeId, Protocol, RecoverError, Tally, Time, Token,
    Unsynced,
    contract::register::{Event, Instance, Key, Request},
    hashed::HashedMap,
    prefetch,
    sorted::{SequenceMap, SortedMap, SortedSet},
};

/// One node of single-decree Paxos, for any number of instances.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Paxos {
    pub(crate) config: Config,
    pub(crate) boot: Boot,
    /// Template for the ballots of this incarnation: node and boot are set, and the round is zero.
    pub(crate) ballot_template: Ballot,

    // The registers are durable, except for changes whose records are not yet synced.
    pub(crate) slots: Slots,

    // Volatile.
    pub(crate) reclaim_cursor: Option<ReclaimCursor>,
    pub(crate) reads: HashedMap<u64, Read>,
    /// The numbers of the pending reads of each key.
    pub(crate) read_numbers_by_key: HashedMap<Key, Vec<u64>>,
    /// Maps the number of each pending proposal, which its timers carry, to its slot.
    pub(crate) proposal_slots: SequenceMap<u64, SlotId>,
    /// The proposal or read that each pending request waits for.
    pub(crate) pending_requests: SequenceMap<Token, PendingOperation>,
    /// Responses of the local acceptor. Each counts only once its record is durable.
    pub(crate) unsynced_responses: Unsynced<LocalResponse>,
    /// Peers that have sent nothing since the driver reported them as unreachable.
    pub(crate) lost_peers: SortedSet<NodeId>,
    /// Peers that have sent nothing since their connection was lost or, in thrifty mode, since they
    /// failed to respond to a request. A thrifty proposer prefers the other peers.
    pub(crate) silent_peers: SortedSet<NodeId>,
    pub(crate) loss_detector: LossDetector,
    /// For each peer, the newest read that asked for a large value of unknown outcome, and that value's instance.
    pub(crate) large_value_reads: SortedMap<NodeId, (Instance, ReadId)>,
    /// The last proposal or read number allocated in this incarnation.
    pub(crate) last_operation_number: u64,
    pub(crate) sticky_negotiation: StickyNegotiation,
    /// The numbers of the proposals that start in round 0 at the end of this batch.
    pub(crate) round_zero_proposal_numbers: VecDeque<u64>,
    #[cfg(feature = "faults")]
    pub(crate) sticky_bug: Option<crate::StickyBug>,
    pub(crate) counters: Counters,
}

/// The operation that serves a request.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum PendingOperation {
    Proposal(SlotId),
    Read(u64),
}

/// Timer IDs. The number identifies a proposal or a read of this incarnation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// The responses to a proposal are overdue.
    Resend(u64),
    /// A proposal's backoff has elapsed.
    Retry(u64),
    /// The responses to a read are overdue, or the value that it found is still undecided.
    Ask(u64),
}

impl Protocol for Paxos {
    type Config = Config;
    type Message = Message;
    type Record = Record;
    type Request = Request;
    type Event = Event;
    type Timer = Timer;
    type Status = Status;

    fn recover(
        config: Config,
        boot: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        let accept_raises_promise = !planted!(config, AcceptDoesNotRaisePromise);
        let mut slots = Slots::default();
        let mut last_lsn = Lsn::ZERO;
        for (lsn, record) in records {
            RecoverError::check_boot(boot, lsn, record.boot_of(config.node()))?;
            slots
                .restore(lsn, record, accept_raises_promise)
                .map_err(|reason| RecoverError { lsn, reason })?;
            last_lsn = lsn;
        }
        let forgets_boot = planted!(config, BallotReused);
        let ballot_template = Ballot {
            round: 0,
            node: config.node(),
            boot: if forgets_boot { Boot(1) } else { boot },
        };
        Ok(Self {
            config,
            boot,
            ballot_template,
            slots,
            reclaim_cursor: None,
            proposal_slots: SequenceMap::new(),
            reads: HashedMap::new(),
            read_numbers_by_key: HashedMap::new(),
            pending_requests: SequenceMap::new(),
            lost_peers: SortedSet::new(),
            unsynced_responses: Unsynced::new(last_lsn),
            silent_peers: SortedSet::new(),
            loss_detector: LossDetector::default(),
            large_value_reads: SortedMap::new(),
            last_operation_number: 0,
            sticky_negotiation: StickyNegotiation::default(),
            round_zero_proposal_numbers: VecDeque::new(),
            #[cfg(feature = "faults")]
            sticky_bug: None,
            counters: Counters::default(),
        })
    }

    fn handle(&mut self, _now: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            // Proposals do not survive a crash, and acceptors only respond to requests.
            Input::Start => self.ask_who_is_sticky(effects),
            Input::Receive { from, message } => self.on_message(from, message, effects),
            Input::Request(request) => self.on_request(request, effects),
            Input::Timer(Timer::Resend(number)) => self.on_resend(number, effects),
            Input::Timer(Timer::Retry(number)) => self.on_retry(number, effects),
            Input::Timer(Timer::Ask(number)) => self.on_read_timeout(number, effects),
            Input::Durable(lsn) => loop {
                let Some(response) = self.unsynced_responses.settle(lsn).next() else {
                    break;
                };
                self.prefetch_local_responses();
                self.on_local_response(response, effects);
            },
            Input::Unreachable(node) => self.on_unreachable(node, effects),
            Input::Reclaim(before_lsn) => self.on_reclaim(before_lsn, effects),
        }
    }

    fn flush(&mut self, _now: Time, effects: &mut Effects<Self>) {
        self.start_round_zero(effects);
    }

    fn status(&self) -> Status {
        self.build_status()
    }
}

impl Paxos {
    fn on_message(&mut self, from: NodeId, message: Message, effects: &mut Effects<Self>) {
        if from == self.config.node() || !self.config.quorums().members().contains(from) {
            self.counters.refused.strangers += 1;
            return;
        }
        self.silent_peers.remove(&from);
        self.lost_peers.remove(&from);
        match message {
            Message::Prepare { instance, ballot } => {
                self.on_prepare(from, instance, ballot, effects);
            }
            Message::Promise { instance, ballot, accepted } => {
                if let Some(slot) = self.slots.find(&instance.key) {
                    self.on_promise(from, slot, instance.version, ballot, accepted, effects);
                }
            }
            Message::Accept { instance, ballot, value } => {
                self.on_accept(from, instance, ballot, value, effects)
            }
            Message::Accepted { instance, ballot } => {
                if let Some(slot) = self.slots.find(&instance.key) {
                    self.on_accepted(from, slot, instance.version, ballot, effects);
                }
            }
            Message::Reject { promised, .. } if !promised.is_sound() => {
                self.counters.refused.unsound_numbers += 1;
            }
            Message::Reject { instance, ballot, promised } => {
                if let Some(slot) = self.slots.find(&instance.key) {
                    self.resend_chosen_value(from, slot, &instance, ballot, effects);
                    self.on_reject(from, slot, instance.version, ballot, promised, effects);
                }
            }
            Message::Chosen { instance, ballot, value } => {
                self.on_chosen(instance, ballot, value, effects)
            }
            Message::Superseded { instance, by } => {
                if let Some(slot) = self.slots.find(&instance.key) {
                    self.on_superseded(slot, instance.version, by, effects);
                }
            }
            Message::Query { key, read } => match read.purpose() {
                Purpose::StickyQuestion if self.is_sticky() => {
                    self.on_sticky_question(from, read.boot, effects);
                }
                // The response to a probe must wait for the disk like any other report.
                _ => self.on_query(from, key, read, effects),
            },
            Message::Report { key: _, read, version, accepted, chosen } => match read.purpose() {
                Purpose::Read { .. } => {
                    self.on_report(from, read, Report { version, accepted, chosen }, effects);
                }
                // An earlier incarnation has asked.
                _ if read.boot != self.boot => {}
                Purpose::StickyQuestion => self.sticky_negotiation.record_consent(from, false),
                Purpose::StickyConsent => self.sticky_negotiation.record_consent(from, true),
                Purpose::LossProbe { probe_number } => {
                    self.on_loss_probe_answered(from, probe_number, effects);
                }
            },
        }
    }

    fn prefetch_local_responses(&self) {
        let responses = self.unsynced_responses.pending();
        if prefetch::starts_batch(responses.len()) {
            let batch = responses.take(prefetch::BATCH_LEN);
            self.slots.prefetch_slots(batch.filter_map(|response| match response {
                LocalResponse::Promise { slot, .. } | LocalResponse::Acceptance { slot, .. } => {
                    Some(*slot)
                }
                LocalResponse::Report { .. } => None,
            }));
        }
    }

    fn on_request(&mut self, request: Request, effects: &mut Effects<Self>) {
        match request {
            Request::Propose { token, instance, value } => {
                self.on_propose(token, instance, value, effects)
            }
            Request::Read { token, key } => self.on_read(token, key, effects),
            Request::Cancel { token } => self.on_cancel(token, effects),
            Request::Forget { instance } => self.on_forget(&instance),
        }
    }

    /// Selects the peers to contact for a quorum of `quorum_size` nodes, including this one: all peers,
    /// or just enough in thrifty mode. Responsive peers rank before silent ones, then members of
    /// `preferred_peers` before the rest. Ties start at the next higher ID, which spreads the load of
    /// different proposers evenly.
    pub(crate) fn select_peers(
        &self,
        quorum_size: usize,
        preferred_peers: Tally,
    ) -> impl Iterator<Item = NodeId> {
        let (own_id, members) = (self.config.node(), self.config.quorums().members());
        let is_thrifty = self.config.options().thrifty;
        let mut peers = [own_id; Members::MAX];
        for (peer, node) in peers.iter_mut().zip(members.others(own_id)) {
            *peer = node;
        }
        peers[..members.count() - 1].sort_unstable_by_key(|node| {
            let is_silent = is_thrifty && self.silent_peers.contains(node);
            (is_silent, !preferred_peers.has(members, *node), *node < own_id, *node)
        });
        let contacted_count = if is_thrifty { quorum_size } else { members.count() };
        peers.into_iter().take(contacted_count - 1)
    }

    /// The slots of the proposals that satisfy `predicate`, oldest first.
    pub(crate) fn proposals_where(&self, predicate: impl Fn(&Proposal) -> bool) -> Vec<SlotId> {
        let slots = self.proposal_slots.values().copied();
        slots.filter(|slot| self.slots.proposal(*slot).is_some_and(&predicate)).collect()
    }

    /// In thrifty mode, marks the peers that are in `contacted_peers` but not in `responders` as silent.
    /// Called when a request has timed out or is cancelled.
    pub(crate) fn mark_silent_peers(&mut self, contacted_peers: Tally, responders: Tally) {
        if self.config.options().thrifty {
            let members = self.config.quorums().members();
            let silent_peers =
                contacted_peers.iter(members).filter(|node| !responders.has(members, *node));
            self.silent_peers.extend(silent_peers);
        }
    }

    /// Allocates the number of a new proposal or read.
    pub(crate) fn allocate_operation_number(&mut self) -> u64 {
        self.last_operation_number += 1;
        self.last_operation_number
    }

    /// Whether the limit on proposals and reads in flight is reached.
    pub(crate) fn is_at_capacity(&self) -> bool {
        self.proposal_slots.len() + self.reads.len() >= self.config.options().running_max
    }
}
