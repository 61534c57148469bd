//! Frees the space of a deleted file in steps.
//!
//! A file system that is mounted with `discard` trims the blocks as it frees them, and all other
//! I/O waits meanwhile: about 40 ms for one segment on a virtual disk. `RocksDB` shrinks its obsolete
//! files for the same reason (`DeleteScheduler`).

use super::wal::LogFile;
use std::boxed::Box;

/// Freeing this many bytes takes about as long as one sync.
const STEP_BYTES: u64 = 1 << 20;
/// Simulated files are small, and would never be freed in steps of the usual size.
const SIMULATED_STEP_BYTES: u64 = 4 << 10;

/// The bytes to free in one step.
pub(super) fn step_bytes() -> u64 {
    crate::platform::simulated().map_or(STEP_BYTES, |_| SIMULATED_STEP_BYTES)
}

/// An open file that has no name. Dropping it frees the rest of its space at once, as a crash does.
pub(super) struct UnlinkedFile {
    file: Box<dyn LogFile>,
    length: u64,
}

impl UnlinkedFile {
    /// Returns `None`, and so frees the file, if one step would do that too.
    pub(super) fn new(file: Box<dyn LogFile>) -> Option<Self> {
        let length = file.length().ok().filter(|length| *length > step_bytes())?;
        Some(Self { file, length })
    }

    /// Frees `bytes`, and returns the rest of the file. After an error it frees everything.
    pub(super) fn shrink(mut self, bytes: u64) -> Option<Self> {
        self.length = self.length.checked_sub(bytes).filter(|remaining_len| *remaining_len > 0)?;
        self.file.set_len(self.length).ok()?;
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{
        files::Files,
        wal::{FileSystem as _, RealFileSystem},
    };
    use std::{fs, io, vec};

    const FILE_BYTES: u64 = 3 * STEP_BYTES;

    #[test]
    fn a_deleted_file_loses_its_name_at_once_and_its_space_in_steps() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("segment");
        fs::write(&path, vec![7; FILE_BYTES as usize])?;
        let open_handle = RealFileSystem.open(&path)?;
        let mut unlinked_file = Files(&RealFileSystem).unlink(&path)?;
        assert!(!path.exists());
        let mut lengths_in_steps = vec![];
        while let Some(file) = unlinked_file {
            lengths_in_steps.push(open_handle.length()? / STEP_BYTES);
            unlinked_file = file.shrink(STEP_BYTES);
        }
        assert_eq!(lengths_in_steps, [3, 2, 1]);
        Ok(())
    }

    /// Such as a copy of the data directory that was made with `cp -al`.
    #[test]
    fn a_file_with_another_name_is_not_shrunk() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (path, link) = (dir.path().join("segment"), dir.path().join("link"));
        fs::write(&path, vec![7; FILE_BYTES as usize])?;
        for make_link in [fs::hard_link, std::os::unix::fs::symlink] {
            make_link(&path, &link)?;
            assert!(Files(&RealFileSystem).unlink(&link)?.is_none());
            assert_eq!((link.exists(), path.metadata()?.len()), (false, FILE_BYTES));
        }
        Ok(())
    }
}
