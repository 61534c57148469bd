//! Adds a new member to a running group, in one call.

use super::ClusterDir;
use crate::membership::{Change, ChangeOptions};
use crate::node::{self, Joins, LogProtocol, ReplicaNode, StartError};
use crate::{
    AddressError, ClusterCa, HostAddress, NetError, Role, explain, host_of, member, naming,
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
const PAUSE: Duration = Duration::from_millis(20);
/// The timeout of one attempt to find the leader and change a member's address.
const ATTEMPT: Duration = Duration::from_secs(5);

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
         remove it (`operator()?.remove`) and join under a node ID that the \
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
fn received<A: LogProtocol>(node: &ReplicaNode<A>) -> (u64, u64, Option<u64>) {
    let snapshots = node.snapshots();
    let received_bytes = snapshots.receiving.map(|transfer| transfer.bytes);
    (node.counts().applied, snapshots.received, received_bytes)
}

/// Whether a node's data directory exists. One that is merely unavailable is an error, because it
/// must not be replaced by a blank one.
fn has_disk(data: &Path) -> Result<bool, JoinError> {
    let exists = data.try_exists().map_err(|source| JoinError::Io {
        path: data.to_owned(),
        source,
    })?;
    match fs::read_link(data) {
        Ok(target) if !exists => Err(JoinError::NotMounted {
            link: data.to_owned(),
            target,
        }),
        _ => Ok(exists),
    }
}

/// Formats a data directory with `init` under a temporary name, then renames it. A half-created
/// directory would look like the mount point of a missing volume, and never be formatted.
fn make_disk(
    data: &Path,
    init: impl FnOnce(&Path) -> Result<DiskId, FormatError>,
) -> Result<(), JoinError> {
    let new = naming::unfinished(data);
    let created = init(&new).map_err(JoinError::from).and_then(|_| {
        naming::rename(&new, data).map_err(|source| JoinError::Io {
            path: data.to_owned(),
            source,
        })
    });
    if created.is_err() {
        let _ = fs::remove_dir_all(&new);
    }
    created
}

/// The second line of a `.joined` file while the group still has the node's old address.
const ADDRESS_UNRECORDED: &str = "the group does not know this address yet";

/// Durably writes the `.joined` file: the member's listen address, and whether the group knows it.
/// Later starts depend on this file.
fn note(joined: &Path, address: SocketAddr, is_recorded: bool) -> io::Result<()> {
    let new = naming::unfinished(joined);
    let text = match is_recorded {
        true => address.to_string(),
        false => format!("{address}\n{ADDRESS_UNRECORDED}"),
    };
    replace_file(&RealFileSystem, &new, joined, text.as_bytes())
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
        let (data, joined) = (self.data(node), self.joined(node));
        let has_disk = has_disk(&data)?;
        self.certify(node)?;
        let mut settings = self.settings(node)?;
        if !has_disk {
            make_disk(&data, |dir| {
                let disk = node::init(dir, settings.cluster, node)?;
                // This file describes the previous disk, and must not be applied to the new one.
                let _ = fs::remove_file(&joined);
                Ok(disk)
            })?;
        }
        (settings.joins, settings.listen) = (Joins::New, Some(address));
        let running = self
            .start_with(settings, self.log_limits(), machine)
            .await?;
        if self.joined_at(node) == Some(address) && !self.has_unrecorded_address(node) {
            return Ok(running);
        }
        let is_member = joined.exists();
        let admitted = match is_member {
            true => Ok(self.readdress(&running, timeout).await),
            false => self.admit(&running, timeout).await.map(|()| true),
        };
        let recorded = admitted.and_then(|is_recorded| match note(&joined, address, is_recorded) {
            Err(error) if is_member => {
                // The node already votes, so keep it running.
                tracing::warn!("{}: {error}", joined.display());
                Ok(())
            }
            recorded => recorded.map_err(|source| JoinError::Io {
                path: joined.clone(),
                source,
            }),
        });
        if let Err(error) = recorded {
            // The caller may retry immediately, so close the disk first.
            let _ = running.shutdown().await;
            return Err(error);
        }
        Ok(running)
    }

    /// The file that records that the group has added a node, and its listen address.
    fn joined(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.joined"))
    }

    /// The listen address of a node that has joined.
    pub(super) fn joined_at(&self, node: NodeId) -> Option<SocketAddr> {
        let text = fs::read_to_string(self.joined(node)).ok()?;
        text.lines().next()?.parse().ok()
    }

    /// Whether the group still has the old address of a node that has moved.
    fn has_unrecorded_address(&self, node: NodeId) -> bool {
        let text = fs::read_to_string(self.joined(node));
        text.is_ok_and(|text| text.ends_with(ADDRESS_UNRECORDED))
    }

    /// The nodes that have joined from this directory.
    pub(super) fn all_joined(&self) -> BTreeMap<NodeId, SocketAddr> {
        let Ok(entries) = fs::read_dir(&self.dir) else {
            return BTreeMap::new();
        };
        let joined = entries.flatten().filter_map(|entry| {
            let name = entry.file_name();
            let id = name.to_str()?.strip_prefix("node-")?;
            let node = NodeId(id.strip_suffix(".joined")?.parse().ok()?);
            Some((node, self.joined_at(node)?))
        });
        joined.collect()
    }

    /// Issues a node's certificate, unless it and its key already exist.
    fn certify(&self, node: NodeId) -> Result<(), NetError> {
        let (certificate, key) = self.files(Role::Node(node));
        // Without the CA's key, the start will report the missing file.
        let has_identity = certificate.exists() && key.exists();
        if !has_identity && self.dir.join("ca.key").exists() {
            let issued = ClusterCa::load(&self.dir)?.issue(Role::Node(node))?;
            // If saving stops after the certificate, an old key would be mistaken for the matching
            // one.
            let _ = fs::remove_file(&key);
            issued.save(&certificate, &key)?;
        }
        Ok(())
    }

    /// Records a moved member's new address in the group's log. On failure, logs a warning and
    /// returns false; the member still votes.
    async fn readdress<A: LogProtocol>(&self, running: &ReplicaNode<A>, timeout: Duration) -> bool {
        let (node, address) = (running.id(), running.address());
        let announced = tokio::time::timeout(timeout, self.announce_address(running));
        let announced = announced.await.unwrap_or(Err(JoinError::Manage {
            node,
            source: ManageError::Unknown,
        }));
        if let Err(error) = &announced {
            tracing::warn!(
                "node {node} has moved to {address}, but the group's log could not be updated \
                 ({}), so clients on other machines may not find it when it leads. The next \
                 `join` retries, and needs operator.pem and operator.key in {}",
                explain(error),
                self.dir.display()
            );
        }
        announced.is_ok()
    }

    /// Writes a member's current address to the group's log, unless it is there. Retries transient
    /// errors indefinitely.
    async fn announce_address<A: LogProtocol>(
        &self,
        running: &ReplicaNode<A>,
    ) -> Result<(), JoinError> {
        let (node, address) = (running.id(), running.address());
        let membership = loop {
            match running.group() {
                Some(group) => break group.member(node).and_then(host_of),
                None => tokio::time::sleep(PAUSE).await,
            }
        };
        // Keep a host name that an operator has set, because it can resolve to the new address.
        if membership.is_some_and(|host| {
            host.socket()
                .is_none_or(|member_address| member_address == address)
        }) {
            return Ok(());
        }
        let operator = self.operator()?;
        // The node itself may lead, while the group still advertises its old address.
        operator.set_address(node, address);
        let host =
            HostAddress::try_from(address).map_err(|source| JoinError::Address { node, source })?;
        let (change, options) = (
            Change::Move(node, host),
            ChangeOptions::default().with_timeout(ATTEMPT),
        );
        loop {
            let moved = operator.ensure(&change, &options).await;
            match moved.map_err(|error| error.response) {
                Ok(_) => return Ok(()),
                Err(source @ (ManageError::Impossible | ManageError::Refused(_)))
                    if !source.is_transient() =>
                {
                    return Err(JoinError::Manage { node, source });
                }
                // There is no leader yet, or another change is in progress.
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Adds a running node to the group as a learner, and promotes it.
    async fn admit<A: LogProtocol>(
        &self,
        running: &ReplicaNode<A>,
        timeout: Duration,
    ) -> Result<(), JoinError> {
        let (group, node) = (self.operator()?, running.id());
        let failed = |source| JoinError::Manage { node, source };
        let member = member(node, running.disk(), running.address());
        let options = ChangeOptions::default().with_timeout(timeout);
        let added = group.ensure(&Change::Add(member), &options).await;
        added.map_err(|error| failed(error.response))?;
        loop {
            let before = received(running);
            let promoted = group.ensure(&Change::Promote(node), &options).await;
            match promoted.map_err(|error| error.response) {
                Ok(_) => return Ok(()),
                // A large state takes longer than one step, so continue while data arrives.
                // `Unknown` means that the timeout expired during a request to the leader.
                Err(ManageError::NotCaughtUp(_) | ManageError::Unknown)
                    if received(running) != before => {}
                Err(error) => return Err(failed(error)),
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
        let data = dir.join("data-4");
        let full = make_disk(&data, |dir| {
            fs::create_dir_all(dir).unwrap();
            Err(FormatError::Io {
                operation: "write",
                file: dir.join("identity"),
                source: io::ErrorKind::StorageFull.into(),
            })
        });
        assert!(matches!(full, Err(JoinError::Format(_))), "{full:?}");
        assert!(!data.exists());
        make_disk(&data, |dir| node::init(dir, ClusterId(7), NodeId(4))).unwrap();
        assert_eq!(fs::read_dir(dir).unwrap().count(), 1);
        assert!(data.join("identity").exists());
    }
}
