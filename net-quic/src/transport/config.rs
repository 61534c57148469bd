//! Configuration of a node's endpoint, and its limits.

use crate::{Identity, LinkControl};
use consensus_core::{Boot, ClusterId, DiskId, NodeId};
use std::{collections::BTreeMap, net::SocketAddr, ops::RangeInclusive, time::Duration};

/// The wire versions that this build supports. Two ends use the newest that they have in common.
///
/// - 1: the initial version.
/// - 2: nodes push the leader and the members' addresses to clients, and send large responses in
///   parts.
/// - 3: backups.
/// - 4: clients can address one of several groups.
/// - 5: nodes compare their settings, and confirm each other's disks at bootstrap.
/// - 6: nodes detect old copies and clones of each other's data directories.
/// - 7: nodes exchange their verdicts on those directories, so that a minority stops no majority.
/// - 8: nodes find out whether they have written with different copies of a third node's directory.
///   They report congestion, and clients tell them the deadline of each call.
///
/// Clients may use any of them. Two nodes need at least version 7.
pub const WIRE_VERSIONS: RangeInclusive<u8> = 1..=8;

/// The oldest wire version between two nodes: that of release 0.1.4.
pub(crate) const PEER_VERSION_MIN: u8 = 7;

/// Configuration of a node's endpoint.
#[derive(Debug)]
pub struct EndpointConfig {
    /// This node's ID. Must match `identity`.
    pub node: NodeId,
    /// The boot number of this start. Peers reject frames from earlier ones.
    pub boot: Boot,
    /// The ID of this node's disk.
    pub disk: DiskId,
    /// The cluster ID. Must match `identity`.
    pub cluster: ClusterId,
    /// The listen address. Port 0 picks a free port.
    pub address: SocketAddr,
    /// Certificate, key and trusted authorities.
    pub identity: Identity,
    /// The addresses of the nodes. An entry for this node is ignored.
    /// [`Endpoint::set_members`](crate::Endpoint::set_members) changes them at run time.
    pub members: BTreeMap<NodeId, SocketAddr>,
    /// Transport limits.
    pub limits: Limits,
    /// Network emulation, if any. Without it, packets go straight to the socket.
    pub link: Option<LinkControl>,
}

