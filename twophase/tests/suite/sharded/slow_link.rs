//! A machine that is far behind, at the end of a slow link.

use super::{
    machine::{Machine, Message},
    single_machine::one_shard,
};
use bytes::Bytes;
use consensus_core::{
    Input, NodeId, Protocol as _, Time, Wire as _,
    contract::atomic_commit,
    replicated,
    sharded::{self, Event, Request},
};
use std::{collections::BTreeMap, time::Duration};

const SHARD: NodeId = NodeId(1);
/// The one-way latency.
const LINK_DELAY: Duration = Duration::from_millis(1);
/// Transmission time of a byte on the slow link: 1 Mbit/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(8);

/// Three machines with one shard. Snapshot chunks use slow links, and all other messages overtake
/// them, as in a real transport.
#[derive(Default)]
struct Network {
    machines: BTreeMap<NodeId, Machine>,
    now: Time,
    /// By arrival: from, to, and the message.
    in_flight: BTreeMap<(Time, usize), (NodeId, NodeId, Message)>,
    sent_count: usize,
    /// When each slow link becomes idle.
    link_idle_at: BTreeMap<(NodeId, NodeId), Time>,
    /// The parts of snapshots that were sent: where each begins, and its length.
    snapshot_parts: Vec<(u64, usize)>,
    /// Whether the second part is dropped.
    drops_second_part: bool,
}

impl Network {
    fn start(&mut self, node: u16) {
        let mut options = one_shard();
        options.compact_every = 1;
        options.group.keep_bytes = 0;
        let node = NodeId(node);
        let machine = Machine::start_among(&options, 3, node, 1, Vec::new());
        let mut machine = machine.expect("an empty disk");
        machine.now = self.now;
        self.machines.insert(node, machine);
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        self.sent_count += 1;
        let mut departs_at = self.now;
        if let sharded::Message::Replica {
            message: replicated::Message::Snapshot { at: offset, part, .. },
            ..
        } = &message
        {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            let link_idle_at = self.link_idle_at.entry((from, to)).or_default();
            *link_idle_at = departs_at.max(*link_idle_at) + TIME_PER_BYTE * bytes.len() as u32;
            departs_at = *link_idle_at;
            if !part.is_empty() {
                self.snapshot_parts.push((*offset, part.len()));
                if self.drops_second_part && self.snapshot_parts.len() == 2 {
                    return;
                }
            }
        }
        let arrives_at = if from == to { departs_at } else { departs_at + LINK_DELAY };
        let envelope = (from, to, message);
        self.in_flight.insert((arrives_at, self.sent_count), envelope);
    }

    /// Lets the next message arrive, or the next timer expire.
    fn step(&mut self) {
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        for from in nodes {
            let machine = self.machines.get_mut(&from).expect("it runs");
            while machine.sync() {}
            for (to, message) in std::mem::take(&mut machine.output.messages) {
                self.send(from, to, message);
            }
        }
        let timers = self.machines.iter().map(|(node, machine)| (machine.next_deadline(), *node));
        let (next_deadline, node) = timers.min().expect("a machine runs");
        let arrives_at = self.in_flight.first_key_value().map(|((time, _), _)| *time);
        if arrives_at.is_some_and(|time| time <= next_deadline)
            && let Some(((time, _), (from, to, message))) = self.in_flight.pop_first()
        {
            self.now = time;
            if let Some(machine) = self.machines.get_mut(&to) {
                machine.now = time;
                machine.input(Input::Receive { from, message });
            }
        } else {
            self.now = next_deadline;
            let machine = self.machines.get_mut(&node).expect("it runs");
            machine.now = next_deadline;
            machine.fire_next_timer();
        }
    }

    fn run_for(&mut self, duration: Duration) {
        let deadline = self.now + duration;
        while self.now < deadline {
            self.step();
        }
    }

    /// Has the shard write a state of `state_bytes` bytes, wherever it is hosted.
    fn write_checkpoint(&mut self, state_bytes: usize) {
        let boot_and_host = self.machines.values_mut().find_map(|machine| {
            let boots = machine.output.events.iter().filter_map(|event| match event {
                Event::Hosting { run, .. } => Some(*run),
                _ => None,
            });
            Some((boots.last()??, machine))
        });
        let (boot, machine) = boot_and_host.expect("one hosts");
        machine.input(Input::Request(Request::Node {
            shard: SHARD,
            run: boot,
            request: atomic_commit::Request::Checkpoint {
                state: Bytes::from(vec![7; state_bytes]),
            },
        }));
    }
}

/// Sends a snapshot of 2 MB to a machine without data. Returns the parts that were sent.
fn catch_up(drops_second_part: bool) -> Vec<(u64, usize)> {
    const STATE_BYTES: usize = 2_000_000;
    let mut network = Network { drops_second_part, ..Network::default() };
    network.start(1);
    network.start(2);
    network.run_for(Duration::from_secs(2));
    network.write_checkpoint(STATE_BYTES);
    network.run_for(Duration::from_secs(2));
    network.start(3);
    let has_caught_up =
        |network: &Network| network.machines[&NodeId(3)].protocol.status()[0].records > 0;
    let deadline = network.now + TIME_PER_BYTE * STATE_BYTES as u32 * 3 / 2;
    while !has_caught_up(&network) {
        assert!(network.now < deadline, "too late: {:?}", network.snapshot_parts);
        network.step();
    }
    let sent_bytes: usize = network.snapshot_parts.iter().map(|(_, bytes)| bytes).sum();
    assert!(sent_bytes < STATE_BYTES * 5 / 4, "{sent_bytes} bytes for {STATE_BYTES}");
    network.snapshot_parts
}

#[test]
fn a_snapshot_arrives_over_a_slow_link() {
    let snapshot_parts = catch_up(false);
    let end_offsets = snapshot_parts.iter().map(|(offset, bytes)| offset + *bytes as u64);
    let start_offsets = snapshot_parts.iter().skip(1).map(|(offset, _)| *offset);
    assert!(
        end_offsets.zip(start_offsets).all(|(end, next_start)| end == next_start),
        "{snapshot_parts:?}"
    );
}

#[test]
fn a_part_of_a_snapshot_that_is_lost_is_sent_again() {
    let snapshot_parts = catch_up(true);
    let copies_of_part = |position: usize| {
        snapshot_parts.iter().filter(|(offset, _)| *offset == snapshot_parts[position].0).count()
    };
    assert_eq!(
        (copies_of_part(0), copies_of_part(1), copies_of_part(3)),
        (1, 2, 1),
        "{snapshot_parts:?}"
    );
}
