//! Nodes and clients find each other by host name, also after the name's address has changed.
#![allow(clippy::unwrap_used)]

use crate::cluster::{
    Echo, Message, Node, WAIT_LIMIT, client, config, generate_ca, in_virtual_time, node, raw,
    start, until,
};
use bytes::Bytes;
use consensus_core::{ClientId, NodeId, Sequence, service::Answer};
use net_quic::{Client, Counter, HostAddress, Limits, LookUp, Resolver, Role};
use std::{
    collections::BTreeMap,
    io,
    net::{Ipv6Addr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::{net::UdpSocket, sync::mpsc};

/// A resolver whose records the test sets.
#[derive(Clone, Default)]
struct FakeResolver {
    addresses: Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>,
    lookup_count: Arc<AtomicUsize>,
}

impl FakeResolver {
    fn set(&self, name: &str, addresses: &[SocketAddr]) {
        let mut addresses_by_name = self.addresses.lock().unwrap();
        addresses_by_name.insert(name.to_owned(), addresses.to_vec());
    }
}

impl Resolver for FakeResolver {
    fn resolve<'a>(&'a self, name: &'a str, _: u16) -> LookUp<'a> {
        self.lookup_count.fetch_add(1, SeqCst);
        let addresses = self.addresses.lock().unwrap().get(name).cloned();
        Box::pin(async move { addresses.ok_or_else(|| io::Error::other("no such host")) })
    }
}

fn host(text: &str) -> HostAddress {
    text.parse().unwrap()
}

/// When a node has two addresses, the slower handshake is abandoned once the other succeeds.
#[tokio::test]
async fn a_handshake_that_the_other_side_abandons_has_not_failed() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(Echo, String::new);
    // Forward only the client's packets, and drop the replies.
    let relay_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = relay_socket.local_addr().unwrap();
    let identity = ca.issue(Role::Client).unwrap();
    let dial = raw::dial(address, 1, raw::config(&identity, raw::CLIENT, None));
    let mut packet = vec![0; 65_536];
    let relay = async {
        loop {
            let (length, from) = relay_socket.recv_from(&mut packet).await.unwrap();
            if from == node_1.address {
                return;
            }
            relay_socket.send_to(&packet[..length], node_1.address).await.unwrap();
        }
    };
    tokio::select! {
        _ = dial => panic!("no response was passed on"),
        () = relay => {}
    }
    let relay_close_packet = async {
        loop {
            let (length, from) = relay_socket.recv_from(&mut packet).await.unwrap();
            if from != node_1.address {
                relay_socket.send_to(&packet[..length], node_1.address).await.unwrap();
                return;
            }
        }
    };
    tokio::time::timeout(WAIT_LIMIT, relay_close_packet).await.unwrap();
    let client = client(&ca, Role::Client, &[&node_1]);
    client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap();
    assert_eq!(node_1.count(Counter::HandshakeFailed), 0);
}

/// A local address at which no node responds.
fn unresponsive_address() -> (std::net::UdpSocket, SocketAddr) {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

fn call_succeeds(client: &Client) -> impl Future<Output = bool> + use<> {
    let client = client.clone();
    async move {
        let body = Bytes::from_static(b"here");
        let response = client.call(ClientId(1), Sequence(1), body, WAIT_LIMIT);
        matches!(response.await, Ok(Answer::Done(_)))
    }
}

#[tokio::test]
async fn a_client_finds_a_node_by_name_and_tries_every_address_of_it() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(Echo, String::new);
    let (_silent_socket, silent_address) = unresponsive_address();
    let resolver = FakeResolver::default();
    resolver.set("one", &[silent_address, node_1.address]);
    let identity = ca.issue(Role::Client).unwrap();
    let hosts = [(NodeId(1), host("one:7"))].into();
    let client = Client::connect_to(hosts, &identity, Limits::default(), None).unwrap();
    client.set_resolver(Arc::new(resolver.clone()));
    assert!(call_succeeds(&client).await);

    // The node moves, and its name is updated.
    let moved_config = config(ca.issue(Role::Node(NodeId(1))).unwrap(), 1, 2);
    node_1.endpoint.close().await;
    let node_1 = start(moved_config);
    node_1.endpoint.serve(Echo, String::new);
    resolver.set("one", &[node_1.address]);
    assert!(call_succeeds(&client).await);
}

/// A NAT between a client and a node, which changes the client's address on request. Returns the
/// address that the client should dial.
async fn spawn_nat(node_address: SocketAddr, mut renumber_rx: mpsc::Receiver<()>) -> SocketAddr {
    let any_local_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let inner_socket = UdpSocket::bind(any_local_port).await.unwrap();
    let mut outer_socket = UdpSocket::bind(any_local_port).await.unwrap();
    let address = inner_socket.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut outbound_packet, mut inbound_packet) = (vec![0; 1 << 16], vec![0; 1 << 16]);
        let mut client_address = address;
        loop {
            tokio::select! {
                Ok((length, from)) = inner_socket.recv_from(&mut outbound_packet) => {
                    client_address = from;
                    outer_socket.send_to(&outbound_packet[..length], node_address).await.unwrap();
                }
                Ok((length, _)) = outer_socket.recv_from(&mut inbound_packet) => {
                    inner_socket.send_to(&inbound_packet[..length], client_address).await.unwrap();
                }
                request = renumber_rx.recv() => match request {
                    Some(()) => outer_socket = UdpSocket::bind(any_local_port).await.unwrap(),
                    None => return,
                },
            }
        }
    });
    address
}

