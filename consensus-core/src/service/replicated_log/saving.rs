//! Takes and restores snapshots of the state machine and the sessions.

use super::{
    LogService, Outbox, SnapshotOrder, checkpoint::CHECKPOINT_MARKER, session::Sessions,
    stored::StoredState,
};
use crate::{
    Decoder, Field, Index, NodeId, Protocol, StateMachine,
    contract::replicated_log::{Manifest, SnapshotId},
    log::growth,
};
use alloc::{string::String, vec::Vec};
use bytes::Bytes;

/// A shorter snapshot interval is the same on all nodes: it implies a state that is written quickly.
const STAGGERED_BYTES_MIN: usize = 4 << 20;

/// Lengthens a snapshot interval by up to a quarter, depending on the node. A snapshot slows the
/// log's syncs, and commits wait for them only if a majority writes its snapshots at the same time.
const fn staggered_interval(interval_bytes: usize, node: NodeId) -> usize {
    if interval_bytes < STAGGERED_BYTES_MIN {
        return interval_bytes;
    }
    let extra_sixteenths = node.0.saturating_sub(1) as usize % 5;
    interval_bytes.saturating_add(interval_bytes / 16 * extra_sixteenths)
}

/// The application name in `header`, the first chunk of a full snapshot. Releases before 0.1.3 wrote
/// none.
#[must_use]
pub fn application_of_snapshot(header: Bytes) -> Option<String> {
    let input = &mut Decoder::new(header);
    Index::take(input).ok()?;
    Sessions::take(input).ok()?;
    StoredState::take(input).ok()?;
    String::take(input).ok()
}

