//! Nodes with replicated shards: any one may lose its disk, and a backup restores the data if all
//! do.

use super::cluster::{Cluster, PATIENCE, TestDir, listed, places, until_all};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence, Wire as _, kv,
    service::Answer,
    sharded::store::{Item, Operation, Outcome, Step},
};
use net_quic::Client;
use std::{fs, time::Duration};
use tokio::task::block_in_place;

pub(crate) const ACCOUNTS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// A call without a session, which the shards identify by the machine that received it.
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

pub(crate) fn payment() -> Operation {
    let steps = ACCOUNTS.map(|key| Step::Add {
        key: key.into(),
        amount: 1,
    });
    let steps = steps.into();
    Operation::Transact { steps }
}

async fn pay(client: &Client, node: u16) {
    let outcome = call(client, node, &payment()).await;
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_outlives_all_disks_that_it_was_written_to() {
    let directory = TestDir::new("shards-rejoin");
    let mut cluster = Cluster::found_with(&directory, "twophase", "shards = 4");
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
        // Its boot number is the same as at the previous payment.
        pay(&cluster.client("client"), node).await;
    }
    let three_vote = |status: &serde_json::Value| {
        let voters = status["members"]["voters"].as_array();
        voters.is_some_and(|voters| voters.len() == 3)
    };
    until_all(&cluster, "knows three voters", three_vote).await;
    let said = directory.ended(
        2,
        &["members", "--config", "old/node-1.toml", "--remove", "4"],
    );
    assert!(said.contains("node 4 is not a member"), "{said}");

    cluster.kill();
    for node in [2, 3] {
        cluster.start_node(node, crate::program().as_ref());
    }
    until_all(&cluster, "knows leaders", |status| {
        !status["leader"].is_null()
    })
    .await;
    let items = read(&cluster.client("client"), ACCOUNTS.map(Bytes::from).into()).await;
    let values: Vec<_> = items.into_iter().map(|item| item.value).collect();
    assert_eq!(values, vec![Some(Bytes::from("6")); ACCOUNTS.len()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_writes_and_reads_a_key() {
    let directory = TestDir::new("shards-kv");
    let cluster = Cluster::found_with(&directory, "twophase", "shards = 4");
    until_all(&cluster, "knows leaders", |status| {
        !status["leader"].is_null()
    })
    .await;
    let kv = |status, words: &[&str]| {
        directory.ended(
            status,
            &[&["kv", "--config", "old/node-1.toml"], words].concat(),
        )
    };
    assert!(kv(1, &["colour"]).contains("`colour` has no value"));
    assert!(kv(0, &["colour", "blue"]).contains("written as transaction "));
    assert!(kv(0, &["colour"]).contains("blue"));
}

pub(crate) async fn read(client: &Client, keys: Vec<Bytes>) -> Vec<Item> {
    match call(client, 3, &Operation::Read { keys }).await {
        Outcome::Values { items } => items,
        other => panic!("no values: {other:?}"),
    }
}

/// Every payment adds to all accounts, so they are equal at any moment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_load_is_of_one_moment_and_is_restored_into_other_shards() {
    let directory = TestDir::new("shards-backup");
    let run = |status, words: &[&str]| block_in_place(|| directory.ended(status, words));
    let mut old = Cluster::found_with(&directory, "twophase", "shards = 4");
    let mut session = old.client("client").session(PATIENCE).await.unwrap();
    let filler: Vec<Bytes> = (0..200).map(|key| format!("key {key}").into()).collect();
    let value = |key: &Bytes| Bytes::from(key.repeat(200));
    let puts = filler.iter().map(|key| Step::Put {
        key: key.clone(),
        value: value(key),
    });
    let steps = puts.chain([Step::Delete { key: "gone".into() }]).collect();
    for operation in [Operation::Transact { steps }, payment()] {
        session.call(kv::encode(&operation)).await.unwrap();
    }
    let paying = tokio::spawn(async move {
        loop {
            session.call(kv::encode(&payment())).await.unwrap();
        }
    });
    // Slowly, so that payments come between its pages.
    let config = ["--config", "old/node-1.toml"];
    let said = run(
        0,
        &[
            &["backup", "shards.backup", "--per-second", "400KiB"],
            &config[..],
        ]
        .concat(),
    );
    assert!(said.contains("206 keys of the 4 shards"), "{said}");
    assert!(!paying.is_finished(), "a payment has failed");
    paying.abort();
    let said = run(2, &[&["restore", "shards.backup"], &config[..]].concat());
    assert!(said.contains("has keys already"), "{said}");
    old.kill();

    assert!(run(0, &["backup", "--verify", "shards.backup"]).contains("is whole"));
    let whole = fs::read(directory.0.join("shards.backup")).unwrap();
    fs::write(directory.0.join("cut.backup"), &whole[..whole.len() / 2]).unwrap();
    assert!(run(1, &["backup", "--verify", "cut.backup"]).contains("ends early"));
    let places = places(3);
    let at = listed(&places);
    assert!(run(2, &["restore", "shards.backup", "new", "--at", &at]).contains("--shards 4"));
    run(0, &["found", "new", "--shards", "3", "--at", &at]);
    let new = Cluster::start(directory.0.join("new"), places);
    until_all(&new, "knows leaders", |status| !status["leader"].is_null()).await;
    run(2, &["restore", "cut.backup", "--config", "new/node-2.toml"]);
    run(
        0,
        &["restore", "shards.backup", "--config", "new/node-2.toml"],
    );
    let client = new.client("client");
    let accounts = read(&client, ACCOUNTS.map(Bytes::from).into()).await;
    let is_equal = |item: &Item| item.value.is_some() && item.value == accounts[0].value;
    assert!(accounts.iter().all(is_equal), "{accounts:?}");
    let found = read(&client, filler.clone()).await.into_iter();
    assert!(
        found
            .map(|item| item.value)
            .eq(filler.iter().map(|key| Some(value(key))))
    );
    let gone = &read(&client, vec!["gone".into()]).await[0];
    assert!(gone.version.is_some() && gone.value.is_none(), "{gone:?}");
}
