//! Local reads of a node's state.
#![allow(clippy::unwrap_used)]

use crate::cluster::{CommandHistory, WAIT_LIMIT, until};
use consensus_core::{NodeId, runtime::Shared};
use net_quic::testing::TestCluster;
use raft::Raft;
use std::sync::mpsc;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn the_state_of_a_node_can_be_read_when_the_others_are_gone() {
    let (states_tx, states_rx) = mpsc::channel();
    let mut cluster = TestCluster::<Raft, _>::start(3, move |_, _| {
        let state = Shared::new(CommandHistory::default());
        states_tx.send(state.clone()).unwrap();
        state
    })
    .await;
    let node_1_state = states_rx.recv().unwrap();
    let client = cluster.dir().client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    session.call("kept").await.unwrap();
    let has_applied = || node_1_state.read_stale(|history| !history.0.is_empty());
    until("node 1 has the command", has_applied).await;

    cluster.stop(NodeId(2)).await;
    cluster.stop(NodeId(3)).await;
    assert_eq!(node_1_state.read_stale(|history| history.0.clone()), ["kept"]);
}
