//! Tests of the model checker's adapter. On a protocol for a single vote it visits the expected states, and
//! finds every planted bug.
#![cfg(feature = "model")]

use consensus_core::model::{Bounds, Exploration, World};
use consensus_core::service::{Answer, Call, Outbox, Service};
use consensus_core::{
    Algorithm, Boot, Contract, Early, Effects, Input, Invariants, Lsn, Members, NodeId, Protocol,
    RecoverError, Tally, Time, Violation, codec, majority,
};
use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

/// How an election can go wrong.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Fault {
    #[default]
    None,
    /// A vote is sent before it is on disk.
    SendsEarly,
    /// A vote is never written.
    Volatile,
    /// A vote is two records, of which only the second names the candidate.
    Torn,
    /// Each response is counted as a different voter's.
    CountsTwice,
    /// A second vote of one voter panics.
    Panics,
    /// A vote may be released although it was not rewritten.
    ReleasesEarly,
    /// A node that has written its vote sends it four times, and panics.
    PanicsWhileSending,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Message {
    Ask {},
    Vote {},
}
codec! { Message version 1 { 1 since 1 Control => Ask {}, 2 since 1 Control => Vote {} } }

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Record {
    Begin {},
    Voted { candidate: NodeId },
}
codec! { Record version 1 { 1 since 1 Control => Begin {}, 2 since 1 Control => Voted { candidate } } }

/// Elects one node, once: every node votes for the first candidate that asks.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Election {
    config: Config,
    voted_for: Option<NodeId>,
    voters: Tally,
    response_count: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Config {
    node: NodeId,
    members: Members,
    fault: Fault,
}

/// The request to stand for election.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Campaign;

/// This node is elected.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Elected;

impl Protocol for Election {
    type Config = Config;
    type Message = Message;
    type Record = Record;
    type Request = Campaign;
    type Event = Elected;
    type Timer = ();
    type Status = ();

    fn recover(
        config: Config,
        _: Boot,
        records: impl IntoIterator<Item = (Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        let mut records = records.into_iter().peekable();
        let mut voted_for = None;
        while let Some((lsn, record)) = records.next() {
            match record {
                Record::Begin {} if records.peek().is_none() => {
                    return Err(RecoverError { lsn, reason: "a vote for nobody" });
                }
                Record::Begin {} => {}
                Record::Voted { candidate } => voted_for = Some(candidate),
            }
        }
        Ok(Self { config, voted_for, voters: Tally::EMPTY, response_count: 0 })
    }

    fn handle(&mut self, _: Time, input: Input<Self>, effects: &mut Effects<Self>) {
        match input {
            Input::Request(Campaign) | Input::Timer(()) => {
                self.config.members.iter().for_each(|node| effects.send(node, Message::Ask {}));
                effects.set_timer((), Duration::ZERO..=Duration::ZERO);
            }
            Input::Reclaim(before_lsn) => {
                if let Some(candidate) = self.voted_for
                    && self.config.fault != Fault::ReleasesEarly
                {
                    effects.persist_lazily(Record::Voted { candidate });
                }
                effects.release(before_lsn);
            }
            Input::Receive { from, message: Message::Ask {} } => self.on_ask(from, effects),
            Input::Durable(_) => {
                assert!(self.config.fault != Fault::PanicsWhileSending, "written");
            }
            Input::Receive { from, message: Message::Vote {} } => {
                let is_new = self.voters.add(&self.config.members, from);
                assert!(is_new || self.config.fault != Fault::Panics, "asked once");
                let vote_count = if self.config.fault == Fault::CountsTwice {
                    self.response_count += 1;
                    self.response_count
                } else {
                    self.voters.count()
                };
                if vote_count == majority(self.config.members.count()) {
                    effects.emit(Elected);
                }
            }
            _ => {}
        }
    }

    fn flush(&mut self, _: Time, _: &mut Effects<Self>) {}

    fn status(&self) {}
}

impl Election {
    fn on_ask(&mut self, candidate: NodeId, effects: &mut Effects<Self>) {
        if self.voted_for.is_none() {
            self.voted_for = Some(candidate);
            match self.config.fault {
                Fault::Volatile => {}
                Fault::Torn => {
                    effects.persist(Record::Begin {});
                    effects.persist(Record::Voted { candidate });
                }
                _ => {
                    effects.persist(Record::Voted { candidate });
                }
            }
        }
        if self.voted_for == Some(candidate) {
            if self.config.fault == Fault::SendsEarly {
                effects.send_early(candidate, Message::Vote {}, Early::Campaign);
                return;
            }
            let send_count = match self.config.fault {
                Fault::PanicsWhileSending => 4,
                _ => 1,
            };
            (0..send_count).for_each(|_| effects.send(candidate, Message::Vote {}));
        }
    }
}

/// There is one winner, and every node's disk holds one vote.
#[derive(Clone, Default)]
struct OneWinner {
    candidate_by_voter: BTreeMap<NodeId, NodeId>,
    winner: Option<NodeId>,
}

impl Invariants<Election> for OneWinner {
    const PROPERTIES: &'static [&'static str] = &["one winner", "one vote a node"];

