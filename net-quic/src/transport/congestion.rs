//! Measures how long the packets that a full link drops delay messages, and tells the peer.
//!
//! A lost packet holds up its stream until it is sent again, and a full link may drop it again. The
//! round trip does not show this, because only packets that arrive are timed. And only the sender
//! learns of a loss, while the receiver's timeouts are the ones that expire.
//!
//! QUIC declares a loss only when a later packet is acknowledged, so a dead peer causes none. Nor
//! do random loss and jitter count: the delay follows the queue that the link had.
//!
//! The first report may itself wait behind lost packets. Until it arrives, the receiver has only a sudden queue
//! that delays its acknowledgements as a warning.

use super::{
    acknowledged,
    peer::{Peer, index_of_class},
    send_queue::PushResult,
    shared::Shared,
    stats::Counter,
};
use consensus_core::Class;
use quinn::Connection;
use std::{
    sync::{Mutex, MutexGuard, PoisonError, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::time::Instant;

/// The first wire version in which nodes report the delay.
const REPORTS_SINCE: u8 = 8;
/// Begins a report: the reserved group ID 2³² − 1, and a kind that no message has.
const REPORT_TAG: [u8; 6] = [0xff, 0xff, 0xff, 0xff, 0x0f, 0xff];
/// The shortest time between two reports, unless the delay rises.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A longer queue lasts long enough to be measured as the round trip, or the peer was only paused.
/// Timeouts allow three times the delay, which covers a message that is lost twice. More would only slow a failover.
const DELAY_MAX: Duration = Duration::from_millis(200);
/// How long a delay counts, and how much of it. Congestion control fills the link again within seconds
/// of a loss. But an unused window floods it only once, and that should not slow a later failover.
const MEMORIES: [(Duration, Duration); 2] = [
    (Duration::from_millis(2_500), DELAY_MAX),
    (Duration::from_secs(10), Duration::from_millis(75)),
];

type DelayWithExpiry = Option<(Duration, Instant)>;

/// The longest recent delay on the path to one peer, in either direction, for each of the [`MEMORIES`].
#[derive(Debug, Default)]
pub(crate) struct CongestionDelay(Mutex<[DelayWithExpiry; 2]>);

fn unexpired(entry: DelayWithExpiry) -> Option<Duration> {
    entry.filter(|(_, expires_at)| Instant::now() < *expires_at).map(|(delay, _)| delay)
}

impl CongestionDelay {
    fn lock(&self) -> MutexGuard<'_, [DelayWithExpiry; 2]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Zero if no full link has dropped a packet recently.
    pub(crate) fn get(&self) -> Duration {
        self.recent().unwrap_or_default()
    }

    /// `None` if no packet at all was lost recently.
    pub(crate) fn recent(&self) -> Option<Duration> {
        self.lock().iter().copied().filter_map(unexpired).max()
    }

    /// A much shorter delay does not keep a longer one from expiring.
    pub(crate) fn record(&self, delay: Duration) {
        for (entry, (memory, delay_max)) in self.lock().iter_mut().zip(MEMORIES) {
            let (delay, current_delay) =
                (delay.min(delay_max), unexpired(*entry).unwrap_or_default());
            if 2 * delay >= current_delay {
                *entry = Some((delay.max(current_delay), Instant::now() + memory));
            }
        }
    }
}

/// The delay that the timeouts for `peer` should allow for.
pub(crate) fn delay_of(peer: &Peer) -> Duration {
    let queue = peer.connection().as_ref().and_then(acknowledged::sudden_queue_delay);
    let expected_delay = queue.map_or(Duration::ZERO, |(queue_delay, measured_at)| {
        expected_delay(queue_delay, Instant::from_std(measured_at).elapsed())
    });
    peer.congestion_delay.get().max(expected_delay)
}

/// A packet that a queue drops is sent again after about two passes through it, and then takes a third.
/// The measurement counts for as long as a timeout waits for that delay, because the peer may be dead.
fn expected_delay(queue_delay: Duration, age: Duration) -> Duration {
    let delay = (3 * queue_delay).min(DELAY_MAX);
    if age <= 3 * delay { delay } else { Duration::ZERO }
}

/// Records the losses on `connection`, and reports them to `peer`.
pub(crate) async fn watch_losses(shared: &Shared, peer: &Peer, connection: &Connection) -> ! {
    let mut next_report_at = Instant::now();
    loop {
        // A new path has a new congestion controller.
        let mut delays = acknowledged::delays_at_loss(connection);
        while delays.changed().await.is_ok() {
            let delay = *delays.borrow_and_update();
            let has_risen = delay.min(DELAY_MAX) > peer.congestion_delay.get() * 5 / 4;
            peer.congestion_delay.record(delay);
            let is_due = has_risen || next_report_at <= Instant::now();
            if is_due && peer.version.load(Relaxed) >= REPORTS_SINCE {
                next_report_at = Instant::now() + REPORT_INTERVAL;
                send_report(shared, peer, delay);
            }
        }
    }
}

fn send_report(shared: &Shared, peer: &Peer, delay: Duration) {
    let queue = &peer.queues[index_of_class(Class::Control)];
    let push_result = queue.push(usize::MAX, |out, _| out.extend_from_slice(&encode_report(delay)));
    if let PushResult::Queued { dropped: dropped_count, .. } = push_result {
        shared.stats.add(Counter::DroppedFull, dropped_count as u64);
        queue.flush();
    }
}

fn encode_report(delay: Duration) -> Vec<u8> {
    let millis = u16::try_from(delay.as_millis()).unwrap_or(u16::MAX);
    [&REPORT_TAG[..], &millis.to_le_bytes()].concat()
}

/// The delay that `frame` reports. `None` for a message.
#[inline]
pub(crate) fn delay_in(frame: &[u8]) -> Option<Duration> {
    let millis = u16::from_le_bytes(frame.strip_prefix(&REPORT_TAG)?.try_into().ok()?);
    Some(Duration::from_millis(millis.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[tokio::test(start_paused = true)]
    async fn a_delay_counts_until_the_link_has_stopped_dropping_packets() {
        let (delay, memory) = (CongestionDelay::default(), MEMORIES[1].0);
        for (recorded_ms, expected_ms) in [(60, 60), (35, 60), (10, 60), (10, 10)] {
            delay.record(ms(recorded_ms));
            assert_eq!(delay.get(), ms(expected_ms), "after {recorded_ms} ms");
            sleep(memory / 2).await;
        }
        sleep(memory / 2).await;
        assert_eq!(delay.get(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_counts_in_full_only_briefly_unless_it_recurs() {
        let delay = CongestionDelay::default();
        for (recorded_ms, expected_ms) in [(200, 200), (150, 200), (60, 200), (60, 75)] {
            delay.record(ms(recorded_ms));
            assert_eq!(delay.get(), ms(expected_ms), "after {recorded_ms} ms");
            sleep(ms(1_500)).await;
        }
    }

    #[test]
    fn a_queue_counts_only_while_the_peer_acknowledges_packets() {
        assert_eq!(expected_delay(ms(20), ms(150)), ms(60));
        assert_eq!(expected_delay(ms(20), ms(200)), Duration::ZERO);
        assert_eq!(expected_delay(ms(5_000), Duration::ZERO), DELAY_MAX);
        assert_eq!(expected_delay(ms(5_000), 4 * DELAY_MAX), Duration::ZERO);
    }

    #[test]
    fn no_report_exceeds_the_limit() {
        let delay = CongestionDelay::default();
        delay.record(delay_in(&encode_report(Duration::MAX)).unwrap());
        assert_eq!(delay.get(), DELAY_MAX);
        assert_eq!(delay_in(&encode_report(ms(150))), Some(ms(150)));
        assert_eq!(delay_in(&REPORT_TAG), None);
    }
}
