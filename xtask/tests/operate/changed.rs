//! Settings that must not change once a node has run: its algorithm, groups and shards.

use super::cluster::{Cluster, TestDir, places, until_all};
use std::{fs, path::Path};

const NODE: [&str; 3] = ["node", "--config", "old/node-1.toml"];

/// The line is replaced in the files of all nodes.
fn change(dir: &Path, nodes: u16, from: &str, to: &str) {
    for node in 1..=nodes {
        let file = dir.join(format!("node-{node}.toml"));
        let text = fs::read_to_string(&file).unwrap();
        assert!(text.contains(from), "{text}");
        fs::write(&file, text.replacen(from, to, 1)).unwrap();
    }
}

/// The keys would be looked for in groups that do not have them, and the old number would be rejected.
#[test]
fn a_raised_number_of_groups_is_rejected_and_the_old_one_finds_the_keys() {
    let directory = TestDir::new("raised");
    let mut cluster = Cluster::found_groups(&directory, 2);
    let config = ["--config", "old/node-1.toml"];
    let keys = ["greeting", "farewell", "question"];
    for key in keys {
        directory.ended(0, &[&["kv", key, "hello"], &config[..]].concat());
    }
    cluster.kill();
    change(&cluster.dir, 3, "groups = 2", "groups = 3");
    let said = directory.ended(2, &NODE);
    assert!(said.contains("created with groups = 2"), "{said}");
    change(&cluster.dir, 3, "groups = 3", "groups = 2");
    for node in 1..=3 {
        cluster.start_node(node, Path::new(crate::program()));
    }
    for key in keys {
        let found = directory.ended(0, &[&["kv", key], &config[..]].concat());
        assert_eq!(found, "hello\n", "{key}");
    }
}

/// Runs a node of its own, and then tries each change with `--check` and with a start.
async fn check_agrees(algorithm: &str, line: &str, changes: &[(&str, &str, &str)]) {
    let directory = TestDir::new(&format!("changed-{algorithm}"));
    let places = places(1);
    let at = places[0].to_string();
    directory.ended(0, &["found", "old", "--at", &at, "--algorithm", algorithm]);
    let dir = directory.0.join("old");
    change(&dir, 1, "algorithm", &format!("{line}\nalgorithm"));
    let mut cluster = Cluster::start(dir, places);
    until_all(&cluster, "leads", |seen| {
        let groups = seen["groups"].as_array();
        let leads = |of: &serde_json::Value| of["leader"] == 1;
        // They start one after the other.
        groups.map_or_else(
            || leads(seen),
            |groups| groups.len() == 3 && groups.iter().all(leads),
        )
    })
    .await;
    cluster.stop_node(1);
    let check = [&NODE[..], &["--check"]].concat();
    directory.ended(0, &check);
    for (from, to, why) in changes {
        change(&cluster.dir, 1, from, to);
        for command in [&check[..], &NODE] {
            let said = directory.ended(2, command);
            assert_eq!(said.lines().count(), 1, "{said}");
            assert!(said.contains(why), "{to}: {said}");
        }
        change(&cluster.dir, 1, to, from);
    }
    directory.ended(0, &check);
}

#[tokio::test]
async fn a_check_and_a_start_reject_the_same_changes_of_a_node_with_groups() {
    let algorithm = ("\"raft\"", "\"multipaxos\"", "belongs to a node of raft");
    let fewer = ("groups = 3", "groups = 2", "created with groups = 3");
    let one = ("groups = 3", "groups = 1", "created with groups = 3");
    let most = ("groups = 3", "groups = 4294967295", "65535 at most");
    check_agrees("raft", "groups = 3", &[algorithm, fewer, one, most]).await;
}

#[tokio::test]
async fn a_check_and_a_start_reject_the_same_changes_of_a_node_with_shards() {
    let other = ("shards = 4", "shards = 5", "shards = 5: ");
    let none = ("shards = 4\n", "workers = 0\n", "the line `shards`");
    check_agrees("twophase", "shards = 4", &[other, none]).await;
}
