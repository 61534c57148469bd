//! `runs.csv`: all runs as one table, for plots and statistics of one's own.
//!
//! A column has the name of its field in `report.json`, with a point before a field within a field.

use super::{
    json::{Report, Run},
    summary,
};
use serde_json::Value;

/// What ran, and whether its figures may be used.
const SETTINGS: [&str; 19] = [
    "algorithm",
    "repetition",
    "verdict.valid",
    "check.ok",
    "nodes",
    "coordinator",
    "groups",
    "shards",
    "clients",
    "loop",
    "rate",
    "share",
    "payload",
    "durability",
    "keys",
    "zipf",
    "read_ratio",
    "warmup_s",
    "seed",
];

/// What was measured.
const FIGURES: [&str; 37] = [
    "seconds",
    "operations",
    "failed",
    "aborted",
    "timeouts",
    "throughput_ops",
    "latency_us.min",
    "latency_us.mean",
    "latency_us.p50",
    "latency_us.p90",
    "latency_us.p99",
    "latency_us.p999",
    "latency_us.max",
    "service_us.min",
    "service_us.mean",
    "service_us.p50",
    "service_us.p90",
    "service_us.p99",
    "service_us.p999",
    "service_us.max",
    "reads_us.p50",
    "reads_us.p99",
    "reads_us.p999",
    "writes_us.p50",
    "writes_us.p99",
    "writes_us.p999",
    "stages_us.queue",
    "stages_us.sync",
    "stages_us.network",
    "stages_us.apply",
    "per_operation.messages",
    "per_operation.bytes",
    "per_operation.syncs",
    "per_operation.cpu_us",
    "rss_bytes_max",
    "idle_cores",
    "in_flight",
];

/// What may contain commas, last, so that simple tools can cut the other columns.
const TEXTS: [&str; 4] = ["placement", "link", "faults", "verdict.reasons"];

/// The text of the file: a line of names, and one for each run in the order of the report.
#[inline]
pub(super) fn runs(report: &Report) -> String {
    let names = [&SETTINGS[..], &FIGURES, &TEXTS].concat();
    let mut text = names.join(",");
    text.push('\n');
    for run in &report.runs {
        text.push_str(&line(run));
        text.push('\n');
    }
    text
}

#[inline]
fn line(run: &Run) -> String {
    let fields = serde_json::to_value(run).expect("names are strings");
    let field = |name: &str| cell(fields.pointer(&format!("/{}", name.replace('.', "/"))));
    // A run that broke off or broke a safety property has counts, but they are no results.
    let has_figures = run.has_figures() && run.is_safe();
    let mut cells: Vec<String> = SETTINGS.into_iter().map(field).collect();
    cells.extend(FIGURES.into_iter().map(|name| match has_figures {
        true => field(name),
        false => String::new(),
    }));
    cells.extend(TEXTS.into_iter().map(|name| match name {
        "faults" => {
            let struck: Vec<_> = run.faults.iter().map(summary::struck).collect();
            quoted(struck.join("; "))
        }
        name => field(name),
    }));
    cells.join(",")
}

/// A value; empty when it is null or missing, never zero.
fn cell(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => quoted(text.clone()),
        Some(Value::Array(texts)) => {
            let texts: Vec<_> = texts.iter().filter_map(Value::as_str).collect();
            quoted(texts.join("; "))
        }
        Some(other) => other.to_string(),
    }
}

/// In quotation marks where a reader would take a part of the text for the end of the cell.
fn quoted(text: String) -> String {
    match text.contains([',', '"', '\n', '\r']) {
        true => format!("\"{}\"", text.replace('"', "\"\"")),
        false => text,
    }
}
