//! The compared metrics: figures of whole runs, and per-second figures where the timeline has them.

use super::{ALPHA, Call, Direction, MIN_REPETITIONS, NEGLIGIBLE_CHANGE, RunGroup, SEED};
use crate::{
    report::{
        group::{TAIL_SCATTER, THROUGHPUT_SCATTER},
        missing::figure_or_nan,
        model::{FaultReport, Latency, Run, TimelinePoint},
        number::{decimals, format_rate, format_thousands, micros, percent},
    },
    statistics::{self, Estimate, student::critical_value},
};

/// The confidence of an interval from per-second samples, which decides nothing.
const CONFIDENCE: f64 = 0.99;
/// The fraction of all pairs that counts as most of them.
const MAJORITY_SHARE: f64 = 0.75;
/// The minimum number of seconds on each side for an interval. One from two samples covers only
/// half of all cases.
const MIN_SAMPLE_SECONDS: usize = 5;

/// One figure of a run.
pub(super) struct Metric {
    pub(super) name: &'static str,
    /// Whether higher is better.
    pub(super) is_higher_better: bool,
    pub(super) select: fn(&Run) -> f64,
    by_second: Option<PerSecondAggregation>,
    /// The same figure for the reads alone and for the writes alone.
    parts: &'static [Self],
    /// Single runs of the same system differ by less than this factor.
    noise_factor: f64,
    /// A smaller absolute difference is never large, whatever its factor.
    min_difference: f64,
    /// A smaller absolute difference never counts, however steady it is.
    pub(super) negligible_difference: f64,
    pub(super) format: fn(f64) -> String,
}

/// How a metric is computed for one second of a run.
#[derive(Clone, Copy)]
enum PerSecondAggregation {
    /// The run's figure is the mean of its seconds. Their median would hide a stall.
    Mean(fn(&Run, &TimelinePoint) -> f64),
    /// The median second represents the run.
    Median(fn(&Run, &TimelinePoint) -> f64),
}

impl Metric {
    const fn new(
        name: &'static str,
        format: fn(f64) -> String,
        noise_factor: f64,
        select: fn(&Run) -> f64,
    ) -> Self {
        Self {
            name,
            is_higher_better: false,
            select,
            by_second: None,
            parts: &[],
            noise_factor,
            min_difference: 0.0,
            negligible_difference: 0.0,
            format,
        }
    }

    const fn with_by_second(self, aggregation: PerSecondAggregation) -> Self {
        Self { by_second: Some(aggregation), ..self }
    }

