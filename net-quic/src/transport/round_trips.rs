//! Summaries of a path's recent round trips, which tell a queue from jitter and from a longer route.

use std::time::{Duration, Instant};

/// A short round trip shows for two such periods that the route is short. BBR keeps its minimum for as long.
const MINIMUM_PERIOD: Duration = Duration::from_secs(5);
/// Timeouts adapt to a longer round trip within two such periods.
const SPREAD_PERIOD: Duration = Duration::from_millis(500);

/// The shortest round trips of the previous and the current [`MINIMUM_PERIOD`]. Quinn's minimum never
/// rises, so a longer route would pass for a queue.
#[derive(Clone, Copy)]
pub(super) struct RecentMinimum {
    period_started_at: Instant,
    minimums: [Duration; 2],
}

impl RecentMinimum {
    pub(super) const fn new(now: Instant) -> Self {
        Self { period_started_at: now, minimums: [Duration::MAX; 2] }
    }

    pub(super) fn add(&mut self, now: Instant, round_trip: Duration) {
        let [_, current] = self.minimums;
        if now >= self.period_started_at + MINIMUM_PERIOD {
            *self = Self { period_started_at: now, minimums: [current, round_trip] };
        } else {
            self.minimums[1] = current.min(round_trip);
        }
    }

    pub(super) fn get(&self) -> Duration {
        self.minimums[0].min(self.minimums[1])
    }
}

/// The shortest and the longest round trip of the last three [`SPREAD_PERIOD`]s, oldest first. Jitter
/// spreads the round trips in every period, while a queue that stands lengthens even the shortest.
#[derive(Clone, Copy)]
pub(super) struct RecentSpread {
    period_started_at: Instant,
    ranges: [(Duration, Duration); 3],
}

impl RecentSpread {
    /// Until a period has been measured, any round trip is usual.
    pub(super) const fn new(now: Instant) -> Self {
        Self { period_started_at: now, ranges: [(Duration::ZERO, Duration::MAX); 3] }
    }

    pub(super) fn add(&mut self, now: Instant, round_trip: Duration) {
        let [_, previous, current] = self.ranges;
        if now >= self.period_started_at + SPREAD_PERIOD {
            self.ranges = [previous, current, (round_trip, round_trip)];
            self.period_started_at = now;
        } else {
            self.ranges[2] = (current.0.min(round_trip), current.1.max(round_trip));
        }
    }

    /// The shortest round trip of the two complete periods. Their few packets may all have missed
    /// the low end of the jitter, so a part of the spread is taken off.
    pub(super) fn standing(&self) -> Duration {
        let shortest = self.ranges[0].0.min(self.ranges[1].0);
        shortest.saturating_sub((self.usual_max() - shortest) / 4)
    }

    /// The longest round trip that both complete periods have reached.
    pub(super) fn usual_max(&self) -> Duration {
        self.ranges[0].1.min(self.ranges[1].1)
    }
}
