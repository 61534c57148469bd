//! The command line.

mod cluster;
mod sim;
mod study;
pub(crate) mod value;

pub(crate) use cluster::ClusterFlags;
pub(crate) use consensus_node::flags::{Coordinator, Durability};
pub(crate) use sim::SimFlags;
pub(crate) use study::{Study, StudyFlags};

use clap::{Args, Parser, Subcommand};
use std::{net::SocketAddr, path::PathBuf};

/// Agreement protocols: run, measure and inspect them, and inject faults.
#[derive(Parser, Debug)]
#[command(name = "xtask", bin_name = "cargo xtask", version, disable_help_subcommand = true)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The commands.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    Cluster(Box<ClusterFlags>),
    Study(StudyFlags),
    #[command(flatten)]
    Server(consensus_node::flags::Command),
    Sim(SimFlags),
    Scenario(ScenarioFlags),
    Playground(PlaygroundFlags),
    Reproduce(ReproduceFlags),
    Report(ReportFlags),
    Compare(CompareFlags),
    Peers(PeersFlags),
    /// Generates a part of the load; started by `cluster --hosts`
    #[command(hide = true)]
    Load {
        /// The directory with the clients' certificate
        directory: PathBuf,
    },
    /// Prints the longest round trip to these nodes in microseconds; started by `cluster --hosts`
    #[command(hide = true)]
    RoundTrip {
        /// Their addresses
        addresses: Vec<SocketAddr>,
    },
}

/// Writes a web page that runs all five algorithms in the browser.
///
/// The page is a single file and makes no network requests. The first run compiles the algorithms
/// to WebAssembly.
///
/// Exit status: 0 on success; 2 if the page cannot be built.
#[derive(Args, Clone, Debug)]
pub(crate) struct PlaygroundFlags {
    /// Output file; by default playground.html in target or CARGO_TARGET_DIR
    #[arg(value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
}

/// Plays a worked example step by step and prints its trace.
///
/// docs/scenarios.md explains the symbols in a trace, and how to write a scenario.
///
/// Exit status: 0 on success; 1 if an expectation of the scenario failed; 2 if no scenario has that
/// name, or one of its lines is invalid.
#[derive(Args, Clone, Debug)]
pub(crate) struct ScenarioFlags {
    /// A scenario's name, the path of a file, `list`, or `all`
    #[arg(value_name = "NAME", default_value = "list")]
    pub(crate) name: String,

    /// Draw its space-time diagram into this file
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,

    /// Write the playground into this file, opened at the scenario
    #[arg(long, value_name = "FILE")]
    pub(crate) playground: Option<PathBuf>,
}

/// Reproduces published results, and prints the papers' figures next to ours.
///
/// Everything is measured in virtual time with fixed seeds, so the page is the same on every
/// machine. It goes to standard output and, inside the source tree, to docs/reproduce.md.
///
/// Exit status: 0 on success; 1 if a row fails; 2 if something cannot be measured or written.
#[derive(Args, Clone, Debug)]
pub(crate) struct ReproduceFlags {
    /// Run only the tables whose titles contain this text; docs/reproduce.md is not updated
    #[arg(id = "only", long = "only", value_name = "TITLE", default_value = "")]
    pub(crate) title_filter: String,
}

/// Rebuilds a report's HTML page, or merges several reports.
///
/// Writes report.html for a report directory, and NAME.html for NAME.json.
///
/// Exit status: 0 on success; 2 if there is no readable report, or the reports cannot be merged.
#[derive(Args, Clone, Debug)]
pub(crate) struct ReportFlags {
    /// A report's directory or JSON file; several with `--into`
    #[arg(value_name = "DIR", required_unless_present = "table")]
    pub(crate) directories: Vec<PathBuf>,

    /// Merge the runs of all given reports into a new report in this directory, for example after
    /// one `cluster` command per `--payload`. Reports of `--search` cannot be merged
    #[arg(id = "into", long = "into", value_name = "DIR", conflicts_with = "table")]
    pub(crate) merged_directory: Option<PathBuf>,

    /// Also merge reports from different machines, commits or settings such as `--commit-delay`.
    /// Their runs are marked, and not ranked against each other
    #[arg(id = "mixed", long = "mixed", requires = "into")]
    pub(crate) allows_mixed_conditions: bool,

    /// Also write the page's charts as SVG files: report-load.svg, report-percentiles.svg,
    /// report-timeline.svg and, for a sweep, report-sweep.svg
    #[arg(long, conflicts_with = "table")]
    pub(crate) svg: bool,

    /// Count the cost of one commit for every algorithm in virtual time, and print the table of
    /// README.md. Needs no report
    #[arg(id = "table", long = "table", conflicts_with = "directories")]
    pub(crate) prints_cost_table: bool,
}

