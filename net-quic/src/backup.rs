//! Online backups of a replicated log, of [all groups](Client::backup_groups) of a cluster, or of a
//! store with [shards](Client::backup_shards).
//!
//! A log backup is a single file: the full state at one log index, including client sessions, with
//! a manifest and checksums. There are no incremental backups. [`recovery`](crate::recovery)
//! bootstraps a new cluster from one.
//!
//! ```no_run
//! # async fn run(operator: &net_quic::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use net_quic::backup::{Backup, BackupOptions};
//!
//! let file = std::path::Path::new("monday.backup");
//! let taken = operator.backup(file, &BackupOptions::default()).await?;
//! println!("everything up to entry {}", taken.manifest().index);
//! // Later, and anywhere:
//! Backup::verify(file)?;
//! # Ok(())
//! # }
//! ```

mod compat;
mod groups;
mod progress;
mod shards;
mod source;
mod target;

pub use consensus_core::storage::snapshots::{Backup, SnapshotError};
pub use groups::GroupsBackup;
pub use progress::BackupProgress;
pub use shards::{RestoreError, ShardBackup};
pub(crate) use target::Target;

use crate::{CallError, Client, status::NodeStatus};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, Index, NodeId, Sequence,
    service::{Answer, Refusal},
};
use progress::{Observer, Reporter};
use source::{Download, UnresponsiveNodes};
use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read as _},
    iter,
    path::{Path, PathBuf},
    time::Duration,
};
use target::AsyncTarget;
use tokio::time::{Instant, sleep, sleep_until};

/// Timeout for a request with a small response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a leader. Longer than an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Options for taking a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BackupOptions {
    /// The only node to copy from. Default: the most up-to-date follower, to spare the leader, and
    /// then the other nodes if it fails.
    pub node: Option<NodeId>,
    /// Rate limit in bytes per second. Default 24 MiB, as for snapshot transfers between nodes.
    pub bytes_per_second: u64,
    /// A source node has failed after this long without progress. It first writes its state to its
    /// own disk, which takes about 30 s per gigabyte. Default 10 minutes. A node that is
    /// unreachable or not catching up is replaced after seconds if another node responds.
    #[doc(alias = "timeout")]
    pub patience: Duration,
    /// For [`Client::backup_groups`]: how many nodes may fail to list their groups. A group that
    /// exists only on those nodes would be missing from the backup, so keep this below the number
    /// of replicas of the smallest group. Add one for each removed node that the client still
    /// knows. Default 0.
    pub nodes_down_max: usize,
    /// For [`Client::backup_groups`]: groups that the backup must contain even if no node lists
    /// them. Default: none.
    pub required_groups: BTreeSet<GroupId>,
    progress: Reporter,
}

impl BackupOptions {
    /// Reports each step and each failover to `progress`. By default only failovers are logged.
    #[must_use]
    pub fn with_progress(
        mut self,
        progress: impl Fn(BackupProgress<'_>) + Send + Sync + 'static,
    ) -> Self {
        self.progress = Reporter::new(progress);
        self
    }
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self {
            node: None,
            bytes_per_second: 24 << 20,
            patience: Duration::from_secs(600),
            nodes_down_max: 0,
            required_groups: BTreeSet::new(),
            progress: Reporter::default(),
        }
    }
}

