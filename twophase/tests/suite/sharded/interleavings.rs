//! Interleaved transactions, which reach one shard before the other because links have different
//! delays.

use super::{
    ShardOptions, Shards,
    cluster::{Cluster, MESSAGE_DELAY, add_operation, one_key_per_shard},
};
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, ClientId, NodeId,
    service::locks::LockPolicy,
    sharded::store::{Operation, Outcome, Step, refusal, shard_of},
};
use std::time::Duration;

/// How much later a message over the long link arrives: a whole transaction fits in between.
const SLOW_LINK_DELAY: Duration = Duration::from_millis(40);

/// A cluster in which each machine leads one shard, and the machines in the order of the shards.
fn cluster_with_spread_leaders(options: &ShardOptions) -> (Cluster, [usize; 3]) {
    for seed in 0.. {
        let cluster = Cluster::new(seed, options.clone(), Duration::from_secs(2));
        let hosts = cluster.hosts();
        let node_indexes: Vec<usize> = hosts.values().map(|(node_index, _)| *node_index).collect();
        if let [first_leader, second_leader, third_leader] = node_indexes[..]
            && first_leader != second_leader
            && second_leader != third_leader
            && third_leader != first_leader
        {
            return (cluster, [first_leader, second_leader, third_leader]);
        }
    }
    unreachable!("some seed spreads the leaders")
}

const fn node_id(node_index: usize) -> NodeId {
    NodeId(node_index as u16 + 1)
}

/// A read whose query reaches one shard before a transfer, and the other after it.
fn read_around_a_transfer(options: &ShardOptions) -> Vec<i64> {
    let (mut cluster, [first_leader, second_leader, reader]) = cluster_with_spread_leaders(options);
    let [source_key, target_key, _] = one_key_per_shard();
    let payment_call =
        cluster.call(first_leader, 1, &add_operation(&[(&source_key, 10), (&target_key, 10)]));
    cluster.await_response(payment_call);
    cluster.run_for(MESSAGE_DELAY * 50);
    cluster.world.distance(node_id(reader), node_id(second_leader), SLOW_LINK_DELAY);
    let keys = vec![source_key.clone(), target_key.clone()];
    let read_call = cluster.call(reader, 1, &Operation::Read { keys });
    cluster.run_for(MESSAGE_DELAY * 5);
    let transfer_call =
        cluster.call(first_leader, 2, &add_operation(&[(&source_key, -3), (&target_key, 3)]));
    cluster.await_response(transfer_call);
    cluster.read_values(read_call)
}

#[test]
fn a_read_concurrent_with_a_transfer_sees_the_whole_transfer() {
    assert_eq!(read_around_a_transfer(&ShardOptions::default()), [7, 13]);
}

/// Each round of the read finds newer versions, and so would a transaction that expects those
/// versions.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_read_completes_while_others_write_without_a_pause() {
    let (mut cluster, [first_leader, second_leader, reader]) =
        cluster_with_spread_leaders(&ShardOptions::default());
    let keys = one_key_per_shard();
    let read_call = cluster.call(reader, 1, &Operation::Read { keys: keys.to_vec() });
    let deadline = cluster.world.now() + Duration::from_secs(1);
    let mut writers: Vec<_> = (0..12)
        .map(|number| {
            (ClientId(10 + number), [first_leader, second_leader][number as usize % 2], 0, None)
        })
        .collect();
    while !cluster.responses.contains_key(&read_call) {
        assert!(cluster.world.now() < deadline, "the read starves");
        for (client, node_index, sequence, call) in &mut writers {
            if call.is_none_or(|call| cluster.responses.contains_key(&call)) {
                *sequence += 1;
                cluster.client = *client;
                let changed_key = &keys[*sequence as usize % 3];
                *call =
                    Some(cluster.call(*node_index, *sequence, &add_operation(&[(changed_key, 1)])));
            }
        }
        cluster.step();
    }
    assert_eq!(cluster.read_values(read_call).len(), 3);
}

