//! Messages between nodes.

use crate::Presumption;
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, DecodeError, Decoder, Field, NodeId, codec,
    contract::atomic_commit::{Outcome, Transaction},
};

/// The reason in a no vote of a participant that has reached its transaction limit.
pub(crate) const BUSY_REASON: &[u8] = b"busy";
/// The reason in a no vote of a participant that has restarted since it was asked.
pub(crate) const RESTARTED_REASON: &[u8] = b"restarted";
/// The addressee of a `Prepare` that is repeated without its work. Incarnations start at 1.
pub(crate) const NO_INCARNATION: Boot = Boot(0);

/// What a [`Message::Prepare`] means to one of its participants.
pub(crate) enum PreparePurpose {
    Work {
        addressed_boot: Boot,
    },
    /// Repeats an earlier `Prepare` without its work, to find out whether that was lost.
    Reminder,
}

impl PreparePurpose {
    /// `None` if `node` is not a participant.
    #[inline]
    pub(crate) fn decode(participants: &[(NodeId, Boot)], node: NodeId) -> Option<Self> {
        Some(match participants.iter().find(|(participant, _)| *participant == node)?.1 {
            NO_INCARNATION => Self::Reminder,
            addressed_boot => Self::Work { addressed_boot },
        })
    }
}

/// A participant's vote.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Ballot {
    /// The participant has durably stored everything that it needs to commit or abort.
    Yes,
    /// The participant has aborted, for the reason that its resource gave.
    No(Bytes),
    /// The participant has already released its locks and does not need the outcome.
    ReadOnly,
}

impl Field for Ballot {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Yes => 1u32.put(out),
            Self::ReadOnly => 2u32.put(out),
            Self::No(reason) => {
                3u32.put(out);
                reason.put(out);
            }
        }
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        match u32::take(input)? {
            1 => Ok(Self::Yes),
            2 => Ok(Self::ReadOnly),
            3 => Ok(Self::No(Field::take(input)?)),
            kind => Err(DecodeError::UnknownKind { kind: kind as u8, what: "Ballot" }),
        }
    }
}

/// A protocol message. Any message may be lost, duplicated or delayed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// First phase, from the coordinator: requests a vote. A participant that votes yes may later
    /// ask the other listed participants for the outcome.
    ///
    /// When a response is overdue, the coordinator sends a *reminder*: this message without work,
    /// addressed to incarnation 0. [`Message::Hello`] in response shows that the work was lost.
    Prepare {
        /// The transaction ID.
        transaction: Transaction,
        /// The receiver's entire share of the work.
        work: Bytes,
        /// All participants, each with the incarnation that this request is addressed to. Any other
        /// incarnation responds only with [`Message::Hello`], because it may have forgotten what
        /// the addressed one did.
        participants: Vec<(NodeId, Boot)>,
        /// The transaction's presumption.
        presumption: Presumption,
        /// The sender has forgotten all older transactions, so the receiver may discard its state
        /// for them.
        oldest_live: Transaction,
    },
    /// First phase, from a participant. After a yes vote, the participant is in doubt until it
    /// receives the outcome.
    Vote {
        /// The transaction ID.
        transaction: Transaction,
        /// Yes, no or read-only.
        vote: Ballot,
        /// The sender's incarnation.
        boot: Boot,
    },
    /// Second phase, from the coordinator, or from a participant that responds to an inquiry. Where
    /// the presumption requires it, the outcome is durable before this is sent.
    Decision {
        /// The transaction ID.
        transaction: Transaction,
        /// The final outcome.
        outcome: Outcome,
        /// The transaction's presumption.
        presumption: Presumption,
        /// Set only by the coordinator. See [`Message::Prepare`].
        oldest_live: Option<Transaction>,
    },
    /// Second phase, from a participant that will never inquire again: its resource has applied the
    /// outcome, and its log durably records the outcome.
    Acknowledge {
        /// The transaction ID.
        transaction: Transaction,
    },
    /// From the coordinator to the only participant: commit if possible. The participant decides.
    CommitOnePhase {
        /// The transaction ID.
        transaction: Transaction,
        /// All of the work.
        work: Bytes,
        /// The addressed incarnation. Any other incarnation never commits the transaction, unless
        /// its log shows that it is already committed.
        boot: Boot,
        /// As in [`Message::Prepare`].
        oldest_live: Transaction,
    },
    /// The response to [`Message::CommitOnePhase`].
    Ended {
        /// The transaction ID.
        transaction: Transaction,
        /// The final outcome.
        outcome: Outcome,
        /// The resource's reason for an abort.
        reason: Bytes,
    },
    /// Requests the outcome. An in-doubt participant sends it to the coordinator, which may count
    /// it as a yes vote, and to other participants.
    Inquire {
        /// The transaction ID.
        transaction: Transaction,
        /// The transaction's presumption.
        presumption: Presumption,
        /// The incarnation of the receiver that was asked to prepare.
        boot: Boot,
    },
    /// The sender knows no outcome yet. Sent in response to:
    ///
    /// - [`Message::Inquire`], by a participant that is in doubt itself or cannot prove an outcome,
    ///   and by the coordinator while it collects votes;
    /// - a repeated [`Message::Prepare`], by a participant that is still working.
    Undecided {
        /// The transaction ID.
        transaction: Transaction,
    },
    /// Requests a [`Message::Hello`]. Sent by a coordinator that does not know a participant's
    /// current incarnation or has lost its connection to it. It also prompts the participant to
    /// inquire, because its in-doubt transactions may have been decided in the meantime.
    Greet {},
    /// Announces the sender's current incarnation. Sent at startup, in response to
    /// [`Message::Greet`], and in response to a request addressed to another incarnation.
    Hello {
        /// The sender's incarnation.
        boot: Boot,
    },
}

// All messages share one class: none is more urgent than the others, and a batch to one peer can
// then be sent in a single write.
codec! {
    Message version 1 {
        1 since 1 Log => Prepare { transaction, work, participants, presumption, oldest_live },
        2 since 1 Log => Vote { transaction, vote, boot },
        3 since 1 Log => Decision { transaction, outcome, presumption, oldest_live },
        4 since 1 Log can_wait => Acknowledge { transaction },
        5 since 1 Log => CommitOnePhase { transaction, work, boot, oldest_live },
        6 since 1 Log => Ended { transaction, outcome, reason },
        7 since 1 Log => Inquire { transaction, presumption, boot },
        8 since 1 Log => Undecided { transaction },
        9 since 1 Log => Greet {},
        10 since 1 Log => Hello { boot },
    }
}
