//! Steps that deliver, drop, duplicate, hold and release messages.

use super::{STEPS_MAX, ScenarioCluster, validate_kind};
use crate::{
    Algorithm, NodeId, Wire,
    sim::{
        scenario::{
            plain::plain,
            play::Words,
            step::{MessageAction, MessagePattern},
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

impl<A: Algorithm, W: Words<A>> ScenarioCluster<A, W> {
    pub(super) fn matches_pattern(packet: &Packet<A::Message>, pattern: &MessagePattern) -> bool {
        let matches_node = |endpoint: Option<NodeId>, node_index: u16| {
            endpoint.is_none_or(|node| node.0 == node_index + 1)
        };
        matches_node(pattern.from, packet.from)
            && matches_node(pattern.to, packet.to)
            && pattern.kind.as_ref().is_none_or(|kind| packet.message.kind() == kind)
            && (pattern.text.is_empty()
                || plain(&format!("{:?}", packet.message)).contains(&pattern.text))
    }

    /// Checks that the named nodes and message kind exist.
    pub(super) fn validate_pattern(&self, pattern: &MessagePattern) -> Result<(), String> {
        for node in [pattern.from, pattern.to].into_iter().flatten() {
            self.node_index(node)?;
        }
        validate_kind::<A>(pattern.kind.as_deref())
    }

    /// The oldest matching message on each link.
    pub(super) fn matching_slots(&self, pattern: &MessagePattern) -> Result<Vec<u32>, String> {
        self.validate_pattern(pattern)?;
        let mut seen_links = Vec::new();
        let mut slots = Vec::new();
        for (slot, packet) in self.world.typed.in_flight() {
            if Self::matches_pattern(packet, pattern)
                && !seen_links.contains(&(packet.from, packet.to))
            {
                seen_links.push((packet.from, packet.to));
                slots.push(slot);
            }
        }
        if slots.is_empty() {
            let in_flight_descriptions: Vec<_> = self
                .world
                .typed
                .in_flight()
                .iter()
                .map(|(_, packet)| {
                    let node_name = |node_index: u16| trace::name(NodeId(node_index + 1));
                    format!(
                        "{}->{} {}",
                        node_name(packet.from),
                        node_name(packet.to),
                        packet.message.kind()
                    )
                })
                .collect();
            return Err(format!(
                "no such message; in flight are: {}",
                in_flight_descriptions.join(", ")
            ));
        }
        Ok(slots)
    }

    /// The message with this ID, as shown in traces and the playground.
    fn slot_by_id(&self, id: u64) -> Result<u32, String> {
        let in_flight_packets = self.world.typed.in_flight();
        let entry = in_flight_packets.iter().find(|(_, packet)| packet.id == id);
        entry.map(|(slot, _)| *slot).ok_or_else(|| format!("message {id} is not in flight"))
    }

    pub(super) fn act_on_message(&mut self, action: MessageAction, id: u64) -> Result<(), String> {
        let slot = self.slot_by_id(id)?;
        self.held_ids.retain(|held_id| *held_id != id);
        match action {
            MessageAction::Deliver => self.deliver(slot)?,
            MessageAction::Drop => self.drop_message(slot),
            MessageAction::Duplicate => self.world.typed.duplicate_packet(slot),
            MessageAction::Hold => self.held_ids.push(id),
            // Restart the message's delay, as if it had just been sent.
            MessageAction::Release => self.release_times.push((id, self.world.now)),
        }
        Ok(())
    }

    pub(super) fn act_on_matching(
        &mut self,
        action: MessageAction,
        pattern: &MessagePattern,
    ) -> Result<(), String> {
        self.validate_pattern(pattern)?;
        match action {
            MessageAction::Hold => self.held_patterns.push(pattern.clone()),
            MessageAction::Release => {
                let count_before = self.held_patterns.len();
                self.held_patterns.retain(|held_pattern| held_pattern != pattern);
                if self.held_patterns.len() == count_before {
                    return Err("no `hold` step matches this one".to_string());
                }
            }
            MessageAction::Deliver => {
                for slot in self.matching_slots(pattern)? {
                    self.deliver(slot)?;
                }
            }
            MessageAction::Duplicate => {
                for slot in self.matching_slots(pattern)? {
                    self.world.typed.duplicate_packet(slot);
                }
            }
            MessageAction::Drop => {
                self.matching_slots(pattern)?;
                let slots: Vec<_> = self
                    .world
                    .typed
                    .in_flight()
                    .iter()
                    .filter(|(_, packet)| Self::matches_pattern(packet, pattern))
                    .map(|(slot, _)| *slot)
                    .collect();
                for slot in slots {
                    self.drop_message(slot);
                }
            }
        }
        Ok(())
    }

    pub(super) fn drop_message(&mut self, slot: u32) {
        if let Some(packet) = self.world.typed.take_packet(slot) {
            self.trace_loss(&packet);
        }
    }

    pub(super) fn trace_loss(&mut self, packet: &Packet<A::Message>) {
        let (id, kind) = (packet.id, packet.message.kind());
        let (from, to) = (NodeId(packet.from + 1), NodeId(packet.to + 1));
        let event = What::Lost { id, from, to, kind };
        self.world.trace_event(Some(usize::from(packet.from)), || event);
    }

    pub(super) fn deliver(&mut self, slot: u32) -> Result<(), String> {
        if let Some(packet) = self.world.typed.take_packet(slot) {
            self.world.now += 100_000;
            self.world.driver().deliver_packet(packet).map_err(|e| e.to_string())?;
        }
        self.settle()
    }

    /// Delivers a message that no step names, or drops it if its link is cut.
    pub(super) fn deliver_if_open(&mut self, slot: u32) -> Result<(), String> {
        let in_flight_entry =
            self.world.typed.in_flight().into_iter().find(|(other_slot, _)| *other_slot == slot);
        let endpoints =
            in_flight_entry.map(|(_, packet)| (usize::from(packet.from), usize::from(packet.to)));
        match endpoints {
            Some((from, to)) if !self.world.network.is_open(from, to) => self.drop_message(slot),
            _ => self.deliver(slot)?,
        }
        Ok(())
    }

    pub(super) fn deliverable_slots(&self) -> Vec<u32> {
        let packets = self.world.typed.in_flight();
        let is_deliverable = |packet: &Packet<A::Message>| {
            !self.held_ids.contains(&packet.id)
                && !self.held_patterns.iter().any(|pattern| Self::matches_pattern(packet, pattern))
        };
        packets.iter().filter(|(_, packet)| is_deliverable(packet)).map(|(slot, _)| *slot).collect()
    }

    pub(super) fn deliver_all(&mut self) -> Result<(), String> {
        for _ in 0..STEPS_MAX {
            match self.deliverable_slots().first() {
                Some(slot) => self.deliver_if_open(*slot)?,
                None => return Ok(()),
            }
        }
        Err(format!("messages are still in flight after {STEPS_MAX}"))
    }

    pub(super) fn inject(
        &mut self,
        from: NodeId,
        to: NodeId,
        bytes: Vec<u8>,
    ) -> Result<(), String> {
        let message = A::Message::decode(bytes.into()).map_err(|e| e.to_string())?;
        let (from, to) = (self.node_index(from)? as u16, self.node_index(to)? as u16);
        let packet =
            Packet { is_stale: false, id: u64::MAX, from, to, sent_at: self.world.now, message };
        self.world.driver().deliver_packet(packet).map_err(|e| e.to_string())
    }
}
