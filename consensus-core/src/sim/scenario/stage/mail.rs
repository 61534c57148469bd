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
        world::Packet,
    },
};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

impl<A: Algorithm, W: Words<A>> Stage<A, W> {
    pub(super) fn matches(packet: &Packet<A::Message>, choice: &Choice) -> bool {
        let matches_node =
            |end: Option<NodeId>, node_index: u16| end.is_none_or(|node| node.0 == node_index + 1);
        matches_node(choice.from, packet.from)
            && matches_node(choice.to, packet.to)
            && choice
                .kind
                .as_ref()
                .is_none_or(|kind| packet.message.kind() == kind)
            && (choice.text.is_empty()
                || plain(&format!("{:?}", packet.message)).contains(&choice.text))
    }

    /// Checks that the named nodes and message kind exist.
    pub(super) fn is_known(&self, choice: &Choice) -> Result<(), String> {
        for node in [choice.from, choice.to].into_iter().flatten() {
            self.node_index(node)?;
        }
        is_kind::<A>(choice.kind.as_deref())
    }

    /// The oldest matching message on each link.
    pub(super) fn chosen(&self, choice: &Choice) -> Result<Vec<u32>, String> {
        self.is_known(choice)?;
        let mut links = Vec::new();
        let mut slots = Vec::new();
        for (slot, packet) in self.world.typed.in_flight() {
            if Self::matches(packet, choice) && !links.contains(&(packet.from, packet.to)) {
                links.push((packet.from, packet.to));
                slots.push(slot);
            }
        }
        if slots.is_empty() {
            let in_flight: Vec<_> = self
                .world
                .typed
                .in_flight()
                .iter()
                .map(|(_, packet)| {
                    let end = |node_index: u16| trace::name(NodeId(node_index + 1));
                    format!(
                        "{}->{} {}",
                        end(packet.from),
                        end(packet.to),
                        packet.message.kind()
                    )
                })
                .collect();
            return Err(format!(
                "no such message; in flight are: {}",
                in_flight.join(", ")
            ));
        }
        Ok(slots)
    }

    /// The message with this ID, as shown in traces and the playground.
    fn numbered(&self, id: u64) -> Result<u32, String> {
        let all = self.world.typed.in_flight();
        let entry = all.iter().find(|(_, packet)| packet.id == id);
        entry
            .map(|(slot, _)| *slot)
            .ok_or_else(|| format!("message {id} is not in flight"))
    }

    pub(super) fn one_message(&mut self, verb: Verb, id: u64) -> Result<(), String> {
        let slot = self.numbered(id)?;
        self.waiting.retain(|waiting| *waiting != id);
        match verb {
            Verb::Deliver => self.deliver(slot)?,
            Verb::Drop => self.lose(slot),
            Verb::Duplicate => self.world.typed.double(slot),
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
                let count_before = self.held.len();
                self.held.retain(|hold| hold != choice);
                if self.held.len() == count_before {
                    return Err("no `hold` step matches this one".to_string());
                }
            }
            Verb::Deliver => {
                for slot in self.chosen(choice)? {
                    self.deliver(slot)?;
                }
            }
            Verb::Duplicate => {
                for slot in self.chosen(choice)? {
                    self.world.typed.double(slot);
                }
            }
            Verb::Drop => {
                self.chosen(choice)?;
                let all: Vec<_> = self
                    .world
                    .typed
                    .in_flight()
                    .iter()
                    .filter(|(_, packet)| Self::matches(packet, choice))
                    .map(|(slot, _)| *slot)
                    .collect();
                for slot in all {
                    self.lose(slot);
                }
            }
        }
        Ok(())
    }

    pub(super) fn lose(&mut self, slot: u32) {
        if let Some(packet) = self.world.typed.take_flight(slot) {
            self.lost(&packet);
        }
    }

    pub(super) fn lost(&mut self, packet: &Packet<A::Message>) {
        let (id, kind) = (packet.id, packet.message.kind());
        let (from, to) = (NodeId(packet.from + 1), NodeId(packet.to + 1));
        let lost = What::Lost { id, from, to, kind };
        self.world.note(Some(usize::from(packet.from)), || lost);
    }

    pub(super) fn deliver(&mut self, slot: u32) -> Result<(), String> {
        if let Some(packet) = self.world.typed.take_flight(slot) {
            self.world.now += 100_000;
            self.world
                .driver()
                .arrive(packet)
                .map_err(|e| e.to_string())?;
        }
        self.settle()
    }

    /// Delivers a message that no step names, or drops it if its link is cut.
    pub(super) fn carry(&mut self, slot: u32) -> Result<(), String> {
        let endpoints = self
            .world
            .typed
            .in_flight()
            .into_iter()
            .find(|(other_slot, _)| *other_slot == slot);
        let endpoints =
            endpoints.map(|(_, packet)| (usize::from(packet.from), usize::from(packet.to)));
        match endpoints {
            Some((from, to)) if !self.world.network.is_open(from, to) => self.lose(slot),
            _ => self.deliver(slot)?,
        }
        Ok(())
    }

    pub(super) fn next_free(&self) -> Vec<u32> {
        let packets = self.world.typed.in_flight();
        let free = |f: &Packet<A::Message>| {
            !self.waiting.contains(&f.id) && !self.held.iter().any(|hold| Self::matches(f, hold))
        };
        packets
            .iter()
            .filter(|(_, packet)| free(packet))
            .map(|(slot, _)| *slot)
            .collect()
    }

    pub(super) fn deliver_all(&mut self) -> Result<(), String> {
        for _ in 0..STEPS {
            match self.next_free().first() {
                Some(slot) => self.carry(*slot)?,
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
        let (from, to) = (self.node_index(from)? as u16, self.node_index(to)? as u16);
        let packet = Packet {
            is_void: false,
            id: u64::MAX,
            from,
            to,
            sent: self.world.now,
            message,
        };
        self.world
            .driver()
            .arrive(packet)
            .map_err(|e| e.to_string())
    }
}
