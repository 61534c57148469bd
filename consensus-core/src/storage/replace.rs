//! Atomic, durable replacement of a small file: write a temporary file, sync it, rename it, and sync
//! the directory. After a crash the file has either its old or its new content.

use super::files::Files;
use crate::file_system::{FileSystem, LogFile, RealFile, RealFileSystem, write_all};
use std::{
    fs::File,
    io::{self, ErrorKind},
    path::Path,
};

/// The step at which a replacement failed. The old content is intact unless it is `SyncDir`.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Create,
    Write,
    Sync,
    Rename,
    SyncDir,
}

type Failure = (Step, io::Error);

impl Files<'_> {
    /// Like [`replace_file`], and reports the step that failed.
    pub(super) fn replace(
        self,
        temp_path: &Path,
        target: &Path,
        bytes: &[u8],
    ) -> Result<(), Failure> {
        self.stage(temp_path, target, bytes)?;
        self.sync_name(target)
    }

    fn stage(self, temp_path: &Path, target: &Path, bytes: &[u8]) -> Result<(), Failure> {
        let create_result = self.create(temp_path).map_err(failed_at(Step::Create));
        let result = create_result.and_then(|file| self.publish(&*file, temp_path, target, bytes));
        if result.is_err() {
            // If this fails too, the next replacement overwrites the temporary file.
            let _ = self.remove(temp_path);
        }
        result
    }

    fn publish(
        self,
        file: &dyn LogFile,
        temp_path: &Path,
        target: &Path,
        bytes: &[u8],
    ) -> Result<(), Failure> {
        write_all(file, bytes, 0).map_err(failed_at(Step::Write))?;
        file.sync().map_err(failed_at(Step::Sync))?;
        self.rename(temp_path, target).map_err(failed_at(Step::Rename))
    }

    fn sync_name(self, target: &Path) -> Result<(), Failure> {
        let sync_result = self.sync_parent(target, false);
        sync_result.map_err(|(_, error)| (Step::SyncDir, error))
    }
}

fn failed_at(step: Step) -> impl FnOnce(io::Error) -> Failure {
    move |error| (step, error)
}

/// Replaces `target`, a file in a data directory, by way of its sibling `temp_path`.
/// Feature `wal`.
///
/// A symlink at either path is replaced, and the file that it points to is unchanged, because that
/// file may belong to another node or user. The directory itself may be a symlink.
///
/// # Errors
/// Any I/O error, and if the file system cannot sync directories.
pub fn replace_file(
    file_system: &dyn FileSystem,
    temp_path: &Path,
    target: &Path,
    bytes: &[u8],
) -> io::Result<()> {
    let result = Files(file_system).replace(temp_path, target, bytes);
    result.map_err(|(_, error)| error)
}

/// Like [`replace_file`], but a crash may bring the old file back until the caller has synced the
/// directory. Several files can share that sync. Feature `wal`.
///
/// # Errors
/// Any I/O error.
pub fn stage_file(
    file_system: &dyn FileSystem,
    temp_path: &Path,
    target: &Path,
    bytes: &[u8],
) -> io::Result<()> {
    Files(file_system).stage(temp_path, target, bytes).map_err(|(_, error)| error)
}

/// Replaces an operator's file, such as a key, which may be on a file system that cannot sync
/// directories. The caller has created `file` at `temp_path` with the right owner and mode.
/// Feature `wal`.
///
/// # Errors
/// Any I/O error. The temporary file is then left to the caller.
pub fn install_file(file: File, temp_path: &Path, target: &Path, bytes: &[u8]) -> io::Result<()> {
    let files = Files(&RealFileSystem);
    let result = files.publish(&RealFile(file), temp_path, target, bytes);
    let result = result.and_then(|()| files.sync_name(target));
    result.or_else(|(step, error)| match (step, error.kind()) {
        (Step::SyncDir, ErrorKind::Unsupported) => Ok(()),
        // A directory that is writable but not readable cannot be opened for a sync of its own.
        (Step::SyncDir, ErrorKind::PermissionDenied) => {
            rustix::fs::sync();
            Ok(())
        }
        _ => Err(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::symlink};

    #[test]
    fn only_a_symlink_to_the_directory_is_followed() -> io::Result<()> {
        for link_name in ["data/file.new", "data/file"] {
            for destination in ["unrelated", "missing"] {
                let dir = tempfile::tempdir()?;
                let path_in_dir = |name: &str| dir.path().join(name);
                fs::create_dir(path_in_dir("disk"))?;
                symlink("disk", path_in_dir("data"))?;
                fs::write(path_in_dir("unrelated"), "old")?;
                symlink(path_in_dir(destination), path_in_dir(link_name))?;

                let (temp_path, target) = (path_in_dir("data/file.new"), path_in_dir("data/file"));
                replace_file(&RealFileSystem, &temp_path, &target, b"new")?;
                assert_eq!(fs::read(path_in_dir("disk/file"))?, b"new");
                assert_eq!(fs::read(path_in_dir("unrelated"))?, b"old");
                assert!(!target.is_symlink() && !path_in_dir("missing").exists());
            }
        }
        Ok(())
    }
}
