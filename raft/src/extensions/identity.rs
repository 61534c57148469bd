//! Which membership entries refer to this node's current disk: see [`consensus_core::admission`].

use crate::node::{Raft, Role};
use consensus_core::{
    Index,
    admission::{Roster, Standing},
    contract::replicated_log::Membership,
};

impl Raft {
    /// Whether the membership at `index` lists this node, with its current disk, as a voter.
    pub(crate) fn is_voter_in(&self, index: Index, members: &Membership) -> bool {
        let mut voters = members.voters.iter().chain(&members.outgoing);
        let own_entry = voters.find(|voter| voter.node == self.config.node);
        own_entry.is_some_and(|own_entry| {
            self.own_disk.is_none_or(|disk| disk.is_meant_by(index, own_entry))
        })
    }

    /// Whether this node may grant votes.
    ///
    /// Raft lets a server vote before it has the entry that adds it [Ongaro14 §4.1]. A disk that
    /// joined later must wait for that entry: before it, the log may lack entries that an earlier
    /// disk of this node acknowledged, and the vote could elect a candidate without them. No
    /// election needs such a vote, because a learner is promoted only after it has the entry.
    pub(crate) fn is_admitted(&self) -> bool {
        self.own_disk.is_none_or(|disk| {
            let mut history = self.members.history();
            disk.is_initial()
                || history.any(|(index, members)| disk.is_in(self.config.node, index, members))
        })
    }

    /// Whether the membership at `index` is only this node's guess. A node that joined later is
    /// configured with some members to contact, and no entry holds the true initial membership.
    pub(crate) fn guesses_membership_at(&self, index: Index) -> bool {
        let has_joined = self.own_disk.is_some_and(|disk| !disk.is_initial());
        has_joined && self.members.entry_as_of(index).0 == Index::ZERO
    }

    pub(crate) fn roster(&self) -> Roster {
        let (index, members) = self.members.newest();
        let committed_index = self.commit.max(self.members.known_committed_index());
        let standing = self.own_disk.map_or(Standing::Initial, |disk| {
            disk.standing(self.config.node, self.members.history(), committed_index)
        });
        let mut roster = Roster::new(*index, members.clone(), committed_index, standing);
        roster.leader_commit_index = self.leader_committed();
        roster
    }

    /// The leader's commit index, as far as this node knows it.
    fn leader_committed(&self) -> Option<Index> {
        let announced_commit = match self.role {
            Role::Leader(_) => self.commit,
            _ => self.leader.map(|_| self.leader_commit)?,
        };
        // A new leader's commit index may be stale until it commits an entry of its own term.
        let is_current =
            announced_commit > Index::ZERO && self.log.epoch(self.commit) == Some(self.epoch());
        (announced_commit > self.commit || is_current).then_some(announced_commit.max(self.commit))
    }

    #[inline]
    pub(crate) fn roster_version(&self) -> u64 {
        let is_committed = self.members.newest().0 <= self.commit;
        2 * self.members.change_count() + u64::from(is_committed)
    }
}
