//! Nests one protocol in another. The inner protocol's records are interleaved with the outer
//! protocol's, and share their LSNs.

use crate::{Early, Effects, Input, Lsn, NodeId, Protocol, Time};
use alloc::vec::Vec;
use core::{ops::RangeInclusive, time::Duration};

/// A protocol and the effects that the outer protocol has not yet taken over.
#[derive(Clone)]
pub(crate) struct Inner<P: Protocol> {
    pub(crate) protocol: P,
    pub(crate) effects: Effects<P>,
    /// Records before this LSN are no longer needed.
    pub(crate) released: Lsn,
}

/// Sends a message of the outer protocol to a node.
pub(crate) type Sink<'a, O> = dyn FnMut(NodeId, <O as Protocol>::Message) + 'a;

/// The messages of an inner protocol.
pub(crate) struct Outgoing<P: Protocol> {
    early: Vec<(NodeId, P::Message, Early)>,
    held: Vec<(NodeId, P::Message)>,
}

impl<P: Protocol> Default for Outgoing<P> {
    fn default() -> Self {
        Self {
            early: Vec::new(),
            held: Vec::new(),
        }
    }
}

impl<P: Protocol> Outgoing<P> {
    /// Forwards the messages, preserving whether they are early or held.
    pub(crate) fn post<O: Protocol>(
        &mut self,
        outer: &mut Effects<O>,
        mut address: impl FnMut(NodeId, P::Message, &mut Sink<'_, O>),
    ) {
        for (to, message, justification) in self.early.drain(..) {
            address(to, message, &mut |to, message| {
                outer.early.push((to, message, justification))
            });
        }
        for (to, message) in self.held.drain(..) {
            address(to, message, &mut |to, message| {
                outer.held.push((to, message))
            });
        }
    }
}

/// Maps an inner protocol's records and timers to those of the outer protocol.
pub(crate) trait OuterMapping<P: Protocol, O: Protocol> {
    fn record(&self, record: P::Record) -> O::Record;
    fn timer(&self, timer: P::Timer) -> O::Timer;

    /// The delay with which the outer protocol sets a timer. Default: the requested one.
    fn delay(&self, _: P::Timer, delay: RangeInclusive<Duration>) -> RangeInclusive<Duration> {
        delay
    }
}

/// A `OuterMapping` made of two functions.
pub(crate) struct Names<P: Protocol, O: Protocol> {
    pub(crate) record: fn(P::Record) -> O::Record,
    pub(crate) timer: fn(P::Timer) -> O::Timer,
}

impl<P: Protocol, O: Protocol> OuterMapping<P, O> for Names<P, O> {
    fn record(&self, record: P::Record) -> O::Record {
        (self.record)(record)
    }
    fn timer(&self, timer: P::Timer) -> O::Timer {
        (self.timer)(timer)
    }
}

impl<P: Protocol> Inner<P> {
    pub(crate) const fn new(protocol: P, durable: Lsn) -> Self {
        Self {
            protocol,
            effects: Effects::new(durable),
            released: Lsn::ZERO,
        }
    }

    /// Handles one input. Its records take the outer protocol's next LSNs.
    pub(crate) fn handle<O: Protocol>(
        &mut self,
        now: Time,
        input: Input<P>,
        names: &impl OuterMapping<P, O>,
        outer: &mut Effects<O>,
    ) {
        self.effects.last = outer.last;
        self.protocol.handle(now, input, &mut self.effects);
        self.forward_effects(names, outer);
    }

    pub(crate) fn flush<O: Protocol>(
        &mut self,
        now: Time,
        names: &impl OuterMapping<P, O>,
        outer: &mut Effects<O>,
    ) {
        self.effects.last = outer.last;
        self.protocol.flush(now, &mut self.effects);
        self.forward_effects(names, outer);
    }

    /// Moves records and timers to the outer effects. Messages and events are left to the caller,
    /// which knows their receivers.
    fn forward_effects<O: Protocol>(
        &mut self,
        names: &impl OuterMapping<P, O>,
        outer: &mut Effects<O>,
    ) {
        let effects = &mut self.effects;
        // Check before draining: a sharded node gets here for every shard in every batch, and most
        // have no records.
        if effects.has_records() {
            let records = effects.records.drain(..);
            outer
                .records
                .extend(records.map(|record| names.record(record)));
        }
        outer.last = effects.last;
        outer.forced = outer.forced.max(effects.forced);
        if effects.has_timers() {
            let timers = effects.timers.drain(..);
            let timers = timers.map(|(timer, range)| {
                let range = range.map(|range| names.delay(timer, range));
                (names.timer(timer), range)
            });
            outer.timers.extend(timers);
        }
        if let Some(before) = effects.release.take() {
            self.released = self.released.max(before);
        }
    }

    /// Forwards messages: see [`Outgoing::post`].
    pub(crate) fn post<O: Protocol>(
        &mut self,
        outer: &mut Effects<O>,
        address: impl FnMut(NodeId, P::Message, &mut Sink<'_, O>),
    ) {
        if !self.has_messages() {
            return;
        }
        let mut outgoing = Outgoing::default();
        self.swap_messages(&mut outgoing);
        outgoing.post(outer, address);
        self.swap_messages(&mut outgoing);
    }

    /// Whether there are messages to forward.
    pub(crate) const fn has_messages(&self) -> bool {
        !self.effects.early.is_empty() || !self.effects.held.is_empty()
    }

    /// Lends the messages to a caller that needs this protocol's owner to address them. A second
    /// call takes the emptied vectors back.
    pub(crate) const fn swap_messages(&mut self, outgoing: &mut Outgoing<P>) {
        core::mem::swap(&mut self.effects.early, &mut outgoing.early);
        core::mem::swap(&mut self.effects.held, &mut outgoing.held);
    }

    /// Forwards events, preserving whether they are early or held. `name` maps each to an outer
    /// event.
    pub(crate) fn forward_events<O: Protocol>(
        &mut self,
        outer: &mut Effects<O>,
        name: impl Fn(P::Event) -> O::Event,
    ) {
        let early = core::mem::take(&mut self.effects.events_early);
        for (position, event) in self.effects.events.drain(..).enumerate() {
            if position < early && outer.waiting + outer.events_early == outer.events.len() {
                outer.events_early += 1;
            }
            outer.events.push(name(event));
        }
    }
}
