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
    due: VecDeque<Timer>,
}

/// The messages and events that one node produces in one batch.
#[derive(Default)]
struct Out(Vec<(NodeId, Message)>, Vec<Event>);

impl Outlet<Message, Event> for Out {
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
    fn take(&mut self, input: Input<Paxos>, outbox: &mut Outbox<Paxos>) -> Vec<(NodeId, Message)> {
        let mut inputs = VecDeque::from([input]);
        let mut out = Out::default();
        while let Some(input) = inputs.pop_front() {
            // Here a disk would write and sync each record.
            self.stepper
                .settle(&mut self.protocol, Time::ZERO, [input], &mut out, |_, _| {});
            for (timer, after) in self.stepper.take_timers() {
                self.due.retain(|due| *due != timer);
                self.due.extend(after.map(|_| timer));
            }
            for event in out.1.drain(..) {
                self.service.event(Time::ZERO, event, outbox);
            }
            inputs.extend(outbox.requests.drain(..).map(Input::Request));
        }
        out.0
    }
}

/// Three nodes and the messages in flight between them.
struct Cluster {
    nodes: Vec<Node>,
    network: VecDeque<(NodeId, NodeId, Message)>,
    calls: u64,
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
                due: VecDeque::new(),
            });
        }
        Ok(Self {
            nodes,
            network: VecDeque::new(),
            calls: 0,
        })
    }

    /// Delivers `input` to a node, and queues the messages that it sends.
    fn take(&mut self, node_id: NodeId, input: Input<Paxos>, outbox: &mut Outbox<Paxos>) {
        let sent = self.nodes[usize::from(node_id.0) - 1].take(input, outbox);
        let sent = sent.into_iter().map(|(to, message)| (node_id, to, message));
        self.network.extend(sent);
    }

    /// Runs the operations concurrently, each at its node, and returns their outcomes in order.
    fn all(&mut self, operations: &[(NodeId, Operation)]) -> Fallible<Vec<Outcome>> {
        let mut responses = Vec::new();
        for (node_id, operation) in operations {
            self.calls += 1;
            let call = Call {
                id: CallId(self.calls),
                client: ClientId(u128::from(node_id.0)),
                sequence: Sequence(self.calls),
                body: kv::encode(operation),
            };
            let mut outbox = Outbox::default();
            let service = &mut self.nodes[usize::from(node_id.0) - 1].service;
            service.call(Time::ZERO, call, &mut outbox);
            for request in std::mem::take(&mut outbox.requests) {
                self.take(*node_id, Input::Request(request), &mut outbox);
            }
            responses.append(&mut outbox.answers);
        }
        while responses.len() < operations.len() {
            let (node_id, input) = self.next().ok_or("nothing is left to happen")?;
            let mut outbox = Outbox::default();
            self.take(node_id, input, &mut outbox);
            responses.append(&mut outbox.answers);
        }
        responses.sort_by_key(|(id, _)| id.0);
        let outcome = |(id, response): (CallId, Answer)| match response {
            Answer::Done(body) => Ok(Outcome::decode(body)?),
            other => Err(format!("call {} ended as {other:?}", id.0).into()),
        };
        responses.into_iter().map(outcome).collect()
    }

    /// The next input: a queued message or, if there is none, a timer.
    fn next(&mut self) -> Option<(NodeId, Input<Paxos>)> {
        if let Some((from, to, message)) = self.network.pop_front() {
            return Some((to, Input::Receive { from, message }));
        }
        let due = |node: &mut Node| Some((node.id, Input::Timer(node.due.pop_front()?)));
        self.nodes.iter_mut().find_map(due)
    }

    /// `INSERT … IF NOT EXISTS`, by several clients concurrently. Returns whether each insert
    /// succeeded.
    fn insert_if_not_exists(
        &mut self,
        cell: &str,
        values: &[(NodeId, &str)],
    ) -> Fallible<Vec<bool>> {
        let insert = |(node_id, value): &(NodeId, &str)| {
            let operation = Operation::CompareAndSet {
                key: cell.to_owned().into(),
                expected: Version::ZERO,
                value: (*value).to_owned().into(),
            };
            (*node_id, operation)
        };
        let operations: Vec<_> = values.iter().map(insert).collect();
        Ok(self.all(&operations)?.iter().map(is_written).collect())
    }

    /// The cell's version and value.
    fn select(&mut self, node_id: NodeId, cell: &str) -> Fallible<(Version, String)> {
        let key = cell.to_owned().into();
        match self.all(&[(node_id, Operation::Get { key })])?.remove(0) {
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
        current: &str,
        value: &str,
    ) -> Fallible<bool> {
        loop {
            let (expected, stored) = self.select(node_id, cell)?;
            if expected == Version::ZERO || stored != current {
                return Ok(false);
            }
            let update = Operation::CompareAndSet {
                key: cell.to_owned().into(),
                expected,
                value: value.to_owned().into(),
            };
            if is_written(&self.all(&[(node_id, update)])?[0]) {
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
    let [a, b, c] = [1, 2, 3].map(NodeId);
    let names = [(a, "Ada"), (b, "Barbara"), (c, "Grace")];
    let granted = cluster.insert_if_not_exists("users/admin/name", &names)?;
    for ((node, name), granted) in names.iter().zip(granted) {
        let outcome = if granted { "applied" } else { "exists already" };
        println!("node {node}: INSERT '{name}' IF NOT EXISTS: {outcome}");
    }
    let (_, name) = cluster.select(c, "users/admin/name")?;
    println!("node {c}: the admin is {name}");

    let mail = "users/admin/mail";
    cluster.insert_if_not_exists(mail, &[(a, "old@example.org")])?;
    for (node, value) in [(b, "new@example.org"), (c, "other@example.org")] {
        let applied = cluster.update_if(node, mail, "old@example.org", value)?;
        let outcome = if applied {
            "applied"
        } else {
            "the condition does not hold"
        };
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
        let names = [
            (NodeId(1), "Ada"),
            (NodeId(2), "Barbara"),
            (NodeId(3), "Grace"),
        ];
        let granted = cluster.insert_if_not_exists("name", &names)?;
        let winners: Vec<_> = names.iter().zip(granted).filter(|(_, won)| *won).collect();
        assert_eq!(winners.len(), 1, "{winners:?}");
        for node in 1..=3 {
            let (version, name) = cluster.select(NodeId(node), "name")?;
            assert_eq!(
                (version, &*name),
                (Version(1), winners[0].0.1),
                "node {node}"
            );
        }
        Ok(())
    }

    #[test]
    fn an_update_is_applied_only_while_its_condition_holds() -> Fallible<()> {
        let mut cluster = Cluster::new()?;
        let [a, b, c] = [1, 2, 3].map(NodeId);
        assert!(
            !cluster.update_if(a, "mail", "", "x")?,
            "there is no such row"
        );
        cluster.insert_if_not_exists("mail", &[(a, "old")])?;
        assert!(cluster.update_if(b, "mail", "old", "new")?);
        assert!(!cluster.update_if(c, "mail", "old", "other")?);
        assert_eq!(cluster.select(a, "mail")?, (Version(2), "new".to_owned()));
        Ok(())
    }
}
