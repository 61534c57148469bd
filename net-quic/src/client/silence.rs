//! Decides when a call leaves a silent node without a new leader having been reported.

use super::{
    Client,
    connection::ClientConnection,
    liveness::{Liveness, SILENCE_PERIOD_MIN},
    route::ResendPolicy,
};
use consensus_core::NodeId;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How soon a call that waits for a suspect node notices a new connection or a new leader.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);

impl Client {
    /// Whether all other nodes would redirect the call to `node`, so that leaving it gains nothing.
    ///
    /// Two kinds of leaders have no epoch. A fixed coordinator serves alone, and its calls are never
    /// resent. The nodes of shards name a leader too, but all of them serve.
    fn is_only_server(&self, node: NodeId, policy: ResendPolicy) -> bool {
        self.leader.node() == Some(node)
            && (self.receives_leader_updates() || policy == ResendPolicy::Never)
    }

    /// Whether calls should go to another node than `node`.
    pub(super) fn should_avoid(
        &self,
        node: NodeId,
        connection: &ClientConnection,
        policy: ResendPolicy,
    ) -> bool {
        connection.liveness.is_silent() && !self.is_only_server(node, policy)
    }

    /// Resolves to the nearest responsive node once `node` is to be avoided. If no node responds,
    /// the fault is probably in the client's own network, and the call keeps waiting.
    pub(super) fn wait_for_substitute<'a>(
        &'a self,
        node: NodeId,
        connection: &'a ClientConnection,
        policy: ResendPolicy,
    ) -> BoxFuture<'a, NodeId> {
        Box::pin(async move {
            loop {
                connection.liveness.wait_for(|state| state >= Liveness::Suspect).await;
                if self.is_only_server(node, policy) {
                    let next_leader = self.leader.wait_for_other_leader(node, self.leader.epoch());
                    let _ = timeout(SILENCE_PERIOD_MIN, next_leader).await;
                    continue;
                }
                // Probe the others during the second period, so that the result is ready at its end.
                match timeout(RECHECK_INTERVAL, self.wait_for_responsive_node(node)).await {
                    Ok(other_node) if self.should_avoid(node, connection, policy) => {
                        return other_node;
                    }
                    Ok(_) => sleep(RECHECK_INTERVAL).await,
                    Err(_) => {}
                }
            }
        })
    }

    /// Waits until one of the connected nodes other than `node` is responsive.
    async fn wait_for_responsive_node(&self, node: NodeId) -> NodeId {
        let mut other_connections = Vec::new();
        for other_node in self.nodes().filter(|other_node| *other_node != node) {
            other_connections
                .extend(self.connection(other_node).map(|connection| (other_node, connection)));
        }
        other_connections.sort_by_cached_key(|(_, connection)| connection.round_trip());
        let mut responses = FuturesUnordered::new();
        for (other_node, connection) in other_connections {
            responses.push(async move {
                connection.liveness.wait_for(|state| state == Liveness::Responsive).await;
                other_node
            });
        }
        match responses.next().await {
            Some(other_node) => other_node,
            None => std::future::pending().await,
        }
    }
}
