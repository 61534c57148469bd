//! Certificates that expire while nodes and clients run.

use super::group::{Group, Slots, until};
use consensus_core::NodeId;
use net_quic::ClusterCa;
use raft::Raft;
use std::{
    fs,
    time::{Duration, SystemTime},
};

/// They pick up renewed certificates from their directory without a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_and_clients_outlive_their_certificates() {
    let group = Group::new("certificates");
    let dir = group.site.data(NodeId(1)).parent().unwrap().to_owned();
    let authority = ClusterCa::load(&dir).unwrap();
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
        let started = group.site.start::<Raft, _>(NodeId(node), Slots::default());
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
