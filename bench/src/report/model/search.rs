//! Searches for the highest sustainable rate.

use super::{Failure, Run};
use crate::report::{missing, upgrade};
use serde::{Deserialize, Serialize};

/// The search for the highest rate at which an algorithm keeps its 99th percentile within a bound.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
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
    #[serde(deserialize_with = "upgrade::steps")]
    pub steps: Vec<SearchStep>,
}

impl Search {
    /// A search that has not tried a rate yet.
    #[must_use]
    pub const fn new(algorithm: String, repetition: u32, bound_us: u64) -> Self {
        Self { algorithm, repetition, bound_us, rate: None, steps: Vec::new() }
    }
}

/// One rate that was tried.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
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
    #[serde(rename = "held")]
    pub is_sustained: bool,
    /// How the step failed. None if it held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// Why the run missed the bound or could not be [measured](Self::is_measured); empty if it
    /// held.
    #[serde(rename = "why")]
    pub reason: String,
}

impl SearchStep {
    /// The result of `run` at `rate`, with its failure and a description if the rate did not hold.
    #[must_use]
    pub fn new(run: &Run, rate: f64, failure: Option<(Failure, String)>) -> Self {
        let (failure, reason) = failure.unzip();
        Self {
            rate,
            throughput_ops: run.throughput_ops,
            p99_us: run.latency_us.p99,
            is_sustained: failure.is_none(),
            failure,
            reason: reason.unwrap_or_default(),
        }
    }

    /// Whether the run shows how the system performs at this rate. It does not if the clients were
    /// too slow or too few, or the run was aborted; the rate may then hold on another machine.
    #[must_use]
    pub fn is_measured(&self) -> bool {
        self.is_sustained || self.failure != Some(Failure::Inconclusive)
    }
}