    fn new(_: &Config) -> Self {
        Self::default()
    }

    fn durable(&mut self, node: NodeId, record: &Record) -> Result<(), Violation> {
        if let Record::Voted { candidate } = record
            && *self.candidate_by_voter.entry(node).or_insert(*candidate) != *candidate
        {
            return Err(Violation {
                property: "one vote a node",
                detail: format!("node {node} votes again"),
            });
        }
        Ok(())
    }

    fn sent(&mut self, _: NodeId, _: &Message) -> Result<(), Violation> {
        Ok(())
    }

    fn told(&mut self, node: NodeId, _: &Elected) -> Result<(), Violation> {
        let first_winner = *self.winner.get_or_insert(node);
        if first_winner == node {
            return Ok(());
        }
        Err(Violation {
            property: "one winner",
            detail: format!("nodes {first_winner} and {node}"),
        })
    }

    fn stepped(&mut self, _: NodeId, _: &Election) -> Result<(), Violation> {
        Ok(())
    }

    fn judged(&self) -> &[u64] {
        &[]
    }
}

struct NoService;

impl Service<Election> for NoService {
    fn call(&mut self, _: Time, call: Call, out: &mut Outbox<Election>) {
        out.answer(call.id, Answer::Unknown);
    }
    fn event(&mut self, _: Time, _: Elected, _: &mut Outbox<Election>) {}
}

impl Algorithm for Election {
    const NAME: &'static str = "election";
    const CONTRACT: Contract = Contract::Register;
    type Options = Fault;
    type Service = NoService;
    type Invariants = OneWinner;

    fn config(fault: &Fault, members: &Members, node: NodeId) -> Result<Config, String> {
        Ok(Config { node, members: members.clone(), fault: *fault })
    }
    fn service(_: &Fault, _: &Members, _: NodeId, _: Boot) -> NoService {
        NoService
    }
    fn draw(_: &Members, _: &mut dyn FnMut(RangeInclusive<u64>) -> u64) -> Fault {
        Fault::None
    }
    fn leader(&self) -> Option<NodeId> {
        None
    }
}

fn explore(fault: Fault, bounds: Bounds) -> Exploration {
    let members = Members::new([1, 2, 3].map(NodeId)).expect("three nodes are a cluster");
    World::<Election>::new(&fault, &members, bounds)
        .expect("every fault fits")
        .ask(NodeId(1), Campaign)
        .ask(NodeId(2), Campaign)
        .sometimes("one is elected", |state| state.told().any(|(node, _)| node == NodeId(1)))
        .sometimes("the other is elected", |state| state.told().any(|(node, _)| node == NodeId(2)))
        .sometimes("a vote survives a crash", |state| {
            state.crashes() > 0
                && state.nodes().any(|(_, node)| node.boot().0 > 1 && node.records().count() > 0)
        })
        .explore()
}

