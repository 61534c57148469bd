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
    Member { node, disk, context: address.to_string().into() }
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
    Member { node, disk, context: address.to_string().into() }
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
    fn add_address(&mut self, address: &HostAddress) {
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
    membership: Option<Arc<Group>>,
    /// The last committed membership before `membership`. It catches up a while after a change. Until
    /// then removed members stay connected, because one of them may be the leader.
    committed_membership: Option<Arc<Group>>,
    /// The members of a host's other groups, as far as their logs list addresses or disks.
    other_groups: OtherGroups,
}

impl AddressBook {
    pub(crate) fn set_configured(&mut self, configured: BTreeMap<NodeId, Vec<HostAddress>>) {
        self.configured = configured;
    }

    pub(crate) fn set_group_zero(&mut self, membership: Arc<Group>) {
        let index = membership.index;
        if let Some(previous_membership) = self.membership.replace(membership)
            && previous_membership.is_settled
            && previous_membership.index != index
        {
            self.committed_membership = Some(previous_membership);
        }
    }

    /// Sets the members of a group other than [group 0](Self::set_group_zero). Returns whether the book has
    /// changed. Initial members are skipped: the log has only their IDs, and their addresses are
    /// configured.
    pub(crate) fn set_other_group(
        &mut self,
        group: GroupId,
        members: impl IntoIterator<Item = Member>,
    ) -> bool {
        let has_details =
            |member: &Member| member.disk != DiskId::default() || !member.context.is_empty();
        let members = members.into_iter().filter(has_details);
        self.other_groups.set(group, members.collect())
    }

    /// Ends the grace period after a change. If the change is committed, removed members are
    /// dropped.
    pub(crate) fn end_grace_period(&mut self) {
        let committed_membership =
            self.membership.as_ref().filter(|membership| membership.is_settled);
        self.committed_membership =
            committed_membership.or(self.committed_membership.as_ref()).cloned();
    }

    /// The nodes that `local_node` has to dial. Addresses from the log come before configured ones, and all
    /// are tried, because either source may be stale.
    ///
    /// Removed members are dropped only a while after the removal commits, because a removed leader
    /// still waits for replies. If `local_node` is not a member, no node is dropped: it may be lagging, and
    /// needs any node that it can catch up from.
    ///
    /// The members of other groups are added to the result.
    pub(crate) fn locations(&self, local_node: NodeId) -> SortedMap<NodeId, PeerLocation> {
        let mut locations = self.group_zero_locations(local_node);
        for (node, fact) in self.other_groups.facts() {
            let location = locations.entry(*node).or_default();
            match fact {
                MemberFact::Address(host) => location.add_address(host),
                MemberFact::Device(device) => location.devices.push(*device),
                MemberFact::Member => {}
            }
        }
        locations
    }

    fn group_zero_locations(&self, local_node: NodeId) -> SortedMap<NodeId, PeerLocation> {
        let mut locations = SortedMap::<NodeId, PeerLocation>::new();
        let memberships = self.membership.iter().chain(&self.committed_membership);
        for membership in memberships {
            let members = &membership.members;
            let all_members = members.voters.iter().chain(&members.learners);
            for member in all_members.chain(&members.outgoing) {
                let disk = Some(member.disk).filter(|disk| *disk != DiskId::default());
                let location = locations.entry(member.node).or_insert_with(|| PeerLocation {
                    devices: disk.map(device).into_iter().collect(),
                    ..PeerLocation::default()
                });
                host_of(member).iter().for_each(|host| location.add_address(host));
            }
        }
        for (node, addresses) in &self.configured {
            let location = locations.entry(*node).or_default();
            addresses.iter().for_each(|address| location.add_address(address));
        }
        let (Some(membership), Some(committed_membership)) =
            (&self.membership, &self.committed_membership)
        else {
            return locations;
        };
        let is_committed = committed_membership.index == membership.index;
        if is_committed && membership.index.0 > 0 && membership.member(local_node).is_some() {
            locations.retain(|node, _| membership.member(*node).is_some());
        }
        locations
    }

    /// The log index of the newest membership.
    pub(crate) fn membership_index(&self) -> Index {
        let membership = self.membership.as_ref();
        membership.map_or(Index::ZERO, |membership| membership.index)
    }

