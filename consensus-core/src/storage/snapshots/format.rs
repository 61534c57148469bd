//! The snapshot file format. Sizes are in bytes.
//!
//! ```text
//! header   magic 8 │ cluster 16 │ version 4 │ crc 4
//! frame    length 4 │ crc 4 │ chunk                        … one frame per chunk
//! trailer  ff ff ff ff │ crc 4 │ length 4 │ manifest, frame count
//! ```
//!
//! A frame's checksum also covers its number and its length, so reordered frames are detected. The
//! trailer has the frame count, so missing frames are detected. The file has no node-specific
//! fields, and a copy on another node is byte-identical.

use super::error::{SnapshotError, io_error};
use crate::{
    ClusterId, Decoder, Field,
    contract::replicated_log::{Manifest, SnapshotId},
    file_system::{BLOCK, LogFile, write_all},
    storage::direct::Appender,
    wire,
};
use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use std::{
    boxed::Box,
    path::{Path, PathBuf},
    string::ToString,
    vec,
    vec::Vec,
};

const MAGIC: [u8; 8] = *b"CSNAPSHT";
/// The format version of a full snapshot.
const VERSION_FULL: u32 = 1;
/// The newest version. Only checkpoints have it, so that earlier releases reject exactly those.
const VERSION_NEWEST: u32 = 2;
const HEADER_BYTES: usize = 32;
/// Takes the place of a frame's length to mark the trailer.
const TRAILER_MARKER: u32 = u32::MAX;
/// The size of the trailer before its manifest.
const TRAILER_PREFIX_BYTES: u64 = 12;
/// The size of the read buffer.
const READ_BUFFER_BYTES: usize = 256 << 10;
/// The size of the write buffer. It is large because every direct write waits for the disk.
const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// Bounds the amount of unsynced data. Otherwise a sync of the log on the same disk could have to
/// wait for all of it.
pub(super) const SYNC_INTERVAL_BYTES: u64 = 2 << 20;

fn frame_crc(frame_number: u64, length: u32, bytes: &[u8]) -> u32 {
    let seed = crc32c_append(crc32c(&frame_number.to_le_bytes()), &length.to_le_bytes());
    crc32c_append(seed, bytes)
}

/// Writes a snapshot file sequentially, syncing periodically.
pub(super) struct Writer<'a> {
    file: &'a dyn LogFile,
    direct_appender: Appender,
    path: &'a Path,
    /// File lengths to avoid: those of the corrupt file that this one replaces.
    avoided_lengths: Vec<u64>,
    buffer: Vec<u8>,
    offset: u64,
    synced_offset: u64,
}

