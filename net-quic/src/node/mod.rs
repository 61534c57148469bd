//! A whole node: a log on disk, the tokio runtime and this transport around one algorithm.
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
mod durability;
mod error;
mod folder;
mod founding;
mod full_disk;
mod host;
mod inspect;
mod leaderless;
mod membership;
#[cfg(feature = "monitor")]
mod monitor;
mod preference;
mod pulses;
mod replica;
pub(crate) mod session_limit;
mod settings;
mod stored;
mod timekeeper;
mod trace;
mod tuning;

pub use durability::Durability;
pub(crate) use durability::SNAPSHOTS;
pub use error::StartError;
pub(crate) use founding::found;
pub use founding::{check, name_disks};
pub use host::{GroupState, Host, HostSettings, HostedGroup, ReplicaSettings};
pub use replica::{LogProtocol, ReplicaNode, start_replica};
pub use settings::{Joins, Settings};
pub(crate) use stored::other_groups;
pub use stored::{check_stored, stored_groups};

use crate::backup::BackupError;
use crate::snapshots::{SessionLimit, SnapshotStatus, SnapshotTransfers};
use crate::{
    Endpoint, EndpointConfig, Gateway, HostAddress, Identity, Inbound, NetError, Resolver, Stats,
};
use assembly::{Assembly, Place};
use backup::Backups;
use bytes::Bytes;
use consensus_core::{
    Boot, ClientId, ClusterId, Contract, DiskId, GroupId, Index, Lsn, Members, NodeId, Sequence,
    Wire,
    contract::replicated_log::{Manifest, MemberChange, SnapshotId},
    runtime::{self, Counts, Handle, Inbox, NodeError, Runnable, Running, Status},
    service::{Answer, Group, Manage, Refusal, Service},
    storage::wal::{self, FormatError},
};
use durability::waiting;
use folder::Folder;
use founding::{Found, Kept, Said};
use pulses::Pulses;
use rand::{TryRng, rngs::SysRng};
use std::{
    collections::BTreeMap,
    fmt, io, iter,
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

/// Opens the disk, binds the socket and starts the node.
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
/// protocol's options, the members, the node and its incarnation.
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
    start_limited(settings, Arc::default(), service).await
}

