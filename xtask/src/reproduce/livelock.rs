//! Duels of Paxos proposers.

use super::measure::RowMeasurement;
use bench::harness::virtual_time::{
    DEFAULT_POLICY, POLICIES, STAGED_DELAY, duel as run_duel, staged,
};
use std::time::Duration;

/// Duels per figure.
const DUELS_PER_FIGURE: u64 = 60;
/// Delays after which a duel counts as undecided.
const CUTOFF_DELAYS: u64 = 500;

/// `POLICY undecided|attempts`, for 2, 3, 5 and 7 proposers.
pub(super) fn measure_duels(args: &[&str]) -> RowMeasurement {
    let [policy, metric @ ("undecided" | "attempts")] = args else {
        return None;
    };
    let policy =
        POLICIES.into_iter().chain([DEFAULT_POLICY]).find(|candidate| candidate.name == *policy)?;
    let figure_for = |proposer_count| {
        let (mut undecided_count, mut attempt_count) = (0, 0);
        for seed in 0..DUELS_PER_FIGURE {
            let verdict = run_duel(policy, proposer_count, CUTOFF_DELAYS, seed)?;
            undecided_count += u64::from(verdict.decided.is_none());
            attempt_count += verdict.attempts;
        }
        Ok(match *metric {
            "undecided" => 100.0 * undecided_count as f64 / DUELS_PER_FIGURE as f64,
            _ => attempt_count as f64 / DUELS_PER_FIGURE as f64,
        })
    };
    Some([2, 3, 5, 7].into_iter().map(figure_for).collect())
}

/// `two|three`: when a staged duel is decided, in delays.
pub(super) fn measure_staged_duel(args: &[&str]) -> RowMeasurement {
    let delay = STAGED_DELAY;
    let start_times = match args {
        ["two"] => vec![Duration::ZERO, delay * 3 / 2],
        ["three"] => vec![Duration::ZERO, delay * 4 / 3, delay * 8 / 3],
        _ => return None,
    };
    Some(staged(5, &start_times, delay * 2_000).map(|(decided_at, _)| {
        let delays_to_decision = decided_at.map(|time| time.as_secs_f64() / delay.as_secs_f64());
        vec![delays_to_decision.unwrap_or(f64::INFINITY)]
    }))
}
