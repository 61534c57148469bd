//! Certificate expiry warnings. All certificates of a cluster may have been issued, and so expire,
//! on the same day.

use consensus_core::platform;
use std::time::{Duration, SystemTime};
use tokio::{
    select,
    sync::watch,
    time::{Instant, sleep_until},
};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// How long before expiry each warning is logged.
const WARNINGS: [Duration; 3] = [
    Duration::from_secs(30 * DAY.as_secs()),
    Duration::from_secs(7 * DAY.as_secs()),
    DAY,
];

/// Returns the delay until the next warning (zero if it is due now) and that warning's threshold.
/// `remaining` is the remaining lifetime, and `warned` the threshold of the last warning.
fn next(remaining: Duration, warned: Option<Duration>) -> Option<(Duration, Duration)> {
    // If more time is left than at the last warning, the clock was ahead then: ignore that warning.
    let warned = warned.filter(|warned| remaining <= *warned);
    let mut upcoming = WARNINGS
        .into_iter()
        .filter(|before| warned.is_none_or(|warned| *before < warned));
    // If several warnings are due, log only the most urgent.
    let due = WARNINGS
        .into_iter()
        .rev()
        .find(|before| remaining <= *before);
    match due {
        Some(due) if warned.is_none_or(|warned| due < warned) => Some((Duration::ZERO, due)),
        _ => upcoming
            .find(|before| *before < remaining)
            .map(|before| (remaining - before, before)),
    }
}

/// Warns 30, 7 and 1 days before the certificate of `owner` expires, starting over whenever the
/// certificate changes. Returns when the sender is dropped.
pub(crate) async fn watch(mut expiry: watch::Receiver<SystemTime>, owner: &'static str) {
    let mut warned = None;
    loop {
        let not_after = *expiry.borrow_and_update();
        let remaining = not_after
            .duration_since(platform::wall_clock())
            .unwrap_or_default();
        let due = next(remaining, warned);
        // The wall clock can jump, so read it again at least once a day.
        let wait = due.map_or(DAY, |(wait, _)| wait.min(DAY));
        if let Some((Duration::ZERO, before)) = due {
            warned = Some(before);
            tracing::warn!(
                seconds = remaining.as_secs(),
                "the certificate of {owner} expires soon: issue another and reload it"
            );
            continue;
        }
        select! {
            () = sleep_until(Instant::now() + wait) => {}
            changed = expiry.changed() => match changed {
                Ok(()) => warned = None,
                Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The warning times, in days before expiry, for a certificate with `days` left.
    fn warnings(days: u64) -> Vec<u64> {
        let (mut remaining, mut warned, mut warnings) = (DAY * days as u32, None, Vec::new());
        while let Some((wait, before)) = next(remaining, warned) {
            remaining -= wait;
            if wait.is_zero() {
                warned = Some(before);
                warnings.push(remaining.as_secs() / DAY.as_secs());
            }
        }
        warnings
    }

    #[test]
    fn warnings_come_30_days_7_days_and_1_day_before_expiry() {
        assert_eq!(warnings(90), [30, 7, 1]);
        assert_eq!(warnings(20), [20, 7, 1]);
        assert_eq!(warnings(1), [1]);
        assert_eq!(warnings(0), [0]);
    }

    #[test]
    fn wrong_clock_reading_suppresses_no_later_warning() {
        assert_eq!(next(60 * DAY, Some(DAY)), Some((30 * DAY, 30 * DAY)));
        assert_eq!(next(5 * DAY, Some(DAY)), Some((Duration::ZERO, 7 * DAY)));
    }
}
