//! The part of a simulated world that is the same for every algorithm: time, the event queue, the
//! network, and the machines with their clocks and disks.

use super::{
    Counts, Identities, WorldConfig, host::LivenessProbes, purpose, read_back, snapshots,
    timeouts::AdaptiveTimeouts,
};
use crate::{
    Contract, Index, Members, NodeId, Time,
    fault::FaultKind,
    service::{Answer, CallId},
    sim::{
        chance::{Chance, TraceHash},
        guarantees::GuaranteeChecker,
        network::Network,
        process::Node,
        trace::{TraceEvent, What},
    },
};
use alloc::{collections::BinaryHeap, vec, vec::Vec};
use core::{cmp::Ordering, hash::Hasher as _};

/// An event that is due. Small, because the queue is the hot path.
#[derive(Clone, Copy, Debug)]
pub(super) enum ScheduledEvent {
    /// The message in this slot arrives.
    Arrive(u32),
    /// A node starts a batch.
    RunBatch { node: u16, incarnation: u32 },
    /// Timers of a node may have expired.
    Timers { node: u16, incarnation: u32 },
    /// A sync has ended.
    Synced { node: u16, incarnation: u32, upto: u64 },
    /// A sync begins for records that no output waits for.
    LazySync { node: u16, incarnation: u32 },
    /// The snapshot transfer in this slot advances.
    Snapshot(u32),
    /// Hosts send liveness probes, and report silent nodes.
    Probes,
    /// A call that [`World::call_at`](super::World::call_at) requested.
    Call(u64),
}

struct QueueEntry {
    due_at: u64,
    sequence: u64,
    event: ScheduledEvent,
}

impl PartialEq for QueueEntry {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}
impl Eq for QueueEntry {}
impl PartialOrd for QueueEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for QueueEntry {
    /// Reversed for the max-heap: the earliest entry first, with ties in scheduling order.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.due_at, other.sequence).cmp(&(self.due_at, self.sequence))
    }
}

/// Everything in a [`World`](super::World) that does not depend on the algorithm's types.
pub(crate) struct Environment {
    pub(crate) contract: Contract,
    /// [`Algorithm::HAS_ROSTERS`](crate::Algorithm::HAS_ROSTERS).
    pub(crate) has_rosters: bool,
    pub(crate) members: Members,
    pub(crate) initial_members: Members,
    pub(crate) settings: WorldConfig,
    pub(crate) nodes: Vec<Node>,
    pub(crate) network: Network,
    pub(crate) now: u64,
    last_event_sequence: u64,
    queue: BinaryHeap<QueueEntry>,
    /// The ID of the last message.
    pub(super) last_message_id: u64,
    pub(super) disk_rng: Chance,
    pub(super) snapshot_rng: Chance,
    pub(super) transfers: Vec<Option<snapshots::SnapshotTransfer>>,
    /// Draws the durations of timers.
    pub(crate) timer_rng: Chance,
    pub(super) hash: TraceHash,
    /// Names of message kinds seen so far.
    pub(crate) message_kinds: Vec<&'static str>,
    /// How many were sent of each.
    pub(super) sent_counts_by_kind: Vec<u64>,
    /// Manual mode: the scenario delivers each message, sync and timer explicitly.
    pub(crate) is_manual: bool,
    /// Events are passed to the services. Otherwise they are only recorded.
    pub(super) delivers_events: bool,
    /// Responses to clients that have not been taken yet.
    pub(crate) responses: Vec<(NodeId, CallId, Answer)>,
    pub(crate) counts: Counts,
    /// The same for each node, without snapshots.
    pub(super) counts_by_node: Vec<Counts>,
    pub(crate) event_count: u64,
    /// Whether a crash may lose unsynced records, and whether it may tear them.
    pub(crate) crash_may_lose_and_tear: (bool, bool),
    /// How often a crash has lost records, and torn them.
    pub(crate) loss_counts: (u64, u64),
    /// Decides on crashes at the points that a state machine marks. `None` disables them.
    pub(crate) crash_rng: Option<Chance>,
    /// Nodes that stopped because a sync failed or their state machine crashed. Drained by the run.
    pub(crate) stopped_nodes: Vec<(usize, FaultKind)>,
    /// Nodes that meet the condition of a waiting fault. Drained by the run.
    pub(crate) nodes_to_crash: Vec<usize>,
    /// Nodes whose disks have dropped old records. Drained by the run.
    pub(crate) truncated_nodes: Vec<usize>,
    pub(crate) trace: Option<Vec<TraceEvent>>,
    /// Nodes may quiesce after this many idle heartbeats.
    pub(crate) quiesce_after: Option<u8>,
    /// The memory limit of every node's replicated log.
    pub(super) log_memory_max: usize,
    /// How often evicted entries were read back, at all nodes.
    pub(crate) read_back_count: u64,
    pub(super) liveness_probes: Option<LivenessProbes>,
    /// `None` if timeouts keep their configured lengths.
    pub(crate) adaptive_timeouts: Option<AdaptiveTimeouts>,
    /// Timers that have expired, at all nodes.
    pub(super) expired_timer_count: u64,
    /// None in runs without an operator, in which no node ever has another disk.
    pub(crate) identities: Option<Identities>,
    /// The nodes are replicas on machines that also run other groups.
    pub(crate) shares_machines: bool,
    /// The operator has closed the service for maintenance.
    pub(crate) refuses_calls: bool,
    /// The highest index that any service has applied.
    pub(super) highest_applied_index: Index,
    /// `None` outside seeded runs, where a test may bypass the services.
    pub(crate) guarantees: Option<GuaranteeChecker>,
}

