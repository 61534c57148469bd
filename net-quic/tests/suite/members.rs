//! The membership that a running node reports.
#![allow(clippy::unwrap_used)]

use crate::cluster::{CommandHistory, WAIT_LIMIT};
use consensus_core::NodeId;
use net_quic::{processes::free_addresses, testing::TestCluster};
use raft::Raft;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_reports_members_that_join_and_its_own_shutdown() {
    let (node_1, node_4) = (NodeId(1), NodeId(4));
    let mut cluster = TestCluster::<Raft, _>::start(3, |_, _| CommandHistory::default()).await;
    let mut membership_rx = cluster.node(node_1).group_changes();
    let (dir, address) = (cluster.dir().clone(), free_addresses(1)[0]);
    let pending_join = dir.join::<Raft, _>(node_4, address, CommandHistory::default(), WAIT_LIMIT);
    let _joined_node = pending_join.await.unwrap();
    let becomes_voter = async {
        loop {
            let membership = membership_rx.borrow_and_update().clone();
            if membership.is_some_and(|membership| membership.is_voter(node_4)) {
                return;
            }
            membership_rx.changed().await.unwrap();
        }
    };
    timeout(WAIT_LIMIT, becomes_voter).await.expect("it hears of node 4");

    cluster.stop(node_1).await;
    let channel_closed = async { while membership_rx.changed().await.is_ok() {} };
    timeout(WAIT_LIMIT, channel_closed).await.expect("it has ended");
}
