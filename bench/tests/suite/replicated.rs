//! Two-phase commit with a replicated coordinator, under all faults of the simulator.

use bench::replicated::{OverMultiPaxos, OverRaft, OverShards};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, DiskId, Effects, Epoch, Field as _, Gate, Index, Input, Lsn, Members, NodeId,
    Outlet, Protocol, Time, Token, Wire as _,
    contract::{
        atomic_commit::{self, COORDINATOR_MOVED, Event, Kept, Request, Transaction, Vote},
        replicated_log::{Manifest, Member, Membership, SnapshotId},
    },
    fault::FaultKind,
    replicated::{Message, Options},
    sharded,
    sim::{Settings, World, hold, measure::Laboratory, repeats},
};
use std::time::Duration;
use twophase::Presumption;

/// AC1 to AC3 and `one_disk` under all faults, then progress once a core of nodes is healed, then a constant
/// sum of money.
fn check_all_properties<A: Algorithm>(seeds: u64) {
    let summary = hold::<A>(0..seeds, &Settings::default(), &|_| {});
    for kind in [
        FaultKind::Kill,
        FaultKind::Cut,
        FaultKind::Isolate,
        FaultKind::Pause,
        FaultKind::Powerloss,
    ] {
        assert!(
            summary.faults.contains_key(&kind),
            "{kind} was never injected"
        );
    }
    let completed = summary.operations - summary.unknown;
    assert!(
        completed > seeds * 20,
        "too few operations completed: {completed}"
    );
    for name in [
        "ac1_agreement",
        "ac3_validity",
        "decision_is_durable",
        "one_disk",
        "leadership_is_proven",
    ] {
        assert!(
            summary.checks.get(name).is_some_and(|n| *n > 0),
            "{name} was never checked"
        );
    }
}

#[test]
fn three_hundred_seeds_over_raft_keep_every_guarantee() {
    check_all_properties::<OverRaft>(300);
}

#[test]
fn a_hundred_seeds_over_multipaxos_keep_every_guarantee() {
    check_all_properties::<OverMultiPaxos>(100);
}

/// The seed determines the whole run.
#[test]
fn the_same_seed_takes_the_same_steps() {
    repeats::<OverRaft>(1_000..1_010);
}

/// A planted bug: a coordinator that writes nothing responds without proof that it still leads.
#[cfg(feature = "faults")]
#[test]
fn responding_without_proof_of_leadership_is_found() {
    use consensus_core::sim::first_violation;
    const SEEDS: u64 = 100;
    let plant_bug = |options: &mut <OverRaft as Algorithm>::Options| {
        options.unproven = true;
        // The bug shows only while a deposed host keeps running, which these options make common.
        options.replicas = None;
        options.group = raft::Options {
            check_quorum: false,
            ..Default::default()
        };
    };
    let violation = first_violation::<OverRaft>(0..SEEDS, &Settings::default(), &plant_bug);
    println!("{violation:?}");
    assert!(violation.is_some(), "it survived {SEEDS} seeds");
}

/// Five machines, each with a replica and a participant that votes yes. The first coordinator does not notice
/// that it is cut off.
struct DeposedCluster {
    world: World<OverRaft>,
    /// The deposed coordinator, and the participant that it still reaches.
    old_coordinator: NodeId,
    participant: NodeId,
    others: Vec<NodeId>,
    started_transactions: Vec<Transaction>,
    outcomes: Vec<(NodeId, Transaction, atomic_commit::Outcome)>,
    /// The machines that have reported that they no longer coordinate.
    stepped_down_nodes: Vec<NodeId>,
    /// When a client last received a response, and a participant the outcome.
    responded_at: Time,
    notified_at: Time,
}

impl DeposedCluster {
    fn new(options: Options<bench::replicated::Over<raft::Raft>>) -> Self {
        let mut options = options;
        options.group.check_quorum = false;
        let laboratory = Laboratory {
            nodes: 5,
            options,
            settle: Duration::from_secs(2),
            ..Laboratory::default()
        };
        let world = laboratory.world::<OverRaft>().expect("it starts");
        let old_coordinator = world.protocol(NodeId(1)).and_then(OverRaft::leader);
        let old_coordinator = old_coordinator.expect("a node leads");
        let mut others: Vec<_> = (1..=5)
            .map(NodeId)
            .filter(|node| *node != old_coordinator)
            .collect();
        let participant = others.remove(0);
        let mut cluster = Self {
            world,
            old_coordinator,
            participant,
            others,
            started_transactions: Vec::new(),
            outcomes: Vec::new(),
            stepped_down_nodes: Vec::new(),
            responded_at: Time::ZERO,
            notified_at: Time::ZERO,
        };
        // A transaction that all nodes have forgotten.
        cluster.begin(1);
        cluster.run_for_ms(2_000);
        cluster
    }

