//! How clients find the nodes of a group.

use super::hosts::{Hosts, INITIAL_MEMBERS, add, open_session};
use crate::cluster::{WAIT_LIMIT, retry_change};
use consensus_core::{GroupId, NodeId, runtime::Management};
use net_quic::{Client, Limits, Role, member, node::ReplicaSettings};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_client_finds_the_leader_on_a_node_that_belongs_to_its_group_alone() {
    let mut hosts = Hosts::start().await;
    let initial_addresses = hosts.addresses.clone();
    hosts.start_groups([0, 7]).await;
    hosts.dir.format(NodeId(4));
    hosts.start_host(4).await;
    let join_settings = ReplicaSettings::joining(GroupId(7), INITIAL_MEMBERS);
    hosts.try_start_replica(4, join_settings).await.unwrap();
    let disk = hosts.replicas[&(4, 7)].disk();
    let new_member = member(NodeId(4), disk, hosts.addresses[&NodeId(4)]);
    let operator = hosts.client(Role::Operator).group(GroupId(7));
    retry_change(|time_left| operator.add_learner(new_member.clone(), time_left)).await;
    retry_change(|time_left| operator.promote(NodeId(4), time_left)).await;
    let transfer = operator.transfer_leadership(Some(NodeId(4)), WAIT_LIMIT);
    assert_eq!(transfer.await, Ok(NodeId(4)));

    let identity = hosts.dir.authority().issue(Role::Client).unwrap();
    let client = Client::connect(initial_addresses, &identity, Limits::default(), None).unwrap();
    assert_eq!(add(&mut open_session(&client, 0).await, 1).await, 1);
    assert_eq!(add(&mut open_session(&client, 7).await, 2).await, 2);
}
