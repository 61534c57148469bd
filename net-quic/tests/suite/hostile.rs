//! Floods of malicious connections, revoked certificates, and their log messages (RELIABILITY X,
//! SCENARIOS NW).
#![allow(clippy::unwrap_used)]

use crate::cluster::{
    CLUSTER, Echo, Message, Node, WAIT_LIMIT, client, config, exchange_addresses, generate_ca,
    node,
    raw::{self, CLIENT, PEER},
    start, until,
};
use consensus_core::{ClientId, NodeId, Sequence, service::Answer};
use net_quic::{Client, ClusterCa, Counter, Identity, Limits, Role, hostile, testing::retry};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PKCS_ED25519, SanType,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use std::{
    net::UdpSocket,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

fn node_identity(ca: &ClusterCa, id: u16) -> Identity {
    ca.issue(Role::Node(NodeId(id))).unwrap()
}

async fn call(client: &Client, sequence: u64) -> Answer {
    let body = b"hello".to_vec().into();
    let call = client.call(ClientId(7), Sequence(sequence), body, WAIT_LIMIT);
    call.await.expect("a response")
}

/// Checks that the node still works: an honest peer connects, and its messages arrive.
async fn assert_still_serves(ca: &ClusterCa, node_1: &mut Node) {
    let mut node_2 = node(ca, 2, 1);
    exchange_addresses(&[node_1, &node_2]);
    node_2.wait_for_connection(1).await;
    node_2.send(1, Message::Beat { number: 7 });
    assert_eq!(node_1.receive().await, (NodeId(2), Message::Beat { number: 7 }));
}

/// A CA that issues deliberately invalid certificates.
struct Forger {
    params: CertificateParams,
    key: KeyPair,
    certificate: CertificateDer<'static>,
}

impl Forger {
    fn new() -> Self {
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let certificate = params.self_signed(&key).unwrap().into();
        Self { params, key, certificate }
    }

    /// A certificate of node `id` for these purposes. Self-signed if `is_ca_signed` is false.
    fn issue(&self, id: u16, purposes: &[ExtendedKeyUsagePurpose], is_ca_signed: bool) -> Identity {
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let mut params = CertificateParams::default();
        params.extended_key_usages = purposes.to_vec();
        let uri = format!("consensus://{CLUSTER}/node/{id}");
        let dns_name = format!("n{id}.{CLUSTER}.consensus.invalid");
        params.subject_alt_names = vec![
            SanType::URI(uri.try_into().unwrap()),
            SanType::DnsName(dns_name.try_into().unwrap()),
        ];
        let certificate = if is_ca_signed {
            params.signed_by(&key, &Issuer::from_params(&self.params, &self.key))
        } else {
            params.self_signed(&key)
        };
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let chain = vec![certificate.unwrap().into()];
        Identity::new(chain, key, vec![self.certificate.clone()]).unwrap()
    }
}

const SERVER_AND_CLIENT_AUTH: [ExtendedKeyUsagePurpose; 2] =
    [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

/// X1: a self-signed certificate, a server-only certificate, and no certificate.
#[tokio::test]
async fn a_certificate_that_proves_nothing_is_rejected() {
    let forger = Forger::new();
    let node_1 = start(config(forger.issue(1, &SERVER_AND_CLIENT_AUTH, true), 1, 1));
    let valid_identity = forger.issue(2, &SERVER_AND_CLIENT_AUTH, true);
    let cases = [
        ("signed by itself", forger.issue(2, &SERVER_AND_CLIENT_AUTH, false), true),
        ("for servers only", forger.issue(2, &SERVER_AND_CLIENT_AUTH[..1], true), true),
        ("none", forger.issue(2, &SERVER_AND_CLIENT_AUTH, true), false),
    ];
    for (expected_failures, (description, identity, presents_certificate)) in (1..).zip(cases) {
        let client_config = hostile::config(&identity, presents_certificate, PEER, None).unwrap();
        let raw_client = raw::dial(node_1.address, 1, client_config).await;
        if let Ok(raw_client) = raw_client {
            // The dialer completes its handshake before the listener has verified the certificate.
            raw_client.connection.closed().await;
        }
        until(description, || node_1.count(Counter::HandshakeFailed) == expected_failures).await;
        assert!(node_1.endpoint.connected().is_empty(), "{description}");
    }
    let raw_client = raw::dial(node_1.address, 1, raw::config(&valid_identity, PEER, None));
    let raw_client = raw_client.await.unwrap();
    raw_client.settle(&raw::hello(2, 1)).await.unwrap();
    node_1.wait_for_connection(2).await;
}

/// X9: revoking a certificate, without a restart, closes its connections immediately and fails its
/// handshakes. Other connections are not affected.
#[tokio::test]
async fn a_revoked_certificate_is_disconnected_and_cannot_reconnect() {
    let ca = generate_ca();
    let own_identity = node_identity(&ca, 1);
    let stolen_identity = node_identity(&ca, 2);
    let node_1 = start(config(own_identity.clone(), 1, 1));
    node_1.endpoint.serve(Echo, String::new);
    let (impostor, node_3) = (start(config(stolen_identity.clone(), 2, 1)), node(&ca, 3, 1));
    exchange_addresses(&[&node_1, &impostor, &node_3]);
    node_1.wait_for_connection(2).await;
    node_1.wait_for_connection(3).await;
    let client_identity = ca.issue(Role::Client).unwrap();
    let addresses = [(NodeId(1), node_1.address)];
    let revoked_client =
        Client::connect(addresses.into(), &client_identity, Limits::default(), None)
            .expect("a free port");
    call(&revoked_client, 1).await;

    let crl = ca.revoke(&[&stolen_identity.chain()[0], &client_identity.chain()[0]]).unwrap();
    node_1.endpoint.reload(&own_identity.revoking(vec![crl])).unwrap();
    until("both are turned out", || node_1.count(Counter::CertificateRevoked) >= 2).await;
    until("the thief is gone", || node_1.endpoint.connected() == [NodeId(3)]).await;
    // The revoked node keeps dialing or being dialed.
    let revocations_before = node_1.count(Counter::CertificateRevoked);
    let raw_client = raw::dial(node_1.address, 1, raw::config(&stolen_identity, PEER, None)).await;
    if let Ok(raw_client) = raw_client {
        raw_client.connection.closed().await;
    }
    until("a handshake with it is rejected by name", || {
        node_1.count(Counter::CertificateRevoked) > revocations_before
    })
    .await;
    let result = revoked_client
        .call(ClientId(7), Sequence(2), b"again".to_vec().into(), Duration::from_millis(500))
        .await;
    assert!(result.is_err(), "a revoked client got a response: {result:?}");
    assert_eq!(node_1.endpoint.connected(), [NodeId(3)]);
}

/// X9: a revocation list applies only to certificates of the CA that signed it. Both CAs may be
/// trusted during a rotation.
#[tokio::test]
async fn a_crl_of_the_old_ca_revokes_no_certificate_of_the_new_ca() {
    let (old_ca, new_ca) = (generate_ca(), generate_ca());
    let both_roots = vec![old_ca.certificate().clone(), new_ca.certificate().clone()];
    let crl = old_ca.revoke(&[&node_identity(&old_ca, 3).chain()[0]]).unwrap();
    let with_revocations =
        |identity: Identity| identity.trusting(both_roots.clone()).revoking(vec![crl.clone()]);
    let node_1 = start(config(with_revocations(node_identity(&old_ca, 1)), 1, 1));
    let node_2 = start(config(with_revocations(node_identity(&new_ca, 2)), 2, 1));
    exchange_addresses(&[&node_1, &node_2]);
    node_2.wait_for_connection(1).await;
    assert_eq!(node_1.count(Counter::HandshakeFailed), 0);
}

/// NW-08: the CA is rotated under continuous load without a failed request. Afterwards a
/// certificate of the old CA is rejected.
#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn nw_08_rotation_under_load_fails_no_request() {
    let (old_ca, new_ca) = (generate_ca(), generate_ca());
    let both_roots = vec![old_ca.certificate().clone(), new_ca.certificate().clone()];
    // Only the clients replace connections. Otherwise a request in flight could be cut off.
    let node_1 = start(config(node_identity(&old_ca, 1), 1, 1));
    node_1.endpoint.serve(Echo, String::new);
    let connect = |ca: &ClusterCa, trusted_roots: Vec<CertificateDer<'static>>| {
        let identity = ca.issue(Role::Client).unwrap().trusting(trusted_roots);
        let limits = Limits { connection_age: Duration::from_millis(300), ..Limits::default() };
        Client::connect([(NodeId(1), node_1.address)].into(), &identity, limits, None).unwrap()
    };
    // Operators give both CAs first to clients, then to nodes. Then each gets a new certificate.
    let mut current_client = connect(&old_ca, both_roots.clone());
    let mut call_count = 0;
    for (authority, trusted_roots, next_client) in [
        (&old_ca, both_roots.clone(), Some(connect(&new_ca, both_roots.clone()))),
        (&new_ca, both_roots.clone(), None),
        (&new_ca, vec![new_ca.certificate().clone()], None),
    ] {
        let identity = node_identity(authority, 1).trusting(trusted_roots);
        node_1.endpoint.reload(&identity).unwrap();
        let (connections_before, started_at) =
            (node_1.count(Counter::ClientsConnected), Instant::now());
        while node_1.count(Counter::ClientsConnected) < connections_before + 2 {
            assert!(started_at.elapsed() < WAIT_LIMIT, "it is never replaced");
            call_count += 1;
            call(&current_client, call_count).await;
        }
        if let Some(next_client) = next_client {
            current_client = next_client;
        }
    }
    let failures_before = node_1.count(Counter::HandshakeFailed);
    let old_ca_identity = old_ca.issue(Role::Client).unwrap().trusting(both_roots);
    let _ = raw::dial(node_1.address, 1, raw::config(&old_ca_identity, CLIENT, None)).await;
    until("the old certificate is rejected", || {
        node_1.count(Counter::HandshakeFailed) > failures_before
    })
    .await;
    println!("{call_count} calls during two exchanges of authority, none failed");
}

