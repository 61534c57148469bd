//! Certificates that expire while nodes and clients run.

use super::group::{Group, Slots, in_virtual_time, until};
use consensus_core::{NodeId, platform::wall_clock};
use raft::Raft;
use std::{fs, time::Duration};

/// Nodes and clients load renewed certificates from their directory without a restart.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn nodes_and_clients_outlive_their_certificates() {
    in_virtual_time(async {
        let group = Group::new();
        let (dir, authority) = (group.dir.path(), group.dir.authority());
        let validity = Duration::from_secs(10);
        for name in ["node-1", "node-2", "node-3", "client"] {
            let file = |extension: &str| dir.join(format!("{name}.{extension}"));
            authority.renew(&file("pem"), &file("key"), validity).unwrap();
        }
        let expired_at = wall_clock() + validity + Duration::from_secs(1);
        // Without the CA key, an operator renews certificates elsewhere and copies them here.
        let (key, moved_key) = (dir.join("ca.key"), dir.join("away"));
        fs::rename(&key, &moved_key).unwrap();
        let mut nodes = Vec::new();
        for node in 1..=3 {
            let start_future = group.dir.start::<Raft, _>(NodeId(node), Slots::default());
            nodes.push(start_future.await.unwrap());
        }
        let mut session = group.session().await;
        assert_eq!(session.call("a").await.unwrap(), "a");
        fs::rename(&moved_key, &key).unwrap();
        until("the first certificates have expired", || wall_clock() > expired_at).await;
        assert_eq!(session.call("b").await.unwrap(), "b");
    });
}
