//! When heartbeats wait for the disk.

use crate::cluster::Cluster;
use multipaxos::{Message, Options, Timer};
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
