//! The length of a log in which most keys are cold.

use bytes::Bytes;
use consensus_core::{
    Ballot, Boot, Input, Lsn, Members, NodeId, Outlet, Protocol as _, Stepper, Time, Wire as _,
    contract::register::{Event, Instance, Version},
};
use paxos::{Config, Message, Options, Paxos, Record};
use std::collections::VecDeque;

/// A disk whose writes are durable immediately.
#[derive(Default)]
struct Log {
    record_sizes: VecDeque<(Lsn, usize)>,
    total_bytes: usize,
    released_lsn: Lsn,
}

impl Log {
    fn write(&mut self, lsn: Lsn, record: &Record) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        self.total_bytes += bytes.len();
        self.record_sizes.push_back((lsn, bytes.len()));
    }

    fn delete_released(&mut self) {
        while let Some((_, record_bytes)) =
            self.record_sizes.pop_front_if(|(lsn, _)| *lsn < self.released_lsn)
        {
            self.total_bytes -= record_bytes;
        }
    }
}

struct ReleaseRecorder(Lsn);

impl Outlet<Message, Event> for ReleaseRecorder {
    fn message(&mut self, _: NodeId, _: Message) {}
    fn event(&mut self, _: Event) {}
    fn release(&mut self, before_lsn: Lsn) {
        self.0 = before_lsn;
    }
}

struct Node {
    paxos: Paxos,
    stepper: Stepper<Paxos>,
    log: Log,
}

impl Node {
    fn input(&mut self, input: Input<Paxos>) {
        let mut outlet = ReleaseRecorder(self.log.released_lsn);
        let (paxos, log) = (&mut self.paxos, &mut self.log);
        let write = |lsn, record| log.write(lsn, &record);
        self.stepper.settle(paxos, Time::ZERO, [input], &mut outlet, write);
        self.log.released_lsn = outlet.0;
        self.log.delete_released();
    }

    fn accept(&mut self, key: u64, version: u64, value: &Bytes) {
        let from = NodeId(1);
        let message = Message::Accept {
            instance: Instance {
                key: key.to_be_bytes().to_vec().into(),
                version: Version(version),
            },
            ballot: Ballot { round: 1, node: from, boot: Boot(1) },
            value: value.clone(),
        };
        self.input(Input::Receive { from, message });
    }
}

/// The disk asks for space when its log is twice the size of its live records, and again after each
/// MiB.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_steady_writer_does_not_outrun_the_pass_over_cold_keys() {
    const COLD_KEY_COUNT: u64 = 60_000;
    let members = Members::new([1, 2, 3].map(NodeId)).expect("three nodes");
    let config = Config::new(NodeId(2), members, Options::default()).expect("defaults fit");
    let mut node = Node {
        paxos: Paxos::recover(config, Boot(1), []).expect("an empty log"),
        stepper: Stepper::new(Lsn::ZERO),
        log: Log::default(),
    };
    let (cold_value, hot_value) = (Bytes::from(vec![1; 150]), Bytes::from(vec![2; 1_000]));
    (1..=COLD_KEY_COUNT).for_each(|key| node.accept(key, 1, &cold_value));
    let live_bytes = node.log.total_bytes;
    let (mut reclaim_before_lsn, mut pass_count, mut peak_log_bytes) = (None, 0, 0);
    for version in 1..=60_000 {
        // The two hot keys are the lowest and the highest.
        node.accept(version % 2 * (COLD_KEY_COUNT + 1), version, &hot_value);
        peak_log_bytes = peak_log_bytes.max(node.log.total_bytes);
        if version % 1_000 > 0 {
            continue;
        }
        if reclaim_before_lsn.is_none() && node.log.total_bytes > 2 * live_bytes {
            reclaim_before_lsn = Some(node.stepper.durable().next());
        }
        if let Some(before_lsn) = reclaim_before_lsn {
            node.input(Input::Reclaim(before_lsn));
            peak_log_bytes = peak_log_bytes.max(node.log.total_bytes);
            if node.log.released_lsn >= before_lsn {
                (reclaim_before_lsn, pass_count) = (None, pass_count + 1);
            }
        }
    }
    assert!(pass_count > 2, "{pass_count} passes");
    assert!(peak_log_bytes < 4 * live_bytes, "{peak_log_bytes} bytes, {live_bytes} are alive");
}