    /// The parts if both groups have measured all of them, and otherwise none.
    pub(super) fn measured_parts(&self, groups: [&RunGroup<'_>; 2]) -> &[Self] {
        let is_measured =
            |part: &Self| groups.iter().all(|group| !group.samples(part.select).is_empty());
        if self.parts.iter().all(is_measured) { self.parts } else { &[] }
    }

    /// This metric's part of [`ALPHA`] in one of `row_count` rows: a weighted Bonferroni correction.
    /// Throughput gets half, so that the many other metrics do not weaken its test.
    pub(super) fn alpha(&self, row_count: usize) -> f64 {
        let metric_count = if self.is_higher_better { 1 } else { METRICS.len() - 1 };
        ALPHA / (2 * row_count * metric_count) as f64
    }

    pub(super) fn verdict(&self, direction: Option<Direction>) -> Call {
        match direction {
            None => Call::Open,
            Some(direction) if (direction == Direction::Higher) == self.is_higher_better => {
                Call::Better
            }
            Some(_) => Call::Worse,
        }
    }

    /// Whether two single runs differ by more than the noise of any of `row_count` such pairs.
    pub(super) fn is_large_difference(&self, old: f64, new: f64, row_count: usize) -> bool {
        let (lower, higher) = (old.min(new), old.max(new));
        higher - lower > self.min_difference
            && higher > self.noise_factor * lower
            && higher > self.large_factor(row_count) * lower
    }

    fn large_factor(&self, row_count: usize) -> f64 {
        if row_count == 1 {
            return self.noise_factor;
        }
        // The scatter is a rough estimate, so its tails are those of few degrees of freedom.
        let quantile = |row_count: usize| critical_value(8, ALPHA / row_count as f64);
        self.noise_factor.powf(quantile(row_count) / quantile(1))
    }

    /// The loss of a figure that is worse by this factor.
    pub(super) fn loss_at(&self, factor: f64) -> f64 {
        if self.is_higher_better { 1.0 - 1.0 / factor } else { factor - 1.0 }
    }

    /// The factor by which the figure must be worse for an interval of this width to show it.
    pub(super) fn significant_factor(&self, ratio: &Estimate) -> f64 {
        let margin = ratio.interval.map_or(f64::INFINITY, |(low, high)| (high / low).sqrt());
        if self.is_higher_better {
            margin / (1.0 - NEGLIGIBLE_CHANGE)
        } else {
            margin * (1.0 + NEGLIGIBLE_CHANGE)
        }
    }

    /// The smallest measured loss that would count as worse, by its interval or by its size, if the
    /// runs scattered as these do.
    pub(super) fn detectable_loss(
        &self,
        before: &[f64],
        after: &[f64],
        ratio: &Estimate,
        row_count: usize,
    ) -> Option<f64> {
        if !before.iter().chain(after).all(|sample| sample.is_normal()) {
            return None;
        }
        let old = statistics::median(before)?;
        let by_size = |row_count| self.large_factor(row_count).max(1.0 + self.min_difference / old);
        let factor = if before.len().min(after.len()) < MIN_REPETITIONS {
            by_size(row_count)
        } else {
            let worsening =
                |old: f64, new: f64| if self.is_higher_better { old / new } else { new / old };
            let mut pairs: Vec<_> = before
                .iter()
                .flat_map(|old| after.iter().map(move |new| worsening(*old, *new)))
                .collect();
            let minority = ((1.0 - MAJORITY_SHARE) * pairs.len() as f64) as usize;
            let (_, of_most_pairs, _) = pairs.select_nth_unstable_by(minority, f64::total_cmp);
            let scatter = worsening(old, statistics::median(after)?) / *of_most_pairs;
            let by_interval =
                self.significant_factor(ratio).max(1.0 + self.negligible_difference / old);
            by_interval.min(by_size(1) * scatter.max(1.0))
        };
        factor.is_finite().then(|| self.loss_at(factor))
    }

    /// Whether most pairs of one run from each report differ by a large factor in the same
    /// direction. If runs vary widely by themselves, the medians alone may differ that much by
    /// chance.
    pub(super) fn most_pairs_differ_widely(
        &self,
        before: &[f64],
        after: &[f64],
        direction: Direction,
    ) -> bool {
        let pairs = before.iter().flat_map(|old| after.iter().map(move |new| (*old, *new)));
        let large_differences = pairs.filter(|(old, new)| {
            self.is_large_difference(*old, *new, 1) && Direction::of(*old, *new) == direction
        });
        large_differences.count() as f64 >= MAJORITY_SHARE * (before.len() * after.len()) as f64
    }

    /// The ratio of two groups, from the seconds of their runs. None when there are too few seconds.
    pub(super) fn ratio_of_seconds(
        &self,
        first_group: &RunGroup<'_>,
        second_group: &RunGroup<'_>,
    ) -> Option<Estimate> {
        let aggregation = self.by_second?;
        let (PerSecondAggregation::Mean(select) | PerSecondAggregation::Median(select)) =
            aggregation;
        let samples_by_second = |group: &RunGroup<'_>| -> Vec<f64> {
            let points = group.runs.iter().flat_map(|run| {
                let points = run.timeline.iter();
                points.map(move |point| select(run, point))
            });
            points.filter(|figure| !figure.is_nan()).collect()
        };
        let (after, before) = (samples_by_second(second_group), samples_by_second(first_group));
        if after.len().min(before.len()) < MIN_SAMPLE_SECONDS {
            return None;
        }
        match aggregation {
            PerSecondAggregation::Mean(_) => {
                statistics::ratio_of_means(&after, &before, CONFIDENCE, SEED)
            }
            PerSecondAggregation::Median(_) => statistics::ratio(&after, &before, CONFIDENCE, SEED),
        }
    }
}