/// Why a backup failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The node has no data directory or no replicated log.
    #[error(
        "this node keeps no state that could be backed up: only raft, multipaxos and shards do, \
         and only with a data directory"
    )]
    NothingKept,
    /// Most nodes run groups, but not the default group 0.
    #[error(
        "these nodes have several groups: back up all with `Client::backup_groups`, or name one with `Client::group`"
    )]
    NoGroup,
    /// The nodes run a sharded store, not a single log.
    #[error("these nodes have shards: back them up with `Client::backup_shards`")]
    HasShards,
    /// A shard backup or restore was requested from nodes without shards.
    #[error("these nodes have no shards: connect to the nodes of a sharded store")]
    NoShards,
    /// Not all shards respond.
    #[error("not every shard responds: each needs a majority of its replicas")]
    ShardsUnled,
    /// Every attempt at a consistent cut was rejected or interrupted by an election.
    #[error(
        "the shards could not be read at one moment: each must keep its leader until the backup \
         is complete; retry when the leaders are stable"
    )]
    NoCut,
    /// A key and its value were written under a larger message size limit than the current one.
    #[error(
        "a key with its value exceeds the message size limit: restore the earlier limits on the \
         nodes and the client"
    )]
    KeyTooLong,
    /// Nothing has ever been committed.
    #[error("the log is empty: there is nothing to back up")]
    Empty,
    /// The node could not write its state to its own disk first.
    #[error("the node could not write a snapshot: {0}; free space in its data directory")]
    NotKept(String),
    /// There is no leader, so the set of acknowledged writes is unknown.
    #[error(
        "no node leads, so the set of acknowledged writes is unknown: wait for a leader; if most \
         nodes are lost, recover a new cluster from the survivors"
    )]
    NoLeader,
    /// A node did not respond, or rejected a request.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A snapshot is unreadable, or the copy is incomplete or corrupt.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The node deleted the snapshot being copied, because the copy stalled for too long or the
    /// node restarted. The node itself is healthy.
    #[error(
        "the node has replaced the snapshot that was being copied with a newer one: take the \
         backup again"
    )]
    Outdated,
    /// The backup cannot be written.
    #[error("{} cannot be written: {source}", file.display())]
    Io {
        /// The file.
        file: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A node sent an invalid response.
    #[error("node {0} sent an invalid response to a backup request")]
    Nonsense(NodeId),
    /// The source node lacks acknowledged writes and is not receiving them.
    #[error("node {0} is not catching up with the leader: check its connections and its disk")]
    Behind(NodeId),
    /// More nodes than [`BackupOptions::nodes_down_max`] did not list their groups.
    #[error(
        "node {node} did not list its groups ({reason}), so a group could be missing from the \
         backup: start the node, or allow for nodes that are down"
    )]
    Unlisted {
        /// One of those nodes.
        node: NodeId,
        /// Why it did not.
        reason: String,
    },
    /// One group could not be backed up, so no backup was written.
    #[error("group {group}: {source}")]
    Group {
        /// The group.
        group: GroupId,
        /// Its error.
        source: Box<Self>,
    },
}

/// Whether `file` begins with `magic`. False if it cannot be read.
fn has_magic(file: &Path, magic: [u8; 8]) -> bool {
    let mut prefix = [0; 8];
    let read_result = File::open(file).and_then(|mut file| file.read_exact(&mut prefix));
    read_result.is_ok() && prefix == magic
}

/// Builds the error of a failed I/O operation on a backup file, for `map_err`.
fn io_error(operation: &'static str, file: &Path) -> impl FnOnce(io::Error) -> SnapshotError {
    move |error| SnapshotError::Io { operation, file: file.to_owned(), reason: error.to_string() }
}

/// Sleeps until `bytes_written` bytes since `started_at` are within the rate limit.
async fn throttle(started_at: Instant, bytes_written: u64, options: &BackupOptions) {
    let due_seconds = bytes_written as f64 / options.bytes_per_second.max(1) as f64;
    sleep_until(started_at + Duration::from_secs_f64(due_seconds)).await;
}

/// The fields of a node's status that a backup needs.
#[derive(Debug)]
struct SourceStatus {
    node: NodeId,
    is_leader: bool,
    applied: u64,
    /// Bytes of a snapshot that the node is receiving from a peer.
    received_bytes: u64,
    disk_full: bool,
    /// False for release 0.1.0, which reports no version and does not support backups.
    reports_version: bool,
}

/// `None` if the node is still starting.
fn source_status(node: NodeId, status: &NodeStatus) -> Result<Option<SourceStatus>, BackupError> {
    if shards::has_shards(status) {
        return Err(BackupError::HasShards);
    }
    // A multi-group node that has no group 0 reports its list of groups instead.
    let groups = status.groups();
    if !groups.is_empty() && groups.iter().all(|hosted_group| hosted_group.group != 0) {
        return Err(BackupError::NoGroup);
    }
    let Some(replica) = &status.replica else {
        return Ok(None);
    };
    let Some(log) = &replica.log else {
        // A node that has just started reports neither its log nor its protocol status.
        return match replica.status.is_empty() {
            true => Ok(None),
            false => Err(BackupError::NothingKept),
        };
    };
    let snapshots = replica.snapshots.as_ref();
    let incoming_snapshot = snapshots.and_then(|snapshots| snapshots.receiving.as_ref());
    Ok(Some(SourceStatus {
        node,
        is_leader: log.is_leader(),
        applied: log.applied,
        received_bytes: incoming_snapshot.map_or(0, |transfer| transfer.bytes),
        disk_full: status.disk_full == Some(true),
        reports_version: replica.version.is_some(),
    }))
}

