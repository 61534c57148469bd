//! Runs under pressure, which check five of the six rules of progress. Goodput under overload
//! depends on the runtime, so whole nodes check it.
//!
//! The other runs check safety with extreme options, and their clients retry until something works.
//! These runs use production timeouts, links with limited bandwidth, large values, and clients that
//! never time out. The [`rules`] are written against [`Cluster`], so that they apply to every
//! algorithm and to both drivers.

mod faults;
mod nodes;
mod rules;
mod runner;
mod shape;
mod worlds;

pub use nodes::simulate_nodes;
pub(super) use worlds::run_worlds;

use super::{Chance, Outcome, network::Network, run::violation_from_panic, world::purpose};
use crate::{
    Algorithm, Contract, Epoch, Index, Members, NodeId, Time, Timeouts, Violation,
    protocol::round_trip::RoundTripChoice,
};
use alloc::{format, string::String, vec::Vec};
use bytes::Bytes;
use core::{fmt, time::Duration};
use runner::Runner;
use shape::Shape;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// An operation in terms that every contract has. Keys are unique, except for conflicts.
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
    epoch: Epoch,
    /// `None` without a replicated log.
    commit_index: Option<Index>,
    in_doubt_count: usize,
}

impl ReplicaStatus {
    pub(crate) fn of(protocol: &impl Algorithm) -> Self {
        Self {
            leader: protocol.leader(),
            epoch: protocol.leader_epoch(),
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

    /// While a disk hangs, none of its writes becomes durable.
    fn set_disk_hung(&mut self, node_index: usize, is_hung: bool) -> Result<(), Violation>;

    /// Tells a running node that its connection to `peer` is lost.
    fn report_unreachable(&mut self, node_index: usize, peer: NodeId) -> Result<(), Violation>;

    /// Begins a call at a running node.
    fn call(&mut self, id: u64, replica: Replica, operation: Operation) -> Result<(), Violation>;

    /// `None` while the node is down.
    fn status(&self, replica: Replica) -> Option<ReplicaStatus>;

    /// The number of writes to all disks so far.
    fn write_count(&self) -> u64;

    /// The factor by which `replica` has stretched its timers, if the driver tells.
    fn stretch(&self, replica: Replica) -> Option<f64>;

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
    /// Whether the driver adapts to the links only after it has sent a value.
    needs_first_value: bool,
    timeouts: Timeouts,
    round_trip_choice: RoundTripChoice,
    /// The election timeout, or its closest equivalent, [on the longest link](Self::fit).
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
            needs_first_value: false,
            timeouts,
            round_trip_choice: RoundTripChoice::new::<A>(&options, members),
            timeout: timeouts.silence_max().clamp(timeouts.value(), 2 * timeouts.value()),
            write_quorum,
            read_quorum: read_quorum.unwrap_or(write_quorum),
        };
        Ok((options, profile))
    }

    /// Scales the timeout to the links of `shape`, and applies the exceptions to those links.
    fn fit(&mut self, shape: &mut Shape) {
        self.timeout = self.timeout.mul_f64(self.timeouts.stretch(shape.longest_round_trip()));
        // Exception: a commit protocol cannot tell a single message that outlasts its vote timeout
        // from a dead participant.
        if self.contract == Contract::AtomicCommit {
            shape.limit_transfer_time();
        }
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
