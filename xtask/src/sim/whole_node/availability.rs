//! Checks that a cluster serves while a fault lasts, and that a restored one survives faults.

use super::{
    Settings,
    clients::{self, History},
    cluster::Cluster,
    monitoring, violation,
};
use bytes::Bytes;
use consensus_core::{
    Contract, GroupId, NodeId, Violation, Wire as _,
    fault::{Fault, Target},
    kv,
};

/// Faults that take one machine out without disturbing the others.
fn outage_faults(cluster: &Cluster, node: NodeId) -> [Fault; 5] {
    let target = Target::Node(cluster.config(node).machine);
    [Fault::Kill, Fault::Lost, Fault::Pause, Fault::Isolate, Fault::Mute].map(|fault| fault(target))
}

/// Takes one node out, usually the leader. The others must serve before it returns. With shards,
/// does so for every node, so that each shard is read from at least two of its replicas.
pub(super) async fn check_majority_serves(
    cluster: &Cluster,
    history: &History,
    settings: &Settings,
) -> Result<(), Violation> {
    const PROPERTY: &str = "majority_serves";
    let (world, mut nodes) = (&cluster.world, cluster.members());
    let has_quorums = cluster.has_logs() || cluster.launcher.contract() == Contract::Register;
    if !has_quorums || !cluster.launcher.has_majority_quorums(cluster) || nodes.len() < 3 {
        return Ok(());
    }
    if cluster.shards.is_none() {
        let leader =
            nodes.iter().find(|node| Some(cluster.config(**node).machine) == world.leader());
        nodes = vec![*leader.filter(|_| !cluster.one_in(4)).unwrap_or(&cluster.pick(&nodes))];
    }
    for node in nodes {
        let faults = outage_faults(cluster, node);
        let faults: Vec<_> = faults.iter().filter(|fault| settings.allows(fault.kind())).collect();
        if faults.is_empty() {
            return Ok(());
        }
        let fault = cluster.pick(&faults);
        world.inject(fault);
        let write_and_read = async {
            for group in cluster.groups().into_iter().filter(|_| cluster.shards.is_none()) {
                call_with_retries(cluster, group, kv::put(b"m", b"1")).await?;
            }
            clients::read_final_state(cluster, history).await
        };
        write_and_read.await.map_err(|liveness_violation| {
            violation(PROPERTY, format!("under {fault}: {}", liveness_violation.detail))
        })?;
        cluster.count_check(PROPERTY, 1);
        world.heal();
        monitoring::wait_until_ready(cluster).await?;
    }
    if cluster.shards.is_some() {
        cluster.record_situation("shards read without each node");
    }
    Ok(())
}

/// Writes to a restored or recovered cluster, cuts the power of all its machines, and reads again.
pub(super) async fn check_new_writes_survive(cluster: &Cluster) -> Result<(), Violation> {
    const PROPERTY: &str = "restored_cluster_keeps_writes";
    let (world, members) = (&cluster.world, cluster.members());
    if cluster.can_lose_one_node() {
        world.inject(cluster.pick(&outage_faults(cluster, cluster.pick(&members)).each_ref()));
    }
    let written_value = cluster.random(100..=999).to_string();
    for group in cluster.groups() {
        call_with_retries(cluster, group, kv::put(b"r", written_value.as_bytes())).await?;
    }
    for node in members {
        world.inject(&Fault::Lost(Target::Node(cluster.config(node).machine)));
    }
    world.heal();
    for group in cluster.groups() {
        let read_result =
            call_with_retries(cluster, group, kv::encode(&kv::Operation::Get { key: "r".into() }))
                .await?;
        match kv::Outcome::decode(read_result) {
            Ok(kv::Outcome::Value { value, .. }) if value == written_value => {
                cluster.count_check(PROPERTY, 1)
            }
            read_result => {
                return Err(violation(
                    PROPERTY,
                    format!("wrote {written_value}, and read {read_result:?}"),
                ));
            }
        }
    }
    Ok(())
}

/// Repeats a call until it has a result. Some nodes reject a key and value of over four bytes.
async fn call_with_retries(
    cluster: &Cluster,
    group: GroupId,
    body: Bytes,
) -> Result<Bytes, Violation> {
    clients::read_with_retries(&cluster.client()?.group(group), None, &body, &|_| true).await
}
