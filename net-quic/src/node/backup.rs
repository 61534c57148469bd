//! The node's side of a backup: saves the state as a snapshot, and serves it while the node runs.

use super::RunningNode;
use crate::{
    backup::{BackupError, Target},
    transport::snapshots::{SnapshotTransfers, blocking},
};
use bytes::Bytes;
use consensus_core::{
    Index,
    contract::replicated_log::{Manifest, SnapshotId},
    runtime::{Runnable, Watch},
    sorted::SortedMap,
    storage::snapshots::{Backup, Outgoing, SnapshotError},
};
use std::{
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::Instant;
use tokio::time::sleep;

/// A snapshot that has not been read for this long is released, because its client has given up.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The most bytes in one response.
const CHUNK_BYTES_MAX: u32 = 4 << 20;
/// The polling interval while waiting for the state machine to catch up.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Behind a mutex, because a file need not support concurrent reads.
type SharedSnapshotFile = Arc<Mutex<Outgoing>>;

/// The snapshots that backups are reading. Their files are not deleted meanwhile.
pub(super) struct Backups {
    transfers: Arc<SnapshotTransfers>,
    watch: Watch,
    open_snapshots: Arc<Mutex<SortedMap<SnapshotId, OpenSnapshot>>>,
}

struct OpenSnapshot {
    file: SharedSnapshotFile,
    last_read_at: Instant,
    /// Several backups use this snapshot. A lost response may be requested again, so it is unknown
    /// which of them have finished.
    is_shared: bool,
}

impl Backups {
    pub(super) fn new(transfers: Arc<SnapshotTransfers>, watch: Watch) -> Self {
        Self { transfers, watch, open_snapshots: Arc::default() }
    }

    fn lock_open_snapshots(&self) -> MutexGuard<'_, SortedMap<SnapshotId, OpenSnapshot>> {
        self.open_snapshots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Called when a backup has finished or given up. If it was the only reader, a newer snapshot
    /// may now replace the file. A shared snapshot is released only after [`IDLE_TIMEOUT`].
    fn release(&self, id: SnapshotId) {
        let mut open_snapshots = self.lock_open_snapshots();
        if open_snapshots.get(&id).is_some_and(|snapshot| !snapshot.is_shared) {
            open_snapshots.remove(&id);
        }
    }

    /// Waits until `min_index` is applied, and returns a snapshot that includes it. Takes a new snapshot
    /// if necessary.
    pub(super) async fn snapshot_including(
        &self,
        min_index: Index,
    ) -> Result<(Manifest, SharedSnapshotFile), BackupError> {
        tokio::select! {
            biased;
            result = self.find_or_take_snapshot(min_index) => result,
            () = self.wait_for_node_exit() => Err(BackupError::NotKept("the node has stopped".into())),
        }
    }

    async fn wait_for_node_exit(&self) {
        let mut watch = self.watch.clone();
        while watch.changed().await {}
    }

    /// Never returns if the node stops meanwhile, for example because its application panicked.
    async fn find_or_take_snapshot(
        &self,
        min_index: Index,
    ) -> Result<(Manifest, SharedSnapshotFile), BackupError> {
        while self.watch.counts().applied < min_index.0 {
            sleep(APPLY_POLL_INTERVAL).await;
        }
        if self.watch.counts().applied == 0 {
            return Err(BackupError::Empty);
        }
        let mut last_save_error = self.transfers.last_save_error.subscribe();
        let _retention_guard = self.transfers.store.retain_full();
        if let Some(snapshot) = self.open_newest_snapshot(min_index)?
            && self.is_intact(snapshot.0.id).await
        {
            return Ok(snapshot);
        }
        self.transfers.request_snapshot();
        loop {
            // The sender lives as long as `transfers`.
            let _ = last_save_error.changed().await;
            if let Some(reason) = last_save_error.borrow_and_update().clone() {
                return Err(BackupError::NotKept(reason));
            }
            if let Some(snapshot) = self.open_newest_snapshot(min_index)? {
                return Ok(snapshot);
            }
        }
    }

    /// Verifies an existing snapshot again. If it has been corrupted on disk, every backup of it
    /// would fail, so a new snapshot has to replace it.
    async fn is_intact(&self, id: SnapshotId) -> bool {
        let store = Arc::clone(&self.transfers.store);
        let Err(error) = blocking(move || store.verify_again(id)).await else {
            return true;
        };
        tracing::error!(
            "cannot back up a snapshot that is now corrupt, so a new one replaces it; check this \
             node's disk: {}",
            error.problem()
        );
        // The new snapshot may have the same ID.
        self.lock_open_snapshots().remove(&id);
        false
    }

    /// The newest full snapshot, if it has everything up to `min_index`.
    fn open_newest_snapshot(
        &self,
        min_index: Index,
    ) -> Result<Option<(Manifest, SharedSnapshotFile)>, BackupError> {
        let newest_manifest = self.transfers.store.newest_self_contained();
        let Some(manifest) = newest_manifest
            .filter(|newest_manifest| newest_manifest.index >= min_index.max(Index(1)))
        else {
            return Ok(None);
        };
        match self.open(manifest.id, true) {
            Ok(file) => Ok(Some((manifest, file))),
            // A newer snapshot has just replaced it.
            Err(SnapshotError::Missing { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens a snapshot. `is_new_backup` is true for a new backup, and false for a further read.
    fn open(
        &self,
        id: SnapshotId,
        is_new_backup: bool,
    ) -> Result<SharedSnapshotFile, SnapshotError> {
        let mut open_snapshots = self.lock_open_snapshots();
        open_snapshots.retain(|_, entry| entry.last_read_at.elapsed() < IDLE_TIMEOUT);
        let (file, is_shared) = match open_snapshots.get(&id) {
            Some(snapshot) => (Arc::clone(&snapshot.file), snapshot.is_shared || is_new_backup),
            None => {
                self.release_when_idle(id);
                let file = self.transfers.store.outgoing(id)?;
                (Arc::new(Mutex::new(file)), false)
            }
        };
        let last_read_at = Instant::now();
        let snapshot = OpenSnapshot { file: Arc::clone(&file), last_read_at, is_shared };
        open_snapshots.insert(id, snapshot);
        Ok(file)
    }

    /// Releases the snapshot on a timer if its client gives up, because no later backup may come to
    /// do so.
    fn release_when_idle(&self, id: SnapshotId) {
        let open_snapshots = Arc::downgrade(&self.open_snapshots);
        self.transfers.spawn(async move {
            loop {
                sleep(IDLE_TIMEOUT).await;
                let Some(open_snapshots) = open_snapshots.upgrade() else {
                    return;
                };
                let mut open_snapshots =
                    open_snapshots.lock().unwrap_or_else(PoisonError::into_inner);
                let is_recently_read =
                    |snapshot: &OpenSnapshot| snapshot.last_read_at.elapsed() < IDLE_TIMEOUT;
                if !open_snapshots.get(&id).is_some_and(is_recently_read) {
                    open_snapshots.remove(&id);
                    return;
                }
            }
        });
    }

    /// Reads a chunk of a snapshot. Returns no bytes at its end.
    pub(super) async fn read(
        &self,
        id: SnapshotId,
        offset: u64,
        max_bytes: u32,
    ) -> Result<Bytes, BackupError> {
        let file = self.open(id, false).map_err(|error| match error {
            // `Missing` tells the operator to repair the log. Here the log is fine, and has merely
            // moved on to a newer snapshot.
            SnapshotError::Missing { .. } => BackupError::Outdated,
            error => error.into(),
        })?;
        let (chunk, snapshot_bytes) = blocking(move || {
            let file = file.lock().unwrap_or_else(PoisonError::into_inner);
            let chunk = file.read(offset, max_bytes.min(CHUNK_BYTES_MAX) as usize)?;
            Ok::<_, SnapshotError>((chunk, file.size()))
        })
        .await?;
        if offset + chunk.len() as u64 >= snapshot_bytes {
            self.release(id);
        }
        Ok(chunk.into())
    }
}

impl<A: Runnable> RunningNode<A> {
    /// Writes this node's state, including client sessions, to `file` while the node keeps serving.
    /// The backup contains everything that this node has applied. On the leader that is every
    /// acknowledged command; [`Client::backup`](crate::Client::backup) guarantees this on any node.
    ///
    /// The file is renamed into place when it is complete, replacing an older one.
    ///
    /// # Errors
    /// [`BackupError`]. An existing file is left unchanged.
    pub async fn backup(&self, file: &Path) -> Result<Backup, BackupError> {
        let backups = self.backups.as_ref().ok_or(BackupError::NothingKept)?;
        let (manifest, snapshot_file) =
            backups.snapshot_including(Index(self.counts().applied)).await?;
        let file = file.to_owned();
        let result = blocking(move || {
            let mut target = Target::create(&file)?;
            let snapshot_file = snapshot_file.lock().unwrap_or_else(PoisonError::into_inner);
            loop {
                let bytes = snapshot_file.read(target.written_bytes(), CHUNK_BYTES_MAX as usize)?;
                if bytes.is_empty() {
                    return target.finish();
                }
                target.write(&bytes)?;
            }
        })
        .await;
        backups.release(manifest.id);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterDir, processes::free_addresses};
    use consensus_core::{ClientId, NodeId, Sequence, kv::store::KeyValue, service::Answer};
    use raft::Raft;

    /// Nothing was applied since the previous backup, so its snapshot would normally be reused.
    #[tokio::test]
    async fn a_snapshot_corrupted_on_disk_is_not_backed_up() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("cluster");
        let cluster = ClusterDir::open_or_create(&dir, &free_addresses(1)).unwrap();
        let node = cluster.start::<Raft, _>(NodeId(1), KeyValue::default());
        let node = node.await.unwrap();
        node.wait_until_ready().await.unwrap();
        let file = dir.join("the.backup");
        let first_backup = node.backup(&file).await.unwrap();
        let directory = cluster.data(NodeId(1)).join(crate::node::SNAPSHOTS_DIR);
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let mut bytes = std::fs::read(&path).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            std::fs::write(&path, bytes).unwrap();
        }
        let second_backup = node.backup(&file).await.unwrap();
        assert!(second_backup.manifest().index >= first_backup.manifest().index);
        node.shutdown().await.unwrap();
    }

    /// A backup over a slow link finishes later than a local one.
    #[tokio::test]
    async fn a_snapshot_is_retained_until_its_last_backup_finishes() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("cluster");
        let cluster = ClusterDir::open_or_create(&dir, &free_addresses(1)).unwrap();
        let node = cluster.start::<Raft, _>(NodeId(1), KeyValue::default());
        let node = node.await.unwrap();
        node.wait_until_ready().await.unwrap();
        let backups = node.backups.as_ref().unwrap();
        let applied_index = || Index(node.counts().applied);
        let (slow_manifest, _) = backups.snapshot_including(applied_index()).await.unwrap();
        let (fast_manifest, _) = backups.snapshot_including(applied_index()).await.unwrap();
        assert_eq!(slow_manifest.id, fast_manifest.id);
        let snapshot_bytes = u32::try_from(fast_manifest.size).unwrap();
        // The first response is lost.
        for _ in 0..2 {
            backups.read(fast_manifest.id, 0, snapshot_bytes).await.unwrap();
        }

        let open_response = node.handle().call(ClientId(1), Sequence(0), Bytes::new()).await;
        assert!(matches!(open_response, Answer::Done(_)), "{open_response:?}");
        let (newer_manifest, _) = backups.snapshot_including(applied_index()).await.unwrap();
        assert!(newer_manifest.index > slow_manifest.index);
        let store = &backups.transfers.store;
        store.retire_before(newer_manifest.id).unwrap();
        assert_eq!(
            backups.read(slow_manifest.id, 0, snapshot_bytes).await.unwrap().len(),
            snapshot_bytes as usize
        );
        node.shutdown().await.unwrap();
    }

    /// A node with a newer snapshot is healthy, so the error must not tell the operator to repair
    /// it.
    #[tokio::test]
    async fn reading_a_deleted_snapshot_advises_a_new_backup() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("cluster");
        let cluster = ClusterDir::open_or_create(&dir, &free_addresses(1)).unwrap();
        let node = cluster.start::<Raft, _>(NodeId(1), KeyValue::default());
        let node = node.await.unwrap();
        let read_future = node.backups.as_ref().unwrap().read(SnapshotId(7), 0, 1);
        let error = read_future.await.unwrap_err().to_string();
        assert!(error.ends_with("take the backup again"), "{error}");
        node.shutdown().await.unwrap();
    }
}
