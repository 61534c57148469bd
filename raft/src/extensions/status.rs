//! The status of a node, for operators.

use crate::flow::progress::{Progress, ReplicationState};
use alloc::vec::Vec;
use consensus_core::{
    Epoch, Index, NodeId,
    contract::replicated_log::{LogRole, LogView, PeerView},
};

/// A node's role in its current term.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Follows the leader, if one is known.
    Follower,
    /// Runs a pre-vote.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Replicates the log.
    Leader,
}

/// A summary of one node's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The node's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The known leader, which may be this node.
    pub leader: Option<NodeId>,
    /// The last log index.
    pub last: Index,
    /// The commit index.
    pub commit: Index,
    /// The last index delivered to the application.
    pub told: Index,
    /// The last compacted index. The node's snapshot covers at least this.
    pub base: Index,
    /// Payload bytes of the log in memory.
    pub log_bytes: usize,
    /// All other members if this node is the leader, otherwise empty.
    pub peers: Vec<Peer>,
}

/// A leader's view of one follower.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The follower's ID.
    pub node: NodeId,
    /// Highest index known to match the leader's log and to be durable on the follower.
    pub matched: Index,
    /// The next index to send.
    pub next: Index,
    /// Whether a snapshot is being sent to the follower.
    pub snapshot: bool,
    /// Whether the follower has responded since the last but one quorum check.
    pub active: bool,
}

impl From<&Progress> for Peer {
    fn from(progress: &Progress) -> Self {
        Self {
            node: progress.peer,
            matched: progress.matched,
            next: progress.next,
            snapshot: matches!(progress.state, ReplicationState::Snapshot(_)),
            // Not `progress.active`, which is false for every follower right after a check.
            active: progress.is_responsive(),
        }
    }
}

impl From<Status> for LogView {
    fn from(status: Status) -> Self {
        let to_peer_view = |peer: &Peer| PeerView {
            node: peer.node,
            matched: peer.matched,
            next: peer.next,
            snapshot: peer.snapshot,
            active: Some(peer.active),
        };
        Self {
            role: match status.role {
                Role::Follower => LogRole::Follower,
                Role::PreCandidate | Role::Candidate => LogRole::Candidate,
                Role::Leader => LogRole::Leader,
            },
            epoch: Epoch::of_term(status.term),
            last: status.last,
            commit: status.commit,
            base: status.base,
            bytes: status.log_bytes,
            peers: status.peers.iter().map(to_peer_view).collect(),
        }
    }
}
