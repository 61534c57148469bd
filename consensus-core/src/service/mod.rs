//! Services: the application's side of a contract, which turns clients' calls into requests and events into
//! answers.
//!
//! A [`Service`] is as deterministic as a protocol and runs beside it in every world: in the
//! simulator on virtual time, in a process over channels, on a real node behind QUIC. What a client
//! sees is therefore the same code everywhere.

pub mod atomic_commit;
pub mod external;
mod manage;
pub mod register;
pub mod replicated_log;
mod snapshot;
mod waiting;

pub use manage::{Group, Manage};
pub use snapshot::{Chunks, SnapshotOrder, SnapshotReport};

// Their paths before they moved to `apps`.
#[doc(no_inline)]
pub use crate::apps::{bank::accounts as bank, churn::Churn, kv::store as key_value, locks};
/// [`Churn`]
#[deprecated(note = "is called `Churn`")]
pub type Unrest = Churn;

use crate::{ClientId, DiskId, Epoch, Index, NodeId, Protocol, Sequence, Time};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;
use core::task::Waker;

/// The most bytes of open calls that a service holds: as many as a leader of a replicated log by default.
const OPEN_BYTES_MAX: usize = 64 << 20;

/// Whether a call of so many `bytes` is refused as busy, because too many are `open`. One that is longer than the bound passes when
/// no other is open.
pub(crate) const fn is_too_much(bytes: usize, open: usize) -> bool {
    bytes > 0 && open > 0 && open + bytes > OPEN_BYTES_MAX
}

/// Ties an answer to its call within one incarnation of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct CallId(pub u64);

/// A client's call.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Call {
    /// Set by the gateway.
    pub id: CallId,
    /// The client that calls.
    pub client: ClientId,
    /// The number of the call among that client's; a repeat carries the same.
    pub sequence: Sequence,
    /// The operation, in the service's own encoding.
    pub body: Bytes,
}

/// The answer to a call. Three outcomes, never two: done, certainly not done, unknown.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Answer {
    /// Carried out, with this result. Small results may share a few KiB of memory: copy those that are kept
    /// for long.
    Done(Bytes),
    /// Certainly not carried out; retrying is safe. The exception is [`Refusal::SessionExpired`].
    Refused(Refusal),
    /// Carried out, or not, or perhaps later. A retry under the same client and sequence is executed
    /// at most once where the service keeps sessions.
    Unknown,
}

/// Why a call was refused. It was certainly not carried out, except perhaps with
/// [`SessionExpired`](Self::SessionExpired).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// Another node leads; try there.
    #[error("this node does not lead; {}", .0.map_or("the leader is not known".into(), |n| alloc::format!("node {n} does")))]
    NotLeader(Option<NodeId>),
    /// A bounded queue is full; try again later.
    #[error("too much is under way; try again later")]
    Busy,
    /// The disk is full; try again when there is room.
    #[error("the disk is full")]
    DiskFull,
    /// The body is not an operation of this service, or a query at which the application panics; never retry.
    #[error("the operation cannot be decoded")]
    Malformed,
    /// The operation exceeds what the service accepts; never retry.
    #[error("the operation is too large")]
    TooLarge,
    /// The node is going down; try another.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// Rolled back by a lock policy or a no vote; may be tried again as a new operation.
    #[error("the transaction was aborted")]
    Aborted,
    /// The session has expired: the call may have been carried out before that. Look for its work before it is made again in a
    /// new session.
    #[error("the session has expired")]
    SessionExpired,
    /// Another membership change or leadership transfer is under way; try again when it has ended.
    #[error("another change is under way; try again when it is through")]
    ChangePending,
    /// A learner may not vote before it has caught up; try again later.
    #[error("node {0} does not answer, or has not caught up yet")]
    TooFarBehind(NodeId),
    /// The change makes no sense, such as the removal of the last voter or of a node that is no member; never
    /// retry.
    #[error("the group cannot be changed like that")]
    Impossible,
    /// Leadership was not transferred; service has resumed.
    #[error("leadership was not handed over")]
    TransferFailed,
    /// This service has no members or leaders to manage; never retry.
    #[error("nothing of the kind can be managed here")]
    Unmanaged,
}

/// The output of a service after a call or an event. Emptied by the driver.
#[derive(Debug)]
pub struct Outbox<P: Protocol> {
    /// For this node's protocol, in order.
    pub requests: Vec<P::Request>,
    /// For clients. Each call is answered at most once.
    pub answers: Vec<(CallId, Answer)>,
    /// For the driver, which carries them out in order, before it passes the service anything else.
    pub snapshots: Vec<SnapshotOrder>,
    /// For the driver, which passes it to the network: the new membership, when it has changed.
    pub group: Option<Box<Group>>,
}

