//! Runs a new cluster with default settings on volumes that its own writes can fill.

use super::{
    LIVENESS, POLL_INTERVAL,
    cluster::{Cluster, setup_failed},
    violation,
};
use bench::ready_made;
use bytes::Bytes;
use consensus_core::{
    Contract, GroupId, NodeId, Violation,
    fault::{Fault, FaultKind, Target},
    kv,
    runtime::Runnable,
    sharded::store,
};
use futures_util::future::{join, select_all, try_join_all};
use net_quic::{ClusterDir, SessionPool, node::ReplicaSettings, simulation::Node};
use std::{cell::Cell, error::Error, ops::Range, rc::Rc, time::Duration};
use tokio::time::sleep;

const ROOM_FOR_COMPACTION: &str = "room_for_compaction";
const RESTARTS: &str = "starts_on_a_full_disk";

/// Large enough that the state exceeds 1 MiB, from where snapshots become rarer.
const CAPACITY: u64 = 8 << 20;
const VALUE_BYTES: u64 = 8 << 10;
const WRITERS: u64 = 4;
/// The machines of this cluster follow those of all restored clusters.
const FIRST_MACHINE: u16 = 2_000;

/// A node on a small volume.
pub(crate) struct SmallNode {
    dir: ClusterDir,
    id: NodeId,
    members: Vec<NodeId>,
    hosted: Option<u16>,
    /// The number of starts, and below, of the successful ones.
    attempts: Cell<u64>,
    starts: Cell<u64>,
}

const fn machine(node: NodeId) -> NodeId {
    NodeId(FIRST_MACHINE + node.0)
}

impl SmallNode {
    pub(super) async fn serve<A: Runnable>(
        &self,
        options: A::Options,
        process: Node,
    ) -> Result<(), Box<dyn Error>> {
        self.attempts.set(self.attempts.get() + 1);
        let (mut replicas, _host);
        if const { ready_made::is_hosted::<A>() }
            && let Some(groups) = self.hosted
        {
            let host = self
                .dir
                .start_host(self.dir.host_settings(self.id)?)
                .await?;
            replicas = Vec::new();
            for group in (0..groups.into()).map(GroupId) {
                let mut settings = ReplicaSettings::<A>::new(group, self.members.iter().copied());
                settings.protocol = options.clone();
                replicas.push(ready_made::start_replica(&host, settings).await?);
            }
            _host = host;
        } else {
            let mut settings = self.dir.settings::<A>(self.id)?;
            settings.protocol = options;
            replicas = vec![ready_made::start(settings).await?];
        }
        for replica in &replicas {
            // The server's default on a volume of this size.
            replica.set_snapshot_bytes(CAPACITY as usize / 32);
        }
        self.starts.set(self.starts.get() + 1);
        let stopped = select_all(replicas.iter_mut().map(|replica| Box::pin(replica.wait())));
        tokio::select! {
            (stopped, ..) = stopped => Ok(stopped?),
            () = process.terminated() => Ok(()),
        }
    }
}

struct SmallCluster<'a> {
    origin: &'a Cluster,
    nodes: Vec<Rc<SmallNode>>,
    /// One pool for each group.
    sessions: Vec<SessionPool>,
}

/// Checks that a state of the documented share of a volume can be overwritten indefinitely, that a
/// larger one is rejected while there is still room, and that a node starts on a full disk. This
/// writes much, so it is rare unless `enospc` is the only kind of fault.
pub(super) async fn small_volumes_suffice(
    cluster: &Cluster,
    faults: &[FaultKind],
) -> Result<(), Violation> {
    let is_drawn = faults.contains(&FaultKind::Enospc) && (faults.len() == 1 || cluster.one_in(16));
    if !is_drawn || !(cluster.has_logs() || cluster.launcher.contract() == Contract::Register) {
        return Ok(());
    }
    cluster.stop().await;
    cluster.world.set_bandwidth(None);
    let small = SmallCluster::start(cluster)?;
    let has_snapshots = cluster.launcher.contract() == Contract::ReplicatedLog;
    let keys_max = CAPACITY / VALUE_BYTES;
    let keys = keys_max / if has_snapshots { 3 } else { 4 };
    for round in 0..5 {
        // Every interrupted checkpoint stays in the log, and there is room for only one.
        for node in &small.nodes {
            cluster
                .world
                .lose_power_at_shrink(machine(node.id), has_snapshots && round < 3);
        }
        let has_crashes = has_snapshots && round == 3;
        let duration = Duration::from_secs(if has_crashes { 4 } else { 0 });
        let crashes = cluster.world.inject_random_faults(
            &[FaultKind::Kill, FaultKind::Torn, FaultKind::Powerloss],
            duration,
        );
        join(small.write(0..keys), crashes).await.0?;
        cluster.world.note(format_args!(
            "the state has been written {} times",
            round + 1
        ));
    }
    if cluster.has_logs() && cluster.one_in(2) {
        if small.write(keys..keys_max).await.is_ok() {
            return Err(violation(
                ROOM_FOR_COMPACTION,
                "a state as large as the volume was accepted",
            ));
        }
        small
            .await_free_space(keys * VALUE_BYTES / small.sessions.len() as u64)
            .await?;
        small.restart(&small.nodes[0], None).await?;
        cluster.count_procedure("outgrow a volume");
    }
    small.resize(4 * CAPACITY);
    small.write(0..WRITERS).await?;
    cluster.count_check(ROOM_FOR_COMPACTION, 1);
    for node in &small.nodes {
        // The first start adapts the segments to the new capacity.
        small.restart(node, None).await?;
        small
            .restart(node, Some(Fault::Enospc(Target::Node(machine(node.id)))))
            .await?;
        cluster.count_check(RESTARTS, 1);
    }
    small.write(0..WRITERS).await
}

