//! Safety invariants, checked against durable state instead of the nodes' memory.
//!
//! | property | meaning |
//! |---|---|
//! | `ac1_agreement` | no participant's durable outcome contradicts that of another participant or the coordinator's decision |
//! | `ac2_stability` | no participant changes its outcome, in its log or towards its resource |
//! | `ac3_validity` | a commit is decided only if every participant has durably voted yes or has voted read-only |
//! | `vote_is_prepared` | no yes vote is sent before its `Prepared` record is durable, which is when the participant becomes in doubt |
//! | `decision_is_durable` | no commit is sent before the decision is durable, and no abort contradicts a durable commit |
//! | `acknowledged_is_durable` | no commit is acknowledged or ended before the participants have durably logged it |
//! | `told_is_durable` | a commit reported to a client or resource is durable, and no durable record contradicts a reported outcome |
//!
//! AC4 (if all vote yes and nothing fails, the transaction commits) is tested in
//! `tests/suite/paper.rs`. AC5 (every participant reaches an outcome once failures are repaired) is
//! checked in the simulator's liveness phase. The protocol guarantees nothing about heuristic
//! decisions, so a transaction is not checked at a participant that decided it heuristically.

use crate::{Ballot, Message, Record, TwoPhase};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec::Vec,
};
use consensus_core::{
    Boot, Invariants, NodeId, Violation,
    contract::atomic_commit::{Event, Outcome, Transaction},
};

/// Indexes into [`TwoPhaseInvariants::PROPERTIES`].
#[derive(Clone, Copy)]
enum Property {
    Agreement,
    Stability,
    Validity,
    VoteIsPrepared,
    DecisionIsDurable,
    AcknowledgedIsDurable,
    ReportedIsDurable,
}

/// The durable history of one transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct TransactionHistory {
    prepared_nodes: BTreeSet<NodeId>,
    committed_nodes: BTreeSet<NodeId>,
    aborted_nodes: BTreeSet<NodeId>,
    heuristic_nodes: BTreeSet<NodeId>,
    /// The coordinator's decision.
    decision: Option<Outcome>,
    /// Whether the coordinator logged a second, contradictory decision.
    is_decision_reversed: bool,
    /// The participants that were asked, under presumed commit.
    asked_participants: Vec<NodeId>,
    /// The participants that have to acknowledge.
    participants_to_acknowledge: Vec<NodeId>,
    has_ended: bool,
    /// The read-only participants. Known only from their votes, because they log nothing.
    read_only_voters: BTreeSet<NodeId>,
    /// The participants that have voted no, and in which incarnation.
    no_voters: BTreeMap<NodeId, Boot>,
    resource_outcomes: BTreeMap<NodeId, Outcome>,
}

/// Checks the invariants of one cluster. Each call touches one transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct TwoPhaseInvariants {
    transactions: BTreeMap<Transaction, TransactionHistory>,
    /// Transactions with new durable records since the last check. Properties that span several
    /// nodes are checked only after all their records have been observed.
    changed_transactions: BTreeSet<Transaction>,
    check_counts: [u64; 7],
}

impl TransactionHistory {
    fn outcome(&self) -> Option<Outcome> {
        let committed_node = self.committed_nodes.difference(&self.heuristic_nodes).next();
        self.decision.or(committed_node.map(|_| Outcome::Commit))
    }

    fn disagreement(&self) -> Option<String> {
        let committed_node = self.committed_nodes.difference(&self.heuristic_nodes).next();
        let aborted_node = self.aborted_nodes.difference(&self.heuristic_nodes).next();
        let contradicting_node = match self.decision {
            Some(Outcome::Commit) => aborted_node,
            Some(Outcome::Abort) => committed_node,
            None => aborted_node.filter(|_| committed_node.is_some()),
        };
        contradicting_node.map(|node| {
            format!(
                "decided {:?}, committed at {:?}, aborted at {:?}; node {node} is in the wrong",
                self.decision, self.committed_nodes, self.aborted_nodes
            )
        })
    }

