//! Adds a new member to a running group, in one call.

use super::ClusterDir;
use crate::node::{self, Joins, LogProtocol, ReplicaNode, StartError};
use crate::{
    AddressError, ClusterCa, HostAddress, NetError, Role, explain, host_of, member, naming,
};
use consensus_core::{
    DiskId, NodeId, StateMachine,
    contract::replicated_log::MemberChange,
    runtime::{ManageError, Management as _, until_known},
    storage::wal::FormatError,
};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write as _},
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

/// Before a question is asked again.
const PAUSE: Duration = Duration::from_millis(20);
/// Time limit for one attempt to find the leader and change a member's address.
const ATTEMPT: Duration = Duration::from_secs(5);

/// Why a node is not a member yet.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// It has no certificate, and none can be made: only where `ca.key` is.
    #[error(transparent)]
    Net(#[from] NetError),
    /// Its disk cannot be formatted.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// Its number is that of a founder. A blank disk would be started as the founder's, and has forgotten its votes. Nothing
    /// was made.
    #[error(
        "node {node} founded the cluster, and a founder's number cannot join: `ClusterDir::start` starts it; if its disk is \
         lost, remove it (`operator()?.remove`), and join under a number that the cluster never had"
    )]
    Founder {
        /// Which node.
        node: NodeId,
    },
    /// It does not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// No other node could reach it there. Nothing was made.
    #[error("others reach node {node} at the address with which it joins: {source}")]
    Address {
        /// Which node.
        node: NodeId,
        /// Why not.
        source: AddressError,
    },
    /// Its data folder is a link that leads nowhere, as before its disk is mounted. Nothing was made.
    #[error(
        "{} links to {}, and there is no such folder: mount its disk, and repeat the call. If this node is new, remove the \
         link, and move the folder to that disk after the first start",
        link.display(),
        target.display()
    )]
    NotMounted {
        /// The node's data folder.
        link: PathBuf,
        /// Where the link leads.
        target: PathBuf,
    },
    /// The group has not added it. Repeat the call.
    #[error("the group has not taken node {node} in: {source}")]
    Manage {
        /// Which node.
        node: NodeId,
        /// Why.
        source: ManageError,
    },
    /// The system refused.
    #[error("{} cannot be written", path.display())]
    Io {
        /// Which file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

/// How much of the group's state and log has arrived at a node: the last entry applied, snapshots, and bytes of the next.
fn received<A: LogProtocol>(node: &ReplicaNode<A>) -> (u64, u64, Option<u64>) {
    let snapshots = node.snapshots();
    let arriving = snapshots.receiving.map(|transfer| transfer.bytes);
    (node.counts().applied, snapshots.received, arriving)
}

/// Whether a node has its disk. One that only seems to be gone must not be replaced by an empty one.
fn has_disk(data: &Path) -> Result<bool, JoinError> {
    let there = data.try_exists().map_err(|source| JoinError::Io {
        path: data.to_owned(),
        source,
    })?;
    match fs::read_link(data) {
        Ok(target) if !there => Err(JoinError::NotMounted {
            link: data.to_owned(),
            target,
        }),
        _ => Ok(there),
    }
}

/// Has `init` make a disk, which gets its own name when it is complete: a folder that was only begun looks like the place
/// of a volume that is missing, and is never formatted.
fn make_disk(
    data: &Path,
    init: impl FnOnce(&Path) -> Result<DiskId, FormatError>,
) -> Result<(), JoinError> {
    let new = naming::unfinished(data);
    let made = init(&new).map_err(JoinError::from).and_then(|_| {
        naming::rename(&new, data).map_err(|source| JoinError::Io {
            path: data.to_owned(),
            source,
        })
    });
    if made.is_err() {
        let _ = fs::remove_dir_all(&new);
    }
    made
}

/// The second line of a node's note while the group looks for it elsewhere.
const UNTOLD: &str = "the group does not know this address yet";

/// Writes down where a node listens that the group has taken in, and whether the group knows. Later starts depend on this
/// file.
fn note(joined: &Path, address: SocketAddr, is_told: bool) -> io::Result<()> {
    let new = naming::unfinished(joined);
    let text = match is_told {
        true => address.to_string(),
        false => format!("{address}\n{UNTOLD}"),
    };
    let write = || {
        let mut file = File::create_new(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        naming::rename(&new, joined)
    };
    let written = write();
    if written.is_err() {
        let _ = fs::remove_file(&new);
    }
    written
}

impl ClusterDir {
    /// Starts a node that did not found the cluster, at `address`. When it starts for the first time it gets a
    /// certificate and an empty disk, and the group adds it: this waits until the node has caught up and votes. It gives
    /// up when a step takes longer than `timeout` and nothing has arrived at the node meanwhile. Later starts are the
    /// same call, or [`start`](Self::start).
    ///
    /// On a machine without `ca.key`, copy there what every node needs of this folder, with the certificate that
    /// [`ClusterCa::issue`] makes for the new node's role, and `operator.pem` and `operator.key` for the time of the
    /// first start. Once no founder is a member any more, name a member by [`with_contacts`](Self::with_contacts) too.
    ///
    /// The number must be one that the cluster never had: a founder whose disk is lost is removed, and joins under another
    /// one. To remove a node, see [`operator`](Self::operator).
    ///
    /// Other nodes and clients reach the node at `address`, so it is never `0.0.0.0` or `[::]`, and has a port.
    ///
    /// A member whose machine has moved is started by the same call with its new `address`. That needs an operator's files
    /// once more: the group then tells clients and nodes where it is. If the group cannot be told, the node runs all the same,
    /// logs a warning, and the next call tries again.
    ///
    /// Do not drop the future to limit the time, for the reason given at [`start`](Self::start).
    ///
    /// # Errors
    /// [`JoinError`]. The call can be repeated, and goes on where it ended.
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
                // It is about the disk before, and would be taken for one about the new disk.
                let _ = fs::remove_file(&joined);
                Ok(disk)
            })?;
        }
        (settings.joins, settings.listen) = (Joins::New, Some(address));
        let running = self
            .start_with(settings, self.log_limits(), machine)
            .await?;
        if self.joined_at(node) == Some(address) && !self.is_untold(node) {
            return Ok(running);
        }
        let is_member = joined.exists();
        let admitted = match is_member {
            true => Ok(self.readdress(&running, timeout).await),
            false => self.admit(&running, timeout).await.map(|()| true),
        };
        let noted = admitted.and_then(|is_told| match note(&joined, address, is_told) {
            Err(error) if is_member => {
                // It votes, and the group can do with it.
                tracing::warn!("{}: {error}", joined.display());
                Ok(())
            }
            noted => noted.map_err(|source| JoinError::Io {
                path: joined.clone(),
                source,
            }),
        });
        if let Err(error) = noted {
            // The caller may repeat the call at once, and the disk has to be closed by then.
            let _ = running.shutdown().await;
            return Err(error);
        }
        Ok(running)
    }

    /// The file that says that the group has taken a node in, and where it listens.
    fn joined(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.joined"))
    }

    /// Where a node listens that the group has taken in.
    pub(super) fn joined_at(&self, node: NodeId) -> Option<SocketAddr> {
        let text = fs::read_to_string(self.joined(node)).ok()?;
        text.lines().next()?.parse().ok()
    }

    /// Whether the group looks for a node that has moved where it was before.
    fn is_untold(&self, node: NodeId) -> bool {
        let text = fs::read_to_string(self.joined(node));
        text.is_ok_and(|text| text.ends_with(UNTOLD))
    }

    /// The nodes of this folder that the group has taken in.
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

    /// Issues a node's certificate, unless it is here with its key.
    fn certify(&self, node: NodeId) -> Result<(), NetError> {
        let (certificate, key) = self.files(Role::Node(node));
        // Without the authority's key the start names the file that is missing.
        let is_here = certificate.exists() && key.exists();
        if !is_here && self.dir.join("ca.key").exists() {
            let issued = ClusterCa::load(&self.dir)?.issue(Role::Node(node))?;
            // Should only the certificate be written, an old key beside it would be taken for its own.
            let _ = fs::remove_file(&key);
            issued.save(&certificate, &key)?;
        }
        Ok(())
    }

    /// Has the group name the address to which a member has moved. False, with a warning, when it does not: the member votes
    /// all the same.
    async fn readdress<A: LogProtocol>(&self, running: &ReplicaNode<A>, timeout: Duration) -> bool {
        let (node, address) = (running.id(), running.address());
        let told = tokio::time::timeout(timeout, self.tell(running));
        let told = told.await.unwrap_or(Err(JoinError::Manage {
            node,
            source: ManageError::Unknown,
        }));
        if let Err(error) = &told {
            tracing::warn!(
                "node {node} has moved to {address}, and clients on other machines may not find it when it leads: the group \
                 was not told ({}). The next `join` tells it, with operator.pem and operator.key in {}",
                explain(error),
                self.dir.display()
            );
        }
        told.is_ok()
    }

    /// Writes a member's present address into the group's log, unless it is there. Asks until it is done.
    async fn tell<A: LogProtocol>(&self, running: &ReplicaNode<A>) -> Result<(), JoinError> {
        let (node, address) = (running.id(), running.address());
        let known = loop {
            match running.group() {
                Some(group) => break group.member(node).and_then(host_of),
                None => tokio::time::sleep(PAUSE).await,
            }
        };
        // An operator may have named a host, which leads to the new address by itself.
        if known.is_some_and(|host| host.socket().is_none_or(|known| known == address)) {
            return Ok(());
        }
        let operator = self.operator()?;
        // It may lead, and the group still tells its old address.
        operator.set_address(node, address);
        let context = address.to_string();
        loop {
            let change = MemberChange::SetContext(node, context.clone().into());
            match operator.change_members(vec![change], ATTEMPT).await {
                Ok(_) => return Ok(()),
                Err(source @ (ManageError::Impossible | ManageError::Refused(_)))
                    if !source.is_passing() =>
                {
                    return Err(JoinError::Manage { node, source });
                }
                // No leader yet, or another change is under way.
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Has the group add a node that runs, and let it vote.
    async fn admit<A: LogProtocol>(
        &self,
        running: &ReplicaNode<A>,
        timeout: Duration,
    ) -> Result<(), JoinError> {
        let (group, node) = (self.operator()?, running.id());
        let failed = |source| JoinError::Manage { node, source };
        let member = member(node, running.disk(), running.address());
        // Impossible: an earlier call got so far.
        match until_known(timeout, |left| group.add_learner(member.clone(), left)).await {
            Ok(_) | Err(ManageError::Impossible) => {}
            Err(error) => return Err(failed(error)),
        }
        loop {
            let before = received(running);
            match until_known(timeout, |left| group.promote(node, left)).await {
                Ok(_) => return Ok(()),
                // An earlier call got so far, or it cannot be: the members tell, once they are known here.
                Err(error @ ManageError::Impossible) => {
                    let votes = async {
                        while !running.group().is_some_and(|group| group.is_voter(node)) {
                            tokio::time::sleep(PAUSE).await;
                        }
                    };
                    let votes = tokio::time::timeout(timeout, votes).await;
                    return votes.map_err(|_| failed(error));
                }
                // A large state takes longer than a step. Unknown: the time was up while the leader was asked.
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

    /// A full disk, for example.
    #[test]
    fn a_disk_of_which_only_the_folder_was_made_is_made_by_the_next_call() {
        let dir = std::env::temp_dir().join(format!("net-quic-join-{}", std::process::id()));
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
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        assert!(data.join("identity").exists());
        fs::remove_dir_all(&dir).unwrap();
    }
}
