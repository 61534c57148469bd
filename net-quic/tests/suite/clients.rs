//! Client requests: concurrency, routing, and what a client may conclude when there is no response.
#![allow(clippy::unwrap_used)]

use crate::cluster::{
    CLUSTER, Echo, Node, WAIT_LIMIT, client, config, generate_ca, in_virtual_time, node, start,
};
use bytes::Bytes;
use consensus_core::{
    ClientId, NodeId, Sequence,
    service::{Answer, Refusal},
};
use net_quic::{
    CallError, Client, ClusterCa, Counter, Gateway, Limits, LinkControl, Role, SessionError,
};
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::{net::UdpSocket, runtime::Runtime, sync::Semaphore};

const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

fn start_echo_node(ca: &ClusterCa, id: u16) -> Node {
    let node = node(ca, id, 1);
    node.endpoint.serve(Echo, move || format!("{{\"node\":{id}}}"));
    node
}

fn echo_response(sequence: u64, body: &[u8]) -> Answer {
    Answer::Done([&sequence.to_le_bytes()[..], body].concat().into())
}

/// Each `#[tokio::test]` has its own runtime, and a client in a `static` is created by one of them.
#[test]
fn a_client_survives_caller_runtimes_and_reports_shutdown_of_its_own_runtime() {
    let [node_runtime, owner_runtime, second_runtime, third_runtime] =
        [(); 4].map(|()| Runtime::new().unwrap());
    let (_node_1, client) = {
        let ca = generate_ca();
        let node_1 = node_runtime.block_on(async { start_echo_node(&ca, 1) });
        let client = owner_runtime.block_on(async { client(&ca, Role::Client, &[&node_1]) });
        (node_1, client)
    };
    let inspect = || client.inspect(NodeId(1), WAIT_LIMIT);
    second_runtime.block_on(inspect()).unwrap();
    drop(second_runtime);
    third_runtime.block_on(inspect()).unwrap();
    drop(owner_runtime);
    let reason = third_runtime.block_on(inspect()).unwrap_err().to_string();
    assert!(reason.contains("create another client"), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn four_thousand_callers_share_one_connection_and_each_gets_its_own_response() {
    let ca = generate_ca();
    let node_1 = start_echo_node(&ca, 1);
    let client = client(&ca, Role::Client, &[&node_1]);
    let mut callers = tokio::task::JoinSet::new();
    for caller_number in 0..4096u64 {
        let client = client.clone();
        callers.spawn(async move {
            for call_number in 0..4 {
                let sequence = caller_number * 4 + call_number;
                let body =
                    Bytes::from(vec![caller_number as u8; 1 + (caller_number % 300) as usize]);
                let call = client.call_at(
                    NodeId(1),
                    ClientId(caller_number.into()),
                    Sequence(sequence),
                    body.clone(),
                    WAIT_LIMIT,
                );
                assert_eq!(call.await, Ok(echo_response(sequence, &body)));
            }
        });
    }
    callers.join_all().await;
    assert_eq!(node_1.count(Counter::ClientsConnected), 1);
    assert_eq!(node_1.count(Counter::Calls), 4 * 4096);
}

/// Relays packets between a client and `server`, and counts the client's.
async fn counting_relay(server: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let packet_count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&packet_count);
    tokio::spawn(async move {
        let (mut packet, mut client_address) = (vec![0; 65_536], server);
        while let Ok((length, from)) = socket.recv_from(&mut packet).await {
            if from != server {
                client_address = from;
                counter.fetch_add(1, SeqCst);
            }
            let to = if from == server { client_address } else { server };
            socket.send_to(&packet[..length], to).await.unwrap();
        }
    });
    (address, packet_count)
}

/// Responses arrive together, so their callers wake and send their next requests together.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn callers_that_are_woken_together_share_their_packets() {
    const CALLERS: u64 = 200;
    const CALLS_PER_CALLER: u64 = 20;
    let ca = generate_ca();
    let node_1 = start_echo_node(&ca, 1);
    let (address, packet_count) = counting_relay(node_1.address).await;
    let identity = ca.issue(Role::Client).unwrap();
    let limits = Limits::default();
    let client = Client::connect([(NodeId(1), address)].into(), &identity, limits, None).unwrap();
    let mut callers = tokio::task::JoinSet::new();
    for caller_number in 0..CALLERS {
        let client = client.clone();
        callers.spawn(async move {
            for call_number in 0..CALLS_PER_CALLER {
                let (id, sequence, body) =
                    (ClientId(caller_number.into()), Sequence(call_number), "a body".into());
                let call = client.call_at(NodeId(1), id, sequence, body, WAIT_LIMIT);
                call.await.unwrap();
            }
        });
    }
    callers.join_all().await;
    let (packet_count, call_count) = (packet_count.load(SeqCst) as u64, CALLERS * CALLS_PER_CALLER);
    // A busy machine wakes them in smaller batches, and retransmits some packets.
    assert!(packet_count < call_count / 10, "{packet_count} packets for {call_count} calls");
}

