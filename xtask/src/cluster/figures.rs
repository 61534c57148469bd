//! The figures of a run, and whether the run measured the requested scenario.

use super::{
    contention::Contention, costs::Costs, load::ClientRecords, plan::Plan, prediction::predict,
    verify,
};
use crate::{flags, variant};
use bench::{
    algorithms as placed,
    baseline::Baseline,
    load::Breakdown,
    recorder::Counts,
    report::{
        environment::cores,
        model::{self, DefectKind},
    },
    verdict::{RunEvidence, missed_rate, nothing_done, overloaded},
};
use consensus_core::Contract;

/// Up to version 2, the accounts on shards grew with every transaction.
const SHARD_LOAD_VERSION: u32 = 3;

/// Observations of a run besides its clients' records.
pub(super) struct Observations {
    /// The contract of the nodes.
    pub(super) contract: Contract,
    /// The most common reason for which nodes rejected operations.
    pub(super) top_rejection_reason: Option<String>,
    /// Faults that were configured and never took effect.
    pub(super) missed_faults: Vec<String>,
    /// Result of the history's checker.
    pub(super) check: Option<model::CheckReport>,
    /// Faults that were injected.
    pub(super) faults: Vec<model::FaultReport>,
    /// Election rounds while measuring, in a run without faults; none where they are unknown.
    pub(super) election_count: Option<u64>,
    /// A warning if the leader was not on the same node as in other runs.
    pub(super) misplaced_leader_warning: Option<String>,
    /// How many cores the nodes used together once they were idle.
    pub(super) idle_cores: Option<f64>,
}

impl Observations {
    /// Reasons why the run did not measure the requested scenario.
    fn invalidity_reasons(
        &self,
        plan: &Plan,
        records: &ClientRecords,
        counts: &Counts,
        is_livelocked: bool,
    ) -> Vec<(DefectKind, String)> {
        let mut reasons = self.missed_faults.clone();
        if let Some(check) = self.check.as_ref().filter(|check| check.ok && check.operations == 0) {
            reasons.push(format!("unchecked: the {} check had no operation to judge", check.kind));
        }
        if records.found_nothing() > 0 {
            reasons.push(format!(
                "empty reads: {} of {} operations found no value, so they did not read {} bytes",
                records.found_nothing(),
                counts.done,
                plan.workload.payload
            ));
        }
        let mut defects: Vec<_> =
            reasons.into_iter().map(|reason| (DefectKind::Measurement, reason)).collect();
        if is_livelocked {
            // The lack of progress is the result.
        } else if let Some(reason) = nothing_done(counts) {
            let reason = match &self.top_rejection_reason {
                Some(cause) => format!("{reason}; most often: {cause}"),
                None => reason,
            };
            defects.push((DefectKind::NoProgress, reason));
        } else if plan.rate.is_some() && plan.faults.faults.is_empty() {
            // With faults, timeouts are explained by the outage.
            defects.extend(overloaded(counts).map(|reason| (DefectKind::Overloaded, reason)));
        }
        defects
    }
}

