//! The simulated world: N nodes on one thread in virtual time. The event that is due next always happens next.
//!
//! Only the code that touches a protocol's own types is generic: [`World`] and its [`Driver`].
//! Everything else is in [`Environment`], or reaches the nodes through [`AnyWorld`], and is compiled
//! once for all algorithms.

mod admission;
mod any;
mod disks;
mod environment;
mod host;
mod message_delivery;
mod nodes;
mod read_back;
mod replacement;
mod snapshots;
pub(crate) mod timeouts;

pub use admission::DriverBug;
pub(crate) use admission::{BootstrapDisks, Identities, SeenMembership};
pub(crate) use any::{AnyWorld, HookedWorld, Processes};
pub(crate) use environment::Environment;
pub(crate) use nodes::{Driver, Hooks};

use super::{
    disk::{Keep, Records},
    network::NetworkConfig,
    process::{Output, Process},
    trace::TraceEvent,
};
use crate::{
    Algorithm, Input, Invariants, Lsn, Members, NodeId, Time, Violation,
    service::{Answer, Call, CallId},
};
use alloc::{boxed::Box, string::String, vec::Vec};
use core::time::Duration;

/// Identifiers of the independent random streams.
pub(crate) mod purpose {
    pub(crate) const NETWORK: u64 = 1;
    pub(crate) const DISK: u64 = 2;
    pub(crate) const TIMER: u64 = 3;
    pub(crate) const WORKLOAD: u64 = 4;
    pub(crate) const SHAPE: u64 = 5;
    pub(crate) const OPTIONS: u64 = 6;
    pub(crate) const CORE: u64 = 7;
    pub(crate) const SNAPSHOT: u64 = 8;
    pub(crate) const MACHINE: u64 = 9;
    pub(crate) const OPERATOR: u64 = 10;
    pub(crate) const RETRY: u64 = 11;
    pub(crate) const CRASH: u64 = 12;
    pub(crate) const GROUPS: u64 = 13;
    pub(crate) const OPERATED_NODES: u64 = 14;
    pub(crate) const OPERATED_QUIESCENCE: u64 = 15;
    pub(crate) const OPERATED_WORLD: u64 = 16;
    pub(crate) const OPERATED_PACE: u64 = 17;
    pub(crate) const FAULT: u64 = 100;
}

/// The configuration of a world without faults.
#[derive(Clone, Debug)]
pub struct WorldConfig {
    /// The network.
    pub weather: NetworkConfig,
    /// Minimum duration of a sync, in nanoseconds.
    pub sync_least: u64,
    /// Mean additional duration of a sync.
    pub sync_jitter: u64,
    /// Maximum number of concurrent syncs per node; at least one.
    pub sync_depth: u32,
    /// How long a node gathers inputs before it starts a batch, in nanoseconds; zero: one batch per input.
    pub gather: u64,
    /// The number of records per segment, the unit of deletion.
    pub segment: u64,
    /// A node whose log has more records is asked to reclaim it; zero: never.
    pub reclaim: usize,
    /// Every message is encoded and decoded.
    pub wire: bool,
}

impl WorldConfig {
    /// A constant delay, disks that take `sync_latency`, nothing else.
    #[must_use]
    pub fn constant(delay: Duration, sync_latency: Duration) -> Self {
        Self {
            weather: NetworkConfig::constant(delay.as_nanos() as u64),
            sync_least: sync_latency.as_nanos() as u64,
            sync_jitter: 0,
            sync_depth: 1,
            gather: 0,
            segment: 1,
            reclaim: 0,
            wire: false,
        }
    }
}

/// A message in flight.
#[derive(Clone)]
pub(crate) struct Packet<M> {
    pub(crate) id: u64,
    pub(crate) from: u16,
    pub(crate) to: u16,
    /// The world's time at which it was sent.
    pub(crate) sent_at: u64,
    /// The sender's or receiver's disk has been replaced since.
    pub(crate) is_stale: bool,
    pub(crate) message: M,
}

/// The result of [`World::step`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// An event of the world.
    Event,
    /// A call that [`World::call_at`] requested.
    Called(u64),
    /// No event is scheduled.
    Idle,
}

/// Exact counts of the nodes' activity.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Messages that left a node for another.
    pub messages: u64,
    /// Their encoded size, if messages are encoded.
    pub bytes: u64,
    /// Completed syncs.
    pub syncs: u64,
    /// Records written.
    pub records: u64,
    /// Records that were forced, or preceded a forced one in the same batch.
    pub forced: u64,
    /// The numbers of snapshots taken locally, and received from another node.
    pub snapshots: (u64, u64),
}

impl Counts {
    /// The difference from an earlier count.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        self.combined(before, |current, before| current - before)
    }

    /// Subtracts the counts of `others`, saturating at zero.
    #[must_use]
    pub fn without(self, others: Self) -> Self {
        self.combined(others, u64::saturating_sub)
    }

    fn combined(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            messages: combine(self.messages, other.messages),
            bytes: combine(self.bytes, other.bytes),
            syncs: combine(self.syncs, other.syncs),
            records: combine(self.records, other.records),
            forced: combine(self.forced, other.forced),
            snapshots: (
                combine(self.snapshots.0, other.snapshots.0),
                combine(self.snapshots.1, other.snapshots.1),
            ),
        }
    }
}

