//! Changed addresses: clients and nodes find a group whose members are no longer at their
//! configured addresses.

#![allow(clippy::unwrap_used)]

use crate::support::{TIMEOUT, free_addresses, group::Group, until};
use bytes::Bytes;
use consensus_core::{
    NodeId,
    kv::{self, Operation},
    runtime::{ManageError, Management},
};
use net_quic::{
    Client, Limits, Role,
    node::{Joins, LogProtocol, Settings},
};
use std::time::Duration;

/// The pause before retrying a change that was rejected temporarily.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Removes a member, although a busy machine may elect another leader meanwhile.
async fn remove_member(operator: &Client, node: NodeId) {
    let mut may_be_removed = false;
    let removal = async {
        loop {
            match operator.remove(node, TIMEOUT).await {
                Err(ManageError::Unknown) => may_be_removed = true,
                Err(ManageError::Impossible) if may_be_removed => return,
                Err(error) if error.is_transient() => tokio::time::sleep(RETRY_DELAY).await,
                Err(error) => panic!("node {node} is not removed: {error}"),
                Ok(_) => return,
            }
        }
    };
    let result = tokio::time::timeout(2 * TIMEOUT, removal).await;
    assert!(result.is_ok(), "node {node} is never removed");
}

/// A client learns the members and the leader from the group, even if the leader joined later and
/// all initial members have been removed.
async fn clients_that_know_the_initial_members_follow_the_group<A: LogProtocol>(
    options: A::Options,
) {
    let mut group = Group::<A>::of_three(options).await;
    let operator = group.operator.clone();
    let early_client = group.client_of_initial_members();
    let mut session = early_client.session(TIMEOUT).await.unwrap();
    let mut put = async |value: &'static str| {
        let (key, value) = (Bytes::from("key"), Bytes::from(value));
        session.call(kv::encode(&Operation::Put { key, value })).await
    };
    put("one").await.unwrap();
    group.add_voters(4..=4).await;
    group.make_leader(4).await;
    put("two").await.unwrap();
    drop(early_client.session(TIMEOUT).await.unwrap());
    drop(group.client_of_initial_members().session(TIMEOUT).await.unwrap());

    group.add_voters(5..=6).await;
    put("three").await.unwrap();
    until("the client has heard of them", || early_client.nodes().count() == 6).await;
    for id in 1..=3 {
        remove_member(&operator, NodeId(id)).await;
    }
    for id in 1..=3 {
        group.stop(id).await;
    }
    put("four").await.unwrap();
    drop(early_client.session(TIMEOUT).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn clients_that_know_the_initial_members_follow_a_raft_group() {
    let options = raft::Options::default();
    clients_that_know_the_initial_members_follow_the_group::<raft::Raft>(options).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn clients_that_know_the_initial_members_follow_a_multipaxos_group() {
    let options = multipaxos::Options::default();
    clients_that_know_the_initial_members_follow_the_group::<multipaxos::MultiPaxos>(options).await;
}

/// Every address in the log is wrong, and only a leader could change that. So nodes also try the addresses
/// that the operator configures.
async fn all_members_move_concurrently<A: LogProtocol>(options: A::Options) {
    let mut group = Group::<A>::of_three(options).await;
    let operator = group.operator.clone();
    group.add_voters(4..=6).await;
    for id in 1..=3 {
        remove_member(&operator, NodeId(id)).await;
    }
    until("one of the new ones leads", || group.leader().is_some_and(|leader| leader.0 > 3)).await;
    for id in 1..=6 {
        group.stop(id).await;
    }
    let new_addresses = free_addresses(4..=6);
    for id in 4..=6u16 {
        let use_new_address = |settings: &mut Settings<A>| {
            settings.joins = Joins::New;
            settings.listen = Some(new_addresses[&NodeId(id)]);
            settings.contacts = new_addresses.clone();
        };
        group.start(id, use_new_address).await;
    }
    until("one of them leads", || group.leader().is_some()).await;

    // Move the nodes again. This time they get the new addresses while running, and clients know
    // only one address.
    for id in 4..=6 {
        group.stop(id).await;
    }
    let new_addresses = free_addresses(4..=6);
    for id in 4..=6u16 {
        group.join(id, Joins::New, Some(new_addresses[&NodeId(id)])).await;
    }
    for node in group.nodes.values() {
        node.set_addresses(new_addresses.clone());
    }
    until("one of them leads", || group.leader().is_some()).await;
    let identity = group.directory.authority().issue(Role::Client).unwrap();
    let only_node_4 = [(NodeId(4), new_addresses[&NodeId(4)])].into();
    let client = Client::connect(only_node_4, &identity, Limits::default(), None).unwrap();
    drop(client.session(TIMEOUT).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn all_members_of_a_raft_group_move_concurrently() {
    all_members_move_concurrently::<raft::Raft>(raft::Options::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn all_members_of_a_multipaxos_group_move_concurrently() {
    all_members_move_concurrently::<multipaxos::MultiPaxos>(multipaxos::Options::default()).await;
}
