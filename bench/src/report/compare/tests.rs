mod error_rates;

use super::*;
use crate::report::model::{
    CheckReport, Failure, FaultReport, Latency, Loop, Search, SearchStep, TimelinePoint,
};
use rand_distr::{Distribution, LogNormal};
use rand_pcg::Pcg64;

const SAMPLE_REPORT_JSON: &str = include_str!("../../../testdata/report.json");

/// Builds runs that are slowed by the factor `slowdown`. Both the runs and their seconds vary by
/// `noise`.
fn report(repetitions: u32, slowdown: f64, noise: f64, seed: u64) -> Report {
    let mut report: Report = serde_json::from_str(SAMPLE_REPORT_JSON).unwrap();
    let mut run = report.runs.swap_remove(0);
    run.verdict.valid = true;
    run.check = None;
    let scatter = LogNormal::new(0.0, noise).unwrap();
    let mut rng = Pcg64::new(seed.into(), 7);
    report.runs = (0..repetitions)
        .map(|repetition| {
            let mut run = run.clone();
            run.repetition = repetition;
            let local_slowdown = slowdown * scatter.sample(&mut rng);
            run.throughput_ops /= local_slowdown;
            let latency = &mut run.latency_us;
            for percentile in [&mut latency.p50, &mut latency.p99, &mut latency.p999] {
                *percentile = (*percentile as f64 * local_slowdown) as u64;
            }
            run.timeline = (0..30)
                .map(|second| {
                    let local_slowdown = local_slowdown * scatter.sample(&mut rng);
                    TimelinePoint {
                        second,
                        operations: (10_000.0 / local_slowdown) as u64,
                        p50: (5_000.0 * local_slowdown) as u64,
                        p99: (20_000.0 * local_slowdown) as u64,
                        max: 30_000,
                    }
                })
                .collect();
            run
        })
        .collect();
    report
}

/// How many of ten comparisons fail above 5 %, and how many report any metric as worse.
fn count_failures_and_regressions(repetitions: u32, slowdown: f64, noise: f64) -> (usize, usize) {
    let comparisons: Vec<_> = (0..10)
        .map(|seed| {
            let first = report(repetitions, 1.0, noise, 2 * seed);
            let second = report(repetitions, slowdown, noise, 2 * seed + 1);
            Diff::between(&first, &second)
        })
        .collect();
    let failed_comparisons = comparisons.iter().filter(|c| c.worse_by(0.05).count() > 0);
    let regressed_comparisons = comparisons.iter().filter(|c| c.worse_by(0.0).count() > 0);
    (failed_comparisons.count(), regressed_comparisons.count())
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn repetitions_detect_ten_percent_and_single_runs_fifty() {
    assert_eq!(count_failures_and_regressions(7, 1.1, 0.02), (10, 10), "seven runs");
    assert_eq!(count_failures_and_regressions(1, 1.5, 0.02), (10, 10), "one run");
}

/// The seconds of a run scatter around its own level, so their interval is narrower than the difference of two runs.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn equal_runs_are_never_reported_as_different() {
    for repetitions in [1, 3, 7] {
        assert_eq!(
            count_failures_and_regressions(repetitions, 1.0, 0.02),
            (0, 0),
            "{repetitions} runs"
        );
    }
    assert_eq!(count_failures_and_regressions(1, 1.0, 0.08), (0, 0), "runs that differ by a tenth");
}

#[test]
fn an_interval_needs_five_measurements_and_not_only_five_runs() {
    let report_with = |cpu_us: [f64; 2]| {
        let mut report = report(5, 1.0, 0.02, 1);
        let cpu_us = cpu_us.into_iter().chain([f64::NAN; 3]);
        for (run, cpu_us) in report.runs.iter_mut().zip(cpu_us) {
            run.per_operation.cpu_us = cpu_us;
        }
        report
    };
    let comparison = Diff::between(&report_with([100.0, 101.0]), &report_with([110.0, 111.0]));
    let mut differences = comparison.differences.iter();
    let cpu_change = differences.find(|difference| difference.metric == "CPU/op");
    let cpu_change = cpu_change.expect("both have measured it");
    assert_eq!((cpu_change.verdict, cpu_change.ratio.interval), (Call::Open, None));
    assert_eq!(cpu_change.repetitions, (2, 2));
}

