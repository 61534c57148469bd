//! Deadlines from user-supplied durations. `Duration::MAX` means *never*, but adding it to an
//! [`Instant`] would panic.

use std::time::Duration;
use tokio::time::Instant;

/// Thirty years, which tokio also uses for a sleep that would overflow.
const DURATION_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// Clamps `duration` so that it can be added to an instant.
pub(crate) fn bounded(duration: Duration) -> Duration {
    duration.min(DURATION_MAX)
}

/// `duration` after `start`.
pub(crate) fn after(start: Instant, duration: Duration) -> Instant {
    start + bounded(duration)
}

/// `duration` from now.
pub(crate) fn from_now(duration: Duration) -> Instant {
    after(Instant::now(), duration)
}
