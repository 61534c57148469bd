//! Runs a whole cluster from one directory, which holds its CA, all certificates and the nodes'
//! data.
//!
//! Create the directory once, on one machine. Before a node on another machine first starts, copy
//! its files into a directory of the same name there: node N needs `ca.pem`, `node-N.pem`,
//! `node-N.key` and `data-N`, and `revoked.pem` if it exists. If its program is also a client, like
//! a web service, it needs `client.pem` and `client.key` too. Creating the directory on each
//! machine would create separate clusters. `ca.key` signs certificates, so copy it to no node.
//!
//! ```no_run
//! use consensus_core::NodeId;
//! use net_quic::ClusterDir;
//! # async fn run<A: net_quic::node::LogProtocol>(
//! #     machine: impl consensus_core::StateMachine + Send + 'static,
//! # ) -> Result<(), Box<dyn std::error::Error>> {
//! let addresses = ["10.0.0.1:7000".parse()?, "10.0.0.2:7000".parse()?, "10.0.0.3:7000".parse()?];
//! let cluster = ClusterDir::open_or_create("cluster".as_ref(), &addresses)?;
//! // On each node, with its own ID:
//! let mut node = cluster.start::<A, _>(NodeId(1), machine).await?;
//! if node.wait_until_ready().await.is_none() {
//!     return Ok(node.wait().await?); // The node has stopped; this returns the reason.
//! }
//! // Anywhere:
//! let mut session = cluster.client()?.session(std::time::Duration::from_secs(10)).await?;
//! let result = session.call("what the state machine understands").await?;
//! # Ok(())
//! # }
//! ```

mod join;
mod rejoin;
mod renewal;

pub use join::JoinError;

use crate::client::connector::Connector;
use crate::node::{
    self, Durability, Host, HostSettings, Joins, LogProtocol, ReplicaNode, RunningNode, Settings,
    StartError,
    service_options::{SNAPSHOT_BYTES, start_participant},
};
use crate::{Client, ClusterCa, Limits, NetError, Role, atomic_rename};
use consensus_core::{
    ClusterId, NodeId, StateMachine,
    contract::atomic_commit,
    runtime::{self, Runnable},
    service::{external::Resource, replicated_log},
    storage::wal::{FormatError, LOST_AND_FOUND},
};
use std::{
    collections::BTreeMap,
    fs, io,
    net::SocketAddr,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

/// A directory with everything that a cluster's processes on this machine need.
#[derive(Clone, Debug)]
pub struct ClusterDir {
    dir: PathBuf,
    addresses: BTreeMap<NodeId, SocketAddr>,
    /// Members that joined later, for clients on machines without nodes.
    contacts: BTreeMap<NodeId, SocketAddr>,
    snapshot_bytes: usize,
}

/// Why a cluster directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterDirError {
    /// A certificate or key cannot be created, written or read.
    #[error(transparent)]
    Net(#[from] NetError),
    /// A node's data directory cannot be formatted.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// An I/O operation failed.
    #[error("cannot create {}", dir.display())]
    Io {
        /// The directory.
        dir: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// [`ClusterDir::open`] has found no cluster. Nothing was created.
    #[error(
        "{} holds no readable cluster: check the path, or copy the cluster's files there",
        dir.display()
    )]
    #[non_exhaustive]
    NoCluster {
        /// The directory.
        dir: PathBuf,
        /// The error from looking for `ca.pem`.
        source: io::Error,
    },
    /// The directory exists but is empty. Nothing was created in it.
    #[error(
        "{} is empty: if it is a mount point, mount the disk; for a new cluster, name a directory \
         that does not exist yet, such as {}",
        dir.display(),
        dir.join("cluster").display()
    )]
    Empty {
        /// The directory.
        dir: PathBuf,
    },
}

/// Whether a directory is empty, apart from the `lost+found` of a new file system.
fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == LOST_AND_FOUND))
    })
}

