//! A whole cluster from one folder: its authority, all certificates, and the nodes' disks.
//!
//! The folder is made once, on one machine. Nodes on other machines get a folder of the same name with their part of it,
//! copied before their first start: node N needs `ca.pem`, `node-N.pem`, `node-N.key` and `data-N`, and `revoked.pem` if
//! there is one. If its program also calls the group, as a web service does, it needs `client.pem` and `client.key` too.
//! The program then finds the folder and opens it. Made anew on each machine it would be another cluster each
//! time. `ca.key` signs certificates, so it is copied to no node.
//!
//! ```no_run
//! use consensus_core::NodeId;
//! use net_quic::ClusterDir;
//! # async fn run<A: net_quic::node::LogProtocol>(
//! #     machine: impl consensus_core::StateMachine + Send + 'static,
//! # ) -> Result<(), Box<dyn std::error::Error>> {
//! let addresses = ["10.0.0.1:7000".parse()?, "10.0.0.2:7000".parse()?, "10.0.0.3:7000".parse()?];
//! let cluster = ClusterDir::open_or_create("cluster".as_ref(), &addresses)?;
//! // At each node, with its own number:
//! let mut node = cluster.start::<A, _>(NodeId(1), machine).await?;
//! if node.wait_until_ready().await.is_none() {
//!     return Ok(node.wait().await?); // It has ended, and this says why.
//! }
//! // Anywhere:
//! let mut session = cluster.client()?.session(std::time::Duration::from_secs(10)).await?;
//! let result = session.call("what the state machine understands").await?;
//! # Ok(())
//! # }
//! ```

mod join;
mod renewal;

pub use join::JoinError;

use crate::client::connector::Connector;
use crate::node::{
    self, Durability, Host, HostSettings, Joins, LogProtocol, ReplicaNode, RunningNode, Settings,
    StartError,
};
use crate::{Client, ClusterCa, Limits, NetError, Role, naming};
use consensus_core::{
    ClusterId, NodeId, StateMachine,
    contract::atomic_commit,
    runtime::{self, Runnable},
    service::{
        external::{ExternalService, Resource},
        replicated_log,
    },
    storage::wal::{FormatError, LOST_AND_FOUND},
};
use std::{
    collections::BTreeMap,
    fs, io,
    net::SocketAddr,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

/// A snapshot is taken when this many bytes of commands have been applied since the last one.
const SNAPSHOT_BYTES: usize = 64 << 20;

/// How many clients may wait for their transactions at a node.
const TRANSACTIONS_MAX: usize = 1024;
/// The log keeps the outcomes that a participant has carried out until there are so many.
const OUTCOMES_MAX: usize = 1024;

/// A folder with everything that a cluster's processes on this machine need.
#[derive(Clone, Debug)]
pub struct ClusterDir {
    dir: PathBuf,
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// Later members, for clients on machines without nodes.
    contacts: BTreeMap<NodeId, SocketAddr>,
    snapshot_bytes: usize,
}

/// Why a cluster's folder cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterDirError {
    /// A certificate or a key cannot be made, written or read.
    #[error(transparent)]
    Net(#[from] NetError),
    /// A node's disk cannot be formatted.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The system refused.
    #[error("{} cannot be made", dir.display())]
    Io {
        /// Which folder.
        dir: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The folder is there and empty. Nothing was made in it.
    #[error(
        "{} is empty: if it is the place of a disk, mount the disk; for a new cluster name a folder that does not exist yet, \
         such as {}",
        dir.display(),
        dir.join("cluster").display()
    )]
    Empty {
        /// Which folder.
        dir: PathBuf,
    },
}

/// Whether a folder holds nothing but what a new file system has.
fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == LOST_AND_FOUND))
    })
}

impl ClusterDir {
    /// The cluster in `dir`, whose founders, numbered from 1, are at `addresses`. A folder that is not there
    /// is made: an authority, certificates for the nodes and for clients, and an empty disk for each
    /// node. A folder that is there is left as it is: a disk that was lost is never made anew by this. One that is
    /// there and empty is an error, because its disk may not be mounted.
    ///
    /// The founders stay the same for ever. A node that [joins](Self::join) is never added to `addresses`, nor is one left
    /// out that was removed: the nodes would refuse to start.
    ///
    /// # Errors
    /// [`ClusterDirError`].
    pub fn open_or_create(dir: &Path, addresses: &[SocketAddr]) -> Result<Self, ClusterDirError> {
        let cluster = Self::at(dir, addresses);
        if !dir.exists() {
            // False: another process was faster, and its folder counts.
            cluster.create(|_| Ok::<_, ClusterDirError>(()))?;
        } else if is_empty(dir) {
            let dir = cluster.dir;
            return Err(ClusterDirError::Empty { dir });
        }
        Ok(cluster)
    }