#[test]
fn ten_percent_faster_is_better_and_passes() {
    let (first, second) = (report(7, 1.1, 0.02, 1), report(7, 1.0, 0.02, 2));
    let comparison = Diff::between(&first, &second);
    assert_eq!(comparison.worse_by(0.0).count(), 0);
    let differences = comparison.differences.iter();
    assert!(differences.filter(|d| d.verdict == Call::Better).count() >= 3);
}

/// Simulates other programs being busy while the second report was measured.
#[test]
fn a_slower_baseline_fails_nothing_and_shows_that_the_machine_differs() {
    for (repetitions, slowdown) in [(7, 1.1), (1, 1.5)] {
        let mut reports =
            [report(repetitions, 1.0, 0.02, 1), report(repetitions, slowdown, 0.02, 2)];
        for report in &mut reports {
            for run in &mut report.runs {
                run.algorithm = "echo".into();
            }
        }
        let [first, second] = &reports;
        let comparison = Diff::between(first, second);
        assert_eq!(comparison.worse_by(0.05).count(), 0);
        let text = comparison.render();
        assert!(text.contains("baselines differ too (echo)"), "{text}");
        let text = Diff::between(first, first).render();
        assert!(!text.contains("baselines differ"), "{text}");
    }
}

/// Reports of `cargo xtask peers` include other systems.
#[test]
fn another_system_that_is_slower_or_invalid_fails_nothing() {
    let [first, mut second] = [1.0, 1.5].map(|slowdown| {
        let mut report = report(7, slowdown, 0.02, 1);
        for run in &mut report.runs {
            run.algorithm = "zookeeper".into();
            run.system = Some("ZooKeeper 3.9".into());
        }
        report
    });
    let comparison = Diff::between(&first, &second);
    assert!(!comparison.is_empty());
    assert_eq!(comparison.worse_by(0.05).count(), 0);
    second.runs[0].verdict.valid = false;
    assert!(Diff::invalidated(&first, &second).is_empty());
}

#[test]
fn metric_missing_on_one_side_is_listed_and_not_treated_as_zero() {
    let first = report(7, 1.0, 0.02, 1);
    let mut second = report(7, 1.0, 0.02, 2);
    for run in &mut second.runs {
        run.latency_us = Latency::default();
        run.per_operation.cpu_us = f64::NAN;
    }
    let comparison = Diff::between(&first, &second);
    for metric in ["p50", "p99", "CPU/op"] {
        let expected_suffix = format!("{metric}: not measured in the second");
        let mut left_out = comparison.left_out.iter();
        assert!(left_out.any(|line| line.ends_with(&expected_suffix)), "{metric}");
    }
    assert!(!comparison.is_empty(), "throughput is there");
}

#[test]
fn newly_invalid_run_fails_the_comparison() {
    let (mut first, mut second) = (report(1, 1.0, 0.02, 1), report(1, 1.0, 0.02, 2));
    assert!(Diff::invalidated(&first, &second).is_empty());
    second.runs[0].verdict.valid = false;
    assert_eq!(Diff::invalidated(&first, &second).len(), 1);
    assert!(Diff::invalidated(&second, &first).is_empty(), "it was before");
    for report in [&mut first, &mut second] {
        report.runs[0].algorithm = "echo".into();
    }
    let invalidations = Diff::invalidated(&first, &second);
    assert!(invalidations.is_empty(), "the machine is not what is compared");
}

/// For example, the earlier run was `starved`, on a machine where every open loop is invalid.
#[test]
fn new_safety_violation_fails_even_if_the_earlier_run_was_invalid() {
    let (mut invalid_report, mut broken_report) =
        (report(1, 1.0, 0.02, 1), report(1, 1.0, 0.02, 2));
    invalid_report.runs[0].verdict.valid = false;
    let run = &mut broken_report.runs[0];
    run.verdict.valid = false;
    run.verdict.reasons = vec!["starved: free clients".into()];
    assert!(Diff::invalidated(&invalid_report, &broken_report).is_empty());
    broken_report.runs[0].check = Some(CheckReport {
        kind: "linearizable".into(),
        operations: 9,
        ok: false,
        failure: Some(Failure::Violated),
        detail: "a stale read".into(),
    });
    let messages = Diff::invalidated(&invalid_report, &broken_report);
    assert_eq!(messages.len(), 1);
    assert!(messages[0].ends_with(": not linearizable: a stale read"), "{messages:?}");
    assert!(Diff::invalidated(&broken_report, &broken_report).is_empty(), "it was before");
    let mut unchecked_report = broken_report.clone();
    let run = &mut unchecked_report.runs[0];
    run.verdict.reasons = vec!["unchecked: node 2 is silent".into()];
    if let Some(check) = &mut run.check {
        check.failure = Some(Failure::Inconclusive);
        check.detail = "unchecked: node 2 is silent".into();
    }
    let messages = Diff::invalidated(&report(1, 1.0, 0.02, 1), &unchecked_report);
    assert!(messages[0].ends_with(": unchecked: node 2 is silent"), "{messages:?}");
    assert!(!messages[0].contains("not linearizable"), "{messages:?}");
}

