//! Recovers from a survivor whose state machine keeps its state on disk. The survivor's log starts
//! at a checkpoint, so the new cluster's initial snapshot is taken from that state.
//!
//! The sessions are rebuilt from the log entries that the state has applied. Most of these are not
//! known to be committed, because the commit index is rarely written. They are the right entries
//! all the same: a protocol delivers nothing while its disk still holds entries that it has
//! overwritten. Only a damaged log can end before such an overwrite.

use super::{
    HostSurvivor, RecoveryError, Survivor, existing::TempDirectory, failed, found, group_dir,
    seed::SeedData,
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
    fs, io,
    net::SocketAddr,
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};

/// Like [`recover`](super::recover), for a state machine that keeps its state
/// [on disk](StateMachine::make_durable). `state` is the survivor's own state, and is only read.
/// The nodes of the new cluster start with empty states.
///
/// If the state is ahead of the survivor's log, its later commands are recovered too, but all
/// client sessions expire. So they do if the log is [damaged](Survivor::is_damaged), unless the
/// state's last command is known to be committed.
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
    let draft = draft_for(dir)?;
    let seed_data = SeedData {
        group: GROUP,
        ..seed_data::<A, S>(survivor, || Ok(state), &draft)?
    };
    found::<A>(&AtomicBool::new(false), vec![seed_data], dir, addresses)
}

/// Like [`recover_groups`](super::recover_groups), for state machines that keep their state on
/// disk. `open` is called for each [best](HostSurvivor::best) survivor that
/// [needs](Survivor::needs_state) its state, and returns the state of that group on that node. See
/// [`recover_with_state`].
///
/// # Errors
/// [`RecoveryError`], also if `open` fails.
///
/// # Panics
/// If a state machine's snapshot panics.
pub fn recover_groups_with_state<A: LogProtocol, S: StateMachine + 'static>(
    hosts: &[HostSurvivor],
    mut open: impl FnMut(&Survivor) -> io::Result<S>,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let (draft, mut groups) = (draft_for(dir)?, Vec::new());
    for survivor in HostSurvivor::best(hosts)? {
        groups.push(seed_data::<A, S>(&survivor, || open(&survivor), &draft)?);
    }
    found::<A>(&AtomicBool::new(false), groups, dir, addresses)
}

/// The place for the snapshots of the states, next to the new cluster's directory.
fn draft_for(dir: &Path) -> Result<TempDirectory, RecoveryError> {
    match dir.exists() {
        true => Err(RecoveryError::Exists(dir.to_owned())),
        false => Ok(TempDirectory(naming::unfinished(dir))),
    }
}

/// The initial state of a new group. If the survivor's log starts at a checkpoint, replaces that
/// with a snapshot of the state, which is written into `draft`.
fn seed_data<A: LogProtocol, S: StateMachine + 'static>(
    survivor: &Survivor,
    open: impl FnOnce() -> io::Result<S>,
    draft: &TempDirectory,
) -> Result<SeedData, RecoveryError> {
    let mut seed_data = survivor.seed_data()?;
    let checkpoint = seed_data
        .snapshot
        .as_ref()
        .filter(|_| survivor.needs_state());
    let (Some(checkpoint), Some(manifest)) = (checkpoint, seed_data.history.snapshot.clone())
    else {
        return Ok(seed_data);
    };
    let group = survivor.group();
    let state = open().map_err(failed(
        "opening the state of",
        &group_dir(survivor.dir(), group),
    ))?;
    check_owner(survivor, &state)?;
    let history = &mut seed_data.history;
    if survivor.is_damaged() && state.applied() > survivor.committed() {
        // The records behind the damage may have overwritten any uncommitted entry.
        let end = survivor.committed().next();
        let committed = history
            .runs
            .iter()
            .filter_map(|run| run.cut(run.first()..end));
        history.runs = committed.collect();
    }
    let service = replay::<A, S>(survivor, state, checkpoint, history)?;
    let index = service.applied();
    let last_run = history.runs.iter().rfind(|run| run.first() <= index);
    let manifest = Manifest {
        id: SnapshotId(u128::from(index.0)),
        index,
        epoch: last_run.map_or(manifest.epoch, |run| run.epoch()),
        ..manifest
    };

    let directory = draft.0.join(group.0.to_string());
    fs::create_dir_all(&directory).map_err(failed("creating", &directory))?;
    let store = SnapshotStore::open(Arc::new(RealFileSystem), &directory, ClusterId::default())?;
    let manifest = store.keep(&manifest, service.frozen())?;
    seed_data.snapshot = Some(Backup::in_folder(&directory, &manifest)?);

    let later = history.runs.iter();
    let later = later.filter_map(|run| run.cut(index.next()..run.last().next()));
    history.runs = later.collect();
    history.committed = history.committed.max(index);
    history.snapshot = Some(manifest);
    Ok(seed_data)
}

fn wrong_state(survivor: &Survivor, reason: String) -> RecoveryError {
    RecoveryError::WrongState {
        dir: group_dir(survivor.dir(), survivor.group()),
        reason,
    }
}

fn check_owner(survivor: &Survivor, state: &impl StateMachine) -> Result<(), RecoveryError> {
    let (_, disk) = wal::whose(survivor.dir())?;
    let expected = disk_state::owner(survivor.group(), survivor.node(), disk);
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