impl Environment {
    /// A cluster whose nodes are all down.
    pub(super) fn new(
        (contract, has_rosters): (Contract, bool),
        initial_members: &Members,
        (seed, members): (u64, Members),
        settings: WorldConfig,
    ) -> Self {
        let network = Network::new(
            members.count(),
            settings.weather.clone(),
            Chance::new(seed, purpose::NETWORK),
        );
        Self {
            contract,
            has_rosters,
            guarantees: None,
            nodes: members.iter().map(Node::new).collect(),
            counts_by_node: vec![Counts::default(); members.count()],
            members,
            initial_members: initial_members.clone(),
            settings,
            network,
            now: 0,
            last_event_sequence: 0,
            queue: BinaryHeap::new(),
            last_message_id: 0,
            disk_rng: Chance::new(seed, purpose::DISK),
            snapshot_rng: Chance::new(seed, purpose::SNAPSHOT),
            transfers: Vec::new(),
            timer_rng: Chance::new(seed, purpose::TIMER),
            hash: TraceHash::default(),
            message_kinds: Vec::new(),
            sent_counts_by_kind: Vec::new(),
            is_manual: false,
            delivers_events: true,
            responses: Vec::new(),
            counts: Counts::default(),
            event_count: 0,
            crash_may_lose_and_tear: (true, true),
            loss_counts: (0, 0),
            crash_rng: None,
            stopped_nodes: Vec::new(),
            nodes_to_crash: Vec::new(),
            truncated_nodes: Vec::new(),
            trace: None,
            quiesce_after: None,
            log_memory_max: read_back::log_memory_limit(seed),
            read_back_count: 0,
            liveness_probes: None,
            adaptive_timeouts: None,
            expired_timer_count: 0,
            identities: None,
            shares_machines: false,
            refuses_calls: false,
            highest_applied_index: Index::ZERO,
        }
    }

    pub(crate) fn now(&self) -> Time {
        Time::from_nanos(self.now)
    }

    /// The time of the next event.
    pub(crate) fn next_event_at(&self) -> Option<Time> {
        self.queue.peek().map(|entry| Time::from_nanos(entry.due_at))
    }

    pub(crate) fn trace_hash(&self) -> u64 {
        self.hash.finish()
    }

    pub(crate) fn call_at(&mut self, time: Time, callback: u64) {
        self.schedule(time.as_nanos(), ScheduledEvent::Call(callback));
    }

    pub(super) fn schedule(&mut self, due_at: u64, event: ScheduledEvent) {
        self.last_event_sequence += 1;
        self.queue.push(QueueEntry { due_at, sequence: self.last_event_sequence, event });
    }

    /// Advances the time to the next event, and returns that event.
    pub(super) fn pop_event(&mut self) -> Option<ScheduledEvent> {
        let QueueEntry { due_at, event, .. } = self.queue.pop()?;
        debug_assert!(due_at >= self.now, "time runs backwards");
        self.now = due_at;
        self.event_count += 1;
        self.hash.write_u64(due_at);
        Some(event)
    }

    /// Appends to the trace, if one is kept.
    #[inline]
    pub(crate) fn trace_event(&mut self, node_index: Option<usize>, event: impl FnOnce() -> What) {
        if self.trace.is_some() {
            self.append_to_trace(node_index, event());
        }
    }

    #[inline(never)]
    fn append_to_trace(&mut self, node_index: Option<usize>, mut event: What) {
        // Only runs under pressure limit the bandwidth, and their values would fill gigabytes.
        if self.network.bandwidth.is_some() {
            event.abbreviate();
        }
        let node = node_index.map_or(NodeId(0), |node_index| self.nodes[node_index].id);
        let time = self.now();
        if let Some(trace) = &mut self.trace {
            trace.push(TraceEvent { at: time, node, what: event });
        }
    }
}
