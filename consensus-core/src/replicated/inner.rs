//! Nests one protocol in another. The inner protocol's records are interleaved with the outer
//! protocol's, and share their LSNs.

use crate::{Early, Effects, Input, Lsn, NodeId, Protocol, Time};
use alloc::vec::Vec;
use core::{ops::RangeInclusive, time::Duration};

/// A protocol and the effects that the outer protocol has not yet taken over.
#[derive(Clone)]
pub(crate) struct NestedProtocol<P: Protocol> {
    pub(crate) protocol: P,
    pub(crate) effects: Effects<P>,
    /// Records before this LSN are no longer needed.
    pub(crate) released_before: Lsn,
}

/// Sends a message of the outer protocol to a node.
pub(crate) type Sink<'a, O> = dyn FnMut(NodeId, <O as Protocol>::Message) + 'a;

/// The messages of an inner protocol.
pub(crate) struct OutgoingMessages<P: Protocol> {
    early_messages: Vec<(NodeId, P::Message, Early)>,
    held_messages: Vec<(NodeId, P::Message)>,
}

impl<P: Protocol> Default for OutgoingMessages<P> {
    fn default() -> Self {
        Self { early_messages: Vec::new(), held_messages: Vec::new() }
    }
}

impl<P: Protocol> OutgoingMessages<P> {
    /// Forwards the messages, preserving whether they are early or held.
    pub(crate) fn forward_messages<O: Protocol>(
        &mut self,
        outer_effects: &mut Effects<O>,
        mut route_message: impl FnMut(NodeId, P::Message, &mut Sink<'_, O>),
    ) {
        for (to, message, early_reason) in self.early_messages.drain(..) {
            route_message(to, message, &mut |to, message| {
                outer_effects.early_messages.push((to, message, early_reason))
            });
        }
        for (to, message) in self.held_messages.drain(..) {
            route_message(to, message, &mut |to, message| {
                outer_effects.held_messages.push((to, message))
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

/// An `OuterMapping` made of two functions.
pub(crate) struct FnMapping<P: Protocol, O: Protocol> {
    pub(crate) record: fn(P::Record) -> O::Record,
    pub(crate) timer: fn(P::Timer) -> O::Timer,
}

impl<P: Protocol, O: Protocol> OuterMapping<P, O> for FnMapping<P, O> {
    fn record(&self, record: P::Record) -> O::Record {
        (self.record)(record)
    }
    fn timer(&self, timer: P::Timer) -> O::Timer {
        (self.timer)(timer)
    }
}

impl<P: Protocol> NestedProtocol<P> {
    pub(crate) const fn new(protocol: P, durable_lsn: Lsn) -> Self {
        Self { protocol, effects: Effects::new(durable_lsn), released_before: Lsn::ZERO }
    }

    /// Handles one input. Its records take the outer protocol's next LSNs.
    pub(crate) fn handle<O: Protocol>(
        &mut self,
        now: Time,
        input: Input<P>,
        mapping: &impl OuterMapping<P, O>,
        outer_effects: &mut Effects<O>,
    ) {
        self.effects.last_lsn = outer_effects.last_lsn;
        self.protocol.handle(now, input, &mut self.effects);
        self.forward_effects(mapping, outer_effects);
    }

    pub(crate) fn flush<O: Protocol>(
        &mut self,
        now: Time,
        mapping: &impl OuterMapping<P, O>,
        outer_effects: &mut Effects<O>,
    ) {
        self.effects.last_lsn = outer_effects.last_lsn;
        self.protocol.flush(now, &mut self.effects);
        self.forward_effects(mapping, outer_effects);
    }

    /// Moves records and timers to the outer effects. Messages and events are left to the caller,
    /// which knows their receivers.
    fn forward_effects<O: Protocol>(
        &mut self,
        mapping: &impl OuterMapping<P, O>,
        outer_effects: &mut Effects<O>,
    ) {
        let effects = &mut self.effects;
        // Check before draining: a sharded node gets here for every shard in every batch, and most
        // have no records.
        if effects.has_records() {
            let records = effects.records.drain(..);
            outer_effects.records.extend(records.map(|record| mapping.record(record)));
        }
        outer_effects.last_lsn = effects.last_lsn;
        outer_effects.forced_lsn = outer_effects.forced_lsn.max(effects.forced_lsn);
        if effects.has_timers() {
            let timers = effects.timers.drain(..);
            let timers = timers.map(|(timer, delay_range)| {
                let delay_range = delay_range.map(|delay_range| mapping.delay(timer, delay_range));
                (mapping.timer(timer), delay_range)
            });
            outer_effects.timers.extend(timers);
        }
        if let Some(before_lsn) = effects.release_before.take() {
            self.released_before = self.released_before.max(before_lsn);
        }
    }

    /// Forwards messages: see [`OutgoingMessages::forward_messages`].
    pub(crate) fn forward_messages<O: Protocol>(
        &mut self,
        outer_effects: &mut Effects<O>,
        route_message: impl FnMut(NodeId, P::Message, &mut Sink<'_, O>),
    ) {
        if !self.has_messages() {
            return;
        }
        let mut outgoing_messages = OutgoingMessages::default();
        self.swap_messages(&mut outgoing_messages);
        outgoing_messages.forward_messages(outer_effects, route_message);
        self.swap_messages(&mut outgoing_messages);
    }

    /// Whether there are messages to forward.
    pub(crate) const fn has_messages(&self) -> bool {
        !self.effects.early_messages.is_empty() || !self.effects.held_messages.is_empty()
    }

    /// Lends the messages to a caller that needs this protocol's owner to address them. A second
    /// call takes the emptied vectors back.
    pub(crate) const fn swap_messages(&mut self, outgoing_messages: &mut OutgoingMessages<P>) {
        core::mem::swap(&mut self.effects.early_messages, &mut outgoing_messages.early_messages);
        core::mem::swap(&mut self.effects.held_messages, &mut outgoing_messages.held_messages);
    }

    /// Forwards events, preserving whether they are early or held. `map_event` maps each to an outer
    /// event.
    pub(crate) fn forward_events<O: Protocol>(
        &mut self,
        outer_effects: &mut Effects<O>,
        map_event: impl Fn(P::Event) -> O::Event,
    ) {
        let early_event_count = core::mem::take(&mut self.effects.early_event_count);
        for (position, event) in self.effects.events.drain(..).enumerate() {
            if position < early_event_count
                && outer_effects.held_event_count + outer_effects.early_event_count
                    == outer_effects.events.len()
            {
                outer_effects.early_event_count += 1;
            }
            outer_effects.events.push(map_event(event));
        }
    }
}
