//! `--search`: finds the highest open-loop rate at which the 99th percentile stays within a bound,
//! then measures the latency at fractions of that rate.

use super::{
    figures::{aborted_run, too_few_clients_warning},
    measure::{self, Job},
    plan::Plan,
};
use crate::exit_status::one_line;
use bench::{
    recorder::Window,
    report::model::{DefectKind, Failure, Run, Search, SearchStep},
};
use consensus_core::Contract;
use std::time::Duration;

/// Longest measured time of a step, after a warm-up of no more than [`STEP_WARMUP_MAX`]. The final rate is
/// measured again for the full time.
const STEP_DURATION_MAX: Duration = Duration::from_secs(3);
const STEP_WARMUP_MAX: Duration = Duration::from_secs(1);
/// Maximum number of rates that are tried.
const STEPS_MAX: usize = 9;
/// The search ends when the ratio between a rate that holds and one that does not is below this.
const CONVERGENCE_RATIO: f64 = 1.06;
/// The result is verified with a full-length run. If it fails, the rate is lowered by this factor.
const INITIAL_SHRINK_FACTOR: f64 = 1.05;
/// A rate does not hold if a larger fraction of its transactions abort.
const ABORT_FRACTION_MAX: f64 = 0.02;
/// Percentages of the found rate at which latency is measured.
const RATE_PERCENTAGES: [u32; 3] = [90, 70, 50];

/// Chooses the next rate from the results so far.
#[derive(Clone, PartialEq, Debug)]
struct Bisection {
    initial_rate: f64,
    highest_sustained_rate: Option<f64>,
    lowest_failed_rate: Option<f64>,
    remaining_steps: usize,
    /// The factor by which the rate grows while every rate holds.
    growth_factor: f64,
    /// The factor by which the rate shrinks while no rate holds. It is squared after each step
    /// below the first, up to 2.
    shrink_factor: f64,
}

impl Bisection {
    /// Begins at half of the throughput of a closed loop.
    fn below_ceiling(closed_loop_rate: f64) -> Self {
        Self {
            initial_rate: (closed_loop_rate / 2.0).max(1.0),
            highest_sustained_rate: None,
            lowest_failed_rate: None,
            remaining_steps: STEPS_MAX,
            growth_factor: 1.5,
            shrink_factor: 2.0,
        }
    }

    /// Starts at the result of the short steps, and never goes higher. Full-length runs are slow,
    /// so it descends in growing steps and then bisects. Finds a rate if any holds.
    fn at_full_length(max_rate: f64) -> Self {
        Self {
            initial_rate: max_rate,
            highest_sustained_rate: None,
            lowest_failed_rate: None,
            remaining_steps: usize::MAX,
            growth_factor: 1.0,
            shrink_factor: INITIAL_SHRINK_FACTOR,
        }
    }

    fn next_rate(&self) -> Option<f64> {
        let rate = match (self.highest_sustained_rate, self.lowest_failed_rate) {
            _ if self.remaining_steps == 0 => return None,
            (None, None) => self.initial_rate,
            (Some(sustained_rate), None) => sustained_rate * self.growth_factor,
            // Low rates are rounded to whole numbers, so a slightly lower one may be equal.
            (None, Some(failed_rate))
                if round_rate(failed_rate / self.shrink_factor) < failed_rate =>
            {
                failed_rate / self.shrink_factor
            }
            (None, Some(failed_rate)) => failed_rate / 2.0,
            (Some(sustained_rate), Some(failed_rate))
                if failed_rate / sustained_rate <= CONVERGENCE_RATIO =>
            {
                return None;
            }
            (Some(sustained_rate), Some(failed_rate)) => (sustained_rate * failed_rate).sqrt(),
        };
        let rate = round_rate(rate);
        let is_tested =
            [self.highest_sustained_rate, self.lowest_failed_rate].contains(&Some(rate));
        (!is_tested && rate >= 1.0).then_some(rate)
    }

    fn record_step(&mut self, rate: f64, is_sustained: bool) {
        self.remaining_steps = self.remaining_steps.saturating_sub(1);
        if is_sustained {
            self.highest_sustained_rate = Some(
                self.highest_sustained_rate.map_or(rate, |sustained_rate| sustained_rate.max(rate)),
            );
        } else if let Some(failed_rate) = self.lowest_failed_rate {
            self.lowest_failed_rate = Some(failed_rate.min(rate));
            self.shrink_factor = (self.shrink_factor * self.shrink_factor).min(2.0);
        } else {
            self.lowest_failed_rate = Some(rate);
        }
    }
}

