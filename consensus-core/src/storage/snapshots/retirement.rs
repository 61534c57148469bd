//! Deletes the snapshots that the log no longer needs.

use super::{Origin, Retained, SnapshotError, SnapshotStore, StoredSnapshot};
use crate::{Index, contract::replicated_log::SnapshotId, sorted::SortedMap};
use std::{path::PathBuf, sync::Arc, vec::Vec};

impl SnapshotStore {
    /// Keeps the newest full snapshot, now or later, from being retired in favour of a checkpoint.
    /// Checkpoints are frequent, and would delete it before a transfer can open or resume it.
    #[must_use]
    pub fn retain_full(&self) -> Retained {
        Retained { _retainers: Arc::clone(&self.retainers) }
    }

    /// Deletes the snapshots older than `id`, including corrupt ones, unless they are being read.
    /// Call this once the log record that refers to `id` is durable. Returns the number deleted.
    ///
    /// # Errors
    /// If a deletion fails. The other files are still deleted, and the failed one is retried before
    /// the next snapshot is written.
    pub fn retire_before(&self, id: SnapshotId) -> Result<usize, SnapshotError> {
        let obsolete_paths: Vec<PathBuf> = {
            let mut snapshots = self.lock();
            let full_snapshots = snapshots.iter().filter(|(id, _)| !id.is_checkpoint());
            let retained_full_snapshot =
                full_snapshots.map(|(id, stored)| (stored.index, *id)).max();
            let retained_full_snapshot =
                retained_full_snapshot.filter(|_| Arc::strong_count(&self.retainers) > 1);
            let Some(Ok(current_manifest)) =
                snapshots.get(&id).map(|stored| stored.manifest.clone())
            else {
                return Ok(0);
            };
            let is_obsolete = |stored: &StoredSnapshot| {
                let is_deletable = stored.manifest.is_ok() || stored.is_damaged();
                is_deletable
                    && stored.index < current_manifest.index
                    && Arc::strong_count(&stored.readers) == 1
            };
            let (obsolete_snapshots, remaining_snapshots) = core::mem::take(&mut *snapshots)
                .into_iter()
                .partition::<SortedMap<_, _>, _>(|(id, stored)| {
                    is_obsolete(stored) && retained_full_snapshot != Some((stored.index, *id))
                });
            *snapshots = remaining_snapshots;
            obsolete_snapshots.into_values().map(|stored| stored.path).collect()
        };
        let deletion_results =
            obsolete_paths.iter().map(|path| self.failed_deletions.delete(self.files(), path));
        let errors = deletion_results.filter_map(Result::err).collect::<Vec<_>>();
        errors.into_iter().next().map_or(Ok(obsolete_paths.len()), Err)
    }

    /// Deletes the snapshots that an earlier process completed but never recorded in the log. They
    /// are newer than `current_id`, which the log durably refers to, so only the next snapshot would
    /// retire them, and they may occupy its space. The same holds for a second snapshot at the
    /// index of `current_id`: a node may both take and receive one there, and the log keeps the first.
    /// It also holds for a received snapshot that the log, committed to `commit_index`, no longer needs,
    /// or that it has ignored.
    ///
    /// # Errors
    /// If a deletion fails. It is retried before the next snapshot is written.
    #[doc(hidden)]
    pub fn retire_orphans(
        &self,
        current_id: Option<SnapshotId>,
        commit_index: Index,
    ) -> Result<(), SnapshotError> {
        let mut snapshots = self.lock();
        let current_index = match current_id.map(|id| snapshots.get(&id)) {
            None => Index::ZERO,
            Some(Some(stored)) if stored.manifest.is_ok() => stored.index,
            // An orphan may be the only intact copy of the state.
            Some(_) => return Ok(()),
        };
        // Only a snapshot of another kind can replace the current one at its index.
        let kind_of = |id: SnapshotId| (id.is_checkpoint(), id.is_self_contained());
        self.delete_unused(&mut snapshots, |id, stored| {
            let is_duplicate = stored.index == current_index
                && current_id.is_some_and(|current_id| {
                    current_id != *id && kind_of(current_id) == kind_of(*id)
                });
            let is_unrecorded = stored.index > current_index
                && match stored.origin {
                    Origin::Inherited => true,
                    Origin::Received => stored.index <= commit_index || stored.is_ignored(),
                    Origin::Taken => false,
                };
            is_duplicate || is_unrecorded
        })
    }

    /// Deletes the intact snapshots that match `is_unused` and have no reader. The caller holds the
    /// lock throughout, so that no writer reuses a name before its file is deleted.
    pub(super) fn delete_unused(
        &self,
        snapshots: &mut SortedMap<SnapshotId, StoredSnapshot>,
        is_unused: impl Fn(&SnapshotId, &StoredSnapshot) -> bool,
    ) -> Result<(), SnapshotError> {
        let mut result = Ok(());
        snapshots.retain(|id, stored| {
            let is_orphan = is_unused(id, stored)
                && Arc::strong_count(&stored.readers) == 1
                && stored.manifest.is_ok();
            if is_orphan
                && let Err(error) = self.failed_deletions.delete(self.files(), &stored.path)
            {
                result = Err(error);
            }
            !is_orphan
        });
        result
    }
}
