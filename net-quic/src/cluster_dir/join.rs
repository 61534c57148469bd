//! Adds a new member to a running group, in one call.

use super::ClusterDir;
use crate::membership::{Change, ChangeOptions};
use crate::node::{self, Joins, LogProtocol, ReplicaNode, StartError};
use crate::{
    AddressError, ClusterCa, HostAddress, NetError, Role, atomic_rename, explain, host_of, member,
};
use consensus_core::{
    DiskId, NodeId, StateMachine,
    runtime::ManageError,
    storage::{
        replace_file,
        wal::{FormatError, RealFileSystem},
    },
};
use std::{
    collections::BTreeMap,
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

/// The pause before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The timeout of one attempt to find the leader and change a member's address.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node is not a member yet.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The node has no certificate, and issuing one requires `ca.key`.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The node's data directory cannot be formatted.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The ID is that of an initial member. A blank disk would start in that member's place without
    /// its votes. Nothing was created.
    #[error(
        "node {node} is an initial member and cannot join: start it with `ClusterDir::start`; if \
         its disk is lost, call `ClusterDir::rejoin`, or \
         remove it (`Client::ensure`) and join under a node ID that the \
         cluster has never had"
    )]
    Founder {
        /// The node's ID.
        node: NodeId,
    },
    /// The node does not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Other nodes could not dial the address. Nothing was created.
    #[error("node {node} must join with an address that other nodes can dial: {source}")]
    Address {
        /// The node's ID.
        node: NodeId,
        /// The problem with the address.
        source: AddressError,
    },
    /// The data directory is a dangling symlink, perhaps to an unmounted disk. Nothing was created.
    #[error(
        "{} links to {}, which does not exist: mount its disk and repeat the call. If this node \
         is new, remove the link, and move the directory to that disk after the first start",
        link.display(),
        target.display()
    )]
    NotMounted {
        /// The node's data directory.
        link: PathBuf,
        /// The symlink's target.
        target: PathBuf,
    },
    /// The group has not added the node. Retry the call.
    #[error("the group has not added node {node}: {source}")]
    Manage {
        /// The node's ID.
        node: NodeId,
        /// The cause.
        source: ManageError,
    },
    /// An I/O operation failed.
    #[error("{} cannot be written", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// A node's catch-up progress: its applied index, the snapshots received, and the bytes of an
/// incoming one.
fn catch_up_progress<A: LogProtocol>(node: &ReplicaNode<A>) -> (u64, u64, Option<u64>) {
    let snapshots = node.snapshots();
    let received_bytes = snapshots.receiving.map(|transfer| transfer.bytes);
    (node.counts().applied, snapshots.received, received_bytes)
}

/// Whether a node's data directory exists. One that is merely unavailable is an error, because it
/// must not be replaced by a blank one.
fn has_disk(data_dir: &Path) -> Result<bool, JoinError> {
    let exists = data_dir
        .try_exists()
        .map_err(|source| JoinError::Io { path: data_dir.to_owned(), source })?;
    match fs::read_link(data_dir) {
        Ok(target) if !exists => Err(JoinError::NotMounted { link: data_dir.to_owned(), target }),
        _ => Ok(exists),
    }
}

/// Formats a data directory with `format_dir` under a temporary name, then renames it. A half-created
/// directory would look like the mount point of a missing volume, and never be formatted.
fn format_atomically(
    data_dir: &Path,
    format_dir: impl FnOnce(&Path) -> Result<DiskId, FormatError>,
) -> Result<(), JoinError> {
    let temp_path = atomic_rename::temporary_path(data_dir);
    let create_result = format_dir(&temp_path).map_err(JoinError::from).and_then(|_| {
        atomic_rename::rename_durably(&temp_path, data_dir)
            .map_err(|source| JoinError::Io { path: data_dir.to_owned(), source })
    });
    if create_result.is_err() {
        let _ = fs::remove_dir_all(&temp_path);
    }
    create_result
}

/// The second line of a `.joined` file while the group still has the node's old address. It is
/// part of a released format, so its wording must not change.
const ADDRESS_UNRECORDED: &str = "the group does not know this address yet";

/// Durably writes the `.joined` file: the member's listen address, and whether the group knows it.
/// Later starts depend on this file.
fn write_joined_file(joined_file: &Path, address: SocketAddr, is_recorded: bool) -> io::Result<()> {
    let temp_path = atomic_rename::temporary_path(joined_file);
    let text = match is_recorded {
        true => address.to_string(),
        false => format!("{address}\n{ADDRESS_UNRECORDED}"),
    };
    replace_file(&RealFileSystem, &temp_path, joined_file, text.as_bytes())
}

