//! Certificates and revocation lists that peers would reject are rejected when they are loaded.
#![allow(clippy::unwrap_used)]

use crate::cluster::{CLUSTER, Node, config, exchange_addresses, generate_ca, node, start};
use consensus_core::NodeId;
use net_quic::{ClusterCa, ClusterDir, Identity, NetError, Role, processes::free_addresses};
use raft::Raft;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose as Usage, GeneralSubtree,
    IsCa, Issuer, KeyPair, NameConstraints, SanType,
};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime},
};
use tempfile::TempDir;

const NODE_1: Role = Role::Node(NodeId(1));
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Saves the identity and loads it again.
fn save_and_load(directory: &TempDir, identity: &Identity) -> Result<Identity, NetError> {
    let [certificate_file, key_file, ca_file] =
        ["node.pem", "node.key", "ca.pem"].map(|name| directory.path().join(name));
    identity.save(&certificate_file, &key_file).unwrap();
    write_pem(&ca_file, "CERTIFICATE", &identity.trust()[0]);
    Identity::load(&certificate_file, &key_file, &ca_file)
}

fn write_pem(file: &Path, label: &str, der: &[u8]) {
    fs::write(file, pem::encode(&pem::Pem::new(label, der))).unwrap();
}

/// Edits the parameters of a CA and of a node's certificate.
type ParamsEdit = fn(&mut CertificateParams, &mut CertificateParams);

/// Node 1's identity from an external CA.
fn external_identity(edit_params: ParamsEdit) -> Identity {
    let (mut ca_params, mut leaf_params) =
        (CertificateParams::default(), CertificateParams::default());
    ca_params.distinguished_name.push(DnType::CommonName, "root");
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let uri = format!("consensus://{CLUSTER}/node/1");
    let dns_name = format!("n1.{CLUSTER}.consensus.invalid");
    leaf_params.subject_alt_names =
        vec![SanType::URI(uri.try_into().unwrap()), SanType::DnsName(dns_name.try_into().unwrap())];
    leaf_params.extended_key_usages = vec![Usage::ServerAuth, Usage::ClientAuth];
    edit_params(&mut ca_params, &mut leaf_params);
    let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let certificate = leaf_params.signed_by(&key, &Issuer::from_params(&ca_params, &ca_key));
    let root = ca_params.self_signed(&ca_key).unwrap().into();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
    Identity::new(vec![certificate.unwrap().into()], key, vec![root]).unwrap()
}

/// Relabels the signature as ecdsa-with-SHA224, which rcgen cannot produce.
fn with_sha224(identity: &Identity) -> Identity {
    const SHA256: [u8; 8] = [0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02];
    let mut der = identity.chain()[0].to_vec();
    for offset in 0..der.len() {
        if der[offset..].starts_with(&SHA256) {
            der[offset + SHA256.len() - 1] = 0x01;
        }
    }
    let (chain, key) = (vec![CertificateDer::from(der)], identity.key().clone_key());
    Identity::new(chain, key, identity.trust().to_vec()).unwrap()
}

#[tokio::test]
async fn a_certificate_that_peers_reject_is_neither_loaded_nor_reloaded() {
    let directory = TempDir::new().unwrap();
    let valid_identity = external_identity(|_, _| {});
    save_and_load(&directory, &valid_identity).unwrap();
    let node_1 = start(config(valid_identity.clone(), 1, 1));
    let add_name_constraint: ParamsEdit = |ca, _| {
        ca.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("example.org".to_owned())],
            excluded_subtrees: Vec::new(),
        });
    };
    for (identity, expected_cause) in [
        (external_identity(|_, leaf| leaf.subject_alt_names.truncate(1)), "lacks the DNS name n1."),
        (
            external_identity(|_, leaf| leaf.extended_key_usages = vec![Usage::ClientAuth]),
            "usage serverAuth",
        ),
        (
            external_identity(|_, leaf| leaf.extended_key_usages = vec![Usage::ServerAuth]),
            "usage clientAuth",
        ),
        (
            external_identity(|_, leaf| leaf.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
            "it is a CA certificate",
        ),
        (external_identity(add_name_constraint), "a name constraint"),
        (with_sha224(&valid_identity), "signature algorithm is not supported"),
    ] {
        let error = save_and_load(&directory, &identity).unwrap_err().to_string();
        assert!(error.contains(expected_cause), "{error}");
        assert!(error.contains("node.pem"), "{error}");
        let error = node_1.endpoint.reload(&identity).unwrap_err().to_string();
        assert!(error.contains(expected_cause), "{error}");
    }
}

