//! The state that all processes of a simulation share.
//!
//! There is only one thread. The locks exist because sockets and files must be `Send` and `Sync`.

use super::{network::Network, trace::Trace};
use consensus_core::{NodeId, platform::NodeBug};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64;
use std::{
    fmt,
    ops::RangeInclusive,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// The resolution of virtual time, which is that of tokio's timers.
pub(super) const TICK: Duration = Duration::from_millis(1);

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) struct State {
    pub(super) planted_bug: Option<NodeBug>,
    /// Whether tokio's random choices come from the seed too.
    pub(super) seeds_runtime: bool,
    /// Whether QUIC may probe for a larger packet size. Most seeds keep the initial size, because
    /// parsing the probes' padding takes a sixth of a run.
    pub(super) discovers_mtu: bool,
    tick_count: AtomicU64,
    /// An arbitrary instant that stands for the start of the run.
    origin: Instant,
    rng: Mutex<Pcg64>,
    pub(super) network: Mutex<Network>,
    pub(super) trace: Mutex<Trace>,
}

impl State {
    pub(super) fn new(seed: u64, trace: Trace) -> Self {
        let mut rng = Pcg64::seed_from_u64(seed);
        Self {
            planted_bug: None,
            seeds_runtime: false,
            discovers_mtu: rng.random_ratio(1, 8),
            tick_count: AtomicU64::new(0),
            origin: Instant::now(),
            rng: Mutex::new(rng),
            network: Mutex::default(),
            trace: Mutex::new(trace),
        }
    }

    pub(super) fn advance_clock(&self) {
        self.tick_count.fetch_add(1, Relaxed);
    }

    /// The virtual time since the start of the run.
    pub(super) fn elapsed(&self) -> Duration {
        Duration::from_millis(self.tick_count.load(Relaxed))
    }

    pub(super) fn now(&self) -> Instant {
        self.origin + self.elapsed()
    }

    pub(super) fn random(&self, range: RangeInclusive<u64>) -> u64 {
        lock(&self.rng).random_range(range)
    }

    pub(super) fn fill_random(&self, bytes: &mut [u8]) {
        lock(&self.rng).fill(bytes);
    }

    pub(super) fn one_in(&self, count: u64) -> bool {
        self.random(1..=count) == 1
    }

    /// A whole number of milliseconds up to `max_delay`.
    pub(super) fn random_delay(&self, max_delay: Duration) -> Duration {
        Duration::from_millis(self.random(0..=max_delay.as_millis() as u64))
    }

    /// Adds a line to the trace.
    pub(super) fn log(&self, machine: NodeId, text: impl fmt::Display) {
        let text = text.to_string();
        lock(&self.trace).record_line(self.elapsed(), machine, &text);
    }

    /// Adds an event to the digest without showing it in the trace.
    pub(super) fn record_event(&self, event: [u64; 3]) {
        lock(&self.trace).record_event(self.elapsed(), event);
    }
}
