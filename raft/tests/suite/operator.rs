//! Simulation with an operator who changes members, replaces disks, backs up and restores.

use consensus_core::sim::{
    DriverBug, OperatorRun, Settings, hold_with_operator, run_groups_with_operator,
    run_with_operator,
};
use raft::Raft;

#[test]
fn any_history_of_members_and_disks_keeps_every_guarantee() {
    let run = |seed| run_with_operator::<Raft>(seed, &Settings::default(), OperatorRun::default());
    let done = hold_with_operator(0..250, run);
    for (name, count) in done.counts() {
        assert!(count >= 5 || name == "quorum_lost", "{name}: {done:?}");
    }
}

#[test]
fn any_history_on_hosts_of_groups_keeps_every_guarantee() {
    let settings = Settings::default();
    let run = |seed| run_groups_with_operator::<Raft>(seed, &settings, 3, OperatorRun::default());
    let done = hold_with_operator(0..20, run);
    assert!(done.readmitted > 20 && done.restored > 0, "{done:?}");
}

#[test]
fn the_same_seed_takes_the_same_steps() {
    let hash = |seed| {
        let run = OperatorRun::<Raft>::default();
        run_with_operator(seed, &Settings::default(), run)
            .0
            .trace_hash
    };
    let hashes = || [1, 2, 3, 4].map(hash);
    assert_eq!(hashes(), hashes());
}

/// The first of `seeds` that violates a property for which `counts` holds.
fn first_violation(
    seeds: u64,
    plant: fn(&mut OperatorRun<'_, Raft>),
    counts: fn(&str) -> bool,
) -> Option<u64> {
    (0..seeds).find(|seed| {
        let mut run = OperatorRun::default();
        plant(&mut run);
        let (outcome, _) = run_with_operator(*seed, &Settings::default(), run);
        outcome
            .violation
            .is_some_and(|violation| counts(violation.property))
    })
}

#[test]
fn a_node_that_does_not_know_its_disk_is_found() {
    let plant = |run: &mut OperatorRun<'_, Raft>| run.planted = Some(DriverBug::OwnDiskNotSet);
    let is_safety = |property: &str| !["liveness", "members catch up"].contains(&property);
    assert!(first_violation(2_000, plant, is_safety).is_some());
}
