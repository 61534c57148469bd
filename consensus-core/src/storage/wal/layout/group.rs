//! A write group and its frames, encoded by [`GroupBuffer`] and decoded by [`GroupHeader`].

use super::{Flaw, VERSION, align_to_sector, u32_at, u64_at};
use crate::{GroupId, Lsn, storage::Append, wire::Splices};
use std::vec::Vec;

const GROUP_MAGIC: u32 = u32::from_le_bytes(*b"grp\x01");
const GROUP_HEADER_BYTES: usize = 40;
const FRAME_HEADER_BYTES: usize = 28;
const SEAL_ENTRY_BYTES: usize = 12;

/// The initial checksum value for the write group at `offset`.
fn initial_group_crc(seed: u32, offset: u64, sequence: u64) -> u32 {
    let crc = crc32c::crc32c_append(seed, &offset.to_le_bytes());
    crc32c::crc32c_append(crc, &sequence.to_le_bytes())
}

const KIND_RECORDS: u8 = 1;
const KIND_RELEASE: u8 = 2;

/// An append of at least this size is written directly from the driver's buffer. Copying it would
/// cost as much as checksumming it.
const LARGE_APPEND_BYTES: usize = 32 << 10;

/// The records of a large append.
#[derive(Debug)]
struct LargeAppend {
    buffer: Vec<u8>,
    splices: Splices,
}

impl LargeAppend {
    const fn bytes(&self) -> usize {
        self.buffer.len() + self.splices.bytes()
    }

    fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        self.splices.pieces(&self.buffer)
    }
}

/// A write group that is being assembled. The buffer is reused for every write group.
#[derive(Debug, Default)]
pub(in super::super) struct GroupBuffer {
    /// Everything except large appends, plus the padding once the write group is finished.
    bytes: Vec<u8>,
    /// Large appends, each with the offset in `bytes` at which it is inserted.
    large_appends: Vec<(usize, LargeAppend)>,
    /// Large buffers whose small content was copied. They are recycled, or the next large append
    /// would need a new allocation.
    copied_buffers: Vec<Vec<u8>>,
    /// The length of `bytes` without padding.
    inline_len: usize,
    frame_count: u32,
    seal_count: u32,
}

/// A write group that is ready to be written.
#[derive(Debug)]
pub(in super::super) struct EncodedGroup<'a> {
    bytes: &'a [u8],
    large_appends: &'a [(usize, LargeAppend)],
    pub(in super::super) chain_crc: u32,
}

impl EncodedGroup<'_> {
    /// The write group's bytes as consecutive slices.
    pub(in super::super) fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        let start_offsets =
            core::iter::once(0).chain(self.large_appends.iter().map(|(position, _)| *position));
        let end_offsets = self.large_appends.iter().map(|(position, _)| *position);
        let inline_bytes = start_offsets.zip(end_offsets.chain([self.bytes.len()]));
        let inline_bytes = inline_bytes.map(|(start, end)| &self.bytes[start..end]);
        let large_appends = self.large_appends.iter().map(|(_, append)| Some(append));
        inline_bytes.zip(large_appends.chain([None])).flat_map(|(inline_bytes, append)| {
            core::iter::once(inline_bytes).chain(append.into_iter().flat_map(LargeAppend::pieces))
        })
    }

    /// The length in bytes, including padding.
    pub(in super::super) fn length(&self) -> u64 {
        self.pieces().map(|piece| piece.len() as u64).sum()
    }
}

impl GroupBuffer {
    /// Starts a write group after an acknowledged one. `sealed_lsns` has the newest LSN of each protocol
    /// group in that previous write group.
    pub(in super::super) fn start(&mut self, sealed_lsns: &[(GroupId, Lsn)]) {
        self.bytes.clear();
        self.large_appends.clear();
        self.copied_buffers.clear();
        self.bytes.resize(GROUP_HEADER_BYTES, 0);
        for (group, lsn) in sealed_lsns {
            self.bytes.extend_from_slice(&group.0.to_le_bytes());
            self.bytes.extend_from_slice(&lsn.0.to_le_bytes());
        }
        self.seal_count = sealed_lsns.len() as u32;
        self.frame_count = 0;
        self.inline_len = self.bytes.len();
    }

    /// The current length in bytes.
    pub(in super::super) fn length(&self) -> u64 {
        let large_bytes: usize = self.large_appends.iter().map(|(_, append)| append.bytes()).sum();
        (self.inline_len + large_bytes) as u64
    }

