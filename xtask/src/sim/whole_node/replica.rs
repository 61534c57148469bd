//! The key-value store of a simulated replica, which compares itself with the other replicas.

use super::{cluster::Cluster, lock, starter::Application, violation};
use bytes::Bytes;
use consensus_core::{
    DiskId, Epoch, GroupId, Index, NodeId, OnDisk, StateMachine, Violation, kv::store::KeyValue,
    runtime::Shared, service::checksum::Checksum, storage::wal,
};
use net_quic::node::{LogProtocol, ReplicaNode};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    future::pending,
    iter::{Chain, Once, once},
    sync::{Arc, Mutex},
    time::Duration,
};

/// The command of `keep_time`. It leaves the data unchanged.
const TICK_COMMAND: &[u8] = &[0xff];

/// What the replicas of a group have done.
#[derive(Default)]
struct GroupHistory {
    /// A hash of the command at each index, its result, and the node that applied it first.
    entries: BTreeMap<Index, (u64, Bytes, NodeId)>,
    /// The node that ran the leader's task in each epoch.
    leaders: BTreeMap<Epoch, NodeId>,
    /// The epochs whose task is running.
    running_epochs: BTreeSet<Epoch>,
    compared_entry_count: u64,
    violation: Option<Violation>,
}

impl GroupHistory {
    fn report_violation(&mut self, property: &'static str, detail: String) {
        self.violation.get_or_insert(violation(property, detail));
    }
}

/// A task of `while_leading`, until it is cancelled or its process ends.
struct LeaderTask(Arc<Mutex<GroupHistory>>, Epoch);

impl Drop for LeaderTask {
    fn drop(&mut self) {
        lock(&self.0).running_epochs.remove(&self.1);
    }
}

#[derive(Clone, Default)]
struct StoreState {
    data: KeyValue,
    applied: Index,
}

/// A state on disk. It outlives its process.
#[derive(Default)]
struct StateFile {
    /// As of the last batch.
    written: StoreState,
    /// As of the last `make_durable`.
    durable: StoreState,
    /// The owner, and the disk of the node that stored it.
    owner: Option<(String, Option<DiskId>)>,
}

impl StateFile {
    fn is_foreign(&self, disk: Option<DiskId>) -> bool {
        self.owner.as_ref().is_some_and(|(_, owner_disk)| *owner_disk != disk)
    }
}

pub(super) struct Store {
    node: NodeId,
    disk: Option<DiskId>,
    /// `Shared` needs a state that is `Sync`.
    state: Mutex<StoreState>,
    /// `None` for a state in memory.
    file: Option<Arc<Mutex<StateFile>>>,
    /// For a state that is flushed in the background: what the next `make_durable` finds flushed.
    flushing_state: Option<Mutex<StoreState>>,
    history: Arc<Mutex<GroupHistory>>,
}

