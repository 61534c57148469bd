//! Leader changes: their cost, and whether a leader is elected under partial connectivity.

use super::measure::RowMeasurement;
use bench::harness::{
    partial::{self, Shape, Verdict},
    succession::{self, Cost},
};
use multipaxos::MultiPaxos;
use raft::Raft;
use std::time::Duration;

/// Numbers of entries that no survivor knows to be committed.
const SUFFIX_LENGTHS: [u64; 4] = [0, 10, 100, 1_000];

/// `raft|multipaxos has|lacks
/// delays|messages|bytes`: the cost until the candidate leads. `all-delays|…`: until all entries
/// are committed.
pub(super) fn measure_leader_change(args: &[&str]) -> RowMeasurement {
    let [algorithm, candidate_log @ ("has" | "lacks"), metric] = args else {
        return None;
    };
    let change_leader = match *algorithm {
        "raft" => succession::raft,
        "multipaxos" => succession::multipaxos,
        _ => return None,
    };
    let figure_of: fn(Cost) -> u64 = match metric.trim_start_matches("all-") {
        "delays" => |cost| cost.delays,
        "messages" => |cost| cost.messages,
        "bytes" => |cost| cost.bytes,
        _ => return None,
    };
    let row_figures = SUFFIX_LENGTHS.map(|suffix_length| {
        let succession = change_leader(suffix_length, *candidate_log == "has")?;
        let phase_cost =
            if metric.starts_with("all-") { succession.repaired } else { succession.elected };
        Ok(phase_cost.map_or(f64::INFINITY, |cost| figure_of(cost) as f64))
    });
    Some(row_figures.into_iter().collect())
}

/// `quorum-loss|constrained|chain multipaxos`, or the same with `raft` and optionally `pre-vote`
/// and `check-quorum`.
pub(super) fn measure_partial_connectivity(args: &[&str]) -> RowMeasurement {
    let [shape, algorithm, remedies @ ..] = args else {
        return None;
    };
    let shape = match *shape {
        "quorum-loss" => Shape::QuorumLoss,
        "constrained" => Shape::Constrained,
        "chain" => Shape::Chain,
        _ => return None,
    };
    let row = match *algorithm {
        "multipaxos" => {
            let options = multipaxos::Options::default();
            let timeout = partial::multipaxos_timeout(&options);
            partial::fail::<MultiPaxos>(shape, &options).map(|verdict| figures(verdict, timeout))
        }
        "raft" => {
            let options = raft::Options {
                pre_vote: remedies.contains(&"pre-vote"),
                check_quorum: remedies.contains(&"check-quorum"),
                ..raft::Options::default()
            };
            let timeout = *options.election_timeout.end();
            partial::fail::<Raft>(shape, &options).map(|verdict| figures(verdict, timeout))
        }
        _ => return None,
    };
    Some(row)
}

fn figures(verdict: Verdict, timeout: Duration) -> Vec<f64> {
    let seconds_to_progress = verdict.progress.map_or(f64::INFINITY, |time| time.as_secs_f64());
    let timeouts_to_progress = seconds_to_progress / timeout.as_secs_f64();
    vec![timeouts_to_progress, seconds_to_progress * 1e3, verdict.epochs as f64]
}
