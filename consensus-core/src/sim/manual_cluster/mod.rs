//! A cluster of any [`Algorithm`] that a test drives step by step. Messages wait until the test
//! delivers or drops them, timers fire only when the test says so, and by default disks sync
//! immediately. Alternatively, [`Cluster::run`] lets virtual time pass.
//!
//! [`Cluster::new`] starts an atomic commit cluster with simple resources, and checks the
//! protocol's safety properties after every step. For other protocols, [start](Cluster::start)
//! nodes in a [default](Cluster::default) cluster.

mod commit;
mod node;
mod time;

pub use commit::{CommitProtocol, first};
pub use node::Node;
// Not marked deprecated, because a deprecated re-export of a trait produces no warning.
#[doc(no_inline)]
pub use CommitProtocol as ByHand;

use crate::{Algorithm, Input, Invariants, Members, NodeId, Time, Violation};
use alloc::{collections::BTreeMap, vec::Vec};
use core::{mem, ops::Index};

/// A message with its sender and its receiver.
type Envelope<M> = (u16, u16, M);

/// Nodes and the messages between them. `cluster[2]` is node 2.
pub struct Cluster<A: Algorithm> {
    nodes: BTreeMap<u16, Node<A>>,
    /// Messages in flight as (sender, receiver, message), in send order.
    pub network: Vec<(u16, u16, A::Message)>,
    /// Whether [`sent`](Self::sent), [`events`](Self::events) and [`Node::sent_early`] are
    /// recorded. They keep the payloads alive.
    pub keeps_history: bool,
    /// Every message that was sent, whether or not it arrived.
    pub sent: Vec<(u16, u16, A::Message)>,
    /// The events of all nodes and incarnations, in order.
    pub events: Vec<(u16, A::Event)>,
    /// The time that nodes see. [`run`](Self::run) advances it.
    pub now: Time,
    /// If false, records become durable only through [`sync`](Self::sync).
    pub syncs_immediately: bool,
    /// If false, disks keep the records that the protocol has released.
    pub deletes_released: bool,
    /// Called with each event and its node. The node immediately handles the returned request.
    pub application: fn(&Self, u16, &A::Event) -> Option<A::Request>,
    /// The safety properties that are checked after every step, if any.
    pub invariants: Option<A::Invariants>,
    /// Properties whose violations are ignored, so that a test can observe the consequences.
    pub overlooked: Vec<&'static str>,
    /// If set, violations are collected here instead of causing a panic.
    pub violations: Option<Vec<Violation>>,
    /// Atomic commit: nodes whose resources vote no.
    pub refusing: Vec<u16>,
    /// Atomic commit: nodes whose resources never report having applied an outcome.
    pub slow: Vec<u16>,
    /// Atomic commit: nodes whose resources do not vote.
    pub silent: Vec<u16>,
    links: time::Links<A::Message>,
    timeout_policy: time::TimeoutPolicy,
}

/// A cluster without nodes, application or invariants.
impl<A: Algorithm> Default for Cluster<A> {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::new(),
            network: Vec::new(),
            keeps_history: true,
            sent: Vec::new(),
            events: Vec::new(),
            now: Time::ZERO,
            syncs_immediately: true,
            deletes_released: true,
            application: |_, _, _| None,
            invariants: None,
            overlooked: Vec::new(),
            violations: None,
            refusing: Vec::new(),
            slow: Vec::new(),
            silent: Vec::new(),
            links: time::Links::default(),
            timeout_policy: time::TimeoutPolicy::Shortest,
        }
    }
}

impl<A: Algorithm> Index<u16> for Cluster<A> {
    type Output = Node<A>;

    fn index(&self, node: u16) -> &Node<A> {
        let running_node = self.nodes.get(&node);
        running_node.unwrap_or_else(|| panic!("node {node} is not running"))
    }
}

impl<A: Algorithm> Cluster<A> {
    /// Starts nodes 1 to `node_count` on empty disks, and checks the [`invariants`](Self::invariants)
    /// from now on. Their initial messages stay in flight.
    ///
    /// # Panics
    /// If the options are invalid.
    pub fn bootstrap(&mut self, node_count: u16, options: &A::Options) {
        let members = Members::new((1..=node_count).map(NodeId)).expect("distinct nodes");
        let config_of = |id| A::config(options, &members, NodeId(id)).expect("valid options");
        self.invariants = Some(A::Invariants::new(&config_of(1)));
        for id in 1..=node_count {
            self.start(id, Node::recover(config_of(id), []).expect("an empty disk"));
        }
    }

    /// Adds a [recovered](Node::recover) node as `node_id`, in place of any other, and starts it.
    pub fn start(&mut self, node_id: u16, node: Node<A>) {
        self.nodes.insert(node_id, node);
        self.input(node_id, Input::Start);
    }

    /// Removes a node if it is running. Messages that arrive while it is down are lost.
    pub fn stop(&mut self, node_id: u16) -> Option<Node<A>> {
        self.nodes.remove(&node_id)
    }

    /// Crashes and restarts a node, which loses its unsynced records. Messages in flight are
    /// unaffected.
    ///
    /// # Panics
    /// If the node is not running, or recovery fails.
    pub fn crash(&mut self, node_id: u16) {
        let node = self.stop(node_id).expect("only a running node can crash");
        let node = node.restart_after_crash();
        self.start(node_id, node.expect("a prefix of a log is a legal state"));
    }