/// A client's address changes when it switches from Wi-Fi to mobile data, for example. Without
/// migration it would wait for the idle timeout and reconnect.
#[tokio::test]
async fn a_client_whose_address_changes_keeps_its_connection() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(Echo, String::new);
    let (renumber_tx, renumber_rx) = mpsc::channel(1);
    let address = spawn_nat(node_1.address, renumber_rx).await;
    let identity = ca.issue(Role::Client).unwrap();
    let client =
        Client::connect([(NodeId(1), address)].into(), &identity, Limits::default(), None).unwrap();
    assert!(call_succeeds(&client).await);
    renumber_tx.send(()).await.unwrap();
    assert!(call_succeeds(&client).await);
    assert_eq!(node_1.count(Counter::ClientsConnected), 1);
}

#[tokio::test]
async fn a_client_resolves_names_from_the_system_hosts_file() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(Echo, String::new);
    let identity = ca.issue(Role::Client).unwrap();
    let localhost = host(&format!("localhost:{}", node_1.address.port()));
    let hosts = [(NodeId(1), localhost)].into();
    let client = Client::connect_to(hosts, &identity, Limits::default(), None).unwrap();
    assert!(call_succeeds(&client).await);
}

#[tokio::test]
async fn peers_find_each_other_by_name_and_again_after_a_move() {
    let ca = generate_ca();
    let resolver = FakeResolver::default();
    let use_host_names = |node: &Node| {
        node.endpoint.set_resolver(Arc::new(resolver.clone()));
        let hosts = [(NodeId(1), host("one:7")), (NodeId(2), host("two:7"))];
        node.endpoint.set_hosts(hosts.into());
    };
    let (mut node_1, node_2) = (node(&ca, 1, 1), node(&ca, 2, 1));
    // The name does not resolve yet, which must not delay the start.
    use_host_names(&node_1);
    use_host_names(&node_2);
    resolver.set("one", &[node_1.address]);
    resolver.set("two", &[node_2.address]);
    node_1.wait_for_connection(2).await;

    node_2.endpoint.close().await;
    assert_eq!(node_1.wait_for_unreachable_peer().await, NodeId(2));
    let mut node_2 = start(config(ca.issue(Role::Node(NodeId(2))).unwrap(), 2, 2));
    resolver.set("two", &[node_2.address]);
    node_1.wait_for_connection(2).await;
    node_1.send(2, Message::Beat { number: 2 });
    assert_eq!(node_2.receive().await, (NodeId(1), Message::Beat { number: 2 }));
}

