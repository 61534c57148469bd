//! Atomic commit contract: a transaction commits on all participants or on none.
//!
//! All of a transaction's work is supplied when it begins. The participants prepare the work and
//! vote, and all of them get the same outcome. A resource may be asynchronous, such as a database:
//! [`Event::Commit`] and [`Event::Abort`] are delivered at least once, and the resource
//! acknowledges them with [`Request::Done`].
//!
//! Every protocol that implements this contract guarantees the following, numbered as in Bernstein,
//! Hadzilacos and Goodman (1987) §7.3:
//! 1. *AC1 agreement*: all nodes that reach an outcome reach the same one.
//! 2. *AC2 stability*: no participant reverses its outcome.
//! 3. *AC3 validity of commit*: a transaction commits only if all participants voted yes or
//!    read-only.
//! 4. *AC4 non-triviality*: if all participants vote yes and nothing fails, the transaction
//!    commits.
//! 5. *AC5 termination*: once all failures are repaired, every participant reaches an outcome.

pub use super::read_only::{is_read_only_redo, read_only_redo, resource_redo};

use crate::{Boot, Field, NodeId, Time, Token, wire};
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;

/// A reserved token that belongs to no request. An [`Event::Rejected`] with this token means that
/// the coordinator has moved from this node to another, and that its pending requests on this node
/// will never get a response. Only protocols with a [replicated](crate::replicated) coordinator
/// emit it.
pub const COORDINATOR_MOVED: Token = Token(u64::MAX);

/// A transaction ID. Assigned by the coordinator's protocol and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Transaction {
    /// The coordinating node.
    pub coordinator: NodeId,
    /// The incarnation of the coordinator in which the transaction began.
    pub boot: Boot,
    /// The sequence number within that incarnation, starting at 1.
    pub sequence: u64,
}

#[doc(hidden)]
impl crate::sorted::Sequential for Transaction {
    #[inline]
    fn ordinal(self) -> u128 {
        u128::from(self.coordinator.0) << 96
            | u128::from(self.boot.0) << 64
            | u128::from(self.sequence)
    }
}

/// A summary of the transactions on one node that are waiting for other nodes or for an operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Unresolved {
    /// Number of in-doubt transactions: prepared on this node, with an unknown outcome. They still
    /// hold their locks.
    pub in_doubt: usize,
    /// When the oldest of them became in doubt.
    pub since: Option<Time>,
    /// Number of wrong heuristic decisions that no operator has acknowledged.
    pub damage: usize,
    /// Decision time of the oldest transaction that this node coordinates and whose outcome a
    /// participant has not acknowledged. That participant's database may be unable to apply the
    /// outcome. If a sole participant makes the decision, this is when the transaction began.
    pub unconfirmed: Option<Time>,
}

impl Unresolved {
    /// Creates a summary of `in_doubt` transactions, the oldest of which became in doubt at
    /// `since`.
    #[must_use]
    pub const fn new(in_doubt: usize, since: Option<Time>) -> Self {
        Self { in_doubt, since, damage: 0, unconfirmed: None }
    }

    /// Merges the summaries of two colocated nodes, which share a clock.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            in_doubt: self.in_doubt + other.in_doubt,
            since: self.since.into_iter().chain(other.since).min(),
            damage: self.damage + other.damage,
            unconfirmed: self.unconfirmed.into_iter().chain(other.unconfirmed).min(),
        }
    }

    /// Sets the number of wrong heuristic decisions.
    #[must_use]
    pub const fn with_damage(mut self, damage: usize) -> Self {
        self.damage = damage;
        self
    }

    /// Sets the decision time of the oldest unacknowledged outcome.
    #[must_use]
    pub const fn with_unconfirmed(mut self, since: Option<Time>) -> Self {
        self.unconfirmed = since;
        self
    }
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.coordinator, self.boot, self.sequence)
    }
}

impl Field for Transaction {
    fn put(&self, out: &mut Vec<u8>) {
        self.coordinator.put(out);
        self.boot.put(out);
        self.sequence.put(out);
    }
    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        Ok(Self {
            coordinator: Field::take(input)?,
            boot: Field::take(input)?,
            sequence: Field::take(input)?,
        })
    }
}

/// The outcome of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Outcome {
    /// Committed everywhere.
    Commit,
    /// Committed nowhere.
    Abort,
}

