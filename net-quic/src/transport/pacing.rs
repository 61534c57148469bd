//! Spreads the packets of a slow, long path more finely than quinn does.
//!
//! Quinn paces in bursts of ten packets, which is more than the queue of a slow link holds. It also
//! sends no acknowledgement while data waits for the congestion window. If both sides have data, as with
//! groups and shards, each then acknowledges a whole burst at once, and gets the next one in return.
//! The window never grows beyond the queue, and the link stays almost idle.
//!
//! Jumbo packets make it worse: two of them, which is the smallest window, can fill the queue and
//! lock other connections out. So a window of few jumbo packets is counted in smaller units, and sets a rate
//! instead of a number in flight, as Swift does below one packet (Kumar et al., SIGCOMM 2020).
//!
//! A controller cannot set quinn's pace, so this one shows less of its window while it has no credit.

use std::time::{Duration, Instant};
use tokio::sync::watch;

/// On a faster path, a queue holds quinn's bursts, and timers would be too coarse.
const INTERVAL_MIN: Duration = Duration::from_millis(4);
/// A paused peer lengthens a round trip without limit, so a queue adds at most this to the time per packet.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);
/// A window is counted in at least this many units, unless they would be smaller than an Ethernet packet.
const WINDOW_UNITS_MIN: u64 = 8;
const UNIT_BYTES_MIN: u64 = 1_500;

/// How long before its turn a packet may leave, which makes up for late timers. A queue holds a time
/// and not a number of packets: on a slow link, three jumbo packets overflow it.
fn lead_max(interval: Duration) -> Duration {
    (interval / 2).max(2 * INTERVAL_MIN)
}

#[derive(Clone, Debug)]
pub(super) struct Pacer {
    /// Only a link that has overflowed is known to be slow.
    pub(super) has_overflowed: bool,
    pub(super) packet_bytes: u64,
    /// The packet size by which the congestion window grows and is bounded.
    pub(super) unit_bytes: u64,
    /// The time per packet, while the path is paced.
    interval: Option<Duration>,
    /// Too high by the acknowledgements that were sent since the last one arrived. Too low by an MTU
    /// probe, which quinn does not report, until the next acknowledgement corrects it.
    pub(super) in_flight_bytes: u64,
    /// When the packets sent so far would have left at an even pace.
    drains_at: Instant,
    /// When quinn must be woken, because it has no timer for a window that opens by itself.
    wake_at: watch::Sender<Instant>,
}

impl Pacer {
    pub(super) fn new(now: Instant, packet_bytes: u64) -> Self {
        Self {
            has_overflowed: false,
            packet_bytes,
            unit_bytes: packet_bytes,
            interval: None,
            in_flight_bytes: 0,
            drains_at: now,
            wake_at: watch::Sender::new(now),
        }
    }

    /// Enables pacing. The receiver must wake the connection at each time that it gets.
    pub(super) fn subscribe(&self) -> watch::Receiver<Instant> {
        self.wake_at.subscribe()
    }

    /// Sets the pace to 5/4 of a window per `shortest` round trip [RFC 9002, section 7.7]. If the window does not
    /// limit the packets in flight, only the `current` round trip can slow them as a queue grows.
    pub(super) fn set_pace(
        &mut self,
        now: Instant,
        window: u64,
        shortest: Duration,
        current: Duration,
    ) {
        (self.interval, self.unit_bytes) = (None, self.packet_bytes);
        let unit_bytes = (window / WINDOW_UNITS_MIN).max(UNIT_BYTES_MIN).min(self.packet_bytes);
        let round_trip = if unit_bytes < self.packet_bytes { current } else { shortest * 4 / 5 };
        let interval = || round_trip.mul_f64(self.packet_bytes as f64 / window as f64);
        if self.has_overflowed && interval() >= INTERVAL_MIN && !self.wake_at.is_closed() {
            self.interval = Some(interval().min(shortest + QUEUE_DELAY_MAX));
            self.unit_bytes = unit_bytes;
            self.schedule_wake(now);
        }
    }

    /// How long the packets sent so far take at the current pace. `None` unless the window only sets a rate.
    pub(super) fn jumbo_backlog(&self, now: Instant) -> Option<Duration> {
        (self.unit_bytes < self.packet_bytes).then(|| self.drains_at.saturating_duration_since(now))
    }

    pub(super) fn on_sent(&mut self, now: Instant, bytes: u64) {
        self.in_flight_bytes += bytes;
        if let Some(interval) = self.interval {
            let packets = bytes as f64 / self.packet_bytes as f64;
            self.drains_at = self.drains_at.max(now) + interval.mul_f64(packets);
            self.schedule_wake(now);
        }
    }

