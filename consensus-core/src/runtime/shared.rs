//! A state machine that the rest of its program can read, with or without a leader.

use crate::{Index, NodeId, OnDisk, StateMachine, service::checksum::Checksum};
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use std::sync::{
    Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// A [`StateMachine`] that the node's process can read at any time, even without a leader. Start
/// the node with one clone, and read through another with [`read_stale`](Self::read_stale).
///
/// **Reads may be arbitrarily stale**, because a partitioned node learns of no new commands. Use
/// this only for data that may be stale, such as service addresses. Use queries for all other
/// reads: see [`StateMachine::is_read`].
///
/// ```
/// use consensus_core::{Index, StateMachine, runtime::Shared};
/// # use bytes::Bytes;
/// # #[derive(Default)]
/// # struct Total(usize);
/// # impl StateMachine for Total {
/// #     fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
/// #         self.0 += command.len();
/// #         Bytes::new()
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
/// let state = Shared::new(Total::default());
/// let mut node_state = state.clone(); // for `ClusterDir::start`
/// node_state.apply(Index(1), b"five!");
/// assert_eq!(state.read_stale(|total| total.0), 5);
/// ```
///
/// Create a new one for each start of a node, because an in-memory state must start empty. A node
/// requires the state to be `Send` and `Sync`.
#[derive(Default)]
pub struct Shared<S> {
    state: Arc<RwLock<S>>,
    /// The state rejected a snapshot, and may hold part of it. Written under the lock.
    is_half_restored: Arc<AtomicBool>,
}

impl<S> Shared<S> {
    /// Shares a state.
    pub fn new(state: S) -> Self {
        Self { state: Arc::new(RwLock::new(state)), is_half_restored: Arc::default() }
    }

    /// Reads this node's state between two commands. The node applies no commands meanwhile, so
    /// keep `read_fn` short. A nested call from `read_fn` may deadlock.
    ///
    /// # Panics
    /// If the state machine panicked in a command or snapshot, or rejected a snapshot. Its node has
    /// then stopped, and the state may be inconsistent.
    pub fn read_stale<T>(&self, read_fn: impl FnOnce(&S) -> T) -> T {
        let state = self.state.read().ok();
        let Some(state) = state.filter(|_| !self.is_half_restored.load(Relaxed)) else {
            panic!("its node has stopped, and the state may be partly updated");
        };
        read_fn(&state)
    }

    // Ignores poisoning, because the node stops when its state machine panics.
    fn state(&self) -> RwLockReadGuard<'_, S> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, S> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S> Clone for Shared<S> {
    fn clone(&self) -> Self {
        Self {
            state: Arc::clone(&self.state),
            is_half_restored: Arc::clone(&self.is_half_restored),
        }
    }
}

impl<S> fmt::Debug for Shared<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Shared")
    }
}

impl<S: StateMachine> StateMachine for Shared<S> {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        self.state_mut().apply(index, command)
    }

    fn apply_into(&mut self, index: Index, command: &[u8], result: &mut Vec<u8>) {
        self.state_mut().apply_into(index, command, result);
    }

    fn prefetch_commands(&self, commands: &[&[u8]]) {
        self.state().prefetch_commands(commands);
    }

    fn end_batch(&mut self) {
        self.state_mut().end_batch();
    }

    fn make_durable(&mut self) -> Option<Index> {
        self.state_mut().make_durable()
    }

    fn checksum(&self) -> Option<Checksum> {
        self.state().checksum()
    }

    fn application_name(&self) -> &'static str {
        self.state().application_name()
    }

    fn on_disk(&self) -> Option<OnDisk> {
        self.state().on_disk()
    }

    fn set_owner(&mut self, owner: &str) {
        self.state_mut().set_owner(owner);
    }

    fn applied(&self) -> Index {
        self.state().applied()
    }

    fn applied_result(&self, index: Index) -> Option<Bytes> {
        self.state().applied_result(index)
    }

    fn is_read(&self, body: &[u8]) -> bool {
        self.state().is_read(body)
    }

    fn read(&self, applied_index: Index, query: &[u8]) -> Bytes {
        self.state().read(applied_index, query)
    }

    fn frees_space(&self, command: &[u8]) -> bool {
        self.state().frees_space(command)
    }

    fn exceeds_limits(&self, body: &[u8]) -> bool {
        self.state().exceeds_limits(body)
    }

    fn tick_in(&self, command: &[u8]) -> Option<crate::Tick> {
        self.state().tick_in(command)
    }

    fn who_leads(&self, body: &[u8], leader: Option<NodeId>) -> Option<Bytes> {
        self.state().who_leads(body, leader)
    }

    type Snapshot = S::Snapshot;

    fn snapshot(&self) -> Self::Snapshot {
        self.state().snapshot()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let mut state = self.state_mut();
        let restore_result = state.restore(chunks);
        self.is_half_restored.store(restore_result.is_err(), Relaxed);
        restore_result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apps::kv::store::KeyValue;

    /// Regression: the store has cleared itself by then, and appeared to have no keys.
    #[test]
    #[should_panic(expected = "partly updated")]
    fn reading_a_state_that_rejected_a_snapshot_panics() {
        let state = Shared::new(KeyValue::default());
        let damaged_chunks = [Bytes::from_static(&[0xff])];
        assert!(state.clone().restore(damaged_chunks.into_iter()).is_err());
        state.read_stale(|_| ());
    }
}
