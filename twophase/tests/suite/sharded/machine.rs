//! One machine that a test drives step by step.

use super::{ShardOptions, Shards};
use bytes::Bytes;
use consensus_core::{
    Algorithm as _, Boot, Effects, Gate, Input, Lsn, Members, NodeId, Outlet, Protocol,
    RecoverError, Time, Wire as _, contract::atomic_commit, sharded::Event,
};
use std::{collections::BTreeMap, mem};

pub(super) type Message = <Shards as Protocol>::Message;
pub(super) type Record = <Shards as Protocol>::Record;
type Timer = <Shards as Protocol>::Timer;

/// The machine's output.
#[derive(Default)]
pub(super) struct MachineOutput {
    pub(super) messages: Vec<(NodeId, Message)>,
    pub(super) events: Vec<Event>,
    released_before: Lsn,
}

impl Outlet<Message, Event> for MachineOutput {
    fn message(&mut self, to: NodeId, message: Message) {
        self.messages.push((to, message));
    }
    fn event(&mut self, event: Event) {
        self.events.push(event);
    }
    fn release(&mut self, before: Lsn) {
        self.released_before = before;
    }
}

pub(super) struct Machine {
    node: NodeId,
    pub(super) protocol: Shards,
    effects: Effects<Shards>,
    pub(super) gate: Gate,
    pub(super) output: MachineOutput,
    pub(super) now: Time,
    timers: BTreeMap<Timer, Time>,
    pub(super) disk: Vec<(Lsn, Record)>,
    /// The bytes written since the disk's last report, and their peak.
    pub(super) unsynced_bytes: usize,
    pub(super) unsynced_bytes_max: usize,
}

impl Machine {
    /// Starts the machine of a single-machine cluster.
    pub(super) fn start(
        options: &ShardOptions,
        boot: u32,
        disk: Vec<(Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        Self::start_among(options, 1, NodeId(1), boot, disk)
    }

    /// Starts one of `machine_count` machines.
    pub(super) fn start_among(
        options: &ShardOptions,
        machine_count: u16,
        node: NodeId,
        boot: u32,
        disk: Vec<(Lsn, Record)>,
    ) -> Result<Self, RecoverError> {
        let members = Members::new((1..=machine_count).map(NodeId)).expect("distinct machines");
        let config = Shards::config(options, &members, node).expect("the options fit");
        let last_lsn = disk.last().map_or(Lsn::ZERO, |(lsn, _)| *lsn);
        let mut machine = Self {
            node,
            protocol: Shards::recover(config, Boot(boot), disk.iter().cloned())?,
            effects: Effects::new(last_lsn),
            gate: Gate::new(last_lsn),
            output: MachineOutput::default(),
            now: Time::ZERO,
            timers: BTreeMap::new(),
            disk,
            unsynced_bytes: 0,
            unsynced_bytes_max: 0,
        };
        machine.input(Input::Start);
        Ok(machine)
    }

    pub(super) fn input(&mut self, input: Input<Shards>) {
        self.protocol.handle(self.now, input, &mut self.effects);
        self.protocol.flush(self.now, &mut self.effects);
        self.gate.admit(&mut self.effects, &mut self.output);
        let (last_lsn, _, records) = self.effects.take_records();
        let first_lsn = last_lsn.0 + 1 - records.len() as u64;
        for (lsn, record) in (first_lsn..).zip(records) {
            let mut bytes = Vec::new();
            record.encode(&mut bytes);
            self.unsynced_bytes += bytes.len();
            let record = Record::decode(bytes.into()).expect("it was just encoded");
            self.disk.push((Lsn(lsn), record));
        }
        self.unsynced_bytes_max = self.unsynced_bytes_max.max(self.unsynced_bytes);
        for (timer, delay_range) in self.effects.take_timers() {
            match delay_range {
                // Staggered, so that machines do not campaign simultaneously.
                Some(delay_range) => {
                    let stagger = (*delay_range.end() - *delay_range.start()) / 4
                        * u32::from(self.node.0 - 1);
                    self.timers.insert(timer, self.now + *delay_range.start() + stagger)
                }
                None => self.timers.remove(&timer),
            };
        }
    }

    /// Lets the disk catch up. Returns whether it was behind.
    pub(super) fn sync(&mut self) -> bool {
        let last_lsn = self.effects.last();
        let is_behind = last_lsn > self.gate.durable();
        if is_behind {
            self.unsynced_bytes = 0;
            self.gate.open(last_lsn, &mut self.effects, &mut self.output);
            self.input(Input::Durable(last_lsn));
        }
        is_behind
    }

    /// When the next timer expires.
    pub(super) fn next_deadline(&self) -> Time {
        self.timers.values().min().copied().unwrap_or(Time::MAX)
    }

    /// Lets the next timer expire.
    pub(super) fn fire_next_timer(&mut self) {
        let next_timer = self.timers.iter().min_by_key(|(_, deadline)| **deadline);
        let (timer, deadline) =
            next_timer.map(|(timer, deadline)| (*timer, *deadline)).expect("a timer");
        self.timers.remove(&timer);
        self.now = self.now.max(deadline);
        self.input(Input::Timer(timer));
    }

    /// Delivers a message, all of which are for the only machine, or lets the disk catch up, or else the next timer expire.
    pub(super) fn step(&mut self) {
        if !self.output.messages.is_empty() {
            let (from, message) = self.output.messages.remove(0);
            self.input(Input::Receive { from, message });
        } else if !self.sync() {
            self.fire_next_timer();
        }
    }

    /// Steps until `extract` returns a value for an event.
    fn step_until<T>(&mut self, description: &str, extract: impl Fn(&Event) -> Option<T>) -> T {
        for _ in 0..10_000 {
            if let Some(value) = mem::take(&mut self.output.events).iter().find_map(&extract) {
                return value;
            }
            self.step();
        }
        panic!("never {description}");
    }

    pub(super) fn run_until_hosting(&mut self) -> Boot {
        self.step_until("hosted", |event| match event {
            Event::Hosting { run, .. } => *run,
            _ => None,
        })
    }

    pub(super) fn run_until_restored(&mut self) -> Bytes {
        self.step_until("restored", |event| match event {
            Event::Node { event: atomic_commit::Event::Restore { state }, .. } => {
                Some(state.clone())
            }
            _ => None,
        })
    }

    /// The records that would survive a crash now.
    pub(super) fn durable_records(&self) -> Vec<(Lsn, Record)> {
        let durable_lsns = self.output.released_before..=self.gate.durable();
        let records = self.disk.iter();
        let retained_records = records.filter(|(lsn, _)| durable_lsns.contains(lsn));
        retained_records.cloned().collect()
    }
}
