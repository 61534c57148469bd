//! Atomic replacement of small files, such as configurations and reports.

use consensus_core::storage::install_file;
use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::{FileExt as _, MetadataExt as _, fchown},
    path::Path,
};

/// Creates or [replaces](replace) a file, unless the file is write-protected.
///
/// # Errors
/// If it cannot be written.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    check_writable(path).and_then(|()| replace(path, bytes))
}

/// Fails for a write-protected file, which a rename could replace against its owner's wish.
fn check_writable(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => File::options().write(true).open(path).map(drop),
        _ => Ok(()),
    }
}

/// Atomically and durably replaces a file, preserving its owner and permissions. If it cannot be replaced, it
/// is written in place.
///
/// # Errors
/// When it cannot be written.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // A link to a file elsewhere stays a link.
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let old_metadata = fs::metadata(&target);
    if old_metadata.as_ref().is_ok_and(|old_metadata| !old_metadata.is_file()) {
        // Such as `/dev/stdout`.
        return fs::write(&target, bytes);
    }
    let mut temp_path = target.clone().into_os_string();
    temp_path.push(".new");
    let temp_path = Path::new(&temp_path);
    let temp_file = match create_temp_file(temp_path) {
        Err(error) if old_metadata.is_ok() && cannot_be_replaced(&error) => {
            return write_in_place(&target, bytes);
        }
        temp_file => temp_file?,
    };
    let write_result = (|| {
        if let Ok(old_metadata) = &old_metadata {
            temp_file.set_permissions(old_metadata.permissions())?;
            // Nodes that run as another user must be able to read a `revoked.pem` that root writes.
            // Only root can change the owner, so ignore failures.
            let _ = fchown(&temp_file, Some(old_metadata.uid()), Some(old_metadata.gid()));
        }
        install_file(temp_file, temp_path, &target, bytes)
    })();
    match write_result {
        Err(error) if old_metadata.is_ok() && cannot_be_replaced(&error) => {
            // After a disk error, the temporary file may be the only complete copy.
            write_in_place(&target, bytes).map_err(|error| {
                if !fs::read(temp_path).is_ok_and(|copy| copy == bytes) {
                    return error;
                }
                let temp_path = temp_path.display();
                io::Error::new(error.kind(), format!("{error}; {temp_path} has the new text"))
            })?;
            fs::remove_file(temp_path)
        }
        write_result => write_result.inspect_err(|_| drop(fs::remove_file(temp_path))),
    }
}

/// Creates a new file, and unlinks a leftover one. The name is predictable, so an existing entry may
/// be another user's link to a file that must keep its content and owner.
fn create_temp_file(path: &Path) -> io::Result<File> {
    if fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_dir()) {
        fs::remove_file(path)?;
    }
    File::create_new(path)
}

/// Whether the error means that the file cannot be replaced, although it may be writable: it is a
/// mount point, as in a container, or in another user's directory.
fn cannot_be_replaced(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ResourceBusy | ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
    )
}

/// Overwrites a file in place. On a full disk it is left unchanged. A crash may leave a mix of both
/// contents, but never an empty file.
///
/// # Errors
/// When there is no such file, or it cannot be written.
pub fn write_in_place(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let old_len = file.metadata()?.len();
    let overlap_len =
        usize::try_from(old_len).map_or(bytes.len(), |old_len| old_len.min(bytes.len()));
    let (head, tail) = bytes.split_at(overlap_len);
    if !tail.is_empty() {
        // Append first: only this needs more space, and the old content stays intact until it
        // succeeds.
        let append_result = file.write_all_at(tail, old_len);
        let append_result = append_result.and_then(|()| file.sync_all());
        append_result.inspect_err(|_| drop(file.set_len(old_len)))?;
    }
    file.write_all_at(head, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_at_the_temporary_path_is_not_followed() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = |name: &str| directory.path().join(name);
        fs::write(path("unrelated"), "unchanged")?;
        std::os::unix::fs::symlink(path("unrelated"), path("config.new"))?;
        replace(&path("config"), b"new")?;
        assert_eq!(fs::read_to_string(path("unrelated"))?, "unchanged");
        assert_eq!(fs::read_to_string(path("config"))?, "new");
        Ok(())
    }
}