impl<'a> Writer<'a> {
    /// `direct_file` is a handle to the same file for direct I/O, if that is available.
    pub(super) fn new(
        (file, direct_file): (&'a dyn LogFile, Option<Box<dyn LogFile>>),
        path: &'a Path,
        avoided_lengths: Vec<u64>,
    ) -> Self {
        Self {
            file,
            direct_appender: Appender::new(direct_file, &[]),
            path,
            avoided_lengths,
            buffer: Vec::new(),
            offset: 0,
            synced_offset: 0,
        }
    }

    /// Writes and syncs the whole file, and returns its length. Stops without a sync if
    /// `should_continue` returns `false` after a chunk.
    pub(super) fn write(
        mut self,
        cluster: ClusterId,
        manifest: &Manifest,
        chunks: impl Iterator<Item = Bytes>,
        should_continue: impl Fn() -> bool,
    ) -> Result<u64, SnapshotError> {
        let path = self.path;
        let stopped_error = || {
            let file = path.into();
            Err(SnapshotError::Stopped { file })
        };
        self.buffer.extend_from_slice(&MAGIC);
        self.buffer.extend_from_slice(&cluster.0.to_le_bytes());
        let version = match manifest.id.is_checkpoint() {
            true => VERSION_NEWEST,
            false => VERSION_FULL,
        };
        self.buffer.extend_from_slice(&version.to_le_bytes());
        let crc = crc32c(&self.buffer);
        self.buffer.extend_from_slice(&crc.to_le_bytes());
        let mut frame_number = 0;
        for chunk in chunks {
            if !should_continue() {
                return stopped_error();
            }
            let length = u32::try_from(chunk.len()).unwrap_or(TRAILER_MARKER);
            assert!(length < TRAILER_MARKER, "a snapshot chunk must be smaller than 4 GiB");
            self.buffer.extend_from_slice(&length.to_le_bytes());
            let crc = frame_crc(frame_number, length, &chunk);
            self.buffer.extend_from_slice(&crc.to_le_bytes());
            self.buffer.extend_from_slice(&chunk);
            frame_number += 1;
            if self.buffer.len() >= WRITE_BUFFER_BYTES {
                self.flush()?;
            }
        }
        if !should_continue() {
            return stopped_error();
        }
        let trailer = self.encode_trailer(manifest, frame_number);
        let length = trailer.len() as u32;
        self.buffer.extend_from_slice(&TRAILER_MARKER.to_le_bytes());
        let crc = frame_crc(u64::MAX, length, &trailer);
        self.buffer.extend_from_slice(&crc.to_le_bytes());
        self.buffer.extend_from_slice(&length.to_le_bytes());
        self.buffer.extend_from_slice(&trailer);
        self.flush()?;
        // Direct writes have padded the last block.
        if self.file.length().map_err(io_error("read", path))? > self.offset {
            self.file.set_len(self.offset).map_err(io_error("cut", path))?;
        }
        self.file.sync().map_err(io_error("sync", self.path))?;
        Ok(self.offset)
    }

    /// Encodes the trailer's body: the manifest and the frame count. Readers ignore the manifest's
    /// size and use the file's length, so the size can be set to a longer varint to avoid a length
    /// in `avoided_lengths`.
    fn encode_trailer(&self, manifest: &Manifest, frame_count: u64) -> Vec<u8> {
        let body_offset = self.offset + self.buffer.len() as u64 + TRAILER_PREFIX_BYTES;
        let encode_with_size = |size| {
            let mut trailer = Vec::new();
            let manifest = manifest.clone();
            Manifest { size, ..manifest }.put(&mut trailer);
            wire::put_varint(frame_count, &mut trailer);
            trailer
        };
        let has_allowed_length = |trailer: &Vec<u8>| {
            !self.avoided_lengths.contains(&(body_offset + trailer.len() as u64))
        };
        let longer_trailers = [u64::MAX, u64::from(u32::MAX)].into_iter().map(encode_with_size);
        let trailer = encode_with_size(manifest.size);
        match has_allowed_length(&trailer) {
            true => trailer,
            false => longer_trailers.into_iter().find(has_allowed_length).unwrap_or(trailer),
        }
    }

    fn flush(&mut self) -> Result<(), SnapshotError> {
        let (bytes, end) = (&self.buffer[..], self.offset + self.buffer.len() as u64);
        let blocks_end = end.next_multiple_of(BLOCK);
        let result = match self.direct_appender.append([bytes].into_iter(), self.offset, blocks_end)
        {
            Ok(false) => write_all(self.file, bytes, self.offset),
            result => result.map(drop),
        };
        result.map_err(io_error("write", self.path))?;
        self.offset = end;
        self.buffer.clear();
        self.buffer.shrink_to(WRITE_BUFFER_BYTES * 2);
        if self.offset - self.synced_offset >= SYNC_INTERVAL_BYTES {
            self.file.sync().map_err(io_error("sync", self.path))?;
            self.synced_offset = self.offset;
        }
        Ok(())
    }
}

/// Reads a snapshot file sequentially and returns only data whose checksum is valid.
pub(super) struct Scanner {
    file: Box<dyn LogFile>,
    path: PathBuf,
    length: u64,
    /// The offset of the next frame.
    offset: u64,
    frame_number: u64,
    buffer: Vec<u8>,
    /// The range of the file that is in `buffer`.
    buffered_range: core::ops::Range<u64>,
}

/// A chunk or the trailer.
pub(super) enum Piece {
    Chunk(Bytes),
    Trailer(Manifest),
}

impl Scanner {
    /// Reads the header and checks that the file belongs to `cluster`.
    pub(super) fn new(
        file: Box<dyn LogFile>,
        path: PathBuf,
        cluster: ClusterId,
    ) -> Result<Self, SnapshotError> {
        let (scanner, file_cluster) = Self::of_any_cluster(file, path)?;
        if file_cluster == cluster {
            return Ok(scanner);
        }
        Err(SnapshotError::Foreign {
            file: scanner.path,
            expected: cluster.to_string(),
            found: file_cluster.to_string(),
        })
    }

