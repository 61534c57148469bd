//! A node's status and counters, which can be read without waiting for the node.

use crate::{
    Index, Lsn, NodeId, Time,
    admission::Roster,
    contract::replicated_log::LogView,
    runtime::{
        disk::reports::Reports,
        event_count::lock,
        status::catch_up::{Lag, LagTracker},
        timing::clock::Clock,
    },
};
use alloc::{string::String, vec::Vec};
use core::time::Duration;
use std::sync::{
    Mutex, OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// A node's counters since it started. Each is written by a single task, unless it is
        /// updated with `Counter::add_shared`.
        #[derive(Debug, Default)]
        pub(in crate::runtime) struct Counters {
            $(pub(in crate::runtime) $name: Counter,)*
            /// Whether the protocol is quiesced, that is, not [awake](crate::Algorithm::is_awake).
            is_resting: AtomicBool,
            /// The longest round trip to a voter, in nanoseconds.
            pub(in crate::runtime) round_trip_ns: Counter,
            /// The best [steady-state rate](crate::runtime::Transport::steady_state_rate) to a peer. Zero if some link has no such limit.
            pub(in crate::runtime) steady_state_rate: Counter,
            /// The smoothed time from a forced write to its sync, in nanoseconds.
            pub(in crate::runtime) write_time_ns: Counter,
            pub(in crate::runtime) waits: WaitTimes,
            pub(in crate::runtime) details: Mutex<StatusDetails>,
        }

        /// A snapshot of a node's counters since it started. Subtract an older one with
        /// [`since`](Self::since) to get the activity in between.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        #[non_exhaustive]
        pub struct Counts { $($(#[$doc])* pub $name: u64),* }

        impl Counters {
            pub(in crate::runtime) fn is_resting(&self) -> bool {
                self.is_resting.load(Relaxed)
            }

            #[inline]
            pub(in crate::runtime) fn set_resting(&self, is_resting: bool) {
                self.is_resting.store(is_resting, Relaxed);
            }

            pub(in crate::runtime) fn read(&self) -> Counts {
                self.waits.with_wait_durations(Counts { $($name: self.$name.get()),* })
            }
        }

        impl Counts {
            /// The change since `older` was read. Gauges such as queue lengths are subtracted too,
            /// so they are meaningless unless `older` is the default.
            #[must_use]
            pub fn since(&self, older: &Self) -> Self {
                Self { $($name: self.$name.wrapping_sub(older.$name)),* }
            }

            /// The names and values of all counters, for reports.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
                [$((stringify!($name), self.$name)),*].into_iter()
            }
        }
    };
}

counters! {
    /// Batches that the pump has run.
    batches,
    /// Messages received and handled.
    messages_received,
    /// Messages passed to the transport.
    messages_sent,
    /// Messages dropped because the inbox was full.
    messages_dropped,
    /// Encoded bytes of received messages. Zero if the transport does not encode messages.
    bytes_received,
    /// Records written.
    records,
    /// Bytes of records written.
    record_bytes,
    /// Batches of records that messages or events wait for.
    forced_writes,
    /// Durability reports from the disk: one per sync, if the disk syncs.
    syncs,
    /// Events passed to the service.
    events,
    /// Index of the last applied entry of a replicated log.
    applied,
    /// Calls passed to the service.
    calls,
    /// Calls that got a response.
    answers,
    /// Calls rejected because a limit was reached.
    refused_busy,
    /// Of those, the calls that an overloaded node could not have finished before their deadline.
    refused_late,
    /// Calls currently waiting to be passed to a busy service.
    calls_held,
    /// Calls currently pending in the service.
    calls_open,
    /// Bytes currently queued for the disk.
    disk_backlog,
    /// Events currently queued for a service that runs on its own task.
    events_waiting,
    /// How long the oldest forced write has been waiting for the disk, in nanoseconds.
    disk_waiting_ns,
    /// How long a service on its own task has been running its current batch, in nanoseconds, as of
    /// the last status.
    service_busy_ns,
    /// Transactions in doubt, as of the last status.
    in_doubt,
    /// How long the oldest of them has been in doubt, in nanoseconds.
    in_doubt_ns,
    /// Wrong heuristic decisions that no operator has acknowledged, as of the last status.
    damage,
    /// How long the oldest outcome that this node decided has been waiting for a participant's
    /// acknowledgement, in nanoseconds.
    unconfirmed_ns,
    /// Transactions whose outcome the service's resource does not confirm, or contradicts. An
    /// operator must resolve them.
    unsettled,
    /// Number of samples of the time from accepting a call to passing it to the service.
    queue_count,
    /// The sum of those times, in nanoseconds.
    queue_ns,
    /// Number of samples of the time from accepting a call to responding to it.
    total_count,
    /// The sum of those times, in nanoseconds.
    total_ns,
    /// Number of samples of the time from submitting a forced write to its being reported durable.
    sync_count,
    /// The sum of those times, in nanoseconds.
    sync_ns,
    /// Number of samples of the time from passing a batch of events to the service to having
    /// applied them and sent the responses.
    apply_count,
    /// The sum of those times, in nanoseconds.
    apply_ns,
}

/// Published with each [`Status`], which cannot gain fields.
#[derive(Debug, Default)]
pub(in crate::runtime) struct StatusDetails {
    pub(in crate::runtime) rosters: Vec<Roster>,
    pub(in crate::runtime) state_bytes: Option<u64>,
}

/// Since when the node has been waiting. The durations are computed when they are read, because a
/// node that only waits publishes nothing.
#[derive(Debug, Default)]
pub(in crate::runtime) struct WaitTimes {
    /// Set before the node runs.
    pub(in crate::runtime) clock_and_reports: OnceLock<(Clock, Reports)>,
    /// The oldest forced write in flight, and the LSN of its last record.
    pub(in crate::runtime) disk_write_since: WaitingSince,
    pub(in crate::runtime) disk_lsn: Counter,
    pub(in crate::runtime) in_doubt_since: WaitingSince,
    pub(in crate::runtime) unconfirmed_since: WaitingSince,
    pub(in crate::runtime) catch_up: Mutex<LagTracker>,
}

impl WaitTimes {
    fn with_wait_durations(&self, mut counts: Counts) -> Counts {
        if let Some((clock, reports)) = self.clock_and_reports.get() {
            // The node may not have taken the disk's report yet.
            if reports.durable().0 < self.disk_lsn.get() {
                counts.disk_waiting_ns = self.disk_write_since.elapsed_nanos(*clock);
            }
            counts.in_doubt_ns = self.in_doubt_since.elapsed_nanos(*clock);
            counts.unconfirmed_ns = self.unconfirmed_since.elapsed_nanos(*clock);
        }
        counts
    }
}

impl Counters {
    pub(in crate::runtime) fn lag(&self) -> Option<Lag> {
        let (clock, _) = self.waits.clock_and_reports.get()?;
        lock(&self.waits.catch_up).measure(clock.now(), Index(self.applied.get()))
    }
}

/// The start of a wait in nanoseconds plus one, or zero while nothing waits.
#[derive(Debug, Default)]
pub(in crate::runtime) struct WaitingSince(Counter);

impl WaitingSince {
    #[inline]
    pub(in crate::runtime) fn set(&self, since: Option<Time>) {
        self.0.set(since.map_or(0, |since| since.as_nanos().saturating_add(1)));
    }

    fn elapsed_nanos(&self, clock: Clock) -> u64 {
        let since_nanos = self.0.get().checked_sub(1);
        since_nanos.map_or(0, |since_nanos| clock.now().as_nanos().saturating_sub(since_nanos))
    }
}

/// A counter that normally has a single writer.
#[derive(Debug, Default)]
pub(in crate::runtime) struct Counter(AtomicU64);

impl Counter {
    /// Adds `increment`. Only the counter's single writer may call this.
    #[inline]
    pub(in crate::runtime) fn add(&self, increment: u64) {
        self.0.store(self.0.load(Relaxed) + increment, Relaxed);
    }

    /// Sets the counter to `duration`, in nanoseconds. Only its single writer may call this.
    pub(in crate::runtime) fn set_duration(&self, duration: Duration) {
        self.set(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Adds `duration`, in nanoseconds. Only the counter's single writer may call this.
    #[inline]
    pub(in crate::runtime) fn add_duration(&self, duration: Duration) {
        self.add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    #[inline]
    pub(in crate::runtime) fn set(&self, value: u64) {
        self.0.store(value, Relaxed);
    }

    /// Adds `increment` atomically. Any task may call this.
    #[inline]
    pub(in crate::runtime) fn add_shared(&self, increment: u64) {
        self.0.fetch_add(increment, Relaxed);
    }

    #[inline]
    pub(in crate::runtime) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A breakdown of the latency of a call, as means in microseconds.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Stages {
    /// From accepting the call to passing it to the service.
    pub queue: f64,
    /// From submitting a forced record to its being reported durable, on this node.
    pub sync: f64,
    /// The remainder: the network, the peers and their disks, and the wait for the next batch.
    pub network: f64,
    /// From passing an event to the service to the responses that it causes.
    pub apply: f64,
}

impl Counts {
    /// The latency breakdown of the calls. All zero if no call got a response. Meaningful only on a
    /// node that serves clients.
    #[must_use]
    pub fn stages_us(&self) -> Stages {
        let mean_us = |total_ns: u64, sample_count: u64| {
            if sample_count == 0 { 0.0 } else { total_ns as f64 / sample_count as f64 / 1000.0 }
        };
        if self.total_count == 0 {
            return Stages::default();
        }
        let queue_us = mean_us(self.queue_ns, self.queue_count);
        let sync_us = mean_us(self.sync_ns, self.sync_count);
        let apply_us = mean_us(self.apply_ns, self.apply_count);
        let total_us = mean_us(self.total_ns, self.total_count);
        Stages {
            queue: queue_us,
            sync: sync_us,
            network: (total_us - queue_us - sync_us - apply_us).max(0.0),
            apply: apply_us,
        }
    }
}

/// A node's status as of a recent batch. It is at most [`Options::status_every`](crate::runtime::Options)
/// old on a busy node, and current on an idle one. The leader is always current.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// When the status was taken, on the node's own clock.
    pub at: Time,
    /// The protocol's own status, in human-readable form.
    pub protocol: String,
    /// The leader or coordinator, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The state of the replicated log, if the protocol has one: role, epoch, last and committed
    /// index and, on a leader, the progress of all other members.
    pub log: Option<LogView>,
    /// The LSN of the newest record.
    pub last: Lsn,
    /// The highest durable LSN.
    pub durable: Lsn,
    /// Whether the disk is full.
    pub disk_full: bool,
}
