//! Safety invariants, checked against durable state instead of the nodes' memory.
//!
//! | property | meaning |
//! |---|---|
//! | `ac1_agreement` | no node durably commits a transaction that another has durably aborted |
//! | `ac2_stability` | no participant changes its outcome, in its log or towards its resource |
//! | `ac3_validity` | a commit is decided only if all participants have durably voted yes |
//! | `vote_is_durable` | no yes vote is sent before its record is durable |
//! | `attempt_is_durable` | no pre-commit or pre-abort is acknowledged before it is durable |
//! | `report_is_durable` | no site reports to a round before that round is durable |
//! | `told_is_durable` | no commit is reported to a node, a resource or a client before it is durable on some node |
//!
//! AC4 (if all vote yes and nothing fails, the transaction commits) is tested in
//! `tests/suite/cost.rs`. AC5 (all participants reach an outcome once failures are repaired) is
//! checked in the simulator's liveness phase.

use crate::{Epoch, Message, Record, ThreePhase};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};
use consensus_core::{
    Invariants, NodeId, Violation,
    contract::atomic_commit::{Event, Outcome, Transaction},
};

/// Indexes into [`ThreePhaseInvariants::PROPERTIES`].
#[derive(Clone, Copy)]
enum Property {
    Agreement,
    Stability,
    Validity,
    VoteIsDurable,
    AttemptIsDurable,
    ReportIsDurable,
    ReportedCommitIsDurable,
}

/// The durable history of one transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct TransactionHistory {
    participants: Vec<NodeId>,
    yes_voters: BTreeSet<NodeId>,
    joined_epochs: BTreeMap<NodeId, Epoch>,
    attempts: BTreeSet<(NodeId, Epoch)>,
    /// The coordinator that has decided to commit.
    committing_coordinator: Option<NodeId>,
    committed_nodes: BTreeSet<NodeId>,
    aborted_nodes: BTreeSet<NodeId>,
    reported_outcomes: BTreeMap<NodeId, Outcome>,
}

impl TransactionHistory {
    fn is_committed(&self) -> bool {
        self.committing_coordinator.is_some() || !self.committed_nodes.is_empty()
    }
}

/// Checks the invariants of one cluster. Each call touches one transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct ThreePhaseInvariants {
    transactions: BTreeMap<Transaction, TransactionHistory>,
    /// Transactions with new durable records since the last check.
    unchecked_transactions: BTreeSet<Transaction>,
    check_counts: [u64; 7],
}

impl ThreePhaseInvariants {
    fn check(
        &mut self,
        property: Property,
        condition: bool,
        detail: impl FnOnce() -> String,
    ) -> Result<(), Violation> {
        self.check_counts[property as usize] += 1;
        if condition {
            return Ok(());
        }
        Err(Violation { property: Self::PROPERTIES[property as usize], detail: detail() })
    }

    fn history_of(&mut self, transaction: Transaction) -> &mut TransactionHistory {
        self.transactions.entry(transaction).or_default()
    }

    fn check_history(&mut self, transaction: Transaction) -> Result<(), Violation> {
        let history = self.history_of(transaction);
        let contradicting_node =
            history.committed_nodes.intersection(&history.aborted_nodes).next();
        let contradicting_node = contradicting_node.copied();
        let outcomes_agree = !history.is_committed() || history.aborted_nodes.is_empty();
        let (is_committed, committing_coordinator) =
            (history.is_committed(), history.committing_coordinator);
        let (committed_nodes, aborted_nodes) =
            (history.committed_nodes.clone(), history.aborted_nodes.clone());
        let missing_voter =
            history.participants.iter().copied().find(|node| !history.yes_voters.contains(node));
        self.check(Property::Stability, contradicting_node.is_none(), || {
            format!("{transaction}: node {contradicting_node:?} both committed and aborted")
        })?;
        self.check(Property::Agreement, outcomes_agree, || {
            format!(
                "{transaction}: committed at {committed_nodes:?}, aborted at {aborted_nodes:?}, committed by the coordinator {committing_coordinator:?}"
            )
        })?;
        if !is_committed {
            return Ok(());
        }
        self.check(Property::Validity, missing_voter.is_none(), || {
            format!("{transaction} was committed without the vote of {missing_voter:?}")
        })
    }

    fn check_commit_is_durable(
        &mut self,
        node: NodeId,
        transaction: Transaction,
        outcome: Outcome,
    ) -> Result<(), Violation> {
        let is_committed = self.history_of(transaction).is_committed();
        let is_valid = outcome == Outcome::Abort || is_committed;
        self.check(Property::ReportedCommitIsDurable, is_valid, || {
            format!("{transaction}: node {node} tells of a commit that no disk holds")
        })
    }

