//! Tests for an algorithm of any contract.

use crate::{
    Algorithm,
    sim::{Outcome, Settings, first_violation, hold, repeats, run},
};
use core::{fmt::Debug, ops::Range};
use std::println;

/// Checks safety under faults, progress after healing, and the clients' history. The seeds must
/// complete 10,000 operations, which takes up to 300 of them. Returns the sum of their counts.
pub fn seeds_keep_every_guarantee<A: Algorithm>(seeds: Range<u64>) -> Outcome {
    let total_outcome = hold::<A>(seeds, &Settings::default(), &|_| {});
    total_outcome.assert_busy(12, 10_000);
    total_outcome
}

/// The seed determines the whole run.
pub fn the_same_seed_takes_the_same_steps<A: Algorithm>(seeds: Range<u64>) {
    repeats::<A>(seeds);
}

/// Recording a trace does not change a run.
pub fn tracing_does_not_change_a_run<A: Algorithm>(seeds: Range<u64>) {
    let trace_settings = Settings { trace: true, ..Settings::default() };
    for seed in seeds {
        let (with_trace, without_trace) =
            (run::<A>(seed, &trace_settings), run::<A>(seed, &Settings::default()));
        assert_eq!(with_trace.trace_hash, without_trace.trace_hash);
        assert!(!with_trace.trace.is_empty() && without_trace.trace.is_empty());
    }
}

/// `seed_budget` returns the number of seeds within which a bug must be found, and their settings.
/// A budget of zero leaves the bug to other tests.
pub fn every_planted_bug_is_found_within_its_seeds<A: Algorithm, Bug: Copy + Debug>(
    bugs: &[Bug],
    seed_budget: fn(Bug) -> (u64, Settings),
    plant: fn(Bug, &mut A::Options),
) {
    for &bug in bugs {
        let (seed_count, settings) = seed_budget(bug);
        let violation =
            first_violation::<A>(0..seed_count, &settings, &|options| plant(bug, options));
        println!("{bug:?}: {violation:?}");
        assert!(violation.is_some() || seed_count == 0, "{bug:?} survived {seed_count} seeds");
    }
}
