//! The operator's view of a group, and of the nodes that the group can afford to lose.

use crate::{
    Index, Members, NodeId,
    admission::{OwnDisk, Roster},
    contract::replicated_log::{Member, MemberChange, Membership},
    sim::world::SeenMembership,
};
use alloc::vec::Vec;

/// One node of a [`GroupView`].
pub(in crate::sim) struct NodeView {
    pub(in crate::sim) id: NodeId,
    pub(in crate::sim) disk: OwnDisk,
    pub(in crate::sim) is_running: bool,
    pub(in crate::sim) is_held_down: bool,
    pub(in crate::sim) is_destroyed: bool,
    /// Empty while the node is down.
    pub(in crate::sim) rosters: Vec<Roster>,
}

/// The current state of a group, or of all shards. Nodes are ordered by node index.
pub(in crate::sim) struct GroupView<'a> {
    pub(in crate::sim) nodes: Vec<NodeView>,
    pub(in crate::sim) leader: Option<usize>,
    /// Memberships that decide entries, or may yet do so.
    pub(in crate::sim) memberships: &'a [SeenMembership],
    /// How many of these voters must work for the group to make progress.
    pub(in crate::sim) quorum_size: &'a dyn Fn(&Members) -> usize,
}

impl GroupView<'_> {
    /// For each log, the roster of the running node that has committed most.
    pub(in crate::sim) fn newest_rosters(&self) -> Vec<&Roster> {
        let mut newest_rosters: Vec<&Roster> = Vec::new();
        for roster in self.nodes.iter().flat_map(|node| &node.rosters) {
            match newest_rosters.iter_mut().find(|known_roster| known_roster.log == roster.log) {
                Some(known_roster) if known_roster.committed < roster.committed => {
                    *known_roster = roster
                }
                Some(_) => {}
                None => newest_rosters.push(roster),
            }
        }
        newest_rosters
    }

    /// Whether the nodes for which `is_available` holds are a quorum of every membership that may
    /// decide.
    pub(in crate::sim) fn has_quorums(&self, is_available: &dyn Fn(usize) -> bool) -> bool {
        let mut memberships = self.memberships.iter();
        memberships
            .all(|membership| self.is_quorum(membership.index, &membership.members, is_available))
    }

    /// Whether the nodes with intact disks are a quorum of every membership that `changes` lead to.
    pub(super) fn keeps_quorum_after(&self, changes: &[MemberChange]) -> bool {
        self.newest_rosters().iter().all(|roster| {
            let next_members = roster.members.changed(changes, |_| true).ok();
            next_members
                .is_none_or(|next_members| self.is_quorum(roster.index, &next_members, &|_| true))
        })
    }

    fn is_quorum(
        &self,
        index: Index,
        members: &Membership,
        is_available: &dyn Fn(usize) -> bool,
    ) -> bool {
        let counts_toward_quorum = |voter: &&Member| {
            let node_index = self.nodes.iter().position(|node| node.id == voter.node);
            node_index.is_some_and(|node_index| {
                let node = &self.nodes[node_index];
                is_available(node_index)
                    && !node.is_destroyed
                    && node.disk.is_meant_by(index, voter)
            })
        };
        [&members.voters, &members.outgoing].iter().all(|voters| {
            let voter_ids = Members::new(voters.iter().map(|voter| voter.node)).ok();
            voter_ids.is_none_or(|voter_ids| {
                voters.iter().filter(counts_toward_quorum).count() >= (self.quorum_size)(&voter_ids)
            })
        })
    }

    /// Whether `roster` lists the node at `node_index` with its current disk.
    pub(in crate::sim) fn is_member(&self, node_index: usize, roster: &Roster) -> bool {
        let node = &self.nodes[node_index];
        node.disk.is_in(node.id, roster.index, &roster.members)
    }

    /// Whether any membership that may decide lists the node with its current disk.
    pub(in crate::sim) fn may_be_member(&self, node_index: usize) -> bool {
        let (node, mut memberships) = (&self.nodes[node_index], self.memberships.iter());
        memberships
            .any(|membership| node.disk.is_in(node.id, membership.index, &membership.members))
    }

    /// Whether every membership of the node's own logs lists it with its current disk.
    pub(in crate::sim) fn is_member_everywhere(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        let is_of_own_log = |membership: &&SeenMembership| {
            node.rosters.iter().any(|own_roster| own_roster.log == membership.log)
        };
        let mut own_memberships = self.memberships.iter().filter(is_of_own_log);
        own_memberships
            .all(|membership| node.disk.is_in(node.id, membership.index, &membership.members))
    }
}
