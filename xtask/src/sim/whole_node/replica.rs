//! The key-value store of a simulated replica, which compares itself with the other replicas.

use super::violation;
use bytes::Bytes;
use consensus_core::{
    GroupId, Index, NodeId, StateMachine, Violation, kv::store::KeyValue,
    service::checksum::Checksum,
};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The commands and results that the replicas of a group have applied.
#[derive(Default)]
struct AppliedLog {
    /// A hash of the command and its result at each index, and the node that applied it first.
    entries: BTreeMap<Index, (u64, NodeId)>,
    comparisons: u64,
    divergence: Option<String>,
}

type SharedData = Arc<Mutex<KeyValue>>;

pub(super) struct Store {
    node: NodeId,
    data: SharedData,
    last_applied: Index,
    log: Arc<Mutex<AppliedLog>>,
}

impl StateMachine for Store {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        let result = lock(&self.data).apply(index, command);
        let hash = consensus_core::digest(&(command, &result));
        let mut log = lock(&self.log);
        let (first_hash, first_node) = *log.entries.entry(index).or_insert((hash, self.node));
        log.comparisons += 1;
        let (node, last) = (self.node, std::mem::replace(&mut self.last_applied, index));
        if index <= last {
            log.divergence
                .get_or_insert(format!("node {node} applies {index} after {last}"));
        } else if hash != first_hash {
            log.divergence.get_or_insert(format!(
                "nodes {first_node} and {node} have different commands or results at index {index}"
            ));
        }
        result
    }

    fn is_read(&self, body: &[u8]) -> bool {
        lock(&self.data).is_read(body)
    }

    fn read(&self, applied: Index, query: &[u8]) -> Bytes {
        lock(&self.data).read(applied, query)
    }

    fn checksum(&self) -> Option<Checksum> {
        lock(&self.data).checksum()
    }

    type Snapshot = <KeyValue as StateMachine>::Snapshot;

    fn snapshot(&self) -> Self::Snapshot {
        lock(&self.data).snapshot()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        lock(&self.data).restore(chunks)
    }
}

/// The stores of all replicas in a cluster.
#[derive(Default)]
pub(super) struct Replicas {
    logs: RefCell<BTreeMap<GroupId, Arc<Mutex<AppliedLog>>>>,
    /// The store of each replica's latest start.
    stores: RefCell<BTreeMap<(GroupId, NodeId), SharedData>>,
}

impl Replicas {
    /// An empty store for a replica that is starting.
    pub(super) fn new_store(&self, group: GroupId, node: NodeId) -> Store {
        let data = SharedData::default();
        self.stores
            .borrow_mut()
            .insert((group, node), Arc::clone(&data));
        Store {
            node,
            data,
            last_applied: Index::ZERO,
            log: Arc::clone(self.logs.borrow_mut().entry(group).or_default()),
        }
    }

    /// Checks that no two replicas of `group` ever applied different commands at one index, and
    /// that `nodes`, which have converged, hold equal data. Returns the number of comparisons.
    pub(super) fn compare(&self, group: GroupId, nodes: &[NodeId]) -> Result<u64, Violation> {
        let diverged = |detail| violation("equal_replicas", format!("group {group}: {detail}"));
        let (logs, stores) = (self.logs.borrow(), self.stores.borrow());
        let Some(log) = logs.get(&group) else {
            return Ok(0);
        };
        let log = lock(log);
        if let Some(divergence) = &log.divergence {
            return Err(diverged(divergence.clone()));
        }
        let data = |node: &NodeId| Some(lock(stores.get(&(group, *node))?).clone());
        match nodes.iter().find(|node| data(node) != data(&nodes[0])) {
            Some(other) => Err(diverged(format!(
                "nodes {} and {other} hold different data at the same index",
                nodes[0]
            ))),
            None => Ok(log.comparisons),
        }
    }
}
