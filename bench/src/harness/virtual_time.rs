//! Measurements in virtual time: commit latency with constant message delay and free disks, and the
//! length of duels between Paxos proposers. Results are exact and the same on every machine.

use super::load::Load;
use consensus_core::{
    Algorithm, Input, NodeId, Time, Token,
    contract::register,
    sim::{
        Counts, Step, World,
        measure::{Duel, Laboratory, Verdict},
    },
};
use paxos::{Backoff, GiveUp, Options, Paxos};
use std::time::Duration;

/// One-way delay in every measurement here.
pub const DELAY: Duration = Duration::from_millis(1);
/// A command that is not decided within this time counts as never decided.
const DECISION_TIMEOUT: Duration = Duration::from_secs(60);
/// All messages caused by a command arrive within this time.
const DRAIN_TIME: Duration = Duration::from_millis(10);
/// Longer than any election with default options takes.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// A cluster in virtual time with one client.
pub struct VirtualTime<A: Algorithm, L> {
    world: World<A>,
    load: L,
}

impl<A: Algorithm, L> std::fmt::Debug for VirtualTime<A, L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VirtualTime").field("now", &self.world.now()).finish_non_exhaustive()
    }
}

impl<A: Algorithm, L: Load<A>> VirtualTime<A, L> {
    /// Creates nodes 1 to `node_count` with free disks, and waits for any election.
    ///
    /// # Errors
    /// If the options are invalid, an invariant is violated, or the cluster does not accept
    /// commands.
    pub fn new(node_count: u16, options: &A::Options) -> Result<Self, String> {
        Self::with_disks(node_count, options, Duration::ZERO)
    }

