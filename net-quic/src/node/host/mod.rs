//! Many groups on one node: they share its log, its socket and its certificate.

mod disks;
mod groups;
mod identity;
#[cfg(feature = "monitor")]
mod monitoring;
mod open_disk;
mod reclaim;
mod removal;
mod replicas;
mod settings;

pub(in crate::node) use disks::{DiskOf, DisksMet};
pub use groups::{GroupState, HostedGroup};
pub use settings::{HostSettings, ReplicaSettings};

use super::{
    Durability, GROUP, StartError,
    assembly::Place,
    bootstrap::Confirmations,
    durability::{self, waiting},
    folder::{Folder, founders},
    founding::Kept,
    participation,
    pulses::Pulses,
};
use crate::{Endpoint, EndpointConfig, HostAddress, Identity, NetError, Stats};
use consensus_core::{
    Boot, ClusterId, DiskId, GroupId, Lsn, NodeId,
    runtime::{AwakeGroups, SharedDisk, close_aside},
    service::Manage,
    sorted::SortedMap,
    storage::{GroupRecords, founding::Founding, wal},
};
use groups::{Entry, Groups};
use open_disk::OpenDisk;
use reclaim::{Log, Reclaiming};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};
use tokio::{sync::watch, time::timeout};

/// A replica whose application hangs keeps a host from its end no longer than this.
const ENDED_WITHIN: Duration = Duration::from_secs(10);

/// A node with replicas of many groups, which come and go while it runs. Cheap to clone.
///
/// Everything that its groups write at the same time is on disk after one sync, and two nodes have one connection,
/// however many groups they share. Clients name a group with [`Client::group`](crate::Client::group).
///
/// ```no_run
/// # use consensus_core::StateMachine;
/// # use net_quic::node::{Durability, Host, HostSettings, LogProtocol, ReplicaSettings};
/// # async fn run<Raft: LogProtocol, Orders: StateMachine + Default + Send + 'static>(
/// #     settings: HostSettings,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// use consensus_core::{GroupId, NodeId, service::replicated_log::Limits};
///
/// let host = Host::start(settings).await?;
/// let founders = [1, 2, 3].map(NodeId);
/// // Without snapshots the log would grow for ever.
/// let limits = Limits { snapshot_bytes: 64 << 20, ..Limits::default() };
/// let mut replicas = Vec::new();
/// for group in 1..=48 {
///     let settings = ReplicaSettings::<Raft>::new(GroupId(group), founders);
///     replicas.push(host.start_replica(settings, limits, Orders::default()).await?);
/// }
/// // One that this node gives up for good.
/// host.remove(GroupId(7)).await?;
/// host.shutdown().await;
/// # Ok(())
/// # }
/// ```
///
/// A replica stops when its [`ReplicaNode`](super::ReplicaNode) is dropped or shut down, or when its application panics; the others go on,
/// and it can be started again. The host ends when it and all its replicas are dropped.
#[derive(Clone)]
pub struct Host {
    inner: Arc<Inner>,
}

struct Inner {
    cluster: ClusterId,
    disk_id: DiskId,
    place: Place,
    disk: OpenDisk,
    durability: Durability,
    /// That of the log; none when nothing is kept.
    folder: Option<Folder>,
    groups: Arc<Groups>,
    pulses: Pulses,
    disks_met: Arc<DisksMet>,
    /// None if no replica has to wait for bootstrap.
    confirmations: Option<Arc<Confirmations>>,
    frame_bytes_max: u32,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.groups.close();
        // The task that asks groups to reclaim has it too.
        drop(self.disk.take());
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("node", &self.inner.place.node)
            .field("address", &self.inner.place.address)
            .field("boot", &self.inner.place.boot)
            .finish_non_exhaustive()
    }
}

