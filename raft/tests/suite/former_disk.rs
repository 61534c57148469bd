//! A member that has lost acknowledged entries, because its disk was replaced. Node 1 leads, and
//! its log has ten entries.

use crate::cluster::{Node, NodeExt as _, config};
use consensus_core::{Index, Input, Protocol as _, log::Commands};
use raft::{Message, Timer};

/// Node 1 of the voters 1 to 3 and the learner 4.
fn leader() -> Node {
    let mut config = config(1, 4);
    let learner = config.members.voters.pop();
    config.members.learners.extend(learner);
    let mut node = Node::with(config, []);
    node.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
    for pre in [true, false] {
        let granted = true;
        node.receive(
            3,
            Message::Vote {
                term: 1,
                granted,
                pre,
            },
        );
    }
    for _ in 0..9 {
        node.propose(Commands::one(b"x"));
    }
    assert_eq!(node.protocol.status().last, Index(10));
    node
}

/// The first index of each append sent to `peer`.
fn appends(node: &mut Node, peer: u16) -> Vec<Index> {
    let sent = node.take_sent().into_iter();
    let appends = sent.filter_map(|(to, message)| match message {
        Message::Append { run, .. } if to.0 == peer => Some(run.first()),
        _ => None,
    });
    appends.collect()
}

/// The new disk is empty, and lacks the entry `asked`.
fn rejects(node: &mut Node, peer: u16, asked: u64) {
    let refusal = Message::Conflict {
        term: 1,
        asked: Index(asked),
        hint: Index::ZERO,
        hint_term: 0,
    };
    node.receive(peer, refusal);
}

/// The old disk's last response, which acknowledges the first five entries, arrives late.
fn acknowledged(peer: u16) -> Node {
    let mut node = leader();
    let matched = Index(5);
    node.receive(peer, Message::Appended { term: 1, matched });
    rejects(&mut node, peer, 8);
    assert_eq!(appends(&mut node, peer).last(), Some(&Index(6)));
    node
}

#[test]
fn a_voter_that_lost_acknowledged_entries_is_not_sent_them_without_pause() {
    let mut node = acknowledged(2);
    rejects(&mut node, 2, 5);
    assert_eq!(appends(&mut node, 2), []);
    let mut sent = Vec::new();
    for round in 1..=5 {
        node.batch([Input::Timer(Timer::Heartbeat)]);
        node.receive(2, Message::Heard { term: 1, round });
        sent.extend(appends(&mut node, 2));
    }
    assert_eq!(sent.first(), Some(&Index(6)), "it may have been a mistake");
}

#[test]
fn a_learner_with_a_new_disk_is_sent_everything() {
    let mut node = acknowledged(4);
    rejects(&mut node, 4, 5);
    assert_eq!(appends(&mut node, 4), [Index(1)]);
}
