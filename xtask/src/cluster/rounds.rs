//! The default measurement: several short interleaved rounds. Unlike one long run of each algorithm
//! in the same time, they measure the noise, so that ranks and `compare` can rely on it.

use super::plan::Plan;
use bench::{baseline::Baseline, report::flags_of};
use consensus_core::Contract;
use std::time::Duration;

const ROUND_COUNT: u32 = 5;
const ROUND_WARMUP: Duration = Duration::from_millis(250);
const ROUND_DURATION: Duration = Duration::from_secs(1);
/// Any other flag may need longer runs: a fault has its time, and a slow link few operations.
const NEUTRAL_FLAGS: [&str; 5] = ["--algorithm", "--json", "--no-baselines", "--out", "--seed"];

/// Whether a command line asks for the default measurement.
pub(super) fn is_default(command: &str) -> bool {
    flags_of(command).iter().all(|(flag, _)| NEUTRAL_FLAGS.contains(flag))
}

/// Splits single runs into rounds. Baselines are not ranked, so they run only once, at the end.
pub(super) fn split(mut plans: Vec<Plan>, contract_of: impl Fn(&str) -> Contract) -> Vec<Plan> {
    for plan in &mut plans {
        (plan.window.warmup, plan.window.measured) = (ROUND_WARMUP, ROUND_DURATION);
        // The warm-up is too short to touch every key, and Paxos pays more for an unknown one.
        plan.preloads_keys = contract_of(&plan.name) != Contract::AtomicCommit;
    }
    let (baseline_plans, algorithm_plans): (Vec<_>, Vec<_>) =
        plans.into_iter().partition(|plan| Baseline::named(&plan.name).is_some());
    let rounds = (0..ROUND_COUNT).flat_map(|repetition| {
        let is_last_round = repetition == ROUND_COUNT - 1;
        algorithm_plans.iter().map(move |plan| Plan {
            repetition,
            measures_idle: is_last_round,
            ..plan.clone()
        })
    });
    rounds.chain(baseline_plans).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::{baselines, plan::build_plans},
        flags::ClusterFlags,
    };

    #[test]
    fn flags_that_change_the_measurement_keep_the_long_runs() {
        assert!(is_default("cargo xtask cluster"));
        assert!(is_default("cargo xtask cluster --algorithm raft --out=a --seed 7"));
        for flag in ["--repeat 1", "--duration=8", "--fault kill:leader@3s", "--regions aws5"] {
            assert!(!is_default(&format!("cargo xtask cluster {flag}")));
        }
    }

    #[test]
    fn rounds_are_interleaved_and_take_no_more_load_time_than_single_runs() {
        let flags = ClusterFlags::parse_line("").expect("no flags");
        let single_runs =
            build_plans(&flags, &["paxos", "raft"], &baselines(), &[], 7).expect("valid flags");
        let rounds = split(single_runs.clone(), |_| Contract::Register);
        let order = rounds.iter().map(|plan| (plan.name.as_str(), plan.repetition));
        let expected = (0..5).flat_map(|round| [("paxos", round), ("raft", round)]);
        assert!(order.eq(expected.chain(baselines().map(|(name, _)| (name, 0)))));
        assert!(rounds.iter().all(|plan| plan.preloads_keys));
        let total_duration =
            |plans: &[Plan]| plans.iter().map(|plan| plan.window.end()).sum::<Duration>();
        assert!(total_duration(&rounds) <= total_duration(&single_runs));
    }
}
