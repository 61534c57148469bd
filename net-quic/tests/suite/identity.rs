//! Authentication: each kind of invalid connection is rejected and has its own counter, and the
//! node keeps running.
#![allow(clippy::unwrap_used)]

use crate::cluster::{
    CLUSTER, Echo, Message, Node, WAIT_LIMIT, client, config, exchange_addresses, generate_ca,
    in_virtual_time, node,
    raw::{self, CLIENT, Hello, PEER, Raw},
    start, until,
};
use consensus_core::{ClusterId, NodeId, Wire as _};
use net_quic::{ClusterCa, Counter, Identity, Role};
use rustls::client::ClientSessionMemoryCache;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

const HOUR: Duration = Duration::from_secs(3600);

pub(crate) fn node_identity(ca: &ClusterCa, id: u16) -> Identity {
    ca.issue(Role::Node(NodeId(id))).unwrap()
}

/// Dials node 1 with a certificate, and sends `first_bytes`. The node may accept or reject it.
pub(crate) async fn dial_and_send(
    node: &Node,
    identity: &Identity,
    alpn: &[u8],
    first_bytes: &[u8],
) -> Option<Raw> {
    let raw_client = raw::dial(node.address, 1, raw::config(identity, alpn, None)).await.ok()?;
    // The rejection may arrive before anything is sent.
    if let Ok((mut send, _recv)) = raw_client.connection.open_bi().await {
        let _ = send.write_all(first_bytes).await;
    }
    Some(raw_client)
}

/// Checks that the attempt incremented `counter` and was closed, and that an honest node can still
/// connect.
async fn assert_rejected(
    ca: &ClusterCa,
    node_1: &mut Node,
    raw_client: Option<Raw>,
    counter: Counter,
) {
    until(&format!("{} is counted", counter.name()), || node_1.count(counter) == 1).await;
    if let Some(raw) = raw_client {
        raw.connection.closed().await;
    }
    assert!(node_1.endpoint.connected().is_empty(), "no connection was accepted");
    let mut node_2 = node(ca, 2, 1);
    exchange_addresses(&[node_1, &node_2]);
    node_2.wait_for_connection(1).await;
    node_2.send(1, Message::Beat { number: 7 });
    assert_eq!(node_1.receive().await, (NodeId(2), Message::Beat { number: 7 }));
}

async fn check_dial_is_rejected(
    issue_identity: impl FnOnce(&ClusterCa) -> Identity,
    alpn: &[u8],
    first_bytes: &[u8],
    counter: Counter,
) {
    let ca = generate_ca();
    let mut node_1 = node(&ca, 1, 1);
    let identity = issue_identity(&ca);
    let raw_client = dial_and_send(&node_1, &identity, alpn, first_bytes).await;
    assert_rejected(&ca, &mut node_1, raw_client, counter).await;
}

/// X1.
#[tokio::test]
async fn a_certificate_of_another_authority_is_rejected() {
    // The cluster ID matches and node 1 is trusted. Only the dialer's own certificate is from
    // another CA.
    let issue_identity =
        |ca: &ClusterCa| node_identity(&generate_ca(), 2).trusting(vec![ca.certificate().clone()]);
    check_dial_is_rejected(
        issue_identity,
        PEER,
        &raw::hello(2, 1).frame(),
        Counter::HandshakeFailed,
    )
    .await;
}

/// X1.
#[tokio::test]
async fn an_expired_certificate_is_rejected() {
    let now = SystemTime::now();
    let issue_identity = move |ca: &ClusterCa| {
        ca.issue_between(Role::Node(NodeId(2)), now - 2 * HOUR, now - HOUR).unwrap()
    };
    check_dial_is_rejected(
        issue_identity,
        PEER,
        &raw::hello(2, 1).frame(),
        Counter::HandshakeFailed,
    )
    .await;
}

/// X1.
#[tokio::test]
async fn a_certificate_that_is_not_yet_valid_is_rejected() {
    let now = SystemTime::now();
    let issue_identity = move |ca: &ClusterCa| {
        ca.issue_between(Role::Node(NodeId(2)), now + HOUR, now + 2 * HOUR).unwrap()
    };
    check_dial_is_rejected(
        issue_identity,
        PEER,
        &raw::hello(2, 1).frame(),
        Counter::HandshakeFailed,
    )
    .await;
}

