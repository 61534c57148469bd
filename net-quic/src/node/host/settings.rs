//! Settings of a host and of its replicas.

use crate::{Identity, Limits, LinkControl, node::Durability};
use consensus_core::platform;
use consensus_core::{
    ClusterId, GroupId, NodeId,
    runtime::{self, Placement, Runnable},
    storage::wal::FileSystem,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

/// The settings of a [`Host`](super::Host).
#[non_exhaustive]
pub struct HostSettings {
    /// The cluster; must be what `identity` names.
    pub cluster: ClusterId,
    /// Which node; must be what `identity` names.
    pub node: NodeId,
    /// Certificate, key and trusted authorities.
    pub identity: Identity,
    /// Where the nodes are that share groups with this one, and this node. The logs of the groups know further ones,
    /// with their addresses as their contexts (see [`member`](crate::member)).
    pub nodes: BTreeMap<NodeId, SocketAddr>,
    /// Where to listen, if that is not this node's address among the nodes. Port 0 lets the operating system choose.
    pub listen: Option<SocketAddr>,
    /// What survives a crash.
    pub durability: Durability,
    /// What the log is kept on: the operating system's files, unless a test wants some that fail.
    pub files: Arc<dyn FileSystem>,
    /// Bounds of the network.
    pub limits: Limits,
    /// Emulated links, when wanted.
    pub link: Option<LinkControl>,
}

impl HostSettings {
    /// Defaults for everything that has one. Nothing survives a crash until `durability` says so: the operator has
    /// to name a folder.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        node: NodeId,
        identity: Identity,
        nodes: BTreeMap<NodeId, SocketAddr>,
    ) -> Self {
        Self {
            cluster,
            node,
            identity,
            nodes,
            listen: None,
            durability: Durability::Memory,
            files: platform::files(),
            limits: Limits::default(),
            link: None,
        }
    }
}

impl fmt::Debug for HostSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostSettings")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .field("nodes", &self.nodes)
            .field("durability", &self.durability)
            .finish_non_exhaustive()
    }
}

/// The settings of one replica on a [`Host`](super::Host).
#[non_exhaustive]
pub struct ReplicaSettings<A: Runnable> {
    /// The group: any number below 2³² - 1. Group 0 is the one that clients mean who name none, and that a node
    /// without a host has.
    pub group: GroupId,
    /// The nodes that founded the group: the same at every start of every replica.
    pub founders: BTreeSet<NodeId>,
    /// Whether the group has added this replica later, or will: then its log names it by the disk id that the running
    /// replica [shows](crate::node::RunningNode::disk). Default: this node founded the group.
    pub joins: bool,
    /// Options of the whole group.
    pub protocol: A::Options,
    /// Limits and options of the runtime. The defaults are for many replicas on few processors: the application runs
    /// on a task of its own, and a replica that has nothing to do sleeps at once. The seed is replaced by a drawn one.
    pub runtime: runtime::Options,
}

impl<A: Runnable> ReplicaSettings<A> {
    /// Defaults for everything that has one.
    #[must_use]
    pub fn new(group: GroupId, founders: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            group,
            founders: founders.into_iter().collect(),
            joins: false,
            protocol: A::Options::default(),
            runtime: runtime::Options {
                placement: Placement::Apart,
                idle_poll: Duration::ZERO,
                status_every: Duration::from_secs(1),
                ..runtime::Options::default()
            },
        }
    }

    /// The same for a node that the group adds later.
    #[must_use]
    pub fn joining(group: GroupId, founders: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            joins: true,
            ..Self::new(group, founders)
        }
    }
}

impl<A: Runnable> fmt::Debug for ReplicaSettings<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicaSettings")
            .field("group", &self.group)
            .field("founders", &self.founders)
            .field("joins", &self.joins)
            .field("protocol", &self.protocol)
            .finish_non_exhaustive()
    }
}
