//! Tests of how tables and pages present runs.

mod drawings;
mod files;

use super::{
    model::{CheckReport, Report, Run},
    *,
};
use crate::recorder::{Kind, Outcome, Recorder, Sample, Window};
use std::time::Duration;

fn sample() -> Report {
    serde_json::from_str(include_str!("../../testdata/report.json")).unwrap()
}

/// The rows of the tables in a terminal's text.
fn rows(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| line.starts_with('│'))
}

fn histogram() -> String {
    let second = Duration::from_secs(1);
    let mut recorder = Recorder::new(Window {
        warmup: Duration::ZERO,
        measured: second,
        timeout: second,
    });
    for i in 1..=1_000 {
        let (intended, ended) = (Duration::ZERO, Duration::from_micros(i));
        let kind = Kind::Write;
        let outcome = Outcome::Done;
        recorder.record(&Sample {
            intended,
            started: intended,
            ended,
            kind,
            outcome,
        });
    }
    recorder.measured().histogram
}

/// One valid run, its baseline, one that misses its rate, one that broke a safety property.
fn report() -> Report {
    let mut report = sample();
    let good = Run {
        histogram: histogram(),
        ..report.runs[0].clone()
    };
    let echo = Run {
        algorithm: "echo".into(),
        throughput_ops: 40_000.0,
        ..good.clone()
    };
    let mut late = Run {
        histogram: histogram(),
        ..report.runs[1].clone()
    };
    late.throughput_ops = 99_999.0;
    let mut wrong = Run {
        algorithm: "paxos".into(),
        throughput_ops: 77_777.0,
        ..good.clone()
    };
    let detail = "a stale read <of key 1>".into();
    wrong.check = Some(CheckReport {
        kind: "linearizable".into(),
        operations: 9,
        ok: false,
        detail,
    });
    wrong.verdict.valid = false;
    wrong.verdict.reasons = vec!["not linearizable: a stale read <of key 1>".into()];
    report.runs = vec![good, echo, late, wrong];
    report
}

#[test]
fn runs_with_different_group_counts_are_distinct_measurements() {
    let mut report = sample();
    let text = report.to_json();
    assert!(!text.contains("groups"), "one group is not mentioned");
    report.runs[0].split = Split::Groups(48);
    let text = report.to_json();
    assert!(
        text.contains("\"placement\": \"same host\",\n      \"groups\": 48"),
        "{text}"
    );
    let read: Report = serde_json::from_str(&text).unwrap();
    assert_eq!(read.runs[0], report.runs[0]);
    assert_eq!(read.runs[0].title(), "raft, 48 groups");
    let comparison = compare::Diff::between(&sample(), &read);
    assert!(comparison.is_empty(), "{comparison:?}");
}

#[test]
fn idle_cpu_time_has_a_json_field_and_a_table_column() {
    let (old, mut report) = (sample(), sample());
    let run = &mut report.runs[0];
    run.idle_cores = Some(0.0153);
    assert_eq!(old.runs[0].idle_cores, None);
    let text = report.to_json();
    assert!(text.contains("\"idle_cores\": 0.0153"), "{text}");
    assert!(!text.contains("idle: "), "{text}");
    let read: Report = serde_json::from_str(&text).unwrap();
    assert_eq!(read, report);
    let table = report.to_text();
    assert!(
        table.contains("when idle: raft 1.5 % of a core\n"),
        "{table}"
    );
    assert!(
        !table.contains("idle: all nodes"),
        "it is no warning: {table}"
    );
    assert!(!old.to_text().contains("when idle"));
    // It is compared only if both reports have it.
    let idle = |old: &Report, new: &Report| {
        let comparison = compare::Diff::between(old, new);
        let mut differences = comparison.differences.into_iter();
        differences.find(|difference| difference.metric == "idle CPU")
    };
    assert!(idle(&old, &report).is_none());
    let mut worse = report.clone();
    worse.runs[0].idle_cores = Some(0.5);
    assert!(idle(&report, &worse).is_some());
}

#[test]
fn page_loads_no_external_resources() {
    let page = report().plain_html();
    for reference in [
        "http:", "https:", "//", "<script", "<link", "@import", "url(",
    ] {
        assert!(!page.contains(reference), "{reference}");
    }
    assert!(page.contains("prefers-color-scheme: dark"));
    assert_eq!(page.matches("<svg").count(), 3);
    assert_eq!(
        page.matches("aria-label=").count(),
        3 + 4,
        "charts and tables have names"
    );
}

