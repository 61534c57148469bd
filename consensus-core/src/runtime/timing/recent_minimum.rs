//! The minimum of recent measurements, which a short spike does not raise.

use crate::Time;
use core::time::Duration;

/// The lowest value of the current and the previous period.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::runtime) struct RecentMinimum<const PERIOD_MS: u64> {
    current: Option<Duration>,
    previous: Option<Duration>,
    period_ends_at: Time,
}

impl<const PERIOD_MS: u64> RecentMinimum<PERIOD_MS> {
    pub(in crate::runtime) fn add(&mut self, now: Time, value: Duration) {
        let period = Duration::from_millis(PERIOD_MS);
        if self.period_ends_at <= now {
            self.previous = self.current.take().filter(|_| now < self.period_ends_at + period);
            self.period_ends_at = now + period;
        }
        self.current = Some(self.current.map_or(value, |minimum| minimum.min(value)));
    }

    /// Zero without a value.
    pub(in crate::runtime) fn get(&self) -> Duration {
        self.current.into_iter().chain(self.previous).min().unwrap_or_default()
    }
}
