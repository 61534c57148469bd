//! Parses one segment without classifying its defects: finds the intact write groups, where they
//! end, and whether any intact group follows a bad one.

use super::layout::{Flaw, Frame, GroupHeader, SECTOR_BYTES, SegmentHeader, align_to_sector};
use crate::file_system::len_without_trailing_zeros;
use crate::{GroupId, Lsn};
use std::vec::Vec;

/// An intact write group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct WriteGroup {
    pub(super) offset: u64,
    pub(super) length: u64,
    pub(super) sequence: u64,
    pub(super) frames: Vec<Frame>,
}

/// The first invalid write group, at which the scan stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ScanStop {
    pub(super) offset: u64,
    pub(super) flaw: Flaw,
    /// Whether a later write group's header is intact, which proves that this one had been synced
    /// and acknowledged.
    pub(super) is_sealed: bool,
    /// The last LSNs, by protocol group, that intact headers and frames from here on prove to have
    /// been written.
    pub(super) proven_lsns: Vec<(GroupId, Lsn)>,
}

/// The result of scanning one segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Scan {
    /// The consecutive intact write groups from the start of the segment.
    pub(super) groups: Vec<WriteGroup>,
    /// The offset at which they end.
    pub(super) end: u64,
    /// The sequence number of the last intact write group; `chain_crc` is its checksum. Both come from
    /// the segment header if there is none.
    pub(super) sequence: u64,
    pub(super) chain_crc: u32,
    /// `None` if only zeros follow `end`.
    pub(super) stop: Option<ScanStop>,
    /// The number of bytes from `end` through the last non-zero byte.
    pub(super) garbage_bytes: u64,
}

/// Consecutive bytes of a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part<'a> {
    /// The offset of `bytes` in the segment.
    pub(super) start: u64,
    pub(super) bytes: &'a [u8],
    /// Nothing was written after this many of the bytes.
    pub(super) written_len: usize,
    /// Whether the segment ends with this part. Otherwise a flaw may be only the end of the part.
    pub(super) is_last: bool,
}

impl<'a> Part<'a> {
    /// The bytes from `offset` of the segment on.
    pub(super) fn bytes_from(&self, offset: u64) -> &'a [u8] {
        let position = usize::try_from(offset - self.start).ok();
        position.and_then(|position| self.bytes.get(position..)).unwrap_or_default()
    }

    pub(super) fn group_header(&self, offset: u64, seed: u32) -> Result<GroupHeader, Flaw> {
        GroupHeader::decode_at(self.bytes_from(offset), offset, seed)
    }
}

impl Scan {
    pub(super) fn new(header: &SegmentHeader) -> Self {
        Self {
            groups: Vec::new(),
            end: header.first_group_offset(),
            sequence: header.sequence,
            chain_crc: header.chain_crc,
            stop: None,
            garbage_bytes: 0,
        }
    }

    /// Scans on in `part`, which starts at or before the end of the last intact write group.
    pub(super) fn extend(&mut self, part: Part<'_>, seed: u32) {
        // Segments are preallocated, so the file's length does not show where the log ends.
        let written_bytes = &part.bytes[..part.written_len.min(part.bytes.len())];
        let used_len = part.start + len_without_trailing_zeros(written_bytes) as u64;
        while self.end < used_len {
            match decode_next_group(part, self, seed) {
                Ok((write_group, chain_crc)) => {
                    self.end = align_to_sector(write_group.offset + write_group.length);
                    self.sequence = write_group.sequence;
                    self.chain_crc = chain_crc;
                    self.groups.push(write_group);
                }
                Err(flaw) if part.is_last => {
                    self.garbage_bytes = used_len - self.end;
                    self.stop = Some(search_after_flaw(part, self, seed, flaw, used_len));
                    break;
                }
                Err(_) => break,
            }
        }
    }
}

/// Scans the whole segment `bytes`.
pub(super) fn scan(bytes: &[u8], header: &SegmentHeader, seed: u32) -> Scan {
    let mut scan = Scan::new(header);
    scan.extend(Part { start: 0, bytes, written_len: bytes.len(), is_last: true }, seed);
    scan
}

/// Decodes the write group at `scan.end`, and returns it with its checksum.
fn decode_next_group(part: Part<'_>, scan: &Scan, seed: u32) -> Result<(WriteGroup, u32), Flaw> {
    let header = part.group_header(scan.end, seed)?;
    if header.sequence != scan.sequence + 1 {
        return Err(Flaw::InvalidContent("a write group is out of sequence"));
    }
    if header.previous_crc != scan.chain_crc {
        return Err(Flaw::InvalidContent("a write group has a different predecessor"));
    }
    let mut frames = Vec::new();
    header.decode_frames(part.bytes_from(scan.end), scan.end, &mut frames)?;
    let write_group =
        WriteGroup { offset: scan.end, length: header.length, sequence: header.sequence, frames };
    Ok((write_group, header.chain_crc))
}

