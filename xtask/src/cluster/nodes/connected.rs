//! Checks that remote nodes are connected to each other. If a firewall or a missing route separates
//! two of them, the others may still serve, and the figures would describe a smaller cluster.

use super::Nodes;
use crate::cluster::plan::Plan;
use anyhow::bail;
use bench::baseline::Baseline;
use consensus_core::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// Timeout for nodes to connect, in addition to the slack of the links. Allows for several
/// attempts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval for nodes that are not connected yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Nodes {
    /// Waits until all nodes are connected to each other.
    ///
    /// # Errors
    /// Names the nodes that are not.
    pub(crate) async fn wait_until_connected(&mut self, plan: &Plan) -> anyhow::Result<()> {
        let deadline = Instant::now() + CONNECT_TIMEOUT + self.slack;
        while let Some(disconnection) = self.describe_disconnection(plan).await {
            if let Some(unexpected_exit) = self.unexpected_exit() {
                return Err(unexpected_exit);
            }
            if Instant::now() >= deadline {
                bail!("{disconnection}");
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Reports nodes that are disconnected at the end of a run, unless faults explain it.
    pub(crate) async fn unexpected_disconnection(&self, plan: &Plan) -> Option<String> {
        match plan.faults.faults.is_empty() {
            true => {
                let disconnection = self.describe_disconnection(plan).await?;
                Some(format!("parted: {disconnection}"))
            }
            false => None,
        }
    }

    async fn describe_disconnection(&self, plan: &Plan) -> Option<String> {
        // The nodes of a baseline work alone.
        if self.hosts.is_local() || Baseline::named(&plan.name).is_some() {
            return None;
        }
        let (nodes, mut connections) = (self.running_nodes(), BTreeMap::new());
        for node in &nodes {
            let inspection = self.inspect(*node).await;
            let connected_peers = inspection.and_then(|inspection| inspection.connected);
            connections.extend(connected_peers.map(|connected_peers| (*node, connected_peers)));
        }
        let (node, disconnected_peers) = most_disconnected(&nodes, &connections)?;
        let describe = |node: NodeId| match self.address(node) {
            Some(address) => format!("node {node} at {}", address.ip()),
            None => format!("node {node}"),
        };
        let disconnected_peers: Vec<_> = disconnected_peers.into_iter().map(describe).collect();
        Some(format!(
            "{} is not connected to {}: look for a firewall that drops UDP between them, or a missing route",
            describe(node),
            disconnected_peers.join(" and ")
        ))
    }
}

/// The node that lacks the most connections, and the nodes to which it has none. `connections` holds the
/// connections of each node that reported them; a report from either end is enough.
fn most_disconnected(
    nodes: &[NodeId],
    connections: &BTreeMap<NodeId, Vec<u16>>,
) -> Option<(NodeId, Vec<NodeId>)> {
    let is_disconnected = |node: &NodeId, other: &NodeId| {
        let connected_peers = connections.get(node);
        connected_peers.is_some_and(|connected_peers| !connected_peers.contains(&other.0))
    };
    let missing_peers = nodes.iter().map(|node| {
        let peers = nodes.iter().filter(|other| *other != node);
        let disconnected_peers =
            peers.filter(|other| is_disconnected(node, other) || is_disconnected(other, node));
        (*node, disconnected_peers.copied().collect::<Vec<_>>())
    });
    let most_isolated =
        missing_peers.max_by_key(|(_, disconnected_peers)| disconnected_peers.len());
    most_isolated.filter(|(_, disconnected_peers)| !disconnected_peers.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_isolated_node_is_named_even_if_it_does_not_respond() {
        let nodes = [1, 2, 3].map(NodeId);
        let find_isolated = |connections: &[(u16, &[u16])]| {
            let lists = connections.iter();
            let lists =
                lists.map(|(node, connected_peers)| (NodeId(*node), connected_peers.to_vec()));
            let connections: BTreeMap<_, _> = lists.collect();
            most_disconnected(&nodes, &connections)
        };
        assert_eq!(find_isolated(&[(1, &[2, 3]), (2, &[1, 3]), (3, &[1, 2])]), None);
        let node_1_isolated = Some((NodeId(1), vec![NodeId(2), NodeId(3)]));
        assert_eq!(find_isolated(&[(1, &[]), (2, &[3]), (3, &[2])]), node_1_isolated);
        assert_eq!(find_isolated(&[(2, &[3]), (3, &[2])]), node_1_isolated);
        // An unknown connection does not count as missing.
        assert_eq!(find_isolated(&[(2, &[1, 3])]), None);
    }
}
