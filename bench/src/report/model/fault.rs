//! Injected faults and the recovery from them.

use serde::{Deserialize, Serialize};

/// One fault that was injected.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FaultReport {
    /// The name of the fault, such as `kill`.
    pub kind: String,
    /// The target as given, such as `leader`.
    pub target: String,
    /// The affected node; null if there were several.
    pub node: Option<u16>,
    /// When it was injected, in seconds since measurement began.
    pub at_s: f64,
    /// The longer of the outages of writes and reads: from the fault until an operation that began
    /// after it completed, and the waiting clients were served. For a fault
    /// with delayed effect, such as a restart, it is the longest time without a completed operation
    /// since the fault began. Null if the outage lasted until the end of the run, if the fault
    /// was [skipped](Self::skipped), or if the run violated a safety property.
    pub outage_ms: Option<f64>,
    /// The phases of the outage; null without a leader, or if nothing was observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// The scheduled time in seconds since measurement began. The fault is injected later if the
    /// previous one is still in progress. `None` in reports of older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_s: Option<f64>,
    /// Further details, such as the message with which a node refused to start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Milliseconds from the fault until a probe at any node succeeded. Present only when the
    /// measured clients waited longer, for a node that did not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_ms: Option<f64>,
    /// Whether the fault was scheduled but never injected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skipped: bool,
    /// The nodes' own recovery: milliseconds until they committed a new write, for a client or a
    /// probe. Absent if they never did, and for a fault with delayed effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes_ms: Option<f64>,
    /// The outage of writes. Absent if the clients sent none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes: Option<Outage>,
    /// The outage of reads. Absent if the clients sent none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<Outage>,
    /// The outages at each location of clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteOutage>,
    /// The transactions that the fault left in doubt. Absent without plain atomic commit, for a
    /// fault with delayed effect, and if no surviving participant responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_doubt: Option<InDoubt>,
}

/// The outage of one kind of operation.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Outage {
    /// Its length in milliseconds; null if it lasted until the end of the run.
    pub ms: Option<f64>,
}

/// The outages of the clients at one location.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SiteOutage {
    /// The name of the site.
    pub name: String,
    /// The outage of writes; null if the site sent none.
    pub writes: Option<Outage>,
    /// The outage of reads; null if the site sent none.
    pub reads: Option<Outage>,
}

/// The transactions that were undecided at surviving participants when a fault took effect.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct InDoubt {
    /// The number of distinct transactions.
    pub transactions: u64,
    /// The locks that they held, summed over those participants.
    pub locks: u64,
    /// Milliseconds from the fault until the last of them had released its locks; null if that did
    /// not happen within the run. Zero if there were none.
    pub ms: Option<f64>,
}

/// Completed operations over time, in steps that are short enough to show an outage.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Progress {
    /// The length of a step in milliseconds.
    pub step_ms: u32,
    /// The operations that completed in each step, from the start of the measured time.
    pub operations: Vec<u64>,
}

impl FaultReport {
    /// The detail of a fault whose target was not running.
    pub const NO_TARGET: &str = "its target did not run";
    /// The detail of a fault that was delayed beyond the end of the run.
    pub const TOO_LATE: &str = "the fault before it took until the end of the run";

    /// The outage in milliseconds: infinite if it did not end, `NaN` if the fault was never
    /// injected.
    pub(in crate::report) fn effective_outage_ms(&self) -> f64 {
        match self.skipped {
            true => f64::NAN,
            false => self.outage_ms.unwrap_or(f64::INFINITY),
        }
    }
}

/// The phases of a recovery after a fault, as the nodes reported them when polled. The first three follow one
/// another, and their sum is the outage. A phase that did not happen is null.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Recovery {
    /// From the fault until a survivor no longer followed its old leader.
    pub detect_ms: Option<f64>,
    /// From then until a survivor reported that it leads.
    pub elect_ms: Option<f64>,
    /// From then until an operation that started afterwards succeeded. If there was no leader
    /// before the fault, this phase starts at the fault.
    pub commit_ms: Option<f64>,
    /// From the failed node's return until it had applied every entry that the others had applied
    /// at its return.
    pub catch_up_ms: Option<f64>,
    /// The longest gap between two responses of a node, which bounds the precision of these
    /// durations.
    pub resolution_ms: f64,
}
