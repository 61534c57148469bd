//! Disks that become full while their nodes lead.

use super::{
    disk::FaultyFiles,
    hosts::{INITIAL_MEMBERS, Sum, add, open_session},
};
use crate::cluster::{WAIT_LIMIT, until};
use consensus_core::{
    GroupId, NodeId, runtime::Management as _, service::replicated_log::Limits,
    storage::wal::Options,
};
use multipaxos::MultiPaxos;
use net_quic::{
    Client,
    node::{Durability, Host, LogProtocol, ReplicaNode, ReplicaSettings},
    testing::TestDir,
};
use raft::Raft;
use std::{collections::BTreeMap, sync::Arc};

const GROUPS: [u32; 2] = [7, 8];

/// Three hosts, each with its own disk.
struct FaultyDiskCluster<A: LogProtocol> {
    files: BTreeMap<NodeId, FaultyFiles>,
    replicas: BTreeMap<(u32, NodeId), ReplicaNode<A>>,
    client: Client,
    operator: Client,
    _hosts: Vec<Host>,
    _dir: TestDir,
}

impl<A: LogProtocol> FaultyDiskCluster<A> {
    async fn start() -> Self {
        let dir = TestDir::formatted_separately(3);
        let (mut files, mut hosts, mut replicas) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
        for node in INITIAL_MEMBERS {
            let mut settings = dir.host_settings(node).unwrap();
            let options = Options { segment_bytes: 256 << 10, ..Options::default() };
            settings.durability = Durability::Fsync { dir: dir.data(node), options };
            let disk: &mut FaultyFiles = files.entry(node).or_default();
            settings.files = Arc::new(disk.clone());
            let host = Host::start(settings).await.unwrap();
            for group in GROUPS {
                let settings = ReplicaSettings::<A>::new(GroupId(group), INITIAL_MEMBERS);
                let start_future = host.start_replica(settings, Limits::default(), Sum::default());
                replicas.insert((group, node), start_future.await.unwrap());
            }
            hosts.push(host);
        }
        Self {
            files,
            replicas,
            client: dir.client().unwrap(),
            operator: dir.operator().unwrap(),
            _hosts: hosts,
            _dir: dir,
        }
    }

    fn is_full(&self, node: NodeId) -> bool {
        self.replicas[&(GROUPS[0], node)].status().disk_full
    }
}

/// A large command.
fn large_command() -> String {
    format!("{:0>8000}", 1)
}

async fn check_full_leader_transfers_leadership<A: LogProtocol>() {
    let cluster = FaultyDiskCluster::<A>::start().await;
    let [full_node, other_node, _] = INITIAL_MEMBERS;
    let mut sessions = Vec::new();
    for group in GROUPS {
        sessions.push(open_session(&cluster.client, group).await);
        let operator = cluster.operator.group(GroupId(group));
        let transfer_result = operator.transfer_leadership(Some(full_node), WAIT_LIMIT).await;
        assert_eq!(transfer_result, Ok(full_node));
    }
    cluster.files[&full_node].fail_preallocation();
    let mut sum = 0;
    while !cluster.is_full(full_node) {
        sum += 1;
        sessions[0].call(large_command()).await.unwrap();
    }
    assert_eq!(add(&mut sessions[0], 1).await, sum + 1);
    // The other group has written nothing.
    assert_eq!(add(&mut sessions[1], 1).await, 1);
    for group in GROUPS {
        until("another node leads", || {
            let leadership = cluster.replicas[&(group, other_node)].progress().leadership;
            leadership.leader.is_some_and(|leader| leader != full_node)
        })
        .await;
    }
    assert!(cluster.is_full(full_node));
}

/// Otherwise all groups that the node leads would stall, although the other nodes have space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_leader_whose_disk_is_full_hands_each_of_its_groups_to_a_node_with_room() {
    check_full_leader_transfers_leadership::<Raft>().await;
    check_full_leader_transfers_leadership::<MultiPaxos>().await;
}

async fn check_reads_succeed_with_full_disks<A: LogProtocol>() {
    let cluster = FaultyDiskCluster::<A>::start().await;
    let mut read_session = open_session(&cluster.client, GROUPS[0]).await;
    let mut write_session = open_session(&cluster.client, GROUPS[0]).await;
    cluster.files.values().for_each(FaultyFiles::fail_preallocation);
    let writes = async {
        while write_session.call(large_command()).await.is_ok() {}
        std::future::pending().await
    };
    // The disks fill at different entries, and writes stop once a majority is full.
    let are_majority_and_leader_full = || {
        let full_nodes = INITIAL_MEMBERS.into_iter().filter(|node| cluster.is_full(*node));
        let replica = &cluster.replicas[&(GROUPS[0], INITIAL_MEMBERS[0])];
        let leader = replica.progress().leadership.leader;
        full_nodes.count() > 1 && leader.is_some_and(|leader| cluster.is_full(leader))
    };
    tokio::select! {
        () = until("most disks are full, and the leader's", are_majority_and_leader_full) => {}
        () = writes => {}
    }
    let sum = read_session.call("sum").await.unwrap();
    let sum: u64 = str::from_utf8(&sum).unwrap().parse().unwrap();
    assert!(sum > 0);
    // A new session cannot be opened.
    let client = cluster.client.group(GroupId(GROUPS[0]));
    assert!(client.read("sum", WAIT_LIMIT).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_group_most_of_whose_disks_are_full_serves_reads() {
    check_reads_succeed_with_full_disks::<Raft>().await;
    check_reads_succeed_with_full_disks::<MultiPaxos>().await;
}
