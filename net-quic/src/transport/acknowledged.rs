//! What the acknowledgements of a peer say about the path: its packets, round trip, losses and capacity.
//!
//! Quinn reports these only to the congestion controller. Its count of ACK frames would not do: a
//! peer that no longer hears this node repeats old acknowledgements along with its own data.

use super::{
    pacing::Pacer,
    random_loss::RandomLoss,
    round_trips::{RecentMinimum, RecentSpread},
    uplink::{Sample, Uplink},
};
use quinn::{
    Connection,
    congestion::{Controller, ControllerFactory, ControllerMetrics},
};
use quinn_proto::RttEstimator;
use std::{
    any::Any,
    mem,
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// What any path is assumed to carry in [`ASSUMED_ROUND`], or in a shorter round trip: QUIC's limit for an
/// initial window [RFC 9002, section 7.2].
const ASSUMED_BYTES: u64 = 14_720;
/// A longer path is assumed to carry more in proportion, so that it starts no slower.
const ASSUMED_ROUND: Duration = Duration::from_millis(20);

/// The packets acknowledged on the connection's current path.
pub(crate) fn packet_count(connection: &Connection) -> u64 {
    controller_of(connection).packet_count
}

/// The round trip to which timeouts adapt: the smoothed one, but at most twice the latest.
///
/// The smoothed value falls by an eighth per acknowledgement, and a group that waits for stretched
/// timers sends so little that a past spike would count for many seconds.
pub(crate) fn current_round_trip(connection: &Connection) -> Duration {
    let smoothed = connection.rtt();
    controller_of(connection).latest_round_trip.map_or(smoothed, |latest| smoothed.min(2 * latest))
}

/// Changes with each loss on the connection's current path, to the time by which queues delay the lost data.
pub(super) fn delays_at_loss(connection: &Connection) -> watch::Receiver<Duration> {
    controller_of(connection).delay_at_loss.subscribe()
}

/// [Paces](super::pacing) `connection`, whose send window is `send_window`, for as long as it is polled.
pub(super) async fn pace(connection: &Connection, send_window: u64) -> ! {
    loop {
        // A new path has a new congestion controller.
        let mut wake_times = controller_of(connection).pacer.subscribe();
        while wake_times.changed().await.is_ok() {
            let wake_at = *wake_times.borrow_and_update();
            tokio::time::sleep_until(wake_at.into()).await;
            // Changes nothing, but makes quinn try to send.
            connection.set_send_window(send_window);
        }
    }
}

/// The part of the congestion window that the path is known to carry in a round trip. The window
/// itself begins large, and stays so until it is used [RFC 7661].
pub(crate) fn validated_window(connection: &Connection) -> u64 {
    let controller = controller_of(connection);
    controller.inner.window().min(controller.delivery.most_bytes.max(controller.assumed_bytes()))
}

/// The bytes per second to which [random loss](super::random_loss) will slow the connection.
pub(super) fn steady_state_rate(connection: &Connection) -> Option<NonZeroU64> {
    let controller = controller_of(connection);
    let round_trip = controller.recent_round_trip.get();
    controller.random_loss.steady_state_rate(controller.pacer.packet_bytes, round_trip)
}

/// The share of the round trip that is not spent in excess queueing. A queue of up to one round trip
/// plus [`ASSUMED_ROUND`] is normal, and gives 1.
pub(crate) fn unqueued_share(connection: &Connection) -> f64 {
    let unqueued = 2 * controller_of(connection).shortest_round_trip + ASSUMED_ROUND;
    unqueued.div_duration_f64(connection.rtt()).min(1.0)
}

/// The time that the latest acknowledged packet has spent in queues, and when the acknowledgement arrived.
/// `None` unless the queue is new.
pub(super) fn sudden_queue_delay(connection: &Connection) -> Option<(Duration, Instant)> {
    let controller = controller_of(connection);
    let sample = controller.sample(controller.latest_ack_at);
    controller.has_sudden_queue().then_some((sample.queue_delay, sample.at))
}

fn controller_of(connection: &Connection) -> CountingController {
    let controller = connection.congestion_state().into_any().downcast::<CountingController>();
    *controller.expect("every connection is configured with a `CountingFactory`")
}

/// Adds the count and [pacing](super::pacing) to the controllers of another factory, and couples them
/// through an uplink.
pub(super) struct CountingFactory<F>(pub(super) Arc<F>, pub(super) Uplink);

impl<F: ControllerFactory> ControllerFactory for CountingFactory<F> {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let inner = Arc::clone(&self.0).build(now, current_mtu);
        Box::new(CountingController {
            inner,
            uplink: self.1.clone(),
            pacer: Pacer::new(now, current_mtu.into()),
            packet_count: 0,
            latest_round_trip: None,
            latest_ack_at: now,
            smoothed_round_trip: Duration::ZERO,
            shortest_round_trip: Duration::ZERO,
            recent_round_trip: RecentMinimum::new(now),
            spread: RecentSpread::new(now),
            delivery: Delivery {
                round_started_at: now,
                round_bytes: 0,
                previous_bytes: 0,
                most_bytes: 0,
                lost_bytes: 0,
            },
            random_loss: RandomLoss::default(),
            delay_at_loss: watch::Sender::default(),
        })
    }
}

