//! `consensus-node certs DIR --replace NAME`: gives one identity a new key and revokes the old one.
//!
//! `revoked.pem` holds the certificate revocation list (CRL), followed by the revoked certificates
//! themselves, because each new CRL is signed from scratch and must list all of them. Nodes and
//! clients read only the CRLs. A program may have added its own CRLs to the file. Those of the same
//! CA are merged into the new CRL, and those of a replaced CA are kept.

use super::{CLOCK_ALLOWANCE, Files, READ_BY, lock};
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

const CERTIFICATE: &str = "CERTIFICATE";
const LIST: &str = "X509 CRL";

/// Runs `certs --replace NAME`.
///
/// # Errors
/// A refusal if there is no such identity, or a file cannot be written.
pub(super) fn run(directory: &Path, name: &str, validity: Duration) -> anyhow::Result<u8> {
    // Without the lock, a concurrent command could write a CRL that lacks this one's certificates.
    let _locked = lock(directory);
    let files = Files {
        certificate: directory.join(format!("{name}.pem")),
        key: directory.join(format!("{name}.key")),
        authority: directory.join("ca.pem"),
    };
    let not_found = || {
        refusal(format!(
            "--replace {name}: {} has no certificate of a node, a client or an operator of that name",
            directory.display()
        ))
    };
    // A `.pem` file without a key may be something else, such as this command's CRL.
    if !files.certificate.exists() || !files.key.exists() {
        return Err(not_found());
    }
    let authority = ClusterCa::load(directory).map_err(refused)?;
    // Do not read the key: after an interruption it may not match the new certificate.
    let mut old = certificates_in(&files.certificate).map_err(refused)?;
    let old_name = old.first().and_then(|der| Name::of(&der[..].into()).ok());
    let role = old_name.map(|name| name.role);
    let role = role.filter(|role| *role != Role::Authority);
    let role = role.ok_or_else(not_found)?;
    // Also revoke earlier certificates for the same key, which stay valid until they expire.
    let earlier = directory.join(format!("{name}.old.pem"));
    if earlier.exists() || earlier.is_symlink() {
        old.extend(certificates_in(&earlier).map_err(refused)?);
    }
    // The file may hold the whole chain. Revoking the CA certificate would lock out every node that
    // presents its chain.
    old.retain(|der| Name::of(&der[..].into()).is_ok_and(|name| name.role == role));
    let list = directory.join("revoked.pem");
    let before = text_of(&list).map_err(refused)?;
    let owner = match role {
        Role::Node(node) => format!("node {node}"),
        other => format!("the {other}"),
    };
    // Revoke first, so that an interrupted command can be repeated.
    let revoked = revoke(&authority, &before, &old).map_err(refused)?;
    crate::output::write_file(&list, &revoked)?;
    let now = SystemTime::now();
    let new = authority.issue_between(role, now - CLOCK_ALLOWANCE, now + validity);
    let saved = new.and_then(|new| new.save(&files.certificate, &files.key));
    saved.map_err(refused)?;
    crate::output::showln!("{role}  {}", files.certificate.display());
    crate::output::showln!("revoked  {}", list.display());
    crate::output::eshowln!(
        "copy {name}.pem and {name}.key to {owner} first, and revoked.pem next to every ca.pem once they are in use. {READ_BY}"
    );
    Ok(DONE)
}

/// The PEM text of the CRL file, or an empty string if it does not exist yet.
fn text_of(list: &Path) -> anyhow::Result<String> {
    let read = || match fs::read(list) {
        Err(error) if error.kind() == ErrorKind::NotFound => match fs::read_link(list) {
            Ok(target) => anyhow::bail!(
                "it links to {}, which does not exist: mount its disk",
                target.display()
            ),
            Err(_) => Ok(String::new()),
        },
        // A DER file, as a program writes it. Nodes accept that too.
        Ok(der) if matches!(der[..], [0x30, 0x80..=0xff, ..]) => Ok(pem(LIST, &der)),
        bytes => text_in(&bytes?),
    };
    read().with_context(|| format!("cannot read {}", list.display()))
}

/// Decodes a PEM file. Comments between its blocks may be in any encoding.
fn text_in(bytes: &[u8]) -> anyhow::Result<String> {
    let begin = b"-----BEGIN ";
    match text::decode(bytes) {
        Err(_) if bytes.windows(begin.len()).any(|part| part == begin) => {
            Ok(String::from_utf8_lossy(bytes).into_owned())
        }
        decoded => Ok(decoded?),
    }
}

