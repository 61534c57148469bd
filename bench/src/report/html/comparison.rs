//! The first table of a report, and the table of the clients' locations.

use super::grid::{Grid, bar, row_label, text_cell};
use crate::report::{
    conditions,
    group::{Family, RunGroup, cohorts, range_description, sorted},
    labels::{describe_load, describe_setting, placement_of, rank_cell},
    model::Run,
    number::{decimals, micros},
    sites, summary,
};
use maud::{Markup, html};

/// A column's title, whether the groups need it, and its cell.
type Column = (&'static str, IsShown, fn(&RunGroup<'_>) -> String);

type IsShown = fn(&[RunGroup<'_>]) -> bool;

const ALWAYS: IsShown = |_| true;
const HAS_FAULTS: IsShown = |groups| groups.iter().any(|group| !group.first().faults.is_empty());
const HAS_READS: IsShown = |groups| groups.iter().any(RunGroup::has_reads);
/// Percentiles over reads and writes together describe neither.
const HAS_NO_READS: IsShown = |groups| !HAS_READS(groups);
const IS_CONTENDED: IsShown = |groups| groups.iter().any(RunGroup::is_contended);

const COLUMNS: [Column; 14] = [
    ("outage", HAS_FAULTS, summary::format_outages),
    ("p50", HAS_NO_READS, |g| g.percentile(0.5, |run| Some(run.latency_us), |l| l.p50)),
    ("p99", HAS_NO_READS, |g| g.percentile(0.99, |run| Some(run.latency_us), |l| l.p99)),
    ("read p50", HAS_READS, |g| g.percentile(0.5, |run| run.reads_us, |l| l.p50)),
    ("read p99", HAS_READS, |g| {
        g.subset_percentile(0.99, |run| run.read_ratio, |run| run.reads_us, |l| l.p99)
    }),
    ("write p50", HAS_READS, |g| g.percentile(0.5, |run| run.writes_us, |l| l.p50)),
    ("write p99", HAS_READS, |g| {
        g.subset_percentile(0.99, |run| 1.0 - run.read_ratio, |run| run.writes_us, |l| l.p99)
    }),
    ("max", ALWAYS, |g| micros(g.response_time(|l| l.max))),
    ("retries/op", IS_CONTENDED, |g| {
        decimals(g.optional_median(|run| run.per_operation.retries), 2)
    }),
    ("longest stall", IS_CONTENDED, |g| {
        micros(g.optional_median(|run| run.longest_stall_ms) * 1e3)
    }),
    ("fairness", IS_CONTENDED, |g| decimals(g.optional_median(|run| run.fairness), 2)),
    ("failed", ALWAYS, |g| g.count(|run| run.failed).to_string()),
    ("aborted", ALWAYS, |g| g.count(|run| run.aborted).to_string()),
    ("timed out", ALWAYS, |g| g.count(|run| run.timeouts).to_string()),
];

/// The load, if it is the same for all groups.
fn shared_load(groups: &[RunGroup<'_>]) -> Option<String> {
    let mut loads = groups.iter().map(|group| describe_load(group.first()));
    let first = loads.next()?;
    loads.all(|load| load == first).then_some(first)
}

/// A run's setting, without the load if that is stated once for all rows.
pub(in crate::report) fn row_setting(groups: &[RunGroup<'_>], run: &Run) -> String {
    match shared_load(groups) {
        Some(_) => placement_of(run),
        None => describe_setting(run),
    }
}

/// The heading of a group's row: the kind of algorithm, and the setting.
pub(super) fn heading(groups: &[RunGroup<'_>], group: &RunGroup<'_>) -> String {
    let run = group.first();
    match (run.is_baseline(), shared_load(groups)) {
        (true, Some(_)) => "Baselines: one node".to_owned(),
        (true, None) => format!("Baselines: one node, {}", describe_load(run)),
        (false, _) => format!("{}: {}", group.family.title(), row_setting(groups, run)),
    }
}

/// Keeps a number and its unit on one line.
fn unbreakable_figure(figure: &str) -> Markup {
    html! { @for (index, part) in figure.split(", ").filter(|part| !part.is_empty()).enumerate() {
        @if index > 0 { ", " }
        span.whole { (part) }
    } }
}

pub(super) fn comparison(groups: &[RunGroup<'_>]) -> Markup {
    let is_shown = |(_, is_needed, _): &&Column| is_needed(groups);
    let columns: Vec<_> = COLUMNS.iter().filter(is_shown).collect();
    let titles = columns.iter().map(|column| column.0);
    let titles = ["algorithm", "rank", "operations/s"].into_iter().chain(titles);
    let mut grid = Grid::new("Comparison", titles, 0);
    for cohort in cohorts(groups) {
        let safe_groups = cohort.iter().filter(|group| group.is_safe());
        let best_goodput = safe_groups.map(|group| group.goodput()).fold(0.0, f64::max);
        for group in cohort {
            let run = group.first();
            let is_bad = !group.is_valid() || group.livelock_count() > 0;
            let mut cells =
                vec![html! { span class=[is_bad.then_some("bad")] { (rank_cell(group)) } }];
            if group.is_safe() {
                let throughput = group.throughput_text();
                let (median, range) =
                    throughput.split_at(throughput.find(" [").unwrap_or(throughput.len()));
                cells.push(html! {
                    (unbreakable_figure(median))
                    @if !range.is_empty() { small { (range) } }
                    @if !run.is_baseline() { (bar(run, group.goodput() / best_goodput)) }
                });
                cells.extend(columns.iter().map(|column| unbreakable_figure(&column.2(group))));
            } else {
                cells.push(text_cell("no figures: a safety property was broken"));
            }
            grid.set_heading(&heading(groups, group));
            grid.add_row(&row_label(run, &run.title()), group.is_valid(), &cells);
        }
    }
    html! {
        @if let Some(load) = shared_load(groups) { p { "All under the same load: " (load) "." } }
        @for regions in conditions::region_placements(groups) { p { "Regions: " (regions) "." } }
        (grid.finish())
        p.faint {
            @if let Some(range_description_text) = range_description(groups) {
                "Figures are medians of the repetitions; in brackets: " (range_description_text) ". "
            }
            @if Family::are_mixed(groups) { "Ranks apply within each heading. " }
            @for note in summary::percentile_footnotes(groups) { (note) ". " }
        }
    }
}

/// Latency by the clients' location; none if they have no location.
pub(super) fn sites(groups: &[RunGroup<'_>]) -> Option<Markup> {
    let rows = sites::rows(&sorted(groups));
    let columns = sites::Column::with_values(&rows);
    let titles = columns.iter().map(|column| column.title.as_str());
    let mut grid = Grid::new("Latency by location", ["algorithm"].into_iter().chain(titles), 0);
    let is_median = |column: &&sites::Column| column.statistic == sites::Statistic::Median;
    let medians = columns.iter().filter(is_median);
    let medians = medians.flat_map(|column| rows.iter().map(|(_, row)| column.value(row)));
    let max_median = medians.fold(0.0, f64::max);
    for (group, row) in &rows {
        let run = group.first();
        let render_cell = |column: &sites::Column| {
            html! {
                (micros(column.value(row)))
                @if is_median(&column) { (bar(run, column.value(row) / max_median)) }
            }
        };
        let cells: Vec<_> = columns.iter().map(render_cell).collect();
        let name = crate::report::labels::distinct_title(groups, run);
        grid.set_heading(&format!("Clients in {}", conditions::printable(&row.name)));
        grid.add_row(&row_label(run, &name), group.is_valid(), &cells);
    }
    let has_prediction =
        columns.iter().any(|column| column.statistic == sites::Statistic::Predicted);
    (!columns.is_empty()).then(|| html! {
        (grid.finish())
        @if has_prediction { p.faint {
            "Predicted: the network time of an uncontended operation, computed from the round-trip times between the regions."
        } }
    })
}
