//! Certificates that expire while nodes and clients run.

use super::group::{Group, Slots, until};
use consensus_core::NodeId;
use raft::Raft;
use std::{
    fs,
    time::{Duration, SystemTime},
};

/// They pick up renewed certificates from their directory without a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_and_clients_outlive_their_certificates() {
    let group = Group::new();
    let (dir, authority) = (group.dir.path(), group.dir.authority());
    let valid = Duration::from_secs(10);
    for name in ["node-1", "node-2", "node-3", "client"] {
        let file = |ending: &str| dir.join(format!("{name}.{ending}"));
        authority.renew(&file("pem"), &file("key"), valid).unwrap();
    }
    let ended = SystemTime::now() + valid + Duration::from_secs(1);
    // Without the CA key, an operator renews certificates elsewhere and copies them here.
    let (key, away) = (dir.join("ca.key"), dir.join("away"));
    fs::rename(&key, &away).unwrap();
    let mut nodes = Vec::new();
    for node in 1..=3 {
        let started = group.dir.start::<Raft, _>(NodeId(node), Slots::default());
        nodes.push(started.await.unwrap());
    }
    let mut session = group.session().await;
    assert_eq!(session.call("a").await.unwrap(), "a");
    fs::rename(&away, &key).unwrap();
    until("the first certificates have ended", || {
        SystemTime::now() > ended
    })
    .await;
    assert_eq!(session.call("b").await.unwrap(), "b");
}
