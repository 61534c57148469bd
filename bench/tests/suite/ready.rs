//! When a node reports that it is ready.

#![allow(clippy::unwrap_used)]

use crate::support::{TIMEOUT, TestDir, free_addresses, until_free};
use bytes::Bytes;
use consensus_core::{Index, NodeId, StateMachine, runtime::Progress};
use multipaxos::MultiPaxos;
use net_quic::{
    ClusterDir,
    node::{LogProtocol, ReplicaNode},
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

/// Counts commands, where the test sees it.
#[derive(Clone, Default)]
struct Count(Arc<AtomicU64>);

impl StateMachine for Count {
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

struct Nodes {
    _directory: TestDir,
    cluster: ClusterDir,
}

impl Nodes {
    fn new(name: &str) -> Self {
        let directory = TestDir::new(name);
        let addresses: Vec<_> = free_addresses(1..=3).into_values().collect();
        let cluster = ClusterDir::open_or_create(&directory.0, &addresses).unwrap();
        Self {
            _directory: directory,
            cluster,
        }
    }

    async fn start<A: LogProtocol>(&self, id: u16, count: &Count) -> ReplicaNode<A> {
        let settings = self.cluster.settings::<A>(NodeId(id)).unwrap();
        until_free(settings.members[&NodeId(id)]).await;
        let started = self.cluster.start(NodeId(id), count.clone());
        started.await.unwrap()
    }
}

async fn ready<A: LogProtocol>(node: &ReplicaNode<A>) -> Progress {
    let ready = timeout(TIMEOUT, node.wait_until_ready()).await;
    ready.expect("it waits for ever").expect("it runs")
}

/// A service that opens its port when its node is ready gets no command before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_of_multi_paxos_are_ready_without_a_client() {
    let nodes = Nodes::new("ready-multipaxos");
    let count = Count::default();
    let mut running = Vec::new();
    for id in 1..=3 {
        running.push(nodes.start::<MultiPaxos>(id, &count).await);
    }
    for node in &running {
        let ready = ready(node).await;
        assert_eq!(ready.epoch, ready.leadership.epoch);
    }
    assert_eq!(count.0.load(SeqCst), 0, "the state machine sees nothing");
    for node in running {
        node.shutdown().await.unwrap();
    }
}

/// In a rolling upgrade the next node is stopped then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_is_ready_when_it_has_what_was_written_meanwhile() {
    let nodes = Nodes::new("ready-raft");
    let mut running = Vec::new();
    for id in 1..=3 {
        running.push(nodes.start::<Raft>(id, &Count::default()).await);
    }
    let client = nodes.cluster.client().unwrap();
    let mut session = client.session(TIMEOUT).await.unwrap();
    let led = ready(&running[0]).await.leadership.leader.unwrap();
    session.call("before").await.unwrap();
    for node in &running {
        ready(node).await;
    }
    let place = running.iter().position(|node| node.id() != led).unwrap();
    let id = running[place].id().0;
    running.remove(place).shutdown().await.unwrap();
    for _ in 0..200 {
        session.call(vec![b'w'; 10_000]).await.unwrap();
    }
    let count = Count::default();
    let again = nodes.start::<Raft>(id, &count).await;
    ready(&again).await;
    assert_eq!(count.0.load(SeqCst), 201);
}
