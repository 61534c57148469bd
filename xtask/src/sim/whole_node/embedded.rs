//! The procedures of a program that embeds its nodes. They need the algorithm's concrete type.

use super::{
    LIVENESS_TIMEOUT, POLL_INTERVAL,
    cluster::{Cluster, NodeConfig},
    starter::Application,
    violation,
};
use bench::replicated::OverShards;
use consensus_core::{Algorithm as _, GroupId, NodeId, Violation, runtime::Runnable};
use multipaxos::MultiPaxos;
use net_quic::{
    cluster_dir::JoinError,
    membership::{ChangeOptions, ReplaceError},
    node::Joins,
};
use raft::Raft;
use std::{cell::Cell, rc::Rc, time::Duration};
use tokio::time::{sleep, timeout};

/// Whether a node with the default options, which `ClusterDir::join` uses, suits the cluster.
pub(super) fn may_join(cluster: &Cluster) -> bool {
    let options = cluster.launcher.options(cluster);
    let settings = options.downcast_ref().map(Raft::cluster_settings);
    settings == Some(Raft::cluster_settings(&Default::default()))
        && cluster.hosted_groups.is_none()
        && cluster.launcher.application() != Application::BuiltInService
        // All machines share the certificates, which a wrong clock would make the call renew.
        && cluster.world.elapsed() >= cluster.faults_end_at.get()
}

/// Lets `node` add itself with `ClusterDir::join`, which a crash interrupts. Leaves it stopped.
pub(super) async fn join(cluster: &Rc<Cluster>, node: NodeId) -> Result<(), Violation> {
    let (world, has_joined) = (&cluster.world, Rc::new(Cell::new(false)));
    let (shared_cluster, joined_flag) = (Rc::clone(cluster), Rc::clone(&has_joined));
    world.install(node, async move |process| {
        let (dir, address) =
            (shared_cluster.dir_with_current_contacts(), shared_cluster.world.address(node));
        let store = shared_cluster.replicas.open(&shared_cluster, GroupId(0), node);
        let replica = match dir.join::<Raft, _>(node, address, store, Duration::from_secs(5)).await
        {
            Err(JoinError::Manage { .. }) => return Ok(()),
            join_result => join_result?,
        };
        joined_flag.set(true);
        process.terminated().await;
        Ok(replica.shutdown().await?)
    });
    sleep(Duration::from_millis(cluster.random(0..=150))).await;
    world.crash(node).await;
    world.start(node);
    let wait_for_join = timeout(LIVENESS_TIMEOUT, async {
        while !has_joined.get() {
            sleep(POLL_INTERVAL).await;
        }
    });
    wait_for_join
        .await
        .map_err(|_| violation("operator_completes", format!("node {node} does not join")))?;
    world.stop(node).await;
    cluster.record_situation("ClusterDir::join");
    Ok(())
}

/// Runs `ClusterDir::rejoin` for `node`. Returns false for an algorithm of another crate.
pub(super) async fn rejoin(cluster: &Rc<Cluster>, node: NodeId) -> Result<bool, ReplaceError> {
    Ok(rejoin_if_algorithm::<Raft>(cluster, node).await?
        || rejoin_if_algorithm::<MultiPaxos>(cluster, node).await?
        || rejoin_if_algorithm::<OverShards>(cluster, node).await?)
}

async fn rejoin_if_algorithm<A: Runnable<Options: Send>>(
    cluster: &Rc<Cluster>,
    node: NodeId,
) -> Result<bool, ReplaceError> {
    let Ok(protocol_options) = cluster.launcher.options(cluster).downcast::<A::Options>() else {
        return Ok(false);
    };
    let (dir, config) = (cluster.dir_with_current_contacts(), cluster.config(node));
    // An interrupted call takes its node with it.
    cluster.world.crash(config.machine).await;
    let start_node = async {
        let joins = match Joins::stored(&dir.data(node), GroupId(0))? {
            Some(_) if cluster.groups().len() > 1 => Joins::New,
            stored_joins => stored_joins.unwrap_or(config.joins),
        };
        cluster.install(node, NodeConfig { joins, ..config });
        Ok(())
    };
    let options = ChangeOptions::default().with_groups(cluster.groups());
    dir.rejoin::<A, _>(node, &protocol_options, &options, start_node).await?;
    cluster.record_situation("ClusterDir::rejoin");
    Ok(true)
}
