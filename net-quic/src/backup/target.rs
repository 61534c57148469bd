//! The file that a backup is written to.

use super::{Backup, BackupError, SnapshotError};
use crate::{naming, transport::snapshots::blocking};
use bytes::Bytes;
use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

/// A longer symlink chain is treated as a loop.
const LINKS_MAX: usize = 40;
/// Bounds the unsynced data. Otherwise a WAL sync on the same disk could wait for all of it.
const SYNC_EVERY: u64 = 2 << 20;

/// A temporary file that is renamed into place once complete.
pub(crate) struct Target {
    /// The path as given by the caller.
    file: PathBuf,
    /// `file` with symlinks resolved, so that the rename preserves them.
    place: PathBuf,
    part: PathBuf,
    out: File,
    written: u64,
    synced: u64,
    is_finished: bool,
}

impl Target {
    pub(crate) fn create(file: &Path) -> Result<Self, BackupError> {
        let refused = |kind, why| BackupError::Io {
            file: file.to_owned(),
            source: io::Error::new(kind, why),
        };
        match fs::metadata(file) {
            // Otherwise only the final rename would fail, after the whole transfer.
            Ok(there) if there.is_dir() => {
                let why = "is a directory: name a file in it";
                return Err(refused(io::ErrorKind::IsADirectory, why));
            }
            // A device or pipe, such as `/dev/stdout`. The final rename would replace it with a
            // file.
            Ok(there) if !there.is_file() => {
                let why = "is a device or a pipe, from which the backup cannot be read back for \
                 verification: name a file";
                return Err(refused(io::ErrorKind::InvalidInput, why));
            }
            _ => {}
        }
        let place = resolve_symlinks(file);
        let part = naming::beside(&place, ".part");
        let out = open_exclusive(&part).map_err(|source| BackupError::Io {
            file: part.clone(),
            source,
        })?;
        Ok(Self {
            file: file.components().collect(),
            place,
            part,
            out,
            written: 0,
            synced: 0,
            is_finished: false,
        })
    }

    pub(crate) const fn written(&self) -> u64 {
        self.written
    }

    fn failed(&self, source: io::Error) -> BackupError {
        BackupError::Io {
            file: self.part.clone(),
            source,
        }
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        let written = self.out.write_all(bytes);
        written.map_err(|error| self.failed(error))?;
        self.written += bytes.len() as u64;
        if self.written - self.synced >= SYNC_EVERY {
            self.out.sync_data().map_err(|error| self.failed(error))?;
            self.synced = self.written;
        }
        Ok(())
    }

    /// Like [`write`](Self::write), on a blocking thread.
    pub(super) async fn write_aside(mut self, bytes: Bytes) -> Result<Self, BackupError> {
        blocking(move || self.write(&bytes).map(|()| self)).await
    }

    /// Verifies the file by reading it back, then renames it into place.
    pub(crate) fn finish(self) -> Result<Backup, BackupError> {
        let (backup, file) = self.finish_with(Backup::verify_open)?;
        Ok(backup.moved_to(&file))
    }

    /// Like `finish`, with a custom `verify` function. Also returns the file's path.
    pub(super) fn finish_with<B>(
        mut self,
        verify: fn(File, &Path) -> Result<B, SnapshotError>,
    ) -> Result<(B, PathBuf), BackupError> {
        self.out.sync_all().map_err(|error| self.failed(error))?;
        // Reuse the handle: CIFS does not allow opening a locked file by name.
        let out = self.out.try_clone().map_err(|error| self.failed(error))?;
        let backup = verify(out, &self.part)?;
        let named = fs::rename(&self.part, &self.place);
        named.map_err(|error| self.failed(error))?;
        self.is_finished = true;
        self.named(naming::sync_name(&self.place))?;
        Ok((backup, self.file.clone()))
    }

    /// Handles the result of syncing the directory after the rename. A file system without
    /// directory sync causes only a warning.
    fn named(&self, synced: io::Result<()>) -> Result<(), BackupError> {
        match synced {
            Err(error) if naming::is_never_durable(&error) => {
                let file = self.file.display();
                tracing::warn!(
                    "{file} is complete, but its file system cannot sync directories ({error}): a \
                     crash of that machine in the next moments may lose it"
                );
                Ok(())
            }
            synced => synced.map_err(|source| BackupError::Io {
                file: self.file.clone(),
                source,
            }),
        }
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if !self.is_finished {
            let _ = fs::remove_file(&self.part);
        }
    }
}

/// Follows symlinks from `file`. The final target need not exist.
fn resolve_symlinks(file: &Path) -> PathBuf {
    // Strip any trailing slash, which would make `read_link` follow the link.
    let mut place: PathBuf = file.components().collect();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&place) else {
            break;
        };
        place.pop();
        place.push(target);
    }
    place
}

