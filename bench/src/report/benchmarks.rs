//! Criterion's saved results as three tables, with one column for each algorithm, and as a summary.

mod summary;

pub use summary::summary;

use super::{
    number::{format_thousands, micros, percent},
    table::{table_of, wrap_paragraph},
};
use serde_json::Value;
use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

/// Columns come in this order; other algorithms follow.
const COLUMN_ORDER: [&str; 5] = ["paxos", "multipaxos", "raft", "twophase", "threephase"];

const TITLES: [&str; 3] = [
    "Throughput, in operations per second (higher is better)",
    "Commit latency (lower is better)",
    "Contention (operations per second: higher is better; time to decide: lower is better)",
];

/// The set-up of each kind of row, by table.
const SETUPS: [&[&str]; 3] = [
    &[
        "protocol only: one thread, without runtime, network, disk or store. The logs get all commands \
         in flight as one batch, the others as separate requests.",
        "with runtime: tokio and the real store, without network or disk. One client uses one thread \
         and more use two, so these rows are no scaling curve. Paxos clients call all nodes, others node 1.",
        "reads: linearizable, with tokio and the real store, without network or disk. One client uses \
         one thread and more use two.",
        "lease reads: like reads, but the leader responds without messages and relies on bounded clock drift.",
    ],
    &[
        "simulated: virtual time at the proposing node, with 1 ms each way. CPU and disks take no time.",
        "QUIC: real time on this machine, including the client's round trip, TLS and disk syncs.",
    ],
    &[
        "one hot key: real time in one process, without network or disk. One client uses one thread \
         and more use two. Paxos clients call all nodes, others node 1. Aborted transactions are repeated \
         without back-off, so they can abort each other for long periods.",
        "simulated locks: virtual time with link and disk delays; one coordinator, and many accounts \
         with skew theta. Not comparable with rates in real time.",
        "simulated duel: virtual time until one value is chosen. A duel that is undecided after 2 s is a \
         livelock. By default, proposers take turns.",
    ],
];

/// How far the clock of a file server may be ahead of ours.
const CLOCK_SKEW: Duration = Duration::from_secs(60);

/// If the ends of a confidence interval differ by a larger factor, a single figure would mislead.
const INTERVAL_RATIO_MAX: f64 = 1.5;
const RANGE_SEPARATOR: &str = " to ";

/// The saved result of one benchmark.
struct Measurement {
    id: String,
    /// The typical time of one iteration.
    nanoseconds: f64,
    /// The confidence interval of that time, if it is wider than [`INTERVAL_RATIO_MAX`].
    wide_interval: Option<(f64, f64)>,
    /// Operations in one iteration.
    operation_count: f64,
    /// The share of duels that were cut off undecided.
    undecided_share: Option<f64>,
}

/// A result and its position in the tables.
struct Cell {
    table_index: usize,
    /// The kind of benchmark, in the order of rows, and its numeric parameters.
    sort_key: (usize, String, Vec<u64>),
    row_label: String,
    algorithm: String,
    text: String,
}

/// The tables of the results saved under `directory` since a given time. Empty if there are none.
#[must_use]
pub fn tables(directory: &Path, since: SystemTime) -> String {
    let mut measurements = Vec::new();
    collect_measurements(directory, since, &mut measurements);
    render(&measurements)
}

fn collect_measurements(directory: &Path, since: SystemTime, measurements: &mut Vec<Measurement>) {
    measurements.extend(read_measurement(&directory.join("new"), since));
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect_measurements(&entry.path(), since, measurements);
        }
    }
}

fn read_measurement(directory: &Path, since: SystemTime) -> Option<Measurement> {
    let estimates_path = directory.join("estimates.json");
    let modified_at = fs::metadata(&estimates_path).ok()?.modified().ok()?;
    // A result from the future was saved before the clock was set back, or on another machine.
    if !(since..SystemTime::now() + CLOCK_SKEW).contains(&modified_at) {
        return None;
    }
    let read_json = |file: &Path| serde_json::from_slice::<Value>(&fs::read(file).ok()?).ok();
    let (estimates, benchmark) =
        (read_json(&estimates_path)?, read_json(&directory.join("benchmark.json"))?);
    // Criterion prints the slope where it has one, and otherwise the mean.
    let estimate = &estimates[if estimates["slope"].is_null() { "mean" } else { "slope" }];
    let bound = |name: &str| estimate["confidence_interval"][name].as_f64();
    let interval = bound("lower_bound").zip(bound("upper_bound"));
    Some(Measurement {
        id: benchmark["full_id"].as_str()?.to_owned(),
        nanoseconds: estimate["point_estimate"].as_f64()?,
        wide_interval: interval.filter(|(low, high)| high / low > INTERVAL_RATIO_MAX),
        operation_count: benchmark["throughput"]["Elements"].as_f64().unwrap_or(1.0),
        undecided_share: read_json(&directory.with_file_name("undecided.json"))
            .and_then(|share| share.as_f64()),
    })
}

