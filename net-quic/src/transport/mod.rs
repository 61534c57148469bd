//! A node's QUIC endpoint: connections to peers, the server side of client connections, and the
//! wire formats of both.
//!
//! Reading order:
//!
//! 1. Connecting: `hello`, `handshake`, `endpoint`, `shared`, `accept`; `address_book`, `resolver`,
//!    `dial`. `lineage` rejects old copies and clones of a data directory.
//! 2. Messages between nodes: `peer` (one remote node), `group_peers` and `host_peers` (the sending
//!    side of one group), `send_queue`, `connection`, `group` (the receiving side).
//!    `congestion` measures how long lost packets delay them.
//!    `admission`, `cluster_settings` and `bootstrap` decide whether a group gets a peer's messages.
//! 3. Snapshot transfer: `snapshots`, `bulk`.
//! 4. Serving clients: `call`, `server`, `responses`.
//!
//! `link` and `emulated` emulate slow and lossy networks, and can be read on their own.

pub(crate) mod accept;
pub(crate) mod acknowledged;
pub(crate) mod address_book;
pub(crate) mod admission;
pub(crate) mod bootstrap;
pub(crate) mod bulk;
pub(crate) mod call;
mod call_set;
pub(crate) mod close;
pub(crate) mod cluster_settings;
pub(crate) mod config;
mod congestion;
pub(crate) mod connection;
pub(crate) mod deadline;
pub(crate) mod dial;
pub(crate) mod emulated;
pub(crate) mod endpoint;
pub(crate) mod flusher;
pub(crate) mod frame;
pub(crate) mod group;
pub(crate) mod group_peers;
pub(crate) mod group_view;
pub(crate) mod growth;
pub(crate) mod handshake;
pub(crate) mod hello;
pub(crate) mod host_address;
pub(crate) mod host_peers;

mod free_space_cache;
pub(crate) mod lineage;
pub(crate) mod link;
pub(crate) mod open_calls;
mod pacing;
pub(crate) mod peer;
mod probe;
pub(crate) mod quic;
mod quota;
pub(crate) mod race;
mod random_loss;
pub(crate) mod reachability;
pub(crate) mod resolver;
pub(crate) mod responses;
mod round_trips;
pub(crate) mod send_queue;
pub(crate) mod server;
pub(crate) mod shared;
pub(crate) mod snapshots;
pub(crate) mod socket;
pub(crate) mod stats;
pub(crate) mod tenancy;
pub(crate) mod timing;
pub(crate) mod uplink;
