//! The cluster of `docs/guides/databases.md`.

use crate::{
    databases::{bank::Database as _, wait_until},
    participant::SqlWork,
    servers::Server,
};
use consensus_core::{NodeId, service::external::NoResource};
use net_quic::{ClusterDir, Role, TransactionError, processes::free_addresses};
use twophase::{
    TwoPhase,
    postgres::{self, Postgres, Settings},
};

pub(crate) async fn participants_of_a_cluster_directory_commit_all_or_nothing() {
    let server = Server::start(8).await;
    server.query("CREATE TABLE t (id int PRIMARY KEY CHECK (id > 0))").await;
    let temp_dir = tempfile::tempdir().unwrap();
    let cluster_dir =
        ClusterDir::open_or_create(&temp_dir.path().join("bank"), &free_addresses(3)).unwrap();
    let coordinator =
        cluster_dir.start_participant::<TwoPhase, _>(NodeId(1), NoResource::default());
    let mut nodes = vec![coordinator.await.unwrap()];
    for node in [NodeId(2), NodeId(3)] {
        let cluster_id = cluster_dir.identity(Role::Node(node)).unwrap().name().cluster;
        let (database, tls) = postgres::parse(&server.address()).unwrap();
        let resource_future =
            Postgres::start_as_with(node, Settings::new(database, cluster_id), SqlWork, tls);
        nodes.push(
            cluster_dir.start_participant(node, resource_future.await.unwrap()).await.unwrap(),
        );
    }
    let transaction_client = cluster_dir.client().unwrap().transactions(NodeId(1));
    let insert = async |ids: [i32; 2]| {
        let work = ids.map(|id| format!("INSERT INTO t VALUES ({id})"));
        transaction_client.commit((2..).map(NodeId).zip(work)).await
    };
    // Attempts time out until the nodes have connected.
    wait_until("a transaction commits", async || insert([1, 2]).await.ok()).await;
    let result = insert([3, -4]).await;
    assert!(matches!(result, Err(TransactionError::Aborted { .. })), "{result:?}");
    wait_until("the outcomes are applied", async || {
        (server.prepared_count().await == 0).then_some(())
    })
    .await;
    assert_eq!(server.query("SELECT id FROM t ORDER BY id").await, ["1", "2"]);
}
