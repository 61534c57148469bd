//! Flags of the commands that operate a cluster.

use super::value;
use clap::{Args, builder::ArgPredicate};
use consensus_core::{
    Boot, NodeId,
    contract::atomic_commit::{Outcome, Transaction},
};
use net_quic::{AddressError, HostAddress};
use std::{path::PathBuf, str::FromStr};

/// The addresses of a new cluster's nodes.
#[derive(Args, Clone, Debug)]
pub struct At {
    /// Node addresses, separated by commas, starting with node 1: IP addresses or host names, with
    /// ports
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub at: Vec<HostAddress>,
}

/// How an operator reaches a cluster of `consensus-node node`.
#[derive(Args, Clone, Debug)]
pub struct Reach {
    /// The configuration file of any node
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,

    /// The directory with the operator certificate; by default that of the CA certificate in the
    /// configuration
    #[arg(long, value_name = "DIR")]
    pub operator: Option<PathBuf>,
}

/// The nodes that an operator's command is for: those of `consensus-node node`, or of a service.
#[derive(Args, Clone, Debug)]
pub struct Nodes {
    /// The configuration file of any node
    #[arg(long, value_name = "FILE", required_unless_present = "cluster")]
    pub config: Option<PathBuf>,

    /// The directory with the operator certificate; by default that of the CA certificate in the
    /// configuration
    #[arg(long, value_name = "DIR")]
    pub operator: Option<PathBuf>,

    #[command(flatten)]
    pub service: ServiceNodes,
}

impl Nodes {
    /// How nodes of `consensus-node node` are reached. `None` for the nodes of a service.
    pub fn reach(&self) -> Option<Reach> {
        let config = self.config.clone()?;
        let operator = self.operator.clone();
        Some(Reach { config, operator })
    }
}

/// The nodes of a service that is built on these crates.
#[derive(Args, Clone, Debug)]
pub struct ServiceNodes {
    /// Instead of --config, for your own service: the directory of its `ClusterDir`
    #[arg(long, value_name = "DIR", requires = "at", conflicts_with_all = ["config", "operator"])]
    pub cluster: Option<PathBuf>,

    /// With --cluster: the addresses of the initial members, separated by commas, in the order that
    /// the service lists them. Prefix a node that joined later with its ID, as in 4=10.0.0.4:4700;
    /// this is required once no initial member remains
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        requires = "cluster",
        conflicts_with = "config"
    )]
    pub at: Vec<NodeAt>,
}

/// The address of one of a service's nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeAt {
    /// `None` for an initial member, whose ID follows from its position in the list.
    pub node: Option<NodeId>,
    /// The address at which other nodes reach it.
    pub host: HostAddress,
}

impl FromStr for NodeAt {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('=') {
            let MovedNode { node, to } = text.parse::<MovedNode>()?;
            return Ok(Self { node: Some(node), host: to });
        }
        Ok(Self {
            node: None,
            host: text.parse().map_err(|error: AddressError| error.to_string())?,
        })
    }
}

/// Bootstraps a new cluster: creates its CA, certificates, configuration files and data
/// directories.
///
/// Everything is written to one directory. Copy node-N.toml, node-N.pem, node-N.key, data-N and
/// ca.pem to node N. Do not copy ca.key to the nodes.
///
/// Exit status: 0 on success; 2 if the cluster cannot be created.
#[derive(Args, Clone, Debug)]
pub struct InitFlags {
    /// The directory to create; must not exist yet
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,

    #[command(flatten)]
    pub at: At,

    /// The protocol; twophase with --shards
    #[arg(
        long,
        value_name = "NAME",
        default_value = "raft",
        default_value_if("shards", ArgPredicate::IsPresent, "twophase")
    )]
    pub algorithm: String,

    /// Number of shards (twophase); each is a Raft group with a replica on every node
    #[arg(long, value_name = "N", value_parser = value::count::<u16>(1..=64))]
    pub shards: Option<u16>,

    /// Create no data directories; run `node --format` on each machine instead
    #[arg(id = "disks_later", long = "disks-later")]
    pub skips_data_directories: bool,
}

