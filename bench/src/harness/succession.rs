//! The cost of a leader change while the log holds entries that no survivor knows to be committed
//! [HowardMortier20 §4]. Raft elects only a node that has them, and transfers none. Multi-Paxos
//! elects any node, and transfers them in the promises.

use consensus_core::{
    Algorithm, Index, Input, Members, NodeId, Protocol, Time, Token,
    contract::replicated_log::{Event, Request},
    log::Commands,
    sim::{Counts, Keep, World, WorldConfig},
};
use multipaxos::MultiPaxos;
use raft::Raft;
use std::time::Duration;

/// One-way delay. Disks are free.
const MESSAGE_DELAY: Duration = Duration::from_millis(1);
/// No timer fires within this time.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Timeout for any awaited event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(10);
const LEADER: NodeId = NodeId(1);
/// The node that campaigns after the leader has failed.
const CANDIDATE: NodeId = NodeId(2);

/// Bytes of an entry's command.
pub const PAYLOAD: usize = 256;
/// The number of voters, including the failed leader.
pub const NODES: u16 = 5;

/// The cost until an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    /// One-way delays.
    pub delays: u64,
    /// Messages, including those to the failed leader.
    pub messages: u64,
    /// Their total size in bytes.
    pub bytes: u64,
}

/// The cost of a new leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Succession {
    /// The cost until the candidate leads. `None` if it never does.
    pub elected: Option<Cost>,
    /// The cost until all entries that it found in its log are known to be committed.
    pub repaired: Option<Cost>,
}

/// Makes exactly one node campaign at a known time.
trait Campaign: Algorithm<Request = Request, Event = Event> {
    /// Options under which no timer fires within [`QUIET_PERIOD`].
    fn options() -> Self::Options;

    /// Starts these nodes, none of which may be running. On return, the first is just starting its
    /// campaign.
    fn campaign(world: &mut World<Self>, nodes: &[NodeId]) -> Result<TimedCounts, String>;
}

/// A point in time, and the counts just before it.
type TimedCounts = (Time, Counts);

impl Campaign for Raft {
    fn options() -> raft::Options {
        raft::Options {
            election_timeout: QUIET_PERIOD * 2..=QUIET_PERIOD * 2,
            heartbeat: QUIET_PERIOD,
            pre_vote: false,
            check_quorum: false,
            ..raft::Options::default()
        }
    }

    /// The node that starts first times out first, so there is only one candidate at a time.
    fn campaign(world: &mut World<Self>, nodes: &[NodeId]) -> Result<TimedCounts, String> {
        start(world, &nodes[..1])?;
        run_for(world, QUIET_PERIOD)?;
        for node in &nodes[1..] {
            start(world, &[*node])?;
            run_for(world, MESSAGE_DELAY * 10)?;
        }
        let vote_requests_before = world.sent_of("RequestVote");
        run_until(world, |world| world.sent_of("RequestVote") > vote_requests_before)
    }
}

impl Campaign for MultiPaxos {
    fn options() -> multipaxos::Options {
        multipaxos::Options {
            elections: false,
            heartbeat: QUIET_PERIOD * 10,
            ..multipaxos::Options::default()
        }
    }

    fn campaign(world: &mut World<Self>, nodes: &[NodeId]) -> Result<TimedCounts, String> {
        start(world, nodes)?;
        run_for(world, QUIET_PERIOD)?;
        let baseline = (world.now(), world.counts());
        let transfer_request =
            Request::TransferLeadership { token: Token::default(), to: Some(nodes[0]) };
        submit(world, nodes[0], transfer_request)?;
        Ok(baseline)
    }
}

/// Measures a Raft leader change with `suffix_entries` uncommitted entries on all survivors, or on all but
/// the candidate.
///
/// # Errors
/// If an invariant is violated, or the run makes no progress.
pub fn raft(suffix_entries: u64, candidate_has_suffix: bool) -> Result<Succession, String> {
    measure_leader_change::<Raft>(suffix_entries, candidate_has_suffix)
}

/// The same for Multi-Paxos.
///
/// # Errors
/// If an invariant is violated, or the run makes no progress.
pub fn multipaxos(suffix_entries: u64, candidate_has_suffix: bool) -> Result<Succession, String> {
    measure_leader_change::<MultiPaxos>(suffix_entries, candidate_has_suffix)
}

fn measure_leader_change<A: Campaign>(
    suffix_entries: u64,
    candidate_has_suffix: bool,
) -> Result<Succession, String> {
    let members = Members::new((1..=NODES).map(NodeId)).map_err(|e| e.to_string())?;
    let mut config = WorldConfig::constant(MESSAGE_DELAY, Duration::ZERO);
    config.wire = true;
    let mut world = World::<A>::new(1, members.clone(), A::options(), config)?;
    let node_ids: Vec<NodeId> = members.iter().collect();
    A::campaign(&mut world, &node_ids)?;
    run_until(&mut world, |world| is_leader(world, LEADER))?;
    run_for(&mut world, MESSAGE_DELAY * 10)?;
    replicate_uncommitted_suffix(&mut world, &node_ids, suffix_entries, candidate_has_suffix)?;

    for node in &node_ids {
        world.crash(index_of(*node), Some(Keep::All));
    }
    let survivors: Vec<_> = node_ids.iter().copied().filter(|node| *node != LEADER).collect();
    let (started_at, counts_before) = A::campaign(&mut world, &survivors)?;
    let cost_until = |time: Time, counts: Counts| {
        let sent_counts = counts.since(counts_before);
        Cost {
            delays: (time.since(started_at).as_nanos() / MESSAGE_DELAY.as_nanos()) as u64,
            messages: sent_counts.messages,
            bytes: sent_counts.bytes,
        }
    };
    let has_leader = |world: &World<A>| survivors.iter().any(|node| is_leader(world, *node));
    let (time, counts) = run_until(&mut world, has_leader)?;
    if !is_leader(&world, CANDIDATE) {
        return Ok(Succession { elected: None, repaired: None });
    }
    let election_cost = cost_until(time, counts);
    let last_index = last_and_commit_index(&world, CANDIDATE).0;
    let (time, counts) =
        run_until(&mut world, |world| last_and_commit_index(world, CANDIDATE).1 >= last_index)?;
    Ok(Succession { elected: Some(election_cost), repaired: Some(cost_until(time, counts)) })
}

