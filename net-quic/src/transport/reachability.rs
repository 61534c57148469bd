//! Checks that each connected peer can also be dialed at its address.
//!
//! A node behind a closed port, or with a misspelt address, dials its peers itself. It takes full
//! part in its groups, but no client reaches it, so all of them fail once it leads.
//!
//! The [probe](super::probe) comes from a new socket, as a client's handshake does. A stateful
//! firewall would let it pass from the node's own socket, to which the peer is sending.

use crate::error::NetError;
use crate::pki::{
    identity::{Identity, dns_name},
    tls,
};
use crate::transport::{
    bulk::{self, BulkError, TransferMessage},
    config::Limits,
    deadline,
    host_address::HostAddress,
    peer::Peer,
    quic,
    shared::Shared,
    socket,
};
use consensus_core::{GroupId, NodeId, runtime::Watch, service::Answer};
use futures_util::future::join_all;
use quinn::{Connection, ConnectionError};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// The pause before the first probe, in which a peer that has just started is busiest.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(2);
/// The pause after a successful probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Fewer consecutive failures may be lost packets.
const FAILURES_MIN: u32 = 3;

/// The result of the probes of one peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Dialability {
    /// All addresses that were tried.
    pub(crate) address: String,
    pub(crate) is_dialable: bool,
}

