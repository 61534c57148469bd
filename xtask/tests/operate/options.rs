//! Protocol options in node files.

use super::cluster::{Cluster, TestDir, wait_for_all_nodes};
use std::fs;
use tokio::task::block_in_place;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn three_phase_commit_is_created_in_quorum_mode_and_an_older_file_warns() {
    let directory = TestDir::new("options-mode");
    let mut cluster = Cluster::bootstrap(&directory, "threephase");
    wait_for_all_nodes(&cluster, "runs in quorum mode", |status| {
        status["settings"]["mode"] == "quorum"
    })
    .await;
    let warning = "runs in classic mode";
    assert!(!fs::read_to_string(cluster.log_path(1)).unwrap().contains(warning));
    (1..=3).for_each(|node| cluster.stop_node(node));
    for node in 1..=3 {
        let text = fs::read_to_string(cluster.config_path(node)).unwrap();
        let legacy_config = text.replace("options = { mode = \"quorum\" }\n", "");
        fs::write(cluster.config_path(node), legacy_config).unwrap();
        cluster.start_node(node, crate::program().as_ref());
    }
    wait_for_all_nodes(&cluster, "runs in classic mode", |status| {
        status["settings"]["mode"] == "classic"
    })
    .await;
    block_in_place(|| cluster.wait_for_log(1, warning));
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn options_reach_a_new_member_and_mistakes_are_rejected() {
    let directory = TestDir::new("options-mistakes");
    let options_line = "options = { alpha = 16, parallel_write = false }";
    let mut cluster = Cluster::bootstrap_with(&directory, "multipaxos", options_line);
    // A node with another `alpha` would never be promoted.
    cluster.add_node(&directory, 4);
    cluster.stop_node(4);
    let text = fs::read_to_string(cluster.config_path(4)).unwrap();
    for (mistake, expected_error) in [
        ("alpah = 16", "did you mean alpha?"),
        ("alpha = \"many\"", "alpha is a number"),
        ("alpha = 32", "was written with `alpha` = 16"),
    ] {
        let changed_config = text.replace("alpha = \"16\"", mistake);
        assert_ne!(changed_config, text);
        fs::write(cluster.config_path(4), changed_config).unwrap();
        let command = ["node", "--config", "old/node-4.toml", "--check"];
        for arguments in [&command[..], &command[..3]] {
            let output = directory.expect_exit(2, arguments);
            assert!(output.contains(expected_error), "{output}");
        }
    }
}
