//! The core's hand-stepped cluster with helpers for Paxos. Invariants are checked after each step.
#![allow(unreachable_pub)]

use bytes::Bytes;
use consensus_core::{
    Ballot, Boot, NodeId, Token, Wire,
    contract::register::{Event, Instance, Request, Version},
    sim::manual_cluster,
};
use paxos::{Acceptance, Message, Options, Paxos, Timer};
use std::ops::{Deref, DerefMut};

pub struct Cluster {
    inner: manual_cluster::Cluster<Paxos>,
    last_token: u64,
}

impl Deref for Cluster {
    type Target = manual_cluster::Cluster<Paxos>;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}

pub fn cluster(node_count: u16) -> Cluster {
    cluster_with(node_count, Options::default())
}

pub fn cluster_with(node_count: u16, options: Options) -> Cluster {
    let mut inner = manual_cluster::Cluster::default();
    inner.bootstrap(node_count, &options);
    Cluster { inner, last_token: 0 }
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Version `version` of the key that all tests use.
pub fn instance(version: u64) -> Instance {
    Instance { key: bytes("k"), version: Version(version) }
}

pub fn ballot(round: u64, node: u16) -> Ballot {
    Ballot { round, node: NodeId(node), boot: Boot(1) }
}

pub fn prepare(round: u64, node: u16) -> Message {
    Message::Prepare { instance: instance(1), ballot: ballot(round, node) }
}

pub fn accept(round: u64, node: u16, value: &str) -> Message {
    Message::Accept { instance: instance(1), ballot: ballot(round, node), value: bytes(value) }
}

pub fn promise(round: u64, node: u16, accepted: Option<(u64, u16, &str)>) -> Message {
    Message::Promise {
        instance: instance(1),
        ballot: ballot(round, node),
        accepted: accepted.map(|(round, node, value)| Acceptance {
            ballot: ballot(round, node),
            value: bytes(value),
        }),
    }
}

pub fn accepted(round: u64, node: u16) -> Message {
    Message::Accepted { instance: instance(1), ballot: ballot(round, node) }
}

impl Cluster {
    pub fn propose_version(&mut self, node_id: u16, version: u64, value: &str) -> Token {
        self.last_token += 1;
        let token = Token(self.last_token);
        let request = Request::Propose { token, instance: instance(version), value: bytes(value) };
        self.ask(node_id, request);
        token
    }

    pub fn propose(&mut self, node_id: u16, value: &str) -> Token {
        self.propose_version(node_id, 1, value)
    }

    pub fn read(&mut self, node_id: u16) -> Token {
        self.last_token += 1;
        let token = Token(self.last_token);
        let key = bytes("k");
        self.ask(node_id, Request::Read { token, key });
        token
    }

    /// Delivers a message that was never sent. The invariants are not checked from here on.
    pub fn inject_message(&mut self, from: u16, to: u16, message: Message) {
        self.invariants = None;
        self.receive(from, to, message);
    }

    /// Delivers the oldest message of this kind between the two.
    pub fn deliver(&mut self, from: u16, to: u16, kind: &str) -> Message {
        let message = self.take_message(from, to, kind);
        self.receive(from, to, message.clone());
        message
    }

    /// Takes the oldest message of this kind out of the network.
    pub fn take_message(&mut self, from: u16, to: u16, kind: &str) -> Message {
        let Some(position) = self.message_position(from, to, kind) else {
            panic!("no {kind} from {from} to {to} in {:#?}", self.network);
        };
        self.network.remove(position).2
    }

    pub fn has_message(&self, from: u16, to: u16, kind: &str) -> bool {
        self.message_position(from, to, kind).is_some()
    }

    fn message_position(&self, from: u16, to: u16, kind: &str) -> Option<usize> {
        let mut messages = self.network.iter();
        messages.position(|(sender, receiver, message)| {
            (*sender, *receiver, message.kind()) == (from, to, kind)
        })
    }

    /// Fires the first pending timer of this kind. Returns false if there is none.
    pub fn fire_timer(&mut self, node_id: u16, make_timer: fn(u64) -> Timer) -> bool {
        let pending_timer =
            (1..100).map(make_timer).find(|timer| self[node_id].timers.contains_key(timer));
        pending_timer.map(|timer| self.expire(node_id, timer)).is_some()
    }

    /// The event with which node `node_id` responded to `token`.
    pub fn event_for(&self, node_id: u16, token: Token) -> Option<&Event> {
        let events = self.events.iter().filter(|(node, _)| *node == node_id);
        events.map(|(_, event)| event).find(|event| match event {
            Event::Chosen { token: event_token, .. } => *event_token == Some(token),
            Event::Newest { token: event_token, .. }
            | Event::Superseded { token: event_token, .. }
            | Event::Undecided { token: event_token }
            | Event::Rejected { token: event_token, .. } => *event_token == token,
        })
    }

    /// The value chosen, as reported to the proposal `token`.
    pub fn chosen_value(&self, node_id: u16, token: Token) -> Option<&[u8]> {
        match self.event_for(node_id, token)? {
            Event::Chosen { value, .. } => Some(value),
            _ => None,
        }
    }

    /// Version and value that the read `token` returned.
    pub fn read_result(&self, node_id: u16, token: Token) -> Option<(u64, &[u8])> {
        match self.event_for(node_id, token)? {
            Event::Newest { version, value, .. } => Some((version.0, value)),
            _ => None,
        }
    }
}
