//! The admission rule: whether a node accepts a peer's disk.

use super::{Claim, Roster, Standing};
use crate::{DiskId, Index, NodeId};

/// A node's knowledge of a peer's disks from sources other than its log.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct PeerHistory<'a> {
    /// The disk with which the peer bootstrapped the group, if that was recorded.
    pub bootstrap: Option<DiskId>,
    /// The last claim of the peer that this process has accepted.
    pub previous: Option<&'a Claim>,
}

impl<'a> PeerHistory<'a> {
    /// Either part may be unknown.
    #[must_use]
    pub const fn new(bootstrap: Option<DiskId>, previous: Option<&'a Claim>) -> Self {
        Self { bootstrap, previous }
    }
}

/// Why a node does not accept a peer's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The node is a member with another disk, and nothing shows that this disk is the later one.
    #[error("another disk under the same node id")]
    OtherDisk,
    /// The disk is not the node's bootstrap disk, and has not yet caught up to the entry that
    /// readmits it.
    #[error(
        "this node bootstrapped the group with another disk, which had made promises: put that \
         disk back or, if the group is a replicated log, it has to readmit the node (`--rejoin`). \
         If it has, the two nodes connect as soon as one of them has caught up"
    )]
    NotReadmitted,
}

/// Decides whether a node may exchange messages with `peer`, which makes `claim`.
///
/// `rosters` has one entry for each replicated log that the messages may concern, and every log
/// must accept the disk. `None` stands for a fixed membership, or for one that is not known yet:
/// the peer is then treated as a voting initial member.
///
/// Call it again whenever `rosters` changes. See the [module](super) for the reasoning.
///
/// # Errors
/// Why the peer's messages must be dropped.
pub fn admit(
    rosters: Option<&[Roster]>,
    peer: NodeId,
    claim: &Claim,
    history: PeerHistory<'_>,
) -> Result<(), Rejection> {
    let Some(rosters) = rosters else {
        return admit_in_log(Listing::INITIAL_VOTER, claim, history);
    };
    // A log that does not list the peer counts none of its votes or acknowledgements. The peer may
    // have been added by an entry that this node lacks, and may even lead.
    let mut listings = rosters.iter().filter_map(|roster| Listing::from_roster(roster, peer));
    listings.try_for_each(|listing| admit_in_log(listing, claim, history))
}

/// How one log of the receiver lists a peer.
#[derive(Clone, Copy)]
struct Listing {
    log: u16,
    /// None for an unnamed member.
    disk: Option<DiskId>,
    /// The peer is a learner, and no membership in which it votes takes part in decisions.
    is_learner: bool,
    commit_index: Index,
}

impl Listing {
    const INITIAL_VOTER: Self =
        Self { log: 0, disk: None, is_learner: false, commit_index: Index::ZERO };

    fn from_roster(roster: &Roster, peer: NodeId) -> Option<Self> {
        let member = roster.members.find(peer)?;
        let mut learners = roster.members.learners.iter();
        Some(Self {
            log: roster.log,
            disk: Some(member.disk).filter(|disk| *disk != DiskId::default()),
            is_learner: roster.is_settled() && learners.any(|learner| learner.node == peer),
            commit_index: roster.committed,
        })
    }
}

fn admit_in_log(
    listing: Listing,
    claim: &Claim,
    history: PeerHistory<'_>,
) -> Result<(), Rejection> {
    let standing = claim.standing_in(listing.log);
    let other_disk_claim =
        history.previous.filter(|previous_claim| previous_claim.disk != claim.disk);
    let other_standing =
        other_disk_claim.map(|previous_claim| previous_claim.standing_in(listing.log));
    let other_listed_at = other_standing.map_or(Index::ZERO, Standing::listed_at);

    // The newest committed evidence decides which disk is the member. It is the peer's claim, an
    // earlier claim of another disk, or the receiver's log. The comparison is with the committed
    // index: an uncommitted entry at a higher index may belong to a leader that was deposed.
    if standing.listed_at() > listing.commit_index.max(other_listed_at) {
        return Ok(());
    }
    if other_listed_at > listing.commit_index {
        return Err(Rejection::OtherDisk);
    }
    match listing.disk {
        Some(disk) if disk == claim.disk => return Ok(()),
        Some(_) => return Err(Rejection::OtherDisk),
        // No quorum counts a learner, so an unnamed learner may have any disk.
        None if listing.is_learner => return Ok(()),
        None => {}
    }

    // An unnamed voter. The receiver's log may end before a readmission, so a blank disk could be
    // counted for the disk that it replaces.
    let is_other_bootstrap_disk = history.bootstrap.is_some_and(|disk| disk != claim.disk);
    match (standing, other_standing) {
        (Standing::Joining, _) => Err(Rejection::NotReadmitted),
        (Standing::Initial, _) if is_other_bootstrap_disk => Err(Rejection::NotReadmitted),
        (Standing::Initial, Some(Standing::Initial | Standing::Added(_))) => {
            Err(Rejection::OtherDisk)
        }
        (Standing::Added(index), Some(Standing::Added(other_index))) if index <= other_index => {
            Err(Rejection::OtherDisk)
        }
        (Standing::Initial | Standing::Added(_), _) => Ok(()),
    }
}
