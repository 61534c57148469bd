//! Keeps a replica's snapshots within the free space of the machine's disk, and rewrites the replica
//! so that the machine's log can be deleted up to its end.

use super::host::{Host, LogAlgorithm};
use crate::{Algorithm, Effects, Input, Lsn, Time, contract::replicated_log::Request};

/// The progress of a rewrite.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rewrite {
    Idle,
    /// The snapshot is taken at the end of this batch.
    Starting,
    /// Once the snapshot is written, the records before this one are released.
    Writing(Lsn),
}

impl<G: LogAlgorithm, P: Algorithm> Host<G, P> {
    /// Takes the room for a snapshot of `bytes`, if there is enough. A write that does not fit would
    /// block the machine's log, and with it the records that free space.
    pub(super) fn take_disk_room(&mut self, bytes: u64) -> bool {
        let remaining_bytes = self.disk_room_bytes.checked_sub(bytes);
        self.disk_room_bytes = remaining_bytes.unwrap_or(self.disk_room_bytes);
        remaining_bytes.is_some()
    }

    pub(crate) fn is_rewriting(&self) -> bool {
        self.rewrite != Rewrite::Idle
    }

    /// Whether a rewrite would release all records. A snapshot covers only applied entries.
    pub(crate) fn can_rewrite(&self) -> bool {
        self.pending_snapshots.is_empty()
            && self.replica().view().is_some_and(|view| view.last <= self.applied_index)
    }

    /// Begins a rewrite, which will release at least the records before `before_lsn`.
    pub(crate) const fn begin_rewrite(&mut self, before_lsn: Lsn) {
        self.rewritten_before = before_lsn;
        self.rewrite = Rewrite::Starting;
    }

    /// Takes the next step of a rewrite. Returns whether the group must be flushed again.
    pub(super) fn continue_rewrite(&mut self, now: Time, effects: &mut Effects<Self>) -> bool {
        match self.rewrite {
            Rewrite::Starting => {
                // A transfer keeps its snapshot. The group starts it again with the new one.
                for (peer, transfer) in core::mem::take(&mut self.outgoing_transfers) {
                    self.group_requests.push(Request::SnapshotFailed { peer, id: transfer.id });
                }
                let before_lsn = effects.last().next();
                self.rewrite = Rewrite::Writing(before_lsn);
                self.prune_snapshots();
                self.copy_state(before_lsn, effects);
            }
            Rewrite::Writing(before_lsn) if self.pending_snapshots.is_empty() => {
                self.rewrite = Rewrite::Idle;
                self.step_group(now, Input::Reclaim(before_lsn), effects);
            }
            Rewrite::Idle | Rewrite::Writing(_) => return false,
        }
        true
    }

    /// Never does both, because a new snapshot makes the old one obsolete.
    fn copy_state(&mut self, before_lsn: Lsn, effects: &mut Effects<Self>) {
        if self.applied_index > self.snapshot_index() {
            self.take_full_snapshot(effects);
        } else {
            self.reclaim_snapshots(before_lsn, effects);
        }
    }
}
