//! Flow control for a host's proposals.
//!
//! A record of the hosted node can be as large as its whole state. Proposed all at once, it would
//! be a single disk write, and a leader considers its disk hung if a write is pending for an
//! election timeout.

use super::part::Writing;
use crate::{Lsn, log::Commands};
use alloc::collections::VecDeque;

/// Maximum bytes of commands that are merged into one proposal.
const PROPOSAL_BYTES_MAX: usize = 1 << 20;
/// An upper bound on the bytes that a command adds to its record.
const ENVELOPE_BYTES: usize = 48;
/// Further proposals wait while this many bytes are in flight. A disk writes that much in tens of
/// milliseconds.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// A position in the hosted node's log: the last complete record, and the bytes of the next one.
pub(super) type Reached = (Lsn, usize);

#[derive(Clone, Debug)]
struct Proposal {
    bytes: usize,
    /// The log position once this proposal is committed.
    reached: Reached,
    /// The last local LSN that may hold part of the proposal. `None` until the batch ends.
    written: Option<Lsn>,
}

/// A host's queued and in-flight proposals, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct Proposals {
    /// Records become commands only when they are proposed, so a large one is never held twice.
    waiting: VecDeque<Writing>,
    in_flight: VecDeque<Proposal>,
}

impl Proposals {
    /// Queues a record.
    pub(super) fn push(&mut self, writing: Writing) {
        self.waiting.push_back(writing);
    }

    /// Takes the next proposal, unless too many bytes are in flight.
    pub(super) fn next(&mut self) -> Option<Commands> {
        let bytes: usize = self.in_flight.iter().map(|proposal| proposal.bytes).sum();
        if bytes >= IN_FLIGHT_BYTES_MAX {
            return None;
        }
        let (commands, reached) = self.merge_waiting()?;
        self.in_flight.push_back(Proposal {
            bytes: commands.payload_bytes(),
            reached,
            written: None,
        });
        Some(commands)
    }

    /// Takes the waiting commands that fit into one proposal, but at least one.
    fn merge_waiting(&mut self) -> Option<(Commands, Reached)> {
        let size = |writing: &Writing| writing.next_bytes() + ENVELOPE_BYTES;
        let mut room = 0;
        for writing in &self.waiting {
            if room > 0 && room + size(writing) > PROPOSAL_BYTES_MAX {
                break;
            }
            room += size(writing);
        }
        let (mut commands, mut reached) = (Commands::with_room(room), None);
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
    pub(super) fn settle(&mut self, reached: Reached, durable: Lsn) {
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

    fn writing(lsn: u64, length: usize) -> Writing {
        Writing {
            run: Boot(1),
            previous: Lsn(lsn - 1),
            lsn: Lsn(lsn),
            record: alloc::vec![7; length].into(),
            part: PROPOSAL_BYTES_MAX,
            at: 0,
        }
    }

    #[test]
    fn a_long_record_is_proposed_as_it_is_committed_and_written() {
        let mut proposals = Proposals::default();
        proposals.push(writing(1, 16 * PROPOSAL_BYTES_MAX));
        let next = |proposals: &mut Proposals| core::iter::from_fn(|| proposals.next()).count();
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
        assert_eq!(proposals.next().map(|all| all.count()), Some(100));
        assert_eq!(proposals.next(), None);
    }
}
