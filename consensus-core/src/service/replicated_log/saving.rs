//! Takes and restores snapshots of the state machine and the sessions.

use super::{
    LogService, Outbox, SnapshotOrder, checkpoint::MARKER, session::Sessions, stored::Stored,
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
const fn staggered(bytes: usize, node: NodeId) -> usize {
    if bytes < STAGGERED_BYTES_MIN {
        return bytes;
    }
    let sixteenths = node.0.saturating_sub(1) as usize % 5;
    bytes.saturating_add(bytes / 16 * sixteenths)
}

/// The application name in `head`, the first chunk of a full snapshot. Releases before 0.1.3 wrote
/// none.
#[must_use]
pub fn application_of_snapshot(head: Bytes) -> Option<String> {
    let input = &mut Decoder::new(head);
    Index::take(input).ok()?;
    Sessions::take(input).ok()?;
    Stored::take(input).ok()?;
    String::take(input).ok()
}

impl<S: StateMachine + 'static> LogService<S> {
    /// Counts `bytes` as applied, and orders a snapshot if one is due or has been requested.
    #[inline]
    pub(super) fn save<P: Protocol>(&mut self, bytes: usize, out: &mut Outbox<P>) {
        self.growth_bytes += bytes as u64;
        let Some(unsaved) = &mut self.unsaved else {
            return;
        };
        *unsaved += bytes;
        let is_due = self.limits.snapshot_bytes > 0
            && *unsaved >= staggered(self.limits.snapshot_bytes, self.node);
        if is_due || self.is_wanted {
            self.save_snapshot(out);
        }
    }

    /// Orders a checkpoint or a full snapshot, now or after the one that is being written.
    pub(super) fn request<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        self.is_wanted = true;
        if self.unsaved.is_some() {
            self.save_snapshot(out);
        }
    }

    /// Like [`request`](Self::request), for a snapshot that holds the state.
    pub(super) fn request_full<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        self.wants_full = true;
        self.request(out);
    }

    fn save_snapshot<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        // While the state machine is ahead of the replayed log, its state does not match `applied`.
        if self.stored.through() > self.applied {
            return;
        }
        if !self.wants_full && self.checkpoint(out) {
            return;
        }
        // Only a full snapshot costs more as the state grows.
        let percent = self.limits.snapshot_growth_percent;
        let due = growth::before_snapshot(self.saved_bytes, percent, self.limits.snapshot_bytes);
        if !self.is_wanted && self.unsaved < Some(staggered(due, self.node)) {
            return;
        }
        (self.is_wanted, self.wants_full) = (false, false);
        let id = SnapshotId(u128::from(self.node.0) << 64 | u128::from(self.applied.0));
        self.keep_full(id, out);
    }

    pub(super) fn keep_full<P: Protocol>(&mut self, id: SnapshotId, out: &mut Outbox<P>) {
        self.unsaved = None;
        self.frozen_growth_bytes = self.growth_bytes;
        (self.checkpoints.full, self.checkpoints.pending) = (self.applied, None);
        let (manifest, chunks) = (self.manifest(id), self.chunks());
        out.snapshots.push(SnapshotOrder::Keep { manifest, chunks });
    }

    pub(super) fn manifest(&self, id: SnapshotId) -> Manifest {
        Manifest {
            id,
            index: self.applied,
            epoch: self.epoch,
            members: self.members.clone(),
            coming: Vec::new(),
            size: 0,
        }
    }

    /// Called when the write of a snapshot has finished or failed.
    pub(super) fn on_save_finished<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        self.unsaved = Some(0);
        self.is_compacting &= self.is_wanted;
        if self.is_wanted {
            self.save_snapshot(out);
        }
    }

    /// The state and the sessions as of [`applied`](Self::applied), in chunks.
    pub fn frozen(&self) -> impl Iterator<Item = Bytes> + Send + use<S> {
        self.head().chain(self.machine.snapshot())
    }

    /// The first chunk, with everything except the state machine's data. It is encoded lazily,
    /// because encoding thousands of sessions is slow.
    pub(super) fn head(&self) -> impl Iterator<Item = Bytes> + Send + use<S> {
        let (applied, sessions) = (self.applied, self.sessions.frozen());
        let mut stored = Vec::new();
        self.stored
            .put(self.machine.applied(), &self.sessions, &mut stored);
        // Last, because earlier releases ignore the rest of this chunk.
        String::from(self.machine.application_name()).put(&mut stored);
        core::iter::once_with(move || {
            let mut head = Vec::new();
            applied.put(&mut head);
            sessions.put(&mut head);
            head.append(&mut stored);
            head.into()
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
        self.load(chunks, true, out)
    }

    pub(super) fn load<P: Protocol>(
        &mut self,
        mut chunks: impl Iterator<Item = Bytes>,
        may_replace_state: bool,
        out: &mut Outbox<P>,
    ) -> Result<(), &'static str> {
        let first = chunks.next().ok_or("the snapshot is empty")?;
        let is_checkpoint = first == MARKER;
        let mut head = Decoder::new(match is_checkpoint {
            true => chunks.next().ok_or("the checkpoint is empty")?,
            false => first,
        });
        let applied = Index::take(&mut head).map_err(|_| "the snapshot has no index")?;
        self.sessions = Sessions::take(&mut head).map_err(|_| "the snapshot has no sessions")?;
        let (last, mut stored) = Stored::take(&mut head)?;
        // Skip the restore if the state machine's own disk already has this state or a later one.
        let has_it = last > Index::ZERO && last <= self.machine.applied();
        if !has_it && (is_checkpoint || !may_replace_state) {
            self.fail_as_behind(last);
            return Err("the state on disk is older than the checkpoint");
        }
        if !has_it {
            // Reading past the head verifies a large file, before the state is changed.
            let mut chunks = chunks.peekable();
            chunks.peek();
            self.machine.restore(chunks)?;
            self.applied_at_start = Index::ZERO;
        }
        self.checkpoints.pending = None;
        stored.resume(self.machine.applied());
        self.stored = stored;
        self.applied = applied;
        self.forget_placed(applied, out);
        self.respond_to_ready(out);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_nodes_have_different_snapshot_intervals_unless_these_are_short() {
        let of_all = |bytes| [1, 2, 3, 4, 5, 6].map(|node| staggered(bytes, NodeId(node)) >> 20);
        assert_eq!(of_all(64 << 20), [64, 68, 72, 76, 80, 64]);
        assert_eq!(of_all(1 << 20), [1; 6]);
        assert_eq!(staggered(usize::MAX, NodeId(2)), usize::MAX);
    }
}
