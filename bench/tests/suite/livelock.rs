//! Livelock among Paxos proposers [Lamport01 §2.4], and its cure by back-off. The parameters are our own, not
//! published ones. Run with `--nocapture` for the figures.

#![allow(clippy::unwrap_used)]

use bench::harness::virtual_time::{
    DELAY, DUEL_NODES, POLICIES, Policy, STAGED_DELAY as D, duel, staged,
};
use paxos::Backoff;
use std::time::Duration;

/// Delays after which a duel counts as undecided.
const CUTOFF_DELAYS: u64 = 250;

/// Each proposer's prepare arrives between the prepare and the accept of the one before: an endless cycle of
/// four delays.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn three_proposers_in_step_never_decide() {
    let start_times = [Duration::ZERO, D * 4 / 3, D * 8 / 3];
    for node_count in [5, 7, 9] {
        let (decided_at, ballot_count) = staged(node_count, &start_times, D * 2_000).unwrap();
        assert_eq!(decided_at, None, "{node_count} nodes");
        // Each of the three begins a ballot every four delays.
        assert!(ballot_count >= 3 * 2_000 / 4, "{node_count} nodes, {ballot_count} ballots");
    }
}

/// The second proposer overtakes the first, whose retry comes too late to overtake the second.
#[test]
fn two_proposers_a_delay_and_a_half_apart_decide_after_five_and_a_half() {
    for node_count in [3, 5, 7, 9] {
        let (decided_at, _) = staged(node_count, &[Duration::ZERO, D * 3 / 2], D * 2_000).unwrap();
        assert_eq!(decided_at, Some(D * 11 / 2), "{node_count} nodes");
    }
}

/// How many of `seed_count` duels were undecided at the cut-off, and the number of attempts per duel.
fn run_duels(policy: Policy, proposer_count: usize, seed_count: u64) -> (u64, f64) {
    let verdicts: Vec<_> = (0..seed_count)
        .map(|seed| duel(policy, proposer_count, CUTOFF_DELAYS, seed).unwrap())
        .collect();
    let total_attempts: u64 = verdicts.iter().map(|verdict| verdict.attempts).sum();
    let undecided_count = verdicts.iter().filter(|verdict| verdict.decided.is_none()).count();
    (undecided_count as u64, total_attempts as f64 / seed_count as f64)
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn more_proposers_are_worse_without_a_back_off_and_exponential_back_off_always_decides() {
    const SEEDS: u64 = 30;
    println!(
        "{DUEL_NODES} nodes, all acceptors; delay {DELAY:?} ± 10 %; starts over 4 delays; cut-off \
         {CUTOFF_DELAYS} delays; {SEEDS} seeds: undecided, attempts a duel"
    );
    for policy in POLICIES {
        let mut previous_undecided = 0;
        for proposer_count in [2, 3, 5, 7, 9] {
            let (undecided_count, attempts_per_duel) = run_duels(policy, proposer_count, SEEDS);
            println!(
                "{:12} {proposer_count} proposers: {undecided_count:2} {attempts_per_duel:8.1}",
                policy.name
            );
            match policy.backoff {
                Backoff::None => {
                    assert!(
                        undecided_count >= previous_undecided,
                        "{proposer_count} proposers decide more often than fewer"
                    );
                    if proposer_count >= 7 {
                        assert!(
                            2 * undecided_count > SEEDS,
                            "{proposer_count} proposers, {undecided_count} undecided"
                        );
                    }
                }
                Backoff::Exponential { .. } => {
                    assert_eq!(undecided_count, 0, "{proposer_count} proposers")
                }
                Backoff::Uniform { .. } => {}
            }
            previous_undecided = undecided_count;
        }
    }
}
