//! Checkpoints: snapshots without the state, for a state machine that keeps its state on disk.
//!
//! A checkpoint holds only the sessions and the index of the last applied command. It lets the
//! protocol truncate its log, as dragonboat does for an `IOnDiskStateMachine`, but it is valid only
//! together with this node's state. For a follower or a backup, the service takes a full snapshot.

use super::{Chunks, LogService, Outbox, SnapshotOrder};
use crate::{
    Index, Protocol, StateMachine, Time,
    contract::replicated_log::{Manifest, SnapshotId},
};
use alloc::{format, vec::Vec};
use bytes::Bytes;
use core::time::Duration;

/// The first chunk of a checkpoint. A full snapshot begins with a varint, which this is not, so
/// earlier releases reject a checkpoint.
pub(super) const CHECKPOINT_MARKER: &[u8] =
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xffcheckpoint";

/// The pause after a failed snapshot before the next one is taken for a follower. The protocol
/// repeats its request every second, and each attempt may fill the disk again.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The state of checkpoints, and of the full snapshots that followers need in their place.
#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// A checkpoint whose commands are not durable in the state yet.
    pub(super) pending: Option<Checkpoint>,
    /// The index of the newest full snapshot that is stored or being written.
    pub(super) full_snapshot_index: Index,
    /// The size of the newest checkpoint. `None` until the state machine has allowed one.
    pub(super) last_checkpoint_bytes: Option<u64>,
    /// No full snapshot is taken for a follower before this time.
    retry_at: Time,
}

#[derive(Debug)]
pub(super) struct Checkpoint {
    /// The last command that the state must have.
    last_command_index: Index,
    manifest: Manifest,
    chunks: Vec<Bytes>,
}

impl Checkpoints {
    /// Notes that a snapshot could not be written.
    pub(super) fn on_write_failed(&mut self, now: Time, id: SnapshotId) {
        if !id.is_checkpoint() {
            (self.full_snapshot_index, self.retry_at) = (Index::ZERO, now + SNAPSHOT_RETRY_DELAY);
        }
    }
}

impl<S: StateMachine + 'static> LogService<S> {
    /// Orders a checkpoint, or defers it until the state is durable. Returns `false` if the log can
    /// only be truncated with a full snapshot.
    pub(super) fn try_checkpoint<P: Protocol>(&mut self, out: &mut Outbox<P>) -> bool {
        // Without an applied command, a restart could not tell this state from a lost one.
        let last_command_index = self.machine.applied();
        if last_command_index == Index::ZERO {
            return false;
        }
        let Some(durable_index) = self.make_durable() else {
            return self.failure.is_some();
        };
        (self.bytes_since_snapshot, self.is_snapshot_requested) = (Some(0), false);
        // Keep an older pending checkpoint until it is durable. If each newer one replaced it, a
        // state that always lags would never truncate its log.
        let is_durable =
            |checkpoint: &mut Checkpoint| checkpoint.last_command_index <= durable_index;
        let mut durable_checkpoint = self.checkpoints.pending.take_if(is_durable);
        if self.checkpoints.pending.is_none() {
            let marker = Bytes::from_static(CHECKPOINT_MARKER);
            let chunks: Vec<_> = [marker].into_iter().chain(self.header_chunk()).collect();
            self.checkpoints.last_checkpoint_bytes =
                Some(chunks.iter().map(|chunk| chunk.len() as u64).sum());
            self.checkpoints.pending = Some(Checkpoint {
                last_command_index,
                manifest: self.manifest(SnapshotId::of_checkpoint(self.node, self.applied_index)),
                chunks,
            });
            durable_checkpoint =
                self.checkpoints.pending.take_if(is_durable).or(durable_checkpoint);
        }
        match durable_checkpoint {
            Some(durable_checkpoint) => {
                self.bytes_since_snapshot = None;
                out.snapshots.push(SnapshotOrder::Keep {
                    manifest: durable_checkpoint.manifest,
                    chunks: Chunks::new(durable_checkpoint.chunks),
                });
            }
            None => self.is_compacting = false,
        }
        true
    }

    /// A follower needs a snapshot, but the protocol has only the checkpoint at `index`.
    pub(super) fn replace_checkpoint<P: Protocol>(
        &mut self,
        now: Time,
        index: Index,
        out: &mut Outbox<P>,
    ) {
        // The protocol repeats its request until it learns of the full snapshot.
        if self.checkpoints.full_snapshot_index >= index || now < self.checkpoints.retry_at {
            return;
        }
        if self.stored_state.applied_index() <= self.applied_index {
            self.request_full_snapshot(out);
        } else if self.bytes_since_snapshot.is_some() {
            // After a restart the state may be ahead of the known commit index. Waiting for the
            // replay would deadlock if the quorum needs this follower. The later commands in the
            // state are committed, and the follower skips them just as this node does.
            self.order_full_snapshot(
                SnapshotId::of_state_ahead(self.node, self.applied_index),
                out,
            );
        }
    }

    /// The state lacks commands up to `last_command_index`, which the log no longer has.
    #[cold]
    pub(super) fn fail_state_behind_log(&mut self, last_command_index: Index) {
        self.failure.get_or_insert(format!(
            "{} has applied entries up to {}, but the log was truncated after the state was \
             durable up to {last_command_index}; put the current state back, or replace this node's \
             data directory and state with empty ones and let the node rejoin",
            self.state_location(),
            self.machine.applied()
        ));
    }

    /// For recovery from a stopped node: like [`restore`](Self::restore), but fails if the state
    /// would have to be replaced.
    #[doc(hidden)]
    pub fn restore_sessions<P: Protocol>(
        &mut self,
        chunks: impl Iterator<Item = Bytes>,
        out: &mut Outbox<P>,
    ) -> Result<(), &'static str> {
        self.load_snapshot(chunks, false, out)
    }

    /// For recovery from a stopped node whose state is ahead of its log: continues after the
    /// state's last command. All sessions expire, because they lack the commands in between.
    #[doc(hidden)]
    pub fn skip_to_state(&mut self) {
        self.applied_index = self.applied_index.max(self.stored_state.applied_index());
        self.sessions = super::Sessions::new(self.sessions_max());
    }
}
