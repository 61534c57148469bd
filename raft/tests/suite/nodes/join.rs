//! A new node joins the cluster, and resumes after a restart.

use super::group::{Group, Slots, TIMEOUT, until};
use consensus_core::{
    NodeId,
    runtime::{ManageError, Management as _, until_known},
};
use net_quic::{SessionOptions, processes::free_addresses};
use raft::Raft;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_joins_by_one_call_and_counts_after_another_is_removed() {
    let group = Group::new();
    let slots = [(); 4].map(|()| Slots::default());
    let mut initial_members = Vec::new();
    for (id, slots) in (1..=3).zip(&slots) {
        initial_members.push(group.start(id, slots).await.unwrap());
    }
    let options = SessionOptions::new(TIMEOUT).with_attempt(TIMEOUT / 10);
    let client = group.dir.client().unwrap();
    let mut session = client.session_with(options).await.unwrap();
    session.call("a1").await.unwrap();

    let (new_id, address) = (NodeId(4), free_addresses(1)[0]);
    let join = async || {
        let join_future = group.dir.join::<Raft, _>(new_id, address, slots[3].clone(), TIMEOUT);
        join_future.await.unwrap()
    };
    let node = join().await;
    let is_voter = || {
        let group = node.group();
        group.is_some_and(|group| group.members.voters.iter().any(|voter| voter.node == new_id))
    };
    until("the new node knows that it votes", is_voter).await;
    let has_value = |text: &'static str| {
        let slots = slots[3].clone();
        move || slots.0.lock().unwrap().values().any(|value| value == text)
    };
    until("it has the values written before", has_value("a1")).await;

    node.shutdown().await.unwrap();
    session.call("b2").await.unwrap();
    let node = join().await;
    until("it has the values written meanwhile", has_value("b2")).await;

    let operator = group.dir.operator().unwrap();
    let removal_result =
        until_known(TIMEOUT, |remaining| operator.remove(NodeId(1), remaining)).await;
    assert!(matches!(removal_result, Ok(_) | Err(ManageError::Impossible)), "{removal_result:?}");
    let is_node_1_removed = || node.group().is_some_and(|group| group.member(NodeId(1)).is_none());
    until("it is let go", is_node_1_removed).await;
    drop(initial_members.remove(0));
    session.call("c3").await.unwrap();
    until("it has the values written since", has_value("c3")).await;
    node.shutdown().await.unwrap();
}