pub(crate) struct Reachability {
    configs: Mutex<(quinn::EndpointConfig, quinn::ClientConfig)>,
    /// Lacks the peers that are not connected, or whose probes have no result yet.
    results: Mutex<BTreeMap<NodeId, Dialability>>,
    /// The peers whose last probe has failed, even if that is not reported yet.
    suspects: Mutex<BTreeSet<NodeId>>,
    /// Takes the [relayed](TransferRelay) transfers on a node that is not a host of groups.
    pub(crate) sole_replica: OnceLock<Watch>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Reachability {
    pub(crate) fn new(identity: &Identity, limits: &Limits) -> Result<Self, NetError> {
        let config = quic::client_config(identity, tls::PROBE_ALPN, limits, &Default::default())?;
        let configs = Mutex::new((quic::probe_endpoint_config(identity), config));
        Ok(Self {
            configs,
            results: Mutex::default(),
            suspects: Mutex::default(),
            sole_replica: OnceLock::new(),
        })
    }

    pub(crate) fn reload(&self, identity: &Identity, limits: &Limits) -> Result<(), NetError> {
        lock(&self.configs).1 =
            quic::client_config(identity, tls::PROBE_ALPN, limits, &Default::default())?;
        Ok(())
    }

    pub(crate) fn results(&self) -> BTreeMap<NodeId, Dialability> {
        lock(&self.results).clone()
    }

    pub(crate) fn has_failed_last_probe(&self, node: NodeId) -> bool {
        lock(&self.suspects).contains(&node)
    }

    /// The address of each peer that cannot be dialed, by node ID.
    pub(crate) fn undialable(&self) -> BTreeMap<String, String> {
        let failures = self.results().into_iter().filter(|(_, result)| !result.is_dialable);
        failures.map(|(node, result)| (node.to_string(), result.address)).collect()
    }

    fn record(&self, node: NodeId, hosts: &[HostAddress], is_dialable: bool) {
        let address = hosts.iter().map(HostAddress::to_string).collect::<Vec<_>>().join(", ");
        let result = Dialability { address: address.clone(), is_dialable };
        let previous = lock(&self.results).insert(node, result);
        match (previous.is_none_or(|previous| previous.is_dialable), is_dialable) {
            (true, false) => tracing::warn!(
                "node {node} is connected, but cannot be dialed at {address}, so clients cannot \
                 reach it: open that UDP port in its firewall, or correct its address"
            ),
            (false, true) => tracing::warn!("node {node} can be dialed at {address} again"),
            _ => {}
        }
    }
}

/// Probes `peer` whenever it is connected. Never returns.
pub(crate) async fn watch(shared: Arc<Shared>, peer: Arc<Peer>) {
    let connected_hosts = || Some(peer.hosts()).filter(|_| peer.is_connected()).unwrap_or_default();
    loop {
        let hosts = connected_hosts();
        let hosts_changed = async {
            loop {
                let peer_changed = peer.changed.notified();
                if connected_hosts() != hosts {
                    return;
                }
                peer_changed.await;
            }
        };
        tokio::select! {
            biased;
            () = hosts_changed => {}
            () = probe_repeatedly(&shared, &peer, &hosts), if !hosts.is_empty() => {}
        }
        lock(&shared.reachability.results).remove(&peer.node);
        lock(&shared.reachability.suspects).remove(&peer.node);
    }
}

async fn probe_repeatedly(shared: &Shared, peer: &Peer, hosts: &[HostAddress]) {
    sleep(FIRST_PROBE_DELAY).await;
    let mut failure_count = 0;
    while let Some(connection) = peer.connection() {
        let received_count = || connection.stats().udp_rx.datagrams;
        let addresses = shared.resolve(hosts).await;
        let received_before = received_count();
        let timeout = shared.limits.handshake_deadline.saturating_add(4 * connection.rtt());
        let deadline = deadline::from_now(timeout);
        let probes = addresses.iter().map(|address| probe(shared, peer.node, *address, deadline));
        let results = join_all(probes).await;
        if results.contains(&Some(true)) {
            failure_count = 0;
            lock(&shared.reachability.suspects).remove(&peer.node);
            shared.reachability.record(peer.node, hosts, true);
            sleep(PROBE_INTERVAL).await;
            continue;
        }
        sleep_until(deadline).await;
        // A peer that is silent on its connection too may be paused or down.
        if !results.contains(&None) && received_count() > received_before {
            failure_count += 1;
            lock(&shared.reachability.suspects).insert(peer.node);
        }
        if failure_count >= FAILURES_MIN {
            shared.reachability.record(peer.node, hosts, false);
        }
    }
}

/// Whether `node` responds at `address`. `None` if this node cannot open a socket to find out.
async fn probe(
    shared: &Shared,
    node: NodeId,
    address: SocketAddr,
    deadline: Instant,
) -> Option<bool> {
    // A firewall may admit only the addresses of known machines.
    let local_ip: IpAddr = match shared.quinn.local_addr().ok()?.ip() {
        own_ip if own_ip.is_ipv4() == address.is_ipv4() => own_ip,
        _ if address.is_ipv4() => Ipv4Addr::UNSPECIFIED.into(),
        _ => Ipv6Addr::UNSPECIFIED.into(),
    };
    let (endpoint_config, config) = lock(&shared.reachability.configs).clone();
    let (endpoint, _) = socket::open((local_ip, 0).into(), endpoint_config, None, None).ok()?;
    let server_name = dns_name(shared.hello.cluster, node);
    let connecting = endpoint.connect_with(config, address, &server_name).ok()?;
    Some(match timeout_at(deadline, connecting).await {
        Ok(Ok(connection)) => {
            // The peer would log a handshake that ends before its own side is complete.
            let _ = timeout_at(deadline, connection.closed()).await;
            true
        }
        // It has too many handshakes in progress, or has already closed the probe.
        Ok(Err(ConnectionError::ConnectionClosed(_) | ConnectionError::ApplicationClosed(_))) => {
            true
        }
        Ok(Err(_)) | Err(_) => false,
    })
}

/// Lets a follower pass an operator's leadership transfer on to a leader that cannot be dialed. Does
/// not keep the endpoint alive.
pub(crate) struct TransferRelay(pub(crate) std::sync::Weak<Shared>);

impl TransferRelay {
    /// The response of `leader`. `None` if the operator should dial that node itself.
    pub(crate) async fn relay(
        &self,
        leader: NodeId,
        group: GroupId,
        to: Option<NodeId>,
    ) -> Option<Answer> {
        let (connection, deadline) = self.connection_to_undialable(leader)?;
        let request = TransferMessage::AskTransfer { group, to };
        match timeout(deadline, bulk::query(&connection, &request, deadline)).await {
            Ok(Ok(TransferMessage::Transferred { result })) => Some(Answer::Done(result)),
            Ok(Ok(TransferMessage::NotTransferred { reason })) => Some(Answer::Refused(reason.0)),
            // Releases before 0.1.6 reject the request. The operator may reach that leader anyway.
            Ok(Err(BulkError::Refused(_))) => None,
            _ => Some(Answer::Unknown),
        }
    }

    fn connection_to_undialable(&self, node: NodeId) -> Option<(Connection, Duration)> {
        let shared = self.0.upgrade()?;
        lock(&shared.reachability.results).get(&node).filter(|result| !result.is_dialable)?;
        Some((shared.peer_table.find(node)?.connection()?, shared.limits.frame_deadline))
    }
}