/// X9: operators monitor this value, so that no certificate expires unnoticed.
#[tokio::test]
async fn a_node_reports_the_lifetime_of_its_certificate() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    let day = Duration::from_secs(24 * 3600);
    let remaining_validity = node_1.endpoint.certificate_expires();
    assert!(
        remaining_validity > 89 * day && remaining_validity <= 90 * day,
        "{remaining_validity:?}"
    );
    let now = std::time::SystemTime::now();
    let short_lived_identity = ca.issue_between(Role::Node(NodeId(1)), now - day, now + day);
    node_1.endpoint.reload(&short_lived_identity.unwrap()).unwrap();
    assert!(node_1.endpoint.certificate_expires() <= day);
}

/// Counts log lines.
struct LogLineCounter(Arc<AtomicU64>);

impl tracing::Subscriber for LogLineCounter {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.target().starts_with("net_quic") && *metadata.level() <= tracing::Level::WARN
    }
    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::Id {
        tracing::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::Id, _: &tracing::Id) {}
    fn event(&self, _: &tracing::Event<'_>) {
        self.0.fetch_add(1, Relaxed);
    }
    fn enter(&self, _: &tracing::Id) {}
    fn exit(&self, _: &tracing::Id) {}
}

/// NW-02: forty attempts are all counted, but logged only once.
#[tokio::test]
async fn nw_02_repeated_rejected_connections_do_not_fill_the_log() {
    let line_count = Arc::new(AtomicU64::new(0));
    let _subscriber_guard =
        tracing::subscriber::set_default(LogLineCounter(Arc::clone(&line_count)));
    // With only one subscriber, `tracing` lets the first thread to reach a call site decide whether
    // it is enabled. That may be another test's thread, which has no subscriber.
    let _second_subscriber = tracing::Dispatch::new(LogLineCounter(Arc::clone(&line_count)));
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    let identity = node_identity(&ca, 2);
    let forged_hello = hostile::Hello { cluster: 1, ..raw::hello(2, 1) };
    let endpoint = hostile::socket().unwrap();
    for attempt_count in 1..=40 {
        let client_config = raw::config(&identity, PEER, None);
        let target = (CLUSTER, NodeId(1));
        let raw_client =
            hostile::dial(endpoint.clone(), node_1.address, target, client_config).await;
        let raw_client = raw_client.unwrap();
        let _streams = raw_client.begin(&forged_hello.frame()).await;
        raw_client.connection.closed().await;
        until("it is counted", || node_1.count(Counter::WrongCluster) == attempt_count).await;
    }
    assert_eq!(line_count.load(Relaxed), 1);
}