    /// The encoded size of an append of `record_count` records with `bytes` in total.
    pub(in super::super) const fn encoded_len(record_count: usize, bytes: usize) -> u64 {
        (FRAME_HEADER_BYTES + 4 * record_count + bytes) as u64
    }

    #[cfg(test)]
    pub(in super::super) fn append(&mut self, append: Append) {
        self.append_spliced(append, Splices::default());
    }

    pub(in super::super) fn append_spliced(&mut self, append: Append, splices: Splices) {
        let body_len = (4 * append.count() + append.bytes.len() + splices.bytes()) as u32;
        let record_count = append.count() as u32;
        self.push_frame_header(KIND_RECORDS, body_len, append.group, record_count, append.first);
        for end in &append.ends {
            self.bytes.extend_from_slice(&end.to_le_bytes());
        }
        if append.bytes.len() < LARGE_APPEND_BYTES && splices.bytes() == 0 {
            self.bytes.extend_from_slice(&append.bytes);
            if append.bytes.capacity() >= LARGE_APPEND_BYTES {
                self.copied_buffers.push(append.bytes);
            }
        } else {
            let buffer = append.bytes;
            self.large_appends.push((self.bytes.len(), LargeAppend { buffer, splices }));
        }
        self.inline_len = self.bytes.len();
    }

    pub(in super::super) fn release(&mut self, group: GroupId, before_lsn: Lsn) {
        self.push_frame_header(KIND_RELEASE, 0, group, 0, before_lsn);
        self.inline_len = self.bytes.len();
    }

    fn push_frame_header(
        &mut self,
        kind: u8,
        body_len: u32,
        group: GroupId,
        record_count: u32,
        lsn: Lsn,
    ) {
        self.bytes.extend_from_slice(&[0; 4]);
        self.bytes.extend_from_slice(&body_len.to_le_bytes());
        self.bytes.extend_from_slice(&group.0.to_le_bytes());
        self.bytes.extend_from_slice(&record_count.to_le_bytes());
        self.bytes.extend_from_slice(&lsn.0.to_le_bytes());
        self.bytes.extend_from_slice(&[kind, VERSION as u8, 0, 0]);
        self.frame_count += 1;
    }

    /// Clears the buffer after its write group is durable, and yields the large buffers for reuse.
    pub(in super::super) fn recycle(&mut self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.bytes.clear();
        self.inline_len = 0;
        let large_buffers = self.large_appends.drain(..).map(|(_, append)| append.buffer);
        large_buffers.chain(self.copied_buffers.drain(..))
    }

    /// Fills in all checksums for this location. May be called again for a different location.
    pub(in super::super) fn finish(
        &mut self,
        seed: u32,
        offset: u64,
        sequence: u64,
        previous_crc: u32,
    ) -> EncodedGroup<'_> {
        let length = self.length();
        self.bytes.truncate(self.inline_len);
        let mut tail_crc = initial_group_crc(seed, offset, sequence);
        let mut large_appends = self.large_appends.iter().peekable();
        let mut position = GROUP_HEADER_BYTES + SEAL_ENTRY_BYTES * self.seal_count as usize;
        while position < self.inline_len {
            let mut frame_end =
                position + FRAME_HEADER_BYTES + u32_at(&self.bytes, position + 4) as usize;
            // The body of a large frame is not in `bytes`: it follows the frame's inline part.
            let large_body = large_appends.next_if(|(body_offset, _)| *body_offset <= frame_end);
            if let Some((body_offset, _)) = large_body {
                frame_end = *body_offset;
            }
            tail_crc = crc32c::crc32c_append(tail_crc, &self.bytes[position + 4..frame_end]);
            if let Some((_, large_body)) = large_body {
                tail_crc = large_body.pieces().fold(tail_crc, crc32c::crc32c_append);
            }
            self.bytes[position..position + 4].copy_from_slice(&tail_crc.to_le_bytes());
            position = frame_end;
        }
        self.bytes[4..8].copy_from_slice(&GROUP_MAGIC.to_le_bytes());
        self.bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
        self.bytes[16..20].copy_from_slice(&(length as u32).to_le_bytes());
        self.bytes[20..24].copy_from_slice(&tail_crc.to_le_bytes());
        self.bytes[24..28].copy_from_slice(&previous_crc.to_le_bytes());
        self.bytes[28..32].copy_from_slice(&self.frame_count.to_le_bytes());
        self.bytes[32..36].copy_from_slice(&self.seal_count.to_le_bytes());
        let header_len = GROUP_HEADER_BYTES + SEAL_ENTRY_BYTES * self.seal_count as usize;
        let chain_crc = crc32c::crc32c_append(
            initial_group_crc(seed, offset, sequence),
            &self.bytes[4..header_len],
        );
        self.bytes[..4].copy_from_slice(&chain_crc.to_le_bytes());
        self.bytes.resize(self.inline_len + (align_to_sector(length) - length) as usize, 0);
        EncodedGroup { bytes: &self.bytes, large_appends: &self.large_appends, chain_crc }
    }
}

