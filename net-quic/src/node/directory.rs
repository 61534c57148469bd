//! The directory of one group, which holds its `founding` file and its snapshots.
//!
//! ```text
//! founding          protocol and initial members of group 0
//! snapshots/        snapshots of group 0
//! bootstrap         nodes that have confirmed this disk
//! joined            only if this node is not an initial member of group 0
//! groups/           only on a host
//!   founding        disk IDs of the peers
//!   met/founding    first disk ID of each peer
//!   met/7/founding  disk IDs of initial members that were offline when group 7 was bootstrapped
//!   7/founding      as for group 0; remains as a tombstone when group 7 is removed
//!   7/sessions      session limit of group 7
//!   7/joined
//!   7/snapshots/
//! ```

use super::{Durability, GROUP, SNAPSHOTS, StartError, joins, session_limit};
use consensus_core::{
    ClusterId, GroupId, Lsn, NodeId,
    sorted::SortedMap,
    storage::{
        self,
        founding::{Founders, Founding},
        snapshots::SnapshotStore,
        wal::{FileSystem, OpenError, RealFileSystem},
    },
};
use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
};

/// The subdirectory of the data directory that holds a host's groups.
const GROUPS: &str = "groups";
/// The subdirectory of [`GROUPS`] that records peers' disks: see `host::disks`.
const PEER_DISKS_DIR: &str = "met";

/// A directory and the file system that it is on.
#[derive(Clone)]
pub(super) struct DataDirectory {
    pub(super) files: Arc<dyn FileSystem>,
    pub(super) dir: PathBuf,
}

pub(super) fn failed(
    operation: &'static str,
    file: &Path,
) -> impl FnOnce(io::Error) -> StartError + use<> {
    let file = file.to_owned();
    move |source| {
        StartError::Log(OpenError::Io {
            operation,
            file,
            source,
        })
    }
}

impl DataDirectory {
    /// The node's data directory, or `None` for an in-memory node.
    pub(super) fn of(durability: &Durability, files: &Arc<dyn FileSystem>) -> Option<Self> {
        let Durability::Fsync { dir, .. } = durability else {
            return None;
        };
        Some(Self {
            files: Arc::clone(files),
            dir: dir.clone(),
        })
    }

    /// A directory that a tool examines or prepares while no node runs on it.
    pub(super) fn real(dir: &Path) -> Self {
        Self {
            files: Arc::new(RealFileSystem),
            dir: dir.to_owned(),
        }
    }

    /// The subdirectory of this data directory that holds all groups except group 0.
    pub(super) fn groups(&self) -> Self {
        self.below(GROUPS)
    }

    /// The subdirectory of this `groups` directory that records the first disk of each peer.
    pub(super) fn peer_disks_directory(&self) -> Self {
        self.below(PEER_DISKS_DIR)
    }

    /// The directory of `group` within this data directory.
    pub(super) fn group(&self, group: GroupId) -> Self {
        match group {
            GROUP => self.clone(),
            _ => self.groups().numbered(group),
        }
    }

    /// The subdirectory that is named after `group`.
    pub(super) fn numbered(&self, group: GroupId) -> Self {
        self.below(&group.0.to_string())
    }

    fn below(&self, name: &str) -> Self {
        Self {
            files: Arc::clone(&self.files),
            dir: self.dir.join(name),
        }
    }

    /// Creates the directory if it is missing, and syncs its parent.
    pub(super) fn make(&self) -> Result<(), StartError> {
        match self.files.list(&self.dir) {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(failed("list", &self.dir)(error)),
        }
        let created = self.files.create_dir(&self.dir);
        created.map_err(failed("create", &self.dir))?;
        if let Some(parent) = self.dir.parent() {
            let synced = self.files.sync_dir(parent);
            synced.map_err(failed("sync", parent))?;
        }
        Ok(())
    }

    pub(super) fn snapshots(&self, cluster: ClusterId) -> Result<SnapshotStore, StartError> {
        let dir = self.dir.join(SNAPSHOTS);
        Ok(SnapshotStore::open(Arc::clone(&self.files), &dir, cluster)?)
    }

    /// Reads the `founding` files of a host's groups. That of a removed group holds only an LSN.
    pub(super) fn read_bootstrap_records(
        &self,
    ) -> Result<SortedMap<GroupId, Founding>, StartError> {
        self.groups().by_group()
    }

    /// Reads the `founding` file of each subdirectory that is named after a group.
    pub(super) fn by_group(&self) -> Result<SortedMap<GroupId, Founding>, StartError> {
        let names = match self.files.list(&self.dir) {
            Ok(names) => names,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(SortedMap::new()),
            Err(error) => return Err(failed("list", &self.dir)(error)),
        };
        // Sort first, because the map is a sorted vector.
        let numbers = names.iter().filter_map(|name| name.parse().ok());
        let groups: BTreeSet<_> = numbers.map(GroupId).collect();
        let read = groups.into_iter().map(|group| {
            let bootstrap_record = Founding::read(&*self.files, &self.numbered(group).dir)?;
            Ok(bootstrap_record.map(|bootstrap_record| (group, bootstrap_record)))
        });
        read.filter_map(Result::transpose).collect()
    }