/// X2, NW-01.
#[tokio::test]
async fn the_certificate_of_node_two_cannot_claim_to_be_node_three() {
    let issue_identity = |ca: &ClusterCa| node_identity(ca, 2);
    check_dial_is_rejected(
        issue_identity,
        PEER,
        &raw::hello(3, 1).frame(),
        Counter::IdentityMismatch,
    )
    .await;
}

/// A dialer verifies which node it has reached. Here node 3 responds at the address of node 2.
#[tokio::test]
async fn a_node_that_impersonates_another_is_sent_nothing() {
    let ca = generate_ca();
    let (node_1, node_3) = (node(&ca, 1, 1), node(&ca, 3, 1));
    node_1.endpoint.set_members([(NodeId(2), node_3.address)].into());
    until("the handshake fails", || node_1.count(Counter::HandshakeFailed) > 0).await;
    assert!(node_1.endpoint.connected().is_empty() && node_3.endpoint.connected().is_empty());
}

/// X3.
#[tokio::test]
async fn a_client_cannot_speak_to_peers() {
    let issue_identity = |ca: &ClusterCa| ca.issue(Role::Client).unwrap();
    check_dial_is_rejected(issue_identity, PEER, &raw::hello(0, 0).frame(), Counter::RoleRefused)
        .await;
}

#[tokio::test]
async fn an_operator_cannot_speak_to_peers() {
    let issue_identity = |ca: &ClusterCa| ca.issue(Role::Operator).unwrap();
    check_dial_is_rejected(issue_identity, PEER, &raw::hello(2, 1).frame(), Counter::RoleRefused)
        .await;
}

#[tokio::test]
async fn a_node_cannot_connect_as_a_client() {
    let issue_identity = |ca: &ClusterCa| node_identity(ca, 2);
    check_dial_is_rejected(issue_identity, CLIENT, &raw::hello(0, 0).frame(), Counter::RoleRefused)
        .await;
}

/// X4, NW-02: in the hello.
#[tokio::test]
async fn a_hello_of_another_cluster_is_rejected() {
    let hello = Hello { cluster: 5, ..raw::hello(2, 1) };
    check_dial_is_rejected(|ca| node_identity(ca, 2), PEER, &hello.frame(), Counter::WrongCluster)
        .await;
}

/// X4: in the certificate, from an authority that is trusted for both clusters.
#[tokio::test]
async fn a_certificate_of_another_cluster_is_rejected() {
    let (ca, other_ca) = (generate_ca(), ClusterCa::generate(ClusterId(5)).unwrap());
    let both_roots = vec![ca.certificate().clone(), other_ca.certificate().clone()];
    let mut node_1 = start(config(node_identity(&ca, 1).trusting(both_roots.clone()), 1, 1));
    let foreign_identity = node_identity(&other_ca, 2).trusting(both_roots);
    let raw_client =
        dial_and_send(&node_1, &foreign_identity, PEER, &raw::hello(2, 1).frame()).await;
    assert_rejected(&ca, &mut node_1, raw_client, Counter::WrongCluster).await;
}

/// X4, NW-02.
#[tokio::test]
async fn a_peer_without_a_version_in_common_is_rejected() {
    let hello = Hello { versions: (9, 12), ..raw::hello(2, 1) };
    check_dial_is_rejected(
        |ca| node_identity(ca, 2),
        PEER,
        &hello.frame(),
        Counter::UnknownVersion,
    )
    .await;
}

/// Release 0.1.3 has wire version 6.
#[tokio::test]
async fn a_peer_that_skips_a_release_is_rejected_with_the_remedy() {
    let ca = generate_ca();
    let mut node_1 = node(&ca, 1, 1);
    let hello = Hello { versions: (1, 6), ..raw::hello(2, 1) };
    let old_peer = dial_and_send(&node_1, &node_identity(&ca, 2), PEER, &hello.frame()).await;
    let close_reason = old_peer.as_ref().unwrap().connection.closed().await.to_string();
    assert!(close_reason.contains("upgrade through each release"), "{close_reason}");
    assert_rejected(&ca, &mut node_1, old_peer, Counter::UnknownVersion).await;
}

/// NW-02: TLS finds no protocol in common.
#[tokio::test]
async fn an_unknown_protocol_is_rejected() {
    let hello_frame = raw::hello(2, 1).frame();
    check_dial_is_rejected(
        |ca| node_identity(ca, 2),
        b"consensus/9",
        &hello_frame,
        Counter::HandshakeFailed,
    )
    .await;
}

