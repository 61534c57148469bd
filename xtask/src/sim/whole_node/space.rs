//! Runs a new cluster with default settings on volumes that its own writes can fill.

mod ways_out;

use super::{
    LIVENESS_TIMEOUT, POLL_INTERVAL,
    cluster::{Cluster, setup_failed},
    violation,
};
use bench::ready_made;
use bytes::Bytes;
use consensus_core::{
    Boot, Contract, DiskId, GroupId, NodeId, Violation, Wire as _, bank,
    contract::atomic_commit::{Outcome, Transaction},
    fault::{Fault, FaultKind, Target},
    kv,
    runtime::Runnable,
    sharded::store,
};
use futures_util::future::{join, select_all, try_join_all};
use net_quic::{
    ClusterDir, SessionPool,
    node::{Joins, ReplicaSettings, RunningNode},
    simulation::Node,
};
use std::{
    cell::{Cell, RefCell},
    error::Error,
    ops::Range,
    rc::Rc,
    time::Duration,
};
use tokio::time::sleep;

const ROOM_FOR_COMPACTION: &str = "room_for_compaction";
const STARTS_ON_A_FULL_DISK: &str = "starts_on_a_full_disk";

/// Large enough that the state exceeds 1 MiB, from where snapshots become rarer.
const VOLUME_BYTES: u64 = 8 << 20;
const VALUE_BYTES: u64 = 8 << 10;
const KEYS_MAX: u64 = VOLUME_BYTES / VALUE_BYTES;
const WRITER_COUNT: u64 = 4;
/// A transfer between this many accounts takes about [`VALUE_BYTES`], in the log and in a checkpoint.
const ACCOUNTS_PER_KEY: u64 = 400;
/// The machines of this cluster follow those of all restored clusters.
const FIRST_MACHINE: u16 = 2_000;

/// A node on a small volume.
pub(crate) struct SmallVolumeNode {
    dir: ClusterDir,
    id: NodeId,
    members: Vec<NodeId>,
    hosted_groups: Option<u16>,
    /// The number of starts, including failed ones.
    start_attempts: Cell<u64>,
    successful_starts: Cell<u64>,
    /// The disk ID of each group's replica.
    disks: RefCell<Vec<DiskId>>,
}

const fn machine_id(node: NodeId) -> NodeId {
    NodeId(FIRST_MACHINE + node.0)
}

impl SmallVolumeNode {
    fn install(main_cluster: &Cluster, dir: &ClusterDir, id: NodeId) -> Rc<Self> {
        let node = Rc::new(Self {
            dir: dir.clone(),
            id,
            members: main_cluster.initial_members.clone(),
            hosted_groups: main_cluster.hosted_groups,
            start_attempts: Cell::new(0),
            successful_starts: Cell::new(0),
            disks: RefCell::default(),
        });
        let launcher = Rc::clone(&main_cluster.launcher);
        let served_node = Rc::clone(&node);
        main_cluster.world.install(machine_id(id), async move |process| {
            launcher.serve_with_defaults(&served_node, process).await
        });
        node
    }

