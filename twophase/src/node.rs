//! One node, both coordinator and participant: dispatches each input to one of the two roles.

use crate::{
    Config, Message, Record,
    coordinator::Coordinator,
    extensions::status::{Counters, Status},
    participant_state::Participant,
};
use alloc::collections::{BTreeMap, VecDeque};
use consensus_core::{
    Boot, Effects, IgnoredInEq, Input, Lsn, NodeId, Protocol, RecoverError, Time,
    contract::atomic_commit::{Event, Request, Transaction},
    queue_progress::CoordinatorProgress,
    sorted::SortedMap,
};

/// One node of two-phase commit.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct TwoPhase {
    pub(crate) config: Config,
    pub(crate) boot: Boot,
    pub(crate) coordinator: Coordinator,
    pub(crate) participant: Participant,
    /// Messages between the two roles of this node. Empty between inputs.
    pub(crate) local_messages: VecDeque<Message>,
    /// The newest known incarnation of each node.
    pub(crate) known_boots: BTreeMap<NodeId, Boot>,
    pub(crate) coordinator_progress: IgnoredInEq<SortedMap<NodeId, CoordinatorProgress>>,
    pub(crate) counters: Counters,
    /// This node's clock at the latest input. Used for status reports and to postpone timeouts.
    /// Safety never depends on it.
    pub(crate) now: IgnoredInEq<Time>,
}

/// Timer IDs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Timer {
    /// Votes are overdue.
    Votes(Transaction),
    /// Acknowledgements are overdue.
    Acknowledgements(Transaction),
    /// The outcome is overdue.
    Outcome(Transaction),
}

impl Protocol for TwoPhase {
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
        let forgets_boot = planted!(config, IdReused);
        let transaction_id_boot = if forgets_boot { Boot(1) } else { boot };
        let mut node = Self {
            coordinator: Coordinator::new(config.node(), transaction_id_boot),
            participant: Participant::default(),
            local_messages: VecDeque::new(),
            known_boots: BTreeMap::from([(config.node(), boot)]),
            coordinator_progress: IgnoredInEq(SortedMap::new()),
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
                self.participant.reset_in_doubt_times(now);
                self.coordinator.reset_decision_times(now);
                self.start(effects);
            }
            Input::Receive { from, message } => {
                let own_id = self.config.node();
                if from == own_id || !self.config.members().contains(from) {
                    self.counters.refused.strangers += 1;
                } else {
                    self.on_message(from, message, effects);
                }
            }
            Input::Request(request) => self.on_request(request, effects),
            Input::Timer(Timer::Votes(transaction)) => self.on_vote_timeout(transaction, effects),
            Input::Timer(Timer::Acknowledgements(transaction)) => {
                self.on_ack_timeout(transaction, effects);
            }
            Input::Timer(Timer::Outcome(transaction)) => {
                self.on_outcome_timeout(transaction, effects)
            }
            // Nothing to do: the gate holds back the effects that depend on a record, and local
            // messages depend only on earlier records of the same log.
            Input::Durable(_) => {}
            Input::Unreachable(node) => self.on_unreachable(node, effects),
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

impl TwoPhase {
    fn on_message(&mut self, from: NodeId, message: Message, effects: &mut Effects<Self>) {
        match message {
            Message::Prepare { transaction, work, participants, presumption, oldest_live } => {
                if self.accept_request(from, transaction, oldest_live, effects) {
                    self.on_prepare(transaction, work, participants, presumption, effects);
                }
            }
            Message::Vote { transaction, vote, boot } => {
                self.on_vote(from, transaction, vote, boot, effects)
            }
            Message::Decision { transaction, outcome, presumption, oldest_live } => {
                if let Some(oldest_live) = oldest_live
                    && from == oldest_live.coordinator
                {
                    self.forget_before(oldest_live);
                    let progress = self.coordinator_progress.entry(from).or_default();
                    progress.decisions.record(transaction, *self.now);
                }
                let resolves_probe = self.is_probe(transaction);
                self.on_decision(transaction, outcome, presumption, effects);
                match resolves_probe {
                    true if from == transaction.coordinator => {
                        self.reset_inquiry_backoff(from, effects)
                    }
                    // Another participant knew the outcome, so the coordinator may still be down.
                    true => self.probe_with_next(transaction.coordinator, effects),
                    false => {}
                }
            }
            Message::Acknowledge { transaction } => {
                self.on_acknowledge(from, transaction, effects);
            }
            Message::CommitOnePhase { transaction, work, boot, oldest_live } => {
                if self.accept_request(from, transaction, oldest_live, effects) {
                    self.on_commit_one_phase(transaction, work, boot, effects);
                }
            }
            Message::Ended { transaction, outcome, reason } => {
                self.on_one_phase_outcome(from, transaction, outcome, reason, effects)
            }
            Message::Inquire { transaction, presumption, boot } => {
                self.on_inquire(from, transaction, presumption, boot, effects)
            }
            Message::Undecided { transaction } => {
                if transaction.coordinator == self.config.node() {
                    self.on_working(from, transaction);
                }
                self.on_undecided(from, transaction);
                if from == transaction.coordinator && self.is_probe(transaction) {
                    self.reset_inquiry_backoff(from, effects);
                }
            }
            Message::Greet {} => {
                let boot = self.boot;
                effects.send(from, Message::Hello { boot });
                self.reset_inquiry_backoff(from, effects);
                self.inquire_about_backlog(from, effects);
            }
            Message::Hello { boot } => {
                self.on_hello(from, boot, effects);
                self.resend_lost_work(from, effects);
            }
        }
    }

