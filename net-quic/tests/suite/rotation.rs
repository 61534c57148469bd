//! Certificates that expire or are replaced while their connections are in use.
#![allow(clippy::unwrap_used)]

use crate::{
    cluster::{
        Echo, Message, WAIT_LIMIT, config, exchange_addresses, generate_ca, in_virtual_time, node,
        raw::{self, PEER},
        start, until,
    },
    identity::{dial_and_send, node_identity},
};
use bytes::Bytes;
use consensus_core::{ClientId, NodeId, Sequence, platform::wall_clock, service::Answer};
use net_quic::{Client, Counter, Limits, NetError, Role};
use std::time::{Duration, Instant, SystemTime};

const HOUR: Duration = Duration::from_secs(3600);
/// The lifetime of the first certificates, long enough to connect on a busy machine.
const SHORT_LIFETIME: Duration = Duration::from_secs(6);

/// NW-09.
#[tokio::test]
async fn a_connection_closes_when_its_certificate_expires() {
    let ca = generate_ca();
    let now = SystemTime::now();
    let expires_at = now + SHORT_LIFETIME;
    let identity = ca.issue_between(Role::Node(NodeId(2)), now - HOUR, expires_at).unwrap();
    let (mut node_1, node_2) = (node(&ca, 1, 1), start(config(identity, 2, 1)));
    exchange_addresses(&[&node_1, &node_2]);
    node_1.wait_for_connection(2).await;
    assert_eq!(node_1.wait_for_unreachable_peer().await, NodeId(2));
    assert_eq!(node_1.count(Counter::CertificateExpired), 1);
    assert!(SystemTime::now() >= expires_at - Duration::from_secs(1));
}

/// After `certs --renew`, the peers must stay connected when the old certificates expire.
#[test]
fn a_connection_is_replaced_before_its_certificates_expire_and_uses_the_renewed_ones() {
    in_virtual_time(async {
        let ca = generate_ca();
        let now = wall_clock();
        let expires_at = now + SHORT_LIFETIME;
        let start_short_lived = |id| {
            let identity = ca.issue_between(Role::Node(NodeId(id)), now - HOUR, expires_at);
            start(config(identity.unwrap(), id, 1))
        };
        let (mut node_1, mut node_2) = (start_short_lived(1), start_short_lived(2));
        exchange_addresses(&[&node_1, &node_2]);
        node_1.wait_for_connection(2).await;
        node_2.wait_for_connection(1).await;
        for (node, id) in [(&node_1, 1), (&node_2, 2)] {
            node.endpoint.reload(&node_identity(&ca, id)).unwrap();
        }
        until("the first certificates have expired", || {
            wall_clock() > expires_at + Duration::from_secs(1)
        })
        .await;
        for node in [&mut node_1, &mut node_2] {
            assert_eq!(node.count(Counter::CertificateExpired), 0);
            assert!(node.unreachable_rx.try_recv().is_err());
        }
    });
}

#[test]
fn a_client_continues_with_another_certificate_when_its_first_one_expires() {
    in_virtual_time(async {
        let ca = generate_ca();
        let node_1 = node(&ca, 1, 1);
        node_1.endpoint.serve(Echo, String::new);
        let now = wall_clock();
        let expires_at = now + SHORT_LIFETIME;
        let short_lived_identity = ca.issue_between(Role::Client, now - HOUR, expires_at).unwrap();
        let addresses = [(NodeId(1), node_1.address)].into();
        let client =
            Client::connect(addresses, &short_lived_identity, Limits::default(), None).unwrap();
        let call = async || {
            let body = Bytes::from_static(b"body");
            let response = client.call(ClientId(1), Sequence(1), body, WAIT_LIMIT).await;
            assert!(matches!(response, Ok(Answer::Done(_))), "{response:?}");
        };
        call().await;
        for other_identity in [ca.issue(Role::Operator), generate_ca().issue(Role::Operator)] {
            let reload_result = client.reload(&other_identity.unwrap());
            assert!(matches!(reload_result, Err(NetError::WrongIdentity { .. })));
        }
        client.reload(&ca.issue(Role::Client).unwrap()).unwrap();
        call().await;
        assert_eq!(node_1.count(Counter::ClientsConnected), 2);
        until("the first certificate has expired", || {
            wall_clock() > expires_at + Duration::from_secs(1)
        })
        .await;
        call().await;
        assert_eq!(node_1.count(Counter::ClientsConnected), 2);
        assert_eq!(
            node_1.count(Counter::CertificateExpired),
            0,
            "the first connection was closed before"
        );
    });
}

