//! Overlapping faults: several on one node, restarts during a fault, and a command that exits
//! during a fault.

use super::{TestDir, block_until, text, xtask};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs,
    process::{Command, Output, Stdio},
};

fn cluster_args(extra_args: &str, directory: &TestDir) -> Vec<String> {
    let command_line = format!(
        "cluster --algorithm raft --warmup 0 --clients 2 --keys 10 --json {extra_args} --out {}",
        directory.path_str()
    );
    command_line.split_whitespace().map(str::to_owned).collect()
}

fn first_run(output: &Output) -> Value {
    let json: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    json["runs"][0].clone()
}

/// Process ids and states of the nodes whose command lines contain a text.
pub(super) fn node_processes(pattern: &str) -> Vec<(Pid, String)> {
    let entries = fs::read_dir("/proc").expect("this is Linux").flatten();
    let processes = entries.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let command_line = fs::read(entry.path().join("cmdline")).ok()?;
        let command_line = String::from_utf8_lossy(&command_line).replace('\0', " ");
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let state = stat.rsplit_once(") ")?.1.split(' ').next()?.to_owned();
        (command_line.contains(" node --config ") && command_line.contains(pattern))
            .then_some((Pid::from_raw(pid)?, state))
    });
    processes.collect()
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn overlapping_faults_on_a_node_are_independent() {
    let directory = TestDir::new();
    let faults = [
        // This must be injected again into every restarted process.
        "drop:1%@0s",
        // The majority has a node that is down already.
        "kill:1@200ms+800ms",
        "kill:majority@400ms+600ms",
        // The paused process is gone when the pause ends.
        "pause:3@1200ms+300ms",
        "kill:3@1300ms+300ms",
        // The slow disk ends before the other fault, and so does the process.
        "eio:1@1000000",
        "slowdisk:1x1ms@100ms+50ms",
        "eio:2@1000000",
    ];
    let faults = faults.map(|fault| format!("--fault {fault}")).join(" ");
    let args = cluster_args(&format!("--duration 3s {faults}"), &directory);
    let output = xtask(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let run = first_run(&output);
    let reasons = run["verdict"]["reasons"].to_string();
    assert!(!reasons.contains("broke off"), "{reasons}");
    assert_eq!(run["faults"][2]["node"], 2, "{run}");
    for node in [1, 2] {
        let expected_reason = format!("never injected: node {node} synced too rarely");
        assert!(reasons.contains(&expected_reason), "{reasons}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        let mut warnings = stderr.lines().filter(|line| line.starts_with("warning: "));
        assert!(warnings.any(|line| line.contains(&expected_reason)), "also with --json: {stderr}");
    }
}

/// Regression test: the next operation ended an outage that never happened.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_fault_whose_target_is_down_has_no_outage() {
    let directory = TestDir::new();
    let faults = "--duration 2s --fault kill:3@200ms --fault kill:3@400ms";
    let args = cluster_args(faults, &directory);
    let output = xtask(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let run = first_run(&output);
    let second_fault = &run["faults"][1];
    let detail = second_fault["detail"].as_str();
    assert_eq!(detail, Some("it was never injected: its target did not run"));
    assert!(second_fault["outage_ms"].is_null(), "{second_fault}");
}

/// A paused process does not respond, and a restarted one knows nothing of earlier faults.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn faults_on_paused_or_dead_nodes_do_not_abort_the_run() {
    let directory = TestDir::new();
    let faults = [
        "eio:1@1000000",
        "torn:1@500ms",
        "eio:2@1000000",
        "pause:2@200ms",
        "drop:1%@300ms",
        "enospc:3@1000000",
        "kill:3@600ms",
    ];
    let faults = faults.map(|fault| format!("--fault {fault}")).join(" ");
    let args = cluster_args(&format!("--duration 3s {faults}"), &directory);
    let output = xtask(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let reasons = first_run(&output)["verdict"]["reasons"].to_string();
    assert!(!reasons.contains("broke off"), "{reasons}");
    for expected_reason in [
        "node 1 was stopped before",
        "node 2 synced too rarely",
        "node 3 exited before it reported",
    ] {
        assert!(reasons.contains(&format!("never injected: {expected_reason}")), "{reasons}");
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_unexpected_node_exit_aborts_the_run() {
    let directory = TestDir::new();
    let faults = "--duration 5s --fault eio:2@1000000 --fault pause:2@0s+4s";
    let child = Command::new(env!("CARGO_BIN_EXE_xtask"))
        .args(cluster_args(faults, &directory))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it can be run");
    let processes_of_node = |node| node_processes(&format!("-{}-0/node-{node}.toml", child.id()));
    let is_paused = || processes_of_node(2).iter().any(|(_, state)| state == "T");
    block_until("the first fault begins", is_paused);
    let (pid, _) = processes_of_node(3)[0];
    kill_process(pid, Signal::KILL).expect("it runs");
    let output = child.wait_with_output().expect("it exits");
    assert_eq!(output.status.code(), Some(1));
    let stderr = text(&output.stderr);
    assert!(stderr.contains("node 3 was ended by signal 9"), "{stderr}");
}

/// The run takes two seconds, whereas the pause would outlast this test's timeout.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_command_does_not_wait_for_a_fault_that_outlasts_the_run() {
    let directory = TestDir::new();
    let extra_args = "--duration 2s --fault pause:3@100ms+5min";
    let stderr_file = directory.path().join("said");
    let file = fs::File::create(&stderr_file).expect("the test directory is writable");
    let child = Command::new(env!("CARGO_BIN_EXE_xtask"))
        .args(cluster_args(extra_args, &directory))
        .stdout(file.try_clone().expect("it is open"))
        .stderr(file)
        .spawn();
    let child = std::cell::RefCell::new(child.expect("it can be run"));
    let status = || child.borrow_mut().try_wait().expect("it is ours");
    block_until("the command exits", || status().is_some());
    let stderr = fs::read_to_string(stderr_file).expect("it is text");
    assert_eq!(status().and_then(|status| status.code()), Some(0), "{stderr}");
    let report = fs::read(directory.path().join("report.json")).expect("it was written");
    let report: Value = serde_json::from_slice(&report).expect("it is JSON");
    assert_eq!(report["runs"][0]["faults"][0]["node"], 3, "{report}");
}

/// Covers an open loop, whose clients a thread starts, and remote nodes, of which one is paused and
/// does not notice that its connection has closed.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn interrupt_ends_the_load_and_kills_paused_remote_nodes() {
    let directory = TestDir::new();
    let [hosts_file, remote_dir] = ["hosts", "far"].map(|name| directory.path().join(name));
    // Like a command run by ssh, the remote command gets its own session and outlives the local
    // process.
    let ssh = directory.fake_ssh("setsid sh -c \"$2\"\nexit $?");
    let program = directory.link_program();
    let hosts_line = format!("127.0.0.1 folder={} program={program}\n", remote_dir.display());
    fs::write(&hosts_file, hosts_line).expect("the test directory is writable");
    let extra_args = format!(
        "--rate 10 --duration 600 --fault pause:2@0s+500s --hosts {} --ssh {}",
        hosts_file.display(),
        ssh.display()
    );
    let child = Command::new(&program)
        .args(cluster_args(&extra_args, &directory))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let child = child.expect("it can be run");
    let remote_dir = remote_dir.to_str().expect("the path is text");
    let is_paused = || node_processes(remote_dir).iter().any(|(_, state)| state == "T");
    block_until("node 2 is stopped", is_paused);
    let pid = Pid::from_child(&child);
    kill_process(pid, Signal::INT).expect("it runs");
    let child = std::cell::RefCell::new(child);
    let status = || child.borrow_mut().try_wait().expect("it is ours");
    block_until("the command exits", || status().is_some());
    assert_eq!(status().and_then(|status| status.code()), Some(130));
    let leftover_processes = node_processes(remote_dir);
    for (pid, _) in &leftover_processes {
        kill_process(*pid, Signal::KILL).expect("it is ours");
    }
    assert!(leftover_processes.is_empty(), "{leftover_processes:?}");
}

/// Two-phase commit blocks: no survivor may decide without the coordinator.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn transactions_stay_in_doubt_while_their_coordinator_is_down() {
    let directory = TestDir::new();
    let command_line = format!(
        "cluster --algorithm twophase --participants 2 --clients-at 2,3 --site-keys 1 --rate 200 \
         --link delay=50ms --warmup 1 --duration 2 --timeout 1s --fault kill:1@1s --json --out {}",
        directory.path_str()
    );
    let run = first_run(&xtask(&command_line.split_whitespace().collect::<Vec<_>>()));
    assert_eq!(run["check"]["ok"], true, "{run}");
    assert_eq!(run["load"]["participants"], 2);
    assert_eq!(run["progress"]["operations"].as_array().map(Vec::len), Some(40));
    let fault = &run["faults"][0];
    assert!(
        fault["in_doubt"]["locks"].as_u64() > Some(0) && fault["in_doubt"]["ms"].is_null(),
        "{fault}"
    );
    assert_eq!(fault["sites"][1]["writes"], serde_json::json!({"ms": null}), "{fault}");
}
