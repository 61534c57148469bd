//! The coordinator: collects votes, decides, sends the decision, and forgets the transaction.

mod first_phase;
mod inquiry;
mod one_phase;
mod second_phase;

use crate::{
    Presumption,
    extensions::garbage::OldestRecord,
    flow::resend::{ParticipantProgress, Wait},
};
use alloc::{collections::BTreeSet, vec::Vec};
use bytes::Bytes;
use consensus_core::{
    Boot, IgnoredInEq, NodeId, Time, Token,
    contract::atomic_commit::{AbortReason, Outcome, Transaction},
    sorted::{NodeSet, SequenceMap, SortedMap},
};

/// The state of the coordinator role.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Coordinator {
    /// The newest transaction of this incarnation.
    pub(crate) newest_transaction: Transaction,
    /// Transactions that the coordinator has not forgotten yet.
    pub(crate) live: SequenceMap<Transaction, LiveTransaction>,
    /// Outcomes of finished transactions, retained only for client inquiries.
    pub(crate) retained_outcomes: SequenceMap<Transaction, (Outcome, AbortReason)>,
    /// The unanswered reminders of the transactions that wait for votes, by recipient.
    pub(crate) reminders: BTreeSet<(NodeId, Transaction)>,
    pub(crate) progress: IgnoredInEq<SortedMap<NodeId, ParticipantProgress>>,
}

/// A transaction that the coordinator has not forgotten yet.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LiveTransaction {
    pub(crate) presumption: Presumption,
    pub(crate) phase: Phase,
    /// The client that began the transaction, until it has received its response. `None` after a
    /// restart.
    pub(crate) token: Option<Token>,
    /// Other clients that are waiting for the outcome.
    pub(crate) inquiries: Vec<Token>,
    /// Number of retransmission rounds of `Prepare` or of the decision.
    pub(crate) retransmission_rounds: u32,
    pub(crate) wait: IgnoredInEq<Wait>,
    /// The oldest record that this transaction depends on.
    pub(crate) oldest_record: OldestRecord,
    /// When the transaction was decided or, until then, when it began. For status reports.
    pub(crate) decided_or_begun_at: IgnoredInEq<Time>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Phase {
    /// Waiting to learn the current incarnation of each participant.
    Greeting { work: SortedMap<NodeId, Bytes> },
    /// Waiting for votes.
    Collecting {
        participants: Vec<(NodeId, Boot)>,
        /// The participants that have not voted, with their work.
        missing: SortedMap<NodeId, Bytes>,
        yes_voters: NodeSet,
        /// The members of `missing` that have reported in this round that they are still working.
        working: NodeSet,
    },
    /// One-phase commit: the only participant decides.
    Delegated { to: NodeId, boot: Boot, work: Bytes },
    /// Decided, and logged if the presumption requires it.
    Decided { outcome: Outcome, reason: AbortReason, unacknowledged: NodeSet },
}

impl LiveTransaction {
    /// Whether a participant may be in doubt about an outcome that the presumption does not supply.
    fn may_owe_outcome(&self) -> bool {
        match &self.phase {
            Phase::Greeting { .. } | Phase::Delegated { .. } => false,
            Phase::Collecting { .. } => true,
            Phase::Decided { outcome, unacknowledged, .. } => {
                self.presumption.acknowledges(*outcome) && !unacknowledged.is_empty()
            }
        }
    }
}

impl Coordinator {
    pub(crate) const fn new(node: NodeId, boot: Boot) -> Self {
        Self {
            newest_transaction: transaction_lower_bound(node, boot),
            live: SequenceMap::new(),
            retained_outcomes: SequenceMap::new(),
            reminders: BTreeSet::new(),
            progress: IgnoredInEq(SortedMap::new()),
        }
    }

    pub(crate) fn has_begun(&self, transaction: Transaction) -> bool {
        transaction.coordinator == self.newest_transaction.coordinator
            && transaction <= self.newest_transaction
    }

    fn next_transaction(&self) -> Transaction {
        Transaction { sequence: self.newest_transaction.sequence + 1, ..self.newest_transaction }
    }

    /// The oldest live transaction, or the next ID if there is none.
    pub(crate) fn oldest_live(&self) -> Transaction {
        let oldest = self.live.first_key_value();
        oldest.map_or_else(|| self.next_transaction(), |(oldest, _)| *oldest)
    }

    /// Marks the recovered unacknowledged decisions as pending since `now`, the startup time.
    pub(crate) fn reset_decision_times(&mut self, now: Time) {
        for live_transaction in self.live.values_mut() {
            *live_transaction.decided_or_begun_at = now;
        }
    }

    /// When the oldest decision that a participant has not acknowledged was made. A one-phase
    /// transaction counts from its start, because it waits for its database in the same way. The
    /// search stops at the oldest, since thousands more may be waiting.
    pub(crate) fn unconfirmed_since(&self) -> Option<Time> {
        let is_unconfirmed = |live_transaction: &&LiveTransaction| match live_transaction.phase {
            Phase::Decided { .. } | Phase::Delegated { .. } => true,
            Phase::Greeting { .. } | Phase::Collecting { .. } => false,
        };
        self.live
            .values()
            .find(is_unconfirmed)
            .map(|live_transaction| *live_transaction.decided_or_begun_at)
    }

    fn retain_outcome(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        reason: AbortReason,
        retained_max: usize,
    ) {
        self.retained_outcomes.insert(transaction, (outcome, reason));
        while self.retained_outcomes.len() > retained_max {
            self.retained_outcomes.pop_first();
        }
    }
}

/// A lower bound for the IDs of all transactions that `coordinator` begins in incarnation `boot`.
pub(crate) const fn transaction_lower_bound(coordinator: NodeId, boot: Boot) -> Transaction {
    Transaction { coordinator, boot, sequence: 0 }
}