impl Host {
    /// Opens the disk and binds the socket. Groups that have records there are [listed](Self::groups), kept, and wait
    /// to be started.
    ///
    /// Prefer [`ClusterDir::start_host`](crate::ClusterDir::start_host), whose settings are durable
    /// and which reloads renewed certificates.
    ///
    /// A folder of a node that was started without a host is that of a host with group 0.
    ///
    /// # Errors
    /// [`StartError`]. A log that was opened has counted this start, and is closed again.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn start(settings: HostSettings) -> Result<Self, StartError> {
        let (cluster, node) = (settings.cluster, settings.node);
        let address = settings.listen.or(settings.nodes.get(&node).copied());
        let address = address.ok_or(StartError::Members { node, source: None })?;
        let durability = settings.durability;
        let folder = Folder::of(&durability, &settings.files);
        let kept = (durability.clone(), settings.files);
        let opened = durability::open(kept, wal::Identity { cluster, node }).await?;
        let mut guards = Vec::new();
        let mut found = SortedMap::new();
        let mut disks_met = DisksMet::default();
        let mut confirmations = None;
        if let Some(folder) = folder.clone() {
            let is_blank = opened.is_blank();
            (guards, found, disks_met, confirmations) = waiting(move || {
                let groups = folder.groups();
                groups.make()?;
                let guards = [&folder, &groups]
                    .map(|folder| Kept::of_host(Arc::clone(&folder.files), &folder.dir));
                let found = folder.found()?;
                folder.finish_removals(&found);
                let guards = guards.into_iter().collect::<Result<Vec<_>, _>>()?;
                let named = guards[0].known().into_keys().collect();
                let confirmations = Confirmations::open(&folder, is_blank, named, None)?;
                Ok((guards, found, DisksMet::read(&groups)?, confirmations))
            })
            .await?;
        }
        let first = guards.first().and_then(Kept::of_first);
        // Before its first start, a node's folder may name the disks of the founders of its cluster.
        if let Some(named) = guards.first().filter(|_| first.is_none()) {
            disks_met.name(named.disks());
        }
        let disks_met = Arc::new(disks_met);
        let groups = entries(&opened.disk, opened.records, &opened.lasts, found, first);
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
        let frame_bytes_max = config.limits.frame_bytes_max;
        let endpoint = Endpoint::bind_host(config)?;
        // What the first group's folder says is not changed here; what is learned goes to the groups' folder.
        match guards.pop() {
            Some(learned) => {
                guards.iter().for_each(|first| first.name_to(&endpoint));
                learned.guard_host(&endpoint, Arc::clone(&disks_met));
            }
            // A node in memory that restarts has forgotten its promises, as one with an empty disk.
            None => Arc::clone(&disks_met).learn_from(&endpoint),
        }
        let met = Arc::clone(&disks_met);
        let group_disks = Box::new(move |group, node| met.founder(group, node));
        endpoint.bootstrap().set_group_disks(group_disks);
        let endpoint = endpoint.listen();
        endpoint.set_members(settings.nodes);
        let place = Place {
            node,
            boot: opened.boot,
            address: endpoint.local_address()?,
            endpoint: Arc::new(endpoint),
            report: opened.report,
            is_alone: false,
            has_pulses: true,
            awake: AwakeGroups::default(),
            #[cfg(feature = "monitor")]
            durations: super::monitor::Durations::default(),
        };
        let disk = OpenDisk::new(opened.disk);
        let groups = Arc::new(Groups::new(groups));
        let reclaiming = Reclaiming {
            disk: disk.clone(),
            groups: Arc::clone(&groups),
            log: folder.clone().map(|folder| Log::new(folder, &durability)),
        };
        place.endpoint.spawn(reclaiming.run());
        let inner = Arc::new(Inner {
            pulses: Pulses::start(&place.endpoint),
            cluster,
            disk_id: opened.disk_id,
            place,
            disk,
            durability,
            folder,
            groups,
            disks_met,
            confirmations,
            frame_bytes_max,
        });
        let endpoint = &inner.place.endpoint;
        let shown = Arc::downgrade(&inner);
        let text = move || shown.upgrade().map_or_else(String::new, |i| i.text());
        endpoint.serve_groups(Box::new(text));
        Ok(Self { inner })
    }

    /// Every group that has a replica here or has records in the log, whether or not it was started.
    #[must_use]
    pub fn groups(&self) -> Vec<HostedGroup> {
        self.inner.groups.list()
    }

    /// Where it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.inner.place.address
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.inner.place.node
    }

    /// Its incarnation.
    #[must_use]
    pub fn boot(&self) -> Boot {
        self.inner.place.boot
    }

    /// The disk that it writes to.
    #[must_use]
    pub fn disk(&self) -> DiskId {
        self.inner.disk_id
    }

    /// What opening the log found and did.
    #[must_use]
    pub fn report(&self) -> &wal::Report {
        &self.inner.place.report
    }

    /// How often the disk has synced since the start, for all groups. None when nothing is kept on disk, and after a shutdown.
    #[must_use]
    pub fn syncs(&self) -> Option<u64> {
        self.inner.disk.syncs()
    }

    /// The network's counters.
    #[must_use]
    pub fn stats(&self) -> Arc<Stats> {
        self.inner.place.endpoint.stats()
    }

    /// How long a packet takes to each connected node and back, as last measured.
    #[must_use]
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        self.inner.place.endpoint.round_trips()
    }

    /// Replaces the addresses of the other nodes. Those in the groups' logs are tried as well.
    pub fn set_addresses(&self, addresses: BTreeMap<NodeId, SocketAddr>) {
        self.inner.place.endpoint.set_members(addresses);
    }

    /// The same as [`set_addresses`](Self::set_addresses), by host names or addresses.
    pub fn set_hosts(&self, hosts: BTreeMap<NodeId, HostAddress>) {
        self.inner.place.endpoint.set_hosts(hosts);
    }

    /// Adds a setting of the application that must be equal on all nodes, such as the number of
    /// groups over which it spreads its keys. Nodes that have different values under `name` ignore
    /// each other in all groups, and both log the setting. Nodes without it are not compared.
    /// Call it before starting replicas.
    pub fn require_equal(&self, name: &str, value: &str) {
        self.inner.place.endpoint.require_equal(name, value);
    }

    /// When its certificate ends, and what uses another.
    pub(crate) fn certificate(&self) -> (watch::Receiver<SystemTime>, Weak<Endpoint>) {
        let endpoint = &self.inner.place.endpoint;
        (endpoint.ends(), Arc::downgrade(endpoint))
    }

    /// Uses another certificate, key and trusted authorities for every handshake from now on.
    ///
    /// # Errors
    /// As [`Endpoint::reload`]; the old identity then stays in use.
    pub fn reload(&self, identity: &Identity) -> Result<(), NetError> {
        self.inner.place.endpoint.reload(identity)
    }

    /// Like [`reload`](Self::reload), but uses a new certificate only if the peers accept it.
    ///
    /// # Errors
    /// As [`Endpoint::reload_if_accepted`].
    pub async fn reload_if_accepted(&self, identity: &Identity) -> Result<(), NetError> {
        self.inner.place.endpoint.reload_if_accepted(identity).await
    }

    /// Hands over the leadership of every group that this node leads, stops all replicas and closes the connections.
    /// What they have written is on disk then, and another host can have the folder and the address. Every start that has
    /// not ended by now, or that begins later, ends with [`StartError::ShuttingDown`].
    pub async fn shutdown(self) {
        let inner = &self.inner;
        // Before it is read which replicas run: a start that ends later sees this, and stops its own.
        inner.groups.close();
        let running = inner.groups.running();
        let farthest = self.round_trips().into_values().max().unwrap_or_default();
        // Those that lead nothing refuse at once. A status does not show it: of many shards it names one leader.
        let handed = running.iter();
        let handed = handed.map(|control| control.handle.manage(Manage::Transfer(None)));
        let handed = futures_util::future::join_all(handed);
        let round_trip = farthest + AwakeGroups::queue_of(running.len());
        let _ = timeout(
            consensus_core::runtime::hand_over_within(round_trip),
            handed,
        )
        .await;
        running.iter().for_each(|control| (control.stop)());
        let in_use = [GroupState::Running, GroupState::Changing];
        let ended = inner.groups.wait(|all| {
            let mut all = all.values();
            !all.any(|entry| in_use.contains(&entry.state) || entry.is_being_written)
        });
        if timeout(ENDED_WITHIN, ended).await.is_err() {
            let [running, changing] = in_use.map(|state| {
                let late = self.groups().into_iter();
                let late = late.filter(|hosted| hosted.state == state);
                late.map(|hosted| hosted.group.0).collect::<Vec<_>>()
            });
            if !running.is_empty() {
                tracing::error!("the applications of groups {running:?} do not return");
            }
            if !changing.is_empty() {
                tracing::error!(
                    "groups {changing:?} are still being started or removed, and keep the log open"
                );
            }
            let copied = inner.groups.being_written();
            if !copied.is_empty() {
                let copied: Vec<_> = copied.iter().map(|group| group.0).collect();
                tracing::error!(
                    "the records of groups {copied:?} are still being copied, and keep the log open"
                );
            }
        }
        inner.place.endpoint.end().await;
        // Clones of this host may live on. The last one to have the disk closes it, for which it waits.
        let disk = inner.disk.take();
        close_aside((disk, self)).await;
    }
}

