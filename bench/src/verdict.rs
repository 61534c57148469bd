//! Verdict on a run: whether its figures may be used.
//!
//! A measurement can go wrong without any error: the load generator could not keep up, operations were lost,
//! the clock was read in the wrong place. Each rule here catches one such mistake. A run that breaks a rule
//! is shown and marked, but never ranked.

#[allow(deprecated)]
#[doc(hidden)]
pub use crate::compat::verdict::{Evidence, judge};

use crate::{
    recorder::{Counts, Measured},
    report::model::{CheckReport, Defect, DefectKind, Run, Verdict},
};

/// Relative tolerance for the rate of an open loop.
const RATE_TOLERANCE: f64 = 0.02;
/// The fraction of its operations that an open loop may give up.
const MAX_ABANDONED_SHARE: f64 = 0.02;
/// The maximum share of the reported 99th percentile that the clients may cause.
const MAX_LATENESS_SHARE: f64 = 0.5;
/// A smaller lateness, in microseconds, is an ordinary time slice of the scheduler.
const MIN_STARVED_LATENESS_US: u64 = 1_000;

/// The facts about a run that determine its validity.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct RunEvidence {
    /// Mean number of operations in flight, as the issuing side counts them. In a closed loop it is
    /// the number of clients.
    pub in_flight: f64,
    /// Completion rate times mean response time, from the recorded operations.
    pub rate_times_latency: f64,
    /// Intended and completed operations per second of an open loop.
    pub rate: Option<(f64, f64)>,
    /// Operations that were issued, but neither completed nor abandoned.
    pub lost_operations: u64,
    /// The 99th percentiles of the idle clients' sending delay and of the response time, in
    /// microseconds. `None` for a closed loop.
    pub lateness_and_response_us: Option<(u64, u64)>,
    /// Busy processes and the cores they shared.
    pub processes_and_cores: Option<(u32, u32)>,
    /// Result of the history's checker.
    pub check: Option<CheckReport>,
}

impl RunEvidence {
    /// For a closed loop of `clients`, or for an open one at `rate` operations per second.
    #[must_use]
    pub fn of(measured: &Measured, clients: u32, rate: Option<f64>) -> Self {
        Self {
            in_flight: if rate.is_some() { measured.in_flight } else { f64::from(clients) },
            rate_times_latency: measured.rate_times_latency,
            rate: rate.map(|target_rate| (target_rate, measured.completions_ops)),
            lost_operations: measured.lost,
            lateness_and_response_us: measured
                .late
                .map(|lateness| (lateness.p99, measured.latency.p99)),
            processes_and_cores: None,
            check: None,
        }
    }
}

impl Run {
    /// Replaces the verdict with the one that follows from `evidence`.
    pub fn judge(&mut self, evidence: &RunEvidence) {
        self.defect = None;
        self.verdict = Verdict {
            valid: true,
            reasons: oversubscription_warning(evidence)
                .into_iter()
                .chain(littles_law_warning(evidence))
                .collect(),
        };
        let defects = [
            check_rate(evidence).map(|reason| (DefectKind::MissedRate, reason)),
            check_lost_operations(evidence).map(|reason| (DefectKind::Measurement, reason)),
            check_client_starvation(evidence).map(|reason| (DefectKind::Starved, reason)),
            check_safety(evidence),
        ];
        for (kind, reason) in defects.into_iter().flatten().rev() {
            self.invalidate(kind, reason);
        }
    }

    /// Marks the run invalid, and puts this reason first. It becomes the [`defect`](Self::defect)
    /// unless the run has one of an earlier kind.
    pub fn invalidate(&mut self, kind: DefectKind, reason: String) {
        self.verdict.refuse(reason.clone());
        if self.defect.as_ref().is_none_or(|main_defect| kind <= main_defect.kind) {
            self.defect = Some(Defect { kind, reason });
        }
    }
}

