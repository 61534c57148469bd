//! Snapshot files, stored in a directory next to a log. Feature `wal`.
//!
//! A file is written under a temporary name, synced and renamed, and then its directory is synced.
//! Under its final name it is therefore complete or corrupt, but never partial. Temporary files
//! left by a crash are deleted when the store is next opened. Temporary names are unique to each
//! opened store, so a writer that is still running after its node has restarted in the same process
//! cannot mistake the new writer's partial file for its own.
//!
//! On opening, small snapshots are verified against their checksums. A large one is verified only
//! before its state is restored, so a node whose state is on disk starts without reading it. A file
//! that is known to be corrupt is neither restored nor sent, and a request for it fails with an
//! error that names it. The next snapshot stored at the same index replaces it.
//!
//! A file is deleted only once the log is known to depend on a newer one
//! ([`SnapshotStore::retire_before`]), so the snapshot that the newest durable record names always
//! exists. A failed deletion is not fatal and is retried before the next snapshot is written.

mod backup;
mod error;
mod format;
mod incoming;
mod outgoing;
mod undeleted;

pub use backup::Backup;
pub use error::SnapshotError;
pub use incoming::Incoming;
pub use outgoing::Outgoing;

use super::{
    files::Files,
    wal::{FileSystem, LogFile},
};
use crate::{
    ClusterId, Index,
    contract::replicated_log::{Manifest, SnapshotId},
    sorted::SortedMap,
};
use bytes::Bytes;
use error::io_error;
use format::{Piece, Scanner, Writer};
use std::{
    borrow::ToOwned,
    boxed::Box,
    format,
    panic::resume_unwind,
    path::{Path, PathBuf},
    string::{String, ToString},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    vec::Vec,
};
use undeleted::FailedDeletions;

/// The number of times that this process has opened a snapshot directory.
static OPEN_COUNT: AtomicU64 = AtomicU64::new(0);

/// Distinguishes a store's incomplete files from those of an earlier store on the same directory.
fn next_store_number() -> u64 {
    let Some(process) = crate::platform::simulated() else {
        return OPEN_COUNT.fetch_add(1, Relaxed);
    };
    // The counter would depend on the other simulations in this process.
    let mut random_bytes = [0; 8];
    process.fill_random(&mut random_bytes);
    u64::from_le_bytes(random_bytes)
}

/// The extensions of incomplete files.
const WRITING_EXTENSION: &str = "writing";
const INCOMING_EXTENSION: &str = "arriving";
/// The extension of a complete file.
const COMPLETE_EXTENSION: &str = "snapshot";

/// Files up to this size are verified when the store is opened.
const VERIFIED_ON_OPEN_BYTES_MAX: u64 = 4 << 20;

/// A directory of snapshots. Every method may block on the disk.
pub struct SnapshotStore {
    files: Arc<dyn FileSystem>,
    dir: PathBuf,
    cluster: ClusterId,
    /// Makes the names of this store's temporary files unique within the process.
    store_number: u64,
    snapshots: Mutex<SortedMap<SnapshotId, StoredSnapshot>>,
    failed_deletions: FailedDeletions,
    /// Shared with every [`Retained`].
    retainers: Arc<()>,
}

/// While this exists, checkpoints do not retire the newest full snapshot; see
/// [`SnapshotStore::retain_full`].
#[derive(Debug)]
pub struct Retained {
    _retainers: Arc<()>,
}

/// How this process came by a snapshot, which determines whether the log may still adopt it. If it
/// did so in several ways, the highest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    /// Found on opening. The log never adopts it.
    Inherited,
    /// The log adopts it only if it has not committed that far by itself.
    Received,
    Taken,
}

#[derive(Clone)]
struct StoredSnapshot {
    path: PathBuf,
    /// The last index that the snapshot covers. Taken from the file name, because a corrupt file
    /// cannot supply it.
    index: Index,
    manifest: Result<Manifest, SnapshotError>,
    /// False while only the header and the trailer have been read.
    is_verified: bool,
    origin: Origin,
    /// How often the snapshot was received, less the times that the log has ignored it. A count is
    /// needed because a second delivery may be on its way to the log when the first is ignored.
    delivery_count: u64,
    /// The file's size when it was last seen intact.
    size: Option<u64>,
    /// Held by every reader of the file.
    readers: Arc<()>,
}

impl StoredSnapshot {
    /// Whether the log cannot adopt this snapshot unless it is received again.
    fn is_ignored(&self) -> bool {
        self.origin == Origin::Received && self.delivery_count == 0
    }

    /// Whether the file is corrupt or unreadable.
    fn is_damaged(&self) -> bool {
        self.manifest.as_ref().is_err_and(is_damage)
    }
}