/// Rounds to three significant digits, the precision of the search.
fn round_rate(rate: f64) -> f64 {
    let unit = 10f64.powf((rate.max(1.0).log10().floor() - 2.0).max(0.0));
    (rate / unit).round() * unit
}

/// Results of a search.
pub(crate) struct SearchOutcome {
    /// The initial closed-loop run, the run at the rate found, and those at its fractions. A run
    /// that violates safety or is aborted ends the search, and comes last.
    pub(crate) runs: Vec<Run>,
    /// The rates that were tried, and the result.
    pub(crate) search: Search,
    /// Why the last run was aborted.
    pub(crate) error: Option<anyhow::Error>,
}

/// An aborted run.
struct AbortedRun {
    rate: Option<f64>,
    window: Window,
    rate_percent: Option<u32>,
    error: anyhow::Error,
}

/// Searches for one algorithm.
pub(crate) async fn run(job: &Job<'_>, p99_bound: Duration) -> SearchOutcome {
    let measure = async |plan: Plan| measure::run(&Job { plan: &plan, ..*job }).await;
    let contract = job.catalogue.contract(&job.plan.name);
    search(job.plan, contract, p99_bound, measure).await
}

/// Like [`run`], with a custom function to measure a plan.
async fn search(
    plan: &Plan,
    contract: Contract,
    p99_bound: Duration,
    measure: impl AsyncFn(Plan) -> anyhow::Result<Run>,
) -> SearchOutcome {
    let mut outcome = SearchOutcome {
        runs: Vec::new(),
        search: Search::new(
            plan.variant(),
            plan.repetition,
            u64::try_from(p99_bound.as_micros()).unwrap_or(u64::MAX),
        ),
        error: None,
    };
    let SearchOutcome { runs, search, .. } = &mut outcome;
    if let Err(failure) = measure_all(plan, runs, search, measure).await {
        let AbortedRun { rate, window, rate_percent, error } = failure;
        let plan = Plan { rate, window, ..plan.clone() };
        let run = aborted_run(&plan, contract, &one_line(&error));
        // A run at a percentage of the found rate is not a step of the search.
        if let (Some(rate), None) = (rate, rate_percent) {
            search.steps.push(evaluate_step(&run, rate, search.bound_us));
        }
        runs.push(with_rate_percent(run, rate_percent));
        outcome.error = Some(error);
    }
    outcome
}

/// Marks a run with its percentage of the searched rate.
fn with_rate_percent(mut run: Run, rate_percent: Option<u32>) -> Run {
    run.rate_percent = rate_percent;
    run
}