impl<'a> SmallCluster<'a> {
    fn start(origin: &'a Cluster) -> Result<Self, Violation> {
        let (world, members) = (&origin.world, &origin.initial_members);
        let addresses: Vec<_> = members
            .iter()
            .map(|id| world.address(machine(*id)))
            .collect();
        let dir = ClusterDir::open_or_create(&world.root().join("small"), &addresses)
            .map_err(setup_failed)?;
        let install = |id: &NodeId| {
            let node = Rc::new(SmallNode {
                dir: dir.clone(),
                id: *id,
                members: members.clone(),
                hosted: origin.hosted,
                attempts: Cell::new(0),
                starts: Cell::new(0),
            });
            let (launcher, served) = (Rc::clone(&origin.launcher), Rc::clone(&node));
            world.install(machine(*id), async move |process| {
                launcher.serve_with_defaults(&served, process).await
            });
            node
        };
        let client = dir.client().map_err(setup_failed)?;
        let pool = |group| client.group(group).session_pool(Duration::from_secs(5));
        let cluster = Self {
            origin,
            nodes: members.iter().map(install).collect(),
            sessions: origin.groups().into_iter().map(pool).collect(),
        };
        cluster.resize(CAPACITY);
        Ok(cluster)
    }

    fn resize(&self, capacity: u64) {
        for node in &self.nodes {
            self.origin
                .world
                .set_volume(machine(node.id), &node.dir.data(node.id), capacity);
        }
    }

    /// Waits until each node has `bytes` free. A compaction may be using them at first.
    async fn await_free_space(&self, bytes: u64) -> Result<(), Violation> {
        let world = &self.origin.world;
        let deadline = world.elapsed() + LIVENESS / 4;
        for node in &self.nodes {
            while let Some(free) = world
                .free_space(machine(node.id))
                .filter(|free| *free < bytes)
            {
                if world.elapsed() >= deadline {
                    let detail = format!("node {} has kept only {free} bytes free", node.id);
                    return Err(violation(ROOM_FOR_COMPACTION, detail));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Writes each of `keys` once.
    async fn write(&self, keys: Range<u64>) -> Result<(), Violation> {
        let writer = async |first| {
            for key in (keys.start + first..keys.end).step_by(WRITERS as usize) {
                self.put(key).await?;
            }
            Ok(())
        };
        try_join_all((0..WRITERS).map(writer)).await.map(drop)
    }

    async fn put(&self, number: u64) -> Result<(), Violation> {
        let (key, value) = (
            Bytes::from(number.to_string()),
            Bytes::from(vec![number as u8; VALUE_BYTES as usize]),
        );
        let body = match self.origin.shards {
            Some(_) => kv::encode(&store::Operation::Transact {
                steps: vec![store::Step::Put { key, value }],
            }),
            None => kv::put(&key, &value),
        };
        let (world, sessions) = (
            &self.origin.world,
            &self.sessions[number as usize % self.sessions.len()],
        );
        let deadline = world.elapsed() + LIVENESS / 4;
        while let Err(error) = sessions.call(body.clone()).await {
            if world.elapsed() >= deadline {
                let free: Vec<_> = self
                    .nodes
                    .iter()
                    .filter_map(|node| world.free_space(machine(node.id)))
                    .collect();
                let detail =
                    format!("key {number} cannot be written, with {free:?} bytes free: {error}");
                world.note(&detail);
                return Err(violation(ROOM_FOR_COMPACTION, detail));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Kills `node`, and waits until it has started again despite `fault`.
    async fn restart(&self, node: &SmallNode, fault: Option<Fault>) -> Result<(), Violation> {
        let world = &self.origin.world;
        world.crash(machine(node.id)).await;
        fault.iter().for_each(|fault| world.inject(fault));
        let (starts, deadline) = (node.starts.get(), world.elapsed() + LIVENESS / 4);
        let attempts = node.attempts.get();
        world.start(machine(node.id));
        while node.starts.get() == starts {
            if world.elapsed() >= deadline {
                return Err(violation(
                    RESTARTS,
                    format!("node {} does not start", node.id),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        if node.attempts.get() > attempts + 1 {
            return Err(violation(
                RESTARTS,
                format!("a start of node {} failed", node.id),
            ));
        }
        world.heal();
        Ok(())
    }
}
