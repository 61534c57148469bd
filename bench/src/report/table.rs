//! The comparison as a table for a terminal.

use super::{
    group::{Group, brackets, groups},
    json::{Durability, Latency, Report, Run},
    number::{decimals, grouped, micros},
    search::found,
    summary,
};
use crate::workload::Workload;
use comfy_table::{Cell, CellAlignment, Table, presets};
use consensus_core::sorted::SortedSet;

/// One run in a line, to be shown while others are measured: `raft: 54 182 operations/s, p50 890 µs`.
#[must_use]
pub fn preview(run: &Run) -> String {
    let result = match run.operations {
        0 => "no operation was carried out".to_owned(),
        _ if !run.has_figures() => "no figures: a safety property was broken".to_owned(),
        _ => format!(
            "{} operations/s, p50 {}",
            grouped(run.throughput_ops),
            micros(run.latency_us.p50 as f64)
        ),
    };
    let mark = if run.verdict.valid { "" } else { " (invalid)" };
    format!("{}: {result}{mark}", run.title())
}

/// The table alone.
#[must_use]
pub fn first_look(report: &Report) -> String {
    compared(&groups(report))
}

/// The table, then the reasons why runs are invalid, and warnings.
#[must_use]
pub fn render(report: &Report) -> String {
    let groups = groups(report);
    let mut text = compared(&groups);
    if let Some(brackets) = brackets(&groups) {
        text.push_str(&format!("in brackets: {brackets}\n"));
    }
    for run in groups.iter().flat_map(|group| &group.runs) {
        if let Some(floor) = &run.floor {
            text.push_str(&format!("{}: {floor}\n", called(&groups, run)));
        }
    }
    text.push_str(&idle(&groups));
    text.push_str(&searches(report));
    for group in groups.iter().filter(|group| group.is_safe()) {
        let title = called(&groups, group.first());
        if let Some(gap) = summary::omission(group) {
            text.push_str(&format!("{title}: {}\n", gap.sentence()));
        }
        let faults = group.runs.iter().flat_map(|run| &run.faults);
        for told in faults.filter_map(summary::recovered) {
            text.push_str(&format!("{title}: {told}\n"));
        }
    }
    text.push_str(&notes(&groups));
    if let Some(profile) = report.environment.build().1 {
        text.push_str(&format!("built with the Cargo profile `{profile}`\n"));
    }
    text
}