/// X5, X8: packets that are not QUIC, some of which resemble it.
#[tokio::test]
async fn random_packets_have_no_effect() {
    let ca = generate_ca();
    let mut node_1 = node(&ca, 1, 1);
    let socket = UdpSocket::bind(("127.0.0.1", 0)).unwrap();
    let mut rng_state = 0x9e37_79b9_u64;
    for length in (0..2000).map(|n| n * 37 % 1400) {
        let packet: Vec<u8> = (0..length)
            .map(|index| {
                rng_state ^= rng_state << 13;
                rng_state ^= rng_state >> 7;
                rng_state ^= rng_state << 17;
                // Start a third of them with a long header, so that they are parsed further.
                match (index, length % 3) {
                    (0, 0) => 0xc0 | rng_state as u8,
                    (1..=3, 0) => 0,
                    (4, 0) => 1,
                    _ => rng_state as u8,
                }
            })
            .collect();
        socket.send_to(&packet, node_1.address).unwrap();
        tokio::task::yield_now().await;
    }
    assert!(node_1.endpoint.connected().is_empty());
    assert_still_serves(&ca, &mut node_1).await;
}

/// X6, NW-05: handshakes above the limit are rejected or must validate their address. They leave no
/// state, and a peer can still connect.
#[tokio::test]
async fn a_flood_of_handshakes_is_bounded_and_lets_a_peer_in() {
    let ca = generate_ca();
    let mut settings = config(node_identity(&ca, 1), 1, 1);
    settings.limits.handshakes_unvalidated = 4;
    settings.limits.handshakes = 8;
    settings.limits.handshake_deadline = Duration::from_millis(300);
    let mut node_1 = start(settings);
    let foreign_identity = generate_ca().issue(Role::Node(NodeId(2))).unwrap();
    let foreign_identity = foreign_identity.trusting(vec![ca.certificate().clone()]);
    let silent_identity = node_identity(&ca, 3);
    let mut flood_tasks = tokio::task::JoinSet::new();
    for attempt_number in 0..200 {
        let identity = if attempt_number % 2 == 0 { &foreign_identity } else { &silent_identity };
        let client_config = raw::config(identity, PEER, None);
        let address = node_1.address;
        flood_tasks.spawn(async move {
            let attempt = async {
                if let Ok(raw_client) = raw::dial(address, 1, client_config).await {
                    // Sends nothing until the node disconnects it.
                    raw_client.connection.closed().await;
                }
            };
            // Handshakes for which the node keeps no state may never get a reply.
            let _ = tokio::time::timeout(Duration::from_secs(2), attempt).await;
        });
    }
    flood_tasks.join_all().await;
    let deferred_or_rejected_count =
        node_1.count(Counter::Retried) + node_1.count(Counter::TurnedAway);
    // Quinn drops further packets before the node sees them.
    assert!(deferred_or_rejected_count >= 8, "{deferred_or_rejected_count} of 200 were held off");
    assert_still_serves(&ca, &mut node_1).await;
}

