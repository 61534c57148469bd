//! Examines and replaces the data directory of a node that is not running.

use super::{
    GROUP_ZERO, SNAPSHOTS_DIR, StartError, bootstrap,
    directory::{DataDirectory, map_io_error},
    joins::{self, Arrival, JoinRecord},
    session_limit, stored,
};
use crate::membership::ReplaceError;
use consensus_core::{
    Boot, DiskId, GroupId, Lsn, Members, NodeId,
    runtime::Runnable,
    storage::{
        founding::Founders,
        snapshots::Backup,
        wal::{self, FileSystem as _, LOST_AND_FOUND, OpenError, RealFileSystem},
    },
};
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

/// A longer chain of symlinks is assumed to be a loop.
const SYMLINKS_MAX: usize = 40;

/// The files in a directory that was formatted but never used.
const BLANK_DIRECTORY_FILES: [&str; 5] =
    ["identity", "identity.new", "lock", joins::FILE, joins::TEMP_FILE];

/// The data directory of a stopped node. It need not exist. All methods block on the disk.
#[derive(Clone, Debug)]
pub struct OfflineDirectory(PathBuf);

/// A data directory that has passed [`OfflineDirectory::verify`].
#[derive(Clone, Debug)]
pub struct IntactDisk {
    pub(crate) owner: wal::Identity,
    /// The identity of each replica that has run on the disk.
    pub(crate) replicas: BTreeMap<GroupId, DiskId>,
}

impl OfflineDirectory {
    /// Follows symlinks from `data_dir` to the disk that the operator chose. Replacing the link itself
    /// would put the new directory on a different disk.
    ///
    /// # Errors
    /// [`ReplaceError::NotMounted`].
    pub fn resolve(data_dir: &Path) -> Result<Self, ReplaceError> {
        // Drop any trailing slash, or the suffix of an archive would name a subdirectory.
        let mut directory: PathBuf = data_dir.components().collect();
        for _ in 0..SYMLINKS_MAX {
            let Ok(target) = fs::read_link(&directory) else {
                break;
            };
            directory.pop();
            directory = directory.join(target).components().collect();
            // The disk may not be mounted, and a later mount would hide a directory created here.
            if directory.symlink_metadata().is_err() {
                return Err(ReplaceError::NotMounted {
                    link: data_dir.to_owned(),
                    target: directory,
                });
            }
        }
        Ok(Self(directory))
    }

