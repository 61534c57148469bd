//! Tells a silent node from a busy one. A busy node delays its responses, but its transport still
//! acknowledges packets.

use quinn::{Connection, VarInt};
use std::{
    convert::Infallible,
    sync::atomic::{AtomicU8, Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

/// The shortest [`silence_period`]. It is below any election timeout, so that the client is connected to
/// other nodes before one of them leads.
pub(super) const SILENCE_PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_ROUND_TRIPS: u32 = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The time without a packet after which a node may be down.
pub(super) fn silence_period(round_trip: Duration) -> Duration {
    SILENCE_PERIOD_MIN.max(round_trip * PERIOD_ROUND_TRIPS)
}

/// The evidence that packets give about a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Liveness {
    /// The connection has been idle.
    Unknown,
    /// A packet arrived within the last period.
    Responsive,
    /// No packet arrived for one period.
    Suspect,
    /// No packet arrived for two periods.
    Silent,
}

/// Monitors one connection on behalf of all its callers.
#[derive(Debug)]
pub(super) struct Monitor {
    state: watch::Sender<Liveness>,
    /// A copy of `state` that every call reads. The channel's lock would move between the callers' cores.
    cached_state: AtomicU8,
    activity: Notify,
}

impl Monitor {
    /// A monitor for a connection that has just completed its handshake.
    pub(super) fn new() -> Self {
        Self {
            state: watch::Sender::new(Liveness::Responsive),
            cached_state: AtomicU8::new(Liveness::Responsive as u8),
            activity: Notify::new(),
        }
    }

    /// Resumes the monitoring of an idle connection.
    pub(super) fn resume(&self) {
        self.activity.notify_one();
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.cached_state.load(Relaxed) >= Liveness::Suspect as u8
    }

    pub(super) fn is_silent(&self) -> bool {
        self.cached_state.load(Relaxed) == Liveness::Silent as u8
    }

    /// Keeps the connection monitored until its state satisfies `condition`.
    pub(super) async fn wait_for(&self, condition: fn(Liveness) -> bool) {
        let mut state = self.state.subscribe();
        self.resume();
        // This cannot fail, because `self` holds the sender.
        let _ = state.wait_for(|state| condition(*state)).await;
    }

    fn set(&self, new_state: Liveness) {
        self.cached_state.store(new_state as u8, Relaxed);
        self.state.send_if_modified(|state| std::mem::replace(state, new_state) != new_state);
    }

    /// Counts received packets, and probes the node when there are none. An idle connection costs
    /// neither packets nor timers.
    pub(super) async fn run(
        &self,
        connection: &Connection,
        receive_window: u32,
        has_calls: impl Fn() -> bool,
    ) -> Infallible {
        let received_packets = || connection.stats().udp_rx.datagrams;
        let is_watched = || self.state.receiver_count() > 0;
        let mut packet_count = received_packets();
        // Count checks instead of time, so that a stall of this process is not blamed on the node.
        let mut quiet_check_count = 0;
        loop {
            sleep(CHECK_INTERVAL).await;
            let previous_packet_count = std::mem::replace(&mut packet_count, received_packets());
            if packet_count != previous_packet_count {
                quiet_check_count = 0;
                self.set(Liveness::Responsive);
            } else if quiet_check_count > 0 || has_calls() || is_watched() {
                // Once begun, the count outlasts its calls: their timeouts may be too short for it.
                quiet_check_count += 1;
                let period_nanos = silence_period(connection.rtt()).as_nanos();
                let checks_per_period = period_nanos.div_ceil(CHECK_INTERVAL.as_nanos());
                if quiet_check_count >= 2 * checks_per_period {
                    self.set(Liveness::Silent);
                } else if quiet_check_count >= checks_per_period {
                    self.set(Liveness::Suspect);
                }
                // QUIC retransmits a lost probe, but with a growing delay.
                if quiet_check_count % (checks_per_period / 2) == 0 {
                    probe(connection, receive_window);
                }
            } else {
                self.set(Liveness::Unknown);
                self.activity.notified().await;
                packet_count = received_packets();
                if is_watched() {
                    probe(connection, receive_window);
                }
            }
        }
    }
}

/// Sends a packet that the node's transport must acknowledge.
///
/// A request would not do: it waits behind the others when a busy node stops reading. Quinn cannot
/// send a PING on demand, but it announces a larger window with a MAX_DATA frame, which is exempt
/// from flow control.
fn probe(connection: &Connection, receive_window: u32) {
    connection.set_receive_window(VarInt::from_u32(receive_window.saturating_sub(1)));
    connection.set_receive_window(VarInt::from_u32(receive_window));
}
