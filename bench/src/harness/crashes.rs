//! Measures crash tolerance in the simulator: how many nodes can fail permanently while the cluster
//! still commits? Nodes are crashed, the leader or coordinator first, while a client keeps
//! retrying.

use crate::{app::Client, recorder::Outcome};
use consensus_core::{
    Algorithm, Members, NodeId,
    service::{Answer, Call, CallId, Refusal},
    sim::{World, WorldConfig},
};
use std::time::Duration;

/// One-way delay of a message.
const MESSAGE_DELAY: Duration = Duration::from_millis(1);
/// Longer than any election with default options takes.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// A client tries another node after this long without a response.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before a client retries a rejected call.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A command that does not commit within this time counts as never committing.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes per command.
const PAYLOAD_BYTES: usize = 64;

/// The largest number of `node_count` nodes that may be down while a new write, or a transaction over
/// all nodes, still commits.
///
/// # Errors
/// If the options are invalid, an invariant is violated, or even the full cluster does not commit.
pub fn survived<A: Algorithm>(node_count: u16, options: &A::Options) -> Result<u16, String> {
    if !commits_after_crashes::<A>(node_count, 0, options)? {
        return Err(format!("{} commits nothing at all", A::NAME));
    }
    for crash_count in 1..=node_count {
        if !commits_after_crashes::<A>(node_count, crash_count, options)? {
            return Ok(crash_count - 1);
        }
    }
    Ok(node_count)
}

fn commits_after_crashes<A: Algorithm>(
    node_count: u16,
    crash_count: u16,
    options: &A::Options,
) -> Result<bool, String> {
    let mut cluster = Cluster::<A>::start_stable(node_count, options)?;
    cluster.crash(crash_count);
    cluster.run_for(SETTLE_TIME)?;
    let mut client = Client::new(A::CONTRACT, 0, node_count, PAYLOAD_BYTES);
    // The first call opens a session, if the contract has sessions.
    cluster.call_until_final(&mut client)?;
    client.advance();
    let response = cluster.call_until_final(&mut client)?;
    Ok(response.is_some_and(|response| client.outcome(&response) == Outcome::Done))
}

struct Cluster<A: Algorithm> {
    world: World<A>,
    node_count: u16,
    calls_sent: u64,
}

impl<A: Algorithm> Cluster<A> {
    fn start_stable(node_count: u16, options: &A::Options) -> Result<Self, String> {
        let members = Members::new((1..=node_count).map(NodeId)).map_err(|e| e.to_string())?;
        let config = WorldConfig::constant(MESSAGE_DELAY, Duration::ZERO);
        let mut world = World::new(1, members, options.clone(), config)?;
        for node_index in 0..usize::from(node_count) {
            world.start(node_index).map_err(|e| e.to_string())?;
        }
        let mut cluster = Self { world, node_count, calls_sent: 0 };
        cluster.run_for(SETTLE_TIME)?;
        Ok(cluster)
    }

    /// Crashes `crash_count` nodes: the leader or coordinator first, then the others in ID order.
    fn crash(&mut self, crash_count: u16) {
        let leader = (1..=self.node_count)
            .filter_map(|node| self.world.protocol(NodeId(node)).and_then(A::leader))
            .next();
        let other_nodes = (1..=self.node_count).map(NodeId);
        let other_nodes = other_nodes.filter(|node| Some(*node) != leader);
        for node in leader.into_iter().chain(other_nodes).take(crash_count.into()) {
            self.world.crash(index_of(node), None);
        }
    }

    /// Calls, retrying while that may help. Returns the final response, or `None` if there is none
    /// within [`COMMIT_TIMEOUT`].
    fn call_until_final(&mut self, client: &mut Client) -> Result<Option<Answer>, String> {
        let deadline = self.world.now() + COMMIT_TIMEOUT;
        while self.world.now() < deadline {
            match self.call(client)? {
                Some(Answer::Refused(refusal)) if client.retries(refusal) => {
                    self.run_for(RETRY_DELAY)?
                }
                Some(Answer::Unknown) | None => {
                    // The node is down or does not know the outcome.
                    client.retries(Refusal::NotLeader(None));
                    self.run_for(RETRY_DELAY)?;
                }
                response => return Ok(response),
            }
        }
        Ok(None)
    }

    fn call(&mut self, client: &Client) -> Result<Option<Answer>, String> {
        self.calls_sent += 1;
        let id = CallId(self.calls_sent);
        let call =
            Call { id, client: client.id(), sequence: client.sequence(), body: client.body() };
        let call_result = self.world.call(index_of(client.home()), call);
        if !call_result.map_err(|e| e.to_string())? {
            return Ok(None);
        }
        let deadline = self.world.now() + CALL_TIMEOUT;
        loop {
            let responses = self.world.take_answers();
            if let Some((.., response)) =
                responses.into_iter().find(|(_, call_id, _)| *call_id == id)
            {
                return Ok(Some(response));
            }
            if self.world.next().is_none_or(|next| next > deadline) {
                return Ok(None);
            }
            self.world.step().map_err(|e| e.to_string())?;
        }
    }

    fn run_for(&mut self, duration: Duration) -> Result<(), String> {
        let deadline = self.world.now() + duration;
        // Time has to pass even if no event is due.
        self.world.call_at(deadline, 0);
        while self.world.next().is_some_and(|next| next <= deadline) {
            self.world.step().map_err(|e| e.to_string())?;
        }
        Ok(())
    }
}

fn index_of(node: NodeId) -> usize {
    usize::from(node.0) - 1
}
