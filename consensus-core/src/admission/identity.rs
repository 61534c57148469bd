//! A node's knowledge of its own disk, and the claim that it sends to peers.

use crate::{
    DiskId, Epoch, Index, NodeId,
    contract::replicated_log::{Member, Membership},
    service::Group,
};
use alloc::vec::Vec;

/// The disk on which a replica runs, and how that disk became part of the group.
///
/// A membership entry need not give a disk ID: the initial membership has none, and an operator may
/// add a member without one. Such a member is called *unnamed* here.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct OwnDisk {
    id: DiskId,
    /// From this index on, a membership that lists the node as unnamed refers to this disk.
    unnamed_from: Option<Index>,
    /// The group has never had another disk under this node ID.
    is_first_disk: bool,
}

impl OwnDisk {
    /// The disk with which an initial member bootstrapped the group.
    #[must_use]
    pub const fn initial(id: DiskId) -> Self {
        Self { id, unnamed_from: Some(Index::ZERO), is_first_disk: true }
    }

    /// The disk of a node whose ID the group has never used before.
    #[must_use]
    pub const fn new_node(id: DiskId) -> Self {
        Self { unnamed_from: Some(Index(1)), ..Self::initial(id) }
    }

    /// A disk that may replace an earlier disk of the same node. Only entries with its ID refer to
    /// it.
    #[must_use]
    pub const fn replacement(id: DiskId) -> Self {
        Self { id, unnamed_from: None, is_first_disk: false }
    }

    /// The same disk, for a node that the entry at `index` may have added without a disk ID.
    #[must_use]
    pub const fn or_unnamed_from(self, index: Index) -> Self {
        Self { unnamed_from: Some(index), ..self }
    }

    /// The disk's ID.
    #[must_use]
    pub const fn id(&self) -> DiskId {
        self.id
    }

    /// The first index at which an unnamed member refers to this disk, if any.
    #[must_use]
    pub const fn unnamed_from(&self) -> Option<Index> {
        self.unnamed_from
    }

    /// Whether this disk bootstrapped the group.
    #[must_use]
    pub fn is_initial(&self) -> bool {
        self.unnamed_from == Some(Index::ZERO)
    }

    /// Whether `member`, this node's entry in the membership at `index`, refers to this disk.
    #[must_use]
    pub fn is_meant_by(&self, index: Index, member: &Member) -> bool {
        match member.disk == DiskId::default() {
            true => self.unnamed_from.is_some_and(|first_index| index >= first_index),
            false => member.disk == self.id,
        }
    }

    /// Whether the membership at `index` lists `node` with this disk, as a voter or a learner.
    #[must_use]
    pub fn is_in(&self, node: NodeId, index: Index, members: &Membership) -> bool {
        let member = members.find(node);
        member.is_some_and(|member| self.is_meant_by(index, member))
    }

    /// The standing of this disk in a log.
    ///
    /// `history` gives the memberships that the log holds, oldest first, each with its index. The
    /// log is committed up to `commit_index`.
    #[must_use]
    pub fn standing<'a>(
        &self,
        node: NodeId,
        history: impl IntoIterator<Item = (Index, &'a Membership)>,
        commit_index: Index,
    ) -> Standing {
        let mut standing = match (self.is_initial(), self.is_first_disk) {
            (true, _) => Standing::Initial,
            (false, true) => Standing::Added(Index::ZERO),
            (false, false) => Standing::Joining,
        };
        for (index, members) in history {
            // An initial member stays one until an entry adds it again under its disk ID.
            let was_added = |member: &&Member| !self.is_initial() || member.disk == self.id;
            let member = members.find(node).filter(was_added);
            if member.is_some_and(|member| self.is_meant_by(index, member)) {
                standing = Standing::Added(match index <= commit_index {
                    true => index,
                    // This entry may be overwritten, so its index proves nothing.
                    false => standing.listed_at(),
                });
            }
        }
        standing
    }
}

/// How a node's current disk relates to one replicated log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Standing {
    /// The disk bootstrapped the group. Also assumed for a peer whose release sends no standing.
    Initial,
    /// The disk may replace an earlier one, and its log does not yet have the entry that adds it.
    Joining,
    /// The disk was added later, and holds everything that earlier disks of the node acknowledged.
    /// The committed membership at this index refers to the disk; zero if no such index is known.
    Added(Index),
}

