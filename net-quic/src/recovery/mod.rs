//! Disaster recovery: [`create_cluster`] bootstraps a new cluster from a backup, or from the
//! surviving nodes of a cluster that has lost disks. [`bootstrap_with`] bootstraps a cluster from
//! external data.
//!
//! Recovery always creates a new cluster with its own CA, certificates and disks. It inherits no
//! votes or promises, and old nodes that come back cannot connect to it. State and sessions are
//! preserved, so a call that a client retries is still executed only once.
//!
//! ```no_run
//! # fn run<A: consensus_core::runtime::Runnable>() -> Result<(), Box<dyn std::error::Error>> {
//! use net_quic::{backup::Backup, recovery::{self, RecoveryOptions, Source, Survivor}};
//!
//! let addresses = ["10.0.0.1:7000".parse()?, "10.0.0.2:7000".parse()?, "10.0.0.3:7000".parse()?];
//! let backup = Backup::verify("monday.backup".as_ref())?;
//! let (source, options) = (Source::Backup(&backup), RecoveryOptions::default());
//! let cluster = recovery::create_cluster::<A>(source, "restored".as_ref(), &addresses, options)?;
//!
//! // Or from the data directories of the surviving nodes:
//! let survivors = [Survivor::read::<A>("data-1".as_ref())?, Survivor::read::<A>("data-4".as_ref())?];
//! let (source, options) = (Source::Survivors(&survivors), RecoveryOptions::default());
//! let cluster = recovery::create_cluster::<A>(source, "recovered".as_ref(), &addresses, options)?;
//! # Ok(())
//! # }
//! ```

mod compat;
mod create;
mod existing;
mod host_survivor;
mod old_copies;
mod registers;
mod seed;
mod stopped_node;
mod survivor;
mod with_state;

#[allow(deprecated)]
pub use compat::{
    found_with, recover, recover_groups, recover_groups_unless, recover_groups_with_state,
    recover_unless, recover_with_state, restore, restore_groups, restore_groups_unless,
    restore_unless,
};
pub use create::{RecoveryOptions, Source, create_cluster};
pub use existing::bootstrap_with;
pub use host_survivor::HostSurvivor;
pub use old_copies::find_old_copies;
pub use registers::RegisterSurvivors;
pub use survivor::Survivor;

use crate::{backup::SnapshotError, cluster_dir::ClusterDirError, node::GROUP_ZERO};
use consensus_core::{GroupId, Index, storage::wal::OpenError};
use std::{
    io,
    path::{Path, PathBuf},
};

/// The subdirectory of a host's data directory that holds all groups except group 0.
const GROUPS_DIR: &str = "groups";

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
         with `HostSurvivor`, and recover from `Source::Hosts`",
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
         of its group, and create the new cluster from it with `create_cluster`"
    )]
    HasLog(Index),
    /// The snapshot is not self-contained, such as a checkpoint; see [`RecoveryOptions::with_state`].
    #[error(
        "{} is valid only with the state that the application keeps on disk. Recover \
         with the application's program, through `RecoveryOptions::with_state`, or restore a backup",
        .0.display()
    )]
    NeedsState(PathBuf),
    /// The state given to [`RecoveryOptions::with_state`] does not match the survivor's log.
    #[error("the state does not match the log in {}: {reason}; use that node's current state", dir.display())]
    WrongState {
        /// The survivor's data directory.
        dir: PathBuf,
        /// The mismatch.
        reason: String,
    },
    /// The caller cancelled the recovery; see [`RecoveryOptions::with_cancellation`].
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
        "{} belongs to a node with shards, and may hold only a part of a transaction: restore a \
         backup. Nothing else helps, unless a majority of the nodes can start on their newest \
         directories",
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
    /// The surviving acceptors are not known to include a phase 1 quorum.
    #[error(
        "these directories are not known to be a phase 1 quorum, so acknowledged writes may be \
         lost: add the directories of more nodes, or use `RecoveryOptions::without_quorum`"
    )]
    NoQuorum,
    /// Each of these two survivors proves that the other is an old copy, as after a restore drill.
    #[error(
        "{} and {} each take the other for an old copy, so two copies of the cluster have run: pass \
         only the directories of the one that served the clients",
        .0[0].display(),
        .0[1].display()
    )]
    ConflictingHistories([PathBuf; 2]),
    /// These two survivors have formed quorums with different copies of one node's data directory.
    #[error(
        "{} and {} have different histories, because one of them has written on or with an old copy \
         of node {node}. Each may hold acknowledged writes that the other lacks: pass only the \
         directories of the history to keep (docs/operating/old-copy.md)",
        dirs[0].display(),
        dirs[1].display()
    )]
    ForkedHistories {
        /// The two data directories.
        dirs: [PathBuf; 2],
        /// The node whose directory was copied.
        node: consensus_core::NodeId,
    },
}

/// The directory of `group` within the data directory `data_dir`.
fn group_dir(data_dir: &Path, group: GroupId) -> PathBuf {
    match group {
        GROUP_ZERO => data_dir.to_owned(),
        _ => data_dir.join(GROUPS_DIR).join(group.0.to_string()),
    }
}

fn map_io_error(operation: &'static str, file: &Path) -> impl FnOnce(io::Error) -> RecoveryError {
    let file = file.to_owned();
    move |source| RecoveryError::Io { operation, file, source }
}
