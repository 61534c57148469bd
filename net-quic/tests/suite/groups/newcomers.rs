//! The steps of docs/operating/membership.md for a host on a new machine, and of
//! docs/operating/lost-disk.md for one whose disk is lost.

use super::hosts::{Hosts, INITIAL_MEMBERS, Sum, add, open_session};
use crate::cluster::{CLUSTER, WAIT_LIMIT, in_virtual_time, retry_change, until};
use consensus_core::{GroupId, NodeId, runtime::Management as _, service::replicated_log::Limits};
use net_quic::{
    Client, ClusterCa, ClusterDir, Role, member,
    node::{self, Host, HostSettings, ReplicaNode, ReplicaSettings},
    processes::free_addresses,
    testing::TestDir,
};
use raft::Raft;
use std::{collections::BTreeMap, fs, net::UdpSocket, time::Duration};
use tokio::time::sleep;

const GROUP: GroupId = GroupId(7);
/// Virtual time in which a stopped host releases its port.
const PORT_RELEASE_DELAY: Duration = Duration::from_millis(100);

async fn start_replica(
    cluster: &ClusterDir,
    host: &Host,
    settings: ReplicaSettings<Raft>,
) -> ReplicaNode<Raft> {
    let start_future = host.start_replica(settings, cluster.log_limits(), Sum::default());
    start_future.await.unwrap()
}

/// The other hosts accept the new disk's connection, and messages of group 0 name no replica.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_empty_disk_votes_only_in_groups_that_have_readmitted_it() {
    in_virtual_time(async {
        let cluster = TestDir::new(3);
        let groups = [GROUP, GroupId(9), GroupId(0)];
        let (mut hosts, mut replicas) = (BTreeMap::new(), BTreeMap::new());
        for node in INITIAL_MEMBERS {
            let settings = cluster.host_settings(node).unwrap();
            let host = cluster.start_host(settings).await.unwrap();
            for group in groups {
                let replica =
                    start_replica(&cluster, &host, ReplicaSettings::new(group, INITIAL_MEMBERS))
                        .await;
                replicas.insert((node, group), replica);
            }
            hosts.insert(node, host);
        }
        let client = cluster.client().unwrap();
        let mut readmitted_session = open_session(&client, GROUP.0).await;
        assert_eq!(add(&mut readmitted_session, 1).await, 1);
        let mut other_sessions = Vec::new();
        for group in &groups[1..] {
            let mut session = open_session(&client, group.0).await;
            assert_eq!(add(&mut session, 1).await, 1);
            other_sessions.push(session);
        }
        // Wait for the record: a host that has never seen the old disk would accept the new one as the
        // initial member's.
        let disks_file = cluster.data(NodeId(1)).join("groups/met/founding");
        until("node 1 has met node 3", || {
            fs::read_to_string(&disks_file).is_ok_and(|contents| contents.contains("disk 3"))
        })
        .await;

        let [node_1, node_2, node_3] = [1, 2, 3].map(NodeId);
        replicas.retain(|(node, _), _| *node != node_3);
        hosts.remove(&node_3).unwrap().shutdown().await;
        fs::remove_dir_all(cluster.data(node_3)).unwrap();
        let settings = cluster.host_settings(node_3).unwrap();
        let disk = node::init(&cluster.data(node_3), settings.cluster, node_3).unwrap();
        let new_member = || member(node_3, disk, cluster.address(NodeId(3)));
        let operator_for = |group| cluster.operator().unwrap().group(group);
        let group_operator = operator_for(GROUP);
        retry_change(|time_left| group_operator.readmit(new_member(), time_left)).await;
        sleep(PORT_RELEASE_DELAY).await;
        let host = cluster.start_host(settings).await.unwrap();
        // The program starts as usual.
        for group in groups {
            let replica =
                start_replica(&cluster, &host, ReplicaSettings::new(group, INITIAL_MEMBERS)).await;
            replicas.insert((node_3, group), replica);
        }
        retry_change(|time_left| group_operator.promote(node_3, time_left)).await;

        // The new disk connects before group 0 knows its members.
        replicas.retain(|(node, _), _| *node != node_1);
        hosts.remove(&node_1).unwrap().shutdown().await;
        sleep(PORT_RELEASE_DELAY).await;
        let settings = cluster.host_settings(node_1).unwrap();
        hosts.insert(node_1, cluster.start_host(settings).await.unwrap());
        for group in groups {
            if group == GroupId(0) {
                let is_connected = || hosts[&node_1].round_trips().contains_key(&node_3);
                until("the new disk is connected", is_connected).await;
            }
            let settings = ReplicaSettings::new(group, INITIAL_MEMBERS);
            let replica = start_replica(&cluster, &hosts[&node_1], settings).await;
            replicas.insert((node_1, group), replica);
        }
        assert_eq!(add(&mut readmitted_session, 1).await, 2);
        for group in groups {
            let replica = replicas.remove(&(node_2, group)).unwrap();
            replica.shutdown().await.unwrap();
        }
        assert_eq!(add(&mut readmitted_session, 1).await, 3);
        for (mut other_session, group) in other_sessions.into_iter().zip(&groups[1..]) {
            other_session.patience = Duration::from_secs(2);
            assert!(
                other_session.call("1").await.is_err(),
                "one node of three has decided in group {group}"
            );

            // Once the group readmits it, its vote counts there too.
            let settings = ReplicaSettings::new(*group, INITIAL_MEMBERS);
            let replica = start_replica(&cluster, &hosts[&node_2], settings).await;
            let operator = operator_for(*group);
            retry_change(|time_left| operator.readmit(new_member(), time_left)).await;
            retry_change(|time_left| operator.promote(node_3, time_left)).await;
            replica.shutdown().await.unwrap();
            other_session.patience = WAIT_LIMIT;
            assert_eq!(&other_session.repeat("1").await.unwrap()[..], b"2");
        }
        drop((replicas, hosts, host));
    });
}

