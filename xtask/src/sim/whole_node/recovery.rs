//! Recovers a new cluster from the disks of some stopped nodes, as `consensus-node recover` does.

use super::{
    checks,
    clients::{self, History},
    cluster::Cluster,
    starter::Application,
    violation,
};
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Contract, GroupId, NodeId, StateMachine as _, Violation, Wire as _,
    contract::register::Version,
    fault::{Fault, Target},
    kv,
};
use multipaxos::MultiPaxos;
use net_quic::{
    ClusterDir, explain,
    recovery::{RecoveryError, RecoveryOptions, RegisterSurvivors, Source, Survivor},
};
use paxos::Paxos;
use raft::Raft;
use std::{net::SocketAddr, path::Path, time::Duration};
use tokio::time::sleep;

const PROPERTY: &str = "recovery_keeps_writes";

/// A key that the workloads ignore, and its group.
const LATE_KEY: &[u8] = b"late";
const LATE_GROUP: GroupId = GroupId(0);

/// Sometimes stops all nodes and recovers a new cluster. It must hold every acknowledged write
/// that the survivors have, in their logs or in their states.
pub(super) async fn check_recovery(cluster: &Cluster, history: &History) -> Result<(), Violation> {
    let is_log = cluster.launcher.contract() == Contract::ReplicatedLog;
    let is_on_disk = cluster.launcher.application() == Application::StateOnDisk;
    if !(is_log || cluster.launcher.name() == Paxos::NAME) || !cluster.one_in(2) {
        return Ok(());
    }
    let (started_at, mut survivors) = (history.now(cluster), cluster.members());
    let rotation = cluster.random(1..=survivors.len() as u64);
    survivors.rotate_left(rotation as usize);
    if is_log && cluster.can_lose_one_node() && !cluster.one_in(3) {
        // Any one replica is enough once it has converged and its lazy records are written.
        checks::check_convergence(cluster).await?;
        sleep(Duration::from_secs(1)).await;
        survivors.truncate(1);
        if is_on_disk {
            apply_ahead_of_log(cluster, survivors[0]).await?;
        }
        cluster.count_procedure("recover from a minority");
    }
    cluster.stop().await;
    cluster.world.heal();
    let recovered_cluster = cluster.start_successor(cluster.hosted_groups, |dir, addresses| {
        recover(cluster, &survivors, dir, addresses)
            .map_err(|error| violation(PROPERTY, explain(&error)))
    })?;
    if let Some(state) = cluster.replicas.open_stopped_store(cluster, LATE_GROUP, survivors[0]) {
        let get_request = kv::encode(&kv::Operation::Get { key: LATE_KEY.into() });
        let expected_version = decode_version(state.read(state.applied(), &get_request))?;
        let recovered_version = decode_version(
            clients::read_with_retries(&recovered_cluster.client()?, None, &get_request, &|_| true)
                .await?,
        )?;
        if recovered_version < expected_version {
            let detail = format!(
                "the survivor's state has {expected_version:?}, and the new cluster {recovered_version:?}"
            );
            return Err(violation(PROPERTY, detail));
        }
        cluster.count_procedure("recover with a state");
    }
    let origins: Vec<_> = cluster.groups().into_iter().map(|group| (group, None)).collect();
    let interval = || (started_at, history.now(cluster));
    checks::check_successor(&recovered_cluster, history, &origins, &interval, PROPERTY).await
}

/// Lets `node` apply writes that its stalled log does not get, and then kills it.
async fn apply_ahead_of_log(cluster: &Cluster, node: NodeId) -> Result<(), Violation> {
    let machine = cluster.config(node).machine;
    cluster.world.inject(&Fault::Slowdisk(Target::Node(machine), Duration::from_secs(60)));
    let session_pool = cluster.client()?.session_pool(Duration::from_secs(2));
    for _ in 0..4 {
        // The survivor's state shows afterwards which of these count.
        let _ = session_pool.call(kv::put(LATE_KEY, b"value")).await;
    }
    cluster.world.crash(machine).await;
    Ok(())
}

fn decode_version(result: Bytes) -> Result<Version, Violation> {
    match kv::Outcome::decode(result) {
        Ok(kv::Outcome::Value { version, .. }) => Ok(version),
        other => Err(violation(PROPERTY, format!("a read returns {other:?}"))),
    }
}

fn recover(
    cluster: &Cluster,
    nodes: &[NodeId],
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let launcher = &cluster.launcher;
    let survivor_dirs: Vec<_> = nodes.iter().map(|node| cluster.dir.data(*node)).collect();
    let open_state = |survivor: &Survivor| {
        Ok(cluster.replicas.open_stopped_store(cluster, survivor.group(), survivor.node()))
    };
    let options = match launcher.name() {
        Raft::NAME => RecoveryOptions::default().with_state::<Raft, _>(open_state),
        MultiPaxos::NAME => RecoveryOptions::default().with_state::<MultiPaxos, _>(open_state),
        _ => RecoveryOptions::default(),
    };
    if launcher.name() == Paxos::NAME {
        // Use the fewest disks that claim to be enough.
        for disk_count in 1..=survivor_dirs.len() {
            let survivors = RegisterSurvivors::read::<Paxos>(
                &survivor_dirs[..disk_count],
                &paxos::Options::default(),
            )?;
            if survivors.is_quorum() {
                cluster.count_procedure("recover registers");
                return launcher.create_cluster(
                    Source::Registers(&survivors),
                    dir,
                    addresses,
                    options,
                );
            }
        }
        Err(RecoveryError::NoQuorum)
    } else if cluster.hosted_groups.is_some() {
        let hosts: Result<Vec<_>, _> =
            survivor_dirs.iter().map(|data_dir| launcher.read_host(data_dir)).collect();
        launcher.create_cluster(Source::Hosts(&hosts?), dir, addresses, options)
    } else {
        let survivors: Result<Vec<_>, _> =
            survivor_dirs.iter().map(|data_dir| launcher.read_survivor(data_dir)).collect();
        launcher.create_cluster(Source::Survivors(&survivors?), dir, addresses, options)
    }
}
