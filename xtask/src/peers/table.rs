//! The table of the comparison with other servers: medians, ratios and floors.

use super::real::Load;
use bench::{
    report::model::{PerOperation, Run},
    statistics::median,
};
use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

/// The fully optimised Cargo profile.
const MEASURE_PROFILE: &str = "measure";
/// The width of the terminal that the table must fit.
const TERMINAL_WIDTH: u16 = 120;

/// The result of one repetition.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Figures {
    ops_per_second: f64,
    p50_us: f64,
    p99_us: f64,
    /// CPU time of all three nodes per operation. `NaN` if a node did not report it.
    cpu_us: f64,
    /// The highest peak resident memory of any node. `NaN` if a node did not report it.
    rss_mib: f64,
}

impl Figures {
    fn median(repetitions: &[Self]) -> Self {
        let median_of = |figure_of: fn(&Self) -> f64| {
            let values: Vec<f64> = repetitions.iter().map(figure_of).collect();
            // Skipping unknown values would bias the result.
            let are_known = values.iter().all(|value| !value.is_nan());
            median(&values).filter(|_| are_known).unwrap_or(f64::NAN)
        };
        Self {
            ops_per_second: median_of(|repetition| repetition.ops_per_second),
            p50_us: median_of(|repetition| repetition.p50_us),
            p99_us: median_of(|repetition| repetition.p99_us),
            cpu_us: median_of(|repetition| repetition.cpu_us),
            rss_mib: median_of(|repetition| repetition.rss_mib),
        }
    }

    /// Formats the figures, each with its ratio to the best of `peer_figures`, if there are any.
    fn cells(&self, peer_figures: &[Self]) -> [String; 5] {
        let format_number = |number: f64, decimals: usize| match number.is_nan() {
            true => "–".to_owned(),
            false => format!("{number:.decimals$}"),
        };
        let cell = |figure_of: fn(&Self) -> f64, pick_better: fn(f64, f64) -> f64| {
            let best_peer_figure = peer_figures.iter().map(figure_of).reduce(pick_better);
            let ratio = best_peer_figure.map(|best_peer_figure| {
                format!(" ({}×)", format_number(figure_of(self) / best_peer_figure, 2))
            });
            format_number(figure_of(self), 0) + &ratio.unwrap_or_default()
        };
        [
            cell(|figures| figures.ops_per_second, f64::max),
            cell(|figures| figures.p50_us, f64::min),
            cell(|figures| figures.p99_us, f64::min),
            cell(|figures| figures.cpu_us, f64::min),
            cell(|figures| figures.rss_mib, f64::min),
        ]
    }
}

/// The figures of one repetition or the medians of several, or why they are invalid.
type Cell = Result<Figures, String>;

/// The medians of the repetitions. One invalid repetition invalidates the cell, because skipping it
/// would bias the result.
pub(super) fn median_of_repetitions(repetitions: Vec<Cell>) -> Cell {
    let valid_figures: Result<Vec<_>, _> = repetitions.into_iter().collect();
    valid_figures.map(|repetitions| Figures::median(&repetitions))
}

/// The title of a system, and its result.
pub(super) type SystemResult = (String, Cell);

/// All systems under one load.
pub(super) struct Row {
    pub(super) load: Load,
    pub(super) peer_results: Vec<SystemResult>,
    /// The baseline is last.
    pub(super) our_results: Vec<SystemResult>,
    /// The most operations per second that the disk can log for three nodes, if that was measured.
    pub(super) disk_ops: Option<f64>,
}