    /// The folder `dir`, which may not exist.
    pub(crate) fn at(dir: &Path, addresses: &[SocketAddr]) -> Self {
        Self {
            dir: dir.components().collect(),
            addresses: (1..).map(NodeId).zip(addresses.iter().copied()).collect(),
            contacts: BTreeMap::new(),
            snapshot_bytes: SNAPSHOT_BYTES,
        }
    }

    /// Makes the folder, with what `seed` writes into its nodes' disks. False when there is one already, which is left as
    /// it is.
    ///
    /// All is written under another name first: a folder of this name is always complete.
    pub(crate) fn create<E: From<ClusterDirError>>(
        &self,
        seed: impl FnOnce(&Self) -> Result<(), E>,
    ) -> Result<bool, E> {
        let failed = |source| ClusterDirError::Io {
            dir: self.dir.clone(),
            source,
        };
        let making = Self {
            dir: naming::unfinished(&self.dir),
            ..self.clone()
        };
        // It holds all keys and data, so only its owner may read it.
        let mut private = fs::DirBuilder::new();
        let made = private.recursive(true).mode(0o700).create(&making.dir);
        made.map_err(failed)?;
        let filled = making.fill().map_err(E::from).and_then(|()| seed(&making));
        let named = filled.and_then(|()| match naming::rename(&making.dir, &self.dir) {
            Err(_) if self.dir.exists() && making.dir.exists() => Ok(false),
            named => Ok(named.map(|()| true).map_err(failed)?),
        });
        if !matches!(named, Ok(true)) {
            let _ = fs::remove_dir_all(&making.dir);
        }
        named
    }

    /// Makes all certificates and disks.
    fn fill(&self) -> Result<(), ClusterDirError> {
        let id = crate::random::bytes().map_err(|source| ClusterDirError::Io {
            dir: self.dir.clone(),
            source,
        })?;
        let cluster = ClusterId(u128::from_le_bytes(id));
        let authority = ClusterCa::generate(cluster)?;
        authority.save(&self.dir)?;
        let nodes = self.addresses.keys().copied().map(Role::Node);
        for role in nodes.chain([Role::Client, Role::Operator]) {
            let (certificate, key) = self.files(role);
            authority.issue(role)?.save(&certificate, &key)?;
        }
        let mut disks = BTreeMap::new();
        for node in self.addresses.keys() {
            disks.insert(*node, node::init(&self.data(*node), cluster, *node)?);
        }
        // Each knows all disks from the start, whichever node it meets first.
        for node in self.addresses.keys() {
            let dir = self.data(*node);
            let written = node::found(&dir, &disks);
            written.map_err(|source| ClusterDirError::Io { dir, source })?;
        }
        Ok(())
    }

    fn files(&self, role: Role) -> (PathBuf, PathBuf) {
        let name = role.to_string().replace('/', "-");
        (
            self.dir.join(format!("{name}.pem")),
            self.dir.join(format!("{name}.key")),
        )
    }

