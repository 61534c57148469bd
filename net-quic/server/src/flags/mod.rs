//! The command line.

mod operate;
pub mod value;

pub use operate::*;

use crate::exit_status::REFUSED;
use clap::{Args, Parser, Subcommand, ValueEnum, error::ErrorKind};
use serde::{Deserialize, Serialize};
use std::{ffi::OsString, path::PathBuf, process::ExitCode};

/// Runs the nodes of a replicated key-value store, and operates their cluster.
#[derive(Parser, Debug)]
#[command(name = crate::NAME, bin_name = crate::NAME, version, disable_help_subcommand = true)]
pub struct Arguments {
    #[command(subcommand)]
    pub command: Command,
}

// `cargo xtask` has these commands too. A doc comment here would replace its description.
#[derive(Subcommand, Debug)]
pub enum Command {
    Node(NodeFlags),
    Certs(CertsFlags),
    #[command(visible_alias = "found")]
    Init(InitFlags),
    Inspect(InspectFlags),
    Kv(KvFlags),
    Members(MembersFlags),
    Checksum(ChecksumFlags),
    Backup(BackupFlags),
    Restore(RestoreFlags),
    Recover(RecoverFlags),
    Transactions(TransactionsFlags),
    Wal(WalFlags),
}

/// Runs one node in the foreground, until SIGTERM.
///
/// A service manager or a container starts a node with this command.
/// Exit status: 0 after SIGTERM and a clean drain; 1 when the node failed; 2 when it cannot start, or
/// `--check` found a problem.
#[derive(Args, Clone, Debug)]
pub struct NodeFlags {
    /// The node's configuration
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,

    /// Format the data directory unless it is already formatted, and exit. A node never starts on
    /// an unformatted directory, so that a blank disk cannot vote in place of a lost one
    #[arg(long)]
    pub format: bool,

    /// Check whether the node would start with this configuration, and exit. Starts and writes
    /// nothing, and prints one line per problem
    #[arg(long, conflicts_with_all = ["format", "rejoin"])]
    pub check: bool,

    /// Replace a lost or damaged disk (raft, multipaxos, shards): rename the data directory, format
    /// a new one, have the group readmit the node as a learner, start it, and promote it once it
    /// has caught up. DIR holds an operator certificate, as written by `certs`
    #[arg(long, value_name = "DIR", conflicts_with = "format")]
    pub rejoin: Option<PathBuf>,
}

/// Creates a certificate authority (CA), and certificates for nodes, a client and an operator.
///
/// Exit status: 0; 2 when they cannot be made.
#[derive(Args, Clone, Debug)]
pub struct CertsFlags {
    /// Output directory; created if needed, and must not hold certificates yet
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,

    /// Nodes, numbered from 1
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub nodes: u16,

    /// Days until they expire
    #[arg(long, value_name = "DAYS", default_value_t = 90,
          value_parser = value::days)]
    pub days: u32,

    /// Renew all certificates in DIR, which must hold the CA, and keep their keys. A running `node`
    /// reloads its certificate on SIGHUP, and a program that uses `ClusterDir` within an hour
    #[arg(long, conflicts_with = "nodes")]
    pub renew: bool,

    /// Replace the key DIR/NAME.key, for example after a leak: issue a new key and certificate, and
    /// revoke all certificates of the old key in DIR/revoked.pem. NAME is, for example, node-2,
    /// client or operator. With NAME = ca, replace a leaked or lost CA key: create a new CA, add it
    /// to DIR/ca.pem, and print the next step
    #[arg(long, value_name = "NAME", conflicts_with_all = ["nodes", "renew"])]
    pub replace: Option<String>,

    /// The last step after `--replace ca`: remove the old CA from DIR/ca.pem
    #[arg(long, conflicts_with_all = ["nodes", "renew", "replace"])]
    pub drop_old_ca: bool,

    /// Issue a certificate and a key for one more node, with the CA in DIR. This does not make the
    /// node a member
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..),
          conflicts_with_all = ["nodes", "renew", "replace", "drop_old_ca"])]
    pub add_node: Option<u16>,
}

/// Inspects and verifies a stopped node's write-ahead log, without changing it.
///
/// Exit status: 0 on success; 1 if the log is damaged; 2 if there is no log to read.
#[derive(Args, Clone, Debug)]
pub struct WalFlags {
    /// The node's data directory
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,

    /// Show one entry of a replicated log instead (raft, multipaxos), such as one that makes the
    /// application panic
    #[arg(long, value_name = "INDEX")]
    pub entry: Option<u64>,

    /// The group of the entry, where the node has several
    #[arg(long, value_name = "N", requires = "entry")]
    pub group: Option<u32>,
}

/// Where the coordinator of two-phase commit runs.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize, Default, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Coordinator {
    /// At node 1, a participant.
    #[default]
    Together,
    /// At a node of its own.
    Apart,
    /// At three nodes of its own, which agree on its log.
    Replicated,
}

impl From<Coordinator> for consensus_node_core::placement::Coordinator {
    fn from(coordinator: Coordinator) -> Self {
        match coordinator {
            Coordinator::Together => Self::Together,
            Coordinator::Apart => Self::Apart,
            Coordinator::Replicated => Self::Replicated,
        }
    }
}

/// Whether an acknowledged operation is on disk.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize, Default, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// On disk, by `fdatasync`.
    #[default]
    Fsync,
    /// In memory; lost with the process.
    Memory,
}

/// Parses the command line. On failure prints the error or help text, and returns the exit status.
pub fn parse<P: Parser>() -> Result<P, ExitCode> {
    parse_from(std::env::args_os()).map_err(|(text, is_error)| {
        if is_error {
            crate::output::eshowln!("{text}");
            ExitCode::from(REFUSED)
        } else {
            crate::output::show!("{text}");
            ExitCode::SUCCESS
        }
    })
}

/// Like [`parse`], for any arguments. The error holds the text to print, and whether it is an error
/// message.
pub fn parse_from<P: Parser>(
    args: impl IntoIterator<Item = OsString>,
) -> Result<P, (String, bool)> {
    P::try_parse_from(args).map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => (error.render().to_string(), false),
        // Without any command, the list of commands helps more than a sentence.
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => (error.render().to_string(), true),
        _ => (one_line(&error), true),
    })
}

/// Clap's error and its tips in one line, without the usage.
fn one_line(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let sentences = text
        .split("\n\n")
        .filter(|part| !part.starts_with("Usage:") && !part.starts_with("For more information"))
        .flat_map(str::split_whitespace)
        .collect::<Vec<_>>()
        .join(" ");
    format!("{sentences} (see --help)")
}
