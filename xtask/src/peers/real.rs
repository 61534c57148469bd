//! Compares three etcd nodes with three of ours, under the same clients, in alternating runs.

use super::etcd::{self, Etcd};
use crate::{algorithms::Catalogue, cluster, exit_status::DONE, interrupt};
use anyhow::{Context as _, bail};
use bench::{
    report::json::{Environment, PerOperation, Report, Run, SCHEMA, Verdict},
    statistics::median,
};
use comfy_table::{CellAlignment, Table, presets};
use std::{path::Path, process::Command};

/// The workloads: few to many closed-loop clients, a typical fixed rate, and large values.
const LOADS: [Load; 8] = [
    Load::closed(1),
    Load::closed(16),
    Load::closed(128),
    Load::closed(512),
    Load {
        rate: 1_000,
        ..Load::closed(64)
    },
    Load {
        bytes: 4 << 10,
        ..Load::closed(64)
    },
    Load {
        bytes: 64 << 10,
        ..Load::closed(64)
    },
    Load {
        bytes: 1 << 20,
        ..Load::closed(8)
    },
];
const OURS: [&str; 2] = ["multipaxos", "raft"];
/// Repetitions per system and workload. The median is reported.
const TURNS: u32 = 3;
/// The fully optimised Cargo profile.
const MEASURE: &str = "measure";
/// Measured seconds per repetition.
const SECONDS: &str = "2";
/// Busy processes: the nodes of one system, and the clients.
const BUSY: u32 = 4;

/// A client workload.
#[derive(Clone, Copy, Debug)]
struct Load {
    clients: u32,
    /// Total operations per second. Zero means a closed loop.
    rate: u32,
    /// Value size.
    bytes: u32,
}

impl Load {
    /// A closed loop: each client sends its next operation when the previous one completes.
    const fn closed(clients: u32) -> Self {
        Self {
            clients,
            rate: 0,
            bytes: 256,
        }
    }

    fn title(self) -> String {
        let mut title = match self.clients {
            1 => "1 client".to_owned(),
            clients => format!("{clients} clients"),
        };
        if self.rate > 0 {
            title.push_str(&format!(", {} /s", self.rate));
        }
        match self.bytes {
            bytes if bytes < 1 << 10 => title.push_str(&format!(", {bytes} B")),
            bytes if bytes < 1 << 20 => title.push_str(&format!(", {} KiB", bytes >> 10)),
            bytes => title.push_str(&format!(", {} MiB", bytes >> 20)),
        }
        title
    }
}

/// The result of one repetition.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Figures {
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
        let own = format!(
            "{:.0} /s, p50 {:.0} µs, p99 {:.0} µs\nCPU {} µs, RSS {} MiB",
            self.ops,
            self.p50_us,
            self.p99_us,
            shown(self.cpu_us, 0),
            shown(self.rss_mib, 0)
        );
        match peer {
            None => own,
            Some(peer) => format!(
                "{own}\n{:.2} times the rate, {:.2} of its p50, {} of its CPU",
                self.ops / peer.ops,
                self.p50_us / peer.p50_us,
                shown(self.cpu_us / peer.cpu_us, 2)
            ),
        }
    }
}

/// The figures of one repetition or the medians of several, or why they are invalid.
type Cell = Result<Figures, String>;

/// The medians of the repetitions. One invalid repetition invalidates the cell, because skipping it
/// would bias the result.
fn of_turns(turns: Vec<Cell>) -> Cell {
    let valid: Result<Vec<_>, _> = turns.into_iter().collect();
    valid.map(|turns| Figures::median(&turns))
}

/// All systems under one load, etcd first.
type Row = (Load, Vec<Cell>);

/// Runs the comparison, prints the table, writes a report to `directory`, and returns the exit status.
/// `program` is the etcd load generator. After an interruption or error, the table has the
/// completed workloads and the report all completed runs.
///
/// # Errors
/// If etcd does not start or serve.
pub(super) fn show(
    signals: interrupt::Handler,
    catalogue: Catalogue,
    program: &Path,
    directory: Option<&Path>,
) -> anyhow::Result<u8> {
    let names = names()?;
    // Capture this first: the tree may be at another commit when the runs end.
    let environment = cluster::environment(BUSY);
    let (mut rows, mut runs) = (Vec::new(), Vec::new());
    let ended = signals.run(async {
        measure(catalogue, program, &names[0], &mut rows, &mut runs).await?;
        Ok(DONE)
    });
    if !rows.is_empty() {
        let profile = environment.build().1.unwrap_or("unknown");
        crate::output::show!("{}", table(&names, &rows, profile));
    }
    if let Some(directory) = directory.filter(|_| !runs.is_empty()) {
        report(environment, runs).write(directory)?;
        crate::output::eshowln!("report: {}", directory.join("report.html").display());
    }
    ended
}

fn report(environment: Environment, runs: Vec<Run>) -> Report {
    Report {
        schema: SCHEMA,
        command: cluster::command_line(),
        environment,
        runs,
        searches: Vec::new(),
    }
}

