//! File format of a shard backup.
//!
//! ```text
//! magic 8 │ version 4
//! frame    length 4 │ cluster 16, shards 4 │ check 8
//! frame    length 4 │ keys with their values │ check 8      … one for each page of a scan
//! end      0        │ check 8
//! ```
//!
//! Each check is a prefix of the SHA-256 of all preceding bytes, so missing or reordered frames are
//! detected.

use super::super::{SnapshotError, io_error};
use bytes::Bytes;
use consensus_core::{ClusterId, Decoder, Field};
use ring::digest::{Context, SHA256};
use std::{
    fs::File,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

pub(super) const MAGIC: [u8; 8] = *b"CSHARDBK";
const VERSION: u32 = 1;
const CHECKSUM_BYTES: usize = 8;

/// Key-value pairs. A `None` value is a deleted key, which only backups up to release 0.1.4 list.
pub(super) type Page = Vec<(Bytes, Option<Bytes>)>;

fn checksum(digest: &Context) -> [u8; CHECKSUM_BYTES] {
    let full_digest = digest.clone().finish();
    std::array::from_fn(|index| full_digest.as_ref()[index])
}

/// Encodes a file incrementally.
pub(super) struct Writer(Context);

impl Writer {
    /// Returns the writer and the file header.
    pub(super) fn begin(cluster: ClusterId, shard_count: u32) -> (Self, Vec<u8>) {
        let mut writer = Self(Context::new(&SHA256));
        let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
        writer.0.update(&bytes);
        let header = [&cluster.0.to_le_bytes()[..], &shard_count.to_le_bytes()].concat();
        bytes.extend(writer.encode_frame(&header));
        (writer, bytes)
    }

    pub(super) fn encode_page(&mut self, page: &Page) -> Vec<u8> {
        let mut body = Vec::new();
        page.put(&mut body);
        self.encode_frame(&body)
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        self.encode_frame(&[])
    }

    fn encode_frame(&mut self, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len()).expect("a page fits into one response");
        let mut frame = [&length.to_le_bytes(), body].concat();
        self.0.update(&frame);
        let frame_checksum = checksum(&self.0);
        self.0.update(&frame_checksum);
        frame.extend(frame_checksum);
        frame
    }
}

/// Reads a file sequentially, returning only data whose checksum has been verified.
pub(super) struct Reader {
    file: File,
    path: PathBuf,
    length: u64,
    offset: u64,
    digest: Context,
}

impl Reader {
    /// Reads the header. Also returns the source cluster and its number of shards.
    pub(super) fn begin(file: File, path: &Path) -> Result<(Self, ClusterId, u32), SnapshotError> {
        let length = file.metadata().map_err(io_error("read", path))?.len();
        let mut reader =
            Self { file, path: path.to_owned(), length, offset: 0, digest: Context::new(&SHA256) };
        if reader.read_bytes(MAGIC.len())? != MAGIC {
            return Err(reader.damage_error(0, "it does not begin like a backup of shards"));
        }
        let version = reader.read_u32()?;
        // Every version has this frame. Verify it first, so that corruption is not reported as a
        // newer format.
        let header = reader.read_frame()?;
        if version > VERSION {
            let (file, supported_version) = (reader.path, VERSION);
            return Err(SnapshotError::Version { file, found: version, known: supported_version });
        }
        let fields = header.split_first_chunk();
        let fields = fields
            .and_then(|(cluster, shard_count)| Some((*cluster, shard_count.try_into().ok()?)));
        let (cluster, shard_count) =
            fields.ok_or_else(|| reader.damage_error(0, "it has no header"))?;
        let cluster = ClusterId(u128::from_le_bytes(cluster));
        Ok((reader, cluster, u32::from_le_bytes(shard_count)))
    }

    /// Returns the next page, or `None` at the end marker, which must be the end of the file.
    pub(super) fn read_page(&mut self) -> Result<Option<Page>, SnapshotError> {
        let frame_offset = self.offset;
        let body = self.read_frame()?;
        if !body.is_empty() {
            let page = Page::take(&mut Decoder::new(body.into())).map(Some);
            return page.map_err(|_| self.damage_error(frame_offset, "its keys cannot be read"));
        }
        match self.offset == self.length {
            true => Ok(None),
            false => Err(self.damage_error(self.offset, "something follows its end")),
        }
    }

