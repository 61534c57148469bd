//! When heartbeats wait for the disk, and what their responses tell a follower.

use crate::cluster::{Cluster, accepted, ballot, by_hand};
use consensus_core::Index;
use multipaxos::{Message, Options, Record, Timer};
use std::time::Duration;

/// Counts the heartbeats that a leader sends to one follower in `round_count` rounds, while its disk has
/// not finished writing a command of `command_bytes`.
fn heartbeats_during_a_write(command_bytes: usize, round_count: usize) -> usize {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.run(Duration::from_secs(1));
    let leader = cluster.leaders()[0];
    let follower = leader % 3 + 1;
    cluster.syncs_immediately = false;
    cluster.propose(leader, &"x".repeat(command_bytes));
    cluster.network.clear();
    for _ in 0..round_count {
        cluster.expire(leader, Timer::Heartbeat);
    }
    let is_heartbeat = |(_, to, message): &&(u16, u16, Message)| {
        *to == follower && matches!(message, Message::Heartbeat { .. })
    };
    cluster.network.iter().filter(is_heartbeat).count()
}

#[test]
fn heartbeats_overtake_a_large_write() {
    assert_eq!(heartbeats_during_a_write(512 << 10, 2), 2);
}

#[test]
fn a_node_falls_silent_if_a_large_write_hangs() {
    assert!(heartbeats_during_a_write(512 << 10, 20) < 6);
}

#[test]
fn heartbeats_wait_for_a_small_write() {
    assert_eq!(heartbeats_during_a_write(100, 2), 0);
}

/// Node 2 has accepted a value under node 1's second ballot.
#[test]
fn only_the_leader_of_an_accepted_value_shows_by_its_response_that_it_is_chosen() {
    let (earlier, current, later) = (ballot(1, 1), ballot(2, 1), ballot(3, 1));
    for (case, from, leader, accepted_under, chosen_count) in [
        ("the leader", 1, current, current, 1),
        ("a follower may have learned from a later leader", 3, current, current, 0),
        ("a later ballot may have chosen another value", 1, later, current, 0),
        ("the leader may have replaced the value", 1, current, earlier, 0),
    ] {
        let mut cluster = Cluster::new(3, by_hand());
        let records = vec![
            Record::Promised { ballot: accepted_under },
            accepted(1, accepted_under, "x"),
            Record::Promised { ballot: current },
        ];
        cluster.start(2, records);
        let alive = Message::Alive { round: 0, promised: leader, leader, chosen: Index(1) };
        cluster.receive(from, 2, alive);
        assert_eq!(cluster.committed(2).len(), chosen_count, "{case}");
    }
}
