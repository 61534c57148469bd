//! A log that is much longer than its memory limit.

use super::group::{Group, Slots, until};
use consensus_core::{NodeId, log::Eviction, service::replicated_log::Limits};
use net_quic::node::{Durability, ReplicaNode};
use raft::Raft;
use std::time::Duration;

const MIB: usize = 1 << 20;

/// Starts a node that takes no snapshots.
async fn start(group: &Group, id: u16, slots: &Slots) -> ReplicaNode<Raft> {
    let node = group.start_machine(id, slots.clone(), Limits::default(), |settings| {
        settings.durability = Durability::fsync(group.dir.data(NodeId(id)));
        settings.protocol.election_timeout = Duration::from_secs(1)..=Duration::from_secs(2);
    });
    node.await.unwrap()
}

fn states_are_equal(first: &Slots, other: &Slots) -> bool {
    *first.0.lock().unwrap() == *other.0.lock().unwrap()
}

async fn until_log_memory_within(node: &ReplicaNode<Raft>, bytes_max: usize) {
    until("the log is within its limit", || {
        let log = node.status().log;
        log.is_some_and(|log| log.last.0 > 70 && log.bytes <= bytes_max)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn evicted_entries_reach_a_late_follower_and_a_restarted_state_machine() {
    let group = Group::new();
    let slots: [Slots; 3] = Default::default();
    let node_1 = start(&group, 1, &slots[0]).await;
    let node_2 = start(&group, 2, &slots[1]).await;
    node_1.set_log_memory(MIB);
    node_2.set_log_memory(MIB);
    let mut session = group.session().await;
    // More than the default limit, which applies during a start. Every command has its own slot.
    for slot in 0..70 {
        session.call(vec![slot; MIB / 2]).await.unwrap();
    }
    until_log_memory_within(&node_1, MIB).await;
    until_log_memory_within(&node_2, MIB).await;
    let has_all_slots = |slots: &Slots| slots.0.lock().unwrap().len() == 70;
    until("node 1 has applied everything", || has_all_slots(&slots[0])).await;

    let node_3 = start(&group, 3, &slots[2]).await;
    until("node 3 has caught up", || states_are_equal(&slots[0], &slots[2])).await;
    assert_eq!(node_3.snapshots().received, 0);

    node_1.shutdown().await.unwrap();
    let replayed_state = Slots::default();
    let node_1 = start(&group, 1, &replayed_state).await;
    until("node 1 has replayed its log", || states_are_equal(&replayed_state, &slots[2])).await;
    until_log_memory_within(&node_1, Eviction::BYTES_DEFAULT).await;
}
