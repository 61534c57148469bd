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
    /// The cluster; must be what `identity` names.
    pub cluster: ClusterId,
    /// Which node; must be what `identity` names.
    pub node: NodeId,
    /// Certificate, key and trusted authorities.
    pub identity: Identity,
    /// The founders of the group and their addresses, this node included unless it [`joins`](Self::joins).
    /// The founders stay the same at every later start of every node. The group's own log has the current
    /// members, with their addresses as their contexts (see [`member`](crate::member));
    /// [`RunningNode::set_addresses`](super::RunningNode::set_addresses) sets others.
    pub members: BTreeMap<NodeId, SocketAddr>,
    /// Whether the group has added this node later, rather than having been founded with it.
    /// Default: it founded it.
    pub joins: Joins,
    /// Where nodes are now: those besides the founders that a node may contact when it joins, or when it comes
    /// back after the membership has changed; and members that have moved since the log recorded their
    /// addresses. Default none: those with lower ids, which it has to dial, must be founders then.
    pub contacts: BTreeMap<NodeId, SocketAddr>,
    /// Where to listen, if that is not this node's address among the members. Port 0 lets the
    /// operating system choose.
    pub listen: Option<SocketAddr>,
    /// What survives a crash.
    pub durability: Durability,
    /// What the log is kept on: the operating system's files, unless a test wants some that fail.
    pub files: Arc<dyn FileSystem>,
    /// Options of the whole cluster.
    pub protocol: A::Options,
    /// Limits and options of the runtime. Its seed is replaced by a drawn one.
    pub runtime: runtime::Options,
    /// Bounds of the network.
    pub limits: Limits,
    /// Emulated links, when wanted.
    pub link: Option<LinkControl>,
}

impl<A: Runnable> Settings<A> {
    /// Defaults for everything that has one. Nothing survives a crash until `durability` says so:
    /// the operator has to name a folder.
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
