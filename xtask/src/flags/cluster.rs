//! The flags of `cargo xtask cluster`.

use super::{Coordinator, Durability, value};
use clap::{Args, FromArgMatches as _};
use std::{path::PathBuf, time::Duration};

/// Starts real node processes, puts them under load, measures, and compares.
///
/// Every node is a process of its own with its own write-ahead log; nodes and clients speak QUIC
/// under mutual TLS. Runs follow one another, baselines included, and every figure is measured in the run for
/// which it is printed.
///
/// `--nodes`, `--clients`, `--proposers`, `--keys`, `--zipf`, `--payload` and `--read-ratio` take lists, such
/// as `3,5,7`. Every combination is measured, and the swept setting is the axis of the report's charts.
///
/// A plain number has the unit that its flag names; any other unit may be written behind it, as in `3s`,
/// `500ms`, `64KiB`, `10k` and `95%`.
///
/// The table goes to standard output, progress and the path of the report to standard error.
/// Exit status: 0; 1 when a run failed or its check found a violation; 2 for bad arguments.
#[derive(Args, Clone, Debug)]
pub(crate) struct ClusterFlags {
    /// Algorithms to run, separated by commas, or `all`. Options follow a colon, with `+` between them:
    /// `raft,raft:reads=lease,paxos:backoff=none+thrifty=on`. An unknown option lists the known ones
    #[arg(long, value_name = "LIST", default_value = "all")]
    pub(crate) algorithm: String,

    /// Node processes of one cluster [default: 3, or one for each of `--regions`]
    #[arg(long, value_name = "LIST", value_parser = value::list(value::count::<u16>(1..=31)))]
    pub(crate) nodes: Option<Box<[u16]>>,

    /// Where the coordinator of two-phase commit runs: `together` with participant 1, `apart` in a process of
    /// its own, or `replicated` on three processes of its own with a replicated log
    #[arg(long, value_enum, ignore_case = true, value_name = "WHERE", default_value_t = Coordinator::Together)]
    pub(crate) coordinator: Coordinator,

