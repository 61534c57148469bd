//! The identity file and the segment header.

use super::{
    Flaw, NO_DOWNGRADE_VERSION, VERSION, align_to_sector, u16_at, u32_at, u64_at, u128_at,
};
use crate::{Boot, ClusterId, DiskId, GroupId, Lsn, NodeId};
use std::vec::Vec;

const IDENTITY_MAGIC: [u8; 8] = *b"agreenod";
const SEGMENT_MAGIC: [u8; 8] = *b"agreelog";
const IDENTITY_LENGTH: usize = 72;
const SEGMENT_HEADER_BYTES: usize = 88;
const POSITION_ENTRY_BYTES: usize = 20;

/// The content of the identity file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in super::super) struct StoredIdentity {
    /// [`VERSION`] or [`NO_DOWNGRADE_VERSION`].
    pub(in super::super) version: u16,
    pub(in super::super) cluster: ClusterId,
    pub(in super::super) node: NodeId,
    pub(in super::super) disk: DiskId,
    /// The incarnation of the last start. Zero before the first start.
    pub(in super::super) boot: Boot,
    /// The newest segment that may contain write groups. Zero before the first start.
    pub(in super::super) segment: u64,
    /// The sequence number of a write group that is known to be durable, or zero.
    pub(in super::super) sequence: u64,
}

impl StoredIdentity {
    pub(in super::super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(IDENTITY_LENGTH);
        out.extend_from_slice(&IDENTITY_MAGIC);
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.version.to_le_bytes());
        out.extend_from_slice(&self.node.0.to_le_bytes());
        out.extend_from_slice(&self.boot.0.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.cluster.0.to_le_bytes());
        out.extend_from_slice(&self.disk.0.to_le_bytes());
        out.extend_from_slice(&self.segment.to_le_bytes());
        out.extend_from_slice(&self.sequence.to_le_bytes());
        let crc = crc32c::crc32c(&out[12..]);
        out[8..12].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub(in super::super) fn decode(bytes: &[u8]) -> Result<Self, Flaw> {
        if bytes.len() < 14 || bytes[..8] != IDENTITY_MAGIC {
            return Err(Flaw::Corrupt("not an identity file"));
        }
        let version = u16_at(bytes, 12);
        if bytes.len() != IDENTITY_LENGTH && version <= NO_DOWNGRADE_VERSION {
            return Err(Flaw::Corrupt("wrong length"));
        }
        if crc32c::crc32c(&bytes[12..]) != u32_at(bytes, 8) {
            return Err(Flaw::Corrupt("wrong checksum"));
        }
        if !(VERSION..=NO_DOWNGRADE_VERSION).contains(&version) {
            return Err(Flaw::Version(version));
        }
        Ok(Self {
            version,
            node: NodeId(u16_at(bytes, 14)),
            boot: Boot(u32_at(bytes, 16)),
            cluster: ClusterId(u128_at(bytes, 24)),
            disk: DiskId(u128_at(bytes, 40)),
            segment: u64_at(bytes, 56),
            sequence: u64_at(bytes, 64),
        })
    }
}

/// The position of one protocol group when a segment was created, stored in the segment's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in super::super) struct GroupPosition {
    pub(in super::super) group: GroupId,
    /// The group's newest LSN in older segments.
    pub(in super::super) last_lsn: Lsn,
    /// The group's records before this LSN were released.
    pub(in super::super) released_before: Lsn,
}

/// A segment's header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in super::super) struct SegmentHeader {
    pub(in super::super) cluster: ClusterId,
    pub(in super::super) node: NodeId,
    pub(in super::super) disk: DiskId,
    pub(in super::super) boot: Boot,
    pub(in super::super) number: u64,
    /// The end offset of the previous segment. Zero for the first segment of a disk.
    pub(in super::super) previous_end: u64,
    /// The sequence number of the last write group before this segment.
    pub(in super::super) sequence: u64,
    /// The checksum of that write group.
    pub(in super::super) chain_crc: u32,
    pub(in super::super) positions: Vec<GroupPosition>,
}

