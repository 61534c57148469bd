//! A write group and its frames, encoded by [`GroupBuffer`] and decoded by [`GroupHeader`].

use super::{Flaw, VERSION, align, u32_at, u64_at};
use crate::{GroupId, Lsn, storage::Append, wire::Splices};
use std::vec::Vec;

const GROUP_MAGIC: u32 = u32::from_le_bytes(*b"grp\x01");
const GROUP_FIXED: usize = 40;
const FRAME_FIXED: usize = 28;
const SEAL_ENTRY: usize = 12;

/// The initial checksum value for the write group at `offset`.
fn start(seed: u32, offset: u64, sequence: u64) -> u32 {
    let crc = crc32c::crc32c_append(seed, &offset.to_le_bytes());
    crc32c::crc32c_append(crc, &sequence.to_le_bytes())
}

const KIND_RECORDS: u8 = 1;
const KIND_RELEASE: u8 = 2;

/// An append of at least this size is written directly from the driver's buffer. Copying it would
/// cost as much as checksumming it.
const LARGE: usize = 32 << 10;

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
    large: Vec<(usize, LargeAppend)>,
    /// Large buffers whose small content was copied. They are recycled, or the next large append
    /// would need a new allocation.
    copied: Vec<Vec<u8>>,
    /// The length of `bytes` without padding.
    inline: usize,
    frames: u32,
    sealed: u32,
}

/// A write group that is ready to be written.
#[derive(Debug)]
pub(in super::super) struct EncodedGroup<'a> {
    bytes: &'a [u8],
    large: &'a [(usize, LargeAppend)],
    pub(in super::super) chain: u32,
}

impl EncodedGroup<'_> {
    /// The write group's bytes as consecutive slices.
    pub(in super::super) fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        let start_offsets =
            core::iter::once(0).chain(self.large.iter().map(|(position, _)| *position));
        let end_offsets = self.large.iter().map(|(position, _)| *position);
        let inline = start_offsets.zip(end_offsets.chain([self.bytes.len()]));
        let inline = inline.map(|(begin, end)| &self.bytes[begin..end]);
        let large = self.large.iter().map(|(_, large)| Some(large));
        inline.zip(large.chain([None])).flat_map(|(inline, large)| {
            core::iter::once(inline).chain(large.into_iter().flat_map(LargeAppend::pieces))
        })
    }

    /// The length in bytes, including padding.
    pub(in super::super) fn length(&self) -> u64 {
        self.pieces().map(|piece| piece.len() as u64).sum()
    }
}

impl GroupBuffer {
    /// Starts a write group after an acknowledged one. `sealed` has the newest LSN of each protocol
    /// group in that previous write group.
    pub(in super::super) fn start(&mut self, sealed: &[(GroupId, Lsn)]) {
        self.bytes.clear();
        self.large.clear();
        self.copied.clear();
        self.bytes.resize(GROUP_FIXED, 0);
        for (group, lsn) in sealed {
            self.bytes.extend_from_slice(&group.0.to_le_bytes());
            self.bytes.extend_from_slice(&lsn.0.to_le_bytes());
        }
        self.sealed = sealed.len() as u32;
        self.frames = 0;
        self.inline = self.bytes.len();
    }

    /// The current length in bytes.
    pub(in super::super) fn length(&self) -> u64 {
        let large: usize = self.large.iter().map(|(_, large)| large.bytes()).sum();
        (self.inline + large) as u64
    }

    /// The encoded size of an append of `count` records with `bytes` in total.
    pub(in super::super) const fn cost(count: usize, bytes: usize) -> u64 {
        (FRAME_FIXED + 4 * count + bytes) as u64
    }

    #[cfg(test)]
    pub(in super::super) fn append(&mut self, append: Append) {
        self.append_spliced(append, Splices::default());
    }

    pub(in super::super) fn append_spliced(&mut self, append: Append, splices: Splices) {
        let body = (4 * append.count() + append.bytes.len() + splices.bytes()) as u32;
        let count = append.count() as u32;
        self.frame(KIND_RECORDS, body, append.group, count, append.first);
        for end in &append.ends {
            self.bytes.extend_from_slice(&end.to_le_bytes());
        }
        if append.bytes.len() < LARGE && splices.bytes() == 0 {
            self.bytes.extend_from_slice(&append.bytes);
            if append.bytes.capacity() >= LARGE {
                self.copied.push(append.bytes);
            }
        } else {
            let buffer = append.bytes;
            self.large
                .push((self.bytes.len(), LargeAppend { buffer, splices }));
        }
        self.inline = self.bytes.len();
    }

    pub(in super::super) fn release(&mut self, group: GroupId, before: Lsn) {
        self.frame(KIND_RELEASE, 0, group, 0, before);
        self.inline = self.bytes.len();
    }

