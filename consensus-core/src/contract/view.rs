//! Status of a replicated log for operators, the same for every protocol.

use crate::{Epoch, Index, NodeId};
use alloc::vec::Vec;

/// A node's role in its group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LogRole {
    /// Follows the leader.
    Follower,
    /// Campaigns to become the leader.
    Candidate,
    /// Leads the group.
    Leader,
}

impl LogRole {
    /// The role's name in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        }
    }
}

/// A summary of one node's log. Invariant: `base ≤ commit ≤ last`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogView {
    /// The node's role.
    pub role: LogRole,
    /// The newest epoch in which the node participates.
    pub epoch: Epoch,
    /// Index of the last entry.
    pub last: Index,
    /// Highest index that the node knows to be committed.
    #[doc(alias = "commit_index")]
    pub commit: Index,
    /// Index of the last compacted entry, which a snapshot covers.
    pub base: Index,
    /// Bytes of entries in memory.
    pub bytes: usize,
    /// On a leader: the progress of all other members.
    pub peers: Vec<PeerView>,
}

/// A peer's replication progress, as the leader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerView {
    /// The node.
    pub node: NodeId,
    /// Highest index known to be durable on the peer.
    #[doc(alias = "match_index")]
    pub matched: Index,
    /// Index of the next entry to send.
    #[doc(alias = "next_index")]
    pub next: Index,
    /// Whether the leader is sending a snapshot, because the entries that the peer needs are
    /// compacted.
    pub snapshot: bool,
    /// Whether the leader has heard from the peer recently. `None` if the protocol does not track
    /// it.
    #[doc(alias = "recent_active")]
    pub active: Option<bool>,
}

impl PeerView {
    /// The number of entries in flight to the peer.
    #[must_use]
    pub const fn in_flight(&self) -> u64 {
        self.next.0.saturating_sub(self.matched.0 + 1)
    }
}
