//! A whole node: a log on disk, the tokio runtime and this transport around one algorithm.
//!
//! **Prefer [`ClusterDir::start`](crate::ClusterDir::start)**, which has safe defaults. The start
//! functions here are for programs that manage directories and certificates themselves. With
//! [`Settings::new`] alone, a node keeps nothing on disk and reloads no certificate.
//!
//! ```no_run
//! # async fn run<A: consensus_core::runtime::Runnable>(
//! #     identity: net_quic::Identity,
//! # ) -> Result<(), Box<dyn std::error::Error>> {
//! use consensus_core::{ClusterId, NodeId};
//! use net_quic::node::{self, Durability, Settings};
//!
//! let cluster = ClusterId(7);
//! // Once in the life of a folder: the explicit act by which a node begins.
//! node::init("data".as_ref(), cluster, NodeId(1))?;
//! let members = [(NodeId(1), "127.0.0.1:7001".parse()?)];
//! let mut node = node::start(Settings::<A> {
//!     durability: Durability::fsync("data"),
//!     ..Settings::new(cluster, NodeId(1), identity, members.into())
//! })
//! .await?;
//! node.wait().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The application works on the task that also sends heartbeats. If a command may take long, set `runtime.placement` to
//! [`Placement::Apart`](consensus_core::runtime::Placement::Apart), as [`ClusterDir`](crate::ClusterDir) does.

mod assembly;
mod backup;
mod bootstrap;
mod calls;
mod checksums;
pub(crate) mod disk_state;
mod durability;
mod error;
mod folder;
mod founding;
mod full_disk;
mod host;
mod inspect;
mod leader_task;
mod leaderless;
mod membership;
#[cfg(feature = "monitor")]
mod monitor;
mod opening;
mod participation;
mod preference;
mod pulses;
#[cfg(feature = "monitor")]
mod readiness;
mod replica;
pub(crate) mod session_limit;
mod settings;
mod stored;
mod timekeeper;
mod trace;
mod tuning;

pub use crate::transport::joins::Joins;
pub use durability::Durability;
pub(crate) use durability::SNAPSHOTS;
pub use error::StartError;
pub(crate) use founding::found;
pub use founding::{check, name_disks};
pub use host::{GroupState, Host, HostSettings, HostedGroup, ReplicaSettings};
pub use participation::cluster_settings;
pub use replica::{LogProtocol, ReplicaNode, start_replica};
pub use settings::Settings;
pub(crate) use stored::other_groups;
pub use stored::{check_stored, stored_groups, stored_members};

use crate::transport::snapshots::{SessionLimit, SnapshotStatus, SnapshotTransfers};
use crate::{Endpoint, HostAddress, Identity, Inbound, NetError, Resolver, Stats};
use backup::Backups;
use calls::Calls;
use consensus_core::{
    Boot, ClusterId, Contract, DiskId, GroupId, Members, NodeId, Wire,
    runtime::{self, Counts, Handle, Inbox, NodeError, Runnable, Running, Status},
    service::{Group, Manage, Service},
    storage::wal::{self, FormatError},
};
use founding::{Found, Said};
use futures_util::future::BoxFuture;
use opening::Start;
use std::{
    collections::BTreeMap,
    fmt, io,
    net::SocketAddr,
    path::Path,
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};
use tokio::{task::JoinHandle, time::timeout};

/// The one group of a node that runs one algorithm.
pub(crate) const GROUP: GroupId = GroupId(0);

/// Formats an empty or missing folder for a node: done once, by an operator or a tool, never by a start.
///
/// An initial member on a newly formatted disk takes part only after *all* other initial members
/// have been reached once and have recorded that disk. Otherwise two lost disks of three would form
/// a new, empty cluster. To start a cluster with only a majority, call [`name_disks`] first.
///
/// # Errors
/// When the folder is not empty, or the system refuses.
pub fn init(dir: &Path, cluster: ClusterId, node: NodeId) -> Result<DiskId, FormatError> {
    wal::format(dir, wal::Identity { cluster, node })
}

/// A node that runs. Dropping it ends it without waiting: its folder and its address are free a little later.
/// [`shutdown`](Self::shutdown) waits for that.
pub struct RunningNode<A: Runnable> {
    running: Running<A>,
    endpoint: Arc<Endpoint>,
    /// It is the only one of its node, which ends with it.
    is_alone: bool,
    address: SocketAddr,
    boot: Boot,
    disk: DiskId,
    report: wal::Report,
    transfers: Option<Arc<SnapshotTransfers>>,
    /// Frees its folder and its address, once it has stopped by itself.
    freeing: Option<JoinHandle<()>>,
    backups: Option<Arc<Backups>>,
    preferences: preference::Preferences,
    inspected: Arc<inspect::Inspected>,
    #[cfg(feature = "monitor")]
    durations: monitor::Durations,
}

impl<A: Runnable> fmt::Debug for RunningNode<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunningNode")
            .field("node", &self.running.node())
            .field("address", &self.address)
            .field("boot", &self.boot)
            .finish_non_exhaustive()
    }
}

