//! Membership changes, shared by all protocols that support them.

use super::replicated_log::{Manifest, Member, MemberChange, Membership, Reason};
use crate::{
    Decoder, Field, Index, Members, NodeId,
    log::{EntryKind, Run},
};
use alloc::{collections::BTreeSet, vec::Vec};
use bytes::Bytes;

fn remove_member(members: &mut Vec<Member>, node: NodeId) -> Option<Member> {
    let position = members.iter().position(|member| member.node == node)?;
    Some(members.remove(position))
}

impl Membership {
    /// The membership after applying `changes` atomically. `is_caught_up` says whether a learner may
    /// be promoted, since a lagging voter would stall commits [Ongaro14 §4.2.1].
    ///
    /// # Errors
    /// [`Reason::Impossible`] if a change is invalid, or would leave no voter or more than
    /// [`Members::MAX`]; [`Reason::TooFarBehind`] for a learner that has not caught up.
    pub fn changed(
        &self,
        changes: &[MemberChange],
        is_caught_up: impl Fn(NodeId) -> bool,
    ) -> Result<Self, Reason> {
        let mut new_membership = self.clone();
        let member_ids = self.nodes();
        for change in changes {
            // If a node were removed and added in one step, its new disk would be mistaken for the
            // old member.
            if matches!(change, MemberChange::AddLearner(member) if member_ids.contains(&member.node))
            {
                return Err(Reason::Impossible);
            }
            new_membership.apply_change(change, &is_caught_up)?;
        }
        new_membership.voters.sort_by_key(|member| member.node);
        new_membership.learners.sort_by_key(|member| member.node);
        if new_membership.voters.is_empty() || new_membership.voters.len() > Members::MAX {
            return Err(Reason::Impossible);
        }
        Ok(new_membership)
    }

    fn apply_change(
        &mut self,
        change: &MemberChange,
        is_caught_up: &impl Fn(NodeId) -> bool,
    ) -> Result<(), Reason> {
        let contains = |membership: &Self, node| {
            membership.voters.iter().chain(&membership.learners).any(|m| m.node == node)
        };
        match change {
            MemberChange::AddLearner(member) => {
                if member.node.0 == 0 || contains(self, member.node) {
                    return Err(Reason::Impossible);
                }
                self.learners.push(member.clone());
            }
            MemberChange::Promote(node) => {
                let member = remove_member(&mut self.learners, *node).ok_or(Reason::Impossible)?;
                if !is_caught_up(*node) {
                    return Err(Reason::TooFarBehind { node: *node });
                }
                self.voters.push(member);
            }
            MemberChange::Demote(node) => {
                let member = remove_member(&mut self.voters, *node).ok_or(Reason::Impossible)?;
                self.learners.push(member);
            }
            MemberChange::Remove(node) => {
                remove_member(&mut self.voters, *node)
                    .or_else(|| remove_member(&mut self.learners, *node))
                    .ok_or(Reason::Impossible)?;
            }
            MemberChange::SetContext(node, context) => {
                self.voters
                    .iter_mut()
                    .chain(&mut self.learners)
                    .find(|member| member.node == *node)
                    .ok_or(Reason::Impossible)?
                    .context = context.clone();
            }
        }
        Ok(())
    }

    /// The entry for `node`: that of a voter, of an outgoing voter or of a learner, in this order.
    #[must_use]
    pub fn find(&self, node: NodeId) -> Option<&Member> {
        let voters = self.voters.iter().chain(&self.outgoing);
        voters.chain(&self.learners).find(|member| member.node == node)
    }

    /// All members, voting or not.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        let voters = self.voters.iter().chain(&self.outgoing);
        voters.chain(&self.learners).map(|m| m.node).collect()
    }

    /// Decodes the payload of a membership entry. Returns `None` if it is invalid.
    #[must_use]
    pub fn from_entry(payload: &[u8]) -> Option<Self> {
        let mut input = Decoder::new(Bytes::copy_from_slice(payload));
        let membership = Self::take(&mut input).ok()?;
        membership.is_sound().then_some(membership)
    }

    /// Whether the voters, and any outgoing voters, are non-empty, distinct and not too many.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        let are_valid =
            |members: &[Member]| Members::new(members.iter().map(|member| member.node)).is_ok();
        are_valid(&self.voters) && (self.outgoing.is_empty() || are_valid(&self.outgoing))
    }

    /// Encodes the payload of a membership entry.
    #[must_use]
    pub fn to_entry(&self) -> Vec<u8> {
        let mut payload = Vec::new();
        self.put(&mut payload);
        payload
    }
}

impl Run {
    /// The memberships in these entries, each with its index.
    pub fn memberships(&self) -> impl Iterator<Item = (Index, Membership)> + '_ {
        let is_membership_run = self.kind() == EntryKind::Membership;
        let entries = self.iter().take(if is_membership_run { usize::MAX } else { 0 });
        let indexed_entries = entries.zip(self.first().0..);
        indexed_entries
            .filter_map(|(entry, index)| Some((Index(index), Membership::from_entry(entry)?)))
    }
}

impl Manifest {
    /// The newest membership decided up to the snapshot's last entry, even if it is not in effect
    /// yet. The index is that of its entry if known, and otherwise the snapshot's.
    #[must_use]
    pub fn newest(&self) -> (Index, &Membership) {
        let newest_pending = self.coming.last();
        newest_pending
            .map_or((self.index, &self.members), |(entry_index, members)| (*entry_index, members))
    }
}
