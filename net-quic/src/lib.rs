//! Real nodes and their clients: QUIC with mutual TLS, certificates, and a log on disk.
//!
//! # Which layer to use
//!
//! **Start with [`ClusterDir`].** It creates a cluster, starts nodes with safe defaults, and makes
//! clients. `docs/tutorial.md` has a complete program. For your own loop and transport, use the
//! `Node` of a protocol crate instead of this crate.
//!
//! | to | use |
//! |---|---|
//! | start a Raft or Multi-Paxos node | [`ClusterDir::start`], which returns a [`node::ReplicaNode`] |
//! | start a Paxos node | [`node::start()`] with [`ClusterDir::settings`] |
//! | call the service | [`ClusterDir::client`], then [`Client::session_pool`], or `Client::typed` (feature `typed`) |
//! | work only on the leader | [`node::ReplicaNode::while_leading`] |
//! | add, move or remove a member | [`ClusterDir::operator`], then [`Client::ensure`] |
//! | start a new member, or one that has lost its disk | [`ClusterDir::join`], [`ClusterDir::rejoin`] |
//! | back up and restore | [`backup`], [`recovery`] |
//! | run many groups | [`ClusterDir::start_host`] |
//! | commit across databases | [`ClusterDir::start_participant`], [`Client::transactions`] |
//! | print an error with its causes | [`explain`] |
//! | test a service | `testing::TestCluster` (feature `processes`) |
//!
//! # Features
//!
//! No feature is on by default.
//!
//! | feature | adds |
//! |---|---|
//! | `typed` | `Client::typed` and `TypedClient`: calls with Rust types |
//! | `monitor` | a node's `monitor`, `metrics` and `readiness`: Prometheus metrics and health checks over HTTP |
//! | `processes` | the modules `testing` and `processes`: real nodes in tests |
//! | `simulation` | the module `simulation`: whole nodes in virtual time |
//! | `hostile` | peers that violate the wire protocol, only for this repository's tests |
//!
//! # Lower layers
//!
//! Most programs need none of the other items.
//!
//! - [`node`] starts nodes whose directories and certificates you manage yourself.
//! - [`ClusterCa`], [`Identity`] and [`Name`] are the certificates. A certificate identifies a peer
//!   or client, and the first frame must agree with it. The protocol decides who is a *member*.
//! - An [`Endpoint`] serves a node's peers and clients on one port, and sees protocols only as
//!   bytes. Two peers share one connection, dialled by the lower ID, or by the higher if the lower
//!   does not dial. Each direction and message class has its own stream, so bulk data never blocks
//!   a heartbeat.
//! - A [`HostAddress`] is an IP address, or a host name that is resolved for each new connection.
//!   Addresses from the operator and from the group's log are both tried.
//!
//! Read the source in this order: `pki`, `transport`, `client`, `node`.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod atomic_rename;
pub mod backup;
pub mod checksum;
mod client;
pub mod cluster_dir;
mod compat;
mod error;
#[cfg(feature = "hostile")]
#[doc(hidden)]
pub mod hostile;
#[cfg(doctest)]
mod manual;
pub mod membership;
pub mod node;
mod pki;
#[cfg(feature = "processes")]
pub mod processes;
mod random;
pub mod recovery;
#[cfg(feature = "simulation")]
pub mod simulation;
#[path = "compat/site.rs"]
#[doc(hidden)]
pub mod site;
pub mod status;
#[cfg(feature = "processes")]
pub mod testing;
mod transport;

pub use client::Client;
pub use client::session::{Session, SessionError, SessionOptions};
pub use client::session_pool::{PooledSession, SessionPool};
pub use client::transactions::{TransactionError, Transactions};
#[cfg(feature = "typed")]
pub use client::typed::{TypedCallError, TypedClient, TypedSession};
pub use cluster_dir::ClusterDir;
pub use error::{CallError, LinkError, NameError, NetError, explain};
pub use pki::ca::{ClusterCa, VALIDITY};
pub use pki::identity::{Identity, Name, Role};
#[doc(hidden)]
pub use pki::watcher::IdentityWatcher;
#[allow(deprecated)]
pub use site::Site;
pub use transport::address_book::{address_of, host_of, member, member_at};
pub use transport::config::{EndpointConfig, Limits, WIRE_VERSIONS};
pub use transport::endpoint::Endpoint;
pub use transport::group::Inbound;
pub use transport::group_peers::Peers;
pub use transport::host_address::{AddressError, HostAddress};
pub use transport::link::LinkControl;
pub use transport::resolver::{LookUp, Resolver, SystemResolver};
pub use transport::server::Gateway;
pub use transport::snapshots::{SnapshotStatus, Transfer};
pub use transport::stats::{Counter, Stats};