    /// Reads the header, and also returns the cluster that it names.
    pub(super) fn of_any_cluster(
        file: Box<dyn LogFile>,
        path: PathBuf,
    ) -> Result<(Self, ClusterId), SnapshotError> {
        let length = file.length().map_err(io_error("read", &path))?;
        let mut scanner = Self {
            file,
            path,
            length,
            offset: 0,
            frame_number: 0,
            buffer: Vec::new(),
            buffered_range: 0..0,
        };
        let header = scanner.read_bytes(HEADER_BYTES)?;
        let (body, crc) = header.split_at(HEADER_BYTES - 4);
        if body[..8] != MAGIC || crc32c(body).to_le_bytes() != *crc {
            return Err(scanner.damage_error(0, "it does not begin like a snapshot"));
        }
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&body[8..24]);
        let version = u32::from_le_bytes([body[24], body[25], body[26], body[27]]);
        if version > VERSION_NEWEST {
            return Err(SnapshotError::Version {
                file: scanner.path,
                found: version,
                known: VERSION_NEWEST,
            });
        }
        Ok((scanner, ClusterId(u128::from_le_bytes(cluster))))
    }

    /// The length of the file in bytes.
    pub(super) const fn length(&self) -> u64 {
        self.length
    }

    /// Reads the manifest from the trailer without reading the frames. Returns `None` if the last
    /// [`READ_BUFFER_BYTES`] bytes hold no valid trailer.
    pub(super) fn find_trailer(mut self) -> Option<Manifest> {
        self.offset = self.offset.max(self.length.saturating_sub(READ_BUFFER_BYTES as u64));
        let tail = self.read_bytes((self.length - self.offset) as usize).ok()?;
        // The trailer stores its length at its start, so try every position from the end.
        (0..tail.len()).rev().find_map(|start| {
            let rest = tail[start..].strip_prefix(&TRAILER_MARKER.to_le_bytes())?;
            let (crc, rest) = rest.split_first_chunk()?;
            let (length, body) = rest.split_first_chunk()?;
            let length = u32::from_le_bytes(*length);
            let is_valid = length as usize == body.len()
                && frame_crc(u64::MAX, length, body) == u32::from_le_bytes(*crc);
            let body = is_valid.then(|| tail.slice_ref(body))?;
            let manifest = Manifest::take(&mut Decoder::new(body)).ok()?;
            Some(Manifest { size: self.length, ..manifest })
        })
    }

    /// Reads all frames, and checks their checksums and the snapshot's ID.
    pub(super) fn verify(mut self, id: SnapshotId) -> Result<Manifest, SnapshotError> {
        loop {
            match self.next_piece()? {
                Piece::Chunk(_) => {}
                Piece::Trailer(manifest) if manifest.id == id => return Ok(manifest),
                Piece::Trailer(_) => {
                    return Err(self.damage_error(0, "its contents do not match its file name"));
                }
            }
        }
    }

    /// The error for a file that has changed since it was verified.
    pub(super) fn changed_error(&self) -> SnapshotError {
        self.damage_error(self.offset, "it was changed while it was read")
    }

