//! The figures of a run, and whether the run measured the requested scenario.

use super::{
    contention::Contention, costs::Costs, load::ClientRecords, plan::Plan, prediction::predict,
    verify,
};
use crate::{flags, variant};
use bench::{
    algorithms as placed,
    baseline::Baseline,
    recorder::Counts,
    report::{environment::cores, json},
    verdict::{Evidence, judge, missed_rate, nothing_done, overloaded},
};
use consensus_core::Contract;

/// Observations of a run besides its clients' records.
pub(super) struct Observations {
    /// The contract of the nodes.
    pub(super) contract: Contract,
    /// The most common reason for which nodes rejected operations.
    pub(super) refused: Option<String>,
    /// Faults that were configured and never took effect.
    pub(super) missed: Vec<String>,
    /// Result of the history's checker.
    pub(super) check: Option<json::CheckReport>,
    /// Faults that were injected.
    pub(super) faults: Vec<json::FaultReport>,
    /// Election rounds while measuring, in a run without faults; none where they are unknown.
    pub(super) elections: Option<u64>,
    /// A warning if the leader was not on the same node as in other runs.
    pub(super) misplaced: Option<String>,
    /// How many cores the nodes used together once they were idle.
    pub(super) idle_cores: Option<f64>,
}

impl Observations {
    /// Reasons why the run did not measure the requested scenario.
    fn unmeasured(
        &self,
        plan: &Plan,
        records: &ClientRecords,
        counts: &Counts,
        is_livelocked: bool,
    ) -> Vec<String> {
        let mut reasons = self.missed.clone();
        if let Some(check) = self
            .check
            .as_ref()
            .filter(|check| check.ok && check.operations == 0)
        {
            reasons.push(format!(
                "unchecked: the {} check had no operation to judge",
                check.kind
            ));
        }
        if records.found_nothing() > 0 {
            reasons.push(format!(
                "empty reads: {} of {} operations found no value, so they did not read {} bytes",
                records.found_nothing(),
                counts.done,
                plan.workload.payload
            ));
        }
        if is_livelocked {
            // The lack of progress is the result.
        } else if let Some(nothing) = nothing_done(counts) {
            reasons.push(match &self.refused {
                Some(why) => format!("{nothing}; most often: {why}"),
                None => nothing,
            });
        } else if plan.rate.is_some() && plan.faults.faults.is_empty() {
            // With faults, timeouts are explained by the outage.
            reasons.extend(overloaded(counts));
        }
        reasons
    }
}

