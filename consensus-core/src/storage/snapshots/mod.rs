//! Snapshots as files: a folder beside a log. Feature `wal`.
//!
//! A file is written whole under a temporary name, synced, renamed, and its folder synced: under its
//! own name it is whole or damaged, never half. A file that was begun when a node died goes at the
//! next opening. Its temporary name is its writer's alone: one that is still at work when its node has been started again
//! in the same process cannot take another's half-written file for its own. What is there then is read once, in full, against its checksums; a damaged file is
//! neither restored nor sent, and a request for it fails with an error that names it. The next state that is kept at the same
//! entry takes its place.
//!
//! A file goes when the log is known to rest on a newer one ([`SnapshotStore::retire_before`]), so at
//! every moment the one that the newest durable record names is there. One that the system does not delete stops nothing, and is
//! tried again before the next one is written.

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
    path::{Path, PathBuf},
    string::String,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    vec::Vec,
};
use undeleted::Undeleted;

/// How often this process has opened a folder of snapshots.
static OPENED: AtomicU64 = AtomicU64::new(0);

/// How a file is called until it is whole.
const WRITING: &str = "writing";
const ARRIVING: &str = "arriving";
/// And then.
const WHOLE: &str = "snapshot";

/// A folder of snapshots. All calls may wait for the disk.
pub struct SnapshotStore {
    files: Arc<dyn FileSystem>,
    dir: PathBuf,
    cluster: ClusterId,
    /// In the names of its unfinished files.
    number: u64,
    kept: Mutex<SortedMap<SnapshotId, Kept>>,
    undeleted: Undeleted,
}

#[derive(Clone)]
struct Kept {
    path: PathBuf,
    /// The last entry that it covers, as its name says: a damaged file does not.
    index: Index,
    found: Result<Manifest, SnapshotError>,
    /// Its bytes when it was last seen whole.
    size: Option<u64>,
    /// Held by every reader of the file.
    readers: Arc<()>,
}

impl Kept {
    /// Whether its bytes are not those that were written.
    fn is_damaged(&self) -> bool {
        self.found.as_ref().is_err_and(is_damage)
    }
}

