//! Long work: over a slow link, without an answer, and too much of it.

use crate::presumptions::cluster;
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Boot, ClientId, Input, Lsn, Members, NodeId, Outlet, Protocol as _, Sequence,
    Stepper, Time, Token, Wire as _,
    contract::atomic_commit::{AbortReason, Event, Kept, Outcome, Request, Vote},
    kv::encode,
    service::{
        Answer, Call, CallId, Outbox, Refusal, Service as _,
        external::{Ask, ExternalService, NoResource},
    },
    sim::manual_cluster::first,
};
use std::{collections::BTreeMap, time::Duration};
use twophase::{Message, Options, Timer, TwoPhase};

/// Of a byte on each link: 8 Mbit/s.
const BYTE: Duration = Duration::from_micros(1);

/// 1 MiB for each node.
fn work(nodes: &[u16]) -> Vec<(NodeId, Bytes)> {
    let work = Bytes::from(vec![7; 1 << 20]);
    let parts = nodes.iter().map(|node| (NodeId(*node), work.clone()));
    parts.collect()
}

#[derive(Default)]
struct Out {
    messages: Vec<(NodeId, Message)>,
    events: Vec<Event>,
}

impl Outlet<Message, Event> for Out {
    fn message(&mut self, to: NodeId, message: Message) {
        self.messages.push((to, message));
    }
    fn event(&mut self, event: Event) {
        self.events.push(event);
    }
    fn release(&mut self, _: Lsn) {}
}

struct Node {
    protocol: TwoPhase,
    stepper: Stepper<TwoPhase>,
    timers: BTreeMap<Timer, Time>,
}

/// Three nodes whose writes are durable immediately. Each link sends one message at a time.
struct Network {
    now: Time,
    nodes: BTreeMap<NodeId, Node>,
    /// By arrival: from, to, and the message.
    flights: BTreeMap<(Time, usize), (NodeId, NodeId, Message)>,
    sent: usize,
    /// When each link has sent what it has.
    free: BTreeMap<(NodeId, NodeId), Time>,
    /// Messages with work.
    copies: usize,
    ended: Vec<Outcome>,
}

impl Network {
    fn start() -> Self {
        let members = Members::new((1..=3).map(NodeId)).expect("distinct nodes");
        let node = |id| {
            let config = TwoPhase::config(&Options::default(), &members, id);
            let config = config.expect("valid options");
            let node = Node {
                protocol: TwoPhase::recover(config, Boot(1), []).expect("an empty disk"),
                stepper: Stepper::new(Lsn::ZERO),
                timers: BTreeMap::new(),
            };
            (id, node)
        };
        let mut network = Self {
            now: Time::ZERO,
            nodes: members.iter().map(node).collect(),
            flights: BTreeMap::new(),
            sent: 0,
            free: BTreeMap::new(),
            copies: 0,
            ended: Vec::new(),
        };
        for node in 1..=3 {
            network.input(NodeId(node), Input::Start);
        }
        network
    }