/// A restarted in-memory host has lost its promises, like a host with a blank disk.
#[test]
fn a_host_in_memory_does_not_vote_again_after_a_restart() {
    in_virtual_time(async {
        let ca = ClusterCa::generate(CLUSTER).unwrap();
        let addresses: BTreeMap<_, _> =
            INITIAL_MEMBERS.into_iter().zip(free_addresses(3)).collect();
        let start = async |node| {
            let identity = ca.issue(Role::Node(node)).unwrap();
            let settings = HostSettings::new(CLUSTER, node, identity, addresses.clone());
            let host = Host::start(settings).await.unwrap();
            let settings = ReplicaSettings::<Raft>::new(GROUP, INITIAL_MEMBERS);
            let replica = host.start_replica(settings, Limits::default(), Sum::default());
            (replica.await.unwrap(), host)
        };
        let [node_1, node_2, node_3] = INITIAL_MEMBERS;
        let mut hosts = BTreeMap::new();
        for node in INITIAL_MEMBERS {
            hosts.insert(node, start(node).await);
        }
        let identity = ca.issue(Role::Operator).unwrap();
        let client =
            Client::connect(addresses.clone(), &identity, Default::default(), None).unwrap();
        let mut session = open_session(&client, GROUP.0).await;
        assert_eq!(add(&mut session, 1).await, 1);
        let is_connected = |host: &Host| host.round_trips().contains_key(&node_3);
        until("they have met", || is_connected(&hosts[&node_1].1)).await;

        let (replica, host) = hosts.remove(&node_3).unwrap();
        drop(replica);
        host.shutdown().await;
        until("the loss is noticed", || !is_connected(&hosts[&node_1].1)).await;
        sleep(PORT_RELEASE_DELAY).await;
        hosts.insert(node_3, start(node_3).await);
        until("it is connected again", || is_connected(&hosts[&node_1].1)).await;
        assert_eq!(add(&mut session, 1).await, 2);
        // The next leader needs another node's vote.
        let group_client = client.group(GROUP);
        let transfer_result = group_client.transfer_leadership(Some(node_2), WAIT_LIMIT).await;
        assert_eq!(transfer_result, Ok(node_2));
        let (replica, host) = hosts.remove(&node_2).unwrap();
        drop(replica);
        host.shutdown().await;
        session.patience = Duration::from_secs(2);
        assert!(session.call("1").await.is_err(), "one of three has decided");
    });
}

