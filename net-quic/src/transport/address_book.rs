//! The address book, which merges the nodes' configured addresses with those in the groups' logs.

mod other_groups;

use crate::transport::{host_address::HostAddress, peer::device};
use consensus_core::{
    DiskId, GroupId, Index, NodeId,
    contract::replicated_log::Member,
    service::Group,
    sorted::{SortedMap, SortedSet},
};
use other_groups::{MemberFact, OtherGroups};
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

/// Creates a member for [`AddLearner`]. Its context holds `address`, from which all nodes learn
/// where to dial it.
///
/// Other nodes must be able to reach the address: they ignore `0.0.0.0`, `[::]` and port 0. For a
/// host name, see [`member_at`].
///
/// `disk` is the disk ID that [`init`](crate::node::init) returned. No other disk is then accepted
/// for this node. Zero names no particular disk.
///
/// [`AddLearner`]: consensus_core::contract::replicated_log::MemberChange::AddLearner
#[must_use]
pub fn member(node: NodeId, disk: DiskId, address: SocketAddr) -> Member {
    Member {
        node,
        disk,
        context: address.to_string().into(),
    }
}

/// The socket address in a member's context, if it holds one. For host names, see [`host_of`].
#[must_use]
pub fn address_of(member: &Member) -> Option<SocketAddr> {
    std::str::from_utf8(&member.context).ok()?.parse().ok()
}

/// Like [`member`], but the address may be a host name. The node can then move without a membership
/// change.
#[must_use]
pub fn member_at(node: NodeId, disk: DiskId, address: &HostAddress) -> Member {
    Member {
        node,
        disk,
        context: address.to_string().into(),
    }
}

/// The IP address or host name in a member's context. `None` if the context holds no address that
/// can be dialed.
#[must_use]
pub fn host_of(member: &Member) -> Option<HostAddress> {
    std::str::from_utf8(&member.context).ok()?.parse().ok()
}

/// How to reach one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PeerLocation {
    /// All known addresses, most likely first. Empty if the node has to dial this one.
    pub(crate) addresses: Vec<HostAddress>,
    /// The devices that groups list for the node. A host prefers them when two machines have its ID.
    pub(crate) devices: Vec<u64>,
}

impl PeerLocation {
    fn add(&mut self, address: &HostAddress) {
        if !self.addresses.contains(address) {
            self.addresses.push(address.clone());
        }
    }
}

/// The addresses of all nodes, from the configuration and from the groups' logs.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressBook {
    /// The configured nodes. A node without a usable address is still listed.
    configured: BTreeMap<NodeId, Vec<HostAddress>>,
    group: Option<Arc<Group>>,
    /// The last committed membership before `group`. It catches up a while after a change. Until
    /// then removed members stay connected, because one of them may be the leader.
    committed: Option<Arc<Group>>,
    /// The members of a host's other groups, as far as their logs list addresses or disks.
    others: OtherGroups,
}

impl AddressBook {
    pub(crate) fn set_configured(&mut self, configured: BTreeMap<NodeId, Vec<HostAddress>>) {
        self.configured = configured;
    }

    pub(crate) fn group(&mut self, group: Arc<Group>) {
        let index = group.index;
        if let Some(before) = self.group.replace(group)
            && before.is_settled
            && before.index != index
        {
            self.committed = Some(before);
        }
    }

    /// Sets the members of a group other than [group 0](Self::group). Returns whether the book has
    /// changed. Initial members are skipped: the log has only their IDs, and their addresses are
    /// configured.
    pub(crate) fn other(
        &mut self,
        group: GroupId,
        members: impl IntoIterator<Item = Member>,
    ) -> bool {
        let has_details =
            |member: &Member| member.disk != DiskId::default() || !member.context.is_empty();
        let members = members.into_iter().filter(has_details);
        self.others.set(group, members.collect())
    }

    /// Ends the grace period after a change. If the change is committed, removed members are
    /// dropped.
    pub(crate) fn part(&mut self) {
        let committed = self.group.as_ref().filter(|group| group.is_settled);
        self.committed = committed.or(self.committed.as_ref()).cloned();
    }

    /// The nodes that `local_node` has to dial. Addresses from the log come before configured ones, and all
    /// are tried, because either source may be stale.
    ///
    /// Removed members are dropped only a while after the removal commits, because a removed leader
    /// still waits for replies. If `local_node` is not a member, no node is dropped: it may be lagging, and
    /// needs any node that it can catch up from.
    ///
    /// The members of other groups are added to the result.
    pub(crate) fn all(&self, local_node: NodeId) -> SortedMap<NodeId, PeerLocation> {
        let mut all = self.of_group(local_node);
        for (node, facts) in self.others.facts() {
            let location = all.entry(*node).or_default();
            match facts {
                MemberFact::At(host) => location.add(host),
                MemberFact::On(device) => location.devices.push(*device),
                MemberFact::Member => {}
            }
        }
        all
    }