    pub(super) async fn serve<A: Runnable>(
        &self,
        options: A::Options,
        process: Node,
    ) -> Result<(), Box<dyn Error>> {
        self.start_attempts.set(self.start_attempts.get() + 1);
        let is_newcomer = !self.members.contains(&self.id);
        let listen = is_newcomer.then(|| process.world().address(process.id()));
        let (mut replicas, _host);
        if const { ready_made::is_hosted::<A>() }
            && let Some(group_count) = self.hosted_groups
        {
            let mut host_settings = self.dir.host_settings(self.id)?;
            host_settings.listen = listen;
            let host = self.dir.start_host(host_settings).await?;
            replicas = Vec::new();
            for group in (0..group_count.into()).map(GroupId) {
                let mut settings = ReplicaSettings::<A>::new(group, self.members.iter().copied());
                settings.protocol = options.clone();
                settings.joins = is_newcomer;
                replicas.push(ready_made::start_replica(&host, settings).await?);
            }
            _host = host;
        } else {
            let mut settings = self.dir.settings::<A>(self.id)?;
            settings.protocol = options;
            settings.listen = listen;
            if is_newcomer {
                settings.joins = Joins::New;
            }
            replicas = vec![ready_made::start(settings).await?];
        }
        for replica in &replicas {
            // The server's default on a volume of this size.
            replica.set_snapshot_bytes(VOLUME_BYTES as usize / 32);
        }
        self.disks.replace(replicas.iter().map(RunningNode::disk).collect());
        self.successful_starts.set(self.successful_starts.get() + 1);
        let first_exit = select_all(replicas.iter_mut().map(|replica| Box::pin(replica.wait())));
        tokio::select! {
            (first_exit, ..) = first_exit => Ok(first_exit?),
            () = process.terminated() => Ok(()),
        }
    }
}

struct SmallVolumeCluster<'a> {
    main_cluster: &'a Cluster,
    nodes: Vec<Rc<SmallVolumeNode>>,
    /// One pool for each group.
    session_pools: Vec<SessionPool>,
    /// Whether the nodes run the bank, with 2PC or 3PC.
    is_bank: bool,
}

/// Checks that a state of the documented share of a volume can be overwritten indefinitely, that a
/// larger one is rejected while there is still room, that a full store has ways out, and that a node
/// starts on a full disk. This writes much, so it is rare unless `enospc` is the only
/// kind of fault.
pub(super) async fn check_small_volumes(
    cluster: &Cluster,
    faults: &[FaultKind],
) -> Result<(), Violation> {
    let is_drawn = faults.contains(&FaultKind::Enospc) && (faults.len() == 1 || cluster.one_in(16));
    if !is_drawn {
        return Ok(());
    }
    cluster.stop().await;
    cluster.world.set_bandwidth(None);
    let small_cluster = SmallVolumeCluster::start(cluster)?;
    let has_snapshots = cluster.launcher.contract() == Contract::ReplicatedLog;
    let key_count = KEYS_MAX / if has_snapshots { 3 } else { 4 };
    for round in 0..5 {
        // Every interrupted checkpoint stays in the log, and there is room for only one.
        for node in &small_cluster.nodes {
            cluster.world.lose_power_at_shrink(machine_id(node.id), has_snapshots && round < 3);
        }
        let has_crashes = has_snapshots && round == 3;
        let duration = Duration::from_secs(if has_crashes { 4 } else { 0 });
        let crashes = cluster.world.inject_random_faults(
            &[FaultKind::Kill, FaultKind::Torn, FaultKind::Powerloss],
            duration,
        );
        join(small_cluster.write(0..key_count), crashes).await.0?;
        cluster.world.note(format_args!("the state has been written {} times", round + 1));
    }
    if faults.len() == 1 || cluster.one_in(2) {
        small_cluster.outgrow_volumes(key_count).await?;
        cluster.count_procedure("outgrow a volume");
        small_cluster.take_ways_out(key_count).await?;
    }
    small_cluster.resize_volumes(4 * VOLUME_BYTES);
    small_cluster.write(0..WRITER_COUNT).await?;
    cluster.count_check(ROOM_FOR_COMPACTION, 1);
    for node in &small_cluster.nodes {
        // The first start adapts the segments to the new capacity.
        small_cluster.restart(node, None).await?;
        small_cluster.restart(node, Some(Fault::Enospc(Target::Node(machine_id(node.id))))).await?;
        cluster.count_check(STARTS_ON_A_FULL_DISK, 1);
    }
    small_cluster.write(0..WRITER_COUNT).await
}

