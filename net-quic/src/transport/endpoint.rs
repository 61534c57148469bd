//! A node's endpoint: one socket for peers and clients.

mod later;
mod reload;

use crate::error::NetError;
use crate::pki::identity::{Identity, Role};
use crate::pki::revocation::Revoked;
use crate::transport::address_book::AddressBook;
use crate::transport::admission::Admissions;
use crate::transport::bootstrap::{Bootstrap, DiskQuery};
use crate::transport::cluster_settings::{ClusterSettings, Values};
use crate::transport::config::EndpointConfig;
use crate::transport::group::{Deliver, Inbound, Typed};
use crate::transport::group_peers::Peers;
use crate::transport::hello::Hello;
use crate::transport::host_address::HostAddress;
use crate::transport::joins::Joins;
use crate::transport::peer::PeerTable;
use crate::transport::quota::Quota;
use crate::transport::resolver::Resolver;
use crate::transport::server::{Gateway, Inspect, Serve, Service};
use crate::transport::shared::Shared;
use crate::transport::snapshots::SnapshotTransfers;
use crate::transport::stats::Stats;
use crate::{
    pki::{expiry, tls},
    transport::{accept, close, quic, socket},
};
use consensus_core::{
    DiskId, Epoch, GroupId, NodeId, Wire,
    admission::{OwnDisk, Roster},
    contract::replicated_log::Member,
    runtime::{SnapshotReports, Watch},
    service::Group,
    storage::snapshots::SnapshotStore,
};
use rustls::pki_types::CertificateRevocationListDer;
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicBool, AtomicUsize},
    },
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
    task::JoinSet,
    time::timeout,
};

/// Time that calls under way are given to end when the endpoint closes.
const DRAIN: Duration = Duration::from_secs(1);
/// How long the end waits for a small file that is being written.
const KEPT_WITHIN: Duration = Duration::from_secs(10);
/// Tasks that write such files: one for the peers' disks, one for their confirmations of ours.
const DIRECTORY_WRITERS: u32 = 2;
/// Removed members are reached for this long after the removal is certain. A removed leader still waits for
/// answers: without them its clients would get none either.
const PARTING: Duration = Duration::from_millis(500);

/// So many groups of a node write a snapshot of their state at a time. Others wait, for the disk is the same.
pub(crate) const SNAPSHOTS_AT_ONCE: usize = 4;

/// A node's socket: dials and answers peers, serves clients.
///
/// Dropping it ends everything at once; [`close`](Self::close) first answers what is under way.
#[derive(Debug)]
pub struct Endpoint {
    shared: Arc<Shared>,
    /// The identity in use. The lock also serializes reloads.
    identity: Mutex<Identity>,
}

impl Endpoint {
    /// Binds the socket and begins to dial and to listen. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// When the address cannot be bound, or the certificate names another node or cluster.
    pub fn bind(config: EndpointConfig) -> Result<Self, NetError> {
        Self::bind_as(config, Joins::Founds).map(Self::listen)
    }

    /// The same for many groups, each of which judges by itself from which replicas it takes messages. It has yet to
    /// [`listen`](Self::listen).
    pub(crate) fn bind_host(config: EndpointConfig) -> Result<Self, NetError> {
        Self::bind_with(config, Joins::Founds, true)
    }

    /// The same, for a node that may have been added to the group rather than having founded it.
    ///
    /// It accepts no connection before [`listen`](Self::listen), so that the founders' disks can be named first.
    pub(crate) fn bind_as(config: EndpointConfig, joins: Joins) -> Result<Self, NetError> {
        Self::bind_with(config, joins, false)
    }

