//! One node of the simulator: a process that may be down, its disk, and its clock.

use super::disk::Disk;
use crate::{
    Algorithm, Boot, Early, Input, Lsn, NodeId, Outlet, Protocol, Stepper, Time, Timers,
    service::{Outbox, Service},
};
use alloc::{boxed::Box, vec::Vec};

/// Makes a node's service each time that the node starts.
pub(crate) type ServiceFactory<A> = Box<dyn Fn(NodeId) -> Box<dyn Service<A>>>;

/// The state that a crash loses.
pub(crate) struct Process<A: Algorithm> {
    pub(crate) protocol: A,
    pub(crate) stepper: Stepper<A>,
    pub(crate) timers: Timers<A::Timer>,
    /// `None` if a test's service takes the place of the algorithm's own.
    pub(crate) service: Option<A::Service>,
    pub(crate) outbox: Outbox<A>,
    pub(crate) inbox: Vec<Input<A>>,
    /// The newest durable record. A later one replaces it, as [`Input::Durable`] allows.
    pub(crate) pending_durable_lsn: Option<Lsn>,
}

impl<A: Algorithm> Process<A> {
    pub(crate) fn new(protocol: A, service: Option<A::Service>, last_lsn: Lsn) -> Self {
        Self {
            protocol,
            stepper: Stepper::new(last_lsn),
            timers: Timers::default(),
            service,
            outbox: Outbox::default(),
            inbox: Vec::new(),
            pending_durable_lsn: None,
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        self.pending_durable_lsn.is_some() || !self.inbox.is_empty()
    }

    /// Runs one batch. The caller handles its records and events.
    #[inline]
    pub(crate) fn run_batch(&mut self, now: Time, out: &mut Output<A>) {
        let durable_input = self.pending_durable_lsn.take().map(Input::Durable);
        let inputs = durable_input.into_iter().chain(self.inbox.drain(..));
        self.stepper.step(&mut self.protocol, now, inputs, out);
    }
}

/// The output of a node in one batch. Kept between batches to reuse its memory.
pub(crate) struct Output<A: Protocol> {
    pub(crate) messages: Vec<(NodeId, A::Message, Option<Early>)>,
    pub(crate) events: Vec<A::Event>,
    pub(crate) release_before: Option<Lsn>,
}

impl<A: Protocol> Default for Output<A> {
    fn default() -> Self {
        Self { messages: Vec::new(), events: Vec::new(), release_before: None }
    }
}

impl<A: Protocol> Outlet<A::Message, A::Event> for Output<A> {
    #[inline]
    fn message(&mut self, to: NodeId, message: A::Message) {
        self.messages.push((to, message, None));
    }
    #[inline]
    fn early_message(&mut self, to: NodeId, message: A::Message, early_reason: Early) {
        self.messages.push((to, message, Some(early_reason)));
    }
    #[inline]
    fn event(&mut self, event: A::Event) {
        self.events.push(event);
    }
    fn release(&mut self, before: Lsn) {
        self.release_before = self.release_before.max(Some(before));
    }
}

/// A clock that may run too fast or too slow. Starts at zero with its process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    world_base_nanos: u64,
    local_base_nanos: u64,
    /// Local nanoseconds per million nanoseconds of world time.
    rate: u64,
}

impl Clock {
    pub(crate) const NORMAL_RATE: u64 = 1_000_000;

    pub(crate) const fn starting_at(world_base_nanos: u64) -> Self {
        Self { world_base_nanos, local_base_nanos: 0, rate: Self::NORMAL_RATE }
    }

    /// A clock that shows the world's time.
    pub(crate) const fn synchronized() -> Self {
        Self { world_base_nanos: 0, local_base_nanos: 0, rate: Self::NORMAL_RATE }
    }

