//! Flow control for a host's proposals.
//!
//! A record of the hosted node can be as large as its whole state. Proposed all at once, it would
//! be a single disk write, and a leader considers its disk hung if a write is pending for an
//! election timeout.

use super::{checkpoint::PendingCheckpoint, part::RecordSplitter};
use crate::{Lsn, log::Commands};
use alloc::collections::VecDeque;

/// Maximum bytes of commands that are merged into one proposal.
const PROPOSAL_BYTES_MAX: usize = 1 << 20;
/// An upper bound on the bytes that a command adds to its record.
pub(super) const ENVELOPE_BYTES: usize = 48;
/// Further proposals wait while this many bytes are in flight. A disk writes that much in tens of
/// milliseconds.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// A position in the hosted node's log: the last complete record, and the bytes of the next one.
pub(super) type LogPosition = (Lsn, usize);

#[derive(Clone, Debug)]
struct Proposal {
    bytes: usize,
    /// The log position once this proposal is committed.
    end_position: LogPosition,
    /// The last local LSN that may hold part of the proposal. `None` until the batch ends.
    last_local_lsn: Option<Lsn>,
    /// Whether this is a part of the pending checkpoint.
    is_background: bool,
}

/// A host's queued and in-flight proposals, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct Proposals {
    /// Records become commands only when they are proposed, so a large one is never held twice.
    queued_records: VecDeque<RecordSplitter>,
    in_flight: VecDeque<Proposal>,
    /// A checkpoint whose record is not queued yet.
    pub(super) checkpoint: Option<PendingCheckpoint>,
}

impl Proposals {
    /// Queues a record.
    pub(super) fn push(&mut self, splitter: RecordSplitter) {
        if splitter.is_split()
            && let Some(checkpoint) = &mut self.checkpoint
        {
            checkpoint.is_interrupted = true;
            // The record discards the checkpoint's parts, so the log may skip their positions.
            let checkpoint_parts = self.in_flight.iter_mut().filter(|part| part.is_background);
            checkpoint_parts.for_each(|part| part.end_position.1 = 0);
        }
        self.queued_records.push_back(splitter);
    }

    /// Whether a checkpoint may start in the background.
    pub(super) fn can_begin_checkpoint(&self) -> bool {
        self.checkpoint.is_none() && !self.queued_records.iter().any(RecordSplitter::is_split)
    }

