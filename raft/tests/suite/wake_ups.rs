//! The events for which a leader's application is woken.

use crate::cluster::Group;
use consensus_core::{
    Algorithm as _, Input, Token,
    contract::replicated_log::{Event, Request},
    log::Commands,
};
use raft::Raft;

fn propose() -> Input<Raft> {
    Input::Request(Request::Propose { token: Some(Token(7)), commands: Commands::one(b"x") })
}

#[test]
fn an_application_is_woken_for_a_command_when_it_is_committed() {
    let mut group = Group::with_leader(3);
    let urgent_events = |group: &mut Group| {
        let events = std::mem::take(&mut group.node(1).events);
        let urgent_events = events.into_iter().filter(|event| !Raft::can_wait(event));
        urgent_events.collect::<Vec<_>>()
    };
    urgent_events(&mut group);
    group.node(1).batch([propose()]);
    assert_eq!(urgent_events(&mut group), []);
    group.settle(|_, _| {});
    assert!(matches!(urgent_events(&mut group)[..], [Event::Committed(_)]));
}
