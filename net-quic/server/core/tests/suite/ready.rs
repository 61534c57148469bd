//! When a node reports that it is ready.

#![allow(clippy::unwrap_used)]

use crate::support::{TIMEOUT, until_port_free};
use bytes::Bytes;
use consensus_core::{Index, NodeId, StateMachine, runtime::Progress};
use multipaxos::MultiPaxos;
use net_quic::{
    node::{LogProtocol, ReplicaNode},
    testing::TestDir,
};
use raft::Raft;
use std::{
    iter::Once,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};
use tokio::time::timeout;

/// Counts commands in a counter that the test can read.
#[derive(Clone, Default)]
struct CommandCounter(Arc<AtomicU64>);

impl StateMachine for CommandCounter {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        self.0.fetch_add(1, SeqCst);
        Bytes::new()
    }
    type Snapshot = Once<Bytes>;
    fn snapshot(&self) -> Once<Bytes> {
        std::iter::once(Bytes::new())
    }
    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Err("no snapshot is taken here")
    }
}

async fn start<A: LogProtocol>(
    cluster_dir: &TestDir,
    id: u16,
    counter: &CommandCounter,
) -> ReplicaNode<A> {
    until_port_free(cluster_dir.address(NodeId(id))).await;
    cluster_dir.start(NodeId(id), counter.clone()).await.unwrap()
}

async fn wait_until_ready<A: LogProtocol>(node: &ReplicaNode<A>) -> Progress {
    let readiness = timeout(TIMEOUT, node.wait_until_ready()).await;
    readiness.expect("it waits for ever").expect("it runs")
}

/// Readiness must need no command: a service may open its port only once it is ready.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_multi_paxos_are_ready_without_a_client() {
    let cluster_dir = TestDir::new(3);
    let counter = CommandCounter::default();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start::<MultiPaxos>(&cluster_dir, id, &counter).await);
    }
    for node in &nodes {
        let progress = wait_until_ready(node).await;
        assert_eq!(progress.epoch, progress.leadership.epoch);
    }
    assert_eq!(counter.0.load(SeqCst), 0, "the state machine sees nothing");
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

/// A rolling upgrade stops the next node as soon as this node is ready.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_restarted_node_is_ready_when_it_has_the_writes_that_it_missed() {
    let cluster_dir = TestDir::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start::<Raft>(&cluster_dir, id, &CommandCounter::default()).await);
    }
    let client = cluster_dir.client().unwrap();
    let mut session = client.session(TIMEOUT).await.unwrap();
    let leader = wait_until_ready(&nodes[0]).await.leadership.leader.unwrap();
    session.call("before").await.unwrap();
    for node in &nodes {
        wait_until_ready(node).await;
    }
    let follower_index = nodes.iter().position(|node| node.id() != leader).unwrap();
    let id = nodes[follower_index].id().0;
    nodes.remove(follower_index).shutdown().await.unwrap();
    for _ in 0..200 {
        session.call(vec![b'w'; 10_000]).await.unwrap();
    }
    let counter = CommandCounter::default();
    let restarted_node = start::<Raft>(&cluster_dir, id, &counter).await;
    wait_until_ready(&restarted_node).await;
    assert_eq!(counter.0.load(SeqCst), 201);
}