    fn input(&mut self, at: NodeId, input: Input<TwoPhase>) {
        let mut out = Out::default();
        let node = self.nodes.get_mut(&at).expect("one of the three");
        let (protocol, stepper) = (&mut node.protocol, &mut node.stepper);
        stepper.settle(protocol, self.now, [input], &mut out, |_, _| {});
        for (timer, after) in stepper.take_timers() {
            match after {
                Some(after) => node.timers.insert(timer, self.now + *after.start()),
                None => node.timers.remove(&timer),
            };
        }
        for (to, message) in out.messages {
            self.send(at, to, message);
        }
        for event in out.events {
            let request = match event {
                Event::Prepare { transaction, .. } => {
                    let vote = Vote::Yes { redo: Bytes::new() };
                    Request::Vote { transaction, vote }
                }
                Event::Commit { transaction, .. } | Event::Abort { transaction } => {
                    let kept = Kept::Resource;
                    Request::Done { transaction, kept }
                }
                Event::Ended { outcome, .. } => {
                    self.ended.push(outcome);
                    continue;
                }
                _ => continue,
            };
            self.input(at, Input::Request(request));
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        let has_work = matches!(
            message,
            Message::Prepare { .. } | Message::CommitOnePhase { .. }
        );
        self.copies += usize::from(has_work);
        self.sent += 1;
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let free = self.free.entry((from, to)).or_default();
        *free = self.now.max(*free) + BYTE * bytes.len() as u32;
        let flight = (from, to, message);
        self.flights.insert((*free, self.sent), flight);
    }

    /// Lets the next message arrive, or the next timer expire.
    fn step(&mut self) {
        let mut timers = Vec::new();
        for (node, it) in &self.nodes {
            timers.extend(it.timers.iter().map(|(timer, at)| (*at, *node, *timer)));
        }
        let expires = timers.into_iter().min();
        let arrives = self.flights.first_key_value().map(|((at, _), _)| *at);
        if let Some((at, node, timer)) = expires
            && arrives.is_none_or(|arrives| at < arrives)
        {
            self.now = at;
            let expired = self.nodes.get_mut(&node).expect("one of the three");
            expired.timers.remove(&timer);
            self.input(node, Input::Timer(timer));
        } else {
            let flight = self.flights.pop_first();
            let ((at, _), (from, to, message)) = flight.expect("something goes on");
            self.now = at;
            self.input(to, Input::Receive { from, message });
        }
    }
}

/// The work of each transaction takes a second on the wire. Copies of it would hold up the next one, until none is committed
/// any more.
#[test]
fn long_transactions_in_a_row_commit_over_a_slow_link() {
    for participants in [&[2][..], &[2, 3]] {
        let mut network = Network::start();
        for round in 1..=10 {
            let (token, work) = (Token(round), work(participants));
            let begin = Request::Begin { token, work };
            let ended = network.ended.len();
            network.input(NodeId(1), Input::Request(begin));
            while network.ended.len() == ended {
                network.step();
            }
        }
        assert_eq!(network.ended, [Outcome::Commit; 10]);
        assert_eq!(network.copies, 10 * participants.len());
    }
}

#[test]
fn long_work_is_sent_again_once() {
    let mut c = cluster(3, &Options::default());
    let (token, work) = (Token(1), work(&[2, 3]));
    c.ask(1, Request::Begin { token, work });
    while c.answer(1).is_none() {
        c.expire(1, Timer::Votes(first(1)));
    }
    let reason = AbortReason::Timeout { node: NodeId(2) };
    assert_eq!(c.answer(1), Some((Outcome::Abort, reason)));
    let sent = c.network.iter().filter(|(_, to, _)| *to == 2);
    let copies = sent.filter(|(.., message)| matches!(message, Message::Prepare { .. }));
    assert_eq!(copies.count(), 2);
}

/// The participant is greeted until it answers, and gets the work then.
#[test]
fn long_work_is_sent_again_when_a_lost_connection_is_back() {
    let lost = NodeId(2);
    for participants in [&[2][..], &[2, 3]] {
        let mut network = Network::start();
        let (token, work) = (Token(1), work(participants));
        let begin = Request::Begin { token, work };
        network.input(NodeId(1), Input::Request(begin));
        while network.copies < participants.len() {
            network.step();
        }
        let flights = &mut network.flights;
        flights.retain(|_, (from, to, _)| *from != lost && *to != lost);
        network.free.clear();
        network.input(NodeId(1), Input::Unreachable(lost));
        while network.ended.is_empty() {
            network.step();
        }
        assert_eq!(network.ended, [Outcome::Commit]);
        assert_eq!(network.copies, participants.len() + 1);
        // The work takes 1,050 ms on the wire.
        assert!(network.now < Time::ZERO + Duration::from_millis(1_300));
    }
}

/// The vote was in flight when the connection was lost.
#[test]
fn long_work_is_not_sent_again_to_a_participant_that_votes() {
    let mut c = cluster(3, &Options::default());
    let (token, work) = (Token(1), work(&[2, 3]));
    c.ask(1, Request::Begin { token, work });
    c.deliver_to(2);
    c.input(1, Input::Unreachable(NodeId(2)));
    c.deliver_to(1);
    assert!(c.network.iter().all(|(_, to, _)| *to == 3));
}

/// Each waits in memory until its client has an answer, or gives up.
#[test]
fn a_burst_of_long_work_is_refused() {
    let mut service = ExternalService::new(None, NoResource::default(), 65_536, 1);
    let mut out = Outbox::<TwoPhase>::default();
    let work = work(&[2, 3]);
    let body = encode(&Ask::Begin { work });
    let call = |id| Call {
        id: CallId(id),
        client: ClientId(1),
        sequence: Sequence(id),
        body: body.clone(),
    };
    for id in 1..=32 {
        service.call(Time::ZERO, call(id), &mut out);
    }
    assert_eq!((out.requests.len(), out.answers.len()), (32, 0));
    service.call(Time::ZERO, call(33), &mut out);
    let busy = Answer::Refused(Refusal::Busy);
    assert_eq!(out.answers, [(CallId(33), busy)]);
    // No end of it may ever be reported: its coordinator may have moved to another machine.
    service.abandon(Time::ZERO, CallId(1), &mut out);
    service.call(Time::ZERO, call(34), &mut out);
    assert_eq!((out.requests.len(), out.answers.len()), (33, 1));
}
