//! One node that a test drives step by step.

use crate::{
    Algorithm, Boot, Early, Input, Lsn, NodeId, Outlet, RecoverError, Stepper, Time, Timers,
};
use alloc::{collections::BTreeMap, vec::Vec};
use core::{mem, ops::RangeInclusive, time::Duration};

/// A protocol with its disk and its output. It can be driven alone, or by a
/// [`Cluster`](super::Cluster).
pub struct Node<A: Algorithm> {
    /// The node's protocol.
    pub protocol: A,
    /// The records on its disk.
    pub disk: BTreeMap<Lsn, A::Record>,
    /// The events of this incarnation.
    pub events: Vec<A::Event>,
    /// The messages that it has sent and that have not been put on a network yet.
    pub outbox: Vec<(NodeId, A::Message)>,
    /// The messages that it has sent without waiting for its disk, with the reason.
    pub sent_early: Vec<(A::Message, Early)>,
    /// The pending timers, with the timeouts that the protocol asked for.
    pub timers: BTreeMap<A::Timer, RangeInclusive<Duration>>,
    /// The records before this one may be deleted.
    pub released: Lsn,
    /// The number of steps in which this incarnation wrote records.
    pub writes: usize,
    pub(super) deadlines: Timers<A::Timer>,
    pub(super) unsynced_records: Vec<A::Record>,
    config: A::Config,
    boot: Boot,
    stepper: Stepper<A>,
}

struct Output<'a, A: Algorithm> {
    outbox: &'a mut Vec<(NodeId, A::Message)>,
    sent_early: &'a mut Vec<(A::Message, Early)>,
    events: &'a mut Vec<A::Event>,
    released_before: &'a mut Lsn,
}

impl<A: Algorithm> Outlet<A::Message, A::Event> for Output<'_, A> {
    fn message(&mut self, to: NodeId, message: A::Message) {
        self.outbox.push((to, message));
    }
    fn early_message(&mut self, to: NodeId, message: A::Message, early_reason: Early) {
        self.sent_early.push((message.clone(), early_reason));
        self.message(to, message);
    }
    fn event(&mut self, event: A::Event) {
        self.events.push(event);
    }
    fn release(&mut self, before: Lsn) {
        *self.released_before = before.max(*self.released_before);
    }
}

impl<A: Algorithm> Node<A> {
    /// Recovers a node from `disk`. Its first input must be [`Input::Start`].
    ///
    /// # Errors
    /// If the protocol rejects the records.
    pub fn recover(
        config: A::Config,
        disk: impl IntoIterator<Item = (Lsn, A::Record)>,
    ) -> Result<Self, RecoverError> {
        let disk: BTreeMap<_, _> = disk.into_iter().collect();
        let recover =
            |boot| Self::recover_incarnation(config.clone(), Boot(boot), disk.clone(), Lsn::ZERO);
        recover(1).or_else(|_| {
            // If the records are valid, take the first boot number that they have not used.
            let fallback_node = recover(Boot::OFFLINE.0)?;
            Ok((2..Boot::OFFLINE.0).find_map(|boot| recover(boot).ok()).unwrap_or(fallback_node))
        })
    }

    /// The next incarnation, which has only the synced records.
    pub(super) fn restart_after_crash(self) -> Result<Self, RecoverError> {
        let last_lsn = self.last();
        Self::recover_incarnation(self.config, Boot(self.boot.0 + 1), self.disk, last_lsn)
    }

    fn recover_incarnation(
        config: A::Config,
        boot: Boot,
        disk: BTreeMap<Lsn, A::Record>,
        durable_lsn: Lsn,
    ) -> Result<Self, RecoverError> {
        // LSNs keep growing even if all records were released.
        let newest_lsn = disk.keys().next_back().copied().unwrap_or_default();
        Ok(Self {
            protocol: A::recover(config.clone(), boot, disk.clone())?,
            disk,
            events: Vec::new(),
            outbox: Vec::new(),
            sent_early: Vec::new(),
            timers: BTreeMap::new(),
            released: Lsn::ZERO,
            writes: 0,
            deadlines: Timers::default(),
            unsynced_records: Vec::new(),
            config,
            boot,
            stepper: Stepper::new(durable_lsn.max(newest_lsn)),
        })
    }

    /// The last LSN that the node has made durable.
    #[must_use]
    pub fn last(&self) -> Lsn {
        self.stepper.durable()
    }

    /// Handles `inputs` as one batch at time zero, and syncs until no record is left to write.
    pub fn batch(&mut self, inputs: impl IntoIterator<Item = Input<A>>) {
        self.step(Time::ZERO, inputs.into_iter().collect());
        while !self.unsynced_records.is_empty() {
            let durable_lsn = self.flush_records();
            self.step(Time::ZERO, [Input::Durable(durable_lsn)].into());
        }
        self.update_timers(Time::ZERO, |timeout| *timeout.start());
    }

    /// Deletes the released records from the disk.
    pub fn delete_released(&mut self) {
        self.disk = self.disk.split_off(&self.released);
    }

    pub(super) fn step(&mut self, now: Time, inputs: Vec<Input<A>>) {
        let mut output = Output::<A> {
            outbox: &mut self.outbox,
            sent_early: &mut self.sent_early,
            events: &mut self.events,
            released_before: &mut self.released,
        };
        self.stepper.step(&mut self.protocol, now, inputs, &mut output);
        let (_, _, records) = self.stepper.take_records();
        self.writes += usize::from(records.len() > 0);
        self.unsynced_records.extend(records);
    }

    /// Moves the unsynced records to the disk, and returns the last LSN.
    pub(super) fn flush_records(&mut self) -> Lsn {
        let mut lsn = self.last();
        for record in mem::take(&mut self.unsynced_records) {
            lsn = lsn.next();
            self.disk.insert(lsn, record);
        }
        lsn
    }

    pub(super) fn update_timers(
        &mut self,
        now: Time,
        mut choose_timeout: impl FnMut(&RangeInclusive<Duration>) -> Duration,
    ) {
        for (timer, timeout) in self.stepper.take_timers() {
            if let Some(timeout) = timeout {
                self.deadlines.set(timer, now + choose_timeout(&timeout));
                self.timers.insert(timer, timeout);
            } else {
                self.deadlines.cancel(timer);
                self.timers.remove(&timer);
            }
        }
    }

    /// The pending timer that expires first, and when.
    #[must_use]
    pub fn next_timer(&self) -> Option<(Time, A::Timer)> {
        self.deadlines.iter().next()
    }
}
