//! Compares the cost of a command under `Node` with that under a bare `Stepper`:
//! `cargo run --release -p bench --example node_cost [PAIRS]`.
//!
//! Three nodes share one thread. Both drivers encode their messages, keep timers, and write the
//! same records to a `MemoryStore`. Neither compacts. The ratio is the median of alternating runs.

use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, Input, Lsn, Members, NodeId, Outlet, Stepper, Time, Timers, Token, Wire,
    contract::{atomic_commit, register, replicated_log},
    log::{Commands, EntryKind},
    node::{EventOf, LogEvent, MemoryStore, Node, NodeOptions, NodeProtocol, Store as _},
};
use std::{
    collections::VecDeque,
    hint::black_box,
    time::{Duration, Instant},
};

const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const COMMAND_COUNT: u64 = 256;
const PAYLOAD: &[u8] = &[7; 64];

type Network = Vec<(NodeId, NodeId, Bytes)>;

/// One workload for both drivers. The event handlers return the number of completed commands.
trait Workload<P: NodeProtocol> {
    fn request(command_number: u64) -> P::Request;
    fn on_event(event: P::Event, respond: impl FnMut(P::Request)) -> u64;
    fn submit(node: &mut Node<P, MemoryStore>, command_number: u64);
    fn on_node_event(event: EventOf<P>, node: &mut Node<P, MemoryStore>) -> u64;
}

/// With `TRACKED`, each command has a token. Only `Node` matches tokens with committed entries.
struct Appends<const TRACKED: bool>;

impl<P, const TRACKED: bool> Workload<P> for Appends<TRACKED>
where
    P: Algorithm<Request = replicated_log::Request, Event = replicated_log::Event>,
{
    fn request(command_number: u64) -> P::Request {
        replicated_log::Request::Propose {
            token: TRACKED.then_some(Token(command_number)),
            commands: Commands::one(PAYLOAD),
        }
    }
    fn on_event(event: P::Event, _: impl FnMut(P::Request)) -> u64 {
        match event {
            replicated_log::Event::Committed(entries) if entries.kind() == EntryKind::Command => {
                entries.iter().map(apply).sum()
            }
            _ => 0,
        }
    }
    fn submit(node: &mut Node<P, MemoryStore>, command_number: u64) {
        match TRACKED {
            true => node.propose(Token(command_number), PAYLOAD),
            false => node.propose_batch(Commands::one(PAYLOAD)),
        }
    }
    fn on_node_event(event: LogEvent, _: &mut Node<P, MemoryStore>) -> u64 {
        match event {
            LogEvent::Committed { commands, .. } => commands.iter().map(apply).sum(),
            _ => 0,
        }
    }
}

fn apply(command: &[u8]) -> u64 {
    black_box(command);
    1
}

struct Writes;

impl Workload<paxos::Paxos> for Writes {
    fn request(command_number: u64) -> register::Request {
        let instance = register::Instance {
            key: command_number.to_be_bytes().to_vec().into(),
            version: register::Version(1),
        };
        register::Request::Propose { token: Token(command_number), instance, value: PAYLOAD.into() }
    }
    fn on_event(event: register::Event, _: impl FnMut(register::Request)) -> u64 {
        matches!(event, register::Event::Chosen { token: Some(_), .. }).into()
    }
    fn submit(node: &mut paxos::Node<MemoryStore>, command_number: u64) {
        node.request(Self::request(command_number));
    }
    fn on_node_event(event: register::Event, _: &mut paxos::Node<MemoryStore>) -> u64 {
        Self::on_event(event, drop)
    }
}

struct Transactions;

impl<P> Workload<P> for Transactions
where
    P: Algorithm<Request = atomic_commit::Request, Event = atomic_commit::Event>,
{
    fn request(command_number: u64) -> P::Request {
        atomic_commit::Request::Begin {
            token: Token(command_number),
            work: MEMBERS.map(|id| (id, PAYLOAD.into())).into(),
        }
    }
    fn on_event(event: P::Event, mut respond: impl FnMut(P::Request)) -> u64 {
        use atomic_commit::{Event, Kept, Outcome, Request, Vote};
        match event {
            Event::Prepare { transaction, work } => {
                respond(Request::Vote { transaction, vote: Vote::Yes { redo: work } })
            }
            Event::Commit { transaction, .. } => {
                respond(Request::Done { transaction, kept: Kept::Resource })
            }
            Event::Ended { outcome, .. } => return (outcome == Outcome::Commit).into(),
            _ => {}
        }
        0
    }
    fn submit(node: &mut Node<P, MemoryStore>, command_number: u64) {
        node.request(<Self as Workload<P>>::request(command_number));
    }
    fn on_node_event(event: P::Event, node: &mut Node<P, MemoryStore>) -> u64 {
        <Self as Workload<P>>::on_event(event, |request| node.request(request))
    }
}