impl ClusterDir {
    /// Opens the cluster in `dir`, whose initial members are at `addresses` and have IDs from 1.
    ///
    /// If `dir` does not exist, creates it with a CA, certificates for nodes and clients, and a
    /// formatted data directory per node. An existing directory is left unchanged, so a lost data
    /// directory is never recreated. An empty one is an error, because its disk may not be mounted.
    ///
    /// The initial members never change. Do not add a node that [joins](Self::join) to `addresses`,
    /// or omit one that was removed: the nodes would not start.
    ///
    /// # Errors
    /// [`ClusterDirError`].
    pub fn open_or_create(dir: &Path, addresses: &[SocketAddr]) -> Result<Self, ClusterDirError> {
        let cluster = Self::from_path(dir, addresses);
        if !dir.exists() {
            // `Ok(false)` means that another process created the directory first, which is fine.
            cluster.create(|_| Ok::<_, ClusterDirError>(()))?;
        } else if is_empty(dir) {
            let dir = cluster.dir;
            return Err(ClusterDirError::Empty { dir });
        }
        Ok(cluster)
    }

    /// Like [`open_or_create`](Self::open_or_create), but never creates a cluster. Use it for clients,
    /// and for nodes on several machines, where a mistyped path must not become a second cluster.
    ///
    /// # Errors
    /// [`ClusterDirError::NoCluster`].
    pub fn open(dir: &Path, addresses: &[SocketAddr]) -> Result<Self, ClusterDirError> {
        match fs::metadata(dir.join("ca.pem")) {
            Ok(_) => Ok(Self::from_path(dir, addresses)),
            Err(source) => Err(ClusterDirError::NoCluster { dir: dir.to_owned(), source }),
        }
    }

    /// A handle to `dir`, which need not exist.
    pub(crate) fn from_path(dir: &Path, addresses: &[SocketAddr]) -> Self {
        Self {
            dir: dir.components().collect(),
            addresses: (1..).map(NodeId).zip(addresses.iter().copied()).collect(),
            contacts: BTreeMap::new(),
            snapshot_bytes: SNAPSHOT_BYTES,
        }
    }

    /// Creates the directory, and lets `write_initial_data` write the nodes' initial data. Returns false, and
    /// changes nothing, if the directory already exists.
    ///
    /// It is built under a temporary name and then renamed, so it is never seen incomplete.
    pub(crate) fn create<E: From<ClusterDirError>>(
        &self,
        write_initial_data: impl FnOnce(&Self) -> Result<(), E>,
    ) -> Result<bool, E> {
        let io_error = |source| ClusterDirError::Io { dir: self.dir.clone(), source };
        let staging_dir = Self { dir: atomic_rename::temporary_path(&self.dir), ..self.clone() };
        // It holds all keys and data, so only its owner may read it.
        let mut dir_builder = fs::DirBuilder::new();
        let create_result = dir_builder.recursive(true).mode(0o700).create(&staging_dir.dir);
        create_result.map_err(io_error)?;
        let populate_result =
            staging_dir.populate().map_err(E::from).and_then(|()| write_initial_data(&staging_dir));
        let rename_result = populate_result.and_then(|()| {
            match atomic_rename::rename_durably(&staging_dir.dir, &self.dir) {
                Err(_) if self.dir.exists() && staging_dir.dir.exists() => Ok(false),
                rename_result => Ok(rename_result.map(|()| true).map_err(io_error)?),
            }
        });
        if !matches!(rename_result, Ok(true)) {
            let _ = fs::remove_dir_all(&staging_dir.dir);
        }
        rename_result
    }

    /// Creates all certificates and data directories.
    fn populate(&self) -> Result<(), ClusterDirError> {
        let id_bytes = crate::random::bytes()
            .map_err(|source| ClusterDirError::Io { dir: self.dir.clone(), source })?;
        let cluster = ClusterId(u128::from_le_bytes(id_bytes));
        let authority = ClusterCa::generate(cluster)?;
        authority.save(&self.dir)?;
        let node_roles = self.addresses.keys().copied().map(Role::Node);
        for role in node_roles.chain([Role::Client, Role::Operator]) {
            let (certificate, key) = self.identity_paths(role);
            authority.issue(role)?.save(&certificate, &key)?;
        }
        let mut disks = BTreeMap::new();
        for node in self.addresses.keys() {
            disks.insert(*node, node::init(&self.data(*node), cluster, *node)?);
        }
        // Record all disk IDs now, so that no node has to trust the first disk that it meets.
        for node in self.addresses.keys() {
            let dir = self.data(*node);
            let write_result = node::write_initial_members(&dir, &disks);
            write_result.map_err(|source| ClusterDirError::Io { dir, source })?;
        }
        Ok(())
    }

    fn identity_paths(&self, role: Role) -> (PathBuf, PathBuf) {
        let file_stem = role.to_string().replace('/', "-");
        (self.dir.join(format!("{file_stem}.pem")), self.dir.join(format!("{file_stem}.key")))
    }

