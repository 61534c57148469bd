//! Throughput, commit latency and livelock in one table, and in three charts.

use super::{
    answer::{Answer, Cell, Column, lacks_backoff, largest, peak::Peak},
    figures_table,
    measure::Measure,
    warnings,
};
use crate::report::{
    chart::Style,
    conditions::phrase,
    group::{RunGroup, groups},
    model::{Overview, Report, Run, Setting},
    table::wrap_paragraph,
};
use maud::{Markup, html};

/// Jain's index if half of the clients complete all operations.
const FAIRNESS_MIN: f64 = 0.5;

const CHART_WIDTH: usize = 380;
const HEADING_HEIGHT: usize = 52;
const ROW_HEIGHT: usize = 42;
const BAR_HEIGHT: usize = 17;
const LABEL_WIDTH: f64 = 100.0;
const FULL_BAR_WIDTH: f64 = 195.0;

impl Overview {
    /// An overview of these measurements.
    #[must_use]
    pub const fn new(throughput: Report, latency: Report, contention: Report) -> Self {
        Self { throughput, latency, contention }
    }

    /// The runs of all three loads.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        [&self.throughput, &self.latency, &self.contention]
            .into_iter()
            .flat_map(|report| &report.runs)
    }

    /// The table, its conditions and any warnings, for a terminal.
    #[must_use]
    pub fn to_text(&self) -> String {
        let answer = self.answer();
        let mut text = figures_table(&answer);
        text.extend(answer.text.lines().map(|line| wrap_paragraph(line, "- ")));
        text.extend(self.warnings().iter().map(|line| wrap_paragraph(line, "")));
        text
    }

    /// The warnings that add to the table. Its mark "unfair" already reports unserved clients.
    pub(in crate::report) fn warnings(&self) -> Vec<String> {
        let mut hot_key_runs = Vec::new();
        for group in groups(&self.contention) {
            for mut run in group.runs.iter().copied().cloned() {
                if is_unfair(&group) {
                    run.verdict.reasons.retain(|reason| !reason.starts_with("unserved:"));
                }
                hot_key_runs.push(run);
            }
        }
        warnings(self.throughput.runs.iter().chain(&self.latency.runs).chain(&hot_key_runs))
    }

    /// The three charts side by side, as a stand-alone SVG file.
    #[must_use]
    pub fn to_svg(&self) -> String {
        let answer = self.answer();
        let width = 3 * CHART_WIDTH;
        let height = chart_height(&answer);
        let svg = html! {
            svg xmlns="http://www.w3.org/2000/svg" width=(width) height=(height) viewBox={ "0 0 " (width) " " (height) } {
                rect width="100%" height="100%" fill="white" {}
                @for (index, chart) in overview_charts(&answer).iter().enumerate() {
                    g transform={ "translate(" (index * CHART_WIDTH) ")" } { (chart) }
                }
            }
        };
        svg.into_string() + "\n"
    }

    /// The table. Its text has one line for each condition.
    pub(in crate::report) fn answer(&self) -> Answer<'_> {
        let [throughput, latency, contention] =
            [&self.throughput, &self.latency, &self.contention].map(groups);
        let mut rows: Vec<&Run> = Vec::new();
        for run in &self.throughput.runs {
            if rows.iter().all(|row| row.title() != run.title()) {
                rows.push(run);
            }
        }
        let peaks: Vec<_> = rows
            .iter()
            .map(|row| {
                let own_groups =
                    throughput.iter().filter(|group| group.first().title() == row.title());
                Peak::of(&own_groups.collect::<Vec<_>>())
            })
            .collect();
        let mut loaded = select(&throughput, &rows, None);
        for (group, peak) in loaded.iter_mut().zip(&peaks) {
            *group = peak.as_ref().map(|peak| peak.group).or(*group);
        }
        let mut rates = Column::new("throughput, writes/s", &loaded, Measure::Goodput);
        for (cell, peak) in rates.cells.iter_mut().zip(&peaks) {
            if cell.bar_length.is_finite() && peak.as_ref().is_some_and(|peak| !peak.is_confirmed())
            {
                cell.text.insert_str(0, "≥ ");
            }
        }
        let idle = select(&latency, &rows, None);
        let latency_scale = largest(&idle, Measure::WriteP99);
        let with_backoff = select(&contention, &rows, Some(true));
        let without_backoff = select(&contention, &rows, Some(false));
        let rate_scale = largest(&with_backoff, Measure::Goodput)
            .max(largest(&without_backoff, Measure::Goodput));
        let mut livelocks = Column::with_scale(
            "hot key, no back-off",
            &without_backoff,
            Measure::Goodput,
            rate_scale,
        );
        let mut has_rows_without_retries = false;
        for (index, cell) in livelocks.cells.iter_mut().enumerate() {
            let retries = with_backoff[index].and_then(|group| Measure::Retries.median_of(group));
            if without_backoff[index].is_none() && retries == Some(0.0) {
                *cell = Cell::without_bar(Some("not applicable".to_owned()));
                has_rows_without_retries = true;
            }
        }
        let mut hot_key_rates =
            Column::with_scale("hot key, writes/s", &with_backoff, Measure::Goodput, rate_scale);
        let has_unfair_rates = mark_unfair(&mut hot_key_rates, &with_backoff);
        let columns = vec![
            rates,
            Column::with_scale("latency, median", &idle, Measure::Write, latency_scale),
            Column::with_scale("latency, p99", &idle, Measure::WriteP99, latency_scale),
            hot_key_rates,
            livelocks,
        ];
        let mut text = conditions(&loaded, &with_backoff).unwrap_or_default();
        if has_unfair_rates {
            text.push_str(
                "\nUnfair: one or a few clients did most of the writes while the others waited.",
            );
        }
        if contention.iter().any(|group| group.livelock_count() > 0) {
            text.push_str(
                "\nLivelock: competing writes kept aborting each other, and almost none completed.",
            );
        }
        if has_rows_without_retries {
            text.push_str(
                "\nNot applicable: no write was retried, so there is no back-off to turn off.",
            );
        }
        let lacks_p99 = |group: &&RunGroup<'_>| {
            Measure::Write.median_of(group).is_some()
                && Measure::WriteP99.median_of(group).is_none()
        };
        if idle.iter().flatten().any(lacks_p99) {
            text.push_str("\nA p99 is left out if there were too few writes for it.");
        }
        Answer { text, rows, columns }
    }
}

