//! Helpers for writing files and directories under a temporary name, and renaming them when
//! complete.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// The sibling of `path` whose name has the suffix `suffix`. A trailing slash is ignored, or the
/// result would be inside `path`.
pub(crate) fn sibling(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.components().collect::<PathBuf>().into_os_string();
    name.push(suffix);
    name.into()
}

/// A unique temporary name beside `path`. It is random, because containers that share a directory
/// may have the same process ID.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    let suffix: u64 = rand::RngExt::random(&mut crate::random::generator());
    sibling(path, &format!(".new-{suffix:016x}"))
}

/// Durably renames `from` to its sibling `to`.
pub(crate) fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent_dir(to)
}

/// Makes the directory entry of `path` durable by syncing its parent.
pub(crate) fn sync_parent_dir(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Whether an error of [`sync_parent_dir`] means that the file system cannot sync directories at all,
/// like CIFS and the shared directories of virtual machines.
pub(crate) fn is_dir_sync_unsupported(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
}
