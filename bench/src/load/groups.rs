//! A cluster's groups: maps keys to groups, and clients to sites.

use super::{client::Question, compat::Routers};
use consensus_core::{GroupId, NodeId, kv::Operation};
use consensus_node_core::routing::{group_ids, place_of};
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

/// A group's replica on one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Replica {
    /// Index of the group, from 0.
    pub group: usize,
    /// The node.
    pub node: NodeId,
    /// The site from which it is called; none for a client without a location.
    pub from: Option<usize>,
}

/// All groups. Each has a leader of its own.
///
/// Every node serves all shards. With shards there is therefore one group, listed once per node, so
/// that clients are spread over the nodes.
pub struct Groups {
    count: usize,
    node_count: AtomicU16,
    /// Read only by `compat`, whose released methods return references into a `Groups`.
    pub(super) routers: Routers,
    shards: Option<u16>,
    /// The nearest node of each site.
    nearest_nodes: Vec<NodeId>,
    /// Clients with lower numbers are at a site. The others preload and verify data.
    located_client_count: u32,
}

impl Groups {
    /// Creates `group_count` groups, each with a replica on all `node_count` nodes.
    pub fn new(group_count: u32, node_count: u16) -> Self {
        Self {
            count: group_count as usize,
            node_count: node_count.into(),
            routers: Routers::new((0..group_count).map(|_| NodeId(1)), node_count),
            shards: None,
            nearest_nodes: Vec::new(),
            located_client_count: 0,
        }
    }

    /// Creates `shard_count` shards on `node_count` nodes.
    pub fn of_shards(shard_count: u16, node_count: u16) -> Self {
        Self {
            count: node_count.into(),
            node_count: node_count.into(),
            routers: Routers::new((1..=node_count).map(NodeId), node_count),
            shards: Some(shard_count),
            nearest_nodes: Vec::new(),
            located_client_count: 0,
        }
    }

    /// Spreads `client_count` clients evenly over sites, given the nearest node of each site.
    #[must_use]
    pub fn with_sites(mut self, nearest_nodes: &[NodeId], client_count: u32) -> Self {
        self.nearest_nodes = nearest_nodes.to_vec();
        self.routers.set_sites(nearest_nodes);
        self.located_client_count = client_count;
        self
    }

    /// The nearest node of each site. Empty if clients have no location.
    pub fn sites(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.nearest_nodes.iter().copied()
    }

    /// The index of a client's site, if it has one.
    pub fn site_of(&self, client: u32) -> Option<usize> {
        let site = (client as usize).checked_rem(self.nearest_nodes.len());
        site.filter(|_| client < self.located_client_count)
    }

    /// The node that a client calls first, if it has a preference.
    pub(super) fn preferred_node(&self, client: u32, group: usize) -> Option<NodeId> {
        match self.site_of(client) {
            Some(site) => Some(self.nearest_nodes[site]),
            None => self.shards.map(|_| NodeId(group as u16 + 1)),
        }
    }

    /// The group IDs.
    pub fn ids(&self) -> Vec<GroupId> {
        match self.shards {
            Some(_) => vec![GroupId::default(); self.count()],
            None => group_ids(self.count() as u32).collect(),
        }
    }

    /// The number of groups.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The shards, if there are any.
    pub const fn shards(&self) -> Option<u16> {
        self.shards
    }

    /// Returns the number of nodes.
    pub fn nodes(&self) -> u16 {
        self.node_count.load(Relaxed)
    }

    /// Sets the number of nodes.
    pub fn grow(&self, node_count: u16) {
        self.node_count.fetch_max(node_count, Relaxed);
        self.routers.grow(node_count);
    }

    /// The group that owns an operation's key. Operations without a key go to the first group.
    pub fn of(&self, client: u32, operation: Option<&Operation>) -> usize {
        let key = match operation {
            _ if self.count() == 1 => return 0,
            _ if self.shards.is_some() => return client as usize % self.count(),
            Some(Operation::Get { key } | Operation::Put { key, .. }) => key,
            _ => return 0,
        };
        place_of(key, self.count())
    }

    /// The number of partitions that can fail independently: groups, or shards.
    pub fn parts(&self) -> usize {
        self.shards.map_or(self.count(), usize::from)
    }

    /// The partitions that a completed operation, sent to `group`, proves to be available.
    pub fn proven(&self, group: usize, request: &Question) -> Vec<usize> {
        match request.transaction {
            Some(transaction) => transaction.concerned().into_iter().collect(),
            None => vec![group],
        }
    }

    /// The group to which a probe of a partition is sent.
    pub fn serving(&self, partition: usize) -> usize {
        partition % self.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::kv::key;

    #[test]
    fn keys_are_spread_deterministically_over_all_groups() {
        let groups = Groups::new(48, 3);
        let group_of = |number| groups.of(0, Some(&Operation::Get { key: key(number) }));
        let mut key_counts = [0; 48];
        (0..10_000).for_each(|number| key_counts[group_of(number)] += 1);
        // The expected count per group is 208, and six standard deviations are 86.
        let is_balanced = key_counts.iter().all(|count| (122..295).contains(count));
        assert!(is_balanced, "{key_counts:?}");
        // Stored data is found only if this mapping never changes.
        let group_indices: Vec<_> = (0..5).map(group_of).collect();
        assert_eq!(group_indices, [23, 16, 29, 30, 43]);
    }

    #[test]
    fn clients_of_shards_are_spread_over_the_nodes() {
        let groups = Groups::of_shards(4, 3);
        let preferred_node_of =
            |client| groups.preferred_node(client, groups.of(client, None)).unwrap().0;
        assert_eq!([0, 1, 2, 3].map(preferred_node_of), [1, 2, 3, 1]);
        assert_eq!((groups.parts(), groups.ids()), (4, vec![GroupId(0); 3]));
    }
}