/// Whether `error` means that the file is useless. A file from another cluster or a newer release
/// is not: it is still valid there.
fn is_damage(error: &SnapshotError) -> bool {
    matches!(
        error,
        SnapshotError::Damaged { .. }
            | SnapshotError::Io {
                operation: "read",
                ..
            }
    )
}

impl core::fmt::Debug for SnapshotStore {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("SnapshotStore")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl SnapshotStore {
    /// Opens the directory, creating it if necessary. Deletes incomplete files and verifies the
    /// small ones.
    ///
    /// # Errors
    /// On an I/O error. A corrupt file is not an error until it is needed.
    pub fn open(
        files: Arc<dyn FileSystem>,
        dir: &Path,
        cluster: ClusterId,
    ) -> Result<Self, SnapshotError> {
        let dir_existed = Files(&*files).list(dir).is_ok();
        Files(&*files)
            .create_dir(dir)
            .map_err(io_error("create", dir))?;
        let store = Self {
            files,
            dir: dir.to_owned(),
            cluster,
            store_number: next_store_number(),
            snapshots: Mutex::default(),
            failed_deletions: FailedDeletions::default(),
            retainers: Arc::default(),
        };
        for name in store.files().list(dir).map_err(io_error("list", dir))? {
            let path = dir.join(&name);
            match name.rsplit_once('.') {
                Some((_, WRITING_EXTENSION | INCOMING_EXTENSION)) => store.delete_incomplete(&path),
                Some((stem, COMPLETE_EXTENSION)) => {
                    if let Some(index_and_id) = parse_stem(stem) {
                        store.discover(index_and_id, path);
                    }
                }
                _ => {}
            }
        }
        // Make both the directory's entries and the directory itself durable.
        store.files().sync_dir(dir).map_err(io_error("sync", dir))?;
        let sync_result = store.files().sync_parent(dir, dir_existed);
        sync_result.map_err(|(parent, error)| io_error("sync", &parent)(error))?;
        Ok(store)
    }

    fn files(&self) -> Files<'_> {
        Files(&*self.files)
    }

    fn lock(&self) -> MutexGuard<'_, SortedMap<SnapshotId, StoredSnapshot>> {
        self.snapshots
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn register(
        &self,
        (index, id): (Index, SnapshotId),
        path: PathBuf,
        manifest_result: Result<Manifest, SnapshotError>,
        is_verified: bool,
        origin: Origin,
    ) {
        let readers = Arc::default();
        let size = manifest_result.as_ref().ok().map(|manifest| manifest.size);
        let mut snapshots = self.lock();
        let earlier_deliveries = snapshots.get(&id).map_or(0, |stored| stored.delivery_count);
        let stored = StoredSnapshot {
            path,
            index,
            manifest: manifest_result,
            is_verified,
            origin,
            delivery_count: earlier_deliveries + u64::from(origin == Origin::Received),
            size,
            readers,
        };
        snapshots.insert(id, stored);
    }

    fn temp_path(&self, manifest: &Manifest, extension: &str) -> PathBuf {
        self.dir.join(file_name(
            manifest,
            &format!("{}.{extension}", self.store_number),
        ))
    }

    /// Deletes an incomplete file that is no longer wanted. A failed deletion is retried later.
    fn delete_incomplete(&self, path: &Path) {
        let _ = self.failed_deletions.delete(self.files(), path);
    }

    fn create(&self, path: &Path) -> Result<Box<dyn LogFile>, SnapshotError> {
        self.failed_deletions.retry(self.files());
        self.failed_deletions.cancel(path);
        self.files().create(path).map_err(io_error("create", path))
    }

    /// Reads a whole file and verifies its checksums and its ID.
    fn verify(&self, path: &Path, id: SnapshotId) -> Result<Manifest, SnapshotError> {
        self.open_scanner(path)?.verify(id)
    }

    /// Registers a file that was found on opening. Reads only the trailer of a large file.
    fn discover(&self, (index, id): (Index, SnapshotId), path: PathBuf) {
        let opened_file = self.open_scanner(&path).ok();
        let large_file =
            opened_file.filter(|scanner| scanner.length() > VERIFIED_ON_OPEN_BYTES_MAX);
        let trailer = large_file
            .and_then(Scanner::find_trailer)
            .filter(|m| m.id == id);
        let is_verified = trailer.is_none();
        let manifest_result = trailer.map_or_else(|| self.verify(&path, id), Ok);
        self.register(
            (index, id),
            path,
            manifest_result,
            is_verified,
            Origin::Inherited,
        );
    }

    fn is_unverified(&self, id: SnapshotId) -> bool {
        self.lock()
            .get(&id)
            .is_some_and(|stored| !stored.is_verified)
    }

