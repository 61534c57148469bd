//! The cached results of one session.

use crate::{Sequence, wire};
use alloc::vec::Vec;
use core::ops::Range;

/// Results in execution order, in one buffer. Each is encoded as the delta of its sequence number
/// from the previous result's, its length, and its bytes. In every batch a busy node touches the
/// results of every client, which have left the CPU cache by then, so a short result must take no
/// more than a few bytes.
#[derive(Clone, Debug)]
pub(super) struct ResultCache {
    pub(super) bytes: Vec<u8>,
    /// The offset of the oldest result in the buffer. Its delta is relative to `base_sequence`.
    pub(super) start_offset: usize,
    base_sequence: Sequence,
    /// The number of evicted results that are still in the buffer after `start_offset`. `count` is the
    /// number of live results.
    evicted_count: u32,
    pub(super) count: usize,
    last_sequence: Sequence,
    /// How many of the newest results have consecutive sequences.
    consecutive_count: u32,
}

// Compared by content, because after a snapshot the deltas start from a different sequence.
impl PartialEq for ResultCache {
    fn eq(&self, other: &Self) -> bool {
        self.iter()
            .map(|(sequence, result_range)| (sequence, &self.bytes[result_range]))
            .eq(other.iter().map(|(sequence, result_range)| (sequence, &other.bytes[result_range])))
    }
}

impl Eq for ResultCache {}

impl ResultCache {
    /// Evicted results are removed from the buffer in batches of at most this many.
    const EVICTION_BATCH_MAX: u32 = 16;
    /// The placeholder sequence of a result that was evicted early. No call has this sequence.
    pub(super) const EVICTED_SEQUENCE: Sequence = Sequence(0);

    pub(super) const fn new() -> Self {
        Self {
            bytes: Vec::new(),
            start_offset: 0,
            base_sequence: Sequence(0),
            evicted_count: 0,
            count: 0,
            last_sequence: Sequence(0),
            consecutive_count: 0,
        }
    }

    #[inline]
    pub(super) fn push(&mut self, sequence: Sequence, result: &[u8]) {
        let delta = sequence.0.wrapping_sub(self.last_sequence.0).cast_signed();
        self.last_sequence = sequence;
        self.count += 1;
        self.consecutive_count = match delta {
            1 => self.consecutive_count.saturating_add(1),
            _ => 0,
        };
        // Room for two varints and the result.
        if self.bytes.capacity() - self.bytes.len() < 20 + result.len() {
            self.compact_buffer();
        }
        // Zigzag encoding: calls in flight may be reordered, so the delta may be negative.
        let delta = (delta << 1 ^ delta >> 63).cast_unsigned();
        wire::put_varint(delta, &mut self.bytes);
        wire::put_payload(result, &mut self.bytes);
    }

    /// Compacts the buffer if that frees at least a quarter of its capacity.
    fn compact_buffer(&mut self) {
        if self.start_offset >= self.bytes.capacity() / 4 {
            self.bytes.drain(..self.start_offset);
            self.start_offset = 0;
        }
    }

    /// Evicts the oldest result and returns its sequence. If all later results have consecutive
    /// sequences, the sequence is computed without reading the oldest result, which would be a
    /// cache miss. Its bytes are then removed later, in a batch.
    #[inline]
    pub(super) fn evict_oldest(&mut self) -> Option<Sequence> {
        let remaining_count = self.count.checked_sub(1)?;
        self.count = remaining_count;
        self.evicted_count += 1;
        if self.consecutive_count as usize >= remaining_count
            && self.evicted_count < Self::EVICTION_BATCH_MAX
        {
            return Some(Sequence(self.last_sequence.0 - remaining_count as u64));
        }
        self.drop_evicted();
        Some(self.base_sequence)
    }

    pub(super) fn drop_evicted(&mut self) {
        for _ in 0..self.evicted_count {
            if let Some((sequence, result_range)) =
                self.decode_at(self.start_offset, self.base_sequence)
            {
                (self.start_offset, self.base_sequence) = (result_range.end, sequence);
            }
        }
        self.evicted_count = 0;
    }

    /// Decodes the result at offset `start_offset`. `base_sequence` is the sequence of the previous result.
    #[inline]
    fn decode_at(
        &self,
        start_offset: usize,
        base_sequence: Sequence,
    ) -> Option<(Sequence, Range<usize>)> {
        let mut bytes = self.bytes[start_offset..].iter().copied();
        let delta = read_varint(&mut bytes)?;
        let delta = (delta >> 1) ^ (delta & 1).wrapping_neg();
        let result_bytes = read_varint(&mut bytes)? as usize;
        let payload_start = self.bytes.len() - bytes.len();
        Some((
            Sequence(base_sequence.0.wrapping_add(delta)),
            payload_start..payload_start + result_bytes,
        ))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Sequence, Range<usize>)> + '_ {
        let mut cursor = (self.base_sequence, self.start_offset);
        let entries = core::iter::from_fn(move || {
            let (sequence, result_range) = self.decode_at(cursor.1, cursor.0)?;
            cursor = (sequence, result_range.end);
            Some((sequence, result_range))
        });
        entries.skip(self.evicted_count as usize)
    }

    pub(super) fn find(&self, target_sequence: Sequence) -> Option<&[u8]> {
        let matches_target =
            |sequence| sequence == target_sequence && sequence != Self::EVICTED_SEQUENCE;
        let (_, result_range) = self.iter().find(|(sequence, _)| matches_target(*sequence))?;
        Some(&self.bytes[result_range])
    }
}

#[inline]
fn read_varint(bytes: &mut impl Iterator<Item = u8>) -> Option<u64> {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = bytes.next()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
        shift += 7;
    }
}
