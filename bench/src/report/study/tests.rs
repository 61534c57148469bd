use super::{Experiment, Study, Topic};
use crate::report::model::{
    Environment, FaultReport, InDoubt, Latency, NodeCost, Outage, Progress, Report, Run, Setting,
    Site, SiteOutage,
};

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

fn sustained(variant: &str, clients: u32, throughput_ops: f64) -> Run {
    Run { clients, throughput_ops, sustained: true, ..run(variant, |_| {}) }
}

#[test]
fn a_peak_comes_from_full_runs_and_needs_a_valid_run_with_twice_the_clients() {
    let answer_with = |doubled| {
        let lucky_probe = run("raft", |run| run.throughput_ops = 900.0);
        answer(Topic::Peak, [lucky_probe, sustained("raft", 256, 500.0), doubled])
    };
    let mut doubled = sustained("raft", 512, 540.0);
    assert_eq!(answer_with(doubled.clone()), "Peak writes/s: raft 500.");
    doubled.verdict.valid = false;
    for doubled in [doubled, sustained("raft", 512, 560.0)] {
        assert!(answer_with(doubled).contains("May do more with more clients: raft."));
    }
}

#[test]
fn resilience_leaves_out_the_failover_and_does_not_take_invalid_for_stopped() {
    let paused = |name, operations: [u64; 3], is_valid| {
        run(name, |run| {
            run.seconds = 3.0;
            run.condition = Some("paused".into());
            run.faults = vec![FaultReport::default()];
            run.progress = Some(Progress { step_ms: 1_000, operations: operations.into() });
            run.verdict.valid = is_valid;
        })
    };
    let healthy_runs = ["raft", "twophase", "paxos"].map(|name| run(name, |_| {}));
    let paused_runs = [
        paused("raft", [50, 0, 900], true),
        paused("twophase", [50, 0, 0], true),
        paused("paxos", [0; 3], false),
    ];
    let experiment = experiment(Topic::Resilience, healthy_runs.into_iter().chain(paused_runs));
    let answer = experiment.answer().unwrap();
    assert!(answer.columns[1].cells.iter().map(|cell| &cell.text).eq(["90 %", "0 %", "invalid"]));
    assert_eq!(
        answer.text,
        "Serving under every condition: raft. Stopped: twophase (paused). Invalid runs: paxos."
    );
}

fn at_sites(variant: &str, means_ms: &[f64]) -> Run {
    let site = |ms: &f64| {
        let latency = Some(Latency { mean: ms * 1e3, ..Latency::default() });
        Site { latency_us: latency, writes_us: latency, ..Site::default() }
    };
    run(variant, |run| {
        run.sites = means_ms.iter().map(site).collect();
        run.throughput_ops = means_ms.iter().map(|ms| 1e3 / ms).sum();
    })
}

#[test]
fn the_fastest_site_does_not_decide_the_rank() {
    let runs = [at_sites("raft", &[1.0, 200.0, 249.0]), at_sites("paxos", &[100.0; 3])];
    let sentence = &experiment(Topic::Regions, runs).report.conclusions()[0];
    assert!(sentence.starts_with("paxos (100.00 ms as the mean of the sites) leads"), "{sentence}");
    assert!(sentence.contains("factor of 1.50"), "{sentence}");
}

#[test]
fn locality_names_the_shares_between_which_sticky_paxos_overtakes() {
    for (leader_ms, expected) in [
        (175.0, "overtakes raft (175 ms) between 50 % (220 ms) and 90 % (160 ms)."),
        (100.0, "is behind raft (100 ms) even at 90 % (160 ms)."),
        (300.0, "is ahead of raft (300 ms) already at 50 % (220 ms)."),
    ] {
        let sticky_runs = [(0.5, 220.0), (0.9, 160.0)].map(|(share, ms)| {
            let mut run = at_sites("paxos:sticky=on", &[ms]);
            run.load.site_keys = Some(share);
            run
        });
        let text = answer(
            Topic::Locality,
            sticky_runs.into_iter().chain([at_sites("raft", &[leader_ms])]),
        );
        assert!(text.ends_with(expected), "{text}");
    }
}

