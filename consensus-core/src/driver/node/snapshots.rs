//! A replicated log's snapshots: when one is due, which entries it covers, and how it is adopted.

use super::{LogEvent, Node, NodeError, NodeProtocol, QueuedInput, Store, adapter::Adapter as _};
use crate::{
    Algorithm, Epoch, Index,
    contract::replicated_log::{Event, Manifest, Membership, Request, SnapshotId},
    log::{EntryKind, Run},
};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;

/// The approximate stored size of a run without its entries.
const RUN_OVERHEAD_BYTES: usize = 32;

/// A node's snapshot IDs end in the index, so a newer snapshot never has the current ID.
pub(super) const fn index_of(id: SnapshotId) -> Index {
    Index(id.0 as u64)
}

#[derive(Default)]
pub(super) struct Snapshots {
    /// The newest snapshot, preceded by any whose `Restore` still waits for the store.
    states: Vec<(SnapshotId, Bytes)>,
    /// The first committed entry of each epoch since the newest snapshot.
    epoch_starts: Vec<(Index, Epoch)>,
    /// The last command or restored state that was queued for the application.
    last_queued: Index,
    /// The last command or restored state that the application has taken.
    last_taken: Index,
    bytes_since_snapshot: u64,
    threshold_bytes: u64,
}

impl Snapshots {
    pub(super) fn new(newest: Option<(SnapshotId, Bytes)>, threshold_bytes: u64) -> Self {
        Self { states: Vec::from_iter(newest), threshold_bytes, ..Self::default() }
    }

    pub(super) fn state(&self, id: SnapshotId) -> Option<Bytes> {
        let (_, state) = self.states.iter().find(|(other_id, _)| *other_id == id)?;
        Some(state.clone())
    }

    pub(super) fn newest_index(&self) -> Index {
        self.states.last().map_or(Index::ZERO, |(id, _)| index_of(*id))
    }

    #[inline]
    pub(super) fn on_committed(&mut self, entries: &Run) {
        if self.epoch_starts.last().is_none_or(|(_, epoch)| *epoch != entries.epoch()) {
            self.epoch_starts.push((entries.first(), entries.epoch()));
        }
        if entries.kind() == EntryKind::Command {
            self.last_queued = entries.last();
        }
        self.bytes_since_snapshot +=
            (RUN_OVERHEAD_BYTES + entries.count() + entries.payload_bytes()) as u64;
    }

    /// Returns the state to restore.
    pub(super) fn on_restore(&mut self, manifest: &Manifest) -> Bytes {
        let state = self.state(manifest.id).expect("a snapshot is kept until it is restored");
        self.last_queued = manifest.index;
        self.drop_old_states(manifest.index);
        state
    }

    #[inline]
    pub(super) fn on_event_taken(&mut self, event: &LogEvent) {
        match event {
            LogEvent::Committed { commands, .. } => self.last_taken = commands.last(),
            LogEvent::Restore { index, .. } => self.last_taken = *index,
            _ => {}
        }
    }

    /// A large state is saved less often, so that snapshots take at most half of the writes.
    #[inline]
    pub(super) fn take_due_event(&mut self) -> Option<LogEvent> {
        let log_bytes = self.bytes_since_snapshot;
        if log_bytes <= self.threshold_bytes
            || self.states.last().is_some_and(|(_, state)| log_bytes <= state.len() as u64)
        {
            return None;
        }
        self.bytes_since_snapshot = 0;
        Some(LogEvent::SnapshotDue)
    }

    fn epoch_position(&self, index: Index) -> Option<usize> {
        self.epoch_starts.iter().rposition(|(first_index, _)| *first_index <= index)
    }

    fn add(&mut self, id: SnapshotId, state: Bytes, last_delivered: Index) {
        self.states.push((id, state));
        self.bytes_since_snapshot = 0;
        self.epoch_starts.drain(..self.epoch_position(index_of(id)).unwrap_or(0));
        self.drop_old_states(last_delivered);
    }

    fn drop_old_states(&mut self, last_delivered: Index) {
        let first_needed = self.newest_index().min(last_delivered.next());
        self.states.retain(|(id, _)| index_of(*id) >= first_needed);
    }
}

/// Snapshots of Raft and Multi-Paxos.
impl<P: Algorithm<Request = Request, Event = Event>, S: Store> Node<P, S> {
    /// Saves the application's `state` as of entry `index`: the last command that it includes
    /// ([`Run::last`]), or else the index of the [`LogEvent::Restore`] that it came from, or zero.
    /// The node then shortens its log, and sends the state to peers that are too far behind.
    ///
    /// The state may be handed in at any later time, so another thread can apply the commands and
    /// serialize it. It is ignored if the node has a newer snapshot by then.
    ///
    /// # Errors
    /// [`NodeError::SnapshotAhead`].
    pub fn snapshot_at(&mut self, index: Index, state: impl Into<Bytes>) -> Result<(), NodeError> {
        let snapshots = &self.log.snapshots;
        if index > snapshots.last_taken {
            return Err(NodeError::SnapshotAhead { index, last_taken: snapshots.last_taken });
        }
        // If no command follows, the state also covers the no-ops and memberships after `index`.
        let index = if index == snapshots.last_queued { self.log.last_delivered } else { index };
        let Some(position) = snapshots.epoch_position(index) else {
            return Ok(());
        };
        let state = state.into();
        // The protocol fills in the memberships, and ignores a snapshot that is not its newest.
        let manifest = Manifest {
            id: SnapshotId(u128::from(self.id().0) << 64 | u128::from(index.0)),
            index,
            epoch: snapshots.epoch_starts[position].1,
            members: Membership::default(),
            coming: Vec::new(),
            size: state.len() as u64,
        };
        self.queued_inputs.push(QueuedInput::Snapshot(Box::new(manifest), state));
        Ok(())
    }

    /// [`snapshot_at`](Self::snapshot_at) for a `state` that reflects **every event taken so far**.
    /// That holds at a [`LogEvent::SnapshotDue`] if you handle each step's events before the next
    /// step.
    ///
    /// # Errors
    /// None at present.
    pub fn snapshot(&mut self, state: impl Into<Bytes>) -> Result<(), NodeError> {
        self.snapshot_at(self.log.snapshots.last_taken, state)
    }
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    pub(super) fn handle_log_request(&mut self, request: Request) {
        if let Some(request) = P::Event::log_request(request) {
            self.handle(crate::Input::Request(request));
        }
    }

    /// Reports a snapshot to the protocol, and stores it if the protocol adopts it. The protocol
    /// may assume that it is already durable, because it ends in the block of the protocol's record.
    #[cold]
    pub(super) fn offer_snapshot(
        &mut self,
        id: SnapshotId,
        state: Bytes,
        report: Request,
    ) -> Result<(), NodeError> {
        let previous_id = self.protocol.snapshot();
        self.handle_log_request(report);
        if self.protocol.snapshot() != previous_id {
            self.journal.push_snapshot(id, &state)?;
            self.buffer_records();
            self.log.snapshots.add(id, state, self.log.last_delivered);
            self.reclaim_target = self.journal.begin_compaction();
        }
        Ok(())
    }
}
