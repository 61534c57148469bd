//! How a node became a member. Its hello reports this to its peers.

use consensus_core::{DiskId, Index, admission::OwnDisk};

/// How a node became a member of its group. Must be the same at each of its starts.
///
/// Only groups with a replicated log accept new members, and shards readmit only their initial
/// members: see [`Management`](consensus_core::runtime::Management). A new member starts as a
/// learner, and votes once the log promotes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Joins {
    /// The node is an initial member.
    #[default]
    Founds,
    /// The group has never had a node with this ID. The node may start before the group adds it.
    New,
    /// The node replaces a member with the same ID whose disk is lost or damaged. That member was
    /// [removed](consensus_core::runtime::Management::remove), and the log entry at this index
    /// [added this node as a learner](consensus_core::runtime::Management::add_learner) with a
    /// newly [formatted](crate::node::init) disk. If the node was the only initial member, list
    /// other members in [`members`](crate::node::Settings::members).
    ///
    /// The node neither votes nor serves before its log has that entry, and until then only peers
    /// that have the entry accept its connections.
    Again(Index),
}

/// How a replica became a member: [`Joins`], and the cases that only a shared host has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Arrival {
    InitialMember,
    /// The group has never had a node with this ID.
    NewNode,
    /// The replica may replace an earlier one of this node, whose promises it does not have.
    Replacement {
        /// The first entry that may have added this replica without a disk ID, if any.
        unnamed_from: Option<Index>,
    },
}

impl From<Joins> for Arrival {
    fn from(joins: Joins) -> Self {
        match joins {
            Joins::Founds => Self::InitialMember,
            Joins::New => Self::NewNode,
            Joins::Again(entry) => Self::Replacement {
                // A removal precedes the entry, so an index of 1 or less means that it is unknown.
                unnamed_from: Some(entry).filter(|entry| *entry > Index(1)),
            },
        }
    }
}

impl Arrival {
    /// Which membership entries mean a replica with the identity `disk`.
    pub(super) fn own_disk(self, disk: DiskId) -> OwnDisk {
        match self {
            Self::InitialMember => OwnDisk::initial(disk),
            Self::NewNode => OwnDisk::new_node(disk),
            Self::Replacement { unnamed_from } => {
                let disk = OwnDisk::replacement(disk);
                unnamed_from.map_or(disk, |entry| disk.or_unnamed_from(entry))
            }
        }
    }
}
