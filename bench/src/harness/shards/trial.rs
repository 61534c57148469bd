//! A simulated cluster with its services, and two clients that call it.

use crate::{cost::Cost, harness::virtual_time::DELAY};
use bytes::Bytes;
use consensus_core::{
    Algorithm, ClientId, Contract, Members, NodeId, Sequence, Time,
    service::{Answer, Call, CallId},
    sim::{Keep, World, WorldConfig},
};
use std::time::Duration;

/// Longer than any election with default options.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The same for groups with a very long heartbeat interval.
const QUIET_SETTLE_TIME: Duration = Duration::from_secs(1_990);
/// A transaction is completely finished after this many delays.
const COMPLETION_DELAYS: u32 = 15;
/// Maximum seeds to try until the leaders are on the machines that a subject needs.
const MAX_SEEDS: u64 = 100;

/// The client whose transaction is measured, and the client that follows it.
const CLIENTS: [ClientId; 2] = [ClientId(1), ClientId(2)];

type Options<S> = <<S as Subject>::Algorithm as Algorithm>::Options;

/// A cluster, and the one transaction that its clients repeat.
pub(super) trait Subject {
    type Algorithm: Algorithm;

    fn node_count(&self) -> u16;

    fn options(&self) -> Options<Self> {
        Default::default()
    }

    /// Options under which only the transaction's own messages are sent.
    fn quiet_options(&self) -> Options<Self>;

    /// The machine to call. `None` if the leaders are not placed as needed.
    fn coordinator(&self, world: &World<Self::Algorithm>) -> Option<NodeId>;

    /// The body of call `call_number`.
    fn body(&self, call_number: u64) -> Bytes;

    fn is_done(&self, response: &Answer) -> bool;
}

/// The cost of the transaction in an otherwise idle cluster.
pub(super) fn cost(subject: &impl Subject) -> Result<Cost, String> {
    let mut trial = Trial::new(subject, &subject.quiet_options(), QUIET_SETTLE_TIME, 0)?;
    let counts_before = trial.world.counts();
    let latency = trial.transact()?;
    trial.run_for(SETTLE_TIME / 2)?;
    Ok(Cost::of(latency, trial.world.counts().since(counts_before)))
}

pub(super) struct Trial<'a, S: Subject> {
    subject: &'a S,
    world: World<S::Algorithm>,
    pub(super) seed: u64,
    coordinator: NodeId,
    calls_sent: u64,
}

impl<'a, S: Subject> Trial<'a, S> {
    /// Uses default options, and the first seed from `first_seed` on that places the leaders as needed.
    pub(super) fn start_stable(subject: &'a S, first_seed: u64) -> Result<Self, String> {
        Self::new(subject, &subject.options(), SETTLE_TIME, first_seed)
    }

    /// Creates a cluster and runs a warm-up transaction, so that the nodes know each other.
    fn new(
        subject: &'a S,
        options: &Options<S>,
        settle_time: Duration,
        first_seed: u64,
    ) -> Result<Self, String> {
        let members = Members::new((1..=subject.node_count()).map(NodeId));
        let members = members.map_err(|error| error.to_string())?;
        for seed in first_seed..first_seed + MAX_SEEDS {
            let mut config = WorldConfig::constant(DELAY, crate::cost::SYNC_TIME);
            config.wire = true;
            let mut trial = Self {
                subject,
                world: World::new(seed, members.clone(), options.clone(), config)?,
                seed,
                coordinator: NodeId(1),
                calls_sent: 0,
            };
            for node_index in 0..members.count() {
                trial.world.start(node_index).map_err(|cause| cause.to_string())?;
            }
            trial.run_for(settle_time)?;
            if let Some(coordinator) = subject.coordinator(&trial.world) {
                trial.coordinator = coordinator;
                trial.open_sessions()?;
                trial.transact()?;
                trial.run_for(SETTLE_TIME / 4)?;
                return Ok(trial);
            }
        }
        Err("no seed puts the leaders where they are wanted".to_owned())
    }

    fn open_sessions(&mut self) -> Result<(), String> {
        if S::Algorithm::CONTRACT == Contract::ReplicatedLog {
            for client in CLIENTS {
                self.send(self.coordinator, client, Sequence(0), Bytes::new())?;
            }
        }
        self.run_for(DELAY * COMPLETION_DELAYS)
    }