/// None for benchmarks that compare no algorithms, such as those of the storage.
fn to_cell(measurement: &Measurement) -> Option<Cell> {
    let rate = |nanoseconds: f64| format_thousands(measurement.operation_count * 1e9 / nanoseconds);
    let time = |nanoseconds: f64| micros(nanoseconds / 1e3);
    let (rate_text, time_text) = match measurement.wide_interval {
        Some((low, high)) => (
            [high, low].map(rate).join(RANGE_SEPARATOR),
            [low, high].map(time).join(RANGE_SEPARATOR),
        ),
        None => (rate(measurement.nanoseconds), time(measurement.nanoseconds)),
    };
    let id_parts: Vec<&str> = measurement.id.split('/').collect();
    let (table_index, kind_index, kind_label, algorithm, text) = match id_parts[..] {
        ["in_memory", algorithm, _] => {
            (0, 0, "writes, protocol only".to_owned(), algorithm, rate_text)
        }
        ["in_process", algorithm, _] => {
            (0, 1, "writes, with runtime".to_owned(), algorithm, rate_text)
        }
        ["reads", algorithm, _] => match algorithm.strip_suffix("-lease") {
            None => (0, 2, "reads".to_owned(), algorithm, rate_text),
            Some(algorithm) => (0, 3, "lease reads".to_owned(), algorithm, rate_text),
        },
        ["virtual", algorithm, _] => {
            (1, 0, "simulated 1 ms links".to_owned(), algorithm, time_text)
        }
        ["quic", algorithm, _] => {
            (1, 1, "QUIC on loopback, fsync".to_owned(), algorithm, time_text)
        }
        ["hot_key", algorithm, _] => (2, 0, "one hot key".to_owned(), algorithm, rate_text + " /s"),
        ["locks", policy, _, algorithm] => {
            let kind_label = format!("simulated locks, {policy}");
            (2, 1, kind_label, algorithm, rate_text + " /s")
        }
        ["livelock", policy, _] => {
            let kind_label = format!("simulated duel, back-off {policy}");
            let text = match measurement.undecided_share {
                Some(0.0) => time_text,
                Some(1.0) => "livelock".to_owned(),
                Some(share) => format!("livelock in {}", percent(share)),
                // An older release saved only the mean, which may include cut-off duels.
                None => format!("≥ {time_text}"),
            };
            (2, 2, kind_label, "paxos", text)
        }
        _ => return None,
    };
    let mut label_parts = vec![kind_label.clone()];
    let mut parameter_values = Vec::new();
    for parameter in id_parts[2].split('_') {
        let (name, value) = parameter.split_at(parameter.find(|c: char| c.is_ascii_digit())?);
        parameter_values.push((value.parse::<f64>().ok()? * 1e3) as u64);
        label_parts.push(match name {
            "n" => format!("{value} nodes"),
            "w" => format!("{value} in flight"),
            "c" if value == "1" => "1 client".to_owned(),
            "c" => format!("{value} clients"),
            "p" => format!("{value} proposers"),
            _ => format!("{name} {value}"),
        });
    }
    Some(Cell {
        table_index,
        sort_key: (kind_index, kind_label, parameter_values),
        row_label: label_parts.join(", "),
        algorithm: algorithm.to_owned(),
        text,
    })
}

fn render(measurements: &[Measurement]) -> String {
    let mut cells: Vec<Cell> = measurements.iter().filter_map(to_cell).collect();
    cells.sort_by(|a, b| a.sort_key.cmp(&b.sort_key));
    let mut text = String::new();
    for (table_index, title) in TITLES.into_iter().enumerate() {
        let cells: Vec<&Cell> =
            cells.iter().filter(|cell| cell.table_index == table_index).collect();
        if !cells.is_empty() {
            text.push_str(&format!("\n{title}\n{}", render_table(&cells)));
            for same_kind_cells in cells.chunk_by(|a, b| a.sort_key.0 == b.sort_key.0) {
                text.push_str(&wrap_paragraph(
                    SETUPS[table_index][same_kind_cells[0].sort_key.0],
                    "- ",
                ));
            }
        }
    }
    if cells.iter().any(|cell| cell.text.contains(RANGE_SEPARATOR)) {
        text.push_str("A range is Criterion's confidence interval, where the samples vary too much for one figure.\n");
    }
    let is_atomic_commit = |cell: &Cell| COLUMN_ORDER[3..].contains(&cell.algorithm.as_str());
    if cells.iter().any(is_atomic_commit) && !cells.iter().all(is_atomic_commit) {
        text.push_str(
            "Replication (paxos, multipaxos, raft) and atomic commit (twophase, threephase) solve\n\
             different problems; compare within each.\n",
        );
    }
    text
}