impl Client {
    /// Writes the state of the replicated log, including client sessions, to `file` while the
    /// cluster keeps serving. The backup contains every write acknowledged to any client before
    /// this call. Requires an operator certificate.
    ///
    /// If the source node fails, the backup starts again from another node and logs a warning.
    ///
    /// The file is renamed into place, replacing any older one, once it is complete and verified.
    /// Symlinks are followed and preserved. Devices and pipes are rejected.
    ///
    /// # Errors
    /// [`BackupError`]. An existing file is left in place.
    pub async fn backup(
        &self,
        file: &Path,
        options: &BackupOptions,
    ) -> Result<Backup, BackupError> {
        self.write_log_backup(file, options, &|step| options.progress.report(step)).await
    }

    async fn write_log_backup(
        &self,
        file: &Path,
        options: &BackupOptions,
        progress: Observer<'_>,
    ) -> Result<Backup, BackupError> {
        let (target, unresponsive_nodes) =
            (AsyncTarget::create(file)?, UnresponsiveNodes::default());
        let copy_future = self.copy_group(&target, 0, options, progress, &unresponsive_nodes);
        let (backup, _) = copy_future.await?;
        Ok(backup.moved_to(&target.run_blocking(Target::publish).await?))
    }

    /// Appends a snapshot of this client's group to `target`, whose length is `start_offset`. Returns the
    /// snapshot and the new length.
    async fn copy_group(
        &self,
        target: &AsyncTarget,
        start_offset: u64,
        options: &BackupOptions,
        observer: Observer<'_>,
        unresponsive_nodes: &UnresponsiveNodes,
    ) -> Result<(Backup, u64), BackupError> {
        observer(BackupProgress::AwaitingLeader);
        let timeout = options.patience.min(LEADER_TIMEOUT);
        let download = Download {
            client: self,
            options,
            observer,
            unresponsive_nodes,
            min_index: self.acknowledged_index(timeout, unresponsive_nodes).await?,
            tried_nodes: BTreeSet::new(),
        };
        download.run(target, start_offset).await
    }

