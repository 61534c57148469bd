//! Runs a whole cluster inside a test process. Requires the feature `processes`.

mod dir;
mod poll;

pub use dir::TestDir;
pub use poll::{block_retrying, block_until, retry, until, until_quiet};

use crate::{
    ClusterDir,
    node::{LogProtocol, ReplicaNode},
};
use consensus_core::{Index, NodeId, StateMachine, runtime::NodeError};
use futures_util::FutureExt as _;
use std::{
    collections::BTreeMap,
    fmt, thread,
    time::{Duration, Instant},
};
use tokio::{
    runtime::{Builder, Runtime},
    task::unconstrained,
    time::sleep,
};

/// Small, so that short tests take snapshots and restart from them.
const SNAPSHOT_BYTES: usize = 16 << 10;
/// Worker threads per node, the same on every machine. With one, an application that blocks a tokio
/// thread would go unnoticed; one per core would be too many for concurrent tests.
const THREADS_PER_NODE: usize = 2;
/// Longer than an election on the busiest machine.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a hung application may delay the end of the test.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the state machine for a start of a node.
type StateFactory<S> = dyn Fn(&ClusterDir, NodeId) -> S + Send + Sync;

/// A cluster of real nodes for testing a service, with sockets, certificates and disks. Its
/// temporary directory is removed on drop. Tests can run concurrently.
///
/// If a node stops by itself, for example because the application panics, the test fails at the
/// latest when the cluster is dropped. A test that expects this calls [`ended`](Self::ended).
///
/// ```
/// use net_quic::testing::TestCluster;
/// use raft::Raft;
/// use std::time::Duration;
/// # use bytes::Bytes;
/// # use consensus_core::{Index, StateMachine};
/// # #[derive(Default)]
/// # struct Total(usize);
/// # impl StateMachine for Total {
/// #     fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
/// #         self.0 += command.len();
/// #         self.0.to_string().into()
/// #     }
/// #     type Snapshot = std::iter::Empty<Bytes>;
/// #     fn snapshot(&self) -> Self::Snapshot {
/// #         std::iter::empty()
/// #     }
/// #     fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
/// #         Ok(())
/// #     }
/// # }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut cluster = TestCluster::<Raft, _>::start(3, |_, _| Total::default()).await;
/// let mut session = cluster.dir().client()?.session(Duration::from_secs(20)).await?;
/// assert_eq!(session.call("five!").await?, "5");
///
/// let leader = cluster.leader().await;
/// cluster.stop(leader).await;
/// assert_eq!(session.call("more").await?, "9");
///
/// cluster.run(leader).await;
/// cluster.node(leader).wait_until_ready().await.expect("it goes on");
/// # Ok(())
/// # }
/// ```
///
/// The nodes have their own tokio runtime, so a single-threaded test cannot stall them. Clients run
/// in the test's runtime, as they would in a program. A snapshot is taken after every 16 KiB of
/// commands.
///
/// To check that the replicas are equal, call
/// [`compare_checksums`](crate::Client::compare_checksums) on `cluster.dir().operator()?` and
/// assert `all_agree()`, which is also false if the state has no checksum.
pub struct TestCluster<A: LogProtocol, S> {
    dir: ClusterDir,
    /// Removed after `drop` has closed the disks.
    test_dir: TestDir,
    make_state: Box<StateFactory<S>>,
    nodes: BTreeMap<NodeId, ReplicaNode<A>>,
    /// `None` only during `drop`.
    runtime: Option<Runtime>,
}

impl<A: LogProtocol, S> fmt::Debug for TestCluster<A, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCluster")
            .field("dir", &self.dir)
            .field("running", &self.nodes.keys())
            .finish_non_exhaustive()
    }
}

