//! `runs.csv`: all runs as one table, for external plots and statistics.
//!
//! Each column is named after its field in `report.json`, with dots between nested fields.

use super::{
    model::{Report, Run},
    summary,
};
use serde_json::Value;

/// The columns that describe a run and its validity.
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

/// The columns that hold measurements.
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

/// Columns that may contain commas. Simple tools can cut the columns before them.
const TEXTS: [&str; 4] = ["placement", "link", "faults", "verdict.reasons"];

/// Figures that were added after the first release. They follow [`TEXTS`], so that the older columns
/// keep their positions.
const LATER_FIGURES: [&str; 3] = ["per_operation.retries", "longest_stall_ms", "fairness"];
const LATER_TEXTS: [&str; 4] = ["livelocked", "options", "regions", "sites"];
const LOAD: [&str; 3] = ["load.version", "load.participants", "load.site_keys"];

/// The figures of a site in `sites.csv`.
const SITE_FIGURES: [&str; 9] = [
    "clients",
    "latency_us.p50",
    "latency_us.p99",
    "reads_us.p50",
    "reads_us.p99",
    "writes_us.p50",
    "writes_us.p99",
    "predicted_read_us",
    "predicted_write_us",
];

/// `sites.csv`, with a line for each site of each run. `run` is the run's index in `runs.csv`. None if
/// the clients have no locations.
#[inline]
pub(super) fn sites(report: &Report) -> Option<String> {
    let mut lines = String::new();
    for (number, run) in report.runs.iter().enumerate() {
        for site in &run.sites {
            let fields = serde_json::to_value(site).expect("names are strings");
            let figures = SITE_FIGURES.map(|name| match run.has_figures() && run.is_safe() {
                true => field(&fields, name),
                false => String::new(),
            });
            let (variant, name) = (quoted(run.variant()), quoted(site.name.clone()));
            let (repetition, figures) = (run.repetition, figures.join(","));
            lines.push_str(&format!(
                "{number},{variant},{repetition},{name},{figures}\n"
            ));
        }
    }
    let figures = SITE_FIGURES.join(",");
    (!lines.is_empty()).then(|| format!("run,variant,repetition,name,{figures}\n{lines}"))
}

/// The cell of a field whose name may have several parts, such as `latency_us.p50`.
fn field(fields: &Value, name: &str) -> String {
    cell(fields.pointer(&format!("/{}", name.replace('.', "/"))))
}

/// Renders the file: a header line, then one line per run in report order.
#[inline]
pub(super) fn runs(report: &Report) -> String {
    let names = [
        &SETTINGS[..],
        &FIGURES,
        &TEXTS,
        &LATER_FIGURES,
        &LATER_TEXTS,
        &LOAD,
    ]
    .concat();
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
    let field = |name: &str| field(&fields, name);
    // A run that was aborted or violated a safety property has counts, but they are not results.
    let has_figures = run.has_figures() && run.is_safe();
    let mut cells: Vec<String> = SETTINGS.into_iter().map(field).collect();
    let figure = |name| match has_figures {
        true => field(name),
        false => String::new(),
    };
    cells.extend(FIGURES.map(figure));
    cells.extend(TEXTS.into_iter().map(|name| match name {
        "faults" => {
            let described: Vec<_> = run.faults.iter().map(summary::describe_fault).collect();
            quoted(described.join("; "))
        }
        name => field(name),
    }));
    cells.extend(LATER_FIGURES.map(figure));
    let variant = run.variant();
    let sites: Vec<_> = run.sites.iter().map(|site| site.name.as_str()).collect();
    cells.extend([
        run.livelocked.to_string(),
        quoted(variant.split_once(':').unwrap_or_default().1.to_owned()),
        quoted(run.regions.join("; ")),
        quoted(sites.join("; ")),
    ]);
    cells.extend(LOAD.map(field));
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

/// A text as a cell. It is quoted if it contains a separator, and follows an apostrophe if a
/// spreadsheet would evaluate it as a formula. Spreadsheets in many locales split at semicolons, so a
/// formula may also start after one.
fn quoted(text: String) -> String {
    let escaped = text.split_inclusive([';', '\t']).map(|part| {
        let (space, rest) = part.split_at(part.len() - part.trim_start().len());
        let guard = if rest.starts_with(['=', '+', '-', '@']) {
            "'"
        } else {
            ""
        };
        format!("{space}{guard}{rest}")
    });
    let text: String = escaped.collect();
    match text.contains([',', '"', '\n', '\r']) {
        true => format!("\"{}\"", text.replace('"', "\"\"")),
        false => text,
    }
}
