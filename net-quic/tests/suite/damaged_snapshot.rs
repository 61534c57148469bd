//! A snapshot that is corrupted on disk while its node runs.
#![allow(clippy::unwrap_used)]

use crate::cluster::{CommandHistory, WAIT_LIMIT, until};
use consensus_core::{NodeId, service::replicated_log::Limits};
use net_quic::{processes::free_addresses, testing::TestDir};
use raft::Raft;
use std::fs;

/// The leader's log starts after the snapshot, so it has no other way to catch the node up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_joins_though_the_leaders_disk_has_damaged_its_snapshot() {
    let cluster = TestDir::new(1);
    let address = free_addresses(1)[0];
    let mut settings = cluster.settings::<Raft>(NodeId(1)).unwrap();
    settings.protocol.keep_bytes = 0;
    let limits = Limits { snapshot_bytes: 64 << 10, ..Limits::default() };
    let leader = cluster.start_with(settings, limits, CommandHistory::default());
    let leader = leader.await.unwrap();
    let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
    for fill_byte in 0..3 {
        session.call(vec![fill_byte; 32 << 10]).await.unwrap();
    }
    until("there is a snapshot", || leader.snapshots().kept > 0).await;
    for entry in fs::read_dir(cluster.data(NodeId(1)).join("snapshots")).unwrap() {
        let file = entry.unwrap().path();
        let mut bytes = fs::read(&file).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(&file, bytes).unwrap();
    }
    let joined_node =
        cluster.join::<Raft, _>(NodeId(2), address, CommandHistory::default(), WAIT_LIMIT);
    let joined_node = joined_node.await.unwrap();
    assert_eq!(joined_node.snapshots().received, 1);
    assert!(leader.snapshots().kept > 1, "another has taken its place");
    drop((leader, joined_node));
}
