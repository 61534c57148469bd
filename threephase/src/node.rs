//! One node, coordinator and participant: dispatches each input to the role that handles it.

use crate::{
    Config, Message, Record,
    coordinator::Coordinator,
    extensions::status::{Counters, Status},
    flow::queues::PeerProgress,
    participant_state::Participant,
};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use consensus_core::{
    Boot, Early, Effects, IgnoredInEq, Input, Lsn, NodeId, Protocol, RecoverError, Time,
    contract::atomic_commit::{Event, Outcome, Request, Transaction},
    sorted::SortedMap,
};

/// One node of three-phase commit.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ThreePhase {
    pub(crate) config: Config,
    pub(crate) boot: Boot,
    pub(crate) coordinator: Coordinator,
    pub(crate) participant: Participant,
    /// Messages between the two roles of this node. Empty between inputs.
    pub(crate) local_messages: VecDeque<Message>,
    /// The newest known incarnation of each node.
    pub(crate) known_boots: BTreeMap<NodeId, Boot>,
    /// The nodes that were reported unreachable and have not been heard from since.
    pub(crate) unreachable: BTreeSet<NodeId>,
    pub(crate) peer_progress: IgnoredInEq<SortedMap<NodeId, PeerProgress>>,
    pub(crate) counters: Counters,
    /// This node's clock at the latest input. Used for status reports and to postpone timeouts.
    /// Safety never depends on it.
    pub(crate) now: IgnoredInEq<Time>,
}

/// Timer IDs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// A coordinator waits for votes, or for acknowledgements of the pre-commit or the outcome.
    Coordinator(Transaction),
    /// A participant waits for its resource, for the outcome, or until it may forget the
    /// transaction.
    Participant(Transaction),
    /// A candidate waits for reports, or for acknowledgements of its attempt.
    Election(Transaction),
}

impl Protocol for ThreePhase {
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
        let mut node = Self {
            coordinator: Coordinator::new(config.node(), boot),
            participant: Participant::default(),
            local_messages: VecDeque::new(),
            known_boots: BTreeMap::from([(config.node(), boot)]),
            unreachable: BTreeSet::new(),
            peer_progress: IgnoredInEq(SortedMap::new()),
            counters: Counters::default(),
            now: IgnoredInEq::default(),
            config,
            boot,
        };
        for (lsn, record) in records {
            RecoverError::check_boot(boot, lsn, record.boot_of(node.config.node()))?;
            node.replay(lsn, record);
        }
        node.participant.rebuild_in_doubt();
        Ok(node)
    }

    fn handle(&mut self, now: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        *self.now = now;
        match input {
            Input::Start => {
                self.participant.reset_vote_times(now);
                self.coordinator.reset_decision_times(now);
                self.start(effects);
            }
            Input::Receive { from, message } => {
                let own_id = self.config.node();
                if from == own_id || !self.config.members().contains(from) {
                    self.counters.refused.strangers += 1;
                } else {
                    self.record_progress(from, &message);
                    self.on_message(from, message, effects);
                    self.mark_reachable(from, effects);
                }
            }
            Input::Request(request) => self.on_request(request, effects),
            Input::Timer(timer) if self.awaits_queued_message(timer) => {
                let delay = self.config.options().votes;
                effects.set_timer(timer, delay..=delay);
            }
            Input::Timer(Timer::Coordinator(transaction)) => {
                self.on_coordinator_timeout(transaction, effects);
            }
            Input::Timer(Timer::Participant(transaction)) => {
                self.on_participant_timeout(transaction, effects);
            }
            Input::Timer(Timer::Election(transaction)) => {
                self.on_election_timeout(transaction, effects);
            }
            // Nothing to do: the gate holds back the messages that depend on a record, and local
            // messages depend only on earlier records of the same log.
            Input::Durable(_) => {}
            // A lost connection is not yet a failure. Only silence beyond the bound counts as one.
            Input::Unreachable(node) => {
                self.unreachable.insert(node);
            }
            Input::Reclaim(before_lsn) => self.on_reclaim(before_lsn, effects),
        }
        while let Some(message) = self.local_messages.pop_front() {
            self.on_message(self.config.node(), message, effects);
        }
    }

    fn flush(&mut self, _now: Time, _effects: &mut Effects<Self>) {
        // Transactions are independent: there is nothing to coalesce.
    }

    fn status(&self) -> Status {
        self.build_status(usize::MAX)
    }
}