    fn bind_with(config: EndpointConfig, joins: Joins, is_host: bool) -> Result<Self, NetError> {
        let (name, limits) = (config.identity.name(), config.limits);
        if (name.cluster, name.role) != (config.cluster, Role::Node(config.node)) {
            return Err(NetError::WrongIdentity {
                found: format!("{} of cluster {}", name.role, name.cluster),
                expected: format!("node/{} of cluster {}", config.node, config.cluster),
            });
        }
        let hello = Hello {
            cluster: config.cluster,
            node: config.node,
            disk: config.disk,
            boot: config.boot,
            versions: limits.versions.clone(),
            frame_bytes_max: limits.frame_bytes_max,
            joined: false,
            readmitted: None,
            details: None,
        };
        let (quinn, socket) = socket::open(
            config.address,
            quic::endpoint(&config.identity),
            Some(quic::server(&config.identity, &limits)?),
            config.link.as_ref(),
        )?;
        let shared = Arc::new(Shared {
            hello,
            admissions: Admissions::new(joins.own_disk(config.disk)),
            is_host,
            stats: Arc::default(),
            peer_table: PeerTable::default(),
            quinn,
            socket,
            link: config.link,
            closing: watch::Sender::new(false),
            disks_met: watch::Sender::default(),
            keeping_disks: Arc::new(Semaphore::new(DIRECTORY_WRITERS as usize)),
            bootstrap: Arc::default(),
            cluster_settings: Arc::default(),
            handshakes: AtomicUsize::new(0),
            handshakes_by_address: Quota::default(),
            clients_by_certificate: Quota::default(),
            clients: AtomicUsize::new(0),
            not_after: watch::Sender::new(name.not_after),
            revoked: watch::Sender::new(Revoked::of(config.identity.revoked())?),
            saving: Arc::new(Semaphore::new(SNAPSHOTS_AT_ONCE)),
            addresses: Mutex::default(),
            names: Arc::default(),
            view: watch::Sender::default(),
            dialer: RwLock::new(quic::client(&config.identity, tls::PEER, &limits)?),
            groups: RwLock::default(),
            transfers_by_group: RwLock::default(),
            service: RwLock::default(),
            services_by_group: RwLock::default(),
            flusher: Arc::default(),
            flushes_together: AtomicBool::new(false),
            chance: Mutex::new(crate::random::generator()),
            tasks: Mutex::new(Some(JoinSet::new())),
            runtime: Handle::current(),
            limits,
        });
        let identity = Mutex::new(config.identity);
        let endpoint = Self { shared, identity };
        endpoint.set_members(config.members);
        let ends = endpoint.shared.not_after.subscribe();
        endpoint.shared.spawn(expiry::watch(ends, "this node"));
        Ok(endpoint)
    }

    /// Accepts connections from now on.
    pub(crate) fn listen(self) -> Self {
        self.shared.spawn(accept::run(Arc::clone(&self.shared)));
        self
    }

