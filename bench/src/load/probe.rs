//! Probes for the end of an outage: small operations, one after another at every node. They show when the
//! nodes serve again, even if the measured clients are idle or wait for a dead node.

use super::{Load, attempt::Caller, client::LoadClient, groups::Replica};
use crate::{recorder::Outcome, workload::Workload};
use bytes::Bytes;
use consensus_core::{Contract, NodeId, Sequence, service::Answer};
use std::{sync::Arc, time::Duration};
use tokio::{task::JoinSet, time::sleep};

/// Timeout for the first operation, in addition to the slack of the links. After it another node is
/// tried.
const SERVE_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval between probes, which is the resolution of an outage.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Groups or shards that are probed at the same time; the others follow in turn.
const MAX_CONCURRENT_PARTITIONS: usize = 8;

/// Probes until service is back or the measured time is over.
pub async fn probe<C: Caller>(load: Arc<Load<C>>, fault_index: usize) {
    let mut probes = JoinSet::new();
    let mut round = 0;
    while !load.outages.is_back(fault_index) && load.now() < load.window.end() {
        let node = NodeId(round % load.groups.nodes() + 1);
        // Every node is tried before the next groups have their turn.
        let rotation = usize::from(round / load.groups.nodes()) * MAX_CONCURRENT_PARTITIONS;
        round = round.wrapping_add(1);
        let unavailable_partitions = load.outages.waiting(fault_index);
        let offset = rotation % unavailable_partitions.len().max(1);
        let rotated_partitions = unavailable_partitions.iter().cycle().skip(offset);
        for partition in rotated_partitions
            .take(unavailable_partitions.len().min(MAX_CONCURRENT_PARTITIONS))
            .copied()
        {
            let load = Arc::clone(&load);
            probes.spawn(async move {
                let started_at = load.now();
                let group = load.groups.serving(partition);
                let replica = Replica { group, node, from: None };
                // A short timeout of the clients must not hide that the nodes have recovered.
                let timeout = load.window.timeout.max(2 * SERVE_TIMEOUT + load.slack);
                if probe_once(&load, replica, partition, timeout).await {
                    load.outages.probed(partition, started_at, load.now());
                }
            });
        }
        while probes.try_join_next().is_some() {}
        sleep(PROBE_INTERVAL).await;
    }
    // Probes in flight are abandoned.
}

/// Whether the cluster is serving: in every group and shard, some node completes an operation.
pub async fn serves<C: Caller>(load: &Arc<Load<C>>) -> bool {
    let mut probes = JoinSet::new();
    for partition in 0..load.groups.parts() {
        let load = Arc::clone(load);
        probes.spawn(async move {
            let group = load.groups.serving(partition);
            // One node at a time, because their probes would contend.
            for node in (1..=load.groups.nodes()).map(NodeId) {
                let replica = Replica { group, node, from: None };
                if probe_once(&load, replica, partition, SERVE_TIMEOUT + load.slack).await {
                    return true;
                }
            }
            false
        });
    }
    probes.join_all().await.into_iter().all(|is_served| is_served)
}

/// One operation on a key that no client uses, so that it disturbs no client and is not in the history.
async fn probe_once<C: Caller>(
    load: &Load<C>,
    replica: Replica,
    partition: usize,
    timeout: Duration,
) -> bool {
    let workload = Workload { keys: 1, zipf: 0.0, read_ratio: 0.0, payload: 16, seed: 0 };
    let shard_count = load.groups.shards();
    let client = LoadClient::new(u32::MAX, load.contract, load.nodes, shard_count, &workload);
    let Ok(mut client) = client else {
        return false;
    };
    let (caller, id) = (&load.caller, client.id);
    if client.keeps_session() {
        let open_session = caller.call(replica, id, Sequence(0), Bytes::new(), timeout);
        let is_open = matches!(open_session.await, Ok(Answer::Done(_)));
        // A log commits an entry to open a session. A second commit would prolong the outage.
        if !is_open || load.contract == Contract::ReplicatedLog {
            return is_open;
        }
    }
    let request = match load.contract {
        // Proposers that shared a key would duel.
        Contract::Register => client.write_to(u64::MAX - u64::from(replica.node.0)),
        _ => client.probe(partition),
    };
    let call = caller.call(replica, id, client.sequence(), request.body, timeout);
    let response = call.await;
    response.is_ok_and(|response| client.outcome(&response) == Outcome::Done)
}
