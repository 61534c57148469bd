//! Atomic replacement of small files, such as configurations and reports.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _, fchown},
    path::Path,
};

/// Creates or [replaces](replace) a file, unless the file is write-protected.
///
/// # Errors
/// If it cannot be written.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    writable(path).and_then(|()| replace(path, bytes))
}

/// Fails for a write-protected file, which its owner wants to keep: another one could take its place.
fn writable(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(there) if there.is_file() => File::options().write(true).open(path).map(drop),
        _ => Ok(()),
    }
}

/// Puts a new file in the place of an old one, with the same owner and rights. Where no other can take its place, the old one
/// is written.
///
/// # Errors
/// When it cannot be written.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // A link to a file elsewhere stays a link.
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let before = fs::metadata(&target);
    if before.as_ref().is_ok_and(|before| !before.is_file()) {
        // Such as `/dev/stdout`.
        return fs::write(&target, bytes);
    }
    let mut beside = target.clone().into_os_string();
    beside.push(".new");
    let mut new = match File::create(&beside) {
        Err(error) if before.is_ok() && cannot_be_replaced(&error) => {
            return write_in_place(&target, bytes);
        }
        new => new?,
    };
    let written = (|| {
        new.write_all(bytes)?;
        if let Ok(before) = &before {
            new.set_permissions(before.permissions())?;
            // Nodes of another user read the `revoked.pem` that root writes. Others than root can give no file away.
            let _ = fchown(&new, Some(before.uid()), Some(before.gid()));
        }
        // Some file systems notice only here that they are full.
        new.sync_all()?;
        fs::rename(&beside, &target)
    })();
    match written {
        Err(error) if before.is_ok() && cannot_be_replaced(&error) => {
            // After an error of the disk, the other file may be the only whole one.
            write_in_place(&target, bytes).map_err(|error| {
                let beside = Path::new(&beside).display();
                io::Error::new(error.kind(), format!("{error}; {beside} has the new text"))
            })?;
            fs::remove_file(&beside)
        }
        written => written.inspect_err(|_| drop(fs::remove_file(&beside))),
    }
}

/// Whether no other file can take the place of one, although that may be writable: it is mounted by itself, as into a
/// container, or in a folder of another user.
fn cannot_be_replaced(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ResourceBusy | ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
    )
}

/// Writes to a file that no other can take the place of. On a full disk it stays as it was; a crash may leave parts of both
/// texts, but no empty file.
///
/// # Errors
/// When there is no such file, or it cannot be written.
pub fn write_in_place(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).open(file)?;
    let before = file.metadata()?.len();
    let kept = usize::try_from(before).map_or(bytes.len(), |before| before.min(bytes.len()));
    let (start, rest) = bytes.split_at(kept);
    if !rest.is_empty() {
        // Only this needs more of the disk, and the old text is whole until it is there.
        let added = file.write_all_at(rest, before);
        let added = added.and_then(|()| file.sync_all());
        added.inspect_err(|_| drop(file.set_len(before)))?;
    }
    file.write_all_at(start, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}
