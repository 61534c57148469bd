//! Backup, restore and recovery of clusters with many groups.

use super::{
    cluster::{Cluster, Load, TestDir, call, free_addresses, join_addresses, verify_keys},
    recover::{damage_log, flip_bit},
};
use bytes::Bytes;
use consensus_core::{
    ClientId, GroupId, NodeId, contract::register::Version, kv, kv::store::KeyValue,
};
use multipaxos::MultiPaxos;
use net_quic::{
    Client, ClusterDir,
    backup::{Backup, BackupError, BackupOptions, GroupsBackup, SnapshotError},
    node::{Host, ReplicaNode, ReplicaSettings},
    recovery::{self, HostSurvivor, RecoveryOptions, Source},
    testing::block_until,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{fs, net::SocketAddr, process::Command, sync::atomic::Ordering::SeqCst, time::Duration};
use tokio::task::block_in_place;

const GROUPS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];
const CLIENT_ID: ClientId = ClientId(77);

/// Runs a command line whose words contain no spaces.
fn run(directory: &TestDir, status: i32, command_line: &str) -> String {
    block_in_place(|| directory.expect_exit(status, &command_line.split(' ').collect::<Vec<_>>()))
}

/// An operation whose result differs if it is executed twice.
fn non_idempotent_operation() -> Option<kv::Operation> {
    Some(kv::Operation::CompareAndSet {
        key: Bytes::from_static(b"once"),
        expected: Version(0),
        value: Bytes::from_static(b"done"),
    })
}

