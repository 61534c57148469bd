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
    /// The cluster ID. Must match `identity`.
    pub cluster: ClusterId,
    /// This node's ID. Must match `identity`.
    pub node: NodeId,
    /// Certificate, key and trusted authorities.
    pub identity: Identity,
    /// The addresses of this node and of the nodes that share groups with it. Further addresses
    /// come from the member contexts in the groups' logs (see [`member`](crate::member)).
    pub nodes: BTreeMap<NodeId, SocketAddr>,
    /// The listen address, if it differs from this node's entry in `nodes`. Port 0 picks a free
    /// port.
    pub listen: Option<SocketAddr>,
    /// Whether and where the log is persisted.
    pub durability: Durability,
    /// The file system of the log. Tests can replace it to inject faults.
    pub files: Arc<dyn FileSystem>,
    /// Transport limits.
    pub limits: Limits,
    /// Network emulation, if any.
    pub link: Option<LinkControl>,
}

impl HostSettings {
    /// Creates settings with default values. The default is in-memory: set `durability` to a data
    /// directory to survive a crash.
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
    /// The group ID, below 2³² - 1. Group 0 is the default group of clients, and the only group of
    /// a single-group node.
    pub group: GroupId,
    /// The initial members. Must be the same at every start of every replica.
    pub founders: BTreeSet<NodeId>,
    /// True if this replica is added after bootstrap. The group must then list it under the
    /// [disk ID](crate::node::RunningNode::disk) of the running replica. Only its first start needs
    /// this. Default: false.
    pub joins: bool,
    /// The node that campaigns first if the group has no leader after this start, as after a restart of
    /// all hosts. Give every replica the node that [`prefer_leaders`](crate::node::RunningNode::prefer_leaders)
    /// ranks highest, so that leadership need not move. Default: none, and a random node wins.
    pub first_leader: Option<NodeId>,
    /// Protocol options, shared by the whole group.
    pub protocol: A::Options,
    /// Runtime limits and options. The defaults suit many replicas on few cores: the application
    /// runs on its own task, and an idle replica sleeps without polling. The seed is replaced by a
    /// random one.
    pub runtime: runtime::Options,
}

impl<A: Runnable> ReplicaSettings<A> {
    /// Creates default settings for an initial member.
    #[must_use]
    pub fn new(group: GroupId, initial_members: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            group,
            founders: initial_members.into_iter().collect(),
            joins: false,
            first_leader: None,
            protocol: A::Options::default(),
            runtime: runtime::Options {
                placement: Placement::Apart,
                idle_poll: Duration::ZERO,
                status_every: Duration::from_secs(1),
                ..runtime::Options::default()
            },
        }
    }

    /// Creates default settings for a replica that is added after bootstrap.
    #[must_use]
    pub fn joining(group: GroupId, initial_members: impl IntoIterator<Item = NodeId>) -> Self {
        Self { joins: true, ..Self::new(group, initial_members) }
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
