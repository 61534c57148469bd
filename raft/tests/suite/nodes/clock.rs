//! At which moment a real node reads its clock.

use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence,
    kv::{self, Operation},
    runtime::{self, Running},
    service::Answer,
};
use raft::{Options, Raft};
use std::time::Duration;

fn agreed_leader_index(nodes: &[Running<Raft>]) -> Option<usize> {
    let leader_id = nodes[0].status().leader?;
    let ids = (1..=nodes.len() as u16).map(NodeId);
    let all_agree = nodes.iter().all(|node| node.status().leader == Some(leader_id));
    all_agree.then(|| ids.take_while(|node| *node != leader_id).count())
}

/// RF-19: a call that arrived while its node was paused is checked against the time at which it is
/// dequeued, not against the node's last clock reading, because the lease may have expired. The
/// test advances the clock manually.
#[tokio::test(start_paused = true)]
async fn rf19_a_lease_is_checked_after_the_call_is_dequeued() {
    let options = Options { lease_percent: Some(99), ..Options::default() };
    let nodes = runtime::cluster::<Raft>(3, &options, &runtime::Options::default());
    let mut nodes = nodes.expect("it starts");
    while agreed_leader_index(&nodes).is_none() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // Some rounds of heartbeats, so that there is a lease.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let leader_index = agreed_leader_index(&nodes).expect("nobody disturbs it");
    let leader = nodes.swap_remove(leader_index);
    let call = |sequence, body| leader.handle().call(ClientId(1), Sequence(sequence), body);
    let session_response = call(0, Bytes::new()).await;
    assert!(matches!(session_response, Answer::Done(_)), "{session_response:?}");
    let get = || kv::encode(&Operation::Get { key: Bytes::from_static(b"x") });
    // No node is left to confirm the leader, so any response comes from the lease.
    drop(nodes);
    let lease_read = call(1, get()).await;
    assert!(matches!(lease_read, Answer::Done(_)), "{lease_read:?}");

    let stale_read = call(2, get());
    tokio::time::advance(Duration::from_millis(400)).await;
    let stale_read = stale_read.await;
    assert!(matches!(stale_read, Answer::Refused(_)), "stale: {stale_read:?}");
}
