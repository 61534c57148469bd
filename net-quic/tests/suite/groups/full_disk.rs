//! Disks that become full while their nodes lead.

use super::{
    disk::Files,
    hosts::{INITIAL_MEMBERS, Sum, add, session},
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
struct Disks<A: LogProtocol> {
    files: BTreeMap<NodeId, Files>,
    replicas: BTreeMap<(u32, NodeId), ReplicaNode<A>>,
    client: Client,
    operator: Client,
    _hosts: Vec<Host>,
    _dir: TestDir,
}

impl<A: LogProtocol> Disks<A> {
    async fn start() -> Self {
        let dir = TestDir::formatted_separately(3);
        let (mut files, mut hosts, mut replicas) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
        for node in INITIAL_MEMBERS {
            let mut settings = dir.host_settings(node).unwrap();
            let options = Options {
                segment_bytes: 256 << 10,
                ..Options::default()
            };
            settings.durability = Durability::Fsync {
                dir: dir.data(node),
                options,
            };
            let disk: &mut Files = files.entry(node).or_default();
            settings.files = Arc::new(disk.clone());
            let host = Host::start(settings).await.unwrap();
            for group in GROUPS {
                let settings = ReplicaSettings::<A>::new(GroupId(group), INITIAL_MEMBERS);
                let started = host.start_replica(settings, Limits::default(), Sum::default());
                replicas.insert((group, node), started.await.unwrap());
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
fn long() -> String {
    format!("{:0>8000}", 1)
}

async fn another_node_leads<A: LogProtocol>() {
    let disks = Disks::<A>::start().await;
    let [full, other, _] = INITIAL_MEMBERS;
    let mut sessions = Vec::new();
    for group in GROUPS {
        sessions.push(session(&disks.client, group).await);
        let operator = disks.operator.group(GroupId(group));
        let transfer = operator.transfer_leadership(Some(full), WAIT_LIMIT).await;
        assert_eq!(transfer, Ok(full));
    }
    disks.files[&full].take_room();
    let mut sum = 0;
    while !disks.is_full(full) {
        sum += 1;
        sessions[0].call(long()).await.unwrap();
    }
    assert_eq!(add(&mut sessions[0], 1).await, sum + 1);
    // The other group has written nothing.
    assert_eq!(add(&mut sessions[1], 1).await, 1);
    for group in GROUPS {
        until("another node leads", || {
            let leadership = disks.replicas[&(group, other)].progress().leadership;
            leadership.leader.is_some_and(|leader| leader != full)
        })
        .await;
    }
    assert!(disks.is_full(full));
}

/// Otherwise all groups that the node leads would stall, although the other nodes have space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_is_full_hands_each_of_its_groups_to_a_node_with_room() {
    another_node_leads::<Raft>().await;
    another_node_leads::<MultiPaxos>().await;
}

async fn reads_go_on<A: LogProtocol>() {
    let disks = Disks::<A>::start().await;
    let mut reader = session(&disks.client, GROUPS[0]).await;
    let mut writer = session(&disks.client, GROUPS[0]).await;
    disks.files.values().for_each(Files::take_room);
    let writes = async {
        while writer.call(long()).await.is_ok() {}
        std::future::pending().await
    };
    // The disks fill at different entries, and writes stop once a majority is full.
    let is_done = || {
        let full = INITIAL_MEMBERS
            .into_iter()
            .filter(|node| disks.is_full(*node));
        let replica = &disks.replicas[&(GROUPS[0], INITIAL_MEMBERS[0])];
        let leader = replica.progress().leadership.leader;
        full.count() > 1 && leader.is_some_and(|leader| disks.is_full(leader))
    };
    tokio::select! {
        () = until("most disks are full, and the leader's", is_done) => {}
        () = writes => {}
    }
    let sum = reader.call("sum").await.unwrap();
    let sum: u64 = str::from_utf8(&sum).unwrap().parse().unwrap();
    assert!(sum > 0);
    // A new session cannot be opened.
    let client = disks.client.group(GroupId(GROUPS[0]));
    assert!(client.read("sum", WAIT_LIMIT).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_most_of_whose_disks_are_full_serves_reads() {
    reads_go_on::<Raft>().await;
    reads_go_on::<MultiPaxos>().await;
}
