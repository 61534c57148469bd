//! Client connections: why a node rejects one, and how it closes one.
#![allow(clippy::unwrap_used)]

use crate::cluster::{Echo, WAIT_LIMIT, config, generate_ca, in_virtual_time, start};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence,
    service::{Answer, Refusal},
};
use net_quic::{CallError, Client, Counter, Gateway, Limits, Role};
use std::time::Duration;

/// The client must get the node's reason, not just "closed". With several threads, the node's hello
/// must not be sent before the decision, or the request would be lost with the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_client_learns_why() {
    let ca = generate_ca();
    let mut settings = config(ca.issue(Role::Node(NodeId(1))).unwrap(), 1, 1);
    settings.limits.clients_of_one = 1;
    let node_1 = start(settings);
    let identity = ca.issue(Role::Client).unwrap();
    let addresses = [(NodeId(1), node_1.address)];
    let connect = || Client::connect(addresses.into(), &identity, Limits::default(), None).unwrap();
    let (first_client, second_client) = (connect(), connect());
    let error = first_client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap_err();
    assert!(error.to_string().contains("not serving yet"), "{error}");
    node_1.endpoint.serve(Echo, String::new);
    first_client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap();
    let error = second_client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap_err();
    let expected_reason = "too many clients with this certificate";
    assert!(error.to_string().contains(expected_reason), "{error}");
}

/// Another node keeps redirecting the client to the leader. The client must back off and report the
/// rejection, instead of making hundreds of handshakes and reporting that no leader is known.
#[test]
fn a_client_that_the_leader_alone_rejects_learns_why_and_backs_off() {
    in_virtual_time(async {
        struct FollowerGateway;
        impl Gateway for FollowerGateway {
            async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
                Answer::Refused(Refusal::NotLeader(Some(NodeId(3))))
            }
        }
        let ca = generate_ca();
        let node_1 = start(config(ca.issue(Role::Node(NodeId(1))).unwrap(), 1, 1));
        node_1.endpoint.serve(FollowerGateway, String::new);
        let mut settings = config(ca.issue(Role::Node(NodeId(3))).unwrap(), 3, 1);
        settings.limits.clients_of_one = 1;
        let node_3 = start(settings);
        node_3.endpoint.serve(Echo, String::new);
        let identity = ca.issue(Role::Client).unwrap();
        let addresses = [(NodeId(1), node_1.address), (NodeId(3), node_3.address)];
        let connect =
            || Client::connect(addresses.into(), &identity, Limits::default(), None).unwrap();
        let (first_client, second_client) = (connect(), connect());
        first_client.inspect(NodeId(3), WAIT_LIMIT).await.unwrap();
        let timeout = Duration::from_secs(2);
        let error = loop {
            let call = second_client.call(ClientId(1), Sequence(1), Bytes::new(), timeout);
            match call.await {
                // The timeout expired while node 1 had the request.
                Err(CallError::Timeout) => {}
                result => break result.unwrap_err().to_string(),
            }
        };
        assert!(error.starts_with("node 3 cannot be reached"), "{error}");
        let expected_reason = "too many clients with this certificate";
        assert!(error.contains(expected_reason), "{error}");
        let refused_handshake_count = node_3.count(Counter::ClientsRefused);
        assert!((1..40).contains(&refused_handshake_count), "{refused_handshake_count}");
    });
}

/// A client may have a higher `connection_age` than the node.
#[test]
fn a_node_finishes_the_call_in_flight_before_closing_an_old_connection() {
    in_virtual_time(async {
        struct SlowGateway;
        impl Gateway for SlowGateway {
            async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
                tokio::time::sleep(Duration::from_millis(100)).await;
                Answer::Done(Bytes::new())
            }
        }
        let ca = generate_ca();
        let mut settings = config(ca.issue(Role::Node(NodeId(1))).unwrap(), 1, 1);
        // The node closes a connection at twice this age even with requests in flight.
        settings.limits.connection_age = Duration::from_secs(2);
        let node_1 = start(settings);
        node_1.endpoint.serve(SlowGateway, String::new);
        let limits = Limits { connection_age: Duration::MAX, ..Limits::default() };
        let (addresses, identity) =
            ([(NodeId(1), node_1.address)], ca.issue(Role::Client).unwrap());
        let client = Client::connect(addresses.into(), &identity, limits, None).unwrap();
        let started_at = tokio::time::Instant::now();
        while node_1.count(Counter::ClientsConnected) < 2 {
            assert!(started_at.elapsed() < WAIT_LIMIT, "it never ends");
            let call =
                client.call_at(NodeId(1), ClientId(1), Sequence(1), Bytes::new(), WAIT_LIMIT);
            assert_eq!(call.await, Ok(Answer::Done(Bytes::new())));
        }
    });
}
