//! The table of the comparison with etcd: medians, ratios and floors.

use super::real::Load;
use bench::{
    report::model::{PerOperation, Run},
    statistics::median,
};
use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

/// The fully optimised Cargo profile.
const MEASURE: &str = "measure";
/// The width of the terminal that the table must fit.
const COLUMNS: u16 = 120;

/// The result of one repetition.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Figures {
    ops: f64,
    p50_us: f64,
    p99_us: f64,
    /// CPU time of all three nodes per operation. `NaN` if a node did not report it.
    cpu_us: f64,
    /// The highest peak resident memory of any node. `NaN` if a node did not report it.
    rss_mib: f64,
}

impl Figures {
    fn median(turns: &[Self]) -> Self {
        let of = |part: fn(&Self) -> f64| {
            let parts: Vec<f64> = turns.iter().map(part).collect();
            // Skipping unknown values would bias the result.
            let are_known = parts.iter().all(|part| !part.is_nan());
            median(&parts).filter(|_| are_known).unwrap_or(f64::NAN)
        };
        Self {
            ops: of(|turn| turn.ops),
            p50_us: of(|turn| turn.p50_us),
            p99_us: of(|turn| turn.p99_us),
            cpu_us: of(|turn| turn.cpu_us),
            rss_mib: of(|turn| turn.rss_mib),
        }
    }

    /// Formats the figures, with ratios to `peer` if given.
    fn cell(&self, peer: Option<&Self>) -> String {
        let shown = |number: f64, decimals: usize| match number.is_nan() {
            true => "–".to_owned(),
            false => format!("{number:.decimals$}"),
        };
        let line = |name: &str, of: fn(&Self) -> f64, unit: &str| {
            let ratio = peer.map(|peer| format!(" ({}×)", shown(of(self) / of(peer), 2)));
            format!(
                "{name}{} {unit}{}",
                shown(of(self), 0),
                ratio.unwrap_or_default()
            )
        };
        let lines = [
            line("", |figures| figures.ops, "/s"),
            line("p50 ", |figures| figures.p50_us, "µs"),
            line("p99 ", |figures| figures.p99_us, "µs"),
            line("CPU ", |figures| figures.cpu_us, "µs"),
            line("RSS ", |figures| figures.rss_mib, "MiB"),
        ];
        lines.join("\n")
    }
}

/// The figures of one repetition or the medians of several, or why they are invalid.
type Cell = Result<Figures, String>;

/// The medians of the repetitions. One invalid repetition invalidates the cell, because skipping it
/// would bias the result.
pub(super) fn of_turns(turns: Vec<Cell>) -> Cell {
    let valid: Result<Vec<_>, _> = turns.into_iter().collect();
    valid.map(|turns| Figures::median(&turns))
}

/// All systems under one load.
pub(super) struct Row {
    pub(super) load: Load,
    /// Etcd first, and the baseline last.
    pub(super) cells: Vec<Cell>,
    /// The most operations per second that the disk can log for three nodes, if that was measured.
    pub(super) disk_ops: Option<f64>,
}

