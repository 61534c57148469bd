//! A long link only delays each message, and is not taken for a silent shard. Load adds no round trip.

use super::{
    ShardOptions,
    cluster::{Cluster, add_operation, one_key_per_shard},
};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId,
    sharded::store::{Operation, Outcome, shard_of},
};
use std::{collections::BTreeMap, time::Duration};

const ONE_WAY_DELAY: Duration = Duration::from_millis(20);

/// The latency of writes through another machine than their shard's only replica. With `has_reads`,
/// each write begins while a read is overdue.
fn write_latencies(round_trip: Duration, has_reads: bool) -> Vec<Duration> {
    let options = ShardOptions { replicas: Some(1), ..ShardOptions::default() };
    let mut cluster = Cluster::new(1, options, Duration::from_secs(2));
    let (host_index, _) = cluster.hosts()[&NodeId(1)];
    let gateway_index = (host_index + 1) % 3;
    let [host, gateway] = [host_index, gateway_index].map(|index| NodeId(index as u16 + 1));
    cluster.world.distance(host, gateway, round_trip / 2);
    cluster.world.distance(gateway, host, round_trip / 2);
    let [key, ..] = one_key_per_shard();
    let first_call = cluster.call(gateway_index, 1, &add_operation(&[(&key, 1)]));
    cluster.await_response(first_call);
    let mut latencies = Vec::new();
    for number in 0..12 {
        cluster.run_for(Duration::from_secs(3));
        // Advances the clock of an idle cluster.
        cluster.world.call_at(cluster.world.now() + Duration::from_secs(3), 0);
        cluster.run_for(Duration::from_secs(3));
        if has_reads {
            cluster.call(gateway_index, 1, &Operation::Read { keys: vec![key.clone()] });
        }
        let delay = Duration::from_millis(110 + 20 * number);
        cluster.world.call_at(cluster.world.now() + delay, 0);
        cluster.run_for(delay);
        let started_at = cluster.world.now();
        let call = cluster.call(gateway_index, 2 + number, &add_operation(&[(&key, 1)]));
        latencies.push(cluster.await_response(call).0.since(started_at));
    }
    latencies
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_write_does_not_wait_for_the_reply_to_an_earlier_read() {
    for round_trip in [80, 280, 600, 1_500].map(Duration::from_millis) {
        assert_eq!(write_latencies(round_trip, true), write_latencies(round_trip, false));
    }
}

/// The mean latency of `client_count` clients that repeat transfers between two shards. They take
/// turns with `key_pair_count` pairs of keys.
fn mean_transfer_latency(client_count: u64, key_pair_count: u64) -> Duration {
    let mut cluster = Cluster::new(1, ShardOptions::default(), Duration::from_secs(2));
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
        cluster.world.distance(NodeId(from), NodeId(to), ONE_WAY_DELAY);
    }
    let transfer_of = |client: u64, sequence: u64| {
        let pair = (client + sequence * client_count) % key_pair_count;
        let [first, second] = [pair, pair + 1].map(|offset| {
            let mut keys = (0..).map(|number| Bytes::from(format!("{pair} {number}")));
            let shard = NodeId((offset % 3) as u16 + 1);
            keys.find(|key| shard_of(key, 3) == shard).expect("every shard has keys")
        });
        add_operation(&[(&first, 1), (&second, 1)])
    };
    let mut open_calls = BTreeMap::new();
    let begin = |cluster: &mut Cluster, client: u64, sequence: u64| {
        cluster.client = ClientId((client + 1).into());
        let call = cluster.call((client % 3) as usize, sequence, &transfer_of(client, sequence));
        (call, (client, sequence, cluster.world.now()))
    };
    let mut latencies = Vec::new();
    let (mut started_count, first_call_at) = (0, cluster.world.now());
    while latencies.len() < 20 * client_count as usize {
        // Clients that start together would stay in step, and share every batch.
        let stagger = Duration::from_millis(7 * started_count);
        if started_count < client_count && cluster.world.now() >= first_call_at + stagger {
            open_calls.extend([begin(&mut cluster, started_count, 1)]);
            started_count += 1;
        }
        cluster.step();
        for (call, (responded_at, outcome)) in std::mem::take(&mut cluster.responses) {
            assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
            let (client, sequence, called_at) = open_calls.remove(&call).expect("an open call");
            latencies.push(responded_at.since(called_at));
            open_calls.extend([begin(&mut cluster, client, sequence + 1)]);
        }
    }
    latencies.iter().sum::<Duration>() / latencies.len() as u32
}

/// Reaching the other shard, its vote and the decision take one round trip each.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_transaction_does_not_wait_for_the_outcomes_of_unrelated_ones() {
    for client_count in [3, 60] {
        let latency = mean_transfer_latency(client_count, 10_000);
        assert!(latency < 7 * ONE_WAY_DELAY, "{client_count} clients: {latency:?}");
    }
}

/// The other shard needs a fourth round trip to log the outcome, and keeps its lock until then.
#[test]
fn a_transaction_waits_for_a_lock_that_is_about_to_be_released() {
    let latency = mean_transfer_latency(1, 1);
    assert!(latency < 9 * ONE_WAY_DELAY, "{latency:?}");
}
