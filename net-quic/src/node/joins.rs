//! How a node became a member. Its hello reports this to its peers.
//!
//! A replica that is not an initial member records that in the file `joined` of its group's
//! directory. The file holds one line twice, so that damage is detected:
//!
//! ```text
//! new among 1 2 3       the initial members
//! again 812 among 2 3   the entry that may have added it without a disk ID, or 0
//! ```

use super::{
    StartError,
    directory::{DataDirectory, map_io_error, replace_file},
};
use consensus_core::{DiskId, GroupId, Index, NodeId, admission::OwnDisk};
use std::{
    io::{self, ErrorKind},
    path::Path,
};

pub(super) const FILE: &str = "joined";
pub(super) const TEMP_FILE: &str = "joined.new";
const FILE_BYTES_MAX: u64 = 4 << 10;

/// How a node became a member of its group. Only its first start needs this: a data directory
/// remembers that it has joined.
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
            Joins::Again(entry_index) => Self::Replacement {
                // A removal precedes the entry, so an index of 1 or less means that it is unknown.
                unnamed_from: Some(entry_index).filter(|entry_index| *entry_index > Index(1)),
            },
        }
    }
}

impl Arrival {
    /// Determines which membership entries refer to the replica with the identity `disk`.
    pub(super) fn own_disk(self, disk: DiskId) -> OwnDisk {
        match self {
            Self::InitialMember => OwnDisk::initial(disk),
            Self::NewNode => OwnDisk::new_node(disk),
            Self::Replacement { unnamed_from } => {
                let own_disk = OwnDisk::replacement(disk);
                unnamed_from.map_or(own_disk, |entry_index| own_disk.or_unnamed_from(entry_index))
            }
        }
    }
}

/// The content of the file `joined`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct JoinRecord {
    pub(super) arrival: Arrival,
    /// The members that the replica assumes until it has received the log. They stand in for the
    /// initial members if this node was the only one.
    pub(super) assumed_members: Vec<NodeId>,
}

impl JoinRecord {
    fn to_text(&self) -> String {
        let arrival = match self.arrival {
            Arrival::InitialMember => unreachable!("an initial member has not joined"),
            Arrival::NewNode => "new".to_owned(),
            Arrival::Replacement { unnamed_from } => {
                format!("again {}", unnamed_from.unwrap_or_default().0)
            }
        };
        let members: String = self.assumed_members.iter().map(|node| format!(" {node}")).collect();
        format!("{arrival} among{members}\n").repeat(2)
    }

    fn parse(text: &str) -> Option<Self> {
        let (arrival, members) = text.lines().next()?.split_once(" among")?;
        let arrival = match arrival.strip_prefix("again ") {
            Some(index) => Arrival::Replacement {
                unnamed_from: Some(Index(index.parse().ok()?)).filter(|index| *index > Index::ZERO),
            },
            None => Arrival::NewNode,
        };
        let members = members.split_whitespace().map(|node| node.parse().ok().map(NodeId));
        let members = members.collect::<Option<_>>()?;
        Some(Self { arrival, assumed_members: members }).filter(|record| record.to_text() == text)
    }

    /// Blocks on the disk.
    pub(super) fn read(directory: &DataDirectory) -> Result<Option<Self>, StartError> {
        let file = directory.dir.join(FILE);
        let bytes = match directory.files.read(&file, FILE_BYTES_MAX) {
            // Opening the log reports a path that is no directory.
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                return Ok(None);
            }
            read_result => read_result.map_err(map_io_error("read", &file))?,
        };
        let record = str::from_utf8(&bytes).ok().and_then(Self::parse);
        let message = "it is damaged: make its two lines equal, or have the group readmit the node";
        let damage_error =
            || map_io_error("read", &file)(io::Error::new(ErrorKind::InvalidData, message));
        record.map(Some).ok_or_else(damage_error)
    }

    /// Blocks on the disk.
    pub(super) fn write(
        &self,
        DataDirectory { files, dir }: &DataDirectory,
    ) -> Result<(), StartError> {
        let result = replace_file(&**files, dir, (FILE, TEMP_FILE), self.to_text().as_bytes());
        result.map_err(map_io_error("write", &dir.join(FILE)))
    }
}

impl Joins {
    /// How the replica of `group` in the data directory `dir` has joined. `None` for an initial
    /// member, before the first start, and if only a release before 0.1.3 has used the directory.
    ///
    /// # Errors
    /// If the record cannot be read.
    pub fn stored(dir: &Path, group: GroupId) -> Result<Option<Self>, StartError> {
        let record =
            JoinRecord::read(&DataDirectory::on_real_file_system(dir).group_directory(group))?;
        Ok(record.map(|record| match record.arrival {
            Arrival::InitialMember => Self::Founds,
            Arrival::NewNode => Self::New,
            Arrival::Replacement { unnamed_from } => Self::Again(unnamed_from.unwrap_or(Index(1))),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_and_any_flipped_bit_is_detected() {
        for joins in [Joins::New, Joins::Again(Index(1)), Joins::Again(Index(812))] {
            let (arrival, members) = (joins.into(), vec![NodeId(2), NodeId(30)]);
            let record = JoinRecord { arrival, assumed_members: members };
            let text = record.to_text();
            assert_eq!(JoinRecord::parse(&text), Some(record));
            for bit in 0..8 * text.len() {
                let mut bytes = text.clone().into_bytes();
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(JoinRecord::parse(&String::from_utf8_lossy(&bytes)), None);
            }
        }
    }
}