    fn of_group(&self, local_node: NodeId) -> SortedMap<NodeId, PeerLocation> {
        let mut all = SortedMap::<NodeId, PeerLocation>::new();
        let newest = self.group.iter().chain(&self.committed);
        for group in newest {
            let members = &group.members;
            let all_members = members.voters.iter().chain(&members.learners);
            for member in all_members.chain(&members.outgoing) {
                let disk = Some(member.disk).filter(|disk| *disk != DiskId::default());
                let location = all.entry(member.node).or_insert_with(|| PeerLocation {
                    devices: disk.map(device).into_iter().collect(),
                    ..PeerLocation::default()
                });
                host_of(member).iter().for_each(|host| location.add(host));
            }
        }
        for (node, addresses) in &self.configured {
            let location = all.entry(*node).or_default();
            addresses.iter().for_each(|address| location.add(address));
        }
        let (Some(group), Some(committed)) = (&self.group, &self.committed) else {
            return all;
        };
        let is_committed = committed.index == group.index;
        if is_committed && group.index.0 > 0 && group.member(local_node).is_some() {
            all.retain(|node, _| group.member(*node).is_some());
        }
        all
    }

    /// The log index of the newest membership.
    pub(crate) fn index(&self) -> Index {
        let group = self.group.as_ref();
        group.map_or(Index::ZERO, |group| group.index)
    }

