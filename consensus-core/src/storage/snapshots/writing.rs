//! Stores a snapshot that this node has taken.

use super::{Origin, SnapshotError, SnapshotStore, WRITING_EXTENSION, format::Writer};
use crate::contract::replicated_log::{Manifest, SnapshotId};
use bytes::Bytes;
use std::{path::Path, vec::Vec};

impl SnapshotStore {
    /// Stores a snapshot, which is durable when this returns. Does nothing if it is already stored.
    /// Returns the manifest with its size filled in.
    ///
    /// If a corrupt snapshot exists at the same index, the new one replaces it and takes over its
    /// ID: the log may refer to that ID, and the state at an index is the same on every node. The
    /// bytes may differ, so the new file is given a different size, which makes a node that has
    /// received part of the old file start over.
    ///
    /// # Errors
    /// On an I/O error. No partial file is left behind, even if `chunks` panics, and earlier
    /// snapshots are unaffected.
    pub fn keep(
        &self,
        manifest: &Manifest,
        chunks: impl Iterator<Item = Bytes>,
    ) -> Result<Manifest, SnapshotError> {
        self.keep_while(manifest, chunks, || true)
    }

    /// Like [`keep`](Self::keep), but fails with [`SnapshotError::Stopped`] if `should_continue`
    /// returns `false` after a chunk or at the end. Once it has returned `false`, it must keep
    /// doing so.
    ///
    /// # Errors
    /// The same as [`keep`](Self::keep).
    pub fn keep_while(
        &self,
        manifest: &Manifest,
        chunks: impl Iterator<Item = Bytes>,
        should_continue: impl Fn() -> bool,
    ) -> Result<Manifest, SnapshotError> {
        if let Some(stored_manifest) = self.claim_intact(manifest.id, Origin::Taken) {
            return Ok(stored_manifest);
        }
        let snapshots = self.lock();
        let kind_of = |id: &SnapshotId| (id.is_checkpoint(), id.is_self_contained());
        let same_kind_snapshots =
            snapshots.iter().filter(|(id, _)| kind_of(id) == kind_of(&manifest.id));
        let mut damaged_snapshots = same_kind_snapshots.filter(|(_, stored)| stored.is_damaged());
        let damaged_snapshot = damaged_snapshots.find(|(_, stored)| stored.index == manifest.index);
        let damaged_snapshot = damaged_snapshot.map(|(id, stored)| (*id, stored.clone()));
        drop(snapshots);
        let manifest = &Manifest {
            id: damaged_snapshot.as_ref().map_or(manifest.id, |(id, _)| *id),
            ..manifest.clone()
        };
        // The sizes that the corrupt file has or had, which the new file must avoid.
        let damaged_lengths = damaged_snapshot.map_or_else(Vec::new, |(_, stored)| {
            let file = self.files().open(&stored.path);
            let length = file.and_then(|file| file.length()).ok();
            stored.size.into_iter().chain(length).collect()
        });
        let path = self.temp_path(manifest, WRITING_EXTENSION);
        let file = self.create(&path)?;
        // Iterating the chunks runs application code, which may panic.
        let mut guard = TempFileGuard { store: self, path: &path, is_complete: false };
        let direct_file = self.files().open_direct(&path);
        let result = Writer::new((&*file, direct_file), &path, damaged_lengths)
            .write(self.cluster, manifest, chunks, &should_continue)
            .and_then(|size| {
                if !should_continue() {
                    return Err(SnapshotError::Stopped { file: path.clone() });
                }
                let manifest = Manifest { size, ..manifest.clone() };
                self.publish(&path, &manifest, Origin::Taken).map(|()| manifest)
            });
        guard.is_complete = result.is_ok();
        result
    }
}

/// Guards a file that is being written, and deletes it unless it is completed.
struct TempFileGuard<'a> {
    store: &'a SnapshotStore,
    path: &'a Path,
    is_complete: bool,
}

impl Drop for TempFileGuard<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.store.delete_incomplete(self.path);
        }
    }
}