impl Inner {
    /// For operators who name no group, while there is no group 0. Fields may be added, never renamed.
    fn text(&self) -> String {
        let watches = self.groups.watches();
        let mut counts = BTreeMap::<_, u64>::new();
        for (name, count) in watches
            .values()
            .flat_map(|watch| watch.counts().iter().collect::<Vec<_>>())
        {
            *counts.entry(name).or_default() += count;
        }
        // Each group counts the syncs that it has waited for, and shares them with others.
        counts.remove("syncs");
        let syncs = self.disk.syncs();
        counts.extend(syncs.map(|syncs| ("syncs", syncs)));
        let groups = self.groups.list();
        let groups = groups.iter().map(|hosted| {
            let watch = watches.get(&hosted.group);
            json!({
                "group": hosted.group.0,
                "state": match &hosted.state {
                    GroupState::Stopped => "stopped",
                    GroupState::Failed(_) => "failed",
                    GroupState::Running => "running",
                    GroupState::Changing => "changing",
                },
                "why": match &hosted.state {
                    GroupState::Failed(why) => Some(why),
                    _ => None,
                },
                "algorithm": hosted.protocol,
                "leader": watch.and_then(|watch| watch.status().leader).map(|leader| leader.0),
                "applied": watch.map(|watch| watch.counts().applied),
                "holds_log": self.disk.with(|disk| disk.is_held_by(hosted.group)),
            })
        });
        let (connected, certificate_expires) = self.place.endpoint.look_later()();
        let mut status = json!({
            "node": self.place.node.0,
            "boot": self.place.boot.0,
            "disk": self.disk_id.to_string(),
            "connected": connected.iter().map(|node| node.0).collect::<Vec<_>>(),
            "certificate_expires_seconds": certificate_expires.as_secs(),
            "disk_full": self.disk.with(SharedDisk::is_full),
            "disk_syncs": syncs,
            "disk_log_bytes": self.disk.with(SharedDisk::length).flatten(),
            "groups": groups.collect::<Vec<_>>(),
            "counts": counts,
            "transport": self.place.endpoint.stats().all(),
        });
        let (endpoint, awaited) = (
            &self.place.endpoint,
            self.place.endpoint.bootstrap().awaited(),
        );
        for (name, value) in participation::status(endpoint.cluster_settings(), None, &awaited) {
            status[name] = value;
        }
        status.to_string()
    }
}

/// What is known of each group when the log has been opened. Releases once more what a crash has brought back.
fn entries(
    disk: &SharedDisk,
    mut records: BTreeMap<GroupId, GroupRecords>,
    lasts: &BTreeMap<GroupId, Lsn>,
    mut found: SortedMap<GroupId, Founding>,
    first: Option<Founding>,
) -> BTreeMap<GroupId, Entry> {
    found.extend(first.map(|first| (GROUP, first)));
    let groups: BTreeSet<_> = lasts.keys().chain(found.keys()).copied().collect();
    let entry = |group: GroupId| {
        let founding = found.remove(&group).unwrap_or_default();
        let last = lasts.get(&group).copied().unwrap_or_default();
        let records = records.remove(&group).unwrap_or_default();
        if records
            .first()
            .is_some_and(|first| first <= founding.removed)
        {
            disk.release(group, founding.removed.next());
        }
        let entry = Entry {
            founders: founders(&founding),
            protocol: founding.protocol,
            records: records.into_memory(),
            last,
            removed: founding.removed,
            ..Entry::default()
        };
        (group, entry)
    };
    groups.into_iter().map(entry).collect()
}
