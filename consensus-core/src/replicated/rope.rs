//! A byte string that consists of shared slices.
//!
//! Checkpoints and snapshots are as large as a shard. Copying one into a single buffer would double
//! its memory, and block the machine for as long as the copy takes.

use crate::{Wire, wire::Splices};
use alloc::vec::Vec;
use bytes::Bytes;
use core::ops::Range;

/// Sharing a shorter slice would take about as much memory as copying it.
pub(super) const SHARED_BYTES_MIN: usize = 512;

#[derive(Clone, Eq, Debug, Default)]
pub(super) struct Rope {
    /// Each non-empty slice, with the offset of its end.
    slices: Vec<(usize, Bytes)>,
}

impl Rope {
    /// Encodes `value` without copying its long payloads.
    pub(super) fn encode(value: &impl Wire) -> Self {
        let (mut buffer, mut splices) = (Vec::new(), Splices::with_bytes_min(SHARED_BYTES_MIN));
        value.encode_spliced(&mut buffer, &mut splices);
        Self::from_splices(buffer, splices)
    }

    /// The content of `buffer`, with the payloads of `splices` at their offsets.
    pub(super) fn from_splices(buffer: Vec<u8>, splices: Splices) -> Self {
        let (buffer, payloads) = (Bytes::from(buffer), splices.into_payloads());
        let slices = Vec::with_capacity(2 * payloads.len() + 1);
        let (mut rope, mut start_offset) = (Self { slices }, 0);
        for (offset, payload) in payloads {
            rope.push(buffer.slice(start_offset..offset));
            rope.push(payload);
            start_offset = offset;
        }
        rope.push(buffer.slice(start_offset..));
        rope
    }

    pub(super) fn len(&self) -> usize {
        self.slices.last().map_or(0, |(end_offset, _)| *end_offset)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.slices.is_empty()
    }

    pub(super) fn push(&mut self, slice: Bytes) {
        if !slice.is_empty() {
            self.slices.push((self.len() + slice.len(), slice));
        }
    }

    pub(super) fn slices(&self) -> impl Iterator<Item = &Bytes> {
        self.slices.iter().map(|(_, slice)| slice)
    }

    /// Replaces the last slice with the same range of `original_rope`, if their bytes are equal.
    pub(super) fn share_last(&mut self, original_rope: &Self) {
        if let Some((end_offset, last_slice)) = self.slices.last_mut()
            && *end_offset <= original_rope.len()
        {
            let shared_slice = original_rope.slice(*end_offset - last_slice.len()..*end_offset);
            if shared_slice == *last_slice {
                *last_slice = shared_slice;
            }
        }
    }

    /// The bytes of `range`. They are copied only if they span several slices.
    pub(super) fn slice(&self, range: Range<usize>) -> Bytes {
        assert!(range.end <= self.len(), "{range:?} exceeds the rope");
        let first_index = self.slices.partition_point(|(end_offset, _)| *end_offset <= range.start);
        let mut joined_bytes = Vec::new();
        for (end_offset, slice) in &self.slices[first_index..] {
            let start_offset = end_offset - slice.len();
            let range_in_slice =
                range.start.saturating_sub(start_offset)..range.end.min(*end_offset) - start_offset;
            if range_in_slice.len() == range.len() {
                return slice.slice(range_in_slice);
            }
            joined_bytes.reserve_exact(range.len() - joined_bytes.len());
            joined_bytes.extend_from_slice(&slice[range_in_slice]);
            if *end_offset >= range.end {
                break;
            }
        }
        joined_bytes.into()
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        self.slice(0..self.len())
    }
}

impl FromIterator<Bytes> for Rope {
    fn from_iter<I: IntoIterator<Item = Bytes>>(slices: I) -> Self {
        let mut rope = Self::default();
        slices.into_iter().for_each(|slice| rope.push(slice));
        rope
    }
}

impl From<Bytes> for Rope {
    fn from(bytes: Bytes) -> Self {
        Self::from_iter([bytes])
    }
}

impl PartialEq for Rope {
    fn eq(&self, other: &Self) -> bool {
        self.slices().flatten().eq(other.slices().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_equals_that_of_the_joined_bytes() {
        let rope = Rope::from_iter(["ab", "", "c", "defg"].map(Bytes::from));
        for end in 0..=7 {
            for start in 0..=end {
                assert_eq!(rope.slice(start..end), b"abcdefg"[start..end]);
            }
        }
    }

    #[test]
    fn only_equal_bytes_are_shared() {
        let original_rope = Rope::from(Bytes::from("abcd"));
        for (last_slice, is_shared) in [("cd", true), ("cx", false), ("cde", false)] {
            let slice_copy = Bytes::copy_from_slice(last_slice.as_bytes());
            let mut rope = Rope::from_iter(["ab".into(), slice_copy.clone()]);
            rope.share_last(&original_rope);
            assert_eq!(rope.slice(2..rope.len()), last_slice);
            assert_eq!(slice_copy.is_unique(), is_shared);
        }
    }
}
