//! Services: the application's side of a contract. A service turns client calls into protocol
//! requests, and protocol events into responses.
//!
//! A [`Service`] is deterministic, like a protocol, and runs next to it in every environment: in
//! the simulator on virtual time, in one process over channels, and on a real node over QUIC.
//! Clients are therefore served by the same code everywhere.

pub mod atomic_commit;
pub mod checksum;
mod churn;
mod description;
pub mod external;
mod in_doubt;
mod manage;
pub mod register;
pub mod replicated_log;
mod snapshot;
mod waiting;

pub use crate::application::{BUILT_IN_APPLICATION, CUSTOM_APPLICATION};
pub use churn::Churn;
#[doc(hidden)]
pub use description::{ContractTypes, DiskUse, ServiceLimits};
#[cfg(feature = "runtime")]
pub(crate) use in_doubt::{is_listing, is_settlement};
pub use manage::{Group, Manage};
#[doc(hidden)]
pub use snapshot::Compaction;
pub use snapshot::{Chunks, SnapshotOrder, SnapshotReport};

// Re-exported at the paths that these items had before they moved to `apps`.
#[doc(no_inline)]
pub use crate::apps::{bank::accounts as bank, kv::store as key_value, locks};

#[allow(deprecated)]
pub use crate::compat::Unrest;

use crate::{ClientId, DiskId, Epoch, Index, NodeId, Protocol, Sequence, Time};
use alloc::{boxed::Box, sync::Arc, vec::Vec};
use bytes::Bytes;
use core::task::Waker;

/// Maximum total size of a service's pending calls. Equals the default limit of a replicated log's
/// leader.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// Whether a call of `bytes` must be rejected as busy while `pending_bytes` bytes are pending. A call that
/// exceeds the limit on its own is accepted if nothing else is pending.
pub(crate) const fn exceeds_pending_bytes(bytes: usize, pending_bytes: usize) -> bool {
    bytes > 0 && pending_bytes > 0 && pending_bytes + bytes > PENDING_BYTES_MAX
}

/// Correlates a response with its call, within one incarnation of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct CallId(pub u64);

/// A client's call.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Call {
    /// Assigned by the gateway.
    pub id: CallId,
    /// The calling client.
    pub client: ClientId,
    /// The call's sequence number for that client. A retry uses the same number.
    pub sequence: Sequence,
    /// The operation, in the service's own encoding.
    pub body: Bytes,
}

impl Call {
    /// `Sequence(0)` only opens a session. Its `Done` would pass for the result of the command.
    pub(crate) fn is_command_without_sequence(&self) -> bool {
        self.sequence == Sequence(0) && !self.body.is_empty()
    }
}

/// The response to a call. There are three outcomes: executed, definitely not executed, and
/// unknown.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Answer {
    /// Executed, with this result. Small results may share a buffer of a few KiB, so copy any that
    /// you keep for long.
    Done(Bytes),
    /// Definitely not executed, so a retry is safe. The exception is [`Refusal::SessionExpired`].
    Refused(Refusal),
    /// The call may or may not have been executed, or may still be. If the service keeps sessions,
    /// a retry with the same client and sequence is executed at most once.
    Unknown,
}

/// Why a call was rejected. The call was definitely not executed, except possibly with
/// [`SessionExpired`](Self::SessionExpired).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// This node is not the leader. Retry on the leader, which is given if it is known.
    #[error("this node is not the leader; {}", .0.map_or("the leader is not known".into(), |n| alloc::format!("node {n} is")))]
    NotLeader(Option<NodeId>),
    /// A queue is full, or the node could not finish the call in time. It was not executed: retry
    /// later, or with a longer timeout.
    #[error("too many requests in flight; retry later")]
    Busy,
    /// The disk is full. Retry when space has been freed.
    #[error("the disk is full")]
    DiskFull,
    /// The body is not a valid operation of this service, or is a query on which the application
    /// panics, or was sent with `Sequence(0)`, which only opens a session. Do not retry.
    #[error("the operation cannot be decoded")]
    Malformed,
    /// The operation exceeds the service's size limit. Do not retry.
    #[error("the operation is too large")]
    TooLarge,
    /// The node is shutting down. Retry on another node.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// Rolled back by the lock policy or a no vote. May be retried as a new operation.
    #[error("the transaction was aborted")]
    Aborted,
    /// The session has expired, and the call may have been executed before it did. Check for the
    /// call's effect before resubmitting it in a new session.
    #[error("the session has expired")]
    SessionExpired,
    /// Another membership change or leadership transfer is in progress. Retry when it has finished.
    #[error("another change is in progress; retry when it has completed")]
    ChangePending,
    /// A learner cannot become a voter before it has caught up. Retry later.
    #[error("node {0} does not answer, or has not caught up yet")]
    TooFarBehind(NodeId),
    /// The change is invalid, such as removing the last voter or a node that is not a member. Do
    /// not retry.
    #[error("the change is not valid for the current membership")]
    Impossible,
    /// Leadership was not transferred, and the leader has resumed serving.
    #[error("the leadership transfer failed")]
    TransferFailed,
    /// This service has no membership or leadership to manage. Do not retry.
    #[error("this node does not support that management request")]
    Unmanaged,
}

