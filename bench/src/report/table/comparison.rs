//! The main table, with one row for each group of runs.

use super::region_lines;
use crate::report::{
    group::{Family, RunGroup, sorted},
    labels::{
        describe_concurrency, describe_load, describe_operations, durability_name, node_count,
        rank_cell,
    },
    layout::Layout,
    model::{Latency, Run},
    number::{decimals, micros},
    summary,
};
use consensus_core::sorted::SortedSet;

/// Describes a part of a run's load.
type Describe = fn(&Run) -> String;

/// The conditions that all rows share, and the table.
pub(super) fn comparison_table(groups: &[RunGroup<'_>]) -> String {
    let (baseline_runs, mut algorithm_runs): (Vec<_>, Vec<_>) =
        groups.iter().map(RunGroup::first).partition(|run| run.is_baseline());
    if algorithm_runs.is_empty() {
        algorithm_runs.clone_from(&baseline_runs);
    }
    let is_shared = |describe: Describe| {
        algorithm_runs.windows(2).all(|pair| describe(pair[0]) == describe(pair[1]))
    };
    let (describe_shared, describe_per_row): (Option<Describe>, Option<Describe>) =
        match (is_shared(describe_concurrency), is_shared(describe_operations)) {
            (true, true) => (Some(describe_load), None),
            (true, false) => (Some(describe_concurrency), Some(describe_operations)),
            (false, true) => (Some(describe_operations), Some(describe_concurrency)),
            (false, false) => (None, Some(describe_load)),
        };
    let mut shared_conditions = String::new();
    if let Some((describe_shared, first_run)) = describe_shared.zip(algorithm_runs.first()) {
        shared_conditions = format!("{}\n", describe_shared(first_run));
        // Baselines run without emulated links, and their clients have no location.
        let baseline_conditions: SortedSet<_> =
            baseline_runs.iter().map(|run| describe_shared(run)).collect();
        for conditions in baseline_conditions
            .iter()
            .filter(|conditions| **conditions != describe_shared(first_run))
        {
            shared_conditions.push_str(&format!("baselines: {conditions}\n"));
        }
    }
    let is_shown = |column: &&Column| match column.name {
        LOAD_COLUMN => describe_per_row.is_some(),
        _ => column.is_visible(groups),
    };
    let columns: Vec<_> = COLUMNS.iter().filter(is_shown).collect();
    let has_mixed_families = Family::are_mixed(groups);
    let mut rows = Vec::new();
    for group in sorted(groups) {
        let cells = columns.iter().map(|column| match column.name {
            LOAD_COLUMN => describe_per_row.unwrap_or(describe_load)(group.first()),
            RANK_COLUMN if has_mixed_families && group.rank.is_some() => {
                format!("{}: {}", group.family.title().to_lowercase(), rank_cell(group))
            }
            _ => column.text(group),
        });
        rows.push(cells.collect());
    }
    let header = columns.iter().map(|column| column.name.to_owned()).collect();
    let key_column_count = columns.iter().take_while(|column| !column.is_measurement).count();
    let mut layout = Layout::new(header, key_column_count, rows);
    layout.pinned_column = Some(RANK_COLUMN);
    layout.secondary_columns = &[
        &["messages/op", "syncs/op", "CPU/op", "clients' CPU"],
        &["p99.9", "max"],
        &["read p50", "write p50", "service p99", "not done"],
    ];
    let table = layout.render();
    let footnotes = summary::percentile_footnotes(groups).into_iter();
    let footnotes: String = footnotes.map(|note| format!("{note}\n")).collect();
    format!("{shared_conditions}{}{table}{footnotes}", region_lines(groups))
}

/// One column. A value that is the same in all rows need not be shown in each.
struct Column {
    name: &'static str,
    /// Whether the column is a measurement. Those are hidden for a run that violated a safety
    /// property.
    is_measurement: bool,
    select: fn(&RunGroup<'_>) -> String,
    visibility: Visibility,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Visibility {
    Always,
    /// Shown only if some row has a value.
    WhenAnyRowHasValue,
}

const LOAD_COLUMN: &str = "load";
const RANK_COLUMN: &str = "rank";

const fn measurement_column(name: &'static str, select: fn(&RunGroup<'_>) -> String) -> Column {
    Column { name, is_measurement: true, select, visibility: Visibility::Always }
}

const COLUMNS: [Column; 19] = [
    Column {
        name: "algorithm",
        is_measurement: false,
        select: |group| group.first().title(),
        visibility: Visibility::Always,
    },
    Column {
        name: "nodes",
        is_measurement: false,
        select: |group| node_count(group.first()).to_string(),
        visibility: Visibility::Always,
    },
    Column {
        name: "disk",
        is_measurement: false,
        select: |group| durability_name(group.first()).to_owned(),
        visibility: Visibility::Always,
    },
    Column {
        name: LOAD_COLUMN,
        is_measurement: false,
        select: |group| describe_load(group.first()),
        visibility: Visibility::Always,
    },
    measurement_column("ops/s", |group| group.throughput_text()),
    measurement_column("p50", |group| percentile_cell(group, 0.5, |latency| latency.p50)),
    measurement_column("p99", |group| percentile_cell(group, 0.99, |latency| latency.p99)),
    measurement_column("p99.9", |group| percentile_cell(group, 0.999, |latency| latency.p999)),
    measurement_column("max", |group| micros(group.response_time(|latency| latency.max))),
    Column {
        name: "read p50",
        is_measurement: true,
        select: |group| median_in_mix(group, |run| run.reads_us),
        visibility: Visibility::WhenAnyRowHasValue,
    },
    Column {
        name: "write p50",
        is_measurement: true,
        select: |group| median_in_mix(group, |run| run.writes_us),
        visibility: Visibility::WhenAnyRowHasValue,
    },
    // In a closed loop, service time equals response time.
    Column {
        name: "service p99",
        is_measurement: true,
        select: |group| match group.first().rate {
            Some(_) => micros(group.service_time(|latency| latency.p99)),
            None => String::new(),
        },
        visibility: Visibility::WhenAnyRowHasValue,
    },
    Column {
        name: "not done",
        is_measurement: true,
        select: incomplete_operations_cell,
        visibility: Visibility::WhenAnyRowHasValue,
    },
    measurement_column("messages/op", |group| decimals(group.cost(|cost| cost.messages), 2)),
    measurement_column("syncs/op", |group| decimals(group.cost(|cost| cost.syncs), 3)),
    measurement_column("CPU/op", |group| micros(group.cost(|cost| cost.cpu_us))),
    Column {
        name: "clients' CPU",
        is_measurement: true,
        select: |group| group.generator_cpu_text().unwrap_or_default(),
        visibility: Visibility::WhenAnyRowHasValue,
    },
    Column {
        name: "outage",
        is_measurement: true,
        select: summary::format_outages,
        visibility: Visibility::WhenAnyRowHasValue,
    },
    Column {
        name: RANK_COLUMN,
        is_measurement: false,
        select: rank_cell,
        visibility: Visibility::Always,
    },
];

impl Column {
    fn text(&self, group: &RunGroup<'_>) -> String {
        if self.is_measurement && !group.is_safe() { "–".into() } else { (self.select)(group) }
    }

    fn is_visible(&self, groups: &[RunGroup<'_>]) -> bool {
        let mut texts = groups.iter().map(self.select);
        match self.visibility {
            Visibility::Always => true,
            Visibility::WhenAnyRowHasValue => texts.any(|text| !text.is_empty()),
        }
    }
}

fn percentile_cell(group: &RunGroup<'_>, quantile: f64, select: fn(&Latency) -> u64) -> String {
    group.percentile(quantile, |run| Some(run.latency_us), select)
}

/// The median of reads or of writes; empty if the load has no reads.
fn median_in_mix(group: &RunGroup<'_>, select: fn(&Run) -> Option<Latency>) -> String {
    match group.has_reads() {
        true => group.percentile(0.5, select, |latency| latency.p50),
        false => String::new(),
    }
}

fn incomplete_operations_cell(group: &RunGroup<'_>) -> String {
    let labelled_counts = [
        (group.count(|run| run.failed), "failed"),
        (group.count(|run| run.aborted), "aborted"),
        (group.count(|run| run.timeouts), "timed out"),
    ];
    let nonzero_counts = labelled_counts.iter().filter(|(count, _)| !count.is_zero());
    let phrases: Vec<_> = nonzero_counts.map(|(count, label)| format!("{count} {label}")).collect();
    phrases.join(", ")
}