/// Builds the report of a run.
pub(super) fn figures(
    plan: &Plan,
    records: &ClientRecords,
    seen: Observations,
    before: &Costs,
    after: &Costs,
) -> json::Run {
    let measured = records.recorder().measured();
    let seconds = plan.window.measured.as_secs_f64();
    let mut evidence = Evidence::of(&measured, plan.clients, plan.rate);
    let missed = plan.rate.and_then(|_| missed_rate(&measured, seconds));
    // With faults, operations pile up during the outage.
    let is_fault_free = plan.faults.faults.is_empty();
    evidence.rate = missed.filter(|_| is_fault_free);
    let counts = measured.counts;
    // Nodes on other machines do not share the cores of this one.
    evidence.load = plan
        .is_local()
        .then(|| (u32::from(plan.processes()) + 1, cores()));
    evidence.check.clone_from(&seen.check);
    let mut verdict = judge(&evidence);
    let ended = (measured.throughput_ops * seconds).round() as u64;
    let contention = Contention {
        completed: ended,
        retries: match seen.contract {
            Contract::Register if Baseline::named(&plan.name).is_none() => {
                after.lost_ballots(before)
            }
            // A log has no ballots for single operations; its elections are reported separately.
            _ => Some(counts.aborted),
        },
        longest_stall: records.breakdown().longest_stall(),
    };
    let livelock = contention.livelock(plan.window.measured, plan.window.timeout);
    let livelock = livelock.filter(|_| is_fault_free);
    for reason in seen.unmeasured(plan, records, &counts, livelock.is_some()) {
        verdict.refuse(reason);
    }
    let mut details = settings(plan);
    details.retries = contention.retries_per_operation();
    details.longest_stall_ms = Some(contention.longest_stall.as_millis() as f64);
    // In an open loop the scheduler, not the cluster, decides which client gets an operation.
    let fairness = records.breakdown().fairness(plan.clients);
    details.fairness = fairness.filter(|_| plan.rate.is_none());
    details.livelocked = livelock.is_some();
    records.breakdown().fill(&mut details.sites);
    if seen.misplaced.is_none() {
        add_predictions(plan, &mut details.sites);
    }
    verdict.reasons.extend(livelock);
    if let Some(timeout) = plan
        .election_timeout
        .filter(|_| variant::uses_lease(&plan.options))
    {
        verdict.reasons.push(format!(
            "lease: its length follows from an election timeout of {timeout:?}, which also delays a failover"
        ));
    }
    match seen.elections {
        Some(0) => {}
        Some(rounds) => verdict.reasons.push(format!(
            "elections: {rounds} while measuring, although no fault was injected; a leader was too slow for its election timeout{}",
            if plan.groups > 1 { ", or leadership went to the preferred node" } else { "" }
        )),
        None if is_fault_free && elects(plan, seen.contract) => verdict.reasons.push(
            "elections: not counted, of shards and of more than 100 groups; outages of leaders may be part of the figures".to_owned(),
        ),
        None => {}
    }
    verdict.reasons.extend(seen.misplaced);
    let timed_out = Counts {
        failed: 0,
        ..counts
    };
    if is_fault_free && plan.rate.is_none() && counts.done > 0 && overloaded(&timed_out).is_some() {
        verdict.reasons.push(format!(
            "timed out: {} operations beside {} that completed. Nodes keep processing them, so the rate may be higher with a longer --timeout",
            counts.timeouts,
            counts.done
        ));
    }
    if let Some((asked, reached)) = missed.filter(|_| !is_fault_free) {
        verdict.reasons.push(format!(
            "rate: {reached:.0} of {asked:.0} operations per second finished, because of the faults or an overloaded system"
        ));
    }
    if let Some(poll) = plan.idle_poll {
        verdict.reasons.push(format!(
            "polling: each node stays awake for {poll:?} after a command, which counts as CPU time"
        ));
    }
    if plan.apply_apart {
        let note = "apart: nodes apply commands on a separate task";
        verdict.reasons.push(note.into());
    }
    if let Some(delay) = plan.commit_delay {
        verdict.reasons.push(format!(
            "delayed: operations wait {delay:?} to be batched with those of other clients"
        ));
    }
    let mut run = json::Run {
        operations: measured.counts.done,
        failed: measured.counts.failed,
        aborted: measured.counts.aborted,
        timeouts: measured.counts.timeouts,
        throughput_ops: measured.throughput_ops,
        latency_us: measured.latency,
        service_us: measured.service,
        reads_us: measured.reads,
        writes_us: measured.writes,
        stages_us: after.stages(before),
        histogram: measured.histogram,
        per_operation: after.per_operation(before, ended),
        // Zero means unknown: the process that did not report may have been the largest.
        rss_bytes_max: match after.missing.memory {
            true => 0,
            false => after.usage.rss_bytes_max.unwrap_or(0),
        },
        timeline: measured.timeline,
        faults: planned(plan, seen.faults),
        check: seen.check,
        in_flight: measured.in_flight,
        ..without_figures(plan, seen.contract, verdict)
    };
    if !run.is_safe() {
        verify::withhold(&mut run);
        run.set_details(&settings(plan));
        return run;
    }
    if let Some(used) = seen.idle_cores {
        run.set_idle_cores(used);
    }
    run.set_details(&details);
    run.add_caveats(plan.workload.read_ratio);
    run
}

/// The details of a run that are known before it starts.
fn settings(plan: &Plan) -> json::Details {
    let mut details = json::Details::default();
    details.options.clone_from(&plan.options);
    details.regions = plan.links.region_names().to_vec();
    details.swept.clone_from(&plan.swept);
    for (index, planned) in plan.sites.iter().enumerate() {
        let mut site = json::Site::default();
        site.name.clone_from(&planned.name);
        site.clients = plan.clients_at(index);
        details.sites.push(site);
    }
    details
}

