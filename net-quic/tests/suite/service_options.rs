//! Options of the protocol that configure the service, however a node is started.
#![allow(clippy::unwrap_used)]

use crate::application_names::create_cluster;
use consensus_core::{
    GroupId, NodeId,
    kv::{self, store::KeyValue},
    service::{
        Answer,
        replicated_log::{Limits, LogService},
    },
};
use net_quic::{
    node::{self, ReplicaSettings},
    simulation::Simulation,
};
use raft::Raft;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

fn options() -> raft::Options {
    raft::Options { reads_anywhere: true, snapshot_bytes: 1000, ..raft::Options::default() }
}

#[test]
fn follower_reads_and_the_snapshot_interval_apply_to_a_state_machine() {
    Simulation::new(1).check(async |world| {
        let (cluster, ids) = (create_cluster(&world, 3), [1, 2, 3].map(NodeId));
        let settings =
            |id| node::Settings::<Raft> { protocol: options(), ..cluster.settings(id).unwrap() };
        let host = cluster.start_host(cluster.host_settings(ids[2]).unwrap()).await.unwrap();
        let mut replica_settings = ReplicaSettings::<Raft>::new(GroupId(0), ids);
        replica_settings.protocol = options();
        let (limits, new_store) = (cluster.log_limits(), KeyValue::default);
        let nodes = [
            cluster.start_with(settings(ids[0]), limits, new_store()).await,
            node::start_replica(settings(ids[1]), Limits::default(), new_store()).await,
            host.start_replica(replica_settings, limits, new_store()).await,
        ]
        .map(Result::unwrap);
        for node in &nodes {
            node.wait_until_ready().await.unwrap();
        }
        let client = cluster.client().unwrap();
        let mut session = client.session(TIMEOUT).await.unwrap();
        session.call(kv::put(b"key", &[0; 2000])).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        for node in &nodes {
            let read_result = client
                .read_at(node.id(), kv::encode(&kv::Operation::Get { key: "key".into() }), TIMEOUT)
                .await;
            assert!(matches!(read_result, Ok(Answer::Done(_))), "{read_result:?}");
            assert!(node.snapshots().kept > 0, "{node:?}");
        }
    });
}

#[test]
fn an_option_that_has_no_effect_is_logged() {
    let outcome = Simulation::new(1).traced(true).run(async |world| {
        let cluster = create_cluster(&world, 3).with_snapshot_every(5000);
        let settings = |id| node::Settings::<Raft> {
            protocol: options(),
            ..cluster.settings(NodeId(id)).unwrap()
        };
        cluster.start_with(settings(1), cluster.log_limits(), KeyValue::default()).await.unwrap();
        let service = LogService::new(NodeId(2), KeyValue::default(), Limits::default());
        node::start_with(settings(2), |_, _, _, _| Box::new(service)).await.unwrap();
        node::start(settings(3)).await.unwrap();
    });
    outcome.result.unwrap();
    for warning in ["set only one of them", "only its built-in service"] {
        let lines = outcome.trace.iter().filter(|line| line.contains(warning));
        assert_eq!(lines.count(), 1, "{warning}");
    }
}

#[test]
fn a_node_that_takes_no_snapshots_warns_once() {
    let outcome = Simulation::new(1).traced(true).run(async |world| {
        let (cluster, ids) = (create_cluster(&world, 3), [1, 2, 3].map(NodeId));
        let start = |id, limits| {
            cluster.start_with(cluster.settings::<Raft>(id).unwrap(), limits, KeyValue::default())
        };
        start(ids[0], cluster.log_limits()).await.unwrap();
        start(ids[1], Limits::default()).await.unwrap();
        let host = cluster.start_host(cluster.host_settings(ids[2]).unwrap()).await.unwrap();
        for group in [1, 2] {
            let settings = ReplicaSettings::<Raft>::new(GroupId(group), ids);
            host.start_replica(settings, Limits::default(), KeyValue::default()).await.unwrap();
        }
    });
    outcome.result.unwrap();
    let warnings = outcome.trace.iter().filter(|line| line.contains("takes no snapshots"));
    assert_eq!(warnings.count(), 2);
}