/// For tests of the decoder: forges a write group with arbitrary content and valid checksums.
#[cfg(test)]
impl GroupBuffer {
    /// Lets `modify_bytes` modify a finished write group that has one frame and seals nothing. Then
    /// recomputes the checksums, as far as the modified lengths allow.
    pub(in super::super) fn forge(
        &mut self,
        seed: u32,
        offset: u64,
        modify_bytes: impl FnOnce(&mut [u8]),
    ) {
        let original_frame_end = GROUP_HEADER_BYTES
            + FRAME_HEADER_BYTES
            + u32_at(&self.bytes, GROUP_HEADER_BYTES + 4) as usize;
        modify_bytes(&mut self.bytes);
        let initial_crc = initial_group_crc(seed, offset, u64_at(&self.bytes, 8));
        let body_len = u32_at(&self.bytes, GROUP_HEADER_BYTES + 4) as usize;
        let frame_end = (GROUP_HEADER_BYTES + FRAME_HEADER_BYTES).saturating_add(body_len);
        let frame_end = if frame_end > self.bytes.len() { original_frame_end } else { frame_end };
        let tail_crc =
            crc32c::crc32c_append(initial_crc, &self.bytes[GROUP_HEADER_BYTES + 4..frame_end]);
        self.bytes[GROUP_HEADER_BYTES..GROUP_HEADER_BYTES + 4]
            .copy_from_slice(&tail_crc.to_le_bytes());
        self.bytes[20..24].copy_from_slice(&tail_crc.to_le_bytes());
        let chain_crc = crc32c::crc32c_append(initial_crc, &self.bytes[4..GROUP_HEADER_BYTES]);
        self.bytes[..4].copy_from_slice(&chain_crc.to_le_bytes());
    }

    pub(in super::super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// A decoded write group header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in super::super) struct GroupHeader {
    pub(in super::super) sequence: u64,
    /// Including the header, excluding padding.
    pub(in super::super) length: u64,
    pub(in super::super) previous_crc: u32,
    pub(in super::super) frame_count: u32,
    pub(in super::super) sealed_lsns: Vec<(GroupId, Lsn)>,
    pub(in super::super) chain_crc: u32,
    tail_crc: u32,
    initial_crc: u32,
    header_len: usize,
}

impl GroupHeader {
    /// Decodes the header at the start of `bytes`, which were read from `offset` of a segment.
    pub(in super::super) fn decode_at(bytes: &[u8], offset: u64, seed: u32) -> Result<Self, Flaw> {
        if bytes.len() < GROUP_HEADER_BYTES {
            return Err(Flaw::Corrupt("the file ends in the header of a group"));
        }
        if u32_at(bytes, 4) != GROUP_MAGIC {
            return Err(Flaw::Corrupt("no header of a group"));
        }
        let seal_count = u32_at(bytes, 32) as usize;
        if seal_count > (bytes.len() - GROUP_HEADER_BYTES) / SEAL_ENTRY_BYTES {
            return Err(Flaw::Corrupt("a seal is longer than the file"));
        }
        let header_len = GROUP_HEADER_BYTES + SEAL_ENTRY_BYTES * seal_count;
        let sequence = u64_at(bytes, 8);
        let initial_crc = initial_group_crc(seed, offset, sequence);
        let chain_crc = u32_at(bytes, 0);
        if crc32c::crc32c_append(initial_crc, &bytes[4..header_len]) != chain_crc {
            return Err(Flaw::Corrupt("the checksum of a group's header is wrong"));
        }
        let length = u64::from(u32_at(bytes, 16));
        if length < header_len as u64 {
            return Err(Flaw::InvalidContent("a group is shorter than its header"));
        }
        Ok(Self {
            sequence,
            length,
            previous_crc: u32_at(bytes, 24),
            frame_count: u32_at(bytes, 28),
            sealed_lsns: bytes[GROUP_HEADER_BYTES..header_len]
                .chunks_exact(SEAL_ENTRY_BYTES)
                .map(|entry| (GroupId(u32_at(entry, 0)), Lsn(u64_at(entry, 4))))
                .collect(),
            chain_crc,
            tail_crc: u32_at(bytes, 20),
            initial_crc,
            header_len,
        })
    }

