//! Two-phase commit with a replicated coordinator, under all faults of the simulator.

mod cluster;
mod hosts;
mod snapshots;

use bench::replicated::{OverMultiPaxos, OverRaft, OverShards};
use consensus_core::{
    Algorithm, Members, NodeId,
    fault::FaultKind,
    replicated::Options,
    sharded,
    sim::{
        Settings, hold, repeats,
        suite::{is_long_tier, tier_seeds},
    },
};

/// AC1 to AC3 and `one_disk` under all faults, then progress once a core of nodes is healed, then a constant
/// sum of money.
fn check_all_properties<A: Algorithm>(seed_count: u64) {
    let summary = hold::<A>(tier_seeds(0..seed_count), &Settings::default(), &|_| {});
    if !is_long_tier() {
        return;
    }
    for kind in [
        FaultKind::Kill,
        FaultKind::Cut,
        FaultKind::Isolate,
        FaultKind::Pause,
        FaultKind::Powerloss,
    ] {
        assert!(summary.faults.contains_key(&kind), "{kind} was never injected");
    }
    let completed_operations = summary.operations - summary.unknown;
    assert!(
        completed_operations > seed_count * 20,
        "too few operations completed: {completed_operations}"
    );
    for name in
        ["ac1_agreement", "ac3_validity", "decision_is_durable", "one_disk", "leadership_is_proven"]
    {
        assert!(summary.checks.get(name).is_some_and(|n| *n > 0), "{name} was never checked");
    }
}

#[test]
fn random_seeds_over_raft_keep_every_guarantee() {
    check_all_properties::<OverRaft>(300);
}

#[test]
fn random_seeds_over_multipaxos_keep_every_guarantee() {
    check_all_properties::<OverMultiPaxos>(100);
}

/// The seed determines the whole run.
#[test]
#[ignore = "long tier: too slow without optimization"]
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
        options.group = raft::Options { check_quorum: false, ..Default::default() };
    };
    let violation = first_violation::<OverRaft>(0..SEEDS, &Settings::default(), &plant_bug);
    println!("{violation:?}");
    assert!(violation.is_some(), "it survived {SEEDS} seeds");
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
        let coordinator_options = Options { replicas: Some(replicas), ..Options::default() };
        let shard_options =
            sharded::Options { shards: 1, replicas: Some(replicas), ..sharded::Options::default() };
        assert_eq!(count_electing_nodes::<OverRaft>(&coordinator_options), replicas);
        assert_eq!(count_electing_nodes::<OverShards>(&shard_options), replicas);
    }
}

/// A machine cannot tell whether a group that it does not replicate has a leader.
#[test]
fn a_machine_depends_on_a_majority_of_each_shard_that_it_does_not_replicate() {
    let members = Members::new((1..=4).map(NodeId)).expect("they are four");
    let options = sharded::Options { shards: 2, replicas: Some(3), ..sharded::Options::default() };
    // Shard 1 is on machines 1 to 3, and shard 2 on machines 2 to 4.
    let dependencies = |node| OverShards::dependencies(&options, &members, NodeId(node));
    assert_eq!(dependencies(2), []);
    let [shard_dependency] = &dependencies(1)[..] else {
        panic!("machine 1 lacks one shard");
    };
    assert_eq!(shard_dependency.check(|node| node.0 != 4), Ok(()));
    let expected_error = "cannot reach a majority of shard 2: no connection to nodes 3, 4";
    assert_eq!(shard_dependency.check(|node| node.0 < 3), Err(expected_error.to_owned()));
}
