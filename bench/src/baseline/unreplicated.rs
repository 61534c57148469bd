//! A key-value store on one node, not replicated, with or without a log.

use super::BaselineError;
use bytes::Bytes;
use consensus_core::{
    ClusterId, GroupId, Index, Lsn, NodeId, StateMachine, kv,
    service::{Answer, Refusal, key_value::KeyValue},
    storage::{
        Append, Completion, Disk, DiskFailure,
        wal::{self, Identity, Wal},
    },
};
use std::{
    collections::VecDeque,
    fmt,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use tokio::sync::oneshot;

const GROUP: GroupId = GroupId(0);
/// The number of records kept in the log. Nothing is recovered from it; this only bounds its size.
const RETAINED_RECORDS: u64 = 65_536;

/// A key-value store, with or without a log.
#[derive(Debug)]
pub(super) struct Store {
    state: Mutex<State>,
    sync_waiters: Arc<SyncWaiters>,
}

struct State {
    machine: KeyValue,
    applied_index: Index,
    log: Option<Wal>,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").field("applied", &self.applied_index).finish_non_exhaustive()
    }
}

impl Store {
    pub(super) fn in_memory() -> Self {
        Self::new(None, Arc::default())
    }

    pub(super) fn on_disk(directory: &Path) -> Result<Self, BaselineError> {
        let identity = Identity { cluster: ClusterId(0), node: NodeId(1) };
        wal::format(directory, identity)?;
        let sync_waiters = Arc::<SyncWaiters>::default();
        let completion = Notifier(Arc::clone(&sync_waiters));
        let opened_wal = Wal::open(directory, identity, wal::Options::default(), completion)?;
        Ok(Self::new(Some(opened_wal.wal), sync_waiters))
    }

    fn new(log: Option<Wal>, sync_waiters: Arc<SyncWaiters>) -> Self {
        let state = State { machine: KeyValue::default(), applied_index: Index::ZERO, log };
        Self { state: Mutex::new(state), sync_waiters }
    }

    /// The number of syncs that the log has reported.
    pub(super) fn syncs(&self) -> u64 {
        lock(&self.sync_waiters.0).sync_count
    }

    pub(super) async fn call(&self, body: &Bytes) -> Answer {
        let Ok(operation) = kv::decode(body.clone()) else {
            return Answer::Refused(Refusal::Malformed);
        };
        if operation == (kv::Operation::WhoLeads {}) {
            return Answer::Done(kv::encode(&kv::Outcome::Leader { node: NodeId(1) }));
        }
        let (result, durable_rx) = {
            let mut state = lock(&self.state);
            let result = state.execute(body);
            // A read also waits for the disk: it must not return a value that a crash could still
            // undo.
            let durable_rx = state
                .log
                .is_some()
                .then(|| self.sync_waiters.wait_until_durable(state.applied_index));
            (result, durable_rx.flatten())
        };
        match durable_rx {
            None => Answer::Done(result),
            Some(durable_rx) => match durable_rx.await {
                Ok(()) => Answer::Done(result),
                // The disk has failed: whether the command was written is unknown.
                Err(_) => Answer::Unknown,
            },
        }
    }
}

impl State {
    fn execute(&mut self, body: &Bytes) -> Bytes {
        if self.machine.is_read(body) {
            return self.machine.read(self.applied_index, body);
        }
        self.applied_index = self.applied_index.next();
        if let Some(log) = &mut self.log {
            let lsn = Lsn(self.applied_index.0);
            let mut append = Append::new(GROUP, lsn);
            append.push(|bytes| bytes.extend_from_slice(body));
            append.forced = true;
            log.append(append);
            if lsn.0.is_multiple_of(RETAINED_RECORDS) {
                log.release(GROUP, lsn);
            }
        }
        let result = self.machine.apply(self.applied_index, body);
        self.machine.end_batch();
        result
    }
}

/// Callers that wait for the disk, in the order of the log.
#[derive(Debug, Default)]
struct SyncWaiters(Mutex<WaiterQueue>);

#[derive(Debug, Default)]
struct WaiterQueue {
    durable_lsn: u64,
    sync_count: u64,
    has_failed: bool,
    callers: VecDeque<(u64, oneshot::Sender<()>)>,
}

impl SyncWaiters {
    /// A receiver that resolves once `index` is durable; `None` if it already is.
    fn wait_until_durable(&self, index: Index) -> Option<oneshot::Receiver<()>> {
        let mut queue = lock(&self.0);
        if index.0 <= queue.durable_lsn {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        if !queue.has_failed {
            queue.callers.push_back((index.0, sender));
        }
        Some(receiver)
    }
}

struct Notifier(Arc<SyncWaiters>);

impl Completion for Notifier {
    fn durable(&self, _group: GroupId, lsn: Lsn) {
        let mut queue = lock(&self.0.0);
        queue.durable_lsn = queue.durable_lsn.max(lsn.0);
        queue.sync_count += 1;
        let durable_count = queue.callers.partition_point(|(index, _)| *index <= lsn.0);
        let callers: Vec<_> = queue.callers.drain(..durable_count).collect();
        drop(queue);
        for (_, sender) in callers {
            // The caller may have given up.
            let _ = sender.send(());
        }
    }

    fn failed(&self, _failure: DiskFailure) {
        let mut queue = lock(&self.0.0);
        queue.has_failed = true;
        queue.callers.clear();
    }

    fn full(&self, _full: bool) {
        // Records wait for free space, and so do their callers.
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
