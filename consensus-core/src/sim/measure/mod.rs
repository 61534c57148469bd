//! Measures exact costs in virtual time, with no faults, a constant one-way delay, and a constant
//! (possibly zero) sync time.
//!
//! The conventions follow the published tables. A message to oneself is not counted. A stable write
//! is a forced write that must precede a send. Messages are counted up to the step in which a node
//! learns the decision, which excludes those that spread it afterwards.

mod commit;
mod idle;

pub use commit::Bill;
pub use idle::Idle;

use super::world::{Counts, Step, World, WorldConfig};
use crate::{Algorithm, Input, Members, NodeId, Time, fault::Rate};
use alloc::{
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::time::Duration;

/// A cluster configuration for measurements.
#[derive(Clone, Debug)]
pub struct Laboratory<O> {
    /// The number of nodes.
    pub nodes: usize,
    /// The algorithm's options.
    pub options: O,
    /// One-way delay.
    pub delay: Duration,
    /// Duration of a sync. Zero makes disks free.
    pub sync: Duration,
    /// How long a node collects inputs before it starts a batch. Zero means one batch per input.
    pub gather: Duration,
    /// How long the cluster runs before the first request, to allow for elections.
    pub settle: Duration,
}

impl<O: Default> Default for Laboratory<O> {
    /// Three nodes, a one-way delay of 1 ms, and free disks.
    fn default() -> Self {
        Self {
            nodes: 3,
            options: O::default(),
            delay: Duration::from_millis(1),
            sync: Duration::ZERO,
            gather: Duration::ZERO,
            settle: Duration::ZERO,
        }
    }
}

/// The cost until one node, or every node, learned a decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cost {
    /// Virtual time since the request.
    pub latency: Duration,
    /// Messages sent.
    pub messages: u64,
    /// Their total size in bytes.
    pub bytes: u64,
    /// Syncs completed, across all nodes.
    pub forced_writes: u64,
    /// Syncs on the critical path: how many sync times the latency includes.
    pub sequential_writes: u64,
}

/// The cost of a decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Decision {
    /// The cost until the node that received the request learned the decision.
    pub asked: Cost,
    /// The cost until every node learned it.
    pub everybody: Cost,
    /// Everything sent, written and synced for the decision until the cluster is idle. For a
    /// protocol that is never idle, as at `everybody`.
    pub total: Counts,
}

/// Virtual time after which the measurement fails as undecided.
const DECISION_TIMEOUT: Duration = Duration::from_secs(60);

impl<O: Clone> Laboratory<O> {
    /// Creates a settled cluster. Its events are kept for [`Self::decide`] and not passed to
    /// services.
    ///
    /// # Errors
    /// If the options are invalid, or an invariant is violated.
    pub fn world<A: Algorithm<Options = O>>(&self) -> Result<World<A>, String> {
        let members =
            Members::new((1..=self.nodes as u16).map(NodeId)).map_err(|e| e.to_string())?;
        let mut config = WorldConfig::constant(self.delay, self.sync);
        config.wire = true;
        config.gather = self.gather.as_nanos() as u64;
        let mut world = World::new(1, members, self.options.clone(), config)?;
        world.observe();
        for node_index in 0..self.nodes {
            world.start(node_index).map_err(|e| e.to_string())?;
        }
        let settled_at = world.now() + self.settle;
        while world.next().is_some_and(|next_event_at| next_event_at <= settled_at) {
            world.step().map_err(|e| e.to_string())?;
        }
        world.env.now = world.env.now.max(settled_at.as_nanos());
        Ok(world)
    }

    /// Submits `request` at `node` and measures the decision. `is_decision` returns whether an
    /// event reveals the decision to a node.
    ///
    /// # Errors
    /// If the options are invalid, an invariant is violated, or nothing is decided within a minute.
    pub fn decide<A: Algorithm<Options = O>>(
        &self,
        node: NodeId,
        request: &A::Request,
        is_decision: &dyn Fn(&A::Event) -> bool,
    ) -> Result<Decision, String> {
        let mut decision = self.measure_once::<A>(node, request, is_decision)?;
        // Rerun with syncs longer by an amount too small to reorder events. The added latency
        // counts the syncs on the critical path.
        let extra_sync_time = (self.delay / 1_000).max(Duration::from_nanos(1));
        let slower_laboratory = Self { sync: self.sync + extra_sync_time, ..self.clone() };
        let slower_decision = slower_laboratory.measure_once::<A>(node, request, is_decision)?;
        let sequential_writes = |baseline_cost: Cost, slower_cost: Cost| {
            (slower_cost.latency.saturating_sub(baseline_cost.latency).as_nanos()
                / extra_sync_time.as_nanos()) as u64
        };
        decision.asked.sequential_writes = sequential_writes(decision.asked, slower_decision.asked);
        decision.everybody.sequential_writes =
            sequential_writes(decision.everybody, slower_decision.everybody);
        Ok(decision)
    }