/// Reports a run in which no operation completed.
#[must_use]
pub fn nothing_done(counts: &Counts) -> Option<String> {
    let Counts { done, failed, aborted, timeouts, .. } = *counts;
    (done == 0).then(|| match failed + aborted + timeouts {
        0 => "nothing was done: no operation was started".to_owned(),
        _ => format!(
            "nothing was done: {failed} operations failed, {aborted} were aborted, {timeouts} timed out"
        ),
    })
}

/// Reports an overloaded open loop without faults. Operations that time out finish at the rate at
/// which they are issued, so the rate alone does not reveal this.
#[must_use]
pub fn overloaded(counts: &Counts) -> Option<String> {
    let (abandoned, total) = (counts.failed + counts.timeouts, counts.completed());
    (abandoned as f64 > MAX_ABANDONED_SHARE * total as f64)
        .then(|| format!("overloaded: {abandoned} of {total} operations were abandoned"))
}

/// The requested and the achieved operations per second of an open loop, if they differ by more
/// than chance. `seconds` is the measurement time.
#[must_use]
pub fn missed_rate(measured: &Measured, seconds: f64) -> Option<(f64, f64)> {
    // Arrivals are random, so compare with the operations that were actually scheduled.
    let target_rate = measured.counts.completed() as f64 / seconds;
    let achieved_rate = measured.completions_ops;
    // Some operations are in flight at the start, and others at the end. The two numbers differ by
    // chance, rarely by more than three standard deviations. Operations queued for a free client
    // are excluded: their number keeps growing if the system cannot keep up.
    let in_flight = target_rate * measured.service.mean / 1e6;
    let noise_margin = 3.0 * (2.0 * in_flight).sqrt();
    let is_within_noise = (target_rate - achieved_rate).abs() * seconds <= noise_margin;
    (!is_within_noise).then_some((target_rate, achieved_rate))
}

impl Verdict {
    /// Marks the run invalid, and puts this reason first.
    pub fn refuse(&mut self, reason: String) {
        self.valid = false;
        self.reasons.insert(0, reason);
    }
}

/// \[Little61\]: the number of operations in flight is the rate times the latency. If operations
/// take equally long, the edges of the window remove less than half of that product. A larger
/// deficit is time that clients spent in no counted operation. The throughput is still right.
fn littles_law_warning(evidence: &RunEvidence) -> Option<String> {
    let RunEvidence { in_flight, rate_times_latency, .. } = *evidence;
    // `NaN` does not pass.
    let is_accounted_for = rate_times_latency >= in_flight / 2.0;
    (!is_accounted_for).then(|| {
        format!(
            "little's law: the latencies account for {rate_times_latency:.2} of {in_flight:.2} operations in flight; \
             the other clients waited since the warm-up, so use a longer --duration"
        )
    })
}

fn check_rate(evidence: &RunEvidence) -> Option<String> {
    let (target_rate, achieved_rate) = evidence.rate?;
    let is_within_tolerance = (target_rate - achieved_rate).abs() <= RATE_TOLERANCE * target_rate;
    (!is_within_tolerance).then(|| {
        format!(
            "rate: {achieved_rate:.1} operations per second ended, with or without success, of \
             {target_rate:.1} requested; latency is that of an overloaded system"
        )
    })
}

fn check_lost_operations(evidence: &RunEvidence) -> Option<String> {
    (evidence.lost_operations > 0).then(|| {
        format!("lost: {} operations neither completed nor timed out", evidence.lost_operations)
    })
}

/// Detects starved clients, whose own delay makes up much of the reported latency.
fn check_client_starvation(evidence: &RunEvidence) -> Option<String> {
    let (lateness_us, response_us) = evidence.lateness_and_response_us?;
    let is_starved = lateness_us > MIN_STARVED_LATENESS_US
        && lateness_us as f64 > MAX_LATENESS_SHARE * response_us as f64;
    is_starved.then(|| {
        format!(
            "starved: free clients sent up to {lateness_us} µs late (p99), over half of the response's {response_us} µs; \
             give the clients a core, or lower the rate"
        )
    })
}

