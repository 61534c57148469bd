//! Simulation of two-phase commit, under every fault that the simulator can inject.

use consensus_core::sim::{Settings, hold};
use twophase::TwoPhase;

/// TP-28: safety under faults, then progress of the healed core, then money and outcomes that add up: every
/// seed.
#[test]
fn tp28_three_hundred_seeds_keep_every_guarantee() {
    let totals = hold::<TwoPhase>(0..300, &Settings::default(), &|_| {});
    totals.assert_busy(12, 10_000);
}

#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use consensus_core::sim::first_violation;
    use twophase::{Options, PlantedBug, Presumption};

    /// The number of seeds within which each planted bug must be found, and the presumption that
    /// exposes it.
    fn seed_budget_and_presumption(fault: PlantedBug) -> (u64, Option<Presumption>) {
        match fault {
            PlantedBug::VoteBeforeDisk
            | PlantedBug::CommitBeforeDisk
            | PlantedBug::WrongEarly
            | PlantedBug::ForgetsEarly
            | PlantedBug::InDoubtTimesOut
            | PlantedBug::SilenceIsConsent => (20, None),
            PlantedBug::IdReused => (50, None),
            PlantedBug::AmnesiacVoter => (200, None),
            PlantedBug::LatePrepare => (200, Some(Presumption::Commit)),
            // No client of the simulator asks later: `tests/suite/scenarios.rs` does.
            PlantedBug::PresumesForClients => (0, None),
        }
    }

    #[test]
    fn every_planted_bug_is_found_within_its_seeds() {
        for fault in PlantedBug::ALL {
            let (seed_budget, presumption) = seed_budget_and_presumption(fault);
            let plant = |options: &mut Options| {
                options.fault = Some(fault);
                options.presumption = presumption.unwrap_or(options.presumption);
            };
            let violation =
                first_violation::<TwoPhase>(0..seed_budget, &Settings::default(), &plant);
            println!("{fault:?}: {violation:?}");
            assert!(
                violation.is_some() || seed_budget == 0,
                "{fault:?} survived {seed_budget} seeds"
            );
        }
    }
}
