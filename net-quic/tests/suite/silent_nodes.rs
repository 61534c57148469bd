//! A client leaves a silent node, stays with a busy one, and returns to its nearest. All times are
//! virtual.
#![allow(clippy::unwrap_used)]

use crate::cluster::{Node, WAIT_LIMIT, client, config, generate_ca, in_virtual_time, start};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence,
    fault::Fault,
    kv::{self, store::KeyValue},
    service::{Answer, Refusal, atomic_commit::REMEMBERS_NO_CALLS},
};
use futures_util::future::join_all;
use multipaxos::MultiPaxos;
use net_quic::{
    Client, Counter, Gateway, LinkControl, Role, SessionError,
    node::LogProtocol,
    simulation::{Simulation, TestCluster, World},
};
use raft::Raft;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A service without a leader or sessions, like Paxos. It responds with its node's ID.
struct RegisterGateway(u8);

impl Gateway for RegisterGateway {
    async fn call(&self, _: ClientId, sequence: Sequence, body: Bytes) -> Answer {
        if sequence == Sequence(0) {
            return Answer::Done(Bytes::from_static(REMEMBERS_NO_CALLS));
        }
        if body.starts_with(b"slow") {
            sleep(ms(1_000)).await;
        } else if body == "only at node 1" && self.0 != 1 {
            return Answer::Refused(Refusal::NotLeader(Some(NodeId(1))));
        }
        Answer::Done(vec![self.0].into())
    }
}

/// Two nodes that execute one call at a time and buffer little, their links, and a client.
fn start_register_nodes() -> ([Node; 2], [LinkControl; 2], Client) {
    let ca = generate_ca();
    let links = [1, 2].map(LinkControl::new);
    let nodes = [1_u8, 2].map(|id| {
        let identity = ca.issue(Role::Node(NodeId(id.into()))).unwrap();
        let mut settings = config(identity, id.into(), 1);
        settings.link = Some(links[usize::from(id) - 1].clone());
        (settings.limits.calls, settings.limits.stream_receive_window) = (1, 16 << 10);
        let node = start(settings);
        node.endpoint.serve(RegisterGateway(id), String::new);
        node
    });
    let client = client(&ca, Role::Client, &[&nodes[0], &nodes[1]]);
    (nodes, links, client)
}

fn drop_client_packets(link: &LinkControl) {
    link.command("loss clients 100%").unwrap();
}

#[test]
fn at_a_silent_node_a_write_ends_as_unknown_and_a_read_is_resent() {
    in_virtual_time(async {
        let (nodes, links, client) = start_register_nodes();
        let mut session = client.session(WAIT_LIMIT).await.unwrap();
        drop_client_packets(&links[0]);
        let started_at = Instant::now();
        let (write_result, read_result) =
            tokio::join!(session.call("put"), client.read("get", WAIT_LIMIT));
        assert!(started_at.elapsed() < ms(350), "{:?}", started_at.elapsed());
        assert!(matches!(write_result, Err(SessionError::Unknown)), "{write_result:?}");
        assert_eq!(read_result.unwrap()[..], [2]);
        assert_eq!(nodes[1].count(Counter::Calls), 1, "the write was resent");
        assert_eq!(session.call("put").await.unwrap()[..], [2]);
    });
}

#[test]
fn a_client_does_not_fail_over_from_a_node_too_busy_to_read() {
    in_virtual_time(async {
        let (_nodes, _, client) = start_register_nodes();
        let body = Bytes::from(b"slow".repeat(8 << 10));
        let calls =
            (1..=4).map(|id| client.call(ClientId(id), Sequence(1), body.clone(), WAIT_LIMIT));
        for response in join_all(calls).await {
            assert_eq!(response, Ok(Answer::Done(vec![1].into())));
        }
    });
}

#[test]
fn a_write_outlasts_a_failure_of_the_clients_own_network() {
    in_virtual_time(async {
        let (_nodes, links, client) = start_register_nodes();
        let mut session = client.session(WAIT_LIMIT).await.unwrap();
        client.inspect(NodeId(2), WAIT_LIMIT).await.unwrap();
        links.iter().for_each(drop_client_packets);
        let repair = async {
            sleep(ms(1_000)).await;
            links[0].command("clear").unwrap();
        };
        let (write_result, ()) = tokio::join!(session.call("put"), repair);
        assert_eq!(write_result.unwrap()[..], [1]);
    });
}

#[test]
fn queries_stay_at_the_nearest_node_when_it_redirects_commands() {
    in_virtual_time(async {
        let (nodes, _, client) = start_register_nodes();
        let client = client.near(NodeId(2));
        let mut session = client.session(WAIT_LIMIT).await.unwrap();
        for _ in 0..20 {
            assert_eq!(session.call("only at node 1").await.unwrap()[..], [1]);
            assert_eq!(client.read("get", WAIT_LIMIT).await.unwrap()[..], [2]);
            sleep(ms(250)).await;
        }
        // The session, two redirects and the queries.
        assert_eq!(nodes[1].count(Counter::Calls), 1 + 2 + 20);
    });
}

#[test]
fn a_client_returns_to_its_nearest_node_and_loses_no_write_by_trying() {
    in_virtual_time(async {
        let (_nodes, links, client) = start_register_nodes();
        let client = client.near(NodeId(2));
        let mut session = client.session(WAIT_LIMIT).await.unwrap();
        drop_client_packets(&links[1]);
        assert!(session.call("put").await.is_err());
        // Longer than the idle timeout.
        for _ in 0..30 {
            assert_eq!(session.call("put").await.unwrap()[..], [1]);
            sleep(ms(250)).await;
        }
        links[1].command("clear").unwrap();
        for _ in 0..12 {
            session.call("put").await.unwrap();
            sleep(ms(250)).await;
        }
        assert_eq!(client.current_node(), Some(NodeId(2)));
    });
}

fn inject_delay(world: &World, mean: Duration) {
    let jitter = Duration::ZERO;
    world.inject(&Fault::Delay { mean, jitter });
}

/// Kills the leader, and returns the time from the next election to the client's next result.
fn delay_after_election<A: LogProtocol>(round_trip: Duration, timeout: Duration) -> Duration {
    Simulation::new(1).check(async move |world| {
        inject_delay(&world, round_trip / 2);
        let cluster = TestCluster::start::<A, _>(&world, 3, |_, _| KeyValue::default());
        let mut session = cluster.client().session(WAIT_LIMIT).await.unwrap();
        session.call(kv::put(b"key", b"before")).await.unwrap();
        session.patience = timeout;
        world.crash(cluster.leader().await).await;
        let election = async {
            while world.leader().is_none() {
                sleep(ms(1)).await;
            }
            world.elapsed()
        };
        let write = async {
            while session.call(kv::put(b"key", b"after")).await.is_err() {}
            world.elapsed()
        };
        let (elected_at, served_at) = tokio::join!(election, write);
        served_at - elected_at
    })
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn the_outage_of_a_log_does_not_depend_on_the_timeout() {
    let round_trip = ms(10);
    for timeout in [ms(80), ms(150), ms(250), ms(1_000), ms(60_000)] {
        for delay in [
            delay_after_election::<Raft>(round_trip, timeout),
            delay_after_election::<MultiPaxos>(round_trip, timeout),
        ] {
            // The nodes have recovered at their first commit, a round trip after the election.
            assert!(delay <= 3 * round_trip + ms(50), "{delay:?} with a timeout of {timeout:?}");
        }
    }
}
