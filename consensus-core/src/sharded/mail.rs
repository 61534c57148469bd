//! Routing and relaying of messages between machines.

use super::{
    CommitAlgorithm, Event, Message, Sharded,
    machine::NO_RECORD,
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
    fn address(
        &self,
        now: Time,
        machine: NodeId,
        message: <Self as Protocol>::Message,
        send: &mut Sink<'_, Self>,
    ) {
        let reached = self.reachability.get(&machine);
        if let Some(relay) = reached.and_then(|reached| reached.relay(now)) {
            send(relay, self.relayed(now, Some(machine), message.clone()));
        }
        send(machine, message);
    }

    fn relayed(
        &self,
        now: Time,
        to: Option<NodeId>,
        message: <Self as Protocol>::Message,
    ) -> <Self as Protocol>::Message {
        let reached = to.and_then(|to| self.reachability.get(&to));
        Message::Relayed {
            from: self.config.node,
            to,
            // A message has no addressee only if earlier ones got no reply.
            is_deaf: reached.is_none_or(|reached| reached.is_silent(now)),
            message: Box::new(message),
        }
    }

    /// The route to the node of `shard`, and the leader of its group.
    pub(super) fn route(&mut self, shard: NodeId) -> (&mut Route, Option<NodeId>) {
        let local_replica = self.shards.get(&shard).map(|host| &host.protocol);
        let route = self.routes.entry(shard).or_default();
        if let Some((run, machine)) = local_replica.map(|host| host.host) {
            route.set_host(run, machine);
        }
        (route, local_replica.and_then(|host| host.leader))
    }

    /// Addresses a message to the node of `shard`, wherever that may run.
    pub(super) fn address_node(
        &mut self,
        now: Time,
        shard: NodeId,
        message: &<Self as Protocol>::Message,
        send: &mut Sink<'_, Self>,
    ) {
        let (route, leader) = self.route(shard);
        if !message.can_wait() {
            // A deferrable message, such as an acknowledgement, expects no reply.
            let bytes = match message {
                Message::Ask { body, .. } => body.len(),
                _ => 0,
            };
            route.on_sent(now, bytes);
        }
        let route = *route;
        for machine in self.config.placement.machines_of(shard) {
            match route.delivery(now, machine, leader) {
                Delivery::Direct => self.address(now, machine, message.clone(), send),
                Delivery::Relayed => send(machine, self.relayed(now, None, message.clone())),
                Delivery::Closed => {}
            }
        }
    }

    pub(super) fn receive(
        &mut self,
        now: Time,
        machine: NodeId,
        message: <Self as Protocol>::Message,
        effects: &mut Effects<Self>,
    ) {
        self.reachability
            .entry(machine)
            .or_default()
            .on_direct_message(now);
        let Message::Relayed {
            from,
            to,
            is_deaf,
            message,
        } = message
        else {
            return self.take(now, machine, message, effects);
        };
        let shard = match &*message {
            Message::Ask { shard, .. } | Message::Answer { shard, .. } => *shard,
            Message::Node { to, .. } => *to,
            // Never sent.
            Message::Replica { .. } | Message::Relayed { .. } => return,
        };
        let leader = self
            .shards
            .get(&shard)
            .and_then(|host| host.protocol.leader);
        let to = match to {
            None if self.hosting.contains_key(&shard) => Some(self.config.node),
            None => leader,
            to => to,
        };
        if to == Some(self.config.node) {
            let reached = self.reachability.entry(from).or_default();
            if from != machine {
                reached.relayed(now, machine, is_deaf);
            }
            self.take(now, from, *message, effects);
        } else if let Some(next) = to.filter(|to| from == machine && *to != from) {
            // Relay only once, or machines that disagree about the leader would forward it forever.
            let message = Message::Relayed {
                from,
                to,
                is_deaf,
                message,
            };
            effects.send_early(next, message, NO_RECORD);
        }
    }

    /// Handles a message from `machine` that is addressed to this one.
    fn take(
        &mut self,
        now: Time,
        machine: NodeId,
        message: <Self as Protocol>::Message,
        effects: &mut Effects<Self>,
    ) {
        match message {
            Message::Relayed { .. } => {}
            Message::Replica { shard, message } => {
                let from = machine;
                self.shard(now, shard, Input::Receive { from, message }, effects);
            }
            Message::Node {
                from,
                run,
                to,
                message,
            } => {
                // Accept a shard's messages only from machines that replicate it.
                if !self.config.placement.has_replica(machine, from) {
                    return;
                }
                self.routes
                    .entry(from)
                    .or_default()
                    .on_message(run, machine);
                let message = replicated::Message::ToHosted(message);
                self.shard(now, to, Input::Receive { from, message }, effects);
            }
            Message::Ask {
                shard,
                run,
                id,
                body,
            } => self.on_shard_request(now, machine, (shard, run), id, body, effects),
            Message::Answer {
                shard,
                run,
                id,
                body,
            } => {
                if self.config.placement.has_replica(machine, shard) {
                    self.routes
                        .entry(shard)
                        .or_default()
                        .on_message(run, machine);
                    effects.emit_early(Event::Answered { id, body }, NO_RECORD);
                }
            }
        }
    }

    fn on_shard_request(
        &mut self,
        now: Time,
        machine: NodeId,
        (shard, run): (NodeId, Boot),
        id: u64,
        body: Bytes,
        effects: &mut Effects<Self>,
    ) {
        let Some(hosted) = self.hosting.get(&shard).copied() else {
            return;
        };
        if run == hosted {
            let from = machine;
            let event = Event::Asked {
                from,
                shard,
                id,
                body,
            };
            effects.emit_early(event, NO_RECORD);
        } else if run < hosted {
            let (run, body) = (hosted, None);
            let message = Message::Answer {
                shard,
                run,
                id,
                body,
            };
            self.send(now, machine, message, effects);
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
        self.address(now, machine, message, send);
    }
}
