//! A ready-made cluster for the test of a replicated service.

use super::{
    Node, World,
    observed::{AnyState, Fingerprint, ObservedState},
    state::lock,
};
use crate::{Client, ClusterDir, node::LogProtocol};
use consensus_core::{Index, NodeId, StateMachine, runtime::ReplicaWatch};
use std::{
    any::Any,
    cell::RefCell,
    collections::BTreeMap,
    error::Error,
    fmt::Debug,
    rc::Rc,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// Small, so that short tests take snapshots and restart from them.
const SNAPSHOT_BYTES: usize = 4 << 10;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for one leader, which may have been deposed.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// The state is weak, so that it is dropped with its process.
type ReplicaHandles = (ReplicaWatch, Weak<dyn AnyState>);
type States = Vec<(NodeId, Arc<dyn AnyState>)>;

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
    replicas: Rc<RefCell<BTreeMap<NodeId, ReplicaHandles>>>,
}

impl TestCluster {
    /// Bootstraps a cluster on machines 1 to `node_count`. Each start of a node calls `make_state`. A state
    /// on disk belongs next to the node's data, for example at
    /// `dir.data(node).with_extension("sqlite")`.
    ///
    /// # Panics
    /// If the temporary directory cannot be written.
    pub fn start<A: LogProtocol, S: StateMachine + Send + 'static>(
        world: &World,
        node_count: u16,
        make_state: impl Fn(&ClusterDir, NodeId) -> S + 'static,
    ) -> Self {
        let nodes = (1..=node_count).map(NodeId);
        let addresses: Vec<_> = nodes.clone().map(|node| world.address(node)).collect();
        let dir = ClusterDir::open_or_create(&world.root().join("cluster"), &addresses);
        let dir = dir.expect("the temporary directory can be written");
        let cluster = Self {
            world: world.clone(),
            dir: dir.with_snapshot_every(SNAPSHOT_BYTES),
            replicas: Rc::default(),
        };
        let make_state = Rc::new(make_state);
        for id in nodes {
            let (cluster, make_state) = (cluster.clone(), Rc::clone(&make_state));
            world.install(id, async move |node| {
                cluster.serve::<A, S>(node, make_state(&cluster.dir, id)).await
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
        let state = Arc::new(Mutex::new(state));
        let weak_state: Weak<Mutex<S>> = Arc::downgrade(&state);
        let mut replica = self.dir.start::<A, _>(id, ObservedState(state)).await?;
        let watch = replica.watch().clone();
        self.replicas.borrow_mut().insert(id, (watch.clone(), weak_state));
        let _registration = Registration(self, id);
        node.report_leadership(move || {
            let leadership = watch.progress().leadership;
            (leadership.leader == Some(id)).then_some(leadership.epoch)
        });
        tokio::select! {
            exit_result = replica.wait() => Ok(exit_result?),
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
        self.dir.client().expect("the cluster has a client certificate")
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

    /// Waits until a node leads and all nodes that are not stopped have applied the committed log.
    /// Then compares their [checksums](StateMachine::checksum), or without those the bytes of their
    /// snapshots, and returns the index.
    ///
    /// Without checksums, snapshots whose order varies count as different. A field that snapshots
    /// omit is found only if the checksum covers it and some node has restored a snapshot, so
    /// prefer [`assert_equal_states`](Self::assert_equal_states).
    ///
    /// # Panics
    /// If two replicas differ, or cannot be compared.
    pub async fn converge(&self) -> Index {
        let (index, states) = self.converged_states().await;
        let mut fingerprints = states.iter().map(|(node, state)| match state.fingerprint() {
            Ok(fingerprint) => (node, fingerprint),
            Err(error) => fail(format!("node {node} cannot be compared: {error}")),
        });
        if let Some((first_node, first_fingerprint)) = fingerprints.next()
            && let Some((node, _)) =
                fingerprints.find(|(_, fingerprint)| *fingerprint != first_fingerprint)
        {
            let difference = match first_fingerprint {
                Fingerprint::Checksum(_) => "checksums",
                Fingerprint::Snapshot(_) => {
                    "snapshots; if these vary for equal states, as with a `HashMap`, the states \
                     cannot be compared until they implement `checksum`"
                }
            };
            fail(format!(
                "at index {index}, nodes {first_node} and {node} have different {difference}"
            ));
        }
        index
    }

    /// Like [`converge`](Self::converge), but compares the states with `==`, and also compares each
    /// with a default state that has restored its snapshot. With a derived `PartialEq`, this finds a
    /// field that snapshots and checksums omit.
    ///
    /// # Panics
    /// If two states differ, or `S` is not the type of the cluster's states.
    pub async fn assert_equal_states<S: StateMachine + Default + PartialEq + Debug + 'static>(
        &self,
    ) {
        let (index, states) = self.converged_states().await;
        let mut first_node_and_state = None;
        for (node, state) in &states {
            let state = (&**state as &dyn Any).downcast_ref::<Mutex<S>>();
            let state = lock(state.expect("the cluster was started with states of this type"));
            let mut restored_state = S::default();
            if let Err(reason) = restored_state.restore(state.snapshot()) {
                fail(format!("the snapshot of node {node} cannot be restored: {reason}"));
            }
            if restored_state != *state {
                fail(format!(
                    "node {node} has {state:?}, but its snapshot restores {restored_state:?}"
                ));
            }
            let (first_node, first_state) =
                first_node_and_state.get_or_insert((node, restored_state));
            if *first_state != *state {
                fail(format!(
                    "at index {index}, node {first_node} has {first_state:?} and node {node} {state:?}"
                ));
            }
        }
    }

    async fn converged_states(&self) -> (Index, States) {
        loop {
            let leader = self.leader().await;
            let watch = self.replicas.borrow().get(&leader).map(|(watch, _)| watch.clone());
            // After a power loss, all nodes are at the same index before they replay their logs.
            if let Some(watch) = watch
                && let Ok(Some(_)) = timeout(READY_TIMEOUT, watch.wait_until_ready()).await
                && let index = watch.progress().applied
                && let Some(states) = self.states_at(index)
            {
                return (index, states);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The states of the nodes that are not stopped, if all of them are at `index`.
    fn states_at(&self, index: Index) -> Option<States> {
        let replicas = self.replicas.borrow();
        let state_of = |node| {
            let (watch, state) = replicas.get(&node)?;
            (watch.progress().applied == index).then_some((node, state.upgrade()?))
        };
        self.world.machines().into_iter().map(state_of).collect()
    }
}

/// Also logs the reason, which makes it part of the run's [`Failure`](super::Failure).
fn fail(reason: String) -> ! {
    tracing::error!("{reason}");
    panic!("{reason}")
}

/// Forgets a replica when its process exits or crashes.
struct Registration<'a>(&'a TestCluster, NodeId);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.replicas.borrow_mut().remove(&self.1);
    }
}