/// Called after every change of a node's protocol, disk or process, with the world and the node.
pub type Watch<A> = Box<dyn FnMut(&World<A>, NodeId)>;

/// A cluster in virtual time.
pub struct World<A: Algorithm> {
    pub(crate) env: Environment,
    options: A::Options,
    /// The options of each node; empty if all have those of the cluster.
    node_options: Vec<A::Options>,
    node_configs: Vec<A::Config>,
    /// By node index. `None` while the node is down.
    pub(crate) processes: Vec<Option<Process<A>>>,
    /// The contents of each node's disk.
    records: Vec<Records<A::Record>>,
    invariants: A::Invariants,
    packets: Vec<Option<Packet<A::Message>>>,
    free_slots: Vec<u32>,
    out: Output<A>,
    encode_buffer: Vec<u8>,
    /// The events delivered to applications, if they are recorded.
    pub(crate) recorded_events: Option<Vec<(NodeId, A::Event)>>,
    /// Enables quiescence in each node's protocol before its start.
    enable_quiescence: Option<fn(&mut A)>,
    /// Called with every node's protocol before its start, with or without quiescence.
    pub(crate) before_start: Option<fn(&mut A)>,
}

impl<A: Algorithm> World<A> {
    /// A cluster whose nodes are all down.
    ///
    /// # Errors
    /// If the options are invalid for these members.
    pub fn new(
        seed: u64,
        members: Members,
        options: A::Options,
        settings: WorldConfig,
    ) -> Result<Self, String> {
        let initial_members = members.clone();
        Self::with_initial_members(&initial_members, (seed, members), options, settings)
    }

    /// A cluster that only `initial_members` bootstrap.
    pub(crate) fn with_initial_members(
        initial_members: &Members,
        (seed, members): (u64, Members),
        options: A::Options,
        settings: WorldConfig,
    ) -> Result<Self, String> {
        let node_configs = members
            .iter()
            .map(|node| A::config(&options, initial_members, node))
            .collect::<Result<Vec<_>, _>>()?;
        let node_count = members.count();
        let contract_and_has_rosters = (A::CONTRACT, A::HAS_ROSTERS);
        let (mut processes, mut records) = (Vec::new(), Vec::new());
        processes.resize_with(node_count, || None);
        records.resize_with(node_count, Records::new);
        Ok(Self {
            env: Environment::new(
                contract_and_has_rosters,
                initial_members,
                (seed, members),
                settings,
            ),
            invariants: A::Invariants::new(&node_configs[0]),
            options,
            node_options: Vec::new(),
            node_configs,
            processes,
            records,
            packets: Vec::new(),
            free_slots: Vec::new(),
            out: Output::default(),
            encode_buffer: Vec::new(),
            recorded_events: None,
            enable_quiescence: None,
            before_start: None,
        })
    }

    fn options_of(&self, node_index: usize) -> &A::Options {
        self.node_options.get(node_index).unwrap_or(&self.options)
    }

    /// Configures a node for its next start, as one of `initial_members`.
    fn configure(&mut self, node_index: usize, initial_members: &Members) -> Result<(), String> {
        let node = self.env.nodes[node_index].id;
        self.node_configs[node_index] =
            A::config(self.options_of(node_index), initial_members, node)?;
        Ok(())
    }

    /// Gives each node its own options, before any node has started.
    pub(crate) fn set_node_options(&mut self, options: Vec<A::Options>) -> Result<(), String> {
        self.node_options = options;
        let initial_members = self.env.initial_members.clone();
        for node_index in 0..self.node_configs.len() {
            self.configure(node_index, &initial_members)?;
        }
        self.invariants = A::Invariants::new(&self.node_configs[0]);
        Ok(())
    }

    /// The trace so far, if one is kept.
    #[must_use]
    pub fn trace(&self) -> &[TraceEvent] {
        self.env.trace.as_deref().unwrap_or_default()
    }

    /// The members of the cluster.
    #[must_use]
    pub const fn members(&self) -> &Members {
        &self.env.members
    }

    /// Whether a node can handle inputs: it is neither down nor paused.
    #[must_use]
    pub fn is_running(&self, node: NodeId) -> bool {
        let node_index = self.env.members.position(node);
        node_index.is_some_and(|node_index| self.env.nodes[node_index].is_running())
    }

