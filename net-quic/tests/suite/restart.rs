//! A node crashes without closing its connections, and restarts on the same port.
#![allow(clippy::unwrap_used)]

use crate::cluster::{Message, WAIT_LIMIT, config, exchange_addresses, generate_ca, node, start};
use consensus_core::{NodeId, runtime::Transport};
use net_quic::Role;
use std::time::Duration;

/// The idle timeout is longer than the test, so only the restarted node's stateless reset can tell
/// its peer that the old connection is gone.
#[test]
fn a_peer_learns_of_a_restart_immediately() {
    let ca = generate_ca();
    let settings = |id: u16, boot| {
        let identity = ca.issue(Role::Node(NodeId(id))).unwrap();
        let mut settings = config(identity, id, boot);
        settings.limits.idle_timeout = Duration::from_secs(3600);
        settings
    };
    let first_boot_runtime = tokio::runtime::Runtime::new().unwrap();
    let second_boot_runtime = tokio::runtime::Runtime::new().unwrap();
    let observer_runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();

    let mut node_1 = observer_runtime.block_on(async { start(settings(1, 1)) });
    let first_boot_config = settings(2, 1);
    let identity = first_boot_config.identity.clone();
    let node_2 = first_boot_runtime.block_on(async { start(first_boot_config) });
    exchange_addresses(&[&node_1, &node_2]);
    observer_runtime.block_on(node_1.wait_for_connection(2));
    let address = node_2.address;

    // Drop its tasks before it can close its connections.
    first_boot_runtime.shutdown_timeout(WAIT_LIMIT);
    drop(node_2);

    let mut second_boot_config = config(identity, 2, 2);
    second_boot_config.address = address;
    second_boot_config.limits.idle_timeout = Duration::from_secs(3600);
    let mut node_2 = second_boot_runtime.block_on(async { start(second_boot_config) });
    observer_runtime.block_on(async {
        // A protocol sends heartbeats all the time, and the next one reaches the restarted node.
        let detection = tokio::time::timeout(WAIT_LIMIT, async {
            while node_1.unreachable_rx.try_recv().is_err() {
                node_1.peers.send(NodeId(2), Message::Beat { number: 1 });
                node_1.peers.flush();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        assert!(detection.await.is_ok(), "the old connection is still believed in");
        node_1.wait_for_connection(2).await;
        node_1.send(2, Message::Beat { number: 2 });
        assert_eq!(node_2.receive().await, (NodeId(1), Message::Beat { number: 2 }));
    });
}

/// Messages sent between the two reports are dropped, so the protocol may have to resend them.
#[tokio::test]
async fn a_restart_is_reported_after_the_loss_too() {
    let ca = generate_ca();
    let mut node_1 = node(&ca, 1, 1);
    for boot in [1, 2] {
        let node_2 = node(&ca, 2, boot);
        exchange_addresses(&[&node_1, &node_2]);
        node_1.wait_for_connection(2).await;
        if boot == 1 {
            assert!(node_1.unreachable_rx.try_recv().is_err(), "it was never there before");
            node_2.endpoint.close().await;
        }
        assert_eq!(node_1.wait_for_unreachable_peer().await, NodeId(2));
    }
}
