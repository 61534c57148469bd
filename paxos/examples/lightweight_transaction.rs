//! Conditional updates of a table, like Cassandra's lightweight transactions:
//! `INSERT … IF NOT EXISTS` and `UPDATE … IF column = value`. Each cell is a compare-and-set
//! register.
//!
//! Three clients concurrently try to claim the same name, and one succeeds. Then two clients change
//! the same user's mail address, and the update whose condition no longer holds is rejected.
//!
//! The register service of `consensus-core` does the work. This file provides only its environment:
//! a message queue, and disks that sync immediately. No retransmission timer is needed, because no
//! message is lost and a preempted proposer learns the outcome.

use consensus_core::{
    Algorithm, Boot, ClientId, Input, Lsn, Members, NodeId, Outlet, Protocol, Sequence, Stepper,
    Time, Wire,
    contract::register::{Event, Version},
    kv::{self, Operation, Outcome},
    service::{Answer, Call, CallId, Outbox, Service},
};
use paxos::{Message, Options, Paxos, Timer};
use std::{collections::VecDeque, error::Error};

type Fallible<T> = Result<T, Box<dyn Error>>;

struct Node {
    id: NodeId,
    protocol: Paxos,
    service: <Paxos as Algorithm>::Service,
    stepper: Stepper<Paxos>,
    /// Pending timers. Time advances only when nothing else can happen.
    pending_timers: VecDeque<Timer>,
}

/// The messages and events that one node produces in one batch.
#[derive(Default)]
struct NodeOutput(Vec<(NodeId, Message)>, Vec<Event>);

impl Outlet<Message, Event> for NodeOutput {
    fn message(&mut self, to: NodeId, message: Message) {
        self.0.push((to, message));
    }
    fn event(&mut self, event: Event) {
        self.1.push(event);
    }
    fn release(&mut self, _: Lsn) {}
}

impl Node {
    /// Processes one input and all local follow-up inputs. Returns the messages for other nodes.
    fn handle_input(
        &mut self,
        input: Input<Paxos>,
        outbox: &mut Outbox<Paxos>,
    ) -> Vec<(NodeId, Message)> {
        let mut inputs = VecDeque::from([input]);
        let mut output = NodeOutput::default();
        while let Some(input) = inputs.pop_front() {
            // Here a disk would write and sync each record.
            self.stepper.settle(&mut self.protocol, Time::ZERO, [input], &mut output, |_, _| {});
            for (timer, delay) in self.stepper.take_timers() {
                self.pending_timers.retain(|pending_timer| *pending_timer != timer);
                self.pending_timers.extend(delay.map(|_| timer));
            }
            for event in output.1.drain(..) {
                self.service.event(Time::ZERO, event, outbox);
            }
            inputs.extend(outbox.requests.drain(..).map(Input::Request));
        }
        output.0
    }
}

/// Three nodes and the messages in flight between them.
struct Cluster {
    nodes: Vec<Node>,
    network: VecDeque<(NodeId, NodeId, Message)>,
    call_count: u64,
}

impl Cluster {
    fn new() -> Fallible<Self> {
        let (members, options) = (Members::new((1..=3).map(NodeId))?, Options::default());
        let mut nodes = Vec::new();
        for id in members.iter() {
            let config = Paxos::config(&options, &members, id)?;
            nodes.push(Node {
                id,
                protocol: Paxos::recover(config, Boot(1), [])?,
                service: Paxos::service(&options, &members, id, Boot(1)),
                stepper: Stepper::new(Lsn::ZERO),
                pending_timers: VecDeque::new(),
            });
        }
        Ok(Self { nodes, network: VecDeque::new(), call_count: 0 })
    }

    /// Delivers `input` to a node, and queues the messages that it sends.
    fn handle_input(&mut self, node_id: NodeId, input: Input<Paxos>, outbox: &mut Outbox<Paxos>) {
        let sent_messages = self.nodes[usize::from(node_id.0) - 1].handle_input(input, outbox);
        let sent_messages = sent_messages.into_iter().map(|(to, message)| (node_id, to, message));
        self.network.extend(sent_messages);
    }

    /// Runs the operations concurrently, each at its node, and returns their outcomes in order.
    fn run_concurrently(&mut self, operations: &[(NodeId, Operation)]) -> Fallible<Vec<Outcome>> {
        let mut responses = Vec::new();
        for (node_id, operation) in operations {
            self.call_count += 1;
            let call = Call {
                id: CallId(self.call_count),
                client: ClientId(u128::from(node_id.0)),
                sequence: Sequence(self.call_count),
                body: kv::encode(operation),
            };
            let mut outbox = Outbox::default();
            let service = &mut self.nodes[usize::from(node_id.0) - 1].service;
            service.call(Time::ZERO, call, &mut outbox);
            for request in std::mem::take(&mut outbox.requests) {
                self.handle_input(*node_id, Input::Request(request), &mut outbox);
            }
            responses.append(&mut outbox.answers);
        }
        while responses.len() < operations.len() {
            let (node_id, input) = self.next_input().ok_or("nothing is left to happen")?;
            let mut outbox = Outbox::default();
            self.handle_input(node_id, input, &mut outbox);
            responses.append(&mut outbox.answers);
        }
        responses.sort_by_key(|(id, _)| id.0);
        let decode_outcome = |(id, response): (CallId, Answer)| match response {
            Answer::Done(body) => Ok(Outcome::decode(body)?),
            other => Err(format!("call {} ended as {other:?}", id.0).into()),
        };
        responses.into_iter().map(decode_outcome).collect()
    }

