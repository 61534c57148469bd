//! A cluster's groups: maps keys to groups, and groups to the node that clients call.

use super::{client::Question, router::Router};
use crate::recorder::Kind;
use consensus_core::{GroupId, NodeId, kv::Operation};
use consensus_node_core::routing::{group_ids, place_of};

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

/// The routers of the clients at one site, one for each group.
///
/// All start at the nearest node and follow its redirects, so the load generator needs no knowledge
/// of the protocol. Reads have their own routers: a follower may serve them and redirect writes.
struct SiteRouters {
    nearest: NodeId,
    reads: Vec<Router>,
    writes: Vec<Router>,
}

impl SiteRouters {
    fn all(&self) -> impl Iterator<Item = &Router> {
        self.reads.iter().chain(&self.writes)
    }
}

/// All groups. Each has a leader of its own.
///
/// Every node serves all shards. With shards there is therefore one group, listed once per node, so
/// that clients are spread over the nodes.
pub struct Groups {
    routers: Vec<Router>,
    shards: Option<u16>,
    sites: Vec<SiteRouters>,
    /// Clients with lower numbers are at a site. The others preload and verify data.
    located_clients: u32,
}

impl Groups {
    /// Creates `groups` groups, each with a replica on all `nodes` nodes.
    pub fn new(groups: u32, nodes: u16) -> Self {
        Self {
            routers: (0..groups).map(|_| Router::new(nodes)).collect(),
            shards: None,
            sites: Vec::new(),
            located_clients: 0,
        }
    }

    /// Creates `shards` shards on `nodes` nodes.
    pub fn of_shards(shards: u16, nodes: u16) -> Self {
        let from = |node| Router::from(NodeId(node), nodes);
        Self {
            routers: (1..=nodes).map(from).collect(),
            shards: Some(shards),
            sites: Vec::new(),
            located_clients: 0,
        }
    }

    /// Spreads `clients` clients evenly over sites, given the nearest node of each site.
    #[must_use]
    pub fn with_sites(mut self, nearest: &[NodeId], clients: u32) -> Self {
        let routers = |node| {
            (0..self.count())
                .map(|_| Router::from(node, self.nodes()))
                .collect()
        };
        let sites = nearest.iter().map(|node| SiteRouters {
            nearest: *node,
            reads: routers(*node),
            writes: routers(*node),
        });
        self.sites = sites.collect();
        self.located_clients = clients;
        self
    }

    /// The nearest node of each site. Empty if clients have no location.
    pub fn sites(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.sites.iter().map(|site| site.nearest)
    }

    /// The index of a client's site, if it has one.
    pub fn site_of(&self, client: u32) -> Option<usize> {
        let site = (client as usize).checked_rem(self.sites.len());
        site.filter(|_| client < self.located_clients)
    }

    /// The replica to which a client sends an operation now, and the router that chose it.
    pub fn route(&self, client: u32, group: usize, kind: Kind) -> (Replica, &Router) {
        let from = self.site_of(client);
        let router = match (from, kind) {
            (None, _) => self.router(group),
            (Some(site), Kind::Read) => &self.sites[site].reads[group],
            (Some(site), Kind::Write) => &self.sites[site].writes[group],
        };
        let node = router.preferred();
        (Replica { group, node, from }, router)
    }

    /// Directs the clients of every site to their nearest node again, after a fault has ended.
    pub fn return_to_nearest(&self) {
        for site in &self.sites {
            site.all().for_each(|router| router.prefer(site.nearest));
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
        self.routers.len()
    }

    /// The shards, if there are any.
    pub const fn shards(&self) -> Option<u16> {
        self.shards
    }

    /// Returns the number of nodes.
    pub fn nodes(&self) -> u16 {
        self.routers[0].nodes()
    }

    /// Sets the number of nodes.
    pub fn grow(&self, nodes: u16) {
        let of_sites = self.sites.iter().flat_map(SiteRouters::all);
        self.routers
            .iter()
            .chain(of_sites)
            .for_each(|router| router.grow(nodes));
    }

    /// Returns the router that selects a node for the group's clients.
    pub fn router(&self, group: usize) -> &Router {
        &self.routers[group]
    }

    /// The replica to call now.
    pub fn preferred(&self, group: usize) -> Replica {
        let node = self.router(group).preferred();
        Replica {
            group,
            node,
            from: None,
        }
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
    pub fn proven(&self, group: usize, question: &Question) -> Vec<usize> {
        match question.transaction {
            Some(transaction) => transaction.concerned().into_iter().collect(),
            None => vec![group],
        }
    }

    /// The group to which a probe of a partition is sent.
    pub fn serving(&self, part: usize) -> usize {
        part % self.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::kv::key;

    #[test]
    fn keys_are_spread_deterministically_over_all_groups() {
        let groups = Groups::new(48, 3);
        let of = |number| groups.of(0, Some(&Operation::Get { key: key(number) }));
        let mut keys = [0; 48];
        (0..10_000).for_each(|number| keys[of(number)] += 1);
        // The expected count per group is 208, and six standard deviations are 86.
        let all_have_some = keys.iter().all(|keys| (122..295).contains(keys));
        assert!(all_have_some, "{keys:?}");
        // Stored data is found only if this mapping never changes.
        let places: Vec<_> = (0..5).map(of).collect();
        assert_eq!(places, [23, 16, 29, 30, 43]);
    }

    #[test]
    fn a_redirect_moves_only_the_writes_of_one_site() {
        let groups = Groups::new(1, 3).with_sites(&[NodeId(2), NodeId(3)], 4);
        let nodes = |kind| [0, 1, 2, 3, 4].map(|client| groups.route(client, 0, kind).0.node.0);
        assert_eq!(nodes(Kind::Write), [2, 3, 2, 3, 1]);
        let (replica, router) = groups.route(1, 0, Kind::Write);
        router.redirected(replica.node, Some(NodeId(1)));
        assert_eq!(nodes(Kind::Write), [2, 1, 2, 1, 1]);
        assert_eq!(nodes(Kind::Read), [2, 3, 2, 3, 1]);
        groups.return_to_nearest();
        assert_eq!(nodes(Kind::Write), [2, 3, 2, 3, 1]);
    }

    #[test]
    fn clients_of_shards_are_spread_over_the_nodes() {
        let groups = Groups::of_shards(4, 3);
        let node = |client| groups.preferred(groups.of(client, None)).node.0;
        assert_eq!([0, 1, 2, 3].map(node), [1, 2, 3, 1]);
        assert_eq!((groups.parts(), groups.ids()), (4, vec![GroupId(0); 3]));
    }
}
