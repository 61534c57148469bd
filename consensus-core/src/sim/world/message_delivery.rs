//! Messages in flight between nodes.

use super::{Driver, Environment, Packet, Processes as _, World, environment::ScheduledEvent};
use crate::{
    Algorithm, Early, Input, Invariants, NodeId, Violation, Wire, sim::trace::What, wire::Class,
};
use alloc::{format, vec::Vec};
use core::{
    fmt::Debug,
    hash::{Hash, Hasher},
};

impl<A: Algorithm> World<A> {
    pub(super) fn send(
        &mut self,
        node_index: usize,
        to: NodeId,
        mut message: A::Message,
        early_reason: Option<Early>,
    ) -> Result<(), Violation> {
        let from = self.env.nodes[node_index].id;
        self.invariants.sent(from, &message)?;
        let kind = message.kind();
        message.hash(&mut self.env.hash);
        let id = self.env.record_send(node_index, to, (kind, &message), early_reason);
        let Some(target_index) = self.env.members.position(to) else {
            return Ok(());
        };
        if target_index == node_index {
            // A message to self is free and immediate.
            if let Some(process) = &mut self.processes[node_index] {
                process.inbox.push(Input::Receive { from, message });
            }
            return Ok(());
        }
        self.env.counts.messages += 1;
        self.env.counts_by_node[node_index].messages += 1;
        if self.env.settings.wire {
            message = self.codec_round_trip(node_index, &message)?;
        }
        let packet = Packet {
            id,
            from: node_index as u16,
            to: target_index as u16,
            sent_at: self.env.now,
            is_stale: false,
            message,
        };
        if self.env.is_manual {
            self.insert_packet(packet);
            return Ok(());
        }
        self.encode_buffer.clear();
        if self.env.network.bandwidth.is_some() {
            packet.message.encode(&mut self.encode_buffer);
        }
        let load = (packet.message.class(), self.encode_buffer.len());
        let (duplicate_at, arrives_at) = self.env.route(node_index, target_index, id, kind, load);
        if let Some(time) = duplicate_at {
            let slot = self.insert_packet(packet.clone());
            self.env.schedule(time, ScheduledEvent::Arrive(slot));
        }
        if let Some(time) = arrives_at {
            let slot = self.insert_packet(packet);
            self.env.schedule(time, ScheduledEvent::Arrive(slot));
        }
        Ok(())
    }

    /// Encodes and decodes a message of the node at `node_index`.
    fn codec_round_trip(
        &mut self,
        node_index: usize,
        message: &A::Message,
    ) -> Result<A::Message, Violation> {
        self.encode_buffer.clear();
        message.encode(&mut self.encode_buffer);
        self.env.counts.bytes += self.encode_buffer.len() as u64;
        self.env.counts_by_node[node_index].bytes += self.encode_buffer.len() as u64;
        match A::Message::decode(bytes::Bytes::copy_from_slice(&self.encode_buffer)) {
            Ok(decoded) if decoded == *message => Ok(decoded),
            decoded => Err(Violation {
                property: "codec",
                detail: format!("{message:?} reads back as {decoded:?}"),
            }),
        }
    }

    fn insert_packet(&mut self, packet: Packet<A::Message>) -> u32 {
        match self.free_slots.pop() {
            Some(slot) => {
                self.packets[slot as usize] = Some(packet);
                slot
            }
            None => {
                self.packets.push(Some(packet));
                (self.packets.len() - 1) as u32
            }
        }
    }

    pub(crate) fn take_packet(&mut self, slot: u32) -> Option<Packet<A::Message>> {
        let packet = self.packets.get_mut(slot as usize)?.take();
        if packet.is_some() {
            self.free_slots.push(slot);
        }
        packet
    }

    /// Duplicates a message in flight.
    pub(crate) fn duplicate_packet(&mut self, slot: u32) {
        if let Some(packet) = self.packets.get(slot as usize).cloned().flatten() {
            let (id, kind) = (packet.id, packet.message.kind());
            let sender_index = usize::from(packet.from);
            let (from, to) =
                (self.env.nodes[sender_index].id, self.env.nodes[usize::from(packet.to)].id);
            self.env.trace_event(Some(sender_index), || What::Doubled { id, from, to, kind });
            self.insert_packet(packet);
        }
    }

