//! The differences between the three contracts: a replicated log's events are translated, and the
//! others reach the application unchanged.
#![allow(unnameable_types, reason = "the traits are sealed")]

use super::log::{LogEvent, LogState};
use crate::{
    Algorithm, Protocol,
    contract::{atomic_commit, register, replicated_log},
};
use alloc::collections::VecDeque;

/// A protocol that a [`Node`](super::Node) can run: any [`Algorithm`] with the requests and events
/// of a [contract](crate::contract).
pub trait NodeProtocol: Algorithm<Event: Adapter<<Self as Protocol>::Request>> {}

impl<P: Algorithm<Event: Adapter<<P as Protocol>::Request>>> NodeProtocol for P {}

/// The events of a [`Node`](super::Node) that runs `P`.
pub type EventOf<P> = <<P as Protocol>::Event as Adapter<<P as Protocol>::Request>>::Output;

/// The event type of the contract whose requests are `R`.
pub trait Adapter<R> {
    /// The event that the application sees.
    type Output;

    /// Queues the application's events for this event of the protocol.
    fn deliver(self, log: &mut LogState, events: &mut VecDeque<Self::Output>);

    /// Notes that the application has taken an event.
    #[inline]
    fn on_taken(_: &Self::Output, _: &mut LogState) {}

    /// The protocol's event, if the application sees it unchanged.
    #[inline]
    fn untranslated(_: &Self::Output) -> Option<&Self> {
        None
    }

    /// The same request, if this is the contract of atomic commit.
    #[inline]
    fn commit_request(_: &R) -> Option<&atomic_commit::Request> {
        None
    }

    /// The same event, if this is the contract of replicated logs.
    fn log_event(_: LogEvent) -> Option<Self::Output> {
        None
    }

    /// The same request, if this is the contract of replicated logs.
    fn log_request(_: replicated_log::Request) -> Option<R> {
        None
    }
}

/// Requests that are safe to take from the application. Those of a log contain manifests.
#[diagnostic::on_unimplemented(
    note = "a replicated log has a method for each request, such as `Node::propose`"
)]
pub trait DirectRequest {
    /// The same request, if this is the contract of atomic commit.
    #[inline]
    fn as_commit(&self) -> Option<&atomic_commit::Request> {
        None
    }
}

impl DirectRequest for register::Request {}
impl DirectRequest for atomic_commit::Request {
    #[inline]
    fn as_commit(&self) -> Option<&Self> {
        Some(self)
    }
}

impl<R: DirectRequest, E> Adapter<R> for E {
    type Output = Self;

    #[inline]
    fn deliver(self, _: &mut LogState, events: &mut VecDeque<Self>) {
        events.push_back(self);
    }

    #[inline]
    fn untranslated(event: &Self) -> Option<&Self> {
        Some(event)
    }

    #[inline]
    fn commit_request(request: &R) -> Option<&atomic_commit::Request> {
        request.as_commit()
    }
}

impl Adapter<replicated_log::Request> for replicated_log::Event {
    type Output = LogEvent;

    #[inline]
    fn deliver(self, log: &mut LogState, events: &mut VecDeque<LogEvent>) {
        log.translate(self, events);
    }

    #[inline]
    fn on_taken(event: &LogEvent, log: &mut LogState) {
        log.snapshots.on_event_taken(event);
    }

    #[inline]
    fn log_event(event: LogEvent) -> Option<LogEvent> {
        Some(event)
    }

    fn log_request(request: replicated_log::Request) -> Option<replicated_log::Request> {
        Some(request)
    }
}
