//! Writes the initial snapshots and log into a formatted data directory.

use super::{GROUPS_DIR, RecoveryError, group_dir, map_io_error};
use crate::{
    atomic_rename,
    backup::Backup,
    node::{GROUP_ZERO, SNAPSHOTS_DIR, application, disk_state, session_limit},
};
use bytes::Bytes;
use consensus_core::{
    ClusterId, GroupId, Lsn, Wire as _,
    contract::replicated_log::History,
    runtime::Runnable,
    service::replicated_log::application_of_snapshot,
    storage::{
        Append, Completion, Disk as _, DiskFailure,
        founding::Founding,
        snapshots::{SnapshotError, SnapshotStore},
        wal::{self, FileSystem as _, RealFileSystem, Wal},
    },
};
use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Bytes of records per WAL append.
const BATCH_BYTES: usize = 8 << 20;

/// The initial state of a new group.
pub(super) struct SeedData {
    pub(super) group: GroupId,
    pub(super) history: History,
    pub(super) snapshot: Option<Backup>,
    /// The old group's initial session limit, if its nodes recorded it. A snapshot also contains
    /// it.
    pub(super) sessions_max: Option<usize>,
    /// The encoded records of a register protocol, which has no `history`.
    pub(super) register_records: Option<Vec<Bytes>>,
    /// The application, if the old data directory records it. A snapshot also contains it.
    pub(super) application: Option<String>,
}

impl SeedData {
    pub(super) fn of_backup<A: Runnable>(group: GroupId, backup: &Backup) -> Self {
        let mut manifest = backup.manifest().clone();
        manifest.epoch = A::own_epoch(manifest.epoch);
        Self {
            group,
            history: History::of_snapshot(manifest),
            snapshot: Some(backup.clone()),
            sessions_max: None,
            register_records: None,
            application: None,
        }
    }

    /// `None` for the data of a release before 0.1.3.
    fn application(&self) -> Result<Option<String>, SnapshotError> {
        let (None, Some(snapshot)) = (&self.application, &self.snapshot) else {
            return Ok(self.application.clone());
        };
        let first_chunk = snapshot.chunks()?.next().transpose()?;
        Ok(first_chunk.and_then(application_of_snapshot))
    }
}