/// The output of a service after a call or an event. The driver drains it.
#[derive(Debug)]
pub struct Outbox<P: Protocol> {
    /// Requests for this node's protocol, in order.
    pub requests: Vec<P::Request>,
    /// Responses for clients, at most one per call.
    pub answers: Vec<(CallId, Answer)>,
    /// Snapshot commands, which the driver executes in order before it passes anything else to the
    /// service.
    pub snapshots: Vec<SnapshotOrder>,
    /// The new membership, if it has changed. The driver passes it to the transport.
    pub group: Option<Box<Group>>,
}

impl<P: Protocol> Default for Outbox<P> {
    fn default() -> Self {
        Self { requests: Vec::new(), answers: Vec::new(), snapshots: Vec::new(), group: None }
    }
}

impl<P: Protocol> Outbox<P> {
    /// Responds to a call.
    pub fn answer(&mut self, id: CallId, response: Answer) {
        self.answers.push((id, response));
    }
}

/// Identifies the command that a state machine is applying.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct Applying {
    /// Its index in the log.
    pub index: Index,
    /// The epoch of its entry. For Raft, the epoch's round is the term.
    pub epoch: Epoch,
    /// The client that sent it.
    pub client: ClientId,
    /// The call's sequence number for that client.
    pub sequence: Sequence,
    /// Its length in bytes, as the client sent it.
    pub bytes: usize,
}

/// The [failure](Service::failure) of `service`, or of a service that it wraps.
#[cfg(any(feature = "runtime", feature = "sim"))]
pub(crate) fn failure_of<P: Protocol>(service: &dyn Service<P>) -> Option<&str> {
    service.failure().or_else(|| failure_of(service.wrapped()?))
}

/// The application's side of a contract on one node.
///
/// A service's state is volatile unless documented otherwise. After a restart, the driver creates a
/// new service, and the protocol redelivers the events that the service needs.
///
/// A service that wraps another returns it from [`wrapped`](Self::wrapped) and
/// [`wrapped_mut`](Self::wrapped_mut). Every method with a default then forwards to it, including
/// the methods that later releases add.
pub trait Service<P: Protocol> {
    /// The service that this one wraps. Implement it together with
    /// [`wrapped_mut`](Self::wrapped_mut). Default: `None`.
    fn wrapped(&self) -> Option<&dyn Service<P>> {
        None
    }

    /// The same service as [`wrapped`](Self::wrapped).
    fn wrapped_mut(&mut self) -> Option<&mut dyn Service<P>> {
        None
    }

    /// Sets the waker for an external resource. After a wake-up, the driver calls
    /// [`next_wake`](Self::next_wake) again. Real-time drivers call this once, before any other
    /// method.
    fn woken_by(&mut self, waker: Waker) {
        if let Some(inner) = self.wrapped_mut() {
            inner.woken_by(waker);
        }
    }

    /// Reports that the node joined its group with `disk` after the bootstrap. An earlier disk of
    /// the node may have used the same [`Boot`](crate::Boot) numbers, so IDs derived from them
    /// alone are not unique. Called before any call or event.
    fn joined_with(&mut self, disk: DiskId) {
        if let Some(inner) = self.wrapped_mut() {
            inner.joined_with(disk);
        }
    }