/// The bytes acknowledged per round. A round ends when a packet that was sent in it is acknowledged.
#[derive(Clone, Copy)]
struct Delivery {
    round_started_at: Instant,
    round_bytes: u64,
    previous_bytes: u64,
    /// The best round since the one before the last loss.
    most_bytes: u64,
    lost_bytes: u64,
}

impl Delivery {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64) {
        if sent >= self.round_started_at {
            self.round_started_at = now;
            self.previous_bytes = mem::take(&mut self.round_bytes);
            self.lost_bytes = 0;
        }
        self.round_bytes += bytes;
        self.most_bytes = self.most_bytes.max(self.round_bytes);
    }

    /// The path may have become slower, so only its latest rounds still count.
    fn on_loss(&mut self, bytes: u64) {
        self.most_bytes = self.previous_bytes.max(self.round_bytes);
        self.lost_bytes += bytes;
    }

    /// Whether this round has lost a third of its packets. Jitter makes fewer look lost.
    fn is_flooded(&self, packet_bytes: u64) -> bool {
        self.lost_bytes > (self.most_bytes / 2).max(3 * packet_bytes)
    }
}

struct CountingController {
    inner: Box<dyn Controller>,
    uplink: Uplink,
    pacer: Pacer,
    packet_count: u64,
    latest_round_trip: Option<Duration>,
    latest_ack_at: Instant,
    smoothed_round_trip: Duration,
    shortest_round_trip: Duration,
    recent_round_trip: RecentMinimum,
    spread: RecentSpread,
    delivery: Delivery,
    random_loss: RandomLoss,
    delay_at_loss: watch::Sender<Duration>,
}

impl CountingController {
    fn sample(&self, now: Instant) -> Sample {
        let round_trip = self.latest_round_trip.unwrap_or_default();
        let queue_delay = round_trip.saturating_sub(self.recent_round_trip.get());
        Sample { at: now, queue_delay, window: self.inner.window() }
    }

    /// Whether the latest packet has waited far longer than usual.
    fn has_sudden_queue(&self) -> bool {
        let sample = self.sample(self.latest_ack_at);
        let usual_delay = self.spread.usual_max().saturating_sub(self.recent_round_trip.get());
        let queue_delay = sample.queue_delay.saturating_sub(usual_delay.saturating_mul(2));
        Sample { queue_delay, ..sample }.has_queue()
    }

    /// Counts from the shortest round trip ever, because a queue may stand for longer than the recent minimum lasts.
    fn delay_of_lost_packet(&self) -> Duration {
        if self.has_sudden_queue() || self.delivery.is_flooded(self.pacer.packet_bytes) {
            // The window still floods the link, so the packet will probably be lost again.
            3 * self.latest_round_trip.unwrap_or_default().saturating_sub(self.shortest_round_trip)
        } else {
            // The queue was longer when it dropped the packet.
            self.spread.standing().saturating_sub(self.shortest_round_trip) * 3 / 2
        }
    }

    fn assumed_bytes(&self) -> u64 {
        let assumed_rounds = self.shortest_round_trip.div_duration_f64(ASSUMED_ROUND).max(1.0);
        (ASSUMED_BYTES as f64 * assumed_rounds) as u64
    }

    /// Cuts a window that is far larger than what a full link has carried [RFC 7661, section 4.4.1]. Quinn takes
    /// off 30 % per round trip, so an unused window would flood the link for many of them.
    fn cut_unused_window(&mut self, now: Instant) {
        let window_max = self.assumed_bytes().max(2 * self.delivery.most_bytes);
        let mut previous_window = u64::MAX;
        while (window_max + 1..previous_window).contains(&self.inner.window()) {
            previous_window = self.inner.window();
            // A controller reacts only to a packet that was sent after its last reaction.
            self.inner.on_congestion_event(now, now + Duration::from_nanos(1), false, 0);
        }
    }
}

