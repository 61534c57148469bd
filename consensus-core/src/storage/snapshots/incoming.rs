//! A snapshot that is being received from another node.

use super::{
    error::{SnapshotError, io_error},
    format::SYNC_INTERVAL_BYTES,
};
use crate::{
    contract::replicated_log::Manifest,
    file_system::{LogFile, write_all},
};
use std::{boxed::Box, path::PathBuf};

/// A file that is written sequentially up to the manifest's size. The transfer is resumable: a
/// sender that reconnects continues at [`offset`](Self::offset).
pub struct Incoming {
    pub(super) manifest: Manifest,
    pub(super) file: Box<dyn LogFile>,
    pub(super) path: PathBuf,
    offset: u64,
    synced_offset: u64,
}

impl core::fmt::Debug for Incoming {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Incoming")
            .field("path", &self.path)
            .field("at", &self.offset)
            .finish_non_exhaustive()
    }
}

impl Incoming {
    pub(super) const fn new(manifest: Manifest, file: Box<dyn LogFile>, path: PathBuf) -> Self {
        Self { manifest, file, path, offset: 0, synced_offset: 0 }
    }

    /// The manifest that the sender announced.
    #[must_use]
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The number of bytes received so far.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        self.offset
    }

    /// Whether all bytes have been received.
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        self.offset == self.manifest.size
    }

    /// Writes `bytes` at [`offset`](Self::offset). Syncs periodically, to bound the amount of
    /// unsynced data.
    ///
    /// # Errors
    /// On an I/O error, or if the data exceeds the announced size.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        if bytes.len() as u64 > self.manifest.size - self.offset {
            return Err(SnapshotError::Damaged {
                file: self.path.clone(),
                offset: self.manifest.size,
                what: "more bytes arrived than were announced",
            });
        }
        write_all(&*self.file, bytes, self.offset).map_err(io_error("write", &self.path))?;
        self.offset += bytes.len() as u64;
        if self.offset - self.synced_offset >= SYNC_INTERVAL_BYTES {
            self.file.sync().map_err(io_error("sync", &self.path))?;
            self.synced_offset = self.offset;
        }
        Ok(())
    }
}
