//! Routing and relaying of messages between machines.

use super::{
    CommitAlgorithm, Event, Message, Sharded,
    machine::NO_RECORD,
    message::{AnswerTo, ROUTE_PROBE_ID},
    route::{Delivery, Route},
};
use crate::{
    Boot, Effects, Input, NodeId, Protocol, Time, Wire as _,
    replicated::{self, LogAlgorithm, inner::Sink},
};
use alloc::boxed::Box;
use bytes::Bytes;

impl<G: LogAlgorithm, C: CommitAlgorithm> Sharded<G, C> {
    /// Addresses a message to another machine, and to the relay if one is needed.
    fn route_to_machine(
        &self,
        now: Time,
        machine: NodeId,
        message: <Self as Protocol>::Message,
        send: &mut Sink<'_, Self>,
    ) {
        let reachability = self.reachability.get(&machine);
        if let Some(relay) = reachability.and_then(|reachability| reachability.relay(now)) {
            send(relay, self.wrap_for_relay(now, Some(machine), message.clone()));
        }
        send(machine, message);
    }

    fn wrap_for_relay(
        &self,
        now: Time,
        to: Option<NodeId>,
        message: <Self as Protocol>::Message,
    ) -> <Self as Protocol>::Message {
        let reachability = to.and_then(|to| self.reachability.get(&to));
        Message::Relayed {
            from: self.config.node,
            to,
            // A message has no addressee only if earlier ones got no reply.
            is_deaf: reachability.is_none_or(|reachability| reachability.is_silent(now)),
            message: Box::new(message),
        }
    }

    /// The route to the node of `shard`, and the leader of its group.
    pub(super) fn route(&mut self, shard: NodeId) -> (&mut Route, Option<NodeId>) {
        let local_replica = self.shards.get(&shard).map(|host| &host.protocol);
        let route = self.routes.entry(shard).or_default();
        if let Some((incarnation, machine)) = local_replica.map(|host| host.latest_incarnation) {
            route.set_host(incarnation, machine);
        }
        (route, local_replica.and_then(|host| host.leader))
    }

