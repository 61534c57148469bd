//! Nodes whose frame limit is below the default size of a log batch.
#![allow(clippy::unwrap_used)]

use crate::cluster::WAIT_LIMIT;
use consensus_core::{
    NodeId,
    kv::{put, store::KeyValue},
};
use net_quic::{ClusterDir, node::ReplicaNode, testing::TestDir};
use raft::Raft;

async fn start(cluster: &ClusterDir, node: u16) -> ReplicaNode<Raft> {
    let mut settings = cluster.settings(NodeId(node)).unwrap();
    settings.limits.frame_bytes_max = 512 << 10;
    let start_future = cluster.start_with(settings, cluster.log_limits(), KeyValue::default());
    start_future.await.unwrap()
}

/// The follower is needed for a quorum, so the leader sends it batches of the maximum size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_needed_follower_catches_up_by_short_messages() {
    let cluster = TestDir::new(3);
    let (node_1, node_2) = (start(&cluster, 1).await, start(&cluster, 2).await);
    let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
    // Two full appends.
    for _ in 0..64 {
        session.call(put(b"key", &[7; 32 << 10])).await.unwrap();
    }
    node_2.shutdown().await.unwrap();
    let node_3 = start(&cluster, 3).await;
    session.call(put(b"key", b"last")).await.unwrap();
    drop((node_1, node_3));
}
