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
const WARNING_THRESHOLDS: [Duration; 3] =
    [Duration::from_secs(30 * DAY.as_secs()), Duration::from_secs(7 * DAY.as_secs()), DAY];

/// Returns the delay until the next warning (zero if it is due now) and that warning's threshold.
/// `remaining_validity` is the remaining lifetime, and `last_threshold` the threshold of the last warning.
fn next_warning(
    remaining_validity: Duration,
    last_threshold: Option<Duration>,
) -> Option<(Duration, Duration)> {
    // If more time is left than at the last warning, the clock was ahead then: ignore that warning.
    let last_threshold =
        last_threshold.filter(|last_threshold| remaining_validity <= *last_threshold);
    let mut upcoming_thresholds = WARNING_THRESHOLDS.into_iter().filter(|threshold| {
        last_threshold.is_none_or(|last_threshold| *threshold < last_threshold)
    });
    // If several warnings are due, log only the most urgent.
    let due_threshold =
        WARNING_THRESHOLDS.into_iter().rev().find(|threshold| remaining_validity <= *threshold);
    match due_threshold {
        Some(due_threshold)
            if last_threshold.is_none_or(|last_threshold| due_threshold < last_threshold) =>
        {
            Some((Duration::ZERO, due_threshold))
        }
        _ => upcoming_thresholds
            .find(|threshold| *threshold < remaining_validity)
            .map(|threshold| (remaining_validity - threshold, threshold)),
    }
}

/// Warns 30, 7 and 1 days before the certificate of `owner` expires, starting over whenever the
/// certificate changes. Returns when the sender is dropped.
pub(crate) async fn warn_before_expiry(
    mut expiry: watch::Receiver<SystemTime>,
    owner: &'static str,
) {
    let mut last_threshold = None;
    loop {
        let not_after = *expiry.borrow_and_update();
        let remaining_validity =
            not_after.duration_since(platform::wall_clock()).unwrap_or_default();
        let warning = next_warning(remaining_validity, last_threshold);
        // The wall clock can jump, so read it again at least once a day.
        let delay = warning.map_or(DAY, |(delay, _)| delay.min(DAY));
        if let Some((Duration::ZERO, threshold)) = warning {
            last_threshold = Some(threshold);
            tracing::warn!(
                seconds = remaining_validity.as_secs(),
                "the certificate of {owner} expires soon: issue another and reload it"
            );
            continue;
        }
        select! {
            () = sleep_until(Instant::now() + delay) => {}
            changed = expiry.changed() => match changed {
                Ok(()) => last_threshold = None,
                Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The warning times, in days before expiry, for a certificate with `days` left.
    fn warning_days(remaining_days: u64) -> Vec<u64> {
        let (mut remaining_validity, mut last_threshold, mut days_at_warning) =
            (DAY * remaining_days as u32, None, Vec::new());
        while let Some((delay, threshold)) = next_warning(remaining_validity, last_threshold) {
            remaining_validity -= delay;
            if delay.is_zero() {
                last_threshold = Some(threshold);
                days_at_warning.push(remaining_validity.as_secs() / DAY.as_secs());
            }
        }
        days_at_warning
    }

    #[test]
    fn warnings_come_30_days_7_days_and_1_day_before_expiry() {
        assert_eq!(warning_days(90), [30, 7, 1]);
        assert_eq!(warning_days(20), [20, 7, 1]);
        assert_eq!(warning_days(1), [1]);
        assert_eq!(warning_days(0), [0]);
    }

    #[test]
    fn wrong_clock_reading_suppresses_no_later_warning() {
        assert_eq!(next_warning(60 * DAY, Some(DAY)), Some((30 * DAY, 30 * DAY)));
        assert_eq!(next_warning(5 * DAY, Some(DAY)), Some((Duration::ZERO, 7 * DAY)));
    }
}
