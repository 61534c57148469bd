//! A machine frees its own log whoever leads its shards, and writes no copy that does not fit.

use super::{ShardOptions, Shards};
use bytes::Bytes;
use consensus_core::{
    Input, Lsn, NodeId, Protocol as _, contract::atomic_commit, kv::encode, sharded::Request,
    sim::manual_cluster::Cluster,
};
use std::time::Duration;

const SHARD_BYTES: usize = 3 << 20;
const STATE_BYTES: usize = 3 * SHARD_BYTES;

fn write_checkpoint(cluster: &mut Cluster<Shards>, shard: u16) {
    let shard = NodeId(shard);
    let host = (1..=3).find_map(|machine| {
        let mut statuses = cluster[machine].protocol.status().into_iter();
        let status = statuses.find(|status| status.shard == shard && status.node.is_some())?;
        Some((machine, status.run))
    });
    let (machine, run) = host.expect("every shard has a leader");
    let request = atomic_commit::Request::Checkpoint { state: Bytes::from(vec![7; SHARD_BYTES]) };
    cluster.ask(machine, Request::Node { shard, run, request });
    cluster.run(Duration::from_millis(300));
}

fn log_bytes(cluster: &Cluster<Shards>, machine: u16) -> usize {
    cluster[machine].disk.values().map(|record| encode(record).len()).sum()
}

/// Grants the room until no more replicas are rewritten. Returns whether any was.
fn grant(cluster: &mut Cluster<Shards>, machine: u16, room_bytes: usize, is_due: bool) -> bool {
    let before_lsn = is_due.then(|| cluster.node(machine).last().next());
    (0..).take_while(|_| grant_before(cluster, machine, room_bytes, before_lsn)).count() > 0
}

/// Grants the room, and ends the batch. Returns whether a rewrite has begun.
fn grant_before(
    cluster: &mut Cluster<Shards>,
    machine: u16,
    room_bytes: usize,
    before_lsn: Option<Lsn>,
) -> bool {
    let has_begun = cluster.node(machine).protocol.grant_disk_room(room_bytes as u64, before_lsn);
    let durable_lsn = cluster.node(machine).last();
    cluster.input(machine, Input::Durable(durable_lsn));
    has_begun
}

/// Shards 1 and 2 are idle, and pin the obsolete checkpoints of shard 3 on every machine.
fn cluster_with_pinned_logs(before_checkpoints: impl Fn(&mut Cluster<Shards>)) -> Cluster<Shards> {
    let mut cluster = Cluster::<Shards>::default();
    cluster.keeps_history = false;
    cluster.randomize_timeouts(1);
    cluster.bootstrap(3, &ShardOptions::default());
    // This driver reports a step's events before its state, from which the checker learns of commits.
    cluster.invariants = None;
    cluster.run(Duration::from_secs(2));
    before_checkpoints(&mut cluster);
    for shard in [1, 2, 3, 3, 3] {
        write_checkpoint(&mut cluster, shard);
    }
    cluster
}

#[test]
fn a_machine_rewrites_its_replicas_only_if_they_fit() {
    let mut cluster = cluster_with_pinned_logs(|_| {});
    for machine in 1..=3 {
        let bytes_before = log_bytes(&cluster, machine);
        assert!(bytes_before > STATE_BYTES + 2 * SHARD_BYTES);
        assert!(!grant(&mut cluster, machine, SHARD_BYTES - 1, true));
        assert_eq!(log_bytes(&cluster, machine), bytes_before);
        // The second rewrite finds no entries after the snapshots of the first.
        for _ in 0..2 {
            let last_lsn = cluster.node(machine).last();
            assert!(grant(&mut cluster, machine, STATE_BYTES * 4 / 3, true));
            assert!(cluster[machine].disk.keys().next() > Some(&last_lsn));
            assert!(log_bytes(&cluster, machine) < STATE_BYTES + 10_000);
        }
    }
    (1..=3).for_each(|machine| cluster.crash(machine));
    cluster.run(Duration::from_secs(2));
    for (_, machine) in cluster.nodes() {
        assert!(machine.protocol.status().iter().all(|shard| shard.records > 0));
    }
}

#[test]
fn a_machine_with_room_for_one_replica_rewrites_all_in_steps() {
    let mut cluster = cluster_with_pinned_logs(|_| {});
    // Each replica then pins the log from its own copy on.
    assert!(grant(&mut cluster, 1, STATE_BYTES, true));
    let (last_lsn, room_bytes) = (cluster.node(1).last(), SHARD_BYTES * 4 / 3);
    let mut step_count = 0;
    let mut free_bytes = room_bytes;
    let volume_bytes = log_bytes(&cluster, 1) + free_bytes;
    while grant_before(&mut cluster, 1, free_bytes, Some(last_lsn.next())) {
        step_count += 1;
        free_bytes = volume_bytes - log_bytes(&cluster, 1);
    }
    assert_eq!(step_count, 3);
    assert!(cluster[1].disk.keys().next() > Some(&last_lsn));
    assert!(log_bytes(&cluster, 1) < STATE_BYTES + 10_000);
}

#[test]
fn a_checkpoint_directly_after_a_rewrite_frees_the_copy() {
    let mut cluster = cluster_with_pinned_logs(|_| {});
    assert!(grant(&mut cluster, 1, STATE_BYTES, true));
    let last_lsn = cluster.node(1).last();
    (1..=3).for_each(|shard| write_checkpoint(&mut cluster, shard));
    // Without room, only what is obsolete can be released.
    grant(&mut cluster, 1, 0, false);
    cluster.input(1, Input::Reclaim(last_lsn.next()));
    cluster.run(Duration::from_millis(300));
    assert!(log_bytes(&cluster, 1) < STATE_BYTES + SHARD_BYTES / 2);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_machine_receives_no_snapshot_until_it_fits() {
    let mut cluster = cluster_with_pinned_logs(|cluster| {
        (1..=2).for_each(|machine| cluster.cut(machine, 3));
        cluster.run(Duration::from_secs(2));
    });
    for machine in 1..=2 {
        assert!(grant(&mut cluster, machine, 2 * STATE_BYTES, true));
    }
    cluster.heal();
    let mut received_count_with = |room_bytes| {
        grant(&mut cluster, 3, room_bytes, false);
        cluster.run(Duration::from_secs(20));
        log_bytes(&cluster, 3) / SHARD_BYTES
    };
    assert_eq!(received_count_with(SHARD_BYTES - 1), 0);
    assert_eq!(received_count_with(SHARD_BYTES * 3 / 2), 1);
    assert_eq!(received_count_with(STATE_BYTES), 3);
}