/// X5, NW-04.
#[tokio::test]
async fn garbage_instead_of_a_hello_is_rejected() {
    let hello = Hello { magic: *b"GET / HT", ..raw::hello(2, 1) };
    check_dial_is_rejected(|ca| node_identity(ca, 2), PEER, &hello.frame(), Counter::BadHello)
        .await;
}

/// X5, NW-04.
#[tokio::test]
async fn a_first_frame_of_four_gibibytes_is_rejected() {
    check_dial_is_rejected(|ca| node_identity(ca, 2), PEER, &[0xff; 9], Counter::OversizeFrame)
        .await;
}

/// X5, NW-04: after a valid hello. Each case is the bytes on a control stream and the expected
/// counter.
#[tokio::test]
async fn bad_frames_of_a_good_peer_end_its_connection_and_nothing_else() {
    let cases: [(&[u8], Counter); 6] = [
        (&[0xff, 0xff, 0xff, 0x7f, 1], Counter::OversizeFrame),
        (&[0, 0, 0, 0], Counter::Undecodable),
        (&[3, 0, 0, 0, 1, 99, 1], Counter::Undecodable), // an unknown kind
        (&[4, 0, 0, 0, 1, 1, 5, 5], Counter::Undecodable), // a byte left over
        (&[2, 0, 0, 0, 1, 1], Counter::Undecodable),     // a truncated message
        (&[2, 0, 0, 0, 0xff, 0xff], Counter::Undecodable), // no group
    ];
    for (bytes, counter) in cases {
        let ca = generate_ca();
        let node_1 = node(&ca, 1, 1);
        let identity = node_identity(&ca, 3);
        let raw_client =
            raw::dial(node_1.address, 1, raw::config(&identity, PEER, None)).await.unwrap();
        let _hello_streams = raw_client.settle(&raw::hello(3, 1)).await.unwrap();
        node_1.wait_for_connection(3).await;
        let _stream = raw_client.control(bytes).await.unwrap();
        raw_client.connection.closed().await;
        until("the peer is gone", || node_1.endpoint.connected().is_empty()).await;
        assert_eq!(node_1.count(counter), 1, "{bytes:?}");
    }
}

/// X6, NW-05: one byte of a frame, then silence. A trickle of bytes does not reset the deadline.
#[tokio::test]
async fn an_incomplete_frame_times_out() {
    let ca = generate_ca();
    let mut settings = config(node_identity(&ca, 1), 1, 1);
    settings.limits.frame_deadline = Duration::from_millis(60);
    let node_1 = start(settings);
    let identity = node_identity(&ca, 2);
    let raw_client =
        raw::dial(node_1.address, 1, raw::config(&identity, PEER, None)).await.unwrap();
    let _hello_streams = raw_client.settle(&raw::hello(2, 1)).await.unwrap();
    let mut stream = raw_client.control(&[200, 0, 0, 0]).await.unwrap();
    while stream.write_all(&[1]).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    until("it is counted", || node_1.count(Counter::FrameTimeout) == 1).await;
}