impl<S: StateMachine + 'static> LogService<S> {
    /// Counts `applied_bytes` as applied, and orders a snapshot if one is due or has been requested.
    #[inline]
    pub(super) fn snapshot_if_due<P: Protocol>(
        &mut self,
        applied_bytes: usize,
        out: &mut Outbox<P>,
    ) {
        self.growth_bytes += applied_bytes as u64;
        let Some(bytes_since_snapshot) = &mut self.bytes_since_snapshot else {
            return;
        };
        *bytes_since_snapshot += applied_bytes;
        let is_due = self.limits.snapshot_bytes > 0
            && *bytes_since_snapshot >= staggered_interval(self.limits.snapshot_bytes, self.node);
        if (is_due && !self.lacks_headroom) || self.is_snapshot_requested {
            self.save_snapshot(out);
        }
    }

    /// Orders a checkpoint or a full snapshot, now or after the one that is being written.
    pub(super) fn request_snapshot<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        self.is_snapshot_requested = true;
        if self.bytes_since_snapshot.is_some() {
            self.save_snapshot(out);
        }
    }

    /// Like [`request_snapshot`](Self::request_snapshot), for a snapshot that holds the state.
    pub(super) fn request_full_snapshot<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        self.needs_full_snapshot = true;
        self.request_snapshot(out);
    }

    fn save_snapshot<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        // While the state machine is ahead of the replayed log, its state does not match `applied_index`.
        if self.stored_state.applied_index() > self.applied_index {
            return;
        }
        if !self.needs_full_snapshot && self.try_checkpoint(out) {
            return;
        }
        // Only a full snapshot costs more as the state grows.
        let growth_percent = self.limits.snapshot_growth_percent;
        let threshold_bytes = growth::log_bytes_before_snapshot(
            self.last_snapshot_bytes,
            growth_percent,
            self.limits.snapshot_bytes,
        );
        if !self.is_snapshot_requested
            && self.bytes_since_snapshot < Some(staggered_interval(threshold_bytes, self.node))
        {
            return;
        }
        (self.is_snapshot_requested, self.needs_full_snapshot) = (false, false);
        let id = SnapshotId(u128::from(self.node.0) << 64 | u128::from(self.applied_index.0));
        self.order_full_snapshot(id, out);
    }

    pub(super) fn order_full_snapshot<P: Protocol>(&mut self, id: SnapshotId, out: &mut Outbox<P>) {
        self.bytes_since_snapshot = None;
        self.growth_bytes_in_snapshot = self.growth_bytes;
        (self.checkpoints.full_snapshot_index, self.checkpoints.pending) =
            (self.applied_index, None);
        let (manifest, chunks) = (self.manifest(id), self.snapshot_chunks());
        out.snapshots.push(SnapshotOrder::Keep { manifest, chunks });
    }

    pub(super) fn manifest(&self, id: SnapshotId) -> Manifest {
        Manifest {
            id,
            index: self.applied_index,
            epoch: self.applied_epoch,
            members: self.applied_membership.clone(),
            coming: Vec::new(),
            size: 0,
        }
    }

    /// Called when the write of a snapshot has finished or failed.
    pub(super) fn on_save_finished<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        self.bytes_since_snapshot = Some(0);
        self.is_compacting &= self.is_snapshot_requested;
        if self.is_snapshot_requested {
            self.save_snapshot(out);
        }
    }

    /// The state and the sessions as of [`applied`](Self::applied), in chunks.
    pub fn frozen(&self) -> impl Iterator<Item = Bytes> + Send + use<S> {
        self.header_chunk().chain(self.machine.snapshot())
    }

    /// The first chunk, with everything except the state machine's data. It is encoded lazily,
    /// because encoding thousands of sessions is slow.
    pub(super) fn header_chunk(&self) -> impl Iterator<Item = Bytes> + Send + use<S> {
        let (applied_index, sessions) = (self.applied_index, self.sessions.snapshot());
        let mut trailer = Vec::new();
        self.stored_state.put(self.machine.applied(), &self.sessions, &mut trailer);
        // Last, because earlier releases ignore the rest of this chunk.
        String::from(self.machine.application_name()).put(&mut trailer);
        core::iter::once_with(move || {
            let mut header = Vec::new();
            applied_index.put(&mut header);
            sessions.put(&mut header);
            header.append(&mut trailer);
            header.into()
        })
    }

    /// Replaces the state and the sessions with those of a snapshot.
    ///
    /// # Errors
    /// A description of why the snapshot is invalid. The node must stop.
    pub fn restore<P: Protocol>(
        &mut self,
        chunks: impl Iterator<Item = Bytes>,
        out: &mut Outbox<P>,
    ) -> Result<(), &'static str> {
        self.load_snapshot(chunks, true, out)
    }

    pub(super) fn load_snapshot<P: Protocol>(
        &mut self,
        mut chunks: impl Iterator<Item = Bytes>,
        may_replace_state: bool,
        out: &mut Outbox<P>,
    ) -> Result<(), &'static str> {
        let first_chunk = chunks.next().ok_or("the snapshot is empty")?;
        let is_checkpoint = first_chunk == CHECKPOINT_MARKER;
        let mut header = Decoder::new(match is_checkpoint {
            true => chunks.next().ok_or("the checkpoint is empty")?,
            false => first_chunk,
        });
        let applied_index = Index::take(&mut header).map_err(|_| "the snapshot has no index")?;
        self.sessions = Sessions::take(&mut header).map_err(|_| "the snapshot has no sessions")?;
        let (last_command_index, mut stored_state) = StoredState::take(&mut header)?;
        // Skip the restore if the state machine's own disk already has this state or a later one.
        let has_state_on_disk =
            last_command_index > Index::ZERO && last_command_index <= self.machine.applied();
        if !has_state_on_disk && (is_checkpoint || !may_replace_state) {
            self.fail_state_behind_log(last_command_index);
            return Err("the state on disk is older than the checkpoint");
        }
        if !has_state_on_disk {
            // Reading past the header verifies a large file, before the state is changed.
            let mut chunks = chunks.peekable();
            chunks.peek();
            self.machine.restore(chunks)?;
            self.applied_index_at_start = Index::ZERO;
        }
        self.checkpoints.pending = None;
        stored_state.set_applied_index(self.machine.applied());
        self.stored_state = stored_state;
        self.fail_proposals_through(applied_index, out);
        self.applied_index = applied_index;
        self.serve_ready_reads(out);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_nodes_have_different_snapshot_intervals_unless_these_are_short() {
        let intervals_mib =
            |bytes| [1, 2, 3, 4, 5, 6].map(|node| staggered_interval(bytes, NodeId(node)) >> 20);
        assert_eq!(intervals_mib(64 << 20), [64, 68, 72, 76, 80, 64]);
        assert_eq!(intervals_mib(1 << 20), [1; 6]);
        assert_eq!(staggered_interval(usize::MAX, NodeId(2)), usize::MAX);
    }
}
