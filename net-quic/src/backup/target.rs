//! The file that a backup is written to.

use super::{Backup, BackupError, SnapshotError};
use crate::{atomic_rename, transport::snapshots::blocking};
use bytes::Bytes;
use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

/// A longer symlink chain is treated as a loop.
const LINKS_MAX: usize = 40;
/// Bounds the unsynced data. Otherwise a WAL sync on the same disk could wait for all of it.
const SYNC_INTERVAL_BYTES: u64 = 2 << 20;

/// A temporary file that is renamed into place once complete.
pub(crate) struct Target {
    /// The path as given by the caller.
    file: PathBuf,
    /// `file` with symlinks resolved, so that the rename preserves them.
    destination: PathBuf,
    temp_path: PathBuf,
    temp_file: File,
    written_bytes: u64,
    synced_bytes: u64,
    is_finished: bool,
}

impl Target {
    pub(crate) fn create(file: &Path) -> Result<Self, BackupError> {
        let invalid_target = |kind, reason| BackupError::Io {
            file: file.to_owned(),
            source: io::Error::new(kind, reason),
        };
        match fs::metadata(file) {
            // Otherwise only the final rename would fail, after the whole transfer.
            Ok(metadata) if metadata.is_dir() => {
                let reason = "is a directory: name a file in it";
                return Err(invalid_target(io::ErrorKind::IsADirectory, reason));
            }
            // A device or pipe, such as `/dev/stdout`. The final rename would replace it with a
            // file.
            Ok(metadata) if !metadata.is_file() => {
                let reason = "is a device or a pipe, from which the backup cannot be read back for \
                 verification: name a file";
                return Err(invalid_target(io::ErrorKind::InvalidInput, reason));
            }
            _ => {}
        }
        let destination = resolve_symlinks(file);
        let temp_path = atomic_rename::sibling(&destination, ".part");
        let temp_file = open_exclusive(&temp_path)
            .map_err(|source| BackupError::Io { file: temp_path.clone(), source })?;
        Ok(Self {
            file: file.components().collect(),
            destination,
            temp_path,
            temp_file,
            written_bytes: 0,
            synced_bytes: 0,
            is_finished: false,
        })
    }

    pub(crate) const fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    fn io_error(&self, source: io::Error) -> BackupError {
        BackupError::Io { file: self.temp_path.clone(), source }
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        let write_result = self.temp_file.write_all_at(bytes, self.written_bytes);
        write_result.map_err(|error| self.io_error(error))?;
        self.written_bytes += bytes.len() as u64;
        if self.written_bytes - self.synced_bytes >= SYNC_INTERVAL_BYTES {
            self.temp_file.sync_data().map_err(|error| self.io_error(error))?;
            self.synced_bytes = self.written_bytes;
        }
        Ok(())
    }

    /// Discards everything after the first `length` bytes.
    pub(super) fn truncate(&mut self, length: u64) -> Result<(), BackupError> {
        self.temp_file.set_len(length).map_err(|error| self.io_error(error))?;
        (self.written_bytes, self.synced_bytes) = (length, self.synced_bytes.min(length));
        Ok(())
    }

    /// Syncs the file, and reads it back with `verify`.
    pub(super) fn read_back<B>(
        &self,
        verify: impl FnOnce(File, &Path) -> Result<B, SnapshotError>,
    ) -> Result<B, BackupError> {
        self.temp_file.sync_all().map_err(|error| self.io_error(error))?;
        // Reuse the handle: CIFS does not allow opening a locked file by name.
        let temp_file = self.temp_file.try_clone().map_err(|error| self.io_error(error))?;
        Ok(verify(temp_file, &self.temp_path)?)
    }

    /// Verifies the snapshot in `section` of the file.
    pub(super) fn read_snapshot(&self, section: Range<u64>) -> Result<Backup, BackupError> {
        self.read_back(|temp_file, temp_path| Backup::verify_section(temp_file, temp_path, section))
    }

    /// Verifies a file that holds one snapshot, then renames it into place.
    pub(crate) fn finish(mut self) -> Result<Backup, BackupError> {
        let backup = self.read_back(Backup::verify_open)?;
        Ok(backup.moved_to(&self.publish()?))
    }

    /// Renames the file into place, and returns its path. It must have been
    /// [read back](Self::read_back) since the last write.
    pub(super) fn publish(&mut self) -> Result<PathBuf, BackupError> {
        let rename_result = fs::rename(&self.temp_path, &self.destination);
        rename_result.map_err(|error| self.io_error(error))?;
        self.is_finished = true;
        self.check_directory_sync(atomic_rename::sync_parent_dir(&self.destination))?;
        Ok(self.file.clone())
    }

    /// Handles the result of syncing the directory after the rename. A file system without
    /// directory sync causes only a warning.
    fn check_directory_sync(&self, sync_result: io::Result<()>) -> Result<(), BackupError> {
        match sync_result {
            Err(error) if atomic_rename::is_dir_sync_unsupported(&error) => {
                let file = self.file.display();
                tracing::warn!(
                    "{file} is complete, but its file system cannot sync directories ({error}): a \
                     crash of that machine in the next moments may lose it"
                );
                Ok(())
            }
            sync_result => {
                sync_result.map_err(|source| BackupError::Io { file: self.file.clone(), source })
            }
        }
    }
}

/// A [`Target`] for asynchronous code. The file is removed once the last operation on it has ended.
pub(super) struct AsyncTarget(Arc<Mutex<Target>>);