/// Writes `key-0`, `key-1`, … into a group, at least `count`. Returns their number.
async fn write_keys(client: &Client, group: GroupId, count: u64) -> u64 {
    let load = Load::start(client.group(group));
    load.wait_for_writes(count).await;
    load.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn all_groups_are_backed_up_and_restored_together() {
    let directory = TestDir::new("groups-backup");
    let mut old_cluster = Cluster::bootstrap_groups(&directory, 3);
    let client = old_cluster.client("client");
    call(&client.group(GROUPS[1]), CLIENT_ID, 0, None).await;
    let first_result =
        call(&client.group(GROUPS[1]), CLIENT_ID, 1, non_idempotent_operation()).await;
    for key in ["a", "b", "c", "d"] {
        run(&directory, 0, &format!("kv {key} {key} --config old/node-1.toml"));
    }
    // The file names the groups, so a node may be down.
    old_cluster.kill_node(3);
    let loads = GROUPS.map(|group| Load::start(client.group(group)));
    for load in &loads {
        load.wait_for_writes(20).await;
    }
    let acknowledged_counts = loads.each_ref().map(|load| load.write_count.load(SeqCst));
    let output = run(&directory, 0, "backup all --config old/node-1.toml");
    assert!(output.contains("3 groups of cluster"), "{output}");
    for load in loads {
        load.finish().await;
    }
    old_cluster.kill_all();
    assert_eq!(run(&directory, 0, "backup --verify all"), output);

    for (node_count, algorithm) in [(1, "raft"), (3, "multipaxos")] {
        let addresses = free_addresses(node_count);
        let address_list = join_addresses(&addresses);
        let command_line =
            format!("restore all {algorithm} --at {address_list} --algorithm {algorithm}");
        run(&directory, 0, &command_line);
        let new_cluster = Cluster::start(directory.0.join(algorithm), addresses);
        let client = new_cluster.client("client");
        for (group, acknowledged_count) in GROUPS.into_iter().zip(acknowledged_counts) {
            verify_keys(&client.group(group), acknowledged_count).await;
            write_keys(&client, group, 3).await;
        }
        assert_eq!(
            call(&client.group(GROUPS[1]), CLIENT_ID, 1, non_idempotent_operation()).await,
            first_result
        );
        // Every key is routed to the same group as before.
        for key in ["a", "b", "c", "d"] {
            let command_line = format!("kv {key} --config {algorithm}/node-1.toml");
            assert_eq!(run(&directory, 0, &command_line).trim_end(), key);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_partial_backup_of_groups_never_looks_complete() {
    let directory = TestDir::new("groups-partial");
    let _cluster = Cluster::bootstrap_groups(&directory, 3);
    run(&directory, 0, "backup all --config old/node-1.toml");
    let (file, copy) = (directory.0.join("all"), directory.0.join("copy"));
    let intact_bytes = fs::read(&file).unwrap();

    let command_line = "backup all --per-second 1 --config old/node-1.toml";
    let mut command = Command::new(crate::program());
    let command = command.args(command_line.split(' ')).current_dir(&directory.0);
    let mut backup_process = command.spawn().unwrap();
    // The first group is complete, and the rate limit holds up the others.
    let partial_file = directory.0.join("all.part");
    block_until("the backup has begun", || {
        fs::metadata(&partial_file).is_ok_and(|partial_file| partial_file.len() > 50)
    });
    kill_process(Pid::from_child(&backup_process), Signal::KILL).unwrap();
    backup_process.wait().unwrap();
    assert_eq!(fs::read(&file).unwrap(), intact_bytes, "the older backup is kept");
    run(&directory, 1, "backup --verify all.part");
    let address_list = join_addresses(&free_addresses(1));
    run(&directory, 2, &format!("restore all.part new --at {address_list}"));
    assert_eq!(directory.count_with_prefix("new"), 0);

    let is_damaged = |bytes: &[u8]| {
        fs::write(&copy, bytes).unwrap();
        matches!(GroupsBackup::verify(&copy), Err(SnapshotError::Damaged { .. }))
    };
    for offset in 0..intact_bytes.len() {
        let mut corrupted_bytes = intact_bytes.clone();
        corrupted_bytes[offset] ^= 0x80;
        assert!(
            is_damaged(&corrupted_bytes) && is_damaged(&intact_bytes[..offset]),
            "byte {offset}"
        );
    }
    assert!(is_damaged(&[&intact_bytes[..], b"\n"].concat()));
    assert!(Backup::verify(&file).is_err(), "it passes as one group");

    // A file with too few groups must not yield a backup of only those.
    let config = fs::read_to_string(directory.0.join("old/node-1.toml")).unwrap();
    let wrong_config = config.replace("groups = 3", "groups = 2");
    fs::write(directory.0.join("old/wrong.toml"), wrong_config).unwrap();
    let error = run(&directory, 2, "backup two --config old/wrong.toml");
    assert!(error.contains("`groups` is 2 in this file"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn each_group_is_recovered_from_its_own_best_survivor() {
    let directory = TestDir::new("groups-recover");
    let mut old_cluster = Cluster::bootstrap_groups(&directory, 3);
    let (client, program) = (old_cluster.client("client"), crate::program().as_ref());
    let mut write_counts = [0; 3];
    write_counts[0] = write_keys(&client, GROUPS[0], 10).await;
    // Group 1 has a snapshot on node 1.
    run(&directory, 0, "backup first --group 1 --node 1 --config old/node-1.toml");
    // Group 2 is written without node 2, and group 3 without node 1.
    old_cluster.stop_node(2);
    write_counts[1] = write_keys(&client, GROUPS[1], 20).await;
    run(&directory, 0, "members --remove 2 --group 2 --config old/node-1.toml");
    old_cluster.start_node(2, program);
    old_cluster.stop_node(1);
    write_counts[2] = write_keys(&client, GROUPS[2], 30).await;
    old_cluster.kill_all();
    fs::remove_dir_all(directory.0.join("old/data-3")).unwrap();

    let recover_command = "recover old/data-1 old/data-2";
    let output = run(&directory, 0, recover_command);
    assert!(output.contains("group 2: best: old/data-1:"), "{output}");
    assert!(output.contains("group 3: best: old/data-2:"), "{output}");
    let addresses = free_addresses(3);
    let recover_args = format!("{recover_command} --into new --at {}", join_addresses(&addresses));
    let error = run(&directory, 2, &recover_args);
    assert!(error.contains("--accept-loss") && directory.count_with_prefix("new") == 0, "{error}");
    run(&directory, 0, &format!("{recover_args} --accept-loss"));
    let new_cluster = Cluster::start(directory.0.join("new"), addresses);
    let client = new_cluster.client("client");
    for (group, write_count) in GROUPS.into_iter().zip(write_counts) {
        assert_eq!(verify_keys(&client.group(group), write_count).await, write_count);
        write_keys(&client, group, 3).await;
    }

    // A group without an intact state is an error, unless another survivor has it.
    let data_dir = directory.0.join("old/data-1");
    let mut snapshots = fs::read_dir(data_dir.join("groups/1/snapshots")).unwrap();
    let snapshot = snapshots.next().unwrap().unwrap().path();
    flip_bit(&snapshot, 40);
    let error = run(&directory, 2, "recover old/data-1");
    assert!(error.contains("intact state of group 1"), "{error}");
    let output = run(&directory, 0, recover_command);
    assert!(output.contains("group 1: best: old/data-2:"), "{output}");
    // If its log is unreadable from the start, that snapshot is all that node 1 has.
    flip_bit(&snapshot, 40);
    damage_log(&data_dir, |_| 0);
    let output = run(&directory, 0, recover_command);
    assert!(output.contains("old/data-1 counts only where it is intact"), "{output}");
    let error = run(&directory, 2, "recover old/data-1");
    assert!(error.contains("intact state of group 2"), "{error}");
}

/// The hosts of a service, and their replicas.
struct Service {
    hosts: Vec<Host>,
    _replicas: Vec<ReplicaNode<MultiPaxos>>,
}

impl Service {
    /// `placement` has the initial members of each group.
    async fn start(cluster: &ClusterDir, node_count: u16, placement: &[(u32, &[u16])]) -> Self {
        let (mut hosts, mut replicas) = (Vec::new(), Vec::new());
        for node in 1..=node_count {
            let settings = cluster.host_settings(NodeId(node)).unwrap();
            let host = cluster.start_host(settings).await.unwrap();
            for (group, members) in
                placement.iter().filter(|(_, initial_members)| initial_members.contains(&node))
            {
                let members = members.iter().copied().map(NodeId);
                let settings = ReplicaSettings::new(GroupId(*group), members);
                let replica =
                    host.start_replica(settings, cluster.log_limits(), KeyValue::default());
                replicas.push(replica.await.unwrap());
            }
            hosts.push(host);
        }
        Self { hosts, _replicas: replicas }
    }

    async fn shutdown(self) {
        for host in self.hosts {
            host.shutdown().await;
        }
    }
}

/// Group 0 hides the other groups from a plain status request, and no node has every group.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: waits for real timeouts"]
async fn the_groups_of_a_service_are_found_on_all_of_its_nodes() {
    let directory = TestDir::new("groups-service");
    let addresses = free_addresses(3);
    let cluster = ClusterDir::open_or_create(&directory.0.join("old"), &addresses).unwrap();
    let placement: [(_, &[_]); 4] = [(0, &[1, 2, 3]), (5, &[2]), (7, &[1]), (9, &[3])];
    let mut service = Service::start(&cluster, 3, &placement).await;
    let mut write_counts = Vec::new();
    for (group, _) in placement {
        let write_count =
            write_keys(&cluster.client().unwrap(), GroupId(group), 3 + u64::from(group)).await;
        write_counts.push((GroupId(group), write_count));
    }
    service.hosts[1].remove(GroupId(5)).await.unwrap();
    write_counts.remove(1);
    let backup_command = format!("backup all --cluster old --at {}", join_addresses(&addresses));
    run(&directory, 0, &backup_command);
    let assert_holds_all_keys = async |name: &str, addresses: &[SocketAddr]| {
        let new_cluster = ClusterDir::open_or_create(&directory.0.join(name), addresses).unwrap();
        let service = Service::start(&new_cluster, 1, &[(0, &[1]), (7, &[1]), (9, &[1])]).await;
        assert_eq!(service.hosts[0].groups().len(), write_counts.len());
        for (group, write_count) in &write_counts {
            assert_eq!(
                verify_keys(&new_cluster.client().unwrap().group(*group), *write_count).await,
                *write_count
            );
        }
        service.shutdown().await;
    };
    let new_addresses = free_addresses(1);
    let output = run(
        &directory,
        0,
        &format!("restore all restored --at {}", join_addresses(&new_addresses)),
    );
    assert!(output.contains("start its nodes with your program"), "{output}");
    assert_holds_all_keys("restored", &new_addresses).await;

    // Only node 3 knows of group 9.
    service.hosts.pop().unwrap().shutdown().await;
    let error = run(&directory, 2, &backup_command);
    assert!(error.contains("node 3 did not list") && error.contains("--nodes-down"), "{error}");
    let (file, mut options) = (directory.0.join("all"), BackupOptions::default());
    (options.nodes_down_max, options.patience) = (1, Duration::from_secs(10));
    options.required_groups = [GroupId(9)].into();
    let result = cluster.operator().unwrap().backup_groups(&file, &options).await;
    assert!(matches!(result, Err(BackupError::Group { group: GroupId(9), .. })), "{result:?}");
    assert_eq!(GroupsBackup::verify(&file).unwrap().groups().len(), 3);
    assert_eq!(directory.count_with_prefix("all"), 1, "a partial file is left");

    service.shutdown().await;
    let read_survivor =
        |node| HostSurvivor::read::<MultiPaxos>(&cluster.data(NodeId(node))).unwrap();
    let (hosts, destination) = ([1, 2, 3].map(read_survivor), directory.0.join("recovered"));
    recovery::create_cluster::<MultiPaxos>(
        Source::Hosts(&hosts),
        &destination,
        &new_addresses,
        RecoveryOptions::default(),
    )
    .unwrap();
    assert_holds_all_keys("recovered", &new_addresses).await;
}
