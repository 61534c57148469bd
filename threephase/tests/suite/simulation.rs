//! Three-phase commit in the simulator: inside its assumptions, where its guarantees must hold, and
//! outside, where the known divergence has to be found.

use consensus_core::{
    fault::FaultKind,
    sim::{Outcome, Settings, hold, run_with, suite::tier_seeds},
};
use threephase::{Mode, Options, ThreePhase};

fn run_seed(seed: u64, mode: Mode, settings: &Settings) -> Outcome {
    run_with::<ThreePhase>(seed, settings, &|options: &mut Options| force_mode(options, mode), None)
}

/// Overrides the randomly drawn mode, and sets a bound that suits `mode`.
fn force_mode(options: &mut Options, mode: Mode) {
    if options.mode != mode {
        options.mode = mode;
        options.bound = match mode {
            Mode::Classic => std::time::Duration::from_millis(1_200),
            Mode::Quorum => std::time::Duration::from_millis(60),
        };
    }
}

fn assert_invariants(mode: Mode, seeds: std::ops::Range<u64>, fault_kind_count: usize) {
    let totals = hold::<ThreePhase>(tier_seeds(seeds), &Settings::default(), &|options| {
        force_mode(options, mode)
    });
    totals.assert_busy(fault_kind_count, 5_000);
}

/// AC1 to AC5 in a synchronous network whose nodes crash and restart.
#[test]
fn classic_mode_holds_inside_its_assumptions() {
    assert_invariants(Mode::Classic, 0..250, 8);
}

#[test]
fn classic_mode_holds_inside_its_assumptions_on_more_seeds() {
    assert_invariants(Mode::Classic, 250..500, 8);
}

/// AC1 to AC5 whatever the network does.
#[test]
fn quorum_mode_holds_under_partitions_and_any_delay() {
    assert_invariants(Mode::Quorum, 0..500, 12);
}

/// TH-04: the partition that breaks three-phase commit is found, and reported as expected.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn classic_mode_diverges_under_partitions_as_expected() {
    let settings =
        Settings { faults: vec![FaultKind::Cut, FaultKind::Isolate], ..Settings::default() };
    let mut diverged_seed_count = 0;
    for seed in 0..100 {
        let outcome = run_seed(seed, Mode::Classic, &settings);
        assert!(outcome.violation.is_none(), "{seed}: {:?}", outcome.violation);
        diverged_seed_count += u64::from(outcome.expected.is_some());
    }
    println!("{diverged_seed_count} of 100 seeds diverge");
    assert!(diverged_seed_count > 0);
}

/// In quorum mode a bound shorter than any message delay is only a hint: each elected node waits
/// longer, and finishes its predecessors' attempts.
#[test]
fn quorum_mode_terminates_although_its_bound_is_too_short() {
    let settings = Settings {
        faults: vec![FaultKind::Cut, FaultKind::Drop, FaultKind::Delay],
        ..Settings::default()
    };
    // Regression: seed 653 did not terminate when every election had the same timeout.
    for seed in tier_seeds(0..20).chain([653]) {
        let shorten_timeouts = |options: &mut Options| {
            force_mode(options, Mode::Quorum);
            options.bound = std::time::Duration::from_millis(5);
            options.votes = std::time::Duration::from_millis(40);
            options.eager = true;
        };
        let outcome = run_with::<ThreePhase>(seed, &settings, &shorten_timeouts, None);
        let violation = outcome.violation;
        assert!(violation.is_none(), "seed {seed}: {violation:?}");
    }
}

#[test]
fn quorum_mode_does_not_diverge_under_the_same_partitions() {
    let settings =
        Settings { faults: vec![FaultKind::Cut, FaultKind::Isolate], ..Settings::default() };
    for seed in tier_seeds(0..100) {
        let outcome = run_seed(seed, Mode::Quorum, &settings);
        assert!(outcome.violation.is_none(), "{seed}: {:?}", outcome.violation);
        assert!(outcome.expected.is_none());
    }
}

/// Each planted bug breaks one rule; each has to be found within a stated number of seeds. Run by
/// `cargo test -p threephase --features faults`.
#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use threephase::PlantedBug;

    fn seed_budget(fault: PlantedBug) -> (u64, Settings) {
        let seed_count = match fault {
            PlantedBug::VoteBeforeDisk
            | PlantedBug::UnloggedPreCommit
            | PlantedBug::SilenceIsConsent
            | PlantedBug::ReportsBeforeElected => 20,
            // They need failures one after the other, each in the right moment: 1,500 seeds did not
            // hit them. `tests/suite/model.rs` finds the first in every order of steps,
            // `tests/suite/e3pc_rules.rs` shows the consequence of the second, and
            // `tests/suite/scenarios.rs` shows both.
            PlantedBug::RecoveredDecides | PlantedBug::IgnoresAttempts => 0,
        };
        (seed_count, Settings::default())
    }

    fn plant_bug(fault: PlantedBug, options: &mut Options) {
        force_mode(options, Mode::Quorum);
        options.fault = Some(fault);
    }

    consensus_core::contract_tests! { common for ThreePhase:
        every_planted_bug_is_found_within_its_seeds::<PlantedBug>(&PlantedBug::ALL, seed_budget, plant_bug);
    }
}
