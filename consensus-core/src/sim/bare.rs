//! A minimal cluster for tests that count a command's allocations. Disks sync immediately and store
//! nothing, messages arrive immediately and in order, and timers never fire on their own. The
//! cluster itself does not allocate in the steady state.

use crate::{Algorithm, Boot, Input, Lsn, Members, NodeId, Outlet, Protocol, Stepper, Time};
use alloc::{vec, vec::Vec};
use core::{fmt, mem};

struct BufferedOutlet<P: Protocol> {
    messages: Vec<(NodeId, P::Message)>,
    events: Vec<P::Event>,
}

impl<P: Protocol> Outlet<P::Message, P::Event> for BufferedOutlet<P> {
    fn message(&mut self, to: NodeId, message: P::Message) {
        self.messages.push((to, message));
    }
    fn event(&mut self, event: P::Event) {
        self.events.push(event);
    }
    fn release(&mut self, _: Lsn) {}
}

struct Node<P: Protocol> {
    protocol: P,
    stepper: Stepper<P>,
    inbox: Vec<Input<P>>,
    out: BufferedOutlet<P>,
}

impl<P: Protocol> Node<P> {
    /// Handles all queued inputs as one batch. The disk's completion starts the next batch.
    fn process_batch(&mut self) {
        let inputs = self.inbox.drain(..);
        self.stepper.step(&mut self.protocol, Time::ZERO, inputs, &mut self.out);
        self.stepper.take_timers().for_each(drop);
        let (last_lsn, _, records) = self.stepper.take_records();
        records.for_each(drop);
        if last_lsn > self.stepper.durable() {
            self.inbox.push(Input::Durable(last_lsn));
        }
    }
}

/// Nodes 1 to N.
pub struct Bare<P: Protocol>(Vec<Node<P>>);

impl<P: Protocol> fmt::Debug for Bare<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Bare").field(&self.0.len()).finish()
    }
}

impl<A: Algorithm> Bare<A> {
    /// Creates nodes 1 to `node_count`, each with its start input queued.
    ///
    /// # Panics
    /// If the options are invalid.
    #[must_use]
    pub fn new(node_count: u16, options: &A::Options) -> Self {
        let members = Members::new((1..=node_count).map(NodeId)).expect("distinct nodes");
        let new_node = |id| {
            let config = A::config(options, &members, id).expect("options that fit");
            Node {
                protocol: A::recover(config, Boot(1), []).expect("an empty disk"),
                stepper: Stepper::new(Lsn::ZERO),
                inbox: vec![Input::Start],
                out: BufferedOutlet { messages: Vec::new(), events: Vec::new() },
            }
        };
        Self(members.iter().map(new_node).collect())
    }
}

impl<P: Protocol> Bare<P> {
    fn node(&mut self, node: NodeId) -> &mut Node<P> {
        &mut self.0[usize::from(node.0) - 1]
    }

    /// A node's protocol.
    #[must_use]
    pub fn protocol(&mut self, node: NodeId) -> &P {
        &self.node(node).protocol
    }

    /// A node's protocol, for the settings that a driver applies before the start.
    pub fn protocol_mut(&mut self, node: NodeId) -> &mut P {
        &mut self.node(node).protocol
    }

    /// The newest record that a node has written.
    #[must_use]
    pub fn durable(&mut self, node: NodeId) -> Lsn {
        self.node(node).stepper.durable()
    }

    /// Queues an input for a node, which handles it when the cluster [settles](Self::settle).
    pub fn input(&mut self, node: NodeId, input: Input<P>) {
        self.node(node).inbox.push(input);
    }

    /// Runs until no input is left. `on_event` gets every event, and may return a request.
    pub fn settle(&mut self, mut on_event: impl FnMut(NodeId, P::Event) -> Option<P::Request>) {
        while self.0.iter().any(|node| !node.inbox.is_empty()) {
            for node_index in 0..self.0.len() {
                let (node, id) = (&mut self.0[node_index], NodeId(node_index as u16 + 1));
                node.process_batch();
                let events = node.out.events.drain(..);
                let requests = events.filter_map(|event| on_event(id, event));
                node.inbox.extend(requests.map(Input::Request));
                // Reuse the buffer. Taking it out is safe, because no node sends to itself.
                let mut messages = mem::take(&mut node.out.messages);
                for (to, message) in messages.drain(..) {
                    self.input(to, Input::Receive { from: id, message });
                }
                self.0[node_index].out.messages = messages;
            }
        }
    }
}
