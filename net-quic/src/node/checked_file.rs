//! Small files that are replaced as a whole, and end with a checksum.

use super::{
    StartError,
    directory::{DataDirectory, map_io_error, replace_file},
};
use bytes::Bytes;
use consensus_core::{
    Wire,
    storage::{stage_file, wal::FileSystem},
};
use ring::digest::{SHA256, digest};
use std::{
    io::{self, ErrorKind},
    path::Path,
};

const CHECKSUM_BYTES: usize = 8;
const FILE_BYTES_MAX: u64 = 16 << 20;

/// One kind of such a file.
pub(super) struct CheckedFile {
    pub(super) name: &'static str,
    /// The advice for an operator whose file is damaged.
    pub(super) remedy: &'static str,
}

impl CheckedFile {
    /// Returns `None` if `dir` has no such file. Blocks on the disk.
    pub(super) fn read<T: Wire>(
        &self,
        files: &dyn FileSystem,
        dir: &Path,
    ) -> Result<Option<T>, StartError> {
        let path = dir.join(self.name);
        let mut bytes = match files.read(&path, FILE_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read_result => Bytes::from(read_result.map_err(map_io_error("read", &path))?),
        };
        let checksum = bytes.split_off(bytes.len().saturating_sub(CHECKSUM_BYTES));
        let is_intact = digest(&SHA256, &bytes).as_ref()[..CHECKSUM_BYTES] == checksum[..];
        match T::decode(bytes) {
            Ok(content) if is_intact => Ok(Some(content)),
            _ => {
                let message = format!("it is damaged. {}", self.remedy);
                Err(map_io_error("read", &path)(io::Error::new(ErrorKind::InvalidData, message)))
            }
        }
    }

    /// Replaces the file atomically and durably. Blocks on the disk.
    pub(super) fn write(&self, directory: &DataDirectory, content: &impl Wire) -> io::Result<()> {
        let (temp_name, bytes) = (format!("{}.new", self.name), encode_with_checksum(content));
        replace_file(&*directory.files, &directory.dir, (self.name, &temp_name), &bytes)
    }

    /// Overwrites the file in place, without a sync. The content survives a crash of the process. After
    /// a power loss, the file may be older, damaged or missing.
    pub(super) fn overwrite(
        &self,
        directory: &DataDirectory,
        content: &impl Wire,
    ) -> io::Result<()> {
        let (path, bytes) = (directory.dir.join(self.name), encode_with_checksum(content));
        let file = match directory.files.open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => directory.files.create(&path)?,
            result => result?,
        };
        if file.write_at(&bytes, 0)? < bytes.len() {
            return Err(ErrorKind::WriteZero.into());
        }
        if file.length()? > bytes.len() as u64 {
            file.set_len(bytes.len() as u64)?;
        }
        Ok(())
    }

    /// Like [`write`](Self::write), but the caller syncs the directory.
    pub(super) fn stage(&self, directory: &DataDirectory, content: &impl Wire) -> io::Result<()> {
        let (path, bytes) = (directory.dir.join(self.name), encode_with_checksum(content));
        stage_file(&*directory.files, &path.with_extension("new"), &path, &bytes)
    }
}

fn encode_with_checksum(content: &impl Wire) -> Vec<u8> {
    let mut bytes = Vec::new();
    content.encode(&mut bytes);
    let checksum = digest(&SHA256, &bytes);
    bytes.extend_from_slice(&checksum.as_ref()[..CHECKSUM_BYTES]);
    bytes
}

/// Whether a write has failed for lack of space.
pub(super) fn is_disk_full(error: &io::Error) -> bool {
    use ErrorKind::{QuotaExceeded, StorageFull, WriteZero};
    matches!(error.kind(), StorageFull | QuotaExceeded | WriteZero)
}
