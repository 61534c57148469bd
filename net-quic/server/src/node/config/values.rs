//! Values and tables of a node's configuration file.

use crate::{certs::Files, node::revocation};
use consensus_core::{DiskId, Index, text::visible};
use net_quic::{HostAddress, Identity, NetError, Role, node};
use serde::{Deserialize, Serialize};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket},
    path::{Path, PathBuf},
};

/// How a node became a member of its group; see [`node::Joins`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Joins {
    /// As an initial member.
    #[default]
    Founds,
    /// Under an ID that no node had before.
    New,
    /// Under its old ID with a new disk, readmitted by the log entry at this index.
    Again(u64),
}

impl From<Joins> for node::Joins {
    fn from(joins: Joins) -> Self {
        match joins {
            Joins::Founds => Self::Founds,
            Joins::New => Self::New,
            Joins::Again(index) => Self::Again(Index(index)),
        }
    }
}

/// Paths of a certificate, its key and the CA certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct IdentityFiles {
    /// PEM.
    pub certificate: PathBuf,
    /// PEM, readable only by its owner.
    pub key: PathBuf,
    /// PEM; holds several certificates during a CA rotation.
    pub authority: PathBuf,
    /// PEM; certificate revocation lists signed by the CA. A `revoked.pem` beside `authority`
    /// applies in any case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<PathBuf>,
}

impl IdentityFiles {
    /// Reads the files. They may change while the node runs.
    ///
    /// # Errors
    /// If a file is unreadable or invalid.
    pub fn load(&self) -> Result<Identity, NetError> {
        let identity = Identity::load(&self.certificate, &self.key, &self.authority)?;
        revocation::load(identity, self.revoked.as_deref(), &[&self.authority])
    }

    /// Loads the operator's identity from `directory`, with the revocation lists of that directory
    /// and of this node.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn operator(&self, directory: &Path) -> Result<Identity, NetError> {
        let files = Files::of(Role::Operator, directory);
        let identity = Identity::load(&files.certificate, &files.key, &files.authority)?;
        let authorities = [&*files.authority, &*self.authority];
        revocation::load(identity, self.revoked.as_deref(), &authorities)
    }
}

impl From<Files> for IdentityFiles {
    fn from(files: Files) -> Self {
        Self {
            certificate: files.certificate,
            key: files.key,
            authority: files.authority,
            revoked: None,
        }
    }
}

/// Emulated links.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// Seed that decides which packets are affected.
    pub seed: u64,
    /// Commands that apply from the start, such as `delay 2 20ms`.
    #[serde(default)]
    pub commands: Vec<String>,
}

/// The process that started this node.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct Supervisor {
    /// The supervisor's process ID; the node exits when that process does. Zero if the supervisor
    /// is on another machine: the node then exits when its standard input closes.
    #[serde(rename = "process")]
    pub process_id: u32,
    /// How many nodes it starts, numbered from 1.
    #[serde(rename = "nodes")]
    pub node_count: u16,
    /// Whether it may inject faults into this node's disk.
    #[serde(rename = "breaks_disk", default)]
    pub injects_disk_faults: bool,
}

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// The node ID.
    pub node: u16,
    /// The IP address or host name at which other nodes reach it; never the wildcard `0.0.0.0`.
    pub address: String,
    /// The node's disk ID at bootstrap. A peer learns it on first contact. Until then, only this
    /// setting stops the peer from accepting a blank disk in place of the original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Disk>,
}

impl Peer {
    /// # Errors
    /// A message if the address is not one that nodes can connect to.
    pub(super) fn host(&self) -> Result<HostAddress, String> {
        let host = self.address.parse::<HostAddress>();
        host.map_err(|error| format!("[[peer]] of node {}: {error}", self.node))
    }
}

/// Parses a listen address. A host name is resolved once, when the file is read. `[::]` includes
/// IPv4, and becomes `0.0.0.0` on a machine without IPv6.
pub(super) fn listen<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<SocketAddr, D::Error> {
    use serde::de::Error as _;
    let text = String::deserialize(deserializer)?;
    if let Ok(address) = visible(&text).trim().parse() {
        let has_v6 = || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
        return Ok(supported_wildcard(address, has_v6));
    }
    let host: HostAddress = text.parse().map_err(D::Error::custom)?;
    let resolved_addresses = host.to_string().to_socket_addrs();
    let resolved_addresses =
        resolved_addresses.map_err(|error| D::Error::custom(format!("`{host}`: {error}")))?;
    // Prefer IPv4, which most files use.
    let preferred_address = resolved_addresses.min_by_key(SocketAddr::is_ipv6);
    preferred_address.ok_or_else(|| D::Error::custom(format!("`{host}` has no address")))
}

/// Like [`listen`], for an optional key.
pub(super) fn monitor<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    listen(deserializer).map(Some)
}

/// Replaces `[::]` with `0.0.0.0` on a machine without IPv6.
pub(super) fn supported_wildcard(address: SocketAddr, has_v6: impl FnOnce() -> bool) -> SocketAddr {
    match address.ip() {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) if !has_v6() => {
            (Ipv4Addr::UNSPECIFIED, address.port()).into()
        }
        _ => address,
    }
}

/// A disk ID, as `--format` prints it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(try_from = "String", into = "String")]
pub struct Disk(pub DiskId);

impl TryFrom<String> for Disk {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let disk_id = u128::from_str_radix(visible(&text).trim(), 16);
        let disk_id =
            disk_id.map_err(|_| format!("`{text}` is not a disk ID as printed by `--format`"))?;
        Ok(Self(DiskId(disk_id)))
    }
}

impl From<Disk> for String {
    fn from(disk: Disk) -> Self {
        disk.0.to_string()
    }
}

impl Supervisor {
    /// Whether the supervisor runs on another machine.
    pub const fn is_remote(&self) -> bool {
        self.process_id == 0
    }
}