/// Several loads result from `cluster --clients 8,64` and from joined reports.
#[test]
fn invalid_load_is_named_among_several() {
    let mut report = report();
    report.runs.truncate(1);
    let mut other = report.runs[0].clone();
    (other.clients, other.verdict.valid) = (8, false);
    other.verdict.reasons = vec!["starved: free clients".into()];
    report.runs.push(other);
    let told = |report: &Report, name: &str| {
        let line = format!("invalid: {name}, repetition 0: starved");
        report.to_text().contains(&line) && report.plain_html().contains(name)
    };
    assert!(told(&report, "raft, 8 clients closed"));
    report.runs[1].payload = 64;
    let whole = "raft, 8 clients closed, 64 B, 25 % reads, zipf 0.5";
    assert!(told(&report, whole));
    report.runs.remove(0);
    assert!(told(&report, "raft"));
}

#[test]
fn a_warning_names_its_runs_unless_it_is_for_all() {
    let mut report = report();
    let run = |algorithm: &str, clients, repetition, warnings: &[&str]| {
        let mut run = Run {
            algorithm: algorithm.into(),
            clients,
            repetition,
            ..report.runs[0].clone()
        };
        run.verdict.reasons = warnings.iter().map(|told| (*told).to_owned()).collect();
        run
    };
    let runs = vec![
        run("raft", 1, 0, &["all", "one of raft", "both of a load"]),
        run("raft", 1, 1, &["all", "both of a load"]),
        run("raft", 8, 0, &["all"]),
        run("paxos", 8, 0, &["all", "paxos alone"]),
        run("echo", 8, 0, &[]),
    ];
    report.runs = runs;
    let (table, page) = (report.to_text(), report.plain_html());
    assert!(table.contains("\nwarning: all\n"), "{table}");
    assert!(page.contains(">raft, paxos: all<"), "{page}");
    for told in [
        "raft, 1 clients closed, repetition 0: one of raft",
        "raft, 1 clients closed: both of a load",
        "paxos: paxos alone",
    ] {
        assert!(table.contains(&format!("\nwarning: {told}\n")), "{table}");
        assert!(page.contains(&format!(">{told}<")), "{page}");
    }
}

#[test]
fn the_page_shows_command_environment_faults_and_verdicts() {
    let page = report().plain_html();
    for shown in [
        "cargo xtask cluster --algorithm raft",
        "0123456789ab-dirty",
        "kill leader",
        "oversubscribed: 5 busy processes on 2 cores",
        "rate: 0.0 operations a second",
        "a stale read &lt;of key 1&gt;",
    ] {
        assert!(page.contains(shown), "{shown}");
    }
}

#[test]
fn a_run_that_broke_a_safety_property_publishes_no_figures() {
    let report = report();
    for text in [report.plain_html(), report.to_text()] {
        assert!(!text.contains("77 777"), "{text}");
        assert!(text.contains("a stale read"));
    }
}

#[test]
fn invalid_runs_and_baselines_are_shown_and_never_ranked() {
    let text = report().to_text();
    let line = |name: &str| {
        let found = rows(&text).find(|line| line.contains(name));
        found
            .unwrap_or_else(|| panic!("{name} in {text}"))
            .to_owned()
    };
    assert!(line(" raft ").contains("#1"), "{text}");
    for name in [" echo ", " twophase ", " paxos "] {
        assert!(!line(name).contains('#'), "{text}");
    }
    assert!(line(" twophase ").contains("invalid"), "{text}");
    assert!(line(" twophase ").contains("99 999"), "{text}");
    assert!(
        text.contains("oversubscribed: 5 busy processes on 2 cores"),
        "{text}"
    );
}

#[test]
fn repetitions_are_one_row_with_an_interval() {
    let mut report = report();
    let run = report.runs[0].clone();
    let again = |repetition, throughput_ops| Run {
        repetition,
        throughput_ops,
        ..run.clone()
    };
    report.runs = vec![again(0, 9_000.0), again(1, 10_000.0), again(2, 11_000.0)];
    let text = report.to_text();
    assert_eq!(
        rows(&text).filter(|row| row.contains(" raft ")).count(),
        text.matches('┌').count(),
        "one row in each part of the table: {text}"
    );
    assert!(text.contains("10 000 [9 000, 11 000]"), "{text}");
}

/// An open loop with an outage of one second.
fn stalled() -> Report {
    let mut report = report();
    let mut run = report.runs[0].clone();
    (run.mode, run.rate) = (model::Loop::Open, Some(2_000.0));
    (run.latency_us.p99, run.service_us.p99) = (812_000, 2_900);
    run.faults.truncate(1);
    run.faults[0].recovery = Some(model::Recovery {
        detect_ms: Some(251.0),
        elect_ms: Some(10.0),
        commit_ms: Some(151.0),
        catch_up_ms: None,
        resolution_ms: 6.0,
    });
    report.runs = vec![run];
    report
}

