//! A long link only delays each message, and is not taken for a silent shard.

use super::{
    ShardOptions,
    cluster::{Cluster, add_operation, one_key_per_shard},
};
use consensus_core::{NodeId, sharded::store::Operation};
use std::time::Duration;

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
fn a_write_does_not_wait_for_the_reply_to_an_earlier_read() {
    for round_trip in [80, 280, 600, 1_500].map(Duration::from_millis) {
        assert_eq!(write_latencies(round_trip, true), write_latencies(round_trip, false));
    }
}
