//! Clusters that are bootstrapped from existing data.
#![allow(clippy::unwrap_used)]

use crate::cluster::{WAIT_LIMIT, until};
use bytes::Bytes;
use consensus_core::{Index, NodeId, StateMachine};
use multipaxos::MultiPaxos;
use net_quic::{
    ClusterDir,
    node::{LogProtocol, ReplicaNode},
    processes::free_addresses,
    recovery::{self, RecoveryError},
};
use raft::Raft;
use std::{
    collections::BTreeSet,
    fs, iter,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, AtomicU64, Ordering::SeqCst},
    },
};
use tempfile::TempDir;

/// The size of the set before the cluster exists.
const INITIAL_SIZE: u32 = 1_000;

/// A set of numbers that the test can inspect.
#[derive(Clone, Default)]
struct NumberSet(Arc<Mutex<BTreeSet<u32>>>);

impl NumberSet {
    fn below(end: u32) -> Self {
        Self(Arc::new(Mutex::new((0..end).collect())))
    }

    async fn wait_for_numbers_below(&self, end: u32) {
        let expected_numbers: BTreeSet<u32> = (0..end).collect();
        until("a node has all data", || *self.0.lock().unwrap() == expected_numbers).await;
    }
}

impl StateMachine for NumberSet {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        let number = u32::from_le_bytes(command.try_into().unwrap());
        self.0.lock().unwrap().insert(number);
        Bytes::new()
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        let numbers = self.0.lock().unwrap();
        let bytes: Vec<u8> = numbers.iter().flat_map(|n| n.to_le_bytes()).collect();
        iter::once(bytes.into())
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let bytes: Vec<u8> = chunks.flatten().collect();
        let decode_number = |bytes: &[u8]| Some(u32::from_le_bytes(bytes.try_into().ok()?));
        let numbers: Option<BTreeSet<u32>> = bytes.chunks(4).map(decode_number).collect();
        *self.0.lock().unwrap() = numbers.ok_or("half a number")?;
        Ok(())
    }
}

/// Starts the initial members with empty states, and waits until each has the numbers below `numbers_end`.
async fn start<A: LogProtocol>(cluster: &ClusterDir, numbers_end: u32) -> Vec<ReplicaNode<A>> {
    let (mut nodes, mut states) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let state = NumberSet::default();
        let start_result = cluster.start::<A, _>(NodeId(id), state.clone()).await;
        nodes.push(start_result.unwrap());
        states.push(state);
    }
    for state in states {
        state.wait_for_numbers_below(numbers_end).await;
    }
    nodes
}

