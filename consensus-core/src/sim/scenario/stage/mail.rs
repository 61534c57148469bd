//! Steps that deliver, drop, duplicate, hold and release messages.

use super::{STEPS, Stage, is_kind};
use crate::{
    Algorithm, NodeId, Wire,
    sim::{
        scenario::{
            plain::plain,
            play::Words,
            step::{Choice, Verb},
        },
        trace::{self, What},
        world::Flight,
    },
};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

impl<A: Algorithm, W: Words<A>> Stage<A, W> {
    pub(super) fn matches(flight: &Flight<A::Message>, choice: &Choice) -> bool {
        let is = |end: Option<NodeId>, place: u16| end.is_none_or(|node| node.0 == place + 1);
        is(choice.from, flight.from)
            && is(choice.to, flight.to)
            && choice
                .kind
                .as_ref()
                .is_none_or(|kind| flight.message.kind() == kind)
            && (choice.text.is_empty()
                || plain(&format!("{:?}", flight.message)).contains(&choice.text))
    }

    /// Checks that the named nodes and message kind exist.
    pub(super) fn is_known(&self, choice: &Choice) -> Result<(), String> {
        for node in [choice.from, choice.to].into_iter().flatten() {
            self.place(node)?;
        }
        is_kind::<A>(choice.kind.as_deref())
    }

    /// The oldest matching message on each link.
    pub(super) fn chosen(&self, choice: &Choice) -> Result<Vec<u32>, String> {
        self.is_known(choice)?;
        let mut links = Vec::new();
        let mut found = Vec::new();
        for (place, flight) in self.world.typed.in_flight() {
            if Self::matches(flight, choice) && !links.contains(&(flight.from, flight.to)) {
                links.push((flight.from, flight.to));
                found.push(place);
            }
        }
        if found.is_empty() {
            let in_flight: Vec<_> = self
                .world
                .typed
                .in_flight()
                .iter()
                .map(|(_, flight)| {
                    let end = |place: u16| trace::name(NodeId(place + 1));
                    format!(
                        "{}->{} {}",
                        end(flight.from),
                        end(flight.to),
                        flight.message.kind()
                    )
                })
                .collect();
            return Err(format!(
                "no such message; in flight are: {}",
                in_flight.join(", ")
            ));
        }
        Ok(found)
    }

    /// The message with this ID, as shown in traces and the playground.
    fn numbered(&self, id: u64) -> Result<u32, String> {
        let all = self.world.typed.in_flight();
        let found = all.iter().find(|(_, flight)| flight.id == id);
        found
            .map(|(place, _)| *place)
            .ok_or_else(|| format!("message {id} is not in flight"))
    }

    pub(super) fn one_message(&mut self, verb: Verb, id: u64) -> Result<(), String> {
        let place = self.numbered(id)?;
        self.waiting.retain(|waiting| *waiting != id);
        match verb {
            Verb::Deliver => self.deliver(place)?,
            Verb::Drop => self.lose(place),
            Verb::Duplicate => self.world.typed.double(place),
            Verb::Hold => self.waiting.push(id),
            // Restart the message's delay, as if it had just been sent.
            Verb::Release => self.resent.push((id, self.world.now)),
        }
        Ok(())
    }

    pub(super) fn message(&mut self, verb: Verb, choice: &Choice) -> Result<(), String> {
        self.is_known(choice)?;
        match verb {
            Verb::Hold => self.held.push(choice.clone()),
            Verb::Release => {
                let held = self.held.len();
                self.held.retain(|held| held != choice);
                if self.held.len() == held {
                    return Err("no `hold` step matches this one".to_string());
                }
            }
            Verb::Deliver => {
                for place in self.chosen(choice)? {
                    self.deliver(place)?;
                }
            }
            Verb::Duplicate => {
                for place in self.chosen(choice)? {
                    self.world.typed.double(place);
                }
            }
            Verb::Drop => {
                self.chosen(choice)?;
                let all: Vec<_> = self
                    .world
                    .typed
                    .in_flight()
                    .iter()
                    .filter(|(_, flight)| Self::matches(flight, choice))
                    .map(|(place, _)| *place)
                    .collect();
                for place in all {
                    self.lose(place);
                }
            }
        }
        Ok(())
    }

    pub(super) fn lose(&mut self, place: u32) {
        if let Some(flight) = self.world.typed.take_flight(place) {
            self.lost(&flight);
        }
    }

    pub(super) fn lost(&mut self, flight: &Flight<A::Message>) {
        let (id, kind) = (flight.id, flight.message.kind());
        let (from, to) = (NodeId(flight.from + 1), NodeId(flight.to + 1));
        let lost = What::Lost { id, from, to, kind };
        self.world.note(Some(usize::from(flight.from)), || lost);
    }

    pub(super) fn deliver(&mut self, place: u32) -> Result<(), String> {
        if let Some(flight) = self.world.typed.take_flight(place) {
            self.world.now += 100_000;
            self.world
                .driver()
                .arrive(flight)
                .map_err(|e| e.to_string())?;
        }
        self.settle()
    }

    /// Delivers a message that no step names, or drops it if its link is cut.
    pub(super) fn carry(&mut self, place: u32) -> Result<(), String> {
        let ends = self
            .world
            .typed
            .in_flight()
            .into_iter()
            .find(|(at, _)| *at == place);
        let ends = ends.map(|(_, flight)| (usize::from(flight.from), usize::from(flight.to)));
        match ends {
            Some((from, to)) if !self.world.network.is_open(from, to) => self.lose(place),
            _ => self.deliver(place)?,
        }
        Ok(())
    }

    pub(super) fn next_free(&self) -> Vec<u32> {
        let flights = self.world.typed.in_flight();
        let free = |f: &Flight<A::Message>| {
            !self.waiting.contains(&f.id) && !self.held.iter().any(|held| Self::matches(f, held))
        };
        flights
            .iter()
            .filter(|(_, flight)| free(flight))
            .map(|(place, _)| *place)
            .collect()
    }

    pub(super) fn deliver_all(&mut self) -> Result<(), String> {
        for _ in 0..STEPS {
            match self.next_free().first() {
                Some(place) => self.carry(*place)?,
                None => return Ok(()),
            }
        }
        Err(format!("messages are still in flight after {STEPS}"))
    }

    pub(super) fn inject(
        &mut self,
        from: NodeId,
        to: NodeId,
        bytes: Vec<u8>,
    ) -> Result<(), String> {
        let message = A::Message::decode(bytes.into()).map_err(|e| e.to_string())?;
        let (from, to) = (self.place(from)? as u16, self.place(to)? as u16);
        let flight = Flight {
            is_void: false,
            id: u64::MAX,
            from,
            to,
            sent: self.world.now,
            message,
        };
        self.world
            .driver()
            .arrive(flight)
            .map_err(|e| e.to_string())
    }
}
