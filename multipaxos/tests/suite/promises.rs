//! Elections whose promises are slow or lost.

use crate::cluster::{Cluster, log_stream_bytes, payload_bytes};
use consensus_core::{Class, Input, NodeId, Wire as _};
use multipaxos::{Message, Options};
use std::{collections::BTreeSet, time::Duration};

/// Stops the leader while a command is in flight. The first `holder_count` followers accept the
/// command, and never learn that it is chosen. Returns the followers.
fn orphan_a_command(
    node_count: u16,
    command_bytes: usize,
    holder_count: usize,
) -> (Cluster, Vec<u16>) {
    let mut cluster = Cluster::new(node_count, Options::default());
    cluster.run(Duration::from_secs(1));
    let leader = cluster.leaders()[0];
    let followers: Vec<_> = (1..=node_count).filter(|node| *node != leader).collect();
    cluster.propose(leader, &"x".repeat(command_bytes));
    let mut accepts = cluster.network.clone();
    accepts.retain(|(_, to, _)| followers[..holder_count].contains(to));
    cluster.stop(leader);
    cluster.network = accepts;
    cluster.sent.clear();
    (cluster, followers)
}

fn slow_down_log_streams(cluster: &mut Cluster, nodes: &[u16]) {
    for from in nodes {
        for to in nodes {
            let delay_per_byte = Duration::from_nanos(2_000 + 300 * u64::from(*from));
            cluster.limit_bandwidth((*from, *to), delay_per_byte, log_stream_bytes);
        }
    }
}

fn is_page_with_entries(message: &Message) -> bool {
    matches!(message, Message::Promise { .. }) && payload_bytes(message) > 0
}

/// Runs until a node leads, and returns the time taken. `interfere` runs after every step.
fn time_to_elect(cluster: &mut Cluster, mut interfere: impl FnMut(&mut Cluster)) -> Duration {
    let started_at = cluster.now;
    while cluster.leaders().is_empty() {
        assert!(cluster.advance(started_at + Duration::from_secs(30)), "no leader");
        interfere(cluster);
    }
    cluster.now.since(started_at)
}

/// Each promise takes many heartbeat rounds to arrive. Neither the candidate nor the acceptors may
/// give up on the election meanwhile.
#[test]
fn large_promises_cross_slow_links_once() {
    for node_count in [3, 5] {
        let (mut cluster, followers) =
            orphan_a_command(node_count, 512 << 10, usize::from(node_count) - 1);
        slow_down_log_streams(&mut cluster, &followers);
        let outage = time_to_elect(&mut cluster, |_| {});
        assert!(outage < Duration::from_secs(4), "{node_count} nodes: {outage:?}");
        let mut pages = BTreeSet::new();
        for (from, _, message) in &cluster.sent {
            if let Message::Promise { ballot, .. } = message
                && is_page_with_entries(message)
            {
                assert!(pages.insert((from, ballot)), "node {from} sent a copy");
                assert_ne!(message.class(), Class::Control, "heartbeats would wait");
            }
        }
        assert!(!pages.is_empty());
    }
}

/// Three of five nodes are left, and only one of them has a large promise to send.
#[test]
fn an_acceptor_that_has_finished_waits_for_a_slower_one() {
    for seed in 0..5 {
        let (mut cluster, followers) = orphan_a_command(5, 512 << 10, 1);
        cluster.randomize_timeouts(seed);
        cluster.run(Duration::from_millis(2));
        cluster.stop(followers[3]);
        slow_down_log_streams(&mut cluster, &followers);
        let outage = time_to_elect(&mut cluster, |_| {});
        assert!(outage < Duration::from_secs(4), "seed {seed}: {outage:?}");
    }
}

/// Two nodes reach a quorum only through the same two acceptors.
#[test]
fn candidates_that_cannot_hear_each_other_end_their_duel() {
    for seed in 0..5 {
        let (mut cluster, followers) = orphan_a_command(5, 256 << 10, 4);
        cluster.randomize_timeouts(seed);
        cluster.cut(followers[0], followers[1]);
        slow_down_log_streams(&mut cluster, &followers);
        let outage = time_to_elect(&mut cluster, |_| {});
        assert!(outage < Duration::from_secs(8), "seed {seed}: {outage:?}");
    }
}

/// Drops the first page that carries entries. Returns its sender and its receiver.
fn lose_first_page(cluster: &mut Cluster) -> (u16, u16) {
    let end_time = cluster.now + Duration::from_secs(1);
    loop {
        assert!(cluster.advance(end_time), "no election");
        let mut messages = cluster.network.iter();
        if let Some(position) = messages.position(|(_, _, message)| is_page_with_entries(message)) {
            let (from, to, _) = cluster.network.remove(position);
            return (from, to);
        }
    }
}

#[test]
fn a_lost_promise_costs_a_few_rounds_whatever_its_size() {
    for command_bytes in [1, 256 << 10, 8 << 20] {
        let (mut cluster, _) = orphan_a_command(3, command_bytes, 2);
        lose_first_page(&mut cluster);
        let delay = time_to_elect(&mut cluster, |_| {});
        assert!(delay < 3 * Options::default().heartbeat, "{command_bytes} bytes: {delay:?}");
    }
}

#[test]
fn a_lost_connection_makes_an_acceptor_resend_its_promise_without_a_probe() {
    let (mut cluster, _) = orphan_a_command(3, 1 << 20, 2);
    let (acceptor, candidate) = lose_first_page(&mut cluster);
    cluster.input(acceptor, Input::Unreachable(NodeId(candidate)));
    let delay = time_to_elect(&mut cluster, |cluster| {
        cluster.network.retain(|(_, _, message)| !matches!(message, Message::Fetch { .. }));
    });
    assert!(delay < 2 * Options::default().heartbeat, "{delay:?}");
}
