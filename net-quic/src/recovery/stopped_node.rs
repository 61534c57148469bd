//! Locks the data directory of a stopped node and reads its log, without modifying either.

use super::{RecoveryError, map_io_error};
use consensus_core::{
    GroupId, Lsn, sharded,
    storage::{
        Recovered,
        founding::Founding,
        wal::{self, FileSystem as _, Inspection, OpenError, RealFileSystem},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{File, TryLockError},
    io,
    path::Path,
};

/// A data directory on which no node can start while this value exists.
pub(super) struct StoppedNode {
    pub(super) log: Inspection,
    _locks: [Option<Lock>; 2],
}

impl StoppedNode {
    /// # Errors
    /// If the directory has no log, a node runs on it, or it belongs to shards.
    pub(super) fn open(dir: &Path) -> Result<Self, RecoveryError> {
        let log = wal::inspect(dir)?;
        if read_bootstrap_record(dir)?.protocol.as_deref() == Some(sharded::NAME) {
            return Err(RecoveryError::Shards(dir.to_owned()));
        }
        // A copied directory may lack the lock file.
        let lock_file = dir.join("lock");
        let lock_result = lock_file
            .exists()
            .then(|| or_lock_read_only(&lock_file, RealFileSystem.lock(&lock_file)));
        let lock_result = lock_result.transpose().map_err(map_io_error("locking", &lock_file))?;
        // A running node also locks the directory itself, in case the file is missing.
        let locks = [lock_result.flatten(), RealFileSystem.lock_dir(dir).ok()];
        if locks.iter().any(|lock_result| matches!(lock_result, Some(None))) {
            let dir = dir.to_owned();
            return Err(OpenError::Locked { dir }.into());
        }
        Ok(Self { log, _locks: locks })
    }

    /// Reads the unreleased records of `groups` in one pass. If the log `is_damaged`, these are the
    /// records before the damage.
    pub(super) fn read_records(
        &self,
        groups: BTreeSet<GroupId>,
        is_damaged: bool,
    ) -> Result<BTreeMap<GroupId, Vec<Recovered>>, OpenError> {
        let (files, dir) = (&RealFileSystem, &self.log.dir);
        if is_damaged {
            return wal::read_damaged_groups(files, dir, groups);
        }
        let last_lsns = groups.into_iter().map(|group| (group, Lsn::ZERO)).collect();
        let records_by_group = wal::read_short_groups(files, dir, &last_lsns, usize::MAX)?;
        let unwrap_records =
            |(group, records): (_, Option<_>)| (group, records.expect("no size limit"));
        Ok(records_by_group.into_iter().map(unwrap_records).collect())
    }
}

/// Reads the `founding` file of a group. Recovery does not depend on it, so it may be missing or
/// corrupt.
pub(super) fn read_bootstrap_record(dir: &Path) -> Result<Founding, OpenError> {
    match Founding::read(&RealFileSystem, dir) {
        Err(OpenError::Damaged(_) | OpenError::Io { .. }) => Ok(Founding::default()),
        bootstrap_record => Ok(bootstrap_record?.unwrap_or_default()),
    }
}

/// If locking failed on a read-only mount, locks the file without opening it for writing: a node on
/// this machine may still write to the disk through another mount. Returns `None` if locking is not
/// possible at all.
fn or_lock_read_only(file: &Path, lock_result: io::Result<Lock>) -> io::Result<Option<Lock>> {
    match lock_result {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let file = File::open(file)?;
            match file.try_lock() {
                Ok(()) => Ok(Some(Some(Box::new(file)))),
                Err(TryLockError::WouldBlock) => Ok(Some(None)),
                Err(TryLockError::Error(_)) => Ok(None),
            }
        }
        lock_result => lock_result.map(Some),
    }
}

/// `None` if another process holds the lock.
type Lock = Option<Box<dyn Send>>;

#[cfg(test)]
mod tests {
    use super::*;

    /// A failing disk should be mounted read-only before it is read.
    #[test]
    fn a_disk_that_is_mounted_read_only_is_locked_without_a_write() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("lock");
        let lock = RealFileSystem.lock(&file).unwrap();
        let lock_after_error = |kind: io::ErrorKind| or_lock_read_only(&file, Err(kind.into()));
        let result = lock_after_error(io::ErrorKind::ReadOnlyFilesystem).unwrap();
        assert!(matches!(result, Some(None)), "a node runs on it");
        drop(lock);
        let result = lock_after_error(io::ErrorKind::ReadOnlyFilesystem).unwrap();
        assert!(matches!(result, Some(Some(_))), "no node does");
        assert!(lock_after_error(io::ErrorKind::PermissionDenied).is_err());
    }
}
