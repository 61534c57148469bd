//! X10: a member with a valid certificate sends messages that no correct node would send. None of them makes
//! another node panic, overflow or hang in a decoder.
//!
//! Messages of a real run are recorded, together with states of all nodes. In each message every
//! byte, and every number that may begin there, is replaced by extreme values. Each result that
//! still decodes is delivered to some of the states, twice, from every other node and from a
//! non-member. The timers that this sets are fired as well.
#![allow(clippy::unwrap_used)]

use bench::{
    algorithms::{Registry as _, Shipped, Visitor},
    harness::Load,
};
use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, Effects, Gate, Input, Lsn, Members, NodeId, Outlet, Time, Wire as _,
    runtime::Runnable,
};
use rand::RngExt as _;
use rand_pcg::Pcg64;
use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

const RECORDING_STEPS: usize = 4000;
const MAX_RECORDED_STATES: usize = 150;
/// The number of messages that are recorded per kind.
const SAMPLES_PER_KIND: usize = 6;
/// Forged messages for each algorithm.
const FORGED_MESSAGE_COUNT: usize = 30_000;
/// A Raft follower stops with this panic when its leader replaces a committed entry. To accept the entry
/// would be worse, and a correct leader never does this.
const EXPECTED_PANIC: &str = "leader completeness: ";

struct Node<A: Algorithm> {
    id: NodeId,
    protocol: A,
    effects: Effects<A>,
    gate: Gate,
    durable_lsn: Option<Lsn>,
    last_lsn: Lsn,
    timers: Vec<(A::Timer, Duration)>,
}

struct Outputs<A: Algorithm> {
    messages: Vec<(NodeId, A::Message)>,
    events: Vec<A::Event>,
}

impl<A: Algorithm> Outlet<A::Message, A::Event> for Outputs<A> {
    fn message(&mut self, to: NodeId, message: A::Message) {
        self.messages.push((to, message));
    }
    fn event(&mut self, event: A::Event) {
        self.events.push(event);
    }
    fn release(&mut self, _: Lsn) {}
}

impl<A: Algorithm> Node<A> {
    fn new(id: NodeId, protocol: A, last_lsn: Lsn) -> Self {
        Self {
            id,
            protocol,
            effects: Effects::new(last_lsn),
            gate: Gate::new(last_lsn),
            durable_lsn: None,
            last_lsn,
            timers: Vec::new(),
        }
    }

    fn run_batch(&mut self, now: Time, input: Option<Input<A>>) -> Outputs<A> {
        let mut out = Outputs { messages: Vec::new(), events: Vec::new() };
        let durable_lsn = self.durable_lsn.take().map(Input::Durable);
        for input in durable_lsn.into_iter().chain(input) {
            self.protocol.handle(now, input, &mut self.effects);
        }
        self.protocol.flush(now, &mut self.effects);
        self.gate.admit(&mut self.effects, &mut out);
        if self.effects.has_records() {
            let (last_lsn, _, records) = self.effects.take_records();
            drop(records);
            self.gate.open(last_lsn, &mut self.effects, &mut out);
            (self.durable_lsn, self.last_lsn) = (Some(last_lsn), last_lsn);
        }
        for (timer, delay) in self.effects.take_timers() {
            self.timers.retain(|(pending_timer, _)| *pending_timer != timer);
            self.timers.extend(delay.map(|delay| (timer, *delay.start())));
        }
        out
    }
}

/// A recorded state: the node, how much of its log was durable, and which timers were set.
struct RecordedState<A: Algorithm> {
    id: NodeId,
    protocol: A,
    last_lsn: Lsn,
    timers: Vec<A::Timer>,
}

struct Recording<A: Algorithm> {
    states: Vec<RecordedState<A>>,
    messages: BTreeMap<&'static str, Vec<Vec<u8>>>,
    now: Time,
}