/// The other hosts know its earlier disk, and were down when that was replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_disk_replaced_before_bootstrap_counts_as_the_initial_members() {
    let mut hosts = Hosts::start().await;
    for id in [1, 2] {
        let disks_file = hosts.data_dir(id).join("groups/met/founding");
        until("it has met node 3", || {
            fs::read_to_string(&disks_file).is_ok_and(|contents| contents.contains("disk 3"))
        })
        .await;
    }
    for id in 1..=3 {
        hosts.stop(id).await;
    }
    hosts.dir.format(NodeId(3));

    hosts.start_host(1).await;
    // A wrong member list, which can be corrected while nothing has been written.
    let settings = ReplicaSettings::new(GROUP, [1, 3].map(NodeId));
    hosts.try_start_replica(1, settings).await.unwrap();
    let misconfigured_replica = hosts.replicas.remove(&(1, GROUP.0)).unwrap();
    misconfigured_replica.shutdown().await.unwrap();
    for id in 1..=3 {
        if id > 1 {
            hosts.start_host(id).await;
        }
        let settings = ReplicaSettings::new(GROUP, INITIAL_MEMBERS);
        hosts.try_start_replica(id, settings).await.unwrap();
    }
    let mut session = open_session(&hosts.client(Role::Client), GROUP.0).await;
    assert_eq!(add(&mut session, 1).await, 1);
    hosts.stop(2).await;
    assert_eq!(add(&mut session, 1).await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_host_is_added_and_another_comes_back_with_an_empty_disk() {
    let cluster = TestDir::new(3);
    let node_4_address = free_addresses(1)[0];
    let dir = cluster.path();
    let mut hosts = BTreeMap::new();
    for node in INITIAL_MEMBERS {
        let settings = cluster.host_settings(node).unwrap();
        let host = cluster.start_host(settings).await.unwrap();
        let replica =
            start_replica(&cluster, &host, ReplicaSettings::new(GROUP, INITIAL_MEMBERS)).await;
        hosts.insert(node, (replica, host));
    }
    let mut session = open_session(&cluster.client().unwrap(), GROUP.0).await;
    assert_eq!(add(&mut session, 1).await, 1);
    let operator = cluster.operator().unwrap().group(GROUP);

    // A new machine.
    let node = NodeId(4);
    let identity = ClusterCa::load(dir).unwrap().issue(Role::Node(node));
    let credential_files = (dir.join("node-4.pem"), dir.join("node-4.key"));
    identity.unwrap().save(&credential_files.0, &credential_files.1).unwrap();
    let mut settings = cluster.host_settings(node).unwrap();
    node::init(&cluster.data(node), settings.cluster, node).unwrap();
    settings.listen = Some(node_4_address);
    let host = cluster.start_host(settings).await.unwrap();
    let replica =
        start_replica(&cluster, &host, ReplicaSettings::joining(GROUP, INITIAL_MEMBERS)).await;
    let new_member = member(node, replica.disk(), node_4_address);
    retry_change(|time_left| operator.add_learner(new_member.clone(), time_left)).await;
    retry_change(|time_left| operator.promote(node, time_left)).await;
    hosts.insert(node, (replica, host));

    // A lost disk.
    let node = NodeId(3);
    let (replica, host) = hosts.remove(&node).unwrap();
    drop(replica);
    host.shutdown().await;
    fs::remove_dir_all(cluster.data(node)).unwrap();
    let settings = cluster.host_settings(node).unwrap();
    let disk = node::init(&cluster.data(node), settings.cluster, node).unwrap();
    let new_member = member(node, disk, cluster.address(NodeId(3)));
    retry_change(|time_left| operator.readmit(new_member.clone(), time_left)).await;
    until("the port is free", || UdpSocket::bind(cluster.address(NodeId(3))).is_ok()).await;
    let host = cluster.start_host(settings).await.unwrap();
    let replica =
        start_replica(&cluster, &host, ReplicaSettings::joining(GROUP, INITIAL_MEMBERS)).await;
    retry_change(|time_left| operator.promote(node, time_left)).await;
    hosts.insert(node, (replica, host));

    // A quorum is three of four, so both new disks must vote.
    let (replica, host) = hosts.remove(&NodeId(1)).unwrap();
    drop(replica);
    host.shutdown().await;
    assert_eq!(add(&mut session, 1).await, 2);
    drop(hosts);
}

/// Gives node 4 a blank disk, and adds it as a voter to all groups.
async fn add_node_4(hosts: &mut Hosts, groups: [GroupId; 2]) {
    let node = NodeId(4);
    hosts.dir.format(node);
    hosts.start_host(4).await;
    for group in groups {
        let settings = ReplicaSettings::joining(group, INITIAL_MEMBERS);
        hosts.try_start_replica(4, settings).await.unwrap();
        let disk = hosts.replicas[&(4, group.0)].disk();
        let new_member = member(node, disk, hosts.addresses[&node]);
        let operator = hosts.client(Role::Operator).group(group);
        retry_change(|time_left| operator.add_learner(new_member.clone(), time_left)).await;
        retry_change(|time_left| operator.promote(node, time_left)).await;
    }
}

/// The lagging host's log still lists the previous disk. If the host rejected the leader's
/// messages, it would never learn of the new disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_host_that_missed_a_disk_replacement_follows_the_leader_on_the_new_disk() {
    let mut hosts = Hosts::start().await;
    let (groups, node_4) = ([GroupId(0), GROUP], NodeId(4));
    let knows_current_disk = |hosts: &Hosts, group: GroupId| {
        let members = hosts.replicas[&(1, group.0)].group();
        let member_disk = members.and_then(|members| Some(members.member(node_4)?.disk));
        member_disk == Some(hosts.replicas[&(4, group.0)].disk())
    };
    hosts.start_groups(groups.map(|group| group.0)).await;
    add_node_4(&mut hosts, groups).await;
    for group in groups {
        until("node 1 knows the first disk", || knows_current_disk(&hosts, group)).await;
        // A quorum is three of four, so this node has to store and acknowledge the command.
        let replica_3 = hosts.replicas.remove(&(3, group.0)).unwrap();
        replica_3.shutdown().await.unwrap();
        add(&mut open_session(&hosts.client(Role::Client), group.0).await, 1).await;
        let settings = ReplicaSettings::new(group, INITIAL_MEMBERS);
        hosts.try_start_replica(3, settings).await.unwrap();
    }
    hosts.stop(1).await;
    let operator = hosts.client(Role::Operator);
    for group in groups {
        let operator = operator.group(group);
        retry_change(|time_left| operator.remove(node_4, time_left)).await;
    }
    hosts.stop(4).await;
    let is_free = |address| UdpSocket::bind(address).is_ok();
    until("the port is free", || is_free(hosts.addresses[&node_4])).await;
    add_node_4(&mut hosts, groups).await;
    for group in groups {
        let operator = operator.group(group);
        // A busy machine may elect another leader meanwhile.
        let transfer = async {
            while operator.transfer_leadership(Some(node_4), WAIT_LIMIT).await != Ok(node_4) {}
        };
        tokio::time::timeout(WAIT_LIMIT, transfer).await.unwrap();
    }

    until("the port is free", || is_free(hosts.addresses[&NodeId(1)])).await;
    hosts.start_host(1).await;
    for group in groups {
        let settings = ReplicaSettings::new(group, INITIAL_MEMBERS);
        hosts.try_start_replica(1, settings).await.unwrap();
        until("node 1 has caught up", || knows_current_disk(&hosts, group)).await;
    }
}
