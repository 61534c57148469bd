//! The QUIC transport: mutual TLS, identities, peers, clients, emulated links.
//!
//! It depends on `consensus-core` alone, and sees protocols only as bytes. One [`Endpoint`] a node
//! serves peers and clients on one port:
//!
//! - peers: one connection a pair, dialled by the lower id (by the higher when the lower does not
//!   come); one stream a direction and class, so
//!   that bulk never blocks a heartbeat. [`Endpoint::peers`] gives a
//!   [`Transport`](consensus_core::runtime::Transport) for one group.
//! - clients: one connection a [`Client`] and node, with many calls under way. A client that reaches one node
//!   learns the leader and the members' addresses from it.
//!
//! The certificate says who a peer or client is ([`Name`]). It is issued by the cluster's own authority
//! ([`ClusterCa`]); what the first frame claims must agree with it. Whether a node is a *member* is
//! decided by the protocol, never by the transport.
//!
//! The address of a node is a [`HostAddress`]: an IP address, or a host name that is resolved for each new
//! connection. Addresses from the operator and from the group's log are both tried.
//!
//! Reading order: `identity`, `tls`, `handshake`, `endpoint`, `shared`; then `address_book`, `resolver`, `dial`;
//! `peers`, `send_queue`, `connection`, `bulk`; then `server`, `answers`, and of clients `directory`, `connector`,
//! `client`, `session`, `transactions`; `link` stands alone; [`node`] puts it all together, and [`backup`] and [`recovery`] save and
//! restore clusters.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod accept;
mod address_book;
mod answers;
pub mod backup;
mod bulk;
mod ca;
mod call;
mod client;
mod client_connection;
pub mod cluster_dir;
mod config;
mod connection;
mod connector;
mod deadline;
mod dial;
mod directory;
mod emulated;
mod endpoint;
mod error;
mod expiry;
mod flusher;
mod frame;
mod group;
mod group_view;
mod handshake;
mod hello;
mod host;
mod host_peers;
#[cfg(feature = "hostile")]
pub mod hostile;
mod identity;
mod judge;
mod link;
mod naming;
pub mod node;
mod open_calls;
mod peer;
mod peers;
mod pem_file;
#[cfg(feature = "processes")]
pub mod processes;
mod race;
pub mod recovery;
mod resolver;
mod revocation;
mod send_queue;
mod server;
mod session;
mod session_pool;
mod shared;
pub mod site;
mod snapshots;
mod socket;
mod stats;
#[cfg(feature = "processes")]
pub mod testing;
mod tls;
mod transactions;
mod transport;

pub use address_book::{address_of, host_of, member, member_at};
pub use ca::{ClusterCa, VALIDITY};
pub use client::Client;
pub use cluster_dir::ClusterDir;
pub use config::{EndpointConfig, Limits, WIRE_VERSIONS};
pub use endpoint::Endpoint;
pub use error::{CallError, LinkError, NameError, NetError, explain};
pub use group::Inbound;
pub use host::{AddressError, HostAddress};
pub use identity::{Identity, Name, Role};
pub use link::LinkControl;
pub use peers::Peers;
pub use resolver::{LookUp, Resolver, SystemResolver};
pub use server::Gateway;
pub use session::{Session, SessionError, SessionOptions};
pub use session_pool::{PooledSession, SessionPool};
#[allow(deprecated)]
pub use site::Site;
pub use snapshots::{SnapshotStatus, Transfer};
pub use stats::{Counter, Stats};
pub use transactions::{TransactionError, Transactions};