impl<A: LogProtocol<Options: Send>, S: StateMachine + Send + 'static> TestCluster<A, S> {
    /// Starts nodes 1 to `node_count`, each with a new state. Does not wait for the election; a client
    /// does.
    ///
    /// `make_state` is called at each start of a node. Open an on-disk state there, at a per-node path
    /// such as `dir.data(node).with_extension("sqlite")`.
    ///
    /// # Panics
    /// If a node does not start.
    pub async fn start(
        node_count: u16,
        make_state: impl Fn(&ClusterDir, NodeId) -> S + Send + Sync + 'static,
    ) -> Self {
        let test_dir = TestDir::new(node_count);
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS_PER_NODE * usize::from(node_count))
            .enable_all()
            .build();
        let mut cluster = Self {
            dir: ClusterDir::clone(&test_dir).with_snapshot_every(SNAPSHOT_BYTES),
            test_dir,
            make_state: Box::new(make_state),
            nodes: BTreeMap::new(),
            runtime: Some(runtime.expect("the system has threads left")),
        };
        for node in 1..=node_count {
            cluster.run(NodeId(node)).await;
        }
        cluster
    }

    /// Restarts a node that was [stopped](Self::stop) or has [ended](Self::ended), with its data
    /// directory and a new state machine.
    ///
    /// # Panics
    /// If the node is still running, or does not start.
    #[doc(alias = "restart")]
    pub async fn run(&mut self, node: NodeId) {
        assert!(
            !self.nodes.contains_key(&node),
            "node {node} was started before: call `stop` first, or `ended` if it ends by itself"
        );
        let (dir, state) = (self.dir.clone(), (self.make_state)(&self.dir, node));
        let settings = self.test_dir.small_settings::<A>(node);
        let start_task = self
            .runtime()
            .spawn(async move { dir.start_with(settings, dir.log_limits(), state).await });
        let start_result = start_task.await.expect("a start does not panic");
        let replica =
            start_result.unwrap_or_else(|error| panic!("node {node}: {}", crate::explain(&error)));
        self.nodes.insert(node, replica);
    }

    /// Shuts a node down gracefully and keeps its data. A leader transfers leadership first. To
    /// test a crash, run the nodes as processes and use
    /// [`Processes::kill`](crate::processes::Processes::kill).
    ///
    /// # Panics
    /// If the node is not running, or has failed.
    pub async fn stop(&mut self, node: NodeId) {
        let replica = self.take_node(node);
        let shutdown_result = self.runtime().spawn(replica.shutdown()).await;
        let shutdown_result = shutdown_result.expect("a shutdown does not panic");
        shutdown_result.unwrap_or_else(|error| panic!("node {node}: {}", crate::explain(&error)));
    }

    /// Waits until a node stops by itself, for a test that expects this. Its data is kept.
    ///
    /// # Errors
    /// The failure that stopped the node.
    ///
    /// # Panics
    /// If the node was not started.
    pub async fn ended(&mut self, node: NodeId) -> Result<(), NodeError> {
        let replica = self.nodes.get_mut(&node);
        let replica = replica.unwrap_or_else(|| panic!("node {node} does not run"));
        // Remove the node only afterwards, because the caller may cancel this future.
        let result = replica.wait().await;
        drop(self.take_node(node));
        result
    }

    fn take_node(&mut self, node: NodeId) -> ReplicaNode<A> {
        let replica = self.nodes.remove(&node);
        replica.unwrap_or_else(|| panic!("node {node} does not run"))
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("only `drop` takes the runtime")
    }

    /// The cluster directory, from which clients and operators are created.
    #[must_use]
    pub const fn dir(&self) -> &ClusterDir {
        &self.dir
    }

    /// Returns a running node.
    ///
    /// # Panics
    /// If the node is not running.
    #[must_use]
    pub fn node(&self, node: NodeId) -> &ReplicaNode<A> {
        let replica = self.nodes.get(&node);
        replica.unwrap_or_else(|| panic!("node {node} does not run"))
    }

    /// Waits until a running node leads, and returns it.
    ///
    /// # Panics
    /// If there is no leader within a minute.
    pub async fn leader(&self) -> NodeId {
        let started_at = Instant::now();
        loop {
            let leaderships = self.nodes.values().map(|node| node.progress().leadership);
            let newest_leadership = leaderships.max_by_key(|leadership| leadership.epoch);
            // Followers may still name a former leader that has been restarted since.
            let is_leader = |id: &NodeId| {
                let node = self.nodes.get(id);
                node.is_some_and(|node| Some(node.progress().leadership) == newest_leadership)
            };
            if let Some(leader) =
                newest_leadership.and_then(|leadership| leadership.leader).filter(is_leader)
            {
                return leader;
            }
            let running_nodes = self.nodes.keys();
            assert!(
                started_at.elapsed() < LEADER_TIMEOUT,
                "no node leads; these run: {running_nodes:?}"
            );
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Waits until each node has stopped or reached the highest applied index.
fn wait_until_caught_up<A: LogProtocol>(nodes: &BTreeMap<NodeId, ReplicaNode<A>>) {
    let applied_index = |node: &ReplicaNode<A>| node.progress().applied;
    let applied_max = nodes.values().map(applied_index).max().unwrap_or_default();
    let started_at = Instant::now();
    for node in nodes.values() {
        while applied_index(node) < applied_max
            && !has_stopped(node)
            && started_at.elapsed() < SHUTDOWN_TIMEOUT
        {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Whether a node's application has stopped.
fn has_stopped<A: LogProtocol>(node: &ReplicaNode<A>) -> bool {
    let never_applied = node.watch().wait_until_applied(Index(u64::MAX));
    unconstrained(never_applied).now_or_never().is_some()
}

/// The failure that stopped a node. `None` while it runs.
fn stop_error<A: LogProtocol>(node: &mut ReplicaNode<A>) -> Option<NodeError> {
    let is_stopped = has_stopped(node);
    let started_at = Instant::now();
    loop {
        if let Some(result) = unconstrained(node.node.stopped()).now_or_never() {
            return result.err();
        }
        // The application stops first, and the node reports the reason only after closing its disk.
        if !is_stopped || started_at.elapsed() > SHUTDOWN_TIMEOUT {
            return None;
        }
        thread::sleep(Duration::from_millis(1));
    }
}

impl<A: LogProtocol, S> Drop for TestCluster<A, S> {
    fn drop(&mut self) {
        if !thread::panicking() {
            // A follower may still fail on the test's last command.
            wait_until_caught_up(&self.nodes);
        }
        let mut failures = Vec::new();
        for (id, node) in &mut self.nodes {
            if let Some(reason) = stop_error(node) {
                failures.push(format!("node {id}: {}", crate::explain(&reason)));
            }
        }
        self.nodes.clear();
        let runtime = self.runtime.take();
        // Wait for the disks to close. That needs a thread, because tokio forbids blocking on a
        // runtime's shutdown inside a task.
        let shutdown_thread =
            thread::spawn(|| runtime.map(|runtime| runtime.shutdown_timeout(SHUTDOWN_TIMEOUT)));
        let _ = shutdown_thread.join();

        if !failures.is_empty() {
            let failures = failures.join("\n");
            // A second panic would abort the process, and all other tests with it.
            assert!(thread::panicking(), "{failures}");
            eprintln!("{failures}");
        }
    }
}
