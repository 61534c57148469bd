//! Reads a snapshot file for another node or for a backup.

use super::error::{SnapshotError, io_error};
use crate::storage::wal::LogFile;
use std::{boxed::Box, path::PathBuf, sync::Arc, vec, vec::Vec};

/// A snapshot file that is being sent.
pub struct Outgoing {
    size: u64,
    file: Box<dyn LogFile>,
    path: PathBuf,
    _reader_guard: Arc<()>,
}

impl core::fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Outgoing").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Outgoing {
    /// The file is not deleted while `reader_guard` is held.
    pub(super) const fn new(
        size: u64,
        file: Box<dyn LogFile>,
        path: PathBuf,
        reader_guard: Arc<()>,
    ) -> Self {
        Self { size, file, path, _reader_guard: reader_guard }
    }

    /// The size of the file in bytes.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// Reads up to `bytes_max` bytes at `offset`. The result is empty at the end of the file.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn read(&self, offset: u64, bytes_max: usize) -> Result<Vec<u8>, SnapshotError> {
        let mut bytes = vec![0; bytes_max.min((self.size.saturating_sub(offset)) as usize)];
        let mut filled_len = 0;
        while filled_len < bytes.len() {
            match self.file.read_at(&mut bytes[filled_len..], offset + filled_len as u64) {
                Ok(0) => break,
                Ok(bytes_read) => filled_len += bytes_read,
                Err(error) => return Err(io_error("read", &self.path)(error)),
            }
        }
        bytes.truncate(filled_len);
        Ok(bytes)
    }
}
