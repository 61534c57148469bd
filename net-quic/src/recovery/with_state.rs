//! Recovers from a survivor whose state machine keeps its state on disk. The survivor's log starts
//! at a checkpoint, so the new cluster's initial snapshot is taken from that state.

use super::{
    RecoveryError, Survivor, existing::TempDirectory, failed, found, recover, seed::SeedData,
};
use crate::{
    ClusterDir,
    backup::Backup,
    naming,
    node::{GROUP, LogProtocol, disk_state},
};
use consensus_core::{
    ClusterId, StateMachine, Time,
    contract::replicated_log::{Event, History, Manifest, SnapshotId},
    service::{
        Outbox, Service,
        replicated_log::{Limits, LogService},
    },
    storage::{
        snapshots::SnapshotStore,
        wal::{self, RealFileSystem},
    },
};
use std::{
    fs,
    net::SocketAddr,
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};

/// Like [`recover`], for a state machine that keeps its state
/// [on disk](StateMachine::make_durable). `state` is the survivor's own state, and is only read.
/// The nodes of the new cluster start with empty states.
///
/// If the state is ahead of the survivor's log, its later commands are recovered too, but all
/// client sessions expire.
///
/// # Errors
/// [`RecoveryError::WrongState`] if `state` is not the survivor's, or is an old copy.
///
/// # Panics
/// If the state machine's snapshot panics.
pub fn recover_with_state<A: LogProtocol, S: StateMachine + 'static>(
    survivor: &Survivor,
    state: S,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let mut seed_data = survivor.seed_data()?;
    let checkpoint = seed_data.snapshot.filter(|_| survivor.needs_state());
    let (Some(checkpoint), Some(manifest)) = (checkpoint, seed_data.history.snapshot.clone())
    else {
        return recover::<A>(survivor, dir, addresses);
    };
    if dir.exists() {
        return Err(RecoveryError::Exists(dir.to_owned()));
    }
    check_owner(survivor, &state)?;
    let service = replay::<A, S>(survivor, state, checkpoint, &seed_data.history)?;
    let history = &mut seed_data.history;
    let index = service.applied();
    let last_run = history.runs.iter().rfind(|run| run.first() <= index);
    let manifest = Manifest {
        id: SnapshotId(u128::from(index.0)),
        index,
        epoch: last_run.map_or(manifest.epoch, |run| run.epoch()),
        ..manifest
    };

    let draft = TempDirectory(naming::unfinished(dir));
    fs::create_dir_all(&draft.0).map_err(failed("creating", &draft.0))?;
    let store = SnapshotStore::open(Arc::new(RealFileSystem), &draft.0, ClusterId::default())?;
    let manifest = store.keep(&manifest, service.frozen())?;
    let snapshot = Backup::in_folder(&draft.0, &manifest)?;

    let later = history.runs.iter();
    let later = later.filter_map(|run| run.cut(index.next()..run.last().next()));
    history.runs = later.collect();
    history.committed = history.committed.max(index);
    history.snapshot = Some(manifest);
    let seed_data = SeedData {
        snapshot: Some(&snapshot),
        ..seed_data
    };
    found::<A>(&AtomicBool::new(false), seed_data, dir, addresses)
}

fn wrong_state(survivor: &Survivor, reason: String) -> RecoveryError {
    RecoveryError::WrongState {
        dir: survivor.dir().to_owned(),
        reason,
    }
}

fn check_owner(survivor: &Survivor, state: &impl StateMachine) -> Result<(), RecoveryError> {
    let (_, disk) = wal::whose(survivor.dir())?;
    let expected = disk_state::owner(GROUP, survivor.node(), disk);
    match state.on_disk().and_then(|state| state.owner) {
        Some(owner) if owner != expected => {
            let reason = format!("it belongs to {owner}, and this is {expected}");
            Err(wrong_state(survivor, reason))
        }
        _ => Ok(()),
    }
}

/// Rebuilds the sessions as of the state's last command. No command is applied to the state.
fn replay<A: LogProtocol, S: StateMachine + 'static>(
    survivor: &Survivor,
    state: S,
    checkpoint: &Backup,
    history: &History,
) -> Result<LogService<S>, RecoveryError> {
    let applied = state.applied();
    let mut service = LogService::new(survivor.node(), state, Limits::default());
    // The sessions are in the first two chunks.
    let chunks: Vec<_> = checkpoint.chunks()?.take(2).collect::<Result<_, _>>()?;
    let mut out = Outbox::<A>::default();
    if let Err(reason) = service.restore_sessions(chunks.into_iter(), &mut out) {
        let reason = format!("{reason}; the state has applied entries up to {applied}");
        return Err(wrong_state(survivor, reason));
    }
    for run in &history.runs {
        if let Some(run) = run.cut(run.first()..applied.next()) {
            service.event(Time::ZERO, Event::Committed(run), &mut out);
        }
    }
    // A node applies entries that a quorum has stored, even before its own disk has them.
    if applied > service.applied() {
        service.skip_to_state();
    }
    Ok(service)
}
