//! The program `consensus-node` itself. `xtask/tests/operate` tests the commands in depth, with
//! either program.
#![allow(clippy::unwrap_used)]

use net_quic::{
    processes::{Process, free_addresses},
    testing::block_retrying,
};
use std::{
    fs,
    path::Path,
    process::{Command, Output},
    time::Duration,
};

const TIMEOUT: Duration = Duration::from_secs(120);

fn command(dir: &Path, command_line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_consensus-node"));
    command.args(command_line.split(' ')).current_dir(dir);
    command
}

fn run(dir: &Path, command_line: &str) -> Output {
    command(dir, command_line).output().unwrap()
}

/// Repeats a command until it succeeds, because an election can interrupt it. Returns its output.
fn run_until_success(dir: &Path, command_line: &str) -> String {
    block_retrying(TIMEOUT, || match run(dir, command_line) {
        output if output.status.success() => Ok(String::from_utf8(output.stdout).unwrap()),
        output => Err((command_line, output)),
    })
}

/// Runs `init` or its alias for `node_count` nodes, and returns its output.
fn init(dir: &Path, args: &str, node_count: usize) -> String {
    let addresses = free_addresses(node_count);
    let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    let output = run(dir, &format!("{args} --at {}", addresses.join(",")));
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_printed_commands_start_a_cluster_that_survives_a_killed_node() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let init_output = init(dir, "init cluster", 3);
    let start_commands = init_output.lines();
    let start_commands = start_commands.filter_map(|line| line.strip_prefix("  consensus-node "));
    let start = |line| Process::spawn(&mut command(dir, line));
    let mut nodes: Vec<_> = start_commands.map(start).collect();
    assert_eq!(nodes.len(), 3, "{init_output}");

    run_until_success(dir, "kv greeting hello --config cluster/node-1.toml");
    drop(nodes.remove(0));
    let value = run_until_success(dir, "kv greeting --config cluster/node-1.toml");
    assert_eq!(value, "hello\n");

    assert_eq!(nodes.remove(0).terminate().code(), Some(0));
    let wal_output = run_until_success(dir, "wal cluster/data-2");
    assert!(wal_output.contains("every record verifies"), "{wal_output}");
}

#[test]
fn benchmarks_are_not_part_of_the_server() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    init(dir, "found cluster", 1);
    let file = dir.join("cluster/node-1.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("\"raft\"", "\"echo\"")).unwrap();
    for (command_line, expected) in [
        ("node --config cluster/node-1.toml", "`echo` is not one of"),
        ("cluster", "unrecognized subcommand"),
    ] {
        let output = run(dir, command_line);
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.contains(expected), "{error}");
    }
}