fn check_safety(evidence: &RunEvidence) -> Option<(DefectKind, String)> {
    let check = evidence.check.as_ref().filter(|check| !check.ok)?;
    Some(match check.is_broken() {
        true => (DefectKind::Unsafe, format!("not {}: {}", check.kind, check.detail)),
        false => (DefectKind::Measurement, check.detail.clone()),
    })
}

/// A warning: all nodes are slowed down alike, so ratios within the run stay meaningful.
fn oversubscription_warning(evidence: &RunEvidence) -> Option<String> {
    let (processes, cores) = evidence.processes_and_cores?;
    (processes > cores).then(|| {
        format!("oversubscribed: nodes and clients are {processes} processes on {cores} cores; compare within this run only")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::{Kind, Outcome, Recorder, Sample, Window};
    use crate::report::model::Failure;
    use std::time::Duration;

    fn verdict_of(evidence: &RunEvidence) -> Verdict {
        let mut run = Run::default();
        run.judge(evidence);
        run.verdict
    }

    fn valid_evidence() -> RunEvidence {
        RunEvidence {
            in_flight: 64.0,
            rate_times_latency: 63.0,
            rate: None,
            lost_operations: 0,
            lateness_and_response_us: None,
            processes_and_cores: None,
            check: None,
        }
    }

    fn only_invalid_reason(evidence: &RunEvidence) -> String {
        let verdict = verdict_of(evidence);
        assert!(!verdict.valid, "{verdict:?}");
        assert_eq!(verdict.reasons.len(), 1, "{verdict:?}");
        verdict.reasons[0].clone()
    }

    #[test]
    fn sound_run_is_valid_without_warnings() {
        assert_eq!(verdict_of(&valid_evidence()), Verdict { valid: true, reasons: vec![] });
    }

    #[test]
    fn latencies_that_omit_most_of_the_waiting_get_a_warning() {
        for rate_times_latency in [31.0, 0.0, f64::NAN] {
            let verdict = verdict_of(&RunEvidence { rate_times_latency, ..valid_evidence() });
            assert!(
                verdict.valid && verdict.reasons[0].starts_with("little's law: "),
                "{verdict:?}"
            );
        }
    }

    #[test]
    fn an_open_loop_that_misses_its_rate_is_invalid() {
        let evidence = |achieved_rate| RunEvidence {
            rate: Some((5_000.0, achieved_rate)),
            ..valid_evidence()
        };
        assert!(verdict_of(&evidence(4_901.0)).valid);
        assert!(only_invalid_reason(&evidence(4_899.0)).starts_with("rate: 4899.0"));
        assert!(
            only_invalid_reason(&evidence(5_200.0)).starts_with("rate: 5200.0"),
            "a wrong clock is fast, too"
        );
    }

    /// At 1,000 operations per second, one in four completes just before its timeout. The others
    /// time out at the rate at which they are issued, so no other rule notices.
    #[test]
    fn an_open_loop_that_gives_up_most_operations_was_overloaded() {
        let ms = Duration::from_millis;
        let window = Window { warmup: ms(0), measured: ms(10_000), timeout: ms(1_000) };
        let mut recorder = Recorder::new(window);
        for index in 0..10_000 {
            let (outcome, latency_ms) = match index % 4 {
                0 => (Outcome::Done, 999),
                _ => (Outcome::Timeout, 1_000),
            };
            recorder.issue(ms(index));
            recorder.record(&Sample {
                intended: ms(index),
                started: ms(index),
                ended: ms(index + latency_ms),
                kind: Kind::Write,
                outcome,
            });
        }
        let counts = recorder.measured().counts;
        assert_eq!(
            overloaded(&counts).as_deref(),
            Some("overloaded: 7500 of 10000 operations were abandoned")
        );
        let few_failures = Counts { done: 9_800, timeouts: 150, failed: 50, ..Counts::default() };
        assert_eq!(overloaded(&few_failures), None);
    }

    #[test]
    fn a_run_that_loses_operations_is_invalid() {
        let evidence = RunEvidence { lost_operations: 3, ..valid_evidence() };
        assert!(only_invalid_reason(&evidence).starts_with("lost: 3 operations"));
    }

    #[test]
    fn a_run_whose_clients_were_starved_is_invalid() {
        let evidence = |lateness_us, response_us| RunEvidence {
            lateness_and_response_us: Some((lateness_us, response_us)),
            ..valid_evidence()
        };
        assert!(
            only_invalid_reason(&evidence(6_000, 10_000))
                .starts_with("starved: free clients sent up to 6000 µs")
        );
        assert!(verdict_of(&evidence(4_000, 10_000)).valid);
        assert!(verdict_of(&evidence(900, 1_000)).valid, "a slice of the scheduler");
    }

    #[test]
    fn a_run_that_fails_its_safety_check_is_invalid() {
        let check = |ok: bool| CheckReport {
            kind: "linearizable".into(),
            operations: 9,
            ok,
            failure: (!ok).then_some(Failure::Violated),
            detail: "a stale read".into(),
        };
        assert!(verdict_of(&RunEvidence { check: Some(check(true)), ..valid_evidence() }).valid);
        let evidence = RunEvidence { check: Some(check(false)), ..valid_evidence() };
        assert_eq!(only_invalid_reason(&evidence), "not linearizable: a stale read");
        let mut inconclusive_check = check(false);
        inconclusive_check.failure = Some(Failure::Inconclusive);
        inconclusive_check.detail = "unchecked: node 2 is silent".into();
        let evidence = RunEvidence { check: Some(inconclusive_check), ..valid_evidence() };
        assert_eq!(only_invalid_reason(&evidence), "unchecked: node 2 is silent");
    }

    #[test]
    fn oversubscription_is_a_warning_that_leaves_a_run_valid() {
        let verdict =
            verdict_of(&RunEvidence { processes_and_cores: Some((4, 2)), ..valid_evidence() });
        assert!(verdict.valid);
        assert!(
            verdict.reasons[0]
                .starts_with("oversubscribed: nodes and clients are 4 processes on 2 cores")
        );
        assert!(
            verdict_of(&RunEvidence { processes_and_cores: Some((2, 2)), ..valid_evidence() })
                .reasons
                .is_empty()
        );
    }

    #[test]
    fn a_run_in_which_nothing_was_done_measures_nothing() {
        let counts = Counts { issued: 7, answered: 7, failed: 7, ..Counts::default() };
        let reason = nothing_done(&counts).expect("nothing was done");
        assert!(reason.starts_with("nothing was done: 7 operations failed"));
        let mut verdict = verdict_of(&valid_evidence());
        verdict.refuse(reason);
        assert!(!verdict.valid && verdict.reasons.len() == 1);
        assert_eq!(nothing_done(&Counts { done: 1, ..counts }), None);
    }

    #[test]
    fn the_root_cause_is_the_defect_of_a_run() {
        let mut run = Run::default();
        run.judge(&RunEvidence {
            rate: Some((100.0, 1.0)),
            lost_operations: 1,
            lateness_and_response_us: Some((6_000, 10_000)),
            ..valid_evidence()
        });
        run.invalidate(DefectKind::Overloaded, "abandoned".into());
        assert_eq!(run.defect.as_ref().unwrap().kind, DefectKind::Starved);
        run.judge(&valid_evidence());
        assert_eq!(run.defect, None);
    }

    #[test]
    fn every_broken_rule_is_named() {
        let evidence = RunEvidence {
            rate_times_latency: 1.0,
            rate: Some((100.0, 1.0)),
            lost_operations: 1,
            processes_and_cores: Some((4, 2)),
            ..valid_evidence()
        };
        assert_eq!(verdict_of(&evidence).reasons.len(), 4);
    }
}
