//! The search for the sustained peak throughput.
//!
//! Short probes add clients until the rate stops rising. Full runs then measure that load and twice
//! its clients, and go on doubling while that gains more than [`PEAK_GAIN_MAX`]. The last two
//! loads are repeated only when every algorithm has found them, because a machine's speed drifts.

use super::plan::Plan;
use bench::{
    report::{model::Run, study::PEAK_GAIN_MAX},
    statistics::median,
};
use std::time::Duration;

const PROBE_DURATION: Duration = Duration::from_millis(750);
/// Probing ends after this many loads without a gain, because a single one may be noise.
const FLAT_PROBES: usize = 2;
/// A full run of a replicated log writes enough for this many snapshots.
const SNAPSHOTS_PER_RUN: f64 = 3.0;

/// Chooses among the plans of a sweep of clients, which must be in ascending order.
#[derive(Clone, Copy)]
pub(crate) struct PeakSearch {
    /// How far a full run may be extended to cover its snapshots.
    pub(crate) duration_max: Duration,
}

impl PeakSearch {
    /// The plans to run after `runs`, interleaved. Empty when every algorithm's search has ended.
    pub(super) fn next_plans(
        self,
        sweep: &[Plan],
        runs: &[Run],
        takes_snapshots: impl Fn(&Plan) -> bool,
    ) -> Vec<Plan> {
        let mut next_plans = Vec::new();
        let is_first =
            |plan: &&Plan| plan.repetition == 0 && plan.client_count == sweep[0].client_count;
        for first in sweep.iter().filter(is_first) {
            let variant = first.variant();
            let plans: Vec<_> = sweep.iter().filter(|plan| plan.variant() == variant).collect();
            let runs: Vec<_> = runs.iter().filter(|run| run.variant() == variant).collect();
            next_plans.extend(self.next_of_variant(&plans, &runs, takes_snapshots(first)));
        }
        // Each stage waits for the one before, so that the algorithms are measured in turns.
        let stage = |plan: &Plan| (plan.is_sustained, plan.repetition > 0);
        let earliest_stage = next_plans.iter().map(stage).min();
        next_plans.retain(|plan| Some(stage(plan)) == earliest_stage);
        next_plans.sort_by_key(|plan| plan.repetition);
        next_plans
    }

    fn next_of_variant(self, plans: &[&Plan], runs: &[&Run], takes_snapshots: bool) -> Vec<Plan> {
        let plans_with =
            |clients: u32| plans.iter().copied().filter(move |plan| plan.client_count == clients);
        let can_double = |clients: u32| plans_with(2 * clients).next().is_some();
        let (full_runs, probes): (Vec<&Run>, Vec<&Run>) =
            runs.iter().copied().partition(|run| run.sustained);
        let mut best: Option<(u32, f64)> = None;
        let mut flat_probes = 0;
        // A load is a candidate only if the sweep also has twice its clients.
        for probe in probes.iter().filter(|run| can_double(run.clients)) {
            let rate = rate_with(&probes, probe.clients).unwrap_or(0.0);
            flat_probes += 1;
            if best.is_none_or(|(_, best_rate)| is_gain(best_rate, rate)) {
                best = Some((probe.clients, rate));
                flat_probes = 0;
            }
        }
        let unprobed = plans.iter().filter(|plan| plan.repetition == 0).nth(probes.len());
        if let Some(plan) = unprobed.filter(|_| flat_probes < FLAT_PROBES) {
            let mut probe = (*plan).clone();
            probe.window.measured = probe.window.measured.min(PROBE_DURATION);
            return vec![probe];
        }
        let Some((best_clients, best_rate)) = best else {
            return Vec::new();
        };
        let candidate = match full_runs.iter().map(|run| run.clients).max() {
            None => best_clients,
            Some(most) => match rate_with(&full_runs, most / 2).zip(rate_with(&full_runs, most)) {
                Some((rate, doubled_rate)) if is_gain(rate, doubled_rate) && can_double(most) => {
                    most
                }
                _ => most / 2,
            },
        };
        let full_run = |plan: &Plan| {
            let mut plan = Plan { is_sustained: true, ..plan.clone() };
            if takes_snapshots {
                let interval =
                    plan.snapshot_bytes as f64 / (best_rate * plan.workload.payload as f64);
                let seconds =
                    (SNAPSHOTS_PER_RUN * interval).ceil().min(self.duration_max.as_secs_f64());
                plan.window.measured = plan.window.measured.max(Duration::from_secs_f64(seconds));
            }
            plan
        };
        let remaining_plans = |clients: u32| {
            plans_with(clients).skip(full_runs.iter().filter(|run| run.clients == clients).count())
        };
        [candidate, 2 * candidate].into_iter().flat_map(remaining_plans).map(full_run).collect()
    }
}

