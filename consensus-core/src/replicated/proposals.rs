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
    reached: LogPosition,
    /// The last local LSN that may hold part of the proposal. `None` until the batch ends.
    written: Option<Lsn>,
    /// Whether this is a part of the pending checkpoint.
    is_background: bool,
}

/// A host's queued and in-flight proposals, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct Proposals {
    /// Records become commands only when they are proposed, so a large one is never held twice.
    waiting: VecDeque<RecordSplitter>,
    in_flight: VecDeque<Proposal>,
    /// A checkpoint whose record is not queued yet.
    pub(super) checkpoint: Option<PendingCheckpoint>,
}

impl Proposals {
    /// Queues a record.
    pub(super) fn push(&mut self, writing: RecordSplitter) {
        if writing.is_split()
            && let Some(checkpoint) = &mut self.checkpoint
        {
            checkpoint.is_interrupted = true;
            // The record discards the checkpoint's parts, so the log may skip their positions.
            let parts = self.in_flight.iter_mut().filter(|part| part.is_background);
            parts.for_each(|part| part.reached.1 = 0);
        }
        self.waiting.push_back(writing);
    }

    /// Whether a checkpoint may start in the background.
    pub(super) fn can_begin_checkpoint(&self) -> bool {
        self.checkpoint.is_none() && !self.waiting.iter().any(RecordSplitter::is_split)
    }

    /// Takes the next proposal, unless too many bytes are in flight. `queued` is the last record
    /// that was queued or recovered.
    pub(super) fn next(&mut self, queued: Lsn) -> Option<Commands> {
        let bytes: usize = self.in_flight.iter().map(|proposal| proposal.bytes).sum();
        if bytes >= IN_FLIGHT_BYTES_MAX {
            return None;
        }
        let part = self.next_of_checkpoint(queued);
        let is_background = part.is_some();
        let (commands, reached) = part.or_else(|| self.merge_waiting())?;
        let bytes = commands.payload_bytes();
        if !is_background && let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.overtaken_by(bytes);
        }
        self.in_flight.push_back(Proposal {
            bytes,
            reached,
            written: None,
            is_background,
        });
        Some(commands)
    }

    /// Takes the next part of the pending checkpoint, if one is due.
    fn next_of_checkpoint(&mut self, queued: Lsn) -> Option<(Commands, LogPosition)> {
        let checkpoint = self.checkpoint.as_mut()?;
        if !checkpoint.is_due(self.in_flight.iter().any(|part| part.is_background)) {
            return None;
        }
        let previous = self.waiting.front().map_or(queued, |next| next.previous);
        let commands = checkpoint.next_part(previous);
        Some((commands, (previous, checkpoint.proposed)))
    }

    /// Takes the waiting commands that fit into one proposal, but at least one.
    fn merge_waiting(&mut self) -> Option<(Commands, LogPosition)> {
        let size = |writing: &RecordSplitter| writing.next_bytes() + ENVELOPE_BYTES;
        let mut batch_bytes = 0;
        for writing in &self.waiting {
            if batch_bytes > 0 && batch_bytes + size(writing) > PROPOSAL_BYTES_MAX {
                break;
            }
            batch_bytes += size(writing);
        }
        let (mut commands, mut reached) = (Commands::with_room(batch_bytes), None);
        while let Some(writing) = self.waiting.front_mut()
            && (commands.is_empty()
                || commands.payload_bytes() + size(writing) <= PROPOSAL_BYTES_MAX)
        {
            reached = Some(writing.push_next(&mut commands));
            if writing.is_complete() {
                self.waiting.pop_front();
            }
        }
        Some((commands, reached?))
    }

    /// Notes, at the end of a batch, that all proposals so far are in local records up to `last`.
    pub(super) fn written(&mut self, last: Lsn) {
        for proposal in self.in_flight.iter_mut().rev() {
            if proposal.written.is_some() {
                break;
            }
            proposal.written = Some(last);
        }
    }

    /// Retires the proposals that are both committed (up to `reached`) and locally durable (up to
    /// `durable`).
    pub(super) fn settle(&mut self, reached: LogPosition, durable: Lsn) {
        let is_over = |proposal: &Proposal| {
            proposal.reached <= reached && proposal.written.is_some_and(|last| last <= durable)
        };
        while self.in_flight.front().is_some_and(is_over) {
            self.in_flight.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Boot;

    fn writing(lsn: u64, length: usize) -> RecordSplitter {
        RecordSplitter {
            run: Boot(1),
            previous: Lsn(lsn - 1),
            lsn: Lsn(lsn),
            record: alloc::vec![7; length].into(),
            skipped: 0,
            part: PROPOSAL_BYTES_MAX,
            offset: 0,
        }
    }

    #[test]
    fn a_long_record_is_proposed_as_it_is_committed_and_written() {
        let mut proposals = Proposals::default();
        proposals.push(writing(1, 16 * PROPOSAL_BYTES_MAX));
        let next =
            |proposals: &mut Proposals| core::iter::from_fn(|| proposals.next(Lsn(1))).count();
        assert_eq!(next(&mut proposals), 4);
        proposals.written(Lsn(9));
        proposals.settle((Lsn(0), 2 * PROPOSAL_BYTES_MAX), Lsn(8));
        assert_eq!(next(&mut proposals), 0, "this disk has none of them");
        proposals.settle((Lsn(0), 2 * PROPOSAL_BYTES_MAX), Lsn(9));
        assert_eq!(next(&mut proposals), 2);
        proposals.settle((Lsn(1), 0), Lsn(9));
        assert_eq!(next(&mut proposals), 2, "two are not written yet");
    }

    #[test]
    fn short_commands_share_a_proposal() {
        let mut proposals = Proposals::default();
        (1..=100).for_each(|lsn| proposals.push(writing(lsn, 9)));
        assert_eq!(proposals.next(Lsn(100)).map(|all| all.count()), Some(100));
        assert_eq!(proposals.next(Lsn(100)), None);
    }

    /// Proposals with a pending checkpoint of 1 + `parts` parts of 1,000 bytes.
    fn with_checkpoint(parts: usize) -> Proposals {
        let slices = ["head".into(), alloc::vec![7; 1_000 * parts].into()];
        Proposals {
            checkpoint: Some(PendingCheckpoint::new(Boot(1), slices, 1_000)),
            ..Proposals::default()
        }
    }

    #[test]
    fn a_checkpoint_keeps_pace_with_the_records_that_overtake_it() {
        let mut proposals = with_checkpoint(100);
        let drain = |proposals: &mut Proposals, queued| {
            while proposals.next(Lsn(queued)).is_some() {}
            assert!(proposals.waiting.is_empty(), "no record waits");
            proposals
                .checkpoint
                .as_ref()
                .map(|pending| pending.proposed)
        };
        assert_eq!(drain(&mut proposals, 0), Some(4), "one part when idle");
        proposals.push(writing(1, 5_000));
        assert_eq!(drain(&mut proposals, 1), Some(15_004));
    }

    #[test]
    fn the_parts_of_an_interrupted_checkpoint_do_not_block_the_window() {
        let mut proposals = with_checkpoint(100);
        assert!(proposals.next(Lsn(0)).is_some());
        proposals.written(Lsn(9));
        proposals.push(writing(1, 16 * PROPOSAL_BYTES_MAX));
        proposals.settle((Lsn(0), 1), Lsn(9));
        assert!(proposals.in_flight.is_empty());
        assert!(
            proposals
                .checkpoint
                .is_some_and(|pending| pending.is_finished())
        );
    }
}