    fn measure_once<A: Algorithm<Options = O>>(
        &self,
        node: NodeId,
        request: &A::Request,
        is_decision: &dyn Fn(&A::Event) -> bool,
    ) -> Result<Decision, String> {
        let mut world = self.world::<A>()?;
        let node_index = world.members().position(node).ok_or_else(|| format!("no node {node}"))?;
        let (started_at, counts_before) = (world.now(), world.counts());
        let deadline = started_at + DECISION_TIMEOUT;
        let cost_so_far = |world: &World<A>, counts: Counts| Cost {
            latency: world.now().since(started_at),
            messages: counts.messages - counts_before.messages,
            bytes: counts.bytes - counts_before.bytes,
            forced_writes: counts.syncs - counts_before.syncs,
            sequential_writes: 0,
        };
        let mut decision = Decision::default();
        let mut has_learned = vec![false; self.nodes];
        let mut counts = world.counts();
        if let Some(events) = &mut world.recorded_events {
            events.clear();
        }
        world.input(node_index, Input::Request(request.clone())).map_err(|e| e.to_string())?;
        loop {
            for (reporter, event) in world.recorded_events.take().unwrap_or_default() {
                if let Some(reporter_index) = world.members().position(reporter)
                    && is_decision(&event)
                    && !has_learned[reporter_index]
                {
                    has_learned[reporter_index] = true;
                    if reporter_index == node_index {
                        decision.asked = cost_so_far(&world, counts);
                    }
                    if has_learned.iter().all(|has_learned| *has_learned) {
                        decision.everybody = cost_so_far(&world, counts);
                    }
                }
            }
            world.recorded_events = Some(Vec::new());
            if has_learned.iter().all(|has_learned| *has_learned) {
                break;
            }
            counts = world.counts();
            if world.now() > deadline || world.step().map_err(|e| e.to_string())? == Step::Idle {
                let undecided_count =
                    has_learned.iter().filter(|has_learned| !**has_learned).count();
                return Err(format!(
                    "{undecided_count} nodes know nothing after {:?}",
                    DECISION_TIMEOUT
                ));
            }
        }
        decision.total = self.run_follow_up(&mut world, counts_before)?;
        Ok(decision)
    }

    /// Runs for a few more delays, so that the decision's follow-up work is counted.
    fn run_follow_up<A: Algorithm<Options = O>>(
        &self,
        world: &mut World<A>,
        counts_before: Counts,
    ) -> Result<Counts, String> {
        let end_time = world.now() + 4 * (self.delay + self.sync);
        while world.next().is_some_and(|next_event_at| next_event_at <= end_time) {
            world.step().map_err(|e| e.to_string())?;
        }
        Ok(world.counts().since(counts_before))
    }
}

/// Proposers that compete for one decision.
#[derive(Clone, Debug)]
pub struct Duel<O> {
    /// The number of nodes, all of which are acceptors.
    pub nodes: usize,
    /// How many of them propose.
    pub proposers: usize,
    /// The algorithm's options, including its backoff.
    pub options: O,
    /// One-way delay, ±10 %.
    pub delay: Duration,
    /// Proposals start at random times within this many delays.
    pub spread: u64,
    /// A duel counts as undecided after this many delays.
    pub cutoff: u64,
}

/// The result of a duel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// When the first proposer learned the decision, or `None` if none did before the cutoff.
    pub decided: Option<Duration>,
    /// The number of attempts: messages of the kind that starts one, divided by the number of
    /// peers.
    pub attempts: u64,
}

impl<O: Clone> Duel<O> {
    /// Runs one duel. `make_request` builds a node's proposal, `attempt_kind` is the message kind that starts
    /// an attempt, such as `Prepare`, and `is_decision` returns whether an event reveals a
    /// decision.
    ///
    /// # Errors
    /// If the options are invalid, or an invariant is violated.
    pub fn fight<A: Algorithm<Options = O>>(
        &self,
        seed: u64,
        make_request: &dyn Fn(NodeId) -> A::Request,
        attempt_kind: &'static str,
        is_decision: &dyn Fn(&A::Event) -> bool,
    ) -> Result<Verdict, String> {
        let members =
            Members::new((1..=self.nodes as u16).map(NodeId)).map_err(|e| e.to_string())?;
        let mut config = WorldConfig::constant(self.delay, Duration::ZERO);
        let delay_nanos = self.delay.as_nanos() as u64;
        config.weather.least = delay_nanos - delay_nanos / 10;
        config.weather.jitter = delay_nanos / 10;
        config.weather.ordered = false;
        config.weather.drop = Rate(0);
        let mut world = World::<A>::new(seed, members, self.options.clone(), config)?;
        world.observe();
        for node_index in 0..self.nodes {
            world.start(node_index).map_err(|e| e.to_string())?;
        }
        let mut rng = super::Chance::new(seed, 1_000);
        for proposer in 0..self.proposers.min(self.nodes) as u64 {
            let start_at = Time::from_nanos(rng.below((self.spread * delay_nanos).max(1)));
            world.call_at(start_at, proposer);
        }
        let timeout = self.delay * u32::try_from(self.cutoff).unwrap_or(u32::MAX);
        let mut decided_after = None;
        while decided_after.is_none()
            && world.next().is_some_and(|next_event_at| next_event_at <= Time::ZERO + timeout)
        {
            if let Step::Called(proposer) = world.step().map_err(|e| e.to_string())? {
                let node_index = proposer as usize;
                let input = Input::Request(make_request(NodeId(node_index as u16 + 1)));
                world.input(node_index, input).map_err(|e| e.to_string())?;
            }
            let events = world.recorded_events.as_mut().map(core::mem::take).unwrap_or_default();
            if events.iter().any(|(_, event)| is_decision(event)) {
                decided_after = Some(world.now().since(Time::ZERO));
            }
        }
        let peer_count = self.nodes.saturating_sub(1).max(1) as u64;
        Ok(Verdict {
            decided: decided_after,
            attempts: world.sent_of(attempt_kind).div_ceil(peer_count),
        })
    }
}
