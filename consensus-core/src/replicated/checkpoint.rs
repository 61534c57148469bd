//! Writes a large checkpoint of the hosted node in the background.
//!
//! Records take effect in order, so every record behind a checkpoint would wait until the whole
//! state is replicated. The host therefore proposes the state first, in parts between other
//! records, and the hosted node logs the checkpoint only afterwards. The last part holds the rest of
//! the record, and gives it its LSN. Until then the log is valid without the checkpoint.
//!
//! Replicas need no support for this: they keep the parts of an incomplete record while they apply
//! single-command records. They keep the parts of only one record, however, so another split record
//! *interrupts* the checkpoint, which is then written like any other record.

use super::{part::PartCommand, rope::Rope};
use crate::{Boot, Lsn, Wire as _, log::Commands};
use bytes::Bytes;

/// The bounds on the bytes per part. Other records queue behind a part on the network and on the disks.
const PART_BYTES_MIN: usize = 8 << 10;
const PART_BYTES_MAX: usize = 128 << 10;
/// The number of parts within those bounds. Without load, each takes a round trip.
const PART_COUNT: usize = 32;
/// Under load, a checkpoint gets this many bytes per byte of other records. Until it is complete,
/// every replica holds those records in addition to the previous checkpoint and its commits.
const CHECKPOINT_BANDWIDTH_RATIO: usize = 3;

/// A checkpoint whose state is being proposed.
#[derive(Clone, Debug)]
pub(super) struct PendingCheckpoint {
    incarnation: Boot,
    /// The start of the record's encoding, as [`Algorithm::begin_checkpoint`] returned it.
    ///
    /// [`Algorithm::begin_checkpoint`]: crate::Algorithm::begin_checkpoint
    encoding_slices: [Bytes; 2],
    part_bytes: usize,
    /// The bytes of `encoding_slices` that are proposed.
    pub(super) proposed_bytes: usize,
    /// The bytes by which the checkpoint is behind its share of the proposals.
    lag_bytes: usize,
    pub(super) is_interrupted: bool,
}

impl PendingCheckpoint {
    pub(super) fn new(incarnation: Boot, encoding_slices: [Bytes; 2], part_bytes: usize) -> Self {
        let even_part_bytes = encoding_slices[1].len().div_ceil(PART_COUNT);
        Self {
            incarnation,
            encoding_slices,
            part_bytes: part_bytes.min(even_part_bytes.clamp(PART_BYTES_MIN, PART_BYTES_MAX)),
            proposed_bytes: 0,
            lag_bytes: 0,
            is_interrupted: false,
        }
    }

    /// Whether no further part will be proposed, so that the hosted node must log the checkpoint.
    pub(super) fn is_finished(&self) -> bool {
        self.is_interrupted
            || self.proposed_bytes == self.encoding_slices.iter().map(Bytes::len).sum::<usize>()
    }

    /// Whether to propose a part now. One part is always in flight, and under load the checkpoint
    /// gets its [share](CHECKPOINT_BANDWIDTH_RATIO), so that it ends before the next one is due.
    pub(super) fn is_part_due(&self, has_part_in_flight: bool) -> bool {
        !self.is_finished() && (!has_part_in_flight || self.lag_bytes >= self.part_bytes)
    }

    /// The start of the record's encoding.
    pub(super) fn encoding(&self) -> Rope {
        self.encoding_slices.iter().cloned().collect()
    }

    /// Counts a proposal of other records.
    pub(super) const fn count_other_bytes(&mut self, bytes: usize) {
        self.lag_bytes += CHECKPOINT_BANDWIDTH_RATIO * bytes;
    }

    /// Encodes the next part. `previous_lsn` is the last record that was proposed.
    pub(super) fn next_part(&mut self, previous_lsn: Lsn) -> Commands {
        let [record_header, state] = &self.encoding_slices;
        let mut part_payload = match self.proposed_bytes.checked_sub(record_header.len()) {
            Some(offset) => state.slice(offset..),
            None => record_header.slice(self.proposed_bytes..),
        };
        part_payload.truncate(self.part_bytes);
        let offset = self.proposed_bytes as u64;
        self.proposed_bytes += part_payload.len();
        self.lag_bytes = self.lag_bytes.saturating_sub(self.part_bytes);
        let mut commands =
            Commands::with_room(part_payload.len() + super::proposals::ENVELOPE_BYTES);
        let part_command = PartCommand::Part {
            incarnation: self.incarnation,
            previous_lsn,
            // Only the last part's LSN counts.
            lsn: previous_lsn.next(),
            offset,
            is_last: false,
            bytes: part_payload,
        };
        commands.push_with(|out| part_command.encode(out));
        commands
    }

    /// Whether the slices and `encoding_tail` are the encoding of `record`.
    pub(super) fn encodes(&self, encoding_tail: &[u8], record: &impl crate::Wire) -> bool {
        let mut encoding = alloc::vec::Vec::new();
        record.encode(&mut encoding);
        encoding == [&self.encoding_slices[0], &self.encoding_slices[1], encoding_tail].concat()
    }
}