/// A large frame on a slow link takes many times the deadline, and still arrives.
#[tokio::test]
async fn a_long_frame_may_take_longer_than_a_short_one() {
    let ca = generate_ca();
    let mut settings = config(node_identity(&ca, 1), 1, 1);
    settings.limits.frame_deadline = Duration::from_millis(60);
    let mut node_1 = start(settings);
    let identity = node_identity(&ca, 2);
    let raw_client =
        raw::dial(node_1.address, 1, raw::config(&identity, PEER, None)).await.unwrap();
    let _hello_streams = raw_client.settle(&raw::hello(2, 1)).await.unwrap();
    let mut payload = Vec::new();
    let number = 7;
    let message = Message::Entry { number, payload: vec![1; 64 << 10].into() };
    message.encode(&mut payload);
    // Prefix the frame with group ID 1.
    payload.insert(0, 1);
    let mut stream = raw_client.control(&[]).await.unwrap();
    for chunk in raw::frame(&payload).chunks(4 << 10) {
        stream.write_all(chunk).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(node_1.receive().await, (NodeId(2), message));
}

/// X6: a connection that never sends a hello.
#[tokio::test]
async fn a_connection_without_a_hello_is_closed() {
    let ca = generate_ca();
    let mut settings = config(node_identity(&ca, 1), 1, 1);
    settings.limits.handshake_deadline = Duration::from_secs(2);
    let mut node_1 = start(settings);
    let identity = node_identity(&ca, 2);
    let silent_peer =
        raw::dial(node_1.address, 1, raw::config(&identity, PEER, None)).await.unwrap();
    assert_rejected(&ca, &mut node_1, Some(silent_peer), Counter::HandshakeTimeout).await;
}

/// X7, NW-07: a client that asks for session resumption and early data gets neither.
#[tokio::test]
async fn no_ticket_is_issued_and_no_early_data_is_taken() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    let identity = node_identity(&ca, 2);
    let session_store = Arc::new(ClientSessionMemoryCache::new(32));
    let config = raw::config(&identity, PEER, Some(session_store));
    let first_peer = raw::dial(node_1.address, 1, config.clone()).await.unwrap();
    // The node's hello is sent after the handshake, so a ticket would have arrived before it.
    let _hello_streams = first_peer.settle(&raw::hello(2, 1)).await.unwrap();
    first_peer.connection.close(0u32.into(), b"");
    let server_name = format!("n1.{CLUSTER}.consensus.invalid");
    let second_connection =
        first_peer.endpoint.connect_with(config, node_1.address, &server_name).unwrap();
    let Err(second_connection) = second_connection.into_0rtt() else {
        panic!("early data with a kept session")
    };
    let second_connection = second_connection.await.unwrap();
    assert!(second_connection.peer_identity().is_some(), "the second handshake was a full one");
}

/// X8: while many handshakes are in progress, a new connection is accepted after validating its
/// address.
#[tokio::test]
async fn new_connections_validate_their_address_while_many_handshakes_are_pending() {
    let ca = generate_ca();
    let mut settings = config(node_identity(&ca, 2), 2, 1);
    settings.limits.handshakes_unvalidated = 0;
    let (node_1, node_2) = (node(&ca, 1, 1), start(settings));
    exchange_addresses(&[&node_1, &node_2]);
    node_2.wait_for_connection(1).await;
    assert!(node_2.count(Counter::Retried) >= 1);
}

/// NW-03: once a later incarnation of node 2 is known, frames of the earlier one are dropped.
#[tokio::test]
async fn frames_of_an_earlier_run_are_dropped() {
    let ca = generate_ca();
    let mut node_1 = node(&ca, 1, 1);
    let identity = node_identity(&ca, 2);
    let address = node_1.address;
    let dial = || raw::dial(address, 1, raw::config(&identity, PEER, None));
    let (old_peer, new_peer) = (dial().await.unwrap(), dial().await.unwrap());
    let _old_hello_streams = old_peer.settle(&raw::hello(2, 4)).await.unwrap();
    let mut old_stream = old_peer.control(&raw::beat_frame(1)).await.unwrap();
    assert_eq!(node_1.receive().await.1, Message::Beat { number: 1 });

    let _new_hello_streams = new_peer.settle(&raw::hello(2, 5)).await.unwrap();
    let mut new_stream = new_peer.control(&raw::beat_frame(2)).await.unwrap();
    assert_eq!(node_1.receive().await.1, Message::Beat { number: 2 });
    let _ = old_stream.write_all(&raw::beat_frame(3)).await;
    old_peer.connection.closed().await;

    // The earlier incarnation cannot reconnect either.
    let late_peer = dial().await.unwrap();
    let _streams = late_peer.settle(&raw::hello(2, 4)).await;
    late_peer.connection.closed().await;
    assert!(node_1.count(Counter::StaleBoot) >= 1);
    // Beat 3 would precede this one in the inbox.
    new_stream.write_all(&raw::beat_frame(4)).await.unwrap();
    assert_eq!(node_1.receive().await.1, Message::Beat { number: 4 });
}