    #[inline]
    pub(crate) fn read(&self, world_now: u64) -> Time {
        let elapsed_nanos = world_now - self.world_base_nanos;
        if self.rate == Self::NORMAL_RATE {
            return Time::from_nanos(self.local_base_nanos + elapsed_nanos);
        }
        let elapsed_nanos =
            u128::from(elapsed_nanos) * u128::from(self.rate) / u128::from(Self::NORMAL_RATE);
        Time::from_nanos(self.local_base_nanos + elapsed_nanos as u64)
    }

    /// The world's time when this clock shows `local_time`, or just after.
    #[inline]
    pub(crate) fn world_time(&self, local_time: Time) -> u64 {
        let remaining_nanos = local_time.as_nanos().saturating_sub(self.local_base_nanos);
        if self.rate == Self::NORMAL_RATE {
            return self.world_base_nanos.saturating_add(remaining_nanos);
        }
        let remaining_nanos = (u128::from(remaining_nanos) * u128::from(Self::NORMAL_RATE))
            .div_ceil(u128::from(self.rate));
        self.world_base_nanos.saturating_add(u64::try_from(remaining_nanos).unwrap_or(u64::MAX))
    }

    /// Its rate, in millionths.
    pub(crate) const fn rate(&self) -> u64 {
        self.rate
    }

    /// Changes the clock's rate from now on.
    pub(crate) fn set_rate(&mut self, world_now: u64, rate: u64) {
        *self = Self {
            world_base_nanos: world_now,
            local_base_nanos: self.read(world_now).as_nanos(),
            rate,
        };
    }
}

/// A machine. The state of its process is a [`Process`].
pub(crate) struct Node {
    pub(crate) id: NodeId,
    /// Whether it has a process, which may be paused.
    pub(crate) is_up: bool,
    /// The current or last incarnation.
    pub(crate) boot: Boot,
    pub(crate) disk: Disk,
    /// An operator keeps the node down.
    pub(crate) is_held_down: bool,
    pub(crate) clock: Clock,
    /// How many pause faults are active.
    pub(crate) pause_depth: u32,
    /// Extra delay before every batch, in nanoseconds.
    pub(crate) processing_delay_nanos: u64,
    /// Incremented by every start and crash, which invalidates earlier scheduled events.
    pub(crate) incarnation: u32,
    /// The world's time at which the node's timers are checked next.
    pub(crate) next_wake_at: u64,
    /// A batch is scheduled.
    pub(crate) is_batch_scheduled: bool,
    /// A sync of records that no output waits for is scheduled.
    pub(crate) is_lazy_sync_scheduled: bool,
    /// The node crashes after this many more batches that leave records unsynced; zero disables
    /// this.
    pub(crate) batches_until_crash: u32,
    /// Completed syncs, for measurements and for pacing reclaim requests.
    pub(crate) sync_count: u64,
}

impl Node {
    pub(crate) fn new(id: NodeId) -> Self {
        Self {
            id,
            is_up: false,
            boot: Boot(0),
            disk: Disk::new(),
            is_held_down: false,
            clock: Clock::synchronized(),
            pause_depth: 0,
            processing_delay_nanos: 0,
            incarnation: 0,
            next_wake_at: u64::MAX,
            is_batch_scheduled: false,
            is_lazy_sync_scheduled: false,
            batches_until_crash: 0,
            sync_count: 0,
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_up && self.pause_depth == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skewed_clock_converts_back_to_the_requested_time() {
        for rate in [950_000, 1_000_000, 1_050_001, 3] {
            let mut clock = Clock::starting_at(1_000);
            clock.set_rate(5_000, rate);
            assert_eq!(clock.read(5_000), Time::from_nanos(4_000));
            for local_nanos in [4_000, 4_001, 5_123, 1_000_000] {
                let world_nanos = clock.world_time(Time::from_nanos(local_nanos));
                assert!(clock.read(world_nanos) >= Time::from_nanos(local_nanos));
                assert!(
                    world_nanos == 5_000
                        || clock.read(world_nanos - 1) < Time::from_nanos(local_nanos)
                );
            }
        }
    }
}