    /// A node.
    ///
    /// # Panics
    /// If it is not running.
    pub fn node(&mut self, node: u16) -> &mut Node<A> {
        let running_node = self.nodes.get_mut(&node);
        running_node.unwrap_or_else(|| panic!("node {node} is not running"))
    }

    /// The running nodes, by ascending ID.
    pub fn nodes(&self) -> impl Iterator<Item = (u16, &Node<A>)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    /// Feeds one input to node `node_id`, and syncs the resulting records if
    /// [`syncs_immediately`](Self::syncs_immediately) is set.
    ///
    /// # Panics
    /// If the node is not running, or a safety property is violated.
    pub fn input(&mut self, node_id: u16, input: Input<A>) {
        let first_event_index = self[node_id].events.len();
        self.step(node_id, input);
        while self.syncs_immediately && !self[node_id].unsynced_records.is_empty() {
            let durable_input = self.flush_records(node_id);
            self.step(node_id, durable_input);
        }
        let (now, timeout_policy) = (self.now, &mut self.timeout_policy);
        let node = self.nodes.get_mut(&node_id).expect("it has just stepped");
        node.update_timers(now, |timeout| timeout_policy.choose(timeout));
        let events = node.events[first_event_index..].to_vec();
        for event in events {
            if let Some(request) = (self.application)(self, node_id, &event) {
                self.ask(node_id, request);
            }
        }
    }

    /// Makes the records that node `node_id` has written so far durable.
    pub fn sync(&mut self, node_id: u16) {
        let durable_input = self.flush_records(node_id);
        self.input(node_id, durable_input);
    }

    /// Moves a node's unsynced records to its disk, and returns the input that reports this.
    fn flush_records(&mut self, node_id: u16) -> Input<A> {
        for record in self[node_id].unsynced_records.clone() {
            self.check_invariants(|invariants, _| invariants.durable(NodeId(node_id), &record));
        }
        Input::Durable(self.node(node_id).flush_records())
    }

    fn step(&mut self, node_id: u16, input: Input<A>) {
        let (id, now, deletes_released) = (NodeId(node_id), self.now, self.deletes_released);
        let keeps_history = self.keeps_history;
        let node = self.node(node_id);
        let first_event_index = node.events.len();
        node.step(now, [input].into());
        if deletes_released {
            node.delete_released();
        }
        if !keeps_history {
            node.sent_early.clear();
        }
        let events = node.events[first_event_index..].to_vec();
        for (to, message) in mem::take(&mut node.outbox) {
            self.check_invariants(|invariants, _| invariants.sent(id, &message));
            if keeps_history {
                self.sent.push((node_id, to.0, message.clone()));
            }
            self.network.push((node_id, to.0, message));
        }
        for event in events {
            self.check_invariants(|invariants, _| invariants.told(id, &event));
            if keeps_history {
                self.events.push((node_id, event));
            }
        }
        self.check_invariants(|invariants, nodes| {
            invariants.stepped(id, &nodes[&node_id].protocol)
        });
    }

    fn check_invariants(
        &mut self,
        check: impl FnOnce(&mut A::Invariants, &BTreeMap<u16, Node<A>>) -> Result<(), Violation>,
    ) {
        if let Some(invariants) = &mut self.invariants
            && let Err(violation) = check(invariants, &self.nodes)
            && !self.overlooked.contains(&violation.property)
        {
            match &mut self.violations {
                Some(violations) => violations.push(violation),
                None => panic!("{violation}"),
            }
        }
    }

    /// Makes a request to the protocol at `node_id`.
    pub fn ask(&mut self, node_id: u16, request: A::Request) {
        self.input(node_id, Input::Request(request));
    }

    /// Fires a timer, whether or not it is pending.
    pub fn expire(&mut self, node_id: u16, timer: A::Timer) {
        let node = self.node(node_id);
        node.timers.remove(&timer);
        node.deadlines.cancel(timer);
        self.input(node_id, Input::Timer(timer));
    }

    /// Hands a message to `to`, unless that node is down. It need not have been sent.
    pub fn receive(&mut self, from: u16, to: u16, message: A::Message) {
        if self.nodes.contains_key(&to) {
            let from = NodeId(from);
            self.input(to, Input::Receive { from, message });
        }
    }

    /// Delivers the oldest message to `to`, if there is one.
    pub fn deliver_to(&mut self, to: u16) -> bool {
        let position = self.network.iter().position(|(_, recipient, _)| *recipient == to);
        if let Some(position) = position {
            let (from, to, message) = self.network.remove(position);
            self.receive(from, to, message);
        }
        position.is_some()
    }

    /// Delivers all messages, oldest first, dropping those to or from `down_nodes`.
    pub fn settle_without(&mut self, down_nodes: &[u16]) {
        while !self.network.is_empty() {
            let (from, to, message) = self.network.remove(0);
            if !down_nodes.contains(&from) && !down_nodes.contains(&to) {
                self.receive(from, to, message);
            }
        }
    }

    /// Delivers all messages, oldest first.
    pub fn settle(&mut self) {
        self.settle_without(&[]);
    }
}
