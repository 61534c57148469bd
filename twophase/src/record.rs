//! Log records of coordinators and participants.
//!
//! The presumption determines which records are forced; the crate documentation has the table. Both
//! roles of a node share one log, so messages between them need no forced write.

use crate::Presumption;
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, Field as _, NodeId, Wire as _, codec,
    contract::atomic_commit::{Outcome, Transaction},
};

/// A log record. Every prefix of a log, and every log that repeats older records, yields a valid
/// state.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Record {
    /// Coordinator, under presumed commit: `Prepare` is about to be sent to these participants.
    /// Forced. If it were lost, an undecided transaction would be presumed committed.
    Collecting {
        /// The transaction ID.
        transaction: Transaction,
        /// All participants.
        participants: Vec<NodeId>,
    },
    /// Coordinator: the decision, and the participants that have yet to acknowledge it. If a commit
    /// were lost, the presumption or recovery could abort a transaction that a participant has
    /// committed.
    Decided {
        /// The transaction ID.
        transaction: Transaction,
        /// The final outcome.
        outcome: Outcome,
        /// The transaction's presumption.
        presumption: Presumption,
        /// The participants to which the decision is resent until they acknowledge it.
        participants: Vec<NodeId>,
    },
    /// Coordinator: all participants have acknowledged. Not forced: losing it only costs a round of
    /// messages.
    End {
        /// The transaction ID.
        transaction: Transaction,
    },
    /// Participant: votes yes. Forced. If it were lost, a participant whose yes vote was counted
    /// would not know the transaction.
    Prepared {
        /// The transaction ID.
        transaction: Transaction,
        /// The transaction's presumption.
        presumption: Presumption,
        /// The participants that can be asked for the outcome besides the coordinator, each with
        /// the incarnation that was asked to prepare.
        participants: Vec<(NodeId, Boot)>,
        /// The work and its locks, in the resource's encoding.
        redo: Bytes,
    },
    /// Participant: committed. If it is lost, the participant is in doubt again. After the
    /// acknowledgement there may be no node left to ask, so it is forced if the presumption
    /// requires commits to be acknowledged.
    Committed {
        /// The transaction ID.
        transaction: Transaction,
        /// The sequence number of this commit at this participant. A resource is rebuilt in this
        /// order.
        order: u64,
        /// The work, if no `Prepared` record holds it.
        redo: Option<Bytes>,
    },
    /// Participant: aborted, possibly before any `Prepare` arrived. If it is lost, the participant
    /// is either in doubt again or has never voted.
    Aborted {
        /// The transaction ID.
        transaction: Transaction,
    },
    /// Participant: an operator's heuristic decision. Forced. Losing it would hide a decision that
    /// may be wrong.
    ByHand {
        /// The transaction ID.
        transaction: Transaction,
        /// The heuristic decision.
        outcome: Outcome,
        /// As in [`Record::Committed`].
        order: u64,
    },
    /// Participant: the heuristic decision was wrong. Forced.
    Damage {
        /// The transaction ID.
        transaction: Transaction,
        /// The heuristic decision.
        by_hand: Outcome,
        /// The actual outcome.
        truth: Outcome,
    },
    /// Participant: an operator has acknowledged the damage. Not forced.
    Seen {
        /// The transaction ID.
        transaction: Transaction,
    },
    /// Participant: the complete state of the resource. Not forced: the records that it covers are
    /// kept until it is durable.
    Checkpoint {
        /// The state, in the resource's encoding.
        state: Bytes,
        /// Earlier commits that the state does not include yet.
        open: Vec<Transaction>,
    },
}

/// The encoding of a [`Record::Checkpoint`] up to the first byte of its state.
pub(crate) fn checkpoint_head(state_bytes: usize) -> Bytes {
    let (state, open, mut head) = (Bytes::new(), Vec::new(), Vec::new());
    Record::Checkpoint { state, open }.encode(&mut head);
    // The last two bytes are the lengths of the two empty fields.
    head.truncate(head.len() - 2);
    (state_bytes as u64).put(&mut head);
    head.into()
}

/// The encoding of a [`Record::Checkpoint`] after its state.
pub(crate) fn checkpoint_tail(open_commits: Vec<Transaction>) -> Bytes {
    let mut tail = Vec::new();
    open_commits.put(&mut tail);
    tail.into()
}

pub(crate) use consensus_core::contract::atomic_commit::{
    is_read_only_redo as is_read_only, read_only_redo, resource_redo,
};

impl Record {
    /// The incarnation of `node` that this record proves to have run on this disk. An abort proves
    /// nothing: after a restore, it may concern a transaction that this disk has never seen.
    pub(crate) fn boot_of(&self, node: NodeId) -> Option<Boot> {
        match self {
            Self::Prepared { participants, .. } => {
                participants.iter().find_map(|(id, boot)| (*id == node).then_some(*boot))
            }
            Self::Collecting { transaction, .. }
            | Self::Decided { transaction, outcome: Outcome::Commit, .. }
            | Self::Committed { transaction, redo: Some(_), .. } => {
                (transaction.coordinator == node).then_some(transaction.boot)
            }
            _ => None,
        }
    }
}

codec! {
    Record version 1 {
        1 since 1 Log => Collecting { transaction, participants },
        2 since 1 Log => Decided { transaction, outcome, presumption, participants },
        3 since 1 Log => End { transaction },
        4 since 1 Log => Prepared { transaction, presumption, participants, redo },
        5 since 1 Log => Committed { transaction, order, redo },
        6 since 1 Log => Aborted { transaction },
        7 since 1 Log => ByHand { transaction, outcome, order },
        8 since 1 Log => Damage { transaction, by_hand, truth },
        9 since 1 Log => Seen { transaction },
        10 since 1 Log => Checkpoint { state, open },
    }
}
