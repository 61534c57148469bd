//! Peer messages and client requests when no node misbehaves.
#![allow(clippy::unwrap_used)]

use crate::cluster::{Echo, Message, WAIT_LIMIT, client, exchange_addresses, generate_ca, node};
use bytes::Bytes;
use consensus_core::{ClientId, NodeId, Sequence, runtime::Transport, service::Answer};
use net_quic::Role;

#[tokio::test]
async fn two_peers_exchange_messages_of_every_class() {
    let ca = generate_ca();
    let (mut node_1, mut node_2) = (node(&ca, 1, 1), node(&ca, 2, 1));
    exchange_addresses(&[&node_1, &node_2]);
    node_1.wait_for_connection(2).await;
    node_2.wait_for_connection(1).await;
    let payload = Bytes::from(vec![7; 300_000]);
    for message in [
        Message::Beat { number: 1 },
        Message::Entry { number: 2, payload: payload.clone() },
        Message::Chunk { payload },
    ] {
        node_1.send(2, message.clone());
        assert_eq!(node_2.receive().await, (NodeId(1), message.clone()));
        node_2.send(1, message.clone());
        assert_eq!(node_1.receive().await, (NodeId(2), message));
    }
}

#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn messages_of_one_class_keep_their_order() {
    let ca = generate_ca();
    let (mut node_1, mut node_2) = (node(&ca, 1, 1), node(&ca, 2, 1));
    exchange_addresses(&[&node_1, &node_2]);
    node_2.wait_for_connection(1).await;
    let sender = tokio::spawn(async move {
        for number in 0..20_000 {
            let payload = Bytes::from(vec![0; (number % 97) as usize]);
            node_2.peers.send(NodeId(1), Message::Entry { number, payload });
            if number % 10 == 9 {
                node_2.peers.flush();
                tokio::task::yield_now().await;
            }
        }
        node_2
    });
    for expected_number in 0..20_000 {
        let (from, message) = node_1.receive().await;
        assert_eq!(from, NodeId(2));
        assert!(matches!(message, Message::Entry { number, .. } if number == expected_number));
    }
    sender.await.unwrap();
}

#[tokio::test]
async fn a_client_gets_a_response() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(Echo, || "{\"role\":\"leader\"}".into());
    let client = client(&ca, Role::Client, &[&node_1]);
    let call = client.call_at(NodeId(1), ClientId(9), Sequence(5), "hello".into(), WAIT_LIMIT);
    let response = call.await.unwrap();
    assert_eq!(response, Answer::Done(b"\x05\0\0\0\0\0\0\0hello"[..].into()));
    let status_json = client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap();
    assert_eq!(status_json, "{\"role\":\"leader\"}");
}
