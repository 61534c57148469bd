//! The deadline of a call, on its way from the client's clock to the node's.
//!
//! A timeout alone would not do: under overload a request can wait in the stream for most of it.
//! The request therefore also says when it was sent, and the node compares that with the request
//! that was fastest. The clocks need not agree.

use std::time::Duration;
use tokio::time::Instant;

/// The clocks are assumed to drift apart by at most one part in this many.
const DRIFT_DIVISOR: u32 = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Timing {
    /// When the request was sent, since a moment that is fixed for the connection.
    pub(crate) sent_ms: u64,
    /// How long the caller will still wait, less one round trip.
    pub(crate) timeout_ms: u32,
}

/// A node's estimate of the clock of one client.
#[derive(Debug, Default)]
pub(crate) struct ClientClock {
    /// The last request's `sent_ms`, when it was read, and how long it had waited.
    last_request: Option<(u64, Instant, Duration)>,
}

impl ClientClock {
    /// Forgets earlier requests, so that a client whose clock has paused is not late for long.
    pub(crate) const fn reset(&mut self) {
        self.last_request = None;
    }

    /// The time by which the node must respond to a request that it has read at `read_at`.
    pub(crate) fn deadline(&mut self, read_at: Instant, timing: Timing) -> Instant {
        let waited = self.last_request.map_or(Duration::ZERO, |(sent_ms, last_read_at, waited)| {
            let read_interval = read_at.saturating_duration_since(last_read_at);
            let send_interval = Duration::from_millis(timing.sent_ms.saturating_sub(sent_ms));
            (waited + read_interval - read_interval / DRIFT_DIVISOR).saturating_sub(send_interval)
        });
        self.last_request = Some((timing.sent_ms, read_at, waited));
        read_at + Duration::from_millis(timing.timeout_ms.into()).saturating_sub(waited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_in_the_stream_counts_against_the_timeout() {
        let start = Instant::now();
        let mut clock = ClientClock::default();
        let mut time_left = |read_ms, sent_ms| {
            let read_at = start + Duration::from_millis(read_ms);
            (clock.deadline(read_at, Timing { sent_ms, timeout_ms: 1_000 }) - read_at).as_millis()
        };
        assert_eq!(time_left(0, 5_000), 1_000);
        assert_eq!(time_left(500, 5_100), 605);
        assert_eq!(time_left(2_000, 5_200), 0);
        assert_eq!(time_left(3_000, 8_000), 1_000);
        // A client may send any values.
        assert_eq!(time_left(3_000, u64::MAX), 1_000);
        assert_eq!(time_left(3_000, 0), 1_000);
    }
}