/// Opens the disk, binds the socket and starts a node with the protocol's built-in service. To run
/// your own application, use [`ClusterDir::start`](crate::ClusterDir::start).
///
/// When the future is dropped, for example by a time limit, reading the log goes on, and its folder stays locked until that is
/// through.
///
/// # Errors
/// [`StartError`]. A log that was opened has counted this start, and is closed again.
///
/// # Panics
/// Outside a tokio runtime.
pub async fn start<A: Runnable>(settings: Settings<A>) -> Result<RunningNode<A>, StartError> {
    start_with(settings, |options, members, node, boot| {
        Box::new(A::service(options, members, node, boot))
    })
    .await
}

/// As [`start`], with another service than that of the test harnesses: `service` makes it from the
/// protocol's options, the members, the node and its incarnation. For a state machine, prefer
/// [`ClusterDir::start`](crate::ClusterDir::start).
///
/// # Errors
/// As [`start`].
///
/// # Panics
/// Outside a tokio runtime.
pub async fn start_with<A: Runnable>(
    settings: Settings<A>,
    service: impl FnOnce(&A::Options, &Members, NodeId, Boot) -> Box<dyn Service<A> + Send>,
) -> Result<RunningNode<A>, StartError> {
    start_limited(settings, Arc::default(), assembly::any_service(service)).await
}

/// The same for a service with a limit of sessions.
async fn start_limited<A: Runnable>(
    settings: Settings<A>,
    limit: Arc<SessionLimit>,
    service: impl assembly::MakeService<A>,
) -> Result<RunningNode<A>, StartError> {
    let protocol = settings.protocol;
    let start = Start {
        algorithm: A::NAME,
        cluster_settings: cluster_settings::<A>(&protocol),
        contract: A::CONTRACT,
        readmits: A::READMITS,
        cluster: settings.cluster,
        node: settings.node,
        identity: settings.identity,
        members: settings.members,
        joins: settings.joins,
        contacts: settings.contacts,
        listen: settings.listen,
        durability: settings.durability,
        files: settings.files,
        runtime: settings.runtime,
        limits: settings.limits,
        link: settings.link,
    };
    let opened = start.open().await?;
    let elects = |members: &Members, node| {
        A::config(&protocol, members, node).is_ok_and(|config| A::elects_leader(&config))
    };
    let founders = |said: &Said, found: &Found<'_>| founding::founders::<A>(said, &protocol, found);
    let (place, replica, pulses) = opened.bind(&limit, &elects, &founders)?;
    let inbox = runtime::inbox::<A::Message>(&replica.reports, &replica.options);
    let transport = place
        .endpoint
        .peers::<A::Message>(GROUP, limit.delay(Arrivals(inbox.clone())));
    let (running, calls) = replica.run(protocol, place, inbox, Box::new(transport), service)?;
    let endpoint = &running.endpoint;
    endpoint.follow(running.running.group());
    endpoint.follow_leader(running.running.watch().led());
    if let Some(pulses) = pulses {
        opening::end_pulses(endpoint, pulses, Box::pin(running.running.ended()));
    }
    calls.serve(endpoint, &running.inspected);
    Ok(running)
}

fn draw() -> Result<u64, io::Error> {
    crate::random::bytes().map(u64::from_le_bytes)
}

