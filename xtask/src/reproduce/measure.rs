//! Maps the measurement names in table rows to measurements.

use super::{commit, consensus, elections, leaders, livelock};

/// Measures one row.
///
/// # Errors
/// If the measurement is unknown or fails.
pub(super) fn measure(measurement: &str) -> Result<Vec<f64>, String> {
    let words: Vec<&str> = measurement.split(' ').collect();
    let (kind, rest) = words.split_first().expect("split gives one at least");
    let row = match *kind {
        "paxos" => consensus::paxos(rest),
        "multipaxos" => consensus::multipaxos(rest),
        "raft" => consensus::raft(rest),
        "sites" => consensus::sites(rest),
        "twophase" | "threephase" => commit::transaction(kind, rest),
        "nothing" | "abort" | "commit" => commit::presumption(kind, rest),
        "election" => elections::outage(rest),
        "split" => elections::split(rest),
        "wide" => elections::wide(rest),
        "succession" => leaders::succession(rest),
        "partial" => leaders::partial(rest),
        "duel" => livelock::duels(rest),
        "staged" => livelock::duel(rest),
        _ => None,
    };
    row.unwrap_or_else(|| Err(format!("unknown measurement `{measurement}`")))
}

/// A row's figures or the measurement's error. `None` if the name is unknown.
pub(super) type Measured = Option<Result<Vec<f64>, String>>;
