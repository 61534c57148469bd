//! Cancelled requests.

use crate::cluster::Group;
use consensus_core::{
    Index, Input, NodeId, Protocol as _, Token,
    contract::replicated_log::{Event, Reason, Request},
    log::Commands,
};
use raft::Timer;

const TOKEN: Token = Token(7);

/// The events of node 1 for the token.
fn told(group: &mut Group) -> Vec<Event> {
    let told = std::mem::take(&mut group.node(1).events).into_iter();
    let of_token = told.filter(|event| match event {
        Event::Appended { token, .. } | Event::ReadReady { token, .. } => *token == TOKEN,
        Event::Rejected { token, .. } => *token == Some(TOKEN),
        _ => false,
    });
    of_token.collect()
}

/// The token may have been reused by then, and that request would appear to have failed.
#[test]
fn a_transfer_that_fails_after_it_was_cancelled_is_not_reported() {
    let rejected = Event::Rejected {
        token: Some(TOKEN),
        reason: Reason::TransferFailed,
    };
    for (cancels, expected) in [(false, vec![rejected]), (true, vec![])] {
        let mut group = Group::led(3);
        let to = Some(NodeId(2));
        let transfer = Request::TransferLeadership { token: TOKEN, to };
        let cancel = cancels.then_some(Request::Cancel { token: TOKEN });
        for request in [transfer].into_iter().chain(cancel) {
            group.node(1).batch([Input::Request(request)]);
        }
        group.node(1).batch([Input::Timer(Timer::Transfer)]);
        assert_eq!(told(&mut group), expected);
    }
}

#[test]
fn a_proposal_that_is_cancelled_immediately_is_not_reported() {
    let mut group = Group::led(3);
    let propose = Request::Propose {
        token: Some(TOKEN),
        commands: Commands::one(b"x"),
    };
    let cancel = Request::Cancel { token: TOKEN };
    group.node(1).batch([propose, cancel].map(Input::Request));
    group.settle(|_, _| {});
    assert_eq!(told(&mut group), []);
    assert_eq!(group.node(1).protocol.status().commit, Index(2));
}
