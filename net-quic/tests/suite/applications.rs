//! Applications that fail outside `apply`: in snapshots, and when their node stops.
#![allow(clippy::unwrap_used)]

use crate::cluster::{WAIT_LIMIT, until};
use bytes::Bytes;
use consensus_core::{
    Index, NodeId, StateMachine, runtime::Placement, service::replicated_log::Limits,
};
use futures_util::FutureExt as _;
use net_quic::{
    ClusterDir,
    node::ReplicaNode,
    testing::{TestCluster, TestDir},
};
use raft::Raft;
use std::{
    fs, iter,
    net::UdpSocket,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};
use tokio::{
    runtime::{Builder, Handle},
    sync::mpsc::{UnboundedSender, error::TryRecvError, unbounded_channel},
    task::block_in_place,
};

type SnapshotChunks = Box<dyn Iterator<Item = Bytes> + Send>;

/// Counts commands. The test supplies its snapshots.
struct CountingMachine {
    count: u8,
    make_snapshot: Arc<dyn Fn(u8) -> SnapshotChunks + Send + Sync>,
}

impl StateMachine for CountingMachine {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        self.count += 1;
        vec![self.count].into()
    }

    type Snapshot = SnapshotChunks;

    fn snapshot(&self) -> SnapshotChunks {
        (self.make_snapshot)(self.count)
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        self.count = chunks.next().ok_or("nothing")?[0];
        Ok(())
    }
}

/// Starts the only node of a cluster.
async fn start(
    cluster: &TestDir,
    placement: Placement,
    limits: Limits,
    make_snapshot: impl Fn(u8) -> SnapshotChunks + Send + Sync + 'static,
) -> ReplicaNode<Raft> {
    until("the port is free", || UdpSocket::bind(cluster.address(NodeId(1))).is_ok()).await;
    let mut settings = cluster.settings::<Raft>(NodeId(1)).unwrap();
    settings.runtime.placement = placement;
    let machine = CountingMachine { count: 0, make_snapshot: Arc::new(make_snapshot) };
    let start_future = cluster.start_with(settings, limits, machine);
    start_future.await.unwrap()
}

/// A snapshot after each command.
fn frequent_snapshots() -> Limits {
    Limits { snapshot_bytes: 1, ..Limits::default() }
}

/// The snapshot is due at the same entry on every node and at every start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_snapshots_panic_continues_without_them() {
    for placement in [Placement::Apart, Placement::Together] {
        let cluster = TestDir::new(1);
        let make_snapshot = |_| -> SnapshotChunks { panic!("as the test wants it") };
        let node = start(&cluster, placement, frequent_snapshots(), make_snapshot).await;
        let client = cluster.client().unwrap();
        let mut session = client.session(WAIT_LIMIT).await.unwrap();
        for count in 1..=3 {
            assert_eq!(session.call("count").await.unwrap()[..], [count]);
            until("it says so", || node.snapshots().not_kept >= count.into()).await;
        }
        let backup = node.backup(&cluster.scratch("backup")).await;
        let reason = backup.unwrap_err().to_string();
        assert!(reason.contains("snapshot panicked"), "{reason}");
        assert_eq!(session.call("count").await.unwrap()[..], [4]);
        assert_eq!(node.snapshots().kept, 0);
        node.shutdown().await.unwrap();
    }
}

/// Blocks on async code in each command, as the client of the `postgres` crate does.
struct BlockingMachine {
    uses_block_in_place: bool,
}

impl StateMachine for BlockingMachine {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        let wait = || Handle::current().block_on(async { "waited".into() });
        match self.uses_block_in_place {
            true => block_in_place(wait),
            false => wait(),
        }
    }

    type Snapshot = iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

