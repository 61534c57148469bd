//! Writes the initial snapshot and log into a formatted data directory.

use super::{RecoveryError, failed};
use crate::{
    backup::Backup,
    node::{GROUP, session_limit},
};
use consensus_core::{
    Lsn, Wire as _,
    contract::replicated_log::{History, Membership},
    runtime::Runnable,
    storage::{
        Append, Completion, Disk as _, DiskFailure,
        founding::{Founders, Founding},
        snapshots::{SnapshotError, SnapshotStore},
        wal::{self, RealFileSystem, Wal},
    },
};
use std::{
    io,
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Bytes of records per WAL append.
const BATCH: usize = 8 << 20;

/// The initial state of a new cluster.
pub(super) struct SeedData<'a> {
    pub(super) history: History,
    pub(super) snapshot: Option<&'a Backup>,
    /// The old group's initial session limit, if its nodes recorded it. A snapshot also contains
    /// it.
    pub(super) sessions_max: Option<usize>,
}

/// Writes `seed_data` into `data`, a formatted directory on which no node has run. Returns early
/// once `stopped` is true.
pub(super) fn seed<A: Runnable>(
    stopped: &AtomicBool,
    data: &Path,
    members: &Membership,
    seed_data: &SeedData<'_>,
) -> Result<(), RecoveryError> {
    let mut history = seed_data.history.clone();
    let (identity, _) = wal::whose(data)?;
    if let (Some(manifest), Some(backup)) = (&mut history.snapshot, seed_data.snapshot) {
        let directory = data.join(crate::node::SNAPSHOTS);
        let store = SnapshotStore::open(Arc::new(RealFileSystem), &directory, identity.cluster)?;
        let mut damage = None::<SnapshotError>;
        let chunks = backup.chunks()?;
        let chunks = chunks.take_while(|_| !stopped.load(Relaxed));
        let chunks = chunks.map_while(|chunk| chunk.map_err(|error| damage = Some(error)).ok());
        let kept = store.keep(manifest, chunks)?;
        if let Some(damage) = damage {
            return Err(damage.into());
        }
        *manifest = kept;
    }
    // This also catches a snapshot that was truncated by the cancellation above.
    if stopped.load(Relaxed) {
        return Err(RecoveryError::Stopped);
    }
    let records = A::founded_on(&history).ok_or(RecoveryError::NoLog(A::NAME))?;
    write::<A>(data, identity, &records)?;
    let files = RealFileSystem;
    if let Some(sessions_max) = seed_data.sessions_max {
        let written = session_limit::write(&files, data, sessions_max);
        written.map_err(failed("writing the session limit into", data))?;
    }
    let marked = crate::node::disk_state::mark_unstarted(&files, data);
    marked.map_err(failed("marking as new", data))?;
    let mut founding = Founding::read(&files, data)?.unwrap_or_default();
    founding.protocol = Some(A::NAME.to_owned());
    let founders = members.voters.iter().map(|member| member.node);
    founding.founders = Founders::Nodes(founders.collect());
    founding
        .write(&files, data)
        .map_err(failed("writing the initial members into", data))
}

fn write<A: Runnable>(
    data: &Path,
    identity: wal::Identity,
    records: &[A::Record],
) -> Result<(), RecoveryError> {
    let progress = Progress::default();
    let mut opened = Wal::open(data, identity, wal::Options::default(), progress.clone())?;
    let mut batch = Append::new(GROUP, opened.durable(GROUP).next());
    for record in records {
        batch.push(|out| record.encode(out));
        if batch.bytes.len() >= BATCH {
            let next = Append::new(GROUP, batch.last().next());
            opened
                .wal
                .append(forced(std::mem::replace(&mut batch, next)));
        }
    }
    let last = batch.last();
    opened.wal.append(forced(batch));
    // Dropping the WAL writes and syncs pending appends.
    drop(opened);
    let progress = progress.0.lock().unwrap_or_else(PoisonError::into_inner);
    match &progress.failure {
        None if progress.durable >= last => Ok(()),
        failure => {
            let why = failure.clone().unwrap_or("the disk is full".to_owned());
            Err(failed("writing the log in", data)(io::Error::other(why)))
        }
    }
}

fn forced(append: Append) -> Append {
    Append {
        forced: true,
        ..append
    }
}

/// Collects the WAL's completion reports.
#[derive(Clone, Default)]
struct Progress(Arc<Mutex<WalStatus>>);

#[derive(Default)]
struct WalStatus {
    durable: Lsn,
    failure: Option<String>,
}

impl Completion for Progress {
    fn durable(&self, _: consensus_core::GroupId, lsn: Lsn) {
        let mut status = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        status.durable = status.durable.max(lsn);
    }

    fn failed(&self, failure: DiskFailure) {
        let mut status = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        status.failure = Some(failure.to_string());
    }

    fn full(&self, _: bool) {}
}