#[tokio::test]
async fn a_call_without_a_response_is_unknown_and_disturbs_no_other() {
    let ca = generate_ca();
    let node_1 = start_echo_node(&ca, 1);
    let client = client(&ca, Role::Client, &[&node_1]);
    let call = |body: &'static [u8], timeout| {
        client.call_at(NodeId(1), ClientId(1), Sequence(1), Bytes::from_static(body), timeout)
    };
    // Allow time for connecting.
    assert_eq!(call(b"first", WAIT_LIMIT).await, Ok(echo_response(1, b"first")));
    let (unanswered_result, other_result) =
        tokio::join!(call(b"never", SHORT_TIMEOUT), call(b"other", WAIT_LIMIT));
    assert_eq!(unanswered_result, Err(CallError::Timeout));
    assert!(CallError::Timeout.is_unknown());
    assert_eq!(other_result, Ok(echo_response(1, b"other")));
    assert_eq!(call(b"unknown", WAIT_LIMIT).await, Ok(Answer::Unknown));
}

#[tokio::test]
async fn a_call_that_was_never_sent_is_definitely_not_executed() {
    let ca = generate_ca();
    let (node_1, non_serving_node) = (start_echo_node(&ca, 1), node(&ca, 2, 1));
    let client = client(&ca, Role::Client, &[&node_1, &non_serving_node]);
    let call = |node, body| client.call_at(node, ClientId(1), Sequence(1), body, WAIT_LIMIT);
    let error = call(NodeId(2), Bytes::new()).await.unwrap_err();
    assert!(matches!(error, CallError::Unreachable { node: NodeId(2), .. }), "{error}");
    assert!(!error.is_unknown());
    let error = call(NodeId(9), Bytes::new()).await.unwrap_err();
    assert_eq!(error, CallError::UnknownNode(NodeId(9)));
    let error = call(NodeId(1), vec![0; 9 << 20].into()).await.unwrap_err();
    assert!(matches!(error, CallError::TooLarge { limit, .. } if limit == 8 << 20), "{error}");
    assert_eq!(
        call(NodeId(1), Bytes::new()).await,
        Ok(echo_response(1, b"")),
        "the connection lives on"
    );
}

/// All clients reconnect simultaneously after a node restarts. On several threads, each handshake could
/// end before the next client has been created.
#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn concurrent_clients_are_all_served_though_few_may_connect_at_a_time() {
    let ca = generate_ca();
    let identity = ca.issue(Role::Node(NodeId(1))).unwrap();
    let mut settings = config(identity, 1, 1);
    settings.limits.handshakes_from_one = 2;
    let node_1 = start(settings);
    node_1.endpoint.serve(Echo, String::new);
    let mut calls = tokio::task::JoinSet::new();
    for client_number in 0..40 {
        let client = client(&ca, Role::Client, &[&node_1]);
        calls.spawn(async move {
            let call = client.call_at(
                NodeId(1),
                ClientId(client_number),
                Sequence(1),
                Bytes::new(),
                WAIT_LIMIT,
            );
            assert_eq!(call.await, Ok(echo_response(1, b"")));
        });
    }
    calls.join_all().await;
    assert!(node_1.count(Counter::TurnedAway) > 0);
}

/// All processes of a service may share one certificate, whose connection slots the old connections
/// would use up.
#[tokio::test]
async fn a_client_closes_a_connection_that_it_has_replaced() {
    let ca = generate_ca();
    let mut settings = config(ca.issue(Role::Node(NodeId(1))).unwrap(), 1, 1);
    settings.limits.clients_of_one = 1;
    let node_1 = start(settings);
    node_1.endpoint.serve(Echo, String::new);
    let limits = Limits { connection_age: Duration::from_millis(300), ..Limits::default() };
    let (address, identity) = (node_1.address, ca.issue(Role::Client).unwrap());
    let client = Client::connect([(NodeId(1), address)].into(), &identity, limits, None).unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    while node_1.count(Counter::ClientsConnected) < 3 {
        session.call("as before").await.unwrap();
    }
    // The program gives the node another port.
    let (relay_address, _) = counting_relay(address).await;
    client.set_address(NodeId(1), relay_address);
    session.call("as before").await.unwrap();
    assert_eq!(node_1.count(Counter::ClientsConnected), 4);
}