#[test]
fn a_value_that_no_client_could_read_is_rejected() {
    let mut cluster = Cluster::new(1, ShardOptions::default(), Duration::from_secs(2));
    let [key, ..] = one_key_per_shard();
    let append = |value: Bytes| Operation::Transact {
        steps: vec![Step::Append { key: key.clone(), value }],
    };
    let largest_value = vec![b'x'; (7 << 20) - 64];
    let write_call = cluster.call(0, 1, &append(largest_value.into()));
    assert!(matches!(cluster.await_response(write_call).1, Outcome::Committed { .. }));
    let oversized_call = cluster.call(0, 2, &append("y".into()));
    let reason = refusal::TOO_LARGE.into();
    assert_eq!(cluster.await_response(oversized_call).1, Outcome::Refused { reason });
    let read_call = cluster.call(1, 3, &Operation::Read { keys: vec![key] });
    let (_, Outcome::Values { items }) = cluster.await_response(read_call) else {
        panic!("it can be read");
    };
    assert_eq!(items[0].value.as_ref().map(Bytes::len), Some((7 << 20) - 64));
}

/// A transport drops longer messages, and the read would be tried again until its time is up.
#[test]
fn a_read_that_exceeds_the_message_limit_is_rejected() {
    let options = Shards::within(ShardOptions::default(), 1 << 20);
    let mut cluster = Cluster::new(1, options, Duration::from_secs(2));
    let keys = (0..).map(|number| Bytes::from(format!("long {number}")));
    let keys = keys.filter(|key| shard_of(key, 3) == NodeId(1));
    let keys: Vec<Bytes> = keys.take(10).collect();
    let put = |key: &Bytes, value_bytes| Step::Put {
        key: key.clone(),
        value: vec![7; value_bytes].into(),
    };
    for (sequence, key) in (1..).zip(&keys) {
        let steps = vec![put(key, 100_000)];
        let write_call = cluster.call(0, sequence, &Operation::Transact { steps });
        let (_, outcome) = cluster.await_response(write_call);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    }
    let mut read = |key_count: usize| {
        let keys = keys[..key_count].to_vec();
        let read_call = cluster.call(1, 20, &Operation::Read { keys });
        cluster.await_response(read_call).1
    };
    assert!(matches!(read(9), Outcome::Values { .. }));
    let reason = refusal::TOO_LONG.into();
    assert_eq!(read(10), Outcome::Refused { reason });
    let steps = vec![put(&keys[0], 950_000)];
    let write_call = cluster.call(0, 21, &Operation::Transact { steps });
    let reason = refusal::TOO_LARGE.into();
    assert_eq!(cluster.await_response(write_call).1, Outcome::Refused { reason });
}

/// The machine's metrics and `/readyz` then show that part of the store is unavailable.
#[test]
fn a_machine_reports_no_leader_while_one_of_its_shards_has_none() {
    let options = ShardOptions { replicas: Some(2), ..ShardOptions::default() };
    let mut cluster = Cluster::new(1, options, Duration::from_secs(2));
    let leaders = |cluster: &Cluster| {
        let node = |id| cluster.world.protocol(NodeId(id));
        [1, 2].map(|id| node(id).expect("it runs").leader())
    };
    assert!(leaders(&cluster).iter().all(Option::is_some));
    // Each remaining machine shares one of its two shards with the crashed machine.
    cluster.world.crash(2, None);
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(leaders(&cluster), [None, None]);
}

/// Queries are retransmitted before the first response can arrive.
#[test]
fn a_long_link_delays_a_read_and_does_not_prevent_it() {
    let (mut cluster, [first_leader, second_leader, reader]) =
        cluster_with_spread_leaders(&ShardOptions::default());
    let [first_key, second_key, _] = one_key_per_shard();
    let payment_call =
        cluster.call(first_leader, 1, &add_operation(&[(&first_key, 1), (&second_key, 2)]));
    cluster.await_response(payment_call);
    for node_index in [first_leader, second_leader] {
        cluster.world.distance(node_id(reader), node_id(node_index), SLOW_LINK_DELAY * 2);
        cluster.world.distance(node_id(node_index), node_id(reader), SLOW_LINK_DELAY * 2);
    }
    let keys = vec![first_key, second_key];
    let read_call = cluster.call(reader, 1, &Operation::Read { keys });
    assert_eq!(cluster.read_values(read_call), [1, 2]);
}

