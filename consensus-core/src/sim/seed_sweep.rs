//! Runs over many seeds as one test.

use super::{
    OperatorTasks, Outcome, RunOptions, RunReport, Settings, replay, run, run::draw_options,
    run_with, simulate, suite::is_long_tier,
};
use crate::{Algorithm, Members, NodeId};
use alloc::{format, string::String, vec::Vec};
use core::{any::type_name, ops::Range};
use std::println;

/// Runs `seeds`, asserts that no property is violated, and returns the sum of their events,
/// operations, snapshots, faults and checks. Also prints the sum, to show the test's coverage.
///
/// # Panics
/// On a violation, with how to replay its seed. In the [long tier](is_long_tier), also if a
/// property was never checked.
pub fn hold<A: Algorithm>(
    seeds: Range<u64>,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
) -> Outcome {
    let mut total_outcome = Outcome::default();
    for seed in seeds {
        let outcome = run_with::<A>(seed, settings, adjust, None);
        if let Some(violation) = &outcome.violation {
            let replay_hint = replay_instructions::<A>(&outcome, settings, adjust);
            panic!("{violation}\n{}\n{replay_hint}", outcome.drawn);
        }
        total_outcome.add(&outcome);
    }
    println!(
        "{} events, {} operations ({} unknown), {:?} snapshots kept and received, {:?}, {:?}",
        total_outcome.events,
        total_outcome.operations,
        total_outcome.unknown,
        total_outcome.snapshots,
        total_outcome.faults,
        total_outcome.checks
    );
    if is_long_tier() {
        for (property, count) in &total_outcome.checks {
            assert!(*count > 0, "never checked: {property}");
        }
    }
    total_outcome
}

/// [Simulates](simulate) each of `seeds` with the options that `options_for_seed` returns for it, as one test.
/// Returns and prints the sum of the reports.
///
/// # Panics
/// On the first violation, with its seed. In the [long tier](is_long_tier), also if the seeds have
/// tested too little: an operator who only replaces nodes or disks must complete each procedure more
/// than once per three seeds, and with [all tasks](OperatorTasks::All) at most one seed in ten may
/// lose its quorum.
pub fn simulate_seeds<'a, A: Algorithm + 'a>(
    seeds: impl IntoIterator<Item = u64>,
    options_for_seed: impl Fn(u64) -> RunOptions<'a, A>,
) -> RunReport {
    check_reports(&mut seeds.into_iter().map(|seed| {
        let options = options_for_seed(seed);
        (options.operator, simulate(seed, options))
    }))
}

/// The assertions of [`simulate_seeds`].
pub(super) fn check_reports(
    reports: &mut dyn Iterator<Item = (Option<OperatorTasks>, RunReport)>,
) -> RunReport {
    let (mut total_report, mut tasks_per_seed) = (RunReport::default(), Vec::new());
    for (tasks, RunReport { outcome, operated }) in reports {
        if let Some(violation) = &outcome.violation {
            let (seed, drawn_config) = (outcome.seed, &outcome.drawn);
            panic!(
                "seed {seed}: {violation}\n{drawn_config}\nreplay with the seeds {seed}..{}",
                seed.saturating_add(1)
            );
        }
        total_report.outcome.add(&outcome);
        total_report.operated.add(&operated);
        tasks_per_seed.push(tasks);
    }
    let (seed_count, operator_counts) = (tasks_per_seed.len() as u64, &total_report.operated);
    println!("{seed_count} seeds: {:?}, {operator_counts:?}", total_report.outcome.checks);
    if !is_long_tier() {
        return total_report;
    }
    tasks_per_seed.dedup();
    for tasks in tasks_per_seed.into_iter().flatten() {
        let has_enough_coverage = match tasks {
            OperatorTasks::All => 10 * operator_counts.quorum_lost <= seed_count,
            OperatorTasks::ReplaceNodes => {
                operator_counts.added.min(operator_counts.removed).min(operator_counts.transferred)
                    > seed_count / 3
            }
            OperatorTasks::ReplaceDisks => operator_counts.readmitted > seed_count / 3,
        };
        assert!(
            has_enough_coverage,
            "{seed_count} seeds have tested too little: {operator_counts:?}"
        );
    }
    total_report
}