    /// Replicated logs on each node, of raft and multipaxos. They share its disk, its socket and its connections;
    /// keys are spread over them
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = value::count::<u32>(1..=10_000))]
    pub(crate) groups: u32,

    /// Shards of twophase, each a Raft group with a replica on every node: participants and coordinators are
    /// replicated, and any node may die. Without it the nodes themselves take part
    #[arg(long, value_name = "N", conflicts_with = "groups",
          value_parser = value::count::<u16>(1..=64))]
    pub(crate) shards: Option<u16>,

    /// Number of concurrent clients; in a closed loop each has one operation under way. Several numbers, as in
    /// `1,8,64,512`, are measured in turn, and the report draws the response time over the throughput
    #[arg(long, value_name = "LIST", default_value = "64", 
          value_parser = value::list(value::count::<u32>(1..=65_536)))]
    pub(crate) clients: Box<[u32]>,

    /// Where the clients are: `all` spreads them evenly over the nodes and their regions, or list node numbers and
    /// region names. A client calls its nearest node, follows redirects, and pays the delay to the node that it calls
    /// [default: `all` with `--regions`; otherwise all clients call one node, without delay]
    #[arg(long, value_name = "LIST")]
    pub(crate) clients_at: Option<String>,

    /// Spread the clients over the first N nodes. With few `--keys`, these nodes contend with each other
    #[arg(long, value_name = "LIST", conflicts_with = "clients_at",
          value_parser = value::list(value::count::<u16>(1..=31)))]
    pub(crate) proposers: Option<Box<[u16]>>,

    /// Emulate regions: a CSV matrix of round-trip times in milliseconds, with names in the first row and column,
    /// or `aws5` for five AWS regions. Node 1 is in the first region, node 2 in the second, and so on
    #[arg(long, value_name = "FILE")]
    pub(crate) regions: Option<PathBuf>,

    /// How long a client waits for an answer; after that the outcome is unknown and counts as a
    /// timeout [default: 1000, and twenty times the longest delay of `--link` or to `--hosts`]
    #[arg(long, value_name = "MS", value_parser = value::milliseconds)]
    pub(crate) timeout: Option<u64>,

    /// Open loop: operations start at this rate whether or not earlier ones were answered, and
    /// latency counts from the intended start
    #[arg(long, value_name = "OPS", value_parser = value::rate)]
    pub(crate) rate: Option<f64>,

    /// Search for the highest rate of an open loop, with at most `--clients` operations under way, at which
    /// the 99th percentile stays within this bound, such as `10ms`; then measure at 50, 70 and 90 % of it
    #[arg(long, value_name = "BOUND", value_parser = value::span, conflicts_with_all = ["rate", "fault"])]
    pub(crate) search: Option<Duration>,

    /// Measured time of one run
    #[arg(long, value_name = "SECS", default_value = "8", value_parser = value::some_seconds)]
    pub(crate) duration: f64,

    /// Load before measuring begins
    #[arg(long, value_name = "SECS", default_value = "2", value_parser = value::seconds_or_none)]
    pub(crate) warmup: f64,

    /// Size of a written value; the first 16 bytes make it unique. Nodes refuse more than 1 MiB
    #[arg(long, value_name = "BYTES", default_value = "256",
          value_parser = value::list(value::size::<u32>(16..=8_388_608)))]
    pub(crate) payload: Box<[u32]>,

    /// Keys that operations choose from
    #[arg(long, value_name = "LIST", default_value = "10000",
          value_parser = value::list(value::count::<u64>(1..=100_000_000)))]
    pub(crate) keys: Box<[u64]>,

    /// Skew of the choice of keys: 0 is uniform, 0.99 is what YCSB calls zipfian
    #[arg(long, value_name = "THETA", default_value = "0", value_parser = value::fractions(value::zipf))]
    pub(crate) zipf: Box<[f64]>,

    /// Share of operations that read
    #[arg(long, value_name = "F", default_value = "0", value_parser = value::fractions(value::share))]
    pub(crate) read_ratio: Box<[f64]>,

    /// Whether an acknowledged operation is on disk; part of every result's name
    #[arg(long, value_enum, ignore_case = true, value_name = "WHERE", default_value_t = Durability::Fsync)]
    pub(crate) durability: Durability,

    /// Emulated links between the nodes, on real packets: `delay=20ms,jitter=2ms,loss=0.1%`, or
    /// `planet=aws5` for the round trips between five AWS regions
    #[arg(long, value_name = "SPEC")]
    pub(crate) link: Option<String>,

    /// Shortest election timeout of raft and multipaxos, such as `2s`; the longest is twice that. Without it
    /// time-outs follow the round trip between the nodes
    #[arg(long, value_name = "TIME", value_parser = value::span)]
    pub(crate) election_timeout: Option<Duration>,

    /// A fault, its time after measuring has begun, and how long it lasts: `pause:leader@3s+1s`. May be repeated
    ///
    /// A target is a node's number, `leader`, `follower`, `coordinator`, `participant` or `majority`.
    /// Processes: `kill:leader@3s`, `restart:2@5s`, `pause`, `slow:2x10`, `powerloss@3s+1s`.
    /// Links: `cut:1-2@3s+2s`, `isolate:2`, `deaf`, `mute`, `star`, `chain`, `drop:5%`, `dup`, `reorder`,
    /// `delay:30ms+-10ms`.
    /// Disks: `eio:2@50` (the 50th sync), `enospc`, `slowdisk:2x50ms`, `torn`, `lost`, `rot:2/tail`, `misdirect`, `wipe`.
    /// Malicious peers: `badcert:2/expired`, `garbage`, `slowloris`.
    /// Members of replicated logs: `add:4@2s`, `remove:2@3s`, `readmit:2@4s` (after a `rot` or `wipe`),
    /// `transfer:leader@2s`
    #[arg(long, value_name = "SPEC")]
    pub(crate) fault: Vec<String>,

    /// Bytes of commands between two snapshots of a replicated log; 0 for none, so that logs keep growing
    #[arg(long, value_name = "BYTES", default_value_t = crate::node::config::snapshot_bytes(),
          value_parser = value::size::<u64>(0..=u64::MAX))]
    pub(crate) snapshot: u64,

    /// Threads of a node besides that of its disk; 0 to share the cores among the nodes of a machine, at
    /// least one each. One thread gives a lone client the lowest latency
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) workers: usize,

    /// How long a node polls for more after each command before it sleeps, such as `1ms`. Answers a lone client
    /// sooner, and keeps a core busy at every node. Without it nodes do not poll
    #[arg(long, value_name = "TIME", value_parser = value::span)]
    pub(crate) idle_poll: Option<Duration>,

    /// Carry out commands on another task than that of the protocol, as a program's own state machine does by default.
    /// Without it they share one, which is faster for a store that never waits
    #[arg(long)]
    pub(crate) apply_apart: bool,

    /// How long a node lets a client's operation wait for those of other clients, so that they share messages and
    /// syncs, such as `2ms`. Saves processor time at some hundred to some thousand operations a second
    #[arg(long, value_name = "TIME", value_parser = value::span)]
    pub(crate) commit_delay: Option<Duration>,

    /// Record every operation and check the history; always on when there is a fault
    #[arg(long)]
    pub(crate) check: bool,

    /// Check the history, and write it to this file in Jepsen's EDN format for an outside checker.
    /// With several runs, each gets a numbered file beside it
    #[arg(long, value_name = "FILE", conflicts_with = "search")]
    pub(crate) history: Option<PathBuf>,

    /// Seed of workload and emulated links; chosen at random and printed when not given
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,

    /// Repetitions of every run, interleaved
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) repeat: u32,

    /// Run the nodes on the machines in this file, over ssh. Each line has the address or host name at which
    /// nodes listen, then `ssh=DESTINATION`, `program=PATH` (copied when not given), `folder=PATH` as needed.
    /// Or a list such as `db1,db2`. Clients run on this machine, or with `--clients-at` on the machines of their nodes
    #[arg(long, value_name = "FILE")]
    pub(crate) hosts: Option<PathBuf>,

    /// The ssh to use for `--hosts`, with options of its own
    #[arg(
        long,
        value_name = "COMMAND",
        default_value = "ssh",
        requires = "hosts"
    )]
    pub(crate) ssh: String,

    /// Folder of the report; `target/cluster/<UTC time>` when not given. CARGO_TARGET_DIR, if it is set, takes the
    /// place of `target`; the nodes' files are there too
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,

    /// Print report.json on standard output, and nothing else there
    #[arg(long)]
    pub(crate) json: bool,
}

impl ClusterFlags {
    /// Parses flags as they are typed after `cluster`.
    ///
    /// # Errors
    /// Clap's error.
    pub(crate) fn of(line: &str) -> Result<Self, clap::Error> {
        let name = std::iter::once("cluster");
        let matches = Self::augment_args(clap::Command::new("cluster"))
            .try_get_matches_from(name.chain(line.split_whitespace()))?;
        Self::from_arg_matches(&matches)
    }
}