    /// Whether `from` may ask this participant to work on `transaction`. If so, notes what the
    /// request shows about that coordinator.
    fn accept_request(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        oldest_live: Transaction,
        effects: &mut Effects<Self>,
    ) -> bool {
        if from != transaction.coordinator || from != oldest_live.coordinator {
            self.counters.refused.foreign_transactions += 1;
            return false;
        }
        // The ID names the sender's incarnation. Its `Hello` may have been lost, and nothing else
        // need show that it is back.
        self.on_hello(from, transaction.boot, effects);
        self.forget_before(oldest_live);
        self.coordinator_progress.entry(from).or_default().work.record(transaction, *self.now);
        true
    }

    fn on_request(&mut self, request: Request, effects: &mut Effects<Self>) {
        match request {
            Request::Begin { token, work } => self.on_begin(token, work, effects),
            Request::Vote { transaction, vote } => {
                self.on_resource_vote(transaction, vote, effects)
            }
            Request::Abort { transaction } => self.on_abort_request(transaction, effects),
            Request::Done { transaction, kept } => self.on_done(transaction, kept, effects),
            Request::Checkpoint { state } => self.on_checkpoint(state, effects),
            Request::FoundPrepared { transactions } => {
                self.on_found_prepared(transactions, effects);
            }
            Request::Inquire { token, transaction } => {
                self.on_client_inquiry(token, transaction, effects);
            }
            Request::DecideByHand { transaction, outcome } => {
                self.on_heuristic_decision(transaction, outcome, effects)
            }
            Request::ListInDoubt { token } => {
                let transactions = self.list_undecided();
                effects.emit(Event::InDoubt { token, transactions });
            }
            Request::AcknowledgeDamage { transaction } => {
                if self.participant.acknowledge_damage(transaction) {
                    effects.persist_lazily(Record::Seen { transaction });
                }
            }
        }
    }

    /// Sends a message once all forced records are durable. A message to this node is instead
    /// delivered at the end of the current input.
    ///
    /// Local delivery is safe without waiting for the disk. Any record that the receiving role
    /// writes in response comes later in the same log, and any message that it sends waits for the
    /// records of both roles.
    pub(crate) fn send_or_queue_local(
        &mut self,
        to: NodeId,
        message: Message,
        effects: &mut Effects<Self>,
    ) {
        if to == self.config.node() {
            self.local_messages.push_back(message);
        } else {
            effects.send(to, message);
        }
    }
}
