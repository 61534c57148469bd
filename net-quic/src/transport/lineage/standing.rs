//! Keeps an accused node that does not stop from forming a quorum with peers that have seen less.
//!
//! A peer that has missed both branches of a history accepts either. So until a majority has
//! accepted its current start, an accused node connects only to peers that already know its branch.
//! A majority that has run together since the fork needs no others.
//!
//! Nothing is stored, because the accuser may be the copy: a restart clears the accusation.

use super::{
    verdict::Verdict,
    witness::{PeerDisk, Witness},
};
use consensus_core::{Boot, NodeId, majority};
use std::collections::{BTreeMap, BTreeSet};

/// What the peers have concluded about this node's current start.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Standing {
    pub(super) accepted_by: BTreeSet<NodeId>,
    /// For each accuser, this node's first boot on the branch that it rejects.
    pub(super) fork_boots: BTreeMap<NodeId, Boot>,
}

impl Witness {
    /// Records the verdict that `peer` has sent, if it rejects this node's history.
    pub(super) fn record_verdict(&self, peer: NodeId, received: &Verdict) {
        if let Verdict::Rejected { witnessed_lineage, .. }
        | Verdict::Accused { witnessed_lineage, .. } = received
            && let Some(own_lineage) = self.own_lineage()
        {
            let fork_boot = own_lineage.first_boot_apart_from(witnessed_lineage);
            self.lock_standing().fork_boots.insert(peer, fork_boot);
        }
    }

    /// Records that both ends use a connection, which ends any conflict with `peer`.
    pub(crate) fn record_acceptance(&self, peer: NodeId) {
        self.lock_conflicts().remove(&peer);
        let mut standing = self.lock_standing();
        standing.accepted_by.insert(peer);
        standing.fork_boots.remove(&peer);
    }

    pub(crate) fn is_accepted_by(&self, peer: NodeId) -> bool {
        self.lock_standing().accepted_by.contains(&peer)
    }

    /// Whether a majority of this node and its `peer_count` peers has accepted the current start.
    pub(crate) fn is_accepted_by_majority(&self, peer_count: usize) -> bool {
        self.lock_standing().accepted_by.len() + 1 >= majority(peer_count + 1)
    }

    /// The accuser because of which this node must not connect to `disk`, if any.
    pub(super) fn blocking_accuser(&self, disk: PeerDisk, peer_count: usize) -> Option<NodeId> {
        let fork_boots = self.lock_standing().fork_boots.clone();
        let (accuser, fork_boot) = fork_boots.iter().max_by_key(|(_, boot)| **boot)?;
        // An accuser may have returned to its real directory, and must be able to withdraw.
        let may_connect = fork_boots.contains_key(&disk.0)
            || self.is_accepted_by(disk.0)
            || self.is_accepted_by_majority(peer_count)
            || self.contacts().iter().any(|(contact, boot)| *contact == disk && boot >= fork_boot);
        (!may_connect).then_some(*accuser)
    }
}
