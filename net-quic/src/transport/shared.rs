//! Shared state of an endpoint's tasks.

use crate::pki::identity::Role;
use crate::pki::revocation::{REVOKED, Revoked};
use crate::transport::address_book::{AddressBook, Whereabouts};
use crate::transport::admission::Admissions;
use crate::transport::bootstrap::Bootstrap;
use crate::transport::close;
use crate::transport::cluster_settings::ClusterSettings;
use crate::transport::config::Limits;
use crate::transport::flusher::Flusher;
use crate::transport::group::Deliver;
use crate::transport::group_view::GroupView;
use crate::transport::handshake::{self, Refused};
use crate::transport::hello::Hello;
use crate::transport::host_address::HostAddress;
use crate::transport::link::LinkControl;
use crate::transport::peer::{Disks, PeerTable};
use crate::transport::quota::Quota;
use crate::transport::resolver::HostNames;
use crate::transport::server::Serve;
use crate::transport::snapshots::SnapshotTransfers;
use crate::transport::stats::{Counter, Stats};
use consensus_core::platform;
use consensus_core::{DiskId, Epoch, GroupId, NodeId, sorted::SortedMap};
use rand::RngExt;
use rand_pcg::Pcg64;
use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError, RwLock, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
    task::JoinSet,
};

/// The state of one endpoint.
pub(crate) struct Shared {
    /// Without a claim about the disk: see [`hello`](Self::hello).
    pub(crate) hello: Hello,
    pub(crate) admissions: Admissions,
    /// Many groups share it.
    pub(crate) is_host: bool,
    pub(crate) limits: Limits,
    pub(crate) stats: Arc<Stats>,
    pub(crate) peer_table: PeerTable,
    pub(crate) quinn: quinn::Endpoint,
    /// What `quinn` was opened with.
    pub(crate) socket: Weak<dyn quinn::AsyncUdpSocket>,
    pub(crate) link: Option<LinkControl>,
    pub(crate) closing: watch::Sender<bool>,
    /// The disks of all founders that were connected since the start.
    pub(crate) disks_met: watch::Sender<BTreeMap<NodeId, DiskId>>,
    /// A permit is held while disks or their confirmations are written to the data directory. Closed
    /// when the endpoint has ended.
    pub(crate) keeping_disks: Arc<Semaphore>,
    pub(crate) bootstrap: Arc<Bootstrap>,
    pub(crate) cluster_settings: Arc<ClusterSettings>,
    pub(crate) handshakes: AtomicUsize,
    /// Handshakes under way, by address.
    pub(crate) handshakes_by_address: Quota<IpAddr>,
    pub(crate) clients: AtomicUsize,
    /// Clients, by their certificates.
    pub(crate) clients_by_certificate: Quota<Vec<u8>>,
    /// When this node's own certificate ends.
    pub(crate) not_after: watch::Sender<SystemTime>,
    pub(crate) revoked: watch::Sender<Revoked>,
    /// For groups that write a snapshot of their state.
    pub(crate) saving: Arc<Semaphore>,
    pub(crate) addresses: Mutex<AddressBook>,
    pub(crate) names: Arc<HostNames>,
    /// What clients receive about the group; none before anything is known.
    pub(crate) view: watch::Sender<Option<GroupView>>,
    pub(crate) dialer: RwLock<quinn::ClientConfig>,
    pub(crate) groups: RwLock<SortedMap<GroupId, Arc<dyn Deliver>>>,
    pub(crate) transfers_by_group: RwLock<SortedMap<GroupId, Arc<SnapshotTransfers>>>,
    pub(crate) service: RwLock<Option<Arc<dyn Serve>>>,
    /// Of a host, whose groups come and go.
    pub(crate) services_by_group: RwLock<SortedMap<GroupId, Arc<dyn Serve>>>,
    pub(crate) flusher: Arc<Flusher>,
    /// Whether its task has been started.
    pub(crate) flushes_together: AtomicBool,
    pub(crate) chance: Mutex<Pcg64>,
    pub(crate) tasks: Mutex<Option<JoinSet<()>>>,
    /// The runtime of its tasks, from whichever thread they are started.
    pub(crate) runtime: Handle,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("hello", &self.hello)
            .finish_non_exhaustive()
    }
}