    /// Like `new`, with disk writes that take `sync_latency`.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn with_disks(
        node_count: u16,
        options: &A::Options,
        sync_latency: Duration,
    ) -> Result<Self, String> {
        let laboratory =
            Laboratory { options: options.clone(), sync: sync_latency, ..Laboratory::default() };
        Self::start_stable(node_count, laboratory)
    }

    fn start_stable(node_count: u16, laboratory: Laboratory<A::Options>) -> Result<Self, String> {
        let laboratory = Laboratory { nodes: usize::from(node_count), delay: DELAY, ..laboratory };
        let mut cluster = Self { world: laboratory.world::<A>()?, load: L::new(node_count) };
        cluster.run_until(SETTLE_TIME, |_, load, _| load.is_ready())?;
        // Election messages must not count towards the first command.
        cluster.run_for(100 * DELAY)?;
        Ok(cluster)
    }

    /// Counts the messages and writes for `command_count` commands in a cluster of `node_count`. Each command is
    /// proposed when the previous one is acknowledged. Nodes collect inputs briefly, so that the
    /// command and the acknowledgement share a batch. The traffic of an idle cluster over the same
    /// time is subtracted.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn stream(
        node_count: u16,
        options: &A::Options,
        command_count: u32,
    ) -> Result<Counts, String> {
        let laboratory =
            Laboratory { options: options.clone(), gather: DELAY / 10, ..Laboratory::default() };
        let round_trip = 2 * (laboratory.delay + laboratory.gather);
        let mut cluster = Self::start_stable(node_count, laboratory)?;
        let counts_before = cluster.world.counts();
        for _ in 0..command_count {
            let mut requests = Vec::new();
            cluster.load.propose(1, &mut |node, request| requests.push((node, request)));
            cluster.submit(requests, None)?;
            cluster.run_for(round_trip)?;
        }
        let counts_after_load = cluster.world.counts();
        cluster.run_for(command_count * round_trip)?;
        let idle_counts = cluster.world.counts().since(counts_after_load);
        Ok(counts_after_load.since(counts_before).without(idle_counts))
    }

    /// Returns the virtual time from a proposal to the response at the proposing node. Then
    /// delivers all messages in flight.
    ///
    /// # Errors
    /// If an invariant is violated, or there is no response within a minute.
    pub fn decide(&mut self) -> Result<Duration, String> {
        Ok(self.bill()?.0)
    }

    /// Like `decide`, but also returns all messages and writes during the call, including any
    /// heartbeat.
    ///
    /// # Errors
    /// As [`decide`](Self::decide).
    pub fn bill(&mut self) -> Result<(Duration, Counts), String> {
        let counts_before = self.world.counts();
        let mut requests = Vec::new();
        self.load.propose(1, &mut |node, request| requests.push((node, request)));
        let start = self.world.now();
        let proposer = requests.first().map(|(node, _)| *node);
        let mut has_responded = self.submit(requests, proposer)?;
        if !has_responded {
            self.run_until(DECISION_TIMEOUT, |events, _, _| {
                has_responded |= events
                    .iter()
                    .any(|(node, event)| Some(*node) == proposer && L::is_answer(event));
                has_responded
            })?;
        }
        let latency = self.world.now().since(start);
        self.run_for(DRAIN_TIME)?;
        Ok((latency, self.world.counts().since(counts_before)))
    }

    /// Delivers requests. Returns whether `proposer` got its response immediately.
    fn submit(
        &mut self,
        requests: Vec<(NodeId, A::Request)>,
        proposer: Option<NodeId>,
    ) -> Result<bool, String> {
        for (node, request) in requests {
            let node_index = usize::from(node.0) - 1;
            self.world.input(node_index, Input::Request(request)).map_err(|e| e.to_string())?;
        }
        let events = self.deliver_events()?;
        Ok(events.iter().any(|(node, event)| Some(*node) == proposer && L::is_answer(event)))
    }

    /// Delivers events to the applications and their resulting requests to the nodes, until nothing
    /// more happens at this instant.
    fn deliver_events(&mut self) -> Result<Vec<(NodeId, A::Event)>, String> {
        let mut delivered_events = Vec::new();
        loop {
            let events = self.world.take_told();
            if events.is_empty() {
                return Ok(delivered_events);
            }
            for (node, event) in events {
                let mut requests = Vec::new();
                self.load.told(node, event.clone(), &mut |request| requests.push(request));
                delivered_events.push((node, event));
                for request in requests {
                    let node_index = usize::from(node.0) - 1;
                    self.world
                        .input(node_index, Input::Request(request))
                        .map_err(|e| e.to_string())?;
                }
            }
        }
    }

    fn run_until(
        &mut self,
        timeout: Duration,
        mut is_done: impl FnMut(&[(NodeId, A::Event)], &L, &World<A>) -> bool,
    ) -> Result<(), String> {
        let deadline = self.world.now() + timeout;
        loop {
            let events = self.deliver_events()?;
            if is_done(&events, &self.load, &self.world) {
                return Ok(());
            }
            let is_past_deadline = self.world.next().is_none_or(|next| next > deadline);
            if is_past_deadline || self.world.step().map_err(|e| e.to_string())? == Step::Idle {
                return Err(format!("{} is not there after {timeout:?} of virtual time", A::NAME));
            }
        }
    }

    fn run_for(&mut self, duration: Duration) -> Result<(), String> {
        let deadline = self.world.now() + duration;
        // Time has to pass even if no event is due.
        self.world.call_at(deadline, 0);
        while self.world.next().is_some_and(|next| next <= deadline) {
            self.world.step().map_err(|e| e.to_string())?;
            self.deliver_events()?;
        }
        Ok(())
    }
}

/// The number of nodes in a duel, all of which are acceptors.
pub const DUEL_NODES: usize = 9;
/// How duelling proposers back off after losing a ballot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Policy {
    /// Its name in benchmarks.
    pub name: &'static str,
    /// The policy.
    pub backoff: Backoff,
}

/// The policies that are compared. The uniform one is wide enough for two or three proposers; the
/// exponential one works for any number.
pub const POLICIES: [Policy; 3] = [
    Policy { name: "none", backoff: Backoff::None },
    Policy {
        name: "uniform",
        backoff: Backoff::Uniform { low: Duration::ZERO, high: Duration::from_millis(16) },
    },
    Policy {
        name: "exponential",
        backoff: Backoff::Exponential { base: DELAY, cap: Duration::from_millis(64) },
    },
];

