//! Helpers for atomic commit models: one transaction, its votes, and the resources' requests.

use super::{Bounds, Checkable, State, World};
use crate::{
    Boot, Members, NodeId, Token,
    contract::atomic_commit::{Event, Kept, Outcome, Request, Transaction, Vote},
};
use alloc::string::String;
use bytes::Bytes;

/// The modelled transaction, which is the first that node 1 begins.
pub const T: Transaction = Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };

/// Node 1 begins a transaction over `nodes`.
#[must_use]
pub fn begin(token: u64, nodes: &[u16]) -> (NodeId, Request) {
    let work = nodes.iter().map(|node| (NodeId(*node), Bytes::new()));
    let (token, work) = (Token(token), work.collect());
    (NodeId(1), Request::Begin { token, work })
}

/// The resource of `node` votes yes.
#[must_use]
pub fn yes(node: u16) -> (NodeId, Request) {
    let (transaction, vote) = (T, Vote::Yes { redo: Bytes::new() });
    (NodeId(node), Request::Vote { transaction, vote })
}

/// The resource of `node` votes no.
#[must_use]
pub fn no(node: u16) -> (NodeId, Request) {
    let (transaction, reason) = (T, Bytes::new());
    let vote = Vote::No { reason };
    (NodeId(node), Request::Vote { transaction, vote })
}

/// The resource of `node` has applied the outcome and stores it itself.
#[must_use]
pub fn done(node: u16) -> (NodeId, Request) {
    let (transaction, kept) = (T, Kept::Resource);
    (NodeId(node), Request::Done { transaction, kept })
}

fn has_reported<A: Checkable<Event = Event>>(state: &State<A>, outcome: Outcome) -> bool {
    state.told().any(|(_, event)| match event {
        Event::Commit { transaction, .. } => *transaction == T && outcome == Outcome::Commit,
        Event::Abort { transaction } => *transaction == T && outcome == Outcome::Abort,
        _ => false,
    })
}

/// A model of nodes 1 to `node_count`, whose clients and resources may make each of `requests` once. It
/// expects to reach both states where [`T`] is `committed` and states where it is `aborted`.
///
/// # Errors
/// If the options are invalid.
pub fn world<A: Checkable<Request = Request, Event = Event>>(
    options: &A::Options,
    node_count: u16,
    bounds: Bounds,
    requests: &[(NodeId, Request)],
) -> Result<World<A>, String> {
    let members =
        Members::new((1..=node_count).map(NodeId)).map_err(|error| alloc::format!("{error}"))?;
    let mut world = World::<A>::new(options, &members, bounds)?;
    for (node, request) in requests {
        world = world.ask(*node, request.clone());
    }
    let is_outcome_event = |event: &Event| {
        matches!(event, Event::Commit { .. } | Event::Abort { .. } | Event::Ended { .. })
    };
    Ok(world
        .remember(is_outcome_event)
        .sometimes("committed", |state| has_reported(state, Outcome::Commit))
        .sometimes("aborted", |state| has_reported(state, Outcome::Abort)))
}
