//! Nodes with replicated shards: any one may lose its disk, and a backup restores the data if all
//! do.

use super::cluster::{
    Cluster, TIMEOUT, TestDir, free_addresses, join_addresses, wait_for_all_nodes,
};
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
        let call = client.call_at(node, ClientId(0), Sequence(1), body.clone(), TIMEOUT);
        match call.await.unwrap() {
            Answer::Done(outcome) => return Outcome::decode(outcome).unwrap(),
            Answer::Refused(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            Answer::Unknown => panic!("no outcome at node {node}"),
        }
    }
}

pub(crate) fn payment() -> Operation {
    let steps = ACCOUNTS.map(|key| Step::Add { key: key.into(), amount: 1 });
    let steps = steps.into();
    Operation::Transact { steps }
}

async fn pay(client: &Client, node: u16) {
    let outcome = call(client, node, &payment()).await;
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn data_survives_the_replacement_of_every_disk() {
    let directory = TestDir::new("shards-rejoin");
    let mut cluster = Cluster::bootstrap_with(&directory, "twophase", "shards = 4");
    wait_for_all_nodes(&cluster, "knows leaders", |status| !status["leader"].is_null()).await;
    for node in 1..=3 {
        pay(&cluster.client("client"), node).await;
        cluster.kill_node(node);
        fs::remove_dir_all(cluster.dir.join(format!("data-{node}"))).unwrap();
        cluster.rejoin_node(node);
        cluster.wait_for_log(node, "this node votes again");
        // The node's boot number is the same as at the previous payment.
        pay(&cluster.client("client"), node).await;
    }
    let has_three_voters = |status: &serde_json::Value| {
        let voters = status["members"]["voters"].as_array();
        voters.is_some_and(|voters| voters.len() == 3)
    };
    wait_for_all_nodes(&cluster, "knows three voters", has_three_voters).await;
    let output =
        directory.expect_exit(2, &["members", "--config", "old/node-1.toml", "--remove", "4"]);
    assert!(output.contains("node 4 is not a member"), "{output}");

    cluster.kill_all();
    for node in [2, 3] {
        cluster.start_node(node, crate::program().as_ref());
    }
    wait_for_all_nodes(&cluster, "knows leaders", |status| !status["leader"].is_null()).await;
    let items = read(&cluster.client("client"), ACCOUNTS.map(Bytes::from).into()).await;
    let values: Vec<_> = items.into_iter().map(|item| item.value).collect();
    assert_eq!(values, vec![Some(Bytes::from("6")); ACCOUNTS.len()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn an_operator_writes_and_reads_a_key() {
    let directory = TestDir::new("shards-kv");
    let cluster = Cluster::bootstrap_with(&directory, "twophase", "shards = 4");
    wait_for_all_nodes(&cluster, "knows leaders", |status| !status["leader"].is_null()).await;
    let run_kv = |status, args: &[&str]| {
        directory.expect_exit(status, &[&["kv", "--config", "old/node-1.toml"], args].concat())
    };
    assert!(run_kv(1, &["colour"]).contains("`colour` has no value"));
    assert!(run_kv(0, &["colour", "blue"]).contains("written as transaction "));
    assert!(run_kv(0, &["colour"]).contains("blue"));
}

pub(crate) async fn read(client: &Client, keys: Vec<Bytes>) -> Vec<Item> {
    match call(client, 3, &Operation::Read { keys }).await {
        Outcome::Values { items } => items,
        other => panic!("no values: {other:?}"),
    }
}

/// Every payment adds to all accounts, so they are equal at any moment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn backup_under_load_is_consistent_and_restores_to_another_shard_count() {
    let directory = TestDir::new("shards-backup");
    let run = |status, args: &[&str]| block_in_place(|| directory.expect_exit(status, args));
    let mut old_cluster = Cluster::bootstrap_with(&directory, "twophase", "shards = 4");
    let mut session = old_cluster.client("client").session(TIMEOUT).await.unwrap();
    let filler_keys: Vec<Bytes> = (0..200).map(|key| format!("key {key}").into()).collect();
    let value_for = |key: &Bytes| Bytes::from(key.repeat(200));
    let puts = filler_keys.iter().map(|key| Step::Put { key: key.clone(), value: value_for(key) });
    let steps = puts.chain([Step::Delete { key: "gone".into() }]).collect();
    for operation in [Operation::Transact { steps }, payment()] {
        session.call(kv::encode(&operation)).await.unwrap();
    }
    let payment_task = tokio::spawn(async move {
        loop {
            session.call(kv::encode(&payment())).await.unwrap();
        }
    });
    // Limit the backup's rate, so that payments commit between its pages.
    let config_args = ["--config", "old/node-1.toml"];
    let output = run(
        0,
        &[&["backup", "shards.backup", "--per-second", "400KiB"], &config_args[..]].concat(),
    );
    assert!(output.contains("206 keys of the 4 shards"), "{output}");
    assert!(!payment_task.is_finished(), "a payment has failed");
    payment_task.abort();
    let output = run(2, &[&["restore", "shards.backup"], &config_args[..]].concat());
    assert!(output.contains("has keys already"), "{output}");
    old_cluster.kill_all();

    assert!(run(0, &["backup", "--verify", "shards.backup"]).contains("is valid"));
    let intact_bytes = fs::read(directory.0.join("shards.backup")).unwrap();
    fs::write(directory.0.join("cut.backup"), &intact_bytes[..intact_bytes.len() / 2]).unwrap();
    assert!(run(1, &["backup", "--verify", "cut.backup"]).contains("ends early"));
    let addresses = free_addresses(3);
    let address_list = join_addresses(&addresses);
    assert!(
        run(2, &["restore", "shards.backup", "new", "--at", &address_list]).contains("--shards 4")
    );
    run(0, &["found", "new", "--shards", "3", "--at", &address_list]);
    let new_cluster = Cluster::start(directory.0.join("new"), addresses);
    wait_for_all_nodes(&new_cluster, "knows leaders", |status| !status["leader"].is_null()).await;
    run(2, &["restore", "cut.backup", "--config", "new/node-2.toml"]);
    run(0, &["restore", "shards.backup", "--config", "new/node-2.toml"]);
    let client = new_cluster.client("client");
    let accounts = read(&client, ACCOUNTS.map(Bytes::from).into()).await;
    let is_equal = |item: &Item| item.value.is_some() && item.value == accounts[0].value;
    assert!(accounts.iter().all(is_equal), "{accounts:?}");
    let values = read(&client, filler_keys.clone()).await.into_iter();
    assert!(values.map(|item| item.value).eq(filler_keys.iter().map(|key| Some(value_for(key)))));
    let deleted_item = &read(&client, vec!["gone".into()]).await[0];
    assert_eq!(*deleted_item, Item::default(), "a backup holds no deleted keys");
}
