//! Ranks among groups that did the same work. Groups whose difference may be chance share a rank.

use super::{CONFIDENCE, Group, INTERVAL_RUNS};
use crate::{
    report::model::{Loop, Run},
    statistics,
};
use std::cmp::Ordering;

/// The throughputs of single runs of the same system differ by less than this factor.
pub(in crate::report) const THROUGHPUT_SCATTER: f64 = 1.25;
/// The corresponding factor for the 99th percentile, and for the fraction of operations that a
/// fault prevents.
pub(in crate::report) const TAIL_SCATTER: f64 = 3.0;
/// With this many repetitions, their intervals can show smaller differences.
pub(in crate::report) const REPETITIONS: usize = 5;
/// Open loops are ranked by latency if at most this fraction of their operations failed.
const LOST: f64 = 0.02;

/// The figure by which a group is ranked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Throughput,
    P99,
    Lost,
}

impl By {
    fn samples(self, group: &Group<'_>) -> Vec<f64> {
        match self {
            Self::Throughput => group.samples(|run| run.throughput_ops),
            Self::P99 => group.samples(|run| match run.latency_us.p99 {
                0 => f64::NAN,
                p99 => p99 as f64,
            }),
            Self::Lost => group.samples(lost),
        }
    }

    /// The median; lower is better. An unmeasured figure ranks last.
    fn figure(self, group: &Group<'_>) -> f64 {
        let median = statistics::median(&self.samples(group));
        median.map_or(f64::INFINITY, |median| match self {
            Self::Throughput => 1.0 / median,
            Self::P99 | Self::Lost => median,
        })
    }

    const fn scatter(self) -> f64 {
        match self {
            Self::Throughput => THROUGHPUT_SCATTER,
            Self::P99 | Self::Lost => TAIL_SCATTER,
        }
    }
}

impl Group<'_> {
    /// If an open loop completes everything, its throughput is the requested rate, and differences
    /// are noise.
    fn ranked_by(&self) -> By {
        match self.first().mode {
            Loop::Closed => By::Throughput,
            Loop::Open if By::Lost.figure(self) <= LOST => By::P99,
            Loop::Open => By::Lost,
        }
    }

    /// The sort key, compared lexicographically.
    fn score(&self) -> [f64; 2] {
        match self.ranked_by() {
            By::Lost => [By::Lost.figure(self), By::P99.figure(self)],
            by => [0.0, by.figure(self)],
        }
    }

    /// Its rank, such as `#1`, with the criterion unless that is throughput.
    pub(in crate::report) fn place(&self) -> Option<String> {
        let by = match self.ranked_by() {
            By::Throughput => "",
            By::P99 => " by p99",
            By::Lost => " by operations not done",
        };
        self.rank.map(|rank| format!("#{rank}{by}"))
    }

    /// The share of operations that an open loop did not complete, if it is ranked by that.
    pub(in crate::report) fn lost_share(&self) -> Option<f64> {
        (self.ranked_by() == By::Lost).then(|| By::Lost.figure(self))
    }

    /// Whether it is better than another group by more than the noise explains.
    pub(in crate::report) fn is_ahead_of(&self, other: &Self) -> bool {
        let by = other.ranked_by();
        if order(self, other) != Ordering::Less {
            return false;
        }
        let is_large = by.figure(other) > by.scatter() * by.figure(self);
        let (ours, theirs) = (by.samples(self), by.samples(other));
        let runs = ours.len().min(theirs.len());
        if runs < 2 {
            return is_large && (by != By::Throughput || self.counts_differ(other));
        }
        // Repetitions show the actual noise, which may be larger than the usual scatter.
        let (ours, theirs) = (self.interval(&ours), other.interval(&theirs));
        let are_disjoint = ours.1 < theirs.0 || theirs.1 < ours.0;
        are_disjoint && (is_large || runs >= REPETITIONS)
    }

    /// Whether the numbers of completed operations differ by more than two standard deviations of
    /// Poisson counts. A short run under contention may complete only a few dozen.
    fn counts_differ(&self, other: &Self) -> bool {
        let variance = |group: &Self| group.goodput() / group.first().seconds;
        (self.goodput() - other.goodput()).abs() > 2.0 * (variance(self) + variance(other)).sqrt()
    }

    /// The interval of the median of two or more samples. Of few samples it is their range.
    fn interval(&self, samples: &[f64]) -> (f64, f64) {
        let range = || {
            let samples = || samples.iter().copied();
            (
                samples().fold(f64::INFINITY, f64::min),
                samples().fold(0.0, f64::max),
            )
        };
        let estimate = (samples.len() >= INTERVAL_RUNS)
            .then(|| statistics::estimate(samples, CONFIDENCE, self.first().seed)?.interval);
        estimate.flatten().unwrap_or_else(range)
    }
}

/// Orders the better group first.
pub(super) fn order(a: &Group<'_>, b: &Group<'_>) -> Ordering {
    let (a, b) = (a.score(), b.score());
    a[0].total_cmp(&b[0]).then(a[1].total_cmp(&b[1]))
}

/// The fraction of operations that did not complete.
fn lost(run: &Run) -> f64 {
    let lost = run.failed + run.aborted + run.timeouts;
    lost as f64 / (run.operations + lost) as f64
}

/// Ranks all groups. Each is compared only with the best group of the previous rank, because
/// "within the noise" is not transitive.
pub(super) fn rank(groups: &mut [Group<'_>]) {
    let may = |group: &Group<'_>| {
        let run = group.first();
        let is_result = group.is_valid() && group.is_safe() && !group.ignores_reads;
        is_result && !run.is_baseline() && run.share.is_none()
    };
    let mut left: Vec<_> = (0..groups.len()).filter(|at| may(&groups[*at])).collect();
    left.sort_by(|a, b| order(&groups[*a], &groups[*b]));
    while let Some(first) = left.first().copied() {
        let is_same_work = |at: &usize| groups[*at].cohort() == groups[first].cohort();
        let (same, others): (Vec<_>, Vec<_>) = left.into_iter().partition(is_same_work);
        left = others;
        let (mut rank, mut best) = (1, first);
        for (before, at) in same.into_iter().enumerate() {
            if groups[best].is_ahead_of(&groups[at]) {
                (rank, best) = (before + 1, at);
            }
            groups[at].rank = Some(rank);
        }
    }
}
