//! Client connection setup: the sockets, and one connection attempt per node at a time, shared by
//! all waiting callers.

use crate::client::connection::ClientConnection;
use crate::client::directory::{Directory, KnownNode};
use crate::error::{CallError, NetError};
use crate::pki::identity::{Identity, dns_name};
use crate::pki::revocation::{REVOKED_REASON, RevokedCertificates};
use crate::transport::config::Limits;
use crate::transport::deadline;
use crate::transport::hello::Hello;
use crate::transport::link::LinkControl;
use crate::transport::resolver::HostNameCache;
use crate::transport::uplink::Uplink;
use crate::{
    pki::{expiry, tls, verify},
    transport::{close, handshake, quic, race, socket},
};
use consensus_core::{Boot, DiskId, NodeId};
use futures_util::{FutureExt as _, future::select_ok};
use quinn::ConnectionError;
use quinn_proto::TransportErrorCode;
use rand::RngExt as _;
use rustls::pki_types::CertificateRevocationListDer;
use std::{
    fmt,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::{Duration, SystemTime},
};
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

const RUNTIME_ENDED: &str =
    "the tokio runtime in which this client was created has shut down: create another client";

/// Delay before a second handshake is started in parallel. A handshake takes far less, unless the
/// link is slow or the node is busy.
const SECOND_HANDSHAKE_DELAY: Duration = Duration::from_secs(1);

/// Connects to nodes.
pub(crate) struct Connector {
    /// The runtime in which the client was created. It drives the sockets, so connections could not
    /// outlive it even if spawned elsewhere.
    runtime: Handle,
    /// The IPv4 and IPv6 sockets, each opened on first use. `None` once the client is closed.
    sockets: Mutex<Option<[Option<quinn::Endpoint>; 2]>>,
    revoked: Mutex<RevokedCertificates>,
    endpoint_config: quinn::EndpointConfig,
    /// The configuration for future handshakes.
    client_config: RwLock<quinn::ClientConfig>,
    /// The identity in use. The lock also serializes reloads.
    identity: Mutex<Identity>,
    /// When the client's certificate expires.
    not_after: watch::Sender<SystemTime>,
    limits: Limits,
    hello: Hello,
    link: Option<LinkControl>,
    pub(crate) host_names: Arc<HostNameCache>,
    pub(crate) directory: Arc<Directory>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector")
            .field("hello", &self.hello)
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

impl Connector {
    pub(crate) fn new(
        identity: &Identity,
        limits: Limits,
        link: Option<&LinkControl>,
        directory: Directory,
    ) -> Result<Self, NetError> {
        let certificate_info = identity.name();
        let hello = Hello {
            cluster: certificate_info.cluster,
            node: NodeId(0),
            disk: DiskId(0),
            boot: Boot(0),
            versions: limits.versions.clone(),
            frame_bytes_max: limits.frame_bytes_max,
            joined: false,
            listed_at: None,
            details: None,
        };
        let not_after = watch::Sender::new(certificate_info.not_after);
        tokio::spawn(expiry::warn_before_expiry(not_after.subscribe(), "this client"));
        Ok(Self {
            runtime: Handle::current(),
            sockets: Mutex::new(Some([None, None])),
            revoked: Mutex::new(RevokedCertificates::from_crls(identity.revoked())?),
            endpoint_config: quic::endpoint_config(identity),
            client_config: RwLock::new(quic::client_config(
                identity,
                tls::CLIENT_ALPN,
                &limits,
                &Uplink::default(),
            )?),
            identity: Mutex::new(identity.clone()),
            not_after,
            hello,
            limits,
            link: link.cloned(),
            host_names: Arc::default(),
            directory: Arc::new(directory),
        })
    }

    /// Returns the IPv6 or IPv4 socket, opening it if needed. `None` if the client is closed.
    pub(crate) fn socket(&self, is_v6: bool) -> Result<Option<quinn::Endpoint>, NetError> {
        let mut sockets = self.sockets.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(sockets) = &mut *sockets else {
            return Ok(None);
        };
        let socket = &mut sockets[usize::from(is_v6)];
        if socket.is_none() {
            let bind_address: SocketAddr = match is_v6 {
                true => (Ipv6Addr::UNSPECIFIED, 0).into(),
                false => (Ipv4Addr::UNSPECIFIED, 0).into(),
            };
            let (config, link) = (self.endpoint_config.clone(), self.link.as_ref());
            *socket = Some(socket::open(bind_address, config, None, link)?.0);
        }
        Ok(socket.clone())
    }

    pub(crate) fn watch_expiry(&self) -> watch::Receiver<SystemTime> {
        self.not_after.subscribe()
    }

