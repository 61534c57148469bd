//! Peak heap memory of machines with shards, over several cycles of checkpoints.
//!
//! The simulator keeps disks in memory and shares messages between nodes, so this test has a driver
//! of its own: records are discarded, and each receiver decodes its own copy of a message.

use bytes::Bytes;
use consensus_core::{
    Algorithm, Boot, ClientId, Input, Lsn, Members, NodeId, Outlet, Protocol, Sequence, Stepper,
    Time, Wire,
    kv::encode,
    service::{Answer, Call, CallId, Outbox, Service as _},
    sharded::{
        Event, Sharded,
        store::{Operation, Outcome, Step, StoreService},
    },
};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use std::{alloc::System, collections::BTreeMap, mem, time::Duration};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

type Shards = Sharded<raft::Raft, twophase::TwoPhase>;
type Message = <Shards as Protocol>::Message;

const KEY_COUNT: u64 = 1_500;
const VALUE_BYTES: usize = 48 << 10;
const CLIENT_COUNT: u64 = 32;

#[derive(Default)]
struct Output {
    messages: Vec<(NodeId, Bytes)>,
    events: Vec<Event>,
}

impl Outlet<Message, Event> for Output {
    fn message(&mut self, to: NodeId, message: Message) {
        self.messages.push((to, encode(&message)));
    }
    fn event(&mut self, event: Event) {
        self.events.push(event);
    }
    fn release(&mut self, _: Lsn) {}
}

struct Machine {
    id: NodeId,
    protocol: Shards,
    stepper: Stepper<Shards>,
    service: StoreService,
    inputs: Vec<Input<Shards>>,
    timers: BTreeMap<<Shards as Protocol>::Timer, Time>,
    output: Output,
    call_count: u64,
    commit_count: u64,
}

impl Machine {
    fn new(members: &Members, id: NodeId) -> Self {
        let options = Default::default();
        let config = Shards::config(&options, members, id).expect("the defaults are valid");
        let mut protocol = Shards::recover(config, Boot(1), []).expect("an empty disk");
        for (_, log) in protocol.evictions() {
            log.set_bytes_max(6 << 20);
        }
        Self {
            id,
            protocol,
            stepper: Stepper::new(Lsn::ZERO),
            service: Shards::service(&options, members, id, Boot(1)),
            inputs: vec![Input::Start],
            timers: BTreeMap::new(),
            output: Output::default(),
            call_count: 0,
            commit_count: 0,
        }
    }

    fn run_protocol(&mut self, now: Time, received_messages: &[(NodeId, Vec<u8>)]) {
        self.output.messages.clear();
        for &(from, ref bytes) in received_messages {
            let message = Message::decode(Bytes::copy_from_slice(bytes)).expect("a valid message");
            self.inputs.push(Input::Receive { from, message });
        }
        let expired_timers = self.timers.iter().filter(|(_, due_at)| **due_at <= now);
        self.inputs.extend(expired_timers.map(|(timer, _)| Input::Timer(*timer)));
        self.timers.retain(|_, due_at| *due_at > now);
        self.stepper.step(&mut self.protocol, now, self.inputs.drain(..), &mut self.output);
        for (timer, delay) in self.stepper.take_timers() {
            match delay {
                // Each machine wins the election of one shard.
                Some(delay) if timer.shard == self.id => {
                    self.timers.insert(timer, now + *delay.start())
                }
                Some(delay) => self.timers.insert(timer, now + *delay.end()),
                None => self.timers.remove(&timer),
            };
        }
        let (last_lsn, _, records) = self.stepper.take_records();
        records.for_each(drop);
        if last_lsn > self.stepper.durable() {
            self.inputs.push(Input::Durable(last_lsn));
        }
    }

    fn run_service(&mut self, now: Time) {
        let mut outbox = Outbox::<Shards>::default();
        for event in self.output.events.drain(..) {
            self.service.event(now, event, &mut outbox);
        }
        self.service.wake(now, &mut outbox);
        while self.id == NodeId(1) && self.call_count < self.commit_count + CLIENT_COUNT {
            self.call_count += 1;
            let steps = vec![Step::Put {
                key: (self.call_count % KEY_COUNT).to_string().into(),
                value: vec![7; VALUE_BYTES].into(),
            }];
            let call = Call {
                id: CallId(self.call_count),
                client: ClientId(self.call_count.into()),
                sequence: Sequence(1),
                body: encode(&Operation::Transact { steps }),
            };
            self.service.call(now, call, &mut outbox);
        }
        self.inputs.extend(outbox.requests.drain(..).map(Input::Request));
        for (_, answer) in outbox.answers.drain(..) {
            let Answer::Done(body) = answer else {
                panic!("a write has failed: {answer:?}");
            };
            assert!(matches!(Outcome::decode(body), Ok(Outcome::Committed { .. })));
            self.commit_count += 1;
        }
    }
}

/// A single test, because the allocation counter is process-wide.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_machine_takes_less_than_four_times_the_state() {
    let members = Members::new((1..=3).map(NodeId)).expect("distinct nodes");
    let mut machines = [1, 2, 3].map(|id| Machine::new(&members, NodeId(id)));
    let mut inboxes: [Vec<_>; 3] = Default::default();
    let (mut now, mut heap_bytes, mut peak_bytes) = (Time::ZERO, [0; 3], 0);
    while machines[0].commit_count < 6 * KEY_COUNT {
        now = now + Duration::from_millis(1);
        for (index, machine) in machines.iter_mut().enumerate() {
            let received_messages = mem::take(&mut inboxes[index]);
            let region = Region::new(ALLOCATOR);
            machine.run_protocol(now, &received_messages);
            machine.run_service(now);
            let allocation_stats = region.change();
            heap_bytes[index] +=
                allocation_stats.bytes_allocated as i64 - allocation_stats.bytes_deallocated as i64;
            peak_bytes = peak_bytes.max(heap_bytes[index]);
            for (to, message) in &machine.output.messages {
                inboxes[usize::from(to.0) - 1].push((machine.id, message.to_vec()));
            }
        }
    }
    let peak_to_state_ratio = peak_bytes as f64 / (KEY_COUNT as usize * VALUE_BYTES) as f64;
    println!("the peak is {peak_to_state_ratio:.2} times the state");
    assert!(peak_to_state_ratio < 4.0);
}