    /// Checks an outcome reported to a client. A coordinator does not log aborts, so an abort is
    /// checked against the participants' records.
    fn check_client_outcome(
        &mut self,
        node: NodeId,
        transaction: Transaction,
        outcome: Outcome,
    ) -> Result<(), Violation> {
        self.check_commit_is_durable(node, transaction, outcome)?;
        let agrees_with_disks =
            outcome == Outcome::Commit || !self.history_of(transaction).is_committed();
        self.check(Property::Agreement, agrees_with_disks, || {
            format!(
                "{transaction}: a client at node {node} was told of an abort, disks hold a commit"
            )
        })
    }
}

impl Invariants<ThreePhase> for ThreePhaseInvariants {
    const PROPERTIES: &'static [&'static str] = &[
        "ac1_agreement",
        "ac2_stability",
        "ac3_validity",
        "vote_is_durable",
        "attempt_is_durable",
        "report_is_durable",
        "told_is_durable",
    ];

    fn new(_: &crate::Config) -> Self {
        Self::default()
    }

    fn durable(&mut self, node: NodeId, record: &Record) -> Result<(), Violation> {
        let transaction = match record {
            Record::Voted { transaction, .. }
            | Record::Elected { transaction, .. }
            | Record::Attempted { transaction, .. }
            | Record::Decided { transaction, .. }
            | Record::Over { transaction, .. }
            | Record::Effect { transaction, .. }
            | Record::Committed { transaction, .. }
            | Record::End { transaction } => *transaction,
            Record::Checkpoint { .. } => return Ok(()),
        };
        let history = self.history_of(transaction);
        match record {
            Record::Voted { participants, .. } => {
                history.participants = participants.iter().map(|(node, _)| *node).collect();
                history.yes_voters.insert(node);
            }
            Record::Elected { epoch, .. } => {
                let joined_epoch = history.joined_epochs.entry(node).or_insert(*epoch);
                *joined_epoch = (*joined_epoch).max(*epoch);
            }
            Record::Attempted { epoch, .. } => {
                let joined_epoch = history.joined_epochs.entry(node).or_insert(*epoch);
                *joined_epoch = (*joined_epoch).max(*epoch);
                history.attempts.insert((node, *epoch));
            }
            Record::Decided { outcome, .. } | Record::Over { outcome, .. } => {
                match outcome {
                    Outcome::Commit => history.committed_nodes.insert(node),
                    Outcome::Abort => history.aborted_nodes.insert(node),
                };
            }
            Record::Effect { .. } => {
                history.committed_nodes.insert(node);
            }
            Record::Committed { .. } => history.committing_coordinator = Some(node),
            Record::End { .. } | Record::Checkpoint { .. } => {}
        }
        self.unchecked_transactions.insert(transaction);
        Ok(())
    }

    fn sent(&mut self, node: NodeId, message: &Message) -> Result<(), Violation> {
        match message {
            Message::Vote { transaction, yes: true, .. } => {
                let is_valid = self.history_of(*transaction).yes_voters.contains(&node);
                self.check(Property::VoteIsDurable, is_valid, || {
                    format!("{transaction}: node {node} says yes, its disk does not")
                })
            }
            Message::Attempted { transaction, epoch } => {
                let attempts = &self.history_of(*transaction).attempts;
                let is_valid = attempts.contains(&(node, *epoch));
                self.check(Property::AttemptIsDurable, is_valid, || {
                    format!("{transaction}: node {node} acknowledges round {epoch}, its disk does not hold it")
                })
            }
            Message::Report { transaction, epoch, stage, .. } if *stage != crate::Stage::Gone => {
                let history = self.history_of(*transaction);
                let stored_epoch = history.joined_epochs.get(&node).copied();
                // A coordinator that is not a participant has no state to persist.
                let has_not_voted = !history.yes_voters.contains(&node);
                let is_valid = has_not_voted || stored_epoch >= Some(*epoch);
                self.check(Property::ReportIsDurable, is_valid, || {
                    format!("{transaction}: node {node} reports to round {epoch} and has stored {stored_epoch:?}")
                })
            }
            Message::DoCommit { transaction } => {
                self.check_commit_is_durable(node, *transaction, Outcome::Commit)
            }
            _ => Ok(()),
        }
    }

    fn told(&mut self, node: NodeId, event: &Event) -> Result<(), Violation> {
        let (transaction, outcome) = match event {
            Event::Commit { transaction, .. } => (*transaction, Outcome::Commit),
            Event::Abort { transaction } => (*transaction, Outcome::Abort),
            Event::Ended { transaction, outcome, .. } => {
                return self.check_client_outcome(node, *transaction, *outcome);
            }
            _ => return Ok(()),
        };
        let first_outcome =
            *self.history_of(transaction).reported_outcomes.entry(node).or_insert(outcome);
        self.check(Property::Stability, first_outcome == outcome, || {
            format!(
                "{transaction}: the resource of node {node} was told {first_outcome:?}, then {outcome:?}"
            )
        })?;
        self.check_commit_is_durable(node, transaction, outcome)
    }

    fn stepped(&mut self, _: NodeId, _: &ThreePhase) -> Result<(), Violation> {
        while let Some(transaction) = self.unchecked_transactions.pop_first() {
            self.check_history(transaction)?;
        }
        Ok(())
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}