/// Compares two reports or studies: prints the ratio of every metric, with its confidence interval.
///
/// With five or more repetitions, a difference counts as better or worse if its confidence interval
/// lies more than 2 % from 1. With fewer, it must be too large to be noise: a fifth less throughput,
/// twice the median latency, or three times the 99th percentile. Intervals and thresholds grow with
/// the number of rows. A † marks a difference that counts because of its size alone.
///
/// Exit status: 0 on success; 1 with `--fail-above` if a metric is worse by more than that, a run has
/// become invalid, or B lacks a row of A; 2 if a report cannot be read, or the two have nothing in
/// common.
#[derive(Args, Clone, Debug)]
pub(crate) struct CompareFlags {
    /// The directory of the baseline report or study
    #[arg(id = "first", value_name = "A")]
    pub(crate) first_directory: PathBuf,

    /// The directory of the report or study to compare with it
    #[arg(id = "second", value_name = "B")]
    pub(crate) second_directory: PathBuf,

    /// Exit with status 1 if a metric of B is reported as worse by more than this percentage
    #[arg(id = "fail_above", long = "fail-above", value_name = "PCT",
          value_parser = value::percent)]
    pub(crate) regression_percent_max: Option<f64>,
}

/// Benchmarks other systems in interleaved runs: raft-rs, omnipaxos and openraft in one process,
/// etcd and ZooKeeper on real nodes.
///
/// The libraries are in a separate workspace, bench/peers, which is built first. Without `protoc`,
/// raft-rs and etcd are skipped; so is a server that is not installed. Allow half an hour.
///
/// Exit status: 0 on success; 1 if a build or a run fails; 2 if `--out` cannot be used.
#[derive(Args, Clone, Debug)]
pub(crate) struct PeersFlags {
    /// Write a report of the runs on real nodes to this directory, as `cluster` does. Needs
    /// `protoc` and `etcd`, or Debian's `zookeeper`
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;
    use consensus_core::fault::FaultKind;
    use consensus_node::flags::parse_from;
    use std::ffi::OsString;

    fn parse(line: &str) -> Result<Arguments, (String, bool)> {
        let args = std::iter::once("xtask").chain(line.split_whitespace());
        parse_from(args.map(OsString::from))
    }

    #[test]
    fn clap_finds_the_flags_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn invalid_flag_is_named_in_a_one_line_error() {
        for (line, expected_flag) in [
            ("cluster --nodes 0", "--nodes"),
            ("cluster --nodes three", "--nodes"),
            ("cluster --clients 0", "--clients"),
            ("cluster --timeout 0", "--timeout"),
            ("cluster --rate -1", "-1"),
            ("cluster --rate=0", "--rate"),
            ("cluster --clients 8,0", "--clients"),
            ("cluster --clients 10,000", "write 10000"),
            ("cluster --clients 8,64,8", "8 is listed twice"),
            ("cluster --search 0ms", "--search"),
            ("cluster --search 10", "10s or 10ms"),
            ("cluster --duration 1m", "1min or 1ms"),
            ("cluster --payload 64k", "64KB or 64KiB"),
            ("cluster --keys 10,000", "10000"),
            ("cluster --read-ratio 95", "95%"),
            ("cluster --search 10ms --rate 5", "--rate"),
            ("cluster --duration 0", "--duration"),
            ("cluster --duration soon", "--duration"),
            ("cluster --warmup=-1", "--warmup"),
            ("cluster --payload 99999999", "--payload"),
            ("cluster --payload 15", "--payload"),
            ("cluster --keys 0", "--keys"),
            ("cluster --zipf=-1", "--zipf"),
            ("cluster --read-ratio 2", "--read-ratio"),
            ("cluster --durability tape", "fsync, memory"),
            ("cluster --seed x", "--seed"),
            ("cluster --repeat 0", "--repeat"),
            ("cluster --cleints 3", "--cleints"),
            ("sim --seeds 0", "--seeds"),
            ("sim --seed 1 --seeds 2", "--seed"),
            ("sim --trace", "--seed"),
            ("node", "--config"),
            ("certs", "DIR"),
            ("members --config a --move db4:4700", "4=10.0.0.4:4700"),
            ("members --config a --move 4=db4", "has no port"),
            ("inspect", "--config"),
            ("inspect --cluster a", "--at"),
            ("inspect --cluster a --at db4", "has no port"),
            ("inspect --cluster a --at db4:1 --config b", "--config"),
            ("inspect --config b --at db4:1", "--at"),
            ("inspect --at db4:1", "--cluster"),
            ("backup a", "--config"),
            ("backup a --verify --cluster b --at db4:1", "--cluster"),
            ("transactions --at db1:1", "--cluster"),
            ("transactions --cluster a --at db1:1 --settle 1:1:7=commit", "--node"),
            ("transactions --cluster a --at db1:1 --coordinator-lost", "--settle"),
            ("transactions --cluster a --at db1:1 --settle 1:1=commit --node 2", "1:1:7=commit"),
            ("transactions --cluster a --at db1:1 --settle 1:1:7=yes --node 2", "1:1:7=abort"),
            ("report", "DIR"),
            ("report a --table", "--table"),
            ("report a b --mixed", "--into"),
            ("compare a", "B"),
            ("compare a b --fail-above=-1", "--fail-above"),
            ("brew", "brew"),
        ] {
            let (text, is_error) = parse(line).expect_err(line);
            assert!(is_error, "{line}");
            assert_eq!(text.lines().count(), 1, "{line}: {text}");
            assert!(text.starts_with("error: "), "{line}: {text}");
            assert!(text.contains(expected_flag), "{line}: {text}");
        }
    }

