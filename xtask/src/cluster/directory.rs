//! The temporary directory of one cluster: certificates, configurations, node logs and data.

use anyhow::Context as _;
use rustix::fs::statfs;
use std::{
    fs, io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

/// The `statfs` magic numbers of in-memory file systems: tmpfs and ramfs.
const MEMORY_FS_MAGICS: [u64; 2] = [0x0102_1994, 0x8584_58f6];

/// Whether a directory is in memory, where `fdatasync` costs nothing.
pub(crate) fn is_in_memory(directory: &Path) -> bool {
    statfs(directory).is_ok_and(|stats| is_memory_fs_type(stats.f_type as u64))
}

/// Whether this magic number is that of an in-memory file system.
pub(crate) fn is_memory_fs_type(fs_type: u64) -> bool {
    MEMORY_FS_MAGICS.contains(&fs_type)
}

/// A directory that is removed together with the cluster.
pub(crate) struct TempDir {
    path: PathBuf,
}

impl TempDir {
    /// Creates a directory that only this user can read, because it holds keys.
    ///
    /// Callers put it in the build directory. `/tmp` may be in memory, where `fdatasync` costs
    /// nothing and would distort every figure.
    ///
    /// # Errors
    /// When it cannot be created.
    pub(crate) fn new(parent: &Path, name: &str) -> anyhow::Result<Self> {
        fs::create_dir_all(parent).with_context(|| format!("creating {}", parent.display()))?;
        for attempt in 0.. {
            let path = parent.join(format!("{name}-{}-{attempt}", std::process::id()));
            match fs::DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => return Ok(Self { path }),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => {
                    return Err(error).with_context(|| format!("creating {}", path.display()));
                }
            }
        }
        unreachable!("some number is free")
    }

    /// Its path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // A directory that cannot be removed is left behind; there is no caller to report it to.
        let _ = fs::remove_dir_all(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_directory_is_private_and_removed_on_drop() {
        let directory = TempDir::new(&std::env::temp_dir(), "xtask-folder").expect("a directory");
        let path = directory.path().to_owned();
        let mode = fs::metadata(&path).expect("it exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
        fs::write(path.join("file"), "x").expect("it is ours");
        drop(directory);
        assert!(!path.exists());
    }

    #[test]
    fn an_in_memory_directory_is_detected() {
        let mounts = fs::read_to_string("/proc/self/mounts").expect("this is Linux");
        let is_mounted = mounts.lines().any(|line| line.contains(" /dev/shm tmpfs "));
        assert!(!is_mounted || is_in_memory("/dev/shm".as_ref()));
        assert!(!is_in_memory("/proc".as_ref()));
    }

    #[test]
    fn directories_with_the_same_name_get_distinct_paths() {
        let parent = std::env::temp_dir();
        let first_dir = TempDir::new(&parent, "xtask-twin").expect("a directory");
        let second_dir = TempDir::new(&parent, "xtask-twin").expect("another");
        assert_ne!(first_dir.path(), second_dir.path());
    }
}
