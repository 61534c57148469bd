//! Phase 1 of one ballot: which acceptors have promised, and the values that they had accepted.

use crate::{
    extensions::group::{Configuration, MembershipHistory},
    message::Page,
    slots::Slots,
};
use alloc::vec::Vec;
use consensus_core::{Ballot, Epoch, IgnoredInEq, Index, NodeId};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct AcceptorPromise {
    peer: NodeId,
    /// The last slot that the acceptor has reported.
    reported_through: Index,
    /// Whether all pages have arrived. Only then does the promise count.
    is_complete: bool,
    /// The acceptor has replaced the slots up to this one with a snapshot.
    trimmed_through: Index,
}

/// The promises for one ballot, excluding the candidate's own.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Promises {
    acceptors: Vec<AcceptorPromise>,
    /// The ballot whose leader is transferring leadership to this candidate, if any.
    pub(crate) released_ballot: Ballot,
    /// For each slot, the reported entry with the highest ballot.
    pub(crate) highest_accepted: Slots,
    /// The highest ballot reported so far. Used only by a planted bug.
    pub(crate) best_ballot: Ballot,
    /// While the candidate's own slots are being read back: those up to here are in `highest_accepted`.
    pub(crate) own_merged_through: IgnoredInEq<Option<Index>>,
}

impl Promises {
    /// Starts with no acceptors. All slots up to `chosen_index` are already known.
    pub(crate) const fn new(chosen_index: Index, released_ballot: Ballot) -> Self {
        Self {
            acceptors: Vec::new(),
            released_ballot,
            highest_accepted: Slots::with_base(chosen_index, Epoch::ZERO),
            best_ballot: Ballot::ZERO,
            own_merged_through: IgnoredInEq(None),
        }
    }

    /// Tracks every voter except `node` that decides a slot after `chosen_index`. Forgets the promise of
    /// a node that is no longer a voter: it may return with a new disk that has promised nothing.
    pub(crate) fn sync_members(
        &mut self,
        memberships: &MembershipHistory,
        node: NodeId,
        chosen_index: Index,
    ) {
        let voters: Vec<NodeId> = memberships.voters().filter(|voter| *voter != node).collect();
        self.acceptors.retain(|acceptor| voters.contains(&acceptor.peer));
        for peer in voters {
            if self.acceptors.iter().all(|acceptor| acceptor.peer != peer) {
                self.acceptors.push(AcceptorPromise {
                    peer,
                    reported_through: chosen_index,
                    is_complete: false,
                    trimmed_through: Index::ZERO,
                });
            }
        }
    }

    /// Forgets all promises except the one just received from `latest_sender`. Called after one or more
    /// membership changes, because a node may have returned with a new disk that has promised
    /// nothing.
    pub(crate) fn keep_only(&mut self, latest_sender: Option<NodeId>) {
        self.acceptors.retain(|acceptor| Some(acceptor.peer) == latest_sender);
    }

    /// The nodes whose promises are incomplete, with the last slot that each has reported.
    pub(crate) fn incomplete_acceptors(&self) -> impl Iterator<Item = (NodeId, Index)> + '_ {
        let incomplete_acceptors = self.acceptors.iter().filter(|acceptor| !acceptor.is_complete);
        incomplete_acceptors.map(|acceptor| (acceptor.peer, acceptor.reported_through))
    }

    /// The nodes whose promises are complete, with the last slot that each has reported.
    pub(crate) fn complete_acceptors(&self) -> impl Iterator<Item = (NodeId, Index)> + '_ {
        let complete_acceptors = self.acceptors.iter().filter(|acceptor| acceptor.is_complete);
        complete_acceptors.map(|acceptor| (acceptor.peer, acceptor.reported_through))
    }

    pub(crate) fn record_trimmed(&mut self, from: NodeId, trimmed_through: Index) {
        if let Some(acceptor) = self.acceptors.iter_mut().find(|acceptor| acceptor.peer == from) {
            acceptor.trimmed_through = acceptor.trimmed_through.max(trimmed_through);
        }
    }

    /// Whether `peer` can report its slots only after its snapshot is installed here.
    pub(crate) fn needs_snapshot_of(&self, peer: NodeId, chosen_index: Index) -> bool {
        let mut acceptors = self.acceptors.iter();
        acceptors.any(|acceptor| acceptor.peer == peer && acceptor.trimmed_through > chosen_index)
    }

    /// Whether the complete promises, plus `own_promise`, form a phase 1 quorum in every
    /// configuration that decides an unchosen slot.
    pub(crate) fn has_all_quorums(
        &self,
        memberships: &MembershipHistory,
        own_promise: Option<NodeId>,
    ) -> bool {
        memberships.active().iter().all(|c| self.is_quorum(c, own_promise))
    }

    pub(crate) fn is_quorum(
        &self,
        configuration: &Configuration,
        own_promise: Option<NodeId>,
    ) -> bool {
        configuration.has_enough(configuration.quorums.phase1_size(), |voter| {
            let has_promised =
                |acceptor: &AcceptorPromise| acceptor.peer == voter && acceptor.is_complete;
            own_promise == Some(voter) || self.acceptors.iter().any(has_promised)
        })
    }

    /// Records a page and returns the next step. Returns `None` for a stale page, and for one that
    /// leaves a gap, since nothing is known about the skipped slots.
    pub(crate) fn record_page(
        &mut self,
        from: NodeId,
        page: &Page,
        chosen_index: Index,
    ) -> Option<PageOutcome> {
        let acceptor = self.acceptors.iter_mut().find(|acceptor| acceptor.peer == from)?;
        if page.through < acceptor.reported_through
            || page.after > acceptor.reported_through.max(chosen_index)
        {
            return None;
        }
        let has_advanced = page.through > acceptor.reported_through;
        acceptor.reported_through = page.through;
        acceptor.is_complete |= page.last;
        Some(match (page.last, has_advanced) {
            (true, _) => PageOutcome::Complete,
            (false, true) => PageOutcome::AskAfter(page.through),
            (false, false) => PageOutcome::Duplicate,
        })
    }

    /// Merges a page's entries from slot `first_slot` on, keeping the highest ballot in each slot.
    ///
    /// Entries that the sender knows to be chosen count as accepted under `own_ballot`, the
    /// candidate's ballot, which beats all others. This is needed because a node stores a learned
    /// entry under the ballot that first proposed it, not the one that chose it.
    pub(crate) fn merge(&mut self, page: &Page, first_slot: Index, own_ballot: Ballot) {
        for (ballot, run) in &page.accepted {
            let first_unchosen = page.chosen.min(run.last()).next().max(first_slot);
            let chosen_part = run.cut(first_slot..first_unchosen).map(|run| (own_ballot, run));
            let unchosen_part =
                run.cut(first_unchosen..run.last().next()).map(|run| (*ballot, run));
            for (ballot, run) in chosen_part.into_iter().chain(unchosen_part) {
                self.highest_accepted.put_higher(ballot, &run);
            }
        }
    }

    /// Discards the reported entries, once all of them up to `last_slot` have been proposed again.
    pub(crate) fn discard_recovered(&mut self, last_slot: Index) {
        self.highest_accepted = Slots::with_base(last_slot, Epoch::ZERO);
    }
}

/// The next step after a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PageOutcome {
    /// The promise is complete.
    Complete,
    /// More pages follow. Request the slots after this one.
    AskAfter(Index),
    /// The page was a duplicate.
    Duplicate,
}
