//! File system calls of the log and the snapshot store. For any [`FileSystem`], interrupted calls
//! are retried, and a directory that cannot be synced yields an error that names the remedy.

use super::{
    unlinked::UnlinkedFile,
    wal::{FileSystem, LogFile},
};
use crate::platform::NodeBug;
use core::ops::Range;
use std::{
    borrow::ToOwned,
    boxed::Box,
    format,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    string::String,
    vec::Vec,
};

/// Wraps a [`FileSystem`] so that no call fails with [`ErrorKind::Interrupted`].
#[derive(Clone, Copy)]
pub(super) struct Files<'a>(pub(super) &'a dyn FileSystem);

/// Retries `call` while signals interrupt it. Unlike local disks, network and FUSE file systems can
/// return `EINTR`.
fn retry_interrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Like [`retry_interrupted`], for a call that removes a name. An interrupted call may have succeeded,
/// in which case the retry finds no file.
fn retry_removal(mut call: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let mut was_interrupted = false;
    loop {
        match call() {
            Err(error) if error.kind() == ErrorKind::Interrupted => was_interrupted = true,
            Err(error) if was_interrupted && error.kind() == ErrorKind::NotFound => return Ok(()),
            result => return result,
        }
    }
}

impl Files<'_> {
    pub(super) fn create_dir(self, dir: &Path) -> io::Result<()> {
        retry_interrupted(|| self.0.create_dir(dir))
    }

    pub(super) fn list(self, dir: &Path) -> io::Result<Vec<String>> {
        retry_interrupted(|| self.0.list(dir))
    }

    pub(super) fn read(self, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
        retry_interrupted(|| self.0.read(path, limit))
    }

    pub(super) fn read_part(
        self,
        path: &Path,
        range: Range<u64>,
        limit: u64,
    ) -> io::Result<(Vec<u8>, usize, u64)> {
        retry_interrupted(|| self.0.read_part(path, range.clone(), limit))
    }

    pub(super) fn create(self, path: &Path) -> io::Result<Box<dyn LogFile>> {
        let file = retry_interrupted(|| self.0.create(path))?;
        Ok(Box::new(RetryingFile(file)))
    }

    pub(super) fn open(self, path: &Path) -> io::Result<Box<dyn LogFile>> {
        let file = retry_interrupted(|| self.0.open(path))?;
        Ok(Box::new(RetryingFile(file)))
    }

    pub(super) fn open_direct(self, path: &Path) -> Option<Box<dyn LogFile>> {
        Some(Box::new(RetryingFile(self.0.open_direct(path)?)))
    }

    pub(super) fn rename(self, from: &Path, to: &Path) -> io::Result<()> {
        retry_removal(|| self.0.rename(from, to))
    }

    pub(super) fn remove(self, path: &Path) -> io::Result<()> {
        retry_removal(|| self.0.remove(path))
    }

    /// Deletes a file, and returns it if its space is still to be freed.
    pub(super) fn unlink(self, path: &Path) -> io::Result<Option<UnlinkedFile>> {
        let mut open_file = None;
        retry_removal(|| self.0.unlink(path).map(|file| open_file = file))?;
        let Some(unlinked) = open_file.and_then(UnlinkedFile::new) else {
            return Ok(None);
        };
        // Otherwise a power loss could bring the name back with a shorter length, which looks like
        // damage.
        if !NodeBug::EarlyShrink.is_planted() {
            self.sync_parent(path, false).map_err(|(_, error)| error)?;
        }
        Ok(Some(unlinked))
    }

    /// # Errors
    /// `Unsupported`, with the remedy, if the file system cannot sync directories.
    pub(super) fn sync_dir(self, dir: &Path) -> io::Result<()> {
        retry_interrupted(|| self.0.sync_dir(dir)).map_err(|error| match error.kind() {
            // EINVAL and ENOSYS: CIFS, and directories that a virtual machine shares with its host.
            ErrorKind::InvalidInput | ErrorKind::Unsupported => io::Error::new(
                ErrorKind::Unsupported,
                format!(
                    "this file system cannot sync a directory ({error}), so a crash \
                     could lose the log: choose a data directory on a local disk, such as ext4 or xfs"
                ),
            ),
            _ => error,
        })
    }

    /// Makes the directory entry of `dir` durable. If `dir_existed`, its entry is old, so
    /// a parent that is unreadable or cannot be synced, as in a read-only image, is not an error.
    ///
    /// # Errors
    /// Like [`sync_dir`](Self::sync_dir), with the path of the parent.
    pub(super) fn sync_parent(
        self,
        dir: &Path,
        dir_existed: bool,
    ) -> Result<(), (PathBuf, io::Error)> {
        let Some(parent) = dir.parent() else {
            return Ok(());
        };
        let parent = match parent.as_os_str().is_empty() {
            true => Path::new("."),
            false => parent,
        };
        self.sync_dir(parent).or_else(|error| match error.kind() {
            ErrorKind::Unsupported | ErrorKind::PermissionDenied if dir_existed => Ok(()),
            _ => Err((parent.to_owned(), error)),
        })
    }

    pub(super) fn lock(self, path: &Path) -> io::Result<Option<Box<dyn Send>>> {
        retry_interrupted(|| self.0.lock(path))
    }

    pub(super) fn lock_dir(self, dir: &Path) -> io::Result<Option<Box<dyn Send>>> {
        retry_interrupted(|| self.0.lock_dir(dir))
    }

    /// The size of the file system in bytes, if known.
    pub(super) fn capacity(self, dir: &Path) -> Option<u64> {
        retry_interrupted(|| self.0.capacity(dir)).ok().flatten()
    }

    /// The free space in bytes, if known.
    pub(super) fn free_bytes(self, dir: &Path) -> Option<u64> {
        retry_interrupted(|| self.0.free(dir)).ok().flatten()
    }
}

/// A file whose calls are retried when a signal interrupts them.
struct RetryingFile(Box<dyn LogFile>);

impl LogFile for RetryingFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        retry_interrupted(|| self.0.read_at(bytes, offset))
    }

    fn length(&self) -> io::Result<u64> {
        retry_interrupted(|| self.0.length())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        retry_interrupted(|| self.0.write_at(bytes, offset))
    }

    fn sync(&self) -> io::Result<()> {
        retry_interrupted(|| self.0.sync())
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        retry_interrupted(|| self.0.allocate(length))
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        retry_interrupted(|| self.0.set_len(length))
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        retry_interrupted(|| self.0.is_at(path))
    }
}
