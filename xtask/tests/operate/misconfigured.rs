//! Nodes whose files differ in a setting that must be equal everywhere.

use super::cluster::{
    Cluster, TestDir, free_addresses, inspect, join_addresses, wait_for_all_nodes,
};
use std::{fs, path::Path};
use tokio::task::block_in_place;

fn replace_in(file: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(file).unwrap();
    assert!(text.contains(from), "{text}");
    fs::write(file, text.replacen(from, to, 1)).unwrap();
}

/// Node 1 has the line `mismatched_line` where nodes 2 and 3 have `common_line`.
async fn assert_mismatched_node_does_not_serve(
    algorithm: &str,
    setting: &str,
    (common_line, mismatched_line): (&str, &str),
) {
    let directory = TestDir::new(&format!(
        "differ-{algorithm}-{setting}-{}",
        mismatched_line.replace(['"', ' '], "")
    ));
    let addresses = free_addresses(3);
    let address_list = join_addresses(&addresses);
    directory.expect_exit(0, &["found", "old", "--at", &address_list, "--algorithm", algorithm]);
    let mut cluster = Cluster::stopped(directory.0.join("old"), addresses);
    for node in 1..=3 {
        if setting != "algorithm" {
            replace_in(&cluster.config_path(node), "node = ", &format!("{common_line}\nnode = "));
        }
        if node == 1 {
            replace_in(&cluster.config_path(node), common_line, mismatched_line);
        }
        cluster.start_node(node, crate::program().as_ref());
    }
    wait_for_all_nodes(&cluster, "names the difference", |status| {
        let differences = status["settings_differ"].as_array().unwrap();
        differences.len() == if status["node"] == 1 { 2 } else { 1 }
    })
    .await;
    block_in_place(|| {
        for node in 1..=3 {
            cluster.wait_for_log(node, &format!("the setting `{setting}` is"));
        }
        let run_kv = |status, file, args: &[&str]| {
            directory.expect_exit(status, &[&["kv", "--config", file], args].concat())
        };
        for key in ["a", "b", "c"] {
            run_kv(0, "old/node-2.toml", &[key, "value"]);
            match setting {
                // With this file the client itself would route the key to the wrong group.
                "groups" => assert!(run_kv(2, "old/node-1.toml", &[key]).contains("`groups`")),
                _ => assert_eq!(run_kv(0, "old/node-1.toml", &[key]), "value\n"),
            }
        }
        let inspect_output = directory.run(&["inspect", "--config", "old/node-2.toml"]);
        let table = String::from_utf8(inspect_output.stdout).unwrap();
        assert!(table.contains(&format!("`{setting}`")), "{table}");
    });
    let node_1_status = inspect(&cluster.client("operator"), 1).await.unwrap();
    let groups = node_1_status["groups"].as_array().into_iter().flatten();
    assert!(
        groups.chain([&node_1_status]).all(|status| status["leader"].is_null()),
        "{node_1_status}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_with_another_number_of_shards_does_not_serve() {
    assert_mismatched_node_does_not_serve("twophase", "shards", ("shards = 4", "shards = 3")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_with_another_number_of_groups_does_not_serve() {
    assert_mismatched_node_does_not_serve("multipaxos", "groups", ("groups = 4", "groups = 3"))
        .await;
    assert_mismatched_node_does_not_serve("raft", "groups", ("groups = 2", "groups = 1")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_with_another_algorithm_does_not_serve() {
    assert_mismatched_node_does_not_serve("raft", "algorithm", ("\"raft\"", "\"multipaxos\""))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_with_other_settings_is_not_readmitted() {
    for (algorithm, common_line, mismatched_line, expected_error) in [
        ("twophase", "shards = 4", "shards = 5", "`shards` is 5 in this file and 4"),
        ("raft", "groups = 2", "groups = 3", "`groups` is 3 in this file and 2"),
    ] {
        let directory = TestDir::new(&format!("differ-rejoin-{algorithm}"));
        let mut cluster = Cluster::bootstrap_with(&directory, algorithm, common_line);
        wait_for_all_nodes(&cluster, "is connected", |status| {
            status["connected"].as_array().unwrap().len() == 2
        })
        .await;
        cluster.kill_node(1);
        replace_in(&cluster.config_path(1), common_line, mismatched_line);
        let rejoin_args = ["node", "--config", "old/node-1.toml", "--rejoin", "old"];
        let error = block_in_place(|| directory.expect_exit(2, &rejoin_args));
        assert!(error.contains(expected_error), "{error}");
        // Nothing was changed: the node starts on its disk again.
        replace_in(&cluster.config_path(1), mismatched_line, common_line);
        cluster.start_node(1, crate::program().as_ref());
        wait_for_all_nodes(&cluster, "is connected again", |status| {
            status["connected"].as_array().unwrap().len() == 2
        })
        .await;
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_check_follows_the_references_in_the_node_file() {
    let (directory, addresses) = (TestDir::new("references"), free_addresses(1));
    directory.expect_exit(0, &["found", "old", "--at", &join_addresses(&addresses)]);
    let mut cluster = Cluster::start(directory.0.join("old"), addresses);
    // Node 2 is in the log, but not in the file.
    cluster.add_node(&directory, 2);
    cluster.configure(&[("preferred_leaders", "[1, 9]")]);
    cluster.signal(1, rustix::process::Signal::HUP);
    cluster.wait_for_log(1, "names node 9, which is not a member");
    cluster.kill_all();
    let (file, check_args) =
        (cluster.config_path(1), ["node", "--config", "old/node-1.toml", "--check"]);
    let output = directory.expect_exit(2, &check_args);
    assert!(output.contains("node 9, which is not a member"), "{output}");
    replace_in(&file, "[1, 9]", "[1, 2]");
    directory.expect_exit(0, &check_args);
    let link_section = "[link]\nseed = 1\ncommands = [\"dealy 2 1ms\"]\n[identity]";
    replace_in(&file, "[identity]", link_section);
    let output = directory.expect_exit(2, &check_args);
    assert!(output.contains("cannot read link command"), "{output}");
}
