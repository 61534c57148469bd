//! Nodes with replicated shards: each of them may lose its disk.

use super::cluster::{Cluster, Folder, PATIENCE, until_all};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence, Wire as _, kv,
    service::Answer,
    sharded::store::{Operation, Outcome, Step},
};
use net_quic::Client;
use std::{fs, time::Duration};

const ACCOUNTS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// A call without a session, which the shards know by the machine that it was made at.
async fn call(client: &Client, node: u16, operation: &Operation) -> Outcome {
    let (node, body) = (NodeId(node), kv::encode(operation));
    loop {
        let called = client.call_at(node, ClientId(0), Sequence(1), body.clone(), PATIENCE);
        match called.await.unwrap() {
            Answer::Done(outcome) => return Outcome::decode(outcome).unwrap(),
            Answer::Refused(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            Answer::Unknown => panic!("no outcome at node {node}"),
        }
    }
}

async fn pay(client: &Client, node: u16) {
    let steps = ACCOUNTS.map(|key| Step::Add {
        key: key.into(),
        amount: 1,
    });
    let steps = steps.into();
    let outcome = call(client, node, &Operation::Transact { steps }).await;
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_outlives_all_disks_that_it_was_written_to() {
    let folder = Folder::new("shards-rejoin");
    let mut cluster = Cluster::found_with(&folder, "twophase", "shards = 4");
    until_all(&cluster, "knows leaders", |status| {
        !status["leader"].is_null()
    })
    .await;
    for node in 1..=3 {
        pay(&cluster.client("client"), node).await;
        cluster.kill_node(node);
        fs::remove_dir_all(cluster.dir.join(format!("data-{node}"))).unwrap();
        cluster.rejoin_node(node);
        cluster.until_logged(node, "this node votes again");
        // Its counter of starts is where it was at the payment before.
        pay(&cluster.client("client"), node).await;
    }
    let three_vote = |status: &serde_json::Value| {
        let voters = status["members"]["voters"].as_array();
        voters.is_some_and(|voters| voters.len() == 3)
    };
    until_all(&cluster, "knows three voters", three_vote).await;
    let said = folder.ended(
        2,
        &["members", "--config", "old/node-1.toml", "--remove", "4"],
    );
    assert!(said.contains("node 4 is no member"), "{said}");

    cluster.kill();
    for node in [2, 3] {
        cluster.start_node(node, env!("CARGO_BIN_EXE_xtask").as_ref());
    }
    until_all(&cluster, "knows leaders", |status| {
        !status["leader"].is_null()
    })
    .await;
    let keys = ACCOUNTS.map(Bytes::from).into();
    let Outcome::Values { items } =
        call(&cluster.client("client"), 3, &Operation::Read { keys }).await
    else {
        panic!("no values");
    };
    let values: Vec<_> = items.into_iter().map(|item| item.value).collect();
    assert_eq!(values, vec![Some(Bytes::from("6")); ACCOUNTS.len()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_writes_and_reads_a_key() {
    let folder = Folder::new("shards-kv");
    let cluster = Cluster::found_with(&folder, "twophase", "shards = 4");
    until_all(&cluster, "knows leaders", |status| {
        !status["leader"].is_null()
    })
    .await;
    let kv = |status, words: &[&str]| {
        folder.ended(
            status,
            &[&["kv", "--config", "old/node-1.toml"], words].concat(),
        )
    };
    assert!(kv(1, &["colour"]).contains("`colour` has no value"));
    assert!(kv(0, &["colour", "blue"]).contains("written as transaction "));
    assert!(kv(0, &["colour"]).contains("blue"));
}
