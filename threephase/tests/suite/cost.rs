//! The cost of a transaction, counted exactly in virtual time, against the figures of the textbook.
//! A message to oneself is free and not counted.

use bytes::Bytes;
use consensus_core::{
    NodeId,
    contract::atomic_commit::{Outcome, Vote},
    sim::measure::{Bill, Laboratory},
};
use std::time::Duration;
use threephase::{Mode, Options, ThreePhase};

const MESSAGE_DELAY: Duration = Duration::from_millis(1);
/// Short enough not to reorder events, so that the time of an event shows its delays and syncs.
const SYNC_LATENCY: Duration = Duration::from_micros(1);

/// One transaction over `participant_count` nodes from `first_participant` on; all vote yes, except optionally the last.
/// Node 1 coordinates.
fn measure_cost(
    mode: Mode,
    first_participant: u16,
    participant_count: u16,
    all_vote_yes: bool,
) -> Bill {
    let options = Options { mode, ..Options::default() };
    let laboratory = Laboratory {
        nodes: usize::from(first_participant + participant_count - 1),
        options,
        delay: MESSAGE_DELAY,
        sync: SYNC_LATENCY,
        settle: MESSAGE_DELAY * 50,
        ..Laboratory::default()
    };
    let vote_of = |i: u16| match all_vote_yes || i + 1 < participant_count {
        true => Vote::Yes { redo: Bytes::new() },
        false => Vote::No { reason: Bytes::new() },
    };
    let votes: Vec<_> =
        (0..participant_count).map(|i| (NodeId(first_participant + i), vote_of(i))).collect();
    let cost = laboratory.transact::<ThreePhase>(&votes);
    cost.expect("nothing stands in the way")
}

/// The number of message delays and of sequential syncs up to a point in time.
fn delays_and_syncs(elapsed: Duration) -> (u128, u128) {
    let (delay_nanos, sync_nanos) = (MESSAGE_DELAY.as_nanos(), SYNC_LATENCY.as_nanos());
    let nanos = elapsed.as_nanos();
    (nanos / delay_nanos, nanos % delay_nanos / sync_nanos)
}

/// Each node's counts of records, forced records and messages.
fn counts_per_node(cost: &Bill) -> Vec<(u64, u64, u64)> {
    let counts = cost.counts.iter();
    counts
        .map(|node_counts| (node_counts.records, node_counts.forced, node_counts.messages))
        .collect()
}

/// The textbook: 5N messages until all nodes know and 6N with final acknowledgements; the coordinator
/// decides after 4 delays, participants know after 5.
#[test]
fn a_separate_coordinator_takes_five_delays_and_six_messages_per_participant() {
    for participant_count in [3, 5, 7] {
        let cost = measure_cost(Mode::Classic, 2, participant_count, true);
        let participant_count = u64::from(participant_count);
        assert_eq!(cost.outcome, Some(Outcome::Commit));
        // A vote, a pre-commit and the decision, one after the other.
        assert_eq!(
            (delays_and_syncs(cost.answered), delays_and_syncs(cost.known)),
            ((4, 3), (5, 4))
        );
        // N votes, N pre-commits and the decision.
        assert_eq!(cost.writes_answered, 2 * participant_count + 1);
        assert_eq!(cost.messages_known, 5 * participant_count);
        assert_eq!(cost.messages(), 6 * participant_count);
        // The coordinator forces the decision and writes the end record lazily. Each participant
        // forces its vote, pre-commit and commit.
        let mut expected_counts = vec![(2, 1, 3 * participant_count)];
        expected_counts.resize(cost.counts.len(), (3, 3, 3));
        assert_eq!(counts_per_node(&cost), expected_counts);
    }
}

/// Co-located, the first participant being the coordinator: every round costs one message less, and
/// there is no additional sync on the critical path: others are asked for their pre-commits while
/// the coordinator's own is written.
#[test]
fn a_co_located_coordinator_saves_one_message_per_round() {
    for participant_count in [3, 5, 7] {
        let cost = measure_cost(Mode::Classic, 1, participant_count, true);
        let participant_count = u64::from(participant_count);
        assert_eq!(cost.outcome, Some(Outcome::Commit));
        assert_eq!(
            (delays_and_syncs(cost.answered), delays_and_syncs(cost.known)),
            ((4, 3), (5, 4))
        );
        assert_eq!(cost.writes_answered, 2 * participant_count + 1);
        assert_eq!(cost.messages_known, 5 * (participant_count - 1));
        assert_eq!(cost.messages(), 6 * (participant_count - 1));
    }
}

/// With quorums the failure-free run sends the same messages, and decides as early.
#[test]
fn quorum_mode_costs_no_extra_messages() {
    for participant_count in [3, 5, 7] {
        for first_participant in [1, 2] {
            let (quorum_cost, classic_cost) = (
                measure_cost(Mode::Quorum, first_participant, participant_count, true),
                measure_cost(Mode::Classic, first_participant, participant_count, true),
            );
            assert_eq!(quorum_cost.outcome, Some(Outcome::Commit));
            assert_eq!(quorum_cost.messages(), classic_cost.messages());
            assert_eq!(
                delays_and_syncs(quorum_cost.answered),
                delays_and_syncs(classic_cost.answered)
            );
            assert_eq!(delays_and_syncs(quorum_cost.known), delays_and_syncs(classic_cost.known));
        }
    }
}

/// A no vote ends the transaction in the first phase. Neither the coordinator nor the participant
/// that voted no writes a record.
#[test]
fn an_abort_costs_one_phase_and_no_record_at_the_coordinator() {
    for participant_count in [3, 5, 7] {
        let cost = measure_cost(Mode::Classic, 2, participant_count, false);
        assert_eq!(cost.outcome, Some(Outcome::Abort));
        let counts = counts_per_node(&cost);
        assert_eq!((counts[0].0, counts[0].1), (0, 0));
        let no_voter_counts = counts[counts.len() - 1];
        assert_eq!((no_voter_counts.0, no_voter_counts.1), (0, 0));
        // The other participants log a vote and an abort.
        let yes_voter_counts = &counts[1..counts.len() - 1];
        assert!(yes_voter_counts.iter().all(|(_, forced, _)| *forced == 2), "{counts:?}");
        assert_eq!(cost.messages(), 4 * u64::from(participant_count));
    }
}
