//! Deadlines from user-supplied durations. `Duration::MAX` means *never*, but adding it to an
//! [`Instant`] would panic.

use std::time::Duration;
use tokio::time::Instant;

/// Thirty years, which tokio also uses for a sleep that would overflow.
const SPAN_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// Clamps `span` so that it can be added to an instant.
pub(crate) fn bounded(span: Duration) -> Duration {
    span.min(SPAN_MAX)
}

/// `span` after `start`.
pub(crate) fn after(start: Instant, span: Duration) -> Instant {
    start + bounded(span)
}

/// `span` from now.
pub(crate) fn from_now(span: Duration) -> Instant {
    after(Instant::now(), span)
}
