//! Tells a silent node from a busy one. A busy node delays its responses, but its transport still
//! acknowledges packets.

use consensus_core::platform;
use quinn::{Connection, VarInt};
use std::{
    sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed},
    time::Duration,
};
use tokio::{sync::Notify, time::timeout};

/// The shortest [`silence_period`]. It is below any election timeout, so that the client is connected to
/// other nodes before one of them leads.
pub(super) const SILENCE_PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_ROUND_TRIPS: u32 = 4;
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Bounds [`wait_for_queued_tasks`], because all blocking threads may be taken.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The time without a packet after which a node may be down.
pub(super) fn silence_period(round_trip: Duration) -> Duration {
    SILENCE_PERIOD_MIN.max(round_trip * PERIOD_ROUND_TRIPS)
}

/// Lets the tasks run that are ready now. In a process with thousands of callers, those that send and
/// receive packets can wait in tokio's global queue for longer than a silence period, while timers keep
/// firing. A task joins that queue only if another thread wakes it.
async fn wait_for_queued_tasks() {
    if platform::simulated().is_none() {
        let _ = timeout(QUEUE_WAIT_MAX, platform::spawn_blocking(|| ())).await;
    }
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

/// The liveness of one connection, as its [`Prober`] last found it.
#[derive(Debug)]
pub(super) struct Monitor {
    /// A [`Liveness`]. Every call reads it, so a lock would move between the callers' cores.
    state: AtomicU8,
    is_watched: AtomicBool,
    activity: Notify,
}

impl Monitor {
    /// A monitor for a connection that has just completed its handshake.
    pub(super) fn new() -> Self {
        Self {
            state: AtomicU8::new(Liveness::Responsive as u8),
            is_watched: AtomicBool::new(false),
            activity: Notify::new(),
        }
    }

    /// Resumes the monitoring of an idle connection.
    pub(super) fn resume(&self) {
        self.activity.notify_one();
    }

    pub(super) fn state(&self) -> Liveness {
        use Liveness::{Responsive, Silent, Suspect, Unknown};
        [Unknown, Responsive, Suspect, Silent][usize::from(self.state.load(Relaxed))]
    }

    pub(super) fn is_silent(&self) -> bool {
        self.state() == Liveness::Silent
    }

    /// Returns the state, and has the node probed even if no call waits for it.
    pub(super) fn watch(&self) -> Liveness {
        self.is_watched.store(true, Relaxed);
        self.resume();
        self.state()
    }

    fn set(&self, state: Liveness) {
        self.state.store(state as u8, Relaxed);
    }
}

/// Counts received packets, and probes the node when there are none.
pub(super) struct Prober<'a> {
    monitor: &'a Monitor,
    connection: &'a Connection,
    receive_window: u32,
    packet_count: u64,
    /// Counts checks instead of time, so that a stall of this process is not blamed on the node.
    quiet_check_count: u128,
}

impl<'a> Prober<'a> {
    pub(super) fn new(
        monitor: &'a Monitor,
        connection: &'a Connection,
        receive_window: u32,
    ) -> Self {
        let packet_count = connection.stats().udp_rx.datagrams;
        Self { monitor, connection, receive_window, packet_count, quiet_check_count: 0 }
    }

    /// Updates the monitor; call this every [`CHECK_INTERVAL`]. On an idle connection it waits for
    /// the next use, so that such a connection costs neither packets nor timers.
    pub(super) async fn check(&mut self, has_calls: bool) {
        let monitor = self.monitor;
        if self.quiet_check_count > 0 && !monitor.is_silent() {
            wait_for_queued_tasks().await;
        }
        if self.count_new_packets() > 0 {
            self.quiet_check_count = 0;
            monitor.set(Liveness::Responsive);
        } else if monitor.is_watched.swap(false, Relaxed) || has_calls || self.quiet_check_count > 0
        {
            // Once begun, the count outlasts its calls: their timeouts may be too short for it.
            self.quiet_check_count += 1;
            let period_nanos = silence_period(self.connection.rtt()).as_nanos();
            let checks_per_period = period_nanos.div_ceil(CHECK_INTERVAL.as_nanos());
            if self.quiet_check_count >= 2 * checks_per_period {
                monitor.set(Liveness::Silent);
            } else if self.quiet_check_count >= checks_per_period {
                monitor.set(Liveness::Suspect);
            }
            // QUIC retransmits a lost probe, but with a growing delay.
            if self.quiet_check_count.is_multiple_of(checks_per_period / 2) {
                self.probe();
            }
        } else {
            monitor.set(Liveness::Unknown);
            monitor.activity.notified().await;
            self.count_new_packets();
            if monitor.is_watched.load(Relaxed) {
                self.probe();
            }
        }
    }

    fn count_new_packets(&mut self) -> u64 {
        let packet_count = self.connection.stats().udp_rx.datagrams;
        packet_count - std::mem::replace(&mut self.packet_count, packet_count)
    }

    /// Sends a packet that the node's transport must acknowledge.
    ///
    /// A request would not do: it waits behind the others when a busy node stops reading. Quinn cannot
    /// send a PING on demand, but it announces a larger window with a MAX_DATA frame, which is exempt
    /// from flow control.
    fn probe(&self) {
        self.connection.set_receive_window(VarInt::from_u32(self.receive_window.saturating_sub(1)));
        self.connection.set_receive_window(VarInt::from_u32(self.receive_window));
    }
}
