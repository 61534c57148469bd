//! Messages and forced writes of each operation, counted exactly.

use crate::cluster::{Cluster, log_stream_bytes, payload_bytes};
use consensus_core::{
    Algorithm as _, NodeId, Token, contract::replicated_log::Request, log::Commands,
};
use multipaxos::{MultiPaxos, Options, Record};
use std::time::Duration;

/// Node 1 has just begun to campaign, and no other node will.
fn cluster_with_candidate(node_count: u16) -> Cluster {
    let options = Options { elections: false, ..Options::default() };
    let mut cluster = Cluster::new(node_count, options);
    let transfer_request = Request::TransferLeadership { token: Token(1), to: Some(NodeId(1)) };
    cluster.ask(1, transfer_request);
    cluster
}

/// Node 1 leads, no other node campaigns, and nothing is in flight.
fn cluster_with_leader(node_count: u16) -> Cluster {
    let mut cluster = cluster_with_candidate(node_count);
    cluster.run(Duration::from_millis(20));
    assert_eq!(cluster.leaders(), [1]);
    cluster.sent.clear();
    cluster
}

#[test]
fn a_leader_is_elected_in_one_round_trip_and_announces_it() {
    for node_count in [3, 5, 7] {
        let mut cluster = cluster_with_candidate(node_count);
        cluster.run(Duration::from_millis(2));
        assert_eq!(cluster.leaders(), [1]);
        // Prepare, Promise and Decide.
        assert_eq!(cluster.sent.len(), 3 * (usize::from(node_count) - 1));
    }
}

#[test]
fn a_single_batch_costs_three_messages_per_peer_and_one_write_per_node() {
    for node_count in [3, 5, 7] {
        let mut cluster = cluster_with_leader(node_count);
        let mut commands = Commands::default();
        (0..100).for_each(|_| commands.push(b"x"));
        let token = None;
        cluster.ask(1, Request::Propose { token, commands });
        cluster.run(Duration::from_millis(10));
        assert_eq!(cluster.sent.len(), 3 * (usize::from(node_count) - 1));
        for node in 1..=node_count {
            assert_eq!(cluster.committed(node).len(), 100);
            let records = cluster.stop(node);
            let is_acceptance = |record: &&Record| matches!(record, Record::Accepted { .. });
            assert_eq!(records.iter().filter(is_acceptance).count(), 1);
        }
    }
}

/// The earlier events can be deferred.
#[test]
fn an_application_is_woken_for_a_command_when_it_is_chosen() {
    let mut cluster = cluster_with_leader(3);
    let event_count_before = cluster.events(1).count();
    let (token, commands) = (Some(Token(2)), Commands::one(b"x"));
    cluster.ask(1, Request::Propose { token, commands });
    cluster.run(Duration::from_millis(10));
    let events = cluster.events(1).skip(event_count_before);
    let can_wait_flags: Vec<_> = events.map(MultiPaxos::can_wait).collect();
    assert_eq!(can_wait_flags, [true, false]);
}

#[test]
fn reads_cost_two_messages_per_peer_and_no_write() {
    for node_count in [3, 5, 7] {
        let mut cluster = cluster_with_leader(node_count);
        cluster.ask(1, Request::Read { token: Token(2) });
        cluster.run(Duration::from_millis(10));
        assert_eq!(cluster.sent.len(), 2 * (usize::from(node_count) - 1));
        let records = cluster.stop(1);
        assert_eq!(records.len(), 1, "the promise: {records:?}");
    }
}

/// Proposes 24 commands of 1 MB at a leader whose links need `millis_per_command` for each. Returns how often
/// they were sent to each of the two other nodes.
fn copies_sent_over_slow_links(millis_per_command: u64) -> f64 {
    const COMMAND_BYTES: usize = 1_000_000;
    let mut cluster = Cluster::new(3, Options::default());
    cluster.run(Duration::from_secs(1));
    let leader = cluster.leaders()[0];
    for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        cluster.limit_bandwidth(
            (from, to),
            Duration::from_nanos(millis_per_command),
            log_stream_bytes,
        );
    }
    cluster.sent.clear();
    for fill_byte in 0..24 {
        let (token, commands) = (None, Commands::one(&vec![fill_byte; COMMAND_BYTES]));
        cluster.ask(leader, Request::Propose { token, commands });
    }
    let last_slot = cluster.status(leader).last;
    // Allow ten times the expected transfer time.
    for _ in 0..240 {
        if (1..=3).all(|node| cluster.status(node).told >= last_slot) {
            let sent_messages = cluster.sent.iter();
            let sent_bytes: usize =
                sent_messages.map(|(_, _, message)| payload_bytes(message)).sum();
            return sent_bytes as f64 / (2 * 24 * COMMAND_BYTES) as f64;
        }
        cluster.run(Duration::from_millis(millis_per_command));
    }
    panic!("24 commands did not get through in the time of 240");
}

/// Data in flight is not resent. Otherwise a slow link would get slower until nothing arrives.
#[test]
fn large_commands_cross_slow_links_about_once() {
    for millis_per_command in [10, 100, 1_000] {
        let copies_per_command = copies_sent_over_slow_links(millis_per_command);
        assert!(
            copies_per_command < 1.5,
            "{millis_per_command} ms a command: each was sent {copies_per_command} times"
        );
    }
}

/// A batch takes many heartbeat rounds on these links, and is chosen before it reaches the slower
/// follower. Neither the leader nor that follower may treat it as lost.
#[test]
fn batches_cross_saturated_links_about_once() {
    const COMMAND_BYTES: usize = 16 << 10;
    const COMMANDS_PER_BATCH: usize = 48;
    const BATCH_COUNT: usize = 4;
    for nanos_per_byte in [[1_000, 1_000], [1_000, 2_000], [100, 3_000]] {
        let mut cluster = Cluster::new(3, Options::default());
        cluster.run(Duration::from_secs(1));
        let leader = cluster.leaders()[0];
        for (follower, link_nanos_per_byte) in
            (1..=3).filter(|node| *node != leader).zip(nanos_per_byte)
        {
            cluster.limit_bandwidth(
                (leader, follower),
                Duration::from_nanos(link_nanos_per_byte),
                log_stream_bytes,
            );
        }
        cluster.sent.clear();
        for _ in 0..BATCH_COUNT {
            let mut commands = Commands::default();
            (0..COMMANDS_PER_BATCH).for_each(|_| commands.push(&[7; COMMAND_BYTES]));
            cluster.ask(leader, Request::Propose { token: None, commands });
            cluster.run(Duration::from_secs(1));
        }
        cluster.run(Duration::from_secs(30));
        let last_slot = cluster.status(leader).last;
        assert!((1..=3).all(|node| cluster.status(node).told == last_slot));
        let sent_bytes: usize =
            cluster.sent.iter().map(|(_, _, message)| payload_bytes(message)).sum();
        let copies_per_command =
            sent_bytes as f64 / (2 * BATCH_COUNT * COMMANDS_PER_BATCH * COMMAND_BYTES) as f64;
        assert!(copies_per_command < 1.1, "{nanos_per_byte:?}: {copies_per_command} copies");
    }
}
