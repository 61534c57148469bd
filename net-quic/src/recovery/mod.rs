//! Disaster recovery: bootstraps a new cluster from a [`Backup`], or from the surviving nodes of a
//! cluster that has lost most of its disks. [`found_with`] bootstraps a cluster from external data.
//!
//! Recovery always creates a new cluster with its own CA, certificates and disks. It inherits no
//! votes or promises, and old nodes that come back cannot connect to it. State and sessions are
//! preserved, so a call that a client retries is still executed only once.
//!
//! ```no_run
//! # fn run<A: consensus_core::runtime::Runnable>() -> Result<(), Box<dyn std::error::Error>> {
//! use net_quic::{backup::Backup, recovery::{self, Survivor}};
//!
//! let addresses = ["10.0.0.1:7000".parse()?, "10.0.0.2:7000".parse()?, "10.0.0.3:7000".parse()?];
//! let backup = Backup::verify("monday.backup".as_ref())?;
//! let cluster = recovery::restore::<A>(&backup, "restored".as_ref(), &addresses)?;
//!
//! // Or from the data directories of the surviving nodes:
//! let mut survivors = [Survivor::read::<A>("data-1".as_ref())?, Survivor::read::<A>("data-4".as_ref())?];
//! Survivor::share_session_limit(&mut survivors);
//! if let Some(best) = Survivor::best(&survivors) {
//!     println!("{best}");
//!     let cluster = recovery::recover::<A>(best, "recovered".as_ref(), &addresses)?;
//! }
//! # Ok(())
//! # }
//! ```

mod existing;
mod seed;
mod survivor;
mod with_state;

pub use existing::found_with;
pub use survivor::Survivor;
pub use with_state::recover_with_state;

use crate::{
    ClusterDir,
    backup::{Backup, SnapshotError},
    cluster_dir::ClusterDirError,
};
use consensus_core::{
    DiskId, GroupId, Index, NodeId,
    contract::replicated_log::{History, Member, Membership},
    runtime::Runnable,
    storage::wal::OpenError,
};
use seed::SeedData;
use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
};