    fn send(
        &mut self,
        node: NodeId,
        client: ClientId,
        sequence: Sequence,
        body: Bytes,
    ) -> Result<CallId, String> {
        self.calls_sent += 1;
        let id = CallId(self.calls_sent);
        let call = Call { id, client, sequence, body };
        let result = self.world.call(index_of(node), call);
        result.map(|_| id).map_err(|error| error.to_string())
    }

    fn call(&mut self, node: NodeId, client: ClientId) -> Result<CallId, String> {
        let call_number = self.calls_sent + 1;
        self.send(node, client, Sequence(call_number), self.subject.body(call_number))
    }

    /// Takes the next step unless it is after `deadline`. Returns whether it did.
    fn step(&mut self, deadline: Time) -> Result<bool, String> {
        let is_due = self.world.next().is_some_and(|next| next <= deadline);
        if is_due {
            self.world.step().map_err(|error| error.to_string())?;
        }
        Ok(is_due)
    }

    fn run_for(&mut self, duration: Duration) -> Result<(), String> {
        let deadline = self.world.now() + duration;
        // Schedule an event, because the clock only advances to events.
        self.world.call_at(deadline, 0);
        while self.step(deadline)? {}
        Ok(())
    }

    /// Runs until the call completes or `deadline`. Returns whether it succeeded.
    fn wait_for_success(&mut self, call: CallId, deadline: Time) -> Result<bool, String> {
        loop {
            let mut responses = self.world.take_answers().into_iter();
            if let Some((_, _, response)) = responses.find(|(_, id, _)| *id == call) {
                return Ok(self.subject.is_done(&response));
            }
            if !self.step(deadline)? {
                return Ok(false);
            }
        }
    }

    /// Runs the first client's transaction and returns its latency.
    fn transact(&mut self) -> Result<Duration, String> {
        let started_at = self.world.now();
        let call = self.call(self.coordinator, CLIENTS[0])?;
        match self.wait_for_success(call, started_at + SETTLE_TIME)? {
            true => Ok(self.world.now().since(started_at)),
            false => Err("a transaction has failed although no machine has".to_owned()),
        }
    }

    /// Kills a node permanently, losing its unsynced records.
    pub(super) fn kill(&mut self, node: NodeId) {
        self.world.crash(index_of(node), Some(Keep::Synced));
    }

    /// Kills the coordinator `step_count` steps into a transaction. Returns false if the transaction
    /// finishes first.
    pub(super) fn kill_after(&mut self, step_count: usize) -> Result<bool, String> {
        let deadline = self.world.now() + DELAY * COMPLETION_DELAYS;
        self.call(self.coordinator, CLIENTS[0])?;
        for _ in 0..step_count {
            if !self.step(deadline)? {
                return Ok(false);
            }
        }
        self.kill(self.coordinator);
        Ok(true)
    }

    /// The time that the second client needs for the transaction, trying the running machines in
    /// turn. `None` if it exceeds `timeout`.
    pub(super) fn time_until_writable(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<Duration>, String> {
        let started_at = self.world.now();
        for node in self.running_nodes().into_iter().cycle() {
            let call = self.call(node, CLIENTS[1])?;
            let is_done = self.wait_for_success(call, started_at + timeout)?;
            let elapsed = self.world.now().since(started_at);
            if is_done {
                return Ok(Some(elapsed));
            }
            if elapsed >= timeout {
                break;
            }
            // The pauses add at most 1 % to the measurement.
            self.run_for(DELAY.max(elapsed / 100))?;
        }
        Ok(None)
    }

    fn running_nodes(&self) -> Vec<NodeId> {
        let members = self.world.members().iter();
        members.filter(|node| self.world.is_running(*node)).collect()
    }

    /// How many machines have a transaction in doubt.
    pub(super) fn count_nodes_in_doubt(&self) -> usize {
        let running_nodes = self.running_nodes().into_iter();
        let unresolved_by_node =
            running_nodes.filter_map(|node| self.world.protocol(node)?.unresolved());
        unresolved_by_node.filter(|transactions| transactions.in_doubt > 0).count()
    }
}

const fn index_of(node: NodeId) -> usize {
    node.0 as usize - 1
}
