//! Termination by a quorum: E3PC \[KeidarDolev98\].

use crate::{
    Stage,
    election::{Election, Verdict},
    participant_state::ParticipantTransaction,
};
use consensus_core::{NodeId, contract::atomic_commit::Outcome, majority};

/// Applies the E3PC termination rule to the reports. None of the reporting sites has decided,
/// because such a site responds with its decision instead.
///
/// `quorum_suffices` means that a quorum of reports suffices, and `has_timed_out` that no more are
/// expected. `ignores_attempts` enables the injected bug that counts a pre-commit even if a newer
/// attempt was reported.
///
/// A decision requires a quorum that acknowledged the attempt of one round. Every quorum of reports
/// intersects it, and a site that has joined a newer round rejects older attempts. So if an attempt
/// may have been decided, the newest reported attempt is either that one or a later one with the
/// same outcome.
pub(crate) fn evaluate(
    participation: &ParticipantTransaction,
    election: &Election,
    quorum_suffices: bool,
    has_timed_out: bool,
    ignores_attempts: bool,
) -> Verdict {
    let has_reported = |node: &NodeId| election.reports.contains_key(node);
    let participants = participation.participants.iter().map(|(node, _)| *node);
    let missing_nodes: alloc::vec::Vec<_> =
        participants.clone().filter(|node| !has_reported(node)).collect();
    let reports = participants.filter_map(|node| election.reports.get(&node).copied());
    let report_count = reports.clone().count();
    if report_count < majority(participation.participants.len()) {
        return match has_timed_out {
            true => Verdict::Blocked(missing_nodes),
            false => Verdict::Wait,
        };
    }
    if !quorum_suffices && !missing_nodes.is_empty() {
        return Verdict::Wait;
    }
    let newest_attempt_epoch = reports.clone().map(|report| report.attempt).max();
    let mut relevant_reports =
        reports.filter(|report| ignores_attempts || Some(report.attempt) == newest_attempt_epoch);
    let should_commit = match ignores_attempts {
        true => relevant_reports.any(|report| report.stage == Stage::PreCommitted),
        false => relevant_reports.all(|report| report.stage == Stage::PreCommitted),
    };
    Verdict::Attempt(match should_commit {
        true => Outcome::Commit,
        false => Outcome::Abort,
    })
}
