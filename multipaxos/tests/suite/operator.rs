//! Simulation with an operator who changes members, replaces disks, backs up and restores.

use consensus_core::sim::{
    DriverBug, OperatorRun, Settings, hold_with_operator, run_groups_with_operator,
    run_with_operator,
};
use multipaxos::MultiPaxos;

#[test]
fn any_history_of_members_and_disks_keeps_every_guarantee() {
    let run =
        |seed| run_with_operator::<MultiPaxos>(seed, &Settings::default(), OperatorRun::default());
    let done = hold_with_operator(0..200, run);
    for (name, count) in done.counts() {
        assert!(count >= 5 || name == "quorum_lost", "{name}: {done:?}");
    }
}

#[test]
fn any_history_on_hosts_of_groups_keeps_every_guarantee() {
    let settings = Settings::default();
    let run =
        |seed| run_groups_with_operator::<MultiPaxos>(seed, &settings, 3, OperatorRun::default());
    let done = hold_with_operator(0..12, run);
    assert!(done.readmitted > 12 && done.restored > 0, "{done:?}");
}

#[test]
fn the_same_seed_takes_the_same_steps() {
    let hash = |seed| {
        let run = OperatorRun::<MultiPaxos>::default();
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
    plant: fn(&mut OperatorRun<'_, MultiPaxos>),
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
    let plant =
        |run: &mut OperatorRun<'_, MultiPaxos>| run.planted = Some(DriverBug::OwnDiskNotSet);
    let is_safety = |property: &str| !["liveness", "members catch up"].contains(&property);
    assert!(first_violation(2_000, plant, is_safety).is_some());
}

#[cfg(feature = "faults")]
#[test]
fn a_node_that_asks_only_the_members_in_its_log_is_found() {
    let plant = |run: &mut OperatorRun<'_, MultiPaxos>| {
        run.prepare = Some(MultiPaxos::ask_only_listed_members);
    };
    assert!(first_violation(500, plant, |property| property == "members catch up").is_some());
}