    /// Switches to `identity` for future handshakes. New calls do not use connections made with the
    /// old identity.
    ///
    /// # Errors
    /// If the identity has a different cluster or role, or a new certificate that nodes would
    /// reject. The old identity then stays in use.
    pub(crate) fn reload(&self, identity: &Identity) -> Result<(), NetError> {
        let mut current_identity = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        let (certificate_info, role) = (identity.name(), current_identity.name().role);
        if (certificate_info.cluster, certificate_info.role) != (self.hello.cluster, role) {
            return Err(NetError::WrongIdentity {
                found: format!("{} of cluster {}", certificate_info.role, certificate_info.cluster),
                expected: format!("{role} of cluster {}", self.hello.cluster),
            });
        }
        verify::check_replacement(&current_identity, identity)?;
        let client_config =
            quic::client_config(identity, tls::CLIENT_ALPN, &self.limits, &Uplink::default())?;
        let revoked_certificates = RevokedCertificates::from_crls(identity.revoked())?;
        *self.client_config.write().unwrap_or_else(PoisonError::into_inner) = client_config;
        self.not_after.send_replace(certificate_info.not_after);
        *self.revoked.lock().unwrap_or_else(PoisonError::into_inner) = revoked_certificates;
        current_identity.clone_from(identity);
        for known_node in self.directory.nodes().values() {
            known_node.reset_connection();
        }
        Ok(())
    }

    /// The CRLs in use.
    pub(crate) fn crls(&self) -> Vec<CertificateRevocationListDer<'static>> {
        let revoked_certificates = self.revoked.lock();
        revoked_certificates.unwrap_or_else(PoisonError::into_inner).1.clone()
    }

    /// Rejects a node whose certificate is on any CRL. TLS itself consults only one CRL per
    /// certificate.
    fn check_revoked(&self, connection: quinn::Connection) -> Result<quinn::Connection, String> {
        let chain = handshake::peer_chain(&connection);
        let revoked_certificates = self.revoked.lock().unwrap_or_else(PoisonError::into_inner);
        if revoked_certificates.contains_any(&chain) {
            connection.close(close::CLOSED, REVOKED_REASON.as_bytes());
            return Err(REVOKED_REASON.into());
        }
        Ok(connection)
    }

    fn client_config(&self) -> quinn::ClientConfig {
        let client_config = self.client_config.read();
        client_config.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) const fn cluster(&self) -> consensus_core::ClusterId {
        self.hello.cluster
    }

    /// Closes all connections and aborts all connection attempts.
    pub(crate) fn close(&self) {
        let sockets = self.sockets.lock();
        let sockets = sockets.unwrap_or_else(PoisonError::into_inner).take();
        for socket in sockets.into_iter().flatten().flatten() {
            socket.close(close::CLOSED, b"client ended");
        }
    }

