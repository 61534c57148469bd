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
    pub(crate) fn follow(&self, applied: impl Fn() -> Index + Send + Sync + 'static) {
        // There is only one replica, so this is set once.
        let _ = self.applied.set(Box::new(applied));
    }

    /// Clears the incoming transfer from the status.
    pub(crate) fn arrives_no_more(&self) {
        self.state().status.receiving = None;
    }

    /// Call when an incoming stream ends, possibly early. The partial snapshot is kept until it is
    /// completed, replaced, or no longer needed.
    pub(crate) fn watch_leftover(self: &Arc<Self>) {
        if self.is_watched.swap(true, Relaxed) {
            return;
        }
        let transfers = Arc::clone(self);
        self.spawn(async move {
            while transfers.is_left().await {
                sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Discards the partial snapshot if it is obsolete. Returns whether one remains to be watched.
    pub(super) async fn is_left(self: &Arc<Self>) -> bool {
        // A stream holds the lock and is receiving more.
        let Ok(mut slot) = self.arriving.try_lock() else {
            return true;
        };
        let applied = self.applied.get().map_or(Index::ZERO, |applied| applied());
        let passed = slot.take_if(|incoming| incoming.manifest().index <= applied);
        if let Some(passed) = passed {
            let files = Arc::clone(self);
            blocking(move || files.write(|store| store.discard(passed))).await;
        }
        if slot.is_none() {
            // This also covers a replacement offer that failed.
            self.arrives_no_more();
        }
        // If the replica has stopped, its next start deletes the partial snapshot.
        let has_leftover = slot.is_some() && !self.has_ended.load(Relaxed);
        // Store this under the lock: a stream that ends later checks the flag after putting its
        // partial snapshot back.
        self.is_watched.store(has_leftover, Relaxed);
        has_leftover
    }
}
