//! Quiescence on a single-group node.

use super::hosts::{Sum, add};
use crate::cluster::{CLUSTER, WAIT_LIMIT, until};
use consensus_core::{NodeId, runtime::Placement, service::replicated_log::Limits};
use net_quic::{
    Client, ClusterCa, Role,
    node::{self, ReplicaNode, Settings},
    processes::free_addresses,
    testing::until_quiet,
};
use raft::Raft;
use std::{collections::BTreeMap, sync::mpsc};

/// Waits until all nodes have stopped sending.
async fn until_quiescent(nodes: &BTreeMap<NodeId, ReplicaNode<Raft>>) {
    let messages_sent = || -> u64 {
        let counts = nodes.values().map(|node| node.counts().messages_sent);
        counts.sum()
    };
    until_quiet(0, messages_sent).await;
}

/// The leader's process keeps sending liveness probes, and no request wakes the followers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiescent_leader_whose_application_stops_is_replaced() {
    let ca = ClusterCa::generate(CLUSTER).unwrap();
    let addresses: BTreeMap<_, _> = (1..).map(NodeId).zip(free_addresses(3)).collect();
    let (mut nodes, mut release_senders) = (BTreeMap::new(), BTreeMap::new());
    for id in addresses.keys().copied() {
        let identity = ca.issue(Role::Node(id)).unwrap();
        let mut settings = Settings::<Raft>::new(CLUSTER, id, identity, addresses.clone());
        settings.runtime.placement = Placement::Apart;
        let (release_tx, release_rx) = mpsc::channel();
        release_senders.insert(id, release_tx);
        let machine = Sum { release_rx: Some(release_rx), ..Sum::default() };
        let start_result = node::start_replica(settings, Limits::default(), machine).await;
        nodes.insert(id, start_result.unwrap());
    }
    let identity = ca.issue(Role::Client).unwrap();
    let limits = net_quic::Limits::default();
    let client = Client::connect(addresses, &identity, limits, None).unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    assert_eq!(add(&mut session, 1).await, 1);

    let leader = nodes.values().find_map(|node| node.status().leader).unwrap();
    let release_tx = release_senders.remove(&leader).unwrap();
    drop(release_senders);
    let min_follower_applied = || {
        let other_nodes = nodes.iter().filter(|(id, _)| **id != leader);
        other_nodes.map(|(_, node)| node.counts().applied).min()
    };
    let applied_before = nodes[&leader].counts().applied;
    let call = tokio::spawn(async move { session.call("hang").await });
    until("the others have applied it", || min_follower_applied() > Some(applied_before)).await;
    call.abort();
    until_quiescent(&nodes).await;

    release_tx.send(()).unwrap();
    until("another node leads", || {
        let mut other_nodes = nodes.iter().filter(|(id, _)| **id != leader);
        other_nodes.all(|(_, node)| {
            node.status().leader.is_some_and(|current_leader| current_leader != leader)
        })
    })
    .await;
}
