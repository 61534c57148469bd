//! Nodes that join a group: with a slow state transfer, after an interruption, and in place of a
//! lost disk.
#![allow(clippy::unwrap_used)]

use crate::cluster::{CommandHistory, WAIT_LIMIT, in_virtual_time, retry_change, until};
use consensus_core::{
    NodeId, platform,
    runtime::{ManageError, Management as _},
    service::replicated_log::Limits,
};
use net_quic::{
    ClusterCa, ClusterDir, Role, address_of,
    cluster_dir::JoinError,
    node::{self, ReplicaNode, StartError},
    processes::free_addresses,
    testing::TestDir,
};
use raft::Raft;
use std::{
    fs,
    net::{SocketAddr, UdpSocket},
    os::unix::fs::symlink,
    time::Duration,
};

async fn bootstrap(cluster: &ClusterDir, id: u16) -> ReplicaNode<Raft> {
    let mut settings = cluster.settings::<Raft>(NodeId(id)).unwrap();
    settings.protocol.keep_bytes = 0;
    // An election would abort the transfer.
    settings.protocol.election_timeout = Duration::from_secs(2)..=Duration::from_secs(3);
    settings.limits.snapshot_bytes_per_second = 768 << 10;
    // The state takes longer to arrive than a connection lasts.
    settings.limits.connection_age = Duration::from_secs(3);
    let limits = Limits { snapshot_bytes: 3 << 20, ..Limits::default() };
    let start_future = node::start_replica(settings, limits, CommandHistory::default());
    start_future.await.unwrap()
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_node_joins_though_the_state_transfer_outlasts_the_step_timeout() {
    in_virtual_time(async {
        let cluster = TestDir::new(3);
        let address = free_addresses(1)[0];
        let join = || {
            let (machine, timeout) = (CommandHistory::default(), Duration::from_secs(2));
            cluster.join::<Raft, _>(NodeId(4), address, machine, timeout)
        };
        // No node is up yet. The next attempt finds the disk and the port free.
        let early_join_result = join().await;
        assert!(
            matches!(early_join_result, Err(JoinError::Manage { .. })),
            "{early_join_result:?}"
        );

        let initial_members = [
            bootstrap(&cluster, 1).await,
            bootstrap(&cluster, 2).await,
            bootstrap(&cluster, 3).await,
        ];
        let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
        for fill_byte in 0..64 {
            session.call(vec![fill_byte; 64 << 10]).await.unwrap();
        }
        // A node that falls behind receives the leader's snapshot instead of taking
        // its own.
        until("every initial member has a snapshot", || {
            let mut snapshot_counts = initial_members.iter().map(|node| node.snapshots());
            snapshot_counts.all(|counts| counts.kept + counts.received > 0)
        })
        .await;
        let node_4 = join().await.unwrap();
        assert_eq!(node_4.snapshots().received, 1);
        let failed_transfers = initial_members.iter().map(|node| node.snapshots().failed);
        assert_eq!(failed_transfers.sum::<u64>(), 0, "it resumes over the next connection");
        drop((initial_members, node_4));
    });
}

async fn stop(node: ReplicaNode<Raft>) {
    let address = node.address();
    node.shutdown().await.unwrap();
    if platform::simulated().is_none() {
        drop(UdpSocket::bind(address).expect("its address is free immediately"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_reachable_after_all_initial_members_were_replaced() {
    let cluster = TestDir::new(1);
    let addresses = [vec![cluster.address(NodeId(1))], free_addresses(2)].concat();
    let join = |id| {
        let (machine, address) = (CommandHistory::default(), addresses[usize::from(id) - 1]);
        cluster.join::<Raft, _>(NodeId(id), address, machine, WAIT_LIMIT)
    };
    let node_1 = cluster.start::<Raft, _>(NodeId(1), CommandHistory::default());
    let node_1 = node_1.await.unwrap();
    let node_2 = join(2).await.unwrap();
    let operator = cluster.operator().unwrap();
    retry_change(|time_left| operator.remove(NodeId(1), time_left)).await;
    stop(node_1).await;

    let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
    session.call("first").await.unwrap();
    let node_3 = join(3).await.unwrap();
    assert!(node_3.group().unwrap().is_voter(NodeId(3)));

    // A machine that runs no node.
    let client_dir = cluster.scratch("clients");
    fs::create_dir(&client_dir).unwrap();
    for file_name in ["ca.pem", "client.pem", "client.key"] {
        fs::copy(cluster.path().join(file_name), client_dir.join(file_name)).unwrap();
    }
    let cluster = ClusterDir::open_or_create(&client_dir, &addresses[..1]).unwrap();
    let cluster = cluster.with_contacts([(NodeId(2), addresses[1])]);
    let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
    session.call("second").await.unwrap();
    drop((node_2, node_3));
}

/// Otherwise clients on other machines would dial its old address when it leads.
#[test]
fn the_group_names_the_new_address_of_a_member_that_has_moved() {
    in_virtual_time(async {
        let cluster = TestDir::new(1);
        let addresses = [vec![cluster.address(NodeId(1))], free_addresses(3)].concat();
        let dir = cluster.path();
        let node_1 = cluster.start::<Raft, _>(NodeId(1), CommandHistory::default());
        let node_1 = node_1.await.unwrap();
        let node_2 = NodeId(2);
        let join = |address| {
            cluster.join::<Raft, _>(node_2, address, CommandHistory::default(), WAIT_LIMIT)
        };
        let recorded_address = || address_of(node_1.group().unwrap().member(node_2).unwrap());
        stop(join(addresses[1]).await.unwrap()).await;
        assert_eq!(recorded_address(), Some(addresses[1]));
        stop(join(addresses[2]).await.unwrap()).await;
        assert_eq!(recorded_address(), Some(addresses[2]));

        // Without the operator's key it still runs at its new address, and the next call updates the
        // log.
        let (key_file, moved_key_file) = (dir.join("operator.key"), dir.join("away"));
        fs::rename(&key_file, &moved_key_file).unwrap();
        stop(join(addresses[3]).await.unwrap()).await;
        let running_node = cluster.start::<Raft, _>(node_2, CommandHistory::default()).await;
        let running_node = running_node.unwrap();
        assert_eq!(running_node.address(), addresses[3]);
        stop(running_node).await;
        assert_eq!(recorded_address(), Some(addresses[2]));
        fs::rename(&moved_key_file, &key_file).unwrap();
        let running_node = join(addresses[3]).await.unwrap();
        assert_eq!(recorded_address(), Some(addresses[3]));
        drop((node_1, running_node));
    });
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_interrupted_join_resumes_but_never_with_a_blank_disk() {
    in_virtual_time(async {
        let cluster = TestDir::new(3);
        let address = free_addresses(1)[0];
        let dir = cluster.path();
        let mut initial_members = Vec::new();
        for id in 1..=3 {
            let start_future = cluster.start::<Raft, _>(NodeId(id), CommandHistory::default());
            initial_members.push(start_future.await.unwrap());
        }
        let mut session = cluster.client().unwrap().session(WAIT_LIMIT).await.unwrap();
        session.call("first").await.unwrap();

        // The certificate was written, but its key was not.
        let node_4 = NodeId(4);
        let (certificate_file, key_file) = (dir.join("node-4.pem"), dir.join("node-4.key"));
        let identity = ClusterCa::load(dir).unwrap().issue(Role::Node(node_4));
        identity.unwrap().save(&certificate_file, &key_file).unwrap();
        fs::remove_file(&key_file).unwrap();
        let join = |node, address: SocketAddr, timeout| {
            cluster.join::<Raft, _>(node, address, CommandHistory::default(), timeout)
        };
        stop(join(node_4, address, WAIT_LIMIT).await.unwrap()).await;

        // The group added the node, but the `.joined` file was not written.
        fs::remove_file(dir.join("node-4.joined")).unwrap();
        let running_node = join(node_4, address, WAIT_LIMIT).await.unwrap();
        assert!(running_node.group().unwrap().is_voter(node_4));
        stop(running_node).await;

        // From now on it starts like any other node.
        let running_node = cluster.start::<Raft, _>(node_4, CommandHistory::default()).await;
        let running_node = running_node.unwrap();
        assert_eq!(running_node.address(), address);
        stop(running_node).await;

        // Node 4 loses its disk, and a new disk does not have its promises.
        fs::remove_dir_all(cluster.data(node_4)).unwrap();
        for _ in 0..2 {
            let start_result = join(node_4, address, Duration::from_secs(5)).await;
            let is_rejected = |start_result: &_| {
                matches!(start_result, Err(JoinError::Manage { source, .. })
                if *source == ManageError::Impossible)
            };
            assert!(is_rejected(&start_result), "{start_result:?}");
            // The failed node releases its port asynchronously.
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let start_result = cluster.start::<Raft, _>(node_4, CommandHistory::default()).await;
        assert!(matches!(start_result, Err(StartError::Members { .. })), "{start_result:?}");

        // A node with a new ID replaces one whose disk is lost, even an initial member.
        let operator = cluster.operator().unwrap();
        retry_change(|time_left| operator.remove(node_4, time_left)).await;
        let node_2 = initial_members.remove(1);
        let old_address = node_2.address();
        stop(node_2).await;
        fs::remove_dir_all(cluster.data(NodeId(2))).unwrap();
        retry_change(|time_left| operator.remove(NodeId(2), time_left)).await;
        let node_5 = join(NodeId(5), old_address, WAIT_LIMIT).await.unwrap();
        stop(initial_members.remove(1)).await;
        session.call("second").await.unwrap();
        assert!(node_5.group().unwrap().is_voter(NodeId(5)));
        drop((initial_members, node_5));
    });
}

/// The blank disk would start as the initial member's, and serve an empty state.
#[tokio::test]
async fn an_initial_member_with_a_lost_disk_cannot_join_and_gets_no_blank_one() {
    let cluster = TestDir::new(1);
    let node_1 = NodeId(1);
    fs::remove_dir_all(cluster.data(node_1)).unwrap();
    let pending_join = cluster.join::<Raft, _>(
        node_1,
        cluster.address(NodeId(1)),
        CommandHistory::default(),
        WAIT_LIMIT,
    );
    let start_result = pending_join.await;
    assert!(matches!(start_result, Err(JoinError::Founder { .. })), "{start_result:?}");
    assert!(!cluster.data(node_1).exists());
}

/// The node's certificate is missing too, but issuing a certificate would not help.
#[tokio::test]
async fn starting_a_node_before_joining_fails_with_the_remedy() {
    let cluster = TestDir::new(1);
    let start_future = cluster.start::<Raft, _>(NodeId(2), CommandHistory::default());
    let error = start_future.await.unwrap_err();
    assert!(error.to_string().contains("`ClusterDir::join`"), "{error}");
}

/// Otherwise the group would record an address that every node ignores.
#[tokio::test]
async fn joining_with_an_unspecified_address_or_port_is_rejected() {
    let cluster = TestDir::new(1);
    let dir = cluster.path();
    let file_count = || fs::read_dir(dir).unwrap().count();
    let file_count_before = file_count();
    for (node, address) in [(2, "0.0.0.0:7000"), (3, "[::]:7000"), (4, "127.0.0.1:0")] {
        let (node, address) = (NodeId(node), address.parse().unwrap());
        let pending_join =
            cluster.join::<Raft, _>(node, address, CommandHistory::default(), WAIT_LIMIT);
        let start_result = pending_join.await;
        assert!(matches!(start_result, Err(JoinError::Address { .. })), "{start_result:?}");
    }
    assert_eq!(file_count(), file_count_before, "no certificate, no disk");
}

/// A start without the disk must not turn the node into a new one, which only an operator can add.
#[test]
fn a_member_with_an_unmounted_disk_keeps_its_membership() {
    in_virtual_time(async {
        let cluster = TestDir::new(1);
        let address = free_addresses(1)[0];
        let dir = cluster.path();
        let node_1 = cluster.start::<Raft, _>(NodeId(1), CommandHistory::default());
        let node_1 = node_1.await.unwrap();
        let node_2 = NodeId(2);
        let join =
            || cluster.join::<Raft, _>(node_2, address, CommandHistory::default(), WAIT_LIMIT);
        stop(join().await.unwrap()).await;

        let (data_dir, mount_point) = (cluster.data(node_2), dir.join("disk"));
        fs::rename(&data_dir, dir.join("away")).unwrap();
        symlink(mount_point.join("data-2"), &data_dir).unwrap();
        let start_result = join().await;
        assert!(matches!(start_result, Err(JoinError::NotMounted { .. })), "{start_result:?}");

        fs::create_dir(&mount_point).unwrap();
        fs::rename(dir.join("away"), mount_point.join("data-2")).unwrap();
        // These files are needed only for the first start.
        for file_name in ["operator.pem", "operator.key"] {
            fs::remove_file(dir.join(file_name)).unwrap();
        }
        let running_node = join().await.unwrap();
        drop((node_1, running_node));
    });
}
