//! The released `CheckReport`, which stores its kind of failure in a prefix of `detail`, and the
//! `Evidence` that contains it.

use crate::{
    recorder::Measured,
    report::{
        model::{self, Failure, Verdict},
        upgrade,
    },
    verdict::RunEvidence,
};
use serde::{Deserialize, Serialize};

/// A checker's result for a run's history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[deprecated(note = "use `report::model::CheckReport`")]
pub struct CheckReport {
    /// `linearizable`, `strictly serializable` or `atomic`.
    pub kind: String,
    /// How many operations it checked.
    pub operations: u64,
    /// Whether the property holds.
    pub ok: bool,
    /// The violation that was found, or `unchecked: ` and the reason why no check was possible.
    /// Empty if the property holds.
    pub detail: String,
}

impl CheckReport {
    /// Whether a violation was found. Otherwise the property holds or [could not be
    /// checked](Self::detail).
    #[must_use]
    pub fn is_broken(&self) -> bool {
        !self.ok && !self.detail.starts_with(upgrade::UNCHECKED_PREFIX)
    }
}

impl From<CheckReport> for model::CheckReport {
    fn from(old: CheckReport) -> Self {
        Self {
            failure: upgrade::check_failure(old.ok, &old.detail),
            kind: old.kind,
            operations: old.operations,
            ok: old.ok,
            detail: old.detail,
        }
    }
}

impl From<model::CheckReport> for CheckReport {
    fn from(new: model::CheckReport) -> Self {
        let is_inconclusive = new.failure == Some(Failure::Inconclusive);
        let mut old =
            Self { kind: new.kind, operations: new.operations, ok: new.ok, detail: new.detail };
        if is_inconclusive && old.is_broken() {
            old.detail.insert_str(0, upgrade::UNCHECKED_PREFIX);
        }
        old
    }
}

/// The facts about a run that determine its validity.
#[derive(Clone, PartialEq, Debug)]
#[deprecated(note = "use `verdict::RunEvidence`")]
pub struct Evidence {
    /// Mean number of operations in flight, as the issuing side counts them. In a closed loop it is
    /// the number of clients.
    pub in_flight: f64,
    /// Completion rate times mean response time, from the recorded operations.
    pub rate_times_latency: f64,
    /// Intended and completed operations per second of an open loop.
    pub rate: Option<(f64, f64)>,
    /// Operations that were issued, but neither completed nor abandoned.
    pub lost: u64,
    /// The 99th percentiles of the idle clients' sending delay and of the response time, in
    /// microseconds. `None` for a closed loop.
    pub late: Option<(u64, u64)>,
    /// Busy processes and the cores they shared.
    pub load: Option<(u32, u32)>,
    /// Result of the history's checker.
    pub check: Option<CheckReport>,
}

impl Evidence {
    /// See [`RunEvidence::of`].
    #[must_use]
    pub fn of(measured: &Measured, client_count: u32, rate: Option<f64>) -> Self {
        let new = RunEvidence::of(measured, client_count, rate);
        Self {
            in_flight: new.in_flight,
            rate_times_latency: new.rate_times_latency,
            rate: new.rate,
            lost: new.lost_operations,
            late: new.lateness_and_response_us,
            load: new.processes_and_cores,
            check: new.check.map(Into::into),
        }
    }
}

/// Judges a run.
#[must_use]
#[deprecated(note = "use `report::model::Run::judge`")]
pub fn judge(evidence: &Evidence) -> Verdict {
    let mut run = model::Run::default();
    run.judge(&RunEvidence {
        in_flight: evidence.in_flight,
        rate_times_latency: evidence.rate_times_latency,
        rate: evidence.rate,
        lost_operations: evidence.lost,
        lateness_and_response_us: evidence.late,
        processes_and_cores: evidence.load,
        check: evidence.check.clone().map(Into::into),
    });
    run.verdict
}
