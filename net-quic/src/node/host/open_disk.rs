//! A host's shared disk, which shutdown can close while clones of the host exist.

use consensus_core::runtime::SharedDisk;
use std::sync::{Arc, PoisonError, RwLock};

/// A cloneable handle to the disk that a host's groups share.
#[derive(Clone)]
pub(super) struct OpenDisk(Arc<RwLock<Option<SharedDisk>>>);

impl OpenDisk {
    pub(super) fn new(disk: SharedDisk) -> Self {
        Self(Arc::new(RwLock::new(Some(disk))))
    }

    /// Calls `access` and keeps the disk open meanwhile. Returns `None` after shutdown.
    pub(super) fn with<T>(&self, access: impl FnOnce(&SharedDisk) -> T) -> Option<T> {
        let disk = self.0.read().unwrap_or_else(PoisonError::into_inner);
        disk.as_ref().map(access)
    }

    /// The number of syncs. `None` for an in-memory disk, and after shutdown.
    pub(super) fn sync_count(&self) -> Option<u64> {
        self.with(SharedDisk::syncs).flatten()
    }

    /// Takes the disk away from all clones. It closes once the result is dropped and no replica
    /// uses it.
    pub(super) fn take(&self) -> Option<SharedDisk> {
        let mut disk = self.0.write().unwrap_or_else(PoisonError::into_inner);
        disk.take()
    }
}
