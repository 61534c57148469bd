//! A simulated cluster as its operator knows it: the directory and each node's configuration.

use super::{
    RunStats, Settings, databases::Databases, program::Launcher, replica::ReplicaStores, violation,
};
use consensus_core::{Contract, DiskId, GroupId, NodeId, Violation, fault::FaultKind};
use net_quic::{Client, ClusterDir, Role, explain, node::Joins, simulation::World};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    error::Error,
    net::SocketAddr,
    num::NonZeroU64,
    ops::RangeInclusive,
    path::Path,
    rc::Rc,
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// The operator adds no node to a cluster of this size.
pub(super) const MEMBERS_MAX: u16 = 6;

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
    RestartGroup(GroupId, Duration),
    /// Deletes one replica of a host, starts a joining one, and reports its disk ID.
    ReplaceReplica(GroupId, oneshot::Sender<DiskId>),
}

pub(crate) struct Cluster {
    pub(super) world: World,
    pub(super) launcher: Rc<dyn Launcher>,
    pub(super) dir: ClusterDir,
    /// The path of `dir`.
    pub(super) path: Box<Path>,
    pub(super) initial_members: Vec<NodeId>,
    /// The groups of a host. None for a node with a single group.
    pub(super) hosted_groups: Option<u16>,
    pub(super) shards: Option<u16>,
    /// The current members, and nodes that are being added or removed.
    pub(super) nodes: RefCell<BTreeMap<NodeId, NodeConfig>>,
    pub(super) signals: RefCell<BTreeMap<NodeId, mpsc::UnboundedSender<Signal>>>,
    /// The number of clusters that were restored or recovered from this one.
    successor_count: Cell<u16>,
    /// The node that is running with a blank or damaged disk, and may therefore fail.
    pub(super) bad_disk_node: Cell<Option<NodeId>>,
    /// The same node, if its disk is blank.
    pub(super) blank_disk_node: Cell<Option<NodeId>>,
    /// The replicas that were replaced on their host.
    pub(super) replaced_replicas: RefCell<BTreeSet<(GroupId, NodeId)>>,
    /// What each node has last reported for `/readyz`.
    pub(super) readiness: RefCell<BTreeMap<NodeId, Result<(), String>>>,
    pub(super) expected_readiness: super::true_readiness::ReadinessExpectation,
    pub(super) faults_end_at: Cell<Duration>,
    /// Whether the nodes' links are emulated, so that the operator can impair them.
    pub(super) has_emulated_links: bool,
    /// Whether clients write so much that the logs exceed their memory limit.
    pub(super) has_huge_values: bool,
    /// The large values whose writes were acknowledged.
    pub(super) large_keys: RefCell<BTreeSet<(GroupId, u64)>>,
    /// The initial disk IDs were not configured, and may not all be confirmed yet.
    pub(super) is_bootstrapping: Cell<bool>,
    /// Whether the machines of this cluster's successors may fail.
    pub(super) has_faults: bool,
    pub(super) replicas: ReplicaStores,
    pub(super) databases: Databases,
    pub(super) run_stats: Rc<RefCell<RunStats>>,
}

pub(super) fn setup_failed(error: impl Error + 'static) -> Violation {
    violation("setup", explain(&error))
}

impl Cluster {
    /// Creates a cluster on machines 1 to `node_count` and starts it.
    pub(super) fn bootstrap(
        world: &World,
        launcher: Rc<dyn Launcher>,
        node_count: u16,
        settings: &Settings,
        run_stats: Rc<RefCell<RunStats>>,
    ) -> Result<Rc<Self>, Violation> {
        let (path, addresses) = new_location(world, 0, node_count);
        let dir = ClusterDir::open_or_create(&path, &addresses).map_err(setup_failed)?;
        let has_log = launcher.contract() == Contract::ReplicatedLog;
        let cluster = Self {
            hosted_groups: settings.groups,
            shards: settings.shards,
            has_faults: settings.faults.is_none(),
            has_emulated_links: world.random(1..=3) == 1,
            has_huge_values: has_log && world.random(1..=10) == 1,
            ..Self::new(world, launcher, (dir, path), node_count, run_stats)
        };
        cluster.run_stats.borrow_mut().reachable_situations = cluster.reachable_situations();
        cluster.draw_conditions()?;
        Ok(cluster.start(0))
    }

    /// Varies the disks and links of a cluster that has not been started.
    fn draw_conditions(&self) -> Result<(), Violation> {
        match self.initial_members.len() {
            1 => self.record_situation("one initial member"),
            2 => self.record_situation("two initial members"),
            _ => {}
        }
        // Both variations below delay messages, which an algorithm for synchronous networks does not tolerate.
        if !self.launcher.tolerates(FaultKind::Slow) {
            return Ok(());
        }
        if self.one_in(4) {
            self.record_situation("unnamed disks");
            self.is_bootstrapping.set(true);
            for node in &self.initial_members {
                std::fs::remove_dir_all(self.dir.data(*node)).map_err(setup_failed)?;
                self.format_disk(*node)?;
            }
        }
        if self.one_in(5) {
            self.record_situation("limited bandwidth");
            let min_bandwidth = if self.has_huge_values { 2 << 20 } else { 128 << 10 };
            self.world.set_bandwidth(NonZeroU64::new(min_bandwidth << self.random(0..=3)));
        }
        Ok(())
    }

    /// Creates a blank data directory for `node`.
    pub(super) fn format_disk(&self, node: NodeId) -> Result<DiskId, Violation> {
        let identity = self.dir.identity(Role::Operator).map_err(setup_failed)?;
        net_quic::node::init(&self.dir.data(node), identity.name().cluster, node)
            .map_err(setup_failed)
    }