#[test]
fn the_terminal_warns_of_sticky_paxos_that_was_measured_cold() {
    let text = |keys| {
        let mut run = Run { keys, warmup_s: 2.0, ..at_sites("paxos:sticky=on", &[100.0]) };
        run.add_caveats(0.0);
        Study::new("study", &[experiment(Topic::Latency, [run.clone(), run])]).to_text()
    };
    assert_eq!(text(10_000).matches("warning: first writes").count(), 1);
    assert!(!text(100).contains("warning"));
}

#[test]
fn a_failover_across_regions_lasts_until_the_last_site_is_served() {
    let outage = |ms| Some(Outage { ms: Some(ms) });
    let sites = [100.0, 700.0].map(|ms| SiteOutage {
        name: String::new(),
        writes: outage(ms),
        reads: None,
    });
    let fault =
        FaultReport { writes: outage(100.0), sites: sites.into(), ..FaultReport::default() };
    let runs = [run("paxos", |run| run.faults = vec![fault])];
    assert!(answer(Topic::Failover { downtime_ms: 1_500 }, runs).ends_with("paxos 700 ms."));
}

#[test]
fn the_overview_fits_a_terminal_and_survives_the_json_of_a_report() {
    let names = ["paxos", "multipaxos", "raft", "twophase", "threephase:mode=quorum"];
    let peaks =
        names.into_iter().flat_map(|name| [256, 512].map(|clients| sustained(name, clients, 1e6)));
    let timed = |name, p50| run(name, |run| run.writes_us = latency(p50));
    let livelock =
        Run { livelocked: true, throughput_ops: 0.0, ..run("paxos:backoff=none", |_| {}) };
    let leader = run("raft", |run| run.per_operation.retries = Some(0.0));
    let with_unserved_clients = |name, fairness| {
        run(name, |run| {
            run.fairness = Some(fairness);
            run.verdict.reasons.push("unserved: some clients".into());
        })
    };
    let experiments = [
        experiment(Topic::Peak, peaks),
        experiment(Topic::Latency, [timed("paxos:sticky=on", 400), timed("paxos", 800)]),
        experiment(
            Topic::Contention { timeout_ms: 2_000 },
            [
                livelock,
                with_unserved_clients("paxos", 0.87),
                leader,
                with_unserved_clients("twophase", 0.125),
            ],
        ),
    ];
    let overview = Study::new("study", &experiments).overview().unwrap();
    let rows: Vec<_> = super::rows(&overview.answer()).collect();
    assert_eq!(rows[0], ["paxos", "1 000 000", "800 µs", "0 µs", "1 000", "0 (livelock)"]);
    assert_eq!([&rows[1][5], &rows[2][5]], ["–", "needs no back-off"]);
    assert_eq!(rows[3][4], "1 000 (unfair)");
    let text = overview.to_text();
    assert!(text.contains("- Unfair: "), "{text}");
    assert_eq!(overview.warnings(), ["warning: unserved: some clients (paxos)"]);
    assert!(
        text.lines().count() <= 24 && text.lines().all(|line| line.chars().count() <= 100),
        "{text}"
    );
    let report = Report { overview: Some(Box::new(overview)), ..experiments[1].report.clone() };
    let report: Report = serde_json::from_str(&report.to_json()).unwrap();
    assert!(report.to_text().starts_with(&text));
    assert_eq!(report.to_html().split("<details>").next().unwrap().matches("<svg").count(), 3);
}

#[test]
fn warnings_comparisons_and_the_csv_name_the_condition() {
    use crate::report::{compare::Diff, csv};
    let paused = run("raft", |run| {
        run.condition = Some("paused".into());
        run.verdict.reasons.push("slow".into());
    });
    let report = experiment(Topic::Resilience, [paused, sustained("paxos", 8, 1e3)]).report;
    assert_eq!(super::warnings(&report.runs), ["warning: slow (raft, paused)"]);
    assert!(Diff::between(&report, &report).render().contains("raft, paused, 3 × "));
    let table = csv::render_runs(&report);
    assert!(table.contains(",paused,") && table.contains(",sustained"), "{table}");
}