/// X6, X8: one address fills its handshake quota and stalls. A client from another address is still
/// served.
#[tokio::test]
async fn x8_one_address_cannot_block_the_handshakes_of_others() {
    let ca = generate_ca();
    let mut settings = config(node_identity(&ca, 1), 1, 1);
    settings.limits.handshakes_unvalidated = 4;
    settings.limits.handshakes = 8;
    settings.limits.handshakes_from_one = 4;
    // Keep stalled handshakes from timing out.
    settings.limits.handshake_deadline = 10 * WAIT_LIMIT;
    let node_1 = start(settings);
    node_1.endpoint.serve(Echo, String::new);
    let silent_identity = ca.issue(Role::Client).unwrap();
    let mut flood_tasks = tokio::task::JoinSet::new();
    for _ in 0..24 {
        let client_config = raw::config(&silent_identity, CLIENT, None);
        let address = node_1.address;
        flood_tasks.spawn(async move {
            let socket = hostile::socket_at(2).unwrap();
            loop {
                let target = (CLUSTER, NodeId(1));
                let raw_client =
                    hostile::dial(socket.clone(), address, target, client_config.clone()).await;
                if let Ok(raw_client) = raw_client {
                    raw_client.connection.closed().await;
                }
            }
        });
    }
    until("most are turned away", || node_1.count(Counter::TurnedAway) >= 40).await;
    let honest_client = client(&ca, Role::Client, &[&node_1]);
    for sequence in 0..20 {
        call(&honest_client, sequence).await;
    }
    assert_eq!(node_1.count(Counter::HandshakeTimeout), 0);
    assert_eq!(node_1.count(Counter::ClientsConnected), 1);
}