/// Changes the membership of a running cluster (raft, multipaxos), or its leader.
///
/// Exit status: 0 on success; 2 if the change failed or its outcome is unknown.
#[derive(Args, Clone, Debug)]
pub struct MembersFlags {
    #[command(flatten)]
    pub nodes: Nodes,

    #[command(flatten)]
    pub change: MembersChange,

    /// Change only this group, if the nodes have several; by default all are changed. With several
    /// groups, `--lead` and `--cluster` require it
    #[arg(long, value_name = "N", conflicts_with = "add")]
    pub group: Option<u32>,
}

/// One change.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct MembersChange {
    /// Add a new node at this address. Its files are created next to the configuration file, where
    /// the CA key must be
    #[arg(long, value_name = "HOST:PORT")]
    pub add: Option<HostAddress>,

    /// Promote a learner to voter as soon as it has caught up
    #[arg(long, value_name = "N")]
    pub promote: Option<u16>,

    /// Remove a node
    #[arg(long, value_name = "N")]
    pub remove: Option<u16>,

    /// Transfer leadership to this node
    #[arg(long, value_name = "N")]
    pub lead: Option<u16>,

    /// Record the new address of a node that is already running there; for nodes that no `[[peer]]`
    /// lists
    #[arg(long = "move", value_name = "N=HOST:PORT")]
    pub moved: Option<MovedNode>,
}

/// A node and its new address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MovedNode {
    /// The node's ID.
    pub node: NodeId,
    /// The address at which other nodes now reach it.
    pub to: HostAddress,
}

impl FromStr for MovedNode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (node_text, address_text) =
            text.split_once('=').ok_or("write the node ID before the address: 4=10.0.0.4:4700")?;
        let node_id =
            node_text.trim().parse().map_err(|_| format!("`{node_text}` is not a node ID"))?;
        Ok(Self {
            node: NodeId(node_id),
            to: address_text.parse().map_err(|error: AddressError| error.to_string())?,
        })
    }
}

/// Compares the states of all replicas at one log index (raft, multipaxos).
///
/// Each replica computes a checksum while the cluster keeps serving.
///
/// Exit status: 0 when all agree; 1 when a replica has diverged; 2 when a checksum is missing.
#[derive(Args, Clone, Debug)]
pub struct ChecksumFlags {
    #[command(flatten)]
    pub nodes: Nodes,

    /// The group, if the nodes have several
    #[arg(long, value_name = "N")]
    pub group: Option<u32>,

    /// How long to wait for the checksums
    #[arg(long, value_name = "TIME", default_value = "600s", value_parser = value::span)]
    pub timeout: std::time::Duration,
}

/// Takes a backup of a running cluster (raft, multipaxos, shards), or verifies one.
///
/// A backup is one checksummed file with the full state and, for a replicated log, the client
/// sessions. It contains everything that was acknowledged before the command began. The cluster
/// keeps serving during the backup. Several groups are copied one after another, so the backup is
/// not a consistent cut across them.
///
/// Exit status: 0 on success; 1 if the backup is damaged; 2 if no backup could be taken or read.
#[derive(Args, Clone, Debug)]
pub struct BackupFlags {
    /// The backup file. It appears only once it is complete, and replaces an existing file
    #[arg(value_name = "FILE")]
    pub file: PathBuf,

    /// Verify the checksums of FILE, and show what it contains; no node is contacted
    #[arg(long, conflicts_with_all = ["config", "cluster", "operator", "node", "per_second"])]
    pub verify: bool,

    /// The configuration file of any node
    #[arg(long, value_name = "FILE", required_unless_present_any = ["verify", "cluster"])]
    pub config: Option<PathBuf>,

    /// The directory with the operator certificate; by default that of the CA certificate in the
    /// configuration
    #[arg(long, value_name = "DIR")]
    pub operator: Option<PathBuf>,

    #[command(flatten)]
    pub service: ServiceNodes,