/// Formats the table, the reasons for invalid cells, and the Cargo profile of our nodes and
/// clients.
pub(super) fn render_table(rows: &[Row], profile: &str) -> String {
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_width(TERMINAL_WIDTH);
    table.set_header(["3 real nodes", "operations/s", "p50, µs", "p99, µs", "CPU, µs", "RSS, MiB"]);
    let mut notes = String::new();
    for row in rows {
        let title = row.load.title();
        table.add_row([&title]);
        // An invalid peer may have been the best one, so then there are no ratios.
        let peer_figures: Result<Vec<_>, _> =
            row.peer_results.iter().map(|(_, cell)| cell.clone()).collect();
        for (results, peer_figures) in
            [(&row.peer_results, Vec::new()), (&row.our_results, peer_figures.unwrap_or_default())]
        {
            for (name, cell) in results {
                let mut cells = vec![format!("  {name}")];
                match cell {
                    Ok(figures) => cells.extend(figures.cells(&peer_figures)),
                    Err(error) => {
                        notes.push_str(&format!("invalid: {name}, {title}: {error}\n"));
                        cells.push("invalid".to_owned());
                    }
                }
                table.add_row(cells);
            }
        }
        if let Some(ops) = row.disk_ops {
            table.add_row(["  disk", &format!("{ops:.0}")]);
        }
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    notes.push_str(
        "all on one machine, with fsync; CPU: of all nodes per operation; RSS: the largest peak\n\
         in parentheses: ratio to the best other system; --apply-apart: the library's default placement\n\
         etcd also keeps a versioned store on disk; ZooKeeper (with a warm JVM) and ours keep their state in memory\n\
         floor: one node that only receives, syncs, applies and replies; disk: its bandwidth, shared by three logs\n",
    );
    notes.push_str(&format!(
        "ours is built with the Cargo profile `{profile}`, the others as their makers deliver them\n"
    ));
    if profile != MEASURE_PROFILE {
        notes.push_str(&format!(
            "for figures to publish: cargo run --profile {MEASURE_PROFILE} --package xtask -- peers\n"
        ));
    }
    format!("{table}\n{notes}")
}

pub(super) fn figures_of(run: &Run) -> Cell {
    if !run.verdict.valid {
        // Reasons for invalidity come before warnings.
        let reason = run.verdict.reasons.first();
        return Err(reason.map_or_else(|| "no reason was given".to_owned(), Clone::clone));
    }
    // All costs are zero if any is missing.
    let is_reported = run.per_operation != PerOperation::default();
    Ok(Figures {
        ops_per_second: run.throughput_ops,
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
        super::real::{BUSY_PROCESSES, LOADS, build_report},
        *,
    };
    use bench::report::model::{Environment, Report};
    use serde_json::Value;
    use std::path::Path;

    fn row(load_index: usize, cells: Vec<Cell>) -> Row {
        let names =
            ["etcd 3.4.23, no TLS", "multipaxos", "raft, TLS, --apply-apart", "floor: one node"];
        let mut results: Vec<_> = names.map(str::to_owned).into_iter().zip(cells).collect();
        Row {
            load: LOADS[load_index],
            our_results: results.split_off(1),
            peer_results: results,
            disk_ops: None,
        }
    }

    #[test]
    fn the_widest_row_fits_the_terminal_unwrapped_and_shows_the_floors() {
        let figures_with = |ops, figure| Figures {
            ops_per_second: ops,
            p50_us: figure,
            p99_us: figure,
            cpu_us: figure,
            rss_mib: 1_000.0,
        };
        let our_figures = Ok(figures_with(100_000.0, 999_999.0));
        let mut row = row(
            7,
            vec![
                Ok(figures_with(1_000.0, 999_999.0)),
                our_figures.clone(),
                our_figures.clone(),
                our_figures,
            ],
        );
        row.disk_ops = Some(69.0);
        let text = render_table(&[row], "release");
        let fits = |line: &str| line.chars().count() <= TERMINAL_WIDTH.into();
        assert!(text.lines().all(fits), "{text}");
        assert_eq!(text.matches("999999 (1.00×)").count(), 9, "{text}");
        assert!(text.lines().any(|line| line.contains("disk") && line.contains(" 69 ")), "{text}");
    }

    /// A line of output from the etcd load generator.
    const ETCD_RUN_JSON: &str = r#"{"algorithm":"etcd","nodes":3,"clients":16,"loop":"closed","rate":null,"payload":256,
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
    fn the_report_ranks_etcd_beside_our_nodes_and_omits_its_unreported_costs() {
        let etcd_run: Run = serde_json::from_str(ETCD_RUN_JSON).expect("it is a run");
        let measured_figures = figures_of(&etcd_run).expect("it is valid");
        assert_eq!((measured_figures.ops_per_second, measured_figures.cpu_us), (4500.5, 310.5));
        let mut raft_run = etcd_run.clone();
        (raft_run.algorithm, raft_run.throughput_ops) = ("raft".to_owned(), 9_000.0);
        raft_run.per_operation.messages = 4.25;
        let report = build_report(
            Environment::here(Path::new("/"), BUSY_PROCESSES),
            vec![etcd_run, raft_run],
        );
        let text = report.to_text();
        for (name, rank) in [(" etcd ", "#2"), (" raft ", "#1")] {
            let mut rows = text.lines().filter(|line| line.starts_with('│'));
            let row = rows.find(|line| line.contains(name));
            assert!(row.is_some_and(|row| row.contains(rank)), "{text}");
        }
        let json = report.to_json();
        let value: Value = serde_json::from_str(&json).expect("it is JSON");
        let costs = &value["runs"][0]["per_operation"];
        assert!(costs["messages"].is_null() && costs["syncs"].is_null());
        assert_eq!(costs["cpu_us"], 310.5);
        assert!(serde_json::from_str::<Report>(&json).is_ok());
    }

    #[test]
    fn ratios_are_taken_of_medians_and_of_the_best_peer_for_each_figure() {
        let figures_with = |ops, p50_us| Figures {
            ops_per_second: ops,
            p50_us,
            p99_us: 3.0 * p50_us,
            cpu_us: 2.0 * p50_us,
            rss_mib: 80.0,
        };
        let our_figures = Figures::median(&[
            figures_with(900.0, 50.0),
            figures_with(1_000.0, 40.0),
            figures_with(10.0, 90.0),
        ]);
        let peer_figures = [figures_with(300.0, 200.0), figures_with(100.0, 100.0)];
        assert_eq!(
            our_figures.cells(&peer_figures),
            ["900 (3.00×)", "50 (0.50×)", "150 (0.50×)", "100 (0.50×)", "80 (1.00×)"]
        );
    }

    #[test]
    fn unreported_costs_are_unknown_and_not_zero() {
        let sample = include_str!("../../../bench/testdata/report.json");
        let mut report: Report = serde_json::from_str(sample).expect("a report");
        let measured_figures = figures_of(&report.runs[0]).expect("it is valid");
        report.runs[0].per_operation = PerOperation::default();
        report.runs[0].rss_bytes_max = 0;
        let unknown_figures = figures_of(&report.runs[0]).expect("it is valid");
        for figures in [
            unknown_figures,
            Figures::median(&[measured_figures, unknown_figures, measured_figures]),
        ] {
            assert_eq!(figures.cells(&[measured_figures])[3..], ["– (–×)", "– (–×)"]);
        }
    }

    /// On some machines every open-loop run is invalid.
    #[test]
    fn an_invalid_run_marks_its_cell_and_leaves_the_others() {
        let sample = include_str!("../../../bench/testdata/report.json");
        let report: Report = serde_json::from_str(sample).expect("a report");
        let valid_run = report.runs[0].clone();
        let mut starved_run = valid_run.clone();
        starved_run.verdict.valid = false;
        starved_run.verdict.reasons = vec!["starved: free clients sent late".to_owned()];
        let median_with = |last_run: &Run| {
            median_of_repetitions([&valid_run, &valid_run, last_run].map(figures_of).to_vec())
        };
        let rows = [1, 4].map(|load_index| {
            let multipaxos_cell =
                median_with(if load_index == 4 { &starved_run } else { &valid_run });
            row(load_index, vec![median_with(&valid_run), multipaxos_cell, median_with(&valid_run)])
        });
        let text = render_table(&rows, MEASURE_PROFILE);
        assert_eq!(text.matches(" 5003 ").count(), 5, "{text}");
        let reason =
            "invalid: multipaxos, 64 clients, 1000 /s, 256 B: starved: free clients sent late\n";
        assert!(text.contains(reason), "{text}");
        // An invalid peer cell yields no ratios.
        let rows = [row(
            0,
            vec![median_with(&starved_run), median_with(&valid_run), median_with(&valid_run)],
        )];
        let text = render_table(&rows, MEASURE_PROFILE);
        assert!(text.contains(" 10000 ") && !text.contains('×'), "{text}");
    }

    /// Etcd is fully optimised, whereas `cargo xtask` favours build speed.
    #[test]
    fn table_names_the_build_profile_and_recommends_measure() {
        let release_table = render_table(&[], "release");
        assert!(release_table.contains("profile `release`"), "{release_table}");
        assert!(release_table.contains("--profile measure"), "{release_table}");
        let measure_table = render_table(&[], "measure");
        assert!(measure_table.contains("profile `measure`"), "{measure_table}");
        assert!(!measure_table.contains("--profile"), "{measure_table}");
    }
}