    /// A participant that must acknowledge the decision but has not logged the outcome yet.
    fn lagging_participant(&self, transaction: Transaction) -> Option<NodeId> {
        let agreeing_nodes = match self.decision {
            Some(Outcome::Commit) => &self.committed_nodes,
            Some(Outcome::Abort) | None => &self.aborted_nodes,
        };
        // Only a decision leaves out the read-only participants. The coordinator's vote to itself is
        // not observable as a message.
        let is_read_only = |node: &NodeId| {
            self.decision.is_none()
                && !self.prepared_nodes.contains(node)
                && (self.read_only_voters.contains(node) || *node == transaction.coordinator)
        };
        let mut required_nodes = self.required_ackers().iter().copied();
        required_nodes.find(|node| {
            !agreeing_nodes.contains(node)
                && !self.heuristic_nodes.contains(node)
                && !self.no_voters.contains_key(node)
                && !is_read_only(node)
        })
    }

    /// The participants that must acknowledge, according to the durable records.
    fn required_ackers(&self) -> &[NodeId] {
        match self.decision {
            // An abort under presumed commit is not forced, so assume all participants that were
            // asked.
            None => &self.asked_participants,
            Some(_) => &self.participants_to_acknowledge,
        }
    }

    /// A no vote binds only its own incarnation. A newer one may be asked and vote again.
    fn withdraw_older_no_vote(&mut self, node: NodeId, boot: Boot) {
        let no_vote_boot = self.no_voters.get(&node);
        if no_vote_boot.is_some_and(|no_vote_boot| *no_vote_boot < boot) {
            self.no_voters.remove(&node);
        }
    }

    /// A participant whose vote is missing or no. There must be none if the decision is commit.
    fn missing_yes_vote(&self, transaction: Transaction) -> Option<NodeId> {
        let has_agreed = |node: &NodeId| {
            self.prepared_nodes.contains(node)
                || self.read_only_voters.contains(node)
                // The coordinator's vote to itself is not observable as a message.
                || *node == transaction.coordinator && !self.participants_to_acknowledge.contains(node)
        };
        let participants = self.asked_participants.iter().chain(&self.participants_to_acknowledge);
        let non_voter = participants.copied().find(|node| !has_agreed(node));
        non_voter.or(self.no_voters.keys().next().copied())
    }
}

impl TwoPhaseInvariants {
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
        let Some(history) = self.transactions.get(&transaction) else {
            return Ok(());
        };
        let disagreement = history.disagreement();
        let nodes_with_both_outcomes = history.committed_nodes.intersection(&history.aborted_nodes);
        let unstable_node =
            nodes_with_both_outcomes.copied().find(|node| !history.heuristic_nodes.contains(node));
        let is_decision_reversed = history.is_decision_reversed;
        let is_commit = history.decision == Some(Outcome::Commit);
        let missing_voter = history.missing_yes_vote(transaction).filter(|_| is_commit);
        let is_ended_commit = history.has_ended && is_commit;
        let lagging_node = history.participants_to_acknowledge.iter().copied().find(|node| {
            !history.committed_nodes.contains(node) && !history.heuristic_nodes.contains(node)
        });
        self.check(Property::Stability, unstable_node.is_none() && !is_decision_reversed, || {
            match unstable_node {
                Some(node) => format!("{transaction}: node {node} both committed and aborted"),
                None => format!("{transaction}: its coordinator decided it twice"),
            }
        })?;
        self.check(Property::Agreement, disagreement.is_none(), || {
            format!("{transaction}: {}", disagreement.unwrap_or_default())
        })?;
        if is_commit {
            self.check(Property::Validity, missing_voter.is_none(), || {
                format!("{transaction} was decided to commit without the vote of {missing_voter:?}")
            })?;
        }
        if is_ended_commit {
            self.check(Property::AcknowledgedIsDurable, lagging_node.is_none(), || {
                format!("{transaction} was ended before {lagging_node:?} had committed")
            })?;
        }
        Ok(())
    }

    fn check_resource_outcome(
        &mut self,
        node: NodeId,
        transaction: Transaction,
        outcome: Outcome,
    ) -> Result<(), Violation> {
        let history = self.history_of(transaction);
        if history.heuristic_nodes.contains(&node) {
            return Ok(());
        }
        let first_outcome = *history.resource_outcomes.entry(node).or_insert(outcome);
        let known_outcome = history.outcome();
        let is_consistent = match outcome {
            Outcome::Commit => known_outcome == Some(Outcome::Commit),
            Outcome::Abort => known_outcome != Some(Outcome::Commit),
        };
        self.check(Property::Stability, first_outcome == outcome, || {
            format!(
                "{transaction}: the resource of node {node} was told {first_outcome:?}, then {outcome:?}"
            )
        })?;
        self.check(Property::ReportedIsDurable, is_consistent, || {
            format!("{transaction}: the resource of node {node} was told {outcome:?}, disks say {known_outcome:?}")
        })
    }

    fn check_client_outcome(
        &mut self,
        node: NodeId,
        transaction: Transaction,
        outcome: Outcome,
    ) -> Result<(), Violation> {
        let history = self.history_of(transaction);
        let known_outcome = history.outcome();
        // If no participant voted yes, the commit needs no record.
        let is_consistent = match outcome {
            Outcome::Commit => {
                known_outcome == Some(Outcome::Commit) || history.prepared_nodes.is_empty()
            }
            Outcome::Abort => known_outcome != Some(Outcome::Commit),
        };
        self.check(Property::ReportedIsDurable, is_consistent, || {
            format!(
                "{transaction}: a client at node {node} was told {outcome:?}, disks say {known_outcome:?}"
            )
        })
    }
}

