//! Snapshots of the coordinator's group, and their transfer to lagging machines.

use super::cluster::DeposedCluster;
use bench::replicated::OverRaft;
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Boot, DiskId, Effects, Epoch, Field as _, Gate, Index, Input, Lsn, Members,
    NodeId, Outlet, Protocol, Time, Wire as _,
    contract::{
        atomic_commit::Event,
        replicated_log::{Manifest, Member, Membership, SnapshotId},
    },
    replicated::{Message, Options},
};
use std::time::Duration;

/// Messages between machines about a snapshot survive encoding and decoding.
#[test]
fn snapshot_messages_round_trip() {
    type WireMessage = Message<<raft::Raft as Protocol>::Message, twophase::Message>;
    let id = SnapshotId(7);
    let manifest = Box::new(Manifest {
        id,
        index: Index(3),
        epoch: Epoch::ZERO,
        members: Membership::default(),
        coming: Vec::new(),
        size: 9,
    });
    let (offset, part) = (4, "part".into());
    for message in [
        WireMessage::Snapshot { manifest, at: offset, part },
        WireMessage::SnapshotWanted { id, at: offset },
    ] {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert_eq!(WireMessage::decode(bytes.into()), Ok(message));
    }
}

/// A machine driven by a test, which decides when its disk has written.
struct Machine {
    protocol: OverRaft,
    effects: Effects<OverRaft>,
    gate: Gate,
}

struct NullOutlet;

impl Outlet<<OverRaft as Protocol>::Message, Event> for NullOutlet {
    fn message(&mut self, _: NodeId, _: <OverRaft as Protocol>::Message) {}
    fn event(&mut self, _: Event) {}
    fn release(&mut self, _: Lsn) {}
}

impl Machine {
    /// Handles one input, and returns the last record that was written.
    fn input(&mut self, input: Input<OverRaft>) -> Lsn {
        let effects = &mut self.effects;
        self.protocol.handle(Time::ZERO, input, effects);
        self.protocol.flush(Time::ZERO, effects);
        self.gate.admit(effects, &mut NullOutlet);
        let (last_lsn, _, records) = effects.take_records();
        drop(records);
        effects.take_timers().for_each(drop);
        last_lsn
    }

    fn receive(&mut self, from: u16, message: <OverRaft as Protocol>::Message) -> Lsn {
        let from = NodeId(from);
        self.input(Input::Receive { from, message })
    }

    fn complete_sync(&mut self, lsn: Lsn) {
        self.gate.open(lsn, &mut self.effects, &mut NullOutlet);
        self.input(Input::Durable(lsn));
    }
}

/// The next leader may send a newer snapshot while the disk still writes an older one. Both are restored, one
/// after the other. Found by seed 424 of the simulator.
#[test]
fn a_newer_snapshot_may_come_while_the_disk_writes_an_older_one() {
    let members = Members::new((1..=3).map(NodeId)).expect("three nodes");
    let config = OverRaft::config(&Options::default(), &members, NodeId(1));
    let recover_result = OverRaft::recover(config.expect("the options fit"), Boot(1), []);
    let mut machine = Machine {
        protocol: recover_result.expect("an empty disk"),
        effects: Effects::new(Lsn::ZERO),
        gate: Gate::new(Lsn::ZERO),
    };
    let start_lsn = machine.input(Input::Start);
    machine.complete_sync(start_lsn);
    // The disk of a hosted node that has written nothing.
    let mut state = Vec::new();
    Boot(0).put(&mut state);
    false.put(&mut state);
    Lsn::ZERO.put(&mut state);
    Vec::<(Lsn, Bytes)>::new().put(&mut state);
    let part = Bytes::from(state);
    let voters = members.iter().map(|node| Member { node, disk: DiskId(0), context: Bytes::new() });
    let members = Membership { voters: voters.collect(), ..Membership::default() };
    let snapshot_lsns: Vec<Lsn> = [(2, 5), (3, 9)]
        .into_iter()
        .map(|(leader, index)| {
            let (term, offset, part) = (index, 0, part.clone());
            let epoch = Epoch::of_term(term);
            let manifest = Box::new(Manifest {
                id: SnapshotId(index.into()),
                index: Index(index),
                epoch,
                members: members.clone(),
                coming: Vec::new(),
                size: part.len() as u64,
            });
            let install_message =
                raft::Message::InstallSnapshot { term, manifest: manifest.clone() };
            machine.receive(leader, Message::Group(install_message));
            // An undecodable copy is dropped, and does not displace the valid snapshot.
            let invalid_snapshot = Message::Snapshot {
                manifest: manifest.clone(),
                at: offset,
                part: Bytes::from(vec![0xff_u8; part.len()]),
            };
            machine.receive(leader, invalid_snapshot);
            machine.receive(leader, Message::Snapshot { manifest, at: offset, part })
        })
        .collect();
    for (restored_count, lsn) in (1..).zip(snapshot_lsns) {
        machine.complete_sync(lsn);
        assert_eq!(machine.protocol.status().restored, restored_count);
    }
}

/// A cluster whose first host is partitioned, and the machine that takes over. No entries are kept
/// behind a snapshot.
fn cluster_with_partitioned_host(
    mut options: Options<bench::replicated::Over<raft::Raft>>,
) -> (DeposedCluster, NodeId) {
    options.group.keep_bytes = 0;
    let mut cluster = DeposedCluster::new(options);
    cluster.depose();
    let is_host = |node: &NodeId| cluster.hosted_boot(*node).is_some();
    let host = cluster.majority_nodes.iter().copied().find(is_host);
    let host = host.expect("one hosts");
    (cluster, host)
}