    fn begin(&mut self, token: u64) {
        self.begin_at(
            self.old_coordinator,
            &[self.old_coordinator, self.participant],
            token,
        );
    }

    fn begin_at(&mut self, host: NodeId, nodes: &[NodeId], token: u64) {
        let work = nodes
            .iter()
            .map(|node| (*node, Bytes::from_static(b"work")));
        let request = Request::Begin {
            token: Token(token),
            work: work.collect(),
        };
        self.input(host, Input::Request(request));
    }

    fn input(&mut self, node: NodeId, input: Input<OverRaft>) {
        let node_index = usize::from(node.0) - 1;
        self.world
            .input(node_index, input)
            .expect("every promise holds");
        self.deliver_events();
    }

    fn deliver_events(&mut self) {
        for (node, event) in self.world.take_told() {
            let outcome_storage = Kept::Resource;
            let request = match event {
                Event::Started { transaction, .. } => {
                    self.started_transactions.push(transaction);
                    continue;
                }
                Event::Prepare { transaction, work } => {
                    let vote = Vote::Yes { redo: work };
                    Request::Vote { transaction, vote }
                }
                Event::Ended { .. } => {
                    self.responded_at = self.world.now();
                    continue;
                }
                Event::Rejected {
                    token: COORDINATOR_MOVED,
                    ..
                } => {
                    self.stepped_down_nodes.push(node);
                    continue;
                }
                Event::Commit { transaction, .. } => {
                    self.notified_at = self.world.now();
                    let outcome = atomic_commit::Outcome::Commit;
                    self.outcomes.push((node, transaction, outcome));
                    Request::Done {
                        transaction,
                        kept: outcome_storage,
                    }
                }
                Event::Abort { transaction } => {
                    let outcome = atomic_commit::Outcome::Abort;
                    self.outcomes.push((node, transaction, outcome));
                    Request::Done {
                        transaction,
                        kept: outcome_storage,
                    }
                }
                _ => continue,
            };
            self.input(node, Input::Request(request));
        }
    }

    fn run_for_ms(&mut self, ms: u64) {
        let end: Time = self.world.now() + Duration::from_millis(ms);
        while self.world.next().is_some_and(|next| next <= end) {
            self.world.step().expect("every promise holds");
            self.deliver_events();
        }
    }

    /// Cuts the old coordinator and its participant off from the others, or reconnects them.
    fn set_partitioned(&mut self, is_partitioned: bool) {
        for isolated in [self.old_coordinator, self.participant] {
            for other in self.others.clone() {
                for (from, to) in [(isolated, other), (other, isolated)] {
                    match is_partitioned {
                        true => self.world.cut(from, to),
                        false => self.world.mend(from, to),
                    }
                }
            }
        }
    }

    fn hosted_boot(&self, node: NodeId) -> Option<Boot> {
        let status = self.world.protocol(node)?.status();
        status.hosted.map(|hosted| hosted.boot)
    }

    /// Deposes the first coordinator: the others elect a new one, and it does not notice.
    fn depose(&mut self) {
        self.set_partitioned(true);
        self.run_for_ms(5_000);
        let new_boot = self.others.iter().find_map(|node| self.hosted_boot(*node));
        assert!(
            new_boot > self.hosted_boot(self.old_coordinator),
            "the others have a newer run"
        );
        assert!(
            self.hosted_boot(self.old_coordinator).is_some(),
            "the old one does not know"
        );
    }

    /// Sends the deposed coordinator an inquiry about a transaction of which it has no record.
    /// Returns the number of its responses within ten seconds.
    fn inquire_at_deposed(&mut self) -> u64 {
        let decisions_before = self.world.sent_of("Decision");
        let message = Message::ToHosted(twophase::Message::Inquire {
            transaction: self.started_transactions[0],
            presumption: Presumption::Abort,
            boot: Boot(0),
        });
        let from = self.participant;
        self.input(self.old_coordinator, Input::Receive { from, message });
        self.run_for_ms(10_000);
        self.world.sent_of("Decision") - decisions_before
    }
}

/// TP-32, inquiries: a deposed coordinator without a record does not respond, because nothing
/// proves that it still leads.
#[test]
fn tp32_a_deposed_host_responds_to_no_inquiry() {
    let mut cluster = DeposedCluster::new(Options::default());
    cluster.depose();
    assert_eq!(cluster.inquire_at_deposed(), 0);
}

/// Without the proof of leadership, the deposed coordinator presumes an abort.
#[cfg(feature = "faults")]
#[test]
fn tp32_is_caught_where_the_proof_is_left_out() {
    let mut cluster = DeposedCluster::new(Options {
        unproven: true,
        ..Options::default()
    });
    cluster.set_partitioned(true);
    cluster.run_for_ms(100);
    assert_ne!(cluster.inquire_at_deposed(), 0);
}

