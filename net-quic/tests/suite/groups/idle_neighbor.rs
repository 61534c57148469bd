//! A mostly idle group beside a busy one.

use super::hosts::{Sum, add, open_session};
use crate::cluster::until;
use consensus_core::{
    GroupId, NodeId,
    service::replicated_log::Limits,
    storage::wal::{self, Options},
};
use net_quic::{
    node::{Durability, Host, ReplicaNode, ReplicaSettings},
    testing::TestDir,
};
use raft::Raft;

const NODE: NodeId = NodeId(1);
const QUIET_GROUP: u32 = 1;
const BUSY_GROUP: u32 = 2;

async fn start_replica(host: &Host, group: u32, snapshot_bytes: usize) -> ReplicaNode<Raft> {
    let settings = ReplicaSettings::new(GroupId(group), [NODE]);
    let limits = Limits { snapshot_bytes, ..Limits::default() };
    let start_future = host.start_replica(settings, limits, Sum::default());
    start_future.await.unwrap()
}

/// The groups share a log that is truncated only from the front, so a few entries without a
/// snapshot would pin it forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_quiet_group_does_not_pin_the_shared_log() {
    let cluster = TestDir::formatted_separately(1);
    let dir = cluster.data(NODE);
    let settings = || {
        let mut settings = cluster.host_settings(NODE).unwrap();
        settings.durability = Durability::Fsync {
            dir: dir.clone(),
            options: Options { segment_bytes: 64 << 10, reclaim_segments: 2, ..Options::default() },
        };
        settings
    };
    let host = Host::start(settings()).await.unwrap();
    // A snapshot interval that the quiet group never reaches.
    let quiet_replica = start_replica(&host, QUIET_GROUP, 1 << 30).await;
    let busy_replica = start_replica(&host, BUSY_GROUP, 32 << 10).await;
    let client = cluster.client().unwrap();
    let mut quiet_session = open_session(&client, QUIET_GROUP).await;
    assert_eq!(add(&mut quiet_session, 7).await, 7);

    let mut busy_session = open_session(&client, BUSY_GROUP).await;
    for _ in 0..100 {
        busy_session.call(format!("{:04096}", 1)).await.unwrap();
    }
    let segment_count = || wal::inspect(&dir).map_or(0, |log| log.segments.len());
    until("the log is short", || (1..=4).contains(&segment_count())).await;
    drop((quiet_replica, busy_replica));
    host.shutdown().await;

    let host = Host::start(settings()).await.unwrap();
    let _quiet_replica = start_replica(&host, QUIET_GROUP, 1 << 30).await;
    assert_eq!(add(&mut quiet_session, 1).await, 8, "nothing is lost");
    host.shutdown().await;
}
