use super::*;

fn sample() -> Report {
    serde_json::from_str(include_str!("../../../testdata/report.json")).unwrap()
}

fn run() -> Run {
    sample().runs.swap_remove(0)
}

fn report_of(runs: impl Iterator<Item = Run>) -> Report {
    Report { runs: runs.collect(), ..sample() }
}

/// Both algorithms reach the requested rate.
#[test]
fn an_open_loop_is_ranked_by_latency() {
    let run_with = |algorithm: &str, throughput_ops, p99| {
        let mut run = Run {
            algorithm: algorithm.into(),
            mode: Loop::Open,
            rate: Some(2_000.0),
            throughput_ops,
            ..run()
        };
        run.latency_us.p99 = p99;
        run
    };
    let runs = [run_with("paxos", 2_000.1, 20_000), run_with("raft", 2_000.0, 2_000)];
    let report = report_of(runs.into_iter());
    let ranks: Vec<_> = groups(&report).iter().map(RunGroup::rank_label).collect();
    let expected = ["#2 by p99", "#1 by p99"].map(|rank| Some(rank.to_owned()));
    assert_eq!(ranks, expected);
}

#[test]
fn failures_in_few_repetitions_are_shown() {
    let report_with = |timeouts: [u64; 5]| {
        let runs =
            (0..).zip(timeouts).map(|(repetition, timeouts)| Run { repetition, timeouts, ..run() });
        report_of(runs)
    };
    let few_timeouts = report_with([0, 0, 0, 64, 512]);
    for text in [few_timeouts.to_text(), few_timeouts.plain_html()] {
        assert!(text.contains("up to 512"), "{text}");
    }
    assert!(few_timeouts.to_text().contains("up to 512 timed out"));
    assert!(report_with([0, 0, 7, 64, 512]).to_text().contains(" 7 timed out"));
    assert!(!report_with([0; 5]).to_text().contains("timed out"));
}

/// A group of runs with these throughputs.
fn repeated_runs<'a>(algorithm: &'a str, ops: &'a [f64]) -> impl Iterator<Item = Run> + 'a {
    (0..).zip(ops).map(move |(repetition, ops)| Run {
        algorithm: algorithm.into(),
        repetition,
        throughput_ops: *ops,
        ..run()
    })
}

fn ranks(runs: impl Iterator<Item = Run>) -> Vec<Option<usize>> {
    let report = report_of(runs);
    groups(&report).iter().map(|group| group.rank).collect()
}

#[test]
fn single_runs_that_differ_within_noise_share_a_rank() {
    let single_run_ranks = |ops: [f64; 4]| {
        let names = ["paxos", "raft", "multipaxos", "etcd"];
        let runs = names.into_iter().zip(ops);
        let runs = runs.flat_map(|(name, ops)| repeated_runs(name, &[ops]).collect::<Vec<_>>());
        ranks(runs).into_iter().flatten().collect::<Vec<_>>()
    };
    assert_eq!(single_run_ranks([29_673.0, 28_815.0, 9_000.0, 8_900.0]), [1, 1, 3, 3]);
    // Each is close to the next one, and the last far from the first.
    assert_eq!(single_run_ranks([70.0, 85.0, 100.0, 60.0]), [3, 1, 1, 3]);
}

#[test]
fn five_repetitions_show_a_small_difference_unless_the_rounds_disagree() {
    let pair_ranks = |paxos_ops: &[f64], raft_ops: &[f64]| {
        ranks(repeated_runs("paxos", paxos_ops).chain(repeated_runs("raft", raft_ops)))
    };
    let faster = [104.0, 105.0, 106.0, 107.0, 108.0];
    let slower = [99.0, 100.0, 101.0, 102.0, 103.0];
    assert_eq!(pair_ranks(&slower, &faster), [Some(2), Some(1)]);
    assert_eq!(pair_ranks(&slower[..4], &faster), [Some(1); 2]);
    let noisier = [105.0, 100.0, 107.0, 99.0, 101.0];
    assert_eq!(pair_ranks(&noisier, &faster), [Some(1); 2]);
}

#[test]
fn winning_every_round_is_a_lead_although_the_machine_drifts() {
    let slower: Vec<_> = (0..20).map(|round| 8_000.0 + 400.0 * f64::from(round)).collect();
    let gains = [1.02, 1.11, 1.06, 1.04, 1.9].into_iter().cycle();
    let mut faster: Vec<_> = slower.iter().zip(gains).map(|(ops, gain)| ops * gain).collect();
    let pair_ranks = |faster: &[f64]| {
        ranks(repeated_runs("twophase", faster).chain(repeated_runs("threephase", &slower)))
    };
    assert_eq!(pair_ranks(&faster), [Some(1), Some(2)]);
    faster.reverse();
    assert_eq!(pair_ranks(&faster), [Some(1); 2], "the same figures in other rounds");
}