    /// Back up only this group, which is then restored as a cluster of its own. By default all
    /// groups are backed up
    #[arg(long, value_name = "N", conflicts_with = "verify")]
    pub group: Option<u32>,

    /// With --cluster and several groups: how many nodes may fail to list their groups. Keep it
    /// below the number of replicas of the smallest group, plus any removed nodes in --at
    #[arg(long, value_name = "N", default_value = "0", conflicts_with_all = ["verify", "config", "group"])]
    pub nodes_down: usize,

    /// Read only from this node. By default the most up-to-date follower is used, or another node
    /// if that fails. Not for shards
    #[arg(long, value_name = "N")]
    pub node: Option<u16>,

    /// Rate limit in bytes per second
    #[arg(id = "per_second", long = "per-second", value_name = "BYTES",
          default_value = "24MiB", value_parser = value::size::<u64>(1..=u64::MAX))]
    pub bytes_per_second: u64,
}

/// Creates a new cluster from a backup.
///
/// It has an identity of its own: nodes and certificates of the old cluster cannot connect to it. The number
/// of nodes is free. DIR gets the same files as from `init`. Every node gets every group of the backup.
///
/// A backup of shards is written into a new cluster that runs: make that with `init --shards`, start it, and name it with
/// --config.
///
/// Exit status: 0 on success; 2 if the backup cannot be restored.
#[derive(Args, Clone, Debug)]
pub struct RestoreFlags {
    /// The backup
    #[arg(value_name = "FILE")]
    pub file: PathBuf,

    /// The directory for the new cluster; must not exist yet
    #[arg(value_name = "DIR", required_unless_present_any = ["config", "cluster"])]
    pub directory: Option<PathBuf>,

    /// Node addresses, separated by commas, starting with node 1: IP addresses or host names, with
    /// ports
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        required_unless_present = "config"
    )]
    pub at: Vec<HostAddress>,

    /// The protocol, raft or multipaxos; by default that of the old cluster
    #[arg(long, value_name = "NAME")]
    pub algorithm: Option<String>,

    /// For a backup of shards: the configuration file of any node of the new cluster
    #[arg(long, value_name = "FILE", conflicts_with_all = ["directory", "at", "algorithm", "cluster"])]
    pub config: Option<PathBuf>,

    /// With --config: the directory with the operator certificate; by default that of the CA
    /// certificate in the configuration
    #[arg(long, value_name = "DIR", conflicts_with_all = ["directory", "cluster"])]
    pub operator: Option<PathBuf>,

    /// Instead of --config, with --at, for your own service: the directory of its `ClusterDir`
    #[arg(long, value_name = "DIR", conflicts_with_all = ["directory", "algorithm"])]
    pub cluster: Option<PathBuf>,
}

impl RestoreFlags {
    /// The nodes of the new cluster, if it is already running.
    pub fn nodes(&self) -> Nodes {
        let initial_members = self.at.iter().cloned();
        Nodes {
            config: self.config.clone(),
            operator: self.operator.clone(),
            service: ServiceNodes {
                cluster: self.cluster.clone(),
                at: initial_members.map(|host| NodeAt { node: None, host }).collect(),
            },
        }
    }
}

/// Creates a new cluster from the surviving nodes after a majority is permanently lost.
///
/// First shows what each survivor holds, which is the most up to date, and what may be lost. The
/// survivors' directories are not modified. Each of several groups continues from its own best
/// survivor. Paxos loses nothing if the survivors are a phase 1 quorum. Shards cannot be recovered:
/// restore a backup.
///
/// Exit status: 0 on success; 2 if a survivor cannot be read, or the data loss was not accepted.
#[derive(Args, Clone, Debug)]
pub struct RecoverFlags {
    /// Data directories of the surviving nodes, or copies of them; the nodes must be stopped
    #[arg(value_name = "DATA", required = true)]
    pub survivors: Vec<PathBuf>,

    /// The directory for the new cluster; must not exist yet. Without it nothing is written
    #[arg(id = "into", long = "into", value_name = "DIR", requires = "at")]
    pub destination: Option<PathBuf>,

