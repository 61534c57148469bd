//! Status of a node, for operators.

use crate::{Mode, ThreePhase};
use alloc::{format, string::String, vec::Vec};
use consensus_core::{
    Boot, NodeId, Time,
    contract::atomic_commit::{Outcome, Transaction},
};
use core::hash;

/// Maximum number of in-doubt transactions listed in the status text.
const IN_DOUBT_LISTED_MAX: usize = 100;

/// A snapshot of one node's state. Counters reset when the node restarts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The node.
    pub node: NodeId,
    /// The node's incarnation.
    pub boot: Boot,
    /// The termination protocol.
    pub mode: Mode,
    /// Number of transactions at this coordinator that are in flight or not acknowledged by all
    /// participants.
    pub live: usize,
    /// The in-doubt transactions, each with the nodes that could resolve it.
    pub in_doubt: Vec<(Transaction, Vec<NodeId>)>,
    /// When the oldest of them became in doubt, on this node's clock. A recovered transaction
    /// counts from startup.
    pub oldest_in_doubt: Option<Time>,
    /// Number of transactions that this participant is executing or retains.
    pub parts: usize,
    /// Number of commits that no checkpoint of the resource covers.
    pub uncovered: usize,
    /// Transactions committed by this coordinator.
    pub committed: u64,
    /// Transactions aborted by this coordinator.
    pub aborted: u64,
    /// Number of elections that this node has started to finish an orphaned transaction.
    pub elections: u64,
    /// Number of commits that reached this node before a pre-commit did.
    pub skipped: u64,
    /// Counts of invalid messages and requests.
    pub refused: Refused,
}

/// Counts of messages that no correct peer sends. A nonzero count indicates a faulty or hostile
/// peer, a misconfiguration or, in classic mode, a network that violates the assumptions.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Refused {
    /// Messages from nodes that are not members.
    pub strangers: u64,
    /// Messages about a transaction or round that the sender does not own, or that does not involve
    /// this node.
    pub foreign_transactions: u64,
    /// Outcomes that contradict an earlier one: **atomicity is lost**.
    pub reversed_outcomes: u64,
    /// Requests for heuristic decisions, which this protocol does not support.
    pub by_hand: u64,
}

/// Statistics. Ignored by `Eq` and `Hash`, because they do not affect the node's behavior.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    committed: u64,
    aborted: u64,
    pub(crate) elections: u64,
    pub(crate) skipped_pre_commits: u64,
    pub(crate) refused: Refused,
}

impl Counters {
    pub(crate) const fn count_outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Commit => self.committed += 1,
            Outcome::Abort => self.aborted += 1,
        }
    }
}

impl PartialEq for Counters {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Counters {}

impl hash::Hash for Counters {
    fn hash<H: hash::Hasher>(&self, _: &mut H) {}
}

impl ThreePhase {
    /// The status as text, which stays short even with thousands of in-doubt transactions.
    pub(crate) fn status_summary(&self) -> String {
        let (in_doubt_count, status) =
            (self.participant.in_doubt.len(), self.build_status(IN_DOUBT_LISTED_MAX));
        match in_doubt_count > IN_DOUBT_LISTED_MAX {
            true => {
                format!(
                    "{in_doubt_count} transactions are in doubt, of which {IN_DOUBT_LISTED_MAX} are named; {status:?}"
                )
            }
            false => format!("{status:?}"),
        }
    }

    /// The status, with at most `list_limit` in-doubt transactions listed.
    pub(crate) fn build_status(&self, list_limit: usize) -> Status {
        debug_assert!(self.participant.in_doubt_is_consistent());
        Status {
            node: self.config.node(),
            boot: self.boot,
            mode: self.config.options().mode,
            live: self.coordinator.live.len(),
            in_doubt: self.list_in_doubt(list_limit),
            oldest_in_doubt: self.participant.oldest_in_doubt_since(),
            parts: self.participant.transactions.len(),
            uncovered: self.participant.redo_log.len(),
            committed: self.counters.committed,
            aborted: self.counters.aborted,
            elections: self.counters.elections,
            skipped: self.counters.skipped_pre_commits,
            refused: self.counters.refused,
        }
    }
}
