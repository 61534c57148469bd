//! The simulator on a user-defined algorithm: a single-node log, with bugs planted in its service.
#![cfg(feature = "sim")]

use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, Contract, DiskId, Effects, Epoch, Index, Input, Invariants, Lsn, Members,
    NodeId, Protocol, RecoverError, Sequence, Time, Violation, codec,
    contract::replicated_log::{Event, Member, Membership, Request},
    log::{Run, Tail},
    service::{
        Call, Outbox, Service,
        key_value::KeyValue,
        replicated_log::{Limits, LogService},
    },
    sim::{Settings, first_violation, hold, suite::tier_seeds},
};
use std::ops::RangeInclusive;

const EPOCH: Epoch = Epoch::of_term(1);

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Message {
    /// A single node sends no messages.
    Nothing {},
}
codec! { Message version 1 { 1 since 1 Control => Nothing {} } }

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Record {
    Entries { run: Run },
}
codec! { Record version 1 { 1 since 1 Log => Entries { run } } }

/// A single-node log: an entry is committed once it is durable.
#[derive(Clone, Debug)]
struct OneNode {
    node: NodeId,
    log: Tail,
    commit_index: Index,
}

impl Protocol for OneNode {
    type Config = NodeId;
    type Message = Message;
    type Record = Record;
    type Request = Request;
    type Event = Event;
    type Timer = ();
    type Status = Index;

    fn recover(
        node: NodeId,
        _: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        let mut log = Tail::after(Index::ZERO, Epoch::ZERO);
        for (_, Record::Entries { run: entries }) in records {
            log.append(entries);
        }
        Ok(Self { node, log, commit_index: Index::ZERO })
    }

    fn handle(&mut self, _: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            Input::Start => {
                let voter =
                    Member { node: self.node, disk: DiskId::default(), context: Bytes::new() };
                effects.emit(Event::MembersChanged {
                    index: Index::ZERO,
                    members: Box::new(Membership { voters: vec![voter], ..Membership::default() }),
                });
                effects.emit(Event::LeaderChanged { epoch: EPOCH, leader: Some(self.node) });
            }
            Input::Request(Request::Propose { token, commands }) => {
                let entries = commands.place(self.log.next_place(EPOCH));
                if let Some(token) = token {
                    effects.emit(Event::Appended { token, first: entries.first(), epoch: EPOCH });
                }
                effects.persist(Record::Entries { run: entries.clone() });
                self.log.append(entries);
            }
            Input::Request(Request::Read { token }) => {
                effects.emit(Event::ReadReady { token, index: self.log.last() })
            }
            _ => {}
        }
    }

    fn flush(&mut self, _: Time, effects: &mut Effects<Self>) {
        let last_index = self.log.last();
        if last_index > self.commit_index {
            self.log.each(self.commit_index.next(), last_index, |entries| {
                effects.emit(Event::Committed(entries.clone()));
            });
            self.commit_index = last_index;
        }
    }

    fn status(&self) -> Index {
        self.commit_index
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// The service does not recognize a call that it has already executed.
    ForgetsCalls,
    /// Every tenth response is lost.
    LosesResponses,
}

/// The usual service behind a layer in which a bug may be planted.
struct FaultyService {
    service: LogService<KeyValue>,
    bug: Option<Bug>,
    /// Numbers the calls of all incarnations of the node.
    call_counter: u64,
    response_count: u64,
}

impl FaultyService {
    /// Drops some of the responses after the first `earlier_response_count`.
    fn drop_responses(&mut self, earlier_response_count: usize, out: &mut Outbox<OneNode>) {
        if self.bug != Some(Bug::LosesResponses) {
            return;
        }
        for response in out.answers.split_off(earlier_response_count) {
            self.response_count += 1;
            if !self.response_count.is_multiple_of(10) {
                out.answers.push(response);
            }
        }
    }
}

impl Service<OneNode> for FaultyService {
    fn only_reads(&self, call: &Call) -> bool {
        <LogService<KeyValue> as Service<OneNode>>::only_reads(&self.service, call)
    }

    fn call(&mut self, now: Time, mut call: Call, out: &mut Outbox<OneNode>) {
        self.call_counter += 1;
        // Zero opens a session.
        if self.bug == Some(Bug::ForgetsCalls) && call.sequence > Sequence(0) {
            call.sequence = Sequence(self.call_counter);
        }
        let earlier_response_count = out.answers.len();
        self.service.call(now, call, out);
        self.drop_responses(earlier_response_count, out);
    }

    fn event(&mut self, now: Time, event: Event, out: &mut Outbox<OneNode>) {
        let earlier_response_count = out.answers.len();
        self.service.event(now, event, out);
        self.drop_responses(earlier_response_count, out);
    }
}

/// The checks of the clients' histories suffice here.
#[derive(Clone)]
struct NoInvariants;

impl Invariants<OneNode> for NoInvariants {
    const PROPERTIES: &'static [&'static str] = &[];

    fn new(_: &NodeId) -> Self {
        Self
    }
    fn durable(&mut self, _: NodeId, _: &Record) -> Result<(), Violation> {
        Ok(())
    }
    fn sent(&mut self, _: NodeId, _: &Message) -> Result<(), Violation> {
        Ok(())
    }
    fn told(&mut self, _: NodeId, _: &Event) -> Result<(), Violation> {
        Ok(())
    }
    fn stepped(&mut self, _: NodeId, _: &OneNode) -> Result<(), Violation> {
        Ok(())
    }
    fn judged(&self) -> &[u64] {
        &[]
    }
}

impl Algorithm for OneNode {
    const NAME: &'static str = "onenode";
    const CONTRACT: Contract = Contract::ReplicatedLog;
    type Options = Option<Bug>;
    type Service = FaultyService;
    type Invariants = NoInvariants;

    fn config(_: &Option<Bug>, _: &Members, node: NodeId) -> Result<NodeId, String> {
        Ok(node)
    }
    fn service(bug: &Option<Bug>, _: &Members, node: NodeId, boot: Boot) -> FaultyService {
        FaultyService {
            service: LogService::new(node, KeyValue::default(), Limits::default()),
            bug: *bug,
            call_counter: u64::from(boot.0) << 32,
            response_count: 0,
        }
    }
    fn draw(_: &Members, _: &mut dyn FnMut(RangeInclusive<u64>) -> u64) -> Option<Bug> {
        None
    }
    fn leader(&self) -> Option<NodeId> {
        Some(self.node)
    }
}

fn single_node_settings() -> Settings {
    Settings { nodes: Some(1), ..Settings::default() }
}

/// The property by which the first of 100 seeds finds the bug.
fn violated_property(bug: Bug) -> &'static str {
    let plant_bug = |options: &mut Option<Bug>| *options = Some(bug);
    let violation = first_violation::<OneNode>(0..100, &single_node_settings(), &plant_bug);
    println!("{bug:?}: {violation:?}");
    violation.expect("it survives 100 seeds").1
}

#[test]
fn a_correct_service_passes() {
    hold::<OneNode>(tier_seeds(0..300), &single_node_settings(), &|_| {});
}

/// A client whose response was lost retries its call, as sessions do on real nodes.
#[test]
fn a_service_that_executes_retried_calls_twice_is_found() {
    assert_eq!(violated_property(Bug::ForgetsCalls), "linearizability");
}

/// The clients still make progress, because they continue after the timeout.
#[test]
fn a_service_that_sometimes_does_not_respond_is_found() {
    assert_eq!(violated_property(Bug::LosesResponses), "answers");
}