/// The same for a service with a limit of sessions.
async fn start_limited<A: Runnable>(
    settings: Settings<A>,
    limit: Arc<SessionLimit>,
    service: impl FnOnce(&A::Options, &Members, NodeId, Boot) -> Box<dyn Service<A> + Send>,
) -> Result<RunningNode<A>, StartError> {
    let node = settings.node;
    let (members, address) = place(&settings)?;
    // Both addresses are tried where they differ: contacts say where nodes are now, and members where they
    // were.
    let contacts = settings.contacts.into_iter();
    let mut addresses: BTreeMap<_, Vec<_>> = contacts.map(|(n, at)| (n, vec![at])).collect();
    for (node, address) in settings.members {
        addresses.entry(node).or_default().push(address);
    }
    let mut options = settings.runtime;
    options.seed = draw()?;
    let cluster = settings.cluster;
    let joined = settings.joins != Joins::Founds;
    let said = Said {
        protocol: A::NAME,
        founders: members.clone(),
    };
    let folder = Folder::of(&settings.durability, &settings.files);
    let mut founding = match folder.clone() {
        // Before the log is opened, which counts a start.
        Some(folder) => {
            let said = said.clone();
            let checked = waiting(move || match folder.others(iter::empty())? {
                groups if groups.is_empty() => Kept::check(&folder, (GROUP, false), &said),
                groups => Err(StartError::MoreGroups {
                    dir: folder.dir,
                    groups,
                }),
            });
            Some(checked.await?)
        }
        None => None,
    };
    let identity = wal::Identity { cluster, node };
    let kept = (settings.durability, settings.files);
    let mut opened = durability::open(kept, identity).await?;
    let lasts = opened.lasts.clone().into_iter();
    let logged = lasts.filter_map(|(group, last)| (last > Lsn::ZERO).then_some(group));
    let snapshots = match folder {
        Some(folder) => {
            let read = waiting(move || {
                // Of a host's folder, the subfolder may be gone that says so.
                for group in logged {
                    folder.group(group).founding(group, true)?;
                }
                folder.snapshots(cluster)
            });
            Some(read.await?)
        }
        None => None,
    };
    let records = opened.records.remove(&GROUP).unwrap_or_default();
    let durable = opened.lasts.get(&GROUP).copied().unwrap_or_default();
    if let Some(founding) = &mut founding {
        let found = Found {
            node,
            disk: opened.disk_id,
            boot: opened.boot,
            durable,
            records: &records,
            joined,
            others: BTreeMap::new(),
        };
        founding.complete::<A>(&said, &settings.protocol, &found)?;
    }
    limit.has_begun(durable);
    // Only groups with a leader rest. Nodes without a replica of them send signs of life too, for all get them. Wrong options are
    // reported by the start.
    let may_rest = members.iter().chain([node]).any(|member| {
        let config = A::config(&settings.protocol, &members, member);
        config.is_ok_and(|config| A::elects_leader(&config))
    });
    let (disk, reports) = opened.disk.group(GROUP);
    let inbox = runtime::inbox::<A::Message>(&reports, &options);
    let config = EndpointConfig {
        node,
        boot: opened.boot,
        disk: opened.disk_id,
        cluster,
        address,
        identity: settings.identity,
        members: BTreeMap::new(),
        limits: settings.limits,
        link: settings.link,
    };
    // A machine without a replica has made no promises, and no log of its own will ever name it.
    let own = A::config(&settings.protocol, &members, node);
    let joins = match own.is_ok_and(|config| A::elects_leader(&config)) {
        false if joined => Joins::New,
        _ => settings.joins,
    };
    let endpoint = Endpoint::bind_as(config, joins, A::CONTRACT == Contract::ReplicatedLog)?;
    if let Some(founding) = founding {
        founding.guard(&endpoint);
    }
    let endpoint = endpoint.listen();
    endpoint.tell(addresses);
    let place = Place {
        node,
        boot: opened.boot,
        address: endpoint.local_address()?,
        endpoint: Arc::new(endpoint),
        report: opened.report,
        is_alone: true,
        has_pulses: may_rest,
        awake: runtime::AwakeGroups::default(),
        #[cfg(feature = "monitor")]
        durations: monitor::Durations::default(),
    };
    let pulses = place.has_pulses.then(|| Pulses::start(&place.endpoint));
    let transport = place
        .endpoint
        .peers::<A::Message>(GROUP, limit.delay(Arrivals(inbox.clone())));
    let replica = Assembly {
        group: GROUP,
        disk_id: opened.disk_id,
        members,
        protocol: settings.protocol,
        options,
        records,
        durable,
        disk,
        reports,
        snapshots,
    };
    // The replica alone has the disk, and closes it when it ends.
    drop(opened.disk);
    let (running, calls) = replica.run(place, inbox, Box::new(transport), service)?;
    let endpoint = &running.endpoint;
    endpoint.follow(running.running.group());
    endpoint.follow_leader(running.running.watch().led());
    if let Some(pulses) = pulses {
        // The process may live on, and its signs of life with it.
        let ended = Box::pin(running.running.ended());
        endpoint.spawn(async move {
            let _ = ended.await;
            pulses.interrupted(GROUP);
        });
    }
    calls.serve(endpoint, &running.inspected);
    Ok(running)
}

/// The founders of the group, and the address at which this node listens.
fn place<A: Runnable>(settings: &Settings<A>) -> Result<(Members, SocketAddr), StartError> {
    let node = settings.node;
    let founders = settings.members.keys().copied();
    let founders = founders.filter(|founder| settings.joins == Joins::Founds || *founder != node);
    let members = Members::new(founders);
    let members = members.map_err(|source| StartError::Members {
        node,
        source: Some(source),
    })?;
    let own = settings.listen.or(settings.members.get(&node).copied());
    let may_start = match settings.joins {
        Joins::Founds => members.contains(node),
        Joins::New => {
            A::CONTRACT == Contract::ReplicatedLog && !settings.members.contains_key(&node)
        }
        // Where the numbers of the nodes are fixed, another one would be taken for a further founder.
        Joins::Again(_) => {
            A::CONTRACT == Contract::ReplicatedLog
                || (A::READMITS && settings.members.contains_key(&node))
        }
    };
    let address = own.filter(|_| may_start);
    let address = address.ok_or(StartError::Members { node, source: None })?;
    Ok((members, address))
}

