//! Simulation of shards with an operator who changes members and replaces disks.

use super::Shards;
use consensus_core::sim::{
    DriverBug, ListAppend, OperatorTasks, RunOptions, simulate, simulate_seeds,
    suite::{is_long_tier, tier_seeds},
};

fn options() -> RunOptions<'static, Shards> {
    RunOptions::default()
        .with_workload(Box::new(ListAppend::default()))
        .with_operator(OperatorTasks::All)
}

fn is_bug_found(options_with_bug: fn() -> RunOptions<'static, Shards>) -> bool {
    (0..1_000).any(|seed| simulate(seed, options_with_bug()).outcome.violation.is_some())
}

#[test]
fn any_history_of_members_and_disks_is_strictly_serializable() {
    let operator_counts = simulate_seeds(tier_seeds(0..40), |_| options()).operated;
    if is_long_tier() {
        assert!(
            operator_counts.readmitted > 5 && operator_counts.removed > 0,
            "{operator_counts:?}"
        );
    }
}

/// Regression: a shard promoted the machine before the others had caught up, and peers then rejected it.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_machine_that_is_readmitted_without_a_disk_id_catches_up() {
    simulate_seeds(108..109, |_| options());
}

/// A machine that was down cannot tell that a peer was readmitted since, and rejects its disk.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_claim_without_the_indexes_of_the_shards_is_found() {
    assert!(is_bug_found(|| options().with_driver_bug(DriverBug::ClaimWithoutIndexes)));
}

#[cfg(feature = "faults")]
#[test]
fn a_snapshot_with_the_appended_membership_is_found() {
    assert!(is_bug_found(|| options().with_preparation(Shards::send_appended_membership)));
}
