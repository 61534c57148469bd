//! Runs under pressure, which check the four rules of progress.
//!
//! The other runs check safety with extreme options, and their clients retry until something works.
//! These runs use production timeouts, links with limited bandwidth, large values, and clients that
//! never time out. The [`rules`] are written against [`Cluster`], so that they apply to every
//! algorithm and to both drivers.

mod faults;
mod nodes;
mod rules;
mod runner;
mod worlds;

pub use nodes::simulate_nodes;
pub(super) use worlds::run_worlds;

use super::{
    Chance, NetworkConfig, Outcome, Settings,
    network::{Bandwidth, Network},
    run::{numbered_members, violation_from_panic},
    world::purpose,
};
use crate::{Algorithm, Contract, Index, Members, NodeId, Time, Timeouts, Violation};
use alloc::{
    format,
    string::{String, ToString as _},
    vec::Vec,
};
use bytes::Bytes;
use core::{fmt, time::Duration};
use runner::Runner;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// An operation in terms that every contract has. Keys are unique, so operations never conflict.
#[derive(Clone, Debug)]
#[allow(unnameable_types, reason = "only a sealed trait names it")]
pub enum Operation {
    /// `participants` matters only to a transaction between nodes.
    Write { key: u64, value: Bytes, participants: Vec<NodeId> },
    /// Only for registers and replicated logs.
    Read { key: u64 },
    /// Only for replicated logs.
    TransferLeadership(NodeId),
    /// Only for replicated logs.
    Remove(NodeId),
}

/// How a call has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(unnameable_types, reason = "only a sealed trait names it")]
pub enum Ending {
    Done,
    /// Rejected or aborted, possibly with the node to call instead.
    Rejected(Option<NodeId>),
    Unknown,
}

/// The replica of one group on one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Replica {
    group: usize,
    node_index: usize,
}

/// The part of a replica's state that the rules refer to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaStatus {
    leader: Option<NodeId>,
    /// `None` without a replicated log.
    commit_index: Option<Index>,
    in_doubt_count: usize,
}

impl ReplicaStatus {
    pub(crate) fn of(protocol: &impl Algorithm) -> Self {
        Self {
            leader: protocol.leader(),
            commit_index: protocol.view().map(|view| view.commit),
            in_doubt_count: protocol.unresolved().map_or(0, |unresolved| unresolved.in_doubt),
        }
    }
}

/// The nodes of one driver, on a simulated network.
trait Cluster {
    fn network(&mut self) -> &mut Network;

    /// Handles all events up to `time`, and returns the calls that have ended since the last time.
    fn run_until(&mut self, time: Time) -> Result<Vec<(u64, Ending)>, Violation>;

    /// Starts a node that is down.
    fn start(&mut self, node_index: usize) -> Result<(), Violation>;

    fn crash(&mut self, node_index: usize);

    /// Tells a running node that its connection to `peer` is lost.
    fn report_unreachable(&mut self, node_index: usize, peer: NodeId) -> Result<(), Violation>;

    /// Begins a call at a running node.
    fn call(&mut self, id: u64, replica: Replica, operation: Operation) -> Result<(), Violation>;

    /// `None` while the node is down.
    fn status(&self, replica: Replica) -> Option<ReplicaStatus>;

    /// The number of writes to all disks so far.
    fn write_count(&self) -> u64;