impl Standing {
    /// The index of a committed membership that refers to the disk; zero if none is known.
    #[must_use]
    pub const fn listed_at(self) -> Index {
        match self {
            Self::Added(index) => index,
            Self::Initial | Self::Joining => Index::ZERO,
        }
    }
}

/// One replica's view of the membership of one replicated log.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Roster {
    /// Which of the node's logs this is: a shard's number, or zero if the protocol has one log.
    pub log: u16,
    /// The membership under which the replica counts votes and acknowledgements.
    pub members: Membership,
    /// The index of the entry or snapshot that holds `members`.
    pub index: Index,
    /// The replica knows that the log is committed up to here, and has all memberships up to here.
    #[doc(alias = "commit_index")]
    pub committed: Index,
    /// The commit index of the group's leader, which a replica that catches up has yet to reach.
    /// `None` while the replica does not know it. Defaults to `committed`.
    pub leader_commit_index: Option<Index>,
    /// The standing of the replica's own disk.
    pub standing: Standing,
    /// The replica's epoch, if the log is nested in another protocol, as with shards. Otherwise
    /// [`Algorithm::view`](crate::Algorithm::view) has it. Only for operators.
    pub epoch: Option<Epoch>,
    /// The lagging node because of which this replica, as a shard's leader, has rejected the last
    /// membership change. Only for operators.
    pub change_awaits: Option<NodeId>,
}

impl Roster {
    /// The roster of a protocol with one log.
    #[must_use]
    pub const fn new(
        index: Index,
        members: Membership,
        committed: Index,
        standing: Standing,
    ) -> Self {
        Self {
            log: 0,
            members,
            index,
            committed,
            leader_commit_index: Some(committed),
            standing,
            epoch: None,
            change_awaits: None,
        }
    }

    /// The roster of `node` for a protocol that has no [rosters](crate::Algorithm::rosters) of its
    /// own. `group` does not say how much of the log is committed, so its index stands in for that.
    #[must_use]
    pub fn of_group(group: &Group, node: NodeId, disk: OwnDisk) -> Self {
        let settled_index = match group.is_settled {
            true => group.index,
            false => Index::ZERO,
        };
        let standing = disk.standing(node, [(group.index, &group.members)], settled_index);
        Self::new(group.index, group.members.clone(), group.index, standing)
    }

    /// Whether `members` is committed, and no earlier membership takes part in decisions.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.index <= self.committed && self.members.outgoing.is_empty()
    }
}

/// A node's statement to a peer about its disk.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Claim {
    /// The disk's ID.
    pub disk: DiskId,
    /// The disk's standing in every log that `logs` does not list.
    pub standing: Standing,
    /// Logs in which the disk is [`Standing::Added`], each with that index.
    pub logs: Vec<(u16, Index)>,
}

impl Claim {
    /// A claim that is the same for all logs.
    #[must_use]
    pub const fn new(disk: DiskId, standing: Standing) -> Self {
        Self { disk, standing, logs: Vec::new() }
    }

    /// The claim of a node with these rosters.
    #[must_use]
    pub fn of(disk: OwnDisk, rosters: &[Roster]) -> Self {
        if let [Roster { log: 0, standing, .. }] = rosters {
            return Self::new(disk.id, *standing);
        }
        let added_logs = rosters.iter().filter_map(|roster| match roster.standing {
            Standing::Added(index) => Some((roster.log, index)),
            Standing::Initial | Standing::Joining => None,
        });
        let logs: Vec<_> = added_logs.collect();
        // Indexes of different logs cannot be compared, so the common standing has none.
        let standing = match !logs.is_empty() && logs.len() == rosters.len() {
            true => Standing::Added(Index::ZERO),
            false => disk.standing(NodeId(0), [], Index::ZERO),
        };
        Self { disk: disk.id, standing, logs }
    }

    /// The disk's standing in one log.
    #[must_use]
    pub fn standing_in(&self, log: u16) -> Standing {
        let entry = self.logs.iter().find(|(listed_log, _)| *listed_log == log);
        entry.map_or(self.standing, |(_, index)| Standing::Added(*index))
    }
}