    /// Reads this group's `founding` file. `is_written` is true if the log has records of the
    /// group.
    ///
    /// # Errors
    /// [`StartError::NoFounding`] if a hosted group has records but no file. A host writes the file
    /// before the first record, so it has been lost.
    pub(super) fn founding(
        &self,
        group: GroupId,
        is_written: bool,
    ) -> Result<Founding, StartError> {
        match Founding::read(&*self.files, &self.dir)? {
            None if is_written && group != GROUP => {
                let file = Founding::file(&self.dir);
                Err(StartError::NoFounding { group, file })
            }
            bootstrap_record => Ok(bootstrap_record.unwrap_or_default()),
        }
    }

    /// Deletes files of removed groups that a crash or an I/O error has left behind.
    pub(super) fn finish_removals(&self, records_by_group: &SortedMap<GroupId, Founding>) {
        let removed = records_by_group
            .iter()
            .filter(|(_, bootstrap_record)| is_tombstone(bootstrap_record));
        for (group, _) in removed {
            let directory = self.group(*group);
            let removed = directory
                .remove_limit()
                .and_then(|()| directory.remove_snapshots());
            if let Err(error) = removed {
                tracing::warn!(
                    "files of group {group}, which was removed from this node, are still on its disk: {error}"
                );
            }
        }
    }

    /// The groups other than group 0 that have data here, including those that are `logged` in the
    /// WAL but have no directory.
    pub(super) fn others(
        &self,
        logged: impl Iterator<Item = GroupId>,
    ) -> Result<Vec<GroupId>, StartError> {
        let records_by_group = self.read_bootstrap_records()?;
        let logged =
            logged.filter(|group| *group != GROUP && !records_by_group.contains_key(group));
        let mut others: BTreeSet<_> = logged.collect();
        let live_groups = records_by_group.iter();
        let live_groups =
            live_groups.filter(|(_, bootstrap_record)| bootstrap_record.protocol.is_some());
        others.extend(live_groups.map(|(group, _)| *group));
        Ok(others.into_iter().collect())
    }

    /// Durably marks the group as removed, which voids its records up to `last`. Then deletes its
    /// other files.
    pub(super) fn remove(&self, last: Lsn) -> Result<(), StartError> {
        self.make()?;
        let mut bootstrap_record = Founding::default();
        bootstrap_record.removed = last;
        let written = bootstrap_record.write(&*self.files, &self.dir);
        written.map_err(failed("update of the founding file", &self.dir))?;
        self.remove_file(&self.dir.join(joins::FILE))?;
        self.remove_limit()?;
        self.remove_snapshots()
    }

    /// Deletes the group's session limit, if any: other nodes may have a new group under the same
    /// ID.
    fn remove_limit(&self) -> Result<(), StartError> {
        self.remove_file(&session_limit::file(&self.dir))
    }

    fn remove_file(&self, file: &Path) -> Result<(), StartError> {
        match self.files.remove(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(failed("remove", file)),
        }
    }

    /// Deletes a group's snapshots, if it has any.
    pub(super) fn remove_snapshots(&self) -> Result<(), StartError> {
        let snapshots = self.dir.join(SNAPSHOTS);
        let names = match self.files.list(&snapshots) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            names => names.map_err(failed("list", &snapshots))?,
        };
        for name in names {
            let file = snapshots.join(name);
            let removed = self.files.remove(&file);
            removed.map_err(failed("remove", &file))?;
        }
        Ok(())
    }
}

/// Atomically and durably replaces the file `name` in `dir`, by way of the file `temporary`.
pub(super) fn replace_file(
    files: &dyn FileSystem,
    dir: &Path,
    (name, temporary): (&str, &str),
    bytes: &[u8],
) -> io::Result<()> {
    storage::replace_file(files, &dir.join(temporary), &dir.join(name), bytes)
}

/// Whether a group's replica was removed, and none has been started since.
pub(super) fn is_tombstone(bootstrap_record: &Founding) -> bool {
    bootstrap_record.removed > Lsn::ZERO && bootstrap_record.protocol.is_none()
}

/// The initial members of a group, if its file lists them.
pub(super) fn initial_members(bootstrap_record: &Founding) -> Option<Vec<NodeId>> {
    match &bootstrap_record.founders {
        Founders::Nodes(nodes) => Some(nodes.iter().copied().collect()),
        Founders::Unknown | Founders::InLog => None,
    }
}
