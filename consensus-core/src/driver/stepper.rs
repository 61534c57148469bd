//! Runs one step of a node: calls the protocol, its effects and the gate in the order that the
//! persistence rule requires.

use crate::{Effects, Gate, Input, Lsn, Outlet, Protocol, Time};
use alloc::vec::Drain;
use core::{
    fmt,
    hash::{Hash, Hasher},
    ops::RangeInclusive,
    time::Duration,
};

/// The [`Effects`] and the [`Gate`] of one node, for authors of drivers. Applications use
/// [`Node`](crate::node::Node), which also keeps the boot number, the LSNs and the disk ID.
///
/// A driver collects inputs, calls [`step`](Self::step), writes the records from
/// [`take_records`](Self::take_records) to disk, and applies the timer changes from
/// [`take_timers`](Self::take_timers). Once the disk has synced the records, the driver starts the
/// next step with [`Input::Durable`]. For a synchronous disk, [`settle`](Self::settle) does the
/// stepping, writing and reporting:
///
/// ```
/// # use consensus_core::*;
/// # fn drive<P: Protocol>(mut protocol: P, request: P::Request, outlet: &mut impl Outlet<P::Message, P::Event>) {
/// let mut stepper = Stepper::new(Lsn::ZERO);
/// let mut disk = Vec::new();
/// let inputs = [Input::Start, Input::Request(request)];
/// stepper.settle(&mut protocol, Time::ZERO, inputs, outlet, |lsn, record| disk.push((lsn, record)));
/// # }
/// ```
pub struct Stepper<P: Protocol> {
    pub(crate) effects: Effects<P>,
    pub(crate) gate: Gate,
}

impl<P: Protocol> Stepper<P> {
    /// Creates a stepper. `durable_lsn` is the LSN of the last record passed to [`Protocol::recover`].
    #[must_use]
    pub const fn new(durable_lsn: Lsn) -> Self {
        Self { effects: Effects::new(durable_lsn), gate: Gate::new(durable_lsn) }
    }

    /// The highest durable LSN.
    #[inline]
    #[must_use]
    pub const fn durable(&self) -> Lsn {
        self.gate.durable()
    }

    /// Passes `inputs` to the protocol as one batch, and passes to `outlet` the output that need
    /// not wait for the disk. Held output is delivered in the step that reports its records
    /// durable.
    ///
    /// # Panics
    /// If an [`Input::Durable`] is not the first input. Messages queued earlier in the batch would
    /// then be sent before their records are durable.
    #[inline]
    pub fn step(
        &mut self,
        protocol: &mut P,
        now: Time,
        inputs: impl IntoIterator<Item = Input<P>>,
        outlet: &mut impl Outlet<P::Message, P::Event>,
    ) {
        for (position, input) in inputs.into_iter().enumerate() {
            if let Input::Durable(lsn) = &input {
                assert!(position == 0, "Input::Durable must be the first input of a batch");
                self.gate.open(*lsn, &mut self.effects, outlet);
            }
            protocol.handle(now, input, &mut self.effects);
        }
        protocol.flush(now, &mut self.effects);
        self.gate.admit(&mut self.effects, outlet);
    }

    /// Steps with a synchronous disk. Passes every record and its LSN to `write_record`, reports the
    /// records durable to the protocol, and repeats until a step writes no record.
    pub fn settle(
        &mut self,
        protocol: &mut P,
        now: Time,
        inputs: impl IntoIterator<Item = Input<P>>,
        outlet: &mut impl Outlet<P::Message, P::Event>,
        mut write_record: impl FnMut(Lsn, P::Record),
    ) {
        self.step(protocol, now, inputs, outlet);
        loop {
            let (last_lsn, _, records) = self.take_records();
            if records.len() == 0 {
                return;
            }
            let first_lsn = last_lsn.0 + 1 - records.len() as u64;
            for (lsn, record) in (first_lsn..).zip(records) {
                write_record(Lsn(lsn), record);
            }
            self.step(protocol, now, [Input::Durable(last_lsn)], outlet);
        }
    }

    /// Takes the records of the last step. See [`Effects::take_records`].
    #[inline]
    pub fn take_records(&mut self) -> (Lsn, bool, Drain<'_, P::Record>) {
        self.effects.take_records()
    }

    /// Takes the timer changes since the previous call. See [`Effects::take_timers`].
    #[inline]
    pub fn take_timers(&mut self) -> Drain<'_, (P::Timer, Option<RangeInclusive<Duration>>)> {
        self.effects.take_timers()
    }
}

impl<P: Protocol> Clone for Stepper<P> {
    fn clone(&self) -> Self {
        Self { effects: self.effects.clone(), gate: self.gate.clone() }
    }
}

/// Two steppers are equal if they will behave identically. LSNs are compared relative to the
/// highest durable LSN.
impl<P: Protocol> PartialEq for Stepper<P> {
    fn eq(&self, other: &Self) -> bool {
        self.effects == other.effects && self.gate == other.gate
    }
}

impl<P: Protocol> Eq for Stepper<P> {}

impl<P: Protocol> Hash for Stepper<P> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.effects, &self.gate).hash(state);
    }
}

impl<P: Protocol> fmt::Debug for Stepper<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stepper").field("effects", &self.effects).field("gate", &self.gate).finish()
    }
}