impl<'a> SmallVolumeCluster<'a> {
    fn start(main_cluster: &'a Cluster) -> Result<Self, Violation> {
        let (world, members) = (&main_cluster.world, &main_cluster.initial_members);
        let addresses: Vec<_> = members.iter().map(|id| world.address(machine_id(*id))).collect();
        let dir = ClusterDir::open_or_create(&world.root().join("small"), &addresses)
            .map_err(setup_failed)?;
        let install = |id: &NodeId| SmallVolumeNode::install(main_cluster, &dir, *id);
        let client = dir.client().map_err(setup_failed)?;
        let pool_for_group = |group| client.group(group).session_pool(Duration::from_secs(5));
        let cluster = Self {
            main_cluster,
            nodes: members.iter().map(install).collect(),
            session_pools: main_cluster.groups().into_iter().map(pool_for_group).collect(),
            is_bank: main_cluster.shards.is_none()
                && main_cluster.launcher.contract() == Contract::AtomicCommit,
        };
        cluster.resize_volumes(VOLUME_BYTES);
        Ok(cluster)
    }

    fn resize_volumes(&self, capacity_bytes: u64) {
        for node in &self.nodes {
            self.resize_volume(node, capacity_bytes);
        }
    }

    fn resize_volume(&self, node: &SmallVolumeNode, capacity_bytes: u64) {
        let world = &self.main_cluster.world;
        world.set_volume(machine_id(node.id), &node.dir.data(node.id), capacity_bytes);
    }

    /// Grows a state of `key_count` keys until writes fail. Every node must keep room, and restart.
    async fn outgrow_volumes(&self, key_count: u64) -> Result<(), Violation> {
        let new_keys = if self.is_bank {
            // The coordinator has room, so only the participants can stop the growth.
            if self.nodes.len() > 1 {
                self.resize_volume(&self.nodes[0], 16 * VOLUME_BYTES);
            }
            KEYS_MAX..2 * KEYS_MAX
        } else {
            key_count..KEYS_MAX
        };
        if self.write(new_keys).await.is_ok() {
            return Err(violation(
                ROOM_FOR_COMPACTION,
                "a state as large as the volume was accepted",
            ));
        }
        self.await_free_space(key_count * VALUE_BYTES / self.session_pools.len() as u64).await?;
        if self.is_bank {
            self.settle_at(self.nodes[self.nodes.len() - 1].id).await?;
        }
        let restarted_index = if self.is_bank { self.nodes.len() - 1 } else { 0 };
        self.restart(&self.nodes[restarted_index], None).await
    }

    /// Checks that `node` accepts an operator's settlement.
    async fn settle_at(&self, node: NodeId) -> Result<(), Violation> {
        let transaction = Transaction { coordinator: self.nodes[0].id, boot: Boot(1), sequence: 1 };
        let client = self.nodes[0].dir.client().map_err(setup_failed)?;
        let transaction_client = client.transactions(self.nodes[0].id);
        let result = transaction_client.settle(node, transaction, Outcome::Commit).await;
        result.map_err(|error| {
            let detail = format!("node {node} cannot settle a transaction: {error}");
            violation(ROOM_FOR_COMPACTION, detail)
        })
    }

