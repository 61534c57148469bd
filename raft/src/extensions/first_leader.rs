//! Lets a chosen node win the first election after a start, so that thousands of groups need neither
//! wait for their timeouts nor move their leaders afterwards. Only the timing of elections changes.

use crate::{
    message::{Message, UNPROMPTED_ROUND},
    node::{Raft, Role},
};
use consensus_core::{Effects, NodeId};

/// This node's part in the first election.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum FirstElection {
    /// This is the chosen node.
    Campaigns,
    /// The election timeout does not run yet, because the chosen node could not have been heard.
    AwaitsPeer,
    /// A peer has appeared in this batch, so the timeout starts at its end.
    Yields,
}

impl Raft {
    pub(crate) fn first_election_part(&self, first_leader: NodeId) -> Option<FirstElection> {
        if first_leader == self.config.node {
            return Some(FirstElection::Campaigns);
        }
        // Only a driver that allows quiescence reports the start of a peer.
        let hears_of_peers = self.quiesce_after_heartbeats.is_some();
        (hears_of_peers && self.voters().contains(first_leader))
            .then_some(FirstElection::AwaitsPeer)
    }

    /// Campaigns at once on the chosen node, unless that could depose a leader.
    pub(crate) fn campaign_if_first(&mut self, effects: &mut Effects<Self>) {
        let spares_leader = self.config.pre_vote && self.config.check_quorum;
        if self.first_election == Some(FirstElection::Campaigns) && spares_leader {
            self.on_election_timeout(effects);
        }
    }

    /// Ends the wait of a voter that has just started. Its driver need not report peers that were
    /// already running, and a learner never campaigns, although the voter may have promoted it and need
    /// its vote. The message has term zero, so it may wake a leader but cannot depose one.
    pub(crate) fn greet_if_learner(&self, peer: NodeId, effects: &mut Effects<Self>) {
        let learners = &self.members.newest().1.learners;
        if self.quiesce_after_heartbeats.is_some()
            && self.leader.is_none()
            && self.voters().contains(peer)
            && learners.iter().any(|learner| learner.node == self.config.node)
        {
            effects.send(peer, Message::Heard { term: 0, round: UNPROMPTED_ROUND });
        }
    }

    /// Notes a message from a peer, or a report about one.
    #[inline]
    pub(crate) fn note_peer(&mut self) {
        if self.first_election == Some(FirstElection::AwaitsPeer) {
            self.first_election = Some(FirstElection::Yields);
        }
    }

    /// Call this at the end of a batch.
    #[inline]
    pub(crate) fn yield_to_first_leader(&mut self, effects: &mut Effects<Self>) {
        if self.first_election == Some(FirstElection::Yields) {
            self.first_election = None;
            if !matches!(self.role, Role::Leader(_)) {
                self.reset_election_timeout(effects);
            }
        }
    }

    /// Ends the chosen node's immediate campaigns, which could now depose another node that has won.
    pub(crate) fn end_first_campaign(&mut self) {
        self.first_election.take_if(|part| *part == FirstElection::Campaigns);
    }
}
