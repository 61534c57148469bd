//! One manually driven machine with all shards: large states and restarts.

use super::{
    ShardOptions, Shards,
    machine::{Machine, Record},
};
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Input, Lsn, Members, NodeId, Protocol as _, Wire as _, contract::atomic_commit,
    sharded::Request,
};

pub(super) fn one_shard() -> ShardOptions {
    ShardOptions { shards: 1, ..ShardOptions::default() }
}

/// A shard's state is written in pieces, to the group's log and as a snapshot: a leader whose
/// records wait too long considers its disk hung and steps down, and with it those of all other
/// shards.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_large_state_is_written_in_bounded_batches() {
    const STATE_BYTES: u64 = 32 << 20;
    let mut options = one_shard();
    // The state takes 256 entries, and the first snapshot has over half of them.
    options.compact_every = 160;
    options.group.keep_bytes = 0;
    let mut machine = Machine::start(&options, 1, Vec::new()).expect("an empty disk");
    let boot = machine.run_until_hosting();
    let numbers = (0..STATE_BYTES / 8).flat_map(u64::to_le_bytes);
    let state: Bytes = numbers.collect::<Vec<u8>>().into();
    let checkpoint = atomic_commit::Request::Checkpoint { state: state.clone() };
    machine.input(Input::Request(Request::Node {
        shard: NodeId(1),
        run: boot,
        request: checkpoint,
    }));
    let mut crash_disks = Vec::new();
    let mut durable_before = Lsn::ZERO;
    for step in 0..600 {
        machine.step();
        if machine.unsynced_bytes == 0 {
            crash_disks.push(machine.durable_records());
        }
        if step == 400 {
            assert!(machine.protocol.status()[0].records > 0, "not written");
            durable_before = machine.gate.durable();
        }
        if step >= 400 && step % 50 == 0 {
            // The disk asks to reclaim space: that snapshot is rewritten, followed by a full one.
            machine.input(Input::Reclaim(durable_before));
        }
    }
    let peak_unsynced_bytes = machine.unsynced_bytes_max;
    assert!(
        (1 << 20..=8 << 20).contains(&peak_unsynced_bytes),
        "{peak_unsynced_bytes} bytes at once"
    );
    let is_snapshot = |(_, record): &&(Lsn, Record)| record.kind() == "Snapshot";
    let snapshot_part_count = machine.disk.iter().filter(is_snapshot).count();
    assert!(snapshot_part_count > 30, "{snapshot_part_count} pieces of snapshots");

    let restored_state = Machine::start(&options, 2, machine.durable_records())
        .map(|mut restarted_machine| restarted_machine.run_until_restored());
    assert!(restored_state == Ok(state), "another state");
    // In the middle of a snapshot, or between its last piece and the group's record.
    for disk in crash_disks.into_iter().step_by(11) {
        let restarted_machine = Machine::start(&options, 2, disk);
        restarted_machine.expect("each prefix is a legal state").run_until_hosting();
    }
}

/// Such a store would reject every non-empty value as too large.
#[test]
fn a_store_without_room_for_a_value_is_rejected() {
    let members = Members::new([NodeId(1)]).expect("one machine");
    let validate_limit = |read_bytes_max| {
        let mut options = ShardOptions::default();
        options.store.read_bytes_max = read_bytes_max;
        Shards::config(&options, &members, NodeId(1)).map(|_| ())
    };
    for too_small_limit in [0, 64] {
        let reason = validate_limit(too_small_limit).expect_err("no room");
        assert!(reason.contains("read_bytes_max"), "{reason}");
    }
    assert_eq!(validate_limit(65), Ok(()));
}

/// With another number of shards, half of the keys would belong to shards that do not have them.
#[test]
fn a_machine_does_not_start_with_another_number_of_shards() {
    let options = |shard_count| ShardOptions { shards: shard_count, ..ShardOptions::default() };
    let mut machine = Machine::start(&options(3), 1, Vec::new()).expect("an empty disk");
    machine.run_until_hosting();
    for shard_count in [1, 2, 4, 8] {
        let result =
            Machine::start(&options(shard_count), 2, machine.durable_records()).map(|_| ());
        let reason = result.expect_err("other shards").reason;
        assert!(reason.contains("number of shards"), "{reason}");
    }
    assert!(Machine::start(&options(3), 2, machine.durable_records()).is_ok());
}

/// Regression: the count of needed machines overflowed.
#[test]
fn more_replicas_than_machines_are_an_error_and_no_panic() {
    let members = Members::new([NodeId(1)]).expect("one member");
    let mut options = one_shard();
    options.replicas = Some(5);
    assert_eq!(Shards::needed(&options, &members), 1);
    assert!(Shards::config(&options, &members, NodeId(1)).is_err());
}