/// Searches for later write groups after an invalid one. Tries every sector, because a length in
/// corrupt data cannot be trusted.
fn search_after_flaw(
    part: Part<'_>,
    scan: &Scan,
    seed: u32,
    flaw: Flaw,
    used_len: u64,
) -> ScanStop {
    let mut stop = ScanStop { offset: scan.end, flaw, is_sealed: false, proven_lsns: Vec::new() };
    // The invalid group's own header may still be intact and tell which records it held.
    if let Ok(header) = part.group_header(scan.end, seed) {
        add_proven_lsns(part, scan.end, &header, &mut stop.proven_lsns);
    }
    let mut offset = scan.end + SECTOR_BYTES;
    while offset < used_len {
        let Ok(header) = part.group_header(offset, seed) else {
            offset += SECTOR_BYTES;
            continue;
        };
        // The invalid group has the number `scan.sequence + 1`. The writer starts a later group
        // only after it has synced that one.
        stop.is_sealed |= header.sequence > scan.sequence + 1;
        add_proven_lsns(part, offset, &header, &mut stop.proven_lsns);
        offset = align_to_sector(offset + header.length);
    }
    stop
}

/// Adds to `proven_lsns` the LSNs that a write group proves to have been written: those of its
/// frames and those that it seals.
fn add_proven_lsns(
    part: Part<'_>,
    offset: u64,
    header: &GroupHeader,
    proven_lsns: &mut Vec<(GroupId, Lsn)>,
) {
    proven_lsns.extend_from_slice(&header.sealed_lsns);
    let mut frames = Vec::new();
    // The frames before an invalid one are still valid evidence.
    let _ = header.decode_frames(part.bytes_from(offset), offset, &mut frames);
    for frame in frames {
        if let Frame::Records { group, first: first_lsn, ends: end_offsets, .. } = frame
            && !end_offsets.is_empty()
        {
            proven_lsns.push((group, Lsn(first_lsn.0 + end_offsets.len() as u64 - 1)));
        }
    }
}

#[cfg(test)]
mod tests {
    //! Forged content with valid checksums (ST-16): every length must be checked against the
    //! available bytes before it is used.

    use super::*;
    use crate::{Boot, ClusterId, DiskId, NodeId, storage::wal::layout::GroupBuffer};
    use proptest::{collection::vec, prelude::*};

    fn empty_segment() -> (SegmentHeader, Vec<u8>, u32) {
        let header = SegmentHeader {
            cluster: ClusterId(1),
            node: NodeId(1),
            disk: DiskId(1),
            boot: Boot(1),
            number: 1,
            previous_end: 0,
            sequence: 0,
            chain_crc: 0,
            positions: Vec::new(),
        };
        let (bytes, seed) = header.encode();
        (header, bytes, seed)
    }

    /// Scans a segment with one write group of one record, which `modify_bytes` may modify before the
    /// checksums are computed.
    fn scan_forged(modify_bytes: impl FnOnce(&mut [u8])) -> Scan {
        let (header, mut bytes, seed) = empty_segment();
        let mut append = crate::storage::Append::new(GroupId(0), Lsn(1));
        append.push(|out| out.extend_from_slice(b"payload"));
        let mut buffer = GroupBuffer::default();
        buffer.start(&[]);
        buffer.append(append);
        buffer.finish(seed, 512, 1, 0);
        buffer.forge(seed, 512, modify_bytes);
        bytes.extend_from_slice(buffer.bytes());
        scan(&bytes, &header, seed)
    }

    fn overwrite_u32(offset: usize, value: u32) -> impl FnOnce(&mut [u8]) {
        move |bytes| bytes[offset..offset + 4].copy_from_slice(&value.to_le_bytes())
    }

    #[test]
    fn an_unforged_group_is_intact() {
        let scan = scan_forged(|_| {});
        assert_eq!((scan.groups.len(), scan.stop), (1, None));
    }

    #[test]
    fn st_16_a_length_that_cannot_be_is_refused_though_its_checksum_holds() {
        // The group's length, frame count and seal count; the frame's length, record count and
        // kind.
        for offset in [16, 28, 32, 40 + 4, 40 + 12, 40 + 24] {
            for value in [0, 1 << 31, u32::MAX] {
                let scan = scan_forged(overwrite_u32(offset, value));
                let is_harmless = offset == 32 && value == 0;
                assert_eq!(scan.stop.is_some(), !is_harmless, "byte {offset} set to {value}");
            }
        }
    }

    #[test]
    fn number_at_the_integer_limit_is_rejected() {
        let scan = scan_forged(|bytes| bytes[40 + 16..40 + 24].fill(0xff));
        let stop = scan.stop.expect("taken");
        assert_eq!(stop.flaw, Flaw::InvalidContent("a record's number is out of range"));
    }

    proptest! {
        #[test]
        fn st_16_no_bytes_make_it_panic(garbage in vec(any::<u8>(), 0..2048), header_len in 0..600_usize) {
            let (header, mut bytes, seed) = empty_segment();
            bytes.truncate(header_len);
            bytes.extend_from_slice(&garbage);
            let _ = SegmentHeader::decode(&bytes);
            let _ = super::super::layout::StoredIdentity::decode(&bytes);
            let _ = scan(&bytes, &header, seed);
        }
    }
}