    /// The manifest of a snapshot, if it is stored and intact. The log may refer to it from now on.
    fn claim_intact(&self, id: SnapshotId, origin: Origin) -> Option<Manifest> {
        if self.is_unverified(id) {
            self.verify_again(id).ok()?;
        }
        let mut snapshots = self.lock();
        let stored = snapshots.get_mut(&id)?;
        stored.origin = stored.origin.max(origin);
        let manifest = stored.manifest.clone().ok()?;
        stored.delivery_count += u64::from(origin == Origin::Received);
        Some(manifest)
    }

    fn open_scanner(&self, path: &Path) -> Result<Scanner, SnapshotError> {
        let file = self.files().open(path).map_err(io_error("open", path))?;
        Scanner::new(file, path.to_owned(), self.cluster)
    }

    /// The manifests of the intact snapshots, oldest first.
    #[must_use]
    pub fn manifests(&self) -> Vec<Manifest> {
        let snapshots = self.lock();
        let mut manifests: Vec<_> = snapshots
            .values()
            .filter_map(|stored| stored.manifest.clone().ok())
            .collect();
        manifests.sort_by_key(|manifest| manifest.index);
        manifests
    }

    /// The newest snapshot that can serve as a backup.
    #[must_use]
    pub fn newest_self_contained(&self) -> Option<Manifest> {
        let mut manifests = self.manifests().into_iter();
        manifests.rfind(|manifest| manifest.id.is_self_contained())
    }

    /// Keeps the newest full snapshot, now or later, from being retired in favour of a checkpoint.
    /// Checkpoints are frequent, and would delete it before a transfer can open or resume it.
    #[must_use]
    pub fn retain_full(&self) -> Retained {
        Retained {
            _retainers: Arc::clone(&self.retainers),
        }
    }

    /// The errors of the stored snapshots that failed verification.
    #[must_use]
    pub fn damage(&self) -> Vec<SnapshotError> {
        let snapshots = self.lock();
        snapshots
            .values()
            .filter_map(|stored| stored.manifest.clone().err())
            .collect()
    }

