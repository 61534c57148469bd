//! Partial connectivity: links fail so that some nodes still reach a majority and others do not
//! [Ng23 §2]. Measures whether the group makes progress, and whether its leader stabilizes.

use consensus_core::{
    Algorithm, Input, NodeId,
    contract::replicated_log::{Event, Request},
    log::{Commands, EntryKind},
    sim::{World, measure::Laboratory},
};
use std::{fmt, time::Duration};

/// The topology of the remaining links.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// Five nodes. One follower keeps its links and all other links fail. The leader has lost its
    /// quorum, but the only node that has one still hears from it.
    QuorumLoss,
    /// Like `QuorumLoss`, but the leader is isolated, and the connected node lacks entries that
    /// were committed while it was partitioned earlier.
    Constrained,
    /// Three nodes in a chain, with the leader at one end.
    Chain,
}

impl Shape {
    /// All topologies.
    pub const ALL: [Self; 3] = [Self::QuorumLoss, Self::Constrained, Self::Chain];
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::QuorumLoss => "quorum loss",
            Self::Constrained => "constrained election",
            Self::Chain => "chain",
        })
    }
}

/// Result of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// Time from the failure until a command proposed after it commits. `None` if that exceeds
    /// [`LASTING`].
    pub progress: Option<Duration>,
    /// Number of epochs in which some node learned of a leader after the failure.
    pub epochs: usize,
}

/// How long the failure lasts.
pub const LASTING: Duration = Duration::from_secs(20);
/// Longer than any first election takes.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Interval at which commands are proposed at every node that considers itself the leader.
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(5);

/// The longest time before a leaderless Multi-Paxos node campaigns: two unanswered rounds, each up
/// to an eighth longer than the heartbeat interval, plus the longest campaign delay.
#[must_use]
pub fn multipaxos_timeout(options: &multipaxos::Options) -> Duration {
    options.heartbeat * 9 / 8 * 2 + *options.campaign.end()
}

/// Fails the links of a settled group, with a one-way delay of 1 ms and free disks.
///
/// # Errors
/// If the options are invalid, an invariant is violated, or no initial leader is elected.
pub fn fail<A>(shape: Shape, options: &A::Options) -> Result<Verdict, String>
where
    A: Algorithm<Request = Request, Event = Event>,
{
    let node_count = if shape == Shape::Chain { 3 } else { 5 };
    let laboratory = Laboratory {
        nodes: node_count,
        options: options.clone(),
        settle: SETTLE_TIME,
        ..Laboratory::default()
    };
    let mut world = laboratory.world::<A>()?;
    let node_ids: Vec<NodeId> = (1..=node_count as u16).map(NodeId).collect();
    let is_leader = |node: &&NodeId| world.protocol(**node).and_then(A::leader) == Some(**node);
    let leader = *node_ids.iter().find(is_leader).ok_or("nobody leads")?;
    let hub = *node_ids.iter().find(|node| **node != leader).ok_or("one node")?;
    let spokes: Vec<NodeId> = node_ids.iter().copied().filter(|node| *node != hub).collect();
    if shape == Shape::Constrained {
        isolate(&mut world, hub, &spokes);
        run_with_proposals(&mut world, &node_ids, Duration::from_millis(50), "missed")?;
        spokes.iter().for_each(|spoke| reconnect(&mut world, hub, *spoke));
        disconnect(&mut world, hub, leader);
    }
    for (index, a) in spokes.iter().enumerate() {
        spokes[index + 1..].iter().for_each(|b| disconnect(&mut world, *a, *b));
    }
    run_with_proposals(&mut world, &node_ids, LASTING, "after")
}

fn disconnect<A: Algorithm>(world: &mut World<A>, a: NodeId, b: NodeId) {
    world.cut(a, b);
    world.cut(b, a);
}

fn reconnect<A: Algorithm>(world: &mut World<A>, a: NodeId, b: NodeId) {
    world.mend(a, b);
    world.mend(b, a);
}

fn isolate<A: Algorithm>(world: &mut World<A>, node: NodeId, others: &[NodeId]) {
    others.iter().for_each(|other| disconnect(world, node, *other));
}

/// For `duration`, makes every leader propose `command` at the start, after each leader change, and
/// every [`PROPOSAL_INTERVAL`].
fn run_with_proposals<A>(
    world: &mut World<A>,
    node_ids: &[NodeId],
    duration: Duration,
    command: &str,
) -> Result<Verdict, String>
where
    A: Algorithm<Request = Request, Event = Event>,
{
    let start = world.now();
    let mut verdict = Verdict { progress: None, epochs: 0 };
    let mut seen_epochs = Vec::new();
    let mut next_proposal_at = start;
    world.take_told();
    while next_proposal_at < start + duration {
        propose_at_leaders(world, node_ids, command)?;
        next_proposal_at = next_proposal_at + PROPOSAL_INTERVAL;
        // Time has to pass even if no event is due.
        world.call_at(next_proposal_at, 0);
        while world.next().is_some_and(|due| due <= next_proposal_at) {
            world.step().map_err(|e| e.to_string())?;
            let mut has_new_epoch = false;
            for (_, event) in world.take_told() {
                match event {
                    Event::LeaderChanged { epoch, leader: Some(_) }
                        if !seen_epochs.contains(&epoch) =>
                    {
                        seen_epochs.push(epoch);
                        has_new_epoch = true;
                    }
                    Event::Committed(entries)
                        if entries.kind() == EntryKind::Command
                            && entries.iter().any(|entry| entry == command.as_bytes()) =>
                    {
                        verdict.progress.get_or_insert(world.now().since(start));
                    }
                    _ => {}
                }
            }
            if has_new_epoch {
                propose_at_leaders(world, node_ids, command)?;
            }
        }
    }
    verdict.epochs = seen_epochs.len();
    Ok(verdict)
}

/// Makes every node that considers itself the leader propose `command`.
fn propose_at_leaders<A>(
    world: &mut World<A>,
    node_ids: &[NodeId],
    command: &str,
) -> Result<(), String>
where
    A: Algorithm<Request = Request, Event = Event>,
{
    for node in node_ids {
        if world.protocol(*node).and_then(A::leader) == Some(*node) {
            let proposal =
                Request::Propose { token: None, commands: Commands::one(command.as_bytes()) };
            let node_index = usize::from(node.0) - 1;
            world.input(node_index, Input::Request(proposal)).map_err(|e| e.to_string())?;
        }
    }
    Ok(())
}
