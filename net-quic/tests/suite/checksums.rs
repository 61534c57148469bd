//! Divergence is detected on real nodes.
#![allow(clippy::unwrap_used)]

use crate::{
    cluster::{WAIT_LIMIT, until},
    groups::hosts::Hosts,
};
use bytes::Bytes;
use consensus_core::{
    GroupId, Index, NodeId, StateMachine,
    kv::{
        self, Operation,
        store::{Frozen, KeyValue},
    },
    service::{checksum::Checksum, replicated_log::Limits},
};
use multipaxos::MultiPaxos;
use net_quic::{
    CallError, Role,
    checksum::CompareError,
    node::{LogProtocol, ReplicaNode, ReplicaSettings},
    testing::TestCluster,
};
use raft::Raft;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// The built-in store. A test can change it through a clone, bypassing the log.
#[derive(Clone, Default)]
struct Store(Arc<Mutex<KeyValue>>);

impl StateMachine for Store {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        self.0.lock().unwrap().apply(index, command)
    }

    fn checksum(&self) -> Option<Checksum> {
        self.0.lock().unwrap().checksum()
    }

    type Snapshot = Frozen;

    fn snapshot(&self) -> Frozen {
        self.0.lock().unwrap().snapshot()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        self.0.lock().unwrap().restore(chunks)
    }
}

fn put(key: &'static str) -> Bytes {
    let (key, value) = (key.into(), "value".into());
    kv::encode(&Operation::Put { key, value })
}

/// Three nodes, and a handle to each state through which a test can corrupt it.
async fn start<A: LogProtocol<Options: Send>>() -> (TestCluster<A, Store>, [Store; 3]) {
    let states = NODES.map(|_| Store::default());
    let shared_states = states.clone();
    let state_for_node = move |_: &_, node: NodeId| shared_states[usize::from(node.0) - 1].clone();
    let cluster = TestCluster::<A, _>::start(3, state_for_node).await;
    let client = cluster.dir().client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    session.call(put("replicated")).await.unwrap();
    (cluster, states)
}

fn metric<A: LogProtocol>(node: &ReplicaNode<A>, name: &str) -> Option<u64> {
    let (metrics, name) = (node.metrics(), format!("consensus_{name} "));
    let mut values = metrics.lines().filter_map(|line| line.strip_prefix(&name));
    values.next().map(|value| value.parse().unwrap())
}

async fn check_diverged_leader_is_reported<A: LogProtocol<Options: Send>>() {
    let (cluster, mut states) = start::<A>().await;
    let operator = cluster.dir().operator().unwrap();
    assert_eq!(metric(cluster.node(NodeId(1)), "state_diverged"), None);
    let report = operator.compare_checksums(WAIT_LIMIT).await.unwrap();
    assert!(report.all_agree() && report.replicas.len() == 3, "{report}");

    let leader = cluster.leader().await;
    states[usize::from(leader.0) - 1].apply(Index(1), &put("planted"));
    let report = operator.compare_checksums(WAIT_LIMIT).await.unwrap();
    assert_eq!(report.diverged(), [leader], "{report}");
    let verdict = format!("DIVERGED at index {}: node {leader}", report.index);
    assert!(report.to_string().ends_with(&verdict), "{report}");
    until("only the diverged node raises its metric", || {
        NODES.iter().all(|id| {
            let node = cluster.node(*id);
            metric(node, "state_diverged") == Some(u64::from(*id == leader))
                && metric(node, "state_compared_index") == Some(report.index.0)
        })
    })
    .await;

    let client = cluster.dir().client().unwrap();
    let error = client.compare_checksums(WAIT_LIMIT).await.unwrap_err();
    let is_denied = matches!(error, CompareError::Call(CallError::Denied(_)));
    assert!(is_denied, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn an_operator_finds_a_diverged_raft_leader() {
    check_diverged_leader_is_reported::<Raft>().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn an_operator_finds_a_diverged_multipaxos_leader() {
    check_diverged_leader_is_reported::<MultiPaxos>().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn periodic_comparisons_find_a_divergence_without_an_operator() {
    let (cluster, mut states) = start::<Raft>().await;
    for node in NODES.map(|id| cluster.node(id)) {
        node.compare_checksums_every(Duration::from_millis(50));
    }
    let any_node_reports = |diverged_gauge| {
        let mut nodes = NODES.iter();
        nodes.any(|id| metric(cluster.node(*id), "state_diverged") == Some(diverged_gauge))
    };
    until("a follower agrees with the leader", || any_node_reports(0)).await;
    assert!(!any_node_reports(1));
    states[2].apply(Index(1), &put("planted"));
    until("a follower differs from the leader", || any_node_reports(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_group_of_a_host_is_compared_on_its_own() {
    let mut cluster = Hosts::start().await;
    let mut states = NODES.map(|_| Store::default());
    for (host, state) in (1..).zip(&states) {
        let settings = ReplicaSettings::new(GroupId(7), NODES);
        let replica =
            cluster.hosts[&host].start_replica(settings, Limits::default(), state.clone());
        cluster.replicas.insert((host, 7), replica.await.unwrap());
    }
    cluster.start_groups([8]).await;
    states[1].apply(Index(1), &put("planted"));
    let operator = cluster.client(Role::Operator);

    let group_operator = operator.group(GroupId(7));
    let report = group_operator.compare_checksums(WAIT_LIMIT).await.unwrap();
    assert_eq!(report.diverged(), [NodeId(2)], "{report}");
    until("the host raises the metric of that group", || {
        let metrics = cluster.hosts[&2].metrics();
        metrics.contains("consensus_state_diverged{group=\"7\"} 1")
    })
    .await;

    // The state machine of this group has no checksum.
    let group_operator = operator.group(GroupId(8));
    let report = group_operator.compare_checksums(WAIT_LIMIT).await.unwrap();
    assert_eq!(report.unknown(), NODES, "{report}");
    assert!(!report.all_agree());
    let metrics = cluster.hosts[&2].metrics();
    assert!(!metrics.contains("consensus_state_diverged{group=\"8\"}"));
}
