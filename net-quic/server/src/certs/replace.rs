//! `consensus-node certs DIR --replace NAME`: gives one identity a new key and revokes the old one.
//!
//! `revoked.pem` holds the certificate revocation list (CRL), followed by the revoked certificates
//! themselves, because each new CRL is signed from scratch and must list all of them. Nodes and
//! clients read only the CRLs. A program may have added its own CRLs to the file. Those of the same
//! CA are merged into the new CRL, and those of a replaced CA are kept.

use super::{CLOCK_SKEW_ALLOWANCE, Files, RELOAD_HINT, lock_directory};
use crate::exit_status::{DONE, refusal, refused};
use anyhow::Context as _;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use consensus_core::text;
use net_quic::{ClusterCa, Name, NameError, Role};
use std::{
    fs,
    io::ErrorKind,
    path::Path,
    time::{Duration, SystemTime},
};

const CERTIFICATE_LABEL: &str = "CERTIFICATE";
const CRL_LABEL: &str = "X509 CRL";

/// Runs `certs --replace NAME`.
///
/// # Errors
/// A refusal if there is no such identity, or a file cannot be written.
pub(super) fn run(directory: &Path, identity_name: &str, validity: Duration) -> anyhow::Result<u8> {
    // Without the lock, a concurrent command could write a CRL that lacks this one's certificates.
    let _lock = lock_directory(directory);
    let files = Files {
        certificate: directory.join(format!("{identity_name}.pem")),
        key: directory.join(format!("{identity_name}.key")),
        authority: directory.join("ca.pem"),
    };
    let not_found_error = || {
        refusal(format!(
            "--replace {identity_name}: {} has no certificate of a node, a client or an operator of that name",
            directory.display()
        ))
    };
    // A `.pem` file without a key may be something else, such as this command's CRL.
    if !files.certificate.exists() || !files.key.exists() {
        return Err(not_found_error());
    }
    let authority = ClusterCa::load(directory).map_err(refused)?;
    // Do not read the key: after an interruption it may not match the new certificate.
    let mut old_certificates = certificates_in(&files.certificate).map_err(refused)?;
    let old_name = old_certificates.first().and_then(|der| Name::of(&der[..].into()).ok());
    let role = old_name.map(|certificate_name| certificate_name.role);
    let role = role.filter(|role| *role != Role::Authority);
    let role = role.ok_or_else(not_found_error)?;
    // Also revoke earlier certificates for the same key, which stay valid until they expire.
    let archive_path = directory.join(format!("{identity_name}.old.pem"));
    if archive_path.exists() || archive_path.is_symlink() {
        old_certificates.extend(certificates_in(&archive_path).map_err(refused)?);
    }
    // The file may hold the whole chain. Revoking the CA certificate would lock out every node that
    // presents its chain.
    old_certificates.retain(|der| {
        Name::of(&der[..].into()).is_ok_and(|certificate_name| certificate_name.role == role)
    });
    let crl_path = directory.join("revoked.pem");
    let old_crl_text = read_crl_text(&crl_path).map_err(refused)?;
    let owner = match role {
        Role::Node(node) => format!("node {node}"),
        other => format!("the {other}"),
    };
    // Revoke first, so that an interrupted command can be repeated.
    let new_crl_text = revoke(&authority, &old_crl_text, &old_certificates).map_err(refused)?;
    crate::output::write_file(&crl_path, &new_crl_text)?;
    let now = SystemTime::now();
    let new_identity = authority.issue_between(role, now - CLOCK_SKEW_ALLOWANCE, now + validity);
    let save_result =
        new_identity.and_then(|new_identity| new_identity.save(&files.certificate, &files.key));
    save_result.map_err(refused)?;
    crate::output::showln!("{role}  {}", files.certificate.display());
    crate::output::showln!("revoked  {}", crl_path.display());
    crate::output::eshowln!(
        "copy {identity_name}.pem and {identity_name}.key to {owner} first, and revoked.pem next to every ca.pem once they are in use. {RELOAD_HINT}"
    );
    Ok(DONE)
}