/// Adds every run and every step as soon as it is measured.
async fn measure_all(
    plan: &Plan,
    runs: &mut Vec<Run>,
    search: &mut Search,
    measure: impl AsyncFn(Plan) -> anyhow::Result<Run>,
) -> Result<(), AbortedRun> {
    let measure_at = async |rate, window, rate_percent| {
        let plan = Plan { rate, window, ..plan.clone() };
        let run = measure(plan).await;
        let run = run.map(|run| with_rate_percent(run, rate_percent));
        run.map_err(|error| AbortedRun { rate, window, rate_percent, error })
    };
    let closed_loop_run = measure_at(None, plan.window, None).await?;
    let is_serving = closed_loop_run.is_safe() && closed_loop_run.operations > 0;
    let mut bisection = Bisection::below_ceiling(closed_loop_run.throughput_ops);
    runs.push(closed_loop_run);
    if !is_serving {
        // The closed loop did nothing, so there is no rate to search.
        return Ok(());
    }
    while let Some(rate) = bisection.next_rate() {
        // Two attempts for each rate: other programs use this machine too.
        for _ in 0..2 {
            let run = measure_at(Some(rate), step_window(plan.window), None).await?;
            search.steps.push(evaluate_step(&run, rate, search.bound_us));
            if !run.is_safe() {
                runs.push(run);
                return Ok(());
            }
            if search.steps.last().is_some_and(|step| step.is_sustained) {
                break;
            }
        }
        // A lower rate may be measurable even if this one was not.
        bisection.record_step(rate, search.steps.last().is_some_and(|step| step.is_sustained));
    }
    let Some(max_rate) = bisection.highest_sustained_rate else {
        return Ok(());
    };
    let mut bisection = Bisection::at_full_length(max_rate);
    while let Some(rate) = bisection.next_rate() {
        let run = measure_at(Some(rate), plan.window, None).await?;
        let step = evaluate_step(&run, rate, search.bound_us);
        bisection.record_step(rate, step.is_sustained);
        let is_sustained = step.is_sustained;
        search.steps.push(step);
        if !run.is_safe() {
            discard_rate(search, runs, run);
            return Ok(());
        }
        if is_sustained {
            search.rate = Some(rate);
            // Replace the run at a lower rate, if there was one.
            runs.truncate(1);
            let rate_percent = Some(100);
            runs.push(with_rate_percent(run, rate_percent));
        }
    }
    if let Some(rate) = search.rate {
        for rate_percent in RATE_PERCENTAGES {
            let partial_rate = rate * f64::from(rate_percent) / 100.0;
            let run = measure_at(Some(partial_rate), plan.window, Some(rate_percent)).await?;
            if !run.is_safe() {
                // The report takes the reason for a missing rate from the last step.
                search.steps.push(evaluate_step(&run, partial_rate, search.bound_us));
                discard_rate(search, runs, run);
                return Ok(());
            }
            runs.push(run);
        }
    }
    Ok(())
}

/// Records a safety violation, which voids every rate that held and the runs at those rates.
fn discard_rate(search: &mut Search, runs: &mut Vec<Run>, unsafe_run: Run) {
    search.rate = None;
    runs.truncate(1);
    runs.push(unsafe_run);
}

fn step_window(window: Window) -> Window {
    Window {
        warmup: window.warmup.min(STEP_WARMUP_MAX),
        measured: window.measured.min(STEP_DURATION_MAX),
        ..window
    }
}

/// Whether a run held its rate.
fn evaluate_step(run: &Run, rate: f64, bound_us: u64) -> SearchStep {
    let p99_us = run.latency_us.p99;
    let violated = |reason: String| Some((Failure::Violated, reason));
    let incomplete_count = run.failed + run.timeouts;
    let failure = if !run.verdict.valid {
        Some(invalid_run_failure(run))
    } else if incomplete_count > 0 {
        violated(format!("{incomplete_count} operations were not done"))
    } else if run.aborted as f64 > ABORT_FRACTION_MAX * (run.operations + run.aborted) as f64 {
        violated(format!("{} transactions were aborted", run.aborted))
    } else if p99_us > bound_us {
        violated(format!("p99 is {p99_us} µs"))
    } else {
        None
    };
    // If the nodes respond well within the bound, they might hold this rate with more in flight.
    let failure = match too_few_clients_warning(run) {
        Some(warning) if failure.is_some() && 2 * run.service_us.p50 <= bound_us => {
            Some((Failure::Inconclusive, warning))
        }
        _ => failure,
    };
    SearchStep::new(run, rate, failure)
}

