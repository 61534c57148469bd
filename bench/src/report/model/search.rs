//! Searches for the highest sustainable rate.

use crate::report::missing;
use serde::{Deserialize, Serialize};

/// The search for the highest rate at which an algorithm keeps its 99th percentile within a bound.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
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
    #[doc(alias = "reason")]
    pub why: String,
}
