//! Termination by the operational sites \[SkeenStonebraker83\], and the rule for recovered sites.

use crate::{
    Stage,
    election::{Election, Verdict},
    participant_state::ParticipantTransaction,
};
use consensus_core::{
    NodeId,
    contract::atomic_commit::{Outcome, Transaction},
};

/// Applies the termination rule of classic three-phase commit to the reports. None of the reporting
/// sites has decided, because such a site responds with its decision instead.
///
/// `has_timed_out` means that the sites that have not responded have failed. `trusts_recovered_sites` enables
/// the injected bug that treats recovered sites as operational.
///
/// An operational candidate considers only operational sites. If any of them is pre-committed, it
/// brings all to pre-commit and then commits. If all are in `Wait`, it aborts: no failed site can
/// have committed, because a commit requires every operational site to be pre-committed.
///
/// A recovered candidate does not know what was decided while it was down. It either learns the
/// outcome from another site or **waits for every participant**, since the last one to fail is
/// among them. At that point no participant has decided, and none will in an older round. If any is
/// pre-committed, a coordinator that is still down may have committed, so the candidate continues
/// the commit. Otherwise it aborts, which is safe because a coordinator never commits before one
/// participant has acknowledged the pre-commit.
pub(crate) fn evaluate(
    own_id: NodeId,
    transaction: Transaction,
    participation: &ParticipantTransaction,
    election: &Election,
    has_timed_out: bool,
    trusts_recovered_sites: bool,
) -> Verdict {
    let has_not_reported = |node: &NodeId| !election.reports.contains_key(node);
    let participants = participation.participants.iter().map(|(node, _)| *node);
    let missing_nodes: alloc::vec::Vec<_> = participants.filter(has_not_reported).collect();
    let coordinator_has_reported =
        own_id == transaction.coordinator || !has_not_reported(&transaction.coordinator);
    if !(has_timed_out || missing_nodes.is_empty() && coordinator_has_reported) {
        return Verdict::Wait;
    }
    let is_recovered_candidate = participation.recovered && !trusts_recovered_sites;
    if is_recovered_candidate && !missing_nodes.is_empty() {
        return Verdict::Blocked(missing_nodes);
    }
    let relevant_reports = election.reports.values();
    let mut relevant_reports = relevant_reports
        .filter(|report| is_recovered_candidate || trusts_recovered_sites || !report.recovered);
    if relevant_reports.any(|report| report.stage == Stage::PreCommitted) {
        Verdict::Attempt(Outcome::Commit)
    } else {
        Verdict::Decide(Outcome::Abort)
    }
}
