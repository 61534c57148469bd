//! Reads in the same batch as a heartbeat.

use crate::cluster::{Node, NodeExt as _, config};
use consensus_core::{
    Input, Token,
    contract::replicated_log::{Event, Request},
};
use raft::Timer;

/// The read joins the heartbeat's round, which no other node exists to confirm.
#[test]
fn a_sole_voter_serves_a_read_that_comes_with_its_heartbeat() {
    let mut node = Node::with(config(1, 1), []);
    node.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
    node.events.clear();
    let read = Request::Read { token: Token(1) };
    node.batch([Input::Request(read), Input::Timer(Timer::Heartbeat)]);
    let ready = |event: &Event| matches!(event, Event::ReadReady { .. });
    assert!(node.events.iter().any(ready));
}
