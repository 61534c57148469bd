//! Detects that a node lacks the connections to complete any call. Such a node rejects calls, so that
//! clients go elsewhere instead of waiting for an unknown outcome.
//!
//! Only services that accept calls at every node need this. A log rejects calls while it has no
//! leader, and a coordinator aborts a transaction whose participants do not vote.

use crate::Endpoint;
use consensus_core::{Algorithm, Contract, Dependency, Members, NodeId, runtime::Watch};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// For this long after its start, a node without connections is still dialing rather than isolated.
const STARTUP_GRACE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct IsolationDetector {
    node: NodeId,
    dependencies: Vec<Dependency>,
    is_connected: Box<dyn Fn(NodeId) -> bool + Send + Sync>,
    started_at: Instant,
}

impl IsolationDetector {
    pub(super) fn new<A: Algorithm>(
        options: &A::Options,
        members: &Members,
        node: NodeId,
        endpoint: &Endpoint,
    ) -> Self {
        let has_shards = A::cluster_settings(options).iter().any(|(name, _)| *name == "shards");
        let dependencies = match A::CONTRACT {
            Contract::Register => A::dependencies(options, members, node),
            // A call needs only some of the shards, so any peer may be enough.
            Contract::AtomicCommit if has_shards => {
                vec![Dependency::of_commit(None, members, node)]
            }
            Contract::AtomicCommit | Contract::ReplicatedLog => Vec::new(),
        };
        Self {
            node,
            dependencies,
            is_connected: Box::new(endpoint.weak_is_connected()),
            started_at: Instant::now(),
        }
    }

    pub(super) fn is_isolated(&self, watch: &Watch) -> bool {
        let is_reachable = |peer| peer == self.node || (self.is_connected)(peer);
        // Shards that have leaders can serve: they may have one replica each, or other members by now.
        !self.dependencies.iter().all(|dependency| dependency.check(is_reachable).is_ok())
            && watch.status().leader.is_none()
    }

    /// Waits for the first connections of a node that has just started.
    pub(super) async fn wait_for_startup(&self, watch: &Watch) {
        while self.started_at.elapsed() < STARTUP_GRACE && self.is_isolated(watch) {
            sleep(POLL_INTERVAL).await;
        }
    }
}
