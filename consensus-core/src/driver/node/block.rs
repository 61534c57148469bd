//! The format of one stored block.
//!
//! A block is a magic number, the LSN of the last record before it, one or more items, and a
//! checksum. An item is a kind byte, a 32-bit length and a payload. The checksum is seeded with the
//! block's number and the store's ID, so an intact block in the wrong place fails it too.
//!
//! Release 0.1.3 wrote neither the magic number nor the checksum.

use super::NodeError;
use crate::{DecodeError, Decoder, DiskId, Field, Lsn};
use alloc::vec::Vec;
use bytes::{Buf as _, Bytes};
use twox_hash::XxHash64;

/// Not a valid start of a block of 0.1.3, even with a flipped bit: no letter is near an item kind.
const MAGIC: &[u8] = b"NOV2";

pub(super) const RECORD_KIND: u8 = 1;
pub(super) const METADATA_KIND: u8 = 2;
/// A snapshot's ID and its whole state. Only release 0.1.3 wrote it.
pub(super) const WHOLE_SNAPSHOT_KIND: u8 = 3;
/// A part of the state of a snapshot or a checkpoint.
pub(super) const SNAPSHOT_PART_KIND: u8 = 4;
/// A snapshot's ID, and how many of the preceding parts make up its state.
pub(super) const SNAPSHOT_END_KIND: u8 = 5;
/// How many of the preceding parts make up the state of the newest checkpoint. With zero, the state
/// is in the protocol's record. Since release 0.1.5.
pub(super) const CHECKPOINT_END_KIND: u8 = 6;
/// The metadata of a node whose cluster has an ID. Older releases would not keep such clusters
/// apart, and reject this kind. Since release 0.1.5.
pub(super) const CLUSTER_METADATA_KIND: u8 = 7;

#[inline]
fn checksum(disk: DiskId, block_number: u64, bytes: &[u8]) -> [u8; 8] {
    let disk_bits = disk.0 as u64 ^ (disk.0 >> 64) as u64;
    // The write-ahead log's CRC-32C is fast only with CPU instructions whose detection needs `std`.
    XxHash64::oneshot(disk_bits.rotate_left(32) ^ block_number, bytes).to_le_bytes()
}

#[inline]
pub(super) fn begin(previous_lsn: Lsn, buffer: &mut Vec<u8>) {
    buffer.extend_from_slice(MAGIC);
    previous_lsn.put(buffer);
}

#[inline]
pub(super) fn seal(disk: DiskId, block_number: u64, buffer: &mut Vec<u8>) {
    let checksum = checksum(disk, block_number, buffer);
    buffer.extend_from_slice(&checksum);
}

pub(super) struct Block {
    pub(super) has_checksum: bool,
    pub(super) previous_lsn: Lsn,
    pub(super) items: Vec<(u8, Bytes)>,
}

impl Block {
    pub(super) fn parse(disk: DiskId, number: u64, mut bytes: Bytes) -> Result<Self, NodeError> {
        let has_checksum = bytes.starts_with(MAGIC);
        if has_checksum {
            let stored_checksum = bytes.split_off(bytes.len().saturating_sub(8).max(MAGIC.len()));
            if *stored_checksum != checksum(disk, number, &bytes) {
                return Err(NodeError::Damaged(
                    "a block fails its checksum: its bytes, its number or the store's ID has changed",
                ));
            }
            bytes.advance(MAGIC.len());
        }
        let last_kind = if has_checksum { CLUSTER_METADATA_KIND } else { WHOLE_SNAPSHOT_KIND };
        let what = "block";
        let mut input = Decoder::new(bytes);
        let previous_lsn = Lsn::take(&mut input)?;
        if previous_lsn.0 > u64::MAX / 2 {
            return Err(DecodeError::OutOfRange { what }.into());
        }
        let mut items = Vec::new();
        while items.is_empty() || input.remaining() > 0 {
            let kind = input.byte(what)?;
            if !(RECORD_KIND..=last_kind).contains(&kind) {
                return Err(DecodeError::UnknownKind { kind, what }.into());
            }
            let length = input.slice(4, what)?.get_u32_le();
            items.push((kind, input.slice(length as usize, what)?));
        }
        Ok(Self { has_checksum, previous_lsn, items })
    }
}
