//! The node's clock and random generator: the only time and the only randomness that a real node's protocol sees.

use crate::Time;
use core::{ops::RangeInclusive, time::Duration};
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64Mcg;
use tokio::time::Instant;

/// Nanoseconds since a node's start, from tokio's clock, so that tests may pause it.
///
/// That clock stands still while the machine is suspended, and the other nodes' clocks do not: a leader that wakes would
/// trust a lease that has ended long ago. So the time of suspensions is added.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    start: Instant,
    /// For how long the machine has been suspended in all.
    suspended: fn(Reading) -> Duration,
    /// What that was at the start.
    before: Duration,
}

/// How current a reading of the time of suspensions has to be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reading {
    Fresh,
    /// As of the last fresh one. Enough to convert a moment: the machine may as well be suspended right after that.
    Last,
}

impl Clock {
    pub(super) fn start() -> Self {
        Self::with(suspended)
    }

    fn with(suspended: fn(Reading) -> Duration) -> Self {
        Self {
            start: Instant::now(),
            suspended,
            before: suspended(Reading::Fresh),
        }
    }

    fn slept(self, reading: Reading) -> Duration {
        (self.suspended)(reading).saturating_sub(self.before)
    }

    #[inline]
    pub(super) fn now(self) -> Time {
        self.convert(Instant::now(), Reading::Fresh)
    }

    /// A moment of tokio's clock on this one. One before the last suspension comes out later than it was.
    pub(super) fn time(self, instant: Instant) -> Time {
        self.convert(instant, Reading::Last)
    }

    fn convert(self, instant: Instant, reading: Reading) -> Time {
        let awake = instant.saturating_duration_since(self.start);
        let passed = (awake + self.slept(reading)).as_nanos();
        Time::from_nanos(u64::try_from(passed).unwrap_or(u64::MAX))
    }

    /// The moment on tokio's clock, for sleeping.
    pub(super) fn instant(self, time: Time) -> Instant {
        let slept = self.slept(Reading::Last);
        self.start + time.since(Time::ZERO).saturating_sub(slept)
    }
}

/// For how long this machine has been suspended since it was started. Never grows without a suspension, and never shrinks.
#[cfg(target_os = "linux")]
fn suspended(reading: Reading) -> Duration {
    use core::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use rustix::time::{ClockId, clock_gettime};
    static KNOWN: AtomicU64 = AtomicU64::new(0);
    /// In nanoseconds. Any suspension is longer.
    const SHORTEST: u64 = 1_000_000;
    let read = |clock| {
        let now = clock_gettime(clock);
        now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
    };
    // In this order: a thread that is interrupted between the two readings finds too little, never too much.
    let measure = || {
        let all = read(ClockId::Boottime);
        all.saturating_sub(read(ClockId::Monotonic))
    };
    let mut known = KNOWN.load(Relaxed);
    if reading == Reading::Fresh && measure() > known + SHORTEST {
        // Rare. The largest of some is exact.
        let exact = (0..16).map(|_| measure()).max().unwrap_or_default();
        known = KNOWN.fetch_max(exact, Relaxed).max(exact);
    }
    Duration::from_nanos(known)
}

/// Not known here.
#[cfg(not(target_os = "linux"))]
const fn suspended(_: Reading) -> Duration {
    Duration::ZERO
}

/// Draws the moments at which timers fire.
#[derive(Debug)]
pub(super) struct Dice(Pcg64Mcg);

impl Dice {
    pub(super) fn new(seed: u64) -> Self {
        Self(Pcg64Mcg::seed_from_u64(seed))
    }

    /// A span within `range`; its start when the range is empty.
    pub(super) fn span(&mut self, range: &RangeInclusive<Duration>) -> Duration {
        let nanos = |span: &Duration| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        let (least, most) = (nanos(range.start()), nanos(range.end()));
        if least >= most {
            return *range.start();
        }
        Duration::from_nanos(self.0.random_range(least..=most))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

    /// In milliseconds.
    static SUSPENDED: AtomicU64 = AtomicU64::new(9);

    /// A leader must not trust its lease when its machine wakes, and a timer must not wait for the time that was slept.
    #[tokio::test(start_paused = true)]
    async fn time_goes_on_while_the_machine_is_suspended() {
        let clock = Clock::with(|_| Duration::from_millis(SUSPENDED.load(Relaxed)));
        let before = clock.now();
        let hour = Duration::from_secs(3600);
        SUSPENDED.fetch_add(3_600_000, Relaxed);
        assert_eq!(clock.now(), before + hour);
        let soon = Duration::from_secs(1);
        assert_eq!(clock.instant(before + hour + soon), Instant::now() + soon);
        assert_eq!(clock.time(Instant::now() + soon), before + hour + soon);
    }
}
