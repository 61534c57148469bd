//! How often `compare --fail-above 5` is wrong about reports of five algorithms with seeded noise.

use super::{Diff, Distribution, LogNormal, Pcg64, Report, SAMPLE_REPORT_JSON};
use rand::RngExt;

const ALGORITHMS: [&str; 5] = ["paxos", "multipaxos", "raft", "twophase", "threephase"];

/// Relative standard deviations of a machine's speed.
#[derive(Clone, Copy)]
struct Noise {
    /// Between reports. No repetition reveals it.
    report: f64,
    /// Shared by the runs of a round.
    round: f64,
    run: f64,
    /// The probability that another program halves the speed of a run.
    disturbance_probability: f64,
}

const LOW_NOISE: Noise =
    Noise { report: 0.005, round: 0.01, run: 0.015, disturbance_probability: 0.0 };
const TYPICAL_NOISE: Noise =
    Noise { report: 0.01, round: 0.02, run: 0.05, disturbance_probability: 0.0 };
const HIGH_NOISE: Noise =
    Noise { report: 0.02, round: 0.05, run: 0.1, disturbance_probability: 0.03 };

/// A report in which the first `slowed_count` algorithms have lost 10 % of their speed.
fn random_report(noise: Noise, round_count: u32, slowed_count: usize, rng: &mut Pcg64) -> Report {
    let random_factor =
        |sigma: f64, rng: &mut Pcg64| LogNormal::new(0.0, sigma).unwrap().sample(rng);
    let mut report: Report = serde_json::from_str(SAMPLE_REPORT_JSON).unwrap();
    let template_run = std::mem::take(&mut report.runs).swap_remove(0);
    let machine_speed = random_factor(noise.report, rng);
    for repetition in 0..round_count {
        let round_speed = machine_speed * random_factor(noise.round, rng);
        for (index, algorithm) in ALGORITHMS.into_iter().enumerate() {
            let mut speed = round_speed * random_factor(noise.run, rng);
            speed *= if index < slowed_count { 0.9 } else { 1.0 };
            speed *= if rng.random_bool(noise.disturbance_probability) { 0.5 } else { 1.0 };
            let mut run = template_run.clone();
            (run.algorithm, run.repetition) = (algorithm.into(), repetition);
            run.throughput_ops *= speed;
            run.latency_us.p50 = (1e3 / speed * random_factor(0.03, rng)) as u64;
            run.latency_us.p99 = (5e3 / speed * random_factor(0.15, rng)) as u64;
            run.latency_us.p999 = (15e3 / speed * random_factor(0.4, rng)) as u64;
            run.per_operation.cpu_us *= random_factor(0.05, rng) / speed.sqrt();
            run.per_operation.messages *= random_factor(0.05, rng);
            run.per_operation.syncs *= random_factor(0.05, rng);
            run.rss_bytes_max = (5e7 * random_factor(0.1, rng)) as u64;
            run.idle_cores = Some(0.005 * random_factor(0.3, rng));
            run.timeouts = (20.0 * random_factor(1.0, rng)) as u64;
            report.runs.push(run);
        }
    }
    report
}

/// How many of 200 comparisons fail.
fn count_failed_comparisons(noise: Noise, round_count: u32, slowed_count: usize) -> usize {
    let mut rng = Pcg64::new(1, 1);
    let failures = (0..200).filter(|_| {
        let [first, second] = [0, slowed_count]
            .map(|slowed_count| random_report(noise, round_count, slowed_count, &mut rng));
        Diff::between(&first, &second).worse_by(0.05).count() > 0
    });
    let failures = failures.count();
    println!(
        "noise {}, {round_count} rounds, {slowed_count} slowed: {failures} of 200 fail",
        noise.run
    );
    failures
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn at_most_five_percent_of_comparisons_without_a_change_fail() {
    let cases = [
        (LOW_NOISE, 5),
        (TYPICAL_NOISE, 1),
        (TYPICAL_NOISE, 5),
        (TYPICAL_NOISE, 10),
        (HIGH_NOISE, 5),
        (HIGH_NOISE, 10),
    ];
    let failure_counts =
        cases.map(|(noise, round_count)| count_failed_comparisons(noise, round_count, 0));
    assert!(failure_counts.iter().all(|count| *count <= 10), "{failure_counts:?}");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn steady_loss_of_ten_percent_is_found() {
    let cases = [(LOW_NOISE, 5, 1), (TYPICAL_NOISE, 10, 5), (TYPICAL_NOISE, 25, 1)];
    let failure_counts = cases.map(|(noise, round_count, slowed_count)| {
        count_failed_comparisons(noise, round_count, slowed_count)
    });
    assert!(failure_counts.iter().all(|count| *count >= 180), "{failure_counts:?}");
    assert!(count_failed_comparisons(TYPICAL_NOISE, 5, 5) >= 140);
}
