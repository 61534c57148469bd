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
    /// Addresses of the nodes, separated by commas: the first is node 1. IP addresses or host names, with ports
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub at: Vec<HostAddress>,
}

/// How an operator reaches a cluster of `consensus-node node`.
#[derive(Args, Clone, Debug)]
pub struct Reach {
    /// Any node's configuration: it names all nodes
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,

    /// The folder with the operator's certificate; by default the folder of the authority in the configuration
    #[arg(long, value_name = "DIR")]
    pub operator: Option<PathBuf>,
}

/// The nodes that an operator's command is for: those of `consensus-node node`, or of a service.
#[derive(Args, Clone, Debug)]
pub struct Nodes {
    /// Any node's configuration: it names all nodes
    #[arg(long, value_name = "FILE", required_unless_present = "cluster")]
    pub config: Option<PathBuf>,

    /// The folder with the operator's certificate; by default the folder of the authority in the configuration
    #[arg(long, value_name = "DIR")]
    pub operator: Option<PathBuf>,

    #[command(flatten)]
    pub service: ServiceNodes,
}

impl Nodes {
    /// How nodes of `consensus-node node` are reached. None: they are those of a service.
    pub fn reach(&self) -> Option<Reach> {
        let config = self.config.clone()?;
        let operator = self.operator.clone();
        Some(Reach { config, operator })
    }
}

/// The nodes of a service that is built on these crates.
#[derive(Args, Clone, Debug)]
pub struct ServiceNodes {
    /// In place of --config, for nodes of your own service: the folder of its `ClusterDir`
    #[arg(long, value_name = "DIR", requires = "at", conflicts_with_all = ["config", "operator"])]
    pub cluster: Option<PathBuf>,

    /// With --cluster: the addresses of the founders, separated by commas, in the order that the service gives them. For a
    /// node that joined later add its number, as in 4=10.0.0.4:4700: needed once no founder is a member
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        requires = "cluster",
        conflicts_with = "config"
    )]
    pub at: Vec<NodeAt>,
}

/// Where a node of a service is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeAt {
    /// Its number. None for a founder, which has that of its place in the list.
    pub node: Option<NodeId>,
    /// Where others reach it.
    pub host: HostAddress,
}

impl FromStr for NodeAt {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('=') {
            let MovedNode { node, to } = text.parse::<MovedNode>()?;
            return Ok(Self {
                node: Some(node),
                host: to,
            });
        }
        Ok(Self {
            node: None,
            host: text
                .parse()
                .map_err(|error: AddressError| error.to_string())?,
        })
    }
}

/// Creates everything that a new cluster needs: authority, certificates, configurations, disks.
///
/// All of it goes into one folder. Copy to each node its own node-N.toml, node-N.pem, node-N.key and data-N,
/// and ca.pem. Keep ca.key where it is.
///
/// Exit status: 0; 2 when it cannot be made.
#[derive(Args, Clone, Debug)]
pub struct FoundFlags {
    /// The folder to create; must not exist yet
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

    /// Shards of twophase, each a Raft group with a replica on every node
    #[arg(long, value_name = "N", value_parser = value::count::<u16>(1..=64))]
    pub shards: Option<u16>,

    /// Make no data folders: `node --format` makes each one at its machine
    #[arg(long)]
    pub disks_later: bool,
}

/// Changes the membership of a running cluster (raft, multipaxos), or its leader.
///
/// Exit status: 0; 2 when it is not done.
#[derive(Args, Clone, Debug)]
pub struct MembersFlags {
    #[command(flatten)]
    pub nodes: Nodes,

    #[command(flatten)]
    pub what: MembersChange,

    /// One group, where the nodes have several. Without it all are changed; `--lead` and `--cluster` need it
    #[arg(long, value_name = "N", conflicts_with = "add")]
    pub group: Option<u32>,
}

/// One change.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct MembersChange {
    /// Add a new node at this address. Its files are made beside the configuration, where the authority's key
    /// has to be
    #[arg(long, value_name = "HOST:PORT")]
    pub add: Option<HostAddress>,

    /// Make a learner a voter as soon as it has caught up
    #[arg(long, value_name = "N")]
    pub promote: Option<u16>,

    /// Remove a node
    #[arg(long, value_name = "N")]
    pub remove: Option<u16>,

    /// Make this node the leader
    #[arg(long, value_name = "N")]
    pub lead: Option<u16>,

    /// Give a node another address, at which it runs already: for nodes that no `[[peer]]` lists
    #[arg(long = "move", value_name = "N=HOST:PORT")]
    pub moved: Option<MovedNode>,
}

