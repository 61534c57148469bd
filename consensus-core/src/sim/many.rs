//! Runs over many seeds as one test.

use super::{
    Operated, Outcome, Settings, Workload, replay, run, run::draw_options, run_operated,
    run_readmitted, run_with,
};
use crate::{Algorithm, Members, NodeId};
use alloc::{boxed::Box, format, string::String, vec::Vec};
use core::{any::type_name, ops::Range};
use std::println;

/// Runs `seeds`, asserts that no property is violated, and returns the sum of their events,
/// operations, snapshots, faults and checks. Also prints the sum, to show the test's coverage.
///
/// # Panics
/// On a violation, with how to replay its seed. Also if a property was never checked.
pub fn hold<A: Algorithm>(
    seeds: Range<u64>,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
) -> Outcome {
    let mut sum = Outcome::default();
    for seed in seeds {
        let outcome = run_with::<A>(seed, settings, adjust, None);
        if let Some(violation) = &outcome.violation {
            let how = how_to_replay::<A>(&outcome, settings, adjust);
            panic!("{violation}\n{}\n{how}", outcome.drawn);
        }
        sum.add(&outcome);
    }
    println!(
        "{} events, {} operations ({} unknown), {:?} snapshots kept and received, {:?}, {:?}",
        sum.events, sum.operations, sum.unknown, sum.snapshots, sum.faults, sum.checks
    );
    for (property, count) in &sum.checks {
        assert!(*count > 0, "never checked: {property}");
    }
    sum
}

/// Runs `seeds` with an operator who replaces nodes: see [`run_operated`]. Even seeds call
/// `prepare` to enable quiescence, and pass `true` to `adjust`.
///
/// # Panics
/// On a violation. Also unless additions, removals and transfers each occurred more than once per
/// three seeds.
pub fn hold_operated<A: Algorithm>(
    seeds: Range<u64>,
    adjust: &dyn Fn(&mut A::Options, bool),
    prepare: fn(&mut A),
) {
    let (mut sum, wanted) = (Operated::default(), (seeds.end - seeds.start) / 3);
    for seed in seeds {
        let may_rest = seed.is_multiple_of(2);
        let adjust = |options: &mut A::Options| adjust(options, may_rest);
        let prepare = may_rest.then_some(prepare);
        let (outcome, operated) = run_operated::<A>(seed, &Settings::default(), &adjust, prepare);
        if let Some(violation) = outcome.violation {
            let (name, drawn) = (name_of::<A>(), outcome.drawn);
            let prepare = if may_rest { "Some(prepare)" } else { "None" };
            panic!(
                "seed {seed}: {violation}\n{drawn}\nreplay with the `adjust` and `prepare` of this test: \
                 run_operated::<{name}>({seed}, &Settings::default(), &|options| adjust(options, {may_rest}), {prepare})"
            );
        }
        sum.added += operated.added;
        sum.removed += operated.removed;
        sum.transferred += operated.transferred;
    }
    println!("{sum:?}");
    let least = sum.added.min(sum.removed).min(sum.transferred);
    assert!(least > wanted, "the operator has done little: {sum:?}");
}

/// Runs `seeds` in which nodes lose their disks and are readmitted: see [`run_readmitted`].
/// Quiescence is as in [`hold_operated`].
///
/// # Panics
/// On a violation. Also unless more than one node per three seeds was readmitted.
pub fn hold_readmitted<A: Algorithm>(
    seeds: Range<u64>,
    adjust: &dyn Fn(&mut A::Options, bool),
    prepare: fn(&mut A),
    workload: fn() -> Option<Box<dyn Workload>>,
) {
    // Long enough to lose several disks in turn.
    let settings = Settings {
        operations: 600,
        ..Settings::default()
    };
    let (mut readmitted, wanted) = (0, (seeds.end - seeds.start) / 3);
    for seed in seeds {
        let may_rest = seed.is_multiple_of(2);
        let adjust = |options: &mut A::Options| adjust(options, may_rest);
        let prepare = may_rest.then_some(prepare);
        let (outcome, operated) =
            run_readmitted::<A>(seed, &settings, &adjust, prepare, workload());
        if let Some(violation) = outcome.violation {
            let (drawn, next) = (outcome.drawn, seed + 1);
            panic!("seed {seed}: {violation}\n{drawn}\nreplay with the seeds {seed}..{next}");
        }
        readmitted += operated.readmitted;
    }
    println!("{readmitted} nodes were readmitted");
    assert!(
        readmitted > wanted,
        "only {readmitted} nodes were readmitted"
    );
}