    /// Returns an index that covers every write acknowledged so far. Commits a new entry by opening
    /// a session, then reads the leader's applied index.
    async fn acknowledged_index(
        &self,
        timeout: Duration,
        unresponsive_nodes: &UnresponsiveNodes,
    ) -> Result<Index, BackupError> {
        let id_bytes = crate::random::bytes()
            .map_err(|source| BackupError::Io { file: PathBuf::new(), source })?;
        let client_id = ClientId(u128::from_le_bytes(id_bytes));
        let started_at = Instant::now();
        let deadline = started_at + timeout;
        // An unresponsive node is skipped only at first, because it may have returned.
        let first_responsive_from = |node| {
            let is_skipped =
                |node| unresponsive_nodes.contains(node) && started_at.elapsed() < RESPONSE_TIMEOUT;
            let rotation = iter::successors(Some(node), |node| Some(self.after(*node)));
            let candidate = rotation.take(self.nodes().count()).find(|node| !is_skipped(*node));
            candidate.unwrap_or(node)
        };
        let next_responsive = |node| first_responsive_from(self.after(node));
        let mut node = first_responsive_from(self.preferred_node().ok_or(BackupError::NoLeader)?);
        let mut nodes_without_group_zero = BTreeSet::new();
        // A leader that cannot commit because its disk is full.
        let mut disk_full_leader: Option<NodeId> = None;
        loop {
            let open_call =
                self.call_at(node, client_id, Sequence(0), Bytes::new(), RESPONSE_TIMEOUT);
            disk_full_leader =
                disk_full_leader.filter(|disk_full_leader| *disk_full_leader != node);
            let open_result = open_call.await;
            unresponsive_nodes.record_result(node, &open_result);
            node = match open_result {
                Ok(Answer::Refused(Refusal::NotLeader(Some(leader)))) if leader != node => leader,
                // Check the status after any response: a node without a log would reject this call
                // forever.
                Ok(response) => match (self.fetch_status(node, unresponsive_nodes).await, response)
                {
                    (Ok(Some(status)), Answer::Done(_)) if status.is_leader => {
                        return Ok(Index(status.applied));
                    }
                    (Ok(_), Answer::Done(_)) => node,
                    // The leader may transfer leadership to a node that has space.
                    (Ok(Some(status)), Answer::Refused(Refusal::DiskFull)) if status.is_leader => {
                        disk_full_leader = Some(node);
                        next_responsive(node)
                    }
                    // Other nodes may have group 0.
                    (Err(BackupError::NoGroup), _) => {
                        nodes_without_group_zero.insert(node);
                        if self.nodes().all(|node| nodes_without_group_zero.contains(&node)) {
                            return Err(BackupError::NoGroup);
                        }
                        next_responsive(node)
                    }
                    (Err(error), _) => return Err(error),
                    (Ok(_), _) => next_responsive(node),
                },
                Err(_) => next_responsive(node),
            };
            if Instant::now() >= deadline {
                if let Some(leader) = disk_full_leader {
                    let reason = format!("node {leader} leads, and its disk is full");
                    return Err(BackupError::NotKept(reason));
                }
                return Err(match 2 * nodes_without_group_zero.len() > self.nodes().count() {
                    true => BackupError::NoGroup,
                    false => BackupError::NoLeader,
                });
            }
            sleep(RETRY_DELAY / 10).await;
        }
    }

