//! Messages between nodes.

use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, DecodeError, Decoder, Field, NodeId, codec,
    contract::atomic_commit::{Outcome, Transaction},
};
use core::fmt;

/// A round of one transaction. The original coordinator owns the first, and each election has a
/// later one. A node never reuses a round, because it persists the round before sending it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch {
    /// The round number. Zero precedes all rounds.
    pub round: u64,
    /// The node that owns the round.
    pub node: NodeId,
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round, self.node)
    }
}

/// Same as `Display`, to keep traces short.
impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Field for Epoch {
    fn put(&self, out: &mut Vec<u8>) {
        self.round.put(out);
        self.node.put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self { round: Field::take(input)?, node: Field::take(input)? })
    }
}

/// The state of a site that has not decided.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Stage {
    /// A coordinator that is not a participant and no longer knows the transaction.
    Gone,
    /// The site has voted yes.
    Wait,
    /// The site knows that all participants have voted yes.
    PreCommitted,
    /// An elected coordinator has asked the site to prepare to abort. Quorum mode only.
    PreAborted,
}

impl Field for Stage {
    fn put(&self, out: &mut Vec<u8>) {
        (*self as u32).put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        match u32::take(input)? {
            0 => Ok(Self::Gone),
            1 => Ok(Self::Wait),
            2 => Ok(Self::PreCommitted),
            3 => Ok(Self::PreAborted),
            kind => Err(DecodeError::UnknownKind { kind: kind as u8, what: "Stage" }),
        }
    }
}

/// A protocol message. Any message may be lost, duplicated or delayed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// From the coordinator: requests a vote.
    CanCommit {
        /// The transaction.
        transaction: Transaction,
        /// The receiver's entire share of the work.
        work: Bytes,
        /// All participants, each with the incarnation that this request is addressed to. Any other
        /// incarnation votes no.
        participants: Vec<(NodeId, Boot)>,
        /// The sender has forgotten all older transactions of the same incarnation.
        oldest_live: Transaction,
    },
    /// From a participant. After a yes vote, the participant is in doubt.
    Vote {
        /// The transaction.
        transaction: Transaction,
        /// True if the sender has durably stored everything that it needs to commit or abort.
        yes: bool,
        /// The reason for a no vote.
        reason: Bytes,
    },
    /// All participants have voted yes: prepare to commit.
    PreCommit {
        /// The transaction.
        transaction: Transaction,
        /// The sender's round.
        epoch: Epoch,
    },
    /// From an elected coordinator, in quorum mode only: prepare to abort.
    PreAbort {
        /// The transaction.
        transaction: Transaction,
        /// The sender's round.
        epoch: Epoch,
    },
    /// Acknowledges a pre-commit or pre-abort, once it is durable at the sender.
    Attempted {
        /// The transaction.
        transaction: Transaction,
        /// The round of that pre-commit or pre-abort.
        epoch: Epoch,
    },
    /// The transaction is committed; this is final. Sent by the coordinator, by an elected
    /// coordinator, or by a site that was asked and knows the outcome.
    DoCommit {
        /// The transaction.
        transaction: Transaction,
    },
    /// The transaction is aborted; this is final.
    DoAbort {
        /// The transaction.
        transaction: Transaction,
    },
    /// To the coordinator: the sender has applied the outcome.
    Acknowledge {
        /// The transaction.
        transaction: Transaction,
    },
    /// From a candidate: requests the receiver's state, and a promise to reject all older rounds.
    Elect {
        /// The transaction.
        transaction: Transaction,
        /// The sender's round.
        epoch: Epoch,
        /// As in [`Message::CanCommit`].
        participants: Vec<(NodeId, Boot)>,
    },
    /// The response to `Elect` of a site that has not decided. A participant sends it once the
    /// round is durable.
    Report {
        /// The transaction.
        transaction: Transaction,
        /// The round of the `Elect`.
        epoch: Epoch,
        /// The sender's state.
        stage: Stage,
        /// The round of the sender's newest pre-commit or pre-abort.
        attempt: Epoch,
        /// Whether the sender has crashed since it voted.
        recovered: bool,
    },
    /// The sender has joined a newer round. The message does not bind the sender.
    Refuse {
        /// The transaction.
        transaction: Transaction,
        /// The newer round.
        elected: Epoch,
    },
    /// From a participant that wants to forget the transaction: asks whether the receiver has
    /// applied the outcome.
    Settle {
        /// The transaction.
        transaction: Transaction,
        /// The final outcome.
        outcome: Outcome,
        /// A later incarnation of the coordinator, which no longer knows the transaction.
        boot: Boot,
    },
    /// The response to `Settle`: the sender has applied the outcome.
    Settled {
        /// The transaction.
        transaction: Transaction,
    },
    /// Requests the receiver's current incarnation.
    Greet {},
    /// Announces the sender's current incarnation.
    Hello {
        /// The sender's incarnation.
        boot: Boot,
    },
}

impl Message {
    pub(crate) const fn decision(transaction: Transaction, outcome: Outcome) -> Self {
        match outcome {
            Outcome::Commit => Self::DoCommit { transaction },
            Outcome::Abort => Self::DoAbort { transaction },
        }
    }

    pub(crate) const fn attempt(transaction: Transaction, epoch: Epoch, outcome: Outcome) -> Self {
        match outcome {
            Outcome::Commit => Self::PreCommit { transaction, epoch },
            Outcome::Abort => Self::PreAbort { transaction, epoch },
        }
    }
}

codec! {
    Message version 1 {
        1 since 1 Log => CanCommit { transaction, work, participants, oldest_live },
        2 since 1 Log => Vote { transaction, yes, reason },
        3 since 1 Log => PreCommit { transaction, epoch },
        4 since 1 Log => PreAbort { transaction, epoch },
        5 since 1 Log => Attempted { transaction, epoch },
        6 since 1 Log => DoCommit { transaction },
        7 since 1 Log => DoAbort { transaction },
        8 since 1 Log can_wait => Acknowledge { transaction },
        9 since 1 Log => Elect { transaction, epoch, participants },
        10 since 1 Log => Report { transaction, epoch, stage, attempt, recovered },
        11 since 1 Log => Refuse { transaction, elected },
        12 since 1 Log => Settle { transaction, outcome, boot },
        13 since 1 Log => Settled { transaction },
        14 since 1 Control => Greet {},
        15 since 1 Control => Hello { boot },
    }
}