/// Whether an error means that the file is of no use. One of another cluster or of a newer release is of use there.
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
    /// Opens a folder, which is made when it is missing, deletes what was not finished, and verifies
    /// the rest.
    ///
    /// # Errors
    /// When the system refuses; damage is no error until the file is needed.
    pub fn open(
        files: Arc<dyn FileSystem>,
        dir: &Path,
        cluster: ClusterId,
    ) -> Result<Self, SnapshotError> {
        let existed = Files(&*files).list(dir).is_ok();
        Files(&*files)
            .create_dir(dir)
            .map_err(io_error("create", dir))?;
        let store = Self {
            files,
            dir: dir.to_owned(),
            cluster,
            number: OPENED.fetch_add(1, Relaxed),
            kept: Mutex::default(),
            undeleted: Undeleted::default(),
        };
        for name in store.files().list(dir).map_err(io_error("list", dir))? {
            let path = dir.join(&name);
            match name.rsplit_once('.') {
                Some((_, WRITING | ARRIVING)) => store.give_up(&path),
                Some((stem, WHOLE)) => {
                    if let Some((index, id)) = place_of(stem) {
                        let found = store.verify(&path, id);
                        store.enter((index, id), path, found);
                    }
                }
                _ => {}
            }
        }
        // Names of this folder, and that of the folder itself.
        store.files().sync_dir(dir).map_err(io_error("sync", dir))?;
        let synced = store.files().sync_parent(dir, existed);
        synced.map_err(|(parent, error)| io_error("sync", &parent)(error))?;
        Ok(store)
    }

    fn files(&self) -> Files<'_> {
        Files(&*self.files)
    }

    fn lock(&self) -> MutexGuard<'_, SortedMap<SnapshotId, Kept>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enter(
        &self,
        (index, id): (Index, SnapshotId),
        path: PathBuf,
        found: Result<Manifest, SnapshotError>,
    ) {
        let readers = Arc::default();
        let size = found.as_ref().ok().map(|manifest| manifest.size);
        let kept = Kept {
            path,
            index,
            found,
            size,
            readers,
        };
        self.lock().insert(id, kept);
    }

    fn unfinished(&self, manifest: &Manifest, state: &str) -> PathBuf {
        self.dir
            .join(name(manifest, &format!("{}.{state}", self.number)))
    }

    /// A file that is not whole, and is wanted no more. If it cannot be deleted, it is tried again.
    fn give_up(&self, path: &Path) {
        let _ = self.undeleted.delete(self.files(), path);
    }

    fn create(&self, path: &Path) -> Result<Box<dyn LogFile>, SnapshotError> {
        self.undeleted.try_again(self.files());
        self.undeleted.replaced(path);
        self.files().create(path).map_err(io_error("create", path))
    }

    /// Reads a whole file.
    fn verify(&self, path: &Path, id: SnapshotId) -> Result<Manifest, SnapshotError> {
        let mut scanner = self.scan(path)?;
        loop {
            match scanner.next()? {
                Piece::Chunk(_) => {}
                Piece::End(manifest) if manifest.id == id => return Ok(manifest),
                Piece::End(_) => {
                    return Err(SnapshotError::Damaged {
                        file: path.to_owned(),
                        offset: 0,
                        what: "it is another snapshot than its name says",
                    });
                }
            }
        }
    }

    fn scan(&self, path: &Path) -> Result<Scanner, SnapshotError> {
        let file = self.files().open(path).map_err(io_error("open", path))?;
        Scanner::new(file, path.to_owned(), self.cluster)
    }

    /// What is kept and whole, oldest first.
    #[must_use]
    pub fn manifests(&self) -> Vec<Manifest> {
        let kept = self.lock();
        let mut manifests: Vec<_> = kept
            .values()
            .filter_map(|kept| kept.found.clone().ok())
            .collect();
        manifests.sort_by_key(|manifest| manifest.index);
        manifests
    }

    /// What is kept and damaged.
    #[must_use]
    pub fn damage(&self) -> Vec<SnapshotError> {
        let kept = self.lock();
        kept.values()
            .filter_map(|kept| kept.found.clone().err())
            .collect()
    }

    /// Reads a snapshot that was whole once more: the disk may have damaged it since. Then it is neither restored nor sent any
    /// more, and the next state that is kept takes its place.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn verify_again(&self, id: SnapshotId) -> Result<(), SnapshotError> {
        let (path, _, _reading) = self.whole(id)?;
        let Err(error) = self.verify(&path, id) else {
            return Ok(());
        };
        if is_damage(&error)
            && let Some(kept) = self.lock().get_mut(&id)
        {
            kept.found = Err(error.clone());
        }
        Err(error)
    }

    /// Keeps a state through any crash from the return on. One that is kept already is kept once. The
    /// manifest with its size filled in.
    ///
    /// If the snapshot of the same entry is damaged, this one takes its place, and its id: the log may rest on it, and the state
    /// at an entry is the same at every node. Its bytes may differ, and so its size always does: a node that has received
    /// a part of the old file begins again.
    ///
    /// # Errors
    /// When the system refuses; nothing is left behind then, nor when `chunks` panics, and what was kept before still
    /// is.
    pub fn keep(
        &self,
        manifest: &Manifest,
        chunks: impl Iterator<Item = Bytes>,
    ) -> Result<Manifest, SnapshotError> {
        self.keep_while(manifest, chunks, || true)
    }

    /// The same, and stops with [`SnapshotError::Stopped`] when `goes_on` does not hold after a chunk or at the end. It
    /// must not hold again afterwards.
    ///
    /// # Errors
    /// As [`keep`](Self::keep).
    pub fn keep_while(
        &self,
        manifest: &Manifest,
        chunks: impl Iterator<Item = Bytes>,
        goes_on: impl Fn() -> bool,
    ) -> Result<Manifest, SnapshotError> {
        let kept = self.lock();
        if let Some(Ok(kept)) = kept.get(&manifest.id).map(|kept| kept.found.clone()) {
            return Ok(kept);
        }
        let mut damaged = kept.iter().filter(|(_, kept)| kept.is_damaged());
        let damaged = damaged.find(|(_, kept)| kept.index == manifest.index);
        let damaged = damaged.map(|(id, kept)| (*id, kept.clone()));
        drop(kept);
        let manifest = &Manifest {
            id: damaged.as_ref().map_or(manifest.id, |(id, _)| *id),
            ..manifest.clone()
        };
        let taken = damaged.map_or_else(Vec::new, |(_, kept)| {
            let file = self.files().open(&kept.path);
            let length = file.and_then(|file| file.length()).ok();
            kept.size.into_iter().chain(length).collect()
        });
        let path = self.unfinished(manifest, WRITING);
        let file = self.create(&path)?;
        // The application's code runs here, and may panic.
        let mut unfinished = Unfinished {
            store: self,
            path: &path,
            is_whole: false,
        };
        let direct = self.files().open_direct(&path);
        let written = Writer::new((&*file, direct), &path, taken)
            .write(self.cluster, manifest, chunks, &goes_on)
            .and_then(|size| {
                if !goes_on() {
                    return Err(SnapshotError::Stopped { file: path.clone() });
                }
                let manifest = Manifest {
                    size,
                    ..manifest.clone()
                };
                self.publish(&path, &manifest).map(|()| manifest)
            });
        unfinished.is_whole = written.is_ok();
        written
    }

    /// Gives a whole and synced file its own name.
    fn publish(&self, from: &Path, manifest: &Manifest) -> Result<(), SnapshotError> {
        let path = self.dir.join(name(manifest, WHOLE));
        self.undeleted.replaced(&path);
        self.files()
            .rename(from, &path)
            .map_err(io_error("rename", from))?;
        self.files()
            .sync_dir(&self.dir)
            .map_err(io_error("sync", &self.dir))?;
        let place = (manifest.index, manifest.id);
        self.enter(place, path, Ok(manifest.clone()));
        Ok(())
    }

    /// Begins to take a copy of another node's snapshot, of `manifest.size` bytes. None when it is
    /// here already.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn receive(&self, manifest: &Manifest) -> Result<Option<Incoming>, SnapshotError> {
        if self
            .lock()
            .get(&manifest.id)
            .is_some_and(|k| k.found.is_ok())
        {
            return Ok(None);
        }
        let path = self.unfinished(manifest, ARRIVING);
        let file = self.create(&path)?;
        Ok(Some(Incoming::new(manifest.clone(), file, path)))
    }

    /// Verifies a copy that is all here, and keeps it through any crash from the return on.
    ///
    /// # Errors
    /// When it is not what was sent, or the system refuses; it is gone then, and may be sent again.
    pub fn finish(&self, incoming: Incoming) -> Result<(), SnapshotError> {
        let Incoming {
            manifest,
            file,
            path,
            ..
        } = incoming;
        let finished = file
            .sync()
            .map_err(io_error("sync", &path))
            .and_then(|()| self.verify(&path, manifest.id))
            .and_then(|found| {
                if (found.index, found.epoch, found.size)
                    == (manifest.index, manifest.epoch, manifest.size)
                {
                    self.publish(&path, &found)
                } else {
                    Err(SnapshotError::Damaged {
                        file: path.clone(),
                        offset: 0,
                        what: "it is another snapshot than was announced",
                    })
                }
            });
        if finished.is_err() {
            self.give_up(&path);
        }
        finished
    }

    /// Gives up a copy that was begun.
    pub fn discard(&self, incoming: Incoming) {
        self.give_up(&incoming.path);
    }

    fn whole(&self, id: SnapshotId) -> Result<(PathBuf, Manifest, Arc<()>), SnapshotError> {
        let kept = self.lock().get(&id).cloned();
        let kept = kept.ok_or_else(|| SnapshotError::Missing {
            dir: self.dir.clone(),
            id,
        })?;
        Ok((kept.path, kept.found?, kept.readers))
    }

    /// The chunks of a snapshot, as they were kept.
    ///
    /// The iterator panics when the file can no longer be read as it was verified: the device has
    /// failed under a running node.
    ///
    /// # Errors
    /// When it is damaged or not here.
    pub fn chunks(
        &self,
        id: SnapshotId,
    ) -> Result<impl Iterator<Item = Bytes> + Send + use<>, SnapshotError> {
        let (path, _, reading) = self.whole(id)?;
        let mut scanner = self.scan(&path)?;
        Ok(core::iter::from_fn(move || {
            let _ = &reading;
            match scanner.next() {
                Ok(Piece::Chunk(chunk)) => Some(chunk),
                Ok(Piece::End(_)) => None,
                Err(error) => panic!("a snapshot that was verified: {error}"),
            }
        }))
    }

    /// The file's bytes, to be sent to another node.
    ///
    /// # Errors
    /// When it is damaged or not here.
    pub fn outgoing(&self, id: SnapshotId) -> Result<Outgoing, SnapshotError> {
        let (path, manifest, reading) = self.whole(id)?;
        let file = self.files().open(&path).map_err(io_error("open", &path))?;
        Ok(Outgoing::new(manifest.size, file, path, reading))
    }

    /// The log rests on snapshot `id`, and its record is durable: deletes older ones, damaged ones too, unless they
    /// are being read. Returns how many.
    ///
    /// # Errors
    /// When the system refuses to delete one. The others are deleted, and that one is tried again before the next snapshot is
    /// written.
    pub fn retire_before(&self, id: SnapshotId) -> Result<usize, SnapshotError> {
        let gone: Vec<PathBuf> = {
            let mut kept = self.lock();
            let Some(Ok(newest)) = kept.get(&id).map(|kept| kept.found.clone()) else {
                return Ok(0);
            };
            let goes = |kept: &Kept| {
                let is_ours = kept.found.is_ok() || kept.is_damaged();
                is_ours && kept.index < newest.index && Arc::strong_count(&kept.readers) == 1
            };
            let (gone, stays) = core::mem::take(&mut *kept)
                .into_iter()
                .partition::<SortedMap<_, _>, _>(|(_, kept)| goes(kept));
            *kept = stays;
            gone.into_values().map(|kept| kept.path).collect()
        };
        let deleted = gone
            .iter()
            .map(|path| self.undeleted.delete(self.files(), path));
        let refused = deleted.filter_map(Result::err).collect::<Vec<_>>();
        refused.into_iter().next().map_or(Ok(gone.len()), Err)
    }
}

/// A file that is being written, and is removed unless it becomes whole.
struct Unfinished<'a> {
    store: &'a SnapshotStore,
    path: &'a Path,
    is_whole: bool,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if !self.is_whole {
            self.store.give_up(self.path);
        }
    }
}

fn name(manifest: &Manifest, extension: &str) -> String {
    let (index, id) = (manifest.index.0, manifest.id.0);
    format!("{index:016x}-{id:032x}.{extension}")
}

/// The last entry and the id in a file's name.
fn place_of(stem: &str) -> Option<(Index, SnapshotId)> {
    let (index, id) = stem.split_once('-')?;
    let index = u64::from_str_radix(index, 16).ok().map(Index)?;
    u128::from_str_radix(id, 16)
        .ok()
        .map(|id| (index, SnapshotId(id)))
}
