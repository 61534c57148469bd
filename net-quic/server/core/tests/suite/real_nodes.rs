//! Three real nodes on loopback, with a log on disk: they serve clients, and a stopped one restarts
//! from its directory.

#![allow(clippy::unwrap_used)]

use crate::support::{
    ANY_PORT, TIMEOUT, call_until_final, exchange_addresses, holdings, payment, transfer,
};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Wire,
    kv::{self, Operation},
    runtime::Runnable,
    service::Refusal,
};
use net_quic::{
    Client, Limits, LinkControl, Role, SessionError, SessionOptions,
    node::{self, Durability, RunningNode, Settings},
    testing::TestDir,
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{sleep, timeout};
use twophase::TwoPhase;

const CLIENT: ClientId = ClientId(9);

async fn start<A: Runnable>(directory: &TestDir, id: u16) -> RunningNode<A> {
    start_with_link(None, directory, id).await
}

async fn start_with_link<A: Runnable>(
    link: Option<LinkControl>,
    directory: &TestDir,
    id: u16,
) -> RunningNode<A> {
    let identity = directory.authority().issue(Role::Node(NodeId(id))).unwrap();
    let members = (1..=3).map(|id| (NodeId(id), ANY_PORT.into())).collect();
    let settings = Settings::<A> {
        durability: Durability::fsync(directory.data(NodeId(id))),
        link,
        ..Settings::new(directory.id(), NodeId(id), identity, members)
    };
    node::start(settings).await.unwrap()
}

async fn put(client: &Client, sequence: u64, key: &'static str) {
    let operation = Operation::Put {
        key: Bytes::from_static(key.as_bytes()),
        value: Bytes::from(sequence.to_string()),
    };
    call_until_final(client, CLIENT, sequence, kv::encode(&operation)).await;
}

async fn get(client: &Client, sequence: u64, key: &'static str) -> Bytes {
    let key = Bytes::from_static(key.as_bytes());
    let result =
        call_until_final(client, CLIENT, sequence, kv::encode(&Operation::Get { key })).await;
    match kv::Outcome::decode(result).unwrap() {
        kv::Outcome::Value { value, .. } => value,
        other => panic!("a value was asked for: {other:?}"),
    }
}

async fn a_node_comes_back_from_its_directory<A: Runnable>() {
    let directory = TestDir::formatted_separately(3);
    let ca = directory.authority();
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, start::<A>(&directory, id).await);
    }
    let identity = ca.issue(Role::Client).unwrap();
    let connect = |addresses| Client::connect(addresses, &identity, Limits::default(), None);

    let client = connect(exchange_addresses(nodes.values())).unwrap();
    call_until_final(&client, CLIENT, 0, Bytes::new()).await;
    for sequence in 1..=100 {
        put(&client, sequence, "first").await;
    }
    let status_text = client.inspect(NodeId(1), TIMEOUT).await.unwrap();
    let status: serde_json::Value = serde_json::from_str(&status_text).unwrap();
    assert_eq!(status["algorithm"], A::NAME);
    assert_eq!(status["boot"], 1);
    assert!(status["counts"]["syncs"].as_u64().unwrap() > 0, "{status_text}");

    nodes.remove(&2).unwrap().shutdown().await.unwrap();
    for sequence in 101..=110 {
        put(&client, sequence, "second").await;
    }

    let restarted_node = start::<A>(&directory, 2).await;
    assert_eq!(restarted_node.boot().0, 2);
    nodes.insert(2, restarted_node);
    // With another node stopped, everything from here on needs the restarted one.
    nodes.remove(&3).unwrap().shutdown().await.unwrap();
    let client = connect(exchange_addresses(nodes.values())).unwrap();
    assert_eq!(get(&client, 111, "first").await, "100");
    assert_eq!(get(&client, 112, "second").await, "110");
    put(&client, 113, "third").await;
    assert_eq!(get(&client, 114, "third").await, "113");
    for node in nodes.into_values() {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_paxos_node_comes_back_from_its_directory() {
    a_node_comes_back_from_its_directory::<paxos::Paxos>().await;
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_raft_node_comes_back_from_its_directory() {
    a_node_comes_back_from_its_directory::<raft::Raft>().await;
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_multipaxos_node_comes_back_from_its_directory() {
    a_node_comes_back_from_its_directory::<multipaxos::MultiPaxos>().await;
}

/// The coordinator and a participant stop and restart between transfers. In the end every node
/// holds exactly the committed transfers.
#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn transfers_survive_node_restarts() {
    let directory = TestDir::formatted_separately(3);
    let ca = directory.authority();
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, start::<TwoPhase>(&directory, id).await);
    }
    let identity = ca.issue(Role::Client).unwrap();
    let connect = |addresses| Client::connect(addresses, &identity, Limits::default(), None);
    let (mut committed_count, mut sequence) = (0, 0);
    for stopped_node in [2, 1, 3] {
        let client = connect(exchange_addresses(nodes.values())).unwrap();
        transfer(&client, CLIENT, &mut sequence, 20).await;
        committed_count += 20;
        nodes.remove(&stopped_node).unwrap().shutdown().await.unwrap();
        nodes.insert(stopped_node, start::<TwoPhase>(&directory, stopped_node).await);
    }
    let client = connect(exchange_addresses(nodes.values())).unwrap();
    for (node, delta) in [(1, -2), (2, 1), (3, 1)] {
        let node_holdings = holdings(&client, CLIENT, node).await;
        assert_eq!(node_holdings.len(), 1);
        assert_eq!(node_holdings[0].delta, delta * committed_count, "node {node}");
    }
    for node in nodes.into_values() {
        node.shutdown().await.unwrap();
    }
}