    fn schedule_wake(&self, now: Instant) {
        if let Some(interval) = self.interval.filter(|interval| self.credit(now, *interval) == 0) {
            self.wake_at.send_replace(self.drains_at - lead_max(interval));
        }
    }

    /// The packets that may be sent now.
    fn credit(&self, now: Instant, interval: Duration) -> u64 {
        let backlog = self.drains_at.saturating_duration_since(now);
        (interval + lead_max(interval)).saturating_sub(backlog).div_duration_f64(interval) as u64
    }

    /// The part of `window` that quinn may use now.
    pub(super) fn limit(&self, window: u64, now: impl Fn() -> Instant) -> u64 {
        let Some(interval) = self.interval else {
            return window;
        };
        // Later packets reveal a loss sooner than a timer does, and they carry acknowledgements.
        let extra_packets = if self.unit_bytes < self.packet_bytes { 4 } else { 0 };
        let window = window + extra_packets * self.packet_bytes;
        // Quinn sends a packet only if it leaves part of the window unused.
        window.min(self.in_flight_bytes + self.credit(now(), interval) * self.packet_bytes + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET_BYTES: u64 = 1_200;
    const WINDOW: u64 = 40 * PACKET_BYTES;
    /// With [`WINDOW`], a packet takes 4 ms.
    const LONG_ROUND_TRIP: Duration = Duration::from_millis(200);

    #[test]
    fn a_slow_path_sends_a_short_burst_and_is_woken_for_the_next_packet() {
        // A packet takes 4, 8 and 40 ms.
        for (factor, burst_packets, wait_ms) in [(1, 3, 4), (2, 2, 8), (10, 1, 20)] {
            let start = Instant::now();
            let mut pacer = Pacer::new(start, PACKET_BYTES);
            let wake_at = pacer.subscribe();
            pacer.has_overflowed = true;
            pacer.set_pace(start, WINDOW, factor * LONG_ROUND_TRIP, Duration::MAX);
            let burst_bytes = burst_packets * PACKET_BYTES;
            assert_eq!(pacer.limit(WINDOW, || start), burst_bytes + 1);
            pacer.on_sent(start, burst_bytes);
            assert_eq!(pacer.limit(WINDOW, || start), burst_bytes + 1);
            assert_eq!(*wake_at.borrow(), start + Duration::from_millis(wait_ms));
            assert_eq!(pacer.limit(WINDOW, || *wake_at.borrow()), burst_bytes + PACKET_BYTES + 1);
        }
    }

    #[test]
    fn a_window_of_few_jumbo_packets_sets_a_rate() {
        let (start, ms, jumbo_bytes) = (Instant::now(), Duration::from_millis, 6_000);
        for (case, window, round_trip, unit_bytes, interval) in [
            ("half a packet", 3_000, ms(40), UNIT_BYTES_MIN, Some(ms(80))),
            ("four packets", 24_000, ms(40), 3_000, Some(ms(10))),
            ("paused peer", 24_000, ms(5_000), 3_000, Some(ms(110))),
            ("large window", 48_000, ms(40), jumbo_bytes, None),
            ("fast path", 3_000, ms(1), jumbo_bytes, None),
        ] {
            let mut pacer = Pacer::new(start, jumbo_bytes);
            let _wake_at = pacer.subscribe();
            pacer.has_overflowed = true;
            pacer.set_pace(start, window, round_trip.min(ms(10)), round_trip);
            assert_eq!((pacer.unit_bytes, pacer.interval), (unit_bytes, interval), "{case}");
            if let Some(interval) = interval {
                pacer.on_sent(start, 2 * jumbo_bytes);
                let has_room = |now| pacer.limit(window, || now) > 3 * jumbo_bytes;
                assert!(!has_room(start) && has_room(start + 2 * interval), "{case}");
            }
        }
    }

    #[test]
    fn other_paths_keep_their_whole_window() {
        for (has_overflowed, is_woken, round_trip) in [
            (false, true, LONG_ROUND_TRIP),
            (true, false, LONG_ROUND_TRIP),
            (true, true, LONG_ROUND_TRIP / 10),
        ] {
            let now = Instant::now();
            let mut pacer = Pacer::new(now, PACKET_BYTES);
            let _wake_at = is_woken.then(|| pacer.subscribe());
            pacer.has_overflowed = has_overflowed;
            pacer.set_pace(now, WINDOW, round_trip, round_trip);
            pacer.on_sent(now, 10 * PACKET_BYTES);
            assert_eq!(pacer.limit(WINDOW, || now), WINDOW);
        }
    }
}
