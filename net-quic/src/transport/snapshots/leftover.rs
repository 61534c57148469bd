//! Discards a partially received snapshot once the log has caught up by other means. The next offer
//! would replace it, but there may never be one.

use super::{SnapshotTransfers, blocking};
use consensus_core::Index;
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::time::sleep;

/// How often the applied index is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl SnapshotTransfers {
    /// Registers the function that returns the replica's applied index.
    pub(crate) fn register_applied_index(
        &self,
        applied_index: impl Fn() -> Index + Send + Sync + 'static,
    ) {
        // There is only one replica, so this is set once.
        let _ = self.applied_index.set(Box::new(applied_index));
    }

    /// Clears the incoming transfer from the status.
    pub(crate) fn clear_incoming_status(&self) {
        self.state().status.receiving = None;
    }

    /// Call when an incoming stream ends, possibly early. The partial snapshot is kept until it is
    /// completed, replaced, or no longer needed.
    pub(crate) fn watch_leftover(self: &Arc<Self>) {
        if self.is_partial_watched.swap(true, Relaxed) {
            return;
        }
        let transfers = Arc::clone(self);
        self.spawn(async move {
            while transfers.retain_partial_if_needed().await {
                sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Discards the partial snapshot if it is obsolete. Returns whether one remains to be watched.
    pub(super) async fn retain_partial_if_needed(self: &Arc<Self>) -> bool {
        // A stream holds the lock and is receiving more.
        let Ok(mut slot) = self.partial_snapshot.try_lock() else {
            return true;
        };
        let applied_index =
            self.applied_index.get().map_or(Index::ZERO, |applied_index| applied_index());
        let obsolete_snapshot = slot.take_if(|incoming| incoming.manifest().index <= applied_index);
        if let Some(obsolete_snapshot) = obsolete_snapshot {
            let transfers = Arc::clone(self);
            blocking(move || transfers.write(|store| store.discard(obsolete_snapshot))).await;
        }
        if slot.is_none() {
            // This also covers a replacement offer that failed.
            self.clear_incoming_status();
        }
        // If the replica has stopped, its next start deletes the partial snapshot.
        let has_leftover = slot.is_some() && !self.has_stopped.load(Relaxed);
        // Store this under the lock: a stream that ends later checks the flag after putting its
        // partial snapshot back.
        self.is_partial_watched.store(has_leftover, Relaxed);
        has_leftover
    }
}