    #[test]
    fn numeric_flags_accept_unit_suffixes() {
        let line = "cluster --duration 500ms --warmup 1s --timeout 3s --payload 64KiB --keys 10k \
                    --read-ratio 95% --rate 5k/s --snapshot 1MiB --clients 1k --durability Memory";
        let Ok(Arguments { command: Command::Cluster(flags) }) = parse(line) else {
            panic!("units are understood")
        };
        assert_eq!(
            (flags.duration_seconds, flags.warmup_seconds, flags.timeout_ms),
            (0.5, 1.0, Some(3000))
        );
        assert_eq!((flags.payload[0], flags.keys[0]), (65_536, 10_000));
        assert_eq!(flags.clients[..], [1000]);
        assert_eq!((flags.read_ratio[0], flags.rate.as_deref()), (0.95, Some(&[5000.0][..])));
        assert_eq!(flags.snapshot_bytes, 1 << 20);
        assert_eq!(flags.durability, Durability::Memory);
    }

    #[test]
    fn defaults_match_the_documentation() {
        let Ok(Arguments { command: Command::Cluster(flags) }) = parse("cluster") else {
            panic!("a plain run parses")
        };
        assert_eq!(flags.algorithm, "all");
        assert_eq!((flags.nodes.as_ref(), flags.timeout_ms), (None, None));
        assert_eq!(flags.clients[..], [64]);
        assert_eq!((flags.duration_seconds, flags.warmup_seconds), (8.0, 2.0));
        assert_eq!((flags.payload[0], flags.keys[0]), (256, 10_000));
        assert_eq!((flags.zipf[0], flags.read_ratio[0]), (0.0, 0.0));
        assert_eq!(flags.durability, Durability::Fsync);
        assert_eq!(flags.repeat, 1);
        assert!(!flags.check && !flags.json && flags.fault.is_empty());
        let Ok(Arguments { command: Command::Sim(flags) }) = parse("sim") else {
            panic!("a plain run parses")
        };
        assert_eq!((flags.seeds, flags.operations), (1000, 200));
    }

    #[test]
    fn help_lists_exactly_the_built_commands() {
        let (text, is_error) = parse("--help").expect_err("help is not a command");
        assert!(!is_error);
        let listed_commands: Vec<_> = text
            .lines()
            .skip_while(|line| *line != "Commands:")
            .skip(1)
            .take_while(|line| !line.is_empty())
            // Deeper indented lines continue a description.
            .filter(|line| !line.starts_with("   "))
            .filter_map(|line| line.split_whitespace().next())
            .collect();
        let server_commands = consensus_node::flags::Arguments::command();
        let server_commands = server_commands.get_subcommands().map(clap::Command::get_name);
        let other_commands =
            ["sim", "scenario", "playground", "reproduce", "report", "compare", "peers"];
        let expected =
            ["cluster", "study"].into_iter().chain(server_commands).chain(other_commands);
        assert_eq!(listed_commands, expected.collect::<Vec<_>>());
        assert!(text.contains("found"), "{text}");
    }

    #[test]
    fn help_names_every_fault_that_real_processes_can_have() {
        let (text, _) = parse("cluster --help").expect_err("help is not a command");
        for kind in FaultKind::ALL {
            let is_mentioned = text.contains(&format!("`{kind}"));
            assert_eq!(is_mentioned, *kind != FaultKind::Skew, "{kind}");
        }
    }

    #[test]
    fn every_flag_and_argument_is_explained() {
        for command in Arguments::command().get_subcommands() {
            assert!(command.get_about().is_some(), "{}", command.get_name());
            for argument in command.get_arguments() {
                assert!(argument.get_help().is_some(), "{}", argument.get_id());
            }
        }
    }

    #[test]
    fn short_help_of_cluster_has_one_line_for_each_flag_under_a_heading() {
        let mut command = ClusterFlags::augment_args(clap::Command::new("cluster")).term_width(100);
        assert!(command.get_arguments().all(|flag| flag.get_help_heading().is_some()));
        let text = command.render_help().to_string();
        let mut flag_lines = text.lines().filter(|line| line.starts_with(' '));
        assert!(flag_lines.all(|line| line.trim_start().starts_with('-')), "{text}");
    }
}
