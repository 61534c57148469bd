//! The coordinator: collects votes, sends pre-commits, decides, announces the outcome, and forgets
//! the transaction.

use crate::{
    Config, Message, Record, ThreePhase, Timer,
    config::{backoff, initial_epoch},
    extensions::garbage::OldestRecord,
};
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, Early, Effects, IgnoredInEq, Lsn, NodeId, Time, Token,
    contract::atomic_commit::{AbortReason, Event, Outcome, Reason, Transaction},
    majority,
    sorted::{NodeSet, SequenceMap, SortedMap},
};

/// Maximum number of clients that may wait for one transaction's outcome, besides the client that
/// began it.
const INQUIRIES_MAX: usize = 64;

/// The state of a coordinator.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Coordinator {
    /// The newest transaction of this incarnation.
    last_transaction: Transaction,
    /// Transactions that the coordinator has not forgotten yet.
    pub(crate) live: SequenceMap<Transaction, LiveTransaction>,
    /// Outcomes of finished transactions, retained only for client inquiries.
    finished_outcomes: SequenceMap<Transaction, (Outcome, AbortReason)>,
}

/// A transaction that the coordinator has not forgotten yet.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LiveTransaction {
    pub(crate) participants: Vec<NodeId>,
    pub(crate) phase: Phase,
    /// The client that began the transaction, until it is told the outcome.
    token: Option<Token>,
    /// Other clients that wait for the outcome.
    inquiries: Vec<Token>,
    /// Number of timeouts in this phase, for backoff.
    timeout_count: u32,
    /// The record that must be kept in the log.
    pub(crate) record: OldestRecord,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Phase {
    /// Waiting to learn the current incarnation of each participant.
    AwaitingBoots { work: SortedMap<NodeId, Bytes> },
    /// Waiting for votes.
    CollectingVotes { yes: NodeSet },
    /// All have voted yes. `is_deposed` is true once an election has taken over the decision.
    PreCommitting { acked_by: NodeSet, is_deposed: bool },
    /// Decided. A commit is also logged.
    Decided {
        outcome: Outcome,
        reason: AbortReason,
        unacknowledged: NodeSet,
        /// When the transaction was decided, on this node's clock.
        decided_at: IgnoredInEq<Time>,
    },
}

/// The reason to report for an outcome that the participants decided without their coordinator.
pub(crate) const fn reason_for_participant_decision(outcome: Outcome) -> AbortReason {
    match outcome {
        Outcome::Commit => AbortReason::None,
        Outcome::Abort => AbortReason::Recovery,
    }
}

impl LiveTransaction {
    /// A commit recovered from the log, with the participants that may not have received it.
    pub(crate) fn recovered_commit(participants: Vec<NodeId>, record: OldestRecord) -> Self {
        Self {
            phase: Phase::Decided {
                outcome: Outcome::Commit,
                reason: AbortReason::None,
                unacknowledged: participants.iter().copied().collect(),
                decided_at: IgnoredInEq::default(),
            },
            participants,
            token: None,
            inquiries: Vec::new(),
            timeout_count: 0,
            record,
        }
    }
}

impl Coordinator {
    pub(crate) const fn new(node: NodeId, boot: Boot) -> Self {
        Self {
            last_transaction: Transaction { coordinator: node, boot, sequence: 0 },
            live: SequenceMap::new(),
            finished_outcomes: SequenceMap::new(),
        }
    }

    fn next_transaction(&self) -> Transaction {
        Transaction { sequence: self.last_transaction.sequence + 1, ..self.last_transaction }
    }

    /// The oldest live transaction of this incarnation, or the next ID if there is none.
    fn oldest_live(&self) -> Transaction {
        let incarnation_start = Transaction { sequence: 0, ..self.last_transaction };
        let oldest = self.live.range(incarnation_start..).next();
        oldest.map_or_else(|| self.next_transaction(), |(oldest, _)| *oldest)
    }

    /// Marks the recovered unacknowledged decisions as pending since `now`, the startup time.
    pub(crate) fn reset_decision_times(&mut self, now: Time) {
        for live_transaction in self.live.values_mut() {
            if let Phase::Decided { decided_at, .. } = &mut live_transaction.phase {
                **decided_at = now;
            }
        }
    }

