//! A host's status and metrics with a full disk, and with nodes that groups have removed.

use super::{
    hosts::{Hosts, Sum, add, open_session},
    starts::{NODE, SingleHost},
};
use crate::cluster::{WAIT_LIMIT, retry_change, until};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, NodeId, Sequence,
    runtime::Management as _,
    service::{Answer, replicated_log::Limits},
};
use net_quic::{Client, Role, node::ReplicaSettings, testing::retry};
use raft::Raft;
use std::net::SocketAddr;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// The full HTTP response of the monitoring server at `address`.
async fn http_get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Removes a node from a recently active group, and makes the node notice.
async fn remove_member(hosts: &Hosts, group: u32, node: u16) {
    let (client, operator) = (hosts.client(Role::Client), hosts.client(Role::Operator));
    add(&mut open_session(&client, group).await, 1).await;
    let (group, node) = (GroupId(group), NodeId(node));
    let operator = operator.group(group);
    retry_change(|time_left| operator.remove(node, time_left)).await;
    // On a slow machine the group may be quiescent by now. A request wakes the replica, which then
    // misses its leader.
    let _ = client.group(group).read_at(node, "", WAIT_LIMIT).await;
}

/// Operators see this in the list of nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_shows_that_its_disk_is_full() {
    let single_host = SingleHost::new();
    let host = single_host.start_host().await;
    let settings = ReplicaSettings::<Raft>::new(GroupId(7), [NODE]);
    let start_future = host.start_replica(settings, Limits::default(), Sum::default());
    let replica = start_future.await.unwrap();
    replica.wait_until_ready().await.unwrap();
    let identity = single_host.cluster.authority().issue(Role::Operator).unwrap();
    let addresses = [(NODE, host.address())].into();
    let limits = net_quic::Limits::default();
    let operator = Client::connect(addresses, &identity, limits, None).unwrap();
    let wait_for_disk_full_flag = async |is_full: bool| {
        let field = format!("\"disk_full\":{is_full}");
        let poll_until_reported =
            async { while !operator.inspect(NODE, WAIT_LIMIT).await.unwrap().contains(&field) {} };
        let wait_result = timeout(WAIT_LIMIT, poll_until_reported).await;
        assert!(wait_result.is_ok(), "it never shows {field}");
    };
    wait_for_disk_full_flag(false).await;
    single_host.files.set_full(true);
    let call = replica.handle().call(ClientId(1), Sequence(0), Bytes::new());
    wait_for_disk_full_flag(true).await;
    single_host.files.set_full(false);
    wait_for_disk_full_flag(false).await;
    let response = call.await;
    assert!(matches!(response, Answer::Done(_)), "{response:?}");
    replica.shutdown().await.unwrap();
    host.shutdown().await;
}

/// Otherwise the alert for expiring certificates would never fire.
#[tokio::test]
async fn a_host_without_groups_shows_when_its_certificate_expires() {
    let hosts = Hosts::start().await;
    let metrics = hosts.hosts[&1].metrics();
    assert!(metrics.contains("\nconsensus_certificate_expiry_timestamp_seconds "), "{metrics}");
}

/// Otherwise a load balancer would stop routing to its other groups, and an alert would never
/// clear.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_that_one_group_has_removed_is_ready_and_not_behind() {
    let mut hosts = Hosts::start().await;
    hosts.start_groups([7, 8]).await;
    add(&mut open_session(&hosts.client(Role::Client), 8).await, 1).await;
    let host = &hosts.hosts[&2];
    let monitor_address = host.monitor(([127, 0, 0, 1], 0).into()).await.unwrap();
    remove_member(&hosts, 7, 2).await;
    let has_metric = |line: &str| host.metrics().contains(line);
    until("it knows no leader of group 7", || {
        has_metric("\nconsensus_leader_known{group=\"7\"} 0")
    })
    .await;
    until("it is not compared with the others", || {
        !has_metric("\nconsensus_log_applied_index{group=\"7\"}")
    })
    .await;
    assert!(has_metric("\nconsensus_log_applied_index{group=\"8\"}"));
    until_ready(monitor_address).await;
}

async fn until_ready(monitor_address: SocketAddr) {
    let probe = async || match http_get(monitor_address, "/readyz").await {
        response if response.starts_with("HTTP/1.1 200") => Ok(()),
        response => Err(response),
    };
    retry(WAIT_LIMIT, probe).await;
}

/// A start function may return only the replicas. Readiness probes and log reclamation must
/// continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_continues_without_its_handle_until_its_last_replica_has_ended() {
    let single_host = SingleHost::new();
    let host = single_host.start_host().await;
    let monitor_address = host.monitor(([127, 0, 0, 1], 0).into()).await.unwrap();
    let mut replicas = Vec::new();
    for group in [7, 8] {
        let settings = ReplicaSettings::<Raft>::new(GroupId(group), [NODE]);
        let start_future = host.start_replica(settings, Limits::default(), Sum::default());
        replicas.push(start_future.await.unwrap());
    }
    drop(host);
    for replica in replicas {
        until_ready(monitor_address).await;
        replica.shutdown().await.unwrap();
    }
    let has_ended = || std::net::TcpStream::connect(monitor_address).is_err();
    until("the host has stopped", has_ended).await;
    single_host.start_host().await.shutdown().await;
}

/// Otherwise the alert for lost peers would never clear.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn an_initial_member_removed_from_all_groups_is_not_a_lost_peer() {
    let mut hosts = Hosts::start().await;
    hosts.start_groups([7, 8]).await;
    for group in [7, 8] {
        remove_member(&hosts, group, 3).await;
    }
    hosts.stop(3).await;
    let has_peer_metric = |peer| {
        let line = format!("\nconsensus_peer_connected{{peer=\"{peer}\"}}");
        hosts.hosts[&1].metrics().contains(&line)
    };
    until("node 3 no longer counts as lost", || !has_peer_metric(3)).await;
    assert!(has_peer_metric(2));
}