#[test]
fn response_and_service_time_of_an_open_loop_stand_side_by_side() {
    let report = stalled();
    let said = "p99 counted from the intended start is 812.00 ms, from the sending 2.90 ms: 280 times, 2.4 \
                orders of magnitude";
    let text = report.to_text();
    assert!(
        text.contains("service p99") && text.contains("2.90 ms"),
        "{text}"
    );
    assert!(text.contains(said), "{text}");
    let page = report.plain_html();
    assert!(
        page.contains(said) && page.contains("the sending"),
        "{page}"
    );
    // In a closed loop both times are the same, so there is no sentence.
    let mut closed = report;
    closed.runs[0].rate = None;
    assert!(!closed.to_text().contains("orders of magnitude"));
    assert!(!closed.plain_html().contains("the sending"));
}

#[test]
fn outage_is_reported_by_phase() {
    let report = stalled();
    let said = "kill leader (node 1) at 3.00 s: detect 251 ms, elect 10 ms, first commit 151 ms (known to 6 ms)";
    assert!(report.to_text().contains(said));
    let page = report.plain_html();
    for cell in [
        "\"outage\">412 ms</td>",
        "\"detect\">251 ms</td>",
        "\"elect\">10 ms</td>",
        "\"first commit\">151 ms</td>",
        "\"catch-up\">–</td>",
    ] {
        assert!(page.contains(cell), "{cell}");
    }
}

#[test]
fn outages_and_failures_are_those_of_all_repetitions() {
    let mut report = stalled();
    let run = report.runs[0].clone();
    let again = |repetition, outage_ms, timeouts| {
        let mut run = Run {
            repetition,
            timeouts,
            ..run.clone()
        };
        run.faults[0].outage_ms = outage_ms;
        run
    };
    let slow = again(0, Some(900.0), 700);
    report.runs = vec![
        slow.clone(),
        again(1, Some(300.0), 20),
        again(2, Some(310.0), 30),
    ];
    let text = report.to_text();
    assert!(
        text.contains(" 310 ms") && !text.contains(" 900 ms"),
        "{text}"
    );
    assert!(text.contains(" 30 timed out"), "{text}");
    report.runs = vec![slow, again(1, None, 20), again(2, None, 30)];
    let text = report.to_text();
    assert!(text.contains("> 5000 ms"), "{text}");
}

/// The outage was observed for five seconds; its end is unknown.
#[test]
fn unfinished_outage_has_its_observed_length() {
    let mut report = stalled();
    report.runs[0].faults[0].outage_ms = None;
    let (text, page) = (report.to_text(), report.plain_html());
    assert!(text.contains("> 5000 ms"), "{text}");
    assert!(page.contains("\"outage\">&gt; 5000 ms</td>"), "{page}");
    report.runs[0].faults[0].recovery = None;
    assert!(report.plain_html().contains("&gt; 5000 ms"));
}

/// Its target was down already, or the run was over.
#[test]
fn fault_that_was_not_injected_has_no_outage() {
    for why in [model::FaultReport::NO_TARGET, model::FaultReport::TOO_LATE] {
        let mut report = stalled();
        let fault = &mut report.runs[0].faults[0];
        (fault.outage_ms, fault.recovery) = (None, None);
        fault.detail = Some(format!("it was never injected: {why}"));
        // Older releases wrote only this text.
        let report: Report = serde_json::from_str(&report.to_json()).unwrap();
        let (text, page) = (report.to_text(), report.plain_html());
        assert!(!text.contains("> 5000 ms"), "{text}");
        assert!(!page.contains("&gt; 5000 ms"), "{page}");
    }
}

#[test]
fn aborted_run_is_marked_and_has_no_figures() {
    let mut report = stalled();
    let mut run = report.runs[0].clone();
    (run.throughput_ops, run.repetition) = (f64::NAN, 1);
    (run.operations, run.timeouts, run.timeline) = (0, 0, Vec::new());
    run.verdict.valid = false;
    run.verdict.reasons = vec!["broke off: node 2 has ended".into()];
    report.runs = vec![run];
    for text in [report.to_text(), report.plain_html()] {
        assert!(text.contains("broke off: node 2 has ended"), "{text}");
        assert!(
            !text.contains("5000 ms") && !text.contains(">0</span>"),
            "{text}"
        );
    }
}