    /// Takes the next proposal, unless too many bytes are in flight. `last_queued_lsn` is the last record
    /// that was queued or recovered.
    pub(super) fn next_proposal(&mut self, last_queued_lsn: Lsn) -> Option<Commands> {
        let in_flight_bytes: usize = self.in_flight.iter().map(|proposal| proposal.bytes).sum();
        if in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            return None;
        }
        let checkpoint_part = self.next_checkpoint_part(last_queued_lsn);
        let is_background = checkpoint_part.is_some();
        let (commands, end_position) = checkpoint_part.or_else(|| self.merge_queued_records())?;
        let bytes = commands.payload_bytes();
        if !is_background && let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.count_other_bytes(bytes);
        }
        self.in_flight.push_back(Proposal {
            bytes,
            end_position,
            last_local_lsn: None,
            is_background,
        });
        Some(commands)
    }

    /// Takes the next part of the pending checkpoint, if one is due.
    fn next_checkpoint_part(&mut self, last_queued_lsn: Lsn) -> Option<(Commands, LogPosition)> {
        let checkpoint = self.checkpoint.as_mut()?;
        if !checkpoint.is_part_due(self.in_flight.iter().any(|part| part.is_background)) {
            return None;
        }
        let previous_lsn = self
            .queued_records
            .front()
            .map_or(last_queued_lsn, |next_record| next_record.previous_lsn);
        let commands = checkpoint.next_part(previous_lsn);
        Some((commands, (previous_lsn, checkpoint.proposed_bytes)))
    }

    /// Takes the waiting commands that fit into one proposal, but at least one.
    fn merge_queued_records(&mut self) -> Option<(Commands, LogPosition)> {
        let command_bytes = |splitter: &RecordSplitter| splitter.next_part_bytes() + ENVELOPE_BYTES;
        let mut batch_bytes = 0;
        for splitter in &self.queued_records {
            if batch_bytes > 0 && batch_bytes + command_bytes(splitter) > PROPOSAL_BYTES_MAX {
                break;
            }
            batch_bytes += command_bytes(splitter);
        }
        let (mut commands, mut end_position) = (Commands::with_room(batch_bytes), None);
        while let Some(splitter) = self.queued_records.front_mut()
            && (commands.is_empty()
                || commands.payload_bytes() + command_bytes(splitter) <= PROPOSAL_BYTES_MAX)
        {
            end_position = Some(splitter.push_next(&mut commands));
            if splitter.is_complete() {
                self.queued_records.pop_front();
            }
        }
        Some((commands, end_position?))
    }

    /// Notes, at the end of a batch, that all proposals so far are in local records up to `last_lsn`.
    pub(super) fn mark_written(&mut self, last_lsn: Lsn) {
        for proposal in self.in_flight.iter_mut().rev() {
            if proposal.last_local_lsn.is_some() {
                break;
            }
            proposal.last_local_lsn = Some(last_lsn);
        }
    }

    /// Retires the proposals that are both committed (up to `committed_position`) and locally durable (up to
    /// `durable_lsn`).
    pub(super) fn retire_completed(&mut self, committed_position: LogPosition, durable_lsn: Lsn) {
        let is_complete = |proposal: &Proposal| {
            proposal.end_position <= committed_position
                && proposal.last_local_lsn.is_some_and(|last_lsn| last_lsn <= durable_lsn)
        };
        while self.in_flight.front().is_some_and(is_complete) {
            self.in_flight.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Boot;

    fn record_splitter(lsn: u64, record_bytes: usize) -> RecordSplitter {
        RecordSplitter {
            incarnation: Boot(1),
            previous_lsn: Lsn(lsn - 1),
            lsn: Lsn(lsn),
            record: alloc::vec![7; record_bytes].into(),
            skipped_bytes: 0,
            part_bytes: PROPOSAL_BYTES_MAX,
            offset: 0,
        }
    }

    #[test]
    fn a_long_record_is_proposed_as_it_is_committed_and_written() {
        let mut proposals = Proposals::default();
        proposals.push(record_splitter(1, 16 * PROPOSAL_BYTES_MAX));
        let drain_and_count = |proposals: &mut Proposals| {
            core::iter::from_fn(|| proposals.next_proposal(Lsn(1))).count()
        };
        assert_eq!(drain_and_count(&mut proposals), 4);
        proposals.mark_written(Lsn(9));
        proposals.retire_completed((Lsn(0), 2 * PROPOSAL_BYTES_MAX), Lsn(8));
        assert_eq!(drain_and_count(&mut proposals), 0, "this disk has none of them");
        proposals.retire_completed((Lsn(0), 2 * PROPOSAL_BYTES_MAX), Lsn(9));
        assert_eq!(drain_and_count(&mut proposals), 2);
        proposals.retire_completed((Lsn(1), 0), Lsn(9));
        assert_eq!(drain_and_count(&mut proposals), 2, "two are not written yet");
    }

    #[test]
    fn short_commands_share_a_proposal() {
        let mut proposals = Proposals::default();
        (1..=100).for_each(|lsn| proposals.push(record_splitter(lsn, 9)));
        assert_eq!(proposals.next_proposal(Lsn(100)).map(|commands| commands.count()), Some(100));
        assert_eq!(proposals.next_proposal(Lsn(100)), None);
    }

    /// Proposals with a pending checkpoint of 1 + `part_count` parts of 1,000 bytes.
    fn proposals_with_checkpoint(part_count: usize) -> Proposals {
        let slices = ["head".into(), alloc::vec![7; 1_000 * part_count].into()];
        Proposals {
            checkpoint: Some(PendingCheckpoint::new(Boot(1), slices, 1_000)),
            ..Proposals::default()
        }
    }

    #[test]
    fn a_checkpoint_keeps_pace_with_the_records_that_overtake_it() {
        let mut proposals = proposals_with_checkpoint(100);
        let drain = |proposals: &mut Proposals, last_queued_lsn| {
            while proposals.next_proposal(Lsn(last_queued_lsn)).is_some() {}
            assert!(proposals.queued_records.is_empty(), "no record waits");
            proposals.checkpoint.as_ref().map(|checkpoint| checkpoint.proposed_bytes)
        };
        assert_eq!(drain(&mut proposals, 0), Some(4), "one part when idle");
        proposals.push(record_splitter(1, 5_000));
        assert_eq!(drain(&mut proposals, 1), Some(15_004));
    }

    #[test]
    fn the_parts_of_an_interrupted_checkpoint_do_not_block_the_window() {
        let mut proposals = proposals_with_checkpoint(100);
        assert!(proposals.next_proposal(Lsn(0)).is_some());
        proposals.mark_written(Lsn(9));
        proposals.push(record_splitter(1, 16 * PROPOSAL_BYTES_MAX));
        proposals.retire_completed((Lsn(0), 1), Lsn(9));
        assert!(proposals.in_flight.is_empty());
        assert!(proposals.checkpoint.is_some_and(|checkpoint| checkpoint.is_finished()));
    }
}
