//! A simulated cluster as its operator knows it: the directory and each node's configuration.

use super::{Settings, Tally, program::Launcher, replica::Replicas, violation};
use consensus_core::{Contract, GroupId, NodeId, Violation};
use net_quic::{Client, ClusterDir, explain, node::Joins, simulation::World};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    error::Error,
    net::SocketAddr,
    ops::RangeInclusive,
    path::Path,
    rc::Rc,
};
use tokio::sync::mpsc;

/// The settings of a node that outlast a restart.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeConfig {
    pub(super) machine: NodeId,
    pub(super) address: SocketAddr,
    pub(super) joins: Joins,
}

/// A request to a running node.
pub(super) enum Signal {
    /// Rereads the configuration file, as after `SIGHUP`.
    Reload,
    /// Stops one replica of a host for the given time.
    RestartGroup(GroupId, std::time::Duration),
}

pub(crate) struct Cluster {
    pub(super) world: World,
    pub(super) launcher: Rc<dyn Launcher>,
    pub(super) dir: ClusterDir,
    /// The path of `dir`.
    pub(super) path: Box<Path>,
    pub(super) initial_members: Vec<NodeId>,
    /// The groups of a host. None for a node with a single group.
    pub(super) hosted: Option<u16>,
    pub(super) shards: Option<u16>,
    /// The current members, and nodes that are being added or removed.
    pub(super) nodes: RefCell<BTreeMap<NodeId, NodeConfig>>,
    pub(super) signals: RefCell<BTreeMap<NodeId, mpsc::UnboundedSender<Signal>>>,
    /// The number of clusters that were restored or recovered from this one.
    successors: Cell<u16>,
    /// The node that is running with a blank or damaged disk, and may therefore fail.
    pub(super) bad_disk: Cell<Option<NodeId>>,
    /// The same node, if its disk is blank.
    pub(super) blank_disk: Cell<Option<NodeId>>,
    pub(super) replicas: Replicas,
    pub(super) tally: Rc<RefCell<Tally>>,
}

pub(super) fn setup_failed(error: impl Error + 'static) -> Violation {
    violation("setup", explain(&error))
}

impl Cluster {
    /// Creates a cluster on machines 1 to `nodes` and starts it.
    pub(super) fn bootstrap(
        world: &World,
        launcher: Rc<dyn Launcher>,
        nodes: u16,
        settings: &Settings,
        tally: Rc<RefCell<Tally>>,
    ) -> Result<Rc<Self>, Violation> {
        let (path, addresses) = place(world, 0, nodes);
        let cluster = Self {
            world: world.clone(),
            launcher,
            dir: ClusterDir::open_or_create(&path, &addresses).map_err(setup_failed)?,
            path,
            initial_members: (1..=nodes).map(NodeId).collect(),
            hosted: settings.groups,
            shards: settings.shards,
            nodes: RefCell::default(),
            signals: RefCell::default(),
            successors: Cell::new(0),
            bad_disk: Cell::new(None),
            blank_disk: Cell::new(None),
            replicas: Replicas::default(),
            tally,
        };
        Ok(cluster.start(0))
    }

    /// Starts a new cluster, whose directory `create` makes at the given path and addresses. Its
    /// nodes are hosts if `hosted` gives a number of groups.
    pub(super) fn successor(
        &self,
        hosted: Option<u16>,
        create: impl FnOnce(&Path, &[SocketAddr]) -> Result<ClusterDir, Violation>,
    ) -> Result<Rc<Self>, Violation> {
        // The generation distinguishes its machines from those of other clusters.
        let generation = self.successors.get() + 1;
        self.successors.set(generation);
        // The same size, because the options may name quorum sizes.
        let (path, addresses) = place(&self.world, generation, self.initial_members.len() as u16);
        let cluster = Self {
            world: self.world.clone(),
            launcher: Rc::clone(&self.launcher),
            dir: create(&path, &addresses)?,
            path,
            initial_members: self.initial_members.clone(),
            hosted,
            shards: self.shards,
            nodes: RefCell::default(),
            signals: RefCell::default(),
            successors: Cell::new(0),
            bad_disk: Cell::new(None),
            blank_disk: Cell::new(None),
            replicas: Replicas::default(),
            tally: Rc::clone(&self.tally),
        };
        Ok(cluster.start(generation))
    }