    /// Adds a line to the trace, if one is kept.
    fn note(&mut self, text: fmt::Arguments<'_>);
}

/// The facts about an algorithm and its options that the rules depend on.
#[derive(Clone, Debug)]
pub(super) struct Profile {
    options_text: String,
    contract: Contract,
    has_shards: bool,
    /// The replicated logs of one instance of the algorithm: its shards, or else 1.
    log_count: usize,
    elects_leader: bool,
    timeouts: Timeouts,
    /// The election timeout, or its closest equivalent.
    timeout: Duration,
    /// The number of nodes that a write needs.
    write_quorum: usize,
    /// The number of nodes that a register needs to read a decided key.
    read_quorum: usize,
}

impl Profile {
    /// Draws the options of a seed.
    pub(super) fn draw<A: Algorithm>(
        seed: u64,
        members: &Members,
        adjust: &dyn Fn(&mut A::Options),
    ) -> Result<(A::Options, Self), String> {
        let mut rng = Chance::new(seed, purpose::OPTIONS);
        let mut options = A::draw_for_progress(members, &mut |range| rng.within(range))
            .ok_or("a run under pressure needs options: implement `draw_for_progress`")?;
        adjust(&mut options);
        let timeouts = A::timeouts(&options)
            .ok_or("a run under pressure measures waits in timeouts: implement `timeouts`")?;
        let settings = A::cluster_settings(&options);
        let setting = |name| settings.iter().find(|setting| setting.0 == name);
        let has_shards = setting("shards").is_some();
        let write_quorum = match A::CONTRACT {
            // A transaction needs only its participants and its coordinator, which may be a group.
            Contract::AtomicCommit if !has_shards => crate::majority(members.count()),
            _ => A::needed(&options, members),
        };
        let read_quorum = setting("phase1").and_then(|(_, size)| size.parse().ok());
        let profile = Self {
            options_text: format!("{options:?}"),
            contract: A::CONTRACT,
            has_shards,
            log_count: setting("shards").and_then(|(_, count)| count.parse().ok()).unwrap_or(1),
            elects_leader: A::elects_leader(&A::config(&options, members, NodeId(1))?),
            timeouts,
            timeout: timeouts.silence_max().clamp(timeouts.value(), 2 * timeouts.value()),
            write_quorum,
            read_quorum: read_quorum.unwrap_or(write_quorum),
        };
        Ok((options, profile))
    }
}

/// The cluster and the links that a seed draws.
#[derive(Clone, Debug)]
struct Shape {
    members: Members,
    group_count: usize,
    delay: Duration,
    bytes_per_second: u64,
    /// The size of the values in bursts.
    value_bytes: usize,
    /// Hosts report unreachable nodes, and idle groups stop their heartbeats.
    quiesces: bool,
}

impl Shape {
    fn draw(rng: &mut Chance, settings: &Settings, group_count: usize) -> Result<Self, String> {
        let drawn_node_count = [3, 3, 3, 4, 5][rng.below(5) as usize];
        let members = numbered_members(settings.nodes.unwrap_or(drawn_node_count));
        let value_bytes_max = 1 << rng.within(4..=20);
        let value_bytes = rng.within(value_bytes_max / 2..=value_bytes_max);
        Ok(Self {
            members: members.map_err(|error| error.to_string())?,
            group_count,
            delay: Duration::from_micros(rng.within(100..=5_000)),
            // From 1 Mbit/s. One value takes at most half a second, because a commit protocol
            // cannot tell a single message that outlasts its vote timeout from a dead participant.
            bytes_per_second: (125_000 << rng.below(6)).max(2 * value_bytes),
            value_bytes: value_bytes as usize,
            quiesces: rng.one_in(2, 3),
        })
    }

    fn network(&self, seed: u64) -> Network {
        let delay_nanos = self.delay.as_nanos() as u64;
        let config =
            NetworkConfig { jitter: delay_nanos / 8, ..NetworkConfig::constant(delay_nanos) };
        let rng = Chance::new(seed, purpose::NETWORK);
        let mut network = Network::new(self.members.count(), config, rng);
        network.bandwidth = Some(Bandwidth::new(self.members.count(), self.bytes_per_second));
        network
    }

    fn transfer_time(&self, bytes: usize) -> Duration {
        Duration::from_micros(bytes as u64 * 1_000_000 / self.bytes_per_second)
    }
}

const fn node_id(node_index: usize) -> NodeId {
    NodeId(node_index as u16 + 1)
}

const fn node_index(node: NodeId) -> usize {
    node.0 as usize - 1
}

/// Checks all rules on a cluster whose nodes are down.
fn run(seed: u64, cluster: &mut dyn Cluster, profile: &Profile, shape: &Shape) -> Outcome {
    let mut runner = Runner::new(seed, cluster, profile, shape);
    let result = catch_unwind(AssertUnwindSafe(|| runner.check_all_rules()));
    Outcome {
        seed,
        nodes: shape.members.count(),
        drawn: format!("{} {shape:?}", profile.options_text),
        violation: result.unwrap_or_else(|panic| Err(violation_from_panic(panic))).err(),
        ..runner.outcome
    }
}