/// Reads the certificates in a PEM file, or the single one in a DER file.
pub(super) fn certificates_in(file: &Path) -> anyhow::Result<Vec<Vec<u8>>> {
    let read = || {
        let bytes = fs::read(file)?;
        if !matches!(Name::of(&bytes[..].into()), Err(NameError::Unparsable)) {
            return Ok(vec![bytes]);
        }
        // `X509 CERTIFICATE` is an alternative label for the same block.
        let text = text_in(&bytes)?.replace(" X509 CERTIFICATE-----", " CERTIFICATE-----");
        let chain = blocks(&text, CERTIFICATE)?;
        // A truncated block may still be valid base64.
        let mut names = chain.iter().map(|der| Name::of(&der[..].into()));
        let is_damaged = names.any(|name| matches!(name, Err(NameError::Unparsable)));
        anyhow::ensure!(!is_damaged, "it contains a damaged certificate");
        Ok(chain)
    };
    read().with_context(|| format!("cannot read {}", file.display()))
}

/// The new text of `revoked.pem`.
fn revoke(authority: &ClusterCa, before: &str, old: &[Vec<u8>]) -> anyhow::Result<String> {
    // Text appended after the last certificate is preserved.
    let end = end(CERTIFICATE);
    let (ours, others) = match before.rfind(&end) {
        Some(offset) => before.split_at(offset + end.len()),
        None => ("", before),
    };
    let mut certificates = blocks(ours, CERTIFICATE)?;
    // An earlier version of this command may have listed a CA certificate.
    let is_authority =
        |der: &Vec<u8>| Name::of(&der[..].into()).is_ok_and(|name| name.role == Role::Authority);
    certificates.retain(|der| !is_authority(der));
    for certificate in old {
        if !certificates.contains(certificate) {
            certificates.push(certificate.clone());
        }
    }
    let ders: Vec<_> = certificates.iter().map(|der| der[..].into()).collect();
    // CRLs from elsewhere list certificates that are not in this file.
    let lists = blocks(before, LIST)?;
    let lists: Vec<_> = lists.iter().map(|der| der[..].into()).collect();
    let list = authority.revoke_more(&ders.iter().collect::<Vec<_>>(), &lists)?;
    let mut earlier = blocks(ours, LIST)?;
    earlier.retain(|list| !authority.has_signed(&list[..].into()));
    let certificates = certificates.iter().map(|der| pem(CERTIFICATE, der));
    let earlier = earlier.iter().map(|list| pem(LIST, list));
    let text = std::iter::once(pem(LIST, &list)).chain(certificates);
    Ok(text.chain(earlier).collect::<String>() + others.trim_start())
}

/// Decodes all PEM blocks with this label.
fn blocks(text: &str, label: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    let begin = begin(label);
    let blocks = text.split(&begin).skip(1);
    let decoded = blocks.map(|block| {
        let body = block.split("-----").next().unwrap_or_default();
        let body: String = body.split_whitespace().collect();
        BASE64_STANDARD.decode(body)
    });
    let decoded: Result<_, _> = decoded.collect();
    decoded.with_context(|| format!("a `{label}` block is damaged"))
}

fn begin(label: &str) -> String {
    format!("-----BEGIN {label}-----")
}

fn end(label: &str) -> String {
    format!("-----END {label}-----")
}