    /// The `joins` setting for a start. It is sometimes left at its default once the directory
    /// records the join.
    pub(super) fn draw_joins(&self, node: NodeId, group: GroupId, joins: Joins) -> Joins {
        if matches!(Joins::stored(&self.dir.data(node), group), Ok(Some(_))) && self.one_in(2) {
            self.record_situation("start without joins");
            return Joins::Founds;
        }
        joins
    }

    /// A cluster of single-group nodes that has not been started.
    fn new(
        world: &World,
        launcher: Rc<dyn Launcher>,
        (dir, path): (ClusterDir, Box<Path>),
        node_count: u16,
        run_stats: Rc<RefCell<RunStats>>,
    ) -> Self {
        Self {
            world: world.clone(),
            launcher,
            dir,
            path,
            initial_members: (1..=node_count).map(NodeId).collect(),
            hosted_groups: None,
            shards: None,
            nodes: RefCell::default(),
            signals: RefCell::default(),
            successor_count: Cell::new(0),
            bad_disk_node: Cell::new(None),
            blank_disk_node: Cell::new(None),
            replaced_replicas: RefCell::default(),
            readiness: RefCell::default(),
            expected_readiness: Default::default(),
            faults_end_at: Cell::default(),
            has_emulated_links: false,
            has_huge_values: false,
            large_keys: RefCell::default(),
            is_bootstrapping: Cell::new(false),
            has_faults: false,
            replicas: ReplicaStores::default(),
            databases: Databases::default(),
            run_stats,
        }
    }

    /// Starts a new cluster, whose directory `create_directory` makes at the given path and addresses. Its
    /// nodes are hosts if `hosted_groups` gives a number of groups.
    pub(super) fn start_successor(
        &self,
        hosted_groups: Option<u16>,
        create_directory: impl FnOnce(&Path, &[SocketAddr]) -> Result<ClusterDir, Violation>,
    ) -> Result<Rc<Self>, Violation> {
        // The generation distinguishes its machines from those of other clusters.
        let generation = self.successor_count.get() + 1;
        self.successor_count.set(generation);
        // The same size, because the options may name quorum sizes.
        let node_count = self.initial_members.len() as u16;
        let (path, addresses) = new_location(&self.world, generation, node_count);
        let (launcher, run_stats) = (Rc::clone(&self.launcher), Rc::clone(&self.run_stats));
        let dir = create_directory(&path, &addresses)?;
        let cluster = Self {
            hosted_groups,
            shards: self.shards,
            has_faults: self.has_faults,
            ..Self::new(&self.world, launcher, (dir, path), node_count, run_stats)
        };
        Ok(cluster.start(generation))
    }

    fn start(self, generation: u16) -> Rc<Self> {
        let cluster = Rc::new(self);
        for node in &cluster.initial_members {
            let machine = machine_id(generation, *node);
            let address = cluster.world.address(machine);
            let joins = Joins::Founds;
            cluster.install(*node, NodeConfig { machine, address, joins });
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
                Err(error) if cluster.bad_disk_node.get() == Some(node) => {
                    cluster.world.note(format_args!("the disk is rejected: {}", explain(&*error)));
                    Ok(())
                }
                result => result,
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
        nodes.iter().map(|(node, config)| (*node, config.address)).collect()
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        (0..self.hosted_groups.unwrap_or(1).into()).map(GroupId).collect()
    }

    /// Whether the nodes keep replicated logs, which can be backed up and readmit a node.
    pub(super) fn has_logs(&self) -> bool {
        self.launcher.contract() == Contract::ReplicatedLog || self.shards.is_some()
    }

    /// Whether the membership of a group can change.
    pub(super) fn can_change_membership(&self) -> bool {
        self.has_logs() && self.launcher.has_majority_quorums(self)
    }

    /// Whether the other members keep a quorum without any one node.
    pub(super) fn can_lose_one_node(&self) -> bool {
        self.can_change_membership() && self.members().len() >= 3
    }

    /// Sends a request to `node`. It is lost if the node is not running.
    pub(super) fn signal(&self, node: NodeId, signal: Signal) {
        if let Some(signals) = self.signals.borrow().get(&node) {
            let _ = signals.send(signal);
        }
    }

    pub(super) fn client(&self) -> Result<Client, Violation> {
        self.dir_with_current_contacts().client().map_err(setup_failed)
    }

    pub(super) fn operator(&self) -> Result<Client, Violation> {
        self.dir_with_current_contacts().operator().map_err(setup_failed)
    }

    pub(super) fn dir_with_current_contacts(&self) -> ClusterDir {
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
        *self.run_stats.borrow_mut().checks.entry(property).or_default() += count;
    }

    /// Fails the run at its end. For checks that run on a node.
    pub(super) fn report_violation(&self, property: &'static str, detail: String) {
        self.world.note(format_args!("{property} is violated: {detail}"));
        let mut run_stats = self.run_stats.borrow_mut();
        run_stats.violation.get_or_insert(violation(property, detail));
    }

    pub(super) fn count_procedure(&self, name: &'static str) {
        self.world.note(format_args!("operator: {name} is done"));
        *self.run_stats.borrow_mut().procedures.entry(name).or_default() += 1;
    }
}

fn machine_id(generation: u16, node: NodeId) -> NodeId {
    NodeId(100 * generation + node.0)
}

/// The directory and the addresses of a new cluster.
fn new_location(world: &World, generation: u16, node_count: u16) -> (Box<Path>, Vec<SocketAddr>) {
    let address_of = |node| world.address(machine_id(generation, NodeId(node)));
    let path = world.root().join(format!("cluster-{generation}"));
    (path.into(), (1..=node_count).map(address_of).collect())
}
