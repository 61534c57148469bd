//! The table that ends `cargo bench`: throughput, commit latency and contention of each algorithm.

use super::{COLUMN_ORDER, Measurement, RANGE_SEPARATOR, collect_measurements};
use crate::report::{
    number::{format_rate, rough_percent, short_time, two_digits},
    table::{table_of, wrap_paragraph},
};
use std::{path::Path, time::SystemTime};

const HEADER: [&str; 4] =
    ["algorithm", "throughput,\nwrites/s", "commit latency,\nmean", "hot key,\nrate kept"];

const NOTES: [&str; 4] = [
    "Throughput: 1 024 clients and 3 nodes in one process, without network or disk.",
    "Latency: 1 client and 3 nodes, with QUIC on loopback and synced logs.",
    "Hot key: 9 clients write one key in one process. 100 % is their rate without conflicts. Paxos \
     clients call all nodes. Transactions have one coordinator and no back-off.",
    "`cargo bench --bench versus` prints all results, and `cargo xtask cluster` measures real nodes.",
];

/// The summary of the results saved under `directory` since a given time. Empty if there are none
/// of its benchmarks.
#[must_use]
pub fn summary(directory: &Path, since: SystemTime) -> String {
    let mut measurements = Vec::new();
    collect_measurements(directory, since, &mut measurements);
    render(&measurements)
}

fn render(measurements: &[Measurement]) -> String {
    let mut rows = Vec::new();
    for algorithm in COLUMN_ORDER {
        let find = |group: &str, parameters: &str| {
            let id = format!("{group}/{algorithm}/{parameters}");
            measurements.iter().find(|measurement| measurement.id == id)
        };
        let throughput = find("in_process", "n3_c1024").map(|loaded| {
            describe(loaded, |nanoseconds| {
                format_rate(two_digits(loaded.operation_count * 1e9 / nanoseconds))
            })
        });
        let latency = find("quic", "n3").map(|idle| match idle.wide_interval {
            Some((low, high)) => [low, high].map(format_time).join(RANGE_SEPARATOR),
            None => format_time(idle.nanoseconds),
        });
        let contention = find("hot_key", "n3_c9").zip(find("in_process", "n3_c9"));
        let contention = contention.map(|(hot_key, baseline)| {
            describe(hot_key, |nanoseconds| rough_percent(baseline.nanoseconds / nanoseconds))
        });
        let cells = [throughput, latency, contention];
        if cells.iter().any(Option::is_some) {
            let cells = cells.map(|cell| cell.unwrap_or_else(|| "–".to_owned()));
            rows.push([algorithm.to_owned()].into_iter().chain(cells).collect());
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    let mut text = format!("\nSummary\n{}", table_of(HEADER.map(String::from).into(), 1, rows));
    text.extend(NOTES.map(|note| wrap_paragraph(note, "- ")));
    text
}

fn format_time(nanoseconds: f64) -> String {
    short_time(two_digits(nanoseconds / 1e3))
}

/// A figure that falls as the time rises; a range if the samples vary too much for one figure.
fn describe(measurement: &Measurement, format_figure: impl Fn(f64) -> String) -> String {
    match measurement.wide_interval {
        Some((low, high)) => [high, low].map(format_figure).join(RANGE_SEPARATOR),
        None => format_figure(measurement.nanoseconds),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measurement(id: String, operation_count: f64, nanoseconds: f64) -> Measurement {
        Measurement { id, nanoseconds, wide_interval: None, operation_count, undecided_share: None }
    }

    #[test]
    fn each_algorithm_has_one_row_with_the_three_measures() {
        let results = COLUMN_ORDER.map(|name| {
            [
                measurement(format!("in_process/{name}/n3_c1024"), 1_024.0, 1e6),
                measurement(format!("quic/{name}/n3"), 1.0, 1_234e3),
                measurement(format!("in_process/{name}/n3_c9"), 9.0, 1e4),
                measurement(format!("hot_key/{name}/n3_c9"), 9.0, 4e4),
            ]
        });
        let text = render(results.as_flattened());
        let rows = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        assert_eq!(rows.filter(|row| row.contains(" 1 000 000 1.2 ms 25 %")).count(), 5, "{text}");
        assert!(text.lines().count() <= 20, "{text}");

        let without_baseline = render(&[&results[0][1], &results[0][3]].map(|result| {
            measurement(result.id.clone(), result.operation_count, result.nanoseconds)
        }));
        assert_eq!(without_baseline.matches('–').count(), 2, "{without_baseline}");
        assert_eq!(render(&[]), "");
    }
}