trait Driver<P: NodeProtocol> {
    fn start(id: NodeId) -> Self;
    fn known_leader(&self) -> Option<NodeId>;
    fn submit<W: Workload<P>>(&mut self, command_number: u64);
    fn deliver(&mut self, from: NodeId, message: Bytes);
    /// Steps if there is anything to do, and returns the number of completed commands.
    fn poll<W: Workload<P>>(&mut self, now: Duration, network: &mut Network) -> Option<u64>;
}

impl<P: NodeProtocol> Driver<P> for Node<P, MemoryStore> {
    fn start(id: NodeId) -> Self {
        let mut options = NodeOptions::from(P::Options::default());
        options.compact_bytes = u64::MAX;
        Self::create(id, &MEMBERS, MemoryStore::new(), options).expect("a blank store")
    }
    fn known_leader(&self) -> Option<NodeId> {
        self.leader()
    }
    fn submit<W: Workload<P>>(&mut self, command_number: u64) {
        W::submit(self, command_number);
    }
    fn deliver(&mut self, from: NodeId, message: Bytes) {
        self.receive(from, message);
    }
    fn poll<W: Workload<P>>(&mut self, now: Duration, network: &mut Network) -> Option<u64> {
        self.deadline().filter(|deadline| *deadline <= now)?;
        let (id, mut completed_count) = (self.id(), 0);
        let send = |to, bytes: &[u8]| network.push((id, to, Bytes::copy_from_slice(bytes)));
        self.step(now, send).expect("memory does not fail");
        while let Some(event) = self.next_event() {
            completed_count += W::on_node_event(event, self);
        }
        Some(completed_count)
    }
}

struct BareDriver<P: Algorithm> {
    id: NodeId,
    protocol: P,
    stepper: Stepper<P>,
    timers: Timers<P::Timer>,
    inputs: Vec<Input<P>>,
    events: VecDeque<P::Event>,
    store: MemoryStore,
    block: Vec<u8>,
    block_count: u64,
    message: Vec<u8>,
}

struct Output<'a, E> {
    id: NodeId,
    buffer: &'a mut Vec<u8>,
    network: &'a mut Network,
    events: &'a mut VecDeque<E>,
}

impl<M: Wire, E> Outlet<M, E> for Output<'_, E> {
    fn message(&mut self, to: NodeId, message: M) {
        self.buffer.clear();
        message.encode(self.buffer);
        self.network.push((self.id, to, Bytes::copy_from_slice(self.buffer)));
    }
    fn event(&mut self, event: E) {
        self.events.push_back(event);
    }
    fn release(&mut self, _: Lsn) {}
}

impl<P: NodeProtocol> Driver<P> for BareDriver<P> {
    fn start(id: NodeId) -> Self {
        let members = Members::new(MEMBERS).expect("distinct members");
        let config = P::config(&P::Options::default(), &members, id).expect("valid defaults");
        Self {
            id,
            protocol: P::recover(config, Boot(1), []).expect("a blank store"),
            stepper: Stepper::new(Lsn::ZERO),
            timers: Timers::default(),
            inputs: vec![Input::Start],
            events: VecDeque::new(),
            store: MemoryStore::new(),
            block: Vec::new(),
            block_count: 0,
            message: Vec::new(),
        }
    }
    fn known_leader(&self) -> Option<NodeId> {
        self.protocol.leader()
    }
    fn submit<W: Workload<P>>(&mut self, command_number: u64) {
        self.inputs.push(Input::Request(W::request(command_number)));
    }
    fn deliver(&mut self, from: NodeId, message: Bytes) {
        let message = Wire::decode(message).expect("a valid message");
        self.inputs.push(Input::Receive { from, message });
    }
    fn poll<W: Workload<P>>(&mut self, now: Duration, network: &mut Network) -> Option<u64> {
        let now = Time::ZERO + now;
        while let Some(timer) = self.timers.pop(now) {
            self.inputs.push(Input::Timer(timer));
        }
        self.inputs.first()?;
        let mut output =
            Output { id: self.id, buffer: &mut self.message, network, events: &mut self.events };
        while !self.inputs.is_empty() {
            self.stepper.step(&mut self.protocol, now, self.inputs.drain(..), &mut output);
            let (last_lsn, is_forced, records) = self.stepper.take_records();
            for record in records {
                let start = self.block.len();
                record.encode(&mut self.block);
                self.block.extend_from_slice(&(start as u32).to_le_bytes());
            }
            if is_forced {
                self.block_count += 1;
                self.store.append(self.block_count, &self.block).expect("memory does not fail");
                self.block.clear();
                self.inputs.push(Input::Durable(last_lsn));
            }
        }
        for (timer, delay) in self.stepper.take_timers() {
            match delay {
                Some(delay) if self.id == NodeId(1) => self.timers.set(timer, now + *delay.start()),
                Some(delay) => self.timers.set(timer, now + *delay.end()),
                None => self.timers.cancel(timer),
            }
        }
        let mut completed_count = 0;
        while let Some(event) = self.events.pop_front() {
            completed_count +=
                W::on_event(event, |request| self.inputs.push(Input::Request(request)));
        }
        Some(completed_count)
    }
}

