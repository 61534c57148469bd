//! Lets a chosen node win the first election after a start, so that thousands of groups need neither
//! wait for their timeouts nor move their leaders afterwards. Only the timing of elections changes.

use crate::node::MultiPaxos;
use consensus_core::{Effects, NodeId, Time};

/// This node's part in the first election.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum FirstElection {
    /// This is the chosen node.
    Campaigns,
    /// This node lets its first round with a quorum pass, and so waits as long as for a failed leader.
    Yields,
}

impl MultiPaxos {
    pub(crate) fn first_election_part(&self, first_leader: NodeId) -> Option<FirstElection> {
        if first_leader == self.config.node {
            return self.config.options.elections.then_some(FirstElection::Campaigns);
        }
        self.memberships.is_voter(first_leader).then_some(FirstElection::Yields)
    }

    pub(crate) fn campaigns_first(&self) -> bool {
        self.first_election == Some(FirstElection::Campaigns)
    }

    /// Whether this node leaves the round that has just ended to the chosen node.
    pub(crate) fn yield_to_first_leader(&mut self) -> bool {
        self.heartbeats.quorum_connected
            && self.first_election.take_if(|part| *part == FirstElection::Yields).is_some()
    }

    /// Sends this round's heartbeat again to a peer that has just started, and may have missed it.
    pub(crate) fn greet_if_first(&self, peer: NodeId, effects: &mut Effects<Self>) {
        if self.campaigns_first() && self.heartbeats.has_peer(peer) && !self.is_responsive(peer) {
            effects.send(peer, self.heartbeat_message(self.heartbeats.round));
        }
    }

    /// Campaigns before the round ends, once every peer has reported that it has no leader. A quorum
    /// is not enough, because the leader may be among the others.
    pub(crate) fn campaign_if_first(&mut self, now: Time, effects: &mut Effects<Self>) {
        if self.campaigns_first() && self.heartbeats.all_peers_lack_leader() {
            (self.first_election, self.heartbeats.quorum_connected) = (None, true);
            self.on_campaign_due(now, effects);
        }
    }
}