/// TP-32, decisions: a decision that a deposed coordinator made without its group never commits,
/// and its successor reports the outcome to participants that voted for it.
#[test]
fn tp32_a_late_proposal_of_a_deposed_host_never_commits() {
    let mut cluster = DeposedCluster::new(Options::default());
    cluster.depose();
    cluster.begin(2);
    cluster.run_for_ms(5_000);
    let late_transaction = cluster.started_transactions[1];
    let outcomes_of = |cluster: &DeposedCluster| -> Vec<_> {
        let outcomes = cluster.outcomes.iter();
        let late_outcomes = outcomes.filter(|(_, transaction, _)| *transaction == late_transaction);
        late_outcomes
            .map(|(node, _, outcome)| (*node, *outcome))
            .collect()
    };
    assert_eq!(
        outcomes_of(&cluster),
        [],
        "both have voted, and neither knows the outcome"
    );
    cluster.set_partitioned(false);
    cluster.run_for_ms(30_000);
    let mut late_results = outcomes_of(&cluster);
    late_results.sort();
    let mut participants = [cluster.old_coordinator, cluster.participant];
    participants.sort();
    assert_eq!(
        late_results,
        participants.map(|node| (node, atomic_commit::Outcome::Abort))
    );
}

/// Otherwise clients wait for their timeouts, and a report shows a longer outage than there was.
#[test]
fn a_deposed_host_reports_that_it_no_longer_coordinates() {
    let mut cluster = DeposedCluster::new(Options::default());
    cluster.depose();
    assert!(
        !cluster
            .stepped_down_nodes
            .contains(&cluster.old_coordinator),
        "it does not know"
    );
    cluster.set_partitioned(false);
    cluster.run_for_ms(30_000);
    assert!(
        cluster
            .stepped_down_nodes
            .contains(&cluster.old_coordinator),
        "nothing was reported"
    );
}

/// The additional cost is one round of the group: a client gets its response after four delays
/// instead of two, and participants know after five instead of three.
#[test]
fn a_commit_takes_two_delays_more_than_one_machine_would() {
    let mut cluster = DeposedCluster::new(Options::default());
    let started_at = cluster.world.now();
    cluster.begin(2);
    cluster.run_for_ms(2_000);
    let elapsed_us = |time: Time| time.since(started_at).as_micros();
    assert_eq!(
        (
            elapsed_us(cluster.responded_at),
            elapsed_us(cluster.notified_at)
        ),
        (4_000, 5_000)
    );
}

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
        WireMessage::Snapshot {
            manifest,
            at: offset,
            part,
        },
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
    let recovered = OverRaft::recover(config.expect("the options fit"), Boot(1), []);
    let mut machine = Machine {
        protocol: recovered.expect("an empty disk"),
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
    let voters = members.iter().map(|node| Member {
        node,
        disk: DiskId(0),
        context: Bytes::new(),
    });
    let members = Membership {
        voters: voters.collect(),
        ..Membership::default()
    };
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
            let install = raft::Message::InstallSnapshot {
                term,
                manifest: manifest.clone(),
            };
            machine.receive(leader, Message::Group(install));
            // An undecodable copy is dropped, and does not displace the valid snapshot.
            let invalid_snapshot = Message::Snapshot {
                manifest: manifest.clone(),
                at: offset,
                part: Bytes::from(vec![0xff_u8; part.len()]),
            };
            machine.receive(leader, invalid_snapshot);
            machine.receive(
                leader,
                Message::Snapshot {
                    manifest,
                    at: offset,
                    part,
                },
            )
        })
        .collect();
    for (restored, lsn) in (1..).zip(snapshot_lsns) {
        machine.complete_sync(lsn);
        assert_eq!(machine.protocol.status().restored, restored);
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
    let host = cluster.others.iter().copied().find(is_host);
    let host = host.expect("one hosts");
    (cluster, host)
}

