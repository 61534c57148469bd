//! The guarantees AC1 to AC3 of atomic commit. The liveness phase of a run checks termination.

use super::CheckResults;
use crate::{
    NodeId, Token,
    contract::atomic_commit::{Event, Outcome, Request, Transaction, Vote, is_read_only_redo},
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    vec::Vec,
};

#[derive(Default)]
pub(super) struct History {
    /// The participants of transactions that have no ID yet.
    pending_participants: BTreeMap<(NodeId, Token), Vec<NodeId>>,
    transactions: BTreeMap<Transaction, TransactionProgress>,
}

#[derive(Default)]
struct TransactionProgress {
    /// Empty until the coordinator has reported the transaction's ID.
    participants: Vec<NodeId>,
    /// Participants that have voted yes or read-only.
    consenting_nodes: BTreeSet<NodeId>,
    /// Participants that hold prepared writes. An outcome has no effect on the others, which may be
    /// told to roll back the work of a duplicate request.
    prepared_nodes: BTreeSet<NodeId>,
    /// The first outcome, and the node that reached it.
    outcome: Option<(Outcome, NodeId)>,
}

impl History {
    fn progress(&mut self, transaction: Transaction) -> &mut TransactionProgress {
        self.transactions.entry(transaction).or_default()
    }

    pub(super) fn on_request(&mut self, node: NodeId, request: &Request) {
        match request {
            Request::Begin { token, work } => {
                let participants = work.iter().map(|(participant, _)| *participant);
                self.pending_participants.insert((node, *token), participants.collect());
            }
            Request::Vote { transaction, vote } => {
                let has_writes = match vote {
                    Vote::Yes { redo } => !is_read_only_redo(redo),
                    Vote::ReadOnly => false,
                    Vote::No { .. } => return,
                };
                let progress = self.progress(*transaction);
                if progress.consenting_nodes.insert(node) && has_writes {
                    progress.prepared_nodes.insert(node);
                }
            }
            // An operator's heuristic decision is exempt from the guarantees.
            Request::Done { transaction, .. } | Request::DecideByHand { transaction, .. } => {
                self.progress(*transaction).prepared_nodes.remove(&node);
            }
            _ => {}
        }
    }

    pub(super) fn on_event(&mut self, node: NodeId, event: &Event, results: &mut CheckResults) {
        let (transaction, outcome) = match *event {
            Event::Started { token, transaction } => {
                let participants = self.pending_participants.remove(&(node, token));
                self.progress(transaction).participants = participants.unwrap_or_default();
                return;
            }
            Event::Commit { transaction, .. } => (transaction, Outcome::Commit),
            Event::Abort { transaction } => (transaction, Outcome::Abort),
            Event::Ended { transaction, outcome, .. } => (transaction, outcome),
            _ => return,
        };
        let progress = self.progress(transaction);
        if !matches!(event, Event::Ended { .. }) && !progress.prepared_nodes.contains(&node) {
            return;
        }
        let (first_outcome, first_node) = *progress.outcome.get_or_insert((outcome, node));
        results.check("contract_agreement", outcome == first_outcome, || {
            format!(
                "{transaction}: {first_outcome:?} at node {first_node}, {outcome:?} at node {node}"
            )
        });
        if outcome == Outcome::Commit && !progress.participants.is_empty() {
            let consents = |participant| progress.consenting_nodes.contains(participant);
            results.check("contract_validity", progress.participants.iter().all(consents), || {
                format!("node {node} commits {transaction} without the consent of all participants")
            });
        }
    }
}
