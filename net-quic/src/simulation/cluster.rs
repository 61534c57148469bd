//! A ready-made cluster for the test of a replicated service.

use super::{Node, World};
use crate::{Client, ClusterDir, node::LogProtocol};
use consensus_core::{Index, NodeId, StateMachine, runtime::ReplicaWatch};
use std::{cell::RefCell, collections::BTreeMap, error::Error, rc::Rc, time::Duration};
use tokio::time::sleep;

/// Small, so that short tests take snapshots and restart from them.
const SNAPSHOT_BYTES: usize = 4 << 10;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Replicas of a state machine in a [`Simulation`](super::Simulation).
///
/// ```
/// use consensus_core::kv::{self, store::KeyValue};
/// use net_quic::simulation::{Simulation, TestCluster, World};
/// use raft::Raft;
/// use std::time::Duration;
///
/// for seed in 1..=2 {
///     Simulation::new(seed).check(async |world| {
///         let cluster = TestCluster::start::<Raft, _>(&world, 3, |_, _| KeyValue::default());
///         let mut session = cluster.client().session(Duration::from_secs(60)).await.unwrap();
///         let write = async {
///             for value in 0..50 {
///                 session.call(kv::put(b"key", &[value])).await.unwrap();
///             }
///         };
///         let faults = world.inject_random_faults(World::FAULTS, Duration::from_secs(3));
///         tokio::join!(write, faults);
///         cluster.converge().await;
///     });
/// }
/// ```
///
/// The test and the state machine must take their time from `tokio::time` and their random numbers
/// from [`World::random`], or a seed will not replay.
#[derive(Clone, Debug)]
pub struct TestCluster {
    world: World,
    dir: ClusterDir,
    /// The replica of each running process.
    replicas: Rc<RefCell<BTreeMap<NodeId, ReplicaWatch>>>,
}

impl TestCluster {
    /// Bootstraps a cluster on machines 1 to `nodes`. Each start of a node calls `state`. A state
    /// on disk belongs next to the node's data, for example at
    /// `dir.data(node).with_extension("sqlite")`.
    ///
    /// # Panics
    /// If the temporary directory cannot be written.
    pub fn start<A: LogProtocol, S: StateMachine + Send + 'static>(
        world: &World,
        nodes: u16,
        state: impl Fn(&ClusterDir, NodeId) -> S + 'static,
    ) -> Self {
        let nodes = (1..=nodes).map(NodeId);
        let addresses: Vec<_> = nodes.clone().map(|node| world.address(node)).collect();
        let dir = ClusterDir::open_or_create(&world.root().join("cluster"), &addresses);
        let dir = dir.expect("the temporary directory can be written");
        let cluster = Self {
            world: world.clone(),
            dir: dir.with_snapshot_every(SNAPSHOT_BYTES),
            replicas: Rc::default(),
        };
        let state = Rc::new(state);
        for id in nodes {
            let (cluster, state) = (cluster.clone(), Rc::clone(&state));
            world.install(id, async move |node| {
                cluster.serve::<A, S>(node, state(&cluster.dir, id)).await
            });
        }
        cluster
    }

    async fn serve<A: LogProtocol, S: StateMachine + Send + 'static>(
        &self,
        node: Node,
        state: S,
    ) -> Result<(), Box<dyn Error>> {
        let id = node.id();
        let mut replica = self.dir.start::<A, S>(id, state).await?;
        let watch = replica.watch().clone();
        self.replicas.borrow_mut().insert(id, watch.clone());
        let _registration = Registration(self, id);
        node.report_leadership(move || {
            let leadership = watch.progress().leadership;
            (leadership.leader == Some(id)).then_some(leadership.epoch)
        });
        tokio::select! {
            stopped = replica.wait() => Ok(stopped?),
            () = node.terminated() => Ok(replica.shutdown().await?),
        }
    }

    /// The cluster's directory, which also creates operator clients.
    #[must_use]
    pub const fn dir(&self) -> &ClusterDir {
        &self.dir
    }

    /// A new client on the calling machine.
    ///
    /// # Panics
    /// If its certificate cannot be read.
    #[must_use]
    pub fn client(&self) -> Client {
        self.dir
            .client()
            .expect("the cluster has a client certificate")
    }

    /// Waits until a node leads.
    pub async fn leader(&self) -> NodeId {
        loop {
            match self.world.leader() {
                Some(leader) => return leader,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until a node leads and all nodes that are not stopped have applied the log up to the
    /// same index, and returns that index.
    pub async fn converge(&self) -> Index {
        loop {
            let leader = self.leader().await;
            let applied = |node| Some(self.replicas.borrow().get(&node)?.progress().applied);
            let nodes = self.world.machines();
            if let Some(index) = applied(leader)
                && nodes.into_iter().all(|node| applied(node) == Some(index))
            {
                return index;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Forgets a replica when its process exits or crashes.
struct Registration<'a>(&'a TestCluster, NodeId);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.replicas.borrow_mut().remove(&self.1);
    }
}