pub(super) const THROUGHPUT: Metric = Metric {
    is_higher_better: true,
    ..Metric::new("operations/s", format_rate, THROUGHPUT_SCATTER, |run| run.throughput_ops)
}
.with_by_second(PerSecondAggregation::Mean(|run, point| {
    // The last second may have been cut short.
    let length_s = (run.seconds - f64::from(point.second)).clamp(0.1, 1.0);
    point.operations as f64 / length_s
}));

/// If half of the operations are fast reads, chance decides whether the median is a read or a write.
const P50_PARTS: [Metric; 2] = [
    Metric::new("read p50", micros, 2.0, |run| micros_or_nan(run.reads_us.unwrap_or_default().p50)),
    Metric::new("write p50", micros, 2.0, |run| {
        micros_or_nan(run.writes_us.unwrap_or_default().p50)
    }),
];

pub(super) const METRICS: [Metric; 13] = [
    THROUGHPUT,
    Metric {
        parts: &P50_PARTS,
        ..Metric::new("p50", micros, 2.0, |run| response_time(run, |latency| latency.p50))
    }
    .with_by_second(PerSecondAggregation::Median(|_, point| micros_or_nan(point.p50))),
    Metric::new("p99", micros, TAIL_SCATTER, |run| response_time(run, |latency| latency.p99))
        .with_by_second(PerSecondAggregation::Median(|_, point| micros_or_nan(point.p99))),
    // A single pause of the machine can determine this percentile.
    Metric::new("p99.9", micros, f64::INFINITY, |run| response_time(run, |latency| latency.p999)),
    Metric::new("messages/op", format_count, 2.0, |run| {
        figure_or_nan(&run.per_operation, |cost| cost.messages)
    }),
    Metric::new("bytes/op", format_thousands, 2.0, |run| {
        figure_or_nan(&run.per_operation, |cost| cost.bytes)
    }),
    Metric::new("syncs/op", format_count, 2.0, |run| {
        figure_or_nan(&run.per_operation, |cost| cost.syncs)
    }),
    Metric::new("CPU/op", micros, 2.0, |run| figure_or_nan(&run.per_operation, |cost| cost.cpu_us)),
    // In percent of a core. On a busy machine, one second of idle CPU varies by that much.
    Metric {
        min_difference: 1.0,
        ..Metric::new(
            "idle CPU",
            |used_percent| format!("{used_percent:.1} %"),
            2.0,
            |run| run.idle_cores.map_or(f64::NAN, |cores| cores * 100.0),
        )
    },
    // An election waits for a random time, and may be repeated.
    Metric { min_difference: 500.0, ..Metric::new("outage", outage_text, 3.0, total_outage_ms) },
    outcome_share_metric("failed or timed out", |run| {
        (run.failed + run.timeouts) as f64 / run.attempts() as f64
    }),
    outcome_share_metric("aborted", Run::abort_share),
    Metric::new(
        "memory",
        |mib| format!("{mib:.1} MiB"),
        2.0,
        |run| figure_or_nan(&run.rss_bytes_max, |bytes| *bytes as f64 / 1_048_576.0),
    ),
];

/// The share of the operations that had one outcome. A single stall can fail one operation of each
/// client, so a few failures are no regression.
const fn outcome_share_metric(name: &'static str, select: fn(&Run) -> f64) -> Metric {
    Metric {
        min_difference: 0.005,
        negligible_difference: 0.001,
        ..Metric::new(name, percent, TAIL_SCATTER, select)
    }
}

fn format_count(per_operation: f64) -> String {
    decimals(per_operation, 3)
}

fn outage_text(ms: f64) -> String {
    match ms.is_infinite() {
        true => "no recovery".to_owned(),
        false => micros(ms * 1e3),
    }
}

fn response_time(run: &Run, select: fn(&Latency) -> u64) -> f64 {
    figure_or_nan(&run.latency_us, |latency| select(latency) as f64)
}

fn micros_or_nan(microseconds: u64) -> f64 {
    figure_or_nan(&microseconds, |microseconds| *microseconds as f64)
}

/// The sum of a run's outages in milliseconds: infinite if the last one did not end, `NaN` if a
/// fault had no target.
fn total_outage_ms(run: &Run) -> f64 {
    run.faults.iter().map(FaultReport::effective_outage_ms).sum()
}