impl ClusterDir {
    /// Starts a node that is not an initial member, at `address`. The first call issues its
    /// certificate, formats its data directory and adds it to the group, and returns once it has
    /// caught up and votes. It fails if a step exceeds `timeout` without the node receiving any
    /// data. For later starts, use the same call or [`start`](Self::start).
    ///
    /// A machine without `ca.key` needs the files that every node needs, a certificate from
    /// [`ClusterCa::issue`] for the new node, and for the first start `operator.pem` and
    /// `operator.key`. If all initial members have been removed, also pass a member to
    /// [`with_contacts`](Self::with_contacts).
    ///
    /// The cluster must never have had this node ID. If a member has lost its disk, let it
    /// [`rejoin`](Self::rejoin).
    ///
    /// Other nodes and clients dial `address`, so it cannot be `0.0.0.0`, `[::]` or port 0.
    ///
    /// To move a member, make the same call with its new `address`. That needs the operator's files
    /// again, to record the address in the group's log. If this fails, the node still runs and logs
    /// a warning, and the next call retries.
    ///
    /// Do not wrap this in a timeout, for the reason given at [`start`](Self::start).
    ///
    /// If the cluster uses host names, open the directory with the current IP addresses of the
    /// initial members.
    ///
    /// # Errors
    /// [`JoinError`]. Repeating the call resumes where it failed.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn join<A: LogProtocol, S: StateMachine + Send + 'static>(
        &self,
        node: NodeId,
        address: SocketAddr,
        machine: S,
        timeout: Duration,
    ) -> Result<ReplicaNode<A>, JoinError> {
        if self.addresses.contains_key(&node) {
            return Err(JoinError::Founder { node });
        }
        if let Err(source) = HostAddress::try_from(address) {
            return Err(JoinError::Address { node, source });
        }
        let (data_dir, joined_file) = (self.data(node), self.joined_file(node));
        let has_disk = has_disk(&data_dir)?;
        self.ensure_certificate(node)?;
        let mut settings = self.settings(node)?;
        if !has_disk {
            format_atomically(&data_dir, |dir| {
                let disk = node::init(dir, settings.cluster, node)?;
                // This file describes the previous disk, and must not be applied to the new one.
                let _ = fs::remove_file(&joined_file);
                Ok(disk)
            })?;
        }
        (settings.joins, settings.listen) = (Joins::New, Some(address));
        let replica = self.start_with(settings, self.log_limits(), machine).await?;
        if self.joined_address(node) == Some(address) && !self.has_unrecorded_address(node) {
            return Ok(replica);
        }
        let is_member = joined_file.exists();
        let admit_result = match is_member {
            true => Ok(self.try_announce_address(&replica, timeout).await),
            false => self.add_and_promote(&replica, timeout).await.map(|()| true),
        };
        let record_result = admit_result.and_then(|is_recorded| {
            match write_joined_file(&joined_file, address, is_recorded) {
                Err(error) if is_member => {
                    // The node already votes, so keep it running.
                    tracing::warn!("{}: {error}", joined_file.display());
                    Ok(())
                }
                write_result => write_result
                    .map_err(|source| JoinError::Io { path: joined_file.clone(), source }),
            }
        });
        if let Err(error) = record_result {
            // The caller may retry immediately, so close the disk first.
            let _ = replica.shutdown().await;
            return Err(error);
        }
        Ok(replica)
    }

    /// The file that records that the group has added a node, and its listen address.
    fn joined_file(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.joined"))
    }

    /// The listen address of a node that has joined.
    pub(super) fn joined_address(&self, node: NodeId) -> Option<SocketAddr> {
        let text = fs::read_to_string(self.joined_file(node)).ok()?;
        text.lines().next()?.parse().ok()
    }

    /// Whether the group still has the old address of a node that has moved.
    fn has_unrecorded_address(&self, node: NodeId) -> bool {
        let text = fs::read_to_string(self.joined_file(node));
        text.is_ok_and(|text| text.ends_with(ADDRESS_UNRECORDED))
    }

    /// The nodes that have joined from this directory.
    pub(super) fn joined_nodes(&self) -> BTreeMap<NodeId, SocketAddr> {
        let Ok(entries) = fs::read_dir(&self.dir) else {
            return BTreeMap::new();
        };
        let joined_nodes = entries.flatten().filter_map(|entry| {
            let name = entry.file_name();
            let id = name.to_str()?.strip_prefix("node-")?;
            let node = NodeId(id.strip_suffix(".joined")?.parse().ok()?);
            Some((node, self.joined_address(node)?))
        });
        joined_nodes.collect()
    }

    /// Issues a node's certificate, unless it and its key already exist.
    fn ensure_certificate(&self, node: NodeId) -> Result<(), NetError> {
        let (certificate, key) = self.identity_paths(Role::Node(node));
        // Without the CA's key, the start will report the missing file.
        let has_identity = certificate.exists() && key.exists();
        if !has_identity && self.dir.join("ca.key").exists() {
            let identity = ClusterCa::load(&self.dir)?.issue(Role::Node(node))?;
            // If saving stops after the certificate, an old key would be mistaken for the matching
            // one.
            let _ = fs::remove_file(&key);
            identity.save(&certificate, &key)?;
        }
        Ok(())
    }

    /// Records a moved member's new address in the group's log. On failure, logs a warning and
    /// returns false; the member still votes.
    async fn try_announce_address<A: LogProtocol>(
        &self,
        replica: &ReplicaNode<A>,
        timeout: Duration,
    ) -> bool {
        let (node, address) = (replica.id(), replica.address());
        let announcement = tokio::time::timeout(timeout, self.announce_address(replica));
        let announce_result = announcement
            .await
            .unwrap_or(Err(JoinError::Manage { node, source: ManageError::Unknown }));
        if let Err(error) = &announce_result {
            tracing::warn!(
                "node {node} has moved to {address}, but the group's log could not be updated \
                 ({}), so clients on other machines may not find it when it leads. The next \
                 `join` retries, and needs operator.pem and operator.key in {}",
                explain(error),
                self.dir.display()
            );
        }
        announce_result.is_ok()
    }

    /// Writes a member's current address to the group's log, unless it is there. Retries transient
    /// errors indefinitely.
    async fn announce_address<A: LogProtocol>(
        &self,
        replica: &ReplicaNode<A>,
    ) -> Result<(), JoinError> {
        let (node, address) = (replica.id(), replica.address());
        let recorded_host = loop {
            match replica.group() {
                Some(membership) => break membership.member(node).and_then(host_of),
                None => tokio::time::sleep(RETRY_DELAY).await,
            }
        };
        // Keep a host name that an operator has set, because it can resolve to the new address.
        if recorded_host.is_some_and(|host| {
            host.socket().is_none_or(|member_address| member_address == address)
        }) {
            return Ok(());
        }
        let operator = self.operator()?;
        // The node itself may lead, while the group still advertises its old address.
        operator.set_address(node, address);
        let host =
            HostAddress::try_from(address).map_err(|source| JoinError::Address { node, source })?;
        let (change, options) =
            (Change::Move(node, host), ChangeOptions::default().with_timeout(ATTEMPT_TIMEOUT));
        loop {
            let move_result = operator.ensure(&change, &options).await;
            match move_result.map_err(|error| error.response) {
                Ok(_) => return Ok(()),
                Err(source @ (ManageError::Impossible | ManageError::Refused(_)))
                    if !source.is_transient() =>
                {
                    return Err(JoinError::Manage { node, source });
                }
                // There is no leader yet, or another change is in progress.
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Adds a running node to the group as a learner, and promotes it.
    async fn add_and_promote<A: LogProtocol>(
        &self,
        replica: &ReplicaNode<A>,
        timeout: Duration,
    ) -> Result<(), JoinError> {
        let (operator, node) = (self.operator()?, replica.id());
        let manage_error = |source| JoinError::Manage { node, source };
        let member = member(node, replica.disk(), replica.address());
        let options = ChangeOptions::default().with_timeout(timeout);
        let add_result = operator.ensure(&Change::Add(member), &options).await;
        add_result.map_err(|error| manage_error(error.response))?;
        loop {
            let progress_before = catch_up_progress(replica);
            let promote_result = operator.ensure(&Change::Promote(node), &options).await;
            match promote_result.map_err(|error| error.response) {
                Ok(_) => return Ok(()),
                // A large state takes longer than one step, so continue while data arrives.
                // `Unknown` means that the timeout expired during a request to the leader.
                Err(ManageError::NotCaughtUp(_) | ManageError::Unknown)
                    if catch_up_progress(replica) != progress_before => {}
                Err(error) => return Err(manage_error(error)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::ClusterId;

    /// For example, the disk was full.
    #[test]
    fn an_interrupted_format_is_repeated_by_the_next_call() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let data_dir = dir.join("data-4");
        let disk_full_result = format_atomically(&data_dir, |dir| {
            fs::create_dir_all(dir).unwrap();
            Err(FormatError::Io {
                operation: "write",
                file: dir.join("identity"),
                source: io::ErrorKind::StorageFull.into(),
            })
        });
        assert!(matches!(disk_full_result, Err(JoinError::Format(_))), "{disk_full_result:?}");
        assert!(!data_dir.exists());
        format_atomically(&data_dir, |dir| node::init(dir, ClusterId(7), NodeId(4))).unwrap();
        assert_eq!(fs::read_dir(dir).unwrap().count(), 1);
        assert!(data_dir.join("identity").exists());
    }
}