    /// The messages in flight, in sending order.
    pub(crate) fn in_flight(&self) -> Vec<(u32, &Packet<A::Message>)> {
        let mut packets: Vec<_> = self
            .packets
            .iter()
            .enumerate()
            .filter_map(|(slot, packet)| Some((slot as u32, packet.as_ref()?)))
            .collect();
        packets.sort_by_key(|(_, packet)| packet.id);
        packets
    }
}

impl<A: Algorithm> Driver<'_, A> {
    /// A message arrives. It is lost if the receiver is down.
    pub(crate) fn deliver_packet(&mut self, packet: Packet<A::Message>) -> Result<(), Violation> {
        let World { env, processes, .. } = &mut *self.world;
        let (sender_index, node_index) = (usize::from(packet.from), usize::from(packet.to));
        if packet.is_stale || !env.are_connected(node_index, sender_index) {
            return Ok(());
        }
        let (from, message) = (env.nodes[sender_index].id, packet.message);
        env.record_arrival(sender_index, node_index, packet.id, (message.kind(), &message));
        let Some(process) = &mut processes[node_index] else {
            return Ok(());
        };
        process.inbox.push(Input::Receive { from, message });
        self.run_or_schedule(node_index)
    }
}

/// A message's kind, and the message for the trace.
type MessageDescription<'a> = (&'static str, &'a dyn Debug);

impl Environment {
    /// Counts and traces a message that the node at `node_index` sends. Returns its ID.
    fn record_send(
        &mut self,
        node_index: usize,
        to: NodeId,
        (kind, message): MessageDescription<'_>,
        early_reason: Option<Early>,
    ) -> u64 {
        match self.message_kinds.iter().position(|known_kind| *known_kind == kind) {
            Some(kind_index) => self.sent_counts_by_kind[kind_index] += 1,
            None => {
                self.message_kinds.push(kind);
                self.sent_counts_by_kind.push(1);
            }
        }
        self.last_message_id += 1;
        let id = self.last_message_id;
        self.trace_event(Some(node_index), || What::Sent {
            id,
            to,
            kind,
            text: format!("{message:?}"),
            early: early_reason,
        });
        id
    }

    /// The arrival times of a duplicate and of the message itself. `None` if there is no duplicate,
    /// or the message is lost.
    fn route(
        &mut self,
        node_index: usize,
        target_index: usize,
        id: u64,
        kind: &'static str,
        (class, bytes): (Class, usize),
    ) -> (Option<u64>, Option<u64>) {
        let (mut duplicate_at, mut arrives_at) = (None, None);
        if self.are_connected(node_index, target_index) {
            let delivery = self.network.route(self.now, node_index, target_index, kind);
            duplicate_at = delivery.duplicate_at;
            arrives_at = delivery.arrives_at.and_then(|time| {
                self.network.transmit(time, node_index, target_index, class, bytes)
            });
        }
        if arrives_at.is_none() {
            let (from, to) = (self.nodes[node_index].id, self.nodes[target_index].id);
            self.trace_event(Some(node_index), || What::Lost { id, from, to, kind });
        }
        (duplicate_at, arrives_at)
    }

    /// Traces a message that reaches the machine at `node_index`.
    fn record_arrival(
        &mut self,
        sender_index: usize,
        node_index: usize,
        id: u64,
        (kind, message): MessageDescription<'_>,
    ) {
        let (from, to) = (self.nodes[sender_index].id, self.nodes[node_index].id);
        self.hash.write_u64(id);
        match self.nodes[node_index].is_up {
            true => self.trace_event(Some(node_index), || {
                let text = format!("{message:?}");
                What::Received { id, from, text }
            }),
            false => self.trace_event(Some(sender_index), || What::Lost { id, from, to, kind }),
        }
    }
}
