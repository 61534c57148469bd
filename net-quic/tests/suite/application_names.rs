//! A cluster knows its application: in its directories, between its nodes, and in its backups.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use consensus_core::{
    GroupId, Index, NodeId, StateMachine, kv::store::KeyValue, service::CUSTOM_APPLICATION,
};
use net_quic::{
    ClusterDir,
    node::{self, ReplicaNode, ReplicaSettings, StartError},
    recovery::{self, RecoveryOptions, Source, Survivor},
    simulation::{Simulation, World},
};
use raft::Raft;
use std::{fmt::Debug, fs, iter, net::SocketAddr, time::Duration};

const NODE_1: NodeId = NodeId(1);

struct NamedMachine(&'static str);

impl StateMachine for NamedMachine {
    fn application_name(&self) -> &'static str {
        self.0
    }

    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    type Snapshot = iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

fn addresses(node_count: u16) -> Vec<SocketAddr> {
    (1..=node_count).map(|node| ([127, 0, 0, 1], 7000 + node).into()).collect()
}

/// A cluster on the loopback address of the simulated test machine.
pub(crate) fn create_cluster(world: &World, node_count: u16) -> ClusterDir {
    ClusterDir::open_or_create(&world.root().join("cluster"), &addresses(node_count)).unwrap()
}

async fn start(
    cluster: &ClusterDir,
    application_name: &'static str,
) -> Result<ReplicaNode<Raft>, StartError> {
    let node = cluster.start(NODE_1, NamedMachine(application_name)).await?;
    node.wait_until_ready().await.unwrap();
    Ok(node)
}

#[track_caller]
fn assert_belongs_to(application_name: &str, start_result: Result<impl Debug, StartError>) {
    let is_rejected = matches!(&start_result, Err(StartError::OtherApplication { stored, .. }) if stored == application_name);
    assert!(is_rejected, "{start_result:?}");
}

#[test]
fn a_directory_accepts_a_first_name_and_a_rollback_but_no_other_application() {
    Simulation::new(1).check(async |world| {
        let cluster = create_cluster(&world, 1);
        let start_and_stop = async |application_name| {
            start(&cluster, application_name).await.unwrap().shutdown().await.unwrap()
        };
        start_and_stop(CUSTOM_APPLICATION).await;
        // Release 0.1.2 did not write this file.
        fs::remove_file(cluster.data(NODE_1).join("settings")).unwrap();
        start_and_stop(CUSTOM_APPLICATION).await;
        assert_belongs_to(
            CUSTOM_APPLICATION,
            node::start::<Raft>(cluster.settings(NODE_1).unwrap()).await,
        );
        start_and_stop("orders").await;
        start_and_stop(CUSTOM_APPLICATION).await;
        assert_belongs_to("orders", start(&cluster, "billing").await);
        start_and_stop("orders").await;
        fs::remove_file(cluster.data(NODE_1).join("settings")).unwrap();
        start_and_stop("billing").await;
    });
}

#[test]
fn each_group_of_a_host_has_its_own_application() {
    Simulation::new(1).check(async |world| {
        let cluster = create_cluster(&world, 1);
        let host = cluster.start_host(cluster.host_settings(NODE_1).unwrap()).await.unwrap();
        let start = |group, name| {
            let settings = ReplicaSettings::<Raft>::new(GroupId(group), [NODE_1]);
            host.start_replica(settings, cluster.log_limits(), NamedMachine(name))
        };
        for (group, name) in [(1, "orders"), (2, "billing")] {
            let replica = start(group, name).await.unwrap();
            replica.wait_until_ready().await.unwrap();
            replica.shutdown().await.unwrap();
        }
        assert_belongs_to("orders", start(1, "billing").await);
        start(1, "orders").await.unwrap();
    });
}

#[test]
fn the_built_in_store_gets_no_entry_of_a_service() {
    Simulation::new(1).check(async |world| {
        let cluster = create_cluster(&world, 3);
        let store_node = cluster.start::<Raft, _>(NodeId(3), KeyValue::default()).await.unwrap();
        let unnamed_node =
            cluster.start::<Raft, _>(NodeId(2), NamedMachine(CUSTOM_APPLICATION)).await.unwrap();
        let _named_node = start(&cluster, "orders").await.unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(unnamed_node.progress().applied > Index::ZERO);
        assert_eq!(store_node.progress().applied, Index::ZERO);
    });
}

#[test]
fn restored_and_recovered_clusters_keep_the_application() {
    Simulation::new(1).check(async |world| {
        let cluster = create_cluster(&world, 1);
        start(&cluster, "orders").await.unwrap().shutdown().await.unwrap();
        // It has no snapshot yet.
        let survivors = [Survivor::read::<Raft>(&cluster.data(NODE_1)).unwrap()];
        let node = start(&cluster, "orders").await.unwrap();
        let backup = node.backup(&world.root().join("backup")).await.unwrap();
        node.shutdown().await.unwrap();
        for (dir_name, source) in
            [("restored", Source::Backup(&backup)), ("recovered", Source::Survivors(&survivors))]
        {
            let (dir, options) = (world.root().join(dir_name), RecoveryOptions::default());
            let new_cluster =
                recovery::create_cluster::<Raft>(source, &dir, &addresses(1), options).unwrap();
            assert_belongs_to(
                "orders",
                node::start::<Raft>(new_cluster.settings(NODE_1).unwrap()).await,
            );
            start(&new_cluster, "orders").await.unwrap().shutdown().await.unwrap();
        }
    });
}