impl Shared {
    /// The hello for a connection that `role` has opened. Clients go on with the stream of the
    /// hello, and would take the frames of a claim for responses.
    pub(crate) fn hello_to(&self, role: Role) -> Hello {
        match role {
            Role::Node(_) => self.hello(),
            _ => self.hello.clone(),
        }
    }

    pub(crate) fn founded_with(self: &Arc<Self>, disks: &BTreeMap<NodeId, DiskId>) {
        for (node, disk) in disks {
            if *node != self.hello.node {
                self.enter(*node).founded_with(*disk);
            }
        }
    }

    /// With which disks other nodes may connect.
    pub(crate) const fn accepted_disks(&self) -> Disks {
        match (self.limits.other_disk, self.is_host) {
            (true, _) => Disks::Any,
            (false, true) => Disks::OfGroups,
            (false, false) => Disks::OfMember,
        }
    }

    /// Runs a task that ends with the endpoint.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.run(Box::pin(task));
    }

    /// Tokio does not know the type of the task: for each that it knows, all of its code for tasks is compiled again.
    fn run(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(tasks) = &mut *tasks {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, &self.runtime);
        }
    }

    /// Runs work that waits for the disk on a thread of its own, where it delays no task. May be
    /// called from any thread.
    pub(crate) fn blocking(&self, work: impl FnOnce() + Send + 'static) {
        let _runtime = self.runtime.enter();
        platform::spawn_blocking(work);
    }

    pub(crate) fn transfers(&self, group: GroupId) -> Option<Arc<SnapshotTransfers>> {
        let transfers_by_group = self
            .transfers_by_group
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        transfers_by_group.get(&group).cloned()
    }

    pub(crate) fn end(&self) {
        let tasks = self
            .tasks
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        // Aborts them, outside the lock: their values may want it while they are dropped.
        drop(tasks);
    }

    /// Changes the address book, and everything that depends on it: connections, emulated links,
    /// and what clients receive.
    pub(crate) fn learn(self: &Arc<Self>, how: impl FnOnce(&mut AddressBook)) {
        let mut book = self
            .addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        how(&mut book);
        let places = book.all(self.hello.node);
        self.show_link(&places);
        let (index, members) = (book.index(), book.for_clients(self.hello.node));
        self.view.send_if_modified(|view| {
            let view = view.get_or_insert_default();
            let is_news = (view.index, &view.members) != (index, &members);
            (view.index, view.members) = (index, members);
            is_news
        });
        // Under the lock: the newest addresses must be the last to take effect.
        for (node, place) in &places {
            if *node != self.hello.node {
                self.enter(*node).place(place.clone());
            }
        }
        for peer in self.peer_table.all() {
            if peer.is_member()
                && !places.contains_key(&peer.node)
                && let Some(ended) = peer.remove()
            {
                ended.close(close::CLOSED, b"no longer a member");
            }
        }
    }

    /// This node has learned of a leader, or that there is none.
    pub(crate) fn led(&self, epoch: Epoch, leader: Option<NodeId>) {
        self.view.send_if_modified(|view| {
            let view = view.get_or_insert_default();
            let is_news = (view.epoch, view.leader) != (epoch, leader);
            (view.epoch, view.leader) = (epoch, leader);
            is_news
        });
    }

    /// Passes the addresses of the nodes to the emulated links.
    fn show_link(&self, places: &SortedMap<NodeId, Whereabouts>) {
        let Some(link) = &self.link else { return };
        let addresses = places.iter().flat_map(|(node, place)| {
            let known = self.names.known(&place.addresses).into_iter();
            known.map(|address| (*node, address))
        });
        link.set_members(addresses);
    }

    /// The socket addresses of some hosts, with their names resolved anew.
    pub(crate) async fn resolve(&self, hosts: &[HostAddress]) -> Vec<SocketAddr> {
        let found = self.names.resolve(hosts).await;
        if self.link.is_some() && hosts.iter().any(|host| host.name().is_some()) {
            let book = self.addresses.lock();
            let places = book.unwrap_or_else(PoisonError::into_inner);
            self.show_link(&places.all(self.hello.node));
        }
        found
    }

    pub(crate) fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        let peers = self.peer_table.all();
        let measured = peers.iter().filter_map(|peer| {
            let connection = peer.connection()?;
            Some((peer.node, connection.rtt()))
        });
        measured.collect()
    }

    pub(crate) fn connected(&self) -> Vec<NodeId> {
        let peers = self.peer_table.all();
        let connected = peers.iter().filter(|peer| peer.is_connected());
        connected.map(|peer| peer.node).collect()
    }

    /// The nodes that have to be reached.
    #[cfg(feature = "monitor")]
    pub(crate) fn members(&self) -> Vec<NodeId> {
        let peers = self.peer_table.all();
        let members = peers.iter().filter(|peer| peer.is_member());
        members.map(|peer| peer.node).collect()
    }

    pub(crate) fn certificate_expires(&self) -> Duration {
        let ends = self.not_after.borrow();
        ends.duration_since(platform::wall_clock())
            .unwrap_or_default()
    }

    /// Ends when the certificate that `connection` stands on is revoked.
    pub(crate) async fn revoked(&self, connection: &quinn::Connection) -> Refused {
        let chain = handshake::chain(connection);
        let mut revoked = self.revoked.subscribe();
        let is_theirs = |revoked: &Revoked| revoked.contains_any(&chain);
        if revoked.wait_for(is_theirs).await.is_err() {
            // The endpoint ends, and so does every connection.
            std::future::pending::<()>().await;
        }
        Refused::new(Counter::CertificateRevoked, REVOKED)
    }

    /// Refuses a connection that stands on a certificate that is revoked already. TLS may have let it pass: it applies the
    /// first list of an authority to that one's certificates, and another authority may have taken its place.
    pub(crate) fn check_revoked(&self, connection: &quinn::Connection) -> Result<(), Refused> {
        let chain = handshake::chain(connection);
        if self.revoked.borrow().contains_any(&chain) {
            return Err(Refused::new(Counter::CertificateRevoked, REVOKED));
        }
        Ok(())
    }

    pub(crate) fn dialer(&self) -> quinn::ClientConfig {
        self.dialer
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn group(&self, group: GroupId) -> Option<Arc<dyn Deliver>> {
        let groups = self.groups.read().unwrap_or_else(PoisonError::into_inner);
        groups.get(&group).cloned()
    }

    pub(crate) fn service(&self) -> Option<Arc<dyn Serve>> {
        self.service
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn service_of(&self, group: GroupId) -> Option<Arc<dyn Serve>> {
        let services = &self.services_by_group;
        let services = services.read().unwrap_or_else(PoisonError::into_inner);
        services.get(&group).cloned()
    }

    /// Whether clients of several groups are served.
    pub(crate) fn has_groups(&self) -> bool {
        let services = &self.services_by_group;
        let services = services.read().unwrap_or_else(PoisonError::into_inner);
        services.len() > 1
    }

    /// Flushes for several groups from now on.
    pub(crate) fn flush_together(&self) {
        if !self.flushes_together.swap(true, Relaxed) {
            // It must not keep the endpoint, whose socket closes with it.
            let flusher = Arc::clone(&self.flusher);
            self.spawn(async move { flusher.run().await });
        }
    }

    /// Notifies every group that the connection to `node` is lost.
    pub(crate) fn unreachable(&self, node: NodeId) {
        self.lose(node, None);
    }

    /// Notifies every group but `except` that a node is lost.
    pub(crate) fn lose(&self, node: NodeId, except: Option<GroupId>) {
        let groups = self
            .groups
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        for (_, handler) in groups.iter().filter(|(group, _)| Some(**group) != except) {
            handler.unreachable(node);
        }
    }

    /// Notifies one group that a node's replica of it is lost. A host that stops reports each of its replicas.
    pub(crate) fn lose_replica(&self, node: NodeId, group: GroupId) {
        if let Some(handler) = self.group(group) {
            handler.unreachable(node);
        }
    }

    /// A number in 0..1, for jitter.
    pub(crate) fn draw(&self) -> f64 {
        self.chance
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .random()
    }
}
