//! Errors of starting a node. Each message names a remedy.

use crate::NetError;
use consensus_core::{
    DiskId, GroupId, NodeId, QuorumError,
    runtime::NodeError,
    storage::{snapshots::SnapshotError, wal::OpenError},
};
use std::{io, path::PathBuf};

/// Why a node did not start. It has sent no messages.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The node is neither an initial member nor joining a replicated log, or it has no address, or
    /// the member list is invalid.
    #[error(
        "node {node} cannot be one of these members: list the group's initial members, the same \
         at every start. A node that is added later joins instead (`ClusterDir::join`, \
         `Settings::joins`; on a host `ReplicaSettings::joining`, with `HostSettings::listen` for \
         its address)"
    )]
    Members {
        /// The node's ID.
        node: NodeId,
        /// The problem with the member list, if any.
        source: Option<QuorumError>,
    },
    /// The data directory belongs to another protocol. Nothing was changed.
    #[error(
        "{} belongs to a node of {found}, and this is {started}: start {found}, or choose another \
         data directory",
        dir.display()
    )]
    OtherProtocol {
        /// The data directory.
        dir: PathBuf,
        /// The protocol that wrote the directory.
        found: String,
        /// The protocol that was started.
        started: String,
    },
    /// The data directory belongs to a group with other initial members. With the given ones, the
    /// node could form a quorum without the nodes to which it has made promises. Nothing was
    /// changed.
    #[error(
        "{} belongs to a group that was founded by nodes {founders}, and this start names \
         {started}: list exactly the initial members at every start, and add or remove nodes with \
         a membership change",
        dir.display()
    )]
    OtherFounders {
        /// The data directory.
        dir: PathBuf,
        /// The recorded initial members.
        founders: String,
        /// The initial members given to this start.
        started: String,
    },
    /// The log was written with another value of a setting that never changes, such as a quorum
    /// size. With the given value, the group could lose acknowledged commands.
    #[error(
        "{} was written with `{name}` = {stored}, and this start has {started}: the setting never \
         changes in the life of a group, so start with {stored}. If the other nodes have \
         {started}, see docs/reference/cluster-settings.md",
        dir.display()
    )]
    #[non_exhaustive]
    OtherSetting {
        /// The group's directory.
        dir: PathBuf,
        /// The setting.
        name: String,
        /// The recorded value.
        stored: String,
        /// The value given to this start.
        started: String,
    },
    /// The log holds the commands of another
    /// [application](consensus_core::StateMachine::application_name), which this one would misread.
    #[error(
        "{} belongs to the application {stored:?}, and this program runs {started:?}: start the \
         program that wrote it, or see docs/reference/cluster-settings.md",
        dir.display()
    )]
    #[non_exhaustive]
    OtherApplication {
        /// The group's directory.
        dir: PathBuf,
        /// The recorded application.
        stored: String,
        /// The application of this start.
        started: String,
    },
    /// The node bootstrapped the group with another disk, whose promises this disk does not have.
    /// Nothing was sent.
    #[error(
        "node {node} founded its group with disk {founding}, and {} is disk {disk}: restore the \
         old data directory, or have the group readmit the node",
        dir.display()
    )]
    OtherDisk {
        /// The data directory.
        dir: PathBuf,
        /// The node.
        node: NodeId,
        /// The disk ID at bootstrap.
        founding: DiskId,
        /// The current disk ID.
        disk: DiskId,
    },
    /// The host's replica of this group is running, or is being started or removed.
    #[error(
        "group {} has a replica on this node that is running, starting or being removed: shut it \
         down first, or wait until it is removed",
        group.0
    )]
    Running {
        /// The group.
        group: GroupId,
    },
    /// The host is [shutting down](super::Host::shutdown) or has shut down. Nothing was changed.
    #[error(
        "cannot start a replica of group {} because the host is shutting down: restart the host \
         first",
        group.0
    )]
    ShuttingDown {
        /// The group.
        group: GroupId,
    },
    /// This node has removed its replica of the group. A new replica does not have the old one's
    /// promises, so it may not start as an initial member. Nothing was changed.
    #[error(
        "this node has removed its replica of group {}: start a joining replica, and have the \
         group add it under its disk ID. If all nodes have removed the group, create it with a \
         new group ID",
        group.0
    )]
    Removed {
        /// The group.
        group: GroupId,
    },
    /// The log has records of this group, but the file that records whether its replica was removed
    /// is missing. A removed replica must not vote again. Nothing was changed.
    #[error(
        "{} is missing: it records whether this node has removed its replica of group {}, which \
         must then never vote again. Restore the file; or remove the replica with `Host::remove`, \
         start a joining one, and have the group add it",
        file.display(),
        group.0
    )]
    NoFounding {
        /// The group.
        group: GroupId,
        /// The file.
        file: PathBuf,
    },
    /// The data directory belongs to a host with several groups, which a single-group node would
    /// not serve. Nothing was changed.
    #[error(
        "{} has data of {} more groups, the first of which is {}: start the node as a host, with all its groups",
        dir.display(),
        groups.len(),
        groups.first().map_or(0, |group| group.0)
    )]
    MoreGroups {
        /// The data directory.
        dir: PathBuf,
        /// The groups besides group 0.
        groups: Vec<GroupId>,
    },
    /// Group 0 cannot be removed from a host and added again, because its messages name no replica.
    /// Also returned for the reserved group ID 2³² - 1.
    #[error("group {} cannot be removed from a node: remove the node's data directory instead", group.0)]
    Permanent {
        /// The group.
        group: GroupId,
    },
    /// The disk is full, and the group's last records have not been written. A successor of the
    /// removed replica could lose its own records in a crash. The group has stopped, but nothing
    /// was removed.
    #[error(
        "the disk is full and lacks the last records of group {}: free space, restart the node, \
         and then remove the group",
        group.0
    )]
    Unwritten {
        /// The group.
        group: GroupId,
    },
    /// The state that the application keeps on disk was not built from this node's log. Nothing in
    /// the state was changed.
    #[error(
        "{state} does not belong to the log in {}: {reason}; move the state away, and the node \
         rebuilds it",
        dir.display()
    )]
    #[non_exhaustive]
    ForeignState {
        /// The state's [location](consensus_core::OnDisk::location), if the application gives it.
        state: String,
        /// The group's directory.
        dir: PathBuf,
        /// The evidence.
        reason: String,
    },
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The snapshot directory cannot be used.
    #[error(transparent)]
    Snapshots(#[from] SnapshotError),
    /// The socket cannot be bound, or the certificate is unusable.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The protocol cannot be recovered from its records.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The operating system provided no random numbers, or a blocking task failed.
    #[error("the operating system failed: {0}")]
    System(#[from] io::Error),
}