    /// When the oldest decision that a participant has not acknowledged was made.
    pub(crate) fn oldest_unacknowledged_at(&self) -> Option<Time> {
        self.live.values().find_map(|live_transaction| match &live_transaction.phase {
            Phase::Decided { decided_at, .. } => Some(**decided_at),
            Phase::AwaitingBoots { .. }
            | Phase::CollectingVotes { .. }
            | Phase::PreCommitting { .. } => None,
        })
    }

    fn remember_outcome(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        reason: AbortReason,
        config: &Config,
    ) {
        self.finished_outcomes.insert(transaction, (outcome, reason));
        while self.finished_outcomes.len() > config.options().remembered_max {
            self.finished_outcomes.pop_first();
        }
    }
}

// First phase.
impl ThreePhase {
    pub(crate) fn on_begin(
        &mut self,
        token: Token,
        work: Vec<(NodeId, Bytes)>,
        effects: &mut Effects<Self>,
    ) {
        if let Some(reason) = self.rejection_reason(&work) {
            return effects.emit(Event::Rejected { token, reason });
        }
        let transaction = self.coordinator.next_transaction();
        self.coordinator.last_transaction = transaction;
        let participants: Vec<_> = work.iter().map(|(node, _)| *node).collect();
        for node in &participants {
            if !self.known_boots.contains_key(node) || self.unreachable.contains(node) {
                effects.send_early(*node, Message::Greet {}, Early::Authority(Lsn::ZERO));
            }
        }
        let live_transaction = LiveTransaction {
            participants,
            phase: Phase::AwaitingBoots { work: work.into_iter().collect() },
            token: Some(token),
            inquiries: Vec::new(),
            timeout_count: 0,
            record: OldestRecord::NONE,
        };
        // Recovery rejects a log that holds a commit of this incarnation.
        let replaced_transaction = self.coordinator.live.insert(transaction, live_transaction);
        assert!(
            replaced_transaction.is_none(),
            "a transaction ID is used only once: {transaction:?}"
        );
        // The transaction ID is unique without a record: it contains the boot number, which was
        // durable before startup.
        effects.emit_early(Event::Started { token, transaction }, Early::Authority(Lsn::ZERO));
        let vote_timeout = self.config.options().votes;
        effects.set_timer(Timer::Coordinator(transaction), vote_timeout..=vote_timeout);
        self.send_can_commit(transaction, effects);
    }

    /// Why a new transaction must be rejected, or `None` if it may begin.
    fn rejection_reason(&self, work: &[(NodeId, Bytes)]) -> Option<Reason> {
        let distinct_nodes: NodeSet = work.iter().map(|(node, _)| *node).collect();
        let is_member = |node| self.config.members().contains(node);
        if !self.config.coordinates() {
            Some(Reason::NotCoordinator { hint: self.config.options().coordinator })
        } else if distinct_nodes.is_empty()
            || distinct_nodes.len() < work.len()
            || !distinct_nodes.iter().all(is_member)
        {
            Some(Reason::BadParticipants)
        } else if self.coordinator.live.len() >= self.config.options().running_max {
            Some(Reason::Busy)
        } else {
            None
        }
    }

    /// Resumes the transactions that wait for incarnations, after a node has been heard from.
    pub(crate) fn resume_awaiting_boots(&mut self, effects: &mut Effects<Self>) {
        let live_transactions = self.coordinator.live.iter();
        let awaiting_boots: Vec<_> = live_transactions
            .filter(|(_, live_transaction)| {
                matches!(live_transaction.phase, Phase::AwaitingBoots { .. })
            })
            .map(|(transaction, _)| *transaction)
            .collect();
        for transaction in awaiting_boots {
            self.send_can_commit(transaction, effects);
        }
    }

