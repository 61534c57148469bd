//! Latency at each location of clients, over all repetitions of a measurement.

use super::{
    conditions::printable,
    group::RunGroup,
    model::{Latency, Site},
    number::micros,
};

/// The kinds of operations whose latencies are shown apart.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OperationKind {
    Write,
    Read,
}

impl OperationKind {
    pub(super) const ALL: [Self; 2] = [Self::Write, Self::Read];

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

/// Microseconds; `NaN` where unknown.
#[derive(Clone, Copy)]
pub(super) struct SiteLatency {
    pub(super) p50: f64,
    pub(super) p99: f64,
    /// The network time that follows from the round-trip times between the regions.
    pub(super) predicted: f64,
}

/// The results of one group at one site.
pub(super) struct SiteRow {
    pub(super) name: String,
    writes: SiteLatency,
    reads: SiteLatency,
}

impl SiteRow {
    /// In the order of the sites. Empty for a group whose figures are withheld.
    pub(super) fn of_group(group: &RunGroup<'_>) -> Vec<Self> {
        let to_row = |(site_index, site): (usize, &Site)| {
            let site_latency = |select: fn(&Site) -> Option<Latency>, predicted: Option<u64>| {
                let median = |percentile: fn(Latency) -> u64| {
                    group.optional_median(|run| {
                        Some(percentile(select(run.sites.get(site_index)?)?) as f64)
                    })
                };
                let p50 = median(|latency| latency.p50);
                let predicted = predicted.filter(|_| !p50.is_nan());
                SiteLatency {
                    p50,
                    p99: median(|latency| latency.p99),
                    predicted: predicted.map_or(f64::NAN, |microseconds| microseconds as f64),
                }
            };
            Self {
                name: site.name.clone(),
                writes: site_latency(|site| site.writes_us, site.predicted_write_us),
                reads: site_latency(|site| site.reads_us, site.predicted_read_us),
            }
        };
        let sites = group.first().sites.iter().enumerate();
        sites.filter(|_| group.is_safe()).map(to_row).collect()
    }

    pub(super) const fn latency_of(&self, kind: OperationKind) -> SiteLatency {
        match kind {
            OperationKind::Write => self.writes,
            OperationKind::Read => self.reads,
        }
    }
}

/// The figure that a column shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Statistic {
    Median,
    Predicted,
    P99,
}

/// A column of the table of sites.
pub(super) struct Column {
    pub(super) title: String,
    kind: OperationKind,
    pub(super) statistic: Statistic,
}

impl Column {
    /// The columns in which at least one of the rows has a value.
    pub(super) fn with_values(rows: &[(&RunGroup<'_>, SiteRow)]) -> Vec<Self> {
        const FIGURES: [(&str, Statistic); 3] = [
            ("p50", Statistic::Median),
            ("predicted", Statistic::Predicted),
            ("p99", Statistic::P99),
        ];
        let columns = OperationKind::ALL.into_iter().flat_map(|kind| {
            FIGURES.map(|(name, statistic)| Self {
                title: format!("{} {name}", kind.label()),
                kind,
                statistic,
            })
        });
        columns.filter(|column| rows.iter().any(|(_, row)| !column.value(row).is_nan())).collect()
    }

    pub(super) fn value(&self, row: &SiteRow) -> f64 {
        let latency = row.latency_of(self.kind);
        match self.statistic {
            Statistic::Median => latency.p50,
            Statistic::Predicted => latency.predicted,
            Statistic::P99 => latency.p99,
        }
    }
}

/// The rows of the table of sites, ordered by site and then as `groups`. In a sweep of proposers
/// without regions all sites are alike, and are left out.
pub(super) fn rows<'a>(groups: &[&'a RunGroup<'a>]) -> Vec<(&'a RunGroup<'a>, SiteRow)> {
    let is_shown = |group: &&&RunGroup<'_>| !group.first().has_alike_sites();
    let mut rows: Vec<_> = groups
        .iter()
        .filter(is_shown)
        .flat_map(|group| SiteRow::of_group(group).into_iter().map(move |row| (*group, row)))
        .collect();
    let site_order: Vec<String> = rows.iter().map(|(_, row)| row.name.clone()).collect();
    rows.sort_by_key(|(_, row)| site_order.iter().position(|name| *name == row.name));
    rows
}

/// Names the best region for the leader of the first group that has one.
pub(super) fn best_leader_sentence(groups: &[&RunGroup<'_>]) -> Option<String> {
    let mut runs = groups.iter().map(|group| group.first());
    let (run, best_leader) = runs.find_map(|run| Some((run, run.best_leader.as_ref()?)))?;
    let (title, region) = (run.title(), printable(&best_leader.region));
    Some(match best_leader.write_us < best_leader.current_write_us {
        true => format!(
            "The best region for the leader of {title} is {region}: the round trips of a write would \
             average {} instead of {}. List it first in --nodes-at.",
            micros(best_leader.write_us as f64),
            micros(best_leader.current_write_us as f64),
        ),
        false => {
            format!("The leader of {title} is in {region}, the best region for these clients.")
        }
    })
}
