//! Direct I/O: appends to a file that bypass the page cache.
//!
//! A running node rarely reads its log or snapshots. In the page cache they would only evict hot
//! data, and allocating and writing back the pages takes more than half of the CPU time of a large
//! write. The disk gets the same blocks either way, and the file still has to be synced.

use crate::file_system::{BLOCK, LogFile, write_all};
use std::{boxed::Box, io, vec::Vec};

const BLOCK_BYTES: usize = BLOCK as usize;

/// Maximum size of one write. Writes are sequential, so each must be large enough to amortize the
/// latency of a network disk.
const WRITE_BYTES_MAX: usize = 4 << 20;

/// Appends to one file in whole blocks.
pub(super) struct Appender {
    /// `None` if the file system does not support direct I/O.
    file: Option<Box<dyn LogFile>>,
    /// The contents of the file's last, partial block, which the next append rewrites.
    tail: Vec<u8>,
    buffer: AlignedBuffer,
}

impl Appender {
    /// `file` must be open for [direct writes](super::wal::FileSystem::open_direct), and contain
    /// only `contents` followed by zeros.
    pub(super) fn new(file: Option<Box<dyn LogFile>>, contents: &[u8]) -> Self {
        Self { file, tail: partial_block(contents).to_vec(), buffer: AlignedBuffer::default() }
    }

    /// Writes `pieces` at `offset`, where the last append ended, and pads with zeros up to `end`, a
    /// multiple of [`BLOCK`]. Returns false if direct I/O is unsupported; the caller must then use
    /// the page cache for this and all later writes.
    ///
    /// # Errors
    /// Any I/O error. Any part may have been written, and the next append must start at `offset`
    /// again.
    pub(super) fn append<'a>(
        &mut self,
        pieces: impl Iterator<Item = &'a [u8]>,
        offset: u64,
        end: u64,
    ) -> io::Result<bool> {
        let Some(file) = self.file.take() else {
            return Ok(false);
        };
        match self.write(&*file, pieces, offset, end) {
            // The file system requires a different alignment than it reported.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
            result => {
                self.file = Some(file);
                result.map(|()| true)
            }
        }
    }

    fn write<'a>(
        &mut self,
        file: &dyn LogFile,
        pieces: impl Iterator<Item = &'a [u8]>,
        offset: u64,
        end: u64,
    ) -> io::Result<()> {
        debug_assert_eq!(offset % BLOCK, self.tail.len() as u64);
        let mut aligned_offset = offset - self.tail.len() as u64;
        let write_len = usize::try_from(end - aligned_offset).unwrap_or(usize::MAX);
        let buffer = self.buffer.aligned_slice(write_len.min(WRITE_BYTES_MAX));
        let mut filled_len = self.tail.len();
        buffer[..filled_len].copy_from_slice(&self.tail);
        for mut piece in pieces {
            while !piece.is_empty() {
                if filled_len == buffer.len() {
                    write_all(file, buffer, aligned_offset)?;
                    (aligned_offset, filled_len) = (aligned_offset + filled_len as u64, 0);
                }
                let part;
                (part, piece) = piece.split_at(piece.len().min(buffer.len() - filled_len));
                buffer[filled_len..filled_len + part.len()].copy_from_slice(part);
                filled_len += part.len();
            }
        }
        let tail = partial_block(&buffer[..filled_len]).to_vec();
        while aligned_offset < end {
            let write_len = (end - aligned_offset).min(buffer.len() as u64) as usize;
            buffer[filled_len..write_len].fill(0);
            write_all(file, &buffer[..write_len], aligned_offset)?;
            (aligned_offset, filled_len) = (aligned_offset + write_len as u64, 0);
        }
        self.tail = tail;
        Ok(())
    }
}

/// The bytes after the last whole block.
fn partial_block(bytes: &[u8]) -> &[u8] {
    &bytes[bytes.len() / BLOCK_BYTES * BLOCK_BYTES..]
}

/// A reusable buffer that is aligned to [`BLOCK`].
#[derive(Default)]
struct AlignedBuffer(Vec<u8>);

impl AlignedBuffer {
    fn aligned_slice(&mut self, len: usize) -> &mut [u8] {
        if self.0.len() < len + BLOCK_BYTES {
            self.0 = std::vec![0; len.next_power_of_two() + BLOCK_BYTES];
        }
        let start = self.0.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        &mut self.0[start..start + len]
    }
}