fn draw() -> Result<u64, io::Error> {
    SysRng.try_next_u64().map_err(io::Error::other)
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
    /// When the identity is not this node's; the old one stays in use.
    pub fn reload(&self, identity: &Identity) -> Result<(), NetError> {
        self.endpoint.reload(identity)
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
async fn free(transfers: Option<Arc<SnapshotTransfers>>, endpoint: Option<Arc<Endpoint>>) {
    if let Some(transfers) = transfers {
        transfers.end_writing().await;
    }
    if let Some(endpoint) = endpoint {
        endpoint.end().await;
    }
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

/// Every snapshot's manifest repeats the contexts of all members, and has to fit into one message. The longest
/// host name with its port takes 259 bytes.
const CONTEXT_BYTES_MAX: usize = 300;

fn is_context_too_long(change: &MemberChange) -> bool {
    match change {
        MemberChange::AddLearner(member) => member.context.len() > CONTEXT_BYTES_MAX,
        MemberChange::SetContext(_, context) => context.len() > CONTEXT_BYTES_MAX,
        MemberChange::Promote(_) | MemberChange::Demote(_) | MemberChange::Remove(_) => false,
    }
}

/// Released tools announce where a node listens, `0.0.0.0` included: that is accepted, and ignored.
fn warn_of_address(change: &MemberChange) {
    let (node, context) = match change {
        MemberChange::AddLearner(member) => (member.node, &member.context),
        MemberChange::SetContext(node, context) => (*node, context),
        MemberChange::Promote(_) | MemberChange::Demote(_) | MemberChange::Remove(_) => return,
    };
    let text = String::from_utf8_lossy(context);
    if let Err(why) = text.parse::<HostAddress>()
        && !text.is_empty()
    {
        tracing::warn!(%node, "the group is told of no address for this node: {why}");
    }
}

/// Clients' calls from the network to the service.
struct Calls {
    group: GroupId,
    handle: Handle,
    watch: runtime::Watch,
    backups: Option<Arc<Backups>>,
    #[cfg(feature = "monitor")]
    durations: monitor::Durations,
}

// Not generic over the protocol: compiled here, and in no program.
impl Calls {
    /// Serves clients from now on.
    fn serve(self, endpoint: &Endpoint, inspected: &Arc<inspect::Inspected>) {
        let inspected = Arc::clone(inspected);
        endpoint.serve(self, move || inspected.text());
    }

    /// Serves clients of this group of a host from now on.
    fn serve_group(self, endpoint: &Endpoint, inspected: &Arc<inspect::Inspected>) {
        let (group, watch) = (self.group, self.watch.clone());
        let inspected = Arc::clone(inspected);
        endpoint.serve_group(group, self, move || inspected.text(), watch);
    }
}

impl Gateway for Calls {
    async fn call(&self, client: ClientId, sequence: Sequence, body: Bytes) -> Answer {
        let traced = trace::Traced::begin(self.group, client, sequence, body.len());
        #[cfg(feature = "monitor")]
        let began = self.durations.begin();
        let answer = self.handle.call(client, sequence, body).await;
        // What another node has to do says nothing about this one.
        #[cfg(feature = "monitor")]
        if matches!(answer, Answer::Done(_)) {
            self.durations.end(began);
        }
        if let Some(traced) = traced {
            traced.end(&self.watch, &answer);
        }
        answer
    }

    async fn manage(&self, what: Manage) -> Answer {
        if let Manage::Change(changes) = &what
            && changes.iter().any(is_context_too_long)
        {
            return Answer::Refused(Refusal::TooLarge);
        }
        if let Manage::Change(changes) = &what {
            changes.iter().for_each(warn_of_address);
        }
        self.handle.manage(what).await
    }

    async fn keep_backup(&self, from: Index) -> Result<Manifest, String> {
        let backups = self.backups.as_ref().ok_or(BackupError::NothingKept);
        let kept = backups.map_err(|error| error.to_string())?.keep(from).await;
        kept.map(|(manifest, _)| manifest)
            .map_err(|error| error.to_string())
    }

    async fn read_backup(
        &self,
        snapshot: SnapshotId,
        offset: u64,
        bytes: u32,
    ) -> Result<Bytes, String> {
        let backups = self.backups.as_ref().ok_or(BackupError::NothingKept);
        let backups = backups.map_err(|error| error.to_string())?;
        let read = backups.read(snapshot, offset, bytes).await;
        read.map_err(|error| error.to_string())
    }
}
