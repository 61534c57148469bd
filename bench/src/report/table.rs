//! The comparison as a table for a terminal.

#[allow(deprecated)]
pub use crate::compat::render::table::{first_look, preview, regions, render};

use super::{
    caveats::MANY_ABORTS,
    conclusions,
    conditions::{self, printable},
    group::{Family, Group, brackets, groups, sorted},
    layout::Layout,
    model::{Durability, Latency, Report, Run},
    number::{count_with_noun, decimals, grouped, micros, percent, rate},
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
                rate(self.throughput_ops),
                micros(self.latency_us.p50 as f64)
            ),
        };
        let suffix = match self.abort_share() {
            _ if !self.verdict.valid => " (invalid)".to_owned(),
            _ if self.livelocked => " (livelock)".to_owned(),
            share if share >= MANY_ABORTS => format!(" ({} aborted)", percent(share)),
            _ => String::new(),
        };
        format!("{}: {result}{suffix}", self.title())
    }
}

impl Report {
    /// The table alone.
    #[must_use]
    pub fn main_table(&self) -> String {
        compared(&groups(self))
    }

    /// The conclusions, the tables, the reasons why runs are invalid, and warnings.
    #[must_use]
    pub fn to_text(&self) -> String {
        let groups = groups(self);
        let conclusions = conclusions::of(self, &groups);
        let mut text: String = conclusions.iter().map(|text| wrapped(text, "- ")).collect();
        text.push('\n');
        text.push_str(&compared(&groups));
        if let Some(brackets) = brackets(&groups) {
            text.push_str(&format!("in brackets: {brackets}\n"));
        }
        text.push_str(&contention(&groups));
        text.push_str(&locations(&groups));
        text.push_str(&outages(&groups));
        for run in groups.iter().flat_map(|group| &group.runs) {
            if let Some(floor) = &run.floor {
                text.push_str(&format!("{}: {floor}\n", distinct_title(&groups, run)));
            }
        }
        text.push_str(&idle(&groups));
        text.push_str(&searches(self));
        for group in groups.iter().filter(|group| group.is_safe()) {
            let title = distinct_title(&groups, group.first());
            if let Some(gap) = summary::omission(group) {
                text.push_str(&format!("{title}: {}\n", gap.sentence()));
            }
            let faults = group.runs.iter().flat_map(|run| &run.faults);
            for sentence in faults.filter_map(summary::recovered) {
                text.push_str(&format!("{title}: {sentence}\n"));
            }
        }
        text.push_str(&notes(&groups));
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

fn outages(groups: &[Group<'_>]) -> String {
    use super::outages::{COLUMNS, LEGEND, rows};
    let rows: Vec<_> = rows(groups).into_iter().map(|(_, cells)| cells).collect();
    if rows.is_empty() {
        return String::new();
    }
    wrapped(LEGEND, "") + &table_of(COLUMNS.map(str::to_owned).into(), 3, rows)
}

fn region_lines(groups: &[Group<'_>]) -> String {
    let lines = conditions::regions(groups).into_iter();
    lines.map(|line| format!("regions: {line}\n")).collect()
}

/// A paragraph in lines of at most 100 columns, after `bullet`. A number stays on one line.
pub(super) fn wrapped(paragraph: &str, bullet: &str) -> String {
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
fn compared(groups: &[Group<'_>]) -> String {
    let (baselines, mut algorithms): (Vec<_>, Vec<_>) = groups
        .iter()
        .map(Group::first)
        .partition(|run| run.is_baseline());
    if algorithms.is_empty() {
        algorithms.clone_from(&baselines);
    }
    let is_shared = |describe: Describe| {
        algorithms
            .windows(2)
            .all(|pair| describe(pair[0]) == describe(pair[1]))
    };
    let (common, per_row): (Option<Describe>, Option<Describe>) =
        match (is_shared(pace), is_shared(work)) {
            (true, true) => (Some(load), None),
            (true, false) => (Some(pace), Some(work)),
            (false, true) => (Some(work), Some(pace)),
            (false, false) => (None, Some(load)),
        };
    let mut shared = String::new();
    if let Some((common, first)) = common.zip(algorithms.first()) {
        shared = format!("{}\n", common(first));
        // Baselines run without emulated links, and their clients have no location.
        let others: SortedSet<_> = baselines.iter().map(|run| common(run)).collect();
        for other in others.iter().filter(|other| **other != common(first)) {
            shared.push_str(&format!("baselines: {other}\n"));
        }
    }
    let is_shown = |column: &&Column| match column.name {
        LOAD => per_row.is_some(),
        _ => column.says_something(groups),
    };
    let columns: Vec<_> = COLUMNS.iter().filter(is_shown).collect();
    let are_mixed = Family::are_mixed(groups);
    let mut rows = Vec::new();
    for group in sorted(groups) {
        let cells = columns.iter().map(|column| match column.name {
            LOAD => per_row.unwrap_or(load)(group.first()),
            RANK if are_mixed && group.rank.is_some() => {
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
    let keys = columns.iter().take_while(|column| !column.figure).count();
    let mut layout = Layout::new(header, keys, rows);
    layout.secondary = &[
        &["messages/op", "syncs/op", "CPU/op"],
        &["p99.9", "max"],
        &["read p50", "write p50", "service p99", "not done"],
    ];
    let table = layout.render();
    let marks = summary::marks(groups).into_iter();
    let marks: String = marks.map(|note| format!("{note}\n")).collect();
    format!("{shared}{}{table}{marks}", region_lines(groups))
}

/// Retries, stalls and fairness, if operations conflicted.
fn contention(groups: &[Group<'_>]) -> String {
    if !groups.iter().any(Group::is_contended) {
        return String::new();
    }
    let row = |group: &Group<'_>| {
        vec![
            distinct_title(groups, group.first()),
            rate(group.goodput()),
            decimals(group.detail(|run| run.per_operation.retries), 2),
            micros(group.detail(|run| run.longest_stall_ms) * 1e3),
            decimals(group.detail(|run| run.fairness), 2),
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
fn locations(groups: &[Group<'_>]) -> String {
    let rows = sites::rows(&sorted(groups));
    let columns = sites::Column::all(&rows);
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
fn idle(groups: &[Group<'_>]) -> String {
    // The load before does not matter to idle nodes, so a sweep shows each cluster once.
    let mut clusters = SortedSet::new();
    let mut used = Vec::new();
    let measured = groups.iter().filter(|group| group.idle().is_some());
    let sizes: SortedSet<_> = measured.map(|group| placement_of(group.first())).collect();
    let has_one_size = sizes.len() == 1;
    for group in groups {
        let run = group.first();
        let name = match has_one_size {
            true => run.title(),
            false => format!("{} ({})", run.title(), placement_of(run)),
        };
        if let Some(idle) = group.idle()
            && clusters.insert(name.clone())
        {
            used.push(format!("{name} {idle}"));
        }
    }
    match used.is_empty() {
        true => String::new(),
        false => format!(
            "CPU of all nodes when idle: {} of a core\n",
            used.join(", ")
        ),
    }
}

/// Results of the searches, if there are any.
fn searches(report: &Report) -> String {
    let found = search_results(report);
    let Some(first) = found.first() else {
        return String::new();
    };
    let mut rows = Vec::new();
    let percents = found.iter().max_by_key(|found| found.shares.len());
    let percents: Vec<u32> = percents
        .map(|found| found.shares.iter().map(|share| share.percent).collect())
        .unwrap_or_default();
    let heads = percents
        .iter()
        .map(|percent| format!("p50, p99 at {percent} %"));
    let rate = format!("ops/s with p99 within {}", micros(first.bound_us as f64));
    let header = ["algorithm".to_owned(), rate]
        .into_iter()
        .chain(heads)
        .collect();
    for found in &found {
        let cells = percents.iter().map(|percent| {
            let mut shares = found.shares.iter();
            let share = shares.find(|share| share.percent == *percent && !share.p50.is_nan());
            share.map_or_else(
                || "–".to_owned(),
                |share| format!("{}, {}", micros(share.p50), micros(share.p99)),
            )
        });
        let head = [found.algorithm.to_owned(), found.rate_text()];
        rows.push(head.into_iter().chain(cells).collect());
    }
    let mut text = table_of(header, 1, rows);
    for found in &found {
        if let Some(stop_reason) = found.stop_reason() {
            text.push_str(&format!("{}: {stop_reason}\n", found.algorithm));
        }
    }
    text
}

/// One column. A value that is the same in all rows need not be shown in each.
struct Column {
    name: &'static str,
    /// Whether the column is a measurement. Those are hidden for a run that violated a safety
    /// property.
    figure: bool,
    select: fn(&Group<'_>) -> String,
    visibility: Visibility,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Visibility {
    Always,
    /// Shown only if some row has a value.
    WhenAny,
}

const LOAD: &str = "load";
const RANK: &str = "rank";

const fn figure(name: &'static str, select: fn(&Group<'_>) -> String) -> Column {
    Column {
        name,
        figure: true,
        select,
        visibility: Visibility::Always,
    }
}

const COLUMNS: [Column; 18] = [
    Column {
        name: "algorithm",
        figure: false,
        select: |group| group.first().title(),
        visibility: Visibility::Always,
    },
    Column {
        name: "nodes",
        figure: false,
        select: |group| nodes(group.first()).to_string(),
        visibility: Visibility::Always,
    },
    Column {
        name: "disk",
        figure: false,
        select: |group| disk(group.first()).to_owned(),
        visibility: Visibility::Always,
    },
    Column {
        name: LOAD,
        figure: false,
        select: |group| load(group.first()),
        visibility: Visibility::Always,
    },
    figure("ops/s", |group| group.throughput()),
    figure("p50", |group| time(group, 0.5, |latency| latency.p50)),
    figure("p99", |group| time(group, 0.99, |latency| latency.p99)),
    figure("p99.9", |group| time(group, 0.999, |latency| latency.p999)),
    figure("max", |group| micros(group.response(|latency| latency.max))),
    Column {
        name: "read p50",
        figure: true,
        select: |group| median_in_mix(group, |run| run.reads_us),
        visibility: Visibility::WhenAny,
    },
    Column {
        name: "write p50",
        figure: true,
        select: |group| median_in_mix(group, |run| run.writes_us),
        visibility: Visibility::WhenAny,
    },
    // In a closed loop, service time equals response time.
    Column {
        name: "service p99",
        figure: true,
        select: |group| match group.first().rate {
            Some(_) => micros(group.service(|latency| latency.p99)),
            None => String::new(),
        },
        visibility: Visibility::WhenAny,
    },
    Column {
        name: "not done",
        figure: true,
        select: not_done,
        visibility: Visibility::WhenAny,
    },
    figure("messages/op", |group| {
        decimals(group.cost(|cost| cost.messages), 2)
    }),
    figure("syncs/op", |group| {
        decimals(group.cost(|cost| cost.syncs), 3)
    }),
    figure("CPU/op", |group| micros(group.cost(|cost| cost.cpu_us))),
    Column {
        name: "outage",
        figure: true,
        select: summary::outages,
        visibility: Visibility::WhenAny,
    },
    Column {
        name: RANK,
        figure: false,
        select: rank_cell,
        visibility: Visibility::Always,
    },
];

impl Column {
    fn text(&self, group: &Group<'_>) -> String {
        if self.figure && !group.is_safe() {
            "–".into()
        } else {
            (self.select)(group)
        }
    }

    fn says_something(&self, groups: &[Group<'_>]) -> bool {
        let mut texts = groups.iter().map(self.select);
        match self.visibility {
            Visibility::Always => true,
            Visibility::WhenAny => texts.any(|text| !text.is_empty()),
        }
    }
}

fn time(group: &Group<'_>, share: f64, select: fn(&Latency) -> u64) -> String {
    group.percentile(share, |run| Some(run.latency_us), select)
}

/// The median of reads or of writes; empty if the load has no reads.
fn median_in_mix(group: &Group<'_>, select: fn(&Run) -> Option<Latency>) -> String {
    match group.has_reads() {
        true => group.percentile(0.5, select, |latency| latency.p50),
        false => String::new(),
    }
}

/// A group's rank, or why it has none.
pub(super) fn rank_cell(group: &Group<'_>) -> String {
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
pub(super) fn setting(run: &Run) -> String {
    format!("{} × {}, {}", nodes(run), disk(run), load(run))
}

/// Like `setting`, but without the load, for tables that state it once for all rows.
pub(super) fn placement_of(run: &Run) -> String {
    format!("{} × {}", nodes(run), disk(run))
}

fn nodes(run: &Run) -> u32 {
    if run.is_baseline() { 1 } else { run.nodes }
}

pub(super) const fn disk(run: &Run) -> &'static str {
    match run.durability {
        Durability::Fsync => "fsync",
        Durability::Memory => "memory",
    }
}

/// A run's title, plus the distinguishing load settings if other runs have the same title.
pub(super) fn distinct_title(groups: &[Group<'_>], run: &Run) -> String {
    let title = run.title();
    let runs = groups.iter().map(|group| group.first());
    // The shares of a searched rate are shown together.
    let same = runs.filter(|other| other.title() == title && other.share == run.share);
    let same: Vec<_> = same.collect();
    let title = match same
        .iter()
        .all(|other| placement_of(other) == placement_of(run))
    {
        true => title,
        false => format!("{title}, {}", placement_of(run)),
    };
    let others: Vec<_> = same
        .iter()
        .filter(|other| load(other) != load(run))
        .collect();
    if others.is_empty() {
        return title;
    }
    match others.iter().all(|other| work(other) == work(run)) {
        true => format!("{title}, {}", pace(run)),
        false => format!("{title}, {}", load(run)),
    }
}

/// Names the valid or invalid runs with this reason. Uses the algorithm's name if all its runs have
/// the reason, and the load's name if all its repetitions do.
pub(super) fn runs_with_reason(groups: &[Group<'_>], is_valid: bool, reason: &str) -> Vec<String> {
    let matches = |run: &Run| run.verdict.valid == is_valid && has_reason(run, reason);
    // An invalid run shows the warning on its own line.
    let counts = |run: &Run| run.verdict.valid || !is_valid;
    let mut names = Vec::new();
    for group in groups {
        for run in group.runs.iter().filter(|run| matches(run)) {
            let title = run.title();
            let mut same = groups.iter().flat_map(|group| &group.runs);
            let name = if same.all(|run| matches(run) || !counts(run) || run.title() != title) {
                title
            } else if group.runs.iter().all(|run| matches(run) || !counts(run)) {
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

pub(super) fn load(run: &Run) -> String {
    format!("{}, {}", pace(run), work(run))
}

/// Describes the concurrency or rate.
fn pace(run: &Run) -> String {
    let pace = match run.rate {
        None => format!("{} clients closed", run.clients),
        Some(rate) => format!("{} /s open, {} clients", grouped(rate), run.clients),
    };
    match conditions::sites(run) {
        sites if sites.is_empty() => pace,
        sites => format!("{pace}, {sites}"),
    }
}

/// Describes the operations and the links.
pub(super) fn work(run: &Run) -> String {
    let link = run
        .link
        .as_ref()
        .map(|link| format!(", {}", printable(link)))
        .unwrap_or_default();
    let mut phrases = vec![format!(
        "{} B{}{}{link}",
        run.payload,
        reads(run),
        keys(run)
    )];
    phrases.extend(run.load.phrases());
    phrases.join(", ")
}

/// Describes the keys if they differ from the default: `, 100 keys, zipf 0.99`.
fn keys(run: &Run) -> String {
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
fn reads(run: &Run) -> String {
    // Round to three decimals: 0.29 × 100 is 28.999999999999996.
    let percent = (run.read_ratio * 1e5).round() / 1e3;
    match run.read_ratio > 0.0 {
        true => format!(", {percent} % reads"),
        false => String::new(),
    }
}

fn not_done(group: &Group<'_>) -> String {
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

fn notes(groups: &[Group<'_>]) -> String {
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