impl Field for Outcome {
    fn put(&self, out: &mut Vec<u8>) {
        (*self == Self::Commit).put(out);
    }
    fn take(input: &mut wire::Decoder) -> Result<Self, wire::DecodeError> {
        Ok(if bool::take(input)? { Self::Commit } else { Self::Abort })
    }
}

/// A resource's response to a prepare.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Vote {
    /// From now on the resource can either commit or abort, even if this process crashes. `redo` is
    /// the data needed for that after a crash: the work and its locks.
    Yes {
        /// Logged with the prepared record and passed back in later events.
        redo: Bytes,
    },
    /// The resource cannot commit.
    No {
        /// Passed on to the application that began the transaction.
        reason: Bytes,
    },
    /// The resource has nothing to undo or redo and takes no part in phase two.
    ReadOnly,
}

/// Where the effect of an outcome is durable.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Kept {
    /// In the resource's own storage. The participant may delete the transaction's records.
    Resource,
    /// Only in the participant's log, from which the resource is rebuilt. The records are retained
    /// until a [`Request::Checkpoint`] covers them.
    Log,
}

/// A request from the application to its node.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Request {
    /// Begins a transaction with this node as the coordinator. The responses are [`Event::Started`]
    /// and, later, [`Event::Ended`].
    Begin {
        /// Correlates the responses with this request.
        token: Token,
        /// Every participant and all of its work.
        work: Vec<(NodeId, Bytes)>,
    },
    /// The resource's response to [`Event::Prepare`].
    Vote {
        /// The transaction.
        transaction: Transaction,
        /// The vote.
        vote: Vote,
    },
    /// Aborts a transaction that began on this node, unless it is already decided.
    Abort {
        /// The transaction.
        transaction: Transaction,
    },
    /// The resource has applied an [`Event::Commit`] or [`Event::Abort`].
    Done {
        /// The transaction.
        transaction: Transaction,
        /// Where the effect is durable.
        kept: Kept,
    },
    /// Checkpoints the resource. `state` is its entire state: the restored one, plus exactly the
    /// commits for which it has sent [`Request::Done`]. The checkpoint is logged as one record, and
    /// the commits that it covers are not redelivered after a restart. This is for services. **On a
    /// `Node` it is deprecated**: use [`checkpoint_at`](crate::node::Node::checkpoint_at).
    Checkpoint {
        /// Passed back in [`Event::Restore`].
        state: Bytes,
    },
    /// After a restart, reports the transactions that are still prepared in the resource.
    FoundPrepared {
        /// All prepared transactions.
        transactions: Vec<Transaction>,
    },
    /// Asks for the outcome of a transaction that began on this node. The response is
    /// [`Event::Ended`] or [`Event::Forgotten`], or [`Event::Rejected`] if another node is its
    /// coordinator.
    Inquire {
        /// Correlates the response with this request.
        token: Token,
        /// The transaction.
        transaction: Transaction,
    },
    /// A heuristic decision: an operator resolves a blocked transaction on this participant. The
    /// decision is forced to disk, is visible to operators, and is compared with the true outcome
    /// once that is known.
    #[doc(alias = "heuristic")]
    DecideByHand {
        /// The transaction.
        transaction: Transaction,
        /// The outcome to apply.
        outcome: Outcome,
    },
    /// Lists the in-doubt transactions. The response is [`Event::InDoubt`].
    ListInDoubt {
        /// Correlates the response with this request.
        token: Token,
    },
    /// An operator acknowledges a damage report, which is then no longer listed.
    AcknowledgeDamage {
        /// The transaction.
        transaction: Transaction,
    },
}

impl Request {
    /// Whether this request is for the coordinator rather than for this node's participant.
    #[must_use]
    pub const fn is_for_coordinator(&self) -> bool {
        matches!(self, Self::Begin { .. } | Self::Abort { .. } | Self::Inquire { .. })
    }

    /// The rejection of this request by a node that runs no coordinator, or `None` if the request
    /// needs none. `hint` is the node that may run the coordinator.
    #[must_use]
    pub const fn refusal(&self, hint: Option<NodeId>) -> Option<Event> {
        match self {
            Self::Begin { token, .. } | Self::Inquire { token, .. } => {
                Some(Event::Rejected { token: *token, reason: Reason::NotCoordinator { hint } })
            }
            _ => None,
        }
    }
}