impl Invariants<TwoPhase> for TwoPhaseInvariants {
    const PROPERTIES: &'static [&'static str] = &[
        "ac1_agreement",
        "ac2_stability",
        "ac3_validity",
        "vote_is_prepared",
        "decision_is_durable",
        "acknowledged_is_durable",
        "told_is_durable",
    ];

    fn new(_: &crate::Config) -> Self {
        Self::default()
    }

    fn durable(&mut self, node: NodeId, record: &Record) -> Result<(), Violation> {
        let transaction = match record {
            Record::Collecting { transaction, .. }
            | Record::Decided { transaction, .. }
            | Record::End { transaction }
            | Record::Prepared { transaction, .. }
            | Record::Committed { transaction, .. }
            | Record::Aborted { transaction }
            | Record::ByHand { transaction, .. } => *transaction,
            Record::Damage { .. } | Record::Seen { .. } | Record::Checkpoint { .. } => {
                return Ok(());
            }
        };
        let history = self.history_of(transaction);
        match record {
            Record::Collecting { participants, .. } => {
                history.asked_participants.clone_from(participants)
            }
            Record::Decided { outcome, participants, .. } => {
                history.is_decision_reversed |=
                    history.decision.is_some_and(|earlier_decision| earlier_decision != *outcome);
                history.decision.get_or_insert(*outcome);
                if history.participants_to_acknowledge.is_empty() {
                    history.participants_to_acknowledge.clone_from(participants);
                }
            }
            Record::End { .. } => history.has_ended = true,
            Record::Prepared { participants, .. } => {
                history.prepared_nodes.insert(node);
                // A crash may stop the yes vote. The inquiry after the restart then takes its place.
                if let Some((_, boot)) = participants.iter().find(|(id, _)| *id == node) {
                    history.withdraw_older_no_vote(node, *boot);
                }
            }
            Record::Committed { .. } => {
                history.committed_nodes.insert(node);
            }
            Record::Aborted { .. } => {
                history.aborted_nodes.insert(node);
            }
            Record::ByHand { .. } => {
                history.heuristic_nodes.insert(node);
            }
            Record::Damage { .. } | Record::Seen { .. } | Record::Checkpoint { .. } => {}
        }
        self.changed_transactions.insert(transaction);
        Ok(())
    }

    fn sent(&mut self, node: NodeId, message: &Message) -> Result<(), Violation> {
        match message {
            Message::Vote { transaction, vote, boot } => {
                let history = self.history_of(*transaction);
                if !matches!(vote, Ballot::No(_)) {
                    history.withdraw_older_no_vote(node, *boot);
                }
                match vote {
                    Ballot::Yes => {
                        let is_valid = history.prepared_nodes.contains(&node);
                        self.check(Property::VoteIsPrepared, is_valid, || {
                            format!(
                                "{transaction}: node {node} votes yes and is not prepared on disk"
                            )
                        })
                    }
                    Ballot::No(_) => {
                        // Ignore a no vote that follows the commit or an earlier read-only vote.
                        let voted_read_only = history.read_only_voters.contains(&node);
                        if history.outcome() != Some(Outcome::Commit) && !voted_read_only {
                            history.no_voters.insert(node, *boot);
                        }
                        Ok(())
                    }
                    Ballot::ReadOnly => {
                        history.read_only_voters.insert(node);
                        Ok(())
                    }
                }
            }
            Message::Decision { transaction, outcome, .. } => {
                let history = self.history_of(*transaction);
                let known_outcome = history.outcome();
                // If every participant has the outcome, the inquiry was stale, and the presumption
                // that responds to it is harmless.
                let is_finished = history.lagging_participant(*transaction).is_none()
                    && !history.required_ackers().is_empty();
                let is_valid = match outcome {
                    Outcome::Commit => known_outcome == Some(Outcome::Commit) || is_finished,
                    Outcome::Abort => known_outcome != Some(Outcome::Commit) || is_finished,
                };
                self.check(Property::DecisionIsDurable, is_valid, || {
                    format!(
                        "{transaction}: node {node} says {outcome:?}, disks say {known_outcome:?}"
                    )
                })
            }
            Message::Acknowledge { transaction } => {
                let history = self.history_of(*transaction);
                let is_commit = history.decision == Some(Outcome::Commit);
                let is_valid = history.committed_nodes.contains(&node)
                    || history.heuristic_nodes.contains(&node);
                if !is_commit {
                    return Ok(());
                }
                self.check(Property::AcknowledgedIsDurable, is_valid, || {
                    format!("{transaction}: node {node} acknowledges a commit that its disk does not hold")
                })
            }
            Message::Prepare { .. }
            | Message::CommitOnePhase { .. }
            | Message::Ended { .. }
            | Message::Inquire { .. }
            | Message::Undecided { .. }
            | Message::Greet {}
            | Message::Hello { .. } => Ok(()),
        }
    }

    fn told(&mut self, node: NodeId, event: &Event) -> Result<(), Violation> {
        match event {
            Event::Commit { transaction, .. } => {
                self.check_resource_outcome(node, *transaction, Outcome::Commit)
            }
            Event::Abort { transaction } => {
                self.check_resource_outcome(node, *transaction, Outcome::Abort)
            }
            Event::Ended { transaction, outcome, .. } => {
                self.check_client_outcome(node, *transaction, *outcome)
            }
            Event::Started { .. }
            | Event::Prepare { .. }
            | Event::Restore { .. }
            | Event::Recovered { .. }
            | Event::Forgotten { .. }
            | Event::Blocked { .. }
            | Event::InDoubt { .. }
            | Event::Damage { .. }
            | Event::Rejected { .. } => Ok(()),
        }
    }

    fn stepped(&mut self, _: NodeId, _: &TwoPhase) -> Result<(), Violation> {
        while let Some(transaction) = self.changed_transactions.pop_first() {
            self.check_history(transaction)?;
        }
        Ok(())
    }

    fn judged(&self) -> &[u64] {
        &self.check_counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Presumption;
    use alloc::vec;
    use bytes::Bytes;

    /// Checks a commit whose participant voted no in boot 1, and then prepared in `prepared_boot`
    /// without sending a vote.
    fn check_commit_after_no_vote(prepared_boot: Boot) -> Result<(), Violation> {
        let (coordinator, participant) = (NodeId(1), NodeId(2));
        let transaction = Transaction { coordinator, boot: Boot(1), sequence: 1 };
        let presumption = Presumption::Nothing;
        let mut invariants = TwoPhaseInvariants::default();
        let no_vote = Message::Vote { transaction, vote: Ballot::No(Bytes::new()), boot: Boot(1) };
        invariants.sent(participant, &no_vote)?;
        let prepared_record = Record::Prepared {
            transaction,
            presumption,
            participants: vec![(participant, prepared_boot)],
            redo: Bytes::new(),
        };
        invariants.durable(participant, &prepared_record)?;
        let commit_record = Record::Decided {
            transaction,
            outcome: Outcome::Commit,
            presumption,
            participants: vec![participant],
        };
        invariants.durable(coordinator, &commit_record)?;
        invariants.check_history(transaction)
    }

    #[test]
    fn only_a_newer_incarnation_supersedes_a_no_vote() {
        assert_eq!(check_commit_after_no_vote(Boot(2)), Ok(()));
        let violation = check_commit_after_no_vote(Boot(1)).expect_err("the vote has changed");
        assert_eq!(violation.property, "ac3_validity");
    }
}