    /// Sends `CanCommit` once all participants are reachable and their incarnations are known.
    fn send_can_commit(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let oldest_live = self.coordinator.oldest_live();
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        let Phase::AwaitingBoots { work } = &mut live_transaction.phase else {
            return;
        };
        // While one participant is down, the others would do their work and hold locks for nothing.
        let is_unreachable = |node: &NodeId| self.unreachable.contains(node);
        if live_transaction.participants.iter().any(is_unreachable) {
            return;
        }
        let boots = &self.known_boots;
        let with_boot = |node: &NodeId| Some((*node, *boots.get(node)?));
        let Some(participants) =
            live_transaction.participants.iter().map(with_boot).collect::<Option<Vec<_>>>()
        else {
            return;
        };
        let work = core::mem::take(work);
        live_transaction.phase = Phase::CollectingVotes { yes: NodeSet::default() };
        let participant_lists = core::iter::repeat_n(participants, work.len());
        for ((node, work), participants) in work.into_iter().zip(participant_lists) {
            let message = Message::CanCommit { transaction, work, participants, oldest_live };
            // `CanCommit` does not bind the sender, so it depends on no record.
            self.send_after_record(Some(Lsn::ZERO), node, message, effects);
        }
    }

    pub(crate) fn on_vote(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        is_yes: bool,
        reason: Bytes,
        effects: &mut Effects<Self>,
    ) {
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        let Phase::CollectingVotes { yes: yes_voters } = &mut live_transaction.phase else {
            return;
        };
        if !live_transaction.participants.contains(&from) {
            self.counters.refused.foreign_transactions += 1;
        } else if !is_yes {
            let reason = AbortReason::VotedNo { node: from, reason };
            self.decide(transaction, Outcome::Abort, reason, effects);
        } else if yes_voters.insert(from) && yes_voters.len() == live_transaction.participants.len()
        {
            self.pre_commit(transaction, effects);
        }
    }
}

// Second phase.
impl ThreePhase {
    fn pre_commit(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        // The termination protocol takes a pre-committed site as proof that all have voted yes
        // [Skeen81]. The coordinator logs nothing here: after a crash, the participants decide.
        let has_all_votes = matches!(
            &live_transaction.phase,
            Phase::CollectingVotes { yes } if yes.len() == live_transaction.participants.len()
        );
        assert!(
            has_all_votes || planted!(self.config, SilenceIsConsent),
            "a pre-commit needs every vote: {transaction:?}"
        );
        live_transaction.phase =
            Phase::PreCommitting { acked_by: NodeSet::default(), is_deposed: false };
        live_transaction.timeout_count = 0;
        self.send_phase_message(transaction, effects);
    }

    /// The commit rule: commits once all sites (classic) or a majority (quorum) have acknowledged
    /// this coordinator's own pre-commit.
    pub(crate) fn on_pre_commit_ack(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        let participant_count = live_transaction.participants.len();
        let Phase::PreCommitting { acked_by, is_deposed } = &mut live_transaction.phase else {
            return;
        };
        if live_transaction.participants.contains(&from) {
            acked_by.insert(from);
        }
        // A quorum of acknowledgements is valid even if another node has been elected since. In
        // classic mode, acknowledgements count only until an election starts.
        let can_commit = match self.config.is_classic() {
            true => !*is_deposed && acked_by.len() == participant_count,
            false => acked_by.len() >= majority(participant_count),
        };
        if can_commit {
            self.decide(transaction, Outcome::Commit, AbortReason::None, effects);
        }
    }

    /// Handles an election for this coordinator's transaction. After the pre-commit, the
    /// coordinator leaves the decision to the election. Before it has all votes, it aborts
    /// immediately, which is always safe.
    pub(crate) fn depose(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let live_transaction = self.coordinator.live.get_mut(&transaction);
        match live_transaction.map(|live_transaction| &mut live_transaction.phase) {
            Some(Phase::AwaitingBoots { .. } | Phase::CollectingVotes { .. }) => {
                self.decide(transaction, Outcome::Abort, AbortReason::Recovery, effects);
            }
            Some(Phase::PreCommitting { is_deposed, .. }) => *is_deposed = true,
            Some(Phase::Decided { .. }) | None => {}
        }
    }
}