/// An event from the node to its application.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Event {
    /// The transaction requested with this token has begun and has been assigned an ID.
    Started {
        /// The token of the request.
        token: Token,
        /// The transaction's ID.
        transaction: Transaction,
    },
    /// Asks a participant's resource to prepare and to respond with [`Request::Vote`].
    Prepare {
        /// The transaction.
        transaction: Transaction,
        /// All of the transaction's work on this participant.
        work: Bytes,
    },
    /// The first event after a restart: the newest checkpoint. The commits that it does not cover
    /// follow.
    Restore {
        /// The state passed to [`Request::Checkpoint`].
        state: Bytes,
    },
    /// After a restart, before any request is served: this transaction was prepared here and is in
    /// doubt. The resource must reacquire its locks.
    Recovered {
        /// The transaction.
        transaction: Transaction,
        /// The data that was logged with the vote.
        redo: Bytes,
    },
    /// Asks a participant's resource to commit and to respond with [`Request::Done`]. May be
    /// repeated.
    Commit {
        /// The transaction.
        transaction: Transaction,
        /// The data that was logged with the vote.
        redo: Bytes,
    },
    /// Asks a participant's resource to roll back and to respond with [`Request::Done`]. May be
    /// repeated, and may name a transaction that was never prepared.
    Abort {
        /// The transaction.
        transaction: Transaction,
    },
    /// Tells the application that began the transaction that its outcome is durable.
    Ended {
        /// The token of the request.
        token: Token,
        /// The transaction.
        transaction: Transaction,
        /// The outcome.
        outcome: Outcome,
        /// The reason, if the transaction was aborted.
        reason: AbortReason,
    },
    /// The coordinator no longer knows the transaction: either its outcome was garbage-collected,
    /// or the coordinator has restarted since it began. After a restart, in-doubt participants may
    /// still commit or abort it.
    Forgotten {
        /// The token of the inquiry.
        token: Token,
        /// The transaction.
        transaction: Transaction,
    },
    /// A participant cannot resolve a transaction on its own. The driver adds the timestamp.
    Blocked {
        /// The transaction.
        transaction: Transaction,
        /// The nodes whose response would resolve it.
        waiting_for: Vec<NodeId>,
    },
    /// Lists the in-doubt transactions on this node, each with the nodes whose response would
    /// resolve it. Excludes those that an operator has resolved here with a heuristic decision.
    InDoubt {
        /// The token of the request.
        token: Token,
        /// The transactions, and the nodes that each is waiting for.
        transactions: Vec<(Transaction, Vec<NodeId>)>,
    },
    /// A heuristic decision contradicts the true outcome (heuristic damage in XA). Repeated after
    /// every restart until it is acknowledged.
    #[doc(alias = "heuristic")]
    Damage {
        /// The transaction.
        transaction: Transaction,
        /// The heuristic decision.
        by_hand: Outcome,
        /// The true outcome.
        truth: Outcome,
    },
    /// The transaction definitely did not begin, or this node cannot serve an inquiry. The token
    /// [`COORDINATOR_MOVED`] is an exception with a meaning of its own.
    Rejected {
        /// The token of the request.
        token: Token,
        /// Why the request was rejected.
        reason: Reason,
    },
}

/// Why a transaction was aborted.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum AbortReason {
    /// The transaction was committed.
    None,
    /// A participant voted no.
    VotedNo {
        /// That participant.
        node: NodeId,
        /// The reason that its resource gave.
        reason: Bytes,
    },
    /// A vote did not arrive in time.
    Timeout {
        /// The participant whose vote is missing.
        node: NodeId,
    },
    /// The application that began the transaction requested the abort.
    Asked,
    /// The coordinator lost the transaction in a crash, or the surviving nodes decided without the
    /// coordinator.
    Recovery,
}

/// Why a transaction was rejected without being begun.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Reason {
    /// Too many transactions are in flight. Retry later.
    Busy,
    /// The participant list is empty, or has a duplicate or an unknown node. Do not retry.
    BadParticipants,
    /// This node is not a coordinator. Retry on another node.
    NotCoordinator {
        /// The coordinating node, if known.
        hint: Option<NodeId>,
    },
}
