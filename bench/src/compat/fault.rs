//! The released `FaultReport`, which stores two times at the start and the end of its `detail`.

use crate::report::{
    model::{self, Recovery},
    upgrade,
};
use serde::{Deserialize, Serialize};

/// One fault that was injected.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(from = "model::FaultReport", into = "model::FaultReport")]
#[deprecated(note = "use `report::model::FaultReport`")]
pub struct FaultReport {
    /// The name of the fault, such as `kill`.
    pub kind: String,
    /// The target as given, such as `leader`.
    pub target: String,
    /// The affected node; null if there were several.
    pub node: Option<u16>,
    /// When it was injected, in seconds since measurement began.
    pub at_s: f64,
    /// The outage: from the fault until an operation that began after it completed. For a fault
    /// with delayed effect, such as a restart, it is the longest time without a completed operation
    /// since the fault began. Null if the outage lasted until the end of the run, if the fault
    /// [had no target](Self::struck_nothing), or if the run violated a safety property.
    pub outage_ms: Option<f64>,
    /// The phases of the outage; null without a leader, or if nothing was observed.
    pub recovery: Option<Recovery>,
    /// Further details, such as the message with which a node refused to start. In memory they
    /// follow the fault's scheduled time, which the file stores separately as
    /// [`planned_s`](Self::planned_s).
    pub detail: Option<String>,
}

const PLANNED_PREFIX: &str = "planned for ";
const PLANNED_SUFFIX: &str = " s";
const SEPARATOR: &str = "; ";
const SERVED_PREFIX: &str = "the nodes served again after ";
const SERVED_SUFFIX: &str = " ms";

/// A detail without the time until the nodes served again, and that time.
fn split_served_time(detail: &str) -> Option<(Option<&str>, f64)> {
    let (rest, served_ms) = detail.strip_suffix(SERVED_SUFFIX)?.rsplit_once(SERVED_PREFIX)?;
    Some((rest.strip_suffix(SEPARATOR), served_ms.parse().ok()?))
}

/// The reverse of [`split_served_time`].
fn with_served_time(rest: Option<&str>, served_ms: f64) -> String {
    let rest = rest.map_or_else(String::new, |rest| format!("{rest}{SEPARATOR}"));
    format!("{rest}{SERVED_PREFIX}{served_ms}{SERVED_SUFFIX}")
}

/// The planned time in a detail, and the text after it.
fn split_planned_time(detail: &str) -> Option<(f64, Option<&str>)> {
    let (planned_text, rest) = match detail.split_once(SEPARATOR) {
        Some((planned_text, rest)) => (planned_text, Some(rest)),
        None => (detail, None),
    };
    let seconds = planned_text.strip_prefix(PLANNED_PREFIX)?.strip_suffix(PLANNED_SUFFIX)?;
    Some((seconds.parse().ok()?, rest))
}

/// The reverse of [`split_planned_time`].
fn with_planned_time(seconds: f64, rest: Option<&str>) -> String {
    let planned_text = format!("{PLANNED_PREFIX}{seconds}{PLANNED_SUFFIX}");
    match rest {
        None => planned_text,
        Some(rest) => format!("{planned_text}{SEPARATOR}{rest}"),
    }
}

impl FaultReport {
    /// The detail of a fault whose target was not running.
    pub const NO_TARGET: &str = model::FaultReport::NO_TARGET;
    /// The detail of a fault that was delayed beyond the end of the run.
    pub const TOO_LATE: &str = model::FaultReport::TOO_LATE;

    /// Whether the fault was scheduled but never injected.
    #[must_use]
    pub fn struck_nothing(&self) -> bool {
        model::FaultReport::from(self.clone()).skipped
    }

    /// The scheduled time in seconds since measurement began. The fault is injected later if the
    /// previous one is still in progress. `None` in reports of older releases.
    #[must_use]
    pub fn planned_s(&self) -> Option<f64> {
        self.detail.as_deref().and_then(split_planned_time).map(|(planned_s, _)| planned_s)
    }

    /// Milliseconds from the fault until a probe at any node succeeded. Present only when the
    /// measured clients waited longer, for a node that did not respond.
    #[must_use]
    pub fn served_ms(&self) -> Option<f64> {
        Some(split_served_time(self.detail.as_deref()?)?.1)
    }

    /// Sets [`served_ms`](Self::served_ms).
    pub fn set_served_ms(&mut self, served_ms: f64) {
        let detail = self.detail.as_deref();
        let rest = detail.and_then(split_served_time).map_or(detail, |(rest, _)| rest);
        self.detail = Some(with_served_time(rest, served_ms));
    }

    /// Sets the scheduled time.
    pub fn set_planned_s(&mut self, seconds: f64) {
        let rest = self.detail.as_deref().and_then(|detail| match split_planned_time(detail) {
            Some((_, rest)) => rest,
            None => Some(detail),
        });
        self.detail = Some(with_planned_time(seconds, rest));
    }
}

impl From<FaultReport> for model::FaultReport {
    fn from(old: FaultReport) -> Self {
        let detail = old.detail.as_deref();
        let (detail, served_ms) = match detail.and_then(split_served_time) {
            Some((rest, ms)) => (rest, Some(ms)),
            None => (detail, None),
        };
        let (planned_s, detail) = match detail.and_then(split_planned_time) {
            Some((planned_s, rest)) => (Some(planned_s), rest),
            None => (None, detail),
        };
        let mut new = Self {
            planned_s,
            served_ms,
            detail: detail.map(str::to_owned),
            kind: old.kind,
            target: old.target,
            node: old.node,
            at_s: old.at_s,
            outage_ms: old.outage_ms,
            recovery: old.recovery,
            ..Self::default()
        };
        upgrade::upgrade_fault(&mut new);
        new
    }
}

impl From<model::FaultReport> for FaultReport {
    fn from(new: model::FaultReport) -> Self {
        let mut old = Self {
            kind: new.kind,
            target: new.target,
            node: new.node,
            at_s: new.at_s,
            outage_ms: new.outage_ms,
            recovery: new.recovery,
            detail: new.detail,
        };
        if let Some(seconds) = new.planned_s {
            old.set_planned_s(seconds);
        }
        if let Some(served_ms) = new.served_ms {
            old.set_served_ms(served_ms);
        }
        old
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn planned_time_is_serialized_separately_from_the_detail() {
        let old_json = r#"{"kind":"kill","target":"leader","node":1,"at_s":3.7,"outage_ms":412.5}"#;
        for detail in [None, Some("node 1 refused; twice")] {
            let mut fault: FaultReport = serde_json::from_str(old_json).unwrap();
            assert_eq!((fault.planned_s(), &fault.detail), (None, &None));
            assert_eq!(serde_json::to_string(&fault).unwrap(), old_json);
            fault.detail = detail.map(str::to_owned);
            fault.set_planned_s(9.0);
            fault.set_served_ms(1.0);
            fault.set_served_ms(78.5);
            fault.set_planned_s(3.25);
            let value = serde_json::to_value(&fault).unwrap();
            assert_eq!(value["planned_s"], 3.25);
            assert_eq!(value["served_ms"], 78.5);
            assert_eq!(value["detail"].as_str(), detail);
            let parsed_fault: FaultReport = serde_json::from_value(value).unwrap();
            assert_eq!(parsed_fault, fault);
            assert_eq!(parsed_fault.planned_s(), Some(3.25));
        }
    }
}