async fn check_existing_data<A: LogProtocol>() {
    let directory = TempDir::new().unwrap();
    let cluster_dir = directory.path().join("cluster");
    let bootstrap = || {
        recovery::bootstrap_with::<A, _>(
            NumberSet::below(INITIAL_SIZE),
            &cluster_dir,
            &free_addresses(3),
        )
    };
    let cluster = bootstrap().unwrap();
    let second_attempt = bootstrap();
    assert!(matches!(second_attempt, Err(RecoveryError::Exists(_))), "{second_attempt:?}");
    let entry_count = fs::read_dir(directory.path()).unwrap().count();
    assert_eq!(entry_count, 1, "only the cluster is left");

    let mut nodes = start::<A>(&cluster, INITIAL_SIZE).await;
    let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
    session.call(INITIAL_SIZE.to_le_bytes().to_vec()).await.unwrap();
    // No member has taken a snapshot yet, so this node receives the initial one.
    let (joiner_state, address) = (NumberSet::default(), free_addresses(1)[0]);
    let join_future = cluster.join::<A, _>(NodeId(4), address, joiner_state.clone(), WAIT_LIMIT);
    nodes.push(join_future.await.unwrap());
    joiner_state.wait_for_numbers_below(INITIAL_SIZE + 1).await;
    for node in nodes {
        node.shutdown().await.unwrap();
    }

    for node in start::<A>(&cluster, INITIAL_SIZE + 1).await {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn existing_data_reaches_nodes_of_raft_that_join_later_and_survives_restarts() {
    check_existing_data::<Raft>().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn existing_data_reaches_nodes_of_multipaxos_that_join_later_and_survives_restarts() {
    check_existing_data::<MultiPaxos>().await;
}

/// Models a database file, which survives a restart.
#[derive(Clone, Default)]
struct OnDiskState {
    applied: Arc<AtomicU64>,
    restore_count: Arc<AtomicU32>,
}

impl StateMachine for OnDiskState {
    fn apply(&mut self, index: Index, _: &[u8]) -> Bytes {
        self.applied.store(index.0, SeqCst);
        Bytes::new()
    }

    fn applied(&self) -> Index {
        Index(self.applied.load(SeqCst))
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::once(Bytes::copy_from_slice(&self.applied().0.to_le_bytes()))
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let bytes: Vec<u8> = chunks.flatten().collect();
        let applied_bytes: [u8; 8] = bytes.try_into().map_err(|_| "no number")?;
        self.applied.store(u64::from_le_bytes(applied_bytes), SeqCst);
        self.restore_count.fetch_add(1, SeqCst);
        Ok(())
    }
}

/// A state that was reset would lack acknowledged commands until the log had been replayed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_does_not_set_a_state_on_disk_back_to_the_existing_data() {
    let directory = TempDir::new().unwrap();
    let (cluster_dir, addresses) = (directory.path().join("cluster"), free_addresses(1));
    let cluster =
        recovery::bootstrap_with::<Raft, _>(OnDiskState::default(), &cluster_dir, &addresses)
            .unwrap();
    let state = OnDiskState::default();
    for _ in 0..2 {
        let node = cluster.start::<Raft, _>(NodeId(1), state.clone()).await;
        let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
        session.call("a command").await.unwrap();
        node.unwrap().shutdown().await.unwrap();
    }
    assert_eq!(state.restore_count.load(SeqCst), 1);
}

/// The new group would skip its first commands.
#[test]
fn a_state_that_has_applied_another_log_cannot_bootstrap_a_cluster() {
    let directory = TempDir::new().unwrap();
    let cluster_dir = directory.path().join("cluster");
    let used_state = OnDiskState::default();
    used_state.applied.store(7, SeqCst);
    let result = recovery::bootstrap_with::<Raft, _>(used_state, &cluster_dir, &free_addresses(1));
    let reason = result.unwrap_err().to_string();
    assert!(reason.contains("entry 7") && reason.contains("`create_cluster`"), "{reason}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

/// Otherwise the nodes would acknowledge commands up to the old state's index without applying
/// them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_used_state_is_rejected_beside_a_blank_or_a_restored_log() {
    let directory = TempDir::new().unwrap();
    let (blank_dir, restored_dir) =
        (directory.path().join("blank"), directory.path().join("restored"));
    let clusters = [
        ClusterDir::open_or_create(&blank_dir, &free_addresses(1)).unwrap(),
        recovery::bootstrap_with::<Raft, _>(
            OnDiskState::default(),
            &restored_dir,
            &free_addresses(1),
        )
        .unwrap(),
    ];
    for cluster in clusters {
        let used_state = OnDiskState::default();
        used_state.applied.store(7, SeqCst);
        // A rejected start must not make the next one succeed.
        for _ in 0..2 {
            let result = cluster.start::<Raft, _>(NodeId(1), used_state.clone()).await;
            let reason = net_quic::explain(&result.unwrap_err());
            assert!(reason.contains("entries up to 7, but no node has run"), "{reason}");
        }
        let node = cluster.start::<Raft, _>(NodeId(1), OnDiskState::default()).await;
        let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
        session.call("a command").await.unwrap();
        node.unwrap().shutdown().await.unwrap();
    }
}