#[test]
fn one_slow_run_of_the_leader_does_not_promote_a_beaten_algorithm() {
    let runs = || {
        repeated_runs("raft", &[44_000.0, 44_100.0, 43_900.0, 44_200.0, 16_500.0])
            .chain(repeated_runs("multipaxos", &[43_000.0, 43_100.0, 42_900.0, 43_200.0, 42_800.0]))
            .chain(repeated_runs("paxos", &[17_000.0, 16_900.0, 17_100.0, 16_800.0, 17_200.0]))
    };
    assert_eq!(ranks(runs()), [Some(1), Some(1), Some(3)]);
    let text = report_of(runs()).conclusions().concat();
    assert!(text.contains("multipaxos beats paxos") && !text.contains("raft beats"), "{text}");
}

#[test]
fn equal_algorithms_are_rarely_ranked_apart() {
    use rand_distr::{Distribution, LogNormal};
    let mut rng = rand_pcg::Pcg64::new(1, 1);
    let noise = LogNormal::new(10.0, 0.1).unwrap();
    let names = ["a", "b", "c", "d", "e"].into_iter();
    let mut report = report_of(names.flat_map(|name| repeated_runs(name, &[0.0; 5])));
    let separated_trials = (0..400).filter(|_| {
        for run in &mut report.runs {
            run.throughput_ops = noise.sample(&mut rng);
        }
        groups(&report).iter().any(|group| group.rank != Some(1))
    });
    // 5 % and two standard deviations. Without the correction it would be about 30 %.
    let separated_trials = separated_trials.count();
    assert!(separated_trials <= 28, "{separated_trials} of 400");
}

/// The interval of three runs covers the true median in three of four cases.
#[test]
fn interval_shows_its_run_count_and_is_a_plain_range_for_few_runs() {
    let ops = [9.0, 10.0, 11.0, 10.0, 10.0, 10.0, 10.0];
    let (range, interval) = ("the range of the runs", "the 95 % interval of the median");
    for (run_count, expected_phrase, absent_phrase) in [(3, range, interval), (7, interval, range)]
    {
        let report = report_of(repeated_runs("raft", &ops[..run_count]));
        for text in [report.to_text(), report.plain_html()] {
            assert!(text.contains(&format!("], {run_count} runs")), "{text}");
            assert!(text.contains(expected_phrase) && !text.contains(absent_phrase), "{text}");
        }
    }
    let single_run_text = report_of(repeated_runs("raft", &ops[..1])).to_text();
    assert!(!single_run_text.contains("in brackets"), "{single_run_text}");
}

#[test]
fn open_loop_with_failures_is_ranked_by_its_completed_share() {
    let run_with = |algorithm: &str, timeouts, p99| {
        let mut run = Run {
            algorithm: algorithm.into(),
            mode: Loop::Open,
            rate: Some(2_000.0),
            operations: 10_000,
            timeouts,
            failed: 0,
            aborted: 0,
            ..run()
        };
        run.latency_us.p99 = p99;
        run
    };
    let runs = [
        run_with("paxos", 5_000, 2_000),
        run_with("raft", 500, 9_000),
        run_with("multipaxos", 0, 9_000),
    ];
    let report = report_of(runs.into_iter());
    let ranks: Vec<_> = groups(&report).iter().filter_map(RunGroup::rank_label).collect();
    assert_eq!(ranks, ["#3 by operations not done", "#2 by operations not done", "#1 by p99"]);
}

/// Two- and three-phase commit only write.
#[test]
fn loads_with_different_read_ratios_are_distinct() {
    let run_with =
        |algorithm: &str, read_ratio| Run { algorithm: algorithm.into(), read_ratio, ..run() };
    let mixed_report = report_of([run_with("raft", 0.29), run_with("twophase", 0.0)].into_iter());
    let text = mixed_report.to_text();
    assert!(text.contains("B, 29 % reads"), "{text}");
    assert!(!mixed_report.plain_html().contains("All under the same load"));
    let uniform_report = report_of([run_with("raft", 0.9), run_with("paxos", 0.9)].into_iter());
    let page = uniform_report.plain_html();
    assert!(page.contains("All under the same load") && page.contains("90 % reads"));
}

#[test]
fn read_p99_needs_enough_reads() {
    let shows_read_p99 = |read_ratio| {
        let mut run = Run { read_ratio, ..run() };
        run.reads_us = Some(Latency { p99: 777_000, ..run.latency_us });
        run.writes_us = Some(run.latency_us);
        let multipaxos_run = Run { algorithm: "multipaxos".into(), ..run.clone() };
        let page = report_of([run, multipaxos_run].into_iter()).plain_html();
        page.contains(&micros(777_000.0))
    };
    assert!(shows_read_p99(0.25));
    assert!(!shows_read_p99(0.0001));
}
