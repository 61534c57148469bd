//! Messages in flight between nodes.

use super::{Driver, Environment, Flight, Processes as _, World, environment::Due};
use crate::{Algorithm, Early, Input, Invariants, NodeId, Violation, Wire, sim::trace::What};
use alloc::{format, vec::Vec};
use core::{
    fmt::Debug,
    hash::{Hash, Hasher},
};

impl<A: Algorithm> World<A> {
    pub(super) fn send(
        &mut self,
        place: usize,
        to: NodeId,
        mut message: A::Message,
        early: Option<Early>,
    ) -> Result<(), Violation> {
        let from = self.env.nodes[place].id;
        self.invariants.sent(from, &message)?;
        let kind = message.kind();
        message.hash(&mut self.env.hash);
        let id = self.env.sent(place, to, (kind, &message), early);
        let Some(target) = self.env.members.position(to) else {
            return Ok(());
        };
        if target == place {
            // A message to self is free and immediate.
            if let Some(process) = &mut self.processes[place] {
                process.inbox.push(Input::Receive { from, message });
            }
            return Ok(());
        }
        self.env.counts.messages += 1;
        self.env.by_node[place].messages += 1;
        if self.env.settings.wire {
            message = self.through_bytes(place, &message)?;
        }
        let flight = Flight {
            id,
            from: place as u16,
            to: target as u16,
            sent: self.env.now,
            is_void: false,
            message,
        };
        if self.env.by_hand {
            self.put_flight(flight);
            return Ok(());
        }
        let (again, arrives) = self.env.route(place, target, id, kind);
        if let Some(at) = again {
            let flight = self.put_flight(flight.clone());
            self.env.push(at, Due::Arrive(flight));
        }
        if let Some(at) = arrives {
            let flight = self.put_flight(flight);
            self.env.push(at, Due::Arrive(flight));
        }
        Ok(())
    }

    /// Encodes and decodes a message of the node at `place`.
    fn through_bytes(
        &mut self,
        place: usize,
        message: &A::Message,
    ) -> Result<A::Message, Violation> {
        self.bytes.clear();
        message.encode(&mut self.bytes);
        self.env.counts.bytes += self.bytes.len() as u64;
        self.env.by_node[place].bytes += self.bytes.len() as u64;
        match A::Message::decode(bytes::Bytes::copy_from_slice(&self.bytes)) {
            Ok(read) if read == *message => Ok(read),
            read => Err(Violation {
                property: "codec",
                detail: format!("{message:?} reads back as {read:?}"),
            }),
        }
    }

    fn put_flight(&mut self, flight: Flight<A::Message>) -> u32 {
        match self.free.pop() {
            Some(place) => {
                self.flights[place as usize] = Some(flight);
                place
            }
            None => {
                self.flights.push(Some(flight));
                (self.flights.len() - 1) as u32
            }
        }
    }

    pub(crate) fn take_flight(&mut self, place: u32) -> Option<Flight<A::Message>> {
        let flight = self.flights.get_mut(place as usize)?.take();
        if flight.is_some() {
            self.free.push(place);
        }
        flight
    }

    /// Duplicates a message in flight.
    pub(crate) fn double(&mut self, place: u32) {
        if let Some(flight) = self.flights.get(place as usize).cloned().flatten() {
            let (id, kind) = (flight.id, flight.message.kind());
            let sender = usize::from(flight.from);
            let (from, to) = (
                self.env.nodes[sender].id,
                self.env.nodes[usize::from(flight.to)].id,
            );
            self.env
                .note(Some(sender), || What::Doubled { id, from, to, kind });
            self.put_flight(flight);
        }
    }

    /// The messages in flight, in sending order.
    pub(crate) fn in_flight(&self) -> Vec<(u32, &Flight<A::Message>)> {
        let mut all: Vec<_> = self
            .flights
            .iter()
            .enumerate()
            .filter_map(|(place, flight)| Some((place as u32, flight.as_ref()?)))
            .collect();
        all.sort_by_key(|(_, flight)| flight.id);
        all
    }
}

impl<A: Algorithm> Driver<'_, A> {
    /// A message arrives. It is lost if the receiver is down.
    pub(crate) fn arrive(&mut self, flight: Flight<A::Message>) -> Result<(), Violation> {
        let World { env, processes, .. } = &mut *self.world;
        let (sender, place) = (usize::from(flight.from), usize::from(flight.to));
        if flight.is_void || !env.are_connected(place, sender) {
            return Ok(());
        }
        let (from, message) = (env.nodes[sender].id, flight.message);
        env.arrived(sender, place, flight.id, (message.kind(), &message));
        let Some(process) = &mut processes[place] else {
            return Ok(());
        };
        process.inbox.push(Input::Receive { from, message });
        self.ready(place)
    }
}

/// A message's kind, and the message for the trace.
type Described<'a> = (&'static str, &'a dyn Debug);

impl Environment {
    /// Counts and traces a message that the node at `place` sends. Returns its ID.
    fn sent(
        &mut self,
        place: usize,
        to: NodeId,
        (kind, message): Described<'_>,
        early: Option<Early>,
    ) -> u64 {
        match self.kinds.iter().position(|known| *known == kind) {
            Some(known) => self.kind_counts[known] += 1,
            None => {
                self.kinds.push(kind);
                self.kind_counts.push(1);
            }
        }
        self.messages += 1;
        let id = self.messages;
        self.note(Some(place), || What::Sent {
            id,
            to,
            kind,
            text: format!("{message:?}"),
            early,
        });
        id
    }

    /// The arrival times of a duplicate and of the message itself. `None` if there is no duplicate,
    /// or the message is lost.
    fn route(
        &mut self,
        place: usize,
        target: usize,
        id: u64,
        kind: &'static str,
    ) -> (Option<u64>, Option<u64>) {
        let (mut again, mut arrives) = (None, None);
        if self.are_connected(place, target) {
            let fate = self.network.route(self.now, place, target, kind);
            (again, arrives) = (fate.again, fate.arrives);
        }
        if arrives.is_none() {
            let (from, to) = (self.nodes[place].id, self.nodes[target].id);
            self.note(Some(place), || What::Lost { id, from, to, kind });
        }
        (again, arrives)
    }

    /// Traces a message that reaches the machine at `place`.
    fn arrived(&mut self, sender: usize, place: usize, id: u64, (kind, message): Described<'_>) {
        let (from, to) = (self.nodes[sender].id, self.nodes[place].id);
        self.hash.write_u64(id);
        match self.nodes[place].is_up {
            true => self.note(Some(place), || {
                let text = format!("{message:?}");
                What::Received { id, from, text }
            }),
            false => self.note(Some(sender), || What::Lost { id, from, to, kind }),
        }
    }
}
