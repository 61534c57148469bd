//! Merges the members of a host's other groups. There may be ten thousand groups, mostly with the
//! same members, so facts are reference counted and an update does not scan all groups.

use super::host_of;
use crate::transport::host_address::HostAddress;
use crate::transport::peer::device;
use consensus_core::{
    DiskId, GroupId, NodeId, contract::replicated_log::Member, sorted::SortedMap,
};
use std::collections::{BTreeMap, btree_map::Entry};

/// A fact that a group's membership states about a node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum MemberFact {
    /// The node is a member.
    Member,
    /// The node has this address.
    Address(HostAddress),
    /// The node's replica is on this device.
    Device(u64),
}

#[derive(Clone, Debug, Default)]
pub(super) struct OtherGroups {
    members: SortedMap<GroupId, Vec<Member>>,
    /// The number of entries in `members` that state each fact. Never zero.
    fact_counts: BTreeMap<(NodeId, MemberFact), usize>,
}

impl OtherGroups {
    /// Replaces the members of one group. Returns whether the merged set of facts has changed.
    pub(super) fn set(&mut self, group: GroupId, members: Vec<Member>) -> bool {
        let mut has_changed = false;
        // Add before removing, so that an unchanged fact never looks new.
        for fact in members.iter().flat_map(facts_of) {
            let count = self.fact_counts.entry(fact).or_default();
            *count += 1;
            has_changed |= *count == 1;
        }
        let previous_members = if members.is_empty() {
            self.members.remove(&group)
        } else {
            self.members.insert(group, members)
        };
        for fact in previous_members.iter().flatten().flat_map(facts_of) {
            if let Entry::Occupied(mut count) = self.fact_counts.entry(fact) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                    has_changed = true;
                }
            }
        }
        has_changed
    }

    /// All distinct facts.
    pub(super) fn facts(&self) -> impl Iterator<Item = &(NodeId, MemberFact)> {
        self.fact_counts.keys()
    }
}

fn facts_of(member: &Member) -> impl Iterator<Item = (NodeId, MemberFact)> + use<> {
    let node = member.node;
    let device_fact =
        (member.disk != DiskId::default()).then(|| MemberFact::Device(device(member.disk)));
    let possible_facts =
        [Some(MemberFact::Member), host_of(member).map(MemberFact::Address), device_fact];
    possible_facts.into_iter().flatten().map(move |fact| (node, fact))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member;
    use rand::{RngExt as _, SeedableRng as _};
    use rand_pcg::Pcg64;

    #[test]
    fn incremental_updates_match_a_full_rebuild() {
        let mut rng = Pcg64::seed_from_u64(7);
        let mut groups = OtherGroups::default();
        for _ in 0..2000 {
            let members = (0..rng.random_range(0..4)).map(|_| {
                let [node, disk, port] = [0; 3].map(|_| rng.random_range(1..4_u16));
                let disk = DiskId(u128::from(disk) << 64);
                member(NodeId(node), disk, ([127, 0, 0, 1], port).into())
            });
            let members = members.collect();
            let facts_before: Vec<_> = groups.facts().cloned().collect();
            let has_changed = groups.set(GroupId(rng.random_range(0..4)), members);
            assert_eq!(has_changed, !groups.facts().eq(&facts_before));
            let mut rebuilt_groups = OtherGroups::default();
            for (group, members) in &groups.members {
                rebuilt_groups.set(*group, members.clone());
            }
            assert_eq!(groups.fact_counts, rebuilt_groups.fact_counts);
        }
    }
}