/// The PEM text of the CRL file, or an empty string if it does not exist yet.
fn read_crl_text(crl_path: &Path) -> anyhow::Result<String> {
    let read_file = || match fs::read(crl_path) {
        Err(error) if error.kind() == ErrorKind::NotFound => match fs::read_link(crl_path) {
            Ok(target) => anyhow::bail!(
                "it links to {}, which does not exist: mount its disk",
                target.display()
            ),
            Err(_) => Ok(String::new()),
        },
        // A DER file, as a program writes it. Nodes accept that too.
        Ok(der) if matches!(der[..], [0x30, 0x80..=0xff, ..]) => Ok(encode_pem(CRL_LABEL, &der)),
        bytes => decode_pem_text(&bytes?),
    };
    read_file().with_context(|| format!("cannot read {}", crl_path.display()))
}

/// Decodes a PEM file. Comments between its blocks may be in any encoding.
fn decode_pem_text(bytes: &[u8]) -> anyhow::Result<String> {
    let begin_prefix = b"-----BEGIN ";
    match text::decode(bytes) {
        Err(_) if bytes.windows(begin_prefix.len()).any(|part| part == begin_prefix) => {
            Ok(String::from_utf8_lossy(bytes).into_owned())
        }
        decode_result => Ok(decode_result?),
    }
}

/// Reads the certificates in a PEM file, or the single one in a DER file.
pub(super) fn certificates_in(file: &Path) -> anyhow::Result<Vec<Vec<u8>>> {
    let read_file = || {
        let bytes = fs::read(file)?;
        if !matches!(Name::of(&bytes[..].into()), Err(NameError::Unparsable)) {
            return Ok(vec![bytes]);
        }
        // `X509 CERTIFICATE` is an alternative label for the same block.
        let text = decode_pem_text(&bytes)?.replace(" X509 CERTIFICATE-----", " CERTIFICATE-----");
        let chain = decode_pem_blocks(&text, CERTIFICATE_LABEL)?;
        // A truncated block may still be valid base64.
        let mut name_results = chain.iter().map(|der| Name::of(&der[..].into()));
        let is_damaged = name_results.any(|name| matches!(name, Err(NameError::Unparsable)));
        anyhow::ensure!(!is_damaged, "it contains a damaged certificate");
        Ok(chain)
    };
    read_file().with_context(|| format!("cannot read {}", file.display()))
}

/// The new text of `revoked.pem`.
fn revoke(
    authority: &ClusterCa,
    old_crl_text: &str,
    old_certificates: &[Vec<u8>],
) -> anyhow::Result<String> {
    // Text appended after the last certificate is preserved.
    let last_block_marker = end_marker(CERTIFICATE_LABEL);
    let (managed_text, trailing_text) = match old_crl_text.rfind(&last_block_marker) {
        Some(offset) => old_crl_text.split_at(offset + last_block_marker.len()),
        None => ("", old_crl_text),
    };
    let mut certificates = decode_pem_blocks(managed_text, CERTIFICATE_LABEL)?;
    // An earlier version of this command may have listed a CA certificate.
    let is_authority =
        |der: &Vec<u8>| Name::of(&der[..].into()).is_ok_and(|name| name.role == Role::Authority);
    certificates.retain(|der| !is_authority(der));
    for certificate in old_certificates {
        if !certificates.contains(certificate) {
            certificates.push(certificate.clone());
        }
    }
    let ders: Vec<_> = certificates.iter().map(|der| der[..].into()).collect();
    // CRLs from elsewhere list certificates that are not in this file.
    let crls = decode_pem_blocks(old_crl_text, CRL_LABEL)?;
    let crls: Vec<_> = crls.iter().map(|der| der[..].into()).collect();
    let crl = authority.revoke_more(&ders.iter().collect::<Vec<_>>(), &crls)?;
    let mut other_ca_crls = decode_pem_blocks(managed_text, CRL_LABEL)?;
    other_ca_crls.retain(|crl| !authority.has_signed(&crl[..].into()));
    let certificates = certificates.iter().map(|der| encode_pem(CERTIFICATE_LABEL, der));
    let other_ca_crls = other_ca_crls.iter().map(|crl| encode_pem(CRL_LABEL, crl));
    let pem_blocks = std::iter::once(encode_pem(CRL_LABEL, &crl)).chain(certificates);
    Ok(pem_blocks.chain(other_ca_crls).collect::<String>() + trailing_text.trim_start())
}