#[test]
fn the_overview_has_no_p90_of_fewer_than_ten_writes() {
    for (operations, expected) in [(9, "–"), (10, "910 µs")] {
        let writes_us = Some(Latency { p50: 500, p90: 912, p99: 12_000, ..Latency::default() });
        let report =
            experiment(Topic::Latency, [Run { operations, writes_us, ..run("raft", |_| {}) }])
                .report;
        let overview = super::Overview::new(report.clone(), report.clone(), report);
        assert_eq!(super::rows(&overview.answer()).next().unwrap()[3], expected);
    }
}

fn with_conflicts(variant: &str, share: f64, throughput_ops: f64) -> Run {
    run(variant, |run| {
        run.load.conflicts = Some(share);
        run.swept = vec![Setting::Conflicts];
        run.throughput_ops = throughput_ops;
    })
}

#[test]
fn the_hot_key_is_a_share_of_the_rate_without_conflicts_and_names_its_options() {
    let any_coordinator = "twophase:coordinator=any";
    let at_rate = |variant, rate| run(variant, |run| run.throughput_ops = rate);
    let mut livelock = Run { livelocked: true, ..at_rate(any_coordinator, 0.0) };
    livelock.options.insert("backoff".into(), "none".into());
    let names = ["raft", "twophase", "paxos"];
    let mut experiments = [
        experiment(Topic::Peak, names.map(|name| at_rate(name, 114_680.0))),
        experiment(Topic::Latency, names.map(|name| at_rate(name, 1.0))),
        experiment(
            Topic::Contention { timeout_ms: 2_000 },
            [
                at_rate("raft", 364.0),
                at_rate(any_coordinator, 66.0),
                livelock,
                at_rate("paxos", 30.0),
            ],
        ),
        experiment(
            Topic::Conflicts,
            [
                with_conflicts("raft", 0.5, 100.0),
                with_conflicts("raft", 0.0, 360.0),
                with_conflicts(any_coordinator, 0.0, 213.0),
            ],
        ),
    ];
    experiments[2].report.command = "cargo xtask cluster --timeout=2000ms".into();
    let overview = Study::new("study", &experiments).overview().unwrap();
    let answer = overview.answer();
    let rows: Vec<_> = super::rows(&answer).collect();
    assert_eq!([&rows[0][1], &rows[0][4]], ["110 000", "no clear loss"]);
    assert_eq!(rows[1][4..], ["30 %", "0 % (livelock)"]);
    assert_eq!(rows[2][4], "–", "its rate without conflicts is unknown");
    for condition in ["coordinator=any is set for twophase", "no-wait locks", "timeout 2000ms"] {
        assert!(answer.text.contains(condition), "{}", answer.text);
    }
}

#[test]
fn conflicts_are_columns_and_their_chart_is_not_folded_away() {
    let runs = [(0.0, 200.0), (0.1, 150.0), (1.0, 28.0)];
    let runs = runs.map(|(share, rate)| with_conflicts("paxos", share, rate));
    let experiments = [experiment(Topic::Conflicts, runs)];
    let answer = experiments[0].answer().unwrap();
    assert_eq!(answer.text, "Rate kept with 100 % conflicts: paxos 14 %.");
    assert!(super::rows(&answer).eq([["paxos", "200", "150", "28"]]));
    let page = Study::new("study", &experiments).to_html();
    assert!(page.split("<details").next().unwrap().contains("by conflicts"));
}

#[test]
fn the_overview_orders_only_what_its_rounds_resolve() {
    let rounds = |name: &'static str, latencies: [u64; 4]| {
        (0..).zip(latencies).map(move |(repetition, p50)| Run {
            repetition,
            writes_us: latency(p50),
            throughput_ops: 1e6 / p50 as f64,
            ..run(name, |_| {})
        })
    };
    let runs = rounds("paxos", [4_000, 4_200, 3_900, 4_100])
        .chain(rounds("multipaxos", [2_100, 2_100, 1_200, 2_200]))
        .chain(rounds("raft", [1_300, 1_300, 2_000, 1_400]));
    let report = experiment(Topic::Latency, runs).report;
    let text = super::Overview::new(report.clone(), report.clone(), report).answer().text;
    let expected = "Throughput: raft ≈ multipaxos > paxos. Latency: raft ≈ multipaxos < paxos.";
    assert!(text.contains(expected), "{text}");
}