impl ThreePhase {
    fn on_message(&mut self, from: NodeId, message: Message, effects: &mut Effects<Self>) {
        match message {
            Message::CanCommit { transaction, work, participants, oldest_live } => {
                if from == transaction.coordinator && from == oldest_live.coordinator {
                    self.note_boot(from, transaction.boot);
                    self.forget_before(oldest_live, Some(&mut *effects));
                    self.on_can_commit(transaction, work, participants, effects);
                } else {
                    self.counters.refused.foreign_transactions += 1;
                }
            }
            Message::Vote { transaction, yes, reason } => {
                self.on_vote(from, transaction, yes, reason, effects)
            }
            Message::PreCommit { transaction, epoch } => {
                self.on_attempt(from, transaction, epoch, Outcome::Commit, effects);
            }
            Message::PreAbort { transaction, epoch } => {
                self.on_attempt(from, transaction, epoch, Outcome::Abort, effects);
            }
            Message::Attempted { transaction, epoch } => {
                self.on_attempted(from, transaction, epoch, effects);
            }
            Message::DoCommit { transaction } => {
                self.on_decision(transaction, Outcome::Commit, effects);
            }
            Message::DoAbort { transaction } => {
                self.on_decision(transaction, Outcome::Abort, effects);
            }
            Message::Acknowledge { transaction } => {
                self.on_acknowledge(from, transaction, effects);
            }
            Message::Elect { transaction, epoch, participants } => {
                if epoch.node == from {
                    self.on_elect(from, transaction, epoch, &participants, effects);
                } else {
                    self.counters.refused.foreign_transactions += 1;
                }
            }
            Message::Report { transaction, epoch, stage, attempt, recovered } => {
                self.on_report(from, transaction, epoch, (stage, attempt, recovered), effects)
            }
            Message::Refuse { transaction, elected: elected_epoch } => {
                self.on_refuse(transaction, elected_epoch, effects)
            }
            Message::Settle { transaction, outcome, boot } => {
                self.on_settle(from, transaction, outcome, boot, effects)
            }
            Message::Settled { transaction } => self.on_settled(from, transaction, effects),
            Message::Greet {} => {
                let boot = self.boot;
                effects.send(from, Message::Hello { boot });
            }
            Message::Hello { boot } => self.on_hello(from, boot, effects),
        }
    }

    fn on_request(&mut self, request: Request, effects: &mut Effects<Self>) {
        match request {
            Request::Begin { token, work } => self.on_begin(token, work, effects),
            Request::Vote { transaction, vote } => {
                self.on_resource_vote(transaction, vote, effects);
            }
            Request::Abort { transaction } => self.on_abort_request(transaction, effects),
            Request::Done { transaction, kept } => {
                self.on_outcome_applied(transaction, kept, effects)
            }
            Request::Checkpoint { state } => self.on_checkpoint(state, effects),
            Request::FoundPrepared { transactions } => {
                self.on_found_prepared(transactions, effects);
            }
            Request::Inquire { token, transaction } => {
                self.on_inquiry(token, transaction, effects);
            }
            // Not supported: counted, so that an operator sees that the request had no effect.
            Request::DecideByHand { .. } | Request::AcknowledgeDamage { .. } => {
                self.counters.refused.by_hand += 1;
            }
            Request::ListInDoubt { token } => {
                let transactions = self.list_in_doubt(usize::MAX);
                effects.emit(Event::InDoubt { token, transactions });
            }
        }
    }

    /// Sends a message once all forced records are durable. A message to this node is instead
    /// delivered at the end of the current input.
    ///
    /// Local delivery is safe without waiting for the disk. Any record that the receiving role
    /// writes in response comes later in the same log, and any message that it sends waits for the
    /// records of both roles.
    pub(crate) fn send(&mut self, to: NodeId, message: Message, effects: &mut Effects<Self>) {
        if to == self.config.node() {
            self.local_messages.push_back(message);
        } else {
            effects.send(to, message);
        }
    }

    /// Like [`Self::send`], but sends immediately if the record at `required_lsn` is
    /// already durable.
    pub(crate) fn send_after_record(
        &mut self,
        required_lsn: Option<Lsn>,
        to: NodeId,
        message: Message,
        effects: &mut Effects<Self>,
    ) {
        match required_lsn.filter(|lsn| *lsn <= effects.durable()) {
            Some(lsn) if to != self.config.node() => {
                effects.send_early(to, message, Early::Authority(lsn));
            }
            _ => self.send(to, message, effects),
        }
    }
}
