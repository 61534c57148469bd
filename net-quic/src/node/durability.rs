//! Opens a node's storage, either a write-ahead log or memory.

use super::{StartError, directory::DataDirectory, old_copy::LineageStore, random_u64};
use crate::transport::tenancy::Tenancy;
use consensus_core::platform;
use consensus_core::{
    Boot, DiskId, GroupId, Lsn,
    log::Eviction,
    runtime::{SharedDisk, SharedReports},
    storage::{
        GroupRecords, MemoryDisk,
        wal::{self, FileSystem, Wal},
    },
};
use std::{collections::BTreeMap, io, path::PathBuf, sync::Arc, time::SystemTime};

/// What survives a crash of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Durability {
    /// Everything acknowledged survives. The write-ahead log is synced before any message or
    /// response that depends on it is sent.
    Fsync {
        /// The data directory, formatted by [`init`](super::init).
        dir: PathBuf,
        /// Options of the log.
        options: wal::Options,
    },
    /// Nothing survives. A restarted node has forgotten its promises and may violate agreement. Use
    /// it only for benchmarks, or if no node ever restarts under its old ID.
    Memory,
}

impl Durability {
    /// A write-ahead log in `dir` with default options.
    #[must_use]
    pub fn fsync(dir: impl Into<PathBuf>) -> Self {
        Self::Fsync { dir: dir.into(), options: wal::Options::default() }
    }

    /// The number of command bytes between snapshots: `requested_bytes`, capped at 1/32 of the file system's
    /// capacity. The log grows by this much before any space is reclaimed.
    #[must_use]
    pub fn snapshot_bytes(&self, requested_bytes: usize) -> usize {
        let Self::Fsync { dir, .. } = self else {
            return requested_bytes;
        };
        let capacity = platform::files().capacity(dir).ok().flatten();
        let capacity_share =
            capacity.map(|bytes| usize::try_from(bytes / 32).unwrap_or(usize::MAX));
        capacity_share.map_or(requested_bytes, |capacity_share| requested_bytes.min(capacity_share))
    }
}

/// An open disk and its recovered records.
pub(super) struct OpenedStorage {
    pub(super) disk: SharedDisk,
    pub(super) boot: Boot,
    pub(super) disk_id: DiskId,
    /// The records of each group that were not released.
    pub(super) records: BTreeMap<GroupId, GroupRecords>,
    /// The last LSN of each group.
    pub(super) last_lsns: BTreeMap<GroupId, Lsn>,
    pub(super) report: wal::Report,
    /// `None` in memory.
    pub(super) lineage: Option<Arc<LineageStore>>,
}

impl OpenedStorage {
    /// The groups that have ever written a record.
    pub(super) fn logged_groups(&self) -> Vec<GroupId> {
        let logged_entries = self.last_lsns.iter().filter(|(_, last_lsn)| **last_lsn > Lsn::ZERO);
        logged_entries.map(|(group, _)| *group).collect()
    }
}

/// The subdirectory of the data directory that holds snapshots.
pub(crate) const SNAPSHOTS_DIR: &str = "snapshots";

/// A longer log is replayed from the disk. Most of its records may be obsolete, and keeping them would
/// take more memory than the node needs while it runs.
const SCANNED_RECORD_BYTES_MAX: usize = 4 << 20;

pub(super) async fn open(
    (durability, files): (Durability, Arc<dyn FileSystem>),
    identity: wal::Identity,
    tenancy: Tenancy,
) -> Result<OpenedStorage, StartError> {
    let reports = SharedReports::default();
    let Durability::Fsync { dir, options } = durability else {
        // Without a disk, only the wall clock can order this start after earlier ones.
        let since_epoch =
            platform::wall_clock().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        return Ok(OpenedStorage {
            disk: SharedDisk::new(MemoryDisk::new(reports.completion()), reports),
            boot: Boot(since_epoch.as_secs() as u32),
            disk_id: DiskId(u128::from(random_u64()?) << 64 | u128::from(random_u64()?)),
            records: BTreeMap::new(),
            last_lsns: BTreeMap::new(),
            report: wal::Report::default(),
            lineage: None,
        });
    };
    // Opening reads the whole log, so keep it off the runtime's worker threads.
    let log_reports = reports.clone();
    let (opened_wal, records, lineage) = run_blocking(move || {
        let directory = DataDirectory { files: Arc::clone(&files), dir: dir.clone() };
        let lineage = LineageStore::new(directory, log_reports)?;
        // Reading a log again costs little, unless each of many groups does so.
        let log_memory_bytes = match tenancy {
            Tenancy::Dedicated => SCANNED_RECORD_BYTES_MAX,
            Tenancy::Shared => Eviction::BYTES_DEFAULT,
        };
        let completion = lineage.completion();
        let (opened_wal, records) =
            Wal::open_within(files, &dir, identity, options, completion, log_memory_bytes)?;
        lineage.record_start(&opened_wal)?;
        Ok((opened_wal, records, lineage))
    })
    .await?;
    let last_lsns = opened_wal.groups().collect();
    Ok(OpenedStorage {
        disk: SharedDisk::new(opened_wal.wal, reports),
        boot: opened_wal.boot,
        disk_id: opened_wal.disk,
        records,
        last_lsns,
        report: opened_wal.report,
        lineage: Some(lineage),
    })
}

/// Runs disk I/O of a start on the blocking pool.
pub(super) async fn run_blocking<T: Send + 'static>(
    blocking_io: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    // Box the closure, so that tokio's task code is not instantiated for each caller.
    let blocking_io: Box<dyn FnOnce() -> Result<T, StartError> + Send> = Box::new(blocking_io);
    let result = platform::spawn_blocking(blocking_io).await;
    result.map_err(io::Error::other)?
}