    /// The next input: a queued message or, if there is none, a timer.
    fn next_input(&mut self) -> Option<(NodeId, Input<Paxos>)> {
        if let Some((from, to, message)) = self.network.pop_front() {
            return Some((to, Input::Receive { from, message }));
        }
        let pop_timer =
            |node: &mut Node| Some((node.id, Input::Timer(node.pending_timers.pop_front()?)));
        self.nodes.iter_mut().find_map(pop_timer)
    }

    /// `INSERT … IF NOT EXISTS`, by several clients concurrently. Returns whether each insert
    /// succeeded.
    fn insert_if_not_exists(
        &mut self,
        cell: &str,
        values: &[(NodeId, &str)],
    ) -> Fallible<Vec<bool>> {
        let insert_operation = |(node_id, value): &(NodeId, &str)| {
            let operation = Operation::CompareAndSet {
                key: cell.to_owned().into(),
                expected: Version::ZERO,
                value: (*value).to_owned().into(),
            };
            (*node_id, operation)
        };
        let operations: Vec<_> = values.iter().map(insert_operation).collect();
        Ok(self.run_concurrently(&operations)?.iter().map(is_written).collect())
    }

    /// The cell's version and value.
    fn select(&mut self, node_id: NodeId, cell: &str) -> Fallible<(Version, String)> {
        let key = cell.to_owned().into();
        match self.run_concurrently(&[(node_id, Operation::Get { key })])?.remove(0) {
            Outcome::Value { version, value, .. } => {
                Ok((version, String::from_utf8_lossy(&value).into_owned()))
            }
            other => Err(format!("a read gave {other:?}").into()),
        }
    }

    /// `UPDATE … SET cell = value IF cell = current`. Proposes the version after the one that it
    /// read, and retries from the read if another client has decided that version first.
    fn update_if(
        &mut self,
        node_id: NodeId,
        cell: &str,
        expected_value: &str,
        value: &str,
    ) -> Fallible<bool> {
        loop {
            let (expected_version, stored_value) = self.select(node_id, cell)?;
            if expected_version == Version::ZERO || stored_value != expected_value {
                return Ok(false);
            }
            let update = Operation::CompareAndSet {
                key: cell.to_owned().into(),
                expected: expected_version,
                value: value.to_owned().into(),
            };
            if is_written(&self.run_concurrently(&[(node_id, update)])?[0]) {
                return Ok(true);
            }
        }
    }
}

fn is_written(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Written { .. })
}

fn main() -> Fallible<()> {
    let mut cluster = Cluster::new()?;
    let [node_1, node_2, node_3] = [1, 2, 3].map(NodeId);
    let names_by_node = [(node_1, "Ada"), (node_2, "Barbara"), (node_3, "Grace")];
    let inserted_flags = cluster.insert_if_not_exists("users/admin/name", &names_by_node)?;
    for ((node, name), is_inserted) in names_by_node.iter().zip(inserted_flags) {
        let outcome = if is_inserted { "applied" } else { "exists already" };
        println!("node {node}: INSERT '{name}' IF NOT EXISTS: {outcome}");
    }
    let (_, name) = cluster.select(node_3, "users/admin/name")?;
    println!("node {node_3}: the admin is {name}");

    let mail_cell = "users/admin/mail";
    cluster.insert_if_not_exists(mail_cell, &[(node_1, "old@example.org")])?;
    for (node, value) in [(node_2, "new@example.org"), (node_3, "other@example.org")] {
        let is_applied = cluster.update_if(node, mail_cell, "old@example.org", value)?;
        let outcome = if is_applied { "applied" } else { "the condition does not hold" };
        println!("node {node}: UPDATE mail = '{value}' IF mail = 'old@example.org': {outcome}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_of_three_concurrent_inserts_succeeds_and_all_see_it() -> Fallible<()> {
        let mut cluster = Cluster::new()?;
        let names_by_node = [(NodeId(1), "Ada"), (NodeId(2), "Barbara"), (NodeId(3), "Grace")];
        let inserted_flags = cluster.insert_if_not_exists("name", &names_by_node)?;
        let winners: Vec<_> =
            names_by_node.iter().zip(inserted_flags).filter(|(_, has_won)| *has_won).collect();
        assert_eq!(winners.len(), 1, "{winners:?}");
        for node in 1..=3 {
            let (version, name) = cluster.select(NodeId(node), "name")?;
            assert_eq!((version, &*name), (Version(1), winners[0].0.1), "node {node}");
        }
        Ok(())
    }

    #[test]
    fn an_update_is_applied_only_while_its_condition_holds() -> Fallible<()> {
        let mut cluster = Cluster::new()?;
        let [node_1, node_2, node_3] = [1, 2, 3].map(NodeId);
        assert!(!cluster.update_if(node_1, "mail", "", "x")?, "there is no such row");
        cluster.insert_if_not_exists("mail", &[(node_1, "old")])?;
        assert!(cluster.update_if(node_2, "mail", "old", "new")?);
        assert!(!cluster.update_if(node_3, "mail", "old", "other")?);
        assert_eq!(cluster.select(node_1, "mail")?, (Version(2), "new".to_owned()));
        Ok(())
    }
}
