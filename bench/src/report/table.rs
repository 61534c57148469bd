//! The comparison as a table for a terminal.

#[allow(deprecated)]
pub use crate::compat::render::table::{first_look, preview, regions, render};

use super::{
    caveats::ABORT_WARNING_SHARE,
    conclusions,
    conditions::{self, printable},
    group::{Family, RunGroup, groups, range_description, sorted},
    layout::Layout,
    model::{Durability, Latency, Report, Run},
    number::{count_with_noun, decimals, format_rate, format_thousands, micros, percent},
    search::search_results,
    sites, summary,
};
use crate::workload::Workload;
use consensus_core::sorted::SortedSet;

impl Run {
    /// One run in a line, to be shown while others are measured: `raft: 54 182 operations/s, p50 890 µs`.
    #[must_use]
    pub fn preview(&self) -> String {
        let result = match self.operations {
            0 => "no operation completed".to_owned(),
            _ if !self.has_figures() => "no figures: a safety property was broken".to_owned(),
            _ => format!(
                "{} operations/s, p50 {}",
                format_rate(self.throughput_ops),
                micros(self.latency_us.p50 as f64)
            ),
        };
        let suffix = match self.abort_share() {
            _ if !self.verdict.valid => " (invalid)".to_owned(),
            _ if self.livelocked => " (livelock)".to_owned(),
            share if share >= ABORT_WARNING_SHARE => format!(" ({} aborted)", percent(share)),
            _ => String::new(),
        };
        format!("{}: {result}{suffix}", self.title())
    }
}

impl Report {
    /// The table alone.
    #[must_use]
    pub fn main_table(&self) -> String {
        comparison_table(&groups(self))
    }

    /// The conclusions, the tables, the reasons why runs are invalid, and warnings.
    #[must_use]
    pub fn to_text(&self) -> String {
        let groups = groups(self);
        let conclusions = conclusions::from_groups(self, &groups);
        let mut text: String = conclusions
            .iter()
            .map(|text| wrap_paragraph(text, "- "))
            .collect();
        text.push('\n');
        text.push_str(&comparison_table(&groups));
        if let Some(brackets) = range_description(&groups) {
            text.push_str(&format!("in brackets: {brackets}\n"));
        }
        text.push_str(&contention_table(&groups));
        text.push_str(&location_table(&groups));
        text.push_str(&outage_table(&groups));
        for run in groups.iter().flat_map(|group| &group.runs) {
            if let Some(floor) = &run.floor {
                text.push_str(&format!("{}: {floor}\n", distinct_title(&groups, run)));
            }
        }
        text.push_str(&idle_cpu_line(&groups));
        text.push_str(&search_table(self));
        for group in groups.iter().filter(|group| group.is_safe()) {
            let title = distinct_title(&groups, group.first());
            if let Some(gap) = summary::widest_gap(group) {
                text.push_str(&format!("{title}: {}\n", gap.sentence()));
            }
            let faults = group.runs.iter().flat_map(|run| &run.faults);
            for sentence in faults.filter_map(summary::recovery_sentence) {
                text.push_str(&format!("{title}: {sentence}\n"));
            }
        }
        text.push_str(&verdict_notes(&groups));
        if let Some(profile) = self.environment.profile.as_deref() {
            text.push_str(&format!("built with the Cargo profile `{profile}`\n"));
        }
        text
    }

    /// One line for each placement of nodes in regions; empty if there are no regions.
    #[must_use]
    pub fn region_lines(&self) -> String {
        region_lines(&groups(self))
    }
}

fn outage_table(groups: &[RunGroup<'_>]) -> String {
    use super::outages::{COLUMNS, LEGEND, rows};
    let rows: Vec<_> = rows(groups).into_iter().map(|(_, cells)| cells).collect();
    if rows.is_empty() {
        return String::new();
    }
    wrap_paragraph(LEGEND, "") + &table_of(COLUMNS.map(str::to_owned).into(), 3, rows)
}

fn region_lines(groups: &[RunGroup<'_>]) -> String {
    let lines = conditions::region_placements(groups).into_iter();
    lines.map(|line| format!("regions: {line}\n")).collect()
}

/// A paragraph in lines of at most 100 columns, after `bullet`. A number stays on one line.
pub(super) fn wrap_paragraph(paragraph: &str, bullet: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    for word in paragraph.split(' ') {
        match words.last_mut() {
            Some(last) if last.ends_with(|c: char| c.is_ascii_digit()) => {
                last.push(' ');
                last.push_str(word);
            }
            _ => words.push(word.to_owned()),
        }
    }
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            Some(line) if bullet.len() + line.chars().count() + word.chars().count() < 100 => {
                line.push(' ');
                line.push_str(&word);
            }
            _ => lines.push(word),
        }
    }
    let separator = format!("\n{}", " ".repeat(bullet.len()));
    format!("{bullet}{}\n", lines.join(&separator))
}

