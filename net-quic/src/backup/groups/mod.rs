//! Online backups of all groups of a cluster of [hosts](crate::node::Host).

mod format;
mod listing;

use super::{
    Backup, BackupError, BackupOptions, BackupProgress, SnapshotError, has_magic, io_error,
    progress::Observer, source::UnresponsiveNodes, target::AsyncTarget,
};
use crate::Client;
use consensus_core::{ClusterId, GroupId};
use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
};

/// A verified backup file with a snapshot of every group of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupsBackup {
    file: PathBuf,
    cluster: ClusterId,
    groups: BTreeMap<GroupId, Backup>,
}

impl GroupsBackup {
    /// Whether a file starts with the magic number of a backup of many groups. False if it cannot
    /// be read.
    #[must_use]
    pub fn is_in(file: &Path) -> bool {
        has_magic(file, format::MAGIC)
    }

    /// Reads the whole file and verifies it against its checksums.
    ///
    /// # Errors
    /// If the file is unreadable, incomplete or corrupt. The error gives the location.
    pub fn verify(file: &Path) -> Result<Self, SnapshotError> {
        let handle = File::open(file).map_err(io_error("open", file))?;
        let mut groups = BTreeMap::new();
        for (group, section) in format::read_table(&handle, file)? {
            let (handle, start) = (handle.try_clone(), section.start);
            let handle = handle.map_err(io_error("open", file))?;
            let backup = Backup::verify_section(handle, file, section).map_err(|mut error| {
                if let SnapshotError::Damaged { offset, .. } = &mut error {
                    *offset += start;
                }
                error
            })?;
            groups.insert(group, backup);
        }
        Ok(Self::new(file, groups))
    }

    fn new(file: &Path, groups: BTreeMap<GroupId, Backup>) -> Self {
        let first_backup = groups.values().next().expect("a backup has a group");
        let cluster = first_backup.cluster();
        let relocate = |(group, backup): (_, Backup)| (group, backup.moved_to(file));
        Self { file: file.to_owned(), cluster, groups: groups.into_iter().map(relocate).collect() }
    }

    /// The path of the file.
    #[must_use]
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// The source cluster.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The backup of each group; at least one. [A restore](crate::recovery::Source::Backup) turns any of
    /// them into a single-group cluster.
    #[must_use]
    pub const fn groups(&self) -> &BTreeMap<GroupId, Backup> {
        &self.groups
    }
}

impl Client {
    /// Writes the state and the client sessions of every group on the nodes to `file`, while the
    /// cluster keeps serving. Requires an operator certificate.
    /// [`create_cluster`](crate::recovery::create_cluster) restores it.
    ///
    /// The backup contains every write that was acknowledged before this call. **It is not a
    /// consistent cut across groups**: they are copied one after another, so of two writes to
    /// different groups during the call it may contain the later one and lack the earlier one.
    ///
    /// All known nodes are asked for their groups; see [`BackupOptions::nodes_down_max`]. Each
    /// group is copied, and the file is written, as in [`backup`](Self::backup).
    ///
    /// # Errors
    /// [`BackupError`], also if only one group fails. An existing file is left in place.
    pub async fn backup_groups(
        &self,
        file: &Path,
        options: &BackupOptions,
    ) -> Result<GroupsBackup, BackupError> {
        self.write_groups(file, options, &|step| options.progress.report(step)).await
    }

    pub(super) async fn write_groups(
        &self,
        file: &Path,
        options: &BackupOptions,
        progress: Observer<'_>,
    ) -> Result<GroupsBackup, BackupError> {
        let (target, unresponsive_nodes) =
            (AsyncTarget::create(file)?, UnresponsiveNodes::default());
        progress(BackupProgress::ListingGroups);
        let group_ids = self.all_groups(options, &unresponsive_nodes).await?;
        let mut start_offset = target.write(format::encode_header().into()).await?;
        let (mut table, mut groups, group_count) = (Vec::new(), BTreeMap::new(), group_ids.len());
        for (copied_count, group) in group_ids.into_iter().enumerate() {
            progress(BackupProgress::Group { group, done: copied_count, total: group_count });
            let client = self.group(group);
            let copy_future =
                client.copy_group(&target, start_offset, options, progress, &unresponsive_nodes);
            let (backup, end_offset) = copy_future
                .await
                .map_err(|error| BackupError::Group { group, source: Box::new(error) })?;
            table.push((group, start_offset..end_offset));
            groups.insert(group, backup);
            start_offset = end_offset;
        }
        let publish_future = target.run_blocking(move |target| {
            target.write(&format::encode_table_and_trailer(&table))?;
            target.read_back(|handle, temp_path| format::read_table(&handle, temp_path))?;
            target.publish()
        });
        Ok(GroupsBackup::new(&publish_future.await?, groups))
    }
}
