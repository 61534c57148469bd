//! Whether a run was safe and its figures are valid.

use serde::{Deserialize, Serialize};

/// A checker's result for a run's history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
        !self.ok && !self.detail.starts_with("unchecked: ")
    }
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