/// Code that works on a laptop must not crash all nodes on a server.
#[test]
fn an_application_may_wait_for_async_code_in_place_whatever_the_number_of_threads() {
    for thread_count in [1, 2] {
        let cluster = TestDir::new(1);
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(thread_count).enable_all().build();
        runtime.unwrap().block_on(async {
            let machine = BlockingMachine { uses_block_in_place: true };
            let node = cluster.start::<Raft, _>(NodeId(1), machine).await;
            let client = cluster.client().unwrap();
            let mut session = client.session(WAIT_LIMIT).await.unwrap();
            assert_eq!(session.call("wait").await.unwrap(), "waited");
            node.unwrap().shutdown().await.unwrap();
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocking_a_tokio_thread_fails_with_the_remedy() {
    let cluster = TestDir::new(1);
    let machine = BlockingMachine { uses_block_in_place: false };
    let node = cluster.start::<Raft, _>(NodeId(1), machine).await;
    let client = cluster.client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    let call = tokio::spawn(async move { session.call("wait").await });
    let reason = node.unwrap().wait().await.unwrap_err().to_string();
    assert!(reason.contains("inside `tokio::task::block_in_place`"), "{reason}");
    call.abort();
}

#[tokio::test]
#[should_panic(expected = "node 3: the application panicked")]
async fn a_failed_node_fails_the_test_although_the_others_continue() {
    let make_machine =
        |_: &ClusterDir, node: NodeId| BlockingMachine { uses_block_in_place: node != NodeId(3) };
    let cluster = TestCluster::<Raft, _>::start(3, make_machine).await;
    let client = cluster.dir().client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    assert_eq!(session.call("wait").await.unwrap(), "waited");
}

#[tokio::test]
async fn a_test_may_expect_a_node_failure_and_restart_the_node() {
    let is_fixed = AtomicBool::new(false);
    let make_machine = move |_: &ClusterDir, _: NodeId| BlockingMachine {
        uses_block_in_place: is_fixed.swap(true, Relaxed),
    };
    let mut cluster = TestCluster::<Raft, _>::start(1, make_machine).await;
    let client = cluster.dir().client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    let call = tokio::spawn(async move { session.call("wait").await });
    let reason = cluster.ended(NodeId(1)).await.unwrap_err().to_string();
    assert!(reason.contains("the application panicked"), "{reason}");
    cluster.run(NodeId(1)).await;
    assert_eq!(call.await.unwrap().unwrap(), "waited");
}

/// A rolling upgrade must not proceed to the next node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_until_ready_returns_none_if_the_state_cannot_be_restored() {
    let cluster = TestDir::new(1);
    let empty_snapshot = |_| -> SnapshotChunks { Box::new(iter::empty()) };
    let node = start(&cluster, Placement::Apart, frequent_snapshots(), empty_snapshot).await;
    let client = cluster.client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    assert_eq!(session.call("count").await.unwrap()[..], [1]);
    until("it has a snapshot", || node.snapshots().kept > 0).await;
    node.shutdown().await.unwrap();

    let mut node = start(&cluster, Placement::Apart, frequent_snapshots(), empty_snapshot).await;
    assert_eq!(node.wait_until_ready().await, None);
    let reason = node.wait().await.unwrap_err().to_string();
    assert!(reason.contains("cannot be restored"), "{reason}");
    // A service may poll instead of waiting.
    assert!(node.wait().now_or_never().is_some());
}

/// Yields chunks until the test drops the sender of `release_rx`.
fn endless_snapshot(
    started_tx: UnboundedSender<()>,
    release_rx: mpsc::Receiver<()>,
) -> SnapshotChunks {
    Box::new(iter::from_fn(move || {
        let _ = started_tx.send(());
        let recv_result = release_rx.recv_timeout(Duration::from_millis(1));
        (recv_result == Err(mpsc::RecvTimeoutError::Timeout)).then(|| Bytes::from_static(b"more"))
    }))
}

/// Otherwise it would still be written while the node restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_aborts_a_snapshot_write() {
    let cluster = TestDir::new(1);
    let (started_tx, mut started_rx) = unbounded_channel();
    let (release_tx, release_rx) = mpsc::channel();
    let chunks = std::sync::Mutex::new(Some(endless_snapshot(started_tx, release_rx)));
    let make_snapshot = move |_| {
        let chunks = chunks.lock().unwrap().take();
        chunks.unwrap_or_else(|| Box::new(iter::empty()))
    };
    let node = start(&cluster, Placement::Apart, frequent_snapshots(), make_snapshot).await;
    let client = cluster.client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    assert_eq!(session.call("count").await.unwrap()[..], [1]);
    started_rx.recv().await.unwrap();
    node.shutdown().await.unwrap();
    while started_rx.try_recv().is_ok() {}
    assert_eq!(started_rx.try_recv(), Err(TryRecvError::Disconnected));
    let snapshots_dir = cluster.data(NodeId(1)).join("snapshots");
    assert_eq!(fs::read_dir(snapshots_dir).unwrap().count(), 0);
    drop(release_tx);
}

/// When the log is replayed, sessions must not expire earlier than they originally did.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lower_limit_of_sessions_loses_no_acknowledged_command() {
    let cluster = TestDir::new(1);
    let start = async |limits| {
        let make_snapshot = |count| -> SnapshotChunks { Box::new(iter::once(vec![count].into())) };
        start(&cluster, Placement::Apart, limits, make_snapshot).await
    };
    let node = start(Limits::default()).await;
    let client = cluster.client().unwrap();
    let mut sessions = Vec::new();
    for _ in 0..3 {
        sessions.push(client.session(WAIT_LIMIT).await.unwrap());
    }
    assert_eq!(sessions[0].call("count").await.unwrap()[..], [1]);
    let limit_file = cluster.data(NodeId(1)).join("sessions");
    until("the limit is kept", || limit_file.exists()).await;
    node.shutdown().await.unwrap();

    let lower_limit = Limits { sessions_max: 2, ..Limits::default() };
    let node = start(lower_limit).await;
    assert_eq!(sessions[2].call("count").await.unwrap()[..], [2]);
    assert_eq!(sessions[0].call("count").await.unwrap()[..], [3]);
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_zero_clock_interval_is_rejected() {
    let cluster = TestDir::new(1);
    let make_snapshot = |_| -> SnapshotChunks { Box::new(iter::empty()) };
    let node = start(&cluster, Placement::Apart, Limits::default(), make_snapshot).await;
    let result = node.keep_time(Duration::ZERO, |_| Bytes::new());
    let reason = result.unwrap_err().to_string();
    assert!(reason.contains("keep_time"), "{reason}");
    node.shutdown().await.unwrap();
}
