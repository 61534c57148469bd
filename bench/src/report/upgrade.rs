//! Reads the facts that releases up to 0.1.2 recorded only in text.

use super::model::{CheckReport, Failure, FaultReport, Run, SearchStep, Verdict};
use serde::{Deserialize, Deserializer};

/// Prefix of the reason why a check was not possible.
pub(crate) const UNCHECKED_PREFIX: &str = "unchecked: ";

/// Prefixes of the reasons why a run says nothing about the system at its rate.
const UNMEASURED_REASON_PREFIXES: [&str; 9] = [
    "clients: ",
    "parted: ",
    "starved: ",
    "little's law: ",
    "lost: ",
    "empty reads: ",
    UNCHECKED_PREFIX,
    "--fault ",
    "broke off: ",
];

/// Deserializes and upgrades the runs of a report.
pub(super) fn runs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Run>, D::Error> {
    let mut runs = Vec::<Run>::deserialize(deserializer)?;
    runs.iter_mut().filter(|run| run.load.version == 1).for_each(upgrade_run);
    Ok(runs)
}

/// Fills the fields that an old run lacks.
pub(crate) fn upgrade_run(run: &mut Run) {
    for reason in &run.verdict.reasons {
        run.writes_only |= reason.starts_with("writes only: ");
        if let Some(system) = reason.strip_prefix(Verdict::ANOTHER_SYSTEM) {
            run.system.get_or_insert_with(|| system.to_owned());
        }
    }
    if run.algorithm == "etcd" {
        run.system.get_or_insert_with(|| "etcd".to_owned());
    }
    if let Some((_, report_number)) = run.placement.rsplit_once(", report ") {
        run.report_number = run.report_number.or_else(|| report_number.parse().ok());
    }
    run.faults.iter_mut().for_each(upgrade_fault);
}

/// Fills the fields that an old fault lacks.
pub(crate) fn upgrade_fault(fault: &mut FaultReport) {
    let detail = fault.detail.as_deref().unwrap_or_default();
    fault.skipped |=
        detail.contains(FaultReport::NO_TARGET) || detail.contains(FaultReport::TOO_LATE);
}

/// Deserializes and upgrades the check of a run.
pub(super) fn check<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<CheckReport>, D::Error> {
    let mut check = Option::<CheckReport>::deserialize(deserializer)?;
    if let Some(check) = &mut check {
        check.failure = check.failure.or(check_failure(check.ok, &check.detail));
    }
    Ok(check)
}

/// Deserializes and upgrades the steps of a search.
pub(super) fn steps<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<SearchStep>, D::Error> {
    let mut steps = Vec::<SearchStep>::deserialize(deserializer)?;
    for step in &mut steps {
        step.failure = step.failure.or(step_failure(step.is_sustained, &step.reason));
    }
    Ok(steps)
}

/// The failure of an old check.
pub(crate) fn check_failure(ok: bool, detail: &str) -> Option<Failure> {
    (!ok).then(|| parse_failure(detail, &[UNCHECKED_PREFIX]))
}

/// The failure of an old step.
pub(crate) fn step_failure(held: bool, reason: &str) -> Option<Failure> {
    (!held).then(|| parse_failure(reason, &UNMEASURED_REASON_PREFIXES))
}

fn parse_failure(text: &str, inconclusive_prefixes: &[&str]) -> Failure {
    let mut prefixes = inconclusive_prefixes.iter();
    match prefixes.any(|prefix| text.starts_with(*prefix)) {
        true => Failure::Inconclusive,
        false => Failure::Violated,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::model::Search;
    use serde_json::{from_value, json};

    #[test]
    fn text_of_a_check_decides_only_without_a_failure_field() {
        for (failure, detail, is_broken) in [
            (None, "a stale read", true),
            (None, "unchecked: node 2 is silent", false),
            (Some(Failure::Violated), "unchecked: a key", true),
            (Some(Failure::Inconclusive), "node 2 is silent", false),
        ] {
            let check = CheckReport {
                kind: "atomic".into(),
                operations: 9,
                ok: false,
                failure,
                detail: detail.into(),
            };
            let run = Run { check: Some(check), ..Run::default() };
            let parsed: Run = from_value(json!(run)).unwrap();
            assert_eq!(parsed.check.unwrap().is_broken(), is_broken, "{detail}");
        }
    }

    #[test]
    fn text_of_a_step_decides_only_without_a_failure_field() {
        for (failure, reason, is_measured) in [
            (None, "p99 is 12000 µs", true),
            (None, "starved: free clients", false),
            (Some(Failure::Violated), "lost: a write", true),
            (Some(Failure::Inconclusive), "too few clients", false),
        ] {
            let mut search = Search::new("raft".into(), 0, 10_000);
            search.steps.push(SearchStep {
                rate: 500.0,
                throughput_ops: 400.0,
                p99_us: 12_000,
                is_sustained: false,
                failure,
                reason: reason.into(),
            });
            let parsed: Search = from_value(json!(search)).unwrap();
            assert_eq!(parsed.steps[0].is_measured(), is_measured, "{reason}");
        }
    }
}