    /// Fetches a node's status. `None` if it is not available yet.
    ///
    /// # Errors
    /// [`BackupError::NothingKept`] if the node has no log, and [`BackupError::NoGroup`] if it runs
    /// groups but not group 0.
    async fn fetch_status(
        &self,
        node: NodeId,
        unresponsive_nodes: &UnresponsiveNodes,
    ) -> Result<Option<SourceStatus>, BackupError> {
        let response = self.status(node, RESPONSE_TIMEOUT).await;
        unresponsive_nodes.record_result(node, &response);
        response.map_or(Ok(None), |status| source_status(node, &status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ClusterCa, Gateway, Limits, Role,
        client::connection::tests::{CLUSTER, bind},
        status::tests::{host_status, replica_status},
    };
    use serde_json::json;

    fn status_without_log(protocol_status: &str) -> NodeStatus {
        replica_status(&json!({ "status": protocol_status }))
    }

    fn status_with_log(version: Option<&str>, role: &str, applied: u64) -> NodeStatus {
        replica_status(&json!({ "version": version, "log": { "role": role, "applied": applied } }))
    }

    #[test]
    fn a_node_without_a_log_is_distinguished_from_a_starting_node() {
        let parse_status = |status: &NodeStatus| source_status(NodeId(1), status);
        let paxos_result = parse_status(&status_without_log("Status { … }"));
        assert!(matches!(paxos_result, Err(BackupError::NothingKept)), "{paxos_result:?}");
        let groups_result = parse_status(&host_status(&[7, 9]));
        assert!(matches!(groups_result, Err(BackupError::NoGroup)), "{groups_result:?}");
        for starting_node in [status_without_log(""), host_status(&[0, 9]), host_status(&[])] {
            assert!(matches!(parse_status(&starting_node), Ok(None)), "{starting_node:?}");
        }
        let leader_result = parse_status(&status_with_log(None, "leader", 7));
        let is_leader_parsed =
            matches!(&leader_result, Ok(Some(status)) if status.is_leader && status.applied == 7);
        assert!(is_leader_parsed, "{leader_result:?}");
    }

    /// Regression test: the backup failed after 30 s and advised creating a new cluster.
    #[tokio::test]
    async fn a_backup_of_hosts_has_to_name_the_group() {
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let host = bind(1, ca.issue(Role::Node(NodeId(1))).unwrap());
        host.serve_groups::<crate::transport::server::NoReplicaGateway>(Box::new(|| {
            host_status(&[7]).to_json()
        }));
        let addresses = [(NodeId(1), host.local_address().unwrap())];
        let identity = ca.issue(Role::Operator).unwrap();
        let operator = Client::connect(addresses.into(), &identity, Limits::default(), None);
        let directory = tempfile::tempdir().unwrap();
        let (file, options) = (directory.path().join("a.backup"), BackupOptions::default());
        let result = operator.unwrap().backup(&file, &options).await;
        assert!(matches!(result, Err(BackupError::NoGroup)), "{result:?}");
    }

    #[tokio::test]
    async fn a_backup_finds_the_first_group_where_most_hosts_have_others() {
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let nodes = [1, 2, 3].map(|id| bind(id, ca.issue(Role::Node(NodeId(id))).unwrap()));
        // Only the last node has the group, which has no log.
        let statuses = [host_status(&[7]), host_status(&[7]), status_without_log("Status { … }")];
        for (node, status) in nodes.iter().zip(statuses) {
            node.serve_groups::<crate::transport::server::NoReplicaGateway>(Box::new(move || {
                status.to_json()
            }));
        }
        let addresses = nodes.iter().map(|node| node.local_address().unwrap());
        let addresses = (1..).map(NodeId).zip(addresses).collect();
        let identity = ca.issue(Role::Operator).unwrap();
        let operator = Client::connect(addresses, &identity, Limits::default(), None).unwrap();
        let result =
            operator.acknowledged_index(LEADER_TIMEOUT, &UnresponsiveNodes::default()).await;
        assert!(matches!(result, Err(BackupError::NothingKept)), "{result:?}");
    }

    /// Regression test: during a rolling upgrade, success depended on which node was the leader.
    #[tokio::test]
    async fn a_backup_prefers_sources_newer_than_the_first_release() {
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let identity = ca.issue(Role::Operator).unwrap();
        let leader_status = &status_with_log(Some("0.1.1"), "leader", 7);
        let follower_status = &status_with_log(Some("0.1.1"), "follower", 7);
        let old_follower_status = &status_with_log(None, "follower", 9);
        for (statuses, expected_source) in [
            ([leader_status, follower_status, old_follower_status], 2),
            ([leader_status, old_follower_status, old_follower_status], 1),
        ] {
            let nodes = [1, 2, 3].map(|id| bind(id, ca.issue(Role::Node(NodeId(id))).unwrap()));
            for (node, status) in nodes.iter().zip(statuses) {
                let status = status.to_json();
                node.serve_groups::<crate::transport::server::NoReplicaGateway>(Box::new(
                    move || status.clone(),
                ));
            }
            let addresses = nodes.iter().map(|node| node.local_address().unwrap());
            let addresses = (1..).map(NodeId).zip(addresses).collect();
            let operator = Client::connect(addresses, &identity, Limits::default(), None).unwrap();
            let download = Download {
                client: &operator,
                options: &BackupOptions::default(),
                observer: &|_| {},
                unresponsive_nodes: &UnresponsiveNodes::default(),
                min_index: Index(7),
                tried_nodes: BTreeSet::new(),
            };
            assert_eq!(download.best_source().await, Some(NodeId(expected_source)));
        }
    }

    /// Regression test: the error advised creating a new cluster when only disk space was needed.
    #[tokio::test]
    async fn a_backup_names_the_leader_whose_disk_is_full() {
        struct FullDisk;
        impl Gateway for FullDisk {
            async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
                Answer::Refused(Refusal::DiskFull)
            }
        }
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let node = bind(1, ca.issue(Role::Node(NodeId(1))).unwrap());
        node.serve(FullDisk, || status_with_log(None, "leader", 7).to_json());
        let addresses = [(NodeId(1), node.local_address().unwrap())];
        let identity = ca.issue(Role::Operator).unwrap();
        let operator = Client::connect(addresses.into(), &identity, Limits::default(), None);
        let result = operator
            .unwrap()
            .acknowledged_index(Duration::ZERO, &UnresponsiveNodes::default())
            .await;
        let names_full_disk = |reason: &str| reason.contains("node 1 leads, and its disk is full");
        assert!(
            matches!(&result, Err(BackupError::NotKept(reason)) if names_full_disk(reason)),
            "{result:?}"
        );
    }
}
