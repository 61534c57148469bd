//! Which memberships refer to this node's current disk: see [`consensus_core::admission`].
//!
//! The voters of a slot never change. A disk that joined later is therefore no acceptor of the
//! slots before its admission, although the memberships of those slots may list its node ID:
//!
//! | request | is answered |
//! |---|---|
//! | `Prepare` | once this node knows its admission as chosen. The promise then reports all earlier slots as chosen, and the candidate learns the current membership before it becomes leader |
//! | `Accept`, `Confirm` | once the leader has shown that it knows the admission too. Any other leader would count the response for the earlier disk, which may have promised a higher ballot |

use crate::node::{MultiPaxos, Role};
use consensus_core::{
    Effects, Index, NodeId,
    admission::{Roster, Standing},
};

impl MultiPaxos {
    /// Compares the known memberships with this node's disk. Called whenever either has changed.
    pub(crate) fn update_admission(&mut self) {
        self.roster_version.0 += 1;
        let (node, Some(disk)) = (self.config.node, *self.own_disk) else {
            return;
        };
        let (newest_index, newest_members) = self.memberships.newest();
        let own_member = newest_members.find(node);
        self.admitted_at =
            if own_member.is_some_and(|own_member| !disk.is_meant_by(newest_index, own_member)) {
                None
            } else if disk.is_initial() {
                Some(Index::ZERO)
            } else {
                let mut history = self.memberships.history();
                let first_inclusion =
                    history.find(|(index, members)| disk.is_in(node, *index, members));
                first_inclusion.map(|(index, _)| index)
            };
    }

    /// Whether this node, with its current disk, decides any slot that is not chosen yet.
    #[inline]
    pub(crate) fn is_voter(&self) -> bool {
        self.admitted_at.is_some() && self.memberships.is_voter(self.config.node)
    }

    /// Whether a leader whose chosen index is `leader_chosen` knows that this node's current disk was
    /// admitted.
    #[inline]
    pub(crate) fn is_known_to_leader(&self, leader_chosen: Index) -> bool {
        self.admitted_at.is_some_and(|index| index <= leader_chosen)
    }

    /// Whether this node may confirm the ballot of `leader`. If not, it asks for the leader's
    /// chosen index, which an idle leader would not send by itself.
    pub(crate) fn may_confirm(&self, leader: NodeId, effects: &mut Effects<Self>) -> bool {
        let leader_chosen = self.leader_chosen.max(self.heartbeats.highest_reported_chosen(leader));
        let may_confirm = self.is_known_to_leader(leader_chosen);
        if !may_confirm && self.admitted_at.is_some() {
            effects.send(leader, self.heartbeat_message(self.heartbeats.round));
        }
        may_confirm
    }

    /// Whether this node's disk joined the group after its bootstrap.
    pub(crate) fn has_joined(&self) -> bool {
        self.own_disk.is_some_and(|disk| !disk.is_initial())
    }

    pub(crate) fn roster(&self) -> Roster {
        let (index, members) = self.memberships.reported_membership();
        let standing = self.own_disk.map_or(Standing::Initial, |disk| {
            disk.standing(self.config.node, self.memberships.history(), self.chosen_index)
        });
        let mut roster = Roster::new(index, *members, self.chosen_index, standing);
        roster.leader_commit_index = self.leader_committed();
        roster
    }

    /// The leader's chosen index, as far as this node knows it.
    fn leader_committed(&self) -> Option<Index> {
        if let Role::Leader(leader) = &self.role {
            // Any recovered slot may have been chosen under an earlier leader.
            return Some(self.chosen_index.max(leader.last_recovered));
        }
        self.known_leader()?;
        // A node that does not hear the leader itself catches up from its neighbours.
        let heartbeats = &self.heartbeats;
        let reported_indexes =
            heartbeats.peers().map(|peer| heartbeats.highest_reported_chosen(peer));
        let announced_index = reported_indexes.fold(self.leader_chosen, Index::max);
        let has_reports = heartbeats.peers().any(|peer| self.is_responsive(peer));
        let is_index_known =
            announced_index > Index::ZERO || has_reports || !self.config.options.elections;
        is_index_known.then_some(announced_index.max(self.chosen_index))
    }
}