/// The coordinator commits a transfer, and its response is lost. It does not deduplicate calls, so
/// each retry by the session would move the money again.
#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn a_session_makes_no_transfer_twice() {
    let directory = TestDir::formatted_separately(3);
    let ca = directory.authority();
    let link = LinkControl::new(1);
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        let link = (id == 1).then(|| link.clone());
        let node = start_with_link::<TwoPhase>(link, &directory, id).await;
        nodes.insert(id, node);
    }
    let identity = ca.issue(Role::Client).unwrap();
    let addresses = exchange_addresses(nodes.values());
    let client = Client::connect(addresses, &identity, Limits::default(), None).unwrap();
    transfer(&client, CLIENT, &mut 0, 1).await;
    // With a long attempt timeout, the session stays with the node that has responded, however busy
    // that node is.
    let session_options = SessionOptions::new(TIMEOUT).with_attempt(TIMEOUT);
    let mut session = client.session_with(session_options).await.unwrap();
    link.command("loss clients 100%").unwrap();
    // Long enough for several attempts, if the session were to retry.
    session.patience = Duration::from_secs(4);
    let second_transfer = kv::encode(&payment(2));
    let transfer_arrival = async {
        while holdings(&client, CLIENT, 2).await[0].delta < 2 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let (result, arrival_result) =
        tokio::join!(session.call(second_transfer.clone()), timeout(TIMEOUT, transfer_arrival));
    arrival_result.expect("it is committed");
    assert!(matches!(result, Err(SessionError::Unknown)), "{result:?}");
    link.command("clear").unwrap();
    let retry_result = session.repeat(second_transfer).await;
    let expected_refusal = Refusal::SessionExpired;
    assert!(
        matches!(&retry_result, Err(SessionError::Refused(refusal)) if *refusal == expected_refusal)
    );
    for (node, delta) in [(1, -2), (2, 1), (3, 1)] {
        let node_holdings = holdings(&client, CLIENT, node).await;
        assert_eq!(node_holdings[0].delta, 2 * delta, "node {node}");
    }
    for node in nodes.into_values() {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_directory_that_was_never_formatted_does_not_become_a_node() {
    let directory = TestDir::new(1);
    std::fs::remove_dir_all(directory.data(NodeId(1))).unwrap();
    let ca = directory.authority();
    let identity = ca.issue(Role::Node(NodeId(1))).unwrap();
    let members = BTreeMap::from([(NodeId(1), ANY_PORT.into())]);
    let settings = Settings::<paxos::Paxos> {
        durability: Durability::fsync(directory.data(NodeId(1))),
        ..Settings::new(directory.id(), NodeId(1), identity, members)
    };
    let error = node::start(settings).await.unwrap_err();
    assert!(matches!(error, node::StartError::Log(_)), "{error}");
    assert!(!directory.data(NodeId(1)).exists(), "a start leaves nothing behind");
}
