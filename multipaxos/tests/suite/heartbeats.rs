//! When heartbeats wait for the disk.

use crate::cluster::{Cluster, payload_bytes};
use consensus_core::{Class, Wire as _};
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

/// Each promise takes many heartbeat rounds to arrive. Neither the candidate nor the acceptors may
/// give up on the election meanwhile.
#[test]
fn large_promises_on_slow_links_elect_a_leader() {
    for node_count in [3, 5] {
        let mut cluster = Cluster::new(node_count, Options::default());
        cluster.run(Duration::from_secs(1));
        let leader = cluster.leaders()[0];
        let followers = || (1..=node_count).filter(|node| *node != leader);
        for from in followers() {
            for to in followers().filter(|to| *to != from) {
                let delay_per_byte = Duration::from_nanos(2_000 + 300 * u64::from(from));
                cluster.limit_bandwidth((from, to), delay_per_byte, payload_bytes);
            }
        }
        // The followers accept the command, and never learn that it is chosen.
        cluster.propose(leader, &"x".repeat(512 << 10));
        let accepts = cluster.network.clone();
        cluster.stop(leader);
        cluster.network = accepts;
        cluster.sent.clear();
        cluster.run(Duration::from_secs(4));
        assert_eq!(cluster.leaders().len(), 1, "{node_count} nodes");
        let messages = cluster.sent.iter().map(|(_, _, message)| message);
        let mut promises = messages.filter(|message| matches!(message, Message::Promise { .. }));
        let promise = promises.next().expect("an election");
        assert!(payload_bytes(promise) >= 512 << 10);
        assert_ne!(promise.class(), Class::Control, "heartbeats would wait");
    }
}
