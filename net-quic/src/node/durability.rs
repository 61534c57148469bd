//! Durability: what of a node survives a crash.

use super::{StartError, draw};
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
    /// Everything acknowledged: a write-ahead log, synced before anything that rests on it leaves.
    Fsync {
        /// Its folder, formatted by [`init`](super::init).
        dir: PathBuf,
        /// How it behaves.
        options: wal::Options,
    },
    /// Nothing. A node that comes back has forgotten its promises and may break agreement: for
    /// measurements, and where no node ever comes back under its old number.
    Memory,
}

impl Durability {
    /// A write-ahead log in `dir` with default options.
    #[must_use]
    pub fn fsync(dir: impl Into<PathBuf>) -> Self {
        Self::Fsync {
            dir: dir.into(),
            options: wal::Options::default(),
        }
    }

    /// As many bytes of commands between two snapshots as are `wanted`, or fewer where the whole file system
    /// under the folder is small: the log grows by so much before any of its room is given back.
    #[must_use]
    pub fn snapshot_bytes(&self, wanted: usize) -> usize {
        let Self::Fsync { dir, .. } = self else {
            return wanted;
        };
        let capacity = platform::files().capacity(dir).ok().flatten();
        let share = capacity.map(|bytes| usize::try_from(bytes / 32).unwrap_or(usize::MAX));
        share.map_or(wanted, |share| wanted.min(share))
    }
}

/// A disk and what was on it.
pub(super) struct Opened {
    pub(super) disk: SharedDisk,
    pub(super) boot: Boot,
    pub(super) disk_id: DiskId,
    /// The records of each group that were not released.
    pub(super) records: BTreeMap<GroupId, GroupRecords>,
    /// The newest record of each group.
    pub(super) lasts: BTreeMap<GroupId, Lsn>,
    pub(super) report: wal::Report,
}

impl Opened {
    /// Whether no group has ever written a record.
    pub(super) fn is_blank(&self) -> bool {
        self.lasts.values().all(|last| *last == Lsn::ZERO)
    }
}

/// The folder of snapshots in that of the log.
pub(crate) const SNAPSHOTS: &str = "snapshots";

pub(super) async fn open(
    (durability, files): (Durability, Arc<dyn FileSystem>),
    identity: wal::Identity,
) -> Result<Opened, StartError> {
    let reports = SharedReports::default();
    let Durability::Fsync { dir, options } = durability else {
        // Later than that of every earlier start, as far as the wall clock goes: there is nothing
        // else to distinguish two of them.
        let since = platform::wall_clock()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        return Ok(Opened {
            disk: SharedDisk::new(MemoryDisk::new(reports.completion()), reports),
            boot: Boot(since.as_secs() as u32),
            disk_id: DiskId(u128::from(draw()?) << 64 | u128::from(draw()?)),
            records: BTreeMap::new(),
            lasts: BTreeMap::new(),
            report: wal::Report::default(),
        });
    };
    // Reads the whole log: not on a thread that other tasks need.
    let completion = reports.completion();
    let (opened, records) = waiting(move || {
        let bytes_max = Eviction::BYTES_DEFAULT;
        let opened = Wal::open_within(files, &dir, identity, options, completion, bytes_max)?;
        Ok(opened)
    })
    .await?;
    let lasts = opened.groups().collect();
    Ok(Opened {
        disk: SharedDisk::new(opened.wal, reports),
        boot: opened.boot,
        disk_id: opened.disk,
        records,
        lasts,
        report: opened.report,
    })
}

/// Runs work of a start that waits for the disk.
pub(super) async fn waiting<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    // Tokio need not be compiled for each kind of work.
    let work: Box<dyn FnOnce() -> Result<T, StartError> + Send> = Box::new(work);
    let done = platform::spawn_blocking(work).await;
    done.map_err(io::Error::other)?
}
