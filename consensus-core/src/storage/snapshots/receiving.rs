//! Stores a snapshot that another node sends.

use super::{INCOMING_EXTENSION, Incoming, Origin, SnapshotError, SnapshotStore, error::io_error};
use crate::contract::replicated_log::{Manifest, SnapshotId};

impl SnapshotStore {
    /// Starts receiving another node's snapshot of `manifest.size` bytes. Returns `None` if it is
    /// already stored.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn receive(&self, manifest: &Manifest) -> Result<Option<Incoming>, SnapshotError> {
        if self.claim_intact(manifest.id, Origin::Received).is_some() {
            return Ok(None);
        }
        // An ignored snapshot may occupy the space of this one. A failed deletion is retried.
        let _ = self.delete_unused(&mut self.lock(), |_, stored| stored.is_ignored());
        let path = self.temp_path(manifest, INCOMING_EXTENSION);
        let file = self.create(&path)?;
        Ok(Some(Incoming::new(manifest.clone(), file, path)))
    }

    /// Verifies a fully received snapshot and stores it. It is durable when this returns.
    ///
    /// # Errors
    /// If the file differs from the one that was sent, or on an I/O error. The file is then deleted
    /// and may be sent again.
    pub fn finish(&self, incoming: Incoming) -> Result<(), SnapshotError> {
        let Incoming { manifest, file, path, .. } = incoming;
        let result = file
            .sync()
            .map_err(io_error("sync", &path))
            .and_then(|()| self.verify(&path, manifest.id))
            .and_then(|verified_manifest| {
                if (verified_manifest.index, verified_manifest.epoch, verified_manifest.size)
                    == (manifest.index, manifest.epoch, manifest.size)
                {
                    self.publish(&path, &verified_manifest, Origin::Received)
                } else {
                    Err(SnapshotError::Damaged {
                        file: path.clone(),
                        offset: 0,
                        what: "it is not the snapshot that was announced",
                    })
                }
            });
        if result.is_err() {
            self.delete_incomplete(&path);
        }
        result
    }

    /// Records that the log has not adopted a received snapshot that is ahead of it. Call this at
    /// most once per delivery. The file stays until another snapshot arrives or space is short,
    /// because the sender may offer it again.
    #[doc(hidden)]
    pub fn mark_ignored(&self, id: SnapshotId) {
        if let Some(stored) = self.lock().get_mut(&id) {
            stored.delivery_count = stored.delivery_count.saturating_sub(1);
        }
    }

    /// Abandons a partially received snapshot.
    pub fn discard(&self, incoming: Incoming) {
        self.delete_incomplete(&incoming.path);
    }
}