    fn start(self, generation: u16) -> Rc<Self> {
        let cluster = Rc::new(self);
        for node in &cluster.initial_members {
            let machine = machine(generation, *node);
            let address = cluster.world.address(machine);
            let joins = Joins::Founds;
            cluster.install(
                *node,
                NodeConfig {
                    machine,
                    address,
                    joins,
                },
            );
        }
        cluster
    }

    /// Writes the configuration of `node` and starts it.
    pub(super) fn install(self: &Rc<Self>, node: NodeId, config: NodeConfig) {
        self.nodes.borrow_mut().insert(node, config);
        self.write_config(node);
        let cluster = Rc::clone(self);
        self.world.install(config.machine, async move |process| {
            match cluster.launcher.serve(&cluster, node, process).await {
                Err(error) if cluster.bad_disk.get() == Some(node) => {
                    cluster
                        .world
                        .note(format_args!("the disk is rejected: {}", explain(&*error)));
                    Ok(())
                }
                served => served,
            }
        });
    }

    /// Stops all nodes, each by a crash or by a shutdown.
    pub(super) async fn stop(&self) {
        for node in self.members() {
            let machine = self.config(node).machine;
            match self.one_in(2) {
                true => self.world.crash(machine).await,
                false => self.world.stop(machine).await,
            }
        }
    }

    pub(super) fn members(&self) -> Vec<NodeId> {
        self.nodes.borrow().keys().copied().collect()
    }

    pub(super) fn config(&self, node: NodeId) -> NodeConfig {
        self.nodes.borrow()[&node]
    }

    pub(super) fn addresses(&self) -> BTreeMap<NodeId, SocketAddr> {
        let nodes = self.nodes.borrow();
        nodes
            .iter()
            .map(|(node, config)| (*node, config.address))
            .collect()
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        (0..self.hosted.unwrap_or(1).into()).map(GroupId).collect()
    }

    /// Whether the nodes keep replicated logs, which can be backed up and readmit a node.
    pub(super) fn has_logs(&self) -> bool {
        self.launcher.contract() == Contract::ReplicatedLog || self.shards.is_some()
    }

    /// Whether the membership of a group can change.
    pub(super) fn may_change(&self) -> bool {
        self.has_logs() && self.launcher.has_majority_quorums()
    }

    /// Whether the other members keep a quorum without any one node.
    pub(super) fn may_lose_one(&self) -> bool {
        self.may_change() && self.members().len() >= 3
    }

    /// Sends a request to `node`. It is lost if the node is not running.
    pub(super) fn signal(&self, node: NodeId, signal: Signal) {
        if let Some(signals) = self.signals.borrow().get(&node) {
            let _ = signals.send(signal);
        }
    }

    pub(super) fn client(&self) -> Result<Client, Violation> {
        self.current_dir().client().map_err(setup_failed)
    }

    pub(super) fn operator(&self) -> Result<Client, Violation> {
        self.current_dir().operator().map_err(setup_failed)
    }

    fn current_dir(&self) -> ClusterDir {
        self.dir.clone().with_contacts(self.addresses())
    }

    pub(super) fn random(&self, range: RangeInclusive<u64>) -> u64 {
        self.world.random(range)
    }

    pub(super) fn one_in(&self, count: u64) -> bool {
        self.random(1..=count) == 1
    }

    /// # Panics
    /// If there are no choices.
    pub(super) fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.random(1..=choices.len() as u64) as usize - 1]
    }

    pub(super) fn count_check(&self, property: &'static str, count: u64) {
        *self.tally.borrow_mut().checks.entry(property).or_default() += count;
    }

    pub(super) fn count_procedure(&self, name: &'static str) {
        self.world.note(format_args!("operator: {name} is done"));
        *self.tally.borrow_mut().procedures.entry(name).or_default() += 1;
    }
}

fn machine(generation: u16, node: NodeId) -> NodeId {
    NodeId(100 * generation + node.0)
}

/// The directory and the addresses of a new cluster.
fn place(world: &World, generation: u16, nodes: u16) -> (Box<Path>, Vec<SocketAddr>) {
    let address = |node| world.address(machine(generation, NodeId(node)));
    let path = world.root().join(format!("cluster-{generation}"));
    (path.into(), (1..=nodes).map(address).collect())
}