#[test]
fn one_sided_and_invalid_results_are_listed_but_not_compared() {
    let first = report(7, 1.0, 0.02, 1);
    let mut second = report(7, 1.0, 0.02, 2);
    second.runs.iter_mut().for_each(|run| run.payload += 1);
    let comparison = Diff::between(&first, &second);
    assert!(comparison.differences.is_empty());
    assert_eq!(comparison.left_out.len(), 2);
    let mut invalid_report = report(7, 1.0, 0.02, 2);
    invalid_report.runs[3].verdict.valid = false;
    let comparison = Diff::between(&first, &invalid_report);
    assert!(comparison.differences.is_empty());
    assert!(comparison.render().contains("invalid"));
}

/// A stall of 8 seconds in 30, in the only run. Its median second is as fast as before.
#[test]
fn a_stall_is_worse_although_most_seconds_are_as_before() {
    let (first, mut second) = (report(1, 1.0, 0.02, 1), report(1, 1.0, 0.02, 2));
    let run = &mut second.runs[0];
    run.throughput_ops *= 0.73;
    run.latency_us.p99 *= 50;
    for point in &mut run.timeline[10..18] {
        (point.operations, point.p50, point.p99, point.max) = (0, 0, 0, 0);
    }
    let comparison = Diff::between(&first, &second);
    let regressions: Vec<_> = comparison.worse_by(0.05).map(|d| d.metric).collect();
    assert_eq!(regressions, ["operations/s", "p99"]);
    let text = comparison.render();
    assert!(text.contains("worse †") && text.contains("after a stall"), "{text}");
}

/// In a short run, per-second samples alone cannot distinguish a stall from noise.
#[test]
fn a_stall_of_two_seconds_in_eight_is_worse() {
    let (mut first, mut second) = (report(1, 1.0, 0.02, 1), report(1, 1.0, 0.02, 2));
    for run in [&mut first.runs[0], &mut second.runs[0]] {
        run.timeline.truncate(8);
    }
    let run = &mut second.runs[0];
    run.throughput_ops *= 0.75;
    run.latency_us.p99 *= 4;
    for (second, point) in run.timeline[3..6].iter_mut().enumerate() {
        point.operations *= u64::from(second == 2);
        point.p99 *= 5;
    }
    let comparison = Diff::between(&first, &second);
    let regressions: Vec<_> = comparison.worse_by(0.05).map(|d| d.metric).collect();
    assert_eq!(regressions, ["operations/s", "p99"]);
}

/// A baseline is measured for two seconds. Equal systems differ this much in one comparison out of
/// six.
#[test]
fn two_seconds_are_too_few_to_confirm_a_small_difference() {
    let report_with = |operations: [u64; 2]| {
        let mut report = report(1, 1.0, 0.02, 1);
        let run = &mut report.runs[0];
        run.seconds = 2.0;
        run.timeline.truncate(2);
        for (point, operations) in run.timeline.iter_mut().zip(operations) {
            point.operations = operations;
        }
        run.throughput_ops = operations.iter().sum::<u64>() as f64 / 2.0;
        report
    };
    let (first, second) = (report_with([100_000, 101_000]), report_with([94_000, 95_000]));
    let comparison = Diff::between(&first, &second);
    let verdicts: Vec<_> = comparison.differences.iter().map(|d| d.verdict).collect();
    assert!(!verdicts.is_empty() && verdicts.iter().all(|call| *call == Call::Open));
}