/// Writes `group_seeds` into `data_dir`, a directory of a new [`ClusterDir`](crate::ClusterDir) on which no
/// node has run. Returns early once `cancelled` is true.
pub(super) fn seed_directory<A: Runnable>(
    cancelled: &AtomicBool,
    data_dir: &Path,
    group_seeds: &[SeedData],
) -> Result<(), RecoveryError> {
    let files = RealFileSystem;
    let (identity, _) = wal::whose(data_dir)?;
    // The file names the initial members and their disks, which are the same for every group.
    let mut bootstrap_record = Founding::read(&files, data_dir)?.unwrap_or_default();
    bootstrap_record.protocol = Some(A::NAME.to_owned());
    let progress = WalProgress::default();
    let mut opened_wal = Wal::open(data_dir, identity, wal::Options::default(), progress.clone())?;
    let mut last_lsns = Vec::new();
    for seed_data in group_seeds {
        let (group, dir) = (seed_data.group, group_dir(data_dir, seed_data.group));
        if group != GROUP_ZERO {
            for dir in [&data_dir.join(GROUPS_DIR), &dir] {
                let create_result =
                    files.create_dir(dir).and_then(|()| atomic_rename::sync_parent_dir(dir));
                create_result.map_err(map_io_error("creating", dir))?;
            }
        }
        let history = copy_snapshot(cancelled, &dir, identity.cluster, seed_data)?;
        let mut batch = Append::new(group, opened_wal.durable(group).next());
        let mut push_record = |encode: &dyn Fn(&mut Vec<u8>)| {
            if batch.bytes.len() >= BATCH_BYTES {
                let next_batch = Append::new(group, batch.last().next());
                opened_wal.wal.append(into_forced(std::mem::replace(&mut batch, next_batch)));
            }
            batch.push(encode);
        };
        if let Some(records) = &seed_data.register_records {
            for record in records {
                push_record(&|out| out.extend_from_slice(record));
            }
        } else {
            for record in A::founded_on(&history).ok_or(RecoveryError::NoLog(A::NAME))? {
                push_record(&|out| record.encode(out));
            }
        }
        last_lsns.push((group, batch.last()));
        opened_wal.wal.append(into_forced(batch));
        if let Some(sessions_max) = seed_data.sessions_max {
            let write_result = session_limit::write(&files, &dir, sessions_max);
            write_result.map_err(map_io_error("writing the session limit into", &dir))?;
        }
        if let Some(application_name) = seed_data.application()? {
            let write_result =
                application::record(&dir, &application_name).map_err(io::Error::other);
            write_result.map_err(map_io_error("recording the application in", &dir))?;
        }
        if seed_data.register_records.is_none() {
            let mark_result = disk_state::mark_unstarted(&files, &dir);
            mark_result.map_err(map_io_error("marking as new", &dir))?;
        }
        let write_result = bootstrap_record.write(&files, &dir);
        write_result.map_err(map_io_error("writing the initial members into", &dir))?;
    }
    // Dropping the WAL writes and syncs pending appends.
    drop(opened_wal);
    let status = progress.0.lock().unwrap_or_else(PoisonError::into_inner);
    let is_durable = |(group, last_lsn): &(GroupId, Lsn)| {
        status.durable_lsns.get(group).unwrap_or(&Lsn::ZERO) >= last_lsn
    };
    match &status.failure {
        None if last_lsns.iter().all(is_durable) => Ok(()),
        failure => {
            let reason = failure.clone().unwrap_or("the disk is full".to_owned());
            Err(map_io_error("writing the log in", data_dir)(io::Error::other(reason)))
        }
    }
}

/// Copies the group's snapshot, if it has one, into its directory `dir`. Returns the history that
/// refers to the copy.
fn copy_snapshot(
    cancelled: &AtomicBool,
    dir: &Path,
    cluster: ClusterId,
    seed_data: &SeedData,
) -> Result<History, RecoveryError> {
    let mut history = seed_data.history.clone();
    if let (Some(manifest), Some(backup)) = (&mut history.snapshot, &seed_data.snapshot) {
        let store =
            SnapshotStore::open(Arc::new(RealFileSystem), &dir.join(SNAPSHOTS_DIR), cluster)?;
        let mut damage = None::<SnapshotError>;
        let chunks = backup.chunks()?;
        let chunks = chunks.take_while(|_| !cancelled.load(Relaxed));
        let chunks = chunks.map_while(|chunk| chunk.map_err(|error| damage = Some(error)).ok());
        let saved_manifest = store.keep(manifest, chunks)?;
        if let Some(damage) = damage {
            return Err(damage.into());
        }
        *manifest = saved_manifest;
    }
    // This also catches a snapshot that was truncated by the cancellation above.
    match cancelled.load(Relaxed) {
        true => Err(RecoveryError::Stopped),
        false => Ok(history),
    }
}

fn into_forced(append: Append) -> Append {
    Append { forced: true, ..append }
}

/// Collects the WAL's completion reports.
#[derive(Clone, Default)]
struct WalProgress(Arc<Mutex<WalStatus>>);

#[derive(Default)]
struct WalStatus {
    durable_lsns: BTreeMap<GroupId, Lsn>,
    failure: Option<String>,
}

impl Completion for WalProgress {
    fn durable(&self, group: GroupId, lsn: Lsn) {
        let mut status = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let durable_lsn = status.durable_lsns.entry(group).or_default();
        *durable_lsn = lsn.max(*durable_lsn);
    }

    fn failed(&self, failure: DiskFailure) {
        let mut status = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        status.failure = Some(failure.to_string());
    }

    fn full(&self, _: bool) {}
}
