//! Takes and restores snapshots of the state machine and the sessions.

use super::{LogService, Outbox, SnapshotOrder, session::Sessions, stored::Stored};
use crate::{
    Decoder, Field, Index, Protocol, StateMachine,
    contract::replicated_log::{Manifest, SnapshotId},
};
use alloc::vec::Vec;
use bytes::Bytes;

impl<S: StateMachine + 'static> LogService<S> {
    /// Counts `bytes` as applied, and orders a snapshot if one is due or has been requested.
    #[inline]
    pub(super) fn save<P: Protocol>(&mut self, bytes: usize, out: &mut Outbox<P>) {
        let Some(unsaved) = &mut self.unsaved else {
            return;
        };
        *unsaved += bytes;
        let enough = self.limits.snapshot_bytes.max(self.growth);
        let is_due = self.limits.snapshot_bytes > 0 && *unsaved >= enough;
        if is_due || self.is_wanted {
            self.keep(out);
        }
    }

    pub(super) fn keep<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        // While the state machine is ahead of the replayed log, its state does not match `applied`.
        if self.stored.through() > self.applied {
            return;
        }
        (self.unsaved, self.is_wanted) = (None, false);
        let manifest = Manifest {
            id: SnapshotId(u128::from(self.node.0) << 64 | u128::from(self.applied.0)),
            index: self.applied,
            epoch: self.epoch,
            members: self.members.clone(),
            coming: Vec::new(),
            size: 0,
        };
        let chunks = self.chunks();
        out.snapshots.push(SnapshotOrder::Keep { manifest, chunks });
    }

    /// Called when the write of a snapshot has finished or failed.
    pub(super) fn kept<P: Protocol>(&mut self, out: &mut Outbox<P>) {
        self.unsaved = Some(0);
        self.shortens &= self.is_wanted;
        if self.is_wanted {
            self.keep(out);
        }
    }

    pub(super) fn saved(&mut self, size: u64) {
        self.growth = crate::log::growth::before_rewrite(size, self.limits.snapshot_growth_percent);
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
        mut chunks: impl Iterator<Item = Bytes>,
        out: &mut Outbox<P>,
    ) -> Result<(), &'static str> {
        let mut head = Decoder::new(chunks.next().ok_or("the snapshot is empty")?);
        let applied = Index::take(&mut head).map_err(|_| "the snapshot has no index")?;
        self.sessions = Sessions::take(&mut head).map_err(|_| "the snapshot has no sessions")?;
        let (last, mut stored) = Stored::take(&mut head)?;
        // Skip the restore if the state machine's own disk already has this state or a later one.
        let has_it = last > Index::ZERO && last <= self.machine.applied();
        if !has_it {
            self.machine.restore(chunks)?;
        }
        stored.resume(self.machine.applied());
        self.stored = stored;
        self.applied = applied;
        self.forget_placed(applied, out);
        self.answer_ready(out);
        Ok(())
    }
}
