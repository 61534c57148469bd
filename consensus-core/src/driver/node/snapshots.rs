//! A replicated log's snapshots: when one is due, which entries it covers, and how it is adopted.

use super::{
    LogEvent, Node, NodeError, NodeProtocol, Store,
    adapter::Adapter as _,
    journal::{SaveId, StateEnd},
    saves::{Covers, Save},
};
use crate::{
    Algorithm, Epoch, Index, NodeId,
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

pub(super) fn snapshot_id(node: NodeId, index: Index) -> SnapshotId {
    SnapshotId(u128::from(node.0) << 64 | u128::from(index.0))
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
    pub(super) last_taken: Index,
    /// An application with its state on disk may have applied later entries before this start.
    pub(super) may_be_ahead: bool,
    /// Whether this start has asked for a snapshot.
    was_due: bool,
    bytes_since_snapshot: u64,
    threshold_bytes: u64,
    /// Lengthens this node's interval between snapshots by up to a half, in units of 2^-17.
    stagger: u16,
}

impl Snapshots {
    /// Replicas with consecutive values of `position` take their snapshots far apart in the log, so
    /// that the others form a quorum while one serializes and writes its state.
    pub(super) fn new(
        newest: Option<(SnapshotId, Bytes)>,
        threshold_bytes: u64,
        position: u64,
    ) -> Self {
        // 2^16 divided by the golden ratio, whose multiples are evenly spread.
        let stagger = (position as u16).wrapping_mul(40_503);
        let states = Vec::from_iter(newest);
        Self { states, threshold_bytes, stagger, may_be_ahead: true, ..Self::default() }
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
            LogEvent::Committed { commands, token } => {
                self.last_taken = commands.last();
                // A command of this start follows all commands that were committed before it.
                self.may_be_ahead &= token.is_none();
            }
            LogEvent::Restore { index, .. } => self.last_taken = *index,
            _ => {}
        }
    }

    #[inline]
    pub(super) const fn may_be_due(&self) -> bool {
        self.bytes_since_snapshot > self.threshold_bytes
    }

    /// A large state is saved less often, so that snapshots take at most half of the writes.
    pub(super) fn take_due_event(&mut self) -> Option<LogEvent> {
        let state_bytes = self.states.last().map_or(0, |(_, state)| state.len() as u64);
        let interval = u128::from(self.threshold_bytes.max(state_bytes));
        let interval = interval + ((interval * u128::from(self.stagger)) >> 17);
        if u128::from(self.bytes_since_snapshot) <= interval {
            return None;
        }
        self.bytes_since_snapshot = 0;
        self.was_due = true;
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
    /// serialize it. The next steps write it in [parts](super::NodeOptions::part_bytes) between the
    /// log's blocks. [`snapshot_index`](Self::snapshot_index) shows when they have finished.
    ///
    /// After a restart, a state that is kept on disk may be ahead of the replayed commands. The node
    /// saves it once the replay has reached `index`.
    ///
    /// # Errors
    /// [`NodeError::SnapshotAhead`] if the application cannot have applied `index`, and
    /// [`NodeError::EmptyLog`] for an attempt to import a state: one that is not empty, has the
    /// index zero, and follows no [`LogEvent::SnapshotDue`]. During the replay after a restart, that
    /// is a [`LogEvent::Warning`] instead.
    pub fn snapshot_at(&mut self, index: Index, state: impl Into<Bytes>) -> Result<(), NodeError> {
        let state = state.into();
        let Snapshots { last_taken, may_be_ahead, was_due, .. } = self.log.snapshots;
        if index > last_taken && !may_be_ahead {
            return Err(NodeError::SnapshotAhead { index, last_taken });
        }
        // Only this node would get an imported state. But a snapshot can be due before the first
        // command, and an initial state need not be empty.
        if index == Index::ZERO && !state.is_empty() && !was_due {
            if !may_be_ahead {
                return Err(NodeError::EmptyLog);
            }
            // A program that saves on a timer gets here when it restarts before its first command.
            self.saves.skipped_count += 1;
            let message = "a state of index zero was not saved: to import it, use `create_from`";
            self.events.push_back(LogEvent::Warning { message: message.into() });
            return Ok(());
        }
        self.queue_snapshot(index, state);
        Ok(())
    }

    /// [`snapshot_at`](Self::snapshot_at) for a `state` that reflects **every event taken so far**.
    ///
    /// # Errors
    /// None.
    #[deprecated(
        since = "0.1.5",
        note = "loses commands if the state lags behind the events: use `snapshot_at` with the index of the last applied command"
    )]
    pub fn snapshot(&mut self, state: impl Into<Bytes>) -> Result<(), NodeError> {
        self.queue_snapshot(self.log.snapshots.last_taken, state.into());
        Ok(())
    }

    fn queue_snapshot(&mut self, index: Index, state: Bytes) {
        // If no command follows, the state also covers the no-ops and memberships after `index`.
        let is_current = index == self.log.snapshots.last_queued;
        let index = if is_current { self.log.last_delivered } else { index };
        self.queue_save(Covers::Entry(index), state);
    }

    /// The last entry that the newest snapshot covers, or zero if there is none.
    #[must_use]
    pub fn snapshot_index(&self) -> Index {
        self.log.snapshots.newest_index()
    }

    /// The number of snapshots since the start that were not saved. That loses no data, but the log
    /// shrinks only when one is saved. The node skips a state:
    ///
    /// - that covers no entry beyond its newest snapshot.
    /// - that is still waiting for its turn when a newer state is handed in.
    /// - that precedes the first membership entry, if the node has [joined](Self::join) later.
    #[must_use]
    pub const fn skipped_snapshots(&self) -> u64 {
        self.saves.skipped_count
    }
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    pub(super) fn handle_log_request(&mut self, request: Request) {
        if let Some(request) = P::Event::log_request(request) {
            self.handle(crate::Input::Request(request));
        }
    }

    /// Ends a snapshot of this node's application, unless the protocol rejects it.
    pub(super) fn adopt_snapshot(&mut self, index: Index, save: Save) -> bool {
        let Some(position) = self.log.snapshots.epoch_position(index) else {
            return false;
        };
        let id = snapshot_id(self.id(), index);
        // The protocol fills in the memberships.
        let manifest = Box::new(Manifest {
            id,
            index,
            epoch: self.log.snapshots.epoch_starts[position].1,
            members: Membership::default(),
            coming: Vec::new(),
            size: save.state.len() as u64,
        });
        self.offer_snapshot(id, save.id, save.state, Request::SnapshotTaken(manifest))
    }

    /// Reports a snapshot whose parts are durable, and ends it if the protocol adopts it. The protocol
    /// may assume that all of it is durable, because it ends in the block of the protocol's record.
    pub(super) fn offer_snapshot(
        &mut self,
        id: SnapshotId,
        save_id: SaveId,
        state: Bytes,
        report: Request,
    ) -> bool {
        let previous_id = self.protocol.snapshot();
        self.handle_log_request(report);
        let is_adopted = self.protocol.snapshot() != previous_id;
        if is_adopted {
            self.journal.push_end(save_id, &state, StateEnd::Snapshot(id));
            self.buffer_records();
            self.log.snapshots.add(id, state, self.log.last_delivered);
            self.reclaim_target = self.journal.begin_compaction();
        }
        is_adopted
    }
}