/// Builds the report of a run.
pub(super) fn build_run_report(
    plan: &Plan,
    records: &ClientRecords,
    observations: Observations,
    costs_before: &Costs,
    costs_after: &Costs,
) -> model::Run {
    let measurements = records.recorder().measured();
    let measured_seconds = plan.window.measured.as_secs_f64();
    let mut evidence = RunEvidence::of(&measurements, plan.client_count, plan.rate);
    let rate_shortfall = plan.rate.and_then(|_| missed_rate(&measurements, measured_seconds));
    // With faults, operations pile up during the outage.
    let is_fault_free = plan.faults.faults.is_empty();
    evidence.rate = rate_shortfall.filter(|_| is_fault_free);
    let counts = measurements.counts;
    // Nodes on other machines, or with shares of their own, do not compete for the cores of this one.
    let shares_cores = plan.is_local() && plan.cpu_per_node.is_none();
    evidence.processes_and_cores =
        shares_cores.then(|| (u32::from(plan.process_count()) + 1, cores()));
    evidence.check.clone_from(&observations.check);
    let mut run = settings_only_run(plan, observations.contract);
    run.judge(&evidence);
    let completed_count = (measurements.throughput_ops * measured_seconds).round() as u64;
    let contention = Contention {
        completed: completed_count,
        retries: match observations.contract {
            Contract::Register if Baseline::named(&plan.name).is_none() => {
                costs_after.lost_ballots(costs_before)
            }
            // A log has no ballots for single operations; its elections are reported separately.
            _ => Some(counts.aborted + records.retries()),
        },
        interrupted: records.interrupted(),
        timeouts: timed_out_attempts(plan, observations.contract, counts.timeouts),
        longest_stall: records.breakdown().longest_stall(),
    };
    let livelock = contention.describe_livelock(plan.window.measured, plan.window.timeout);
    let livelock = livelock.filter(|_| is_fault_free);
    for (kind, reason) in
        observations.invalidity_reasons(plan, records, &counts, livelock.is_some())
    {
        run.invalidate(kind, reason);
    }
    let verdict = &mut run.verdict;
    let is_livelocked = livelock.is_some();
    verdict.reasons.extend(livelock);
    if let Some(timeout) = plan.election_timeout.filter(|_| variant::uses_lease(&plan.options)) {
        verdict.reasons.push(format!(
            "lease: its length follows from an election timeout of {timeout:?}, which also delays a failover"
        ));
    }
    match observations.election_count {
        Some(0) => {}
        Some(rounds) => verdict.reasons.push(format!(
            "elections: {rounds} while measuring, although no fault was injected; a leader was too slow for its election timeout{}",
            if plan.group_count > 1 { ", or leadership went to the preferred node" } else { "" }
        )),
        None if is_fault_free && has_elections(plan, observations.contract) => verdict.reasons.push(
            "elections: not counted, of shards and of more than 100 groups; outages of leaders may be part of the figures".to_owned(),
        ),
        None => {}
    }
    verdict.reasons.extend(observations.misplaced_leader_warning.clone());
    let counts_without_failures = Counts { failed: 0, ..counts };
    if is_fault_free
        && plan.rate.is_none()
        && counts.done > 0
        && overloaded(&counts_without_failures).is_some()
    {
        verdict.reasons.push(format!(
            "timed out: {} of {} operations. Nodes finish those that they have started, so the rate may be higher with a longer --timeout",
            counts.timeouts,
            counts.timeouts + counts.done
        ));
    }
    // More than the target finishes if the warm-up has left a queue.
    let fault_shortfall =
        rate_shortfall.filter(|(target, achieved)| !is_fault_free && achieved < target);
    if let Some((target_rate, achieved_rate)) = fault_shortfall {
        verdict.reasons.push(format!(
            "rate: {achieved_rate:.0} of {target_rate:.0} operations per second finished, because of the faults or an overloaded system"
        ));
    }
    if let Some(poll_duration) = plan.idle_poll {
        verdict.reasons.push(format!(
            "polling: each node stays awake for {poll_duration:?} after a command, which counts as CPU time"
        ));
    }
    if plan.cpu_per_node.is_some() {
        let note = "limited: a node is paused when it has used its share of the CPU, which adds to \
                    the latency; compare only rates";
        verdict.reasons.push(note.into());
    }
    if plan.apply_apart {
        let note = "apart: nodes apply commands on a separate task";
        verdict.reasons.push(note.into());
    }
    if !plan.has_admission {
        verdict.reasons.push("no admission: nodes start every operation at once".into());
    }
    if let Some(delay) = plan.commit_delay {
        verdict.reasons.push(format!(
            "delayed: operations wait {delay:?} to be batched with those of other clients"
        ));
    }
    run.set_figures(measurements);
    run.faults = with_planned_times(plan, observations.faults);
    run.check = observations.check;
    if !run.is_safe() {
        verify::withhold_figures(&mut run);
        return run;
    }
    run.stages_us = costs_after.stages(costs_before);
    run.per_operation = costs_after.per_operation(costs_before, completed_count);
    run.per_node = costs_after.per_node(costs_before, completed_count);
    run.per_operation.set_retries(contention.retries_per_operation());
    // Zero means unknown: the process that did not report may have been the largest.
    run.rss_bytes_max = match costs_after.missing.memory {
        true => 0,
        false => costs_after.usage.rss_bytes_max.unwrap_or(0),
    };
    run.idle_cores = observations.idle_cores.map(|cores| (cores * 1e4).round() / 1e4);
    run.longest_stall_ms = Some(contention.longest_stall.as_millis() as f64);
    // In an open loop the scheduler, not the cluster, decides which client gets an operation.
    let fairness = records.breakdown().fairness(plan.client_count);
    run.fairness = fairness.filter(|_| plan.rate.is_none());
    run.livelocked = is_livelocked;
    records.breakdown().fill(&mut run.sites);
    if observations.misplaced_leader_warning.is_none() {
        add_predictions(plan, &mut run.sites);
        run.best_leader = super::prediction::best_leader(plan);
    }
    if !is_fault_free {
        let progress = run.progress.insert(model::Progress::default());
        progress.step_ms = Breakdown::STEP.as_millis() as u32;
        progress.operations = records.breakdown().progress().to_vec();
    }
    let client_warning = match plan.rate {
        Some(_) => {
            too_few_clients_warning(&run).or_else(|| expired_in_queue_warning(&run, &counts))
        }
        None => unserved_clients_warning(&run, records.breakdown()),
    };
    run.verdict.reasons.extend(client_warning);
    if is_fault_free && (costs_before.missing.counters || costs_after.missing.counters) {
        let warning = "counters: a node did not report in time, so messages and syncs are unknown";
        run.verdict.reasons.push(warning.to_owned());
    }
    run.add_caveats(plan.workload.read_ratio);
    run
}

