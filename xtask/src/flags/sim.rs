//! The flags of `cargo xtask sim`.

use super::{Coordinator, value};
use clap::Args;
use std::path::PathBuf;

/// Runs seeds through the deterministic simulator with faults, and checks every safety property.
///
/// One seed decides everything: time, order, faults and their rates. For a seed that fails, the command that
/// replays it is printed.
///
/// A seed of raft, of multipaxos or of shards has a second run, in which an operator changes members, replaces lost
/// disks, takes backups and restores them.
///
/// Exit status: 0; 1 when a property was violated; 2 for bad arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct SimFlags {
    /// Algorithms to run, separated by commas, or `all`. Options, as in `raft:reads=lease+pre_vote=off`, are fixed for
    /// all seeds; each seed draws the others
    #[arg(long, value_name = "LIST", default_value = "all")]
    pub(crate) algorithm: String,

    /// Where the coordinator of twophase runs: `together` with a participant, or `replicated`, by the
    /// leader of a Raft group
    #[arg(long, value_enum, ignore_case = true, value_name = "WHERE", default_value_t = Coordinator::Together,
          hide_possible_values = true)]
    pub(crate) coordinator: Coordinator,

    /// Replicated logs on each node, of raft and multipaxos. They fail together with its process, its disk and its links, share the
    /// operations, and rest when they are idle
    #[arg(long, value_name = "N", conflicts_with_all = ["coordinator", "shards", "playground"],
          value_parser = value::count::<u16>(1..=64))]
    pub(crate) groups: Option<u16>,

    /// Shards of twophase, each a Raft group. A machine holds replicas of several, which fail together with it and with its disk
    #[arg(long, value_name = "N", conflicts_with_all = ["coordinator", "playground"],
          value_parser = value::count::<u16>(1..=64))]
    pub(crate) shards: Option<u16>,

    /// Simulate the whole production node instead of the protocol alone: runtime, log files, snapshot transfer, QUIC, TLS, sessions
    /// and the operator's procedures
    #[arg(long, conflicts_with_all = ["coordinator", "playground"])]
    pub(crate) whole_node: bool,
    /// How many seeds, from `--first-seed` upwards
    #[arg(long, value_name = "N", default_value_t = 1000, conflicts_with = "seed",
          value_parser = value::count::<u64>(1..=u64::MAX))]
    pub(crate) seeds: u64,

    /// The first of those seeds; a high number runs seeds that have not been run before
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "seed")]
    pub(crate) first_seed: u64,

    /// Run this one seed
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,

    /// Initial members of a cluster; when not given, the seed draws 3 to 7, or 1 to 7 for its run with an operator
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=15))]
    pub(crate) nodes: Option<u16>,

    /// Client operations of one run
    #[arg(long, value_name = "N", default_value_t = 200,
          value_parser = value::count::<u32>(1..=1_000_000))]
    pub(crate) operations: u32,

    /// Kinds of faults that may happen, separated by commas; all that apply when not given, `none` for a run
    /// without faults
    #[arg(long, value_name = "LIST")]
    pub(crate) faults: Option<String>,

    /// Print every step of the run, with the signs that docs/scenarios.md explains; needs `--seed`
    #[arg(long, requires = "seed")]
    pub(crate) trace: bool,

    /// Write the playground into this file, opened at the seed; needs `--seed`
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub(crate) playground: Option<PathBuf>,

    /// Print the results as JSON on standard output, and nothing else there
    #[arg(long)]
    pub(crate) json: bool,
}