impl Controller for CountingController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.pacer.on_sent(now, bytes);
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.packet_count += 1;
        let round_trip = now.saturating_duration_since(sent);
        (self.latest_round_trip, self.latest_ack_at) = (Some(round_trip), now);
        self.recent_round_trip.add(now, round_trip);
        self.spread.add(now, round_trip);
        (self.shortest_round_trip, self.smoothed_round_trip) = (rtt.min(), rtt.get());
        self.delivery.on_ack(now, sent, bytes);
        self.random_loss.on_ack();
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_acked: Option<u64>,
    ) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest_acked);
        if self.uplink.take_shared_loss(self.sample(now)) {
            // As if the packet that was just acknowledged had been lost.
            let sent = now - self.latest_round_trip.unwrap_or_default();
            self.inner.on_congestion_event(now, sent, false, 0);
        }
        self.pacer.in_flight_bytes = in_flight;
        // One packet that has missed the queue must not raise the pace.
        let latest = self.latest_round_trip.unwrap_or_default();
        let current = self.smoothed_round_trip.clamp(latest, 2 * latest);
        self.pacer.set_pace(now, self.inner.window(), self.shortest_round_trip, current);
        self.inner.on_mtu_update(self.pacer.unit_bytes as u16);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        let before = self.sample(now);
        self.delivery.on_loss(lost_bytes);
        // Pacing keeps the queue short, but the packet that reveals a loss and the new copy each wait for their turn.
        let pacing_delay = 3 * self.pacer.jumbo_backlog(now).unwrap_or_default();
        self.delay_at_loss.send_replace(self.delay_of_lost_packet().max(pacing_delay));
        self.pacer.in_flight_bytes = self.pacer.in_flight_bytes.saturating_sub(lost_bytes);
        self.inner.on_congestion_event(now, sent, is_persistent, lost_bytes);
        if before.has_queue() {
            self.pacer.has_overflowed = true;
        } else {
            self.random_loss.on_loss();
        }
        if self.inner.window() < before.window && before.has_queue() {
            self.cut_unused_window(now);
            self.uplink.report_loss(before);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        (self.pacer.packet_bytes, self.pacer.unit_bytes) = (new_mtu.into(), new_mtu.into());
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.pacer.limit(self.inner.window(), || tokio::time::Instant::now().into_std())
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        let delay_at_loss = self.delay_at_loss.clone();
        let (uplink, pacer) = (self.uplink.clone(), self.pacer.clone());
        Box::new(Self { inner: self.inner.clone_box(), uplink, pacer, delay_at_loss, ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ClusterCa, Role,
        pki::{identity::dns_name, tls},
        transport::{config::Limits, quic},
    };
    use consensus_core::{ClusterId, NodeId};
    use quinn::{Endpoint, TransportConfig};
    use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

    /// A congestion window that the test opens and closes.
    #[derive(Clone, Default)]
    struct Valve(Arc<AtomicU64>);

    impl ControllerFactory for Valve {
        fn build(self: Arc<Self>, _: Instant, _: u16) -> Box<dyn Controller> {
            self.clone_box()
        }
    }

    impl Controller for Valve {
        fn on_congestion_event(&mut self, _: Instant, _: Instant, _: bool, _: u64) {}

        fn on_mtu_update(&mut self, _: u16) {}

        fn window(&self) -> u64 {
            self.0.load(SeqCst)
        }

        fn clone_box(&self) -> Box<dyn Controller> {
            Box::new(self.clone())
        }

        fn initial_window(&self) -> u64 {
            ASSUMED_BYTES
        }

        fn into_any(self: Box<Self>) -> Box<dyn Any> {
            self
        }
    }

    /// Quinn promises neither of these, and [`pace`] needs both.
    #[tokio::test]
    async fn quinn_exposes_its_live_controller_and_sends_when_the_send_window_is_set() {
        let (cluster, node, limits) = (ClusterId(7), NodeId(1), Limits::default());
        let authority = ClusterCa::generate(cluster).unwrap();
        let any_port = ([127, 0, 0, 1], 0).into();
        let identity = authority.issue(Role::Node(node)).unwrap();
        let config = quic::server_config(&identity, &limits, &Uplink::default()).unwrap();
        let server = Endpoint::server(config, any_port).unwrap();
        let valve = Valve::default();
        let window = &valve.0;
        window.store(ASSUMED_BYTES, SeqCst);
        let mut transport = TransportConfig::default();
        let factory = CountingFactory(Arc::new(valve.clone()), Uplink::default());
        transport.congestion_controller_factory(Arc::new(factory));
        let identity = authority.issue(Role::Client).unwrap();
        let config = quic::client_config(&identity, tls::CLIENT_ALPN, &limits, &Uplink::default());
        let mut config = config.unwrap();
        config.transport_config(Arc::new(transport));
        let client = Endpoint::client(any_port).unwrap();
        let address = server.local_addr().unwrap();
        let connecting = client.connect_with(config, address, &dns_name(cluster, node)).unwrap();
        let accepting = async { server.accept().await.unwrap().await };
        let (connection, _accepted) = tokio::try_join!(connecting, accepting).unwrap();
        let mut stream = connection.open_uni().await.unwrap();
        let run_tasks = async || {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        };

        // A copy from the start of the connection would never count a packet.
        let counted = async {
            while packet_count(&connection) == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), counted).await.unwrap();

        // No timer of quinn expires while the clock stands still, so only the call can wake it.
        tokio::time::pause();
        window.store(1, SeqCst);
        stream.write_all(b"waits for the window").await.unwrap();
        run_tasks().await;
        let sent_count = connection.stats().frame_tx.stream;
        window.store(1 << 20, SeqCst);
        connection.set_send_window(limits.send_window);
        run_tasks().await;
        assert_eq!((sent_count, connection.stats().frame_tx.stream), (0, 1));
    }
}
