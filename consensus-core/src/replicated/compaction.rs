//! Decides when the group's log is compacted, and at which entry.
//!
//! The group's log already holds the hosted node's records, so a snapshot of them writes the same
//! bytes again. When the hosted node releases records, the replica therefore takes a *trailing*
//! snapshot instead: at an earlier entry, before the first record that is still needed. It contains
//! no records, and the entries after it stay on the disk.
//!
//! A trailing snapshot omits records that were released only by a later entry. That is safe because
//! the release is committed. A replica uses its records only when a start that it proposed after
//! restoring the snapshot is committed, and that start follows the release. The snapshot has the
//! usual format, so replicas of every release can restore it.
//!
//! A *full* snapshot, at the last applied entry, is needed only if the hosted node releases nothing
//! for long.

use super::{
    COMPACT_EVERY_DEFAULT, NEGLIGIBLE_BYTES,
    host::{Host, LogAlgorithm},
    log::{Log, RecordBoundary},
    room::Rewrite,
    run::Role,
};
use crate::{Algorithm, Effects, Epoch, Index, Input, Lsn, Time, log::growth};

/// A replica is short of room if fewer checkpoints fit.
const CHECKPOINTS_OF_ROOM_MIN: u64 = 3;

/// An entry at which a trailing snapshot can be taken, once the records up to `boundary` are
/// released.
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapshotPoint {
    index: Index,
    epoch: Epoch,
    boundary: RecordBoundary,
    /// Bytes of commands between the newest snapshot and this entry.
    bytes_since_snapshot: usize,
}

impl<G: LogAlgorithm, P: Algorithm> Host<G, P> {
    /// Records the entry that was last applied to the log as a [`SnapshotPoint`].
    pub(super) fn record_snapshot_point(&mut self, index: Index, epoch: Epoch) {
        if let Some(boundary) = self.log.record_boundary() {
            let bytes_since_snapshot = self.bytes_since_snapshot;
            self.snapshot_points.push_back(SnapshotPoint {
                index,
                epoch,
                boundary,
                bytes_since_snapshot,
            });
        }
    }

    /// Proposes an entry without effect ahead of a checkpoint of `bytes`. A replica whose full snapshot
    /// is at the newest entry would otherwise have no later one for the trailing snapshot, and would
    /// keep the state twice.
    pub(crate) fn precede_checkpoint(&mut self, bytes: usize) {
        if let Role::Hosting(hosted) = &self.role
            && bytes > NEGLIGIBLE_BYTES
        {
            self.submit_group_requests(alloc::vec![hosted.release_request(Lsn::ZERO)]);
        }
    }

    /// Takes a trailing snapshot at the newest point whose preceding records are all released.
    pub(super) fn compact_released(&mut self, released_through: Lsn, effects: &mut Effects<Self>) {
        let is_released = |point: &SnapshotPoint| point.boundary.last_lsn <= released_through;
        let released_count = self.snapshot_points.partition_point(is_released);
        let Some(point) =
            released_count.checked_sub(1).map(|point_index| self.snapshot_points[point_index])
        else {
            return;
        };
        if !self.can_snapshot(point.index) {
            return;
        }
        self.snapshot_points.drain(..released_count);
        for later_point in &mut self.snapshot_points {
            later_point.bytes_since_snapshot -= point.bytes_since_snapshot;
        }
        self.bytes_since_snapshot -= point.bytes_since_snapshot;
        let state = Log::<P::Record>::from(point.boundary).encode();
        self.take_snapshot(point.index, point.epoch, state, effects);
        self.has_unreleased_entries = true;
    }

    /// On a follower that is short of room, releases the entries before a new trailing snapshot without
    /// waiting for the disk to ask. The leader judges the next checkpoint by its own disk, so no follower
    /// may free space later than it. Returns whether the group must be flushed again.
    pub(super) fn release_if_short(&mut self, now: Time, effects: &mut Effects<Self>) -> bool {
        let is_due = self.pending_snapshots.is_empty()
            && core::mem::take(&mut self.has_unreleased_entries)
            && self.leader != Some(self.config.node)
            && self.disk_room_bytes < CHECKPOINTS_OF_ROOM_MIN * self.log.bytes() as u64;
        if is_due {
            self.step_group(now, Input::Reclaim(effects.last().next()), effects);
        }
        is_due
    }

    /// Takes a full snapshot if enough entries have accumulated, most of which it makes obsolete.
    pub(super) fn compact_if_due(&mut self, effects: &mut Effects<Self>) {
        let entries_since_snapshot = self.applied_index.0.saturating_sub(self.snapshot_index().0);
        if entries_since_snapshot >= self.config.compact_every as u64
            && (!self.is_full_snapshot_costly()
                || self.bytes_since_snapshot
                    >= growth::default_log_bytes_before_rewrite(self.log.bytes()))
        {
            self.take_full_snapshot(effects);
        }
    }

    /// Takes a full snapshot, unless the newest snapshot covers all applied entries, or it does not fit.
    pub(super) fn take_full_snapshot(&mut self, effects: &mut Effects<Self>) {
        if self.can_snapshot(self.applied_index) && self.take_disk_room(self.log.bytes() as u64) {
            self.bytes_since_snapshot = 0;
            self.snapshot_points.clear();
            self.take_snapshot(self.applied_index, self.applied_epoch, self.log.encode(), effects);
        }
    }

    /// Whether a full snapshot is so large that it must be justified by the bytes written. An
    /// interval below the default was chosen to keep the log short, whatever that costs.
    fn is_full_snapshot_costly(&self) -> bool {
        growth::default_log_bytes_before_rewrite(self.log.bytes()) > 0
            && self.config.compact_every >= COMPACT_EVERY_DEFAULT
    }

    /// The approximate size of a full snapshot.
    pub(crate) fn snapshot_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// Handles the disk's request to release the records before `release_before`. Only a snapshot releases
    /// the group's entries, and a quiet group would not take one by itself while other groups grow
    /// the machine's log.
    pub(super) fn on_reclaim(
        &mut self,
        now: Time,
        release_before: Lsn,
        effects: &mut Effects<Self>,
    ) {
        // A rewrite copies the state anyway.
        if self.rewrite != Rewrite::Idle {
            return self.step_group(now, Input::Reclaim(release_before), effects);
        }
        let is_repeated_request =
            core::mem::replace(&mut self.last_reclaim_lsn, release_before) == release_before;
        // The request is repeated until it is fulfilled, and a copy for each could fill the disk.
        let is_snapshot_costly = self.is_full_snapshot_costly()
            || (!self.may_rewrite_snapshot
                && self.log.bytes() > NEGLIGIBLE_BYTES
                && self.config.compact_every >= COMPACT_EVERY_DEFAULT);
        if !is_snapshot_costly {
            self.reclaim_snapshots(release_before, effects);
        }
        self.step_group(now, Input::Reclaim(release_before), effects);
        // During a transfer, the receiver needs the following entries, so a newer snapshot would
        // free none.
        let can_free_entries =
            self.group.released_before < release_before && self.outgoing_transfers.is_empty();
        if !is_snapshot_costly {
            // A repeated request means that nothing was released.
            if is_repeated_request && can_free_entries {
                self.take_full_snapshot(effects);
            }
        } else if self.may_rewrite_snapshot {
            // Never both: a new snapshot makes the old one obsolete.
            match can_free_entries && self.applied_index > self.snapshot_index() {
                true => self.take_full_snapshot(effects),
                false => self.reclaim_snapshots(release_before, effects),
            }
        }
    }
}
