//! The follower behaviour that a lease relies on.

use crate::cluster::{Node, NodeExt as _, config};
use consensus_core::{Index, Input};
use raft::{Config, Message, Timer};

/// Whether the node votes for node 3 in term 2.
fn grants_vote(node: &mut Node) -> bool {
    node.take_sent();
    let request = Message::RequestVote {
        term: 2,
        last: Index::ZERO,
        last_term: 0,
        pre: false,
        transfer: false,
    };
    node.receive(3, request);
    let mut sent_messages = node.take_sent().into_iter();
    sent_messages.any(|(_, message)| matches!(message, Message::Vote { granted: true, .. }))
}

/// The driver had taken the timer out of its queue before the heartbeat came.
#[test]
fn a_late_election_timeout_ends_no_lease() {
    let config = Config { lease_percent: Some(50), ..config(2, 3) };
    let mut node = Node::with_records(config, []);
    node.batch([Input::Timer(Timer::Quiet)]);
    let heartbeat = Message::Heartbeat { term: 1, commit: Index::ZERO, round: 1 };
    node.receive(1, heartbeat);
    node.batch([Input::Timer(Timer::Election)]);
    assert!(!grants_vote(&mut node));
    node.batch([Input::Timer(Timer::Quiet)]);
    assert!(grants_vote(&mut node), "the shortest timeout is over");
}
