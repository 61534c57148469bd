//! Predicts the rate at which a connection settles if its link loses packets without being full.
//!
//! Each loss shrinks the congestion window, but only once per round trip. On a long link, a window that
//! begins large carries several times the final rate for seconds. A queue that was sized by that rate
//! would outlast the timeouts of its calls.

use std::{num::NonZeroU64, time::Duration};

/// The packets that are acknowledged between losses, as in TFRC [RFC 5348].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RandomLoss {
    /// The smoothed number between two losses. `None` before the first.
    interval: Option<f64>,
    since_last: f64,
}

impl RandomLoss {
    pub(super) fn on_ack(&mut self) {
        self.since_last += 1.0;
    }

    pub(super) fn on_loss(&mut self) {
        *self = Self { interval: Some(self.interval_if_lost()), since_last: 0.0 };
    }

    fn interval_if_lost(&self) -> f64 {
        self.interval.map_or(self.since_last, |mean| (3.0 * mean + self.since_last) / 4.0)
    }

    /// The bytes per second of CUBIC's mean window, which is at least Reno's [RFC 8312, section 5.1].
    pub(super) fn steady_state_rate(
        &self,
        packet_bytes: u64,
        round_trip: Duration,
    ) -> Option<NonZeroU64> {
        // The current interval counts once it is the longer one, so that past losses are forgotten.
        let interval = self.interval?.max(self.interval_if_lost());
        let seconds = round_trip.as_secs_f64();
        let packets = (1.5 * interval).sqrt().max(1.054 * (seconds * interval).powf(0.75));
        // No window is smaller than two packets [RFC 9002, section 7.2].
        NonZeroU64::new((packets.max(2.0) * packet_bytes as f64 / seconds) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_the_published_windows_and_recovers_when_losses_end() {
        let window = |loss: &RandomLoss| {
            Some(loss.steady_state_rate(1_000, Duration::from_millis(100))?.get() / 10_000)
        };
        let mut loss = RandomLoss::default();
        assert_eq!(window(&loss), None);
        // Table 1 of RFC 8312 has 12 and 187 packets for these loss rates.
        for (interval, packets) in [(100, 12), (10_000, 187)] {
            for _ in 0..50 {
                (0..interval).for_each(|_| loss.on_ack());
                loss.on_loss();
            }
            assert_eq!(window(&loss), Some(packets));
        }
        (0..400_000).for_each(|_| loss.on_ack());
        assert!(window(&loss) > Some(1_000));
    }
}
