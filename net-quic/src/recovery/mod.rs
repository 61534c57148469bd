//! Disaster recovery: bootstraps a new cluster from a [`Backup`], or from the surviving nodes of a
//! cluster that has lost most of its disks. [`found_with`] bootstraps a cluster from external data.
//! For nodes with many groups, use [`restore_groups`] and [`recover_groups`].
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
mod host_survivor;
mod seed;
mod stopped_node;
mod survivor;
mod with_state;

pub use existing::found_with;
pub use host_survivor::HostSurvivor;
pub use survivor::Survivor;
pub use with_state::{recover_groups_with_state, recover_with_state};

use crate::{
    ClusterDir,
    backup::{Backup, GroupsBackup, SnapshotError},
    cluster_dir::ClusterDirError,
    node::GROUP,
};
use consensus_core::{
    DiskId, GroupId, Index, NodeId,
    contract::replicated_log::{Member, Membership},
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

/// The subdirectory of a host's data directory that holds all groups except group 0.
const GROUPS: &str = "groups";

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
        "{} has data of {} more groups, and a new cluster would recover only one: read it \
         with `HostSurvivor`, and call `recover_groups`",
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
    /// The directory belongs to a node with shards.
    ///
    /// Each shard replicates on its own, so a survivor may have one shard's part of a transaction
    /// and lack another's. It cannot complete the transaction, because each shard logs only its own
    /// writes. Nor can it undo or even detect it, because a checkpoint discards the previous values
    /// and the list of participants.
    #[error(
        "{} belongs to a node with shards, and may hold only a part of a transaction: start a \
         majority of the old nodes, or restore a backup",
        .0.display()
    )]
    Shards(PathBuf),
    /// These two survivors belong to different clusters.
    #[error("{} and {} belong to different clusters", .0[0].display(), .0[1].display())]
    DifferentClusters([PathBuf; 2]),
    /// None of the survivors has a group.
    #[error("none of these directories holds a group: restore a backup")]
    NoGroups,
    /// No survivor has an intact replica of this group.
    #[error(
        "none of these directories has an intact state of group {0}: add the directory of another \
         node, or restore a backup"
    )]
    GroupLost(GroupId),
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
    let groups = vec![SeedData::of_backup::<A>(GROUP, backup)];
    found::<A>(stopped, groups, dir, addresses)
}

/// Like [`restore`], for a backup of many groups. Every node of the new cluster gets a replica of
/// every group, under its old ID and with protocol `A`. Start the nodes as
/// [hosts](ClusterDir::start_host), with all of them as each group's initial members.
///
/// # Errors
/// [`RecoveryError`].
pub fn restore_groups<A: Runnable>(
    backup: &GroupsBackup,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    restore_groups_unless::<A>(&AtomicBool::new(false), backup, dir, addresses)
}

/// Like `restore_groups`, but fails with [`RecoveryError::Stopped`] once `stopped` is true, leaving
/// no copy of the data behind.
///
/// # Errors
/// [`RecoveryError`].
pub fn restore_groups_unless<A: Runnable>(
    stopped: &AtomicBool,
    backup: &GroupsBackup,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let groups = backup.groups().iter();
    let groups = groups.map(|(group, backup)| SeedData::of_backup::<A>(*group, backup));
    found::<A>(stopped, groups.collect(), dir, addresses)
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
    let seed_data = SeedData {
        group: GROUP,
        ..survivor.seed_data()?
    };
    found::<A>(stopped, vec![seed_data], dir, addresses)
}

/// Like [`recover`], for nodes with many groups. Each group continues from its own
/// [best](HostSurvivor::best) survivor, so the groups may lose different amounts. The new cluster is
/// laid out as by [`restore_groups`]. For states on disk, use [`recover_groups_with_state`].
///
/// # Errors
/// [`RecoveryError`].
pub fn recover_groups<A: Runnable>(
    hosts: &[HostSurvivor],
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    recover_groups_unless::<A>(&AtomicBool::new(false), hosts, dir, addresses)
}

/// Like `recover_groups`, but fails with [`RecoveryError::Stopped`] once `stopped` is true, leaving
/// no copy of the data behind.
///
/// # Errors
/// [`RecoveryError`].
pub fn recover_groups_unless<A: Runnable>(
    stopped: &AtomicBool,
    hosts: &[HostSurvivor],
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    let best = HostSurvivor::best(hosts)?;
    let groups: Result<_, _> = best.iter().map(Survivor::seed_data).collect();
    found::<A>(stopped, groups?, dir, addresses)
}

fn found<A: Runnable>(
    stopped: &AtomicBool,
    mut groups: Vec<SeedData>,
    dir: &Path,
    addresses: &[SocketAddr],
) -> Result<ClusterDir, RecoveryError> {
    if dir.exists() {
        return Err(RecoveryError::Exists(dir.to_owned()));
    }
    let mut snapshots = groups.iter().filter_map(|group| group.snapshot.as_ref());
    if let Some(checkpoint) = snapshots.find(|found| !found.manifest().id.is_self_contained()) {
        return Err(RecoveryError::NeedsState(checkpoint.file().to_owned()));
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
    for group in &mut groups {
        group.history = std::mem::take(&mut group.history).founded_by(&members);
    }
    let cluster = ClusterDir::at(dir, addresses);
    let is_new = cluster.create(|making| {
        for node in nodes {
            seed::seed::<A>(stopped, &making.data(node), &groups)?;
        }
        Ok::<_, RecoveryError>(())
    })?;
    match is_new {
        true => Ok(cluster),
        false => Err(RecoveryError::Exists(dir.to_owned())),
    }
}

/// The directory of `group` within the data directory `data`.
fn group_dir(data: &Path, group: GroupId) -> PathBuf {
    match group {
        GROUP => data.to_owned(),
        _ => data.join(GROUPS).join(group.0.to_string()),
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