/// The node with the lower ID cannot dial this one, which is behind a NAT.
#[test]
fn a_connection_from_behind_a_nat_survives_a_failed_replacement() {
    in_virtual_time(async {
        let ca = generate_ca();
        let resolver = FakeResolver::default();
        let start_short_lived = |id| {
            let mut settings = config(ca.issue(Role::Node(NodeId(id))).unwrap(), id, 1);
            // The replacement has a quarter of this time to be established.
            settings.limits.connection_age = Duration::from_secs(3);
            start(settings)
        };
        let (mut node_1, node_2) = (start_short_lived(1), start_short_lived(2));
        resolver.set("one", &[node_1.address]);
        node_2.endpoint.set_resolver(Arc::new(resolver.clone()));
        node_2.endpoint.set_hosts([(NodeId(1), host("one:7"))].into());
        node_2.wait_for_connection(1).await;
        // Dialing port 0 fails immediately.
        resolver.set("one", &[([127, 0, 0, 1], 0).into()]);
        until("an attempt to replace it has failed", || node_2.count(Counter::HandshakeFailed) > 0)
            .await;
        resolver.set("one", &[node_1.address]);
        until("it is replaced", || node_1.count(Counter::PeersConnected) >= 2).await;
        assert!(node_1.unreachable_rx.try_recv().is_err());
    });
}

/// `localhost` is often dual-stack. A failed handshake would send the operator looking for a bad
/// certificate.
#[tokio::test]
async fn an_offline_dual_stack_node_does_not_count_as_a_failed_handshake() {
    let ca = generate_ca();
    let resolver = FakeResolver::default();
    let (_silent_socket, silent_address) = unresponsive_address();
    let ipv6_address = (Ipv6Addr::LOCALHOST, silent_address.port()).into();
    resolver.set("two", &[ipv6_address, silent_address]);
    let mut settings = config(ca.issue(Role::Node(NodeId(1))).unwrap(), 1, 1);
    settings.limits.handshake_deadline = Duration::from_millis(50);
    let node_1 = start(settings);
    node_1.endpoint.set_resolver(Arc::new(resolver.clone()));
    node_1.endpoint.set_hosts([(NodeId(2), host("two:7"))].into());
    let lookup_count = || resolver.lookup_count.load(SeqCst);
    until("it has tried twice and starts over", || lookup_count() > 2).await;
    assert_eq!(node_1.count(Counter::HandshakeFailed), 0);
}

/// The first DNS query is lost and retried.
#[tokio::test]
async fn a_client_waits_for_a_slow_name_server() {
    struct SlowResolver(SocketAddr);
    impl Resolver for SlowResolver {
        fn resolve<'a>(&'a self, _: &'a str, _: u16) -> LookUp<'a> {
            Box::pin(async {
                tokio::time::sleep(Duration::from_secs(3)).await;
                // Packets take real time.
                tokio::time::resume();
                Ok(vec![self.0])
            })
        }
    }
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(Echo, String::new);
    let identity = ca.issue(Role::Client).unwrap();
    let hosts = [(NodeId(1), host("one:7"))].into();
    let client = Client::connect_to(hosts, &identity, Limits::default(), None).unwrap();
    client.set_resolver(Arc::new(SlowResolver(node_1.address)));
    tokio::time::pause();
    let error = client.inspect(NodeId(1), Duration::from_secs(1)).await.unwrap_err();
    assert!(error.to_string().contains("the name server has not answered"), "{error}");
    client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap();
}

#[tokio::test]
async fn a_call_reports_an_unresolvable_host_name() {
    let identity = generate_ca().issue(Role::Client).unwrap();
    let hosts = [(NodeId(1), host("one:7"))].into();
    let client = Client::connect_to(hosts, &identity, Limits::default(), None).unwrap();
    client.set_resolver(Arc::new(FakeResolver::default()));
    let error = client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap_err();
    let reason = "the host name one cannot be resolved: no such host";
    assert!(error.to_string().contains(reason), "{error}");
}

#[tokio::test]
async fn a_call_reports_an_invalid_address() {
    let ca = generate_ca();
    let identity = ca.issue(Role::Client).unwrap();
    let wildcard_addresses = [(NodeId(1), ([0, 0, 0, 0], 7000).into())].into();
    let client = Client::connect(wildcard_addresses, &identity, Limits::default(), None).unwrap();
    let error = client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap_err();
    assert!(error.to_string().contains("to listen at"), "{error}");
}
