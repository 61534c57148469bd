//! Cost of a transaction, counted exactly in virtual time, against the figures of the literature. A
//! message to oneself is free and not counted.

use bytes::Bytes;
use consensus_core::{
    NodeId,
    contract::atomic_commit::{Outcome, Vote},
    sim::measure::{Bill, Laboratory},
};
use std::time::Duration;
use twophase::{Options, Presumption, TwoPhase};

const MESSAGE_DELAY: Duration = Duration::from_millis(1);
/// Short enough to change no order, so that the time of an event shows its delays and syncs.
const SYNC_LATENCY: Duration = Duration::from_micros(1);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PlannedVote {
    Yes,
    No,
    ReadOnly,
}

impl PlannedVote {
    fn vote(self) -> Vote {
        match self {
            Self::Yes => Vote::Yes { redo: Bytes::new() },
            Self::No => Vote::No { reason: Bytes::new() },
            Self::ReadOnly => Vote::ReadOnly,
        }
    }
}

/// One node's counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct NodeCost {
    records: u64,
    forced: u64,
    messages_sent: u64,
}

/// Runs one transaction over the nodes that are given a vote, among nodes 1 to `node_count`, after they
/// have exchanged greetings.
fn measure_cost(node_count: usize, options: Options, votes: &[(u16, PlannedVote)]) -> Bill {
    let laboratory = Laboratory {
        nodes: node_count,
        options,
        delay: MESSAGE_DELAY,
        sync: SYNC_LATENCY,
        settle: MESSAGE_DELAY * 50,
        ..Laboratory::default()
    };
    let votes = votes.iter().map(|(node, planned_vote)| (NodeId(*node), planned_vote.vote()));
    let votes: Vec<_> = votes.collect();
    laboratory.transact::<TwoPhase>(&votes).expect("nothing stands in the way")
}

fn costs_per_node(cost: &Bill) -> Vec<NodeCost> {
    let costs =
        cost.counts.iter().map(|counts| node_cost(counts.records, counts.forced, counts.messages));
    costs.collect()
}

/// The number of message delays and of sequential syncs up to a point in time.
fn delays_and_syncs(elapsed: Duration) -> (u128, u128) {
    let (delays, remainder_nanos) = (
        elapsed.as_nanos() / MESSAGE_DELAY.as_nanos(),
        elapsed.as_nanos() % MESSAGE_DELAY.as_nanos(),
    );
    (delays, remainder_nanos / SYNC_LATENCY.as_nanos())
}

/// Node 1 coordinates and takes no part; nodes 2 to N+1 do.
fn cost_with_separate_coordinator(presumption: Presumption, votes: &[PlannedVote]) -> Bill {
    let options = Options { presumption, one_phase: false, ..Options::default() };
    let votes: Vec<_> = (2..).zip(votes.iter().copied()).collect();
    measure_cost(votes.len() + 1, options, &votes)
}

fn node_cost(records: u64, forced: u64, messages_sent: u64) -> NodeCost {
    NodeCost { records, forced, messages_sent }
}

/// Checks each node's records, forced records and messages against [Mohan86] and
/// [LampsonLomet93] §2.
fn assert_costs(
    presumption: Presumption,
    votes: &[PlannedVote],
    coordinator_cost: NodeCost,
    participant_costs: &[NodeCost],
) {
    let cost = cost_with_separate_coordinator(presumption, votes);
    println!("{presumption:?} {votes:?}: {cost:?}");
    let node_costs = costs_per_node(&cost);
    assert_eq!(node_costs[0], coordinator_cost, "coordinator, {presumption:?} {votes:?}");
    assert_eq!(node_costs[1..], *participant_costs, "{presumption:?} {votes:?}");
}

/// All participants commit updates. Each receives 2 messages and sends 2, or 1 if commit is presumed.
#[test]
fn a_commit_has_the_cost_of_its_presumption() {
    for participant_count in [2, 3, 5, 7] {
        let votes = vec![PlannedVote::Yes; participant_count];
        let messages_sent = 2 * participant_count as u64;
        assert_costs(
            Presumption::Abort,
            &votes,
            node_cost(2, 1, messages_sent),
            &vec![node_cost(2, 2, 2); participant_count],
        );
        assert_costs(
            Presumption::Commit,
            &votes,
            node_cost(2, 2, messages_sent),
            &vec![node_cost(2, 1, 1); participant_count],
        );
        assert_costs(
            Presumption::Nothing,
            &votes,
            node_cost(2, 1, messages_sent),
            &vec![node_cost(2, 2, 2); participant_count],
        );
    }
}