    fn frame(&mut self, kind: u8, body: u32, group: GroupId, count: u32, lsn: Lsn) {
        self.bytes.extend_from_slice(&[0; 4]);
        self.bytes.extend_from_slice(&body.to_le_bytes());
        self.bytes.extend_from_slice(&group.0.to_le_bytes());
        self.bytes.extend_from_slice(&count.to_le_bytes());
        self.bytes.extend_from_slice(&lsn.0.to_le_bytes());
        self.bytes.extend_from_slice(&[kind, VERSION as u8, 0, 0]);
        self.frames += 1;
    }

    /// Clears the buffer after its write group is durable, and yields the large buffers for reuse.
    pub(in super::super) fn recycle(&mut self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.bytes.clear();
        self.inline = 0;
        let large = self.large.drain(..).map(|(_, large)| large.buffer);
        large.chain(self.copied.drain(..))
    }

    /// Fills in all checksums for this location. May be called again for a different location.
    pub(in super::super) fn finish(
        &mut self,
        seed: u32,
        offset: u64,
        sequence: u64,
        previous: u32,
    ) -> EncodedGroup<'_> {
        let length = self.length();
        self.bytes.truncate(self.inline);
        let mut tail = start(seed, offset, sequence);
        let mut large = self.large.iter().peekable();
        let mut position = GROUP_FIXED + SEAL_ENTRY * self.sealed as usize;
        while position < self.inline {
            let mut end = position + FRAME_FIXED + u32_at(&self.bytes, position + 4) as usize;
            // The body of a large frame is not in `bytes`: it follows the frame's inline part.
            let body = large.next_if(|(body_offset, _)| *body_offset <= end);
            if let Some((body_offset, _)) = body {
                end = *body_offset;
            }
            tail = crc32c::crc32c_append(tail, &self.bytes[position + 4..end]);
            if let Some((_, body)) = body {
                tail = body.pieces().fold(tail, crc32c::crc32c_append);
            }
            self.bytes[position..position + 4].copy_from_slice(&tail.to_le_bytes());
            position = end;
        }
        self.bytes[4..8].copy_from_slice(&GROUP_MAGIC.to_le_bytes());
        self.bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
        self.bytes[16..20].copy_from_slice(&(length as u32).to_le_bytes());
        self.bytes[20..24].copy_from_slice(&tail.to_le_bytes());
        self.bytes[24..28].copy_from_slice(&previous.to_le_bytes());
        self.bytes[28..32].copy_from_slice(&self.frames.to_le_bytes());
        self.bytes[32..36].copy_from_slice(&self.sealed.to_le_bytes());
        let head = GROUP_FIXED + SEAL_ENTRY * self.sealed as usize;
        let chain = crc32c::crc32c_append(start(seed, offset, sequence), &self.bytes[4..head]);
        self.bytes[..4].copy_from_slice(&chain.to_le_bytes());
        self.bytes
            .resize(self.inline + (align(length) - length) as usize, 0);
        EncodedGroup {
            bytes: &self.bytes,
            large: &self.large,
            chain,
        }
    }
}

/// For tests of the decoder: forges a write group with arbitrary content and valid checksums.
#[cfg(test)]
impl GroupBuffer {
    /// Lets `change` modify a finished write group that has one frame and seals nothing. Then
    /// recomputes the checksums, as far as the modified lengths allow.
    pub(in super::super) fn forge(
        &mut self,
        seed: u32,
        offset: u64,
        change: impl FnOnce(&mut [u8]),
    ) {
        let frame = GROUP_FIXED + FRAME_FIXED + u32_at(&self.bytes, GROUP_FIXED + 4) as usize;
        change(&mut self.bytes);
        let start = start(seed, offset, u64_at(&self.bytes, 8));
        let body = u32_at(&self.bytes, GROUP_FIXED + 4) as usize;
        let end = (GROUP_FIXED + FRAME_FIXED).saturating_add(body);
        let end = if end > self.bytes.len() { frame } else { end };
        let tail = crc32c::crc32c_append(start, &self.bytes[GROUP_FIXED + 4..end]);
        self.bytes[GROUP_FIXED..GROUP_FIXED + 4].copy_from_slice(&tail.to_le_bytes());
        self.bytes[20..24].copy_from_slice(&tail.to_le_bytes());
        let chain = crc32c::crc32c_append(start, &self.bytes[4..GROUP_FIXED]);
        self.bytes[..4].copy_from_slice(&chain.to_le_bytes());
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
    pub(in super::super) previous: u32,
    pub(in super::super) frames: u32,
    pub(in super::super) sealed: Vec<(GroupId, Lsn)>,
    pub(in super::super) chain: u32,
    tail: u32,
    start: u32,
    head: usize,
}

impl GroupHeader {
    /// Decodes the header of the write group at `offset` in `segment`.
    pub(in super::super) fn decode(segment: &[u8], offset: u64, seed: u32) -> Result<Self, Flaw> {
        let bytes = usize::try_from(offset)
            .ok()
            .and_then(|offset| segment.get(offset..))
            .unwrap_or_default();
        Self::decode_at(bytes, offset, seed)
    }