// Third phase.
impl ThreePhase {
    pub(crate) fn decide(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        reason: AbortReason,
        effects: &mut Effects<Self>,
    ) {
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        assert!(
            !matches!(live_transaction.phase, Phase::Decided { .. }),
            "a decision never changes: {transaction:?}"
        );
        // If no participant has been asked to vote, none needs the outcome.
        let has_sent_can_commit = !matches!(live_transaction.phase, Phase::AwaitingBoots { .. });
        let recipients =
            live_transaction.participants.iter().copied().filter(|_| has_sent_can_commit);
        live_transaction.phase = Phase::Decided {
            outcome,
            reason: reason.clone(),
            unacknowledged: recipients.collect(),
            decided_at: self.now,
        };
        live_transaction.timeout_count = 0;
        if outcome == Outcome::Commit {
            let participants = live_transaction.participants.clone();
            live_transaction.record =
                OldestRecord::new(effects.persist(Record::Committed { transaction, participants }));
        }
        for token in
            live_transaction.token.take().into_iter().chain(live_transaction.inquiries.drain(..))
        {
            let reason = reason.clone();
            effects.emit(Event::Ended { token, transaction, outcome, reason });
        }
        self.counters.count_outcome(outcome);
        if has_sent_can_commit {
            self.send_phase_message(transaction, effects);
        } else {
            self.finish_transaction(transaction, effects);
        }
    }

    pub(crate) fn on_acknowledge(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let live_transaction = self.coordinator.live.get_mut(&transaction);
        if let Some(Phase::Decided { unacknowledged, .. }) =
            live_transaction.map(|live_transaction| &mut live_transaction.phase)
        {
            unacknowledged.remove(&from);
            if unacknowledged.is_empty() {
                self.finish_transaction(transaction, effects);
            }
        }
    }

    fn finish_transaction(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let Some(live_transaction) = self.coordinator.live.remove(&transaction) else {
            return;
        };
        effects.cancel_timer(Timer::Coordinator(transaction));
        if let Phase::Decided { outcome, reason, unacknowledged, .. } = live_transaction.phase {
            // `oldest_live` may now pass this transaction, and the participants then discard it.
            assert!(
                unacknowledged.is_empty(),
                "{transaction:?} is forgotten while a participant may need its outcome"
            );
            if outcome == Outcome::Commit {
                effects.persist_lazily(Record::End { transaction });
            }
            self.coordinator.remember_outcome(transaction, outcome, reason, &self.config);
        }
    }
}

// Timeouts and clients.
impl ThreePhase {
    pub(crate) fn on_coordinator_timeout(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        live_transaction.timeout_count += 1;
        match &live_transaction.phase {
            Phase::AwaitingBoots { work } => {
                let is_known = |node: &NodeId| self.known_boots.contains_key(node);
                let is_unreachable = |node: &NodeId| self.unreachable.contains(node);
                let unresponsive_node =
                    work.keys().copied().find(|node| is_unreachable(node) || !is_known(node));
                let node = unresponsive_node.unwrap_or(transaction.coordinator);
                let reason = AbortReason::Timeout { node };
                self.decide(transaction, Outcome::Abort, reason, effects);
            }
            Phase::CollectingVotes { yes } => {
                if planted!(self.config, SilenceIsConsent) {
                    return self.pre_commit(transaction, effects);
                }
                let unresponsive_node =
                    live_transaction.participants.iter().find(|node| !yes.contains(node));
                let node = unresponsive_node.copied().unwrap_or(transaction.coordinator);
                let reason = AbortReason::Timeout { node };
                self.decide(transaction, Outcome::Abort, reason, effects);
            }
            // In classic mode, an unresponsive participant has failed and will ask for the outcome
            // when it recovers. At least one acknowledgement is required: if all sites fail now,
            // one participant must know that a commit was possible.
            Phase::PreCommitting { acked_by, is_deposed } => {
                if self.config.is_classic() && !is_deposed && !acked_by.is_empty() {
                    self.decide(transaction, Outcome::Commit, AbortReason::None, effects);
                } else {
                    self.send_phase_message(transaction, effects);
                }
            }
            Phase::Decided { .. } => self.send_phase_message(transaction, effects),
        }
    }