impl AsyncTarget {
    pub(super) fn create(file: &Path) -> Result<Self, BackupError> {
        Ok(Self(Arc::new(Mutex::new(Target::create(file)?))))
    }

    /// Runs `work` on a blocking thread.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Target) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        let target = Arc::clone(&self.0);
        blocking(move || work(&mut target.lock().unwrap_or_else(PoisonError::into_inner))).await
    }

    /// Appends `bytes`, and returns the length of the file.
    pub(super) async fn write(&self, bytes: Bytes) -> Result<u64, BackupError> {
        self.run_blocking(move |target| target.write(&bytes).map(|()| target.written_bytes)).await
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if !self.is_finished {
            let _ = fs::remove_file(&self.temp_path);
        }
    }
}

/// Follows symlinks from `file`. The final target need not exist.
fn resolve_symlinks(file: &Path) -> PathBuf {
    // Strip any trailing slash, which would make `read_link` follow the link.
    let mut destination: PathBuf = file.components().collect();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&destination) else {
            break;
        };
        destination.pop();
        destination.push(target);
    }
    destination
}

/// Opens an empty file and locks it until it is closed. Two backups writing to the same file would
/// corrupt each other.
fn open_exclusive(temp_path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    // Truncate only after locking. Use mode 0600 because the file holds user data.
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    loop {
        let temp_file = options.open(temp_path)?;
        match temp_file.try_lock() {
            Err(TryLockError::WouldBlock) => {
                let reason =
                    "another backup is being written there; wait for it, or name another file";
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, reason));
            }
            // Some network file systems do not support locks.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        // Another backup may have finished between the open and the lock. This handle would then
        // refer to its renamed file, so try again.
        let handle_metadata = temp_file.metadata()?;
        let is_same_file = |path_metadata: fs::Metadata| {
            (path_metadata.dev(), path_metadata.ino())
                == (handle_metadata.dev(), handle_metadata.ino())
        };
        if fs::metadata(temp_path).is_ok_and(is_same_file) {
            temp_file.set_len(0)?;
            return Ok(temp_file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_second_backup_into_the_same_file_is_rejected_and_leaves_the_first() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a.backup");
        let mut first_target = Target::create(&file).expect("nothing is there");
        first_target.write(b"the first").expect("there is room");
        let second_result = Target::create(&file).map(|_| ());
        let error = second_result.expect_err("the first is not finished");
        assert!(error.to_string().contains("another backup"), "{error}");
        let partial_contents = fs::read(&first_target.temp_path).expect("it is still there");
        assert_eq!(partial_contents, b"the first");
        drop(first_target);
        assert!(Target::create(&file).is_ok(), "the first was given up");
    }

    #[test]
    fn a_directory_is_rejected_before_anything_is_copied() {
        let directory = tempfile::tempdir().unwrap();
        let create_result = Target::create(directory.path()).map(|_| ());
        let error = create_result.expect_err("it is no file").to_string();
        assert!(error.contains("name a file in it"), "{error}");
        assert!(!atomic_rename::sibling(directory.path(), ".part").exists());
    }

    /// The final rename would replace the pipe with a file. Scripts write to `/dev/stdout`, and
    /// root can rename in `/dev`.
    #[test]
    fn a_pipe_is_rejected_before_anything_is_copied() {
        let directory = tempfile::tempdir().unwrap();
        let pipe = directory.path().join("pipe");
        let status = std::process::Command::new("mkfifo").arg(&pipe).status();
        assert!(status.expect("it is on every system").success());
        let create_result = Target::create(&pipe).map(|_| ());
        let error = create_result.expect_err("it is no file").to_string();
        assert!(error.contains("name a file"), "{error}");
        assert!(!atomic_rename::sibling(&pipe, ".part").exists());
    }

    /// The link points to the backup disk, even before the first backup exists.
    #[test]
    fn a_symlink_is_preserved_and_the_backup_goes_to_its_target() {
        let directory = tempfile::tempdir().unwrap();
        let (link, backup_dir) =
            (directory.path().join("latest.backup"), directory.path().join("disk"));
        fs::create_dir(&backup_dir).expect("the test directory is writable");
        symlink("disk/latest.backup", &link).expect("nothing is there");
        let destination = backup_dir.join("latest.backup");
        for old_contents in [None, Some("an older one")] {
            if let Some(old_contents) = old_contents {
                fs::write(&destination, old_contents).expect("there is room");
            }
            let target = Target::create(&link).expect("a file can be there");
            assert_eq!((&target.file, &target.destination), (&link, &destination));
            assert_eq!(target.temp_path, backup_dir.join("latest.backup.part"));
        }
    }

    /// A killed backup leaves its `.part` file behind, unlocked.
    #[test]
    fn the_partial_file_of_a_killed_backup_is_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a.backup");
        fs::write(atomic_rename::sibling(&file, ".part"), b"half a backup").expect("there is room");
        let target = Target::create(&file).expect("it is not locked");
        assert_eq!(fs::read(&target.temp_path).expect("it is there"), b"");
    }

    #[test]
    fn a_file_system_without_directory_sync_does_not_fail_a_complete_backup() {
        let directory = tempfile::tempdir().unwrap();
        let target = Target::create(&directory.path().join("a.backup")).expect("nothing is there");
        let check_sync_error = |kind: io::ErrorKind| target.check_directory_sync(Err(kind.into()));
        // CIFS returns EINVAL.
        assert!(check_sync_error(io::ErrorKind::InvalidInput).is_ok());
        assert!(check_sync_error(io::ErrorKind::StorageFull).is_err());
    }
}