/// The client's machine retransmits before the first response can arrive.
#[test]
fn a_write_without_a_session_is_executed_once_over_a_long_link() {
    let (mut cluster, [first_leader, _, caller]) =
        cluster_with_spread_leaders(&ShardOptions::default());
    cluster.world.distance(node_id(caller), node_id(first_leader), SLOW_LINK_DELAY * 3);
    cluster.world.distance(node_id(first_leader), node_id(caller), SLOW_LINK_DELAY * 3);
    let [key, ..] = one_key_per_shard();
    cluster.client = ClientId(0);
    for total in [10, 20] {
        let add_call = cluster.call(caller, 1, &add_operation(&[(&key, 10)]));
        let (_, outcome) = cluster.await_response(add_call);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        cluster.run_for(Duration::from_secs(2));
        let keys = vec![key.clone()];
        let read_call = cluster.call(first_leader, 1, &Operation::Read { keys });
        assert_eq!(cluster.read_values(read_call), [total]);
    }
}

/// The leaders of two shards do not reach each other, in one direction or in both, and the third machine reaches both.
/// `cut_links` lists the cut links as (from, to) indexes of the two leaders.
fn transact_around_a_cut(cut_links: &[(usize, usize)]) {
    let (mut cluster, [first_leader, second_leader, _]) =
        cluster_with_spread_leaders(&ShardOptions::default());
    let initial_hosts = cluster.hosts();
    let leader_ids = [first_leader, second_leader].map(node_id);
    for (from, to) in cut_links {
        cluster.world.cut(leader_ids[*from], leader_ids[*to]);
    }
    cluster.run_for(Duration::from_secs(1));
    let [key, other_key, _] = one_key_per_shard();
    let operation = add_operation(&[(&key, 1), (&other_key, 1)]);
    let latency_of = |cluster: &mut Cluster, node_index, sequence| {
        let started_at = cluster.world.now();
        let call = cluster.call(node_index, sequence, &operation);
        let (ended_at, outcome) = cluster.await_response(call);
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        ended_at.since(started_at)
    };
    let cold_latency = latency_of(&mut cluster, first_leader, 1);
    assert!(cold_latency < Duration::from_secs(2), "took {cold_latency:?}");
    for sequence in 2..10 {
        let node_index = [first_leader, second_leader][sequence as usize % 2];
        let warm_latency = latency_of(&mut cluster, node_index, sequence);
        assert!(warm_latency < MESSAGE_DELAY * 30, "took {warm_latency:?} by the known way");
        cluster.run_for(Duration::from_millis(sequence * 100));
    }
    assert_eq!(cluster.hosts(), initial_hosts, "no election did it");
    for (from, to) in cut_links {
        cluster.world.mend(leader_ids[*from], leader_ids[*to]);
    }
    cluster.run_for(Duration::from_secs(1));
    latency_of(&mut cluster, first_leader, 10);
    cluster.run_for(Duration::from_secs(11));
    let requests_before = cluster.world.sent_of("Ask");
    latency_of(&mut cluster, second_leader, 11);
    let request_count = cluster.world.sent_of("Ask") - requests_before;
    assert_eq!(request_count, 1, "relays are no longer needed");
}