/// The other nodes would only redirect the client, and all its other callers, back to this one.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn one_slow_call_does_not_cause_failover_from_a_responsive_node() {
    in_virtual_time(async {
        let ca = generate_ca();
        let (node_1, node_2) = (start_echo_node(&ca, 1), start_echo_node(&ca, 2));
        let client = client(&ca, Role::Client, &[&node_1, &node_2]);
        let call = |body: &'static [u8], timeout| {
            client.call(ClientId(1), Sequence(1), Bytes::from_static(body), timeout)
        };
        assert_eq!(call(b"first", WAIT_LIMIT).await, Ok(echo_response(1, b"first")));
        let other_calls = async {
            loop {
                assert_eq!(call(b"other", WAIT_LIMIT).await, Ok(echo_response(1, b"other")));
            }
        };
        tokio::select! {
            slow_result = call(b"never", 60 * SHORT_TIMEOUT) => assert_eq!(slow_result, Err(CallError::Timeout)),
            () = other_calls => {}
        }
        assert_eq!(call(b"next", WAIT_LIMIT).await, Ok(echo_response(1, b"next")));
        assert_eq!(node_2.count(Counter::Calls), 0);
        // No other caller gets a response either, so the node may be down.
        assert_eq!(call(b"never", SHORT_TIMEOUT).await, Err(CallError::Timeout));
        assert_eq!(call(b"next", WAIT_LIMIT).await, Ok(echo_response(1, b"next")));
        assert_eq!(node_2.count(Counter::Calls), 1);
    });
}

/// `Unknown` would make the caller retry in the expired session.
#[test]
fn a_call_for_which_no_new_session_is_opened_was_not_executed() {
    in_virtual_time(async {
        /// Opens one session, expires it, and ignores requests for another.
        struct ExpiringGateway(AtomicUsize);
        impl Gateway for ExpiringGateway {
            async fn call(&self, _: ClientId, sequence: Sequence, _: Bytes) -> Answer {
                match sequence {
                    Sequence(0) if self.0.fetch_add(1, SeqCst) > 0 => std::future::pending().await,
                    Sequence(0) => Answer::Done(Bytes::new()),
                    _ => Answer::Refused(Refusal::SessionExpired),
                }
            }
        }
        let ca = generate_ca();
        let node_1 = node(&ca, 1, 1);
        node_1.endpoint.serve(ExpiringGateway(AtomicUsize::new(0)), String::new);
        let client = client(&ca, Role::Client, &[&node_1]);
        let session_pool = client.session_pool(Duration::from_secs(2));
        let result = session_pool.session().await.unwrap().call("a command").await;
        let expected_error = SessionError::Refused(Refusal::NotLeader(None)).to_string();
        assert_eq!(result.unwrap_err().to_string(), expected_error);
    });
}

#[tokio::test]
async fn a_hint_is_followed_to_the_node_that_leads() {
    struct LeaderOrFollower(bool);
    impl Gateway for LeaderOrFollower {
        async fn call(&self, _: ClientId, sequence: Sequence, body: Bytes) -> Answer {
            if self.0 {
                echo_response(sequence.0, &body)
            } else {
                Answer::Refused(Refusal::NotLeader(Some(NodeId(3))))
            }
        }
    }
    let ca = generate_ca();
    let nodes = [1, 2, 3].map(|id| node(&ca, id, 1));
    for (node, is_leader) in nodes.iter().zip([false, false, true]) {
        node.endpoint.serve(LeaderOrFollower(is_leader), String::new);
    }
    let client = client(&ca, Role::Client, &[&nodes[0], &nodes[1], &nodes[2]]);
    for sequence in 1..=3 {
        let call = client.call(ClientId(1), Sequence(sequence), Bytes::new(), WAIT_LIMIT);
        assert_eq!(call.await, Ok(echo_response(sequence, b"")));
    }
    assert_eq!(nodes[0].count(Counter::Calls), 1, "the hint is remembered");
    assert_eq!(nodes[1].count(Counter::Calls), 0);
}

