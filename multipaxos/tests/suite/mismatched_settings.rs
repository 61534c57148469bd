//! Nodes whose quorum sizes or α differ.

use crate::cluster::Cluster;
use consensus_core::{Ballot, Index};
use multipaxos::{Message, Options};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// One acceptance decides, so the next leader needs promises from all three nodes.
fn phase2_quorum_of_one() -> Options {
    Options { phase1: Some(3), phase2: Some(1), ..Options::default() }
}

/// Asserts that both nodes delivered the same entries.
fn assert_agreement(cluster: &Cluster, first_node: u16, second_node: u16) {
    let first_node_entries = cluster.committed(first_node);
    for (slot, command) in cluster.committed(second_node) {
        let entry_in_slot = first_node_entries.iter().find(|(index, _)| *index == slot);
        assert!(
            entry_in_slot.is_none_or(|(_, existing_command)| *existing_command == command),
            "another command in slot {slot}"
        );
    }
}

/// Only the leader holds an acknowledged command. A node that uses majorities could be elected
/// without the leader's promise.
#[test]
fn a_node_with_other_quorum_sizes_does_not_lead() {
    let mut cluster = Cluster::new(3, phase2_quorum_of_one());
    cluster.run(SECOND);
    let leader = cluster.leaders()[0];
    let followers: Vec<u16> = (1..=3).filter(|node| *node != leader).collect();
    followers.iter().for_each(|node| cluster.cut(leader, *node));
    cluster.propose(leader, "acknowledged");
    let committed_entries = cluster.committed(leader);
    assert_eq!(
        committed_entries.last().map(|(_, command)| command.as_deref()),
        Some(Some("acknowledged"))
    );

    let records = cluster.stop(followers[0]);
    cluster.start_with(followers[0], records, &Options::default());
    cluster.run(2 * SECOND);
    for node in cluster.leaders() {
        cluster.propose(node, "another");
    }
    cluster.run(SECOND);
    for node in &followers {
        assert_agreement(&cluster, leader, *node);
    }
    assert!(cluster.leaders().is_empty());

    // With the same sizes as the others, it participates again.
    let records = cluster.stop(followers[0]);
    cluster.start(followers[0], records);
    cluster.heal();
    cluster.run(2 * SECOND);
    assert_eq!(cluster.leaders().len(), 1);
    assert_eq!(cluster.committed(followers[0]), cluster.committed(leader));
}

#[test]
fn a_node_with_another_alpha_follows_no_leader() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.run(SECOND);
    let leader = cluster.leaders()[0];
    let mismatched_node = if leader == 1 { 2 } else { 1 };
    let records = cluster.stop(mismatched_node);
    let options = Options { alpha: 64, ..Options::default() };
    cluster.start_with(mismatched_node, records, &options);
    cluster.run(SECOND);
    cluster.propose(leader, "x");
    cluster.run(SECOND);
    assert!(!cluster.status(mismatched_node).connected);
    assert!(cluster.status(mismatched_node).chosen < cluster.status(leader).chosen);
    assert_eq!(cluster.leaders(), [leader]);
    let warns_about = |node: u16, peer: u16| {
        let warning = cluster.warning(node).unwrap_or_default();
        warning.contains("`alpha`") && warning.contains(&format!("node {peer}"))
    };
    assert!(warns_about(leader, mismatched_node), "{:?}", cluster.warning(leader));
    assert!(warns_about(mismatched_node, 1 + u16::from(mismatched_node == 1)));

    let records = cluster.stop(mismatched_node);
    cluster.start(mismatched_node, records);
    cluster.run(SECOND);
    assert_eq!((1..=3).find_map(|node| cluster.warning(node)), None);
}

/// Both mean two of three.
#[test]
fn explicit_majority_sizes_match_the_default() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.run(SECOND);
    let records = cluster.stop(1);
    let options = Options { phase1: Some(2), phase2: Some(2), ..Options::default() };
    cluster.start_with(1, records, &options);
    cluster.run(SECOND);
    assert!(cluster.status(1).connected);
    let leader = cluster.leaders()[0];
    cluster.propose(leader, "x");
    cluster.run(SECOND);
    assert_eq!(cluster.committed(1), cluster.committed(leader));
}

/// Heartbeats of release 0.1.0 carry no settings, and such a node echoes its peers' settings as
/// part of the round number.
#[test]
fn a_node_of_the_first_release_takes_part() {
    let mut cluster = Cluster::new(3, phase2_quorum_of_one());
    let sent_count_before = cluster.sent.len();
    cluster.receive(2, 1, Message::Heartbeat { round: 7 });
    let has_responded = cluster.sent[sent_count_before..].iter().any(|(from, to, message)| {
        (*from, *to) == (1, 2) && matches!(message, Message::Alive { round: 7, .. })
    });
    assert!(has_responded);

    let mut cluster = Cluster::new(2, Options::default());
    cluster.stop(2);
    for _ in 0..10 {
        cluster.run(SECOND / 20);
        let last_round = cluster.sent.iter().rev().find_map(|sent| match sent {
            (1, 2, Message::Heartbeat { round }) => Some(*round),
            _ => None,
        });
        let response = Message::Alive {
            round: last_round.expect("it asks in every round"),
            promised: Ballot::ZERO,
            leader: Ballot::ZERO,
            chosen: Index::ZERO,
        };
        cluster.receive(2, 1, response);
    }
    assert!(cluster.status(1).connected);
}