/// What all have in common, and the table.
fn compared(groups: &[Group<'_>]) -> String {
    let columns: Vec<_> = COLUMNS
        .iter()
        .filter(|column| column.says_something(groups))
        .collect();
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    table.set_header(columns.iter().map(|column| column.name));
    for (at, column) in columns.iter().enumerate().skip(1) {
        if let Some(drawn) = table.column_mut(at).filter(|_| column.name != LOAD) {
            drawn.set_cell_alignment(CellAlignment::Right);
        }
    }
    for group in groups {
        table.add_row(columns.iter().map(|column| Cell::new(column.text(group))));
    }
    let mut text = String::new();
    if !columns.iter().any(|column| column.name == LOAD)
        && let Some(group) = groups.first()
    {
        text.push_str(&format!("{}\n", load(group.first())));
    }
    text.push_str(&format!("{table}\n"));
    text
}

/// What idle nodes use, where that was measured: `CPU of all nodes when idle: raft 1.5 %, multipaxos 2.3 % of a core`.
fn idle(groups: &[Group<'_>]) -> String {
    let used: Vec<_> = groups
        .iter()
        .filter_map(|group| {
            let idle = group.idle()?;
            Some(format!("{} {idle}", called(groups, group.first())))
        })
        .collect();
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
    let found = found(report);
    let Some(first) = found.first() else {
        return String::new();
    };
    let mut table = Table::new();
    table.load_style(presets::UTF8_BORDERS_ONLY);
    let percents = found.iter().max_by_key(|found| found.shares.len());
    let percents: Vec<u32> = percents
        .map(|found| found.shares.iter().map(|share| share.percent).collect())
        .unwrap_or_default();
    let heads = percents
        .iter()
        .map(|percent| format!("p50, p99 at {percent} %"));
    let rate = format!("ops/s with p99 within {}", micros(first.bound_us as f64));
    table.set_header(["algorithm".to_owned(), rate].into_iter().chain(heads));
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
        table.add_row(head.into_iter().chain(cells));
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    let mut text = format!("{table}\n");
    for found in &found {
        if let Some(ending) = found.ending() {
            text.push_str(&format!("{}: {ending}\n", found.algorithm));
        }
    }
    text
}

/// One column. A value that is the same in all rows need not be shown in each.
struct Column {
    name: &'static str,
    /// Whether it is a figure, which a run that broke a safety property does not publish.
    figure: bool,
    of: fn(&Group<'_>) -> String,
    shown: Shown,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shown {
    Always,
    /// Only when rows differ.
    WhenDifferent,
    /// Only when a row is not empty.
    WhenAny,
}

const LOAD: &str = "load";

const fn figure(name: &'static str, of: fn(&Group<'_>) -> String) -> Column {
    Column {
        name,
        figure: true,
        of,
        shown: Shown::Always,
    }
}

const COLUMNS: [Column; 16] = [
    Column {
        name: "algorithm",
        figure: false,
        of: |group| group.first().title(),
        shown: Shown::Always,
    },
    Column {
        name: "nodes",
        figure: false,
        of: |group| nodes(group.first()).to_string(),
        shown: Shown::Always,
    },
    Column {
        name: "disk",
        figure: false,
        of: |group| disk(group.first()).to_owned(),
        shown: Shown::Always,
    },
    Column {
        name: LOAD,
        figure: false,
        of: |group| load(group.first()),
        shown: Shown::WhenDifferent,
    },
    figure("ops/s", |group| group.throughput()),
    figure("p50", |group| time(group, |latency| latency.p50)),
    figure("p99", |group| time(group, |latency| latency.p99)),
    figure("p99.9", |group| time(group, |latency| latency.p999)),
    figure("max", |group| time(group, |latency| latency.max)),
    // In a closed loop it is the same as the response.
    Column {
        name: "service p99",
        figure: true,
        of: |group| match group.first().rate {
            Some(_) => micros(group.service(|latency| latency.p99)),
            None => String::new(),
        },
        shown: Shown::WhenAny,
    },
    Column {
        name: "not done",
        figure: true,
        of: not_done,
        shown: Shown::WhenAny,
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
        of: summary::outages,
        shown: Shown::WhenAny,
    },
    Column {
        name: "rank",
        figure: false,
        of: place,
        shown: Shown::Always,
    },
];

impl Column {
    fn text(&self, group: &Group<'_>) -> String {
        if self.figure && !group.is_safe() {
            "–".into()
        } else {
            (self.of)(group)
        }
    }

    fn says_something(&self, groups: &[Group<'_>]) -> bool {
        let mut texts = groups.iter().map(self.of);
        match self.shown {
            Shown::Always => true,
            Shown::WhenAny => texts.any(|text| !text.is_empty()),
            Shown::WhenDifferent => {
                let first = texts.next();
                texts.any(|text| Some(text) != first)
            }
        }
    }
}

fn time(group: &Group<'_>, of: fn(&Latency) -> u64) -> String {
    micros(group.response(of))
}

fn place(group: &Group<'_>) -> String {
    match group.place() {
        Some(place) => place,
        None if group.first().is_baseline() && group.is_valid() => "baseline".into(),
        None if group.is_valid() && group.is_safe() => "of search".into(),
        None => "invalid".into(),
    }
}

/// The settings that belong to a result's name.
pub(super) fn setting(run: &Run) -> String {
    format!("{} × {}, {}", nodes(run), disk(run), load(run))
}

/// The same without the load, where that is stated once for all rows.
pub(super) fn place_of(run: &Run) -> String {
    format!("{} × {}", nodes(run), disk(run))
}

fn nodes(run: &Run) -> u32 {
    if run.is_baseline() { 1 } else { run.nodes }
}

const fn disk(run: &Run) -> &'static str {
    match run.durability {
        Durability::Fsync => "fsync",
        Durability::Memory => "memory",
    }
}

/// A run's title, with what distinguishes its load where others have the same title.
pub(super) fn called(groups: &[Group<'_>], run: &Run) -> String {
    let title = run.title();
    let runs = groups.iter().map(|group| group.first());
    // The shares of a searched rate are shown together.
    let same = runs.filter(|other| other.title() == title && other.share == run.share);
    let others: Vec<_> = same.filter(|other| load(other) != load(run)).collect();
    if others.is_empty() {
        return title;
    }
    match others.iter().all(|other| work(other) == work(run)) {
        true => format!("{title}, {}", pace(run)),
        false => format!("{title}, {}", load(run)),
    }
}

/// Names of the valid or invalid runs with this reason: an algorithm's for all its runs, and that of a load for all its
/// repetitions.
pub(super) fn concerned(groups: &[Group<'_>], is_valid: bool, reason: &str) -> Vec<String> {
    let has = |run: &Run| run.verdict.valid == is_valid && has_reason(run, reason);
    // An invalid run among them has the warning in a line of its own.
    let counts = |run: &Run| run.verdict.valid || !is_valid;
    let mut names = Vec::new();
    for group in groups {
        for run in group.runs.iter().filter(|run| has(run)) {
            let title = run.title();
            let mut same = groups.iter().flat_map(|group| &group.runs);
            let name = if same.all(|run| has(run) || !counts(run) || run.title() != title) {
                title
            } else if group.runs.iter().all(|run| has(run) || !counts(run)) {
                called(groups, run)
            } else {
                format!("{}, repetition {}", called(groups, run), run.repetition)
            };
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }
    names
}

fn has_reason(run: &Run, reason: &str) -> bool {
    run.reasons().any(|told| told == reason)
}

pub(super) fn load(run: &Run) -> String {
    format!("{}, {}", pace(run), work(run))
}

/// How many operations there are at a time.
fn pace(run: &Run) -> String {
    match run.rate {
        None => format!("{} clients closed", run.clients),
        Some(rate) => format!("{} /s open, {} clients", grouped(rate), run.clients),
    }
}

/// What the operations are, and the links.
pub(super) fn work(run: &Run) -> String {
    let link = run
        .link
        .as_ref()
        .map(|link| format!(", {link}"))
        .unwrap_or_default();
    format!("{} B{}{}{link}", run.payload, reads(run), keys(run))
}

/// The keys, where they are not the usual ones: `, 100 keys, zipf 0.99`.
fn keys(run: &Run) -> String {
    let mut text = String::new();
    if run.keys != Workload::default().keys {
        text.push_str(&format!(", {} keys", grouped(run.keys as f64)));
    }
    if run.zipf > 0.0 {
        text.push_str(&format!(", zipf {}", run.zipf));
    }
    text
}

/// The share of reads, where there are any: `, 90 % reads`.
fn reads(run: &Run) -> String {
    // To a thousandth: 0.29 × 100 is 28.999999999999996.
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
    let some = parts.iter().filter(|(count, _)| !count.is_zero());
    let text: Vec<_> = some
        .map(|(count, what)| format!("{count} {what}"))
        .collect();
    text.join(", ")
}

fn notes(groups: &[Group<'_>]) -> String {
    let mut text = String::new();
    let mut warnings = SortedSet::new();
    for run in groups.iter().flat_map(|group| &group.runs) {
        for reason in run.reasons() {
            if run.verdict.valid {
                warnings.insert(reason);
            } else {
                let (name, repetition) = (called(groups, run), run.repetition);
                text.push_str(&format!(
                    "invalid: {name}, repetition {repetition}: {reason}\n"
                ));
            }
        }
    }
    for warning in warnings {
        let mut runs = groups.iter().flat_map(|group| &group.runs);
        // Baselines are measured in another way.
        let is_for_all =
            runs.all(|run| !run.verdict.valid || run.is_baseline() || has_reason(run, warning));
        let whose = match is_for_all {
            true => String::new(),
            false => format!("{}: ", concerned(groups, true, warning).join(", ")),
        };
        text.push_str(&format!("warning: {whose}{warning}\n"));
    }
    text
}
