//! Each kind of cluster keeps its acknowledged writes while its nodes are killed and restarted.

use super::{
    cluster::{Cluster, Load, TIMEOUT, TestDir, verify_keys},
    rolling_upgrade::commit::restart_under_load,
    shards::{ACCOUNTS, payment, read},
};
use bytes::Bytes;
use consensus_core::{GroupId, kv};
use net_quic::testing::retry;

/// The writes after the second kill need the node that was killed first.
async fn kill_two_nodes_in_turn(cluster: &mut Cluster, mut write: impl AsyncFnMut()) {
    for node in [1, 2] {
        write().await;
        cluster.kill_node(node);
        write().await;
        cluster.start_node(node, crate::program().as_ref());
    }
}

async fn check_keys(algorithm: &str, config_line: &str, group: GroupId) {
    let directory = TestDir::new("restarts");
    let mut cluster = Cluster::bootstrap_with(&directory, algorithm, config_line);
    let client = cluster.client("client").group(group);
    let mut session = client.session(TIMEOUT).await.unwrap();
    let mut key_count = 0_u64;
    let write_key = async || {
        let put = kv::put(format!("key-{key_count}").as_bytes(), &key_count.to_le_bytes());
        // Paxos has no sessions, so a kill can leave the outcome of a write unknown.
        retry(TIMEOUT, async || session.call(put.clone()).await).await;
        key_count += 1;
    };
    kill_two_nodes_in_turn(&mut cluster, write_key).await;
    assert_eq!(verify_keys(&client, key_count).await, key_count);
}

async fn check_transactions(algorithm: &str, config_line: &str, participants: u16, order: &[u16]) {
    let program = crate::program().as_ref();
    restart_under_load(program, Cluster::kill_node, algorithm, config_line, participants, order)
        .await;
}

#[tokio::test]
async fn paxos() {
    check_keys("paxos", "", GroupId(0)).await;
}

#[tokio::test]
async fn multipaxos() {
    check_keys("multipaxos", "", GroupId(0)).await;
}

#[tokio::test]
async fn raft() {
    check_keys("raft", "", GroupId(0)).await;
}

#[tokio::test]
async fn groups() {
    check_keys("raft", "groups = 3", GroupId(2)).await;
}

#[tokio::test]
async fn twophase() {
    check_transactions("twophase", "", 3, &[2, 1, 3]).await;
}

/// Classic mode assumes bounded delays, which a busy machine does not have.
#[tokio::test]
async fn threephase() {
    check_transactions("threephase", "options = { mode = \"quorum\" }", 3, &[2, 1, 3]).await;
}

/// Nodes 3 to 5 hold the coordinator.
#[tokio::test]
async fn replicated_coordinator() {
    check_transactions("twophase", "coordinator = \"replicated\"", 2, &[2, 4, 3, 5, 1]).await;
}

/// Every transaction adds one to each account, so a lost, repeated or partial one shows in the end.
#[tokio::test]
async fn shards() {
    let directory = TestDir::new("restarts");
    let mut cluster = Cluster::bootstrap_with(&directory, "twophase", "shards = 4");
    let load = Load::with_requests(cluster.client("client"), |_| kv::encode(&payment()));
    kill_two_nodes_in_turn(&mut cluster, async || load.wait_for_writes(3).await).await;
    let payment_count = load.finish().await;
    for item in read(&cluster.client("client"), ACCOUNTS.map(Bytes::from).into()).await {
        assert_eq!(item.value, Some(payment_count.to_string().into()));
    }
}
