//! The on-disk format: the identity file, the segment header, the write group header and the frame.
//! A *write group* is the data of one write and one sync. It is unrelated to a protocol group.
//!
//! All numbers are little-endian. A checksum covers the bytes that follow it in its header or
//! frame. The checksums of a write group start from a *seed* that is not stored with it, so bytes
//! at the wrong location fail verification.
//!
//! ```text
//! segment header ── crc ──▶ seed of every group in the segment
//!   (cluster, node, disk, boot, number)      │ + offset + sequence
//!                                            ▼
//!                              group start ──▶ frame crc ──▶ frame crc ──▶ … ──▶ tail
//!                                    └───────▶ group header crc (covers the tail)
//! ```
//!
//! A write group that is copied to another offset, segment, disk, node, cluster or boot therefore
//! fails its checksum, although no frame spends sixty bytes on identifiers.

mod group;
mod headers;

pub(super) use group::{EncodedGroup, Frame, GroupBuffer, GroupHeader};
pub(super) use headers::{GroupPosition, SegmentHeader, StoredIdentity};

use std::string::String;

/// The format version that this build writes. It is the only version of segments so far.
pub(super) const VERSION: u16 = 1;
/// The version of an identity file that has the same layout, but whose log release 0.1.0 must not
/// open. That release accepts only version 1.
pub(super) const NO_DOWNGRADE_VERSION: u16 = 2;
/// Write groups start at multiples of this size, so that a sector that is being written never
/// contains acknowledged data.
pub(super) const SECTOR_BYTES: u64 = 512;
/// The maximum size of any file of a log.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 30;

pub(super) const IDENTITY_FILE: &str = "identity";
pub(super) const IDENTITY_TEMP_FILE: &str = "identity.new";
pub(super) const LOCK_FILE: &str = "lock";
pub(super) const RESERVE_FILE: &str = "reserve";
pub(super) const SEGMENT_TEMP_FILE: &str = "segment.new";

/// The file name of a segment. Names sort in the order of the segment numbers.
pub(super) fn segment_name(number: u64) -> String {
    std::format!("{number:016x}.wal")
}

/// Parses a segment's file name. Returns `None` for any other file.
pub(super) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal")?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    (segment_name(number) == name).then_some(number)
}

pub(super) const fn align_to_sector(offset: u64) -> u64 {
    offset.next_multiple_of(SECTOR_BYTES)
}

fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes(bytes[offset..offset + 2].try_into().expect("two bytes"))
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}

fn u128_at(bytes: &[u8], offset: usize) -> u128 {
    u128::from_le_bytes(bytes[offset..offset + 16].try_into().expect("sixteen bytes"))
}

/// Why bytes failed to decode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Flaw {
    /// Torn, corrupt or never written.
    Corrupt(&'static str),
    /// The checksum is valid but the content is not, which a crash cannot cause.
    InvalidContent(&'static str),
    /// An unsupported format version.
    Version(u16),
}