    /// Node addresses, separated by commas, starting with node 1: IP addresses or host names, with
    /// ports
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires = "into")]
    pub at: Vec<HostAddress>,

    /// Accept that the entries shown as missing are lost
    #[arg(long, requires = "into")]
    pub accept_loss: bool,
}

/// Shows the role, progress and problems of every node of a running cluster.
///
/// Exit status: 0 on success; 1 if a node does not respond, or there is no leader; 2 if no node can
/// be reached.
#[derive(Args, Clone, Debug)]
pub struct InspectFlags {
    #[command(flatten)]
    pub nodes: Nodes,

    /// Print all counters of the nodes as JSON
    #[arg(long)]
    pub json: bool,
}

/// Reads or writes a key in the store that `node` runs, to check that a cluster is serving.
///
/// Exit status: 0 on success; 1 if the key has no value; 2 if there is no response.
#[derive(Args, Clone, Debug)]
pub struct KvFlags {
    /// The key
    #[arg(value_name = "KEY")]
    pub key: String,

    /// The value to write; without it the key is read
    #[arg(value_name = "VALUE")]
    pub value: Option<String>,

    #[command(flatten)]
    pub reach: Reach,
}

/// Lists each participant's in-doubt transactions and who can resolve them, or settles one.
///
/// For twophase and threephase without shards: the nodes of `node`, or those of your own service.
/// Under load some transactions are always listed, because they are prepared and awaiting their
/// decision.
///
/// Exit status: 0 on success; 1 if a node does not respond, or a transaction needs an operator; 2
/// if no node responds, or the transaction cannot be settled.
#[derive(Args, Clone, Debug)]
pub struct TransactionsFlags {
    /// The directory that `init` created, or that of the service's `ClusterDir`
    #[arg(long, value_name = "DIR")]
    pub cluster: PathBuf,

    /// The addresses of the initial members, separated by commas, in the order that the service
    /// lists them. Prefix a node that joined later with its ID, as in 4=10.0.0.4:4700
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub at: Vec<NodeAt>,

    /// Resolve a transaction at --node only, as in 1:1:7=commit or 1:1:7=abort. This is a heuristic
    /// decision, for use when the coordinator is lost or after comparing the databases. If other
    /// participants resolve it differently, the databases become inconsistent
    #[arg(long, value_name = "TRANSACTION=OUTCOME", requires = "node")]
    pub settle: Option<Settlement>,

    /// The participant that --settle applies to
    #[arg(long, value_name = "N", requires = "settle")]
    pub node: Option<u16>,

    /// Settle even though the coordinator does not report the outcome, because it is permanently
    /// lost and you have compared the databases
    #[arg(long, requires = "settle")]
    pub coordinator_lost: bool,

    /// Print the list as JSON
    #[arg(long, conflicts_with = "settle")]
    pub json: bool,
}

/// An operator's decision about a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settlement {
    /// The transaction to resolve.
    pub transaction: Transaction,
    /// The outcome to impose.
    pub outcome: Outcome,
}

impl FromStr for Settlement {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        const SYNTAX_HINT: &str =
            "write the transaction as it is listed, and its outcome: 1:1:7=commit or 1:1:7=abort";
        let (transaction, outcome) = text.split_once('=').ok_or(SYNTAX_HINT)?;
        let outcome = match outcome {
            "commit" => Outcome::Commit,
            "abort" => Outcome::Abort,
            _ => return Err(SYNTAX_HINT),
        };
        let parts: Vec<_> = transaction.split(':').collect();
        let [coordinator, boot, sequence] = parts[..] else {
            return Err(SYNTAX_HINT);
        };
        let transaction = Transaction {
            coordinator: NodeId(coordinator.parse().map_err(|_| SYNTAX_HINT)?),
            boot: Boot(boot.parse().map_err(|_| SYNTAX_HINT)?),
            sequence: sequence.parse().map_err(|_| SYNTAX_HINT)?,
        };
        Ok(Self { transaction, outcome })
    }
}
