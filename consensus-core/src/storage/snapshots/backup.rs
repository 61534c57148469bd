//! Backups: snapshot files outside any node's data directory, verified against their checksums.

use super::{
    error::{SnapshotError, io_error},
    format::{Piece, Scanner},
};
use crate::{ClusterId, contract::replicated_log::Manifest, storage::wal::LogFile};
use bytes::Bytes;
use std::{
    borrow::ToOwned,
    boxed::Box,
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    vec::Vec,
};

const WHOLE_FILE: Range<u64> = 0..u64::MAX;

/// A verified snapshot file: the state of a replicated log at one index, including the client
/// sessions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Backup {
    file: PathBuf,
    /// The bytes of `file` that hold the snapshot.
    section: Range<u64>,
    cluster: ClusterId,
    manifest: Manifest,
    chunk_count: u64,
}

impl Backup {
    /// Reads the whole file and verifies its checksums. Blocks for as long as that takes.
    ///
    /// # Errors
    /// A description of the defect and its location.
    pub fn verify(file: &Path) -> Result<Self, SnapshotError> {
        let handle = File::open(file).map_err(io_error("open", file))?;
        Self::verify_open(handle, file)
    }

    /// Like [`verify`](Self::verify), for a file that is already open for reading. On some network
    /// shares, a locked file can be read only through the handle that holds the lock.
    ///
    /// # Errors
    /// The same as [`verify`](Self::verify).
    pub fn verify_open(handle: File, file: &Path) -> Result<Self, SnapshotError> {
        Self::verify_section(handle, file, WHOLE_FILE)
    }

    /// Like [`verify_open`](Self::verify_open), for a snapshot that is embedded in a larger file.
    /// The offsets in errors are relative to `section`.
    #[doc(hidden)]
    pub fn verify_section(
        handle: File,
        file: &Path,
        section: Range<u64>,
    ) -> Result<Self, SnapshotError> {
        let backup = Self::verify_any(handle, file, section)?;
        match backup.manifest.id.is_self_contained() {
            true => Ok(backup),
            false => Err(SnapshotError::NotSelfContained { file: backup.file }),
        }
    }

    /// Verifies a full snapshot or a checkpoint.
    fn verify_any(handle: File, file: &Path, section: Range<u64>) -> Result<Self, SnapshotError> {
        let (mut scanner, cluster) = open_scanner(handle, file, section.clone())?;
        let section = section.start..section.start + scanner.length();
        let mut chunk_count = 0;
        let manifest = loop {
            match scanner.next_piece()? {
                Piece::Chunk(_) => chunk_count += 1,
                Piece::Trailer(manifest) => break manifest,
            }
        };
        Ok(Self { file: file.to_owned(), section, cluster, manifest, chunk_count })
    }

    /// Verifies the snapshot that `manifest` describes in `snapshot_dir`, the snapshot directory of a
    /// stopped node. It may be a checkpoint. Modifies nothing.
    ///
    /// # Errors
    /// The same as [`verify`](Self::verify).
    pub fn in_folder(snapshot_dir: &Path, manifest: &Manifest) -> Result<Self, SnapshotError> {
        let file = snapshot_dir.join(super::file_name(manifest, super::COMPLETE_EXTENSION));
        let handle = File::open(&file).map_err(io_error("open", &file))?;
        let backup = Self::verify_any(handle, &file, WHOLE_FILE)?;
        if (backup.manifest.id, backup.manifest.index) == (manifest.id, manifest.index) {
            return Ok(backup);
        }
        Err(SnapshotError::Missing { dir: snapshot_dir.to_owned(), id: manifest.id })
    }

    /// The newest intact, self-contained snapshot in `snapshot_dir`, the snapshot directory of a stopped
    /// node. This is the state that remains if its log is unreadable. Returns `None` if there is
    /// none or the directory cannot be read. Modifies nothing.
    #[must_use]
    pub fn newest_in(snapshot_dir: &Path) -> Option<Self> {
        let entries = fs::read_dir(snapshot_dir).ok()?;
        let parse_entry = |entry: io::Result<fs::DirEntry>| {
            let file = entry.ok()?.path();
            let (index, _) = super::parse_stem(file.file_stem()?.to_str()?)?;
            let is_complete = file.extension()? == super::COMPLETE_EXTENSION;
            is_complete.then_some((index, file))
        };
        let mut snapshots: Vec<_> = entries.filter_map(parse_entry).collect();
        snapshots.sort_unstable();
        let mut newest_first = snapshots.iter().rev();
        newest_first.find_map(|(_, file)| Self::verify(file).ok())
    }

    /// The path of the file.
    #[must_use]
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// The same backup after its file was renamed to `file`.
    #[must_use]
    pub fn moved_to(self, file: &Path) -> Self {
        Self { file: file.to_owned(), ..self }
    }

    /// The cluster from which the backup was taken.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The backup's last applied index, the group's membership at that index, and its size in
    /// bytes.
    #[must_use]
    pub const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Reads the state in chunks. The iterator ends with an error if the file no longer reads as it
    /// did when it was verified, or if another backup has replaced it.
    ///
    /// # Errors
    /// If the file can no longer be opened.
    pub fn chunks(
        &self,
    ) -> Result<impl Iterator<Item = Result<Bytes, SnapshotError>> + Send + use<>, SnapshotError>
    {
        let handle = File::open(&self.file).map_err(io_error("open", &self.file))?;
        let (mut scanner, _) = open_scanner(handle, &self.file, self.section.clone())?;
        let verified_identity = (self.manifest.id, self.manifest.index);
        let (mut remaining_chunks, mut has_ended) = (self.chunk_count, false);
        Ok(core::iter::from_fn(move || {
            if has_ended {
                return None;
            }
            let piece = scanner.next_piece();
            has_ended = remaining_chunks == 0 || piece.is_err();
            remaining_chunks = remaining_chunks.saturating_sub(1);
            match piece {
                Ok(Piece::Chunk(chunk)) if !has_ended => Some(Ok(chunk)),
                // Only the trailer identifies the snapshot.
                Ok(Piece::Trailer(manifest))
                    if has_ended && (manifest.id, manifest.index) == verified_identity =>
                {
                    None
                }
                Ok(_) => {
                    has_ended = true;
                    Some(Err(scanner.changed_error()))
                }
                Err(error) => Some(Err(error)),
            }
        }))
    }
}

fn open_scanner(
    handle: File,
    file: &Path,
    section: Range<u64>,
) -> Result<(Scanner, ClusterId), SnapshotError> {
    Scanner::of_any_cluster(Box::new(ReadOnlySection(handle, section)), file.to_owned())
}

/// A read-only view of a section of a file, because backups may be on read-only storage.
struct ReadOnlySection(File, Range<u64>);

fn read_only_error<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl LogFile for ReadOnlySection {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let offset = self.1.start.saturating_add(offset);
        let read_len = self.1.end.saturating_sub(offset).min(bytes.len() as u64) as usize;
        loop {
            match self.0.read_at(&mut bytes[..read_len], offset) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }

    fn length(&self) -> io::Result<u64> {
        let end = self.0.metadata()?.len().min(self.1.end);
        Ok(end.saturating_sub(self.1.start))
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
        read_only_error()
    }

    fn sync(&self) -> io::Result<()> {
        read_only_error()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        read_only_error()
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        read_only_error()
    }
}
