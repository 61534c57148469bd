//! A member that has lost acknowledged entries, because its disk was replaced. Node 1 leads, and
//! its log has ten entries.

use crate::cluster::{Node, NodeExt as _, config};
use consensus_core::{Algorithm as _, Index, Input, Protocol as _, log::Commands};
use raft::{Message, Timer};

/// Node 1 of the voters 1 to 3 and the learner 4.
fn start_leader() -> Node {
    let mut config = config(1, 4);
    let learner = config.members.voters.pop();
    config.members.learners.extend(learner);
    let mut node = Node::with_records(config, []);
    node.batch([Timer::Quiet, Timer::Election].map(Input::Timer));
    for is_pre_vote in [true, false] {
        let granted = true;
        node.receive(3, Message::Vote { term: 1, granted, pre: is_pre_vote });
    }
    for _ in 0..9 {
        node.propose(Commands::one(b"x"));
    }
    assert_eq!(node.protocol.status().last, Index(10));
    node
}

/// The first index of each append sent to `peer`.
fn take_append_indexes(node: &mut Node, peer: u16) -> Vec<Index> {
    let sent_messages = node.take_sent().into_iter();
    let appends = sent_messages.filter_map(|(to, message)| match message {
        Message::Append { run, .. } if to.0 == peer => Some(run.first()),
        _ => None,
    });
    appends.collect()
}

/// The new disk is empty, and lacks the entry `rejected_index`.
fn receive_conflict(node: &mut Node, peer: u16, rejected_index: u64) {
    let conflict = Message::Conflict {
        term: 1,
        asked: Index(rejected_index),
        hint: Index::ZERO,
        hint_term: 0,
    };
    node.receive(peer, conflict);
}

/// The old disk's last response, which acknowledges the first five entries, arrives late.
fn leader_with_stale_ack(peer: u16) -> Node {
    let mut node = start_leader();
    let matched = Index(5);
    node.receive(peer, Message::Appended { term: 1, matched });
    receive_conflict(&mut node, peer, 8);
    assert_eq!(take_append_indexes(&mut node, peer).last(), Some(&Index(6)));
    node
}

#[test]
fn a_voter_that_lost_acknowledged_entries_is_not_sent_them_without_pause() {
    let mut node = leader_with_stale_ack(2);
    receive_conflict(&mut node, 2, 5);
    assert_eq!(take_append_indexes(&mut node, 2), []);
    let mut sent_indexes = Vec::new();
    for round in 1..=5 {
        node.batch([Input::Timer(Timer::Heartbeat)]);
        node.receive(2, Message::Heard { term: 1, round });
        sent_indexes.extend(take_append_indexes(&mut node, 2));
    }
    assert_eq!(sent_indexes.first(), Some(&Index(6)), "it may have been a mistake");
}

#[test]
fn a_learner_with_a_new_disk_is_sent_everything() {
    let mut node = leader_with_stale_ack(4);
    receive_conflict(&mut node, 4, 5);
    assert_eq!(take_append_indexes(&mut node, 4), [Index(1)]);
}

/// Node 2 responds to a heartbeat, and then rejects an entry that it has acknowledged.
fn reject_acked_entry(node: &mut Node, round: u64) {
    node.batch([Input::Timer(Timer::Heartbeat)]);
    node.receive(2, Message::Heard { term: 1, round });
    for _ in 0..5 {
        receive_conflict(node, 2, 5);
    }
}

#[test]
fn a_voter_on_an_old_copy_is_reported_and_sent_its_lost_entries() {
    let mut node = leader_with_stale_ack(2);
    for round in 1..=3 {
        assert_eq!(node.protocol.warning(), None);
        reject_acked_entry(&mut node, round);
    }
    assert_eq!(take_append_indexes(&mut node, 2).last(), Some(&Index(1)));
    assert_eq!(node.protocol.status().peers[0].matched, Index::ZERO);
    let warning = node.protocol.warning().expect("the loss is reported");
    assert!(warning.starts_with("node 2 has lost entries"), "{warning}");
}

#[test]
fn late_rejections_of_a_voter_that_still_has_its_entries_are_ignored() {
    let (mut node, matched) = (leader_with_stale_ack(2), Index(5));
    for round in 1..=9 {
        reject_acked_entry(&mut node, round);
        if take_append_indexes(&mut node, 2).contains(&matched) {
            node.receive(2, Message::Appended { term: 1, matched });
        }
    }
    assert_eq!(node.protocol.status().peers[0].matched, matched);
    assert_eq!(node.protocol.warning(), None);
}