    fn damage_error(&self, offset: u64, problem: &'static str) -> SnapshotError {
        // A snapshot that has been pruned meanwhile shrinks.
        if self.file.is_at(&self.path).is_ok_and(|exists| !exists) {
            return io_error("read", &self.path)(std::io::ErrorKind::NotFound.into());
        }
        SnapshotError::Damaged { file: self.path.clone(), offset, what: problem }
    }

    /// Reads the next chunk or the trailer, which must be the end of the file.
    pub(super) fn next_piece(&mut self) -> Result<Piece, SnapshotError> {
        let frame_offset = self.offset;
        let frame_header = self.read_bytes(8)?;
        let length = u32::from_le_bytes([
            frame_header[0],
            frame_header[1],
            frame_header[2],
            frame_header[3],
        ]);
        let crc = u32::from_le_bytes([
            frame_header[4],
            frame_header[5],
            frame_header[6],
            frame_header[7],
        ]);
        if length == TRAILER_MARKER {
            return self.read_trailer(frame_offset, crc).map(Piece::Trailer);
        }
        let chunk = self.read_bytes(length as usize)?;
        if frame_crc(self.frame_number, length, &chunk) != crc {
            return Err(self.damage_error(frame_offset, "a chunk's checksum is wrong"));
        }
        self.frame_number += 1;
        Ok(Piece::Chunk(chunk))
    }

    fn read_trailer(&mut self, frame_offset: u64, crc: u32) -> Result<Manifest, SnapshotError> {
        let length_bytes = self.read_bytes(4)?;
        let length = u32::from_le_bytes([
            length_bytes[0],
            length_bytes[1],
            length_bytes[2],
            length_bytes[3],
        ]);
        let trailer = self.read_bytes(length as usize)?;
        if frame_crc(u64::MAX, length, &trailer) != crc {
            return Err(self.damage_error(frame_offset, "the checksum of its trailer is wrong"));
        }
        let mut input = Decoder::new(trailer);
        let manifest = Manifest::take(&mut input);
        let frame_count = input.varint("frames");
        match (manifest, frame_count) {
            (Ok(mut manifest), Ok(frame_count)) if frame_count == self.frame_number => {
                if self.offset != self.length || input.remaining() > 0 {
                    return Err(self.damage_error(self.offset, "something follows its end"));
                }
                manifest.size = self.length;
                Ok(manifest)
            }
            _ => Err(self.damage_error(frame_offset, "its trailer does not match its contents")),
        }
    }

    /// Reads the next `len` bytes. Rejects a length that extends past the end of the file.
    fn read_bytes(&mut self, len: usize) -> Result<Bytes, SnapshotError> {
        let end = self.offset + len as u64;
        if end > self.length {
            return Err(self.damage_error(self.offset, "it ends too early"));
        }
        if len >= READ_BUFFER_BYTES {
            let mut bytes = vec![0; len];
            self.read_exact_at(&mut bytes, self.offset)?;
            self.offset = end;
            return Ok(bytes.into());
        }
        if self.offset < self.buffered_range.start || end > self.buffered_range.end {
            let fill_len = (self.length - self.offset).min(READ_BUFFER_BYTES as u64) as usize;
            let mut buffer = core::mem::take(&mut self.buffer);
            buffer.resize(fill_len, 0);
            self.read_exact_at(&mut buffer, self.offset)?;
            self.buffered_range = self.offset..self.offset + fill_len as u64;
            self.buffer = buffer;
        }
        let buffer_offset = (self.offset - self.buffered_range.start) as usize;
        self.offset = end;
        Ok(Bytes::copy_from_slice(&self.buffer[buffer_offset..buffer_offset + len]))
    }

    fn read_exact_at(&self, mut bytes: &mut [u8], mut offset: u64) -> Result<(), SnapshotError> {
        while !bytes.is_empty() {
            match self.file.read_at(bytes, offset) {
                Ok(0) => return Err(self.damage_error(offset, "it ends too early")),
                Ok(bytes_read) => {
                    bytes = &mut bytes[bytes_read..];
                    offset += bytes_read as u64;
                }
                Err(error) => return Err(io_error("read", &self.path)(error)),
            }
        }
        Ok(())
    }
}