/// Runs `seeds` with `run`, a call of [`run_with_operator`](super::run_with_operator) or of
/// [`run_groups_with_operator`](super::run_groups_with_operator). Returns what the operators did.
///
/// # Panics
/// On the first violation. Also if more than one seed in ten lost its quorum, and so did not test
/// recovery.
pub fn hold_with_operator(
    seeds: impl IntoIterator<Item = u64>,
    run: impl Fn(u64) -> (Outcome, Operated),
) -> Operated {
    let (mut sum, mut count) = (Operated::default(), 0);
    for seed in seeds {
        let (outcome, operated) = run(seed);
        if let Some(violation) = outcome.violation {
            panic!(
                "seed {seed}, with an operator: {violation}\n{}",
                outcome.drawn
            );
        }
        sum.add(&operated);
        count += 1;
    }
    println!("{count} seeds: {sum:?}");
    assert!(
        10 * sum.quorum_lost <= count,
        "many seeds owed no progress: {sum:?}"
    );
    sum
}

/// The name of a type as a test would write it.
fn name_of<A>() -> &'static str {
    let path = type_name::<A>();
    match path.contains('<') {
        true => path,
        false => path.rsplit("::").next().unwrap_or(path),
    }
}

/// The call that replays a seed, and the command if there is one. No command can change the time
/// limits or the drawn options.
fn how_to_replay<A: Algorithm>(
    outcome: &Outcome,
    settings: &Settings,
    adjust: &dyn Fn(&mut A::Options),
) -> String {
    let seed = outcome.seed;
    let members = Members::new((1..=outcome.nodes as u16).map(NodeId));
    let is_adjusted = members.is_ok_and(|members| {
        let drawn = draw_options::<A>(seed, &members);
        let mut adjusted = drawn.clone();
        adjust(&mut adjusted);
        format!("{adjusted:?}") != format!("{drawn:?}")
    });
    let usual = Settings::default();
    let has_limits = (settings.safety, settings.liveness) != (usual.safety, usual.liveness);
    let name = name_of::<A>();
    let call = format!("run_with::<{name}>({seed}, &settings, &adjust, None)");
    if is_adjusted || has_limits {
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
    let hashes = || -> Vec<_> {
        let outcomes = seeds
            .clone()
            .map(|seed| run::<A>(seed, &Settings::default()));
        outcomes
            .map(|outcome| (outcome.trace_hash, outcome.events))
            .collect()
    };
    let (mut first, second) = (hashes(), hashes());
    assert_eq!(first, second, "a seed took other steps the second time");
    first.sort_unstable();
    first.dedup();
    assert_eq!(
        first.len(),
        second.len(),
        "different seeds took the same steps"
    );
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
    /// Asserts that the run was not trivial: at least `kinds` kinds of fault were injected, and
    /// more than `operations` operations completed.
    ///
    /// # Panics
    /// If either count is too low.
    pub fn assert_busy(&self, kinds: usize, operations: u64) {
        assert!(
            self.faults.len() >= kinds,
            "too few kinds of fault were injected: {:?}",
            self.faults
        );
        let answered = self.operations - self.unknown;
        assert!(
            answered > operations,
            "too few operations completed: {answered}"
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