impl<P: Protocol> Default for Outbox<P> {
    fn default() -> Self {
        Self {
            requests: Vec::new(),
            answers: Vec::new(),
            snapshots: Vec::new(),
            group: None,
        }
    }
}

impl<P: Protocol> Outbox<P> {
    /// Answers a call.
    pub fn answer(&mut self, id: CallId, answer: Answer) {
        self.answers.push((id, answer));
    }
}

/// A command that a state machine is carrying out.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct Applying {
    /// Its index in the log.
    pub index: Index,
    /// The epoch of its entry. For Raft, the epoch's round is the term.
    pub epoch: Epoch,
    /// The client that sent it.
    pub client: ClientId,
    /// The number of the call among that client's.
    pub sequence: Sequence,
    /// Its length in bytes, as the client sent it.
    pub bytes: usize,
}

/// The application's side of a contract at one node.
///
/// Its state is volatile unless a service documents otherwise: after a restart the driver makes a new service, and the
/// protocol reports again what the service needs.
///
/// A service around another one passes on every method, those with a default too.
pub trait Service<P: Protocol> {
    /// Sets the waker for a resource outside the node. After a wake, the driver looks at
    /// [`next_wake`](Self::next_wake) again. Called once, before anything else, by drivers that run in real
    /// time.
    fn woken_by(&mut self, waker: Waker) {
        let _ = waker;
    }

    /// The node did not found its group with this disk. An earlier disk of the node may have had the same [`Boot`](crate::Boot)
    /// numbers, so what the service numbers by them is not unique. Called before any call or event.
    fn joined_with(&mut self, disk: DiskId) {
        let _ = disk;
    }

    /// Whether release 0.1.0 must not open the node's log any more, because it would lose what this service does. A
    /// service that wraps another one passes its answer on. Default: false.
    fn forbids_downgrade(&self) -> bool {
        false
    }

    /// Whether a call only reads, and needs no room on any disk. All others are refused while this node's disk is full.
    fn only_reads(&self, call: &Call) -> bool {
        let _ = call;
        false
    }

    /// A client calls. The answer may come now, later, or (after a crash) never.
    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>);

    /// The protocol reports an event.
    fn event(&mut self, now: Time, event: P::Event, out: &mut Outbox<P>);

    /// An operator makes a request. The answer may come now, later, or (after a crash) never. Only for
    /// services whose groups have members or leaders to manage.
    fn manage(&mut self, now: Time, id: CallId, what: Manage, out: &mut Outbox<P>) {
        let _ = (now, what);
        out.answer(id, Answer::Refused(Refusal::Unmanaged));
    }

    /// The driver reports on a snapshot. Only for services that order any.
    fn snapshot(&mut self, now: Time, report: SnapshotReport, out: &mut Outbox<P>) {
        let _ = (now, report, out);
    }

    /// The driver wants a snapshot of the present state, for a backup. If another snapshot is being written,
    /// this one follows as soon as that is done. Only for services that order snapshots.
    fn keep_snapshot(&mut self, now: Time, out: &mut Outbox<P>) {
        let _ = (now, out);
    }

    /// The log on the disk has become long, and only a snapshot can shorten it. As
    /// [`keep_snapshot`](Self::keep_snapshot), but not for services that were told never to take any by themselves. The driver
    /// asks again while the log is long, also while the snapshot for that is being written: no other one has to follow.
    fn shorten_log(&mut self, now: Time, out: &mut Outbox<P>) {
        self.keep_snapshot(now, out);
    }

    /// The operator wants a snapshot each time that so many bytes of commands have been applied; zero: never. Only
    /// for services that order snapshots.
    fn set_snapshot_bytes(&mut self, bytes: usize) {
        let _ = bytes;
    }

    /// The last entry of a replicated log that the service has applied. None for services of other
    /// contracts.
    fn applied(&self) -> Option<Index> {
        None
    }

    /// The command that is being carried out: after a panic, the one that caused it. None at other times, and
    /// for services of other contracts.
    fn applying(&self) -> Option<Applying> {
        None
    }

    /// How many transactions wait for an operator, because a resource outside the node does not confirm their outcome. Asked for
    /// after every batch of calls. Default: 0.
    fn unsettled(&self) -> usize {
        0
    }

    /// When [`wake`](Self::wake) has to be called next, if ever.
    fn next_wake(&self) -> Option<Time> {
        None
    }

    /// The time of [`next_wake`](Self::next_wake) has come.
    fn wake(&mut self, now: Time, out: &mut Outbox<P>) {
        let _ = (now, out);
    }

    /// A client no longer waits for this call. Never answered after this.
    fn abandon(&mut self, now: Time, id: CallId, out: &mut Outbox<P>) {
        let _ = (now, id, out);
    }
}
