//! Bootstrap: a data directory starts only with the group that it belongs to, and a blank disk does
//! not vote in place of a lost one.

#![allow(clippy::unwrap_used)]

use crate::support::{until, until_port_free};
use consensus_core::{
    NodeId,
    runtime::Runnable,
    storage::{
        founding::Founding,
        wal::{self, RealFileSystem},
    },
};
use multipaxos::MultiPaxos;
use net_quic::{
    Counter, Role,
    node::{self, Durability, RunningNode, Settings, StartError},
    testing::TestDir,
};
use raft::Raft;
use std::collections::BTreeMap;

/// Three nodes whose directories are formatted one by one.
struct FormattedCluster {
    directory: TestDir,
}

impl FormattedCluster {
    fn new() -> Self {
        Self { directory: TestDir::formatted_separately(3) }
    }

    async fn start<A: Runnable>(
        &self,
        id: u16,
        initial_members: &[u16],
    ) -> Result<RunningNode<A>, StartError> {
        let peer_entry = |id: &u16| (NodeId(*id), self.directory.address(NodeId(*id)));
        let members = initial_members.iter().map(peer_entry).collect();
        until_port_free(self.directory.address(NodeId(id))).await;
        let identity = self.directory.authority().issue(Role::Node(NodeId(id))).unwrap();
        let mut settings = Settings::<A>::new(self.directory.id(), NodeId(id), identity, members);
        settings.durability = Durability::fsync(self.directory.data(NodeId(id)));
        node::start(settings).await
    }

    /// Starts nodes, waits until one of them leads, and stops them.
    async fn elect_and_stop(&self, ids: &[u16]) {
        let mut nodes = Vec::new();
        for id in ids {
            nodes.push(self.start::<Raft>(*id, &[1, 2, 3]).await.unwrap());
        }
        until("there is a leader", || nodes.iter().all(|node| node.status().leader.is_some()))
            .await;
        let has_met_all = |id: &u16| {
            let bootstrap_record =
                Founding::read(&RealFileSystem, &self.directory.data(NodeId(*id))).unwrap();
            let known_disks = bootstrap_record.unwrap().disks;
            ids.iter().all(|peer| peer == id || known_disks.contains_key(&NodeId(*peer)))
        };
        until("followers have met too", || ids.iter().all(has_met_all)).await;
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    }
}

/// Otherwise node 1 would lead alone with the promises it made to the others, and acknowledge commands that
/// they never get.
#[tokio::test]
async fn a_start_with_other_initial_members_or_another_protocol_is_rejected_by_name() {
    let cluster = FormattedCluster::new();
    cluster.elect_and_stop(&[1, 2, 3]).await;
    for initial_members in [&[1][..], &[1, 2]] {
        let error = cluster.start::<Raft>(1, initial_members).await.unwrap_err();
        assert!(matches!(error, StartError::OtherFounders { .. }), "{error}");
        assert!(error.to_string().contains("founded by nodes 1, 2, 3"), "{error}");
    }
    let error = cluster.start::<MultiPaxos>(1, &[1, 2, 3]).await.unwrap_err();
    assert!(matches!(error, StartError::OtherProtocol { .. }), "{error}");
    assert!(error.to_string().contains("a node of raft"), "{error}");
    cluster.elect_and_stop(&[1, 2]).await;
}

/// Nothing was promised yet, so a mistake in the list of initial members can be corrected.
#[tokio::test]
async fn the_initial_members_of_a_node_that_has_written_nothing_may_be_changed() {
    let cluster = FormattedCluster::new();
    let lone_node = cluster.start::<Raft>(1, &[1, 2]).await.unwrap();
    lone_node.shutdown().await.unwrap();
    cluster.elect_and_stop(&[1, 2, 3]).await;
}

/// Asserts that node 2 rejects the disk of node 3, and the two elect no leader.
async fn assert_disk_rejected(node_2: RunningNode<Raft>, node_3: RunningNode<Raft>) {
    until("the blank disk is rejected", || node_2.stats().count(Counter::OtherDisk) > 1).await;
    assert_eq!((node_2.status().leader, node_3.status().leader), (None, None));
    node_2.shutdown().await.unwrap();
    node_3.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_blank_disk_does_not_vote_in_place_of_a_recorded_disk() {
    let cluster = FormattedCluster::new();
    cluster.elect_and_stop(&[1, 2, 3]).await;
    cluster.directory.format(NodeId(3));
    // Both nodes have restarted, so they know each other only from their stored records.
    let node_2 = cluster.start::<Raft>(2, &[1, 2, 3]).await.unwrap();
    let node_3 = cluster.start::<Raft>(3, &[1, 2, 3]).await.unwrap();
    assert_disk_rejected(node_2, node_3).await;
    cluster.elect_and_stop(&[1, 2]).await;
}

/// Node 2 has never run, and has never met node 3. It knows the disks of all nodes since they were formatted
/// together.
#[tokio::test]
async fn a_blank_disk_does_not_vote_with_a_node_that_has_never_run() {
    let cluster_dir = TestDir::new(3);
    let start_node = async |id| {
        let settings = cluster_dir.settings::<Raft>(NodeId(id)).unwrap();
        until_port_free(settings.members[&NodeId(id)]).await;
        node::start(settings).await.unwrap()
    };
    let (node_1, node_3) = (start_node(1).await, start_node(3).await);
    until("there is a leader", || node_1.status().leader.is_some()).await;
    node_1.shutdown().await.unwrap();
    node_3.shutdown().await.unwrap();

    cluster_dir.format(NodeId(3));
    assert_disk_rejected(start_node(2).await, start_node(3).await).await;
}

/// Nodes that were formatted separately get the same protection once the operator has named their
/// disks.
#[tokio::test]
async fn disks_can_be_named_by_hand() {
    let cluster = FormattedCluster::new();
    let disk = cluster.directory.format(NodeId(3));
    node::name_disks(&cluster.directory.data(NodeId(2)), &BTreeMap::from([(NodeId(3), disk)]))
        .unwrap();
    // Nodes 1 and 3 would wait for node 2 unless they know all disks.
    let disk_of = |id| (NodeId(id), wal::whose(&cluster.directory.data(NodeId(id))).unwrap().1);
    for id in [1, 3] {
        node::name_disks(&cluster.directory.data(NodeId(id)), &[1, 2, 3].map(disk_of).into())
            .unwrap();
    }
    cluster.elect_and_stop(&[1, 3]).await;
    cluster.directory.format(NodeId(3));
    let node_2 = cluster.start::<Raft>(2, &[1, 2, 3]).await.unwrap();
    let node_3 = cluster.start::<Raft>(3, &[1, 2, 3]).await.unwrap();
    assert_disk_rejected(node_2, node_3).await;

    // The list may contain the node itself.
    node::name_disks(&cluster.directory.data(NodeId(3)), &BTreeMap::from([(NodeId(3), disk)]))
        .unwrap();
    let error = cluster.start::<Raft>(3, &[1, 2, 3]).await.unwrap_err();
    assert!(matches!(error, StartError::OtherDisk { .. }), "{error}");
}
