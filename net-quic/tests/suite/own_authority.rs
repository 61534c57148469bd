//! Certificates from an external CA such as Vault or cert-manager, as described in
//! docs/operating/external-ca.md.
#![allow(clippy::unwrap_used)]

use crate::cluster::{CommandHistory, WAIT_LIMIT};
use consensus_core::NodeId;
use net_quic::{Role, testing::TestDir};
use raft::Raft;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    SanType,
};
use std::{fs, path::Path};
use tokio::time::timeout;

const MANUAL: &str = include_str!("../../../docs/operating/external-ca.md");

/// An intermediate CA, which signs certificates when the root's key is kept offline.
struct ExternalCa {
    root_pem: String,
    intermediate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl ExternalCa {
    fn new() -> Self {
        let [(root_params, root_key), (intermediate_params, intermediate_key)] =
            ["root", "intermediate"].map(|name| {
                let mut params = CertificateParams::default();
                params.distinguished_name.push(DnType::CommonName, name);
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                (params, KeyPair::generate().unwrap())
            });
        let intermediate_certificate = intermediate_params
            .signed_by(&intermediate_key, &Issuer::from_params(&root_params, &root_key));
        Self {
            root_pem: root_params.self_signed(&root_key).unwrap().pem(),
            intermediate_pem: intermediate_certificate.unwrap().pem(),
            issuer: Issuer::new(intermediate_params, intermediate_key),
        }
    }

    /// Replaces the certificate and key of a role in `dir`. The key stays readable only by its
    /// owner.
    fn issue(&self, dir: &Path, file_stem: &str, uri: String, dns_name: Option<String>) {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if let Some(dns_name) = dns_name {
            let name = SanType::DnsName(dns_name.try_into().unwrap());
            params.subject_alt_names.push(name);
            let usage = ExtendedKeyUsagePurpose::ServerAuth;
            params.extended_key_usages.push(usage);
        }
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap().pem();
        let chain = certificate + &self.intermediate_pem;
        fs::write(dir.join(format!("{file_stem}.pem")), chain).unwrap();
        fs::write(dir.join(format!("{file_stem}.key")), key.serialize_pem()).unwrap();
    }
}

/// The URI and DNS name of a node in `cluster`.
fn subject_alt_names(node: NodeId, cluster: &str) -> (String, String) {
    (format!("consensus://{cluster}/node/{node}"), format!("n{node}.{cluster}.consensus.invalid"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_runs_with_certificates_of_another_authority() {
    let (uri, dns_name) = subject_alt_names(NodeId(3), "CLUSTER");
    assert!(MANUAL.contains(&uri) && MANUAL.contains(&dns_name));

    let cluster = TestDir::new(3);
    let dir = cluster.path();
    let certificate_info = cluster.identity(Role::Client).unwrap().name();
    let cluster_id = certificate_info.cluster.to_string();
    let authority = ExternalCa::new();
    fs::remove_file(dir.join("ca.key")).unwrap();
    fs::write(dir.join("ca.pem"), &authority.root_pem).unwrap();
    let uri = format!("consensus://{cluster_id}/client");
    authority.issue(dir, "client", uri, None);

    let mut nodes = Vec::new();
    for id in [1, 2, 3].map(NodeId) {
        let (uri, dns_name) = subject_alt_names(id, &cluster_id);
        authority.issue(dir, &format!("node-{id}"), uri, Some(dns_name));
        let settings = cluster.small_settings::<Raft>(id);
        let state = CommandHistory::default();
        let start_future = cluster.start_with(settings, cluster.log_limits(), state);
        nodes.push(start_future.await.unwrap());
    }
    let client = cluster.client().unwrap();
    let mut session = client.session(WAIT_LIMIT).await.unwrap();
    session.call("kept").await.unwrap();
    for node in &nodes {
        let ready_result = timeout(WAIT_LIMIT, node.wait_until_ready()).await;
        assert!(ready_result.unwrap().is_some());
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}