/// The verdict on outages; each report has one run per outage.
fn outage_verdict(before: &[Option<f64>], after: &[Option<f64>]) -> Option<Call> {
    let report_with = |outages: &[Option<f64>]| {
        let repetitions = u32::try_from(outages.len()).unwrap();
        let mut report = report(repetitions, 1.0, 0.02, 1);
        for (run, outage_ms) in report.runs.iter_mut().zip(outages) {
            run.faults = vec![FaultReport {
                kind: "kill".into(),
                target: "leader".into(),
                node: Some(1),
                at_s: 3.0,
                outage_ms: *outage_ms,
                ..FaultReport::default()
            }];
        }
        report
    };
    let comparison = Diff::between(&report_with(before), &report_with(after));
    let mut differences = comparison.differences.into_iter();
    let outage = differences.find(|difference| difference.metric == "outage");
    outage.map(|outage| outage.verdict)
}

/// One run is unchanged, so the interval extends from it to the others.
#[test]
fn service_that_does_not_come_back_in_four_of_five_runs_is_worse() {
    let after = [None, None, None, None, Some(300.0)];
    assert_eq!(outage_verdict(&[Some(300.0); 5], &after), Some(Call::Worse));
}

#[test]
fn difference_within_the_variation_between_runs_is_inconclusive() {
    let (short_outage, long_outage) = (Some(300.0), Some(3_000.0));
    let (before, after) = (
        [short_outage, short_outage, short_outage, long_outage, long_outage],
        [long_outage, long_outage, long_outage, short_outage, short_outage],
    );
    assert_eq!(outage_verdict(&before, &after), Some(Call::Open));
}

/// A report of searches that found these rates, each ended by a step for this reason, and of runs at the full rate.
fn search_report(rates: &[Option<f64>], reason: &str) -> Report {
    let repetitions = u32::try_from(rates.len()).unwrap();
    let mut report = report(repetitions, 1.0, 0.02, 1);
    for (run, rate) in report.runs.iter_mut().zip(rates) {
        (run.mode, run.rate_percent, run.rate) = (Loop::Open, Some(100), *rate);
    }
    let search = |(repetition, rate): (u32, &Option<f64>)| Search {
        algorithm: "raft".into(),
        repetition,
        bound_us: 10_000,
        rate: *rate,
        steps: vec![SearchStep {
            rate: rate.unwrap_or(100.0) * 1.05,
            throughput_ops: 100.0,
            p99_us: 12_000,
            is_sustained: false,
            failure: Some(match reason {
                STARVED_REASON => Failure::Inconclusive,
                _ => Failure::Violated,
            }),
            reason: reason.into(),
        }],
    };
    report.searches = (0..).zip(rates).map(search).collect();
    report
}

const SLOW_REASON: &str = "p99 is 12000 µs";
const STARVED_REASON: &str = "starved: free clients sent up to 5000 µs late";

/// Other programs were busy for a moment, which must not hide that the system has become slower.
#[test]
fn starved_attempt_does_not_hide_a_proven_regression() {
    let verdicts = |before: &Report, after: &Report| search_verdicts(before, after).0;
    let five_searches = |rate| search_report(&[Some(rate); 5], SLOW_REASON);
    let mut slower_report = five_searches(3_000.0);
    slower_report.searches[4].steps[0].failure = Some(Failure::Inconclusive);
    assert_eq!(verdicts(&five_searches(5_000.0), &slower_report), [Call::Worse]);

    let single_search = |rate| search_report(&[Some(rate)], SLOW_REASON);
    let mut slower_report = single_search(950.0);
    let mut starved_step = slower_report.searches[0].steps[0].clone();
    (starved_step.rate, starved_step.failure) = (1_000.0, Some(Failure::Inconclusive));
    slower_report.searches[0].steps[0].rate = 1_050.0;
    slower_report.searches[0].steps.push(starved_step);
    assert_eq!(verdicts(&single_search(5_000.0), &slower_report), [Call::Worse]);
    assert_eq!(verdicts(&single_search(1_200.0), &slower_report), [], "it may hold 1,050");
}