/// X6: idle connections are kept up to the limit and rejected above it. An existing client is still
/// served.
#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn idle_connections_are_bounded_and_disturb_no_client() {
    let ca = generate_ca();
    let mut settings = config(node_identity(&ca, 1), 1, 1);
    settings.limits.clients = 100;
    settings.limits.handshakes_unvalidated = 1000;
    settings.limits.handshakes = 1000;
    let node_1 = start(settings);
    node_1.endpoint.serve(Echo, String::new);
    let honest_client = client(&ca, Role::Client, &[&node_1]);
    call(&honest_client, 1).await;
    let idle_identity = ca.issue(Role::Client).unwrap();
    let mut connections = Vec::new();
    let endpoint = hostile::socket().unwrap();
    for _ in 0..150 {
        let client_config = raw::config(&idle_identity, CLIENT, None);
        let target = (CLUSTER, NodeId(1));
        let raw_client =
            hostile::dial(endpoint.clone(), node_1.address, target, client_config).await;
        let raw_client = raw_client.unwrap();
        let streams = raw_client.begin(&raw::hello(0, 0).frame()).await.unwrap();
        connections.push((raw_client, streams));
    }
    until("those above the limit are turned away", || node_1.count(Counter::TurnedAway) == 51)
        .await;
    assert_eq!(node_1.count(Counter::ClientsConnected), 100);
    for sequence in 2..100 {
        call(&honest_client, sequence).await;
    }
}

