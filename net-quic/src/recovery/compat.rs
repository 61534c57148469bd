//! The released entry points that [`create_cluster`] and [`bootstrap_with`] replace.

use super::{
    HostSurvivor, RecoveryError, RecoveryOptions, Source, Survivor, bootstrap_with, create_cluster,
};
use crate::{
    ClusterDir,
    backup::{Backup, GroupsBackup},
    node::LogProtocol,
};
use consensus_core::{StateMachine, runtime::Runnable};
use std::{io, net::SocketAddr, path::Path, slice, sync::atomic::AtomicBool};

/// The former name of [`bootstrap_with`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "renamed to `bootstrap_with`")]
pub fn found_with<A: LogProtocol, S: StateMachine + 'static>(
    state: S,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    bootstrap_with::<A, S>(state, dir, addresses)
}

/// [`create_cluster`] from [`Source::Backup`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::Backup`")]
pub fn restore<A: Runnable>(
    backup: &Backup,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let options = RecoveryOptions::default();
    create_cluster::<A>(Source::Backup(backup), dir, addresses, options)
}

/// [`create_cluster`] from [`Source::Backup`], with [`RecoveryOptions::with_cancellation`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::Backup`")]
pub fn restore_unless<A: Runnable>(
    cancelled: &AtomicBool,
    backup: &Backup,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let options = RecoveryOptions::default().with_cancellation(cancelled);
    create_cluster::<A>(Source::Backup(backup), dir, addresses, options)
}

/// [`create_cluster`] from [`Source::GroupsBackup`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::GroupsBackup`")]
pub fn restore_groups<A: Runnable>(
    backup: &GroupsBackup,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let options = RecoveryOptions::default();
    create_cluster::<A>(Source::GroupsBackup(backup), dir, addresses, options)
}

/// [`create_cluster`] from [`Source::GroupsBackup`], with [`RecoveryOptions::with_cancellation`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::GroupsBackup`")]
pub fn restore_groups_unless<A: Runnable>(
    cancelled: &AtomicBool,
    backup: &GroupsBackup,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let options = RecoveryOptions::default().with_cancellation(cancelled);
    create_cluster::<A>(Source::GroupsBackup(backup), dir, addresses, options)
}

/// [`create_cluster`] from [`Source::Survivors`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::Survivors`")]
pub fn recover<A: Runnable>(
    survivor: &Survivor,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let options = RecoveryOptions::default();
    create_cluster::<A>(Source::Survivors(slice::from_ref(survivor)), dir, addresses, options)
}

/// [`create_cluster`] from [`Source::Survivors`], with [`RecoveryOptions::with_cancellation`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::Survivors`")]
pub fn recover_unless<A: Runnable>(
    cancelled: &AtomicBool,
    survivor: &Survivor,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let options = RecoveryOptions::default().with_cancellation(cancelled);
    create_cluster::<A>(Source::Survivors(slice::from_ref(survivor)), dir, addresses, options)
}

/// [`create_cluster`] from [`Source::Hosts`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::Hosts`")]
pub fn recover_groups<A: Runnable>(
    hosts: &[HostSurvivor],
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let options = RecoveryOptions::default();
    create_cluster::<A>(Source::Hosts(hosts), dir, addresses, options)
}

/// [`create_cluster`] from [`Source::Hosts`], with [`RecoveryOptions::with_cancellation`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::Hosts`")]
pub fn recover_groups_unless<A: Runnable>(
    cancelled: &AtomicBool,
    hosts: &[HostSurvivor],
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let options = RecoveryOptions::default().with_cancellation(cancelled);
    create_cluster::<A>(Source::Hosts(hosts), dir, addresses, options)
}

/// [`create_cluster`] from [`Source::Survivors`], with [`RecoveryOptions::with_state`].
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::Survivors`")]
pub fn recover_with_state<A: LogProtocol, S: StateMachine + 'static>(
    survivor: &Survivor,
    state: S,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let mut state = Some(state);
    let options = RecoveryOptions::default().with_state::<A, S>(|_| Ok(state.take()));
    create_cluster::<A>(Source::Survivors(slice::from_ref(survivor)), dir, addresses, options)
}

/// [`create_cluster`] from [`Source::Hosts`], with [`RecoveryOptions::with_state`].
/// `open_state` is called only for the best survivor of each group. It may fail with `NotFound` for one
/// that does not [need](Survivor::needs_state) a state.
///
/// # Errors
/// [`RecoveryError`].
#[doc(hidden)]
#[deprecated(note = "use `create_cluster` with `Source::Hosts`")]
pub fn recover_groups_with_state<A: LogProtocol, S: StateMachine + 'static>(
    hosts: &[HostSurvivor],
    mut open_state: impl FnMut(&Survivor) -> io::Result<S>,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let best_survivors = HostSurvivor::best(hosts)?;
    let options = RecoveryOptions::default().with_state::<A, S>(|survivor| {
        if !best_survivors.iter().any(|best_survivor| {
            (best_survivor.group(), best_survivor.dir()) == (survivor.group(), survivor.dir())
        }) {
            return Ok(None);
        }
        match open_state(survivor) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !survivor.needs_state() => {
                Ok(None)
            }
            open_result => open_result.map(Some),
        }
    });
    create_cluster::<A>(Source::Hosts(hosts), dir, addresses, options)
}