    /// Whether release 0.1.0 must no longer open the node's log, because it would lose this
    /// service's data. Default: `false`.
    fn forbids_downgrade(&self) -> bool {
        self.wrapped().is_some_and(Service::forbids_downgrade)
    }

    /// See [`StateMachine::application_name`](crate::StateMachine::application_name).
    fn application_name(&self) -> &'static str {
        self.wrapped().map_or(CUSTOM_APPLICATION, Service::application_name)
    }

    /// The service's limits. A node reads those of the algorithm's own service, to learn which ones
    /// the algorithm's options ask for.
    #[doc(hidden)]
    fn configured_limits(&self) -> Option<ServiceLimits> {
        self.wrapped()?.configured_limits()
    }

    /// Lets the simulator check the guarantees of the contract that this service uses.
    #[doc(hidden)]
    #[must_use]
    fn contract_types() -> Option<ContractTypes<P>>
    where
        Self: Sized,
    {
        None
    }

    /// Whether `call` is read-only and needs no disk space on any node. Such a call is served
    /// even if this node's log cannot grow at all.
    fn only_reads(&self, call: &Call) -> bool {
        self.wrapped().is_some_and(|inner| inner.only_reads(call))
    }

    /// Whether `call` is admitted among the reads. Unlike one that [only reads](Self::only_reads), it may
    /// write a few bytes, such as a lock.
    #[doc(hidden)]
    fn is_query(&self, call: &Call) -> bool {
        self.wrapped().map_or_else(|| self.only_reads(call), |inner| inner.is_query(call))
    }

    /// Whether `call` is an operator's repair that writes only a few bytes. Such a call may use the
    /// disk space that is kept for compaction.
    #[doc(hidden)]
    fn is_repair(&self, call: &Call) -> bool {
        self.wrapped().is_some_and(|inner| inner.is_repair(call))
    }

    /// The disk space that `call` takes, unless it [only reads](Self::only_reads).
    #[doc(hidden)]
    fn disk_use(&self, call: &Call) -> DiskUse {
        if self.is_repair(call) {
            return DiskUse::Negligible;
        }
        self.wrapped().map_or(DiskUse::Permanent, |inner| inner.disk_use(call))
    }

    /// Like [`decline`](Self::decline), by a rule of the contract. A driver asks the algorithm's own
    /// type of service, so that the rule holds for every service.
    #[doc(hidden)]
    fn decline_by_contract(event: &P::Event) -> Option<P::Request>
    where
        Self: Sized,
    {
        let _ = event;
        None
    }

    /// If `event` brings new work from another node, the request that declines this work for lack
    /// of disk space. A driver that uses the request does not deliver the event.
    #[doc(hidden)]
    fn decline(&self, event: &P::Event) -> Option<P::Request> {
        self.wrapped()?.decline(event)
    }

    /// Handles a client's call. The response may be produced now, later or, after a crash, never.
    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>);

    /// Handles an event from the protocol.
    fn event(&mut self, now: Time, event: P::Event, out: &mut Outbox<P>);

    /// Loads the state that the next `calls` need into the CPU cache. Must have no other effect.
    #[doc(hidden)]
    fn prefetch_calls(&self, calls: &[&Call]) {
        let _ = calls;
    }

    /// Like `prefetch_calls`, for events.
    #[doc(hidden)]
    fn prefetch_events(&self, events: &[P::Event]) {
        let _ = events;
    }

    /// Handles an operator's request. The response may be produced now, later or, after a crash,
    /// never. Only for services with membership or leadership to manage.
    fn manage(&mut self, now: Time, id: CallId, request: Manage, out: &mut Outbox<P>) {
        match self.wrapped_mut() {
            Some(inner) => inner.manage(now, id, request, out),
            None => out.answer(id, Answer::Refused(Refusal::Unmanaged)),
        }
    }

    /// Handles the driver's report on a snapshot. Only for services that use snapshots.
    fn snapshot(&mut self, now: Time, report: SnapshotReport, out: &mut Outbox<P>) {
        if let Some(inner) = self.wrapped_mut() {
            inner.snapshot(now, report, out);
        }
    }

    /// Requests a snapshot of the current state, for a backup. If another snapshot is being
    /// written, this one is taken as soon as that has finished. Only for services that use
    /// snapshots.
    fn keep_snapshot(&mut self, now: Time, out: &mut Outbox<P>) {
        if let Some(inner) = self.wrapped_mut() {
            inner.keep_snapshot(now, out);
        }
    }

    /// Requests a snapshot because the log on disk has grown too long. Like
    /// [`keep_snapshot`](Self::keep_snapshot), but a service with automatic snapshots disabled
    /// should ignore it. The driver repeats the call as long as the log is too long, even while the
    /// requested snapshot is being written; such a repeat need not cause another snapshot.
    fn shorten_log(&mut self, now: Time, out: &mut Outbox<P>) {
        match self.wrapped_mut() {
            Some(inner) => inner.shorten_log(now, out),
            None => self.keep_snapshot(now, out),
        }
    }

    /// The disk space that [`shorten_log`](Self::shorten_log) needs, which the driver keeps free.
    /// `None`, the default, if it is unknown or the call has no effect. Must be cheap.
    #[doc(hidden)]
    fn compaction(&self) -> Option<Compaction> {
        self.wrapped()?.compaction()
    }

    /// While the disk lacks headroom, a service begins a snapshot or checkpoint only when the driver
    /// [asks for it](Self::shorten_log).
    #[doc(hidden)]
    fn set_lacks_headroom(&mut self, lacks_headroom: bool) {
        if let Some(inner) = self.wrapped_mut() {
            inner.set_lacks_headroom(lacks_headroom);
        }
    }

    /// Sets the number of applied command bytes after which a snapshot is taken. Zero disables
    /// automatic snapshots. Only for services that use snapshots.
    fn set_snapshot_bytes(&mut self, bytes: usize) {
        if let Some(inner) = self.wrapped_mut() {
            inner.set_snapshot_bytes(bytes);
        }
    }

    /// Sets the component that computes and compares [checksums](checksum) of the state. Called
    /// before any call or event. Only for replicated logs.
    fn set_checker(&mut self, checker: Arc<dyn checksum::Checker>) {
        if let Some(inner) = self.wrapped_mut() {
            inner.set_checker(checker);
        }
    }

    /// The index of the last applied entry of a replicated log. `None` for services of other
    /// contracts.
    #[doc(alias = "applied_index")]
    fn applied(&self) -> Option<Index> {
        self.wrapped()?.applied()
    }

    /// The command that is being applied or, after a panic, the command that caused it. `None` at
    /// other times and for services of other contracts.
    fn applying(&self) -> Option<Applying> {
        self.wrapped()?.applying()
    }

    /// Why the node must stop, with the remedy. A driver checks this after every event, and then
    /// drops the outbox. Default: `None`, after which a driver asks the
    /// [wrapped](Self::wrapped) service.
    fn failure(&self) -> Option<&str> {
        // Forwarding would need `P` to outlive `self`, so drivers use `failure_of`.
        None
    }

    /// The number of transactions that need an operator because an external resource does not
    /// confirm their outcome. Polled after every batch of calls. Default: 0.
    fn unsettled(&self) -> usize {
        self.wrapped().map_or(0, Service::unsettled)
    }

    /// The number of attempts so far that were aborted, and that may succeed if fewer calls are open.
    /// While it rises, the node admits fewer calls at a time. Default: 0.
    fn conflict_count(&self) -> u64 {
        self.wrapped().map_or(0, Service::conflict_count)
    }

    /// Takes an open, unanswered call that has met a key that another call holds. The node then
    /// admits another call in its place, and [abandons](Self::abandon) the call if it is returned after
    /// its deadline. Polled after every batch. Default: none.
    fn next_blocked_call(&mut self) -> Option<CallId> {
        self.wrapped_mut()?.next_blocked_call()
    }

    /// When [`wake`](Self::wake) must next be called, if at all.
    fn next_wake(&self) -> Option<Time> {
        self.wrapped()?.next_wake()
    }

    /// Called once the time returned by [`next_wake`](Self::next_wake) has been reached.
    fn wake(&mut self, now: Time, out: &mut Outbox<P>) {
        if let Some(inner) = self.wrapped_mut() {
            inner.wake(now, out);
        }
    }

    /// Reports that the client no longer waits for this call. It receives no response after this.
    fn abandon(&mut self, now: Time, id: CallId, out: &mut Outbox<P>) {
        if let Some(inner) = self.wrapped_mut() {
            inner.abandon(now, id, out);
        }
    }
}