/// The last participant votes no. It is not sent the outcome, which it knows.
#[test]
fn an_abort_has_the_cost_of_its_presumption() {
    let votes = [PlannedVote::Yes, PlannedVote::Yes, PlannedVote::No];
    let no_voter_cost = node_cost(0, 0, 1);
    let participant_costs = |records, forced, messages_sent| {
        vec![
            node_cost(records, forced, messages_sent),
            node_cost(records, forced, messages_sent),
            no_voter_cost,
        ]
    };
    // The coordinator writes nothing and forgets immediately; there is no acknowledgement.
    assert_costs(Presumption::Abort, &votes, node_cost(0, 0, 5), &participant_costs(2, 1, 1));
    // `Collecting` is forced, the abort and `End` are lazy, and participants acknowledge.
    assert_costs(Presumption::Commit, &votes, node_cost(3, 1, 5), &participant_costs(2, 2, 2));
    assert_costs(Presumption::Nothing, &votes, node_cost(2, 1, 5), &participant_costs(2, 2, 2));
}

/// A read-only participant has no second phase; if all are, there is nothing to write but *collecting*
/// and its end.
#[test]
fn a_read_only_participant_costs_one_message() {
    let read_only_cost = node_cost(0, 0, 1);
    let mixed_votes = [PlannedVote::Yes, PlannedVote::ReadOnly];
    assert_costs(
        Presumption::Abort,
        &mixed_votes,
        node_cost(2, 1, 3),
        &[node_cost(2, 2, 2), read_only_cost],
    );
    assert_costs(
        Presumption::Commit,
        &mixed_votes,
        node_cost(2, 2, 3),
        &[node_cost(2, 1, 1), read_only_cost],
    );
    // Presumed nothing has no read-only optimization.
    assert_costs(Presumption::Nothing, &mixed_votes, node_cost(2, 1, 4), &[node_cost(2, 2, 2); 2]);
    let all_read_only = [PlannedVote::ReadOnly; 3];
    assert_costs(Presumption::Abort, &all_read_only, node_cost(0, 0, 3), &[read_only_cost; 3]);
    assert_costs(Presumption::Commit, &all_read_only, node_cost(2, 1, 3), &[read_only_cost; 3]);
}

/// The textbook: 3N messages until all know the outcome and 4N with acknowledgements; the
/// coordinator decides after 2 delays, participants know after 3.
///
/// [GrayLamport06 §3] counts 3N−1 and 4 delays: there the request comes from a participant, which is
/// one more delay, and includes its own vote, which saves one `Prepare`.
#[test]
fn a_separate_coordinator_takes_three_delays_and_four_messages_per_participant() {
    for participant_count in [3, 5, 7] {
        let cost = cost_with_separate_coordinator(
            Presumption::Abort,
            &vec![PlannedVote::Yes; participant_count],
        );
        assert_eq!(cost.outcome, Some(Outcome::Commit));
        // N prepared records and the decision, two of them one after the other.
        assert_eq!(cost.writes_answered, participant_count as u64 + 1);
        assert_eq!(
            (delays_and_syncs(cost.answered), delays_and_syncs(cost.known)),
            ((2, 2), (3, 3))
        );
        assert_eq!(cost.messages_known, 3 * participant_count as u64);
        assert_eq!(cost.messages(), 4 * participant_count as u64);
    }
}

/// Co-located, the first participant being the coordinator [GrayLamport06 §3]: 3N−3 messages, 3
/// delays, N+1 stable writes.
#[test]
fn the_co_located_cost_matches_gray_and_lamport() {
    for participant_count in [3u16, 5, 7] {
        let votes: Vec<_> = (1..=participant_count).map(|node| (node, PlannedVote::Yes)).collect();
        let cost = measure_cost(participant_count.into(), Options::default(), &votes);
        let participant_count = u64::from(participant_count);
        println!("{participant_count} nodes: {cost:?}");
        assert_eq!(cost.outcome, Some(Outcome::Commit));
        assert_eq!(
            (delays_and_syncs(cost.answered), delays_and_syncs(cost.known)),
            ((2, 2), (3, 3))
        );
        assert_eq!(cost.writes_answered, participant_count + 1);
        // Three rounds, and a fourth of acknowledgements.
        assert_eq!(cost.messages_known, 3 * participant_count - 3);
        assert_eq!(cost.messages(), 4 * (participant_count - 1));
    }
}

/// One participant needs one phase: 2 messages, one forced write, and it is the participant's.
#[test]
fn one_phase_costs_one_message_each_way() {
    let cost = measure_cost(2, Options::default(), &[(2, PlannedVote::Yes)]);
    assert_eq!(cost.outcome, Some(Outcome::Commit));
    assert_eq!(costs_per_node(&cost), [node_cost(0, 0, 1), node_cost(1, 1, 1)]);
    assert_eq!(delays_and_syncs(cost.answered), (2, 1));
}