    /// The directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Keeps nodes from starting until the result is dropped. `None` if the directory is missing or
    /// its disk grants no locks.
    ///
    /// # Errors
    /// If a node may be running.
    pub fn lock(&self) -> Result<Option<Box<dyn Send>>, ReplaceError> {
        let file = self.0.join("lock");
        // Lock the directory too, because the lock file may have been deleted while the node runs.
        // Some file systems cannot lock directories.
        let directory_lock = RealFileSystem.lock_dir(&self.0).unwrap_or(Some(Box::new(())));
        match RealFileSystem.lock(&file) {
            Ok(Some(lock)) if directory_lock.is_some() => {
                Ok(Some(Box::new((lock, directory_lock))))
            }
            Ok(_) => Err(OpenError::Locked { dir: self.0.clone() }.into()),
            // The file belongs to another user, whose node may be running.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                Err(io_error("lock", &file)(error))
            }
            // The disk is failing, so no node can start on it either.
            Err(_) => Ok(None),
        }
    }

    fn numbered_archive_path(&self, archive_number: usize) -> PathBuf {
        let mut name = self.0.as_os_str().to_owned();
        name.push(format!(".damaged-{archive_number}"));
        name.into()
    }

    /// The names under which earlier directories were [archived](Self::archive), oldest first.
    #[must_use]
    pub fn archives(&self) -> Vec<PathBuf> {
        let paths = (1..).map(|number| self.numbered_archive_path(number));
        paths.take_while(|path| path.exists()).collect()
    }

    /// Advice for a readmitted node whose [archives](Self::archives) take space on its volume.
    #[doc(hidden)]
    #[must_use]
    pub fn archive_advice(&self) -> Option<String> {
        let names: Vec<_> = self.archives().iter().map(|path| path.display().to_string()).collect();
        (!names.is_empty()).then(|| {
            format!(
                "if this node lacks the disk space to catch up, move its old data in {} to another \
                 volume; the node then continues by itself",
                names.join(" and ")
            )
        })
    }

    /// Makes room for a new directory without losing data: renames this one to `NAME.damaged-N`, or
    /// empties it if no node has used it.
    ///
    /// # Errors
    /// If a node has the directory open, or it cannot be renamed.
    pub fn archive(&self) -> Result<(), ReplaceError> {
        let data_dir = &self.0;
        if !data_dir.exists() {
            return Ok(());
        }
        let _lock = self.lock()?;
        // It may be the mount point of a new disk, which cannot be renamed.
        if let Some(contents) = blank_contents(data_dir).map_err(io_error("read", data_dir))? {
            return contents.iter().try_for_each(|path| {
                let remove_result = match path.is_dir() {
                    true => fs::remove_dir(path),
                    false => fs::remove_file(path),
                };
                remove_result.map_err(io_error("delete", path))
            });
        }
        let archive_path = self.numbered_archive_path(self.archives().len() + 1);
        // The rename becomes durable when formatting syncs the common parent directory.
        fs::rename(data_dir, &archive_path)
            .map_err(|source| ReplaceError::Rename { dir: data_dir.clone(), source })?;
        // A directory from an earlier release may be world-readable, and holds application data.
        let chmod_result = fs::set_permissions(&archive_path, fs::Permissions::from_mode(0o700));
        chmod_result.map_err(io_error("restrict access to", &archive_path))
    }

    /// Records that the replicas of these groups replace earlier ones, and each group's other members.
    pub(crate) fn mark_replacement(
        &self,
        other_members_by_group: BTreeMap<GroupId, Vec<NodeId>>,
    ) -> Result<(), StartError> {
        let (root, arrival) = (
            DataDirectory::on_real_file_system(&self.0),
            Arrival::Replacement { unnamed_from: None },
        );
        for (group, members) in other_members_by_group {
            if group != GROUP_ZERO {
                root.groups_directory().create_if_missing()?;
            }
            let directory = root.group_directory(group);
            directory.create_if_missing()?;
            JoinRecord { arrival, assumed_members: members }.write(&directory)?;
        }
        Ok(())
    }

    /// Reads everything that replicas of `A` in `groups` need in order to start. Changes nothing.
    /// Returns `None` if no node has run on the directory.
    ///
    /// # Errors
    /// The first damage or mismatch.
    pub fn verify<A: Runnable>(
        &self,
        groups: &[GroupId],
        options: &A::Options,
    ) -> Result<Option<IntactDisk>, StartError> {
        let (owner, disk) = match wal::whose(&self.0) {
            Err(OpenError::NotFormatted { .. }) => return Ok(None),
            owner_result => owner_result?,
        };
        let mut log = wal::inspect(&self.0)?;
        log.problem.take().map_or(Ok(()), Err)?;
        if log.boot == Boot::default() {
            return Ok(None);
        }
        let root = DataDirectory::on_real_file_system(&self.0);
        bootstrap::verify(&root)?;
        super::old_copy::verify(&root)?;
        for directory in
            [root.clone(), root.groups_directory(), root.groups_directory().peer_disks_directory()]
        {
            directory.read_bootstrap_record(GROUP_ZERO, false)?;
            directory.read_subdirectory_records()?;
        }
        // `check_stored` reads only the records and the snapshot of group 0.
        let other_groups = groups.iter().filter(|group| **group != GROUP_ZERO);
        let other_groups = other_groups.map(|group| (*group, Lsn::ZERO)).collect();
        let mut records =
            wal::read_short_groups(&RealFileSystem, &self.0, &other_groups, usize::MAX)?;
        let mut replica_disks = BTreeMap::new();
        for &group in groups {
            let directory = root.group_directory(group);
            let bootstrap_record = directory.read_bootstrap_record(group, false)?;
            let join_record = JoinRecord::read(&directory)?;
            let limit_result = session_limit::read(&RealFileSystem, &directory.dir);
            limit_result
                .map_err(map_io_error("read", &session_limit::file_path(&directory.dir)))?;
            let members = match (bootstrap_record.founders, join_record) {
                (Founders::Nodes(nodes), _) => Members::new(nodes),
                (_, Some(join_record)) => Members::new(join_record.assumed_members),
                (Founders::InLog, None) => Members::new([owner.node]),
                (Founders::Unknown, None) => continue,
            };
            let Ok(members) = members else { continue };
            stored::check_stored::<A>(&log, [group], &members, options)?;
            let mut records = records.remove(&group).flatten().unwrap_or_default();
            records.retain(|record| record.lsn > bootstrap_record.removed);
            if let Some(history) = stored::replay::<A>(&log, records, &members, options)?
                && let Some(manifest) = history.snapshot
            {
                Backup::in_folder(&directory.dir.join(SNAPSHOTS_DIR), &manifest)?;
            }
            replica_disks.insert(group, super::host::identity(disk, bootstrap_record.removed));
        }
        Ok(Some(IntactDisk { owner, replicas: replica_disks }))
    }
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ReplaceError {
    move |source| ReplaceError::Io { operation, path: path.to_owned(), source }
}

/// Everything below `dir` except `lost+found`, each directory after its contents. `None` if a file
/// is not one of [`BLANK_DIRECTORY_FILES`].
fn blank_contents(dir: &Path) -> io::Result<Option<Vec<PathBuf>>> {
    let mut contents = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name() == LOST_AND_FOUND {
            continue;
        }
        if entry.file_type()?.is_dir() {
            // A damaged subdirectory must not prevent the rename.
            let Ok(Some(nested_contents)) = blank_contents(&entry.path()) else {
                return Ok(None);
            };
            contents.extend(nested_contents);
        } else if !BLANK_DIRECTORY_FILES.iter().any(|name| entry.file_name() == *name) {
            return Ok(None);
        }
        contents.push(entry.path());
    }
    Ok(Some(contents))
}