/// A node and its new address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MovedNode {
    /// Its number.
    pub node: NodeId,
    /// Where others reach it now.
    pub to: HostAddress,
}

impl FromStr for MovedNode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (node, to) = text
            .split_once('=')
            .ok_or("write the node's number before its address: 4=10.0.0.4:4700")?;
        let number = node
            .trim()
            .parse()
            .map_err(|_| format!("`{node}` is no node's number"))?;
        Ok(Self {
            node: NodeId(number),
            to: to
                .parse()
                .map_err(|error: AddressError| error.to_string())?,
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
/// It is one file with the whole state and checksums; that of a log has the clients' sessions too. It contains
/// everything that was acknowledged before the command began. Every backup is full. The cluster serves
/// meanwhile.
///
/// Exit status: 0; 1 when the backup is damaged; 2 when there is none.
#[derive(Args, Clone, Debug)]
pub struct BackupFlags {
    /// Where to write it: the file appears when it is complete, and replaces an older one
    #[arg(value_name = "FILE")]
    pub file: PathBuf,

    /// Verify the checksums of FILE, and show what it contains; no node is contacted
    #[arg(long, conflicts_with_all = ["config", "cluster", "operator", "node", "per_second"])]
    pub verify: bool,

    /// Any node's configuration: it names all nodes
    #[arg(long, value_name = "FILE", required_unless_present_any = ["verify", "cluster"])]
    pub config: Option<PathBuf>,

    /// The folder with the operator's certificate; by default the folder of the authority in the configuration
    #[arg(long, value_name = "DIR")]
    pub operator: Option<PathBuf>,

    #[command(flatten)]
    pub service: ServiceNodes,

    /// The group, where the nodes have several: a backup has the data of one
    #[arg(long, value_name = "N", conflicts_with = "verify")]
    pub group: Option<u32>,

    /// Take it only from this node; by default from the most up-to-date follower, or another node if that one fails. Not for shards
    #[arg(long, value_name = "N")]
    pub node: Option<u16>,

    /// Limit in bytes per second
    #[arg(long, value_name = "BYTES", default_value = "24MiB", value_parser = value::size::<u64>(1..=u64::MAX))]
    pub per_second: u64,
}

/// Founds a new cluster from a backup.
///
/// It has an identity of its own: nodes and certificates of the old cluster cannot connect to it. The number
/// of nodes is free. DIR gets the same files as from `init`.
///
/// A backup of shards is written into a new cluster that runs: make that with `init --shards`, start it, and name it with
/// --config.
///
/// Exit status: 0; 2 when it cannot be restored.
#[derive(Args, Clone, Debug)]
pub struct RestoreFlags {
    /// The backup
    #[arg(value_name = "FILE")]
    pub file: PathBuf,

    /// The folder for the new cluster; must not exist yet
    #[arg(value_name = "DIR", required_unless_present_any = ["config", "cluster"])]
    pub directory: Option<PathBuf>,

    /// Addresses of the nodes, separated by commas: the first is node 1. IP addresses or host names, with ports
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

    /// For a backup of shards: the configuration of any node of the new cluster
    #[arg(long, value_name = "FILE", conflicts_with_all = ["directory", "at", "algorithm", "cluster"])]
    pub config: Option<PathBuf>,

    /// With --config: the folder with the operator's certificate; by default the folder of the authority in the configuration
    #[arg(long, value_name = "DIR", conflicts_with_all = ["directory", "cluster"])]
    pub operator: Option<PathBuf>,

    /// In place of --config, with --at, for nodes of your own service: the folder of its `ClusterDir`
    #[arg(long, value_name = "DIR", conflicts_with_all = ["directory", "algorithm"])]
    pub cluster: Option<PathBuf>,
}

impl RestoreFlags {
    /// The new cluster, if it runs already.
    pub fn nodes(&self) -> Nodes {
        let founders = self.at.iter().cloned();
        Nodes {
            config: self.config.clone(),
            operator: self.operator.clone(),
            service: ServiceNodes {
                cluster: self.cluster.clone(),
                at: founders.map(|host| NodeAt { node: None, host }).collect(),
            },
        }
    }
}

/// Founds a new cluster from the remaining nodes when most are lost for good.
///
/// First shows what each survivor holds, which is the best, and what may be missing. Changes nothing in their
/// folders.
///
/// Exit status: 0; 2 when a survivor cannot be read, or the loss was not accepted.
#[derive(Args, Clone, Debug)]
pub struct RecoverFlags {
    /// Data folders of the remaining nodes, or copies of them; the nodes must be stopped
    #[arg(value_name = "DATA", required = true)]
    pub survivors: Vec<PathBuf>,

    /// The folder for the new cluster; must not exist yet. When not given, nothing is written
    #[arg(long, value_name = "DIR", requires = "at")]
    pub into: Option<PathBuf>,

    /// Addresses of the nodes, separated by commas: the first is node 1. IP addresses or host names, with ports
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        requires = "into"
    )]
    pub at: Vec<HostAddress>,

    /// Accept that the entries shown as missing are lost
    #[arg(long, requires = "into")]
    pub accept_loss: bool,
}

