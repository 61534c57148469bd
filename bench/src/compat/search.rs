//! The released `Search`, whose steps store their kind of failure in a prefix of `why`.

use crate::report::{
    missing,
    model::{self, Failure},
    upgrade,
};
use serde::{Deserialize, Serialize};

/// The search for the highest rate at which an algorithm keeps its 99th percentile within a bound.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[deprecated(note = "use `report::model::Search`")]
pub struct Search {
    /// Name of the algorithm.
    pub algorithm: String,
    /// Index of the repetition, from 0. Repetitions of different algorithms are interleaved.
    pub repetition: u32,
    /// The 99th percentile of response time must not exceed this, microseconds.
    pub bound_us: u64,
    /// The highest tried rate that stayed within the bound, in operations per second; null if none
    /// did. The steps show whether the system or the measurement was the limit.
    pub rate: Option<f64>,
    /// All rates that were tried, in order.
    pub steps: Vec<SearchStep>,
}

/// One rate that was tried.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[deprecated(note = "use `report::model::SearchStep`")]
pub struct SearchStep {
    /// Intended operations per second.
    pub rate: f64,
    /// Successful operations per second; null if a safety property was violated.
    #[serde(deserialize_with = "missing::number")]
    pub throughput_ops: f64,
    /// 99th percentile of response time, microseconds.
    #[serde(with = "missing")]
    pub p99_us: u64,
    /// Whether the run was valid and stayed within the bound.
    pub held: bool,
    /// Why the run missed the bound or could not be [measured](Self::is_measured); empty if it
    /// held.
    pub why: String,
}

impl SearchStep {
    /// Whether the run shows how the system performs at this rate. It does not if the clients were
    /// too slow or too few, or the run was aborted; the rate may then hold on another machine.
    #[must_use]
    pub fn is_measured(&self) -> bool {
        upgrade::step_failure(self.held, &self.why) != Some(Failure::Inconclusive)
    }
}

impl From<SearchStep> for model::SearchStep {
    fn from(old: SearchStep) -> Self {
        Self {
            failure: upgrade::step_failure(old.held, &old.why),
            rate: old.rate,
            throughput_ops: old.throughput_ops,
            p99_us: old.p99_us,
            is_sustained: old.held,
            reason: old.why,
        }
    }
}

impl From<model::SearchStep> for SearchStep {
    fn from(new: model::SearchStep) -> Self {
        let is_inconclusive = new.failure == Some(Failure::Inconclusive);
        let mut old = Self {
            rate: new.rate,
            throughput_ops: new.throughput_ops,
            p99_us: new.p99_us,
            held: new.is_sustained,
            why: new.reason,
        };
        if is_inconclusive && old.is_measured() {
            old.why.insert_str(0, upgrade::UNCHECKED_PREFIX);
        }
        old
    }
}

impl From<Search> for model::Search {
    fn from(old: Search) -> Self {
        Self {
            algorithm: old.algorithm,
            repetition: old.repetition,
            bound_us: old.bound_us,
            rate: old.rate,
            steps: old.steps.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<model::Search> for Search {
    fn from(new: model::Search) -> Self {
        Self {
            algorithm: new.algorithm,
            repetition: new.repetition,
            bound_us: new.bound_us,
            rate: new.rate,
            steps: new.steps.into_iter().map(Into::into).collect(),
        }
    }
}