fn names() -> anyhow::Result<Vec<String>> {
    let theirs = etcd::version()? + ", no TLS";
    let ours = OURS.map(|name| format!("{name}, TLS"));
    Ok(std::iter::once(theirs).chain(ours).collect())
}

/// Appends each run, and a row per workload, as soon as it is measured. `name` is etcd's column
/// title.
async fn measure(
    catalogue: Catalogue,
    program: &Path,
    name: &str,
    rows: &mut Vec<Row>,
    runs: &mut Vec<Run>,
) -> anyhow::Result<()> {
    for load in LOADS {
        let mut turns = vec![Vec::new(); 1 + OURS.len()];
        for turn in 0..TURNS {
            crate::output::eshowln!("real nodes, {}, turn {} of {TURNS}", load.title(), turn + 1);
            let mut measured = vec![theirs(program, name, load).await?];
            measured.extend(ours(catalogue, load).await?);
            for (turns, mut run) in turns.iter_mut().zip(measured) {
                turns.push(figures(&run));
                run.repetition = turn;
                runs.push(run);
            }
        }
        rows.push((load, turns.into_iter().map(of_turns).collect()));
    }
    Ok(())
}

/// Formats the table, the reasons for invalid cells, and the Cargo profile of our nodes and
/// clients.
fn table(names: &[String], rows: &[Row], profile: &str) -> String {
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    let title = "real nodes; three, fsync, one machine".to_owned();
    table.set_header(std::iter::once(&title).chain(names));
    let mut notes = String::new();
    for (load, cells) in rows {
        let peer = cells[0].as_ref().ok();
        let mut row = vec![load.title()];
        for (column, (name, cell)) in names.iter().zip(cells).enumerate() {
            row.push(match cell {
                Ok(figures) => figures.cell(peer.filter(|_| column > 0)),
                Err(why) => {
                    notes.push_str(&format!("invalid: {name}, {}: {why}\n", load.title()));
                    "invalid".to_owned()
                }
            });
        }
        table.add_row(row);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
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

/// Runs one repetition on etcd, which is stopped again before our nodes run.
async fn theirs(program: &Path, name: &str, load: Load) -> anyhow::Result<Run> {
    let (parent, program) = (cluster::parent(), program.to_owned());
    let measured = tokio::task::spawn_blocking(move || -> anyhow::Result<Run> {
        let etcd = Etcd::start(&parent)?;
        let endpoint = etcd.leader().context("etcd has lost its leader")?;
        let output = Command::new(program)
            .args(["etcd", &endpoint, SECONDS])
            .args([load.bytes, load.clients, load.rate].map(|number| number.to_string()))
            .args(etcd.processes().map(|process| process.to_string()))
            .output()
            .context("starting the etcd load generator")?;
        if !output.status.success() {
            let words = String::from_utf8_lossy(&output.stderr).into_owned();
            bail!("the etcd load generator failed: {words}");
        }
        let run: Run = serde_json::from_slice(&output.stdout)
            .context("reading the result of the etcd load generator")?;
        if run.operations == 0 {
            bail!("etcd completed no operation in {SECONDS} s: there is nothing to compare with");
        }
        Ok(run)
    });
    let mut run = measured.await??;
    run.verdict.reasons.extend(cluster::warnings());
    let begins = Verdict::ANOTHER_SYSTEM;
    run.verdict.reasons.push(format!(
        "{begins}{name}, as its makers deliver it; ours uses TLS, and fewer connections"
    ));
    Ok(run)
}

async fn ours(catalogue: Catalogue, load: Load) -> anyhow::Result<Vec<Run>> {
    let mut line = format!(
        "--algorithm {} --clients {} --duration {SECONDS} --warmup 0.7 --payload {}",
        OURS.join(","),
        load.clients,
        load.bytes
    );
    if load.rate > 0 {
        line.push_str(&format!(" --rate {}", load.rate));
    }
    cluster::runs(&line, catalogue).await
}

fn figures(run: &Run) -> Cell {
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
    use super::*;
    use bench::report::table::render;
    use serde_json::Value;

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
        let text = render(&report);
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
            "900 /s, p50 50 µs, p99 150 µs\nCPU 100 µs, RSS 80 MiB\n\
             3.00 times the rate, 0.50 of its p50, 0.50 of its CPU"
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
            assert!(cell.contains("CPU – µs, RSS – MiB"), "{cell}");
            assert!(cell.ends_with(", – of its CPU"), "{cell}");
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
            (LOADS[load], vec![turns(&good), multipaxos, turns(&good)])
        });
        let text = table(&names, &rows, MEASURE);
        assert_eq!(text.matches("10000 /s, p50 5003 µs").count(), 5, "{text}");
        let why =
            "invalid: multipaxos, 64 clients, 1000 /s, 256 B: starved: free clients sent late\n";
        assert!(text.contains(why), "{text}");
        // An invalid peer cell yields no ratios.
        let rows = [(LOADS[0], vec![turns(&starved), turns(&good), turns(&good)])];
        let text = table(&names, &rows, MEASURE);
        assert!(
            text.contains("10000 /s") && !text.contains("times the rate"),
            "{text}"
        );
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