fn pem(label: &str, der: &[u8]) -> String {
    let body = BASE64_STANDARD.encode(der);
    let mut text = begin(label) + "\n";
    for (index, character) in body.chars().enumerate() {
        if index > 0 && index % 64 == 0 {
            text.push('\n');
        }
        text.push(character);
    }
    text + "\n" + &end(label) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::{ClusterId, NodeId};
    use net_quic::Identity;

    #[test]
    fn every_list_names_all_revoked_certificates_and_keeps_lists_from_elsewhere() {
        let authority = ClusterCa::generate(ClusterId(7)).expect("there is randomness");
        let issue = |node| authority.issue(Role::Node(NodeId(node)));
        let [node_1, node_2, other] =
            [1, 2, 3].map(|node| issue(node).expect("there is randomness"));
        let foreign_list = authority.revoke(&[&other.chain()[0]]).expect("a list");
        let ders = |identity: &Identity| vec![identity.chain()[0].to_vec()];
        let first = revoke(&authority, &pem(LIST, &foreign_list), &ders(&node_1)).expect("a text");
        let second = revoke(&authority, &first, &ders(&node_2)).expect("a text");
        let dir = tempfile::tempdir().expect("a temporary directory");
        let list = dir.path().join("revoked.pem");
        fs::write(&list, &second).expect("a temporary file");
        let read = other.clone().with_crl_file(&list);
        let read = read.expect("nodes read it");
        assert_eq!(read.revoked().len(), 2);
        assert_eq!(read.revoked()[1], foreign_list);
        let certificates = blocks(&second, CERTIFICATE).expect("they are whole");
        assert_eq!(
            certificates,
            [node_1.chain()[0].to_vec(), node_2.chain()[0].to_vec()]
        );

        let wrong_block = pem(CERTIFICATE, authority.certificate());
        let text = revoke(&authority, &wrong_block, &ders(&node_1)).expect("a text");
        assert_eq!(
            blocks(&text, CERTIFICATE).expect("they are whole"),
            ders(&node_1)
        );

        // Simulate `cat elsewhere.pem revoked.pem`.
        let text =
            pem(LIST, &foreign_list) + &revoke(&authority, "", &ders(&node_1)).expect("a text");
        let text = revoke(&authority, &text, &ders(&node_2)).expect("a text");
        let list = &blocks(&text, LIST).expect("they are whole")[0];
        for revoked in [&node_1, &node_2, &other] {
            let number = number(&revoked.chain()[0]);
            assert!(list.windows(number.len()).any(|bytes| bytes == number));
        }
    }

    /// A certificate's serial number, which follows its version field (v3).
    fn number(certificate: &[u8]) -> &[u8] {
        let version = [0xa0, 3, 2, 1, 2, 2];
        let offset = certificate.windows(6).position(|bytes| bytes == version);
        let number = &certificate[offset.expect("it has a version") + 6..];
        &number[1..][..usize::from(number[0])]
    }

    /// Nodes accept such files.
    #[test]
    fn a_key_is_replaced_whose_file_holds_the_whole_chain() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let directory = dir.path().to_owned();
        crate::certs::write(&directory, ClusterId(7), 1, Duration::from_secs(3600)).expect("files");
        let read = |name: &str| certificates_in(&directory.join(name)).expect("it is good");
        let (leaf, authority) = (read("node-1.pem").remove(0), read("ca.pem").remove(0));
        let chain = pem(CERTIFICATE, &leaf) + &pem(CERTIFICATE, &authority);
        // Some tools write this label, and comments in a legacy encoding.
        let chain = chain.replace("CERTIFICATE", "X509 CERTIFICATE");
        let chain = [b"Schl\xfcssel\n", chain.as_bytes()].concat();
        fs::write(directory.join("node-1.pem"), chain).expect("it is ours");
        // DER, as `ClusterCa::revoke` returns it.
        let ca = ClusterCa::load(&directory).expect("it is good");
        let client = read("client.pem").remove(0);
        let list = ca.revoke(&[&client[..].into()]).expect("a list");
        fs::write(directory.join("revoked.pem"), &list).expect("it is ours");

        run(&directory, "node-1", Duration::from_secs(3600)).expect("it is revoked");
        let text = text_of(&directory.join("revoked.pem")).expect("it is good");
        assert_eq!(
            blocks(&text, CERTIFICATE).expect("they are whole"),
            std::slice::from_ref(&leaf)
        );
        let list = &blocks(&text, LIST).expect("they are whole")[0];
        let is_revoked = |certificate: &[u8]| {
            let number = number(certificate);
            list.windows(number.len()).any(|bytes| bytes == number)
        };
        assert!(is_revoked(&leaf) && is_revoked(&client) && !is_revoked(&authority));
    }

    #[test]
    fn a_list_that_cannot_be_read_is_no_empty_one() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let directory = dir.path().to_owned();
        let (missing, link) = (directory.join("missing"), directory.join("revoked.pem"));
        let missing_text = text_of(&missing);
        std::os::unix::fs::symlink(&missing, &link).expect("a link");
        // Neither a directory nor a dangling symlink can be read.
        let errors = [&directory, &link].map(|list| (list, text_of(list).expect_err("no list")));
        assert_eq!(missing_text.expect("it is really absent"), "");
        for (list, error) in errors {
            assert!(
                error.to_string().ends_with(&list.display().to_string()),
                "{error}"
            );
        }
    }

    /// The old CA's key is gone, and its CRL may list certificates that are not here.
    #[test]
    fn the_list_of_an_authority_that_is_replaced_stays() {
        let [old, new] = [7; 2].map(|id| ClusterCa::generate(ClusterId(id)).expect("randomness"));
        let issued = |authority: &ClusterCa, role| {
            let identity = authority.issue(role).expect("there is randomness");
            vec![identity.chain()[0].to_vec()]
        };
        let node = |id| Role::Node(NodeId(id));
        let (leaked, client) = (issued(&old, node(2)), issued(&old, Role::Client));
        let before = revoke(&old, "", &leaked).expect("a text");
        let list = blocks(&before, LIST).expect("it is whole").remove(0);
        let mut text = before;
        for next in [&client, &issued(&new, node(1))] {
            text = revoke(&new, &text, next).expect("a text");
            let lists = blocks(&text, LIST).expect("they are whole");
            assert_eq!(lists.len(), 2, "one of each authority");
            assert!(new.has_signed(&lists[0][..].into()));
            assert_eq!(lists[1], list);
        }
    }
}