    /// The world's time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.env.now()
    }

    /// A hash of everything that happened so far.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.env.trace_hash()
    }

    /// Exact counts so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.env.counts
    }

    /// How many timers have expired so far, at all nodes.
    #[must_use]
    pub const fn expired(&self) -> u64 {
        self.env.expired_timer_count
    }

    /// The counts of one node's messages, syncs and records. Zero for a non-member.
    #[must_use]
    pub fn counts_of(&self, node: NodeId) -> Counts {
        let node_index = self.env.members.position(node);
        node_index.map_or(Counts::default(), |node_index| self.env.counts_by_node[node_index])
    }

    /// Drops messages from `from` to `to` until [`mend`](Self::mend) is called. Has no effect on
    /// non-members.
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        if let Some((from, to)) = self.link_indexes(from, to) {
            self.env.network.close(from, to);
        }
    }

    /// Undoes one [`cut`](Self::cut).
    pub fn mend(&mut self, from: NodeId, to: NodeId) {
        if let Some((from, to)) = self.link_indexes(from, to) {
            self.env.network.open(from, to);
        }
    }

    /// Messages from `from` to `to` take this much longer than the configured delay.
    pub fn distance(&mut self, from: NodeId, to: NodeId, extra_delay: Duration) {
        if let Some((from, to)) = self.link_indexes(from, to) {
            self.env.network.set_extra_delay(from, to, extra_delay.as_nanos() as u64);
        }
    }

    fn link_indexes(&self, from: NodeId, to: NodeId) -> Option<(usize, usize)> {
        Some((self.env.members.position(from)?, self.env.members.position(to)?))
    }

    /// Takes the responses to clients since the last call, each with its node and call.
    pub fn take_answers(&mut self) -> Vec<(NodeId, CallId, Answer)> {
        core::mem::take(&mut self.env.responses)
    }

    /// The number of messages of a kind that were sent, including those to self.
    #[must_use]
    pub fn sent_of(&self, kind: &str) -> u64 {
        let kind_index = self.env.message_kinds.iter().position(|known_kind| *known_kind == kind);
        kind_index.map_or(0, |kind_index| self.env.sent_counts_by_kind[kind_index])
    }

    /// From now on services get no events; they are kept for [`take_told`](Self::take_told).
    pub fn observe(&mut self) {
        self.env.delivers_events = false;
        self.recorded_events = Some(Vec::new());
    }

    /// Events since the last call. Only after [`observe`](Self::observe), as in a
    /// `measure::Laboratory`.
    pub fn take_told(&mut self) -> Vec<(NodeId, A::Event)> {
        self.recorded_events.as_mut().map(core::mem::take).unwrap_or_default()
    }

    /// A node's protocol; `None` while it is down.
    #[must_use]
    pub fn protocol(&self, node: NodeId) -> Option<&A> {
        let node_index = self.env.members.position(node)?;
        Some(&self.processes[node_index].as_ref()?.protocol)
    }

    /// The records on a node's disk, oldest first, and whether each is synced.
    pub fn records(&self, node: NodeId) -> impl Iterator<Item = (Lsn, &A::Record, bool)> {
        let node_index = self.env.members.position(node);
        node_index.into_iter().flat_map(|node_index| {
            let synced_lsn = self.env.nodes[node_index].disk.synced_lsn();
            let records = self.records[node_index].iter();
            records.map(move |(lsn, record)| (lsn, record, lsn <= synced_lsn))
        })
    }

    /// Makes [`step`](Self::step) return [`Step::Called`] with `callback` at `time`.
    pub fn call_at(&mut self, time: Time, callback: u64) {
        self.env.call_at(time, callback);
    }

    /// The time of the next event.
    #[must_use]
    pub fn next(&self) -> Option<Time> {
        self.env.next_event_at()
    }

    /// Advances to the next event.
    ///
    /// # Errors
    /// The property that it violates.
    pub fn step(&mut self) -> Result<Step, Violation> {
        Driver::new(self, &mut Hooks::default()).step()
    }

    /// Starts a node from the records on its disk. Returns false if it is already running, its disk
    /// is damaged, or an operator keeps it down.
    ///
    /// # Errors
    /// A property that these records violate, or a failure to recover from a valid disk.
    pub fn start(&mut self, node_index: usize) -> Result<bool, Violation> {
        Driver::new(self, &mut Hooks::default()).start(node_index)
    }

    /// Kills a process. Returns whether it was running.
    pub fn crash(&mut self, node_index: usize, keep: Option<Keep>) -> bool {
        Driver::new(self, &mut Hooks::default()).crash(node_index, keep)
    }

    /// A client's call reaches a node now. False when the node is down.
    ///
    /// # Errors
    /// The property that the node's next step violates.
    pub fn call(&mut self, node_index: usize, call: Call) -> Result<bool, Violation> {
        Driver::new(self, &mut Hooks::default()).call(node_index, call)
    }

    /// A client no longer waits.
    ///
    /// # Errors
    /// The property that the node's next step violates.
    pub fn abandon(&mut self, node_index: usize, id: CallId) -> Result<(), Violation> {
        Driver::new(self, &mut Hooks::default()).abandon(node_index, id)
    }

    /// Passes an input to a node now. False when it is down.
    ///
    /// # Errors
    /// The property that the node's next step violates.
    pub fn input(&mut self, node_index: usize, input: Input<A>) -> Result<bool, Violation> {
        Driver::new(self, &mut Hooks::default()).input(node_index, input)
    }
}
