//! Paxos in the simulator, under all its faults.

use consensus_core::sim::{RunOptions, Settings, run_with, simulate, suite::tier_seeds};
use paxos::{Backoff, Paxos};
use std::time::Duration;

/// A wrong configuration is a violation and not a panic.
#[test]
fn options_that_do_not_fit_are_reported() {
    let settings = Settings { nodes: Some(4), ..Settings::default() };
    let adjust_options = |options: &mut paxos::Options| {
        (options.phase1, options.phase2) = (Some(2), Some(2));
    };
    let violation = run_with::<Paxos>(1, &settings, &adjust_options, None).violation;
    assert_eq!(violation.map(|violation| violation.property), Some("configuration"));
}

/// A backoff that the user has set does not adapt to the links, whose round trips reach 600 ms.
#[test]
fn a_backoff_far_below_the_round_trip_does_not_livelock() {
    let policies = [
        Backoff::Uniform { low: Duration::ZERO, high: Duration::from_millis(5) },
        Backoff::Exponential { base: Duration::from_micros(100), cap: Duration::from_millis(20) },
    ];
    let settings = Settings::default();
    let mut failures = Vec::new();
    for backoff in policies {
        // About one seed in 300 has a long duel, as these do.
        for seed in tier_seeds(0..100).chain([567, 769, 1_992, 9_730_943, 9_732_427]) {
            let options = RunOptions::<Paxos>::new(&settings)
                .with_pressure()
                .with_adjustment(move |options| options.backoff = backoff);
            let violation = simulate(seed, options).outcome.violation;
            failures.extend(violation.map(|violation| format!("{backoff:?} {seed} {violation:?}")));
        }
    }
    assert!(failures.is_empty(), "{} runs fail:\n{}", failures.len(), failures.join("\n"));
}

#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use consensus_core::{
        fault::FaultKind,
        sim::{Outcome, minimise},
    };
    use paxos::PlantedBug;

    /// How many seeds each planted bug may survive, under which faults.
    fn seed_budget(bug: PlantedBug) -> (u64, Settings) {
        let seed_count = match bug {
            PlantedBug::PromiseBeforeDisk | PlantedBug::WrongEarly | PlantedBug::ReadUnchosen => 20,
            PlantedBug::AcceptedBeforeDisk => 50,
            PlantedBug::LearnerMixesBallots
            | PlantedBug::WrongPromiseValue
            | PlantedBug::AcceptDoesNotRaisePromise => 200,
            // The proposer must die with its own promise unsynced after one acceptor took its
            // value, and ask again while the instance is open: only where disks are slow and
            // messages scarce.
            PlantedBug::BallotReused => {
                let faults = FaultKind::list("slowdisk,lost,drop,mute").expect("known kinds");
                let settings = Settings { nodes: Some(3), faults, ..Settings::default() };
                return (1_500, settings);
            }
        };
        (seed_count, Settings::default())
    }

    fn plant(bug: PlantedBug, options: &mut paxos::Options) {
        options.fault = Some(bug);
        if bug == PlantedBug::BallotReused {
            // Phase 1 then ends before the local sync, and instances stay open for long.
            (options.phase1, options.phase2, options.thrifty) = (Some(1), Some(3), false);
        }
    }

    consensus_core::contract_tests! { common for Paxos:
        every_planted_bug_is_found_within_its_seeds::<PlantedBug>(&PlantedBug::ALL, seed_budget, plant);
    }

    #[test]
    fn a_failing_seed_is_shrunk_and_replayed_by_one_line() {
        let plant_bug =
            |options: &mut paxos::Options| options.fault = Some(PlantedBug::WrongPromiseValue);
        let rerun = |seed, settings: &Settings| run_with::<Paxos>(seed, settings, &plant_bug, None);
        let outcomes = (0..200).map(|seed| rerun(seed, &Settings::default()));
        let first_failure = outcomes
            .into_iter()
            .find(|outcome| outcome.violation.is_some())
            .expect("a bug is planted");
        let minimal_failure =
            minimise(&Settings::default(), &|settings| rerun(first_failure.seed, settings))
                .expect("the seed fails again");
        let replay_command = minimal_failure.replay("paxos");
        println!(
            "{replay_command}\n{} runs, {} events instead of {}",
            minimal_failure.tried, minimal_failure.outcome.events, first_failure.events
        );
        let violated_property =
            |outcome: &Outcome| outcome.violation.as_ref().map(|violation| violation.property);
        assert_eq!(violated_property(&minimal_failure.outcome), violated_property(&first_failure));
        assert!(minimal_failure.outcome.events <= first_failure.events);
        assert!(minimal_failure.settings.faults.len() < 12, "{replay_command}");
        assert!(
            replay_command.starts_with("cargo xtask sim --algorithm paxos --seed "),
            "{replay_command}"
        );
        assert!(!minimal_failure.outcome.trace.is_empty());
    }
}