/// Marks the rates that a few clients reached by keeping the key to themselves, which is faster than
/// taking turns. Returns whether there are any.
fn mark_unfair(rates: &mut Column, groups: &[Option<&RunGroup<'_>>]) -> bool {
    let mut has_marks = false;
    for (cell, group) in rates.cells.iter_mut().zip(groups) {
        if group.is_some_and(is_unfair) {
            cell.text.push_str(" (unfair)");
            has_marks = true;
        }
    }
    has_marks
}

fn is_unfair(group: &RunGroup<'_>) -> bool {
    group.livelock_count() == 0
        && Measure::Fairness.median_of(group).is_some_and(|index| index < FAIRNESS_MIN)
}

/// For each row, the group with the most proposers that has the row's options and the fewest others.
fn select<'g, 'a>(
    groups: &'g [RunGroup<'a>],
    rows: &[&Run],
    backs_off: Option<bool>,
) -> Vec<Option<&'g RunGroup<'a>>> {
    let group_of = |row: &&Run| {
        let candidates = groups.iter().filter(|group| {
            let run = group.first();
            run.algorithm == row.algorithm
                && row.options.iter().all(|(name, value)| run.options.get(name) == Some(value))
                && backs_off != Some(lacks_backoff(run))
        });
        candidates.min_by_key(|group| {
            (std::cmp::Reverse(group.first().sites.len()), group.first().options.len())
        })
    };
    rows.iter().map(group_of).collect()
}

fn conditions(
    loaded: &[Option<&RunGroup<'_>>],
    contended: &[Option<&RunGroup<'_>>],
) -> Option<String> {
    let load = loaded.iter().flatten().next()?.first();
    let hot_key = contended.iter().flatten().next()?.first();
    let setting = |run: &Run, setting| phrase(setting, run.setting(setting));
    let clients = if load.sustained {
        "the sustained peak".to_owned()
    } else {
        setting(load, Setting::Clients)
    };
    let shares = loaded
        .iter()
        .flatten()
        .map(|group| group.optional_median(|run| Some(run.generator_cpu?.share * 100.0)));
    let shares = shares.filter(|share| !share.is_nan());
    let cpu = shares.clone().reduce(f64::min).zip(shares.reduce(f64::max));
    let cpu = cpu
        .map(|(low, high)| format!(" The clients used {low:.0} to {high:.0} % of the CPU time."));
    Some(format!(
        "Throughput: {clients}, {}, {}.{}\n\
         Latency: one client's commits. Every write has {} and is on disk before its response.\n\
         Hot key: {} write one key through {} of {}, on links with {}.\n\
         Replication needs a majority, and atomic commit (twophase, threephase) every participant.",
        setting(load, Setting::Nodes),
        setting(load, Setting::Keys),
        cpu.unwrap_or_default(),
        setting(load, Setting::Payload),
        setting(hot_key, Setting::Clients),
        hot_key.setting(Setting::Proposers),
        setting(hot_key, Setting::Nodes),
        hot_key.link.as_deref().unwrap_or("no added delay"),
    ))
}

const fn chart_height(answer: &Answer<'_>) -> usize {
    HEADING_HEIGHT + answer.rows.len() * ROW_HEIGHT
}

/// The bar charts of an overview's table, as `svg` elements.
pub(in crate::report) fn overview_charts(answer: &Answer<'_>) -> [Markup; 3] {
    let height = chart_height(answer);
    let charts = [
        ("Throughput", "writes/s; longer is better", &answer.columns[..1]),
        ("Commit latency", "median, and p99 below; shorter is better", &answer.columns[1..3]),
        ("One hot key", "writes/s, and without back-off below", &answer.columns[3..]),
    ];
    charts.map(|(title, caption, columns)| html! {
        svg role="img" aria-label=(title) width=(CHART_WIDTH) height=(height)
            viewBox={ "0 0 " (CHART_WIDTH) " " (height) } font-family="sans-serif" font-size="15" {
            text x="6" y="20" font-size="17" font-weight="bold" { (title) }
            text x="6" y="40" { (caption) }
            @for (row, run) in answer.rows.iter().enumerate() {
                @let middle = HEADING_HEIGHT + row * ROW_HEIGHT + ROW_HEIGHT / 2;
                text x="6" y=(middle + 5) { title { (run.title()) } (run.algorithm) }
                @for (index, column) in columns.iter().enumerate() {
                    @let cell = &column.cells[row];
                    @let top = middle - columns.len() * BAR_HEIGHT / 2 + index * BAR_HEIGHT;
                    @let width = (cell.bar_length.max(0.0) * FULL_BAR_WIDTH).ceil();
                    rect x=(LABEL_WIDTH) y=(top) width=(width) height=(BAR_HEIGHT - 2)
                        fill=(Style::of(&run.algorithm).colour()) opacity=[(index > 0).then_some("0.45")] {}
                    text x=(LABEL_WIDTH + width + 5.0) y=(top + 13) font-size="14" { (cell.text) }
                }
            }
        }
    })
}