#[test]
fn search_that_no_longer_finds_a_rate_fails_the_comparison() {
    let invalidations = |before, after, reason| {
        let (before, after) =
            (search_report(&[before], SLOW_REASON), search_report(&[after], reason));
        Diff::invalidated(&before, &after)
    };
    let messages = invalidations(Some(5_000.0), None, SLOW_REASON);
    assert_eq!(messages.len(), 1);
    assert!(messages[0].starts_with("raft: a search found no rate"));
    let messages = invalidations(Some(5_000.0), None, STARVED_REASON);
    assert!(
        messages[0].starts_with("raft: a search could not measure")
            && messages[0].contains(STARVED_REASON),
        "{messages:?}"
    );
    assert!(invalidations(None, Some(5_000.0), SLOW_REASON).is_empty());
    assert!(invalidations(None, None, SLOW_REASON).is_empty(), "it was so before");
    let (before, mut after) =
        (search_report(&[Some(5_000.0)], SLOW_REASON), search_report(&[None], SLOW_REASON));
    after.runs[0].nodes += 2;
    let invalidations = Diff::invalidated(&before, &after);
    assert!(invalidations.is_empty(), "more nodes hold less");
}

/// The verdicts on the searched rate, and the number of other metrics compared.
fn search_verdicts(first: &Report, second: &Report) -> (Vec<Call>, usize) {
    let comparison = Diff::between(first, second);
    let (rate_changes, other_metrics): (Vec<_>, Vec<_>) =
        comparison.differences.iter().partition(|difference| difference.metric == "highest rate");
    (rate_changes.iter().map(|rate| rate.verdict).collect(), other_metrics.len())
}

/// A search run's throughput is just the requested rate, and its latency depends on that rate.
#[test]
fn searches_compare_the_rate_once_and_latencies_only_at_equal_rates() {
    let single_search = |rate| search_report(&[Some(rate)], SLOW_REASON);
    let compare_rates =
        |first, second| search_verdicts(&single_search(first), &single_search(second));
    assert_eq!(compare_rates(5_000.0, 4_560.0), (vec![Call::Open], 0));
    assert_eq!(compare_rates(5_000.0, 8_000.0), (vec![Call::Better], 0));
    assert_eq!(compare_rates(5_000.0, 3_000.0), (vec![Call::Worse], 0));
    let (rate_verdicts, other_metric_count) = compare_rates(5_000.0, 5_000.0);
    assert_eq!(rate_verdicts, [Call::Open]);
    assert!(other_metric_count > 3, "latencies and costs");
    let five_searches = |rate: f64| {
        search_report(&[0.99, 1.0, 1.0, 1.0, 1.01].map(|factor| Some(factor * rate)), SLOW_REASON)
    };
    let compare_rates = |second| search_verdicts(&five_searches(5_000.0), &five_searches(second)).0;
    assert_eq!(compare_rates(4_560.0), [Call::Open], "the resolution of a search");
    assert_eq!(compare_rates(4_200.0), [Call::Worse]);
}