/// Removes the probes of loads that also have full runs, as whose repetitions they would count.
/// The defect of such a probe is kept as a warning.
pub(super) fn remove_superseded_probes(runs: &mut Vec<Run>) {
    let load = |run: &Run| (run.variant(), run.clients);
    let full_loads: Vec<_> = runs.iter().filter(|run| run.sustained).map(load).collect();
    let probes: Vec<_> =
        runs.extract_if(.., |run| !run.sustained && full_loads.contains(&load(run))).collect();
    for probe in probes {
        if let Some(defect) = &probe.defect
            && let Some(run) = runs.iter_mut().find(|run| load(run) == load(&probe))
        {
            run.verdict
                .reasons
                .push(format!("probe: a shorter run of this load was invalid: {}", defect.reason));
        }
    }
}

/// The median rate with this many clients. None if a run is invalid.
fn rate_with(runs: &[&Run], clients: u32) -> Option<f64> {
    let runs = runs.iter().filter(|run| run.clients == clients);
    let rates: Option<Vec<_>> =
        runs.map(|run| run.verdict.valid.then_some(run.throughput_ops)).collect();
    median(&rates?)
}

fn is_gain(rate: f64, next_rate: f64) -> bool {
    next_rate / rate - 1.0 > PEAK_GAIN_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::plan::build_plans, flags::ClusterFlags};

    /// The runs of a search on systems with this rate, where zero is invalid.
    fn search(
        algorithms: &[&'static str],
        repetitions: u32,
        rate: impl Fn(&Plan) -> u32,
    ) -> Vec<Run> {
        let line =
            format!("--clients 8,256,512,1024,2048,4096 --duration 4 --repeat {repetitions}");
        let flags = ClusterFlags::parse_line(&line).expect("flags");
        let sweep = build_plans(&flags, algorithms, &[], &[], 7).expect("valid flags");
        let search = PeakSearch { duration_max: Duration::from_secs(12) };
        let mut runs = Vec::new();
        while let plans @ [_, ..] = &search.next_plans(&sweep, &runs, |_| true)[..] {
            for plan in plans {
                let mut run = Run::default();
                run.algorithm.clone_from(&plan.name);
                run.clients = plan.client_count;
                run.sustained = plan.is_sustained;
                run.seconds = plan.window.measured.as_secs_f64();
                run.throughput_ops = rate(plan).into();
                run.verdict.valid = rate(plan) > 0;
                runs.push(run);
            }
        }
        remove_superseded_probes(&mut runs);
        runs
    }

    /// The clients and seconds of the full runs of one algorithm.
    fn full_runs(rate: impl Fn(&Plan) -> u32) -> Vec<(u32, f64)> {
        let runs = search(&["raft"], 1, rate);
        assert_eq!(runs.iter().filter(|run| run.clients == 512).count(), 1);
        runs.iter().filter(|run| run.sustained).map(|run| (run.clients, run.seconds)).collect()
    }

    #[test]
    fn the_peak_is_measured_across_snapshots_and_with_twice_the_clients() {
        assert_eq!(full_runs(|plan| 200 * plan.client_count.min(512)), [(512, 8.0), (1024, 8.0)]);
    }

    #[test]
    fn full_runs_correct_probes_that_stopped_too_early() {
        let rate = |plan: &Plan| plan.client_count.min(if plan.is_sustained { 1024 } else { 256 });
        assert_eq!(full_runs(rate), [256, 512, 1024, 2048].map(|clients| (clients, 12.0)));
    }

    #[test]
    fn peaks_are_repeated_in_turns_although_one_search_takes_longer() {
        let runs = search(&["paxos", "raft"], 3, |plan| {
            plan.client_count.min(if plan.is_sustained && plan.name == "raft" { 1024 } else { 256 })
        });
        let loads: Vec<_> = runs.iter().map(|run| (run.algorithm.as_str(), run.clients)).collect();
        let turn = [("paxos", 256), ("paxos", 512), ("raft", 1024), ("raft", 2048)];
        assert!(loads.ends_with(&turn.repeat(2)), "{loads:?}");
    }

    #[test]
    fn the_search_ends_without_a_peak_and_without_valid_runs() {
        assert_eq!(full_runs(|plan| plan.client_count), [(2048, 12.0), (4096, 12.0)]);
        assert_eq!(full_runs(|_| 0), [(256, 12.0), (512, 12.0)]);
    }
}