/// Formats the table, the reasons for invalid cells, and the Cargo profile of our nodes and
/// clients.
pub(super) fn table(names: &[String], rows: &[Row], profile: &str) -> String {
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_width(COLUMNS);
    let title = "3 real nodes".to_owned();
    table.set_header(std::iter::once(&title).chain(names));
    let mut notes = String::new();
    for Row {
        load,
        cells,
        disk_ops,
    } in rows
    {
        let peer = cells[0].as_ref().ok();
        let mut row = vec![load.title().replace(", ", "\n")];
        for (column, (name, cell)) in names.iter().zip(cells).enumerate() {
            row.push(match cell {
                Ok(figures) => figures.cell(peer.filter(|_| column > 0)),
                Err(why) => {
                    notes.push_str(&format!("invalid: {name}, {}: {why}\n", load.title()));
                    "invalid".to_owned()
                }
            });
        }
        if let (Some(floor), Some(ops)) = (row.last_mut(), disk_ops) {
            floor.push_str(&format!("\ndisk {ops:.0} /s"));
        }
        // An empty line separates the rows.
        row.iter_mut().for_each(|cell| cell.push('\n'));
        table.add_row(row);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    notes.push_str(
        "all on one machine, with fsync; CPU: of all nodes per operation; RSS: the largest peak; in parentheses: ratio to etcd\n\
         floor: one node that only receives, syncs, applies and replies; disk: its bandwidth, shared by three logs\n",
    );
    notes.push_str(&format!(
        "ours is built with the Cargo profile `{profile}`, etcd as its makers deliver it\n"
    ));
    if profile != MEASURE {
        notes.push_str(&format!(
            "for figures to publish: cargo run --profile {MEASURE} --package xtask -- peers\n"
        ));
    }
    format!("{table}\n{notes}")
}

pub(super) fn figures(run: &Run) -> Cell {
    if !run.verdict.valid {
        // Reasons for invalidity come before warnings.
        let why = run.verdict.reasons.first();
        return Err(why.map_or_else(|| "no reason was given".to_owned(), Clone::clone));
    }
    // All costs are zero if any is missing.
    let is_reported = run.per_operation != PerOperation::default();
    Ok(Figures {
        ops: run.throughput_ops,
        p50_us: run.latency_us.p50 as f64,
        p99_us: run.latency_us.p99 as f64,
        cpu_us: match is_reported {
            true => run.per_operation.cpu_us,
            false => f64::NAN,
        },
        rss_mib: match run.rss_bytes_max {
            0 => f64::NAN,
            bytes => bytes as f64 / f64::from(1 << 20),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::{
        super::real::{BUSY, LOADS, report},
        *,
    };
    use bench::report::model::{Environment, Report};
    use serde_json::Value;
    use std::path::Path;

    fn row(load: usize, cells: Vec<Cell>) -> Row {
        let (load, disk_ops) = (LOADS[load], None);
        Row {
            load,
            cells,
            disk_ops,
        }
    }

    #[test]
    fn the_widest_row_fits_the_terminal_unwrapped_and_shows_the_floors() {
        let of = |ops, figure| Figures {
            ops,
            p50_us: figure,
            p99_us: figure,
            cpu_us: figure,
            rss_mib: 1_000.0,
        };
        let ours = Ok(of(100_000.0, 999_999.0));
        let mut row = row(
            7,
            vec![Ok(of(1_000.0, 999_999.0)), ours.clone(), ours.clone(), ours],
        );
        row.disk_ops = Some(69.0);
        let names = [
            "etcd 3.4.23, no TLS",
            "multipaxos, TLS",
            "raft, TLS",
            "floor: one node",
        ];
        let text = table(&names.map(str::to_owned), &[row], "release");
        let fits = |line: &str| line.chars().count() <= COLUMNS.into();
        assert!(text.lines().all(fits), "{text}");
        assert_eq!(text.matches("p99 999999 µs (1.00×)").count(), 3, "{text}");
        assert!(text.contains("disk 69 /s"), "{text}");
    }

    /// A line of output from the etcd load generator.
    const ANSWER: &str = r#"{"algorithm":"etcd","nodes":3,"clients":16,"loop":"closed","rate":null,"payload":256,
        "durability":"fsync","link":null,"seed":7,"repetition":0,"keys":10000,"zipf":0.0,"read_ratio":0.0,
        "warmup_s":0.7,"placement":"same host","seconds":2.0,"operations":9000,"failed":0,"aborted":0,"timeouts":0,
        "throughput_ops":4500.5,
        "latency_us":{"min":900,"mean":3555.5,"p50":3400,"p90":4800,"p99":7100,"p999":9900,"max":12000},
        "service_us":{"min":900,"mean":3555.5,"p50":3400,"p90":4800,"p99":7100,"p999":9900,"max":12000},
        "reads_us":null,
        "writes_us":{"min":900,"mean":3555.5,"p50":3400,"p90":4800,"p99":7100,"p999":9900,"max":12000},
        "stages_us":null,"histogram":"HISTFAAAAAB4nAMAAAAAAQ==",
        "per_operation":{"messages":null,"bytes":null,"syncs":null,"cpu_us":310.5},"rss_bytes_max":null,
        "timeline":[{"second":0,"operations":4500,"p50":3400,"p99":7100,"max":12000}],"faults":[],"check":null,
        "verdict":{"valid":true,"reasons":[]},"in_flight":16.0}"#;

    #[test]
    fn the_report_ranks_etcd_beside_our_nodes_and_has_no_cost_that_it_does_not_tell() {
        let etcd: Run = serde_json::from_str(ANSWER).expect("it is a run");
        let known = figures(&etcd).expect("it is valid");
        assert_eq!((known.ops, known.cpu_us), (4500.5, 310.5));
        let mut raft = etcd.clone();
        (raft.algorithm, raft.throughput_ops) = ("raft".to_owned(), 9_000.0);
        raft.per_operation.messages = 4.25;
        let report = report(Environment::here(Path::new("/"), BUSY), vec![etcd, raft]);
        let text = report.to_text();
        for (name, rank) in [(" etcd ", "#2"), (" raft ", "#1")] {
            let mut rows = text.lines().filter(|line| line.starts_with('│'));
            let row = rows.find(|line| line.contains(name));
            assert!(row.is_some_and(|row| row.contains(rank)), "{text}");
        }
        let written = report.to_json();
        let value: Value = serde_json::from_str(&written).expect("it is JSON");
        let costs = &value["runs"][0]["per_operation"];
        assert!(costs["messages"].is_null() && costs["syncs"].is_null());
        assert_eq!(costs["cpu_us"], 310.5);
        assert!(serde_json::from_str::<Report>(&written).is_ok());
    }

    #[test]
    fn ratios_are_taken_of_medians() {
        let turn = |ops, p50_us| Figures {
            ops,
            p50_us,
            p99_us: 3.0 * p50_us,
            cpu_us: 2.0 * p50_us,
            rss_mib: 80.0,
        };
        let ours = Figures::median(&[turn(900.0, 50.0), turn(1_000.0, 40.0), turn(10.0, 90.0)]);
        let theirs = turn(300.0, 100.0);
        assert_eq!(
            ours.cell(Some(&theirs)),
            "900 /s (3.00×)\np50 50 µs (0.50×)\np99 150 µs (0.50×)\nCPU 100 µs (0.50×)\nRSS 80 MiB (1.00×)"
        );
    }

    #[test]
    fn costs_that_a_node_did_not_tell_are_unknown_and_not_zero() {
        let sample = include_str!("../../../bench/testdata/report.json");
        let mut report: Report = serde_json::from_str(sample).expect("a report");
        let known = figures(&report.runs[0]).expect("it is valid");
        report.runs[0].per_operation = PerOperation::default();
        report.runs[0].rss_bytes_max = 0;
        let unknown = figures(&report.runs[0]).expect("it is valid");
        for figures in [unknown, Figures::median(&[known, unknown, known])] {
            let cell = figures.cell(Some(&known));
            assert!(cell.ends_with("CPU – µs (–×)\nRSS – MiB (–×)"), "{cell}");
        }
    }

    /// On some machines every open-loop run is invalid.
    #[test]
    fn an_invalid_run_marks_its_cell_and_leaves_the_others() {
        let sample = include_str!("../../../bench/testdata/report.json");
        let report: Report = serde_json::from_str(sample).expect("a report");
        let good = report.runs[0].clone();
        let mut starved = good.clone();
        starved.verdict.valid = false;
        starved.verdict.reasons = vec!["starved: free clients sent late".to_owned()];
        let turns = |last: &Run| of_turns([&good, &good, last].map(figures).to_vec());
        let names = ["etcd", "multipaxos", "raft"].map(str::to_owned);
        let rows = [1, 4].map(|load| {
            let multipaxos = turns(if load == 4 { &starved } else { &good });
            row(load, vec![turns(&good), multipaxos, turns(&good)])
        });
        let text = table(&names, &rows, MEASURE);
        assert_eq!(text.matches("p50 5003 µs").count(), 5, "{text}");
        let why =
            "invalid: multipaxos, 64 clients, 1000 /s, 256 B: starved: free clients sent late\n";
        assert!(text.contains(why), "{text}");
        // An invalid peer cell yields no ratios.
        let rows = [row(0, vec![turns(&starved), turns(&good), turns(&good)])];
        let text = table(&names, &rows, MEASURE);
        assert!(text.contains("10000 /s") && !text.contains('×'), "{text}");
    }

    /// Etcd is fully optimised, whereas `cargo xtask` favours build speed.
    #[test]
    fn the_table_says_how_our_nodes_were_built_and_how_to_build_them_for_a_comparison() {
        let quick = table(&[], &[], "release");
        assert!(quick.contains("profile `release`"), "{quick}");
        assert!(quick.contains("--profile measure"), "{quick}");
        let full = table(&[], &[], "measure");
        assert!(full.contains("profile `measure`"), "{full}");
        assert!(!full.contains("--profile"), "{full}");
    }
}
