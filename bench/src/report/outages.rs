//! The outages of a report by kind of operation and by site, and the time in doubt.

use super::{
    conditions::printable,
    group::{RunGroup, sorted},
    labels::distinct_title,
    model::{FaultReport, InDoubt, Outage},
    summary,
};

/// The columns of [`rows`]. The first three contain text.
pub(super) const COLUMNS: [&str; 7] =
    ["algorithm", "fault", "clients", "writes", "reads", "nodes", "in doubt"];

/// Explains the columns.
pub(super) const LEGEND: &str = "Outages of writes and reads as the clients saw them, the time until the nodes committed again, \
    and the time for which undecided transactions kept their locks:";

/// The median of one figure of a fault over the repetitions that measured it.
fn median(
    group: &RunGroup<'_>,
    fault_index: usize,
    select: impl Fn(&FaultReport) -> Option<f64>,
) -> f64 {
    group.optional_median(|run| select(run.faults.get(fault_index)?))
}

fn median_duration_text(
    group: &RunGroup<'_>,
    fault_index: usize,
    select: impl Fn(&FaultReport) -> Option<f64>,
) -> String {
    let run = group.first();
    summary::format_outage(run, &run.faults[fault_index], median(group, fault_index, select))
}

fn outage_ms(outage: Option<Outage>) -> Option<f64> {
    Some(outage?.ms.unwrap_or(f64::INFINITY))
}

/// `412 ms (32 locks)`. A fault that left no transaction in doubt says nothing about blocking.
fn in_doubt_text(group: &RunGroup<'_>, fault_index: usize) -> Option<String> {
    fn nonempty_in_doubt(report: &FaultReport) -> Option<InDoubt> {
        report.in_doubt.filter(|in_doubt| in_doubt.transactions > 0)
    }
    let lock_count =
        median(group, fault_index, |report| Some(nonempty_in_doubt(report)?.locks as f64)).round();
    let duration_text = median_duration_text(group, fault_index, |report| {
        Some(nonempty_in_doubt(report)?.ms.unwrap_or(f64::INFINITY))
    });
    let plural = if lock_count == 1.0 { "" } else { "s" };
    (!lock_count.is_nan()).then(|| format!("{duration_text} ({lock_count} lock{plural})"))
}

/// A sentence about the time in doubt after a fault, with a leading space; empty if there was none.
pub(super) fn in_doubt_sentence(groups: &[&RunGroup<'_>], fault_index: usize) -> String {
    let times = groups.iter().filter_map(|group| {
        Some(format!("{} with {}", in_doubt_text(group, fault_index)?, group.first().title()))
    });
    match times.collect::<Vec<_>>().join(", ") {
        empty if empty.is_empty() => empty,
        times => format!(" Transactions stayed in doubt for {times}."),
    }
}

/// For each group and fault, one row for all clients and one for each site.
pub(super) fn rows<'a>(groups: &'a [RunGroup<'a>]) -> Vec<(&'a RunGroup<'a>, Vec<String>)> {
    let mut rows = Vec::new();
    for group in sorted(groups).into_iter().filter(|group| group.is_safe()) {
        for (fault_index, fault) in group.first().faults.iter().enumerate() {
            if fault.writes.or(fault.reads).is_none() {
                continue;
            }
            let at_s = fault.planned_s.unwrap_or(fault.at_s);
            let key_cells = [
                distinct_title(groups, group.first()),
                printable(&format!("{} {} at {at_s:.1} s", fault.kind, fault.target)),
            ];
            let mut add_row =
                |cells: [String; 5]| rows.push((group, [&key_cells[..], &cells[..]].concat()));
            add_row([
                "all".to_owned(),
                median_duration_text(group, fault_index, |report| outage_ms(report.writes)),
                median_duration_text(group, fault_index, |report| outage_ms(report.reads)),
                median_duration_text(group, fault_index, |report| {
                    report
                        .nodes_ms
                        .or(Some(report.effective_outage_ms()).filter(|ms| ms.is_infinite()))
                }),
                in_doubt_text(group, fault_index).unwrap_or_else(|| "–".to_owned()),
            ]);
            for (site_index, outage) in fault.sites.iter().enumerate() {
                add_row([
                    printable(&outage.name),
                    median_duration_text(group, fault_index, |report| {
                        outage_ms(report.sites.get(site_index)?.writes)
                    }),
                    median_duration_text(group, fault_index, |report| {
                        outage_ms(report.sites.get(site_index)?.reads)
                    }),
                    String::new(),
                    String::new(),
                ]);
            }
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{
        group::groups,
        model::{Report, SiteOutage},
    };

    #[test]
    fn an_unfinished_outage_differs_from_an_unmeasured_outage() {
        let mut report: Report =
            serde_json::from_str(include_str!("../../testdata/report.json")).unwrap();
        assert!(rows(&groups(&report)).is_empty(), "an old report has no such figures");
        report.runs.truncate(1);
        report.runs[0].seconds = 8.0;
        let fault = &mut report.runs[0].faults[0];
        (fault.at_s, fault.nodes_ms) = (3.0, Some(15.0));
        fault.writes = Some(Outage { ms: Some(230.0) });
        fault.sites = vec![SiteOutage {
            name: "canada".into(),
            writes: Some(Outage { ms: None }),
            reads: None,
        }];
        fault.in_doubt = Some(InDoubt { transactions: 4, locks: 8, ms: None });
        let groups = groups(&report);
        let rows = rows(&groups);
        assert_eq!(rows[0].1[2..], ["all", "230 ms", "–", "15 ms", "> 5000 ms (8 locks)"]);
        assert_eq!(rows[1].1[2..5], ["canada", "> 5000 ms", "–"]);
        for output in [report.to_text(), report.plain_html()] {
            assert!(output.contains("canada") && output.contains("(8 locks)"), "{output}");
        }
    }
}