/// A warning if the rate of an open loop keeps nearly all clients busy, so that operations wait for
/// a client instead of the nodes.
pub(super) fn too_few_clients_warning(run: &model::Run) -> Option<String> {
    /// Random arrivals begin to queue at about this utilization.
    const QUEUEING_UTILIZATION: f64 = 0.8;
    // Little's law. A stall of the nodes occupies all clients too, but does not move the median.
    let needed_clients = run.rate? * run.service_us.p50 as f64 / 1e6;
    let is_served = run.operations > run.failed + run.timeouts;
    (is_served && needed_clients >= QUEUEING_UTILIZATION * f64::from(run.clients)).then(|| {
        format!("clients: this rate needs about {needed_clients:.0} operations in flight, and --clients allows {}; raise it", run.clients)
    })
}

/// A warning if an overloaded open loop spent its timeouts in the queue for a client. The timeouts
/// cut the service times short, so the number of clients that the rate needs is unknown.
fn expired_in_queue_warning(run: &model::Run, counts: &Counts) -> Option<String> {
    let queue_us = run.latency_us.mean - run.service_us.mean;
    (run.faults.is_empty() && overloaded(counts).is_some() && queue_us > run.service_us.mean).then(|| {
        format!(
            "clients: operations waited longer for one of the {} clients than for the nodes; raise --clients to find out whether the nodes are the limit",
            run.clients
        )
    })
}

/// A warning if clients of a closed loop starved. Each adds only one long operation to the many
/// short ones of the others, so percentiles may not show them.
fn unserved_clients_warning(run: &model::Run, breakdown: &Breakdown) -> Option<String> {
    let unserved_count = run.clients.saturating_sub(breakdown.served_clients());
    (unserved_count > 0 && run.operations > 0 && !run.livelocked).then(|| {
        format!(
            "unserved: {unserved_count} of {} clients completed no operation in the measured time",
            run.clients
        )
    })
}

/// The number of attempts that ended with `timeouts` operations. A Paxos node runs one ballot for
/// each key at a time, however many clients wait for that key.
fn timed_out_attempts(plan: &Plan, contract: Contract, timeouts: u64) -> u64 {
    if contract != Contract::Register {
        return timeouts;
    }
    let client_count = u64::from(plan.client_count);
    let concurrent_ballots = client_count.min(plan.workload.keys * u64::from(plan.node_count));
    timeouts * concurrent_ballots / client_count
}