    /// The addresses to advertise to clients: those of all groups' members, or of all configured
    /// nodes if the contract has no membership.
    pub(crate) fn for_clients(&self, local_node: NodeId) -> BTreeMap<NodeId, Vec<HostAddress>> {
        let all = self.all(local_node).into_iter();
        let group = self.group.as_ref();
        let is_member = |node| group.is_none_or(|group| group.member(node).is_some());
        let others: SortedSet<_> = self.others.facts().map(|(node, _)| *node).collect();
        let members = all.filter(|(node, _)| is_member(*node) || others.contains(node));
        members
            .map(|(node, location)| (node, location.addresses))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::contract::replicated_log::Membership;

    fn at(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    fn host(port: u16) -> HostAddress {
        at(port).try_into().unwrap()
    }

    fn book(voters: &[Member], is_settled: bool) -> AddressBook {
        let mut book = AddressBook::default();
        book.set_configured(
            (1..=3)
                .map(|node| (NodeId(node), vec![host(node)]))
                .collect(),
        );
        book.group(Arc::new(Group {
            index: Index(9),
            members: Membership {
                voters: voters.to_vec(),
                ..Membership::default()
            },
            is_settled,
        }));
        book.part();
        book
    }

    fn bare(node: u16) -> Member {
        Member {
            node: NodeId(node),
            disk: DiskId::default(),
            context: bytes::Bytes::new(),
        }
    }

    /// The node has lost its disk, and one of its groups has readmitted it with another.
    #[test]
    fn no_group_of_a_host_decides_for_the_others_with_which_disk_a_node_connects() {
        let four = |disk: u128| member(NodeId(4), DiskId(disk << 64), at(40));
        let mut book = book(&[bare(1), four(6)], true);
        book.other(GroupId(7), [four(7)]);
        let all = book.all(NodeId(1));
        assert_eq!(all[&NodeId(4)].devices, [6, 7]);
    }

    /// Each change makes every node recompute all entries of the book.
    #[test]
    fn a_node_that_joins_all_groups_changes_the_book_once_and_makes_it_no_longer_than_one_group_does()
     {
        let joined = |groups: u32| {
            let mut book = AddressBook::default();
            let changes = (1..=groups).filter(|group| {
                let members = (1..=4).map(|node| {
                    // Each replica has its own identity.
                    let identity = DiskId(u128::from(node) << 64 | u128::from(*group));
                    member(NodeId(node), identity, at(node))
                });
                book.other(GroupId(*group), members)
            });
            (changes.count(), book.others.facts().count())
        };
        assert_eq!(joined(1000), joined(1));
    }

    #[test]
    fn a_newcomer_is_reached_before_its_admission_is_certain() {
        let voters = [bare(1), bare(2), member(NodeId(4), DiskId(7), at(40))];
        let all = book(&voters, false).all(NodeId(1));
        assert_eq!(all[&NodeId(4)].addresses, [host(40)]);
        assert_eq!(all[&NodeId(3)].addresses, [host(3)], "it may be needed yet");
    }

    #[test]
    fn removed_node_is_dropped_once_its_removal_is_certain() {
        let book = book(&[bare(1), bare(2)], true);
        assert!(!book.all(NodeId(1)).contains_key(&NodeId(3)));
        assert!(book.all(NodeId(3)).contains_key(&NodeId(1)));
    }

    #[test]
    fn a_newcomer_that_goes_again_is_reached_until_that_is_certain() {
        let four = member(NodeId(4), DiskId(7), at(40));
        let group_with = |voters: &[Member], index, is_settled| {
            Arc::new(Group {
                index: Index(index),
                members: Membership {
                    voters: voters.to_vec(),
                    ..Membership::default()
                },
                is_settled,
            })
        };
        let mut book = book(&[bare(1), bare(2), four.clone()], true);
        book.group(group_with(&[bare(1), bare(2)], 12, false));
        assert_eq!(
            book.all(NodeId(1))[&NodeId(4)].addresses,
            [host(40)],
            "it may lead"
        );
        book.group(group_with(&[bare(1), bare(2)], 12, true));
        let all = book.all(NodeId(1));
        assert!(all.contains_key(&NodeId(4)), "it may wait for responses");
        book.part();
        assert!(!book.all(NodeId(1)).contains_key(&NodeId(4)));
    }

    #[test]
    fn a_moved_member_is_dialed_at_its_address_in_the_membership() {
        let moved = member(NodeId(2), DiskId::default(), at(20));
        let all = book(&[bare(1), moved], true).all(NodeId(1));
        assert_eq!(all[&NodeId(2)].addresses, [host(20), host(2)]);
        assert_eq!(all[&NodeId(1)].addresses, [host(1)]);
    }

    #[test]
    fn unusable_address_is_ignored() {
        let everywhere: SocketAddr = ([0, 0, 0, 0], 20).into();
        let moved = member(NodeId(2), DiskId::default(), everywhere);
        let all = book(&[bare(1), moved], true).all(NodeId(1));
        assert_eq!(all[&NodeId(2)].addresses, [host(2)]);
    }

    #[test]
    fn address_dropped_by_one_group_is_kept_for_another() {
        let mut book = book(&[bare(1), bare(2)], true);
        let four = member(NodeId(4), DiskId(7), at(40));
        let three = member(NodeId(3), DiskId::default(), at(30));
        assert!(book.other(GroupId(7), [bare(1), three, four.clone()]));
        assert!(!book.other(GroupId(8), [bare(1), bare(2)]), "nothing new");
        let all = book.all(NodeId(1));
        assert_eq!(all[&NodeId(3)].addresses, [host(30)]);
        assert_eq!(all[&NodeId(4)].addresses, [host(40)]);
        assert!(book.other(GroupId(7), []));
        assert!(!book.all(NodeId(1)).contains_key(&NodeId(3)));
    }

    #[test]
    fn clients_learn_of_nodes_that_belong_only_to_another_group() {
        let mut book = book(&[bare(1), bare(2)], true);
        book.other(GroupId(7), [member(NodeId(4), DiskId(7), at(40))]);
        let clients = book.for_clients(NodeId(1));
        assert_eq!(clients[&NodeId(4)], [host(40)]);
        assert!(!clients.contains_key(&NodeId(3)));
    }

    #[test]
    fn a_member_may_have_a_host_name() {
        let name: HostAddress = "node-4.example.org:7000".parse().unwrap();
        let four = member_at(NodeId(4), DiskId(7), &name);
        assert_eq!(address_of(&four), None);
        let all = book(&[bare(1), four], true).all(NodeId(1));
        assert_eq!(all[&NodeId(4)].addresses, [name]);
    }

    #[test]
    fn clients_learn_of_members_or_of_all_nodes_without_a_membership() {
        let four = member(NodeId(4), DiskId(7), at(40));
        let clients = book(&[bare(1), four], true).for_clients(NodeId(1));
        assert_eq!(
            clients,
            [(NodeId(1), vec![host(1)]), (NodeId(4), vec![host(40)])].into()
        );
        let mut empty_book = AddressBook::default();
        empty_book.set_configured([(NodeId(2), vec![host(2)])].into());
        assert_eq!(
            empty_book.for_clients(NodeId(1)),
            [(NodeId(2), vec![host(2)])].into()
        );
    }
}