impl StateMachine for Store {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        let (node, mut state, mut history) = (self.node, lock(&self.state), lock(&self.history));
        let result = match command {
            TICK_COMMAND => Bytes::new(),
            _ => state.data.apply(index, command),
        };
        let entry = (consensus_core::digest(&command), result.clone(), node);
        let first_entry = history.entries.entry(index).or_insert(entry.clone()).clone();
        history.compared_entry_count += 1;
        let last_applied = std::mem::replace(&mut state.applied, index);
        if self.file.iter().any(|file| lock(file).is_foreign(self.disk)) {
            let detail = format!("node {node} applies {index} to the state of another log");
            history.report_violation("foreign_state_rejected", detail);
        } else if index <= last_applied {
            let detail = format!("node {node} applies {index} after {last_applied}");
            history.report_violation("equal_replicas", detail);
        } else if (entry.0, entry.1) != (first_entry.0, first_entry.1) {
            let first_node = first_entry.2;
            let detail =
                format!("nodes {first_node} and {node} differ in command or result at {index}");
            history.report_violation("equal_replicas", detail);
        }
        result
    }

    /// The built-in service's name, so that a misconfigured start is not rejected merely for the name.
    fn application_name(&self) -> &'static str {
        lock(&self.state).data.application_name()
    }

    fn end_batch(&mut self) {
        if let Some(file) = &self.file {
            lock(file).written = lock(&self.state).clone();
        }
    }

    fn applied(&self) -> Index {
        let applied = self.file.as_ref().map(|_| lock(&self.state).applied);
        applied.unwrap_or(Index::ZERO)
    }

    fn applied_result(&self, index: Index) -> Option<Bytes> {
        Some(lock(&self.history).entries.get(&index)?.1.clone())
    }

    fn make_durable(&mut self) -> Option<Index> {
        let mut file = lock(self.file.as_ref()?);
        file.durable = match &self.flushing_state {
            Some(flushing_state) => {
                std::mem::replace(&mut *lock(flushing_state), file.written.clone())
            }
            None => file.written.clone(),
        };
        Some(file.durable.applied)
    }

    fn on_disk(&self) -> Option<OnDisk> {
        let owner = lock(self.file.as_ref()?).owner.clone();
        Some(OnDisk::new("the state", owner.map(|(owner, _)| owner)))
    }

    fn set_owner(&mut self, owner: &str) {
        if let Some(file) = &self.file {
            lock(file).owner = Some((owner.to_owned(), self.disk));
        }
    }

    fn is_read(&self, body: &[u8]) -> bool {
        lock(&self.state).data.is_read(body)
    }

    fn read(&self, applied: Index, query: &[u8]) -> Bytes {
        lock(&self.state).data.read(applied, query)
    }

    fn checksum(&self) -> Option<Checksum> {
        lock(&self.state).data.checksum()
    }

    type Snapshot = Chain<Once<Bytes>, <KeyValue as StateMachine>::Snapshot>;

    fn snapshot(&self) -> Self::Snapshot {
        let state = lock(&self.state);
        once(Bytes::copy_from_slice(&state.applied.0.to_le_bytes())).chain(state.data.snapshot())
    }

    fn restore(&mut self, mut chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let applied = chunks.next().and_then(|chunk| chunk[..].try_into().ok());
        let mut state = lock(&self.state);
        state.applied = Index(u64::from_le_bytes(applied.ok_or("no applied index")?));
        state.data.restore(chunks)?;
        drop(state);
        self.end_batch();
        Ok(())
    }
}

type ReplicaKey = (GroupId, NodeId);

/// The stores of all replicas in a cluster.
#[derive(Default)]
pub(super) struct ReplicaStores {
    histories: RefCell<BTreeMap<GroupId, Arc<Mutex<GroupHistory>>>>,
    /// The store of each replica's latest start.
    stores: RefCell<BTreeMap<ReplicaKey, Shared<Store>>>,
    files: RefCell<BTreeMap<ReplicaKey, Arc<Mutex<StateFile>>>>,
}

fn disk_of(cluster: &Cluster, node: NodeId) -> Option<DiskId> {
    Some(wal::whose(&cluster.dir.data(node)).ok()?.1)
}

impl ReplicaStores {
    fn history(&self, group: GroupId) -> Arc<Mutex<GroupHistory>> {
        Arc::clone(self.histories.borrow_mut().entry(group).or_default())
    }

    /// The only initial member on a blank disk has a log of its own, which it must not serve.
    fn history_of(
        &self,
        cluster: &Cluster,
        group: GroupId,
        node: NodeId,
    ) -> Arc<Mutex<GroupHistory>> {
        match cluster.initial_members == [node] && cluster.blank_disk_node.get() == Some(node) {
            true => Arc::default(),
            false => self.history(group),
        }
    }

    /// The nodes on which a task of `while_leading` is running.
    pub(super) fn leader_task_nodes(&self, group: GroupId) -> Vec<NodeId> {
        let history = self.history(group);
        let history = lock(&history);
        history.running_epochs.iter().map(|epoch| history.leaders[epoch]).collect()
    }

    /// The store of a replica that is starting. A state on disk is kept even if the node's disk
    /// was replaced, and may have rolled back as in a power failure.
    pub(super) fn open(&self, cluster: &Cluster, group: GroupId, node: NodeId) -> Shared<Store> {
        let is_on_disk = cluster.launcher.application() == Application::StateOnDisk;
        let mut files = self.files.borrow_mut();
        let file = is_on_disk.then(|| Arc::clone(files.entry((group, node)).or_default()));
        let state = file.as_ref().map(|file| {
            let mut file = lock(file);
            // `ClusterDir::join` formats the disk after the state has been opened.
            if let Some((_, disk @ None)) = &mut file.owner {
                *disk = disk_of(cluster, node);
            }
            if cluster.one_in(2) {
                file.written = file.durable.clone();
            }
            file.written.clone()
        });
        let flushing_state = state.clone().filter(|_| cluster.one_in(3));
        if flushing_state.is_some() {
            cluster.record_situation("lagging make_durable");
        }
        let store = Shared::new(Store {
            flushing_state: flushing_state.map(Mutex::new),
            node,
            disk: disk_of(cluster, node),
            state: Mutex::new(state.unwrap_or_default()),
            file,
            history: self.history_of(cluster, group, node),
        });
        let mut stores = self.stores.borrow_mut();
        stores.insert((group, node), store.clone());
        store
    }

