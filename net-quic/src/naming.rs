//! Files and folders that are written under another name, and get their own when they are complete.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// A name beside `path`: its own, followed by `ending`. A slash at the end of `path` does not count, or the name would be
/// one inside.
pub(crate) fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.components().collect::<PathBuf>().into_os_string();
    name.push(ending);
    name.into()
}

/// A name beside `path` for what is not complete yet. No other thread or process has the same one; containers that share
/// a folder may share their numbers too.
pub(crate) fn unfinished(path: &Path) -> PathBuf {
    let suffix: u64 = rand::RngExt::random(&mut crate::random::generator());
    beside(path, &format!(".new-{suffix:016x}"))
}

/// Renames `from`, which lies beside `to`. The new name is durable when this returns.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_name(to)
}

/// Makes the name of `path` durable.
pub(crate) fn sync_name(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Whether this error of [`sync_name`] says that the file system can do that for no name, as CIFS and the shared folders
/// of virtual machines.
pub(crate) fn is_never_durable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
    )
}
