//! The flags of `cargo xtask sim`.

use super::{Coordinator, value};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use consensus_core::platform::NodeBug;
use std::path::PathBuf;

/// Runs seeds through the deterministic simulator with faults, and checks every safety property.
///
/// A seed determines the whole run: timing, message order, faults and their rates. For each failing
/// seed, the command that replays it is printed.
///
/// For raft, multipaxos and shards, each seed has a second run, in which a simulated operator
/// changes the membership, replaces lost disks, and takes and restores backups.
///
/// Without `--faults` and options, a last run checks progress under pressure: on slow links, with
/// large values and lasting faults.
///
/// Exit status: 0 on success; 1 if a property was violated; 2 for bad arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct SimFlags {
    /// Algorithms to run, separated by commas, or `all`. Options, as in
    /// `raft:reads=lease+pre_vote=off`, apply to all seeds; each seed randomizes the others
    #[arg(long, value_name = "LIST", default_value = "all")]
    pub(crate) algorithm: String,

    /// Where the coordinator of twophase runs: `together` with a participant, or `replicated`, on
    /// the leader of a Raft group
    #[arg(long, value_enum, ignore_case = true, value_name = "WHERE", default_value_t = Coordinator::Together,
          hide_possible_values = true)]
    pub(crate) coordinator: Coordinator,

    /// Number of replicated logs per node (raft, multipaxos). They share the node's process, disk
    /// and links, and so its faults. Operations are spread over them, and idle groups quiesce
    #[arg(long, value_name = "N", conflicts_with_all = ["coordinator", "shards", "playground"],
          value_parser = value::count::<u16>(1..=64))]
    pub(crate) groups: Option<u16>,

    /// Number of shards (twophase), each a Raft group. A machine holds replicas of several shards,
    /// which share its crashes and disk faults
    #[arg(long, value_name = "N", conflicts_with_all = ["coordinator", "playground"],
          value_parser = value::count::<u16>(1..=64))]
    pub(crate) shards: Option<u16>,

    /// Simulate the whole production node instead of the protocol alone: runtime, log files, snapshot transfer, QUIC, TLS, sessions
    /// and the operator's procedures
    #[arg(long, conflicts_with_all = ["coordinator", "playground"])]
    pub(crate) whole_node: bool,

    /// Plant an earlier bug of the node again, to see whether the seeds find it
    #[arg(id = "plant", long = "plant", value_name = "BUG", requires = "whole_node",
          value_parser = planted_bug_parser())]
    pub(crate) planted_bug: Option<NodeBug>,

    /// Fail if no seed reaches one of the situations that the output lists; needs some hundred seeds
    #[arg(id = "require_situations", long = "require-situations", requires = "whole_node")]
    pub(crate) requires_full_coverage: bool,

    /// Number of seeds to run, starting at `--first-seed`
    #[arg(long, value_name = "N", default_value_t = 1000, conflicts_with = "seed",
          value_parser = value::count::<u64>(1..=u64::MAX))]
    pub(crate) seeds: u64,

    /// The first seed; choose a high number to explore new seeds
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "seed")]
    pub(crate) first_seed: u64,

    /// Run this one seed
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,

    /// Number of initial members; by default each seed picks 3 to 7, or 1 to 7 for its run with an
    /// operator
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=15))]
    pub(crate) nodes: Option<u16>,

    /// Client operations per run. From 200 on, a third of the whole-node runs continue with further
    /// phases
    #[arg(long, value_name = "N", default_value_t = 200,
          value_parser = value::count::<u32>(1..=1_000_000))]
    pub(crate) operations: u32,

    /// Kinds of faults to inject, separated by commas, or `none`; by default all that apply
    #[arg(long, value_name = "LIST")]
    pub(crate) faults: Option<String>,

    /// Print every step of the run, with the symbols that docs/scenarios.md explains; needs
    /// `--seed`
    #[arg(long, requires = "seed")]
    pub(crate) trace: bool,

    /// Write the playground into this file, opened at the seed; needs `--seed`
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub(crate) playground: Option<PathBuf>,

    /// Print only the results on standard output, as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

fn planted_bug_parser() -> impl TypedValueParser<Value = NodeBug> {
    let bugs = || NodeBug::ALL.iter().copied();
    PossibleValuesParser::new(bugs().map(NodeBug::name))
        .try_map(move |name| bugs().find(|bug| bug.name() == name).ok_or("no such bug"))
}