fn add_predictions(plan: &Plan, sites: &mut [json::Site]) {
    for (site, planned) in sites.iter_mut().zip(&plan.sites) {
        let predicted = predict(plan, planned);
        site.predicted_read_us = predicted.map(|it| it.read.as_micros() as u64);
        site.predicted_write_us = predicted.map(|it| it.write.as_micros() as u64);
    }
}

/// Whether the nodes of a run elect leaders.
fn elects(plan: &Plan, contract: Contract) -> bool {
    contract == Contract::ReplicatedLog
        || plan.shards.is_some()
        || plan.coordinator == flags::Coordinator::Replicated
}

/// Adds each fault's scheduled time, by which it is matched across runs. The actual time is later
/// if the fault had to wait for the previous one.
fn planned(plan: &Plan, mut faults: Vec<json::FaultReport>) -> Vec<json::FaultReport> {
    let planned = plan.faults.reports();
    // In a completed run all faults have begun, and both lists are in command-line order.
    if planned.len() == faults.len() {
        for (fault, planned) in faults.iter_mut().zip(planned) {
            fault.set_planned_s(planned.at_s);
        }
    }
    faults
}

/// The report of an aborted run. Without it the other runs would be ranked as if this one had never
/// been requested.
pub(super) fn aborted_run(plan: &Plan, contract: Contract, why: &str) -> json::Run {
    let verdict = json::Verdict {
        valid: false,
        reasons: vec![format!("broke off: {why}")],
    };
    let mut run = without_figures(plan, contract, verdict);
    run.set_details(&settings(plan));
    run
}