/// Shows every node of a running cluster: its role, its progress, its problems.
///
/// Exit status: 0; 1 when a node does not answer, or none leads; 2 when no node can be reached.
#[derive(Args, Clone, Debug)]
pub struct InspectFlags {
    #[command(flatten)]
    pub nodes: Nodes,

    /// Print all counters of the nodes as JSON
    #[arg(long)]
    pub json: bool,
}

/// Reads a key of the store that `node` runs, or writes it: shows whether a cluster serves (raft, multipaxos).
///
/// Exit status: 0; 1 when the key has no value; 2 when there is no answer.
#[derive(Args, Clone, Debug)]
pub struct KvFlags {
    /// The key
    #[arg(value_name = "KEY")]
    pub key: String,

    /// Its new value; when not given, the key is read
    #[arg(value_name = "VALUE")]
    pub value: Option<String>,

    #[command(flatten)]
    pub reach: Reach,
}

/// Shows what each participant of a service is in doubt about, and who can end it; or settles a transaction.
///
/// For nodes of your own service whose two-phase or three-phase commit is over databases or other resources
/// (`ExternalService`). Under load some transactions are always listed: they have been prepared, and are being decided.
///
/// Exit status: 0; 1 when a node does not answer, or a transaction needs an operator; 2 when no node answers, or it
/// cannot be settled.
#[derive(Args, Clone, Debug)]
pub struct TransactionsFlags {
    /// The folder of the service's `ClusterDir`
    #[arg(long, value_name = "DIR")]
    pub cluster: PathBuf,

    /// The addresses of its founders, separated by commas, in the order that the service gives them. For a node that joined
    /// later add its number, as in 4=10.0.0.4:4700
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub at: Vec<NodeAt>,

    /// End a transaction at --node alone, as 1:1:7=commit or 1:1:7=abort: a heuristic decision, for a coordinator that is lost,
    /// or after the databases have been compared. If the others end it differently, the databases contradict each other
    #[arg(long, value_name = "TRANSACTION=OUTCOME", requires = "node")]
    pub settle: Option<Settlement>,

    /// The participant that --settle is for
    #[arg(long, value_name = "N", requires = "settle")]
    pub node: Option<u16>,

    /// Settle it although its coordinator does not tell the outcome: it is lost for good, and the databases have been compared
    #[arg(long, requires = "settle")]
    pub coordinator_lost: bool,

    /// Print the list as JSON
    #[arg(long, conflicts_with = "settle")]
    pub json: bool,
}

/// An operator's decision about a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settlement {
    /// Which.
    pub transaction: Transaction,
    /// How it ends.
    pub outcome: Outcome,
}

impl FromStr for Settlement {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        const WRONG: &str =
            "write the transaction as it is listed, and its outcome: 1:1:7=commit or 1:1:7=abort";
        let (transaction, outcome) = text.split_once('=').ok_or(WRONG)?;
        let outcome = match outcome {
            "commit" => Outcome::Commit,
            "abort" => Outcome::Abort,
            _ => return Err(WRONG),
        };
        let parts: Vec<_> = transaction.split(':').collect();
        let [coordinator, boot, sequence] = parts[..] else {
            return Err(WRONG);
        };
        let transaction = Transaction {
            coordinator: NodeId(coordinator.parse().map_err(|_| WRONG)?),
            boot: Boot(boot.parse().map_err(|_| WRONG)?),
            sequence: sequence.parse().map_err(|_| WRONG)?,
        };
        Ok(Self {
            transaction,
            outcome,
        })
    }
}