fn add_predictions(plan: &Plan, sites: &mut [model::Site]) {
    for (site, planned_site) in sites.iter_mut().zip(&plan.sites) {
        let latency_prediction = predict(plan, planned_site);
        site.predicted_read_us =
            latency_prediction.map(|prediction| prediction.read.as_micros() as u64);
        site.predicted_write_us =
            latency_prediction.map(|prediction| prediction.write.as_micros() as u64);
    }
}

/// Whether the nodes of a run elect leaders.
fn has_elections(plan: &Plan, contract: Contract) -> bool {
    contract == Contract::ReplicatedLog
        || plan.shard_count.is_some()
        || plan.coordinator == flags::Coordinator::Replicated
}

/// Adds each fault's scheduled time, by which it is matched across runs. The actual time is later
/// if the fault had to wait for the previous one.
fn with_planned_times(plan: &Plan, mut faults: Vec<model::FaultReport>) -> Vec<model::FaultReport> {
    let planned_faults = plan.faults.reports();
    // In a completed run all faults have begun, and both lists are in command-line order.
    if planned_faults.len() == faults.len() {
        for (fault, planned_fault) in faults.iter_mut().zip(planned_faults) {
            fault.planned_s = Some(planned_fault.at_s);
        }
    }
    faults
}

/// The report of an aborted run. Without it the other runs would be ranked as if this one had never
/// been requested.
pub(super) fn aborted_run(plan: &Plan, contract: Contract, reason: &str) -> model::Run {
    let mut run = settings_only_run(plan, contract);
    run.invalidate(DefectKind::Measurement, format!("broke off: {reason}"));
    run
}