    /// Addresses a message to the node of `shard`, wherever that may run.
    pub(super) fn route_to_shard(
        &mut self,
        now: Time,
        shard: NodeId,
        message: <Self as Protocol>::Message,
        send: &mut Sink<'_, Self>,
    ) {
        let (route, leader) = self.route(shard);
        // A deferrable message, such as an acknowledgement, expects no reply.
        let is_probe_due = !message.can_wait() && route.on_sent(now);
        let probe = is_probe_due.then(|| Message::Ask {
            shard,
            run: Boot(0),
            id: ROUTE_PROBE_ID,
            body: Bytes::new(),
        });
        let route = *route;
        let deliver = |machine, delivery, message, send: &mut Sink<'_, Self>| match delivery {
            Delivery::Direct => self.route_to_machine(now, machine, message, send),
            Delivery::Relayed => send(machine, self.wrap_for_relay(now, None, message)),
            Delivery::Skipped => {}
        };
        let machines = self.config.placement.machines_of(shard);
        let mut receivers = machines
            .map(|machine| (machine, route.delivery(now, self.round_trip, machine, leader)))
            .filter(|(_, delivery)| *delivery != Delivery::Skipped)
            .peekable();
        while let Some((machine, delivery)) = receivers.next() {
            if let Some(probe) = &probe {
                deliver(machine, delivery, probe.clone(), send);
            }
            // Usually there is one receiver, and the message need not be copied.
            if receivers.peek().is_none() {
                return deliver(machine, delivery, message, send);
            }
            deliver(machine, delivery, message.clone(), send);
        }
    }

    pub(super) fn receive(
        &mut self,
        now: Time,
        sender_machine: NodeId,
        message: <Self as Protocol>::Message,
        effects: &mut Effects<Self>,
    ) {
        self.reachability.entry(sender_machine).or_default().on_direct_message(now);
        let Message::Relayed { from, to, is_deaf: receives_no_direct_messages, message } = message
        else {
            return self.handle_message(now, sender_machine, message, effects);
        };
        let shard = match &*message {
            Message::Ask { shard, .. } | Message::Answer { shard, .. } => *shard,
            Message::Node { to, .. } => *to,
            // Never sent.
            Message::Replica { .. } | Message::Relayed { .. } => return,
        };
        let leader = self.shards.get(&shard).and_then(|host| host.protocol.leader);
        let to = match to {
            None if self.hosted_incarnations.contains_key(&shard) => Some(self.config.node),
            None => leader,
            to => to,
        };
        if to == Some(self.config.node) {
            let reachability = self.reachability.entry(from).or_default();
            // A shard whose node has not started is silent although its links work.
            let is_starting = !matches!(*message, Message::Answer { .. })
                && !self.hosted_incarnations.contains_key(&shard);
            if from != sender_machine && !is_starting {
                reachability.on_relayed_message(now, sender_machine, receives_no_direct_messages);
            }
            self.handle_message(now, from, *message, effects);
        } else if let Some(next_hop) = to.filter(|to| from == sender_machine && *to != from) {
            // Relay only once, or machines that disagree about the leader would forward it forever.
            let message =
                Message::Relayed { from, to, is_deaf: receives_no_direct_messages, message };
            effects.send_early(next_hop, message, NO_RECORD);
        }
    }

    /// Handles a message from `sender_machine` that is addressed to this one.
    fn handle_message(
        &mut self,
        now: Time,
        sender_machine: NodeId,
        message: <Self as Protocol>::Message,
        effects: &mut Effects<Self>,
    ) {
        match message {
            Message::Relayed { .. } => {}
            // Never sent. A shard's node accepts only `Message::Node`, whose sender is checked.
            Message::Replica { message: replicated::Message::ToHosted(_), .. } => {}
            Message::Replica { shard, message } => {
                let from = sender_machine;
                self.step_shard(now, shard, Input::Receive { from, message }, effects);
            }
            Message::Node { from, run: incarnation, to, message } => {
                // Accept a shard's messages only from machines that replicate it.
                if !self.config.placement.has_replica(sender_machine, from) {
                    return;
                }
                self.on_shard_heard(now, from, incarnation, sender_machine);
                let message = replicated::Message::ToHosted(message);
                self.step_shard(now, to, Input::Receive { from, message }, effects);
            }
            Message::Ask { shard, run: incarnation, id, body } => {
                self.on_shard_request(now, sender_machine, (shard, incarnation), id, body, effects)
            }
            Message::Answer { shard, run: incarnation, id, body } => {
                if self.config.placement.has_replica(sender_machine, shard) {
                    self.on_shard_heard(now, shard, incarnation, sender_machine);
                    if let AnswerTo::Request { id, body } = AnswerTo::decode(id, body) {
                        effects.emit_early(Event::Answered { id, body }, NO_RECORD);
                    }
                }
            }
        }
    }

    /// A shard's vote queues behind the logs and requests of all shards, which its coordinator
    /// cannot see. The coordinator would abort, and each retry would lengthen the queue. So all
    /// local nodes learn that the shard runs, for example from a probe that has overtaken the queue.
    fn on_shard_heard(&mut self, now: Time, shard: NodeId, incarnation: Boot, machine: NodeId) {
        let route = self.routes.entry(shard).or_default();
        route.on_message(incarnation, machine);
        if route.take_due_report(now) {
            for host in self.shards.values_mut() {
                host.protocol.on_hosted_peer_alive(now, shard);
            }
        }
    }

    fn on_shard_request(
        &mut self,
        now: Time,
        sender_machine: NodeId,
        (shard, incarnation): (NodeId, Boot),
        id: u64,
        body: Bytes,
        effects: &mut Effects<Self>,
    ) {
        let Some(hosted_incarnation) = self.hosted_incarnations.get(&shard).copied() else {
            return;
        };
        if incarnation == hosted_incarnation {
            let from = sender_machine;
            let event = Event::Asked { from, shard, id, body };
            effects.emit_early(event, NO_RECORD);
        } else if incarnation < hosted_incarnation {
            let (incarnation, body) = (hosted_incarnation, None);
            let message = Message::Answer { shard, run: incarnation, id, body };
            self.send(now, sender_machine, message, effects);
        }
    }

    pub(super) fn send(
        &self,
        now: Time,
        machine: NodeId,
        message: <Self as Protocol>::Message,
        effects: &mut Effects<Self>,
    ) {
        let send = &mut |to, message| effects.send_early(to, message, NO_RECORD);
        self.route_to_machine(now, machine, message, send);
    }
}
