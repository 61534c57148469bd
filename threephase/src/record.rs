//! Log records: the state that must survive a crash.

use crate::Epoch;
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, NodeId, codec,
    contract::atomic_commit::{Outcome, Transaction},
};

/// A log record.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Record {
    /// Participant: votes yes. Forced. If it were lost, a participant whose yes vote was counted
    /// would not know the transaction.
    Voted {
        /// The transaction.
        transaction: Transaction,
        /// All participants, each with the incarnation that was asked to vote.
        participants: Vec<(NodeId, Boot)>,
        /// The work and its locks, in the resource's encoding.
        redo: Bytes,
        /// All older transactions of that coordinator incarnation were finished at every
        /// participant.
        oldest_live: Transaction,
    },
    /// Participant: rejects all rounds before this one (E3PC's `last_elected`). Forced before the report
    /// is sent. If it were lost, the participant could obey a coordinator that its own report
    /// deposed.
    Elected {
        /// The transaction.
        transaction: Transaction,
        /// The round.
        epoch: Epoch,
    },
    /// Participant: pre-committed or pre-aborted in a round (E3PC's `last_attempt`), and rejects all
    /// earlier rounds. Forced before the acknowledgement. If it were lost, other sites could decide
    /// as if no coordinator had counted this attempt.
    Attempted {
        /// The transaction.
        transaction: Transaction,
        /// The round.
        epoch: Epoch,
        /// Pre-committed or pre-aborted.
        outcome: Outcome,
    },
    /// Participant: committed or aborted. Forced, because other nodes may forget the outcome once
    /// it is acknowledged.
    Decided {
        /// The transaction.
        transaction: Transaction,
        /// The final outcome.
        outcome: Outcome,
        /// The sequence number of this commit at this participant, starting at 1. Zero for an
        /// abort.
        order: u64,
    },
    /// Coordinator: committed, and the participants that have not acknowledged yet. Forced before
    /// the outcome is sent to any node.
    Committed {
        /// The transaction.
        transaction: Transaction,
        /// The participants to which the outcome is resent until they acknowledge it.
        participants: Vec<NodeId>,
    },
    /// Coordinator: all participants have acknowledged. Not forced: losing it only costs a round of
    /// messages.
    End {
        /// The transaction.
        transaction: Transaction,
    },
    /// Participant, written by log reclamation: the transaction is decided here, but other
    /// participants may still need the outcome.
    Over {
        /// The transaction.
        transaction: Transaction,
        /// As in [`Record::Voted`].
        participants: Vec<(NodeId, Boot)>,
        /// The final outcome.
        outcome: Outcome,
    },
    /// Participant, written by log reclamation: a commit that must be reapplied when the resource
    /// is rebuilt.
    Effect {
        /// The transaction.
        transaction: Transaction,
        /// The sequence number of this commit at this participant.
        order: u64,
        /// The work.
        redo: Bytes,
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

pub(crate) use consensus_core::contract::atomic_commit::{
    is_read_only_redo as is_read_only, read_only_redo, resource_redo,
};

impl Record {
    /// The incarnation of `node` that this record proves to have run on this disk. An abort proves
    /// nothing: after a restore, it may concern a transaction that this disk has never seen.
    pub(crate) fn boot_of(&self, node: NodeId) -> Option<Boot> {
        match self {
            Self::Voted { participants, .. } => {
                participants.iter().find_map(|(id, boot)| (*id == node).then_some(*boot))
            }
            Self::Committed { transaction, .. } | Self::Effect { transaction, .. } => {
                (transaction.coordinator == node).then_some(transaction.boot)
            }
            _ => None,
        }
    }
}

codec! {
    Record version 1 {
        1 since 1 Log => Voted { transaction, participants, redo, oldest_live },
        2 since 1 Log => Elected { transaction, epoch },
        3 since 1 Log => Attempted { transaction, epoch, outcome },
        4 since 1 Log => Decided { transaction, outcome, order },
        5 since 1 Log => Committed { transaction, participants },
        6 since 1 Log => End { transaction },
        7 since 1 Log => Over { transaction, participants, outcome },
        8 since 1 Log => Effect { transaction, order, redo },
        9 since 1 Log => Checkpoint { state, open },
    }
}
