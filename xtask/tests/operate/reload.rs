//! Certificates of running nodes are renewed: real processes, real files, SIGHUP.

use crate::cluster::{Cluster, Load, TIMEOUT, TestDir, node_config};
use consensus_core::{ClientId, ClusterId, NodeId, Sequence, kv};
use net_quic::{
    CallError, Client, ClusterCa, Identity, Limits, Role, processes::free_addresses, testing::retry,
};
use std::{fs, path::Path, time::Duration};

/// The timeout of one attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Gives every node a certificate of `authority`.
fn issue_node_certificates(certs_dir: &Path, authority: &ClusterCa) {
    for node in (1..=3).map(NodeId) {
        let file = |extension| certs_dir.join(format!("node-{node}.{extension}"));
        let identity = authority.issue(Role::Node(node)).unwrap();
        identity.save(&file("pem"), &file("key")).unwrap();
    }
}

fn write_ca_bundle(certs_dir: &Path, authorities: &[&ClusterCa]) {
    let pem_of = |authority: &&ClusterCa| {
        let directory = tempfile::tempdir().unwrap();
        authority.save(directory.path()).unwrap();
        fs::read_to_string(directory.path().join("ca.pem")).unwrap()
    };
    let bundle: String = authorities.iter().map(pem_of).collect();
    fs::write(certs_dir.join("ca.pem"), bundle).unwrap();
}

fn client(cluster: &Cluster, identity: &Identity) -> Client {
    let addresses = (1..).map(NodeId).zip(cluster.addresses.iter().copied());
    Client::connect(addresses.collect(), identity, Limits::default(), None).unwrap()
}

/// Waits until every node accepts a new connection with `identity`, or until every node rejects it.
async fn wait_for_handshake_result(cluster: &Cluster, should_accept: bool, identity: &Identity) {
    for node in (1..=3).map(NodeId) {
        let connect = async || {
            let client = client(cluster, identity);
            let body = kv::encode(&kv::Operation::WhoLeads {});
            let call = client.call_at(node, ClientId(1), Sequence(1), body, CONNECT_TIMEOUT);
            match call.await {
                Ok(_) if should_accept => Ok(()),
                // A timeout is not a rejection.
                Err(CallError::Unreachable { reason, .. })
                    if !should_accept && !reason.contains("in time") =>
                {
                    Ok(())
                }
                other => Err((node, other)),
            }
        };
        retry(TIMEOUT, connect).await;
    }
}

/// NW-08, X9: the authority of a running cluster is exchanged by files and SIGHUP, while clients
/// write. No request fails, no node restarts, and at the end certificates of the old authority are
/// rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn nw_08_sighup_exchanges_the_authority_of_real_nodes_under_load() {
    let [old_ca, new_ca] = [ClusterId(0x5ec); 2].map(|id| ClusterCa::generate(id).unwrap());
    let (directory, addresses) = (TestDir::new("reload"), free_addresses(3));
    let certs_dir = directory.0.join("certs");
    fs::create_dir(&certs_dir).unwrap();
    write_ca_bundle(&certs_dir, &[&old_ca, &new_ca]);
    issue_node_certificates(&certs_dir, &old_ca);
    for node in 1..=3 {
        let file = format!("node-{node}.toml");
        fs::write(directory.0.join(&file), node_config(node, &addresses)).unwrap();
        directory.expect_exit(0, &["node", "--format", "--config", &file]);
    }
    let mut cluster = Cluster::start(directory.0.clone(), addresses);
    let both_roots = vec![old_ca.certificate().clone(), new_ca.certificate().clone()];
    let old_identity = old_ca.issue(Role::Client).unwrap().trusting(both_roots);
    let old_load = Load::start(client(&cluster, &old_identity));
    wait_for_handshake_result(&cluster, true, &old_identity).await;
    old_load.wait_for_writes(20).await;

    issue_node_certificates(&certs_dir, &new_ca);
    cluster.send_sighup();
    // This client rejects every certificate of the old authority.
    let new_identity = new_ca.issue(Role::Client).unwrap();
    wait_for_handshake_result(&cluster, true, &new_identity).await;
    let new_load = Load::start(client(&cluster, &new_identity));

    // The clients change next, then the old authority is removed.
    assert!(old_load.finish().await > 0);
    write_ca_bundle(&certs_dir, &[&new_ca]);
    cluster.send_sighup();
    wait_for_handshake_result(&cluster, false, &old_identity).await;
    wait_for_handshake_result(&cluster, true, &new_identity).await;
    new_load.wait_for_writes(100).await;
    new_load.finish().await;
    for node in 1..=3 {
        assert!(cluster.is_running(node), "node {node} has exited");
        cluster.stop_node(node);
    }
}
