//! Lets a chosen node win the first election after a start, so that thousands of groups need neither
//! wait for their timeouts nor move their leaders afterwards. Only the timing of elections changes.
//!
//! The other nodes need not yield: they campaign only after a whole round of heartbeats with a quorum.

use crate::node::MultiPaxos;
use consensus_core::{Effects, NodeId, Time};

impl MultiPaxos {
    /// Sends this round's heartbeat again to a peer that has just started.
    pub(crate) fn greet_if_first(&self, peer: NodeId, effects: &mut Effects<Self>) {
        if self.campaigns_first && self.heartbeats.has_peer(peer) {
            effects.send(peer, self.heartbeat_message(self.heartbeats.round));
        }
    }

    /// Campaigns before the round ends, once every peer has reported that it has no leader. A quorum
    /// is not enough, because the leader may be among the others.
    pub(crate) fn campaign_if_first(&mut self, now: Time, effects: &mut Effects<Self>) {
        if self.campaigns_first && self.heartbeats.all_peers_lack_leader() {
            (self.campaigns_first, self.heartbeats.quorum_connected) = (false, true);
            self.on_campaign_due(now, effects);
        }
    }
}
