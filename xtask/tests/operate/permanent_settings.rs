//! Settings that must not change once a node has run: its algorithm, groups and shards.

use super::cluster::{Cluster, TestDir, free_addresses, wait_for_all_nodes};
use std::{fs, path::Path};

const NODE_ARGS: [&str; 3] = ["node", "--config", "old/node-1.toml"];

/// Replaces the first `from` with `to` in each node's file.
fn replace_in_configs(dir: &Path, node_count: u16, from: &str, to: &str) {
    for node in 1..=node_count {
        let file = dir.join(format!("node-{node}.toml"));
        let text = fs::read_to_string(&file).unwrap();
        assert!(text.contains(from), "{text}");
        fs::write(&file, text.replacen(from, to, 1)).unwrap();
    }
}

/// Otherwise keys would be routed to the wrong groups, and the original number of groups would be
/// rejected afterwards.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn raised_group_count_is_rejected_and_reverting_keeps_the_keys() {
    let directory = TestDir::new("raised");
    let mut cluster = Cluster::bootstrap_groups(&directory, 2);
    let config_args = ["--config", "old/node-1.toml"];
    let keys = ["greeting", "farewell", "question"];
    for key in keys {
        directory.expect_exit(0, &[&["kv", key, "hello"], &config_args[..]].concat());
    }
    cluster.kill_all();
    replace_in_configs(&cluster.dir, 3, "groups = 2", "groups = 3");
    let output = directory.expect_exit(2, &NODE_ARGS);
    assert!(output.contains("created with groups = 2"), "{output}");
    replace_in_configs(&cluster.dir, 3, "groups = 3", "groups = 2");
    for node in 1..=3 {
        cluster.start_node(node, Path::new(crate::program()));
    }
    for key in keys {
        let stdout = directory.expect_exit(0, &[&["kv", key], &config_args[..]].concat());
        assert_eq!(stdout, "hello\n", "{key}");
    }
}

/// Runs a single-node cluster, and then tries each change with `--check` and with a start.
async fn assert_check_and_start_reject(
    algorithm: &str,
    config_line: &str,
    changes: &[(&str, &str, &str)],
) {
    let directory = TestDir::new(&format!("changed-{algorithm}"));
    let addresses = free_addresses(1);
    let address = addresses[0].to_string();
    directory.expect_exit(0, &["found", "old", "--at", &address, "--algorithm", algorithm]);
    let dir = directory.0.join("old");
    replace_in_configs(&dir, 1, "algorithm", &format!("{config_line}\nalgorithm"));
    let mut cluster = Cluster::start(dir, addresses);
    wait_for_all_nodes(&cluster, "leads", |status| {
        let groups = status["groups"].as_array();
        let is_leader = |group_status: &serde_json::Value| group_status["leader"] == 1;
        // The groups start sequentially.
        groups.map_or_else(
            || is_leader(status),
            |groups| groups.len() == 3 && groups.iter().all(is_leader),
        )
    })
    .await;
    cluster.stop_node(1);
    let check_args = [&NODE_ARGS[..], &["--check"]].concat();
    directory.expect_exit(0, &check_args);
    for (from, to, reason) in changes {
        replace_in_configs(&cluster.dir, 1, from, to);
        for command in [&check_args[..], &NODE_ARGS] {
            let output = directory.expect_exit(2, command);
            assert_eq!(output.lines().count(), 1, "{output}");
            assert!(output.contains(reason), "{to}: {output}");
        }
        replace_in_configs(&cluster.dir, 1, to, from);
    }
    directory.expect_exit(0, &check_args);
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_check_and_a_start_reject_the_same_changes_of_a_node_with_groups() {
    let other_algorithm = ("\"raft\"", "\"multipaxos\"", "belongs to a node of raft");
    let fewer_groups = ("groups = 3", "groups = 2", "created with groups = 3");
    let one_group = ("groups = 3", "groups = 1", "created with groups = 3");
    let too_many_groups = ("groups = 3", "groups = 4294967295", "65535 at most");
    assert_check_and_start_reject(
        "raft",
        "groups = 3",
        &[other_algorithm, fewer_groups, one_group, too_many_groups],
    )
    .await;
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_check_and_a_start_reject_the_same_changes_of_a_node_with_shards() {
    let more_shards = ("shards = 4", "shards = 5", "shards = 5: ");
    let no_shards = ("shards = 4\n", "workers = 0\n", "the line `shards`");
    assert_check_and_start_reject("twophase", "shards = 4", &[more_shards, no_shards]).await;
}
