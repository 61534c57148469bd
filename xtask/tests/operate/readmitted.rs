//! Nodes that join or rejoin with a log whose memberships are long outdated.

use super::cluster::{Cluster, TIMEOUT, TestDir, free_addresses, join_addresses};
use rustix::process::Signal;
use std::{fs, path::Path, thread, time::Instant};

/// Runs a command with the file of node `config_node` until the command succeeds. Returns its output.
fn run_until_success(directory: &TestDir, config_node: u16, args: &[&str]) -> String {
    let (file, deadline) = (format!("old/node-{config_node}.toml"), Instant::now() + TIMEOUT);
    loop {
        let output = directory.run(&[args, &["--config", &file]].concat());
        if output.status.success() {
            return String::from_utf8(output.stdout).unwrap();
        }
        assert!(Instant::now() < deadline, "{args:?}: {output:?}");
    }
}

fn bootstrap(directory: &TestDir, node_count: usize, flags: &[&str]) -> Cluster {
    let addresses = free_addresses(node_count);
    directory
        .expect_exit(0, &[&["found", "old", "--at", &join_addresses(&addresses)], flags].concat());
    Cluster::start(directory.0.join("old"), addresses)
}

/// Kills a node, and starts it again on a blank disk.
fn rejoin(cluster: &mut Cluster, node: u16) {
    cluster.kill_node(node);
    fs::remove_dir_all(cluster.dir.join(format!("data-{node}"))).unwrap();
    fs::remove_file(cluster.log_path(node)).unwrap();
    cluster.rejoin_node(node);
}

/// Node 1 bootstraps the group alone, so it is the only voter in the snapshot that the backup takes.
/// The group grows to three nodes, and node 1 rejoins from that snapshot.
fn rejoin_from_a_snapshot_with_one_voter(
    directory: &TestDir,
    algorithm: &str,
    padding_key_count: u32,
) -> Cluster {
    let mut cluster = bootstrap(directory, 1, &["--algorithm", algorithm]);
    run_until_success(directory, 1, &["kv", "key", "old"]);
    run_until_success(directory, 1, &["backup", "backup"]);
    let value = "x".repeat(120_000);
    for key in 0..padding_key_count {
        run_until_success(directory, 1, &["kv", &key.to_string(), &value]);
    }
    cluster.add_node(directory, 2);
    cluster.add_node(directory, 3);
    run_until_success(directory, 1, &["kv", "key", "new"]);
    rejoin(&mut cluster, 1);
    cluster
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_rejoined_multipaxos_node_does_not_lead_alone() {
    let directory = TestDir::new("leads-alone-multipaxos");
    let cluster = rejoin_from_a_snapshot_with_one_voter(&directory, "multipaxos", 0);
    let deadline = Instant::now() + TIMEOUT;
    while !fs::read_to_string(cluster.log_path(1)).unwrap().contains("votes again") {
        assert_eq!(run_until_success(&directory, 1, &["kv", "key"]), "new\n");
        assert!(Instant::now() < deadline, "node 1 has not caught up");
    }
    assert_eq!(run_until_success(&directory, 1, &["kv", "key"]), "new\n");
}

#[test]
#[ignore = "long tier: waits for real timeouts"]
fn a_rejoined_raft_node_serves_nothing_while_the_voters_are_paused() {
    let directory = TestDir::new("leads-alone-raft");
    let cluster = rejoin_from_a_snapshot_with_one_voter(&directory, "raft", 80);
    let has_snapshot = || {
        let files = fs::read_dir(cluster.dir.join("data-1/snapshots"));
        let mut files = files.into_iter().flatten().flatten();
        files.any(|file| file.path().extension().is_some_and(|extension| extension == "snapshot"))
    };
    let deadline = Instant::now() + TIMEOUT;
    while !has_snapshot() {
        assert!(Instant::now() < deadline, "node 1 has received no snapshot");
        thread::yield_now();
    }
    for voter in [2, 3] {
        cluster.signal(voter, Signal::STOP);
    }
    let read_output = directory.run(&["kv", "key", "--config", "old/node-1.toml"]);
    assert!(!read_output.status.success(), "{read_output:?}");
    for voter in [2, 3] {
        cluster.signal(voter, Signal::CONT);
    }
    cluster.wait_for_log(1, "votes again");
    assert_eq!(run_until_success(&directory, 1, &["kv", "key"]), "new\n");
}

#[test]
#[ignore = "long tier: waits for real timeouts"]
fn a_server_is_added_and_promoted_after_all_initial_members_were_replaced() {
    for algorithm in ["multipaxos", "raft"] {
        let directory = TestDir::new(&format!("all-replaced-{algorithm}"));
        let mut cluster = Cluster::bootstrap(&directory, algorithm);
        run_until_success(&directory, 1, &["kv", "key", "old"]);
        for node in 4..=6 {
            cluster.add_node(&directory, node);
        }
        for node in 1..=3 {
            run_until_success(&directory, 4, &["members", "--remove", &node.to_string()]);
            cluster.kill_node(node);
        }
        run_until_success(
            &directory,
            4,
            &["members", "--add", &join_addresses(&free_addresses(1))],
        );
        cluster.start_node(7, Path::new(crate::program()));
        run_until_success(&directory, 4, &["kv", "key", "new"]);
        run_until_success(&directory, 4, &["members", "--promote", "7"]);
    }
}

/// Node 4 knows an earlier disk of node 5, and only node 5 can be elected.
#[test]
#[ignore = "long tier: waits for real timeouts"]
fn a_majority_of_shards_serves_although_one_node_has_missed_a_readmission() {
    let directory = TestDir::new("missed-readmission");
    let mut cluster = bootstrap(&directory, 5, &["--shards", "2"]);
    let write = |value| {
        for key in ["a", "b", "c", "d"] {
            run_until_success(&directory, 1, &["kv", key, value]);
        }
    };
    write("1");
    rejoin(&mut cluster, 5);
    cluster.wait_for_log(5, "votes again");
    write("2");
    cluster.kill_node(4);
    rejoin(&mut cluster, 5);
    cluster.wait_for_log(5, "votes again");
    write("3");
    cluster.kill_node(3);
    write("4");
    cluster.kill_node(1);
    cluster.kill_node(2);
    for node in [3, 4] {
        cluster.start_node(node, Path::new(crate::program()));
    }
    for key in ["a", "b", "c", "d"] {
        assert_eq!(run_until_success(&directory, 3, &["kv", key]), "4\n");
    }
}
