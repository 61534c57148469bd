//! A single-group node becomes a host, and a client of the previous release keeps working.

use super::hosts::{Hosts, INITIAL_MEMBERS, Sum, add};
use crate::cluster::{WAIT_LIMIT, until};
use consensus_core::{GroupId, Lsn, NodeId, service::replicated_log::Limits};
use net_quic::{
    Client, Role,
    node::{self, Durability, ReplicaSettings, Settings},
    recovery::Survivor,
};
use raft::Raft;
use std::{fs, net::UdpSocket};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_single_group_directory_opens_as_a_host_with_group_zero() {
    let mut hosts = Hosts::start().await;
    for id in 1..=3 {
        hosts.stop(id).await;
    }
    // Start single-group nodes in directories that hosts have opened, and later switch back.
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let settings = single_group_settings(&hosts, id);
        let start_future = node::start_replica(settings, Limits::default(), Sum::default());
        nodes.push(start_future.await.unwrap());
    }
    let identity = hosts.dir.authority().issue(Role::Client).unwrap();
    let limits = net_quic::Limits { versions: 1..=3, ..net_quic::Limits::default() };
    let client = Client::connect(hosts.addresses.clone(), &identity, limits, None).unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    assert_eq!(add(&mut session, 1).await, 1);
    // Switch one at a time, so that nodes and hosts serve the same group.
    for (id, node) in (1..=3).zip(nodes) {
        node.shutdown().await.unwrap();
        hosts.start_host(id).await;
        let hosted_groups = hosts.hosts[&id].groups();
        assert_eq!(hosted_groups[0].founders.as_deref(), Some(&INITIAL_MEMBERS[..]));
        let settings = ReplicaSettings::new(GroupId(0), INITIAL_MEMBERS);
        hosts.try_start_replica(id, settings).await.unwrap();
        assert_eq!(add(&mut session, 1).await, 1 + u64::from(id));
    }
    hosts.start_groups([1]).await;
    let session_result = client.group(GroupId(1)).session(WAIT_LIMIT / 20).await;
    let reason = session_result.unwrap_err().to_string();
    assert!(reason.contains("only one group"), "{reason}");
    until("it has records of that group", || hosts.replicas[&(1, 1)].status().durable > Lsn::ZERO)
        .await;
    // A single-group node would silently leave the other groups without a replica.
    hosts.stop(1).await;
    let start_future =
        node::start_replica(single_group_settings(&hosts, 1), Limits::default(), Sum::default());
    let reason = start_future.await.unwrap_err().to_string();
    assert!(reason.contains("1 more groups, the first of which is 1"), "{reason}");
    let assert_recovery_is_rejected = || {
        let read_result = Survivor::read::<Raft>(&hosts.data_dir(1));
        let reason = read_result.unwrap_err().to_string();
        assert!(reason.contains("1 more groups"), "{reason}");
    };
    assert_recovery_is_rejected();
    // A copy without subdirectories.
    fs::remove_dir_all(hosts.data_dir(1).join("groups")).unwrap();
    assert_recovery_is_rejected();
    let start_future =
        node::start_replica(single_group_settings(&hosts, 1), Limits::default(), Sum::default());
    let reason = start_future.await.unwrap_err().to_string();
    assert!(reason.contains("groups/1/founding is missing"), "{reason}");
}

/// The program may hold its replicas for longer, as the example in the documentation of `Host`
/// does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_host_releases_its_address_though_its_replicas_are_kept() {
    let mut hosts = Hosts::start().await;
    hosts.start_groups([1]).await;
    let host = hosts.hosts.remove(&1).unwrap();
    let address = host.address();
    host.shutdown().await;
    assert!(hosts.replicas.contains_key(&(1, 1)));
    drop(UdpSocket::bind(address).expect("its address is free"));
}

/// The settings of a single-group node.
fn single_group_settings(hosts: &Hosts, id: u16) -> Settings<Raft> {
    let identity = hosts.dir.authority().issue(Role::Node(NodeId(id))).unwrap();
    let addresses = hosts.addresses.clone();
    let mut settings = Settings::new(hosts.dir.id(), NodeId(id), identity, addresses);
    settings.durability = Durability::fsync(hosts.data_dir(id));
    settings
}