/// Nanoseconds per command, summed over the three nodes.
fn measure<P: NodeProtocol, W: Workload<P>, D: Driver<P>>(batch_size: u64) -> f64 {
    let (mut nodes, mut network) = (MEMBERS.map(D::start), Network::new());
    let (mut now, mut completed_counts) = (Duration::ZERO, [0; 3]);
    let mut settle = |nodes: &mut [D; 3], elapsed| {
        now += elapsed;
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            for (node, completed_count) in nodes.iter_mut().zip(&mut completed_counts) {
                if let Some(count) = node.poll::<W>(now, &mut network) {
                    (*completed_count, is_busy) = (*completed_count + count, true);
                }
            }
            for (from, to, message) in network.drain(..) {
                nodes[usize::from(to.0) - 1].deliver(from, message);
            }
        }
    };
    (0..100).for_each(|_| settle(&mut nodes, Duration::from_millis(10)));
    let leader_index = nodes[0].known_leader().map_or(0, |id| usize::from(id.0) - 1);
    let time_commands = |first_command_number: u64| {
        let start = Instant::now();
        for command_number in first_command_number..first_command_number + COMMAND_COUNT {
            nodes[leader_index].submit::<W>(command_number);
            if (command_number + 1).is_multiple_of(batch_size) {
                settle(&mut nodes, Duration::from_micros(10));
            }
        }
        start.elapsed()
    };
    // The first run grows the buffers.
    let [_, elapsed] = [0, COMMAND_COUNT].map(time_commands);
    assert_eq!(completed_counts[leader_index], 2 * COMMAND_COUNT);
    elapsed.as_nanos() as f64 / COMMAND_COUNT as f64
}

fn compare<P: NodeProtocol, W: Workload<P>>(method_name: &str, pair_count: usize) {
    for batch_size in [1, 64] {
        let measure_pair = |_| {
            (
                measure::<P, W, BareDriver<P>>(batch_size),
                measure::<P, W, Node<P, MemoryStore>>(batch_size),
            )
        };
        let mut timing_pairs: Vec<_> = (0..pair_count).map(measure_pair).collect();
        timing_pairs.sort_by(|a, b| (a.1 / a.0).total_cmp(&(b.1 / b.0)));
        let (bare_ns, node_ns) = timing_pairs[pair_count / 2];
        println!(
            "{:<11}{method_name:<14}{batch_size:>8}{bare_ns:>12.0}{node_ns:>9.0}{:>7.2}",
            P::NAME,
            node_ns / bare_ns
        );
    }
}

fn main() {
    let Ok(pair_count @ 1..) =
        std::env::args().nth(1).map_or(Ok(201), |pair_count| pair_count.parse::<usize>())
    else {
        eprintln!("error: the argument must be a positive number of pairs of runs");
        std::process::exit(2);
    };
    println!("protocol   call          per step  Stepper ns  Node ns  ratio");
    compare::<raft::Raft, Appends<true>>("propose", pair_count);
    compare::<raft::Raft, Appends<false>>("propose_batch", pair_count);
    compare::<multipaxos::MultiPaxos, Appends<true>>("propose", pair_count);
    compare::<multipaxos::MultiPaxos, Appends<false>>("propose_batch", pair_count);
    compare::<paxos::Paxos, Writes>("request", pair_count);
    compare::<twophase::TwoPhase, Transactions>("request", pair_count);
    compare::<threephase::ThreePhase, Transactions>("request", pair_count);
}