    /// Waits until each node has `required_bytes` free. A compaction may be using them at first.
    async fn await_free_space(&self, required_bytes: u64) -> Result<(), Violation> {
        let world = &self.main_cluster.world;
        let deadline = world.elapsed() + LIVENESS_TIMEOUT / 4;
        for node in &self.nodes {
            while let Some(free_bytes) = world
                .free_space(machine_id(node.id))
                .filter(|free_bytes| *free_bytes < required_bytes)
            {
                if world.elapsed() >= deadline {
                    let detail = format!("node {} has kept only {free_bytes} bytes free", node.id);
                    return Err(violation(ROOM_FOR_COMPACTION, detail));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Writes each of `keys` once.
    async fn write(&self, keys: Range<u64>) -> Result<(), Violation> {
        let writer = async |writer_index| {
            for key in (keys.start + writer_index..keys.end).step_by(WRITER_COUNT as usize) {
                self.put(key, VALUE_BYTES, LIVENESS_TIMEOUT / 4).await?;
            }
            Ok(())
        };
        try_join_all((0..WRITER_COUNT).map(writer)).await.map(drop)
    }

    /// The call that writes the key `key_index`.
    fn write_request(&self, key_index: u64, value_bytes: u64) -> Bytes {
        let key = Bytes::from(key_index.to_string());
        let value = Bytes::from(vec![key_index as u8; value_bytes as usize]);
        match self.main_cluster.shards {
            Some(_) => kv::encode(&store::Operation::Transact {
                steps: vec![store::Step::Put { key, value }],
            }),
            None if self.is_bank => kv::encode(&self.transfer(key_index, value)),
            None => kv::put(&key, &value),
        }
    }

    /// The bank stores no values. Below [`KEYS_MAX`], `value` only fills the log, as the note of a
    /// transfer. The later keys grow the state instead, each by as many bytes of new accounts.
    fn transfer(&self, key_index: u64, value: Bytes) -> bank::Operation {
        let (account_count, note) = match key_index < KEYS_MAX {
            true => (2, value),
            false => (ACCOUNTS_PER_KEY, Bytes::new()),
        };
        let update = |node, offset| bank::Update {
            node,
            // Large numbers have long encodings.
            account: u64::MAX - key_index * ACCOUNTS_PER_KEY - offset,
            delta: if offset % 2 == 0 { 1 << 30 } else { -1 << 30 },
        };
        let updates = self
            .nodes
            .iter()
            .flat_map(|node| (0..account_count).map(move |offset| update(node.id, offset)));
        bank::Operation::Transfer { age: key_index, updates: updates.collect(), note }
    }

    /// Makes one attempt to write. An aborted transfer counts as a failure.
    async fn try_write(&self, session_pool: &SessionPool, body: Bytes) -> Result<(), String> {
        let response = session_pool.call(body).await;
        let response = response.map_err(|error| error.to_string())?;
        match bank::Outcome::decode(response) {
            Ok(bank::Outcome::Aborted { reason, .. }) if self.is_bank => {
                Err(format!("aborted: {}", String::from_utf8_lossy(&reason)))
            }
            _ => Ok(()),
        }
    }

    async fn put(
        &self,
        key_index: u64,
        value_bytes: u64,
        timeout: Duration,
    ) -> Result<(), Violation> {
        let body = self.write_request(key_index, value_bytes);
        let (world, session_pool) = (
            &self.main_cluster.world,
            &self.session_pools[key_index as usize % self.session_pools.len()],
        );
        let deadline = world.elapsed() + timeout;
        while let Err(error) = self.try_write(session_pool, body.clone()).await {
            if world.elapsed() >= deadline {
                let free_bytes: Vec<_> = self
                    .nodes
                    .iter()
                    .filter_map(|node| world.free_space(machine_id(node.id)))
                    .collect();
                let detail = format!(
                    "key {key_index} cannot be written, with {free_bytes:?} bytes free: {error}"
                );
                world.note(&detail);
                return Err(violation(ROOM_FOR_COMPACTION, detail));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Kills `node`, and waits until it has started again despite `fault`.
    async fn restart(&self, node: &SmallVolumeNode, fault: Option<Fault>) -> Result<(), Violation> {
        let world = &self.main_cluster.world;
        world.crash(machine_id(node.id)).await;
        fault.iter().for_each(|fault| world.inject(fault));
        let (starts_before, deadline) =
            (node.successful_starts.get(), world.elapsed() + LIVENESS_TIMEOUT / 4);
        let attempts_before = node.start_attempts.get();
        world.start(machine_id(node.id));
        while node.successful_starts.get() == starts_before {
            if world.elapsed() >= deadline {
                return Err(violation(
                    STARTS_ON_A_FULL_DISK,
                    format!("node {} does not start", node.id),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        if node.start_attempts.get() > attempts_before + 1 {
            return Err(violation(
                STARTS_ON_A_FULL_DISK,
                format!("a start of node {} failed", node.id),
            ));
        }
        world.heal();
        Ok(())
    }
}