    /// Verifies a snapshot again, in case it has been corrupted on disk since the last check. If
    /// so, it is no longer restored or sent, and the next snapshot stored at its index replaces it.
    ///
    /// # Errors
    /// Why the snapshot is unusable.
    pub fn verify_again(&self, id: SnapshotId) -> Result<(), SnapshotError> {
        let (path, _, _reader_guard) = self.lookup(id)?;
        let Err(error) = self.verify(&path, id) else {
            if let Some(stored) = self.lock().get_mut(&id) {
                stored.is_verified = true;
            }
            return Ok(());
        };
        if is_damage(&error)
            && let Some(stored) = self.lock().get_mut(&id)
        {
            stored.manifest = Err(error.clone());
        }
        Err(error)
    }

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
    #[doc(alias = "store")]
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
        let same_kind = snapshots
            .iter()
            .filter(|(id, _)| kind_of(id) == kind_of(&manifest.id));
        let mut damaged_snapshots = same_kind.filter(|(_, stored)| stored.is_damaged());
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
        let mut guard = TempFileGuard {
            store: self,
            path: &path,
            is_complete: false,
        };
        let direct_file = self.files().open_direct(&path);
        let result = Writer::new((&*file, direct_file), &path, damaged_lengths)
            .write(self.cluster, manifest, chunks, &should_continue)
            .and_then(|size| {
                if !should_continue() {
                    return Err(SnapshotError::Stopped { file: path.clone() });
                }
                let manifest = Manifest {
                    size,
                    ..manifest.clone()
                };
                self.publish(&path, &manifest, Origin::Taken)
                    .map(|()| manifest)
            });
        guard.is_complete = result.is_ok();
        result
    }

    /// Renames a complete, synced file to its final name and syncs the directory.
    fn publish(
        &self,
        temp_path: &Path,
        manifest: &Manifest,
        origin: Origin,
    ) -> Result<(), SnapshotError> {
        let path = self.dir.join(file_name(manifest, COMPLETE_EXTENSION));
        self.failed_deletions.cancel(&path);
        self.files()
            .rename(temp_path, &path)
            .map_err(io_error("rename", temp_path))?;
        self.files()
            .sync_dir(&self.dir)
            .map_err(io_error("sync", &self.dir))?;
        let index_and_id = (manifest.index, manifest.id);
        self.register(index_and_id, path, Ok(manifest.clone()), true, origin);
        Ok(())
    }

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
        let Incoming {
            manifest,
            file,
            path,
            ..
        } = incoming;
        let result = file
            .sync()
            .map_err(io_error("sync", &path))
            .and_then(|()| self.verify(&path, manifest.id))
            .and_then(|verified_manifest| {
                if (
                    verified_manifest.index,
                    verified_manifest.epoch,
                    verified_manifest.size,
                ) == (manifest.index, manifest.epoch, manifest.size)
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

    fn lookup(&self, id: SnapshotId) -> Result<(PathBuf, Manifest, Arc<()>), SnapshotError> {
        let stored = self.lock().get(&id).cloned();
        let stored = stored.ok_or_else(|| SnapshotError::Missing {
            dir: self.dir.clone(),
            id,
        })?;
        Ok((stored.path, stored.manifest?, stored.readers))
    }

    /// Reads the chunks of a snapshot, exactly as they were stored.
    ///
    /// The iterator panics if the file no longer reads as it did when it was verified, which means
    /// that the device has failed under a running node. A large file that has not been verified yet
    /// is verified before its second chunk, and the iterator panics there if it is corrupt.
    ///
    /// # Errors
    /// If the snapshot is corrupt or missing.
    pub fn chunks(
        &self,
        id: SnapshotId,
    ) -> Result<impl Iterator<Item = Bytes> + Send + use<>, SnapshotError> {
        let (path, _, reader_guard) = self.lookup(id)?;
        let mut scanner = self.open_scanner(&path)?;
        let verifier = self.is_unverified(id).then(|| self.open_scanner(&path));
        let (mut verifier, mut is_first) = (verifier.transpose()?, true);
        let chunks = core::iter::from_fn(move || {
            let _ = &reader_guard;
            // A service whose state is on disk usually reads only the first chunk.
            if !core::mem::take(&mut is_first)
                && let Some(Err(error)) = verifier.take().map(|full_scan| full_scan.verify(id))
            {
                resume_unwind(Box::new(error.to_string()));
            }
            match scanner.next_piece() {
                Ok(Piece::Chunk(chunk)) => Some(chunk),
                Ok(Piece::Trailer(_)) => None,
                Err(error) if verifier.is_some() => resume_unwind(Box::new(error.to_string())),
                Err(error) => panic!("a snapshot that was verified: {error}"),
            }
        });
        // The scanner would report a read past the trailer as corruption.
        Ok(chunks.fuse())
    }

    /// Opens a snapshot file for sending to another node.
    ///
    /// # Errors
    /// If the snapshot is corrupt or missing.
    pub fn outgoing(&self, id: SnapshotId) -> Result<Outgoing, SnapshotError> {
        let (path, manifest, reader_guard) = self.lookup(id)?;
        let file = self.files().open(&path).map_err(io_error("open", &path))?;
        Ok(Outgoing::new(manifest.size, file, path, reader_guard))
    }

    /// Deletes the snapshots older than `id`, including corrupt ones, unless they are being read.
    /// Call this once the log record that refers to `id` is durable. Returns the number deleted.
    ///
    /// # Errors
    /// If a deletion fails. The other files are still deleted, and the failed one is retried before
    /// the next snapshot is written.
    pub fn retire_before(&self, id: SnapshotId) -> Result<usize, SnapshotError> {
        let obsolete: Vec<PathBuf> = {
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
                let is_ours = stored.manifest.is_ok() || stored.is_damaged();
                is_ours
                    && stored.index < current_manifest.index
                    && Arc::strong_count(&stored.readers) == 1
            };
            let (obsolete, remaining_snapshots) =
                core::mem::take(&mut *snapshots)
                    .into_iter()
                    .partition::<SortedMap<_, _>, _>(|(id, stored)| {
                        is_obsolete(stored) && retained_full_snapshot != Some((stored.index, *id))
                    });
            *snapshots = remaining_snapshots;
            obsolete.into_values().map(|stored| stored.path).collect()
        };
        let deletion_results = obsolete
            .iter()
            .map(|path| self.failed_deletions.delete(self.files(), path));
        let errors = deletion_results.filter_map(Result::err).collect::<Vec<_>>();
        errors.into_iter().next().map_or(Ok(obsolete.len()), Err)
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
    fn delete_unused(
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

fn file_name(manifest: &Manifest, extension: &str) -> String {
    let (index, id) = (manifest.index.0, manifest.id.0);
    format!("{index:016x}-{id:032x}.{extension}")
}

/// Parses the last index and the snapshot ID from a file name.
fn parse_stem(stem: &str) -> Option<(Index, SnapshotId)> {
    let (index, id) = stem.split_once('-')?;
    let index = u64::from_str_radix(index, 16).ok().map(Index)?;
    u128::from_str_radix(id, 16)
        .ok()
        .map(|id| (index, SnapshotId(id)))
}