/// Replicates entries to the followers while dropping their acknowledgements.
fn replicate_uncommitted_suffix<A: Campaign>(
    world: &mut World<A>,
    node_ids: &[NodeId],
    suffix_entries: u64,
    candidate_has_suffix: bool,
) -> Result<(), String> {
    for node in node_ids.iter().filter(|node| **node != LEADER) {
        world.cut(*node, LEADER);
    }
    if !candidate_has_suffix {
        world.cut(LEADER, CANDIDATE);
    }
    let mut commands = Commands::default();
    (0..suffix_entries).for_each(|_| commands.push(&[7; PAYLOAD]));
    if suffix_entries > 0 {
        let token = None;
        submit(world, LEADER, Request::Propose { token, commands })?;
    }
    run_for(world, MESSAGE_DELAY * 10)?;
    for node in node_ids.iter().filter(|node| **node != LEADER) {
        world.mend(*node, LEADER);
    }
    world.mend(LEADER, CANDIDATE);
    Ok(())
}

fn index_of(node: NodeId) -> usize {
    usize::from(node.0) - 1
}

fn is_leader<A: Algorithm>(world: &World<A>, node: NodeId) -> bool {
    world.protocol(node).and_then(A::leader) == Some(node)
}

/// A node's last log index and commit index.
fn last_and_commit_index<A: Algorithm>(world: &World<A>, node: NodeId) -> (Index, Index) {
    let view = world.protocol(node).and_then(A::view);
    view.map(|view| (view.last, view.commit)).unwrap_or_default()
}

fn start<A: Algorithm>(world: &mut World<A>, nodes: &[NodeId]) -> Result<(), String> {
    for node in nodes {
        world.start(index_of(*node)).map_err(|e| e.to_string())?;
    }
    Ok(())
}

fn submit<A>(world: &mut World<A>, node: NodeId, request: Request) -> Result<(), String>
where
    A: Algorithm + Protocol<Request = Request>,
{
    let result = world.input(index_of(node), Input::Request(request));
    result.map(|_| ()).map_err(|e| e.to_string())
}

/// Lets time pass.
fn run_for<A: Algorithm>(world: &mut World<A>, duration: Duration) -> Result<(), String> {
    let end = world.now() + duration;
    world.call_at(end, 0);
    run_until(world, |world| world.now() >= end).map(|_| ())
}

/// Runs until `is_done` holds. Returns that time, and the counts before the step that made it true.
fn run_until<A: Algorithm>(
    world: &mut World<A>,
    is_done: impl Fn(&World<A>) -> bool,
) -> Result<TimedCounts, String> {
    let deadline = world.now() + EVENT_TIMEOUT;
    let mut counts_before = world.counts();
    while !is_done(world) {
        if world.next().is_none_or(|next| next > deadline) {
            return Err(format!("nothing happens within {EVENT_TIMEOUT:?} of virtual time"));
        }
        counts_before = world.counts();
        world.step().map_err(|e| e.to_string())?;
    }
    Ok((world.now(), counts_before))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUFFIX_ENTRIES: u64 = 100;
    const SUFFIX_BYTES: u64 = SUFFIX_ENTRIES * PAYLOAD as u64;

    #[test]
    fn raft_elects_an_up_to_date_node_and_transfers_no_entry() {
        let [without_suffix, with_suffix] =
            [0, SUFFIX_ENTRIES].map(|suffix_entries| raft(suffix_entries, true).unwrap());
        let (without_suffix, with_suffix) =
            (without_suffix.elected.unwrap(), with_suffix.elected.unwrap());
        assert_eq!((with_suffix.delays, with_suffix.messages), (2, 7));
        // A longer log needs more bytes to encode its last index.
        assert!(
            with_suffix.bytes <= without_suffix.bytes + 4,
            "{with_suffix:?} {without_suffix:?}"
        );
        assert_eq!(raft(SUFFIX_ENTRIES, false).unwrap().elected, None);
    }

    #[test]
    fn multipaxos_elects_any_node_and_every_promise_carries_the_suffix() {
        for candidate_has_suffix in [true, false] {
            let [without_suffix, with_suffix] =
                [0, SUFFIX_ENTRIES].map(|n| multipaxos(n, candidate_has_suffix).unwrap());
            let cost = with_suffix.elected.unwrap();
            assert_eq!((cost.delays, cost.messages), (2, 7));
            let transferred_bytes = cost.bytes - without_suffix.elected.unwrap().bytes;
            assert!(
                (3 * SUFFIX_BYTES..4 * SUFFIX_BYTES).contains(&transferred_bytes),
                "{transferred_bytes}"
            );
        }
    }
}