/// Whether the system or the measurement made a run invalid, and the main reason.
fn invalid_run_failure(run: &Run) -> (Failure, String) {
    let Some(defect) = &run.defect else {
        return (Failure::Violated, "invalid".to_owned());
    };
    let failure = match defect.kind {
        DefectKind::Unsafe
        | DefectKind::NoProgress
        | DefectKind::Overloaded
        | DefectKind::MissedRate => Failure::Violated,
        _ => Failure::Inconclusive,
    };
    (failure, defect.reason.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::plan::build_plans, flags::ClusterFlags};
    use bench::report::model::Report;
    use std::cell::Cell;

    /// A valid run in which every operation succeeded.
    fn valid_run() -> Run {
        let sample = include_str!("../../../bench/testdata/report.json");
        let report: Report = serde_json::from_str(sample).expect("a report");
        let mut run = report.runs[0].clone();
        (run.failed, run.timeouts, run.verdict.valid) = (0, 0, true);
        run
    }

    /// All rates that are tried for a system that holds up to `rate_limit`, and the result.
    fn bisect(closed_loop_rate: f64, rate_limit: f64) -> (Vec<f64>, Option<f64>) {
        let mut bisection = Bisection::below_ceiling(closed_loop_rate);
        let mut rates = Vec::new();
        while let Some(rate) = bisection.next_rate() {
            rates.push(rate);
            bisection.record_step(rate, rate <= rate_limit);
        }
        (rates, bisection.highest_sustained_rate)
    }

    #[test]
    fn the_limit_is_found_from_below_and_from_above() {
        for rate_limit in [1_000.0, 7_000.0, 9_990.0, 14_000.0, 31_000.0] {
            let (rates, max_rate) = bisect(20_000.0, rate_limit);
            let max_rate = max_rate.expect("it was found");
            assert!(rates.len() <= STEPS_MAX, "{rates:?}");
            assert!(
                max_rate <= rate_limit && max_rate * CONVERGENCE_RATIO * 1.02 >= rate_limit,
                "{max_rate} of {rate_limit}"
            );
        }
    }

    #[test]
    fn search_gives_up_if_no_rate_holds() {
        let (rates, max_rate) = bisect(20_000.0, 0.0);
        assert_eq!((rates.len(), max_rate), (STEPS_MAX, None));
        let (rates, max_rate) = bisect(3.0, 0.0);
        assert!(rates.iter().all(|rate| *rate >= 1.0) && max_rate.is_none());
    }

    #[test]
    fn rates_have_three_digits() {
        assert_eq!(round_rate(12_345.6), 12_300.0);
        assert_eq!(round_rate(987.6), 988.0);
        assert_eq!(round_rate(7.4), 7.0);
    }

    /// Runs a search that uses `measure` to measure each plan.
    async fn search_with(measure: impl AsyncFn(Plan) -> anyhow::Result<Run>) -> SearchOutcome {
        let flags = ClusterFlags::parse_line("").expect("these are flags");
        let plans = build_plans(&flags, &["raft"], &[], &[], 7).expect("it can be run");
        let (contract, p99_bound) = (Contract::ReplicatedLog, Duration::from_millis(10));
        search(&plans[0], contract, p99_bound, measure).await
    }

    /// The reported runs and the run count of a search in which run number `unsafe_run_index` violates safety.
    async fn search_with_violation(unsafe_run_index: usize) -> (Vec<Run>, usize) {
        let run_count = Cell::new(0);
        let measure = async |plan: Plan| {
            let mut run = valid_run();
            (run.rate, run.latency_us.p99) = (plan.rate, 900);
            if run_count.replace(run_count.get() + 1) == unsafe_run_index {
                let check = run.check.as_mut().expect("it was checked");
                check.ok = false;
                run.throughput_ops = f64::NAN;
            }
            Ok(run)
        };
        (search_with(measure).await.runs, run_count.get())
    }

    fn render(outcome: SearchOutcome) -> String {
        let sample = include_str!("../../../bench/testdata/report.json");
        let mut report: Report = serde_json::from_str(sample).expect("a report");
        (report.runs, report.searches) = (outcome.runs, vec![outcome.search]);
        report.to_text()
    }

    /// Simulates a machine that stalls all cores during a disk sync.
    #[tokio::test]
    async fn starved_clients_are_reported_and_not_mistaken_for_a_slow_system() {
        let starved_above = async |rate_limit: f64| {
            let measure = async |plan: Plan| {
                let mut run = valid_run();
                (run.rate, run.latency_us.p99) = (plan.rate, 900);
                if plan.rate.is_some_and(|rate| rate > rate_limit) {
                    run.invalidate(DefectKind::Starved, "starved: free clients sent late".into());
                    run.invalidate(DefectKind::MissedRate, "rate: 1 of 2".into());
                }
                Ok(run)
            };
            render(search_with(measure).await)
        };
        let reason = "/s could not be measured: starved: free clients sent late\n";
        let always_starved_report = starved_above(0.0).await;
        assert!(
            always_starved_report.contains("not measured")
                && always_starved_report.contains(reason),
            "{always_starved_report}"
        );
        assert!(!always_starved_report.contains("none held"), "{always_starved_report}");
        let partly_starved_report = starved_above(7_000.0).await;
        assert!(
            partly_starved_report.contains("at least ") && partly_starved_report.contains(reason),
            "{partly_starved_report}"
        );
    }

    #[tokio::test]
    async fn aborted_search_keeps_its_measurements() {
        let search_aborted_at = async |aborted_run_number: usize| {
            let run_count = Cell::new(0);
            search_with(async |plan: Plan| {
                run_count.set(run_count.get() + 1);
                if run_count.get() == aborted_run_number {
                    anyhow::bail!("node 2 has ended");
                }
                let mut run = valid_run();
                (run.rate, run.latency_us.p99) = (plan.rate, 900);
                Ok(run)
            })
            .await
        };
        let outcome = search_aborted_at(3).await;
        let rates: Vec<_> = outcome.runs.iter().map(|run| run.rate).collect();
        let steps = &outcome.search.steps;
        assert_eq!(rates, [None, Some(steps[1].rate)]);
        assert!(outcome.runs[0].verdict.valid && !outcome.runs[1].verdict.valid);
        assert_eq!(steps.len(), 2);
        assert!(steps[0].is_sustained && steps[1].reason == "broke off: node 2 has ended");
        assert!(outcome.error.is_some());
        assert!(render(outcome).contains("not measured"));

        // After all steps and the run at the rate that was found.
        let outcome = search_aborted_at(1 + STEPS_MAX + 1 + 1).await;
        let shares: Vec<_> = outcome.runs.iter().map(|run| run.rate_percent).collect();
        assert_eq!(shares, [None, Some(100), Some(90)]);
        assert!(outcome.search.rate.is_some(), "it had been found");
    }

    /// Searches a system that holds up to `rate_limit` in full-length runs, and any rate in short runs.
    /// Also returns the number of full-length runs.
    async fn search_with_rate_limit(rate_limit: f64) -> (SearchOutcome, usize) {
        let full_length_run_count = Cell::new(0);
        let measure = async |plan: Plan| {
            let mut run = valid_run();
            (run.rate, run.latency_us.p99) = (plan.rate, 900);
            if let Some(rate) = plan.rate.filter(|_| plan.window.measured > STEP_DURATION_MAX) {
                run.timeouts = u64::from(rate > rate_limit);
                full_length_run_count.set(full_length_run_count.get() + 1);
            }
            Ok(run)
        };
        let outcome = search_with(measure).await;
        (outcome, full_length_run_count.get())
    }

    /// A long run has a few timeouts that a short run misses.
    #[tokio::test]
    async fn highest_rate_is_found_with_few_full_length_runs() {
        let (outcome, _) = search_with_rate_limit(f64::MAX).await;
        let max_rate = outcome.search.rate.expect("every rate holds");
        for (share, max_steps) in [(0.97, 2), (0.9, 4), (0.8, 6), (0.5, 8), (0.3, 10), (0.01, 15)] {
            let rate_limit = max_rate * share;
            let (outcome, full_length_run_count) = search_with_rate_limit(rate_limit).await;
            let rate = outcome.search.rate.expect("lower rates hold");
            assert!(
                rate <= rate_limit && rate * CONVERGENCE_RATIO * 1.02 >= rate_limit,
                "{rate} of {rate_limit}"
            );
            assert!(
                full_length_run_count <= max_steps + RATE_PERCENTAGES.len(),
                "{share}: {full_length_run_count} runs"
            );
            let shares: Vec<_> = outcome.runs.iter().map(|run| run.rate_percent).collect();
            assert_eq!(shares, [None, Some(100), Some(90), Some(70), Some(50)]);
            assert_eq!(outcome.runs[1].rate, Some(rate));
        }
        let search = search_with_rate_limit(0.0).await.0.search;
        let last_step = search.steps.last().expect("there were some");
        assert_eq!((search.rate, last_step.rate), (None, 1.0));
    }

    #[tokio::test]
    async fn aborted_search_reports_the_rate_that_held_as_a_lower_bound() {
        let full_length_run_count = Cell::new(0);
        let measure = async |plan: Plan| {
            let mut run = valid_run();
            (run.rate, run.latency_us.p99) = (plan.rate, 900);
            if plan.rate.is_some() && plan.window.measured > STEP_DURATION_MAX {
                full_length_run_count.set(full_length_run_count.get() + 1);
                run.timeouts = u64::from(full_length_run_count.get() < 3);
            }
            anyhow::ensure!(full_length_run_count.get() < 4, "node 2 has ended");
            Ok(run)
        };
        let outcome = search_with(measure).await;
        let shares: Vec<_> = outcome.runs.iter().map(|run| run.rate_percent).collect();
        assert_eq!(shares, [None, Some(100), None]);
        assert_eq!(outcome.search.rate, outcome.runs[1].rate);
        let table = render(outcome);
        assert!(table.contains("at least "), "{table}");
    }

    #[tokio::test]
    async fn a_run_that_breaks_a_safety_property_ends_the_search_and_is_reported() {
        // The second of the short steps, the first run at the rate that was found, and the run at 70%.
        for unsafe_run_index in [2, 1 + STEPS_MAX, 3 + STEPS_MAX] {
            let (runs, run_count) = search_with_violation(unsafe_run_index).await;
            assert_eq!(run_count, unsafe_run_index + 1);
            let is_safe_by_run: Vec<_> = runs.iter().map(Run::is_safe).collect();
            assert_eq!(is_safe_by_run, [true, false]);
        }
        let (runs, _) = search_with_violation(usize::MAX).await;
        assert_eq!(runs.len(), 2 + RATE_PERCENTAGES.len());
    }

    /// The search has gone down to a rate that holds, and goes up again.
    #[tokio::test]
    async fn safety_violation_at_a_higher_rate_invalidates_lower_rates() {
        let run_count = Cell::new(0_usize);
        let measure = async |plan: Plan| {
            let mut run = valid_run();
            (run.rate, run.latency_us.p99) = (plan.rate, 900);
            match run_count.replace(run_count.get() + 1).checked_sub(1 + STEPS_MAX) {
                Some(0 | 1) => run.latency_us.p99 = 90_000,
                Some(3) => run.check.as_mut().expect("it was checked").ok = false,
                _ => {}
            }
            Ok(run)
        };
        let outcome = search_with(measure).await;
        assert_eq!(run_count.get(), STEPS_MAX + 5);
        assert_eq!(outcome.search.rate, None);
        let is_safe_by_run: Vec<_> = outcome.runs.iter().map(Run::is_safe).collect();
        assert_eq!(is_safe_by_run, [true, false]);
    }

    #[test]
    fn a_step_holds_when_it_is_valid_complete_and_fast_enough() {
        let mut run = valid_run();
        run.latency_us.p99 = 9_000;
        assert!(evaluate_step(&run, 100.0, 10_000).is_sustained);
        assert_eq!(evaluate_step(&run, 100.0, 8_999).reason, "p99 is 9000 µs");
        run.timeouts = 2;
        assert_eq!(evaluate_step(&run, 100.0, 10_000).reason, "2 operations were not done");
        run.timeouts = 0;
        (run.operations, run.aborted) = (9_800, 200);
        assert!(evaluate_step(&run, 100.0, 10_000).is_sustained);
        run.aborted = 300;
        assert_eq!(evaluate_step(&run, 100.0, 10_000).reason, "300 transactions were aborted");
        run.invalidate(DefectKind::MissedRate, "rate: too slow".to_owned());
        assert_eq!(evaluate_step(&run, 100.0, 10_000).reason, "rate: too slow");
        // A disconnected cluster gives no evidence about the system at this rate.
        let disconnection = "parted: node 1 is alone";
        run.invalidate(DefectKind::Disconnected, disconnection.to_owned());
        let step = evaluate_step(&run, 100.0, 10_000);
        assert!(step.reason == disconnection && !step.is_measured(), "{step:?}");
    }

    #[tokio::test]
    async fn client_limited_rate_is_reported_as_a_lower_bound() {
        // The bound is 10 ms. At 4 ms, 64 clients complete 16,000 operations per second.
        for (service_us, rate_limit, is_capped) in
            [(4_000, 16_000.0, true), (4_000, 5_000.0, false), (8_000, 8_000.0, false)]
        {
            let measure = async |plan: Plan| {
                let mut run = valid_run();
                run.faults.clear();
                (run.rate, run.clients, run.throughput_ops) = (plan.rate, 64, rate_limit);
                run.service_us.p50 = service_us;
                run.latency_us.p99 = if plan.rate > Some(rate_limit) { 90_000 } else { service_us };
                Ok(run)
            };
            let text = render(search_with(measure).await);
            assert_eq!(
                text.contains("raft at least ") && text.contains("--clients"),
                is_capped,
                "{text}"
            );
        }
    }
}
