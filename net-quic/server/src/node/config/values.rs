//! Values and tables of a node's configuration file.

use crate::certs::Files;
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
    /// As a founder.
    #[default]
    Founds,
    /// Under a number that no node had before.
    New,
    /// Under its old number, with a new disk, by this entry of the log.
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

/// Paths of a certificate, its key and the authority.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct IdentityFiles {
    /// PEM.
    pub certificate: PathBuf,
    /// PEM, readable only by its owner.
    pub key: PathBuf,
    /// PEM; several certificates while an authority is replaced.
    pub authority: PathBuf,
    /// PEM; lists of revoked certificates, signed by the authority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<PathBuf>,
}

impl IdentityFiles {
    /// Reads the files. They may change while the node runs.
    ///
    /// # Errors
    /// When one cannot be read or holds something else.
    pub fn load(&self) -> Result<Identity, NetError> {
        let identity = Identity::load(&self.certificate, &self.key, &self.authority)?;
        self.revoking(identity)
    }

    /// The operator's identity in `folder`. It refuses the nodes that this node refuses.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn operator(&self, folder: &Path) -> Result<Identity, NetError> {
        let files = Files::of(Role::Operator, folder);
        let identity = Identity::load(&files.certificate, &files.key, &files.authority)?;
        self.revoking(identity)
    }

    fn revoking(&self, identity: Identity) -> Result<Identity, NetError> {
        match &self.revoked {
            None => Ok(identity),
            Some(file) => identity.revoking_those_in(file),
        }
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
    /// Its process id; when it ends, so does the node. Zero on another machine: then the node ends with its
    /// standard input.
    pub process: u32,
    /// How many nodes it starts, numbered from 1.
    pub nodes: u16,
    /// Whether it may inject faults into this node's disk.
    #[serde(default)]
    pub breaks_disk: bool,
}

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Its number.
    pub node: u16,
    /// Where others reach it, as IP address or host name: never `0.0.0.0`, at which a node can only listen.
    pub address: String,
    /// The disk with which it founded the group. A node learns it when the two first connect. Before that,
    /// only this line keeps it from accepting a blank disk in place of the old one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Disk>,
}

impl Peer {
    /// # Errors
    /// An error message when no node can be reached there.
    pub(super) fn host(&self) -> Result<HostAddress, String> {
        let host = self.address.parse::<HostAddress>();
        host.map_err(|why| format!("[[peer]] of node {}: {why}", self.node))
    }
}

/// A socket address to listen at; a host name is resolved once, when the file is read. `[::]` takes IPv4 too, and stands
/// for `0.0.0.0` on a machine without IPv6.
pub(super) fn listen<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<SocketAddr, D::Error> {
    use serde::de::Error as _;
    let text = String::deserialize(deserializer)?;
    if let Ok(address) = visible(&text).trim().parse() {
        let has_v6 = || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
        return Ok(everywhere(address, has_v6));
    }
    let host: HostAddress = text.parse().map_err(D::Error::custom)?;
    let found = host.to_string().to_socket_addrs();
    let found = found.map_err(|error| D::Error::custom(format!("`{host}`: {error}")))?;
    // IPv4 first, as most files name it.
    let first = found.min_by_key(SocketAddr::is_ipv6);
    first.ok_or_else(|| D::Error::custom(format!("`{host}` has no address")))
}

/// The same for a key that may be left out.
pub(super) fn monitor<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    listen(deserializer).map(Some)
}

/// The address, or its like of IPv4 when it stands for all of a machine that has no IPv6.
pub(super) fn everywhere(address: SocketAddr, has_v6: impl FnOnce() -> bool) -> SocketAddr {
    match address.ip() {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) if !has_v6() => {
            (Ipv4Addr::UNSPECIFIED, address.port()).into()
        }
        _ => address,
    }
}

/// A disk's number, as `--format` prints it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(try_from = "String", into = "String")]
pub struct Disk(pub DiskId);

impl TryFrom<String> for Disk {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let number = u128::from_str_radix(visible(&text).trim(), 16);
        let number = number.map_err(|_| format!("`{text}` is no disk: `--format` prints it"))?;
        Ok(Self(DiskId(number)))
    }
}

impl From<Disk> for String {
    fn from(disk: Disk) -> Self {
        disk.0.to_string()
    }
}

impl Supervisor {
    /// Whether it runs on another machine.
    pub const fn is_far(&self) -> bool {
        self.process == 0
    }
}
