//! The cached results of one session.

use crate::{Sequence, wire};
use alloc::vec::Vec;
use core::ops::Range;

/// Results in execution order, in one buffer. Each is encoded as the delta of its sequence number
/// from the previous result's, its length, and its bytes. In every batch a busy node touches the
/// results of every client, which have left the CPU cache by then, so a short result must take no
/// more than a few bytes.
#[derive(Clone, Debug)]
pub(super) struct Results {
    pub(super) bytes: Vec<u8>,
    /// The offset of the oldest result in the buffer. Its delta is relative to `before`.
    pub(super) start: usize,
    before: Sequence,
    /// The number of evicted results that are still in the buffer after `start`. `count` is the
    /// number of live results.
    forgotten: u32,
    pub(super) count: usize,
    last: Sequence,
    /// How many of the newest results have consecutive sequences.
    in_order: u32,
}

// Compared by content, because after a snapshot the deltas start from a different sequence.
impl PartialEq for Results {
    fn eq(&self, other: &Self) -> bool {
        self.iter()
            .map(|(sequence, result)| (sequence, &self.bytes[result]))
            .eq(other
                .iter()
                .map(|(sequence, result)| (sequence, &other.bytes[result])))
    }
}

impl Eq for Results {}

impl Results {
    /// Evicted results are removed from the buffer in batches of at most this many.
    const FORGOTTEN_MAX: u32 = 16;
    /// The placeholder sequence of a result that was evicted early. No call has this sequence.
    pub(super) const EVICTED: Sequence = Sequence(0);

    pub(super) const fn new() -> Self {
        Self {
            bytes: Vec::new(),
            start: 0,
            before: Sequence(0),
            forgotten: 0,
            count: 0,
            last: Sequence(0),
            in_order: 0,
        }
    }

    #[inline]
    pub(super) fn push(&mut self, sequence: Sequence, result: &[u8]) {
        let distance = sequence.0.wrapping_sub(self.last.0).cast_signed();
        self.last = sequence;
        self.count += 1;
        self.in_order = match distance {
            1 => self.in_order.saturating_add(1),
            _ => 0,
        };
        // Room for two varints and the result.
        if self.bytes.capacity() - self.bytes.len() < 20 + result.len() {
            self.make_room();
        }
        // Zigzag encoding: calls in flight may be reordered, so the delta may be negative.
        let distance = (distance << 1 ^ distance >> 63).cast_unsigned();
        wire::put_varint(distance, &mut self.bytes);
        wire::put_payload(result, &mut self.bytes);
    }

    /// Compacts the buffer if that frees at least a quarter of its capacity.
    fn make_room(&mut self) {
        if self.start >= self.bytes.capacity() / 4 {
            self.bytes.drain(..self.start);
            self.start = 0;
        }
    }

    /// Evicts the oldest result and returns its sequence. If all later results have consecutive
    /// sequences, the sequence is computed without reading the oldest result, which would be a
    /// cache miss. Its bytes are then removed later, in a batch.
    #[inline]
    pub(super) fn forget(&mut self) -> Option<Sequence> {
        let since = self.count.checked_sub(1)?;
        self.count = since;
        self.forgotten += 1;
        if self.in_order as usize >= since && self.forgotten < Self::FORGOTTEN_MAX {
            return Some(Sequence(self.last.0 - since as u64));
        }
        self.drop_forgotten();
        Some(self.before)
    }

    pub(super) fn drop_forgotten(&mut self) {
        for _ in 0..self.forgotten {
            if let Some((sequence, result)) = self.at(self.start, self.before) {
                (self.start, self.before) = (result.end, sequence);
            }
        }
        self.forgotten = 0;
    }

    /// Decodes the result at offset `start`. `before` is the sequence of the previous result.
    #[inline]
    fn at(&self, start: usize, before: Sequence) -> Option<(Sequence, Range<usize>)> {
        let mut bytes = self.bytes[start..].iter().copied();
        let distance = number(&mut bytes)?;
        let distance = (distance >> 1) ^ (distance & 1).wrapping_neg();
        let size = number(&mut bytes)? as usize;
        let from = self.bytes.len() - bytes.len();
        Some((Sequence(before.0.wrapping_add(distance)), from..from + size))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Sequence, Range<usize>)> + '_ {
        let mut next = (self.before, self.start);
        let stored = core::iter::from_fn(move || {
            let (sequence, result) = self.at(next.1, next.0)?;
            next = (sequence, result.end);
            Some((sequence, result))
        });
        stored.skip(self.forgotten as usize)
    }

    pub(super) fn find(&self, target: Sequence) -> Option<&[u8]> {
        let is_it = |sequence| sequence == target && sequence != Self::EVICTED;
        let (_, result) = self.iter().find(|(sequence, _)| is_it(*sequence))?;
        Some(&self.bytes[result])
    }
}

#[inline]
fn number(bytes: &mut impl Iterator<Item = u8>) -> Option<u64> {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = bytes.next()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}