/// X6: a client that leaks connections uses up only the slots of its own certificate.
#[tokio::test]
async fn x6_one_certificate_cannot_take_all_client_slots() {
    let ca = generate_ca();
    let mut settings = config(node_identity(&ca, 1), 1, 1);
    settings.limits.clients = 8;
    settings.limits.clients_of_one = 4;
    let node_1 = start(settings);
    node_1.endpoint.serve(Echo, String::new);
    let greedy_identity = ca.issue(Role::Client).unwrap();
    let mut connections = Vec::new();
    for _ in 0..20 {
        let raw_client = raw::dial(node_1.address, 1, raw::config(&greedy_identity, CLIENT, None));
        let raw_client = raw_client.await.unwrap();
        let streams = raw_client.begin(&raw::hello(0, 0).frame()).await.unwrap();
        connections.push((raw_client, streams));
    }
    until("all others are turned away", || node_1.count(Counter::TurnedAway) == 16).await;
    assert_eq!(node_1.count(Counter::ClientsRefused), 16);
    let honest_client = client(&ca, Role::Client, &[&node_1]);
    call(&honest_client, 1).await;
    // A released slot can be used again.
    connections.clear();
    // The node releases the slots only when it notices that the connections are closed.
    let _admitted_connection = retry(WAIT_LIMIT, async || {
        let client_config = raw::config(&greedy_identity, CLIENT, None);
        let raw_client = raw::dial(node_1.address, 1, client_config).await.unwrap();
        let streams = raw_client.settle(&raw::hello(0, 0)).await;
        streams.map(|streams| (raw_client, streams))
    })
    .await;
    until("it is let in", || node_1.count(Counter::ClientsConnected) == 6).await;
}

/// NW-05: unfinished streams are limited to three per connection, and one that never sends its
/// class closes the connection.
#[tokio::test]
async fn streams_that_are_never_finished_are_bounded() {
    let ca = generate_ca();
    let mut settings = config(node_identity(&ca, 1), 1, 1);
    settings.limits.frame_deadline = Duration::from_millis(200);
    let mut node_1 = start(settings);
    let identity = node_identity(&ca, 3);
    let raw_client = raw::dial(node_1.address, 1, raw::config(&identity, PEER, None));
    let raw_client = raw_client.await.unwrap();
    let _hello_streams = raw_client.settle(&raw::hello(3, 1)).await.unwrap();
    node_1.wait_for_connection(3).await;
    let mut streams = Vec::new();
    for class in [1, 2] {
        let mut stream = raw_client.connection.open_uni().await.unwrap();
        stream.write_all(&[class]).await.unwrap();
        streams.push(stream);
    }
    // The node learns of the third stream only implicitly, when a fourth is requested.
    let mut silent_stream = raw_client.connection.open_uni().await.unwrap();
    let fourth_stream =
        tokio::time::timeout(Duration::from_millis(100), raw_client.connection.open_uni());
    assert!(fourth_stream.await.is_err(), "a fourth stream was let through");
    silent_stream.write_all(&[]).await.unwrap();
    silent_stream.reset(0u32.into()).unwrap();
    raw_client.connection.closed().await;
    until("the peer is gone", || node_1.endpoint.connected().is_empty()).await;
    assert_still_serves(&ca, &mut node_1).await;
}

/// RUSTSEC-2026-0339, -0340 and -0523 affect how connections are set up here, so the QUIC state
/// machine must not be older than their fixes. The manifest is checked too, because dependents do
/// not use the lock file.
#[test]
fn the_quic_library_is_not_older_than_its_advisories() {
    let split_version = |version: &str| -> Vec<u64> {
        let numbers = version.split('.');
        numbers.map(|number| number.parse().unwrap()).collect()
    };
    let parse_version = |line: &str| {
        let (_, rest) = line.split_once("version = \"").unwrap();
        split_version(rest.split_once('"').unwrap().0)
    };
    let lock_lines: Vec<&str> = include_str!("../../../Cargo.lock").lines().collect();
    let package_line_index = lock_lines.iter().position(|line| *line == "name = \"quinn-proto\"");
    let locked_version = parse_version(lock_lines[package_line_index.unwrap() + 1]);
    let mut manifest_lines = include_str!("../../../Cargo.toml").lines();
    let required_version =
        parse_version(manifest_lines.find(|line| line.starts_with("quinn-proto")).unwrap());
    for version in [locked_version, required_version] {
        assert!(version >= vec![0, 11, 19], "quinn-proto {version:?}");
    }
    let package_lines = lock_lines.iter().filter(|line| **line == "name = \"quinn-proto\"");
    assert_eq!(package_lines.count(), 1, "one version of quinn-proto");
}
