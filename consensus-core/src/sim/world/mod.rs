//! The simulated world: N nodes on one thread in virtual time. The event that is due next always happens next.

mod admission;
mod disks;
mod host;
mod mail;
mod nodes;
mod read_back;
mod replacement;
mod snapshots;

pub use admission::DriverBug;
pub(crate) use admission::{BootstrapDisks, Identities, SeenMembership};

use super::{
    chance::{Chance, TraceHash},
    network::{Network, NetworkConfig},
    process::{Node, Output, Serves},
    trace::{TraceEvent, What},
};
use crate::{
    Algorithm, Index, Invariants, Lsn, Members, NodeId, Time, Violation,
    fault::FaultKind,
    service::{Answer, CallId},
};
use alloc::{boxed::Box, collections::BinaryHeap, string::String, vec::Vec};
use core::{cmp::Ordering, hash::Hasher, time::Duration};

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
    pub(crate) const REPEAT: u64 = 11;
    pub(crate) const CRASH: u64 = 12;
    pub(crate) const GROUPS: u64 = 13;
    pub(crate) const OPERATED_NODES: u64 = 14;
    pub(crate) const OPERATED_REST: u64 = 15;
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
    /// A constant delay, disks that take `sync`, nothing else.
    #[must_use]
    pub fn constant(delay: Duration, sync: Duration) -> Self {
        Self {
            weather: NetworkConfig::constant(delay.as_nanos() as u64),
            sync_least: sync.as_nanos() as u64,
            sync_jitter: 0,
            sync_depth: 1,
            gather: 0,
            segment: 1,
            reclaim: 0,
            wire: false,
        }
    }
}

/// An event that is due. Small, because the queue is the hot path.
#[derive(Clone, Copy, Debug)]
enum Due {
    /// The message in this slot arrives.
    Arrive(u32),
    /// A node starts a batch.
    Run { node: u16, life: u32 },
    /// Timers of a node may have expired.
    Timers { node: u16, life: u32 },
    /// A sync has ended.
    Synced { node: u16, life: u32, upto: u64 },
    /// A sync begins for records that no output waits for.
    Lazy { node: u16, life: u32 },
    /// The snapshot transfer in this slot advances.
    Snapshot(u32),
    /// Hosts send liveness probes, and report silent nodes.
    Probes,
    /// A call that [`World::call_at`] requested.
    Call(u64),
}

struct Entry {
    at: u64,
    sequence: u64,
    due: Due,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}
impl Eq for Entry {}
impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Entry {
    /// Reversed for the max-heap: the earliest entry first, with ties in scheduling order.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}

/// A message in flight.
#[derive(Clone)]
pub(crate) struct Flight<M> {
    pub(crate) id: u64,
    pub(crate) from: u16,
    pub(crate) to: u16,
    /// The world's time at which it left.
    pub(crate) sent: u64,
    /// The sender's or receiver's disk has been replaced since.
    pub(crate) is_void: bool,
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

/// Exact counts of what the nodes did.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Messages that left a node for another.
    pub messages: u64,
    /// Their encoded size, if messages are encoded.
    pub bytes: u64,
    /// Syncs that ended.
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
        self.combined(before, |now, before| now - before)
    }

    /// Subtracts the counts of `others`, saturating at zero.
    #[must_use]
    pub fn without(self, others: Self) -> Self {
        self.combined(others, u64::saturating_sub)
    }

    fn combined(self, other: Self, how: fn(u64, u64) -> u64) -> Self {
        Self {
            messages: how(self.messages, other.messages),
            bytes: how(self.bytes, other.bytes),
            syncs: how(self.syncs, other.syncs),
            records: how(self.records, other.records),
            forced: how(self.forced, other.forced),
            snapshots: (
                how(self.snapshots.0, other.snapshots.0),
                how(self.snapshots.1, other.snapshots.1),
            ),
        }
    }
}

/// Called after every change of a node's protocol, disk or process, with the world and the node.
pub type Watch<A> = Box<dyn FnMut(&World<A>, NodeId)>;

