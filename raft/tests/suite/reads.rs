//! The quorum that confirms a read.

use crate::cluster::{Group, Node, NodeExt as _, config};
use consensus_core::{
    Boot, Input, Token,
    contract::replicated_log::{Event, Request},
};
use raft::{Message, Timer};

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

const REQUEST: Message = Message::ReadIndex {
    term: 1,
    boot: Boot(1),
    number: 1,
};

/// Delivers `message` from `sender`, and returns the nodes that are sent a read index.
fn served_after(leader: &mut Node, sender: u16, message: Message) -> Vec<u16> {
    leader.receive(sender, message);
    let sent = leader.take_sent().into_iter();
    let responses = sent.filter(|(_, message)| matches!(message, Message::ReadIndexed { .. }));
    responses.map(|(node, _)| node.0).collect()
}

#[test]
fn a_request_confirms_no_read_but_its_own() {
    let mut group = Group::led(3);
    let leader = group.node(1);
    leader.events.clear();
    leader.batch([Input::Request(Request::Read { token: Token(1) })]);
    assert_eq!(served_after(leader, 2, REQUEST), [2]);
    assert_eq!(leader.events, []);
}

#[test]
fn the_sender_of_a_request_counts_once_among_five_voters() {
    let mut group = Group::led(5);
    let leader = group.node(1);
    assert_eq!(served_after(leader, 2, REQUEST), [0; 0]);
    assert_eq!(served_after(leader, 3, REQUEST), [0; 0]);
    // The leader caps the round at its latest.
    let heard = Message::Heard {
        term: 1,
        round: 1_000,
    };
    assert_eq!(served_after(leader, 2, heard.clone()), [3]);
    assert_eq!(served_after(leader, 4, heard), [2]);
}

#[test]
fn a_request_waits_for_the_first_commit_of_the_term() {
    let mut leader = Node::with(config(1, 3), []);
    leader.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
    for pre in [true, false] {
        leader.receive(
            2,
            Message::Vote {
                term: 1,
                granted: true,
                pre,
            },
        );
    }
    assert_eq!(served_after(&mut leader, 2, REQUEST), [0; 0]);
    let appended = Message::Appended {
        term: 1,
        matched: consensus_core::Index(1),
    };
    assert_eq!(served_after(&mut leader, 3, appended), [2]);
}