/// Three nodes that decide some commands, lose a message now and then, and handle their timers.
fn record<A: Algorithm, L: Load<A>>() -> Recording<A> {
    let members = Members::new((1..=3).map(NodeId)).unwrap();
    let start_node = |id| {
        let config = A::config(&A::Options::default(), &members, id).unwrap();
        Node::new(id, A::recover(config, Boot(1), []).unwrap(), Lsn::ZERO)
    };
    let mut nodes: Vec<Node<A>> = members.iter().map(start_node).collect();
    let mut inboxes: Vec<VecDeque<Input<A>>> = (0..3).map(|_| [Input::Start].into()).collect();
    let (mut load, mut proposed_count) = (L::new(3), 0);
    let mut recording =
        Recording { states: Vec::new(), messages: BTreeMap::new(), now: Time::ZERO };
    for step in 0..RECORDING_STEPS {
        let node_index = step % 3;
        let node = &mut nodes[node_index];
        let input = inboxes[node_index].pop_front();
        if input.is_some() || node.durable_lsn.is_some() {
            if node.durable_lsn.is_none()
                && step % 7 < 3
                && recording.states.len() < MAX_RECORDED_STATES
            {
                recording.states.push(RecordedState {
                    id: node.id,
                    protocol: node.protocol.clone(),
                    last_lsn: node.last_lsn,
                    timers: node.timers.iter().map(|(timer, _)| *timer).collect(),
                });
            }
            let (from, out) = (node.id, node.run_batch(recording.now, input));
            for (to, message) in out.messages {
                let mut bytes = Vec::new();
                message.encode(&mut bytes);
                let samples = recording.messages.entry(message.kind()).or_default();
                if samples.len() < SAMPLES_PER_KIND && !samples.contains(&bytes) {
                    samples.push(bytes);
                }
                if !step.is_multiple_of(41) {
                    inboxes[usize::from(to.0) - 1].push_back(Input::Receive { from, message });
                }
            }
            for event in out.events {
                let inbox = &mut inboxes[node_index];
                // Lost messages make some of the load's commands fail, which does not matter here.
                let _ = catch_unwind(AssertUnwindSafe(|| {
                    load.told(from, event, &mut |request| {
                        inbox.push_back(Input::Request(request));
                    })
                }));
            }
        }
        let is_idle = inboxes.iter().all(VecDeque::is_empty);
        if !is_idle || nodes.iter().any(|node| node.durable_lsn.is_some()) {
            continue;
        }
        if load.is_ready() && proposed_count < 40 {
            proposed_count += 1;
            load.propose(1, &mut |to, request| {
                inboxes[usize::from(to.0) - 1].push_back(Input::Request(request));
            });
        } else if let Some((timer, delay)) =
            nodes[node_index].timers.iter().min_by_key(|timer_entry| timer_entry.1).copied()
        {
            nodes[node_index].timers.retain(|(pending_timer, _)| *pending_timer != timer);
            recording.now = recording.now + delay;
            inboxes[node_index].push_back(Input::Timer(timer));
        }
    }
    recording
}

/// Forged variants of a message: each byte and each number in it replaced.
fn forge_variants(bytes: &[u8]) -> Vec<Vec<u8>> {
    const EXTREME_VARINTS: [&[u8]; 5] = [
        &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1],
        &[0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1],
        &[0xff, 0xff, 0xff, 0xff, 15],
        &[0xff, 0xff, 3],
        &[0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 64],
    ];
    let mut variants = vec![bytes.to_vec()];
    for offset in 0..bytes.len().min(80) {
        for byte in [0, 1, 0x7f, bytes[offset].wrapping_add(1), bytes[offset].wrapping_sub(1)] {
            variants.push([&bytes[..offset], &[byte], &bytes[offset + 1..]].concat());
        }
        let rest = &bytes[offset..];
        let varint_len = rest
            .iter()
            .position(|byte| byte & 0x80 == 0)
            .map_or(1, |last_byte_offset| last_byte_offset + 1);
        for varint in EXTREME_VARINTS {
            variants.push([&bytes[..offset], varint, &rest[varint_len..]].concat());
        }
    }
    variants
}