/// A table whose first `text_columns` columns are aligned left, and all others right.
pub(super) fn table_of(header: Vec<String>, text_columns: usize, rows: Vec<Vec<String>>) -> String {
    Layout::new(header, text_columns, rows).render()
}

/// Describes a part of a run's load.
type Describe = fn(&Run) -> String;

/// The conditions that all rows share, and the table.
fn comparison_table(groups: &[RunGroup<'_>]) -> String {
    let (baselines, mut algorithms): (Vec<_>, Vec<_>) = groups
        .iter()
        .map(RunGroup::first)
        .partition(|run| run.is_baseline());
    if algorithms.is_empty() {
        algorithms.clone_from(&baselines);
    }
    let is_shared = |describe: Describe| {
        algorithms
            .windows(2)
            .all(|pair| describe(pair[0]) == describe(pair[1]))
    };
    let (describe_shared, describe_per_row): (Option<Describe>, Option<Describe>) = match (
        is_shared(describe_concurrency),
        is_shared(describe_operations),
    ) {
        (true, true) => (Some(describe_load), None),
        (true, false) => (Some(describe_concurrency), Some(describe_operations)),
        (false, true) => (Some(describe_operations), Some(describe_concurrency)),
        (false, false) => (None, Some(describe_load)),
    };
    let mut shared_conditions = String::new();
    if let Some((describe_shared, first)) = describe_shared.zip(algorithms.first()) {
        shared_conditions = format!("{}\n", describe_shared(first));
        // Baselines run without emulated links, and their clients have no location.
        let baseline_conditions: SortedSet<_> =
            baselines.iter().map(|run| describe_shared(run)).collect();
        for other in baseline_conditions
            .iter()
            .filter(|other| **other != describe_shared(first))
        {
            shared_conditions.push_str(&format!("baselines: {other}\n"));
        }
    }
    let is_shown = |column: &&Column| match column.name {
        LOAD_COLUMN => describe_per_row.is_some(),
        _ => column.is_visible(groups),
    };
    let columns: Vec<_> = COLUMNS.iter().filter(is_shown).collect();
    let are_mixed = Family::are_mixed(groups);
    let mut rows = Vec::new();
    for group in sorted(groups) {
        let cells = columns.iter().map(|column| match column.name {
            LOAD_COLUMN => describe_per_row.unwrap_or(describe_load)(group.first()),
            RANK_COLUMN if are_mixed && group.rank.is_some() => {
                format!(
                    "{}: {}",
                    group.family.title().to_lowercase(),
                    rank_cell(group)
                )
            }
            _ => column.text(group),
        });
        rows.push(cells.collect());
    }
    let header = columns
        .iter()
        .map(|column| column.name.to_owned())
        .collect();
    let key_columns = columns
        .iter()
        .take_while(|column| !column.is_measurement)
        .count();
    let mut layout = Layout::new(header, key_columns, rows);
    layout.secondary_columns = &[
        &["messages/op", "syncs/op", "CPU/op"],
        &["p99.9", "max"],
        &["read p50", "write p50", "service p99", "not done"],
    ];
    let table = layout.render();
    let marks = summary::percentile_footnotes(groups).into_iter();
    let marks: String = marks.map(|note| format!("{note}\n")).collect();
    format!("{shared_conditions}{}{table}{marks}", region_lines(groups))
}

/// Retries, stalls and fairness, if operations conflicted.
fn contention_table(groups: &[RunGroup<'_>]) -> String {
    if !groups.iter().any(RunGroup::is_contended) {
        return String::new();
    }
    let row = |group: &RunGroup<'_>| {
        vec![
            distinct_title(groups, group.first()),
            format_rate(group.goodput()),
            decimals(group.optional_median(|run| run.per_operation.retries), 2),
            micros(group.optional_median(|run| run.longest_stall_ms) * 1e3),
            decimals(group.optional_median(|run| run.fairness), 2),
        ]
    };
    let visible = sorted(groups).into_iter();
    let visible = visible.filter(|group| group.is_safe() && !group.first().is_baseline());
    let header = [
        "contention",
        "goodput/s",
        "retries/op",
        "longest stall",
        "fairness",
    ];
    table_of(
        header.map(String::from).into(),
        1,
        visible.map(row).collect(),
    )
}

/// Latency by the clients' location, if they have one.
fn location_table(groups: &[RunGroup<'_>]) -> String {
    let rows = sites::rows(&sorted(groups));
    let columns = sites::Column::with_values(&rows);
    if columns.is_empty() {
        return String::new();
    }
    let mut header = vec!["clients in".to_owned(), "algorithm".to_owned()];
    header.extend(columns.iter().map(|column| column.title.clone()));
    let rows = rows.iter().map(|(group, row)| {
        let mut cells = vec![printable(&row.name), distinct_title(groups, group.first())];
        cells.extend(columns.iter().map(|column| micros(column.value(row))));
        cells
    });
    table_of(header, 2, rows.collect())
}

/// The CPU usage of idle nodes, if measured:
/// `CPU of all nodes when idle: raft 1.5 %, multipaxos 2.3 % of a core`.
fn idle_cpu_line(groups: &[RunGroup<'_>]) -> String {
    // The preceding load does not matter to idle nodes, so a sweep shows each cluster once.
    let mut clusters = SortedSet::new();
    let mut usages = Vec::new();
    let measured = groups
        .iter()
        .filter(|group| group.idle_cpu_text().is_some());
    let sizes: SortedSet<_> = measured.map(|group| placement_of(group.first())).collect();
    let has_one_size = sizes.len() == 1;
    for group in groups {
        let run = group.first();
        let name = match has_one_size {
            true => run.title(),
            false => format!("{} ({})", run.title(), placement_of(run)),
        };
        if let Some(idle) = group.idle_cpu_text()
            && clusters.insert(name.clone())
        {
            usages.push(format!("{name} {idle}"));
        }
    }
    match usages.is_empty() {
        true => String::new(),
        false => format!(
            "CPU of all nodes when idle: {} of a core\n",
            usages.join(", ")
        ),
    }
}

/// Results of the searches, if there are any.
fn search_table(report: &Report) -> String {
    let results = search_results(report);
    let Some(first) = results.first() else {
        return String::new();
    };
    let mut rows = Vec::new();
    let result_with_most_shares = results.iter().max_by_key(|result| result.shares.len());
    let percents: Vec<u32> = result_with_most_shares
        .map(|result| result.shares.iter().map(|share| share.percent).collect())
        .unwrap_or_default();
    let share_headers = percents
        .iter()
        .map(|percent| format!("p50, p99 at {percent} %"));
    let rate_header = format!("ops/s with p99 within {}", micros(first.bound_us as f64));
    let header = ["algorithm".to_owned(), rate_header]
        .into_iter()
        .chain(share_headers)
        .collect();
    for result in &results {
        let cells = percents.iter().map(|percent| {
            let mut shares = result.shares.iter();
            let share = shares.find(|share| share.percent == *percent && !share.p50.is_nan());
            share.map_or_else(
                || "–".to_owned(),
                |share| format!("{}, {}", micros(share.p50), micros(share.p99)),
            )
        });
        let head = [result.algorithm.to_owned(), result.rate_text()];
        rows.push(head.into_iter().chain(cells).collect());
    }
    let mut text = table_of(header, 1, rows);
    for result in &results {
        if let Some(stop_reason) = result.stop_reason() {
            text.push_str(&format!("{}: {stop_reason}\n", result.algorithm));
        }
    }
    text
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
    WhenAny,
}

const LOAD_COLUMN: &str = "load";
const RANK_COLUMN: &str = "rank";

const fn measurement_column(name: &'static str, select: fn(&RunGroup<'_>) -> String) -> Column {
    Column {
        name,
        is_measurement: true,
        select,
        visibility: Visibility::Always,
    }
}

const COLUMNS: [Column; 18] = [
    Column {
        name: "algorithm",
        is_measurement: false,
        select: |group| group.first().title(),
        visibility: Visibility::Always,
    },
    Column {
        name: "nodes",
        is_measurement: false,
        select: |group| nodes(group.first()).to_string(),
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
    measurement_column("p50", |group| {
        percentile_cell(group, 0.5, |latency| latency.p50)
    }),
    measurement_column("p99", |group| {
        percentile_cell(group, 0.99, |latency| latency.p99)
    }),
    measurement_column("p99.9", |group| {
        percentile_cell(group, 0.999, |latency| latency.p999)
    }),
    measurement_column("max", |group| {
        micros(group.response_time(|latency| latency.max))
    }),
    Column {
        name: "read p50",
        is_measurement: true,
        select: |group| median_in_mix(group, |run| run.reads_us),
        visibility: Visibility::WhenAny,
    },
    Column {
        name: "write p50",
        is_measurement: true,
        select: |group| median_in_mix(group, |run| run.writes_us),
        visibility: Visibility::WhenAny,
    },
    // In a closed loop, service time equals response time.
    Column {
        name: "service p99",
        is_measurement: true,
        select: |group| match group.first().rate {
            Some(_) => micros(group.service_time(|latency| latency.p99)),
            None => String::new(),
        },
        visibility: Visibility::WhenAny,
    },
    Column {
        name: "not done",
        is_measurement: true,
        select: incomplete_operations_cell,
        visibility: Visibility::WhenAny,
    },
    measurement_column("messages/op", |group| {
        decimals(group.cost(|cost| cost.messages), 2)
    }),
    measurement_column("syncs/op", |group| {
        decimals(group.cost(|cost| cost.syncs), 3)
    }),
    measurement_column("CPU/op", |group| micros(group.cost(|cost| cost.cpu_us))),
    Column {
        name: "outage",
        is_measurement: true,
        select: summary::format_outages,
        visibility: Visibility::WhenAny,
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
        if self.is_measurement && !group.is_safe() {
            "–".into()
        } else {
            (self.select)(group)
        }
    }

    fn is_visible(&self, groups: &[RunGroup<'_>]) -> bool {
        let mut texts = groups.iter().map(self.select);
        match self.visibility {
            Visibility::Always => true,
            Visibility::WhenAny => texts.any(|text| !text.is_empty()),
        }
    }
}

fn percentile_cell(group: &RunGroup<'_>, share: f64, select: fn(&Latency) -> u64) -> String {
    group.percentile(share, |run| Some(run.latency_us), select)
}

/// The median of reads or of writes; empty if the load has no reads.
fn median_in_mix(group: &RunGroup<'_>, select: fn(&Run) -> Option<Latency>) -> String {
    match group.has_reads() {
        true => group.percentile(0.5, select, |latency| latency.p50),
        false => String::new(),
    }
}

/// A group's rank, or why it has none.
pub(super) fn rank_cell(group: &RunGroup<'_>) -> String {
    let rank = match group.rank_label() {
        // Among runs that completed nothing, none is the first.
        Some(_) if group.goodput() == 0.0 => "no progress".into(),
        Some(rank) => rank,
        None if !group.is_valid() || !group.is_safe() => "invalid".into(),
        None if group.first().is_baseline() => "baseline".into(),
        None if group.ignores_reads => "writes only".into(),
        None => "of search".into(),
    };
    match (group.livelocks(), group.runs.len()) {
        (0, _) => rank,
        (livelocks, runs) if livelocks == runs => format!("{rank}, livelock"),
        (livelocks, runs) => format!("{rank}, livelock in {livelocks} of {runs} runs"),
    }
}

/// The settings that belong to a result's name.
pub(super) fn describe_setting(run: &Run) -> String {
    format!(
        "{} × {}, {}",
        nodes(run),
        durability_name(run),
        describe_load(run)
    )
}

/// Like `setting`, but without the load, for tables that state it once for all rows.
pub(super) fn placement_of(run: &Run) -> String {
    format!("{} × {}", nodes(run), durability_name(run))
}

fn nodes(run: &Run) -> u32 {
    if run.is_baseline() { 1 } else { run.nodes }
}

pub(super) const fn durability_name(run: &Run) -> &'static str {
    match run.durability {
        Durability::Fsync => "fsync",
        Durability::Memory => "memory",
    }
}

/// A run's title, plus the distinguishing load settings if other runs have the same title.
pub(super) fn distinct_title(groups: &[RunGroup<'_>], run: &Run) -> String {
    let title = run.title();
    let runs = groups.iter().map(|group| group.first());
    // The shares of a searched rate are shown together.
    let same_title = runs.filter(|other| other.title() == title && other.share == run.share);
    let same_title: Vec<_> = same_title.collect();
    let title = match same_title
        .iter()
        .all(|other| placement_of(other) == placement_of(run))
    {
        true => title,
        false => format!("{title}, {}", placement_of(run)),
    };
    let other_loads: Vec<_> = same_title
        .iter()
        .filter(|other| describe_load(other) != describe_load(run))
        .collect();
    if other_loads.is_empty() {
        return title;
    }
    match other_loads
        .iter()
        .all(|other| describe_operations(other) == describe_operations(run))
    {
        true => format!("{title}, {}", describe_concurrency(run)),
        false => format!("{title}, {}", describe_load(run)),
    }
}

/// Names the valid or invalid runs with this reason. Uses the algorithm's name if all its runs have
/// the reason, and the load's name if all its repetitions do.
pub(super) fn runs_with_reason(
    groups: &[RunGroup<'_>],
    is_valid: bool,
    reason: &str,
) -> Vec<String> {
    let matches = |run: &Run| run.verdict.valid == is_valid && has_reason(run, reason);
    // An invalid run shows the warning on its own line.
    let is_relevant = |run: &Run| run.verdict.valid || !is_valid;
    let mut names = Vec::new();
    for group in groups {
        for run in group.runs.iter().filter(|run| matches(run)) {
            let title = run.title();
            let mut all_runs = groups.iter().flat_map(|group| &group.runs);
            let name =
                if all_runs.all(|run| matches(run) || !is_relevant(run) || run.title() != title) {
                    title
                } else if group
                    .runs
                    .iter()
                    .all(|run| matches(run) || !is_relevant(run))
                {
                    distinct_title(groups, run)
                } else {
                    format!(
                        "{}, repetition {}",
                        distinct_title(groups, run),
                        run.repetition
                    )
                };
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }
    names
}

fn has_reason(run: &Run, reason: &str) -> bool {
    run.verdict
        .reasons
        .iter()
        .any(|candidate| candidate == reason)
}

pub(super) fn describe_load(run: &Run) -> String {
    format!(
        "{}, {}",
        describe_concurrency(run),
        describe_operations(run)
    )
}

/// Describes the concurrency or rate.
fn describe_concurrency(run: &Run) -> String {
    let concurrency = match run.rate {
        None => format!("{} clients closed", run.clients),
        Some(rate) => format!(
            "{} /s open, {} clients",
            format_thousands(rate),
            run.clients
        ),
    };
    match conditions::sites_phrase(run) {
        sites if sites.is_empty() => concurrency,
        sites => format!("{concurrency}, {sites}"),
    }
}

/// Describes the operations and the links.
pub(super) fn describe_operations(run: &Run) -> String {
    let link = run
        .link
        .as_ref()
        .map(|link| format!(", {}", printable(link)))
        .unwrap_or_default();
    let mut phrases = vec![format!(
        "{} B{}{}{link}",
        run.payload,
        describe_read_ratio(run),
        describe_keys(run)
    )];
    phrases.extend(run.load.phrases());
    phrases.join(", ")
}

/// Describes the keys if they differ from the default: `, 100 keys, zipf 0.99`.
fn describe_keys(run: &Run) -> String {
    let mut text = String::new();
    if run.keys != Workload::default().keys {
        text.push_str(&format!(", {}", count_with_noun(run.keys as f64, "key")));
    }
    if run.zipf > 0.0 {
        text.push_str(&format!(", zipf {}", run.zipf));
    }
    text
}

/// Describes the read ratio if it is not zero: `, 90 % reads`.
fn describe_read_ratio(run: &Run) -> String {
    // Round to three decimals: 0.29 × 100 is 28.999999999999996.
    let percent = (run.read_ratio * 1e5).round() / 1e3;
    match run.read_ratio > 0.0 {
        true => format!(", {percent} % reads"),
        false => String::new(),
    }
}

fn incomplete_operations_cell(group: &RunGroup<'_>) -> String {
    let parts = [
        (group.count(|run| run.failed), "failed"),
        (group.count(|run| run.aborted), "aborted"),
        (group.count(|run| run.timeouts), "timed out"),
    ];
    let nonzero = parts.iter().filter(|(count, _)| !count.is_zero());
    let text: Vec<_> = nonzero
        .map(|(count, label)| format!("{count} {label}"))
        .collect();
    text.join(", ")
}

fn verdict_notes(groups: &[RunGroup<'_>]) -> String {
    let mut text = String::new();
    let mut warnings = SortedSet::new();
    for run in groups.iter().flat_map(|group| &group.runs) {
        for reason in &run.verdict.reasons {
            if run.verdict.valid {
                warnings.insert(reason);
            } else {
                let (name, repetition) = (distinct_title(groups, run), run.repetition);
                text.push_str(&format!(
                    "invalid: {name}, repetition {repetition}: {reason}\n"
                ));
            }
        }
    }
    for warning in warnings {
        let mut runs = groups.iter().flat_map(|group| &group.runs);
        // Baselines are measured differently.
        let is_for_all =
            runs.all(|run| !run.verdict.valid || run.is_baseline() || has_reason(run, warning));
        let prefix = match is_for_all {
            true => String::new(),
            false => format!("{}: ", runs_with_reason(groups, true, warning).join(", ")),
        };
        text.push_str(&format!("warning: {prefix}{warning}\n"));
    }
    text
}
