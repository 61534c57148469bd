//! The status of a node, for operators.

use crate::node::{MultiPaxos, Role as NodeRole};
use alloc::vec::Vec;
use consensus_core::{
    Ballot, Index, NodeId,
    contract::replicated_log::{LogRole, LogView, PeerView},
};

/// A node's proposer role. Every node is also an acceptor and a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Does not propose.
    Follower,
    /// Collects promises for its ballot.
    Candidate,
    /// Proposes under its ballot.
    Leader,
}

/// A summary of one node's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The node's role.
    pub role: Role,
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The voters for the next slot, as far as this node knows.
    pub voters: Vec<NodeId>,
    /// The slot of the latest membership entry known to be chosen, or zero for the initial members.
    pub members_entry: Index,
    /// The known leader, which may be this node.
    pub leader: Option<NodeId>,
    /// Whether the node recently had two-way contact with a quorum.
    pub connected: bool,
    /// The last occupied slot.
    pub last: Index,
    /// All slots up to this one are known to be chosen.
    pub chosen: Index,
    /// The last slot delivered to the application.
    pub told: Index,
    /// The last slot that was compacted into the node's snapshot.
    pub base: Index,
    /// Payload bytes held in memory.
    pub log_bytes: usize,
    /// All other members if this node is the leader, otherwise empty.
    pub peers: Vec<Peer>,
}

/// A leader's view of one acceptor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The acceptor's ID.
    pub node: NodeId,
    /// Every slot up to this one is accepted by the acceptor or chosen.
    pub through: Index,
    /// The next slot to send.
    #[doc(alias = "next_index")]
    pub next: Index,
}

impl Status {
    /// Converts this status to the protocol-independent view, with extra details from `node`.
    pub(crate) fn view(&self, node: &MultiPaxos) -> LogView {
        // With elections disabled there are no heartbeats, so liveness is unknown.
        let has_heartbeats = node.config.options.elections;
        // `Peer::through` counts chosen slots even if the peer lacks them, which only its
        // heartbeat responses reveal.
        let matched_index = |peer: &Peer| match &node.role {
            NodeRole::Leader(leader) if has_heartbeats => {
                let reported_chosen = node.heartbeats.highest_reported_chosen(peer.node);
                let window = leader.windows.iter().find(|window| window.peer == peer.node);
                window.map_or(peer.through, |window| window.matched(reported_chosen))
            }
            _ => peer.through,
        };
        let peer_view = |peer: &Peer| PeerView {
            node: peer.node,
            matched: matched_index(peer),
            next: peer.next,
            snapshot: node.is_sending_to(peer.node),
            active: has_heartbeats.then(|| node.is_responsive(peer.node)),
        };
        LogView {
            role: match self.role {
                Role::Follower => LogRole::Follower,
                Role::Candidate => LogRole::Candidate,
                Role::Leader => LogRole::Leader,
            },
            epoch: self.promised.into(),
            last: self.last.max(self.chosen),
            commit: self.chosen,
            base: self.base,
            bytes: self.log_bytes,
            peers: self.peers.iter().map(peer_view).collect(),
        }
    }

    pub(crate) fn of(node: &MultiPaxos) -> Self {
        let (role, peers) = match &node.role {
            NodeRole::Follower => (Role::Follower, Vec::new()),
            NodeRole::Candidate(_) => (Role::Candidate, Vec::new()),
            NodeRole::Leader(leader) => {
                let peer_status = |window: &crate::flow::window::Window| Peer {
                    node: window.peer,
                    through: window.accepted_through,
                    next: window.next,
                };
                (Role::Leader, leader.windows.iter().map(peer_status).collect())
            }
        };
        Self {
            role,
            promised: node.promised,
            voters: node.memberships.current_configuration().quorums.members().iter().collect(),
            members_entry: node.memberships.newest().0,
            leader: node.known_leader(),
            connected: node.heartbeats.quorum_connected,
            last: node.slots.last(),
            chosen: node.chosen_index,
            told: node.delivered_index,
            base: node.slots.base(),
            log_bytes: node.slots.resident_bytes(),
            peers,
        }
    }
}
