//! Whether a run was safe and its figures are valid.

use serde::{Deserialize, Serialize};

/// How a check or a step of a search failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Failure {
    /// The system violated the property, or did not sustain the rate within the bound.
    Violated,
    /// The run allows no conclusion about the system.
    Inconclusive,
}

/// A checker's result for a run's history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CheckReport {
    /// `linearizable`, `strictly serializable` or `atomic`.
    pub kind: String,
    /// How many operations it checked.
    pub operations: u64,
    /// Whether the property holds.
    pub ok: bool,
    /// How the check failed. None if the property holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// Describes the failure. Empty if the property holds.
    pub detail: String,
}

impl CheckReport {
    /// The result of a check, with its failure and a description if it did not pass.
    #[must_use]
    pub fn new(kind: &str, operations: u64, failure: Option<(Failure, String)>) -> Self {
        let (failure, detail) = failure.unzip();
        Self {
            kind: kind.to_owned(),
            operations,
            ok: failure.is_none(),
            failure,
            detail: detail.unwrap_or_default(),
        }
    }

    /// Whether a violation was found. Otherwise the property holds or could not be checked.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        !self.ok && self.failure != Some(Failure::Inconclusive)
    }
}

/// A reason why a run is invalid.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Defect {
    /// The cause.
    pub kind: DefectKind,
    /// Its entry in [`Verdict::reasons`].
    pub reason: String,
}

/// The causes of invalid runs, ordered with root causes first. Disconnected nodes and starved
/// clients also miss the rate, and the counts of an overloaded system do not add up.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DefectKind {
    /// A safety property was violated.
    Unsafe,
    /// Nodes were disconnected, and no fault explains it.
    Disconnected,
    /// The clients' own delay makes up much of the latency.
    Starved,
    /// No operation completed.
    NoProgress,
    /// An open loop abandoned too many operations.
    Overloaded,
    /// An open loop missed its rate.
    MissedRate,
    /// Any other error of the measurement, such as an aborted run or a fault that was never
    /// injected. Kinds that a later release adds are also read as this one.
    #[serde(other)]
    Measurement,
}

/// Whether a run's figures may be used.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Verdict {
    /// A run with `false` is shown and marked, but never ranked.
    pub valid: bool,
    /// Why it is invalid, and warnings, which leave it valid.
    pub reasons: Vec<String>,
}

impl Verdict {
    /// Prefix of the warning that a run measured a third-party system. Its name and version follow.
    pub const ANOTHER_SYSTEM: &str = "another system: ";
}
