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
    COMPACT_EVERY, NEGLIGIBLE_BYTES,
    host::{Host, LogAlgorithm},
    log::{Log, Position},
};
use crate::{Algorithm, Effects, Epoch, Index, Input, Lsn, Time, log::growth};

/// An entry at which a trailing snapshot can be taken, once the records up to `position` are
/// released.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    index: Index,
    epoch: Epoch,
    position: Position,
    /// Bytes of commands between the newest snapshot and this entry.
    uncompacted: usize,
}

impl<G: LogAlgorithm, P: Algorithm> Host<G, P> {
    /// Marks the last applied entry.
    pub(super) fn mark(&mut self) {
        if let Some(position) = self.log.position() {
            self.marks.push_back(Mark {
                index: self.applied,
                epoch: self.applied_epoch,
                position,
                uncompacted: self.uncompacted,
            });
        }
    }

    /// Takes a trailing snapshot at the last mark that no record after `released` precedes.
    pub(super) fn compact_released(&mut self, released: Lsn, effects: &mut Effects<Self>) {
        let is_free = |mark: &Mark| mark.position.last <= released;
        let free = self.marks.partition_point(is_free);
        let Some(mark) = free.checked_sub(1).map(|last| self.marks[last]) else {
            return;
        };
        if !self.can_snapshot(mark.index) {
            return;
        }
        self.marks.drain(..free);
        for later_mark in &mut self.marks {
            later_mark.uncompacted -= mark.uncompacted;
        }
        self.uncompacted -= mark.uncompacted;
        let state = Log::<P::Record>::from(mark.position).encode();
        self.take_snapshot(mark.index, mark.epoch, state, effects);
    }

    /// Takes a full snapshot if enough entries have accumulated, most of which it makes obsolete.
    pub(super) fn compact_if_due(&mut self, effects: &mut Effects<Self>) {
        let entries = self.applied.0.saturating_sub(self.compacted().0);
        if entries >= self.config.compact_every as u64
            && (!self.is_costly() || self.uncompacted >= growth::by_default(self.log.bytes()))
        {
            self.compact(effects);
        }
    }

    /// Takes a full snapshot, unless the newest snapshot covers all applied entries.
    fn compact(&mut self, effects: &mut Effects<Self>) {
        if self.can_snapshot(self.applied) {
            self.uncompacted = 0;
            self.marks.clear();
            self.take_snapshot(self.applied, self.applied_epoch, self.log.encode(), effects);
        }
    }

    /// Whether a full snapshot is so large that it must be justified by the bytes written. An
    /// interval below the default was chosen to keep the log short, whatever that costs.
    fn is_costly(&self) -> bool {
        growth::by_default(self.log.bytes()) > 0 && self.config.compact_every >= COMPACT_EVERY
    }

    /// The approximate size of a full snapshot.
    pub(crate) fn snapshot_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// Handles the disk's request to release the records before `before`. Only a snapshot releases
    /// the group's entries, and a quiet group would not take one by itself while other groups grow
    /// the machine's log.
    pub(super) fn on_reclaim(&mut self, now: Time, before: Lsn, effects: &mut Effects<Self>) {
        let is_again = core::mem::replace(&mut self.reclaimed, before) == before;
        // The request is repeated until it is fulfilled, and a copy for each could fill the disk.
        let is_costly = self.is_costly()
            || (!self.may_rewrite
                && self.log.bytes() > NEGLIGIBLE_BYTES
                && self.config.compact_every >= COMPACT_EVERY);
        if !is_costly {
            self.reclaim_snapshots(before, effects);
        }
        self.group(now, Input::Reclaim(before), effects);
        // During a transfer, the receiver needs the following entries, so a newer snapshot would
        // free none.
        let can_free = self.group.released < before && self.sent.is_empty();
        if !is_costly {
            // A repeated request means that nothing was released.
            if is_again && can_free {
                self.compact(effects);
            }
        } else if self.may_rewrite {
            // Never both: a new snapshot makes the old one obsolete.
            match can_free && self.applied > self.compacted() {
                true => self.compact(effects),
                false => self.reclaim_snapshots(before, effects),
            }
        }
    }
}
