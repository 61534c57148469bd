//! Sentences about runs, for terminal and page: the recovery from a fault, and the latency that a
//! closed loop would have hidden.

use super::{
    group::RunGroup,
    model::{FaultReport, Latency, Run},
    number::{decimals, format_thousands, micros},
};

/// A smaller factor between response and service time is noise.
const MIN_REPORTED_GAP_FACTOR: f64 = 3.0;

/// One percentile, from the intended start and from the moment of sending.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct LatencyGap {
    pub(super) name: &'static str,
    pub(super) response_us: f64,
    pub(super) service_us: f64,
}

impl LatencyGap {
    pub(super) fn ratio(&self) -> f64 {
        self.response_us / self.service_us.max(1.0)
    }

    /// States the response time, the service time and their ratio.
    pub(super) fn sentence(&self) -> String {
        format!(
            "{} counted from the intended start is {}, from the sending {}: {} times, {:.1} orders of magnitude",
            self.name,
            micros(self.response_us),
            micros(self.service_us),
            format_thousands(self.ratio()),
            self.ratio().log10()
        )
    }
}

/// A percentile's name and accessor.
type Percentile = (&'static str, fn(&Latency) -> u64);

const PERCENTILES: [Percentile; 4] = [
    ("p50", |latency| latency.p50),
    ("p90", |latency| latency.p90),
    ("p99", |latency| latency.p99),
    ("p99.9", |latency| latency.p999),
];

/// Every percentile of an open loop, as both response and service time. `None` for a closed loop,
/// where the two are equal.
pub(super) fn gaps(group: &RunGroup<'_>) -> Option<[LatencyGap; 4]> {
    group.first().rate?;
    Some(PERCENTILES.map(|(name, select)| LatencyGap {
        name,
        response_us: group.response_time(select),
        service_us: group.service_time(select),
    }))
}

/// The widest gap, if it is worth reporting: the coordinated omission of \[Tene15\].
pub(super) fn widest_gap(group: &RunGroup<'_>) -> Option<LatencyGap> {
    // When a baseline is late, its clients are the cause, and the verdict reports that.
    if group.first().is_baseline() {
        return None;
    }
    let widest = gaps(group)?.into_iter().max_by(|a, b| a.ratio().total_cmp(&b.ratio()))?;
    (widest.ratio() >= MIN_REPORTED_GAP_FACTOR).then_some(widest)
}

/// The named phases of one recovery.
pub(super) fn recovery_phases(fault: &FaultReport) -> Option<[(&'static str, Option<f64>); 4]> {
    let recovery = fault.recovery?;
    Some([
        ("detect", recovery.detect_ms),
        ("elect", recovery.elect_ms),
        ("first commit", recovery.commit_ms),
        ("catch-up", recovery.catch_up_ms),
    ])
}

/// The phases of a recovery as a sentence: `kill leader (node 1): detect 250 ms, elect 10 ms, …`.
pub(super) fn recovery_sentence(fault: &FaultReport) -> Option<String> {
    let phases = recovery_phases(fault)?.into_iter();
    let phases: Vec<_> =
        phases.filter_map(|(name, ms)| Some(format!("{name} {:.0} ms", ms?))).collect();
    let resolution_ms = fault.recovery?.resolution_ms;
    Some(format!(
        "{}: {} (known to {resolution_ms:.0} ms)",
        describe_fault(fault),
        phases.join(", ")
    ))
}

/// `412 ms`; `> 5000 ms` if the outage lasted until the end of the run.
pub(super) fn format_outage(run: &Run, fault: &FaultReport, ms: f64) -> String {
    if ms.is_infinite() {
        let observed_ms = (run.seconds - fault.at_s).max(0.0) * 1000.0;
        return format!("> {observed_ms:.0} ms");
    }
    match ms.is_nan() {
        true => decimals(ms, 0),
        false => format!("{ms:.0} ms"),
    }
}

/// The outages after all faults of a group.
pub(super) fn format_outages(group: &RunGroup<'_>) -> String {
    let run = group.first();
    let outages = run.faults.iter().zip(group.outages());
    let outage_texts: Vec<_> = outages.map(|(fault, ms)| format_outage(run, fault, ms)).collect();
    outage_texts.join(", ")
}

/// Explains the marks that the percentiles of these groups have.
pub(super) fn percentile_footnotes(groups: &[RunGroup<'_>]) -> Vec<&'static str> {
    let any_group =
        |predicate: fn(&RunGroup<'_>) -> bool| groups.iter().any(|g| g.is_safe() && predicate(g));
    let has_many_aborts = any_group(|group| group.has_many_aborts() && group.goodput() > 0.0);
    let has_lower_bound = any_group(|group| {
        let percentile_text =
            |quantile| group.percentile(quantile, |run| Some(run.latency_us), |l| l.max);
        [0.5, 0.9, 0.99, 0.999].map(percentile_text).concat().contains('≥')
    });
    let notes = [
        (has_many_aborts, "*: only of the transactions that committed; many were aborted"),
        (
            has_lower_bound,
            "≥: some operations ended without a result, so the true latency is longer",
        ),
    ];
    notes.into_iter().filter(|note| note.0).map(|note| note.1).collect()
}

/// `kill leader (node 1) at 3.00 s`.
pub(super) fn describe_fault(fault: &FaultReport) -> String {
    let node = fault.node.map(|node| format!(" (node {node})"));
    format!("{} {}{} at {:.2} s", fault.kind, fault.target, node.unwrap_or_default(), fault.at_s)
}