/// Why recovery failed. No cluster was created, and the old one is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The new cluster's directory already exists.
    #[error("{} exists: a new cluster needs a new directory", .0.display())]
    Exists(PathBuf),
    /// This protocol keeps no replicated log.
    #[error("{0} keeps no replicated log, so there is nothing to recover from")]
    NoLog(&'static str),
    /// The new cluster's directory cannot be created.
    #[error(transparent)]
    Cluster(#[from] ClusterDirError),
    /// A log cannot be read or opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The backup, or the snapshot that a survivor's log starts from, is incomplete or corrupt.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The directory belongs to another protocol.
    #[error("{} belongs to a node of {found}, not of {expected}", dir.display())]
    OtherProtocol {
        /// The directory.
        dir: PathBuf,
        /// The directory's protocol.
        found: String,
        /// The expected protocol.
        expected: &'static str,
    },
    /// The directory belongs to a node with several groups. A new cluster would recover only one of
    /// them.
    #[error(
        "{} has data of {} more groups, and a new cluster would recover only one: restore each \
         from its backup",
        dir.display(),
        groups.len()
    )]
    MoreGroups {
        /// The directory.
        dir: PathBuf,
        /// The groups besides group 0.
        groups: Vec<GroupId>,
    },
    /// The protocol cannot interpret a survivor's records.
    #[error("the log in {} cannot be understood: {reason}", dir.display())]
    Records {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The state has already applied entries of another log. It would mistake the new log's
    /// commands for ones that it has applied.
    #[error(
        "the state has applied a log up to entry {0}, so it cannot seed a new log: take a backup \
         of its group, and create the new cluster with `restore`"
    )]
    HasLog(Index),
    /// The snapshot is not self-contained, such as a checkpoint; see [`recover_with_state`].
    #[error(
        "{} is valid only with the state that the application keeps on disk. Recover \
         with the application's program, through `recovery::recover_with_state`, or restore a backup",
        .0.display()
    )]
    NeedsState(PathBuf),
    /// The state given to [`recover_with_state`] does not match the survivor's log.
    #[error("the state does not match the log in {}: {reason}; use that node's current state", dir.display())]
    WrongState {
        /// The survivor's data directory.
        dir: PathBuf,
        /// The mismatch.
        reason: String,
    },
    /// The caller cancelled the recovery; see [`restore_unless`].
    #[error("stopped: no cluster was created")]
    Stopped,
    /// An I/O operation failed.
    #[error("{operation} {} failed: {source}", file.display())]
    Io {
        /// The operation.
        operation: &'static str,
        /// The file.
        file: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// Creates a cluster of nodes at `addresses` from a backup, in a directory that does not exist yet.
/// The new cluster may have any number of nodes and use either log protocol, regardless of the old
/// cluster.
///
/// # Errors
/// [`RecoveryError`].
pub fn restore<A: Runnable>(
    backup: &Backup,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    restore_unless::<A>(&AtomicBool::new(false), backup, dir, addresses)
}

/// Like `restore`, but fails with [`RecoveryError::Stopped`] once `stopped` is true, leaving no
/// copy of the data behind.
///
/// # Errors
/// [`RecoveryError`].
pub fn restore_unless<A: Runnable>(
    stopped: &AtomicBool,
    backup: &Backup,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let mut manifest = backup.manifest().clone();
    manifest.epoch = A::own_epoch(manifest.epoch);
    let history = History::of_snapshot(manifest);
    let seed_data = SeedData {
        history,
        snapshot: Some(backup),
        sessions_max: None,
    };
    found::<A>(stopped, seed_data, dir, addresses)
}

/// Creates a cluster of nodes at `addresses` from all of a survivor's entries, whether known to be
/// committed or not, in a directory that does not exist yet. Entries that the survivor never
/// received are lost; see [`Survivor`]. For a state on disk, use [`recover_with_state`].
///
/// # Errors
/// [`RecoveryError`].
pub fn recover<A: Runnable>(
    survivor: &Survivor,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    recover_unless::<A>(&AtomicBool::new(false), survivor, dir, addresses)
}

/// Like `recover`, but fails with [`RecoveryError::Stopped`] once `stopped` is true, leaving no
/// copy of the data behind.
///
/// # Errors
/// [`RecoveryError`].
pub fn recover_unless<A: Runnable>(
    stopped: &AtomicBool,
    survivor: &Survivor,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    found::<A>(stopped, survivor.seed_data()?, dir, addresses)
}

fn found<A: Runnable>(
    stopped: &AtomicBool,
    mut seed_data: SeedData<'_>,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    if dir.exists() {
        return Err(RecoveryError::Exists(dir.to_owned()));
    }
    if let Some(snapshot) = seed_data.snapshot
        && !snapshot.manifest().id.is_self_contained()
    {
        return Err(RecoveryError::NeedsState(snapshot.file().to_owned()));
    }
    let member = |node| Member {
        node,
        disk: DiskId::default(),
        context: bytes::Bytes::new(),
    };
    let nodes = (1..).map(NodeId).take(addresses.len());
    let members = Membership {
        voters: nodes.clone().map(member).collect(),
        ..Membership::default()
    };
    seed_data.history = seed_data.history.founded_by(&members);
    let cluster = ClusterDir::at(dir, addresses);
    let is_new = cluster.create(|making| {
        for node in nodes {
            seed::seed::<A>(stopped, &making.data(node), &members, &seed_data)?;
        }
        Ok::<_, RecoveryError>(())
    })?;
    match is_new {
        true => Ok(cluster),
        false => Err(RecoveryError::Exists(dir.to_owned())),
    }
}

fn failed(operation: &'static str, file: &Path) -> impl FnOnce(io::Error) -> RecoveryError {
    let file = file.to_owned();
    move |source| RecoveryError::Io {
        operation,
        file,
        source,
    }
}