#[test]
fn disconnected_leaders_relay_through_a_third_machine() {
    transact_around_a_cut(&[(0, 1), (1, 0)]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_link_that_is_cut_in_one_direction_is_bypassed_too() {
    transact_around_a_cut(&[(1, 0)]);
    transact_around_a_cut(&[(0, 1)]);
}

/// Two transactions on the first two shards, each of which reads the key that the other writes. The
/// third shard coordinates both, and their requests reach the two shards in opposite order. Returns
/// how many committed.
fn commits_under_write_skew(options: &ShardOptions) -> usize {
    let (mut cluster, [first_leader, second_leader, third_leader]) =
        cluster_with_spread_leaders(options);
    let [key, other_key, _] = one_key_per_shard();
    // A key that was never written has the version that a read returns.
    let keys = vec![key.clone(), other_key.clone()];
    let read_call = cluster.call(third_leader, 1, &Operation::Read { keys });
    let (_, Outcome::Values { items }) = cluster.await_response(read_call) else {
        panic!("no values");
    };
    let mut third_shard_keys = (0..)
        .map(|number| Bytes::from(format!("coordinated {number}")))
        .filter(|key| shard_of(key, 3) == NodeId(3));
    let mut build_transaction = |read_key_index: usize| {
        let keys = [&key, &other_key];
        let add = |key| Step::Add { key, amount: 1 };
        Operation::Transact {
            steps: vec![
                add(third_shard_keys.next().expect("the third shard has keys")),
                Step::Expect {
                    key: keys[read_key_index].clone(),
                    version: items[read_key_index].version,
                },
                add(keys[1 - read_key_index].clone()),
            ],
        }
    };
    let calls = [(0, second_leader), (1, first_leader)].map(|(read_key_index, slow_node)| {
        for node_index in [first_leader, second_leader] {
            let extra_delay =
                if node_index == slow_node { SLOW_LINK_DELAY } else { Duration::ZERO };
            cluster.world.distance(node_id(third_leader), node_id(node_index), extra_delay);
        }
        cluster.client = ClientId(2 + read_key_index as u128);
        let call = cluster.call(third_leader, 1, &build_transaction(read_key_index));
        cluster.run_for(MESSAGE_DELAY * 3);
        call
    });
    let outcomes = calls.map(|call| cluster.await_response(call).1);
    let is_committed = |outcome: &&Outcome| matches!(outcome, Outcome::Committed { .. });
    outcomes.iter().filter(is_committed).count()
}

#[test]
fn two_transactions_do_not_both_miss_each_others_writes() {
    assert!(commits_under_write_skew(&ShardOptions::default()) < 2);
}

#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use consensus_core::sharded::PlantedBug;

    fn with_bug(bug: PlantedBug) -> ShardOptions {
        ShardOptions { fault: Some(bug), ..ShardOptions::default() }
    }

    #[test]
    fn a_read_that_takes_its_keys_once_is_found() {
        let balances = read_around_a_transfer(&with_bug(PlantedBug::ReadOnce));
        assert_eq!(balances, [10, 13], "half a transfer");
    }

    #[test]
    fn a_shard_that_is_only_read_and_unlocks_early_is_found() {
        assert_eq!(commits_under_write_skew(&with_bug(PlantedBug::ReadersUnlockEarly)), 2);
    }
}

/// Each transaction is prepared on its own shard before it reaches the other's.
#[test]
fn transactions_in_opposite_orders_commit_under_every_lock_policy() {
    for policy in [LockPolicy::NoWait, LockPolicy::WaitDie, LockPolicy::WoundWait] {
        let mut options = ShardOptions::default();
        options.store.policy = policy;
        let (mut cluster, [first_leader, second_leader, _]) = cluster_with_spread_leaders(&options);
        let [key, other_key, _] = one_key_per_shard();
        let forward_call =
            cluster.call(first_leader, 1, &add_operation(&[(&key, 1), (&other_key, 1)]));
        cluster.client = ClientId(2);
        let backward_call =
            cluster.call(second_leader, 1, &add_operation(&[(&other_key, 1), (&key, 1)]));
        for call in [forward_call, backward_call] {
            let (_, outcome) = cluster.await_response(call);
            assert!(matches!(outcome, Outcome::Committed { .. }), "{policy:?}: {outcome:?}");
        }
    }
}