/// NW-08, X9: rotating the CA while messages flow.
#[tokio::test]
#[ignore = "long tier: too slow without optimization"]
async fn rotation_of_the_authority_loses_no_connection_and_ends_the_old_certificates() {
    let (old_ca, new_ca) = (generate_ca(), generate_ca());
    let both_roots = vec![old_ca.certificate().clone(), new_ca.certificate().clone()];
    let mut settings = config(node_identity(&old_ca, 1), 1, 1);
    // Only this node dials, and it closes a connection at twice the age at which it replaces it.
    settings.limits.connection_age = Duration::from_millis(600);
    let mut node_1 = start(settings);
    let mut node_2 = start(config(node_identity(&old_ca, 2), 2, 1));
    node_1.endpoint.set_members([(NodeId(2), node_2.address)].into());
    node_2.wait_for_connection(1).await;
    for (authority, trusted_roots) in [
        (&old_ca, both_roots.clone()),
        (&new_ca, both_roots),
        (&new_ca, vec![new_ca.certificate().clone()]),
    ] {
        for (node, id) in [(&node_1, 1), (&node_2, 2)] {
            let identity = node_identity(authority, id).trusting(trusted_roots.clone());
            node.endpoint.reload(&identity).unwrap();
        }
        let (connections_before, started_at) =
            (node_1.count(Counter::PeersConnected), Instant::now());
        let mut beat_number = 0;
        while node_1.count(Counter::PeersConnected) < connections_before + 2 {
            assert!(started_at.elapsed() < WAIT_LIMIT, "it is never replaced");
            beat_number += 1;
            node_2.send(1, Message::Beat { number: beat_number });
            assert_eq!(node_1.receive().await.1, Message::Beat { number: beat_number });
            // Leave CPU time to other tests.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    assert!(
        node_1.unreachable_rx.try_recv().is_err(),
        "no connection was lost before its successor stood"
    );
    assert_eq!(node_1.count(Counter::PeersLost), 0, "no lost peer is reported");
    let identity = node_identity(&old_ca, 3).trusting(vec![new_ca.certificate().clone()]);
    let _connection = dial_and_send(&node_1, &identity, PEER, &raw::hello(3, 1).frame()).await;
    until("the old certificate is rejected", || node_1.count(Counter::HandshakeFailed) == 1).await;
}

/// TLS consults only the first list.
#[tokio::test]
async fn a_client_rejects_a_node_that_any_of_its_lists_names() {
    let ca = generate_ca();
    let (stolen_identity, other_identity) = (node_identity(&ca, 3), node_identity(&ca, 2));
    let crls = [&other_identity, &stolen_identity]
        .map(|identity| ca.revoke(&[&identity.chain()[0]]).unwrap());
    let impostor = start(config(stolen_identity, 3, 1));
    impostor.endpoint.serve(Echo, String::new);
    let identity_without_crls = ca.issue(Role::Client).unwrap();
    let identity_with_crls = identity_without_crls.clone().revoking(crls.into());
    let [reloaded_client, new_client] =
        [&identity_without_crls, &identity_with_crls].map(|identity| {
            let addresses = [(NodeId(3), impostor.address)].into();
            Client::connect(addresses, identity, Limits::default(), None).unwrap()
        });
    reloaded_client.inspect(NodeId(3), WAIT_LIMIT).await.unwrap();
    reloaded_client.reload(&identity_with_crls).unwrap();
    for client in [reloaded_client, new_client] {
        let rejection = client.inspect(NodeId(3), WAIT_LIMIT).await.unwrap_err();
        assert!(rejection.to_string().contains("was revoked"), "{rejection}");
    }
}

/// TLS applies a list only to certificates of the CA that signed it.
#[tokio::test]
async fn an_old_certificate_that_the_new_authority_revoked_is_rejected_before_it_is_served() {
    let (old_ca, new_ca) = (generate_ca(), generate_ca());
    let both_roots = vec![old_ca.certificate().clone(), new_ca.certificate().clone()];
    let peer_identity = node_identity(&old_ca, 2).trusting(both_roots.clone());
    let client_identity = old_ca.issue(Role::Client).unwrap().trusting(both_roots.clone());
    let crl = new_ca.revoke(&[&peer_identity.chain()[0], &client_identity.chain()[0]]).unwrap();
    let own_identity = node_identity(&new_ca, 1).trusting(both_roots).revoking(vec![crl]);
    let (node_1, node_2) = (start(config(own_identity, 1, 1)), start(config(peer_identity, 2, 1)));
    node_1.endpoint.serve(Echo, String::new);
    exchange_addresses(&[&node_1, &node_2]);
    until("the node is rejected", || node_1.count(Counter::CertificateRevoked) > 0).await;
    let addresses = [(NodeId(1), node_1.address)].into();
    let client = Client::connect(addresses, &client_identity, Limits::default(), None).unwrap();
    let rejection = client.inspect(NodeId(1), WAIT_LIMIT).await.unwrap_err();
    assert!(rejection.to_string().contains("was revoked"), "{rejection}");
    assert_eq!(node_1.count(Counter::PeersConnected), 0);
    assert_eq!(node_1.count(Counter::ClientsConnected), 0);
}