    /// A node's data folder.
    #[must_use]
    pub fn data(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("data-{node}"))
    }

    /// A client of all nodes. It has to reach one at first: a founder, a node that has [joined](Self::join) on this machine,
    /// or one of [`with_contacts`](Self::with_contacts). Call it inside a tokio runtime: the client ends with that.
    ///
    /// # Errors
    /// When no socket can be had, or the certificate cannot be read.
    pub fn client(&self) -> Result<Client, NetError> {
        self.client_as(Role::Client)
    }

    /// A client that may change members and leader by the methods of
    /// [`Management`](consensus_core::runtime::Management): `cluster.operator()?.remove(NodeId(2), timeout)`. Call it
    /// inside a tokio runtime: the client ends with that.
    ///
    /// # Errors
    /// When no socket can be had, or the certificate cannot be read.
    pub fn operator(&self) -> Result<Client, NetError> {
        self.client_as(Role::Operator)
    }

    fn client_as(&self, role: Role) -> Result<Client, NetError> {
        let identity = self.identity(role)?;
        let mut nodes = self.addresses.clone();
        nodes.extend(self.all_joined());
        nodes.extend(self.contacts.clone());
        let client = Client::connect(nodes, &identity, Limits::default(), None)?;
        let (ends, owner) = client.certificate();
        let cluster = self.clone();
        let revoked = Connector::revoked;
        let reload: renewal::Reload<Connector> =
            |client, identity| Box::pin(async { client.reload(identity) });
        tokio::spawn(renewal::watch(cluster, role, ends, owner, revoked, reload));
        Ok(client)
    }

    /// What a node of this cluster is started with: durable, the application on a task of its own. A node that has
    /// [joined](Self::join) goes on so, at the same address.
    ///
    /// # Errors
    /// When its certificate cannot be read.
    pub fn settings<A: Runnable>(&self, node: NodeId) -> Result<Settings<A>, NetError> {
        let identity = self.node_identity(node)?;
        let cluster = identity.name().cluster;
        let members = self.addresses.clone();
        let mut settings = Settings::new(cluster, node, identity, members);
        settings.durability = Durability::fsync(self.data(node));
        settings.runtime.placement = runtime::Placement::Apart;
        if let Some(address) = self.joined_at(node) {
            (settings.joins, settings.listen) = (Joins::New, Some(address));
        }
        Ok(settings)
    }

    /// What a node of this cluster with many groups is started with: durable.
    ///
    /// # Errors
    /// When its certificate cannot be read.
    pub fn host_settings(&self, node: NodeId) -> Result<HostSettings, NetError> {
        let identity = self.node_identity(node)?;
        let cluster = identity.name().cluster;
        let mut settings = HostSettings::new(cluster, node, identity, self.addresses.clone());
        settings.durability = Durability::fsync(self.data(node));
        Ok(settings)
    }

    /// The same cluster, whose clients also ask these nodes: members that have joined on other machines. Needed once no founder
    /// is a member any more. From any node that it reaches a client learns of all members.
    #[must_use]
    pub fn with_contacts(mut self, nodes: impl IntoIterator<Item = (NodeId, SocketAddr)>) -> Self {
        self.contacts.extend(nodes);
        self
    }

    /// The same cluster, whose nodes take a snapshot after so many bytes of commands in place of 64 MiB. For a large
    /// state it is at least 1.5 times the state's size.
    #[must_use]
    pub const fn with_snapshot_every(mut self, bytes: usize) -> Self {
        self.snapshot_bytes = bytes;
        self
    }

    /// The limits of a node that is [started](Self::start): a snapshot at times, so that the log does not keep growing.
    #[must_use]
    pub fn log_limits(&self) -> replicated_log::Limits {
        replicated_log::Limits {
            snapshot_bytes: self.snapshot_bytes,
            ..replicated_log::Limits::default()
        }
    }

    /// Starts a node around `machine`. **This is the recommended way to start a node.** The node
    /// syncs every write before acknowledging it, [takes snapshots](Self::with_snapshot_every),
    /// reloads renewed certificates, and runs `machine` on its own task, where it cannot delay
    /// heartbeats.
    ///
    /// A `machine` in memory is empty, at every node and at every start: the log alone fills it. Data that it already had would be
    /// missing at nodes that join later, without an error, and at this one after a restart. To begin with existing data, found the
    /// cluster by [`found_with`](crate::recovery::found_with).
    ///
    /// Set no time limit: a large log takes long to read. When the future is dropped, reading goes on, and another start is refused
    /// until it is through. That start then reads the log from its beginning.
    ///
    /// # Errors
    /// [`StartError`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start<A: LogProtocol, S: StateMachine + Send + 'static>(
        &self,
        node: NodeId,
        machine: S,
    ) -> Result<ReplicaNode<A>, StartError> {
        if !self.addresses.contains_key(&node) && self.joined_at(node).is_none() {
            // It mostly has no certificate either, and that error would not say what to do.
            return Err(StartError::Members { node, source: None });
        }
        self.start_with(self.settings(node)?, self.log_limits(), machine)
            .await
    }

    /// Like [`start`](Self::start), with adjusted [settings](Self::settings) and
    /// [limits](Self::log_limits).
    ///
    /// ```no_run
    /// # use consensus_core::{NodeId, StateMachine, service::replicated_log::Limits};
    /// # async fn start<A: net_quic::node::LogProtocol>(
    /// #     cluster: net_quic::ClusterDir,
    /// #     state: impl StateMachine + Send + 'static,
    /// # ) -> Result<(), net_quic::node::StartError> {
    /// let mut settings = cluster.settings::<A>(NodeId(1))?;
    /// settings.listen = Some(([0, 0, 0, 0], 7000).into());
    /// let limits = Limits { calls_max: 10_000, ..cluster.log_limits() };
    /// let node = cluster.start_with(settings, limits, state).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`StartError`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start_with<A: LogProtocol, S: StateMachine + Send + 'static>(
        &self,
        settings: Settings<A>,
        limits: replicated_log::Limits,
        machine: S,
    ) -> Result<ReplicaNode<A>, StartError> {
        let started = node::start_replica(settings, limits, machine).await?;
        self.keep_renewed(&started);
        Ok(started)
    }

    /// Starts a node for transactions over several resources, such as databases. `resource` is what takes part here, or
    /// [`NoResource`](consensus_core::service::external::NoResource) at a node that only coordinates. Clients begin transactions by
    /// [`Client::transactions`]. To replicate a state machine instead, use [`start`](Self::start).
    ///
    /// ```no_run
    /// # async fn start<A>(cluster: net_quic::ClusterDir) -> Result<(), Box<dyn std::error::Error>>
    /// # where
    /// #     A: consensus_core::runtime::Runnable<
    /// #             Request = consensus_core::contract::atomic_commit::Request,
    /// #             Event = consensus_core::contract::atomic_commit::Event,
    /// #         >,
    /// # {
    /// use consensus_core::{NodeId, service::external::NoResource};
    ///
    /// // `A` is `twophase::TwoPhase`, for example.
    /// let mut node = cluster.start_participant::<A, _>(NodeId(1), NoResource::default()).await?;
    /// # Ok(node.wait().await?)
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`StartError`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start_participant<A, R>(
        &self,
        node: NodeId,
        resource: R,
    ) -> Result<RunningNode<A>, StartError>
    where
        A: Runnable<Request = atomic_commit::Request, Event = atomic_commit::Event>,
        R: Resource + 'static,
    {
        self.start_participant_with(self.settings(node)?, resource)
            .await
    }

    /// Like [`start_participant`](Self::start_participant), with adjusted
    /// [settings](Self::settings).
    ///
    /// # Errors
    /// [`StartError`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start_participant_with<A, R>(
        &self,
        settings: Settings<A>,
        resource: R,
    ) -> Result<RunningNode<A>, StartError>
    where
        A: Runnable<Request = atomic_commit::Request, Event = atomic_commit::Event>,
        R: Resource + 'static,
    {
        // The protocol knows which node coordinates.
        let service = ExternalService::new(None, resource, TRANSACTIONS_MAX, OUTCOMES_MAX);
        let started = node::start_with(settings, |_, _, _, _| Box::new(service)).await?;
        self.keep_renewed(&started);
        Ok(started)
    }

    /// Starts a node with many groups, with its [settings](Self::host_settings). Give its replicas these
    /// [limits](Self::log_limits). For a single group, use [`start`](Self::start).
    ///
    /// # Errors
    /// [`StartError`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start_host(&self, settings: HostSettings) -> Result<Host, StartError> {
        let host = Host::start(settings).await?;
        self.keep_host_renewed(&host);
        Ok(host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{sync::Barrier, thread};

    /// Containers that share a volume do the same: each is process 1 of its own.
    #[test]
    fn threads_that_make_the_same_folder_at_once_get_one_cluster() {
        let dir = std::env::temp_dir().join(format!("net-quic-at-once-{}", std::process::id()));
        let addresses = ["127.0.0.1:1".parse().unwrap()];
        let barrier = Barrier::new(8);
        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    barrier.wait();
                    let cluster = ClusterDir::open_or_create(&dir, &addresses).unwrap();
                    for role in [Role::Node(NodeId(1)), Role::Client, Role::Operator] {
                        cluster.identity(role).unwrap();
                    }
                });
            }
        });
        fs::remove_dir_all(&dir).unwrap();
    }

    /// Shells complete the names of folders with a slash.
    #[test]
    fn a_folder_named_with_a_slash_at_its_end_is_made() {
        let parent = std::env::temp_dir().join(format!("net-quic-slash-{}", std::process::id()));
        let named = parent.join("cluster/");
        let addresses = ["127.0.0.1:1".parse().unwrap()];
        let cluster = ClusterDir::open_or_create(&named, &addresses).unwrap();
        assert!(cluster.data(NodeId(1)).is_dir());
        let names = || fs::read_dir(&parent).unwrap().map(|entry| entry.unwrap());
        assert_eq!(names().count(), 1, "nothing is left beside it");

        // One that has appeared meanwhile counts.
        let before = fs::read(named.join("ca.pem")).unwrap();
        let created = cluster.create(|_| Ok::<_, ClusterDirError>(()));
        assert!(!created.unwrap());
        assert_eq!(fs::read(named.join("ca.pem")).unwrap(), before);
        assert_eq!(names().count(), 1);
        fs::remove_dir_all(&parent).unwrap();
    }
}
