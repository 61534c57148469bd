//! Counts the packets that a peer has acknowledged, and times the latest one.
//!
//! Quinn reports these only to the congestion controller. Its count of ACK frames would not do: a
//! peer that no longer hears this node repeats old acknowledgements along with its own data.

use quinn::{
    Connection,
    congestion::{Controller, ControllerFactory, ControllerMetrics},
};
use quinn_proto::RttEstimator;
use std::{
    any::Any,
    sync::Arc,
    time::{Duration, Instant},
};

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

fn controller_of(connection: &Connection) -> CountingController {
    let controller = connection.congestion_state().into_any().downcast::<CountingController>();
    *controller.expect("every connection is configured with a `CountingFactory`")
}

/// Adds the count to the controllers of another factory.
pub(super) struct CountingFactory<F>(pub(super) Arc<F>);

impl<F: ControllerFactory> ControllerFactory for CountingFactory<F> {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let inner = Arc::clone(&self.0).build(now, current_mtu);
        Box::new(CountingController { inner, packet_count: 0, latest_round_trip: None })
    }
}

struct CountingController {
    inner: Box<dyn Controller>,
    packet_count: u64,
    latest_round_trip: Option<Duration>,
}

impl Controller for CountingController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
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
        self.latest_round_trip = Some(now.saturating_duration_since(sent));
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
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        self.inner.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.inner.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { inner: self.inner.clone_box(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
