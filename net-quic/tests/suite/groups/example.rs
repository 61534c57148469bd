//! The example `many_groups`, as a user runs it.
#![cfg(target_os = "linux")]

use super::hosts::Sum;
use crate::cluster::until;
use consensus_core::{GroupId, NodeId};
use net_quic::{
    ClusterDir,
    node::ReplicaSettings,
    processes::{Processes, example},
};
use raft::Raft;
use std::{
    fs::{self, File},
    io,
    process::{Command, Stdio},
    thread::{self, sleep},
    time::{Duration, Instant},
};
use tempfile::TempDir;

/// Otherwise its supervisor could not restart it.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_example_ends_with_a_message_when_its_disk_fails() {
    let temp_dir = TempDir::new().unwrap();
    let dir = temp_dir.path().join("cluster");
    let processes = Processes::new(example("net-quic", "many_groups"), dir, 3);
    let node_command = processes.command(&["run", "1"]);
    // With the signal ignored, a write beyond the file size limit returns an error.
    let mut shell = Command::new("sh");
    shell.args(["-c", "trap '' XFSZ; exec \"$@\"", "sh"]);
    shell.arg(node_command.get_program()).args(node_command.get_args());
    let mut failing_node = shell.stderr(Stdio::piped()).spawn().unwrap();
    // Drain the log output, or the node would block on the pipe.
    let stderr = failing_node.stderr.take().unwrap();
    let stderr_reader = thread::spawn(|| io::read_to_string(stderr).unwrap());
    processes.run(NodeId(2));
    // A quorum needs both nodes, so a response shows that node 1 has started its last group.
    let started_at = Instant::now();
    while let Err(error) = processes.ask(&["add", "100"]) {
        assert!(started_at.elapsed() < Duration::from_secs(120), "{error}");
    }
    processes.run(NodeId(3));
    let usage_error = processes.ask(&["get", "100"]).unwrap_err();
    assert!(usage_error.starts_with("usage: many_groups"), "{usage_error}");

    let pid = failing_node.id().to_string();
    let prlimit_status = Command::new("prlimit").args(["--fsize=0", "--pid", &pid]).status();
    assert!(prlimit_status.unwrap().success());
    let started_at = Instant::now();
    while failing_node.try_wait().unwrap().is_none()
        && started_at.elapsed() < Duration::from_secs(60)
    {
        // Every node writes every command.
        let _ = processes.ask(&["add", "1"]);
        sleep(Duration::from_millis(10));
    }
    let _ = failing_node.kill();
    assert_eq!(failing_node.wait().unwrap().code(), Some(1));
    let stderr_text = stderr_reader.join().unwrap();
    assert!(stderr_text.contains("has ended: write of"), "{stderr_text}");
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_group_that_the_example_cannot_start_leaves_the_others_serving() {
    let temp_dir = TempDir::new().unwrap();
    let dir = temp_dir.path().join("cluster");
    let processes = Processes::new(example("net-quic", "many_groups"), dir.clone(), 3);
    let mut node_1_command = processes.command(&["run", "1"]);
    let addresses = node_1_command.get_args().nth(1).unwrap().to_str().unwrap();
    let addresses: Vec<_> = addresses.split(',').map(|address| address.parse().unwrap()).collect();
    let cluster = ClusterDir::open_or_create(&dir, &addresses).unwrap();
    // Node 1 has lost its promises in group 7, so it may not bootstrap that group again.
    let settings = cluster.host_settings(NodeId(1)).unwrap();
    let host = cluster.start_host(settings).await.unwrap();
    let settings = ReplicaSettings::<Raft>::new(GroupId(7), [NodeId(1)]);
    let replica = host.start_replica(settings, cluster.log_limits(), Sum::default());
    let replica = replica.await.unwrap();
    replica.wait_until_ready().await.unwrap();
    host.remove(GroupId(7)).await.unwrap();
    drop(replica);
    host.shutdown().await;

    let stderr_log = dir.join("messages");
    node_1_command.stderr(File::create(&stderr_log).unwrap());
    processes.run_as(NodeId(1), node_1_command);
    processes.run(NodeId(2));
    // A quorum needs both nodes.
    let started_at = Instant::now();
    while let Err(error) = processes.ask(&["add", "8"]) {
        assert!(started_at.elapsed() < Duration::from_secs(120), "{error}");
    }
    until("it reports the group", || {
        let stderr = fs::read_to_string(&stderr_log).unwrap();
        stderr.contains("group 7 has ended: ")
    })
    .await;
}
