//! Clients are still served while some nodes are down, full or hung.
#![allow(clippy::unwrap_used)]

use crate::cluster::{Echo, Node, WAIT_LIMIT, client, generate_ca, node};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence,
    service::{Answer, Refusal},
};
use net_quic::{Client, ClusterCa, Gateway, Limits, Role};
use tokio::net::UdpSocket;

/// Rejects every request.
struct RejectingGateway(Refusal);

impl Gateway for RejectingGateway {
    async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
        Answer::Refused(self.0)
    }
}

fn start_rejecting_node(ca: &ClusterCa, id: u16, refusal: Refusal) -> Node {
    let node = node(ca, id, 1);
    node.endpoint.serve(RejectingGateway(refusal), String::new);
    node
}

/// Nodes 1 and 3 have no replica of the client's group, and node 2 is down.
#[tokio::test]
async fn a_client_tries_the_nodes_listed_after_an_unreachable_node() {
    let ca = generate_ca();
    let [node_1, node_3] = [1, 3].map(|id| start_rejecting_node(&ca, id, Refusal::NotLeader(None)));
    let silent_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let node_4 = node(&ca, 4, 1);
    node_4.endpoint.serve(Echo, String::new);
    let silent_address = silent_socket.local_addr().unwrap();
    let addresses = [node_1.address, silent_address, node_3.address, node_4.address];
    let addresses = (1..).map(NodeId).zip(addresses).collect();
    let identity = ca.issue(Role::Client).unwrap();
    let client = Client::connect(addresses, &identity, Limits::default(), None).unwrap();
    let call = client.call(ClientId(1), Sequence(1), Bytes::new(), WAIT_LIMIT);
    assert!(matches!(call.await, Ok(Answer::Done(_))));
}

/// A node reports a full disk before it checks whether it leads.
#[tokio::test]
async fn a_follower_with_a_full_disk_does_not_keep_a_client_from_the_leader() {
    let ca = generate_ca();
    let (node_1, node_2) = (start_rejecting_node(&ca, 1, Refusal::DiskFull), node(&ca, 2, 1));
    node_2.endpoint.serve(Echo, String::new);
    let client = client(&ca, Role::Client, &[&node_1, &node_2]);
    client.session(WAIT_LIMIT).await.unwrap();
}