/// Paxos with all its default options: proposers take turns, and abandon a ballot only when it can
/// no longer reach a quorum.
pub const DEFAULT_POLICY: Policy = Policy { name: "default", backoff: Backoff::TURNS };

/// Runs one duel for a single instance between `proposer_count` of [`DUEL_NODES`] nodes. The one-way
/// delay is uniform in [`DELAY`] ±10 %, and start times are uniform over four delays. Each ballot
/// exceeds all that its proposer has seen, and is abandoned at the first rejection, except with
/// [`DEFAULT_POLICY`]. The duel counts as undecided after `cutoff_delays` delays.
///
/// # Errors
/// If an invariant is violated.
pub fn duel(
    policy: Policy,
    proposer_count: usize,
    cutoff_delays: u64,
    seed: u64,
) -> Result<Verdict, String> {
    let duel = Duel {
        nodes: DUEL_NODES,
        proposers: proposer_count,
        options: if policy == DEFAULT_POLICY {
            Options::default()
        } else {
            duel_options(policy.backoff, GiveUp::FirstReject)
        },
        delay: DELAY,
        spread: 4,
        cutoff: cutoff_delays,
    };
    duel.fight::<Paxos>(seed, &duel_request, "Prepare", &|event| {
        matches!(event, register::Event::Chosen { .. })
    })
}

/// Options of Paxos for a duel.
#[must_use]
pub fn duel_options(backoff: Backoff, give_up: GiveUp) -> Options {
    Options {
        backoff,
        give_up,
        // No message is lost in a duel, so resending would only distort it.
        resend: DECISION_TIMEOUT,
        ..Options::default()
    }
}

/// The proposal of `node` in a duel: its own value for the single instance.
#[must_use]
pub fn duel_request(node: NodeId) -> register::Request {
    register::Request::Propose {
        token: Token(1),
        instance: register::Instance { key: crate::app::kv::key(0), version: register::Version(1) },
        value: crate::app::kv::key(node.0.into()),
    }
}

/// One-way delay in a [`staged`] duel. Divisible by three, so that start times fall on whole
/// milliseconds.
pub const STAGED_DELAY: Duration = Duration::from_millis(3);

/// Runs a deterministic duel between `node_count` nodes that are a constant [`STAGED_DELAY`] apart. One
/// node proposes at each time in `start_times`, and retries immediately. Returns when the first of them
/// learns a decision, if within `timeout`, and how many ballots were started.
///
/// # Errors
/// If an invariant is violated.
pub fn staged(
    node_count: usize,
    start_times: &[Duration],
    timeout: Duration,
) -> Result<(Option<Duration>, u64), String> {
    let laboratory = Laboratory {
        nodes: node_count,
        // Every node is an acceptor, so its own acceptor rejects a retry before any other node
        // receives it. One rejection therefore does not mean that the ballot is lost.
        options: duel_options(Backoff::None, GiveUp::QuorumLost),
        delay: STAGED_DELAY,
        ..Laboratory::default()
    };
    let mut world = laboratory.world::<Paxos>()?;
    for (node_index, start) in start_times.iter().enumerate() {
        world.call_at(Time::ZERO + *start, node_index as u64);
    }
    let count_ballots = |world: &World<Paxos>| world.sent_of("Prepare") / (node_count as u64 - 1);
    while world.next().is_some_and(|next| next <= Time::ZERO + timeout) {
        if let Step::Called(node_index) = world.step().map_err(|e| e.to_string())? {
            let request = duel_request(NodeId(node_index as u16 + 1));
            world.input(node_index as usize, Input::Request(request)).map_err(|e| e.to_string())?;
        }
        let events = world.take_told();
        if events.iter().any(|(_, event)| matches!(event, register::Event::Chosen { .. })) {
            return Ok((Some(world.now().since(Time::ZERO)), count_ballots(&world)));
        }
    }
    Ok((None, count_ballots(&world)))
}
