//! Data directories that are lost while their nodes run, or between two starts.

use super::cluster::{
    Cluster, TIMEOUT, TestDir, free_addresses, join_addresses, wait_for_all_nodes,
};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, NodeId, Sequence, kv,
    service::{Answer, Refusal},
};
use serde_json::{Value, json};
use std::fs;
use tokio::task::block_in_place;

/// Three nodes from `found --disks-later`, whose files begin with `config_line`. None has a disk yet.
fn cluster_without_disks(directory: &TestDir, algorithm: &str, config_line: &str) -> Cluster {
    let addresses = free_addresses(3);
    let address_list = join_addresses(&addresses);
    let bootstrap_args =
        ["found", "old", "--disks-later", "--at", &address_list, "--algorithm", algorithm];
    directory.expect_exit(0, &bootstrap_args);
    let cluster = Cluster::stopped(directory.0.join("old"), addresses);
    for node in 1..=3 {
        let file = cluster.config_path(node);
        let text = fs::read_to_string(&file).unwrap();
        fs::write(file.with_extension("secret"), format!("{config_line}\n{text}")).unwrap();
    }
    cluster
}

/// Starts a node as a pod of the Kubernetes manifest does on an empty volume.
fn start_on_blank_volume(directory: &TestDir, cluster: &mut Cluster, node: u16) {
    let file = cluster.config_path(node);
    let _ = fs::remove_dir_all(cluster.dir.join(format!("data-{node}")));
    fs::copy(file.with_extension("secret"), &file).unwrap();
    let format_args = ["node", "--format", "--config", file.to_str().unwrap()];
    block_in_place(|| directory.expect_exit(0, &format_args));
    start(cluster, node);
}

fn start(cluster: &mut Cluster, node: u16) {
    cluster.start_node(node, crate::program().as_ref());
}

/// Waits until nodes 1 and 2 have confirmed each other, and checks that they do not serve.
async fn assert_waiting_for_node_3(cluster: &Cluster, group: GroupId) {
    let is_waiting =
        |status: &Value| status["node"] == 3 || status["bootstrap_awaits"] == json!([3]);
    wait_for_all_nodes(cluster, "waits for node 3 alone", is_waiting).await;
    let client = cluster.client("client").group(group);
    let put = |node| {
        let body: Bytes = kv::put(b"key", b"lost");
        client.call_at(NodeId(node), ClientId(1), Sequence(1), body, TIMEOUT)
    };
    let responses = tokio::try_join!(put(1), put(2)).unwrap();
    let not_leader = Answer::Refused(Refusal::NotLeader(None));
    assert_eq!(responses, (not_leader.clone(), not_leader));
}

async fn two_blank_disks_form_no_cluster(algorithm: &str, config_line: &str) {
    let directory = TestDir::new(&format!("blank-{algorithm}-{}", config_line.len()));
    let group = GroupId(config_line.starts_with("groups").into());
    let run_kv = |args: &[&str]| {
        let command = [&["kv", "--config", "old/node-3.toml"], args].concat();
        block_in_place(|| directory.expect_exit(0, &command))
    };
    let mut cluster = cluster_without_disks(&directory, algorithm, config_line);
    for node in 1..=3 {
        start_on_blank_volume(&directory, &mut cluster, node);
    }
    run_kv(&["key", "value"]);
    let has_bootstrapped = |status: &Value| status["bootstrap_awaits"] == json!([]);
    wait_for_all_nodes(&cluster, "has bootstrapped", has_bootstrapped).await;

    // From now on a majority is enough.
    cluster.kill_all();
    for node in [2, 3] {
        start(&mut cluster, node);
    }
    assert_eq!(run_kv(&["key"]), "value\n");

    cluster.kill_all();
    for node in [1, 2] {
        start_on_blank_volume(&directory, &mut cluster, node);
    }
    assert_waiting_for_node_3(&cluster, group).await;
    // The survivor comes back, and the blank nodes restart with the disks that they have learned.
    start(&mut cluster, 3);
    let is_connected = |status: &Value| {
        let connected_count = status["connected"].as_array().unwrap().len();
        let rejected_count = status["transport"]["other_disk"].as_u64();
        status["node"] != 3 || connected_count == 2 || rejected_count >= Some(2)
    };
    wait_for_all_nodes(&cluster, "meets the blank nodes", is_connected).await;
    for node in [1, 2] {
        cluster.kill_node(node);
        start(&mut cluster, node);
    }
    assert_waiting_for_node_3(&cluster, group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn two_blank_disks_form_no_cluster_of_one_group() {
    for algorithm in ["raft", "multipaxos", "paxos"] {
        two_blank_disks_form_no_cluster(algorithm, "").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn two_blank_disks_form_no_cluster_of_many_groups() {
    for algorithm in ["raft", "multipaxos"] {
        two_blank_disks_form_no_cluster(algorithm, "groups = 3").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn two_blank_disks_form_no_cluster_of_shards() {
    two_blank_disks_form_no_cluster("twophase", "shards = 2").await;
}

/// The nodes are idle: no write has to fail for them to notice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_exits_when_its_data_directory_is_deleted() {
    let cluster_kinds = [
        ("raft", ""),
        ("multipaxos", "groups = 2"),
        ("paxos", ""),
        ("twophase", "shards = 2"),
        ("threephase", ""),
    ];
    let mut clusters = Vec::new();
    for (algorithm, config_line) in cluster_kinds {
        let (directory, addresses) =
            (TestDir::new(&format!("deleted-{algorithm}")), free_addresses(1));
        let address_list = join_addresses(&addresses);
        directory
            .expect_exit(0, &["found", "old", "--at", &address_list, "--algorithm", algorithm]);
        let mut cluster = Cluster::stopped(directory.0.join("old"), addresses);
        let text = fs::read_to_string(cluster.config_path(1)).unwrap();
        fs::write(cluster.config_path(1), format!("{config_line}\n{text}")).unwrap();
        start(&mut cluster, 1);
        wait_for_all_nodes(&cluster, "has started", |status| {
            let is_running = |group: &Value| group["state"] == "running";
            let groups = status["groups"].as_array();
            groups.is_none_or(|statuses| statuses.len() == 2 && statuses.iter().all(is_running))
        })
        .await;
        // Retried, because the node may create a file meanwhile.
        while cluster.dir.join("data-1").exists() {
            let _ = fs::remove_dir_all(cluster.dir.join("data-1"));
        }
        clusters.push((cluster, directory));
    }
    for (cluster, _directory) in &mut clusters {
        cluster.wait_for_log(1, "data-1 was deleted, moved or replaced");
        assert!(!cluster.wait_for_exit(1).success());
    }
}