/// The group's log is compacted. Machines that were away for longer than the log reaches back receive a
/// snapshot, a restarted one begins from its own, and the kept data does not grow.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_lagging_machine_catches_up_by_snapshot() {
    let options = Options::<bench::replicated::Over<raft::Raft>> {
        compact_every: 8,
        reclaim_every: 16,
        // A snapshot takes dozens of such parts.
        snapshot_part: 16,
        ..Options::default()
    };
    let (mut cluster, host) = cluster_with_partitioned_host(options);
    let majority_nodes = cluster.majority_nodes.clone();
    for token in 1..=100 {
        cluster.begin_at(host, &majority_nodes, 100 + token);
        cluster.run_for_ms(200);
    }
    let status = |cluster: &DeposedCluster, node| {
        let protocol = cluster.world.protocol(node).expect("it runs");
        protocol.status()
    };
    let (lagging_status, host_status) =
        (status(&cluster, cluster.old_coordinator), status(&cluster, host));
    assert!(host_status.compacted.0 > 100 && host_status.records < 64, "{host_status:?}");
    assert!(lagging_status.compacted < host_status.compacted && lagging_status.restored == 0);
    cluster.set_partitioned(false);
    cluster.run_for_ms(20_000);
    let caught_up_status = status(&cluster, cluster.old_coordinator);
    assert!(
        caught_up_status.restored > 0 && caught_up_status.run == host_status.run,
        "{caught_up_status:?}"
    );

    let node_index = usize::from(cluster.old_coordinator.0) - 1;
    cluster.world.crash(node_index, None);
    cluster.world.start(node_index).expect("every promise holds");
    cluster.run_for_ms(5_000);
    let status_after_restart = status(&cluster, cluster.old_coordinator);
    assert!(
        status_after_restart.restored == 1 && status_after_restart.run >= host_status.run,
        "{status_after_restart:?}"
    );
}

/// While a replica is sent a snapshot, the leader keeps the entries after it. Its disk keeps
/// requesting a reclaim, and newer snapshots would free none.
#[test]
fn no_snapshot_is_taken_to_reclaim_space_while_one_is_sent() {
    let options = Options::<bench::replicated::Over<raft::Raft>> {
        // The hosted node releases no records, which would cause a trailing snapshot.
        reclaim_every: 1 << 20,
        // A snapshot takes hundreds of such parts.
        snapshot_part: 4,
        ..Options::default()
    };
    let (mut cluster, host) = cluster_with_partitioned_host(options);
    let majority_nodes = cluster.majority_nodes.clone();
    let compacted_index = |cluster: &DeposedCluster| {
        let protocol = cluster.world.protocol(host).expect("it runs");
        protocol.status().compacted
    };
    let request_reclaim = |cluster: &mut DeposedCluster, reclaim_lsn| {
        cluster.input(host, Input::Reclaim(reclaim_lsn))
    };
    let last_lsn =
        |cluster: &DeposedCluster| cluster.world.records(host).map(|(lsn, ..)| lsn).max();
    for token in 1..=20 {
        cluster.begin_at(host, &majority_nodes, 100 + token);
        cluster.run_for_ms(100);
    }
    let reclaim_lsn = last_lsn(&cluster).expect("records");
    (0..2).for_each(|_| request_reclaim(&mut cluster, reclaim_lsn));
    cluster.run_for_ms(100);
    let first_snapshot_index = compacted_index(&cluster);
    assert!(first_snapshot_index > Index::ZERO, "no snapshot");

    let parts_before = cluster.world.sent_of("Snapshot");
    cluster.set_partitioned(false);
    let deadline = cluster.world.now() + Duration::from_secs(10);
    while cluster.world.sent_of("Snapshot") == parts_before {
        assert!(cluster.world.now() < deadline, "no transfer starts");
        cluster.world.step().expect("every promise holds");
        cluster.deliver_events();
    }
    let reclaim_lsn = last_lsn(&cluster).expect("records").next();
    for token in 1..=10 {
        cluster.begin_at(host, &majority_nodes, 200 + token);
        cluster.run_for_ms(10);
        request_reclaim(&mut cluster, reclaim_lsn);
    }
    let parts_sent = cluster.world.sent_of("Snapshot") - parts_before;
    assert_eq!(compacted_index(&cluster), first_snapshot_index, "after {parts_sent} parts");
    // The cluster still makes progress.
    cluster.run_for_ms(5);
    assert!(cluster.world.sent_of("Snapshot") - parts_before > parts_sent);
}

/// Clients keep writing, so newer snapshots are taken while chunks of one are in flight.
#[test]
fn a_lagging_machine_catches_up_while_clients_write() {
    let options = Options::<bench::replicated::Over<raft::Raft>> {
        compact_every: 8,
        reclaim_every: 16,
        // A snapshot takes hundreds of such parts.
        snapshot_part: 8,
        ..Options::default()
    };
    let (mut cluster, host) = cluster_with_partitioned_host(options);
    let majority_nodes = cluster.majority_nodes.clone();
    let restored_count = |cluster: &DeposedCluster| {
        let protocol = cluster.world.protocol(cluster.old_coordinator).expect("it runs");
        protocol.status().restored
    };
    for token in 1..=2_000 {
        cluster.begin_at(host, &majority_nodes, 100 + token);
        cluster.run_for_ms(20);
        if token == 100 {
            assert_eq!(restored_count(&cluster), 0);
            cluster.set_partitioned(false);
        }
        if restored_count(&cluster) > 0 {
            return;
        }
    }
    panic!("forty seconds later it still lacks a snapshot");
}