    /// Decodes the header at the start of `bytes`, which were read from `offset` of a segment.
    pub(in super::super) fn decode_at(bytes: &[u8], offset: u64, seed: u32) -> Result<Self, Flaw> {
        if bytes.len() < GROUP_FIXED {
            return Err(Flaw::Bytes("the file ends in the header of a group"));
        }
        if u32_at(bytes, 4) != GROUP_MAGIC {
            return Err(Flaw::Bytes("no header of a group"));
        }
        let sealed = u32_at(bytes, 32) as usize;
        if sealed > (bytes.len() - GROUP_FIXED) / SEAL_ENTRY {
            return Err(Flaw::Bytes("a seal is longer than the file"));
        }
        let head = GROUP_FIXED + SEAL_ENTRY * sealed;
        let sequence = u64_at(bytes, 8);
        let start = start(seed, offset, sequence);
        let chain = u32_at(bytes, 0);
        if crc32c::crc32c_append(start, &bytes[4..head]) != chain {
            return Err(Flaw::Bytes("the checksum of a group's header is wrong"));
        }
        let length = u64::from(u32_at(bytes, 16));
        if length < head as u64 {
            return Err(Flaw::Content("a group is shorter than its header"));
        }
        Ok(Self {
            sequence,
            length,
            previous: u32_at(bytes, 24),
            frames: u32_at(bytes, 28),
            sealed: bytes[GROUP_FIXED..head]
                .chunks_exact(SEAL_ENTRY)
                .map(|entry| (GroupId(u32_at(entry, 0)), Lsn(u64_at(entry, 4))))
                .collect(),
            chain,
            tail: u32_at(bytes, 20),
            start,
            head,
        })
    }

    /// Verifies and decodes all frames of the write group at `offset`. On an error, `frames` still
    /// receives the frames before the invalid one.
    pub(in super::super) fn frames(
        &self,
        segment: &[u8],
        offset: u64,
        frames: &mut Vec<Frame>,
    ) -> Result<(), Flaw> {
        let group = &segment[offset as usize..];
        let length = self.length as usize;
        let mut tail = self.start;
        let mut position = self.head;
        for _ in 0..self.frames {
            if length - position < FRAME_FIXED {
                return Err(Flaw::Content("a group has fewer frames than it says"));
            }
            if group.len() < position + FRAME_FIXED {
                return Err(Flaw::Bytes("the file ends in a frame"));
            }
            let body = u32_at(group, position + 4) as usize;
            if body > length - position - FRAME_FIXED {
                return Err(Flaw::Bytes("a frame is longer than its group"));
            }
            let end = position + FRAME_FIXED + body;
            if end > group.len() {
                return Err(Flaw::Bytes("the file ends in a frame"));
            }
            tail = crc32c::crc32c_append(tail, &group[position + 4..end]);
            if tail != u32_at(group, position) {
                return Err(Flaw::Bytes("the checksum of a frame is wrong"));
            }
            frames.push(Frame::decode(
                &group[position..end],
                offset + position as u64,
            )?);
            position = end;
        }
        if position != length {
            return Err(Flaw::Content("a group is longer than its frames"));
        }
        if tail != self.tail {
            return Err(Flaw::Bytes(
                "a frame is not the one its group was sealed with",
            ));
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
        at: u64,
        /// The end offset of each record, relative to `at`.
        ends: Vec<u32>,
    },
    /// The records of `group` before `before` are no longer needed.
    Release { group: GroupId, before: Lsn },
}

impl Frame {
    /// Decodes `bytes`, which must be exactly one frame with a verified checksum.
    fn decode(bytes: &[u8], offset: u64) -> Result<Self, Flaw> {
        let body = &bytes[FRAME_FIXED..];
        let group = GroupId(u32_at(bytes, 8));
        let count = u32_at(bytes, 12) as usize;
        let lsn = Lsn(u64_at(bytes, 16));
        let (kind, version) = (bytes[24], bytes[25]);
        if u16::from(version) != VERSION {
            return Err(Flaw::Version(version.into()));
        }
        match kind {
            KIND_RELEASE if count == 0 && body.is_empty() => {
                Ok(Self::Release { group, before: lsn })
            }
            KIND_RECORDS => {
                if count > body.len() / 4 {
                    return Err(Flaw::Content("a frame is too short for its count"));
                }
                let (end_offsets, records) = body.split_at(4 * count);
                let end_offsets: Vec<u32> = end_offsets
                    .chunks_exact(4)
                    .map(|end| u32_at(end, 0))
                    .collect();
                let ascending = end_offsets.is_sorted();
                if !ascending || end_offsets.last().copied().unwrap_or(0) as usize != records.len()
                {
                    return Err(Flaw::Content("records do not fill their frame"));
                }
                if lsn == Lsn::ZERO || lsn.0.checked_add(count as u64).is_none() {
                    return Err(Flaw::Content("a record's number is out of range"));
                }
                Ok(Self::Records {
                    group,
                    first: lsn,
                    at: offset + (FRAME_FIXED + 4 * count) as u64,
                    ends: end_offsets,
                })
            }
            _ => Err(Flaw::Content("unknown kind of frame")),
        }
    }
}