#[tokio::test]
async fn a_node_that_shuts_down_responds_to_the_calls_it_accepted() {
    struct BlockedGateway(Arc<Semaphore>);
    impl Gateway for BlockedGateway {
        async fn call(&self, _: ClientId, sequence: Sequence, body: Bytes) -> Answer {
            let _permit = self.0.acquire().await;
            echo_response(sequence.0, &body)
        }
    }
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    let gate = Arc::new(Semaphore::new(0));
    node_1.endpoint.serve(BlockedGateway(Arc::clone(&gate)), String::new);
    let client = client(&ca, Role::Client, &[&node_1]);
    let task_client = client.clone();
    let call = tokio::spawn(async move {
        task_client.call_at(NodeId(1), ClientId(1), Sequence(1), Bytes::new(), WAIT_LIMIT).await
    });
    crate::cluster::until("the call has been taken", || node_1.count(Counter::Calls) == 1).await;
    let close_task = tokio::spawn(node_1.endpoint.close());
    gate.add_permits(1);
    assert_eq!(call.await.unwrap(), Ok(echo_response(1, b"")));
    close_task.await.unwrap();
    let late_result =
        client.call_at(NodeId(1), ClientId(1), Sequence(2), Bytes::new(), SHORT_TIMEOUT).await;
    assert!(!late_result.unwrap_err().is_unknown(), "no node is reachable");
}

/// At the limit the node stops reading, so further requests wait at the client.
#[tokio::test]
async fn calls_in_flight_on_one_connection_are_bounded() {
    struct CountingGateway {
        in_flight: AtomicUsize,
        peak_in_flight: Arc<AtomicUsize>,
    }
    impl Gateway for CountingGateway {
        async fn call(&self, _: ClientId, sequence: Sequence, body: Bytes) -> Answer {
            let in_flight = 1 + self.in_flight.fetch_add(1, SeqCst);
            self.peak_in_flight.fetch_max(in_flight, SeqCst);
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            self.in_flight.fetch_sub(1, SeqCst);
            echo_response(sequence.0, &body)
        }
    }
    let ca = generate_ca();
    let identity = ca.issue(Role::Node(NodeId(1))).unwrap();
    let mut settings = config(identity, 1, 1);
    settings.limits.calls = 8;
    let node_1 = start(settings);
    let peak_in_flight = Arc::new(AtomicUsize::new(0));
    let gateway = CountingGateway {
        in_flight: AtomicUsize::new(0),
        peak_in_flight: Arc::clone(&peak_in_flight),
    };
    node_1.endpoint.serve(gateway, String::new);
    let client = client(&ca, Role::Client, &[&node_1]);
    let mut callers = tokio::task::JoinSet::new();
    for sequence in 0..2000 {
        let client = client.clone();
        callers.spawn(async move {
            // Small, so that many arrive in one read.
            let body = vec![0; 10].into();
            let call = client.call_at(NodeId(1), ClientId(1), Sequence(sequence), body, WAIT_LIMIT);
            assert!(matches!(call.await, Ok(Answer::Done(_))));
        });
    }
    callers.join_all().await;
    assert_eq!(peak_in_flight.load(SeqCst), 8);
}

#[test]
fn an_operator_isolates_a_node_and_heals_it_again() {
    in_virtual_time(async {
        let ca = generate_ca();
        let identity = ca.issue(Role::Node(NodeId(1))).unwrap();
        let mut settings = config(identity, 1, 1);
        settings.link = Some(LinkControl::new(1));
        settings.limits.idle_timeout = Duration::from_secs(2);
        settings.limits.keep_alive = Duration::from_millis(400);
        let (mut node_1, node_2) = (start(settings), node(&ca, 2, 1));
        node_1.endpoint.serve(Echo, String::new);
        crate::cluster::exchange_addresses(&[&node_1, &node_2]);
        node_1.wait_for_connection(2).await;
        let operator = client(&ca, Role::Operator, &[&node_1]);
        operator.link(NodeId(1), "isolate", WAIT_LIMIT).await.unwrap();
        assert_eq!(node_1.wait_for_unreachable_peer().await, NodeId(2));
        let error = operator.link(NodeId(1), "lag 2", WAIT_LIMIT).await.unwrap_err();
        assert!(error.to_string().contains("known are cut"), "{error}");
        operator.link(NodeId(1), "heal", WAIT_LIMIT).await.unwrap();
        node_1.wait_for_connection(2).await;
    });
}

