//! Cancelled requests.

use crate::cluster::Group;
use consensus_core::{
    Index, Input, Protocol as _, Token,
    contract::replicated_log::{Event, Request},
    log::Commands,
};

const TOKEN: Token = Token(7);

/// The events of node 1 for the token.
fn token_events(group: &mut Group) -> Vec<Event> {
    let events = std::mem::take(&mut group.node(1).events).into_iter();
    let matching_events = events.filter(|event| match event {
        Event::Appended { token, .. } | Event::ReadReady { token, .. } => *token == TOKEN,
        Event::Rejected { token, .. } => *token == Some(TOKEN),
        _ => false,
    });
    matching_events.collect()
}

#[test]
fn a_proposal_that_is_cancelled_immediately_is_not_reported() {
    let mut group = Group::with_leader(3);
    let propose = Request::Propose { token: Some(TOKEN), commands: Commands::one(b"x") };
    let cancel = Request::Cancel { token: TOKEN };
    group.node(1).batch([propose, cancel].map(Input::Request));
    group.settle(|_, _| {});
    assert_eq!(token_events(&mut group), []);
    assert_eq!(group.node(1).protocol.status().commit, Index(2));
}