    /// The state on disk of a stopped replica, for a recovery.
    pub(super) fn open_stopped_store(
        &self,
        cluster: &Cluster,
        group: GroupId,
        node: NodeId,
    ) -> Option<Store> {
        let file = Arc::clone(self.files.borrow().get(&(group, node))?);
        let state = Mutex::new(lock(&file).written.clone());
        Some(Store {
            flushing_state: None,
            node,
            disk: disk_of(cluster, node),
            state,
            file: Some(file),
            history: self.history(group),
        })
    }

    /// Deletes the states of `node` that belong to an earlier disk. Returns whether there was one.
    pub(super) fn delete_foreign_states(&self, cluster: &Cluster, node: NodeId) -> bool {
        let (disk, mut files) = (disk_of(cluster, node), self.files.borrow_mut());
        let count_before = files.len();
        files.retain(|(_, owner), file| *owner != node || !lock(file).is_foreign(disk));
        files.len() < count_before
    }

    pub(super) fn delete_state(&self, group: GroupId, node: NodeId) {
        self.files.borrow_mut().remove(&(group, node));
    }

    /// Starts an application's background tasks, which must run on one node per epoch.
    pub(super) fn start_leader_tasks<A: LogProtocol>(
        &self,
        cluster: &Cluster,
        group: GroupId,
        replica: &ReplicaNode<A>,
    ) {
        const PROPERTY: &str = "one_leader_task";
        let (node, history) = (replica.id(), self.history_of(cluster, group, replica.id()));
        let shared_history = Arc::clone(&history);
        tokio::task::spawn_local(replica.while_leading(move |epoch| {
            let task = LeaderTask(Arc::clone(&shared_history), epoch);
            let mut history = lock(&shared_history);
            history.running_epochs.insert(epoch);
            if let Some(first_leader) = history.leaders.insert(epoch, node) {
                history.report_violation(
                    PROPERTY,
                    format!("nodes {first_leader} and {node} lead {epoch:?}"),
                );
            }
            async move {
                let _task_guard = task;
                pending().await
            }
        }));
        // Not always, because a group that keeps time never quiesces.
        if cluster.one_in(4) {
            let start_result = replica.keep_time(Duration::from_millis(700), move |tick| {
                let mut history = lock(&history);
                if history.leaders.get(&tick.epoch).is_some_and(|leader| *leader != node) {
                    history.report_violation(PROPERTY, format!("node {node} sends {tick:?}"));
                }
                TICK_COMMAND.into()
            });
            start_result.expect("the interval is valid, and random numbers are simulated");
        }
    }

    /// Checks that no two replicas of `group` ever applied different commands at one index, and
    /// that `nodes`, which have converged, hold equal data.
    pub(super) fn compare(
        &self,
        cluster: &Cluster,
        group: GroupId,
        nodes: &[NodeId],
    ) -> Result<(), Violation> {
        let (history, stores) = (self.history(group), self.stores.borrow());
        let history = lock(&history);
        if let Some(first_violation) = &history.violation {
            let detail = format!("group {group}: {}", first_violation.detail);
            return Err(violation(first_violation.property, detail));
        }
        let data_of = |node: &NodeId| {
            let store = stores.get(&(group, *node))?;
            Some(store.read_stale(|store| lock(&store.state).data.clone()))
        };
        if let Some(differing_node) = nodes.iter().find(|node| data_of(node) != data_of(&nodes[0]))
        {
            let detail = format!(
                "group {group}: nodes {} and {differing_node} hold different data at the same index",
                nodes[0]
            );
            return Err(violation("equal_replicas", detail));
        }
        if history.compared_entry_count > 0 {
            cluster.count_check("equal_replicas", history.compared_entry_count);
            cluster.count_check("one_leader_task", history.leaders.len() as u64);
        }
        Ok(())
    }
}
