//! Tests of request routing and leader discovery.

use super::*;
use crate::{
    ClusterCa, Endpoint, Gateway, Limits, Role,
    client::connection::tests::{CLUSTER, GROUP, bind, start_udp_proxy},
};
use consensus_core::runtime;
use raft::Raft;
use tokio::{sync::watch, time::timeout};

/// Only a failing test reaches this timeout.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A node that hangs.
struct HungGateway;

impl Gateway for HungGateway {
    async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
        std::future::pending().await
    }
}

/// Starts `node_count` nodes with IDs from 1, and a client for them.
fn start_nodes(node_count: u16) -> (Vec<Endpoint>, Client) {
    let ca = ClusterCa::generate(CLUSTER).unwrap();
    let bind = |id| bind(id, ca.issue(Role::Node(NodeId(id))).unwrap());
    let endpoints: Vec<_> = (1..=node_count).map(bind).collect();
    let addresses = endpoints.iter().map(|endpoint| endpoint.local_address().unwrap());
    let addresses = (1..).map(NodeId).zip(addresses).collect();
    let identity = ca.issue(Role::Client).unwrap();
    let client = Client::connect(addresses, &identity, Limits::default(), None).unwrap();
    (endpoints, client)
}

async fn call_once(client: &Client) -> Result<Answer, CallError> {
    let request = LeaderRequest::Call(ClientId(1), Sequence(1), Bytes::new());
    let call = client.route(TIMEOUT.into(), &request, ResendPolicy::Once);
    call.await
}

#[tokio::test]
async fn a_client_at_a_silent_node_returns_to_the_leader_that_it_knows() {
    let (nodes, client) = start_nodes(2);
    nodes.iter().for_each(|node| node.serve(HungGateway, String::new));
    client.leader.record_leader(Epoch::of_term(1), NodeId(2));
    client.leader.prefer(NodeId(1));
    let (from, to) = (NodeId(1), NodeId(2));
    let leader_changed = CallError::LeaderChanged { from, to };
    assert_eq!(call_once(&client).await, Err(leader_changed));
    assert_eq!(client.preferred_node(), Some(to));
}

/// Gives every call the same response.
struct FixedResponse(Answer);

impl Gateway for FixedResponse {
    async fn call(&self, _: ClientId, _: Sequence, _: Bytes) -> Answer {
        self.0.clone()
    }
}

/// Regression test: the client alternated between the old leader and the next node until it
/// timed out.
#[tokio::test]
async fn nodes_that_are_cut_off_do_not_keep_a_client_from_the_majority() {
    let success = Answer::Done(Bytes::new());
    let redirect_to = |node: Option<u16>| Answer::Refused(Refusal::NotLeader(node.map(NodeId)));
    for is_old_leader_up in [true, false] {
        let (mut nodes, client) = start_nodes(5);
        let responses = [None, Some(1), Some(1), Some(5)].map(redirect_to);
        for (node, response) in nodes.iter().zip(responses.into_iter().chain([success.clone()])) {
            node.serve(FixedResponse(response), String::new);
        }
        if !is_old_leader_up {
            nodes.remove(0).shutdown().await;
        }
        assert_eq!(call_once(&client).await, Ok(success.clone()));
    }
}

/// A web service cancels a request long before a session times out.
#[tokio::test]
async fn callers_that_give_up_early_do_not_keep_the_client_at_a_silent_node() {
    let (nodes, client) = start_nodes(2);
    nodes.iter().for_each(|node| node.serve(HungGateway, String::new));
    client.leader.prefer(NodeId(1));
    let callers = async {
        while client.preferred_node() == Some(NodeId(1)) {
            let abandoned_call = timeout(2 * liveness::SILENCE_PERIOD_MIN, call_once(&client));
            assert!(abandoned_call.await.is_err());
        }
    };
    timeout(TIMEOUT, callers).await.unwrap();
}

/// Regression test: the client waited for a full attempt timeout.
#[tokio::test]
async fn a_client_learns_the_next_leader_from_a_restarted_node() {
    let ca = ClusterCa::generate(CLUSTER).unwrap();
    let identity = ca.issue(Role::Node(NodeId(1))).unwrap();
    let killed_node = bind(1, identity.clone());
    killed_node.serve(HungGateway, String::new);
    let silent_node = bind(2, ca.issue(Role::Node(NodeId(2))).unwrap());
    silent_node.serve(HungGateway, String::new);
    let (address_tx, address_rx) = watch::channel(killed_node.local_address().unwrap());
    let addresses = [
        (NodeId(1), start_udp_proxy(address_rx).await),
        (NodeId(2), silent_node.local_address().unwrap()),
    ];
    let client_identity = ca.issue(Role::Client).unwrap();
    let client = Client::connect(addresses.into(), &client_identity, Limits::default(), None);
    let client = client.unwrap();
    for node in [1, 2] {
        client.inspect(NodeId(node), TIMEOUT).await.unwrap();
    }

    let restarted_node = bind(1, identity);
    let (protocol, options) = Default::default();
    let leader = runtime::cluster::<Raft>(1, &protocol, &options).unwrap();
    restarted_node.serve(HungGateway, String::new);
    restarted_node.publish_leader_changes(leader[0].watch().led());
    address_tx.send_replace(restarted_node.local_address().unwrap());
    client.leader.prefer(NodeId(2));
    let (from, to) = (NodeId(2), NodeId(1));
    let leader_changed = CallError::LeaderChanged { from, to };
    assert_eq!(call_once(&client).await, Err(leader_changed));
}

#[tokio::test]
async fn a_leader_is_found_on_any_of_many_nodes() {
    let (nodes, client) = start_nodes(7);
    nodes.iter().for_each(|node| node.serve_groups::<HungGateway>(Box::new(String::new)));
    let (protocol, options) = Default::default();
    let leader = runtime::cluster::<Raft>(1, &protocol, &options).unwrap();
    // One node of a two-node group, which therefore never leads.
    let follower = runtime::parts::<Raft>(2, &protocol, &options).remove(0);
    let follower = runtime::start(follower).unwrap();
    nodes[0].serve_group(GROUP, HungGateway, String::new, leader[0].watch());
    nodes[1].serve_group(GROUP, HungGateway, String::new, follower.watch());
    let client = client.group(GROUP);
    client.leader.prefer(NodeId(2));
    let (from, to) = (NodeId(2), NodeId(1));
    let leader_changed = CallError::LeaderChanged { from, to };
    assert_eq!(call_once(&client).await, Err(leader_changed));
}