    /// The addresses to advertise to clients: those of all groups' members, or of all configured
    /// nodes if the contract has no membership.
    pub(crate) fn addresses_for_clients(
        &self,
        local_node: NodeId,
    ) -> BTreeMap<NodeId, Vec<HostAddress>> {
        let locations = self.locations(local_node).into_iter();
        let membership = self.membership.as_ref();
        let is_member =
            |node| membership.is_none_or(|membership| membership.member(node).is_some());
        let other_group_members: SortedSet<_> =
            self.other_groups.facts().map(|(node, _)| *node).collect();
        let members =
            locations.filter(|(node, _)| is_member(*node) || other_group_members.contains(node));
        members.map(|(node, location)| (node, location.addresses)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::contract::replicated_log::Membership;

    fn loopback_address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    fn host(port: u16) -> HostAddress {
        loopback_address(port).try_into().unwrap()
    }

    fn book_with_voters(voters: &[Member], is_settled: bool) -> AddressBook {
        let mut book = AddressBook::default();
        book.set_configured((1..=3).map(|node| (NodeId(node), vec![host(node)])).collect());
        book.set_group_zero(Arc::new(Group {
            index: Index(9),
            members: Membership { voters: voters.to_vec(), ..Membership::default() },
            is_settled,
        }));
        book.end_grace_period();
        book
    }

    fn member_without_details(node: u16) -> Member {
        Member { node: NodeId(node), disk: DiskId::default(), context: bytes::Bytes::new() }
    }

    /// The node has lost its disk, and one of its groups has readmitted it with another.
    #[test]
    fn the_devices_of_all_groups_are_listed() {
        let node_4 = |disk: u128| member(NodeId(4), DiskId(disk << 64), loopback_address(40));
        let mut book = book_with_voters(&[member_without_details(1), node_4(6)], true);
        book.set_other_group(GroupId(7), [node_4(7)]);
        let locations = book.locations(NodeId(1));
        assert_eq!(locations[&NodeId(4)].devices, [6, 7]);
    }

    /// Each change makes every node recompute all entries of the book.
    #[test]
    fn joining_many_groups_changes_the_book_like_joining_one() {
        let counts_after_joining = |group_count: u32| {
            let mut book = AddressBook::default();
            let changing_groups = (1..=group_count).filter(|group| {
                let members = (1..=4).map(|node| {
                    // Each replica has its own identity.
                    let identity = DiskId(u128::from(node) << 64 | u128::from(*group));
                    member(NodeId(node), identity, loopback_address(node))
                });
                book.set_other_group(GroupId(*group), members)
            });
            (changing_groups.count(), book.other_groups.facts().count())
        };
        assert_eq!(counts_after_joining(1000), counts_after_joining(1));
    }

    #[test]
    fn a_new_member_is_dialed_before_its_addition_commits() {
        let voters = [
            member_without_details(1),
            member_without_details(2),
            member(NodeId(4), DiskId(7), loopback_address(40)),
        ];
        let locations = book_with_voters(&voters, false).locations(NodeId(1));
        assert_eq!(locations[&NodeId(4)].addresses, [host(40)]);
        assert_eq!(locations[&NodeId(3)].addresses, [host(3)], "it may be needed yet");
    }

    #[test]
    fn a_removed_node_is_dropped_once_its_removal_commits() {
        let book = book_with_voters(&[member_without_details(1), member_without_details(2)], true);
        assert!(!book.locations(NodeId(1)).contains_key(&NodeId(3)));
        assert!(book.locations(NodeId(3)).contains_key(&NodeId(1)));
    }

    #[test]
    fn a_removed_member_is_dialed_until_the_grace_period_ends() {
        let node_4 = member(NodeId(4), DiskId(7), loopback_address(40));
        let group_with = |voters: &[Member], index, is_settled| {
            Arc::new(Group {
                index: Index(index),
                members: Membership { voters: voters.to_vec(), ..Membership::default() },
                is_settled,
            })
        };
        let mut book = book_with_voters(
            &[member_without_details(1), member_without_details(2), node_4.clone()],
            true,
        );
        book.set_group_zero(group_with(
            &[member_without_details(1), member_without_details(2)],
            12,
            false,
        ));
        assert_eq!(book.locations(NodeId(1))[&NodeId(4)].addresses, [host(40)], "it may lead");
        book.set_group_zero(group_with(
            &[member_without_details(1), member_without_details(2)],
            12,
            true,
        ));
        let locations = book.locations(NodeId(1));
        assert!(locations.contains_key(&NodeId(4)), "it may wait for responses");
        book.end_grace_period();
        assert!(!book.locations(NodeId(1)).contains_key(&NodeId(4)));
    }

    #[test]
    fn a_moved_member_is_dialed_at_its_address_in_the_membership() {
        let moved_member = member(NodeId(2), DiskId::default(), loopback_address(20));
        let locations =
            book_with_voters(&[member_without_details(1), moved_member], true).locations(NodeId(1));
        assert_eq!(locations[&NodeId(2)].addresses, [host(20), host(2)]);
        assert_eq!(locations[&NodeId(1)].addresses, [host(1)]);
    }

    #[test]
    fn unusable_address_is_ignored() {
        let wildcard_address: SocketAddr = ([0, 0, 0, 0], 20).into();
        let moved_member = member(NodeId(2), DiskId::default(), wildcard_address);
        let locations =
            book_with_voters(&[member_without_details(1), moved_member], true).locations(NodeId(1));
        assert_eq!(locations[&NodeId(2)].addresses, [host(2)]);
    }

    #[test]
    fn address_dropped_by_one_group_is_kept_for_another() {
        let mut book =
            book_with_voters(&[member_without_details(1), member_without_details(2)], true);
        let node_4 = member(NodeId(4), DiskId(7), loopback_address(40));
        let node_3 = member(NodeId(3), DiskId::default(), loopback_address(30));
        assert!(
            book.set_other_group(GroupId(7), [member_without_details(1), node_3, node_4.clone()])
        );
        assert!(
            !book.set_other_group(
                GroupId(8),
                [member_without_details(1), member_without_details(2)]
            ),
            "nothing new"
        );
        let locations = book.locations(NodeId(1));
        assert_eq!(locations[&NodeId(3)].addresses, [host(30)]);
        assert_eq!(locations[&NodeId(4)].addresses, [host(40)]);
        assert!(book.set_other_group(GroupId(7), []));
        assert!(!book.locations(NodeId(1)).contains_key(&NodeId(3)));
    }

    #[test]
    fn clients_learn_of_nodes_that_belong_only_to_another_group() {
        let mut book =
            book_with_voters(&[member_without_details(1), member_without_details(2)], true);
        book.set_other_group(GroupId(7), [member(NodeId(4), DiskId(7), loopback_address(40))]);
        let advertised_addresses = book.addresses_for_clients(NodeId(1));
        assert_eq!(advertised_addresses[&NodeId(4)], [host(40)]);
        assert!(!advertised_addresses.contains_key(&NodeId(3)));
    }

    #[test]
    fn a_member_may_have_a_host_name() {
        let name: HostAddress = "node-4.example.org:7000".parse().unwrap();
        let node_4 = member_at(NodeId(4), DiskId(7), &name);
        assert_eq!(address_of(&node_4), None);
        let locations =
            book_with_voters(&[member_without_details(1), node_4], true).locations(NodeId(1));
        assert_eq!(locations[&NodeId(4)].addresses, [name]);
    }

    #[test]
    fn clients_learn_of_members_or_of_all_nodes_without_a_membership() {
        let node_4 = member(NodeId(4), DiskId(7), loopback_address(40));
        let advertised_addresses = book_with_voters(&[member_without_details(1), node_4], true)
            .addresses_for_clients(NodeId(1));
        assert_eq!(
            advertised_addresses,
            [(NodeId(1), vec![host(1)]), (NodeId(4), vec![host(40)])].into()
        );
        let mut book_without_membership = AddressBook::default();
        book_without_membership.set_configured([(NodeId(2), vec![host(2)])].into());
        assert_eq!(
            book_without_membership.addresses_for_clients(NodeId(1)),
            [(NodeId(2), vec![host(2)])].into()
        );
    }
}
