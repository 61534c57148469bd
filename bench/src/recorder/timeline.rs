//! The figures of each second of a run. A histogram takes tens of kilobytes, so a second has one only
//! from its first operation until it is closed.

use super::histogram::LatencyHistogram;
use crate::report::model::{Latency, TimelinePoint};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, mem, time::Duration};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Timeline {
    /// The points of the closed seconds, from the first.
    closed: Vec<TimelinePoint>,
    open: BTreeMap<u32, OpenSecond>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct OpenSecond {
    done: u64,
    response_times: LatencyHistogram,
}

impl OpenSecond {
    fn point(&self, second: u32) -> TimelinePoint {
        let Latency { p50, p99, max, .. } = self.response_times.latency().unwrap_or_default();
        TimelinePoint { second, operations: self.done, p50, p99, max }
    }
}

impl Timeline {
    /// Records an operation that ended in `second`. `timeout` sizes a new histogram.
    pub(super) fn record(
        &mut self,
        second: u32,
        is_done: bool,
        response_time: Option<Duration>,
        timeout: Duration,
    ) {
        let new_second =
            || OpenSecond { done: 0, response_times: LatencyHistogram::up_to(timeout) };
        let open_second = self.open.entry(second).or_insert_with(new_second);
        open_second.done += u64::from(is_done);
        if let Some(response_time) = response_time {
            open_second.response_times.record(response_time);
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for point in &other.closed {
            add_point(&mut self.closed, *point);
        }
        for (second, theirs) in &other.open {
            if let Some(ours) = self.open.get_mut(second) {
                ours.done += theirs.done;
                ours.response_times.merge(&theirs.response_times);
            } else {
                self.open.insert(*second, theirs.clone());
            }
        }
    }

    /// Removes and returns the open seconds before `second`.
    pub(super) fn take_before(&mut self, second: u32) -> Self {
        let later_seconds = self.open.split_off(&second);
        Self { closed: Vec::new(), open: mem::replace(&mut self.open, later_seconds) }
    }

    pub(super) fn close_before(&mut self, second: u32) {
        for (second, open_second) in self.take_before(second).open {
            add_point(&mut self.closed, open_second.point(second));
        }
    }

    /// One point for each of the first `second_count` seconds.
    pub(super) fn points(&self, second_count: u32) -> Vec<TimelinePoint> {
        let mut points = self.closed.clone();
        points.extend((points.len() as u32..second_count).map(empty_point));
        for (second, open_second) in &self.open {
            add_point(&mut points, open_second.point(*second));
        }
        points
    }
}

const fn empty_point(second: u32) -> TimelinePoint {
    TimelinePoint { second, operations: 0, p50: 0, p99: 0, max: 0 }
}

/// Operations that are recorded after their second was closed still count. The percentiles are
/// then those of the larger part.
fn add_point(points: &mut Vec<TimelinePoint>, point: TimelinePoint) {
    points.extend((points.len() as u32..=point.second).map(empty_point));
    let existing = &mut points[point.second as usize];
    if existing.max == 0 || point.operations > existing.operations {
        existing.p50 = point.p50;
        existing.p99 = point.p99;
    }
    existing.operations += point.operations;
    existing.max = existing.max.max(point.max);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closing_frees_the_histograms_and_keeps_the_points() {
        let ms = Duration::from_millis;
        let mut open = Timeline::default();
        let mut closed = Timeline::default();
        for second in (0..50).step_by(2) {
            for timeline in [&mut open, &mut closed] {
                timeline.record(second, true, Some(ms(second.into()) + ms(1)), ms(1_000));
                timeline.record(second, false, None, ms(1_000));
            }
            closed.close_before(second);
            assert_eq!(closed.open.len(), 1);
        }
        assert_eq!(closed.points(60), open.points(60));
        closed.record(2, true, Some(ms(500)), ms(1_000));
        let late_point = closed.points(60)[2];
        assert_eq!((late_point.operations, late_point.p50, late_point.max), (2, 3_000, 500_000));
    }
}