/// The node's machine was rolled back. After a few more starts, the boot number would no longer
/// reveal the rollback.
#[tokio::test]
async fn a_node_on_an_old_copy_of_its_disk_is_rejected_with_the_reason() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    let identity = node_identity(&ca, 2);
    let address = node_1.address;
    let dial = || raw::dial(address, 1, raw::config(&identity, PEER, None));
    let newest_peer = dial().await.unwrap();
    let _hello_streams = newest_peer.settle(&raw::hello(2, 5)).await.unwrap();
    node_1.wait_for_connection(2).await;
    newest_peer.connection.close(0u32.into(), b"");
    until("the newest run has ended", || node_1.endpoint.connected().is_empty()).await;

    let old_copy_peer = dial().await.unwrap();
    let _streams = old_copy_peer.settle(&raw::hello(2, 4)).await;
    let close_reason = old_copy_peer.connection.closed().await.to_string();
    assert!(close_reason.contains("old copy of its data"), "{close_reason}");
    assert!(close_reason.contains("boot number is 4, but 5 was connected"));
    assert_eq!(node_1.count(Counter::StaleBoot), 1);
}

/// A wiped node returns under its old ID.
#[tokio::test]
async fn another_disk_under_a_known_id_is_rejected() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    let identity = node_identity(&ca, 2);
    let address = node_1.address;
    let dial = || raw::dial(address, 1, raw::config(&identity, PEER, None));
    let (old_peer, wiped_peer) = (dial().await.unwrap(), dial().await.unwrap());
    let _hello_streams = old_peer.settle(&raw::hello(2, 4)).await.unwrap();
    node_1.wait_for_connection(2).await;
    let hello = Hello { disk: 77, ..raw::hello(2, 9) };
    let _streams = wiped_peer.settle(&hello).await;
    wiped_peer.connection.closed().await;
    assert_eq!(node_1.count(Counter::OtherDisk), 1);
}

/// NW-10: node 2 dials node 1 before node 1 dials node 2. The tie-break keeps one connection, and
/// nothing is delivered twice.
#[tokio::test]
async fn of_two_connections_the_one_of_the_lower_id_stays() {
    let ca = generate_ca();
    let (mut node_1, mut node_2) = (node(&ca, 1, 1), node(&ca, 2, 1));
    let identity = node_identity(&ca, 2);
    let address = node_1.address;
    let dial = || raw::dial(address, 1, raw::config(&identity, PEER, None));
    let higher_id_peer = dial().await.unwrap();
    let _hello_streams = higher_id_peer.settle(&raw::hello(2, 1)).await.unwrap();
    node_1.wait_for_connection(2).await;

    exchange_addresses(&[&node_1, &node_2]);
    node_2.wait_for_connection(1).await;
    higher_id_peer.connection.closed().await;
    assert_eq!(node_1.endpoint.connected(), [NodeId(2)]);

    // In the opposite order, the new connection does not replace the established one.
    let second_peer = dial().await.unwrap();
    let _streams = second_peer.settle(&raw::hello(2, 1)).await;
    second_peer.connection.closed().await;

    for number in 0..100 {
        node_2.send(1, Message::Beat { number });
        assert_eq!(node_1.receive().await.1, Message::Beat { number });
        node_1.send(2, Message::Beat { number });
        assert_eq!(node_2.receive().await.1, Message::Beat { number });
    }
    assert!(node_1.unreachable_rx.try_recv().is_err(), "the connection that counts was never lost");
}

/// The node with the lower ID cannot dial this one, for example because of a firewall.
#[test]
fn a_connection_that_only_one_side_can_make_is_replaced_before_it_is_too_old() {
    in_virtual_time(async {
        let ca = generate_ca();
        let start_short_lived = |id| {
            let mut settings = config(node_identity(&ca, id), id, 1);
            // The replacement has a quarter of this time to be established.
            settings.limits.connection_age = Duration::from_secs(2);
            start(settings)
        };
        let (mut node_1, node_2) = (start_short_lived(1), start_short_lived(2));
        node_2.endpoint.set_members([(NodeId(1), node_1.address)].into());
        until("it was replaced twice", || node_1.count(Counter::PeersConnected) >= 3).await;
        assert!(node_1.unreachable_rx.try_recv().is_err());
    });
}

/// Only operators change links.
#[tokio::test]
async fn a_client_cannot_change_links() {
    let ca = generate_ca();
    let node_1 = node(&ca, 1, 1);
    node_1.endpoint.serve(Echo, String::new);
    let client = client(&ca, Role::Client, &[&node_1]);
    let error = client.link(NodeId(1), "isolate", WAIT_LIMIT).await.unwrap_err();
    assert!(error.to_string().contains("operator"), "{error}");
}