/// A client's certificate names its cluster, and it sends no requests to a node of another.
#[tokio::test]
async fn a_client_of_another_authority_reaches_no_node() {
    let (ca, other_ca) = (generate_ca(), ClusterCa::generate(CLUSTER).unwrap());
    let node_1 = start_echo_node(&ca, 1);
    let client = client(&other_ca, Role::Client, &[&node_1]);
    let result =
        client.call_at(NodeId(1), ClientId(1), Sequence(1), Bytes::new(), WAIT_LIMIT).await;
    assert!(matches!(result, Err(CallError::Unreachable { .. })), "{result:?}");
}

/// Responds with the requested number of bytes.
struct LargeResponses;

impl Gateway for LargeResponses {
    async fn call(&self, _: ClientId, _: Sequence, body: Bytes) -> Answer {
        let response_bytes = String::from_utf8(body.to_vec()).unwrap().parse().unwrap();
        Answer::Done(vec![7; response_bytes].into())
    }
}

/// A response above the frame limit arrives in parts on the same connection, interleaved with
/// others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_response_of_any_length_arrives_and_hurts_no_other_caller() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(LargeResponses, String::new);
    let client = client(&ca, Role::Client, &[&node_1]);
    let call = |response_bytes: usize| {
        let body = response_bytes.to_string().into();
        let call = client.call_at(NodeId(1), ClientId(1), Sequence(1), body, WAIT_LIMIT);
        async move {
            let Ok(Answer::Done(response)) = call.await else {
                panic!("no response of {response_bytes} bytes")
            };
            assert!(response.len() == response_bytes && response.iter().all(|byte| *byte == 7));
        }
    };
    let small_calls = async {
        for _ in 0..100 {
            call(10).await;
        }
    };
    let frame_bytes_max = 8 << 20;
    tokio::join!(call(40 << 20), call(frame_bytes_max), call(frame_bytes_max - 16), small_calls);
    assert_eq!(node_1.count(Counter::ClientsConnected), 1);
}

/// A client of wire version 1 gets *unknown* for an oversized response, and its connection stays
/// open.
#[tokio::test]
async fn an_old_client_gets_an_unknown_outcome_for_an_oversized_response() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(LargeResponses, String::new);
    let identity = ca.issue(Role::Client).unwrap();
    let limits = Limits { versions: 1..=1, ..Limits::default() };
    let old_client =
        Client::connect([(NodeId(1), node_1.address)].into(), &identity, limits, None).unwrap();
    let call = |response_bytes: usize| {
        let body = response_bytes.to_string().into();
        old_client.call_at(NodeId(1), ClientId(1), Sequence(1), body, WAIT_LIMIT)
    };
    assert_eq!(call(9 << 20).await, Ok(Answer::Unknown));
    assert!(matches!(call(7 << 20).await, Ok(Answer::Done(_))));
    assert_eq!(node_1.count(Counter::ClientsConnected), 1);
}

/// `Duration::MAX` means never.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duration_max_disables_connection_and_call_timeouts() {
    let ca = generate_ca();
    let limits = Limits {
        connection_age: Duration::MAX,
        handshake_deadline: Duration::MAX,
        frame_deadline: Duration::MAX,
        keep_alive: Duration::MAX,
        ..Limits::default()
    };
    let start_long_lived = |id| {
        let mut config = config(ca.issue(Role::Node(NodeId(id))).unwrap(), id, 1);
        config.limits = limits.clone();
        start(config)
    };
    let (mut node_1, mut node_2) = (start_long_lived(1), start_long_lived(2));
    crate::cluster::exchange_addresses(&[&node_1, &node_2]);
    node_2.wait_for_connection(1).await;
    node_1.wait_for_connection(2).await;
    let beat = crate::cluster::Message::Beat { number: 1 };
    node_2.send(1, beat.clone());
    assert_eq!(node_1.receive().await, (NodeId(2), beat));

    node_1.endpoint.serve(Echo, String::new);
    let identity = ca.issue(Role::Client).unwrap();
    let addresses = [(NodeId(1), node_1.address)].into();
    let client = Client::connect(addresses, &identity, limits, None).unwrap();
    let calls = async {
        let mut session = client.session(Duration::MAX).await.unwrap();
        let session_pool = client.session_pool(Duration::MAX);
        let results = [session.call("a").await, session_pool.call("a").await];
        client.inspect(NodeId(1), Duration::MAX).await.unwrap();
        results.map(|result| result.unwrap().last().copied())
    };
    let results = tokio::time::timeout(WAIT_LIMIT, calls).await;
    assert_eq!(results, Ok([Some(b'a'); 2]));
}
