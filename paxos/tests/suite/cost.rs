//! The cost of a decision, counted exactly in virtual time, against the figures of the literature
//! (a message to oneself is free and not counted).

use consensus_core::{
    NodeId, Token,
    contract::register::{Event, Instance, Request, Version},
    sim::measure::{Decision, Duel, Laboratory},
};
use paxos::{Backoff, Options, Paxos};
use std::time::Duration;

fn propose(value: &'static str) -> Request {
    let instance = Instance { key: "k".into(), version: Version(1) };
    Request::Propose { token: Token(1), instance, value: value.into() }
}

fn is_chosen(event: &Event) -> bool {
    matches!(event, Event::Chosen { .. })
}

fn measure_decision(node_count: usize, options: Options) -> Decision {
    let laboratory = Laboratory { nodes: node_count, options, ..Laboratory::default() };
    laboratory
        .decide::<Paxos>(NodeId(1), &propose("X"), &is_chosen)
        .expect("nothing stands in the way")
}

/// Four delays and 4(N−1) messages until the proposer knows, two stable writes one after the other;
/// one delay and N−1 messages more until all nodes know.
#[test]
fn one_command_takes_two_round_trips() {
    for node_count in [3, 5, 7] {
        let member_count = node_count as u64;
        let decision = measure_decision(node_count, Options::default());
        println!("{node_count} nodes: {decision:?}");
        assert_eq!(decision.asked.latency, Duration::from_millis(4));
        assert_eq!(decision.asked.messages, 4 * (member_count - 1));
        assert_eq!(decision.asked.sequential_writes, 2);
        assert_eq!(decision.everybody.latency, Duration::from_millis(5));
        assert_eq!(decision.everybody.messages, 5 * (member_count - 1));
        assert_eq!(decision.total.messages, 5 * (member_count - 1));
        assert_eq!(decision.total.syncs, 2 * member_count);
    }
}

/// Thrifty: 4(Q−1) messages.
#[test]
fn a_thrifty_proposer_asks_a_quorum() {
    for node_count in [3, 5, 7] {
        let quorum_size = node_count as u64 / 2 + 1;
        let decision =
            measure_decision(node_count, Options { thrifty: true, ..Options::default() });
        assert_eq!(decision.asked.latency, Duration::from_millis(4));
        assert_eq!(decision.asked.messages, 4 * (quorum_size - 1));
        assert_eq!(decision.asked.sequential_writes, 2);
    }
}

/// A node on its own needs no message.
#[test]
fn a_single_node_decides_alone() {
    let decision = measure_decision(1, Options::default());
    assert_eq!((decision.asked.messages, decision.asked.sequential_writes), (0, 2));
}

fn run_duels(backoff: Backoff, proposer_count: usize) -> (usize, f64) {
    let options = Options { backoff, give_up: paxos::GiveUp::FirstReject, ..Options::default() };
    let delay = Duration::from_millis(1);
    let duel = Duel { nodes: 7, proposers: proposer_count, options, delay, spread: 4, cutoff: 500 };
    let values = ["A", "B", "C", "D", "E", "F", "G"];
    let request = |node: NodeId| propose(values[usize::from(node.0) - 1]);
    let verdicts: Vec<_> = (0..60)
        .map(|seed| {
            duel.fight::<Paxos>(seed, &request, "Prepare", &is_chosen).expect("no node crashes")
        })
        .collect();
    let total_attempts: u64 = verdicts.iter().map(|verdict| verdict.attempts).sum();
    let mean_attempts = total_attempts as f64 / verdicts.len() as f64;
    (verdicts.iter().filter(|verdict| verdict.decided.is_none()).count(), mean_attempts)
}

/// Immediate retries leave seven duelling proposers undecided in most runs, exponential back-off
/// leaves none.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn backoff_prevents_the_livelock_of_immediate_retries() {
    let exponential_backoff =
        Backoff::Exponential { base: Duration::from_millis(1), cap: Duration::from_millis(64) };
    let mut previous_undecided_count = 0;
    for proposer_count in [2, 3, 5, 7] {
        let (undecided_without_backoff, attempts_without_backoff) =
            run_duels(Backoff::None, proposer_count);
        let (undecided_with_backoff, attempts_with_backoff) =
            run_duels(exponential_backoff, proposer_count);
        println!(
            "{proposer_count} proposers: {undecided_without_backoff} of 60 undecided after {attempts_without_backoff:.1} attempts; with back-off {undecided_with_backoff} after {attempts_with_backoff:.1}"
        );
        assert_eq!(undecided_with_backoff, 0);
        assert!(
            undecided_without_backoff >= previous_undecided_count,
            "more proposers must not help"
        );
        previous_undecided_count = undecided_without_backoff;
    }
    assert!(
        previous_undecided_count > 30,
        "immediate retries decided {} of 60",
        60 - previous_undecided_count
    );
}
