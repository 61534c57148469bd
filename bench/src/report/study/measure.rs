//! The figures from which a study's answers are made.

use crate::{
    report::{
        group::{RunGroup, THROUGHPUT_SCATTER, has_enough_samples},
        model::{FaultReport, Latency, Outage, Run, Site, SiteOutage},
        number::{decimals, format_rate, micros},
    },
    statistics::median,
};

/// Election timeouts are random within this factor, so a few outages cannot show less.
const OUTAGE_SCATTER: f64 = 2.0;
/// A study's runs are short and have up to nine nodes, so a single one scatters more than usual.
const SHORT_RUN_SCATTER: f64 = 1.5;

/// A figure of a group of runs. Times are in microseconds, and infinite if they outlasted the run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Measure {
    Goodput,
    Retries,
    Fairness,
    Write,
    WriteTail,
    WriteP99,
    Read,
    /// The mean of the sites' medians. A median of all operations would favor the fast sites, which
    /// complete more of them.
    SiteWrite,
    /// The mean of the sites' means. A sticky write takes one round trip or two, and a median would
    /// show only the more frequent case.
    SiteMeanWrite,
    SiteRead,
    WriteOutage,
    ReadOutage,
    Recovery,
    InDoubt,
}

impl Measure {
    /// One value for the run, or one for each of its faults.
    pub(super) fn samples(self, run: &Run) -> Vec<f64> {
        let p50 = |latency: Option<Latency>| latency.map(|latency| latency.p50 as f64);
        let mean_over_sites = |select: fn(&Site) -> Option<Latency>| {
            let sum: Option<f64> = run.sites.iter().map(|site| p50(select(site))).sum();
            Some(sum? / run.sites.len() as f64)
        };
        let per_fault = |select: fn(&FaultReport) -> Option<Option<f64>>| {
            let injected_faults = run.faults.iter().filter(|fault| !fault.skipped);
            let times = injected_faults.filter_map(select);
            times.map(|ms| ms.map_or(f64::INFINITY, |ms| ms * 1e3)).collect()
        };
        let write_share = if run.writes_only { 1.0 } else { 1.0 - run.read_ratio };
        let writes_for =
            |quantile| run.writes_us.filter(|_| has_enough_samples(run, write_share, quantile));
        let value = match self {
            Self::Goodput => Some(run.throughput_ops),
            Self::Retries => run.per_operation.retries,
            Self::Fairness => run.fairness,
            Self::Write => p50(run.writes_us),
            Self::WriteTail => writes_for(0.9).map(|latency| latency.p90 as f64),
            Self::WriteP99 => writes_for(0.99).map(|latency| latency.p99 as f64),
            Self::SiteMeanWrite => {
                let sum: Option<f64> =
                    run.sites.iter().map(|site| Some(site.writes_us?.mean)).sum();
                sum.map(|sum| sum / run.sites.len() as f64)
            }
            Self::Read => p50(run.reads_us),
            Self::SiteWrite => mean_over_sites(|site| site.writes_us),
            Self::SiteRead => mean_over_sites(|site| site.reads_us),
            Self::WriteOutage => {
                return per_fault(|fault| {
                    Some(longest_outage(fault, |site| site.writes).or(fault.writes)?.ms)
                });
            }
            Self::ReadOutage => {
                return per_fault(|fault| {
                    Some(longest_outage(fault, |site| site.reads).or(fault.reads)?.ms)
                });
            }
            Self::Recovery => return per_fault(|fault| Some(fault.nodes_ms)),
            // A kill that left nothing in doubt says nothing about blocking.
            Self::InDoubt => {
                return per_fault(|fault| {
                    Some(fault.in_doubt.filter(|in_doubt| in_doubt.transactions > 0)?.ms)
                });
            }
        };
        value.into_iter().filter(|value| !value.is_nan()).collect()
    }

    /// The median of all samples. None if there are none, or a run is invalid.
    pub(super) fn median_of(self, group: &RunGroup<'_>) -> Option<f64> {
        let samples: Vec<_> = group.runs.iter().flat_map(|run| self.samples(run)).collect();
        median(&samples).filter(|_| is_usable(group))
    }

    /// Whether `candidate` is better than `rival` by more than the noise explains.
    pub(super) fn is_better(self, candidate: &RunGroup<'_>, rival: &RunGroup<'_>) -> bool {
        let median_of = |run: &Run| median(&self.samples(run)).unwrap_or(f64::NAN);
        match self {
            Self::Goodput if candidate.runs.len() == 1 => {
                candidate.has_more_goodput_than(rival)
                    && rival.is_lower_than(candidate, median_of, SHORT_RUN_SCATTER)
            }
            Self::Goodput => candidate.has_more_goodput_than(rival),
            Self::WriteOutage | Self::InDoubt => {
                candidate.is_lower_than(rival, median_of, OUTAGE_SCATTER)
            }
            // In a closed loop, latency scatters as throughput does.
            _ => candidate.is_lower_than(rival, median_of, THROUGHPUT_SCATTER),
        }
    }

    pub(super) fn format_value(self, value: f64) -> String {
        match self {
            Self::Goodput => format_rate(value),
            Self::Retries => decimals(value, usize::from(value < 100.0)),
            Self::Fairness => decimals(value, 2),
            _ if value.is_infinite() => "until the end".to_owned(),
            _ if (1e4..1e6).contains(&value) => format!("{:.0} ms", value / 1e3),
            _ => micros(value),
        }
    }
}

/// The outage of the site that was served last. The fault's own figure ends with the first site,
/// which a failed Paxos node does not affect.
fn longest_outage(
    fault: &FaultReport,
    select: fn(&SiteOutage) -> Option<Outage>,
) -> Option<Outage> {
    let length = |outage: &Outage| outage.ms.unwrap_or(f64::INFINITY);
    fault.sites.iter().filter_map(select).max_by(|a, b| length(a).total_cmp(&length(b)))
}

/// Whether the figures of a group may be part of an answer.
pub(super) fn is_usable(group: &RunGroup<'_>) -> bool {
    group.is_valid() && group.is_safe()
}
