//! Replaces the lost or damaged disk of a member.

use super::{
    Change, ChangeError, ChangeOptions, Membership,
    survey::{STATUS_TIMEOUT, Survey},
};
use crate::{
    Client, HostAddress, NetError, member_at,
    node::{self, IntactDisk, OfflineDirectory, StartError},
    transport::{deadline, snapshots::blocking},
};
use consensus_core::{
    DiskId, GroupId, Index, NodeId, majority,
    platform::NodeBug,
    storage::wal::{FormatError, OpenError},
};
use futures_util::future::join_all;
use std::{collections::BTreeMap, io, path::PathBuf, time::Duration};
use tokio::time::{Instant, sleep};

/// Pause between two searches for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Why a disk was not replaced. Repeat the procedure to resume it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplaceError {
    /// Readmission needs a leader. Nothing was changed.
    #[error(
        "no other node shows a leader of {}, so node {node} cannot be readmitted: start the other \
         nodes first. The data directory is unchanged",
        group.map_or("the group".to_owned(), |group| format!("group {}", group.0))
    )]
    NoLeader {
        /// The node whose disk is replaced.
        node: NodeId,
        /// The group, if there are several.
        group: Option<GroupId>,
    },
    /// Neither the caller nor the groups know where to reach the node. Nothing was changed.
    #[error(
        "node {0} has no address that other nodes can dial: pass one to `ClusterDir::with_contacts`"
    )]
    NoAddress(NodeId),
    /// The data directory is a dangling symlink. Nothing was changed.
    #[error(
        "{} links to {}, which does not exist: mount its disk and create the directory there, or \
         choose another data directory",
        link.display(),
        target.display()
    )]
    NotMounted {
        /// The data directory.
        link: PathBuf,
        /// The symlink's target.
        target: PathBuf,
    },
    /// The directory was intact and kept, but neither a leader nor a majority has accepted it in time.
    #[error(
        "the peers of node {node} have not accepted {}, which may be an old copy; the node's log has \
         the reason. If the other nodes serve the newest data, move the directory away and repeat",
        dir.display()
    )]
    NotAccepted {
        /// The node that was started.
        node: NodeId,
        /// Its data directory.
        dir: PathBuf,
    },
    /// The old directory cannot be renamed, perhaps because it is a mount point.
    #[error("cannot rename {}; keep the data in a subdirectory of it, or in another directory", dir.display())]
    Rename {
        /// The data directory.
        dir: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another I/O operation failed.
    #[error("cannot {operation} {}", path.display())]
    Io {
        /// The operation, as a verb.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The node is still running.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The new directory cannot be formatted.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The new directory cannot be written, or the node does not start on it.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The operator's certificate cannot be used.
    #[error(transparent)]
    Net(#[from] NetError),
    /// A group has not readmitted or promoted the node.
    #[error(transparent)]
    Change(#[from] ChangeError),
}

/// The replacement of a stopped member's disk. [`ClusterDir::rejoin`](crate::ClusterDir::rejoin)
/// takes all of its steps:
///
/// 1. [`prepare`](Self::prepare) waits until all groups have a leader.
/// 2. [`readmit`](Self::readmit) replaces the directory, unless it [is admitted](Self::is_admitted).
/// 3. The node starts with its usual settings.
/// 4. [`Change::Promote`] lets it vote.
#[derive(Debug)]
pub struct DiskReplacement<'a> {
    operator: &'a Client,
    options: &'a ChangeOptions<'a>,
    node: NodeId,
    memberships: BTreeMap<GroupId, Membership>,
}

/// A new disk that all groups have added as a learner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Readmitted {
    /// The disk's ID.
    pub disk: DiskId,
    /// The index of a membership of the last group that lists the disk.
    pub index: Index,
}

impl<'a> DiskReplacement<'a> {
    /// Waits until, for every group, other nodes report a leader and the membership. Changes
    /// nothing.
    ///
    /// # Errors
    /// [`ReplaceError::NoLeader`].
    pub async fn prepare(
        operator: &'a Client,
        node: NodeId,
        options: &'a ChangeOptions<'a>,
    ) -> Result<Self, ReplaceError> {
        let (groups, deadline) =
            (options.target_groups(operator), deadline::from_now(options.timeout));
        let (mut survey, mut memberships) = (Survey::without(node), BTreeMap::new());
        let has_leader =
            |candidate: &Membership| candidate.leaders.iter().any(|leader| *leader != node);
        for &group in &groups {
            let membership = loop {
                if let Some(membership) =
                    survey.fetch_membership(operator, group).await.filter(has_leader)
                {
                    break membership;
                }
                if Instant::now() >= deadline {
                    let group = (groups.len() > 1).then_some(group);
                    return Err(ReplaceError::NoLeader { node, group });
                }
                sleep(LEADER_POLL_INTERVAL).await;
                // Nodes that were down may have started.
                survey = Survey::without(node);
            };
            memberships.insert(group, membership);
        }
        Ok(Self { operator, options, node, memberships })
    }

    /// The node's address according to its groups. They have none for an initial member, nor after
    /// a readmission was interrupted between the removal and the addition.
    #[must_use]
    pub fn address(&self) -> Option<HostAddress> {
        let mut memberships = self.memberships.values();
        memberships.find_map(|membership| membership.members.get(&self.node)?.address.clone())
    }

    /// The other voters whose addresses are in the groups' logs.
    #[must_use]
    pub fn other_voters(&self) -> BTreeMap<NodeId, HostAddress> {
        let members = self.memberships.values().flat_map(|membership| &membership.members);
        let voters = members.filter(|(node, info)| **node != self.node && info.is_voter);
        voters.filter_map(|(node, info)| Some((*node, info.address.clone()?))).collect()
    }

    /// Whether the node is a member of all groups with this very disk, which must then be kept.
    #[must_use]
    pub fn is_admitted(&self, intact_disk: &IntactDisk) -> bool {
        let lists_replica = |(group, membership): (&GroupId, &Membership)| {
            let member_and_disk =
                membership.members.get(&self.node).zip(intact_disk.replicas.get(group));
            member_and_disk.is_some_and(|(member, replica_disk)| member.has_disk(*replica_disk))
        };
        (intact_disk.owner.cluster, intact_disk.owner.node) == (self.operator.cluster(), self.node)
            && self.memberships.iter().all(lists_replica)
            && !NodeBug::RepeatedWipe.is_planted()
    }

    /// Waits until the started node is connected to a leader or a majority, and returns whether it is.
    /// Nodes connect only if they accept each other's history.
    pub(crate) async fn wait_until_accepted(&self) -> bool {
        let deadline = deadline::from_now(self.options.timeout);
        loop {
            let peers = self.connected_peers().await;
            let is_accepted = |membership: &Membership| {
                let voters = || membership.members.iter().filter(|(_, info)| info.is_voter);
                let supporters = voters().filter(|(id, _)| **id == self.node || peers.contains(id));
                supporters.count() >= majority(voters().count())
                    || membership.leaders.iter().any(|leader| peers.contains(leader))
            };
            if self.memberships.values().all(is_accepted) {
                return true;
            }
            if Instant::now() >= deadline {
                return false;
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Prefers the node's own report, because a peer may still list its previous process. But the
    /// operator may have no address of a node that has joined.
    async fn connected_peers(&self) -> Vec<NodeId> {
        if let Ok(status) = self.operator.status(self.node, STATUS_TIMEOUT).await {
            return status.connected.into_iter().map(NodeId).collect();
        }
        let peers = self.operator.nodes().filter(|peer| *peer != self.node);
        let requests: Vec<_> =
            peers.map(|peer| self.operator.status(peer, STATUS_TIMEOUT)).collect();
        let statuses = join_all(requests).await.into_iter().flatten();
        statuses
            .filter(|status| status.connected.contains(&self.node.0))
            .map(|status| NodeId(status.node))
            .collect()
    }

    /// [Archives](OfflineDirectory::archive) the directory and formats a new one. Every group then
    /// removes the node, and adds it as a learner with the new disk at `address`.
    ///
    /// # Errors
    /// If the directory cannot be replaced, or a group does not make the change.
    pub async fn readmit(
        &self,
        directory: &OfflineDirectory,
        address: &HostAddress,
    ) -> Result<Readmitted, ReplaceError> {
        let (cluster, node, directory) = (self.operator.cluster(), self.node, directory.clone());
        let other_voters_of = |(group, membership): (&GroupId, &Membership)| {
            let voters = membership
                .members
                .iter()
                .filter(|(other_node, info)| **other_node != node && info.is_voter);
            (*group, voters.map(|(other_node, _)| *other_node).collect())
        };
        let voters_by_group = self.memberships.iter().map(other_voters_of).collect();
        let format_task = blocking(move || {
            directory.archive()?;
            let disk = node::init(directory.path(), cluster, node)?;
            // Before any group changes: if this call is interrupted and the node is started, it
            // must not act as an initial member in the remaining groups.
            directory.mark_replacement(voters_by_group)?;
            Ok::<_, ReplaceError>(disk)
        });
        let disk = format_task.await?;
        let change = Change::Readmit(member_at(node, disk, address));
        let index = self.operator.ensure(&change, self.options).await?.index;
        Ok(Readmitted { disk, index })
    }
}