/// Opens an empty file and locks it until it is closed. Two backups writing to the same file would
/// corrupt each other.
fn open_exclusive(part: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    // Truncate only after locking. Use mode 0600 because the file holds user data.
    options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600);
    loop {
        let out = options.open(part)?;
        match out.try_lock() {
            Err(TryLockError::WouldBlock) => {
                let why =
                    "another backup is being written there; wait for it, or name another file";
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
            }
            // Some network file systems do not support locks.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        // Another backup may have finished between the open and the lock. This handle would then
        // refer to its renamed file, so try again.
        let opened = out.metadata()?;
        let is_there =
            |named: fs::Metadata| (named.dev(), named.ino()) == (opened.dev(), opened.ino());
        if fs::metadata(part).is_ok_and(is_there) {
            out.set_len(0)?;
            return Ok(out);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// A directory that is removed when the test ends.
    pub(in crate::backup) struct TestDirectory(pub(in crate::backup) PathBuf);

    impl TestDirectory {
        pub(in crate::backup) fn new(name: &str) -> Self {
            let name = format!("net-quic-backup-{name}-{}", std::process::id());
            let directory = Self(std::env::temp_dir().join(name));
            fs::create_dir_all(&directory.0).expect("the temporary directory is writable");
            directory
        }
    }

    impl Drop for TestDirectory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn a_second_backup_into_the_same_file_is_refused_and_leaves_the_first() {
        let directory = TestDirectory::new("twice");
        let file = directory.0.join("a.backup");
        let mut first = Target::create(&file).expect("nothing is there");
        first.write(b"the first").expect("there is room");
        let second = Target::create(&file).map(|_| ());
        let error = second.expect_err("the first is not finished");
        assert!(error.to_string().contains("another backup"), "{error}");
        let part = fs::read(&first.part).expect("it is still there");
        assert_eq!(part, b"the first");
        drop(first);
        assert!(Target::create(&file).is_ok(), "the first was given up");
    }

    #[test]
    fn a_directory_is_rejected_before_anything_is_copied() {
        let directory = TestDirectory::new("folder");
        let refused = Target::create(&directory.0).map(|_| ());
        let error = refused.expect_err("it is no file").to_string();
        assert!(error.contains("name a file in it"), "{error}");
        assert!(!naming::beside(&directory.0, ".part").exists());
    }

    /// The final rename would replace the pipe with a file. Scripts write to `/dev/stdout`, and
    /// root can rename in `/dev`.
    #[test]
    fn a_pipe_is_refused_before_anything_is_copied() {
        let directory = TestDirectory::new("pipe");
        let pipe = directory.0.join("pipe");
        let made = std::process::Command::new("mkfifo").arg(&pipe).status();
        assert!(made.expect("it is on every system").success());
        let refused = Target::create(&pipe).map(|_| ());
        let error = refused.expect_err("it is no file").to_string();
        assert!(error.contains("name a file"), "{error}");
        assert!(!naming::beside(&pipe, ".part").exists());
    }

    /// The link points to the backup disk, even before the first backup exists.
    #[test]
    fn a_link_stays_and_the_backup_is_where_it_leads() {
        let directory = TestDirectory::new("link");
        let (link, disk) = (directory.0.join("latest.backup"), directory.0.join("disk"));
        fs::create_dir(&disk).expect("the test directory is writable");
        symlink("disk/latest.backup", &link).expect("nothing is there");
        let place = disk.join("latest.backup");
        for before in [None, Some("an older one")] {
            if let Some(before) = before {
                fs::write(&place, before).expect("there is room");
            }
            let target = Target::create(&link).expect("a file can be there");
            assert_eq!((&target.file, &target.place), (&link, &place));
            assert_eq!(target.part, disk.join("latest.backup.part"));
        }
    }

    /// A killed backup leaves its `.part` file behind, unlocked.
    #[test]
    fn what_a_killed_backup_left_is_written_over() {
        let directory = TestDirectory::new("left");
        let file = directory.0.join("a.backup");
        fs::write(naming::beside(&file, ".part"), b"half a backup").expect("there is room");
        let target = Target::create(&file).expect("it is not locked");
        assert_eq!(fs::read(&target.part).expect("it is there"), b"");
    }

    #[test]
    fn a_file_system_that_keeps_no_names_does_not_fail_a_whole_backup() {
        let directory = TestDirectory::new("shared");
        let target = Target::create(&directory.0.join("a.backup")).expect("nothing is there");
        let synced = |kind: io::ErrorKind| target.named(Err(kind.into()));
        // CIFS returns EINVAL.
        assert!(synced(io::ErrorKind::InvalidInput).is_ok());
        assert!(synced(io::ErrorKind::StorageFull).is_err());
    }
}
