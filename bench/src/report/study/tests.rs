use super::{Experiment, Study, Topic};
use crate::report::model::{Environment, FaultReport, InDoubt, Latency, Outage, Report, Run, Site};

fn latency(p50: u64) -> Option<Latency> {
    Some(Latency { p50, ..Latency::default() })
}

/// A valid run of a variant with at most one option.
fn run(variant: &str, customize: impl FnOnce(&mut Run)) -> Run {
    let (algorithm, option) = variant.split_once(':').unwrap_or((variant, ""));
    let option = option.split_once('=').map(|(name, value)| (name.into(), value.into()));
    let mut run = Run {
        algorithm: algorithm.into(),
        options: option.into_iter().collect(),
        nodes: 3,
        clients: 8,
        seconds: 10.0,
        operations: 10_000,
        throughput_ops: 1_000.0,
        ..Run::default()
    };
    run.verdict.valid = true;
    customize(&mut run);
    run
}

fn experiment(topic: Topic, runs: impl IntoIterator<Item = Run>) -> Experiment {
    let report = Report::new(String::new(), Environment::default(), runs.into_iter().collect());
    Experiment { topic: Some(topic), ..Experiment::new("name", "Title", "Question?", report) }
}

fn answer(topic: Topic, runs: impl IntoIterator<Item = Run>) -> String {
    experiment(topic, runs).answer().unwrap().text
}

#[test]
fn latency_is_answered_in_latencies_for_all_five_in_any_order() {
    let mut runs = [
        ("paxos", 2_000),
        ("multipaxos", 1_050),
        ("raft", 1_000),
        ("twophase", 1_500),
        ("threephase:mode=quorum", 2_500),
    ]
    .map(|(name, microseconds)| {
        run(name, |run| {
            (run.writes_us, run.writes_only) = (latency(microseconds), name.contains("phase"))
        })
    });
    let expected = "Median write: raft 1.00 ms ≈ multipaxos 1.05 ms < paxos 2.00 ms; \
                    twophase 1.50 ms < threephase 2.50 ms.";
    assert_eq!(answer(Topic::Latency, runs.clone()), expected);
    runs.reverse();
    assert_eq!(answer(Topic::Latency, runs), expected);
}

#[test]
fn every_output_opens_with_the_answer_and_names_invalid_runs() {
    let runs = [
        run("raft", |_| {}),
        run("raft", |run| (run.clients, run.throughput_ops) = (64, 20_000.0)),
        run("paxos", |run| (run.clients, run.verdict.valid) = (64, false)),
    ];
    let experiments = [experiment(Topic::Throughput, runs)];
    let study = Study::new("study", &experiments);
    let expected = "Writes/s with 64 clients: raft 20 000. Invalid runs: paxos.";
    assert!(study.to_text().starts_with(&format!("- Title. {expected}")));
    let json: serde_json::Value = serde_json::from_str(&study.to_json()).unwrap();
    assert_eq!(json["answers"]["name"], expected);
    let page = study.to_html();
    let ordered_fragments =
        ["raft 20\u{a0}000.", "class=\"bars\"", "<details>", "class=\"conclusions\""];
    assert!(ordered_fragments.map(|part| page.find(part).expect(part)).is_sorted());
    assert_eq!(answer(Topic::Size, []), "Nothing was measured.");
}

#[test]
fn failover_counts_endless_outages_and_ignores_kills_that_left_nothing_in_doubt() {
    let run_with_kills = |name, kills: [(Option<f64>, u64); 3]| {
        let fault = |(ms, transactions)| FaultReport {
            writes: Some(Outage { ms }),
            in_doubt: Some(InDoubt { transactions, locks: transactions, ms }),
            ..FaultReport::default()
        };
        run(name, |run| run.faults = kills.map(fault).into())
    };
    let runs = [
        run_with_kills("paxos", [(Some(10.0), 0), (None, 0), (None, 0)]),
        run_with_kills("raft", [(Some(200.0), 0); 3]),
        run_with_kills("twophase", [(Some(0.0), 0), (Some(0.0), 0), (Some(1_600.0), 4)]),
        run_with_kills("threephase:bound=40ms", [(Some(400.0), 4); 3]),
    ];
    assert_eq!(
        answer(Topic::Failover { downtime_ms: 1_500 }, runs),
        "Write outage, median of 3 kills: raft 200 ms < paxos until the end. Locks in doubt, with a \
         restart after 1.5 s: threephase:bound=40ms 400 ms < twophase 1.60 s."
    );
}

#[test]
fn a_livelock_is_blamed_on_missing_backoff_only_if_backoff_prevented_it() {
    let answer_with = |other_livelocks| {
        let runs = [
            run("paxos", |run| run.livelocked = other_livelocks),
            run("paxos:backoff=none", |run| run.livelocked = true),
        ];
        answer(Topic::Contention { timeout_ms: 2_000 }, runs)
    };
    assert!(answer_with(false).ends_with("timeout of 2 s: only without back-off."));
    assert!(answer_with(true).ends_with("timeout of 2 s: paxos and paxos:backoff=none."));
}

#[test]
fn regions_count_equally_and_the_answer_names_the_leaders_region() {
    let site = |microseconds| Site { writes_us: latency(microseconds), ..Site::default() };
    let raft = run("raft", |run| {
        (run.regions, run.sites) = (vec!["<b>".into()], vec![site(20_000), site(200_000)])
    });
    let experiments = [experiment(Topic::Regions, [raft])];
    let study = Study::new("study", &experiments);
    assert!(study.to_text().contains("leader in <b>: raft 110 ms."));
    assert!(study.to_html().contains("leader in &lt;b&gt;"));
}
