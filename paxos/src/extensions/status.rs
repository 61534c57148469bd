//! Status of a node, for operators.

use crate::Paxos;
use consensus_core::{Ballot, Boot, NodeId};
use core::hash;

/// A snapshot of one node's state. Counters reset when the node restarts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The node.
    pub node: NodeId,
    /// The node's incarnation.
    pub boot: Boot,
    /// Number of keys for which the acceptor holds a promise or an acceptance.
    pub keys: usize,
    /// Number of keys for which the learner knows a chosen version.
    pub learned: usize,
    /// Number of proposals in flight.
    pub proposals: usize,
    /// Number of reads in flight.
    pub reads: usize,
    /// The highest ballot among the proposals in flight.
    pub ballot: Option<Ballot>,
    /// Number of ballots started.
    pub rounds: u64,
    /// Number of ballots preempted by a higher one.
    pub preempted: u64,
    /// Counts of invalid messages.
    pub refused: Refused,
}

/// Counts of messages that no correct peer sends. A nonzero count indicates a faulty or hostile
/// peer, or a misconfiguration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Refused {
    /// Ballots used by a node that does not own them.
    pub foreign_ballots: u64,
    /// Rounds or versions that are zero or large enough to risk overflow.
    pub unsound_numbers: u64,
    /// A second value for one ballot.
    pub second_values: u64,
    /// Messages from nodes that are not members.
    pub strangers: u64,
}

/// Statistics. Ignored by `Eq` and `Hash`, because they do not affect the node's behavior.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) rounds: u64,
    pub(crate) preempted: u64,
    pub(crate) refused: Refused,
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

impl Paxos {
    pub(crate) fn build_status(&self) -> Status {
        Status {
            node: self.config.node(),
            boot: self.boot,
            keys: self.slots.register_count,
            learned: self.slots.learned_count,
            proposals: self.proposal_slots.len(),
            reads: self.reads.len(),
            ballot: self
                .proposal_slots
                .values()
                .filter_map(|slot| Some(self.slots.proposal(*slot)?.ballot))
                .max(),
            rounds: self.counters.rounds,
            preempted: self.counters.preempted,
            refused: self.counters.refused,
        }
    }
}