/// The name of a type as a test would write it.
fn short_type_name<A>() -> &'static str {
    let path = type_name::<A>();
    match path.contains('<') {
        true => path,
        false => path.rsplit("::").next().unwrap_or(path),
    }
}

/// The call that replays a seed, and the command if there is one. No command can change the time
/// limits or the drawn options.
fn replay_instructions<A: Algorithm>(
    outcome: &Outcome,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
) -> String {
    let seed = outcome.seed;
    let members = Members::new((1..=outcome.nodes as u16).map(NodeId));
    let is_adjusted = members.is_ok_and(|members| {
        let drawn_options = draw_options::<A>(seed, &members);
        let mut adjusted_options = drawn_options.clone();
        adjust(&mut adjusted_options);
        format!("{adjusted_options:?}") != format!("{drawn_options:?}")
    });
    let defaults = Settings::default();
    let has_custom_limits =
        (settings.safety, settings.liveness) != (defaults.safety, defaults.liveness);
    let algorithm_type = short_type_name::<A>();
    let call = format!("run_with::<{algorithm_type}>({seed}, &settings, &adjust, None)");
    if is_adjusted || has_custom_limits {
        return format!(
            "this test changes the drawn options or the time limits, which no command does; replay with its settings \
             and its `adjust`: {call}"
        );
    }
    let command = replay(A::NAME, seed, settings);
    format!("replay with: {command}\nor, where that does not know the algorithm: {call}")
}

/// Checks determinism: runs each of `seeds` twice and compares the steps. Different seeds must give
/// different runs.
///
/// # Panics
/// If a seed takes different steps the second time, or two seeds take the same steps.
pub fn repeats<A: Algorithm>(seeds: Range<u64>) {
    let hash_runs = || -> Vec<_> {
        let outcomes = seeds.clone().map(|seed| run::<A>(seed, &Settings::default()));
        outcomes.map(|outcome| (outcome.trace_hash, outcome.events)).collect()
    };
    let (mut first_hashes, second_hashes) = (hash_runs(), hash_runs());
    assert_eq!(first_hashes, second_hashes, "a seed took other steps the second time");
    first_hashes.sort_unstable();
    first_hashes.dedup();
    assert_eq!(first_hashes.len(), second_hashes.len(), "different seeds took the same steps");
}

/// The first of `seeds` that breaks a property, and the name of that property. For tests that plant a bug with
/// `adjust`.
pub fn first_violation<A: Algorithm>(
    seeds: Range<u64>,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
) -> Option<(u64, &'static str)> {
    seeds.into_iter().find_map(|seed| {
        let outcome = run_with::<A>(seed, settings, adjust, None);
        Some((seed, outcome.violation?.property))
    })
}

impl Outcome {
    /// Asserts that the run was not trivial: at least `fault_kinds_min` kinds of fault were injected, and
    /// more than `operations_threshold` operations completed.
    ///
    /// # Panics
    /// In the [long tier](is_long_tier), if either count is too low.
    pub fn assert_busy(&self, fault_kinds_min: usize, operations_threshold: u64) {
        if !is_long_tier() {
            return;
        }
        assert!(
            self.faults.len() >= fault_kinds_min,
            "too few kinds of fault were injected: {:?}",
            self.faults
        );
        let completed_count = self.operations - self.unknown;
        assert!(
            completed_count > operations_threshold,
            "too few operations completed: {completed_count}"
        );
    }

    /// Adds the counts of another seed.
    pub fn add(&mut self, other: &Self) {
        self.events += other.events;
        self.operations += other.operations;
        self.unknown += other.unknown;
        self.snapshots.0 += other.snapshots.0;
        self.snapshots.1 += other.snapshots.1;
        for (kind, count) in &other.faults {
            *self.faults.entry(*kind).or_default() += count;
        }
        for (property, count) in &other.checks {
            *self.checks.entry(property).or_default() += count;
        }
    }
}
