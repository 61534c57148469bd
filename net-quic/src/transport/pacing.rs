//! Spreads the packets of a slow, long path more finely than quinn does.
//!
//! Quinn paces in bursts of ten packets, which is more than the queue of a slow link holds. It also
//! sends no acknowledgement while data waits for the congestion window. If both sides have data, as with
//! groups and shards, each then acknowledges a whole burst at once, and gets the next one in return.
//! The window never grows beyond the queue, and the link stays almost idle.
//!
//! A controller cannot set quinn's pace, so this one shows less of its window while it has no credit.

use std::time::{Duration, Instant};
use tokio::sync::watch;

/// On a faster path, a queue holds quinn's bursts, and timers would be too coarse.
const INTERVAL_MIN: Duration = Duration::from_millis(4);
/// A longer delay may come from a paused peer.
const PAUSE_MAX: Duration = Duration::from_millis(50);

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
    /// The time per packet, while the path is paced.
    interval: Option<Duration>,
    /// Too high by the acknowledgements that were sent since the last one arrived. Too low by an MTU
    /// probe, which quinn does not report, until the next acknowledgement corrects it.
    pub(super) in_flight_bytes: u64,
    /// When the packets sent so far would have left at an even pace.
    drains_at: Instant,
    paused_until: Option<Instant>,
    /// When quinn must be woken, because it has no timer for a window that opens by itself.
    wake_at: watch::Sender<Instant>,
}

impl Pacer {
    pub(super) fn new(now: Instant, packet_bytes: u64) -> Self {
        Self {
            has_overflowed: false,
            packet_bytes,
            interval: None,
            in_flight_bytes: 0,
            drains_at: now,
            paused_until: None,
            wake_at: watch::Sender::new(now),
        }
    }

    /// Enables pacing. The receiver must wake the connection at each time that it gets.
    pub(super) fn subscribe(&self) -> watch::Receiver<Instant> {
        self.wake_at.subscribe()
    }

    /// Sets the pace to 5/4 of a window per round trip [RFC 9002, section 7.7].
    pub(super) fn set_pace(&mut self, now: Instant, window: u64, round_trip: Duration) {
        self.paused_until.take_if(|until| *until <= now);
        if self.has_overflowed {
            let interval = round_trip.mul_f64(0.8 * self.packet_bytes as f64 / window as f64);
            self.interval = Some(interval)
                .filter(|interval| *interval >= INTERVAL_MIN && !self.wake_at.is_closed());
            self.schedule_wake(now);
        }
    }

    /// Two jumbo packets can fill the queue of a slow link, and no window is smaller.
    /// Other connections would lose all their packets for seconds, so a pause lets the queue drain.
    pub(super) fn pause(
        &mut self,
        now: Instant,
        queue_delay: Duration,
        window: u64,
        round_trip: Duration,
    ) {
        if window <= 4 * self.packet_bytes && queue_delay > round_trip && !self.wake_at.is_closed()
        {
            let resumes_at = now + queue_delay.min(PAUSE_MAX);
            self.wake_at.send_replace(*self.paused_until.get_or_insert(resumes_at));
        }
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
        if self.paused_until.is_some_and(|until| now() < until) {
            return window.min(self.in_flight_bytes + 1);
        }
        let Some(interval) = self.interval else {
            return window;
        };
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
            pacer.set_pace(start, WINDOW, factor * LONG_ROUND_TRIP);
            let burst_bytes = burst_packets * PACKET_BYTES;
            assert_eq!(pacer.limit(WINDOW, || start), burst_bytes + 1);
            pacer.on_sent(start, burst_bytes);
            assert_eq!(pacer.limit(WINDOW, || start), burst_bytes + 1);
            assert_eq!(*wake_at.borrow(), start + Duration::from_millis(wait_ms));
            assert_eq!(pacer.limit(WINDOW, || *wake_at.borrow()), burst_bytes + PACKET_BYTES + 1);
        }
    }

    #[test]
    fn only_a_window_that_cannot_shrink_pauses_after_an_overflow() {
        let (start, queue_delay) = (Instant::now(), Duration::from_millis(40));
        for (window, paused_window) in [(2 * PACKET_BYTES, 1), (WINDOW, WINDOW)] {
            let mut pacer = Pacer::new(start, PACKET_BYTES);
            let wake_at = pacer.subscribe();
            pacer.pause(start, queue_delay, window, queue_delay / 20);
            assert_eq!(pacer.limit(window, || start), paused_window);
            assert_eq!(pacer.limit(window, || *wake_at.borrow()), window);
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
            pacer.set_pace(now, WINDOW, round_trip);
            pacer.on_sent(now, 10 * PACKET_BYTES);
            assert_eq!(pacer.limit(WINDOW, || now), WINDOW);
        }
    }
}