impl<A: Runnable> RunningNode<A> {
    /// Where it listens.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Its id.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.running.node()
    }

    /// Its incarnation.
    #[must_use]
    pub const fn boot(&self) -> Boot {
        self.boot
    }

    /// The disk that it writes to. Of a replica on a [`Host`]: the identity under which its group has to
    /// [add](consensus_core::runtime::Management::add_learner) it.
    #[must_use]
    pub const fn disk(&self) -> DiskId {
        self.disk
    }

    /// What opening the log found and did.
    #[must_use]
    pub const fn report(&self) -> &wal::Report {
        &self.report
    }

    /// Its clients' side, without a network in between.
    #[must_use]
    pub const fn handle(&self) -> &Handle {
        self.running.handle()
    }

    /// A look inside that never waits.
    #[must_use]
    pub fn status(&self) -> Status {
        self.running.status()
    }

    /// Whether its group of Raft or Multi-Paxos is idle, and it has stopped its heartbeats and timers.
    #[must_use]
    pub fn is_resting(&self) -> bool {
        self.running.watch().is_resting()
    }

    /// What it has counted so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.running.counts()
    }

    /// Counters of its snapshots, and the transfers under way. All zero where none are kept.
    #[must_use]
    pub fn snapshots(&self) -> SnapshotStatus {
        self.transfers
            .as_ref()
            .map(|transfers| transfers.status())
            .unwrap_or_default()
    }

    /// The membership of its group, as far as this node knows it. None before it does, and always
    /// where the contract has no members. See [`group_changes`](Self::group_changes) too.
    #[must_use]
    pub fn group(&self) -> Option<Arc<Group>> {
        self.running.group().borrow().clone()
    }

    /// How long a packet takes to each connected node and back, as last measured.
    #[must_use]
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        self.endpoint.round_trips()
    }

    /// The network's counters.
    #[must_use]
    pub fn stats(&self) -> Arc<Stats> {
        self.endpoint.stats()
    }

    /// Replaces the addresses of the other nodes. Those in the group's log are tried as well.
    pub fn set_addresses(&self, addresses: BTreeMap<NodeId, SocketAddr>) {
        self.endpoint.set_members(addresses);
    }

    /// The same as [`set_addresses`](Self::set_addresses), by host names or addresses. A name is resolved each time
    /// that a connection is made.
    pub fn set_hosts(&self, hosts: BTreeMap<NodeId, HostAddress>) {
        self.endpoint.set_hosts(hosts);
    }

    /// Adds a setting of the application that must be equal on all nodes, such as the number of
    /// groups over which it spreads its keys. Nodes that have different values under `name` ignore
    /// each other in all groups, and both log the setting. Nodes without it are not compared.
    /// The node has been running without the setting until this call.
    pub fn require_equal(&self, name: &str, value: &str) {
        self.endpoint.require_equal(name, value);
    }

    /// Resolves host names with `resolver` from now on, in place of the operating system's.
    pub fn set_resolver(&self, resolver: Arc<dyn Resolver>) {
        self.endpoint.set_resolver(resolver);
    }

    /// When its certificate ends, and what uses another.
    pub(crate) fn certificate(&self) -> (tokio::sync::watch::Receiver<SystemTime>, Weak<Endpoint>) {
        (self.endpoint.ends(), Arc::downgrade(&self.endpoint))
    }

    /// Uses another certificate, key and trusted authorities for every handshake from now on.
    ///
    /// # Errors
    /// As [`Endpoint::reload`]; the old identity then stays in use.
    pub fn reload(&self, identity: &Identity) -> Result<(), NetError> {
        self.endpoint.reload(identity)
    }

    /// Like [`reload`](Self::reload), but uses a new certificate only if the peers accept it.
    ///
    /// # Errors
    /// As [`Endpoint::reload_if_accepted`].
    pub async fn reload_if_accepted(&self, identity: &Identity) -> Result<(), NetError> {
        self.endpoint.reload_if_accepted(identity).await
    }

    /// Waits until the node stops by itself, which it does only when something breaks. It then
    /// answers no calls any more, and can be started again: its folder and its address are free.
    ///
    /// # Errors
    /// What broke.
    pub async fn wait(&mut self) -> Result<(), NodeError> {
        let ended = self.stopped().await;
        // On a task: the caller may give this up and wait again, or wait outside the node's runtime.
        let freeing = self.freeing.get_or_insert_with(|| {
            let endpoint = self.is_alone.then(|| Arc::clone(&self.endpoint));
            let freed = free(self.transfers.clone(), endpoint);
            self.endpoint.runtime().spawn(freed)
        });
        if !freeing.is_finished() {
            let _ = freeing.await;
        }
        ended
    }

    /// The same, but its address may still be in use.
    pub(crate) async fn stopped(&mut self) -> Result<(), NodeError> {
        self.running.wait().await
    }

    /// Transfers leadership if this node leads a replicated log, shards or a replicated coordinator, so that no election timeout has to
    /// pass first; refuses new calls, lets open ones end or answers them with *unknown*, gives up a snapshot that is being
    /// written, syncs and seals the log, and closes its connections. Another node can have its folder and its
    /// address then.
    ///
    /// # Errors
    /// What broke before or while shutting down. After [`NodeError::Hangs`] end the process before the node is started
    /// again.
    pub async fn shutdown(self) -> Result<(), NodeError> {
        // The status names the leader of the first shard only. A node that leads none refuses at once.
        let may_lead_shards = A::CONTRACT == Contract::AtomicCommit;
        if may_lead_shards || self.running.status().leader == Some(self.id()) {
            // If no other node can take over, the group has no leader for an election timeout, as after a
            // crash.
            let handed = self.running.handle().manage(Manage::Transfer(None));
            let farthest = self.round_trips().into_values().max().unwrap_or_default();
            let _ = timeout(runtime::hand_over_within(farthest), handed).await;
        }
        let ended = self.running.shutdown().await;
        free(self.transfers, self.is_alone.then_some(self.endpoint)).await;
        ended
    }
}

/// Waits until a replica that has ended uses its folder no more, and until the address of `endpoint` is free.
/// Boxed, or it would be compiled again in every crate that starts a node.
fn free(
    transfers: Option<Arc<SnapshotTransfers>>,
    endpoint: Option<Arc<Endpoint>>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if let Some(transfers) = transfers {
            transfers.end_writing().await;
        }
        if let Some(endpoint) = endpoint {
            endpoint.end().await;
        }
    })
}

/// Messages from the network to the pump.
struct Arrivals<M>(Inbox<M>);

impl<M> Clone for Arrivals<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<M: Wire + Send + 'static> Inbound<M> for Arrivals<M> {
    async fn receive(&self, from: NodeId, message: M, bytes: usize) {
        // A node that has stopped receives nothing; its endpoint is about to close.
        let _ = self.0.receive(from, message, bytes).await;
    }

    fn unreachable(&self, node: NodeId) {
        self.0.unreachable(node);
    }
}