const ONE_CRASH: Bounds = Bounds {
    crashes: 1,
    alarms: 0,
    reclaims: 0,
    messages: usize::MAX,
    repeats: 0,
    transitions: 1_000_000,
};

#[track_caller]
fn assert_bug_found(fault: Fault, bounds: Bounds, property: &str) {
    let report = explore(fault, bounds);
    let counterexample = report.counterexample.expect("the fault is found");
    assert_eq!(counterexample.violation.property, property);
    let step_count = counterexample.steps.len();
    assert!((2..=14).contains(&step_count), "{counterexample}");
}

#[test]
fn a_correct_election_is_fully_explored_and_reaches_every_goal() {
    let report = explore(Fault::None, ONE_CRASH);
    eprintln!("one crash: {report}");
    assert!(report.exhausted && report.unreached.is_empty(), "{report}");
    assert!(report.states > 5_000, "{report}");
}

#[test]
fn duplicate_messages_violate_nothing() {
    let bounds = Bounds { crashes: 0, repeats: 1, ..ONE_CRASH };
    let report = explore(Fault::None, bounds);
    eprintln!("one repeat: {report}");
    assert!(report.exhausted, "{report}");
    assert_eq!(report.unreached, ["a vote survives a crash"]);
    assert!(report.states > 100, "{report}");
}

#[test]
fn crash_states_are_unreached_without_crashes() {
    let bounds = Bounds { crashes: 0, ..ONE_CRASH };
    assert_eq!(explore(Fault::None, bounds).unreached, ["a vote survives a crash"]);
    // Sending votes early breaks nothing without crashes.
    assert!(explore(Fault::SendsEarly, bounds).exhausted);
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_vote_sent_before_it_is_on_disk_elects_two() {
    assert_bug_found(Fault::SendsEarly, ONE_CRASH, "one winner");
}

#[test]
fn a_vote_never_written_elects_two() {
    assert_bug_found(Fault::Volatile, ONE_CRASH, "one winner");
}

#[test]
fn records_that_belong_together_are_torn_apart_by_a_crash() {
    assert_bug_found(Fault::Torn, ONE_CRASH, "every prefix of the records is a legal state");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_vote_counted_twice_is_found_only_if_messages_repeat() {
    let bounds = Bounds { crashes: 0, ..ONE_CRASH };
    assert!(explore(Fault::CountsTwice, bounds).exhausted);
    let bounds_with_duplicates = Bounds { repeats: 1, ..bounds };
    assert_bug_found(Fault::CountsTwice, bounds_with_duplicates, "one winner");
}

#[test]
fn a_panic_is_a_violation_with_a_trace() {
    let bounds = Bounds { crashes: 0, alarms: 1, ..ONE_CRASH };
    assert!(explore(Fault::Panics, Bounds { alarms: 0, ..bounds }).exhausted);
    assert_bug_found(Fault::Panics, bounds, "no assertion fails");
}

/// States with more messages are pruned, and the panic occurs in a step that leads to such a state.
#[test]
fn a_panic_in_the_step_that_leaves_the_bounds_is_found() {
    let bounds = Bounds { crashes: 0, messages: 3, ..ONE_CRASH };
    assert!(explore(Fault::None, bounds).exhausted);
    assert_bug_found(Fault::PanicsWhileSending, bounds, "no assertion fails");
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_vote_released_before_it_is_rewritten_elects_two() {
    let bounds = Bounds { reclaims: 1, ..ONE_CRASH };
    assert!(explore(Fault::None, bounds).exhausted);
    assert_bug_found(Fault::ReleasesEarly, bounds, "one vote a node");
}

#[test]
fn an_exploration_cut_short_is_not_exhausted() {
    let report = explore(Fault::None, Bounds { transitions: 500, ..ONE_CRASH });
    assert!(!report.exhausted && report.counterexample.is_none());
}
