//! The server and the commands of its store, on the cluster of a user's service.

use super::{
    cluster::{TestDir, free_addresses, join_addresses},
    service::CommandCounter,
};
use consensus_core::NodeId;
use net_quic::{ClusterDir, Role};
use raft::Raft;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn server_rejects_the_cluster_and_backup_of_another_application() {
    let (directory, addresses) = (TestDir::new("other-application"), free_addresses(3));
    let run = |status, command_line: &str| {
        let arguments: Vec<_> = command_line.split(' ').collect();
        tokio::task::block_in_place(|| directory.expect_exit(status, &arguments))
    };
    let start_and_count = async |name, expected_count| {
        let cluster = ClusterDir::open(&directory.0.join(name), &addresses).unwrap();
        let mut nodes = Vec::new();
        for id in [1, 2].map(NodeId) {
            nodes.push(cluster.start::<Raft, _>(id, CommandCounter::default()).await.unwrap());
        }
        let client = cluster.client().unwrap();
        let mut session = client.session(Duration::from_secs(60)).await.unwrap();
        assert_eq!(session.call("count").await.unwrap(), expected_count);
        nodes
    };
    let assert_rejected = |command_line| {
        let output = run(2, command_line);
        assert!(output.contains("the application \"custom\""), "{output}");
    };
    run(0, &format!("init old --at {}", join_addresses(&addresses)));
    let nodes = start_and_count("old", "1").await;
    assert_rejected("node --config old/node-3.toml --rejoin old");
    assert_rejected("kv key value --config old/node-1.toml");
    nodes[0].wait_until_ready().await.unwrap();
    nodes[0].backup(&directory.0.join("backup")).await.unwrap();
    for node in nodes {
        node.shutdown().await.unwrap();
    }

    let output = run(0, &format!("restore backup new --at {}", join_addresses(&addresses)));
    assert!(output.contains("ClusterDir::open") && !output.contains("--config"), "{output}");
    assert_rejected("node --config new/node-3.toml --check");
    assert_rejected("node --config new/node-3.toml");
    start_and_count("new", "2").await;
}

#[test]
fn a_node_that_joins_elsewhere_is_issued_a_certificate_once() {
    let directory = TestDir::new("add-node");
    let add_node_args = ["certs", "cluster", "--add-node", "4"];
    directory.expect_exit(2, &add_node_args);
    directory.expect_exit(0, &["certs", "cluster"]);
    directory.expect_exit(0, &add_node_args);
    let cluster = ClusterDir::open(&directory.0.join("cluster"), &[]).unwrap();
    let certificate_info = |node| cluster.identity(Role::Node(NodeId(node))).unwrap().name();
    assert_eq!(
        (certificate_info(4).cluster, certificate_info(4).role),
        (certificate_info(1).cluster, Role::Node(NodeId(4)))
    );
    let output = directory.expect_exit(2, &add_node_args);
    assert!(output.contains("node-4.pem already exists"), "{output}");
}
