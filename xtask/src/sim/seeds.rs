//! Runs many seeds on all cores, and adds up the results.

use super::json::{Assumptions, Run, Violation};
use consensus_core::{
    NodeId, Time,
    fault::FaultKind,
    sim::{Operated, Outcome, TraceEvent, What},
};
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

/// Runs every seed and passes on each outcome, in the order in which they end. Returns the time that it took.
pub(crate) fn run_in_parallel<T: Send>(
    seeds: Range<u64>,
    workers_max: usize,
    run_seed: impl Fn(u64) -> T + Sync,
    mut on_result: impl FnMut(T),
) -> Duration {
    let started_at = Instant::now();
    let worker_count = thread::available_parallelism().map_or(1, usize::from);
    let next_seed = AtomicU64::new(seeds.start);
    let (result_tx, result_rx) = mpsc::sync_channel(64);
    // The simulator turns a panic of the protocol into a violation, which is reported in order; the hook
    // would print it in between.
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|panic| tracing::error!("{panic}")));
    thread::scope(|scope| {
        for _ in 0..worker_count.min(workers_max) {
            let result_tx = result_tx.clone();
            let (next_seed, run_seed, end) = (&next_seed, &run_seed, seeds.end);
            scope.spawn(move || {
                loop {
                    let seed = next_seed.fetch_add(1, Relaxed);
                    if seed >= end || result_tx.send(run_seed(seed)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(result_tx);
        result_rx.into_iter().for_each(&mut on_result);
    });
    std::panic::set_hook(previous_hook);
    started_at.elapsed()
}

/// Adds another run of the same seed, if it has one, to `outcome`. The result has the trace of the
/// run that violated a property, or else those of both, separated by `title`.
pub(crate) fn merge_run(
    mut outcome: Outcome,
    title: &str,
    run: impl FnOnce() -> Option<Outcome>,
) -> Outcome {
    let Some(mut next_outcome) = outcome.violation.is_none().then(run).flatten() else {
        return outcome;
    };
    if next_outcome.violation.is_some() {
        next_outcome.add(&outcome);
        return next_outcome;
    }
    outcome.add(&next_outcome);
    if !next_outcome.trace.is_empty() {
        let Outcome { nodes, drawn, .. } = &next_outcome;
        let what = What::Note(format!("{title}: {nodes} nodes, {drawn}"));
        outcome.trace.push(TraceEvent { at: Time::ZERO, node: NodeId(0), what });
        outcome.trace.append(&mut next_outcome.trace);
    }
    outcome
}

/// Prints every step of a run; on standard error when standard output is reserved for JSON.
pub(crate) fn show_trace(
    outcome: &Outcome,
    trace: &[impl std::fmt::Display],
    is_stdout_json: bool,
) {
    let mut text = format!("seed {}, {} nodes, {}\n", outcome.seed, outcome.nodes, outcome.drawn);
    for event in trace {
        text.push_str(&format!("{event}\n"));
    }
    if is_stdout_json {
        crate::output::eshow!("{text}");
    } else {
        crate::output::show!("{text}");
    }
}

/// The sum of all results so far.
#[derive(Debug, Default)]
pub(crate) struct SeedTotals {
    /// How many seeds have ended.
    pub(crate) seeds: u64,
    /// Violated properties with their seeds.
    pub(crate) violations: Vec<(u64, consensus_core::Violation)>,
    /// Properties that were violated as expected, under faults outside of the assumptions.
    pub(crate) expected_violations: Vec<(u64, consensus_core::Violation)>,
    events: u64,
    operations: u64,
    unknown_operations: u64,
    faults: BTreeMap<String, u64>,
    checks: BTreeMap<String, u64>,
    procedure_counts: BTreeMap<String, u64>,
}

impl SeedTotals {
    /// Adds the outcome of one seed.
    pub(crate) fn add(&mut self, outcome: Outcome) {
        self.seeds += 1;
        self.events += outcome.events;
        self.operations += outcome.operations;
        self.unknown_operations += outcome.unknown;
        for (kind, count) in outcome.faults {
            *self.faults.entry(kind.word().to_owned()).or_default() += count;
        }
        for (property, count) in outcome.checks {
            *self.checks.entry(property.to_owned()).or_default() += count;
        }
        let seed = outcome.seed;
        self.violations.extend(outcome.violation.map(|violation| (seed, violation)));
        self.expected_violations.extend(outcome.expected.map(|violation| (seed, violation)));
    }

    /// Adds what the operator of one seed has done.
    pub(crate) fn add_operator_stats(&mut self, operator_stats: Option<Operated>) {
        self.add_procedures(operator_stats.iter().flat_map(Operated::counts));
    }

    pub(crate) fn add_procedures(&mut self, counts: impl IntoIterator<Item = (&'static str, u64)>) {
        for (name, count) in counts {
            *self.procedure_counts.entry(name.to_owned()).or_default() += count;
        }
    }

    /// These kinds of fault were asked for: they are counted even if none takes effect.
    pub(crate) fn expect_kinds(&mut self, kinds: &[FaultKind]) {
        for kind in kinds {
            self.faults.entry(kind.word().to_owned()).or_default();
        }
    }

    /// Builds the result when all seeds have ended.
    pub(crate) fn finish(
        self,
        algorithm: &str,
        assumptions: Assumptions,
        elapsed: Duration,
        replay_command: impl Fn(u64) -> String,
    ) -> Run {
        Run {
            algorithm: algorithm.to_owned(),
            options: Default::default(),
            shards: None,
            groups: None,
            whole_node: None,
            assumptions,
            seed_count: self.seeds,
            event_count: self.events,
            events_per_second: self.events as f64 / elapsed.as_secs_f64().max(1e-9),
            operation_count: self.operations,
            unknown_outcome_count: self.unknown_operations,
            fault_counts: self.faults,
            check_counts: self.checks,
            operator_action_counts: self.procedure_counts,
            violations: with_replay_commands(self.violations, &replay_command),
            expected_violations: with_replay_commands(self.expected_violations, &replay_command),
        }
    }
}

/// Violations in the order of their seeds, each with the command that replays it.
fn with_replay_commands(
    mut violations: Vec<(u64, consensus_core::Violation)>,
    replay_command: &impl Fn(u64) -> String,
) -> Vec<Violation> {
    violations.sort_by_key(|(seed, _)| *seed);
    let violations = violations.into_iter();
    violations
        .map(|(seed, violation)| Violation {
            seed,
            property: violation.property.to_owned(),
            detail: violation.detail,
            replay_command: replay_command(seed),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_runs_once_and_violations_are_in_the_order_of_seeds() {
        let mut totals = SeedTotals::default();
        let run_seed = |seed| Outcome {
            seed,
            events: 1,
            violation: (seed % 10 == 0).then(|| consensus_core::Violation {
                property: "agreement",
                detail: "two values".to_owned(),
            }),
            ..Outcome::default()
        };
        let elapsed = run_in_parallel(1..101, usize::MAX, run_seed, |outcome| totals.add(outcome));
        let run = totals.finish("x", Assumptions::Inside, elapsed, |seed| format!("again {seed}"));
        assert_eq!((run.seed_count, run.event_count), (100, 100));
        let seeds: Vec<_> = run.violations.iter().map(|failure| failure.seed).collect();
        assert_eq!(seeds, [10, 20, 30, 40, 50, 60, 70, 80, 90, 100]);
        assert_eq!(run.violations[0].replay_command, "again 10");
    }

    #[test]
    fn faults_that_were_requested_and_never_injected_are_named() {
        let run_with_faults = |injected_kinds: &[FaultKind]| {
            let mut totals = SeedTotals::default();
            totals.expect_kinds(&[FaultKind::Kill, FaultKind::Wipe]);
            totals.add(Outcome {
                faults: injected_kinds.iter().map(|kind| (*kind, 3)).collect(),
                ..Outcome::default()
            });
            totals.finish("x", Assumptions::Inside, Duration::ZERO, |_| String::new())
        };
        let with_kills = run_with_faults(&[FaultKind::Kill]);
        assert_eq!(with_kills.never_injected(), ["wipe"]);
        assert!(with_kills.summary().contains("never injected: wipe"));
        assert!(with_kills.to_string().contains("faults injected  kill 3\n"));
        assert!(!with_kills.is_without_faults() && run_with_faults(&[]).is_without_faults());
        let without_faults =
            SeedTotals::default()
                .finish("x", Assumptions::Inside, Duration::ZERO, |_| String::new());
        assert!(!without_faults.is_without_faults());
    }
}
