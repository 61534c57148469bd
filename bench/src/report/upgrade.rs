//! Reads the facts that releases up to 0.1.2 recorded only in text.

use super::model::{FaultReport, Run, Verdict};
use serde::{Deserialize, Deserializer};

/// Deserializes and upgrades the runs of a report.
pub(super) fn runs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Run>, D::Error> {
    let mut runs = Vec::<Run>::deserialize(deserializer)?;
    runs.iter_mut()
        .filter(|run| run.load.version == 1)
        .for_each(upgrade_run);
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
    if let Some((_, number)) = run.placement.rsplit_once(", report ") {
        run.origin = run.origin.or_else(|| number.parse().ok());
    }
    run.faults.iter_mut().for_each(upgrade_fault);
}

/// Fills the fields that an old fault lacks.
pub(crate) fn upgrade_fault(fault: &mut FaultReport) {
    let detail = fault.detail.as_deref().unwrap_or_default();
    fault.skipped |=
        detail.contains(FaultReport::NO_TARGET) || detail.contains(FaultReport::TOO_LATE);
}
