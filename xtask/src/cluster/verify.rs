//! Linearizability and serializability checks of the clients' history.

use super::load::ClientRecords;
use bench::report::model::{CheckReport, Failure, Latency, PerOperation, Run, Stages};
use consensus_core::check::{linearizable, serializable};

/// Checks a history of key-value operations. None when none was recorded. `unchecked_reason` says which reads are missing from
/// it, if any are.
pub(crate) fn check_linearizable(
    records: &ClientRecords,
    unchecked_reason: Option<String>,
) -> Option<CheckReport> {
    let history = records.history()?;
    let verdict = match records.unreadable() {
        Some(description) => Err(description),
        None => linearizable::check(history)
            // A lost write that was later overwritten shows only in the version numbers.
            .and_then(|report| linearizable::check_versions(history).map(|()| report))
            .map_err(|error| error.to_string()),
    };
    let (operation_count, failure) = match verdict {
        Err(violation) => (history.len(), Some((Failure::Violated, violation))),
        Ok(report) => {
            (report.operations, unchecked_reason.map(|reason| (Failure::Inconclusive, reason)))
        }
    };
    Some(CheckReport::new("linearizable", operation_count as u64, failure))
}

/// Checks a history of transactions on shards for strict serializability. None when none was recorded. `unchecked_reason` says
/// which reads are missing from it, if any are.
pub(crate) fn check_serializable(
    records: &ClientRecords,
    unchecked_reason: Option<String>,
) -> Option<CheckReport> {
    let history = records.transactions()?;
    let failure = match serializable::check(history) {
        Err(violation) => Some((Failure::Violated, violation.to_string())),
        Ok(_) => unchecked_reason.map(|reason| (Failure::Inconclusive, reason)),
    };
    Some(CheckReport::new("strictly serializable", history.len() as u64, failure))
}

/// Removes the figures of a run that violated its guarantee, because the speed of wrong results is
/// meaningless. They become null in the report, not zero.
pub(crate) fn withhold_figures(run: &mut Run) {
    run.throughput_ops = f64::NAN;
    run.latency_us = Latency::default();
    run.service_us = Latency::default();
    run.reads_us = None;
    run.writes_us = None;
    run.stages_us = Stages::default();
    run.per_operation = PerOperation::default();
    run.histogram.clear();
    run.rss_bytes_max = 0;
    run.timeline.clear();
    for fault in &mut run.faults {
        (fault.outage_ms, fault.recovery) = (None, None);
        (fault.served_ms, fault.nodes_ms, fault.in_doubt) = (None, None, None);
        (fault.writes, fault.reads, fault.sites) = (None, None, Vec::new());
    }
    run.in_flight = f64::NAN;
}

#[cfg(test)]
mod tests {
    use super::*;
    use bench::report::model::{Recovery, Report};

    #[test]
    fn run_that_violated_its_guarantee_publishes_no_figures() {
        let sample = include_str!("../../../bench/testdata/report.json");
        let mut report: Report = serde_json::from_str(sample).expect("a report");
        let run = &mut report.runs[0];
        run.rss_bytes_max = 1 << 20;
        run.faults[0].outage_ms = Some(412.5);
        run.faults[0].recovery = Some(Recovery {
            detect_ms: Some(250.0),
            elect_ms: Some(12.5),
            commit_ms: Some(150.0),
            catch_up_ms: None,
            resolution_ms: 4.0,
        });
        withhold_figures(run);
        let run = serde_json::to_value(run).expect("it has a form");
        for name in ["throughput_ops", "latency_us", "per_operation", "rss_bytes_max"] {
            assert!(run[name].is_null(), "{name}: {run}");
        }
        let fault = &run["faults"][0];
        assert!(fault["outage_ms"].is_null() && fault["recovery"].is_null(), "{fault}");
    }
}