/// A report with only the settings of a run.
fn settings_only_run(plan: &Plan, contract: Contract) -> model::Run {
    let mut run = model::Run::default();
    run.algorithm = plan.name.clone();
    run.nodes = plan.process_count().into();
    run.coordinator = match plan.coordinator {
        flags::Coordinator::Together => None,
        other => Some(placed::Coordinator::from(other).word().to_owned()),
    };
    run.clients = plan.client_count;
    run.mode = plan.rate.map_or(model::Loop::Closed, |_| model::Loop::Open);
    run.rate = plan.rate;
    run.payload = u32::try_from(plan.workload.payload).unwrap_or(u32::MAX);
    run.durability = match plan.durability {
        flags::Durability::Fsync => model::Durability::Fsync,
        flags::Durability::Memory => model::Durability::Memory,
    };
    run.link = plan.link_spec.clone();
    run.cpu_per_node = plan.cpu_per_node;
    run.seed = plan.workload.seed;
    run.repetition = plan.repetition;
    run.keys = plan.workload.keys;
    run.zipf = plan.workload.zipf;
    run.preloaded = plan.preloads_keys;
    run.condition = plan.condition.map(str::to_owned);
    run.sustained = plan.is_sustained;
    run.load.participants = plan.participant_count;
    run.load.site_keys = Some(plan.site_keys).filter(|share| *share > 0.0);
    run.load.conflicts = plan.conflicts;
    if plan.shard_count.is_some() {
        run.load.version = SHARD_LOAD_VERSION;
    }
    // Transfers between nodes read nothing, whatever `--read-ratio` says.
    run.read_ratio = match contract {
        Contract::AtomicCommit if plan.shard_count.is_none() => 0.0,
        _ => plan.workload.read_ratio,
    };
    run.warmup_s = plan.window.warmup.as_secs_f64();
    run.placement = plan.describe_placement();
    run.split = plan.split();
    run.seconds = plan.window.measured.as_secs_f64();
    run.faults = with_planned_times(plan, plan.faults.reports());
    run.options.clone_from(&plan.options);
    run.regions = plan.links.region_names().to_vec();
    for region in 0..plan.links.regions().map_or(0, |regions| regions.names().len()) {
        let round_trip_us = |node| plan.links.round_trip(region, node).as_micros() as u64;
        run.round_trips_us.push((0..plan.links.node_count()).map(round_trip_us).collect());
    }
    run.swept.clone_from(&plan.swept_settings);
    for (index, planned_site) in plan.sites.iter().enumerate() {
        let mut site = model::Site::default();
        site.name.clone_from(&planned_site.name);
        site.clients = plan.clients_at(index);
        run.sites.push(site);
    }
    run
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::plan::build_plans, flags::ClusterFlags};
    use bench::{
        load::{Begun, RecordShards},
        recorder::{Kind, Outcome},
    };
    use std::time::Duration;

    fn plan(line: &str) -> Plan {
        let flags = ClusterFlags::parse_line(line).expect("these are flags");
        let mut plans = build_plans(&flags, &["raft"], &[], &[], 7).expect("it can be run");
        plans.remove(0)
    }

    /// A run at 1,000 operations per second, of which one in four completes.
    fn overloaded_run(plan: &Plan, election_count: impl Into<Option<u64>>) -> model::Run {
        let operations = (0..1_000).map(|ms| match ms % 4 {
            0 => (ms, Outcome::Done, 999),
            _ => (ms, Outcome::Timeout, 1_000),
        });
        run_of(plan, operations, election_count)
    }

    /// Regression test: with 1 MiB values a cluster did 3 operations per second, but 37 with a
    /// longer client timeout, and the report gave no hint.
    #[test]
    fn closed_loop_reports_the_effect_of_abandoned_operations_on_its_rate() {
        let plan = plan("--warmup 0 --duration 2");
        let timeout_note = |run: model::Run| {
            let mut reasons = run.verdict.reasons.into_iter();
            reasons.find(|reason| reason.starts_with("timed out: 750 of 1000 operations. "))
        };
        assert!(timeout_note(overloaded_run(&plan, 0)).is_some());
        let successes = (0..1_000).map(|ms| (ms, Outcome::Done, 1));
        let reasons = run_of(&plan, successes, 0).verdict.reasons;
        assert!(!reasons.concat().contains("timed out"), "{reasons:?}");
    }

    /// A run built from operations, each with a start time, an outcome and a duration in
    /// milliseconds.
    fn run_of(
        plan: &Plan,
        operations: impl Iterator<Item = (u64, Outcome, u64)>,
        election_count: impl Into<Option<u64>>,
    ) -> model::Run {
        let records = RecordShards::new(plan.window, false, 1);
        for (start_ms, outcome, latency_ms) in operations {
            let intended_start = Duration::from_millis(start_ms);
            records.issue(0, intended_start);
            let pending_operation = Begun {
                client: 0,
                intended: intended_start,
                started: intended_start,
                kind: Kind::Write,
                operation: None,
            };
            records.end(
                pending_operation,
                intended_start + Duration::from_millis(latency_ms),
                outcome,
                None,
            );
        }
        let observations = Observations {
            contract: Contract::ReplicatedLog,
            top_rejection_reason: None,
            missed_faults: Vec::new(),
            check: None,
            faults: Vec::new(),
            election_count: election_count.into(),
            misplaced_leader_warning: None,
            idle_cores: None,
        };
        let costs = Costs::default();
        build_run_report(plan, &records.close(), observations, &costs, &costs)
    }

    #[test]
    fn an_open_loop_with_mostly_timeouts_is_invalid_without_a_fault() {
        let line = "--rate 1000 --warmup 0 --duration 1";
        let is_overloaded = |line: &str| {
            let run = overloaded_run(&plan(line), 0);
            let mut reasons = run.verdict.reasons.iter();
            !run.verdict.valid && reasons.any(|reason| reason.starts_with("overloaded: 750 of"))
        };
        assert!(is_overloaded(line));
        assert!(!is_overloaded(&format!("{line} --fault pause:majority@0s")));
    }

    #[test]
    fn a_rate_that_is_missed_because_of_a_fault_leaves_the_run_valid() {
        let line = "--rate 1000 --warmup 0 --duration 1";
        let verdict = |line: &str| overloaded_run(&plan(line), 0).verdict;
        let mut reasons = verdict(line).reasons.into_iter();
        assert!(reasons.any(|reason| reason.starts_with("rate: ")));
        let after_fault = verdict(&format!("{line} --fault pause:majority@0s"));
        assert!(after_fault.valid, "{after_fault:?}");
    }

    /// Six of 160 operations end after the window, and none started before it.
    #[test]
    fn operations_in_flight_at_the_end_do_not_count_as_a_missed_rate() {
        let plan = plan("--rate 20 --warmup 0 --duration 8");
        let operations = (0..160).map(|number| (50 * number, Outcome::Done, 300));
        let run = run_of(&plan, operations, 0);
        assert_eq!(run.throughput_ops, 19.25);
        assert!(run.verdict.valid, "{:?}", run.verdict);
    }

    #[test]
    fn a_livelock_without_any_completed_operation_is_a_valid_result() {
        let plan = plan("--warmup 0 --duration 1 --clients 1");
        let run = |outcome| run_of(&plan, (0..100).map(|n| (10 * n, outcome, 10)), 0);
        let livelocked_run = run(Outcome::Aborted);
        assert!(livelocked_run.verdict.valid, "{:?}", livelocked_run.verdict);
        assert!(livelocked_run.livelocked && livelocked_run.throughput_ops == 0.0);
        assert_eq!(
            (livelocked_run.longest_stall_ms, livelocked_run.per_operation.retries),
            (Some(1_000.0), None)
        );
        let failed_run = run(Outcome::Failed);
        assert!(!failed_run.verdict.valid && !failed_run.livelocked);
    }

    #[test]
    fn elections_that_no_fault_explains_are_shown() {
        let plan = plan("--warmup 0 --duration 1");
        let has_reason = |election_count: Option<u64>, expected| {
            let reasons = overloaded_run(&plan, election_count).verdict.reasons;
            reasons.iter().any(|reason| reason.starts_with(expected))
        };
        assert!(has_reason(Some(2), "elections: 2 while") && !has_reason(Some(0), "elections: "));
        assert!(has_reason(None, "elections: not counted"));
    }

    #[test]
    fn fault_report_has_its_scheduled_time() {
        let plan = plan("--fault add:4@2s --fault remove:leader@3s");
        let mut injected_faults = plan.faults.reports();
        injected_faults[1].at_s = 3.7;
        let times = |faults: Vec<model::FaultReport>| -> Vec<_> {
            let faults = with_planned_times(&plan, faults).into_iter();
            faults.map(|fault| (fault.at_s, fault.planned_s)).collect()
        };
        assert_eq!(times(injected_faults), [(2.0, Some(2.0)), (3.7, Some(3.0))]);
        let failed_run = aborted_run(&plan, Contract::ReplicatedLog, "node 2 has ended");
        assert_eq!(failed_run.faults[1].planned_s, Some(3.0));
    }

    /// `compare` needs the settings to match it with a completed run.
    #[test]
    fn aborted_run_has_its_settings_and_no_figures() {
        let plan = plan("--fault kill:leader@3s --payload 64");
        let run = aborted_run(&plan, Contract::ReplicatedLog, "node 2 has ended");
        assert!(!run.verdict.valid && !run.has_figures());
        assert_eq!(run.verdict.reasons, ["broke off: node 2 has ended"]);
        let fault = &run.faults[0];
        assert_eq!(
            (fault.kind.as_str(), fault.target.as_str(), fault.at_s),
            ("kill", "leader", 3.0)
        );
        assert_eq!((run.payload, run.clients, run.nodes), (64, 64, 3));
    }

    #[test]
    fn starved_clients_are_in_the_latency_and_in_a_warning() {
        let plan = plan("--warmup 1 --duration 1 --clients 6 --timeout 30s");
        let served = (0..200).map(|number| (10 * number, Outcome::Done, 10));
        let run = run_of(&plan, served.chain([(0, Outcome::Done, 2_500); 5]), 0);
        assert_eq!(run.latency_us.p99, 2_500_000);
        assert!(run.verdict.reasons.concat().contains("unserved: 5 of 6 clients"));
    }

    #[test]
    fn timeouts_are_blamed_on_the_clients_only_if_operations_queued_for_them() {
        let mut run = overloaded_run(&plan("--rate 1000 --warmup 0 --duration 1"), 0);
        assert!(!run.verdict.reasons.concat().contains("--clients"));
        run.service_us.mean = 5_000.0;
        let counts = Counts { timeouts: 1_000, ..Counts::default() };
        assert!(expired_in_queue_warning(&run, &counts).expect("a warning").contains("--clients"));
    }
}
