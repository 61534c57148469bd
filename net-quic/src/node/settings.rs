//! Settings of a node.

use super::{Durability, Joins};
use crate::{Identity, Limits, LinkControl};
use consensus_core::platform;
use consensus_core::{
    ClusterId, NodeId,
    runtime::{self, Runnable},
    storage::wal::FileSystem,
};
use std::{collections::BTreeMap, fmt, net::SocketAddr, sync::Arc};

/// The settings of a node.
pub struct Settings<A: Runnable> {
    /// The cluster ID. Must match `identity`.
    pub cluster: ClusterId,
    /// This node's ID. Must match `identity`.
    pub node: NodeId,
    /// Certificate, key and trusted authorities.
    pub identity: Identity,
    /// The initial members and their addresses, including this node unless it
    /// [`joins`](Self::joins). The node IDs must be the same at every start of every node. The
    /// current members are in the group's log, with their addresses as contexts (see
    /// [`member`](crate::member)).
    /// [`RunningNode::set_addresses`](super::RunningNode::set_addresses) sets other addresses.
    pub members: BTreeMap<NodeId, SocketAddr>,
    /// How this node became a member. Default: it is an initial member.
    pub joins: Joins,
    /// Current addresses of further nodes: later members that this node needs in order to join or
    /// to catch up with a changed membership, and members that have moved since the log recorded
    /// their address. Default: empty, so any node that this one has to dial at first must be in
    /// `members`.
    pub contacts: BTreeMap<NodeId, SocketAddr>,
    /// The listen address, if it differs from this node's entry in `members`. Port 0 picks a free
    /// port.
    pub listen: Option<SocketAddr>,
    /// Whether and where the log is persisted.
    pub durability: Durability,
    /// The file system of the log. Tests can replace it to inject faults.
    pub files: Arc<dyn FileSystem>,
    /// Protocol options, shared by the whole cluster.
    pub protocol: A::Options,
    /// Runtime limits and options. The seed is replaced by a random one.
    pub runtime: runtime::Options,
    /// Transport limits.
    pub limits: Limits,
    /// Network emulation, if any.
    pub link: Option<LinkControl>,
}

impl<A: Runnable> Settings<A> {
    /// Creates settings with default values. The default is in-memory: set `durability` to a data
    /// directory to survive a crash.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        node: NodeId,
        identity: Identity,
        members: BTreeMap<NodeId, SocketAddr>,
    ) -> Self {
        Self {
            cluster,
            node,
            identity,
            members,
            joins: Joins::Founds,
            contacts: BTreeMap::new(),
            listen: None,
            durability: Durability::Memory,
            files: platform::files(),
            protocol: A::Options::default(),
            runtime: runtime::Options::default(),
            limits: Limits::default(),
            link: None,
        }
    }
}

impl<A: Runnable> fmt::Debug for Settings<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .field("members", &self.members)
            .field("durability", &self.durability)
            .field("protocol", &self.protocol)
            .finish_non_exhaustive()
    }
}