    /// Sends this phase's message to all participants that have not responded, and sets the timer.
    pub(crate) fn send_phase_message(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let Some(live_transaction) = self.coordinator.live.get(&transaction) else {
            return;
        };
        let (message, recipients, required_lsn): (_, NodeSet, _) = match &live_transaction.phase {
            Phase::AwaitingBoots { .. } | Phase::CollectingVotes { .. } => return,
            Phase::PreCommitting { acked_by, .. } => {
                let unresponsive_nodes =
                    live_transaction.participants.iter().filter(|node| !acked_by.contains(node));
                let epoch = initial_epoch(transaction);
                (
                    Message::PreCommit { transaction, epoch },
                    unresponsive_nodes.copied().collect(),
                    self.own_vote_lsn(transaction),
                )
            }
            Phase::Decided { outcome, unacknowledged, .. } => {
                (Message::decision(transaction, *outcome), unacknowledged.clone(), None)
            }
        };
        let timeout_range =
            backoff(self.config.options().bound.saturating_mul(2), live_transaction.timeout_count);
        for node in recipients.iter() {
            self.send_after_record(required_lsn, node, message.clone(), effects);
        }
        effects.set_timer(Timer::Coordinator(transaction), timeout_range);
    }

    /// The LSN of this node's own yes vote. A pre-commit depends on it as on every other vote: if
    /// the record were lost, this node would never have voted while others are ready to commit.
    ///
    /// This node's own pre-commit need not be durable first. It is just one of the acknowledgements
    /// that are counted, and the decision comes later in the same log.
    fn own_vote_lsn(&self, transaction: Transaction) -> Option<Lsn> {
        let participation = self.participant.transactions.get(&transaction);
        participation.map_or(Some(Lsn::ZERO), |participation| participation.record.lsn())
    }

    pub(crate) fn on_abort_request(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let live_transaction = self.coordinator.live.get(&transaction);
        if let Some(Phase::AwaitingBoots { .. } | Phase::CollectingVotes { .. }) =
            live_transaction.map(|l| &l.phase)
        {
            self.decide(transaction, Outcome::Abort, AbortReason::Asked, effects);
        }
    }

    pub(crate) fn on_inquiry(
        &mut self,
        token: Token,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let coordinator = transaction.coordinator;
        if coordinator != self.config.node() && self.config.members().contains(coordinator) {
            // Only the transaction's coordinator knows. A transaction that is unknown here may be
            // in flight, or committed on other nodes.
            let reason = Reason::NotCoordinator { hint: Some(coordinator) };
            return effects.emit(Event::Rejected { token, reason });
        }
        let ended_event = |outcome, reason| Event::Ended { token, transaction, outcome, reason };
        if let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) {
            match &live_transaction.phase {
                Phase::Decided { outcome, reason, .. } => {
                    effects.emit(ended_event(*outcome, reason.clone()))
                }
                _ if live_transaction.inquiries.len() >= INQUIRIES_MAX => {
                    let reason = Reason::Busy;
                    effects.emit(Event::Rejected { token, reason });
                }
                _ => live_transaction.inquiries.push(token),
            }
        } else if let Some((outcome, reason)) = self.coordinator.finished_outcomes.get(&transaction)
        {
            effects.emit(ended_event(*outcome, reason.clone()));
        } else if let Some(participation) = self.participant.transactions.get_mut(&transaction) {
            // This node has restarted since, so the participants finish the transaction. This node
            // is one of them.
            match participation.outcome() {
                Some(outcome) => {
                    effects.emit(ended_event(outcome, reason_for_participant_decision(outcome)))
                }
                None if participation.inquiries.len() >= INQUIRIES_MAX => {
                    let reason = Reason::Busy;
                    effects.emit(Event::Rejected { token, reason });
                }
                None => participation.inquiries.push(token),
            }
        } else {
            // Either decided long ago, or left to the participants when this node restarted. They
            // may not have decided yet.
            effects.emit(Event::Forgotten { token, transaction });
        }
    }
}
