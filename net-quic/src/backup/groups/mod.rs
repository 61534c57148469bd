//! Online backups of all groups of a cluster of [hosts](crate::node::Host).

mod format;
mod listing;

use super::{
    Backup, BackupError, BackupOptions, BackupProgress, SnapshotError, failed, progress::Observer,
    source::Unresponsive, starts_with, target::AsyncTarget,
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
    #[doc(alias = "has_magic")]
    pub fn is_in(file: &Path) -> bool {
        starts_with(file, format::MAGIC)
    }

    /// Reads the whole file and verifies it against its checksums.
    ///
    /// # Errors
    /// If the file is unreadable, incomplete or corrupt. The error gives the location.
    pub fn verify(file: &Path) -> Result<Self, SnapshotError> {
        let opened = File::open(file).map_err(failed("open", file))?;
        let mut groups = BTreeMap::new();
        for (group, section) in format::read_table(&opened, file)? {
            let (opened, start) = (opened.try_clone(), section.start);
            let opened = opened.map_err(failed("open", file))?;
            let backup = Backup::verify_section(opened, file, section).map_err(|mut error| {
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
        let first = groups.values().next().expect("a backup has a group");
        let cluster = first.cluster();
        let moved = |(group, backup): (_, Backup)| (group, backup.moved_to(file));
        Self {
            file: file.to_owned(),
            cluster,
            groups: groups.into_iter().map(moved).collect(),
        }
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
        self.write_groups(file, options, &|step| options.progress.report(step))
            .await
    }

    pub(super) async fn write_groups(
        &self,
        file: &Path,
        options: &BackupOptions,
        progress: Observer<'_>,
    ) -> Result<GroupsBackup, BackupError> {
        let (target, unresponsive) = (AsyncTarget::create(file)?, Unresponsive::default());
        progress(BackupProgress::ListingGroups);
        let listed = self.all_groups(options, &unresponsive).await?;
        let mut start = target.write(format::header().into()).await?;
        let (mut table, mut groups, total) = (Vec::new(), BTreeMap::new(), listed.len());
        for (done, group) in listed.into_iter().enumerate() {
            progress(BackupProgress::Group { group, done, total });
            let client = self.group(group);
            let copied = client.copy_group(&target, start, options, progress, &unresponsive);
            let (backup, end) = copied.await.map_err(|error| BackupError::Group {
                group,
                source: Box::new(error),
            })?;
            table.push((group, start..end));
            groups.insert(group, backup);
            start = end;
        }
        let published = target.with(move |target| {
            target.write(&format::end(&table))?;
            target.read_back(|opened, part| format::read_table(&opened, part))?;
            target.publish()
        });
        Ok(GroupsBackup::new(&published.await?, groups))
    }
}