/// Transport limits and timeouts. The defaults suit a mesh of tens of nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The largest accepted frame, in bytes. Default 8 MiB, which exceeds the largest log batch but
    /// bounds the memory that a few peers can occupy.
    ///
    /// Nodes size their messages by their own limit. Before lowering it in a running cluster, set
    /// the protocol's `append_bytes_max` to at most half of the new value on all nodes; otherwise a
    /// restarted node rejects the leader's messages and cannot catch up. Raise it on all nodes
    /// before allowing larger commands on any; otherwise the leader stops committing.
    pub frame_bytes_max: u32,
    /// The bytes queued per peer and class before the oldest message is dropped. Default 32 MiB,
    /// twice the `inflight_bytes_max` that a leader may send to one follower in a burst. A follower
    /// cannot use anything after a dropped message, so the leader would have to resend it all.
    ///
    /// The groups of a host share the queue. While it is more than half full, each group holds back
    /// its messages above 1 KiB.
    pub queue_bytes: usize,
    /// The time allowed from the first byte of a frame to its last, extended by one second per 4
    /// KiB received. Default 10 s.
    pub frame_deadline: Duration,
    /// The timeout for the TLS handshake, and again for the exchange of hellos. Default 3 s.
    pub handshake_deadline: Duration,
    /// A connection is closed after this long without a packet. Default 5 s.
    pub idle_timeout: Duration,
    /// The keep-alive interval, capped at a third of the idle timeout. Default 1.5 s.
    pub keep_alive: Duration,
    /// The maximum age of a connection. It is replaced at a random time in the last quarter,
    /// because TLS checks certificates only during a handshake. `Duration::MAX` disables this.
    /// Default 1 h.
    pub connection_age: Duration,
    /// The receive window of a client's connection, and of any connection before it is
    /// authenticated, in bytes. Default 4 MiB. Between nodes, seven times the
    /// [`stream_receive_window`](Self::stream_receive_window) is added for log entries and
    /// snapshots, which bounds the memory for a stalled peer.
    pub receive_window: u32,
    /// The receive window of a stream, in bytes: the most that a follower can be sent per round
    /// trip. Default 16 MiB, like the protocols' `inflight_bytes_max`.
    pub stream_receive_window: u32,
    /// The most unacknowledged bytes sent on a connection. Default 16 MiB. Between nodes, the same
    /// amount is added as to the receive window.
    pub send_window: u64,
    /// The rate limit for sending a snapshot to one peer. Default 24 MiB/s, or 1 GiB in 43 s. With
    /// all nodes on one two-core machine, a transfer multiplies the p99 latency of requests by 1.6
    /// to 1.9 at this rate, by up to 2 at 32 MiB/s, and by up to 3 at 64 MiB/s.
    ///
    /// An interrupted transfer resumes within 10 minutes. After that, the newest snapshot is sent.
    pub snapshot_bytes_per_second: u64,
    /// The round-trip time assumed before the first measurement. Default 50 ms, so a lost first
    /// packet is retransmitted after about 150 ms.
    pub initial_rtt: Duration,
    /// With this many handshakes in progress, new connections must first validate their address.
    /// Default 16.
    pub handshakes_unvalidated: usize,
    /// The most handshakes in progress. Further connections are rejected. Default 64.
    pub handshakes: usize,
    /// The most handshakes in progress from one IPv4 address or /64 IPv6 network, so that one
    /// attacker cannot take all slots. Default 32.
    pub handshakes_from_one: usize,
    /// The most concurrent client connections. Default 1024.
    ///
    /// For thousands of clients, also raise `net.core.rmem_max` to 4 MiB.
    pub clients: usize,
    /// The most concurrent client connections per certificate, so that a client that leaks
    /// connections cannot lock out the others. Default 512.
    pub clients_of_one: usize,
    /// The most requests in flight on one client connection. At the limit, the node stops reading
    /// from it. On a host the groups share the limit: a group that holds as many slots as remain
    /// free rejects further requests as busy. Default 4096.
    ///
    /// The node buffers all their results until they are sent, which takes 4 GiB if each is 1 MiB.
    /// Lower the limit if clients read many large values concurrently.
    pub calls: usize,
    /// The initial and the longest pause between attempts to dial a peer. The pause doubles after
    /// each failure, and is randomly shortened by up to half. Default 20 ms to 1 s.
    pub backoff: RangeInclusive<Duration>,
    /// Whether a node ID may reconnect with another disk while this endpoint runs. Set it only for
    /// groups that can readmit a wiped node as a learner. Default false. A
    /// [`Host`](crate::node::Host) accepts the connection either way, because each of its groups
    /// checks its own senders.
    pub other_disk: bool,
    /// The supported wire versions. Default [`WIRE_VERSIONS`].
    pub versions: RangeInclusive<u8>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            frame_bytes_max: 8 << 20,
            queue_bytes: 32 << 20,
            frame_deadline: Duration::from_secs(10),
            handshake_deadline: Duration::from_secs(3),
            idle_timeout: Duration::from_secs(5),
            keep_alive: Duration::from_millis(1500),
            connection_age: Duration::from_secs(3600),
            receive_window: 4 << 20,
            stream_receive_window: 16 << 20,
            send_window: 16 << 20,
            snapshot_bytes_per_second: 24 << 20,
            initial_rtt: Duration::from_millis(50),
            handshakes_unvalidated: 16,
            handshakes: 64,
            handshakes_from_one: 32,
            clients: 1024,
            clients_of_one: 512,
            calls: 4096,
            backoff: Duration::from_millis(20)..=Duration::from_secs(1),
            other_disk: false,
            versions: WIRE_VERSIONS,
        }
    }
}