    /// The address bound.
    ///
    /// # Errors
    /// When the operating system has lost the socket.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.shared.quinn.local_addr()
    }

    /// Replaces the addresses of the nodes. Connections to nodes that are no longer named end; others go
    /// on. An address that no node can be reached at, such as one with port 0, names a node whose address is
    /// not known yet.
    pub fn set_members(&self, members: BTreeMap<NodeId, SocketAddr>) {
        self.tell(members.into_iter().map(|(node, address)| (node, [address])));
    }

    /// The same as [`set_members`](Self::set_members), by host names or addresses.
    pub fn set_hosts(&self, hosts: BTreeMap<NodeId, HostAddress>) {
        let hosts = hosts.into_iter().map(|(node, host)| (node, vec![host]));
        self.shared.learn(|book| book.tell(hosts.collect()));
    }

    /// Replaces the addresses of the nodes, with several for each.
    pub(crate) fn tell<A: IntoIterator<Item = SocketAddr>>(
        &self,
        members: impl IntoIterator<Item = (NodeId, A)>,
    ) {
        let mut told = BTreeMap::<NodeId, Vec<HostAddress>>::new();
        for (node, addresses) in members {
            let reachable = addresses.into_iter().map(HostAddress::try_from);
            told.entry(node).or_default().extend(reachable.flatten());
        }
        self.shared.learn(|book| book.tell(told));
    }

    /// Resolves host names with `resolver` from now on.
    pub fn set_resolver(&self, resolver: Arc<dyn Resolver>) {
        self.shared.names.set_resolver(resolver);
    }

    /// Reports the leader to clients, for as long as the node runs.
    pub(crate) fn follow_leader(&self, mut led: watch::Receiver<(Epoch, Option<NodeId>)>) {
        let shared = Arc::clone(&self.shared);
        self.shared.spawn(async move {
            loop {
                let (epoch, leader) = *led.borrow_and_update();
                shared.led(epoch, leader);
                if led.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// The longest message that it takes.
    pub(crate) fn frame_bytes_max(&self) -> u32 {
        self.shared.limits.frame_bytes_max
    }

    /// Sets the disks with which nodes founded the group. No other disk is accepted for these nodes, unless this is a host.
    pub(crate) fn founded_with(&self, disks: &BTreeMap<NodeId, DiskId>) {
        self.shared.founded_with(disks);
    }

    /// The same for a task of the endpoint, which must not keep it open.
    pub(crate) fn founded_later(&self) -> impl Fn(&BTreeMap<NodeId, DiskId>) + Send + use<> {
        let shared = Arc::downgrade(&self.shared);
        move |disks| {
            if let Some(shared) = shared.upgrade() {
                shared.founded_with(disks);
            }
        }
    }

    /// The disks of all founders that were connected since the start. Each new connection is a change.
    pub(crate) fn disks_met(&self) -> watch::Receiver<BTreeMap<NodeId, DiskId>> {
        self.shared.disks_met.subscribe()
    }

    /// Whoever writes these into the node's folder holds its permit: [`end`](Self::end) waits for that.
    pub(crate) fn keeping_disks(&self) -> Arc<Semaphore> {
        Arc::clone(&self.shared.keeping_disks)
    }

    pub(crate) fn bootstrap(&self) -> &Arc<Bootstrap> {
        &self.shared.bootstrap
    }

    pub(crate) fn disk_query(&self) -> DiskQuery {
        DiskQuery(Arc::downgrade(&self.shared))
    }

    pub(crate) fn cluster_settings(&self) -> &Arc<ClusterSettings> {
        &self.shared.cluster_settings
    }

    /// Adds a setting of the whole node that peers must have too.
    pub(crate) fn require_equal(&self, name: &str, value: &str) {
        let setting = [(name.to_owned(), value.to_owned())];
        self.cluster_settings().declare(None, setting.into());
    }

    /// The runtime of its tasks.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.shared.runtime
    }

    /// Runs a task that ends with the endpoint.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.shared.spawn(task);
    }

    /// Follows the membership of a group until its sender is gone: new members are reached and removed
    /// ones are disconnected, without an operator.
    pub(crate) fn follow(&self, mut group: watch::Receiver<Option<Arc<Group>>>) {
        self.bootstrap().follow(GroupId::default(), group.clone());
        let shared = Arc::clone(&self.shared);
        self.shared.spawn(async move {
            loop {
                let said = group.borrow_and_update().clone();
                if let Some(said) = said {
                    shared.set_membership(&said);
                    shared.learn(|book| book.group(said));
                }
                let mut changed = timeout(PARTING, group.changed()).await;
                if changed.is_err() {
                    shared.learn(AddressBook::part);
                    changed = Ok(group.changed().await);
                }
                if !matches!(changed, Ok(Ok(()))) {
                    return;
                }
            }
        });
    }

    /// Sets the disk of the first group's replica, and follows the rosters of its protocol, if that
    /// has any. The current rosters are in force when this returns.
    pub(crate) fn follow_rosters(
        &self,
        disk: OwnDisk,
        mut rosters: Option<watch::Receiver<Arc<[Roster]>>>,
    ) {
        let current = rosters.as_mut().map(|it| it.borrow_and_update().clone());
        self.shared.set_own_disk(disk, current);
        let (shared, Some(mut rosters)) = (Arc::clone(&self.shared), rosters) else {
            return;
        };
        self.shared.spawn(async move {
            while rosters.changed().await.is_ok() {
                let current = rosters.borrow_and_update().clone();
                shared.set_rosters(current);
            }
        });
    }

    /// Follows the membership of another group than the first: its members are reached as well. `founder` says with which disk a
    /// node has founded it, where that is known: the log does not.
    pub(crate) fn follow_other(
        &self,
        id: GroupId,
        mut group: watch::Receiver<Option<Arc<Group>>>,
        founder: Box<dyn Fn(NodeId) -> Option<DiskId> + Send + Sync>,
    ) {
        self.bootstrap().follow(id, group.clone());
        let shared = Arc::clone(&self.shared);
        let learn = move |mut members: Vec<Member>| {
            let unnamed = |member: &&mut Member| member.disk == DiskId::default();
            for member in members.iter_mut().filter(unnamed) {
                // Of two machines that run under one number, the one with this disk stays connected then. The group that has
                // readmitted the node with it may not run here any more. The node's first disk is known without that.
                let peer = shared.peer_table.find(member.node);
                if let Some(disk) = founder(member.node)
                    && peer.is_some_and(|peer| peer.has_founded_with_another(disk))
                {
                    member.disk = disk;
                }
            }
            let book = &shared.addresses;
            let mut book = book.lock().unwrap_or_else(PoisonError::into_inner);
            let is_news = book.other(id, members);
            drop(book);
            // Everything that depends on the book is made anew: not for each of a thousand groups that say the same.
            if is_news {
                shared.learn(|_| {});
            }
        };
        self.shared.spawn(async move {
            let all = |group: &Group| {
                let members = &group.members;
                let voting = members.voters.iter().chain(&members.outgoing);
                voting.chain(&members.learners).cloned().collect::<Vec<_>>()
            };
            let mut before = Vec::new();
            loop {
                let now = group.borrow_and_update().as_deref().map(all);
                let now = now.unwrap_or_default();
                learn(now.iter().cloned().chain(before).collect());
                let changed = match timeout(PARTING, group.changed()).await {
                    Ok(changed) => changed,
                    Err(_) => {
                        learn(now.clone());
                        group.changed().await
                    }
                };
                if changed.is_err() {
                    break;
                }
                // A removed leader still waits for answers.
                before = now;
            }
            learn(Vec::new());
        });
    }

    /// Has messages of `group` given to `inbound`, and returns what to send with. Frames of a group
    /// without a handler are dropped and counted.
    pub fn peers<M: Wire + Send + 'static>(
        &self,
        group: GroupId,
        inbound: impl Inbound<M>,
    ) -> Peers<M> {
        // Peers drop the messages of a group that was not announced.
        self.cluster_settings().declare(Some(group), Values::new());
        let handler: Arc<dyn Deliver> = Arc::new(Typed::<M, _>::new(inbound));
        let groups = &self.shared.groups;
        let mut groups = groups.write().unwrap_or_else(PoisonError::into_inner);
        groups.insert(group, handler);
        drop(groups);
        Peers::new(Arc::clone(&self.shared), group)
    }

    /// Takes and sends snapshots of `group` from now on, kept in `store`; their results go to
    /// `reports`.
    pub(crate) fn transfers(
        &self,
        group: GroupId,
        store: SnapshotStore,
        reports: SnapshotReports,
    ) -> Arc<SnapshotTransfers> {
        let transfers = SnapshotTransfers::new(&self.shared, group, store, reports);
        let transfers_by_group = &self.shared.transfers_by_group;
        let mut transfers_by_group = transfers_by_group
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        transfers_by_group.insert(group, Arc::clone(&transfers));
        transfers
    }

    /// Ends what [`peers`](Self::peers), [`transfers`](Self::transfers) and [`serve_group`](Self::serve_group) have
    /// begun for a group.
    pub(crate) fn forget(&self, group: GroupId) {
        let shared = &self.shared;
        let mut groups = shared
            .groups
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        groups.remove(&group);
        drop(groups);
        shared.cluster_settings.withdraw(group);
        shared.bootstrap.forget(group);
        let transfers = &shared.transfers_by_group;
        let mut transfers = transfers.write().unwrap_or_else(PoisonError::into_inner);
        let ended = transfers.remove(&group);
        drop(transfers);
        if let Some(ended) = ended {
            ended.stop_writing();
        }
        let services = &shared.services_by_group;
        let mut services = services.write().unwrap_or_else(PoisonError::into_inner);
        services.remove(&group);
    }

    /// Serves clients of one group of a host from now on.
    pub(crate) fn serve_group(
        &self,
        group: GroupId,
        gateway: impl Gateway,
        inspect: impl Fn() -> String + Send + Sync + 'static,
        watch: Watch,
    ) {
        let service = Service::of_group(gateway, Box::new(inspect), watch);
        let services = &self.shared.services_by_group;
        let mut services = services.write().unwrap_or_else(PoisonError::into_inner);
        services.insert(group, Arc::new(service));
    }

    /// Serves clients from now on, each group by what [`serve_group`](Self::serve_group) was given for it. Who names
    /// no group means the first; while there is none, operators' questions are answered with the text of `inspect`.
    ///
    /// Not generic: the loop of a client's connection would be compiled again in each program that starts a host.
    pub(crate) fn serve_groups(&self, inspect: Inspect) {
        let service: Arc<dyn Serve> = Arc::new(Service::of_groups(inspect));
        let place = &self.shared.service;
        *place.write().unwrap_or_else(PoisonError::into_inner) = Some(service);
    }

    /// Serves clients from now on: calls go to `gateway`, and operators' questions are answered with
    /// the text of `inspect`. Before this, clients are turned away.
    pub fn serve(
        &self,
        gateway: impl Gateway,
        inspect: impl Fn() -> String + Send + Sync + 'static,
    ) {
        let service: Arc<dyn Serve> = Arc::new(Service::new(gateway, Box::new(inspect)));
        let place = &self.shared.service;
        *place.write().unwrap_or_else(PoisonError::into_inner) = Some(service);
    }

    /// The lists of revoked certificates that are in use.
    pub(crate) fn revoked(&self) -> Vec<CertificateRevocationListDer<'static>> {
        self.shared.revoked.borrow().1.clone()
    }

    pub(crate) fn ends(&self) -> watch::Receiver<std::time::SystemTime> {
        self.shared.not_after.subscribe()
    }

    /// How long this node's own certificate is still valid; zero when it is not.
    #[must_use]
    pub fn certificate_expires(&self) -> Duration {
        self.shared.certificate_expires()
    }

    /// Nodes to which a connection stands.
    #[must_use]
    pub fn connected(&self) -> Vec<NodeId> {
        self.shared.connected()
    }

    /// How long a packet takes to each connected node and back, as last measured.
    #[must_use]
    pub fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        self.shared.round_trips()
    }

    /// What has been counted since the endpoint was bound.
    #[must_use]
    pub fn stats(&self) -> Arc<Stats> {
        Arc::clone(&self.shared.stats)
    }

    /// Answers the calls under way, for at most a second, and closes all connections. The address is free then.
    pub async fn close(self) {
        self.end().await;
    }

    /// The same, for an endpoint that several replicas share.
    pub(crate) async fn end(&self) {
        self.shared.closing.send_replace(true);
        let served = async {
            let mut closing = self.shared.closing.subscribe();
            let clients = &self.shared.clients;
            while clients.load(std::sync::atomic::Ordering::Acquire) > 0 {
                if closing.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = timeout(DRAIN, served).await;
        self.shared.quinn.close(close::CLOSED, b"shutting down");
        self.shared.end();
        let _ = timeout(DRAIN, self.shared.quinn.wait_idle()).await;
        self.shared
            .peer_table
            .all()
            .iter()
            .for_each(|peer| peer.end());
        let freed = socket::free(&self.shared.quinn, &self.shared.socket);
        if timeout(DRAIN, freed).await.is_err() {
            tracing::warn!("the address of a node that has ended is still taken");
        }
        // Whoever uses the folder next may write the same file.
        let keeping = &self.shared.keeping_disks;
        let kept = timeout(KEPT_WITHIN, keeping.acquire_many(DIRECTORY_WRITERS)).await;
        keeping.close();
        if kept.is_err() {
            tracing::warn!(
                "a node that has ended still writes the file `founding`: its disk may hang"
            );
        }
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.shared.end();
        self.shared.quinn.close(close::CLOSED, close::DROPPED);
    }
}

#[cfg(test)]
mod tests;