    /// A node's data directory.
    #[must_use]
    #[doc(alias = "data_dir")]
    pub fn data(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("data-{node}"))
    }

    /// Creates a client. It has to reach one node initially: an initial member, a node that has
    /// [joined](Self::join) on this machine, or one given to
    /// [`with_contacts`](Self::with_contacts). Must be called inside a tokio runtime, and works
    /// until that runtime shuts down.
    ///
    /// # Errors
    /// If no socket can be opened, or the certificate cannot be read.
    pub fn client(&self) -> Result<Client, NetError> {
        self.client_as(Role::Client)
    }

    /// Creates a client that may also [change the membership](Client::ensure) and [transfer
    /// leadership](consensus_core::runtime::Management::transfer_leadership). Must be called inside
    /// a tokio runtime, and works until that runtime shuts down.
    ///
    /// # Errors
    /// If no socket can be opened, or the certificate cannot be read.
    pub fn operator(&self) -> Result<Client, NetError> {
        self.client_as(Role::Operator)
    }

    fn client_as(&self, role: Role) -> Result<Client, NetError> {
        let identity = self.identity(role)?;
        let mut nodes = self.addresses.clone();
        nodes.extend(self.joined_nodes());
        nodes.extend(self.contacts.clone());
        let client = Client::connect(nodes, &identity, Limits::default(), None)?;
        let (expiry_rx, weak_connector) = client.renewal_handles();
        let cluster = self.clone();
        let current_crls = Connector::crls;
        let reload: renewal::Reload<Connector> =
            |client, identity| Box::pin(async { client.reload(identity) });
        tokio::spawn(renewal::watch(
            cluster,
            role,
            expiry_rx,
            weak_connector,
            current_crls,
            reload,
        ));
        Ok(client)
    }

    /// The settings for a node of this cluster: durable, with the application on its own task. A
    /// node that has [joined](Self::join) keeps that role and its address. However it is started, the
    /// node loads renewed certificates from this directory, unless you replace the `identity`.
    ///
    /// # Errors
    /// If its certificate cannot be read.
    pub fn settings<A: Runnable>(&self, node: NodeId) -> Result<Settings<A>, NetError> {
        let identity = self.node_identity(node)?;
        let cluster = identity.name().cluster;
        let members = self.addresses.clone();
        let mut settings = Settings::new(cluster, node, identity, members);
        settings.durability = Durability::fsync(self.data(node));
        settings.runtime.placement = runtime::Placement::Apart;
        if let Some(address) = self.joined_address(node) {
            (settings.joins, settings.listen) = (Joins::New, Some(address));
        }
        Ok(settings)
    }

    /// The settings for a durable host of many groups in this cluster.
    ///
    /// # Errors
    /// If its certificate cannot be read.
    pub fn host_settings(&self, node: NodeId) -> Result<HostSettings, NetError> {
        let identity = self.node_identity(node)?;
        let cluster = identity.name().cluster;
        let mut settings = HostSettings::new(cluster, node, identity, self.addresses.clone());
        settings.durability = Durability::fsync(self.data(node));
        Ok(settings)
    }

    /// Makes clients also contact these nodes, such as members that have joined on other machines.
    /// This is required once all initial members have been removed. A client learns all members
    /// from any node that it reaches.
    #[must_use]
    pub fn with_contacts(mut self, nodes: impl IntoIterator<Item = (NodeId, SocketAddr)>) -> Self {
        self.contacts.extend(nodes);
        self
    }

    /// Makes nodes take a snapshot after `bytes` bytes of commands instead of 64 MiB. For a large
    /// state, the interval is 1.5 to 4 times the state's size.
    #[must_use]
    pub const fn with_snapshot_every(mut self, bytes: usize) -> Self {
        self.snapshot_bytes = bytes;
        self
    }

    /// The limits that [`start`](Self::start) uses. They enable snapshots, which bound the log.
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
    /// An in-memory `machine` must be empty on every node and at every start, because only the log
    /// may fill it. Preloaded data would silently be missing on nodes that join later, and on this
    /// one after a restart. To start from existing data, use
    /// [`bootstrap_with`](crate::recovery::bootstrap_with).
    ///
    /// Do not wrap this in a timeout, because reading a large log is slow. If the future is
    /// dropped, reading continues and further starts fail until it has finished. The next start
    /// then rereads the whole log.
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
        if !self.addresses.contains_key(&node) && self.joined_address(node).is_none() {
            // Check this first, because the error about its missing certificate would not name the
            // remedy.
            return Err(StartError::Members { node, source: None });
        }
        self.start_with(self.settings(node)?, self.log_limits(), machine).await
    }

    /// Like [`start`](Self::start), with adjusted [settings](Self::settings) and
    /// [limits](Self::log_limits).
    ///
    /// `reads_anywhere` and `snapshot_bytes` can be set in the limits or in the protocol's options.
    /// If both set a snapshot interval, the limits win and the node logs a warning. It also warns
    /// of options that only the built-in service can use.
    ///
    /// This node stops on SIGTERM. Its shutdown transfers leadership, and fails after 10 s if the
    /// application hangs.
    ///
    /// ```no_run
    /// use consensus_core::{NodeId, StateMachine, service::replicated_log::Limits};
    /// use net_quic::ClusterDir;
    /// use raft::Raft;
    /// use std::{error::Error, time::Duration};
    /// use tokio::signal::unix::{SignalKind, signal};
    ///
    /// async fn run(cluster: &ClusterDir, state: impl StateMachine + Send + 'static) -> Result<(), Box<dyn Error>> {
    ///     let mut settings = cluster.settings::<Raft>(NodeId(1))?;
    ///     settings.protocol = raft::Options::default().with_election_timeout(Duration::from_secs(2));
    ///     let limits = Limits { calls_max: 10_000, ..cluster.log_limits() };
    ///     let mut node = cluster.start_with(settings, limits, state).await?;
    ///     let mut stop = signal(SignalKind::terminate())?;
    ///     tokio::select! {
    ///         exited = node.wait() => exited?,
    ///         _ = stop.recv() => {
    ///             if let Err(error) = node.shutdown().await {
    ///                 eprintln!("{}", net_quic::explain(&error));
    ///                 std::process::exit(1); // returning from `main` would wait for a hung application
    ///             }
    ///         }
    ///     }
    ///     Ok(())
    /// }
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
        let running_node = node::start_replica(settings, limits, machine).await?;
        self.keep_renewed(&running_node);
        Ok(running_node)
    }

    /// Starts a node for transactions over several resources, such as databases. `resource` is this
    /// node's participant, or [`NoResource`](consensus_core::service::external::NoResource) if the
    /// node only coordinates. Clients begin transactions with [`Client::transactions`]. To
    /// replicate a state machine instead, use [`start`](Self::start).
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
        self.start_participant_with(self.settings(node)?, resource).await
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
        let running_node = start_participant(settings, resource).await?;
        self.keep_renewed(&running_node);
        Ok(running_node)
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

    /// Containers that share a volume race in the same way, and all have process ID 1.
    #[test]
    fn threads_that_create_the_same_directory_concurrently_get_one_cluster() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("cluster");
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
    }

    #[test]
    fn open_creates_nothing() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("cluster");
        let open_result = ClusterDir::open(&dir, &[]);
        assert!(matches!(open_result, Err(ClusterDirError::NoCluster { .. })));
        assert!(!dir.exists());
        ClusterDir::open_or_create(&dir, &[]).unwrap();
        ClusterDir::open(&dir, &[]).unwrap().identity(Role::Client).unwrap();
    }

    /// Shell completion appends a slash to directory names.
    #[test]
    fn a_directory_with_a_trailing_slash_is_created() {
        let temp_dir = tempfile::tempdir().unwrap();
        let parent = temp_dir.path().join("parent");
        let path_with_slash = parent.join("cluster/");
        let addresses = ["127.0.0.1:1".parse().unwrap()];
        let cluster = ClusterDir::open_or_create(&path_with_slash, &addresses).unwrap();
        assert!(cluster.data(NodeId(1)).is_dir());
        let entries = || fs::read_dir(&parent).unwrap().map(|entry| entry.unwrap());
        assert_eq!(entries().count(), 1, "nothing is left beside it");

        // A directory that has appeared meanwhile is kept.
        let original_ca = fs::read(path_with_slash.join("ca.pem")).unwrap();
        let create_result = cluster.create(|_| Ok::<_, ClusterDirError>(()));
        assert!(!create_result.unwrap());
        assert_eq!(fs::read(path_with_slash.join("ca.pem")).unwrap(), original_ca);
        assert_eq!(entries().count(), 1);
    }
}
