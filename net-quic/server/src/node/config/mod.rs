//! One node's configuration file.

mod edit;
mod file;
mod units;
mod values;

#[cfg(test)]
mod tests;

pub(crate) use edit::{remove_disks, rewrite, set, set_and_list};
pub use file::COMMIT_DELAY_MAX;
pub use units::Span;
pub use values::{Disk, IdentityFiles, Joins, Link, Peer, Supervisor};

use crate::flags::{Coordinator, Durability};
use anyhow::Context as _;
pub use consensus_node_core::routing::{group_ids, place_of};

use consensus_core::{DiskId, GroupId, Index, NodeId};
use consensus_node_core::placement::has_election_timeout;
use net_quic::{HostAddress, node};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};

/// The file, in TOML.
///
/// ```toml
/// algorithm = "paxos"
/// node = 1
/// listen = "10.0.0.1:4700"
/// data = "/var/lib/consensus"
/// durability = "fsync"                # or "memory"
/// coordinator = "together"            # of twophase: or "apart", "replicated"
/// shards = 4                          # of twophase: replicated shards in place of nodes take part; left out, nodes do
/// groups = 48                         # of raft and multipaxos: replicated logs on each node; left out, one
/// snapshot_bytes = "64MiB"            # of raft and multipaxos: commands between two snapshots
/// election_timeout = "2s"             # of raft and multipaxos; left out, it follows the round trip
/// clients = 4096                      # clients that may be connected at a time; left out, 1024, and 512 of one certificate
/// log_memory = "32MiB"                # of raft and multipaxos: entries of each log that stay in memory
/// calls_open = 65536                  # calls that each group works on at most; more are refused as busy
/// preferred_leaders = [2, 1]          # of raft and multipaxos: nodes that should lead, the best first
/// monitor = "127.0.0.1:9464"          # metrics, readiness and liveness over HTTP; left out, there are none
/// workers = 0                         # threads beside the disk's; 0: one a core
/// idle_poll = "1ms"                   # poll for more after each command; left out, the node sleeps at once
/// apply_apart = true                  # commands are carried out beside the protocol; left out, on its task
/// commit_delay = "2ms"                # calls wait so long for others, to share their costs; left out, they do not
/// joins = "founds"                    # or "new", or { again = 1234 }: see `--rejoin`
/// disk = "0e5f…"                      # written by `--format`: this node's disk; see `format`
///
/// [identity]
/// certificate = "node-1.pem"
/// key = "node-1.key"                  # mode 0600
/// authority = "ca.pem"
/// revoked = "revoked.pem"             # may be left out
///
/// [[peer]]                            # one for every node, this one included
/// node = 1
/// address = "10.0.0.1:4700"           # where others reach it; or a host name, "node-1.example.org:4700"
/// disk = "0e5f…"                      # may be left out: the disk with which it founded the group
/// ```
///
/// Relative paths are relative to the folder of the file. On SIGHUP a running node reads the file again; see
/// [`reload`](super::reload) for what it takes from it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The protocol.
    pub algorithm: String,
    /// Where the coordinator runs: `together` with node 1, else at the last node or the last three.
    #[serde(default)]
    pub coordinator: Coordinator,
    /// Replicated logs on each node. The same at every node, and for as long as the cluster exists: it decides which
    /// log has which key.
    #[serde(
        default = "one",
        deserialize_with = "units::count",
        skip_serializing_if = "is_one"
    )]
    pub groups: u32,
    /// Shards of twophase, each a Raft group on all nodes; fixed as `groups` is. None: the nodes themselves take part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<u16>,
    /// The node's number, as in its certificate.
    pub node: u16,
    /// Where to listen; `[::]` for every address of the machine, `0.0.0.0` for those of IPv4. With port 0 the
    /// system chooses a port, which is useful only under a supervisor.
    #[serde(deserialize_with = "values::listen")]
    pub listen: SocketAddr,
    /// The data folder.
    pub data: PathBuf,
    /// Whether an acknowledged operation is on disk.
    #[serde(default)]
    pub durability: Durability,
    /// Bytes of commands between two snapshots of a replicated log; zero: none, and the log keeps growing.
    #[serde(default = "snapshot_bytes", deserialize_with = "units::size")]
    pub snapshot_bytes: u64,
    /// The shortest election timeout of raft and multipaxos. None: the default, which grows with the round
    /// trip to the other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub election_timeout: Option<Span>,
    /// Calls that each group of the node works on at most. None: the default of the runtime.
    #[serde(
        default,
        deserialize_with = "units::some_count",
        skip_serializing_if = "Option::is_none"
    )]
    pub calls_open: Option<usize>,
    /// Bytes of each replicated log that stay in memory. None: the default of the library.
    #[serde(
        default,
        deserialize_with = "units::some_size",
        skip_serializing_if = "Option::is_none"
    )]
    pub log_memory: Option<u64>,
    /// Clients that may be connected at a time, whatever certificate they use. None: the defaults of the network.
    #[serde(
        default,
        deserialize_with = "units::some_count",
        skip_serializing_if = "Option::is_none"
    )]
    pub clients: Option<usize>,
    /// Nodes that should lead when they can, the best first. Must be the same at every node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferred_leaders: Vec<u16>,
    /// Where to answer `/metrics`, `/readyz` and `/livez`, without authentication.
    #[serde(
        default,
        deserialize_with = "values::monitor",
        skip_serializing_if = "Option::is_none"
    )]
    pub monitor: Option<SocketAddr>,
    /// Threads that serve network and protocol; the disk has its own. Zero: one per core. One thread gives a
    /// lone client the lowest latency, because no other core has to wake; many clients need more.
    #[serde(default)]
    pub workers: usize,
    /// How long the node polls for more after a command before it sleeps. None: it sleeps at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_poll: Option<Span>,
    /// Whether commands are carried out [apart](consensus_core::runtime::Placement::Apart) from the protocol.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub apply_apart: bool,
    /// How long a call waits for those of other clients. None: it does not wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_delay: Option<Span>,
    /// The pause between two comparisons of the replicas' checksums. None: only on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum_interval: Option<Span>,
    /// Whether it founded the group or joined later.
    #[serde(default)]
    pub joins: Joins,
    /// The disk that was formatted for this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Disk>,
    /// Protocol options of the variant that `cluster` measures. Accepted only under a supervisor,
    /// which gives all nodes the same ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// The node's certificate and key, and the authority that it trusts.
    pub identity: IdentityFiles,
    /// Emulated links. Without this entry no link can be emulated later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    /// The process that started this node and sends it the addresses of its peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub supervisor: Option<Supervisor>,
    /// Every node; empty under a supervisor.
    #[serde(default, rename = "peer", skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<Peer>,
}