/// A cluster in virtual time.
pub struct World<A: Algorithm> {
    pub(crate) members: Members,
    /// The initial members.
    pub(crate) founders: Members,
    pub(crate) options: A::Options,
    /// The options of each node; empty where all have those of the cluster.
    node_options: Vec<A::Options>,
    config: Vec<A::Config>,
    pub(crate) settings: WorldConfig,
    pub(crate) nodes: Vec<Node<A>>,
    pub(crate) network: Network,
    pub(crate) invariants: A::Invariants,
    pub(crate) now: u64,
    sequence: u64,
    queue: BinaryHeap<Entry>,
    flights: Vec<Option<Flight<A::Message>>>,
    free: Vec<u32>,
    messages: u64,
    out: Output<A>,
    bytes: Vec<u8>,
    disk_rng: Chance,
    snapshot_rng: Chance,
    transfers: Vec<Option<snapshots::SnapshotTransfer>>,
    timer_rng: Chance,
    hash: TraceHash,
    /// Names of message kinds seen so far.
    pub(crate) kinds: Vec<&'static str>,
    /// How many were sent of each.
    kind_counts: Vec<u64>,
    /// Manual mode: the scenario delivers each message, sync and timer explicitly.
    pub(crate) by_hand: bool,
    /// Events are passed to the services. Otherwise they are only kept in `told`.
    pub(crate) serve: bool,
    /// The events delivered to applications, if they are recorded.
    pub(crate) told: Option<Vec<(NodeId, A::Event)>>,
    /// Responses to clients that have not been taken yet.
    pub(crate) answers: Vec<(NodeId, CallId, Answer)>,
    pub(crate) counts: Counts,
    /// The same for each node, without snapshots.
    by_node: Vec<Counts>,
    pub(crate) events: u64,
    /// Whether a crash may lose unsynced records, and whether it may tear them.
    pub(crate) loses: (bool, bool),
    /// How often a crash has lost records, and torn them.
    pub(crate) losses: (u64, u64),
    /// Decides on crashes at the points that a state machine marks. `None` disables them.
    pub(crate) crashes: Option<Chance>,
    /// Nodes that stopped because a sync failed or their state machine crashed. Drained by the run.
    pub(crate) stopped: Vec<(usize, FaultKind)>,
    /// Nodes that meet the condition of a waiting fault. Drained by the run.
    pub(crate) trapped: Vec<usize>,
    /// Nodes whose disks have dropped old records. Drained by the run.
    pub(crate) shortened: Vec<usize>,
    pub(crate) trace: Option<Vec<TraceEvent>>,
    pub(crate) watch: Option<Watch<A>>,
    /// Makes the service of every node, where it is not the algorithm's own.
    pub(crate) serves: Option<Serves<A>>,
    /// Called with the protocol of every node before its start.
    prepare: Option<fn(&mut A)>,
    /// Nodes may quiesce after this many idle heartbeats.
    pub(crate) quiesce_after: Option<u8>,
    /// The memory limit of every node's replicated log.
    log_memory: usize,
    /// How often evicted entries were read back, at all nodes.
    pub(crate) reads_back: u64,
    host: Option<host::Host>,
    /// Timers that have expired, at all nodes.
    expired: u64,
    /// None in runs without an operator, in which no node ever has another disk.
    pub(crate) identities: Option<Identities>,
    /// Called with every node's protocol before its start, with or without quiescence.
    pub(crate) plant: Option<fn(&mut A)>,
    /// The nodes are replicas on machines that also run other groups.
    pub(crate) shares_machines: bool,
    /// The operator has closed the service for maintenance.
    pub(crate) refuses_calls: bool,
    /// The highest index that any service has applied.
    applied: Index,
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
        let founders = members.clone();
        Self::founded_by(&founders, (seed, members), options, settings)
    }

    /// A cluster whose initial members are only `founders`.
    pub(crate) fn founded_by(
        founders: &Members,
        (seed, members): (u64, Members),
        options: A::Options,
        settings: WorldConfig,
    ) -> Result<Self, String> {
        let config = members
            .iter()
            .map(|node| A::config(&options, founders, node))
            .collect::<Result<Vec<_>, _>>()?;
        let network = Network::new(
            members.count(),
            settings.weather.clone(),
            Chance::new(seed, purpose::NETWORK),
        );
        Ok(Self {
            invariants: A::Invariants::new(&config[0]),
            nodes: members.iter().map(Node::new).collect(),
            by_node: alloc::vec![Counts::default(); members.count()],
            members,
            founders: founders.clone(),
            options,
            node_options: Vec::new(),
            config,
            settings,
            network,
            now: 0,
            sequence: 0,
            queue: BinaryHeap::new(),
            flights: Vec::new(),
            free: Vec::new(),
            messages: 0,
            out: Output::default(),
            bytes: Vec::new(),
            disk_rng: Chance::new(seed, purpose::DISK),
            snapshot_rng: Chance::new(seed, purpose::SNAPSHOT),
            transfers: Vec::new(),
            timer_rng: Chance::new(seed, purpose::TIMER),
            hash: TraceHash::default(),
            kinds: Vec::new(),
            kind_counts: Vec::new(),
            by_hand: false,
            serve: true,
            told: None,
            answers: Vec::new(),
            counts: Counts::default(),
            events: 0,
            loses: (true, true),
            losses: (0, 0),
            crashes: None,
            stopped: Vec::new(),
            trapped: Vec::new(),
            shortened: Vec::new(),
            trace: None,
            watch: None,
            serves: None,
            prepare: None,
            quiesce_after: None,
            log_memory: read_back::log_memory(seed),
            reads_back: 0,
            host: None,
            expired: 0,
            identities: None,
            plant: None,
            shares_machines: false,
            refuses_calls: false,
            applied: Index::ZERO,
        })
    }

    pub(crate) fn options_of(&self, place: usize) -> &A::Options {
        self.node_options.get(place).unwrap_or(&self.options)
    }

    /// Gives each node options of its own, before any node has started.
    pub(crate) fn set_node_options(&mut self, options: Vec<A::Options>) -> Result<(), String> {
        let nodes = self.members.iter().zip(&options);
        let config = nodes.map(|(node, options)| A::config(options, &self.founders, node));
        self.config = config.collect::<Result<_, _>>()?;
        self.invariants = A::Invariants::new(&self.config[0]);
        self.node_options = options;
        Ok(())
    }

    /// Calls the function that watches the world, if there is one.
    fn watched(&mut self, place: usize) {
        if let Some(mut watch) = self.watch.take() {
            watch(self, self.nodes[place].id);
            self.watch = Some(watch);
        }
    }

    /// The trace so far, where it is kept.
    #[must_use]
    pub fn trace(&self) -> &[TraceEvent] {
        self.trace.as_deref().unwrap_or_default()
    }

    /// The members of the cluster.
    #[must_use]
    pub const fn members(&self) -> &Members {
        &self.members
    }

    /// Whether a node can handle inputs: it is neither down nor paused.
    #[must_use]
    pub fn is_running(&self, node: NodeId) -> bool {
        let place = self.members.position(node);
        place.is_some_and(|place| self.nodes[place].is_running())
    }

    /// The world's time.
    #[must_use]
    pub fn now(&self) -> Time {
        Time::from_nanos(self.now)
    }

    /// A hash of everything that happened so far.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.hash.finish()
    }

    /// Exact counts so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// How many timers have expired so far, at all nodes.
    #[must_use]
    pub const fn expired(&self) -> u64 {
        self.expired
    }

    /// The counts of one node's messages, syncs and records. Zero for a non-member.
    #[must_use]
    pub fn counts_of(&self, node: NodeId) -> Counts {
        let place = self.members.position(node);
        place.map_or(Counts::default(), |place| self.by_node[place])
    }

    /// Drops messages from `from` to `to` until [`mend`](Self::mend) is called. Has no effect on
    /// non-members.
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        if let Some((from, to)) = self.link(from, to) {
            self.network.close(from, to);
        }
    }

    /// Undoes one [`cut`](Self::cut).
    pub fn mend(&mut self, from: NodeId, to: NodeId) {
        if let Some((from, to)) = self.link(from, to) {
            self.network.open(from, to);
        }
    }

    /// Messages from `from` to `to` take this much longer than the configured delay.
    pub fn distance(&mut self, from: NodeId, to: NodeId, more: Duration) {
        if let Some((from, to)) = self.link(from, to) {
            self.network.lengthen(from, to, more.as_nanos() as u64);
        }
    }

    /// The durations of timers are drawn from `chance` from now on.
    pub(crate) fn draw_timers(&mut self, chance: Chance) {
        self.timer_rng = chance;
    }

    fn link(&self, from: NodeId, to: NodeId) -> Option<(usize, usize)> {
        Some((self.members.position(from)?, self.members.position(to)?))
    }

    /// Takes the responses to clients since the last call, each with its node and call.
    pub fn take_answers(&mut self) -> Vec<(NodeId, CallId, Answer)> {
        core::mem::take(&mut self.answers)
    }

    /// The number of messages of a kind that were sent, including those to self.
    #[must_use]
    pub fn sent_of(&self, kind: &str) -> u64 {
        let known = self.kinds.iter().position(|known| *known == kind);
        known.map_or(0, |known| self.kind_counts[known])
    }

    /// From now on services get no events; they are kept for [`take_told`](Self::take_told).
    pub fn observe(&mut self) {
        self.serve = false;
        self.told = Some(Vec::new());
    }

    /// Events since the last call. Only after [`observe`](Self::observe), as in a
    /// [`Laboratory`](super::measure::Laboratory).
    pub fn take_told(&mut self) -> Vec<(NodeId, A::Event)> {
        self.told.as_mut().map(core::mem::take).unwrap_or_default()
    }

    /// A node's protocol; `None` while it is down.
    #[must_use]
    pub fn protocol(&self, node: NodeId) -> Option<&A> {
        let place = self.members.position(node)?;
        self.nodes[place]
            .process
            .as_ref()
            .map(|process| &process.protocol)
    }

    /// The records on a node's disk, oldest first, and whether each is synced.
    pub fn records(&self, node: NodeId) -> impl Iterator<Item = (Lsn, &A::Record, bool)> {
        let disk = self
            .members
            .position(node)
            .map(|place| &self.nodes[place].disk);
        disk.into_iter().flat_map(|disk| {
            let synced = disk.synced();
            disk.iter()
                .map(move |(lsn, record)| (lsn, record, lsn <= synced))
        })
    }

    /// Makes [`step`](Self::step) return [`Step::Called`] with `what` at `at`.
    pub fn call_at(&mut self, at: Time, what: u64) {
        self.push(at.as_nanos(), Due::Call(what));
    }

    fn push(&mut self, at: u64, due: Due) {
        self.sequence += 1;
        self.queue.push(Entry {
            at,
            sequence: self.sequence,
            due,
        });
    }

    pub(crate) fn note(&mut self, place: Option<usize>, what: impl FnOnce() -> What) {
        if let Some(trace) = &mut self.trace {
            let node = place.map_or(NodeId(0), |place| self.nodes[place].id);
            trace.push(TraceEvent {
                at: Time::from_nanos(self.now),
                node,
                what: what(),
            });
        }
    }

    /// Advances to the next event.
    ///
    /// # Errors
    /// The property that it violates.
    pub fn step(&mut self) -> Result<Step, Violation> {
        let Some(Entry { at, due, .. }) = self.queue.pop() else {
            return Ok(Step::Idle);
        };
        debug_assert!(at >= self.now, "time runs backwards");
        self.now = at;
        self.events += 1;
        self.hash.write_u64(at);
        match due {
            Due::Arrive(flight) => {
                if let Some(flight) = self.take_flight(flight) {
                    self.arrive(flight)?;
                }
            }
            Due::Run { node, life } => {
                let node = usize::from(node);
                if self.nodes[node].life == life {
                    self.nodes[node].due = false;
                    self.run(node)?;
                }
            }
            Due::Timers { node, life } => {
                let node = usize::from(node);
                if self.nodes[node].life == life && self.nodes[node].armed == at {
                    self.nodes[node].armed = u64::MAX;
                    self.ready(node)?;
                }
            }
            Due::Synced { node, life, upto } => {
                let node = usize::from(node);
                if self.nodes[node].life == life {
                    self.sync_ended(node, Lsn(upto))?;
                }
            }
            Due::Lazy { node, life } => {
                let node = usize::from(node);
                if self.nodes[node].life == life {
                    self.nodes[node].lazy = false;
                    if self.nodes[node].disk.is_dirty() {
                        self.start_sync(node);
                    }
                }
            }
            Due::Snapshot(place) => self.snapshot_due(place)?,
            Due::Probes => self.exchange_probes()?,
            Due::Call(what) => {
                self.hash.write_u64(what);
                return Ok(Step::Called(what));
            }
        }
        Ok(Step::Event)
    }

    /// The time of the next event.
    #[must_use]
    pub fn next(&self) -> Option<Time> {
        self.queue.peek().map(|entry| Time::from_nanos(entry.at))
    }
}