    /// Returns the connection to a node, connecting if needed. The attempt continues after this
    /// caller stops waiting, because a distant node may need longer.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        node: NodeId,
        deadline: Instant,
    ) -> Result<Arc<ClientConnection>, CallError> {
        let known_node = self.directory.node(node);
        let known_node = known_node.ok_or(CallError::UnknownNode(node))?;
        if let Some(connection) = known_node.connection() {
            return Ok(connection);
        }
        let mut attempt = known_node.join_or_start_attempt(|result_tx| {
            let (connector, known_node) = (Arc::clone(self), Arc::clone(&known_node));
            self.runtime.spawn(async move {
                known_node.wait_for_backoff().await;
                let connect_result = connector.try_connect(node, &known_node).await;
                match &connect_result {
                    Ok(connection) => {
                        known_node.on_connected(connection, &result_tx);
                        connector.directory.changed.notify_waiters();
                    }
                    Err(error) => known_node.on_connect_failed(error),
                }
                result_tx.send_replace(Some(connect_result));
            });
        });
        let unreachable_error = |reason: String| CallError::Unreachable { node, reason };
        let result = match timeout_at(deadline, attempt.wait_for(Option::is_some)).await {
            Ok(Ok(result)) => result.clone(),
            Ok(Err(_)) => None,
            Err(_) => return Err(unreachable_error(known_node.unreachable_reason())),
        };
        let result = result.unwrap_or_else(|| Err(RUNTIME_ENDED.into()));
        result.map_err(unreachable_error)
    }

    /// Returns the connection to a node, or starts to connect without waiting for the result.
    pub(super) fn connect_in_background(
        self: &Arc<Self>,
        node: NodeId,
    ) -> Option<Arc<ClientConnection>> {
        self.connect(node, Instant::now()).now_or_never()?.ok()
    }

    async fn try_connect(
        self: &Arc<Self>,
        node: NodeId,
        known_node: &KnownNode,
    ) -> Result<Arc<ClientConnection>, String> {
        known_node.set_resolving(true);
        let addresses = self.host_names.resolve_for_client(&known_node.hosts()?).await?;
        known_node.set_resolving(false);
        self.update_link_addresses();
        let server_name = dns_name(self.hello.cluster, node);
        let first_connection = race::first_success(addresses, async |address| {
            let connect_result = self.connect_to_address(address, &server_name).await;
            // Check inside the race: another address may lead to the legitimate node.
            let connect_result =
                connect_result.and_then(|connection| self.check_revoked(connection));
            connect_result.map_err(|error| format!("{address}: {error}"))
        });
        let connection = first_connection.await.map_err(|error| error.join("; "))?;
        let established =
            handshake::run_as_dialer(&connection, &self.hello, &self.limits, node).await;
        let established = established.map_err(|close_reason| {
            // Read the node's close reason first, because closing overwrites it.
            let close_message = connection.close_reason().map(|reason| reason.to_string());
            connection.close(close::CLOSED, close_reason.reason.as_bytes());
            close_message.unwrap_or(close_reason.reason)
        })?;
        Ok(ClientConnection::start(node, connection, established, &self.limits, Arc::clone(self)))
    }

    /// Connects to one address, retrying with exponential backoff while the node rejects new
    /// connections. It does so when too many handshakes are pending, as when all clients reconnect
    /// after a restart.
    async fn connect_to_address(
        &self,
        address: SocketAddr,
        server_name: &str,
    ) -> Result<quinn::Connection, String> {
        let deadline = deadline::from_now(self.limits.handshake_deadline);
        let (mut backoff, max_backoff) = self.limits.backoff.clone().into_inner();
        let mut rng = crate::random::generator();
        loop {
            let connect_result =
                timeout_at(deadline, self.quic_handshake(address, server_name)).await;
            match connect_result.map_err(|_| "no connection in time")?? {
                Err(error)
                    if is_connection_refused(&error) && Instant::now() + backoff < deadline =>
                {
                    sleep(backoff.mul_f64(rng.random_range(0.5..1.0))).await;
                    backoff = (backoff * 2).min(max_backoff);
                }
                connect_result => return connect_result.map_err(|error| error.to_string()),
            }
        }
    }

    /// Performs the QUIC handshake, starting a second one in parallel if the first is slow. If the
    /// node is killed mid-handshake, the first stalls: the restarted process does not know it and
    /// sends nothing.
    async fn quic_handshake(
        &self,
        address: SocketAddr,
        server_name: &str,
    ) -> Result<Result<quinn::Connection, ConnectionError>, String> {
        let start_handshake = || {
            let socket = self.socket(address.is_ipv6());
            let socket = socket.map_err(|error| error.to_string())?;
            let socket = socket.ok_or("the client is closed")?;
            let connecting = socket.connect_with(self.client_config(), address, server_name);
            connecting.map_err(|error| error.to_string())
        };
        let mut first_handshake = start_handshake()?;
        if let Ok(result) = timeout(SECOND_HANDSHAKE_DELAY, &mut first_handshake).await {
            return Ok(result);
        }
        let result = select_ok([first_handshake, start_handshake()?]).await;
        Ok(result.map(|(connection, _)| connection))
    }

    /// Passes the addresses of the nodes to the emulated links.
    pub(crate) fn update_link_addresses(&self) {
        let Some(link) = &self.link else { return };
        let nodes = self.directory.nodes();
        let addresses = nodes.iter().flat_map(|(node, known_node)| {
            let hosts = known_node.hosts().unwrap_or_default();
            let addresses = self.host_names.cached_addresses(&hosts).into_iter();
            addresses.map(|address| (*node, address))
        });
        link.set_members(addresses);
    }
}

/// Whether the node rejected the connection because too many handshakes are pending.
fn is_connection_refused(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ConnectionClosed(close)
        if close.error_code == TransportErrorCode::CONNECTION_REFUSED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Client, ClusterCa, Role,
        client::connection::tests::{CLUSTER, bind, start_udp_proxy},
    };
    use tokio::net::UdpSocket;

    /// Only a failing test reaches this timeout.
    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Regression test: all calls waited for the stalled handshake although the node was up again.
    #[tokio::test]
    async fn a_node_that_was_killed_during_a_handshake_is_reached_when_it_is_up_again() {
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let identity = ca.issue(Role::Node(NodeId(1))).unwrap();
        let (killed_node, restarted_node) = (bind(1, identity.clone()), bind(1, identity));
        let relay = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (address_tx, address_rx) = watch::channel(relay.local_addr().unwrap());
        let addresses = [(NodeId(1), start_udp_proxy(address_rx).await)];
        let limits = Limits { handshake_deadline: TIMEOUT, ..Limits::default() };
        let client_identity = ca.issue(Role::Client).unwrap();
        let client = Client::connect(addresses.into(), &client_identity, limits, None).unwrap();
        let relay_then_fail = async {
            let mut packet = vec![0; 1 << 16];
            let (length, client_address) = relay.recv_from(&mut packet).await.unwrap();
            let killed_address = killed_node.local_address().unwrap();
            relay.send_to(&packet[..length], killed_address).await.unwrap();
            let length = relay.recv(&mut packet).await.unwrap();
            relay.send_to(&packet[..length], client_address).await.unwrap();
            restarted_node
                .serve_groups::<crate::transport::server::NoReplicaGateway>(Box::new(String::new));
            address_tx.send_replace(restarted_node.local_address().unwrap());
        };
        let (inspect_result, ()) =
            tokio::join!(client.inspect(NodeId(1), TIMEOUT), relay_then_fail);
        inspect_result.unwrap();
    }
}
