//! Simulation of two-phase commit, under every fault that the simulator can inject.

use consensus_core::sim::suite::common::seeds_keep_every_guarantee;
use consensus_core::sim::suite::tier_seeds;
use consensus_core::sim::{Settings, run};
use twophase::TwoPhase;

/// TP-28: safety under faults, then progress of the healed core, then money and outcomes that add up: every
/// seed.
#[test]
fn tp28_random_seeds_keep_every_guarantee() {
    seeds_keep_every_guarantee::<TwoPhase>(tier_seeds(0..300));
}

/// In this seed, a late inquiry gets the presumed commit after all participants have aborted. The abort
/// is not yet on the disk of the coordinator, which has voted read-only.
#[test]
fn a_presumption_that_nobody_waits_for_is_no_violation() {
    assert_eq!(run::<TwoPhase>(9_600_916, &Settings::default()).violation, None);
}

#[cfg(feature = "faults")]
mod planted {
    use super::*;
    use twophase::{Options, PlantedBug, Presumption};

    fn seed_budget(planted_bug: PlantedBug) -> (u64, Settings) {
        let seed_count = match planted_bug {
            PlantedBug::VoteBeforeDisk
            | PlantedBug::CommitBeforeDisk
            | PlantedBug::WrongEarly
            | PlantedBug::ForgetsEarly
            | PlantedBug::InDoubtTimesOut
            | PlantedBug::SilenceIsConsent => 20,
            PlantedBug::IdReused => 50,
            PlantedBug::AmnesiacVoter | PlantedBug::LatePrepare => 200,
            // No client of the simulator asks later: `tests/suite/scenarios.rs` does.
            PlantedBug::PresumesForClients => 0,
        };
        (seed_count, Settings::default())
    }

    fn plant(planted_bug: PlantedBug, options: &mut Options) {
        options.fault = Some(planted_bug);
        if planted_bug == PlantedBug::LatePrepare {
            options.presumption = Presumption::Commit;
        }
    }

    consensus_core::contract_tests! { common for TwoPhase:
        every_planted_bug_is_found_within_its_seeds::<PlantedBug>(&PlantedBug::ALL, seed_budget, plant);
    }
}