/// A report with only the settings of a run.
fn without_figures(plan: &Plan, contract: Contract, verdict: json::Verdict) -> json::Run {
    json::Run {
        algorithm: plan.name.clone(),
        nodes: plan.processes().into(),
        coordinator: match plan.coordinator {
            flags::Coordinator::Together => None,
            elsewhere => Some(placed::Coordinator::from(elsewhere).word().to_owned()),
        },
        clients: plan.clients,
        mode: plan.rate.map_or(json::Loop::Closed, |_| json::Loop::Open),
        rate: plan.rate,
        payload: u32::try_from(plan.workload.payload).unwrap_or(u32::MAX),
        durability: match plan.durability {
            flags::Durability::Fsync => json::Durability::Fsync,
            flags::Durability::Memory => json::Durability::Memory,
        },
        link: plan.link.clone(),
        share: None,
        seed: plan.workload.seed,
        repetition: plan.repetition,
        keys: plan.workload.keys,
        zipf: plan.workload.zipf,
        // Transfers between nodes read nothing, whatever `--read-ratio` says.
        read_ratio: match contract {
            Contract::AtomicCommit if plan.shards.is_none() => 0.0,
            _ => plan.workload.read_ratio,
        },
        warmup_s: plan.window.warmup.as_secs_f64(),
        placement: plan.split().at(&plan.placement),
        seconds: plan.window.measured.as_secs_f64(),
        operations: 0,
        failed: 0,
        aborted: 0,
        timeouts: 0,
        throughput_ops: f64::NAN,
        latency_us: json::Latency::default(),
        service_us: json::Latency::default(),
        reads_us: None,
        writes_us: None,
        stages_us: json::Stages::default(),
        histogram: String::new(),
        per_operation: json::PerOperation::default(),
        rss_bytes_max: 0,
        timeline: Vec::new(),
        faults: planned(plan, plan.faults.reports()),
        check: None,
        verdict,
        in_flight: f64::NAN,
        floor: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::plan::plans, flags::ClusterFlags};
    use bench::{
        load::{Begun, RecordShards},
        recorder::{Kind, Outcome},
    };
    use std::time::Duration;

    fn plan(line: &str) -> Plan {
        let flags = ClusterFlags::of(line).expect("these are flags");
        let mut plans = plans(&flags, &["raft"], &[], &[], 7).expect("it can be run");
        plans.remove(0)
    }

    /// A run at 1,000 operations per second, of which one in four completes.
    fn overloaded_run(plan: &Plan, elections: impl Into<Option<u64>>) -> json::Run {
        let operations = (0..1_000).map(|ms| match ms % 4 {
            0 => (ms, Outcome::Done, 999),
            _ => (ms, Outcome::Timeout, 1_000),
        });
        run_of(plan, operations, elections)
    }

    /// Regression test: with 1 MiB values a cluster did 3 operations per second, but 37 with a
    /// longer client timeout, and the report gave no hint.
    #[test]
    fn closed_loop_reports_the_effect_of_abandoned_operations_on_its_rate() {
        let plan = plan("--warmup 0 --duration 2");
        let note = |run: json::Run| {
            let mut reasons = run.verdict.reasons.into_iter();
            reasons.find(|reason| reason.starts_with("timed out: 750 operations beside 250 "))
        };
        assert!(note(overloaded_run(&plan, 0)).is_some());
        let answered = (0..1_000).map(|ms| (ms, Outcome::Done, 1));
        let reasons = run_of(&plan, answered, 0).verdict.reasons;
        assert!(!reasons.concat().contains("timed out"), "{reasons:?}");
    }

    /// A run built from operations, each with a start time, an outcome and a duration in
    /// milliseconds.
    fn run_of(
        plan: &Plan,
        operations: impl Iterator<Item = (u64, Outcome, u64)>,
        elections: impl Into<Option<u64>>,
    ) -> json::Run {
        let records = RecordShards::new(plan.window, false, 1);
        for (ms, outcome, took) in operations {
            let intended = Duration::from_millis(ms);
            records.issue(0, intended);
            let begun = Begun {
                client: 0,
                intended,
                started: intended,
                kind: Kind::Write,
                operation: None,
            };
            records.end(begun, intended + Duration::from_millis(took), outcome, None);
        }
        let seen = Observations {
            contract: Contract::ReplicatedLog,
            refused: None,
            missed: Vec::new(),
            check: None,
            faults: Vec::new(),
            elections: elections.into(),
            misplaced: None,
            idle_cores: None,
        };
        let costs = Costs::default();
        figures(plan, &records.close(), seen, &costs, &costs)
    }

    #[test]
    fn an_open_loop_that_gives_up_most_operations_is_invalid_unless_a_fault_explains_it() {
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
        let livelocked = run(Outcome::Aborted);
        assert!(livelocked.verdict.valid, "{:?}", livelocked.verdict);
        let details = livelocked.details();
        assert!(details.livelocked && livelocked.throughput_ops == 0.0);
        assert_eq!(
            (details.longest_stall_ms, details.retries),
            (Some(1_000.0), None)
        );
        let broken = run(Outcome::Failed);
        assert!(!broken.verdict.valid && !broken.details().livelocked);
    }

    #[test]
    fn elections_that_no_fault_explains_are_shown() {
        let plan = plan("--warmup 0 --duration 1");
        let said = |elections: Option<u64>, what| {
            let reasons = overloaded_run(&plan, elections).verdict.reasons;
            reasons.iter().any(|reason| reason.starts_with(what))
        };
        assert!(said(Some(2), "elections: 2 while") && !said(Some(0), "elections: "));
        assert!(said(None, "elections: not counted"));
    }

    #[test]
    fn fault_report_has_its_scheduled_time() {
        let plan = plan("--fault add:4@2s --fault remove:leader@3s");
        let mut injected = plan.faults.reports();
        injected[1].at_s = 3.7;
        let moments = |faults: Vec<json::FaultReport>| -> Vec<_> {
            let faults = planned(&plan, faults).into_iter();
            faults
                .map(|fault| (fault.at_s, fault.planned_s()))
                .collect()
        };
        assert_eq!(moments(injected), [(2.0, Some(2.0)), (3.7, Some(3.0))]);
        let broken = aborted_run(&plan, Contract::ReplicatedLog, "node 2 has ended");
        assert_eq!(broken.faults[1].planned_s(), Some(3.0));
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
}