#[test]
fn rate_limited_by_the_clients_is_not_a_regression() {
    let (fast_report, starved_report) = (
        search_report(&[Some(5_000.0)], SLOW_REASON),
        search_report(&[Some(3_000.0)], STARVED_REASON),
    );
    assert_eq!(search_verdicts(&fast_report, &starved_report).0, []);
    let text = Diff::between(&fast_report, &starved_report).render();
    assert!(text.contains("5 000 in the first, at least 3 000 in the second"), "{text}");
    // The second result is a regression from a rate of at least 5,000.
    let (starved_report, slow_report) = (
        search_report(&[Some(5_000.0)], STARVED_REASON),
        search_report(&[Some(3_000.0)], SLOW_REASON),
    );
    assert_eq!(search_verdicts(&starved_report, &slow_report).0, [Call::Worse]);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_longer_outage_is_worse_and_an_unending_outage_is_the_longest() {
    let verdict = |before, after| outage_verdict(&[before], &[after]);
    assert_eq!(verdict(Some(300.0), Some(6_000.0)), Some(Call::Worse));
    assert_eq!(verdict(Some(300.0), None), Some(Call::Worse));
    assert_eq!(verdict(None, Some(300.0)), Some(Call::Better));
    assert_eq!(verdict(Some(300.0), Some(500.0)), Some(Call::Open));
    assert_eq!(verdict(Some(2.0), Some(20.0)), Some(Call::Open));
    assert_eq!(verdict(None, None), None, "neither outage has a known length");
}

#[test]
fn new_failures_aborts_and_memory_are_regressions() {
    for repetitions in [1, 5] {
        let regressions_after = |change: fn(&mut Run)| -> Vec<_> {
            let mut first = report(repetitions, 1.0, 0.02, 1);
            for run in &mut first.runs {
                (run.failed, run.timeouts) = (0, 0);
                run.timeline.clear();
            }
            let mut second = first.clone();
            second.runs.iter_mut().for_each(change);
            Diff::between(&first, &second).worse_by(0.05).map(|change| change.metric).collect()
        };
        assert_eq!(regressions_after(|run| run.failed = 4_000), ["failed or timed out"]);
        assert_eq!(regressions_after(|run| run.timeouts = 4_000), ["failed or timed out"]);
        assert_eq!(regressions_after(|run| run.aborted = 4_000), ["aborted"]);
        assert_eq!(regressions_after(|run| run.rss_bytes_max *= 3), ["memory"]);
        assert!(regressions_after(|run| run.timeouts = 3).is_empty());
    }
}

#[test]
fn missing_algorithm_is_reported_unlike_a_missing_baseline_or_a_new_row() {
    let small_report = report(5, 1.0, 0.02, 1);
    let mut full_report = small_report.clone();
    full_report.runs.extend(
        ["paxos", "echo"]
            .map(|name| Run { algorithm: name.into(), ..small_report.runs[0].clone() }),
    );
    let missing_rows = Diff::between(&full_report, &small_report).missing;
    assert!(matches!(&missing_rows[..], [row] if row.starts_with("paxos")), "{missing_rows:?}");
    assert!(Diff::between(&small_report, &full_report).missing.is_empty());
}

#[test]
fn different_loads_are_named_and_not_compared() {
    let old_report = report(5, 1.0, 0.02, 1);
    let mut new_report = old_report.clone();
    new_report.runs.iter_mut().for_each(|run| run.load.version = 2);
    let diff = Diff::between(&old_report, &new_report);
    assert!(diff.is_empty());
    assert!(diff.render().contains("the loads differ (load version 1 and 2)"));
}

#[test]
fn the_detectable_loss_is_where_the_verdict_changes() {
    for (repetitions, noise, section_count) in
        [(1, 0.02, 1), (1, 0.02, 6), (5, 0.02, 1), (5, 0.4, 6)]
    {
        let mut first = report(repetitions, 1.0, noise, 1);
        first.runs.iter_mut().for_each(|run| run.timeline.clear());
        let diff_with_loss = |loss: f64| {
            let mut second = first.clone();
            for run in &mut second.runs {
                run.throughput_ops *= (1.0 - loss).max(0.01);
                run.latency_us.p50 = (run.latency_us.p50 as f64 * (1.0 + loss)) as u64;
            }
            Diff::between_sections(&first, &second, section_count)
        };
        let unchanged = diff_with_loss(0.0);
        for metric in 0..2 {
            let loss = unchanged.differences[metric].detectable_loss.unwrap();
            assert!(unchanged.render().contains(&percent(loss)));
            let verdicts = [0.98, 1.02]
                .map(|factor| diff_with_loss(factor * loss).differences[metric].verdict);
            assert_eq!(verdicts, [Call::Open, Call::Worse], "{repetitions} runs, loss {loss}");
        }
    }
}

#[test]
fn a_median_that_jumps_from_the_reads_to_the_writes_is_no_regression() {
    let mixed = |p50, read_p50| {
        let mut report = report(1, 1.0, 0.0, 1);
        let run = &mut report.runs[0];
        run.latency_us.p50 = p50;
        run.reads_us = Some(Latency { p50: read_p50, ..run.latency_us });
        run.writes_us = Some(Latency { p50: 800, ..run.latency_us });
        report
    };
    let regression_count = |second| Diff::between(&mixed(200, 150), &second).worse_by(0.05).count();
    assert_eq!(regression_count(mixed(700, 150)), 0);
    assert_eq!(regression_count(mixed(700, 600)), 1);
    let diff = Diff::between(&mixed(700, 150), &mixed(700, 600));
    let losses: Vec<_> = diff.worse_by(0.05).map(|change| (change.metric, change.loss)).collect();
    assert_eq!(losses, [("read p50", 3.0)], "the mixed median hides this loss");
}
