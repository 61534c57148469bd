//! Splits records that are too large for one command. The transport's message size limit bounds the
//! size of a log entry.

use super::{command::Command, proposals::LogPosition, rope::Rope};
use crate::{Boot, Lsn, Wire as _, codec, log::Commands};
use bytes::Bytes;

/// An additional command type. Older hosts know only [`Command`](super::command::Command).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum PartCommand {
    /// Part of a record. The record takes effect with its last part, under the same conditions as
    /// [`Write`](super::command::Command::Write).
    Part {
        incarnation: Boot,
        previous_lsn: Lsn,
        lsn: Lsn,
        /// The part's byte offset in the record.
        offset: u64,
        is_last: bool,
        bytes: Bytes,
    },
}

codec! {
    PartCommand version 1 {
        4 since 1 Log => Part { incarnation, previous_lsn, lsn, offset, is_last, bytes },
    }
}

/// Encodes one record as a sequence of commands.
#[derive(Clone, Debug)]
pub(super) struct RecordSplitter {
    pub(super) incarnation: Boot,
    /// The preceding record.
    pub(super) previous_lsn: Lsn,
    pub(super) lsn: Lsn,
    /// The record's encoding, less the first `skipped_bytes` bytes.
    pub(super) record: Bytes,
    /// The bytes that were [proposed in the background](super::checkpoint).
    pub(super) skipped_bytes: usize,
    /// Bytes per command if the record must be split.
    pub(super) part_bytes: usize,
    /// The bytes of the record that are in commands already.
    pub(super) offset: usize,
}

/// The size of the largest record that is a single command, if larger ones are split into `part_bytes`
/// bytes.
///
/// Hosts of the first release skip a [`PartCommand::Part`], and thus every later record. So any
/// record that they could write must still be a single command, unless it is the checkpoint of a
/// shard, which they did not have. The transport's largest message is eight parts, less a sixteenth
/// of a part for the envelope.
pub(super) const fn unsplit_bytes_max(part_bytes: usize) -> usize {
    part_bytes.saturating_mul(8) - part_bytes / 16
}

impl RecordSplitter {
    /// Whether the record takes several commands.
    pub(super) const fn is_split(&self) -> bool {
        self.skipped_bytes > 0 || self.record.len() > unsplit_bytes_max(self.part_bytes)
    }

    /// The bytes of the record that the next command carries.
    pub(super) fn next_part_bytes(&self) -> usize {
        match self.is_split() {
            true => self.part_bytes.min(self.record.len() - self.offset),
            false => self.record.len(),
        }
    }

    /// Whether the whole record is in commands.
    pub(super) const fn is_complete(&self) -> bool {
        self.offset == self.record.len()
    }

    /// Appends the next command to `commands`, and returns the log position after it.
    pub(super) fn push_next(&mut self, commands: &mut Commands) -> LogPosition {
        let (incarnation, previous_lsn, lsn, offset) =
            (self.incarnation, self.previous_lsn, self.lsn, self.offset);
        self.offset += self.next_part_bytes();
        let (bytes, is_last) = (self.record.slice(offset..self.offset), self.is_complete());
        if !self.is_split() {
            let command =
                Command::Write { run: incarnation, previous: previous_lsn, lsn, record: bytes };
            commands.push_with(|out| command.encode(out));
        } else {
            let part_command = PartCommand::Part {
                incarnation,
                previous_lsn,
                lsn,
                offset: (self.skipped_bytes + offset) as u64,
                is_last,
                bytes,
            };
            commands.push_with(|out| part_command.encode(out));
        }
        match is_last {
            true => (lsn, 0),
            false => (previous_lsn, self.skipped_bytes + self.offset),
        }
    }
}

/// The parts received so far of an incomplete record.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct PartialRecord(pub(super) Rope);

impl PartialRecord {
    /// Adds a part, and returns the record once it is complete. Ignores a part that is out of
    /// sequence.
    pub(super) fn add_part(&mut self, offset: u64, is_last: bool, bytes: Bytes) -> Option<Rope> {
        if offset == 0 {
            self.0 = Rope::default();
        }
        if offset != self.0.len() as u64 {
            return None;
        }
        self.0.push(bytes);
        is_last.then(|| core::mem::take(&mut self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    /// The commands for a record of `record_bytes` bytes, with the default `snapshot_part`.
    fn commands_for_record(record_bytes: usize) -> Vec<Bytes> {
        let mut splitter = RecordSplitter {
            incarnation: Boot(1),
            previous_lsn: Lsn(4),
            lsn: Lsn(5),
            record: alloc::vec![7; record_bytes].into(),
            skipped_bytes: 0,
            part_bytes: 1 << 20,
            offset: 0,
        };
        let mut commands = Commands::default();
        while splitter.push_next(&mut commands) != (Lsn(5), 0) {}
        commands.iter().map(Bytes::copy_from_slice).collect()
    }

    /// A replica of that release cannot read split records.
    #[test]
    fn records_that_the_first_release_could_write_are_not_split() {
        for record_bytes in [0, 1, 3 << 19, 7 << 20] {
            let commands = commands_for_record(record_bytes);
            let decoded_command = Command::decode(commands[0].clone());
            assert!(
                matches!(&decoded_command, Ok(Command::Write { record, .. }) if record.len() == record_bytes)
            );
            assert_eq!(commands.len(), 1, "{record_bytes} bytes");
        }
    }

    /// The transport's message size limit is 8 MiB.
    #[test]
    fn every_command_fits_into_one_message() {
        for record_bytes in [(8 << 20) - (1 << 16), (8 << 20) - (1 << 16) + 1, 32 << 20] {
            let longest_command_bytes =
                commands_for_record(record_bytes).iter().map(Bytes::len).max();
            assert!(longest_command_bytes < Some((8 << 20) - (1 << 15)), "{record_bytes} bytes");
        }
    }
}