impl SegmentHeader {
    /// Returns the encoded header and the checksum seed for the segment's write groups.
    pub(in super::super) fn encode(&self) -> (Vec<u8>, u32) {
        let length = SEGMENT_HEADER_BYTES + POSITION_ENTRY_BYTES * self.positions.len();
        let mut out = Vec::with_capacity(align_to_sector(length as u64) as usize);
        out.extend_from_slice(&SEGMENT_MAGIC);
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&(length as u32).to_le_bytes());
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&self.node.0.to_le_bytes());
        out.extend_from_slice(&self.boot.0.to_le_bytes());
        out.extend_from_slice(&self.cluster.0.to_le_bytes());
        out.extend_from_slice(&self.disk.0.to_le_bytes());
        out.extend_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&self.previous_end.to_le_bytes());
        out.extend_from_slice(&self.sequence.to_le_bytes());
        out.extend_from_slice(&self.chain_crc.to_le_bytes());
        out.extend_from_slice(&(self.positions.len() as u32).to_le_bytes());
        for position in &self.positions {
            out.extend_from_slice(&position.group.0.to_le_bytes());
            out.extend_from_slice(&position.last_lsn.0.to_le_bytes());
            out.extend_from_slice(&position.released_before.0.to_le_bytes());
        }
        let crc = crc32c::crc32c(&out[12..]);
        out[8..12].copy_from_slice(&crc.to_le_bytes());
        out.resize(align_to_sector(length as u64) as usize, 0);
        (out, crc)
    }

    /// The offset of the first write group.
    pub(in super::super) fn first_group_offset(&self) -> u64 {
        align_to_sector((SEGMENT_HEADER_BYTES + POSITION_ENTRY_BYTES * self.positions.len()) as u64)
    }

    /// Returns the decoded header and the checksum seed for the segment's write groups.
    pub(in super::super) fn decode(bytes: &[u8]) -> Result<(Self, u32), Flaw> {
        if bytes.len() < SEGMENT_HEADER_BYTES || bytes[..8] != SEGMENT_MAGIC {
            return Err(Flaw::Corrupt("no segment header"));
        }
        let length = u32_at(bytes, 12) as usize;
        if length < SEGMENT_HEADER_BYTES || length > bytes.len() {
            return Err(Flaw::Corrupt("the header's length is out of range"));
        }
        let crc = crc32c::crc32c(&bytes[12..length]);
        if crc != u32_at(bytes, 8) {
            return Err(Flaw::Corrupt("the header's checksum is wrong"));
        }
        let version = u16_at(bytes, 16);
        if version != VERSION {
            return Err(Flaw::Version(version));
        }
        let position_bytes = &bytes[SEGMENT_HEADER_BYTES..length];
        if position_bytes.len() as u64 != POSITION_ENTRY_BYTES as u64 * u64::from(u32_at(bytes, 84))
        {
            return Err(Flaw::InvalidContent("the header's count does not fit its length"));
        }
        let header = Self {
            node: NodeId(u16_at(bytes, 18)),
            boot: Boot(u32_at(bytes, 20)),
            cluster: ClusterId(u128_at(bytes, 24)),
            disk: DiskId(u128_at(bytes, 40)),
            number: u64_at(bytes, 56),
            previous_end: u64_at(bytes, 64),
            sequence: u64_at(bytes, 72),
            chain_crc: u32_at(bytes, 80),
            positions: position_bytes
                .chunks_exact(POSITION_ENTRY_BYTES)
                .map(|entry| GroupPosition {
                    group: GroupId(u32_at(entry, 0)),
                    last_lsn: Lsn(u64_at(entry, 4)),
                    released_before: Lsn(u64_at(entry, 12)),
                })
                .collect(),
        };
        Ok((header, crc))
    }
}
