//! Termination by the operational sites \[SkeenStonebraker83\], and the rule for recovered sites.

use crate::{
    Stage,
    election::{Election, Verdict},
    parts::Part,
};
use consensus_core::{
    NodeId,
    contract::atomic_commit::{Outcome, Transaction},
};

/// Applies the termination rule of classic three-phase commit to the reports. None of the reporting
/// sites has decided, because such a site responds with its decision instead.
///
/// `has_timed_out` means that the sites that have not responded have failed. `all_equal` enables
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
    me: NodeId,
    transaction: Transaction,
    part: &Part,
    election: &Election,
    has_timed_out: bool,
    all_equal: bool,
) -> Verdict {
    let silent = |node: &NodeId| !election.reports.contains_key(node);
    let participants = part.participants.iter().map(|(node, _)| *node);
    let missing: alloc::vec::Vec<_> = participants.filter(silent).collect();
    let heard_coordinator = me == transaction.coordinator || !silent(&transaction.coordinator);
    if !(has_timed_out || missing.is_empty() && heard_coordinator) {
        return Verdict::Wait;
    }
    let recovered = part.recovered && !all_equal;
    if recovered && !missing.is_empty() {
        return Verdict::Blocked(missing);
    }
    let counted = election.reports.values();
    let mut counted = counted.filter(|report| recovered || all_equal || !report.recovered);
    if counted.any(|report| report.stage == Stage::PreCommitted) {
        Verdict::Attempt(Outcome::Commit)
    } else {
        Verdict::Decide(Outcome::Abort)
    }
}