/// Delivers `message` to a copy of the state. Returns the panic message if the node panics.
fn deliver<A: Algorithm>(
    state: &RecordedState<A>,
    from: NodeId,
    message: &A::Message,
    now: Time,
) -> Option<String> {
    let mut node = Node::new(state.id, state.protocol.clone(), state.last_lsn);
    let result = catch_unwind(AssertUnwindSafe(|| {
        for delay_s in [60, 65] {
            let now = now + Duration::from_secs(delay_s);
            let message = message.clone();
            node.run_batch(now, Some(Input::Receive { from, message }));
            node.run_batch(now, None);
            let armed_timers: Vec<_> = node.timers.iter().map(|(timer, _)| *timer).collect();
            for timer in state.timers.iter().copied().chain(armed_timers) {
                node.run_batch(now, Some(Input::Timer(timer)));
            }
        }
        let _ = node.protocol.status();
    }));
    result.err().map(|payload| match payload.downcast::<String>() {
        Ok(payload) => *payload,
        Err(payload) => {
            payload.downcast::<&str>().map_or_else(|_| "?".into(), |text| text.to_string())
        }
    })
}

/// Delivers forged messages to every algorithm, and collects the panics.
#[derive(Default)]
struct MaliciousMember(Vec<String>);

impl Visitor for MaliciousMember {
    fn visit<A: Runnable, L: Load<A>>(&mut self) {
        let recording = record::<A, L>();
        let decode_variants = |samples: &Vec<Vec<u8>>| {
            let variants = samples.iter().flat_map(|bytes| forge_variants(bytes));
            variants.filter_map(|bytes| A::Message::decode(Bytes::from(bytes)).ok()).collect()
        };
        let messages_by_kind: Vec<Vec<A::Message>> =
            recording.messages.values().map(decode_variants).collect();
        let (mut expected_panic_count, mut rng) = (0, Pcg64::new(10, 1));
        for iteration in 0..FORGED_MESSAGE_COUNT {
            // Rare kinds of messages are used as often as common ones.
            let messages_of_kind = &messages_by_kind[iteration % messages_by_kind.len()];
            let message =
                &messages_of_kind[iteration / messages_by_kind.len() % messages_of_kind.len()];
            let state = &recording.states[rng.random_range(0..recording.states.len())];
            let senders = [state.id.0 % 3 + 1, (state.id.0 + 1) % 3 + 1, 9];
            let from = NodeId(senders[rng.random_range(0..3)]);
            match deliver(state, from, message, recording.now) {
                Some(panic_message) if panic_message.starts_with(EXPECTED_PANIC) => {
                    expected_panic_count += 1
                }
                Some(panic_message) => {
                    let (name, node) = (A::NAME, state.id);
                    let failure = format!(
                        "{name}: node {node} panics at {message:?} from {from}: {panic_message}"
                    );
                    return self.0.push(failure);
                }
                None => {}
            }
        }
        println!(
            "{}: {FORGED_MESSAGE_COUNT} forged messages out of {} messages of {} kinds, {expected_panic_count} stops by name",
            A::NAME,
            messages_by_kind.iter().map(Vec::len).sum::<usize>(),
            messages_by_kind.len()
        );
        if expected_panic_count > FORGED_MESSAGE_COUNT / 2 || messages_by_kind.len() < 5 {
            self.0.push(format!("{}: hardly anything was tried", A::NAME));
        }
    }
}

thread_local! {
    /// Whether the panics of this thread are expected.
    static IS_SILENT: Cell<bool> = const { Cell::new(false) };
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn x10_no_message_of_a_member_makes_a_node_panic() {
    let mut member = MaliciousMember::default();
    // Otherwise hundreds of expected panics would hide everything else. The hook is shared by all
    // tests, so tests that fail meanwhile must still print their message.
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic_info| {
        if !IS_SILENT.get() {
            previous_hook(panic_info);
        }
    }));
    IS_SILENT.set(true);
    Shipped::each(&mut member);
    IS_SILENT.set(false);
    assert!(member.0.is_empty(), "{:#?}", member.0);
}