/// A run in a sweep of nodes, in which node 1 has this CPU time per operation, and the others 10 µs.
fn sized(nodes: u32, has_sites: bool, first_cpu_us: f64) -> Run {
    let cost = |node| NodeCost {
        node,
        cpu_us: Some(if node == 1 { first_cpu_us } else { 10.0 }),
        ..NodeCost::default()
    };
    Run {
        nodes,
        cpu_per_node: Some(0.2),
        swept: vec![Setting::Nodes],
        sites: vec![Site::default(); if has_sites { nodes as usize } else { 0 }],
        per_node: (1..=nodes as u16).map(cost).collect(),
        throughput_ops: 2e5 / first_cpu_us,
        ..run("paxos", |_| {})
    }
}

#[test]
fn a_cluster_size_has_one_row_and_one_line_for_each_way_to_spread_the_work() {
    let runs =
        [sized(3, false, 20.0), sized(7, false, 40.0), sized(3, true, 10.0), sized(7, true, 10.0)];
    let experiments = [experiment(Topic::Size, runs)];
    let answer = experiments[0].answer().unwrap();
    let expected =
        "0.2 cores per node (not ranked): paxos 50 %, paxos (clients at all nodes) 100 %.";
    assert!(answer.text.ends_with(expected), "{}", answer.text);
    assert!(super::rows(&answer).eq([
        ["paxos", "10 000", "5 000", "40 %"],
        ["paxos, clients at all nodes", "20 000", "20 000", "14 %"]
    ]));
    let page = Study::new("study", &experiments).to_html();
    let open_part = page.split("<details").next().unwrap();
    assert_eq!(open_part.matches("aria-label=\"Busiest node: CPU time").count(), 1);
    assert!(page.contains("Who does the work") && !page.contains("Median latency by"));
}

#[test]
fn a_cluster_size_names_the_rows_that_the_shared_cores_have_limited() {
    let mut runs =
        [sized(3, false, 20.0), sized(7, false, 40.0), sized(3, true, 10.0), sized(7, true, 20.0)];
    runs[3].verdict.reasons.push("saturated: nodes and clients used up the cores".into());
    let text = experiment(Topic::Size, runs).answer().unwrap().text;
    assert!(text.ends_with("on separate machines: paxos (clients at all nodes)."), "{text}");
}

#[test]
fn the_busiest_node_is_marked_unless_a_cost_is_unknown() {
    let mut run = sized(3, false, 20.0);
    let text = |run: &Run| experiment(Topic::Size, [run.clone()]).report.to_text();
    assert!(text(&run).contains("20.0 µs*, 10.0 µs, 10.0 µs"), "{}", text(&run));
    run.per_node[2].cpu_us = None;
    assert!(text(&run).contains("20.0 µs, 10.0 µs, –"), "{}", text(&run));
}

#[test]
fn runs_with_a_cpu_limit_are_no_repetitions_of_others_and_are_not_ranked_by_latency() {
    use crate::report::{group::groups, model::Loop};
    let unlimited = Run { mode: Loop::Open, rate: Some(1e3), ..run("raft", |_| {}) };
    let limited = Run { cpu_per_node: Some(0.2), ..unlimited.clone() };
    let at_two_sites = Run { cpu_per_node: Some(0.2), ..at_sites("raft", &[1.0, 2.0]) };
    let report = experiment(Topic::Size, [unlimited, limited, at_two_sites]).report;
    let ranks: Vec<_> = groups(&report).iter().map(crate::report::labels::rank_cell).collect();
    assert_eq!(ranks, ["#1 by p99", "not ranked", "#1"]);
}
