//! The compared metrics: figures of whole runs, and per-second figures where the timeline has them.

use super::{CONFIDENCE, Group, SEED, Side};
use crate::{
    report::{
        group::{TAIL_SCATTER, THROUGHPUT_SCATTER},
        missing::figure,
        model::{FaultReport, Latency, Run, TimelinePoint},
    },
    statistics::{self, Estimate},
};

/// The fraction of all pairs that counts as most of them.
const MOST: f64 = 0.75;
/// The minimum number of seconds on each side for an interval. One from two samples covers only
/// half of all cases.
const SECONDS: usize = 5;

/// One figure of a run.
pub(super) struct Metric {
    pub(super) name: &'static str,
    /// Whether higher is better.
    pub(super) gain: bool,
    pub(super) of: fn(&Run) -> f64,
    by_second: Option<BySecond>,
    /// Single runs of the same system differ by less than this factor.
    large: f64,
    /// A smaller absolute difference is never large, whatever its factor.
    least: f64,
}

/// How a metric is computed for one second of a run.
#[derive(Clone, Copy)]
enum BySecond {
    /// The run's figure is the mean of its seconds. Their median would hide a stall.
    Mean(fn(&Run, &TimelinePoint) -> f64),
    /// The median second represents the run.
    Median(fn(&Run, &TimelinePoint) -> f64),
}

impl Metric {
    const fn new(name: &'static str, large: f64, of: fn(&Run) -> f64) -> Self {
        Self {
            name,
            gain: false,
            of,
            by_second: None,
            large,
            least: 0.0,
        }
    }

    const fn by(self, second: BySecond) -> Self {
        Self {
            by_second: Some(second),
            ..self
        }
    }

    /// Whether two single runs differ by more than noise.
    pub(super) fn is_large(&self, was: f64, is: f64) -> bool {
        let (less, more) = (was.min(is), was.max(is));
        more > self.large * less && more - less > self.least
    }

    /// Whether most pairs of one run from each report differ by a large factor in the same
    /// direction. If runs vary widely by themselves, the medians alone may differ that much by
    /// chance.
    pub(super) fn is_mostly_large(&self, before: &[f64], after: &[f64], side: Side) -> bool {
        let pairs = before
            .iter()
            .flat_map(|was| after.iter().map(move |is| (*was, *is)));
        let large =
            pairs.filter(|(was, is)| self.is_large(*was, *is) && Side::of(*was, *is) == side);
        large.count() as f64 >= MOST * (before.len() * after.len()) as f64
    }

    /// The ratio of two groups, from the seconds of their runs. None when there are too few seconds.
    pub(super) fn ratio_of_seconds(&self, a: &Group<'_>, b: &Group<'_>) -> Option<Estimate> {
        let second = self.by_second?;
        let (BySecond::Mean(of) | BySecond::Median(of)) = second;
        let seconds = |group: &Group<'_>| -> Vec<f64> {
            let points = group.runs.iter().flat_map(|run| {
                let points = run.timeline.iter();
                points.map(move |point| of(run, point))
            });
            points.filter(|figure| !figure.is_nan()).collect()
        };
        let (after, before) = (seconds(b), seconds(a));
        if after.len().min(before.len()) < SECONDS {
            return None;
        }
        match second {
            BySecond::Mean(_) => statistics::ratio_of_means(&after, &before, CONFIDENCE, SEED),
            BySecond::Median(_) => statistics::ratio(&after, &before, CONFIDENCE, SEED),
        }
    }
}

pub(super) const METRICS: [Metric; 10] = [
    Metric {
        gain: true,
        ..Metric::new("operations/s", THROUGHPUT_SCATTER, |run| run.throughput_ops)
    }
    .by(BySecond::Mean(|run, point| {
        // The last second may have been cut short.
        let length = (run.seconds - f64::from(point.second)).clamp(0.1, 1.0);
        point.operations as f64 / length
    })),
    Metric::new("p50", 2.0, |run| response(run, |latency| latency.p50))
        .by(BySecond::Median(|_, point| time(point.p50))),
    Metric::new("p99", TAIL_SCATTER, |run| {
        response(run, |latency| latency.p99)
    })
    .by(BySecond::Median(|_, point| time(point.p99))),
    // A single pause of the machine can determine this percentile.
    Metric::new("p99.9", f64::INFINITY, |run| {
        response(run, |latency| latency.p999)
    }),
    Metric::new("messages/op", 2.0, |run| {
        figure(&run.per_operation, |cost| cost.messages)
    }),
    Metric::new("bytes/op", 2.0, |run| {
        figure(&run.per_operation, |cost| cost.bytes)
    }),
    Metric::new("syncs/op", 2.0, |run| {
        figure(&run.per_operation, |cost| cost.syncs)
    }),
    Metric::new("CPU/op", 2.0, |run| {
        figure(&run.per_operation, |cost| cost.cpu_us)
    }),
    // In percent of a core. On a busy machine, one second of idle CPU varies by that much.
    Metric {
        least: 1.0,
        ..Metric::new("idle CPU", 2.0, |run| {
            run.idle_cores.map_or(f64::NAN, |cores| cores * 100.0)
        })
    },
    // An election waits for a random time, and may be repeated.
    Metric {
        least: 500.0,
        ..Metric::new("outage", 3.0, outage)
    },
];

fn response(run: &Run, of: fn(&Latency) -> u64) -> f64 {
    figure(&run.latency_us, |latency| of(latency) as f64)
}

fn time(us: u64) -> f64 {
    figure(&us, |us| *us as f64)
}

/// The sum of a run's outages in milliseconds: infinite if the last one did not end, `NaN` if a
/// fault had no target.
fn outage(run: &Run) -> f64 {
    run.faults.iter().map(FaultReport::away_ms).sum()
}