impl Config {
    /// The tokio runtime with the configured number of threads.
    pub fn runtime(&self) -> anyhow::Result<tokio::runtime::Runtime> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        if self.workers > 0 {
            builder.worker_threads(self.workers);
        }
        builder.enable_all().build().context("starting the runtime")
    }

    /// The replicated logs of a node. One alone is group 0, which clients mean who name none.
    pub fn group_ids(&self) -> impl Iterator<Item = GroupId> + use<> {
        group_ids(self.groups)
    }

    /// How this node starts once its groups have taken it in again, the last one by the entry `index`.
    pub const fn readmitted(&self, index: Index) -> Joins {
        match self.groups {
            1 => Joins::Again(index.0),
            // Each replica is known by its disk, and answers nobody before its group has added it.
            _ => Joins::New,
        }
    }

    /// The problem of a node that came later and does not start, because of the nodes that its file lists. Operators'
    /// commands may read such a file.
    pub fn cannot_join(&self) -> Option<String> {
        if self.joins == Joins::Founds {
            return None;
        }
        if !self.lists_others() {
            return Some(format!(
                "node {} came later, and there is no [[peer]] for any other node: list a member of its group",
                self.node
            ));
        }
        // A replica of several groups leaves itself out.
        (self.joins == Joins::New && self.groups == 1 && self.is_listed()).then(|| {
            format!(
                "joins = \"new\", and there is a [[peer]] for node {} itself: remove it, only founders are listed",
                self.node
            )
        })
    }

    /// Whether the file or the supervisor names another node. One that came later takes those for the first members of its
    /// group, until it has the group's log.
    pub fn lists_others(&self) -> bool {
        self.founders().iter().any(|node| node.0 != self.node)
    }

    /// Whether it has leaders that are elected by a timeout.
    pub fn has_election_timeout(&self) -> bool {
        self.shards.is_some() || has_election_timeout(&self.algorithm)
    }

    /// Whether there is a `[[peer]]` for this node itself, as there is for every founder.
    pub fn is_listed(&self) -> bool {
        self.peers.iter().any(|peer| peer.node == self.node)
    }

    /// The addresses of the nodes that the file lists. Founders move by their files alone: the group's log may still name
    /// an earlier address.
    pub fn listed(&self) -> BTreeMap<NodeId, HostAddress> {
        let hosts = self.peers.iter();
        let hosts = hosts.filter_map(|peer| Some((NodeId(peer.node), peer.host().ok()?)));
        hosts.collect()
    }

    /// The problem of two nodes at one address, where only one can be reached. `can_change`: members come and go, so the other
    /// one may have left the group, and its entry stays.
    pub fn shared_address(&self, can_change: bool) -> Option<String> {
        let places = self.peers.iter().map(|peer| (&peer.address, peer.node));
        let mut places: Vec<_> = places.collect();
        places.sort_unstable();
        let [(address, one), (_, other)] = places.array_windows().find(|[a, b]| a.0 == b.0)?;
        let way_out = match can_change {
            true => {
                ". If one of them was removed from the group, write an address there that no node has"
            }
            false => "",
        };
        Some(format!(
            "nodes {one} and {other} have the same address in their [[peer]], {address}: correct one of them{way_out}"
        ))
    }

    /// The addresses of the other nodes.
    pub fn others(&self) -> BTreeMap<NodeId, HostAddress> {
        let mut hosts = self.listed();
        hosts.remove(&NodeId(self.node));
        hosts
    }

    /// The addresses of all nodes, including this one if it is known.
    pub fn hosts(&self) -> BTreeMap<NodeId, HostAddress> {
        let own = self.announced().ok().map(|own| (NodeId(self.node), own));
        self.others().into_iter().chain(own).collect()
    }

    /// The address of this node for others: from its own `[[peer]]`, or else where it listens.
    ///
    /// # Errors
    /// An error message when no node can be reached there.
    pub fn announced(&self) -> Result<HostAddress, String> {
        let own = self.peers.iter().find(|peer| peer.node == self.node);
        if let Some(own) = own {
            return own.host();
        }
        HostAddress::try_from(self.listen).map_err(|why| format!("listen: {why}"))
    }

    /// Whether its groups prefer leaders that depend on who their voters are.
    pub fn spreads_leaders(&self) -> bool {
        self.preferred_leaders.is_empty() && self.groups > 1
    }

    /// The weights of [`prefer_leaders`](node::RunningNode::prefer_leaders) for a group with these voters. Where the file
    /// prefers no node, each of several groups prefers another one, so that every node leads about as many.
    pub fn leader_weights(&self, group: GroupId, voters: &[NodeId]) -> BTreeMap<NodeId, u32> {
        if self.spreads_leaders() {
            let preferred = preferred_leader(group, voters);
            return preferred.map(|node| (node, 1)).into_iter().collect();
        }
        let best_last = self.preferred_leaders.iter().rev();
        best_last.map(|node| NodeId(*node)).zip(1..).collect()
    }

    /// Every node that the file or the supervisor names, in order.
    pub fn founders(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = match self.supervisor {
            Some(supervisor) => (1..=supervisor.nodes).map(NodeId).collect(),
            None => self.peers.iter().map(|peer| NodeId(peer.node)).collect(),
        };
        nodes.sort_unstable();
        nodes
    }

    /// How many nodes there are.
    pub fn nodes(&self) -> u16 {
        let listed = u16::try_from(self.peers.len()).unwrap_or(u16::MAX);
        self.supervisor.map_or(listed, |parent| parent.nodes)
    }

    /// What survives a crash.
    pub fn durability(&self) -> node::Durability {
        match self.durability {
            Durability::Fsync => node::Durability::fsync(&self.data),
            Durability::Memory => node::Durability::Memory,
        }
    }

    /// The disks that the file names, this node's own among them.
    pub fn disks(&self) -> BTreeMap<NodeId, DiskId> {
        let named = |peer: &Peer| Some((NodeId(peer.node), peer.disk?.0));
        let own = self.disk.map(|disk| (NodeId(self.node), disk.0));
        self.peers.iter().filter_map(named).chain(own).collect()
    }
}

/// The node that should lead one of several groups. None without nodes.
pub fn preferred_leader(group: GroupId, nodes: &[NodeId]) -> Option<NodeId> {
    let place = group.0.saturating_sub(1) as usize;
    nodes
        .iter()
        .copied()
        .cycle()
        .nth(place % nodes.len().max(1))
}

const fn one() -> u32 {
    1
}

const fn is_one(groups: &u32) -> bool {
    *groups == 1
}

/// Default for the bytes of commands between two snapshots.
pub const fn snapshot_bytes() -> u64 {
    64 << 20
}