#[test]
fn a_revocation_list_that_breaks_handshakes_is_not_loaded() {
    let (directory, ca) = (TempDir::new().unwrap(), generate_ca());
    let (identity, crl_file) = (ca.issue(NODE_1).unwrap(), directory.path().join("revoked.pem"));
    let load = |der: &[u8]| {
        write_pem(&crl_file, "X509 CRL", der);
        identity.clone().with_crl_file(&crl_file)
    };
    let mut crl = ca.revoke(&[]).unwrap().to_vec();
    load(&crl).unwrap();
    *crl.last_mut().unwrap() ^= 1;
    let error = load(&crl).unwrap_err().to_string();
    assert!(error.contains("line 1: the list's signature"), "{error}");

    let version_1_crl_file =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/openssl/crl-version-1.pem");
    let error = identity.with_crl_file(&version_1_crl_file).unwrap_err();
    assert!(error.to_string().contains("`crlnumber`"), "{error}");
}

#[tokio::test]
async fn reload_rejects_a_new_revoked_certificate_but_always_applies_a_crl() {
    let ca = generate_ca();
    let (current_identity, next_identity) = (ca.issue(NODE_1).unwrap(), ca.issue(NODE_1).unwrap());
    let crl = ca.revoke(&[&current_identity.chain()[0], &next_identity.chain()[0]]).unwrap();
    let node_1 = start(config(current_identity.clone(), 1, 1));
    let result = node_1.endpoint.reload(&next_identity.revoking(vec![crl.clone()]));
    let error = result.unwrap_err().to_string();
    assert!(error.contains("has been revoked"), "{error}");
    node_1.endpoint.reload(&current_identity.revoking(vec![crl])).unwrap();
}

#[test]
fn a_node_of_a_cluster_directory_does_not_start_with_a_revoked_certificate() {
    let directory = TempDir::new().unwrap();
    let dir = directory.path().join("cluster");
    let cluster = ClusterDir::open_or_create(&dir, &free_addresses(1)).unwrap();
    let (ca, own_identity) = (ClusterCa::load(&dir).unwrap(), cluster.identity(NODE_1));
    let crl = ca.revoke(&[&own_identity.unwrap().chain()[0]]).unwrap();
    write_pem(&dir.join("revoked.pem"), "X509 CRL", &crl);
    let single_group_error = cluster.settings::<Raft>(NodeId(1)).err();
    for error in [single_group_error, cluster.host_settings(NodeId(1)).err()] {
        let error = error.unwrap().to_string();
        assert!(error.contains("has been revoked"), "{error}");
    }
}

/// Retries while the peers are too slow to respond.
async fn reload_with_retries(node: &Node, identity: &Identity) -> Result<(), NetError> {
    for _ in 0..20 {
        match node.endpoint.reload_if_accepted(identity).await {
            Err(NetError::Unconfirmed) => {}
            result => return result,
        }
    }
    Err(NetError::Unconfirmed)
}

/// Each node gets a new CA and a certificate of that CA in one step.
#[tokio::test]
async fn a_new_certificate_is_used_only_once_the_peers_accept_it() {
    let (old_ca, new_ca, now) = (generate_ca(), generate_ca(), SystemTime::now());
    let (node_1, node_2) = (node(&old_ca, 1, 1), node(&old_ca, 2, 1));
    exchange_addresses(&[&node_1, &node_2]);
    node_1.wait_for_connection(2).await;
    node_2.wait_for_connection(1).await;
    let [identity_1, identity_2] = [1, 2].map(|id| {
        let issue_result = new_ca.issue_between(Role::Node(NodeId(id)), now - DAY, now + DAY);
        issue_result.unwrap()
    });
    let uses_new_certificate = |node: &Node| node.endpoint.certificate_expires() <= DAY;

    let error = reload_with_retries(&node_1, &identity_1).await.unwrap_err().to_string();
    assert!(error.contains("node 2 rejects"), "{error}");
    assert!(error.contains("does not trust the issuer"), "{error}");
    assert!(!uses_new_certificate(&node_1));
    // Node 1 trusts the new CA already.
    reload_with_retries(&node_2, &identity_2).await.unwrap();
    reload_with_retries(&node_1, &identity_1).await.unwrap();
    assert!(uses_new_certificate(&node_1) && uses_new_certificate(&node_2));

    // Only the peer has the list, and TLS does not apply it, because its issuer is another CA.
    let renewed_identity = new_ca.issue(NODE_1).unwrap();
    let crl = old_ca.revoke(&[&renewed_identity.chain()[0]]).unwrap();
    node_2.endpoint.reload(&identity_2.revoking(vec![crl])).unwrap();
    let error = reload_with_retries(&node_1, &renewed_identity).await.unwrap_err().to_string();
    assert!(error.contains("was revoked"), "{error}");
    assert!(uses_new_certificate(&node_1));
}