    /// The checksum of everything read so far.
    pub(super) fn checksum(&self) -> [u8; CHECKSUM_BYTES] {
        checksum(&self.digest)
    }

    /// The file size in bytes.
    pub(super) const fn length(&self) -> u64 {
        self.length
    }

    pub(super) fn damage_error(&self, offset: u64, description: &'static str) -> SnapshotError {
        let file = self.path.clone();
        SnapshotError::Damaged { file, offset, what: description }
    }

    fn read_frame(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let frame_offset = self.offset;
        let length = self.read_u32()?;
        let body = self.read_bytes(length as usize)?;
        let expected_checksum = self.checksum();
        match self.read_bytes(CHECKSUM_BYTES)? == expected_checksum {
            true => Ok(body),
            false => Err(self.damage_error(frame_offset, "a checksum does not match")),
        }
    }

    fn read_u32(&mut self) -> Result<u32, SnapshotError> {
        let bytes = self.read_bytes(4)?;
        Ok(u32::from_le_bytes(std::array::from_fn(|index| bytes[index])))
    }

    fn read_bytes(&mut self, byte_count: usize) -> Result<Vec<u8>, SnapshotError> {
        // Check before allocating: the length may be corrupt.
        if byte_count as u64 > self.length - self.offset {
            return Err(self.damage_error(self.offset, "it ends early"));
        }
        let mut bytes = vec![0; byte_count];
        let read_result = self.file.read_exact_at(&mut bytes, self.offset);
        read_result.map_err(io_error("read", &self.path))?;
        self.digest.update(&bytes);
        self.offset += byte_count as u64;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    /// A file written by release 0.1.1. Every later release must be able to read it.
    const VERSION_1: &[u8] = b"CSHARDBK\x01\0\0\0\x14\0\0\0\x07\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03\0\0\0\xbc\xa5\x5f\x93\x04Su\xcd\
        \x15\0\0\0\x02\x07deleted\0\x03key\x01\x05value\x60\x8f\x14j\x9c\x8a\x10v\0\0\0\0\x40\x3d\x3d\x33\x3b\x87Z\xd5";

    fn page() -> Page {
        vec![("deleted".into(), None), ("key".into(), Some("value".into()))]
    }

    fn read(
        directory: &TempDir,
        bytes: &[u8],
    ) -> Result<(ClusterId, u32, Vec<Page>), SnapshotError> {
        let path = directory.path().join("shards.backup");
        std::fs::write(&path, bytes).expect("there is room");
        let file = File::open(&path).expect("it was written");
        let (mut reader, cluster, shard_count) = Reader::begin(file, &path)?;
        let pages = std::iter::from_fn(|| reader.read_page().transpose());
        Ok((cluster, shard_count, pages.collect::<Result<_, _>>()?))
    }

    #[test]
    fn version_1_is_written_and_read() {
        let (mut writer, mut bytes) = Writer::begin(ClusterId(7), 3);
        bytes.extend(writer.encode_page(&page()));
        bytes.extend(writer.finish());
        assert_eq!(bytes, VERSION_1);
        let decoded = read(&tempfile::tempdir().unwrap(), VERSION_1);
        assert_eq!(decoded, Ok((ClusterId(7), 3, vec![page()])));
    }

    #[test]
    fn any_byte_that_is_changed_missing_or_added_is_damage() {
        let directory = tempfile::tempdir().unwrap();
        let is_damaged =
            |bytes: &[u8]| matches!(read(&directory, bytes), Err(SnapshotError::Damaged { .. }));
        for offset in 0..VERSION_1.len() {
            let mut bytes = VERSION_1.to_vec();
            bytes[offset] ^= 0x80;
            assert!(is_damaged(&bytes) && is_damaged(&VERSION_1[..offset]), "byte {offset}");
        }
        assert!(is_damaged(&[VERSION_1, b"\n"].concat()));
    }
}