/// The group's log is compacted. Machines that were away for longer than the log reaches back receive a
/// snapshot, a restarted one begins from its own, and the kept data does not grow.
#[test]
fn a_lagging_machine_catches_up_by_snapshot() {
    let options = Options::<bench::replicated::Over<raft::Raft>> {
        compact_every: 8,
        reclaim_every: 16,
        // A snapshot takes dozens of such parts.
        snapshot_part: 16,
        ..Options::default()
    };
    let (mut cluster, host) = cluster_with_partitioned_host(options);
    let others = cluster.others.clone();
    for token in 1..=100 {
        cluster.begin_at(host, &others, 100 + token);
        cluster.run_for_ms(200);
    }
    let status = |cluster: &DeposedCluster, node| {
        let protocol = cluster.world.protocol(node).expect("it runs");
        protocol.status()
    };
    let (lagging_status, host_status) = (
        status(&cluster, cluster.old_coordinator),
        status(&cluster, host),
    );
    assert!(
        host_status.compacted.0 > 100 && host_status.records < 64,
        "{host_status:?}"
    );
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
    cluster
        .world
        .start(node_index)
        .expect("every promise holds");
    cluster.run_for_ms(5_000);
    let after_restart = status(&cluster, cluster.old_coordinator);
    assert!(
        after_restart.restored == 1 && after_restart.run >= host_status.run,
        "{after_restart:?}"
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
    let others = cluster.others.clone();
    let compacted = |cluster: &DeposedCluster| {
        let protocol = cluster.world.protocol(host).expect("it runs");
        protocol.status().compacted
    };
    let request_reclaim =
        |cluster: &mut DeposedCluster, before| cluster.input(host, Input::Reclaim(before));
    let last_lsn =
        |cluster: &DeposedCluster| cluster.world.records(host).map(|(lsn, ..)| lsn).max();
    for token in 1..=20 {
        cluster.begin_at(host, &others, 100 + token);
        cluster.run_for_ms(100);
    }
    let before = last_lsn(&cluster).expect("records");
    (0..2).for_each(|_| request_reclaim(&mut cluster, before));
    cluster.run_for_ms(100);
    let first_snapshot_index = compacted(&cluster);
    assert!(first_snapshot_index > Index::ZERO, "no snapshot");

    let parts_before = cluster.world.sent_of("Snapshot");
    cluster.set_partitioned(false);
    let end = cluster.world.now() + Duration::from_secs(10);
    while cluster.world.sent_of("Snapshot") == parts_before {
        assert!(cluster.world.now() < end, "no transfer starts");
        cluster.world.step().expect("every promise holds");
        cluster.deliver_events();
    }
    let before = last_lsn(&cluster).expect("records").next();
    for token in 1..=10 {
        cluster.begin_at(host, &others, 200 + token);
        cluster.run_for_ms(10);
        request_reclaim(&mut cluster, before);
    }
    let parts = cluster.world.sent_of("Snapshot") - parts_before;
    assert_eq!(
        compacted(&cluster),
        first_snapshot_index,
        "after {parts} parts"
    );
    // The cluster still makes progress.
    cluster.run_for_ms(5);
    assert!(cluster.world.sent_of("Snapshot") - parts_before > parts);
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
    let others = cluster.others.clone();
    let restored = |cluster: &DeposedCluster| {
        let protocol = cluster
            .world
            .protocol(cluster.old_coordinator)
            .expect("it runs");
        protocol.status().restored
    };
    for token in 1..=2_000 {
        cluster.begin_at(host, &others, 100 + token);
        cluster.run_for_ms(20);
        if token == 100 {
            assert_eq!(restored(&cluster), 0);
            cluster.set_partitioned(false);
        }
        if restored(&cluster) > 0 {
            return;
        }
    }
    panic!("forty seconds later it still lacks a snapshot");
}

/// A machine without a replica never learns of a leader, so waiting for an election would keep it
/// from becoming ready.
#[test]
fn only_a_machine_with_a_replica_elects_a_leader() {
    fn count_electing_nodes<A: Algorithm>(options: &A::Options) -> usize {
        let members = Members::new((1..=3).map(NodeId)).expect("they are three");
        let elects_leader = |node: &NodeId| {
            let config = A::config(options, &members, *node);
            A::elects_leader(&config.expect("the options fit"))
        };
        members.iter().filter(elects_leader).count()
    }
    for replicas in [1, 3] {
        let coordinator = Options {
            replicas: Some(replicas),
            ..Options::default()
        };
        let shards = sharded::Options {
            shards: 1,
            replicas: Some(replicas),
            ..sharded::Options::default()
        };
        assert_eq!(count_electing_nodes::<OverRaft>(&coordinator), replicas);
        assert_eq!(count_electing_nodes::<OverShards>(&shards), replicas);
    }
}

/// A machine cannot tell whether a group that it does not replicate has a leader.
#[test]
fn a_machine_depends_on_a_majority_of_each_shard_that_it_does_not_replicate() {
    let members = Members::new((1..=4).map(NodeId)).expect("they are four");
    let options = sharded::Options {
        shards: 2,
        replicas: Some(3),
        ..sharded::Options::default()
    };
    // Shard 1 is on machines 1 to 3, and shard 2 on machines 2 to 4.
    let dependencies = |node| OverShards::dependencies(&options, &members, NodeId(node));
    assert_eq!(dependencies(2), []);
    let [shard] = &dependencies(1)[..] else {
        panic!("machine 1 lacks one shard");
    };
    assert_eq!(shard.check(|node| node.0 != 4), Ok(()));
    let expected_error = "cannot reach a majority of shard 2: no connection to nodes 3, 4";
    assert_eq!(
        shard.check(|node| node.0 < 3),
        Err(expected_error.to_owned())
    );
}