fn render_table(cells: &[&Cell]) -> String {
    let mut algorithms: Vec<&str> = cells.iter().map(|cell| cell.algorithm.as_str()).collect();
    let column_position = |name: &str| COLUMN_ORDER.iter().position(|candidate| *candidate == name);
    algorithms.sort_by_key(|name| (column_position(name).unwrap_or(COLUMN_ORDER.len()), *name));
    algorithms.dedup();
    let header = ["benchmark"].into_iter().chain(algorithms.iter().copied());
    let mut rows = Vec::new();
    for row in cells.chunk_by(|a, b| a.row_label == b.row_label) {
        let texts = algorithms.iter().map(|algorithm| {
            let cell = row.iter().find(|cell| cell.algorithm == *algorithm);
            cell.map_or("–", |cell| &cell.text)
        });
        let texts = [row[0].row_label.as_str()].into_iter().chain(texts);
        rows.push(texts.map(String::from).collect());
    }
    table_of(header.map(String::from).collect(), 1, rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_imprecise_result_is_shown_as_a_range() {
        for (id, high, expected) in [
            ("hot_key/threephase/n3_c3", 1.4e6, " 800 /s"),
            ("hot_key/threephase/n3_c3", 1e7, " 100 to 1 000 /s"),
            ("quic/raft/n3", 2e6, " 1.00 ms to 2.00 ms"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let result_dir = directory.path().join("new");
            fs::create_dir(&result_dir).unwrap();
            let estimates = serde_json::json!({"slope": {
                "point_estimate": 1.25e6,
                "confidence_interval": {"lower_bound": 1e6, "upper_bound": high},
            }});
            fs::write(result_dir.join("estimates.json"), estimates.to_string()).unwrap();
            fs::write(result_dir.join("benchmark.json"), format!(r#"{{"full_id":"{id}"}}"#))
                .unwrap();
            let text = tables(directory.path(), SystemTime::UNIX_EPOCH);
            assert!(text.contains(expected), "{text}");
            assert_eq!(text.contains("A range is"), expected.contains("to"), "{text}");
        }
    }

    #[test]
    fn saved_results_become_three_tables_with_algorithms_side_by_side() {
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let directory = temp_dir.path().join("versus");
        let saved_results = [
            ("in_process/raft/n3_c1024", 1_024, 1e6),
            ("in_process/raft/n3_c64", 64, 1e6),
            ("in_process/paxos/n3_c64", 64, 2e6),
            ("reads/raft-lease/n3_c1", 1, 1e3),
            ("virtual/twophase/n3", 1, 2e6),
            ("locks/no_wait/theta0.9/twophase", 1, 4e6),
            ("livelock/none/p2", 1, 9e6),
            ("livelock/none/p5", 1, 1.8e9),
            ("livelock/none/p7", 1, 2e9),
            ("quic/echo", 1, 7e3),
        ];
        for (id, elements, nanoseconds) in saved_results {
            let result_dir = directory.join(id).join("new");
            fs::create_dir_all(&result_dir).unwrap();
            let benchmark =
                format!(r#"{{"full_id":"{id}","throughput":{{"Elements":{elements}}}}}"#);
            fs::write(result_dir.join("benchmark.json"), benchmark).unwrap();
            let estimates =
                format!(r#"{{"slope":null,"mean":{{"point_estimate":{nanoseconds}}}}}"#);
            fs::write(result_dir.join("estimates.json"), estimates).unwrap();
        }
        for (duel, share) in [("p2", "0"), ("p5", "0.9"), ("p7", "1")] {
            fs::write(directory.join(format!("livelock/none/{duel}/undecided.json")), share)
                .unwrap();
        }
        let text = tables(&directory, SystemTime::UNIX_EPOCH);
        let future_tables = tables(&directory, SystemTime::now() + Duration::from_secs(3_600));
        assert_eq!(future_tables, "", "results of earlier invocations are left out");
        let notes = text.lines().filter_map(|line| line.strip_prefix("- ")?.split(':').next());
        assert!(
            notes.eq([
                "with runtime",
                "lease reads",
                "simulated",
                "simulated locks",
                "simulated duel"
            ]),
            "{text}"
        );
        let duel_dir = directory.join("livelock/none/p2");
        let file = fs::File::open(duel_dir.join("new/estimates.json")).unwrap();
        file.set_modified(SystemTime::now() + Duration::from_secs(86_400)).unwrap();
        assert_eq!(tables(&duel_dir, SystemTime::now()), "", "saved under another clock");
        let rows = text.lines().filter(|line| line.starts_with('│'));
        let normalize =
            |row: &str| row.trim_matches('│').split_whitespace().collect::<Vec<_>>().join(" ");
        let rows: Vec<_> = rows.map(normalize).filter(|row| !row.is_empty()).collect();
        assert_eq!(
            rows,
            [
                "benchmark paxos raft",
                "writes, with runtime, 3 nodes, 64 clients 32 000 64 000",
                "writes, with runtime, 3 nodes, 1024 clients – 1 024 000",
                "lease reads, 3 nodes, 1 client – 1 000 000",
                "benchmark twophase",
                "simulated 1 ms links, 3 nodes 2.00 ms",
                "benchmark paxos twophase",
                "simulated locks, no_wait, theta 0.9 – 250 /s",
                "simulated duel, back-off none, 2 proposers 9.00 ms –",
                "simulated duel, back-off none, 5 proposers livelock in 90 % –",
                "simulated duel, back-off none, 7 proposers livelock –",
            ]
        );
    }
}
