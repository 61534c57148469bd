//! `runs.csv`: all runs as one table, for external plots and statistics.
//!
//! Each column is named after its field in `report.json`, with dots between nested fields.

use super::{
    model::{Report, Run},
    summary,
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The columns that describe a run and its validity.
const SETTING_COLUMNS: [&str; 19] = [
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
const FIGURE_COLUMNS: [&str; 37] = [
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
const TEXT_COLUMNS: [&str; 4] = ["placement", "link", "faults", "verdict.reasons"];

/// Figures that were added after the first release. They follow [`TEXT_COLUMNS`], so that the older columns
/// keep their positions.
const APPENDED_FIGURE_COLUMNS: [&str; 3] =
    ["per_operation.retries", "longest_stall_ms", "fairness"];
const APPENDED_TEXT_COLUMNS: [&str; 4] = ["livelocked", "options", "regions", "sites"];
const LOAD_COLUMNS: [&str; 3] = ["load.version", "load.participants", "load.site_keys"];

/// The fields that add no further columns: series, and figures whose columns are selected here.
const SKIPPED_FIELDS: [&str; 6] =
    ["timeline", "progress", "round_trips_us", "sites", "reads_us", "writes_us"];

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
pub(super) fn render_sites(report: &Report) -> Option<String> {
    let mut lines = String::new();
    for (run_index, run) in report.runs.iter().enumerate() {
        for site in &run.sites {
            let fields = serde_json::to_value(site).expect("names are strings");
            let figures = SITE_FIGURES.map(|name| match run.has_figures() && run.is_safe() {
                true => field(&fields, name),
                false => String::new(),
            });
            let (variant, name) = (escape_cell(run.variant()), escape_cell(site.name.clone()));
            let (repetition, figures) = (run.repetition, figures.join(","));
            lines.push_str(&format!("{run_index},{variant},{repetition},{name},{figures}\n"));
        }
    }
    let figures = SITE_FIGURES.join(",");
    (!lines.is_empty()).then(|| format!("run,variant,repetition,name,{figures}\n{lines}"))
}

/// The cell of a field whose name may have several parts, such as `latency_us.p50`.
fn field(fields: &Value, name: &str) -> String {
    cell(fields.pointer(&format!("/{}", name.replace('.', "/"))))
}

/// Renders the file: a header line, then one line per run in report order. The fixed columns are
/// followed by every other number that any run has, such as `faults.0.outage_ms`.
#[inline]
pub(super) fn render_runs(report: &Report) -> String {
    let mut column_names = [
        &SETTING_COLUMNS[..],
        &FIGURE_COLUMNS,
        &TEXT_COLUMNS,
        &APPENDED_FIGURE_COLUMNS,
        &APPENDED_TEXT_COLUMNS,
        &LOAD_COLUMNS,
    ]
    .concat();
    let numbers_by_run: Vec<_> = report.runs.iter().map(numbers).collect();
    let names = numbers_by_run.iter().flat_map(BTreeMap::keys).map(String::as_str);
    let further_names: BTreeSet<_> = names.filter(|name| !column_names.contains(name)).collect();
    column_names.extend(&further_names);
    let mut text = column_names.join(",");
    text.push('\n');
    for (run, numbers) in report.runs.iter().zip(&numbers_by_run) {
        text.push_str(&render_run_line(run));
        for name in &further_names {
            text.push(',');
            text.push_str(numbers.get(*name).map_or("", String::as_str));
        }
        text.push('\n');
    }
    text
}

/// The cells of a run's numbers and of its role in a study, by column name.
#[inline]
fn numbers(run: &Run) -> BTreeMap<String, String> {
    let mut cells = BTreeMap::new();
    if let Some(condition) = &run.condition {
        cells.insert("condition".to_owned(), escape_cell(condition.clone()));
    }
    if run.sustained {
        cells.insert("sustained".to_owned(), "true".to_owned());
    }
    if run.has_figures() && run.is_safe() {
        let fields = serde_json::to_value(run).expect("names are strings");
        for (name, value) in fields.as_object().into_iter().flatten() {
            if !SKIPPED_FIELDS.contains(&name.as_str()) {
                collect_numbers(name.clone(), value, &mut cells);
            }
        }
    }
    cells
}

fn collect_numbers(name: String, value: &Value, cells: &mut BTreeMap<String, String>) {
    match value {
        Value::Number(number) => {
            cells.insert(name, number.to_string());
        }
        // An outage that did not end. An empty cell would drop the worst result from a statistic.
        Value::Null if matches!(name.rsplit('.').next(), Some("outage_ms" | "ms")) => {
            cells.insert(name, "inf".to_owned());
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                collect_numbers(format!("{name}.{index}"), item, cells);
            }
        }
        Value::Object(fields) if value["skipped"] != true => {
            for (field, item) in fields {
                collect_numbers(format!("{name}.{field}"), item, cells);
            }
        }
        _ => {}
    }
}

#[inline]
fn render_run_line(run: &Run) -> String {
    let fields = serde_json::to_value(run).expect("names are strings");
    let field = |name: &str| field(&fields, name);
    // A run that was aborted or violated a safety property has counts, but they are not results.
    let has_figures = run.has_figures() && run.is_safe();
    let mut cells: Vec<String> = SETTING_COLUMNS.into_iter().map(field).collect();
    let figure_cell = |name| match has_figures {
        true => field(name),
        false => String::new(),
    };
    cells.extend(FIGURE_COLUMNS.map(figure_cell));
    cells.extend(TEXT_COLUMNS.into_iter().map(|name| match name {
        "faults" => {
            let descriptions: Vec<_> = run.faults.iter().map(summary::describe_fault).collect();
            escape_cell(descriptions.join("; "))
        }
        name => field(name),
    }));
    cells.extend(APPENDED_FIGURE_COLUMNS.map(figure_cell));
    let variant = run.variant();
    let site_names: Vec<_> = run.sites.iter().map(|site| site.name.as_str()).collect();
    cells.extend([
        run.livelocked.to_string(),
        escape_cell(variant.split_once(':').unwrap_or_default().1.to_owned()),
        escape_cell(run.regions.join("; ")),
        escape_cell(site_names.join("; ")),
    ]);
    cells.extend(LOAD_COLUMNS.map(field));
    cells.join(",")
}

/// A value; empty when it is null or missing, never zero.
fn cell(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => escape_cell(text.clone()),
        Some(Value::Array(texts)) => {
            let texts: Vec<_> = texts.iter().filter_map(Value::as_str).collect();
            escape_cell(texts.join("; "))
        }
        Some(other) => other.to_string(),
    }
}

/// A text as a cell. It is quoted if it contains a separator, and follows an apostrophe if a
/// spreadsheet would evaluate it as a formula. Spreadsheets in many locales split at semicolons, so a
/// formula may also start after one.
fn escape_cell(text: String) -> String {
    let escaped_parts = text.split_inclusive([';', '\t']).map(|part| {
        let (space, rest) = part.split_at(part.len() - part.trim_start().len());
        let formula_guard = if rest.starts_with(['=', '+', '-', '@']) { "'" } else { "" };
        format!("{space}{formula_guard}{rest}")
    });
    let text: String = escaped_parts.collect();
    match text.contains([',', '"', '\n', '\r']) {
        true => format!("\"{}\"", text.replace('"', "\"\"")),
        false => text,
    }
}
