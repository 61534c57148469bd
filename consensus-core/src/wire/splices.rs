//! Encoding that refers to large payloads instead of copying them.

use alloc::vec::Vec;
use bytes::Bytes;

/// A shorter payload is copied: that costs less than another piece for the disk or the stream.
pub(crate) const SPLICED_BYTES_MIN: usize = 16 << 10;

/// The large payloads of an encoding, each with the offset in the encoding's buffer at which it
/// belongs. See [`Wire::encode_spliced`](super::Wire::encode_spliced).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Splices {
    /// In the order of their offsets.
    payloads: Vec<(usize, Bytes)>,
    bytes: usize,
    /// Overrides `SPLICED_BYTES_MIN`.
    bytes_min: Option<usize>,
}

impl Splices {
    /// Shares payloads from `bytes_min` on, for an encoding that stays in memory.
    pub(crate) fn with_bytes_min(bytes_min: usize) -> Self {
        Self { bytes_min: Some(bytes_min), ..Self::default() }
    }

    /// The size of the shortest payload that is not copied.
    #[inline]
    pub(crate) fn bytes_min(&self) -> usize {
        self.bytes_min.unwrap_or(SPLICED_BYTES_MIN)
    }

    /// Adds a payload that follows the current content of `out`.
    pub(crate) fn add(&mut self, out: &[u8], payload: Bytes) {
        self.bytes += payload.len();
        self.payloads.push((out.len(), payload));
    }

    /// The total size of the payloads.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The payloads with their offsets, in order.
    #[must_use]
    pub fn into_payloads(self) -> Vec<(usize, Bytes)> {
        self.payloads
    }

    /// The whole encoding as consecutive slices, given its buffer.
    pub fn pieces<'a>(&'a self, buffer: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let last_offset = self.payloads.last().map_or(0, |(offset, _)| *offset);
        let mut start = 0;
        let leading_pieces = self.payloads.iter().flat_map(move |(offset, payload)| {
            let inline_bytes = &buffer[core::mem::replace(&mut start, *offset)..*offset];
            [inline_bytes, &payload[..]]
        });
        let pieces = leading_pieces.chain([&buffer[last_offset..]]);
        pieces.filter(|piece| !piece.is_empty())
    }

    /// Copies the payloads into their buffer.
    pub(crate) fn copy_into(self, buffer: &mut Vec<u8>) {
        if self.bytes > 0 {
            *buffer = self.pieces(buffer).collect::<Vec<_>>().concat();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Index, Wire as _, codec,
        log::{Commands, Place, Run},
    };
    use alloc::vec;

    #[derive(Debug)]
    enum Message {
        Both { run: Run, value: Bytes, last: u64 },
    }

    codec! {
        Message version 1 {
            1 since 1 Log => Both { run, value, last },
        }
    }

    #[test]
    fn a_spliced_encoding_equals_the_plain_one_and_shares_large_payloads() {
        for (payload_len, shared_bytes) in [(9, 0), (SPLICED_BYTES_MIN, 2 * SPLICED_BYTES_MIN)] {
            let mut commands = Commands::default();
            (1..=3).for_each(|fill| commands.push(&vec![fill; payload_len]));
            let (first_index, value) = (Index(1), Bytes::from(vec![7; payload_len]));
            let run = commands.place(Place { first: first_index, ..Place::default() });
            let run = run.cut(Index(2)..Index(3)).expect("it has that entry");
            let message = Message::Both { run, value, last: 5 };
            let (mut plain_encoding, mut spliced_encoding, mut splices) =
                (vec![1], vec![1], Splices::default());
            message.encode(&mut plain_encoding);
            message.encode_spliced(&mut spliced_encoding, &mut splices);
            assert_eq!(splices.bytes(), shared_bytes);
            splices.copy_into(&mut spliced_encoding);
            assert_eq!(spliced_encoding, plain_encoding);
        }
    }
}