/// Decodes all PEM blocks with this label.
fn decode_pem_blocks(text: &str, label: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    let marker = begin_marker(label);
    let blocks = text.split(&marker).skip(1);
    let decoded_blocks = blocks.map(|block| {
        let body = block.split("-----").next().unwrap_or_default();
        let body: String = body.split_whitespace().collect();
        BASE64_STANDARD.decode(body)
    });
    let decoded_blocks: Result<_, _> = decoded_blocks.collect();
    decoded_blocks.with_context(|| format!("a `{label}` block is damaged"))
}

fn begin_marker(label: &str) -> String {
    format!("-----BEGIN {label}-----")
}

fn end_marker(label: &str) -> String {
    format!("-----END {label}-----")
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    let body = BASE64_STANDARD.encode(der);
    let mut text = begin_marker(label) + "\n";
    for (index, character) in body.chars().enumerate() {
        if index > 0 && index % 64 == 0 {
            text.push('\n');
        }
        text.push(character);
    }
    text + "\n" + &end_marker(label) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{ClusterId, NodeId};
    use net_quic::Identity;

    #[test]
    fn every_crl_lists_all_revoked_certificates_and_foreign_crls_are_kept() {
        let authority = ClusterCa::generate(ClusterId(7)).expect("there is randomness");
        let issue = |node| authority.issue(Role::Node(NodeId(node)));
        let [node_1, node_2, node_3] =
            [1, 2, 3].map(|node| issue(node).expect("there is randomness"));
        let foreign_crl = authority.revoke(&[&node_3.chain()[0]]).expect("a list");
        let leaf_der_of = |identity: &Identity| vec![identity.chain()[0].to_vec()];
        let first_crl_text =
            revoke(&authority, &encode_pem(CRL_LABEL, &foreign_crl), &leaf_der_of(&node_1))
                .expect("a text");
        let second_crl_text =
            revoke(&authority, &first_crl_text, &leaf_der_of(&node_2)).expect("a text");
        let dir = tempfile::tempdir().expect("a temporary directory");
        let crl_path = dir.path().join("revoked.pem");
        fs::write(&crl_path, &second_crl_text).expect("a temporary file");
        let loaded_identity = node_3.clone().with_crl_file(&crl_path);
        let loaded_identity = loaded_identity.expect("nodes read it");
        assert_eq!(loaded_identity.revoked().len(), 2);
        assert_eq!(loaded_identity.revoked()[1], foreign_crl);
        let certificates =
            decode_pem_blocks(&second_crl_text, CERTIFICATE_LABEL).expect("they are whole");
        assert_eq!(certificates, [node_1.chain()[0].to_vec(), node_2.chain()[0].to_vec()]);

        let wrong_block = encode_pem(CERTIFICATE_LABEL, authority.certificate());
        let text = revoke(&authority, &wrong_block, &leaf_der_of(&node_1)).expect("a text");
        assert_eq!(
            decode_pem_blocks(&text, CERTIFICATE_LABEL).expect("they are whole"),
            leaf_der_of(&node_1)
        );

        // Simulate `cat elsewhere.pem revoked.pem`.
        let text = encode_pem(CRL_LABEL, &foreign_crl)
            + &revoke(&authority, "", &leaf_der_of(&node_1)).expect("a text");
        let text = revoke(&authority, &text, &leaf_der_of(&node_2)).expect("a text");
        let crl = &decode_pem_blocks(&text, CRL_LABEL).expect("they are whole")[0];
        for revoked_identity in [&node_1, &node_2, &node_3] {
            let serial = serial_number(&revoked_identity.chain()[0]);
            assert!(crl.windows(serial.len()).any(|bytes| bytes == serial));
        }
    }

    /// A certificate's serial number, which follows its version field (v3).
    fn serial_number(certificate: &[u8]) -> &[u8] {
        let version_field = [0xa0, 3, 2, 1, 2, 2];
        let offset = certificate.windows(6).position(|bytes| bytes == version_field);
        let serial = &certificate[offset.expect("it has a version") + 6..];
        &serial[1..][..usize::from(serial[0])]
    }

    /// Nodes accept such files.
    #[test]
    fn a_key_is_replaced_whose_file_holds_the_whole_chain() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let directory = dir.path().to_owned();
        crate::certs::write(&directory, ClusterId(7), 1, Duration::from_secs(3600)).expect("files");
        let read_certificates =
            |name: &str| certificates_in(&directory.join(name)).expect("it is good");
        let (leaf, ca_certificate) =
            (read_certificates("node-1.pem").remove(0), read_certificates("ca.pem").remove(0));
        let chain =
            encode_pem(CERTIFICATE_LABEL, &leaf) + &encode_pem(CERTIFICATE_LABEL, &ca_certificate);
        // Some tools write this label, and comments in a legacy encoding.
        let chain = chain.replace("CERTIFICATE", "X509 CERTIFICATE");
        let chain = [b"Schl\xfcssel\n", chain.as_bytes()].concat();
        fs::write(directory.join("node-1.pem"), chain).expect("it is ours");
        // DER, as `ClusterCa::revoke` returns it.
        let ca = ClusterCa::load(&directory).expect("it is good");
        let client_certificate = read_certificates("client.pem").remove(0);
        let crl = ca.revoke(&[&client_certificate[..].into()]).expect("a list");
        fs::write(directory.join("revoked.pem"), &crl).expect("it is ours");

        run(&directory, "node-1", Duration::from_secs(3600)).expect("it is revoked");
        let text = read_crl_text(&directory.join("revoked.pem")).expect("it is good");
        assert_eq!(
            decode_pem_blocks(&text, CERTIFICATE_LABEL).expect("they are whole"),
            std::slice::from_ref(&leaf)
        );
        let crl = &decode_pem_blocks(&text, CRL_LABEL).expect("they are whole")[0];
        let is_revoked = |certificate: &[u8]| {
            let serial = serial_number(certificate);
            crl.windows(serial.len()).any(|bytes| bytes == serial)
        };
        assert!(
            is_revoked(&leaf) && is_revoked(&client_certificate) && !is_revoked(&ca_certificate)
        );
    }

    #[test]
    fn an_unreadable_crl_is_not_treated_as_empty() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let directory = dir.path().to_owned();
        let (missing_path, link_path) = (directory.join("missing"), directory.join("revoked.pem"));
        let missing_text = read_crl_text(&missing_path);
        std::os::unix::fs::symlink(&missing_path, &link_path).expect("a link");
        // Neither a directory nor a dangling symlink can be read.
        let errors = [&directory, &link_path]
            .map(|crl_path| (crl_path, read_crl_text(crl_path).expect_err("no list")));
        assert_eq!(missing_text.expect("it is really absent"), "");
        for (crl_path, error) in errors {
            assert!(error.to_string().ends_with(&crl_path.display().to_string()), "{error}");
        }
    }

    /// The old CA's key is gone, and its CRL may list certificates that are not here.
    #[test]
    fn the_crl_of_a_replaced_ca_is_kept() {
        let [old_ca, new_ca] =
            [7; 2].map(|id| ClusterCa::generate(ClusterId(id)).expect("randomness"));
        let issue_chain = |authority: &ClusterCa, role| {
            let identity = authority.issue(role).expect("there is randomness");
            vec![identity.chain()[0].to_vec()]
        };
        let node_role = |id| Role::Node(NodeId(id));
        let (leaked_chain, client_chain) =
            (issue_chain(&old_ca, node_role(2)), issue_chain(&old_ca, Role::Client));
        let old_crl_text = revoke(&old_ca, "", &leaked_chain).expect("a text");
        let old_crl = decode_pem_blocks(&old_crl_text, CRL_LABEL).expect("it is whole").remove(0);
        let mut text = old_crl_text;
        for revoked_chain in [&client_chain, &issue_chain(&new_ca, node_role(1))] {
            text = revoke(&new_ca, &text, revoked_chain).expect("a text");
            let crls = decode_pem_blocks(&text, CRL_LABEL).expect("they are whole");
            assert_eq!(crls.len(), 2, "one of each authority");
            assert!(new_ca.has_signed(&crls[0][..].into()));
            assert_eq!(crls[1], old_crl);
        }
    }
}
