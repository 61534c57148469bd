//! The view of its group that a node pushes to clients: the leader and the members' addresses.

use crate::transport::host_address::HostAddress;
use consensus_core::{DecodeError, Decoder, Epoch, Field, Index, NodeId};
use std::collections::BTreeMap;

/// The leader of a group and the addresses of its members, as one node knows them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct GroupView {
    /// The leader's epoch. Zero if the contract has no epochs.
    pub(crate) epoch: Epoch,
    /// `None` during an election, and for leaderless protocols.
    pub(crate) leader: Option<NodeId>,
    /// The log index of this membership. Zero for the initial members.
    pub(crate) index: Index,
    /// All members, learners included.
    pub(crate) members: BTreeMap<NodeId, Vec<HostAddress>>,
}

impl Field for GroupView {
    fn put(&self, out: &mut Vec<u8>) {
        self.epoch.put(out);
        self.leader.put(out);
        self.index.put(out);
        let members = self.members.iter().map(|(node, addresses)| {
            let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
            (*node, addresses)
        });
        members.collect::<Vec<_>>().put(out);
    }

    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        let (epoch, leader, index) =
            (Epoch::take(input)?, Field::take(input)?, Index::take(input)?);
        let members = <Vec<(NodeId, Vec<String>)> as Field>::take(input)?;
        // Skip address formats of later releases that this one cannot parse.
        let parse_addresses = |addresses: Vec<String>| {
            let addresses = addresses.iter();
            addresses.filter_map(|text| text.parse().ok()).collect()
        };
        let members = members.into_iter();
        Ok(Self {
            epoch,
            leader,
            index,
            members: members
                .map(|(node, address_texts)| (node, parse_addresses(address_texts)))
                .collect(),
        })
    }
}