#[test]
fn searches_are_listed_best_first_and_their_runs_are_not_ranked() {
    let mut report = report();
    let run = report.runs[0].clone();
    let share = |algorithm: &str, share, p99| {
        let mut run = Run {
            algorithm: algorithm.into(),
            share: Some(share),
            rate: Some(100.0 * f64::from(share)),
            mode: model::Loop::Open,
            ..run.clone()
        };
        (run.latency_us.p50, run.latency_us.p99) = (400, p99);
        run
    };
    report.runs = vec![
        share("paxos", 50, 900),
        share("raft", 50, 700),
        share("raft", 100, 9_000),
    ];
    let search = |algorithm: &str, rate| model::Search {
        algorithm: algorithm.into(),
        repetition: 0,
        bound_us: 10_000,
        rate: Some(rate),
        steps: vec![model::SearchStep {
            rate: 2.0 * rate,
            throughput_ops: rate,
            p99_us: 70_000,
            held: false,
            why: "p99 is 70000 µs".into(),
        }],
    };
    report.searches = vec![search("paxos", 5_000.0), search("raft", 10_000.0)];
    let text = report.to_text();
    assert!(text.contains("ops/s with p99 within 10.00 ms"), "{text}");
    let place = |what: &str| {
        text.rfind(what)
            .unwrap_or_else(|| panic!("{what} in {text}"))
    };
    assert!(place(" raft ") < place(" paxos "), "{text}");
    assert!(
        text.contains("\nraft: 20 000 /s did not hold: p99 is 70000 µs\n"),
        "{text}"
    );
    assert!(text.contains("400 µs, 700 µs"), "{text}");
    assert!(!text.contains('#') && text.contains("of search"), "{text}");
    let page = report.plain_html();
    assert!(page.contains("20 000 /s: p99 70.00 ms, did not hold: p99 is 70000 µs"));
}

#[test]
fn slightly_delayed_fault_counts_as_the_same_fault() {
    let mut report = report();
    let mut run = report.runs[0].clone();
    run.faults.truncate(1);
    let at = |algorithm: &str, at_s| {
        let mut run = Run {
            algorithm: algorithm.into(),
            ..run.clone()
        };
        run.faults[0].at_s = at_s;
        run
    };
    report.runs = vec![at("raft", 3.04), at("paxos", 3.06), at("twophase", 5.0)];
    report.runs[1].throughput_ops /= 2.0;
    let ranks = |report: &Report| {
        let text = report.to_text();
        ["#1", "#2"].map(|rank| text.matches(rank).count())
    };
    assert_eq!(ranks(&report), [2, 1]);
    // The fault waited for the previous one, from which this algorithm recovered more slowly.
    report.runs = vec![at("raft", 3.0), at("paxos", 3.7)];
    report.runs[1].throughput_ops /= 2.0;
    assert_eq!(ranks(&report), [2, 0], "an old report does not say so");
    for run in &mut report.runs {
        run.faults[0].planned_s = Some(3.0);
    }
    assert_eq!(ranks(&report), [1, 1]);
    report.runs[1].faults[0].planned_s = Some(3.7);
    assert_eq!(ranks(&report), [2, 0], "other faults");
}

#[test]
fn every_kind_of_invalid_run_is_marked_and_explained_and_the_next_one_leads() {
    let reasons = [
        "starved: free clients",
        "rate: 1 of 2",
        "lost: 3 operations",
    ];
    for reason in reasons {
        let mut report = report();
        let good = report.runs[0].clone();
        let mut bad = Run {
            algorithm: "paxos".into(),
            throughput_ops: 99_999.0,
            ..good.clone()
        };
        bad.verdict = model::Verdict {
            valid: false,
            reasons: vec![reason.into()],
        };
        report.runs = vec![bad, good];
        let text = report.to_text();
        let row = |name: &str| {
            rows(&text)
                .find(|line| line.contains(name))
                .unwrap()
                .to_owned()
        };
        assert!(row(" paxos ").contains("invalid"), "{text}");
        assert!(row(" raft ").contains("#1"), "{text}");
        assert!(text.contains(&format!("invalid: paxos, repetition 0: {reason}")));
        let page = report.plain_html();
        assert!(page.contains("class=\"invalid\"") && page.contains(reason));
    }
}

#[test]
fn a_preview_has_figures_only_where_something_was_measured() {
    let runs = sample().runs;
    assert!(
        runs[0]
            .preview()
            .starts_with("raft: 10 000 operations/s, p50 "),
        "{}",
        runs[0].preview()
    );
    let mut nothing = runs[0].clone();
    nothing.operations = 0;
    assert_eq!(nothing.preview(), "raft: no operation completed");
}
