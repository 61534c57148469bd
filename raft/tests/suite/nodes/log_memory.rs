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

fn same(first: &Slots, other: &Slots) -> bool {
    *first.0.lock().unwrap() == *other.0.lock().unwrap()
}

async fn until_within(node: &ReplicaNode<Raft>, bytes: usize) {
    until("the log is within its limit", || {
        let log = node.status().log;
        log.is_some_and(|log| log.last.0 > 70 && log.bytes <= bytes)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicted_entries_reach_a_late_follower_and_a_restarted_state_machine() {
    let group = Group::new();
    let slots: [Slots; 3] = Default::default();
    let first = start(&group, 1, &slots[0]).await;
    let second = start(&group, 2, &slots[1]).await;
    first.set_log_memory(MIB);
    second.set_log_memory(MIB);
    let mut session = group.session().await;
    // More than the default limit, which applies during a start. Every command has its own slot.
    for slot in 0..70 {
        session.call(vec![slot; MIB / 2]).await.unwrap();
    }
    until_within(&first, MIB).await;
    until_within(&second, MIB).await;
    let has_all = |slots: &Slots| slots.0.lock().unwrap().len() == 70;
    until("node 1 has applied everything", || has_all(&slots[0])).await;

    let three = start(&group, 3, &slots[2]).await;
    until("node 3 has caught up", || same(&slots[0], &slots[2])).await;
    assert_eq!(three.snapshots().received, 0);

    first.shutdown().await.unwrap();
    let replayed = Slots::default();
    let first = start(&group, 1, &replayed).await;
    until("node 1 has replayed its log", || same(&replayed, &slots[2])).await;
    until_within(&first, Eviction::BYTES_DEFAULT).await;
}
