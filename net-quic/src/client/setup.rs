//! Client construction and reconfiguration: node addresses and the client's identity.

use super::{Client, Inner};
use crate::client::connector::Connector;
use crate::client::directory::{ConfiguredAddress, Directory};
use crate::error::NetError;
use crate::pki::identity::Identity;
use crate::transport::config::Limits;
use crate::transport::host_address::HostAddress;
use crate::transport::link::LinkControl;
use crate::transport::resolver::Resolver;
use consensus_core::{GroupId, NodeId};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::SystemTime,
};
use tokio::sync::watch;

impl Client {
    /// Creates a client for the nodes at `addresses`. Connections are opened on first use, so a
    /// node that is down does not matter until it is needed. Must be called inside a tokio runtime;
    /// the client stops working when that runtime shuts down.
    ///
    /// # Errors
    /// If no socket can be opened, or the identity is unusable.
    pub fn connect(
        addresses: BTreeMap<NodeId, SocketAddr>,
        identity: &Identity,
        limits: Limits,
        link: Option<&LinkControl>,
    ) -> Result<Self, NetError> {
        let directory = Directory::default();
        for (node, address) in &addresses {
            directory.set_configured_address(*node, HostAddress::try_from(*address));
        }
        let is_v6 = addresses.values().any(SocketAddr::is_ipv6);
        Self::from_directory(directory, is_v6, identity, limits, link)
    }

    /// Like [`connect`](Self::connect), but accepts host names. They are resolved on every
    /// connection attempt.
    ///
    /// ```no_run
    /// # fn connect(identity: &net_quic::Identity) -> Result<(), Box<dyn std::error::Error>> {
    /// use consensus_core::NodeId;
    /// use net_quic::{Client, Limits};
    ///
    /// let hosts = [(NodeId(1), "node-1.example.org:7000".parse()?)];
    /// let client = Client::connect_to(hosts.into(), identity, Limits::default(), None)?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no socket can be opened, or the identity is unusable.
    pub fn connect_to(
        hosts: BTreeMap<NodeId, HostAddress>,
        identity: &Identity,
        limits: Limits,
        link: Option<&LinkControl>,
    ) -> Result<Self, NetError> {
        let mut socket_addresses = hosts.values().filter_map(HostAddress::socket);
        let is_v6 = socket_addresses.any(|address| address.is_ipv6());
        let directory = Directory::default();
        for (node, host) in hosts {
            directory.set_configured_address(node, Ok(host));
        }
        Self::from_directory(directory, is_v6, identity, limits, link)
    }

    fn from_directory(
        directory: Directory,
        is_v6: bool,
        identity: &Identity,
        limits: Limits,
        link: Option<&LinkControl>,
    ) -> Result<Self, NetError> {
        let connector = Connector::new(identity, limits, link, directory)?;
        connector.update_link_addresses();
        // Open the socket now, so that a failure is reported here and not by the first call.
        connector.socket(is_v6)?;
        let group = GroupId::default();
        let leader = connector.directory.leader(group);
        let inner = Inner { connector: Arc::new(connector) };
        Ok(Self { inner: Arc::new(inner), group, leader, nearest: None })
    }

    /// Returns a watch on the certificate's expiry, and the connector through which it can be
    /// reloaded.
    pub(crate) fn renewal_handles(&self) -> (watch::Receiver<SystemTime>, Weak<Connector>) {
        let connector = &self.inner.connector;
        (connector.watch_expiry(), Arc::downgrade(connector))
    }

    /// Switches to a new certificate, key and set of trusted CAs, also for the group clients
    /// derived from this one. New calls use new connections; calls in flight continue.
    ///
    /// Certificates are valid for 90 days. A long-running client logs a warning 30 days, 7 days and
    /// one day before expiry.
    ///
    /// # Errors
    /// If the identity has a different cluster or role, or a new certificate that nodes would
    /// reject. The old identity then stays in use.
    pub fn reload(&self, identity: &Identity) -> Result<(), NetError> {
        self.inner.connector.reload(identity)
    }

    /// Resolves host names with `resolver` from now on.
    pub fn set_resolver(&self, resolver: Arc<dyn Resolver>) {
        self.inner.connector.host_names.set_resolver(resolver);
    }

    /// Sets the address of a new or moved node. Not needed for members of a group that this client
    /// can reach.
    pub fn set_address(&self, node: NodeId, address: SocketAddr) {
        self.set_configured_address(node, HostAddress::try_from(address));
    }

    /// Like [`set_address`](Self::set_address), with a host name.
    pub fn set_host(&self, node: NodeId, host: HostAddress) {
        self.set_configured_address(node, Ok(host));
    }

    /// Adds an alternative address for a node, for example from another file. All known addresses
    /// are tried.
    pub fn add_host(&self, node: NodeId, host: HostAddress) {
        self.directory().add_address(node, host);
        self.inner.connector.update_link_addresses();
    }

    fn set_configured_address(&self, node: NodeId, address: ConfiguredAddress) {
        self.directory().set_configured_address(node, address);
        self.inner.connector.update_link_addresses();
    }
}