    /// Verifies and decodes all frames of the write group at the start of `group_bytes`. Their
    /// offsets count from `offset`. On an error, `frames` still receives the frames before the
    /// invalid one.
    pub(in super::super) fn decode_frames(
        &self,
        group_bytes: &[u8],
        offset: u64,
        frames: &mut Vec<Frame>,
    ) -> Result<(), Flaw> {
        let group_len = self.length as usize;
        let mut tail_crc = self.initial_crc;
        let mut position = self.header_len;
        for _ in 0..self.frame_count {
            if group_len - position < FRAME_HEADER_BYTES {
                return Err(Flaw::InvalidContent("a group has fewer frames than it says"));
            }
            if group_bytes.len() < position + FRAME_HEADER_BYTES {
                return Err(Flaw::Corrupt("the file ends in a frame"));
            }
            let body_len = u32_at(group_bytes, position + 4) as usize;
            if body_len > group_len - position - FRAME_HEADER_BYTES {
                return Err(Flaw::Corrupt("a frame is longer than its group"));
            }
            let frame_end = position + FRAME_HEADER_BYTES + body_len;
            if frame_end > group_bytes.len() {
                return Err(Flaw::Corrupt("the file ends in a frame"));
            }
            tail_crc = crc32c::crc32c_append(tail_crc, &group_bytes[position + 4..frame_end]);
            if tail_crc != u32_at(group_bytes, position) {
                return Err(Flaw::Corrupt("the checksum of a frame is wrong"));
            }
            frames
                .push(Frame::decode(&group_bytes[position..frame_end], offset + position as u64)?);
            position = frame_end;
        }
        if position != group_len {
            return Err(Flaw::InvalidContent("a group is longer than its frames"));
        }
        if tail_crc != self.tail_crc {
            return Err(Flaw::Corrupt("a frame is not the one its group was sealed with"));
        }
        Ok(())
    }
}

/// A decoded frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in super::super) enum Frame {
    /// Consecutive records of one protocol group.
    Records {
        group: GroupId,
        first: Lsn,
        /// The offset of the first record's payload in the segment.
        payload_offset: u64,
        /// The end offset of each record, relative to `payload_offset`.
        ends: Vec<u32>,
    },
    /// The records of `group` before `before` are no longer needed.
    Release { group: GroupId, before: Lsn },
}

impl Frame {
    /// Decodes `bytes`, which must be exactly one frame with a verified checksum.
    fn decode(bytes: &[u8], offset: u64) -> Result<Self, Flaw> {
        let body = &bytes[FRAME_HEADER_BYTES..];
        let group = GroupId(u32_at(bytes, 8));
        let record_count = u32_at(bytes, 12) as usize;
        let lsn = Lsn(u64_at(bytes, 16));
        let (kind, version) = (bytes[24], bytes[25]);
        if u16::from(version) != VERSION {
            return Err(Flaw::Version(version.into()));
        }
        match kind {
            KIND_RELEASE if record_count == 0 && body.is_empty() => {
                Ok(Self::Release { group, before: lsn })
            }
            KIND_RECORDS => {
                if record_count > body.len() / 4 {
                    return Err(Flaw::InvalidContent("a frame is too short for its count"));
                }
                let (end_offsets, payload) = body.split_at(4 * record_count);
                let end_offsets: Vec<u32> =
                    end_offsets.chunks_exact(4).map(|end| u32_at(end, 0)).collect();
                let is_ascending = end_offsets.is_sorted();
                if !is_ascending
                    || end_offsets.last().copied().unwrap_or(0) as usize != payload.len()
                {
                    return Err(Flaw::InvalidContent("records do not fill their frame"));
                }
                if lsn == Lsn::ZERO || lsn.0.checked_add(record_count as u64).is_none() {
                    return Err(Flaw::InvalidContent("a record's number is out of range"));
                }
                Ok(Self::Records {
                    group,
                    first: lsn,
                    payload_offset: offset + (FRAME_HEADER_BYTES + 4 * record_count) as u64,
                    ends: end_offsets,
                })
            }
            _ => Err(Flaw::InvalidContent("unknown kind of frame")),
        }
    }
}
