//! Certificates, keys and revocation lists as people, editors and OpenSSL save them. Each file is
//! either read completely or rejected by name.
#![allow(clippy::unwrap_used)]

use consensus_core::{ClusterId, NodeId};
use net_quic::{ClusterCa, ClusterDir, Endpoint, EndpointConfig, Identity, Limits, NetError, Role};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};
use tempfile::TempDir;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

const CLUSTER: ClusterId = ClusterId(7);
const NODE: Role = Role::Node(NodeId(3));
const DAY: Duration = Duration::from_secs(24 * 3600);
const HOUR: Duration = Duration::from_secs(3600);

/// A directory with two CA certificates and node 3's identity from the first CA. Removed on drop.
struct Credentials {
    dir: TempDir,
    old_ca_pem: String,
    new_ca_pem: String,
}

impl Credentials {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let save_as_pem = |authority: &ClusterCa| {
            authority.save(dir.path()).unwrap();
            fs::read_to_string(dir.path().join("ca.pem")).unwrap()
        };
        let new_ca_pem = save_as_pem(&ClusterCa::generate(CLUSTER).unwrap());
        let authority = ClusterCa::generate(CLUSTER).unwrap();
        let old_ca_pem = save_as_pem(&authority);
        let directory = Self {
            dir,
            old_ca_pem,
            new_ca_pem,
        };
        directory.save(&authority.issue(NODE).unwrap());
        directory
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn save(&self, identity: &Identity) {
        let (certificate, key) = (self.file("node.pem"), self.file("node.key"));
        identity.save(&certificate, &key).unwrap();
    }

    fn load(&self) -> Result<Identity, NetError> {
        let (certificate, key) = (self.file("node.pem"), self.file("node.key"));
        Identity::load(&certificate, &key, &self.file("ca.pem"))
    }
}

/// Valid ways to save two blocks in one file.
fn valid_encodings(first: &str, second: &str) -> Vec<(&'static str, Vec<u8>)> {
    let both = format!("{first}{second}");
    let utf16 = |encode_unit: fn(u16) -> [u8; 2]| {
        let units = std::iter::once(0xfeff).chain(both.encode_utf16());
        units.flat_map(encode_unit).collect::<Vec<u8>>()
    };
    vec![
        ("plain", both.clone().into()),
        (
            "no line end between",
            format!("{}{second}", first.trim_end()).into(),
        ),
        ("a byte order mark first", format!("\u{feff}{both}").into()),
        (
            "a byte order mark between",
            format!("{first}\u{feff}{second}").into(),
        ),
        ("old Mac line ends", both.replace('\n', "\r").into()),
        ("Windows line ends", both.replace('\n', "\r\n").into()),
        ("empty lines", both.replace('\n', "\n\n").into()),
        (
            "indented",
            format!("{first}  {}", second.replace('\n', "\n  ")).into(),
        ),
        (
            "blanks at the ends of lines",
            both.replace('\n', "  \n").into(),
        ),
        (
            "remarks",
            format!("old: until May\n{first}\n# ---- new ----\n{second}").into(),
        ),
        ("Notepad's Unicode", utf16(u16::to_le_bytes)),
        ("Unicode, big end first", utf16(u16::to_be_bytes)),
    ]
}

/// Ways in which one of the blocks is lost or corrupt.
fn damaged_encodings(first: &str, second: &str) -> Vec<(&'static str, String)> {
    let begin_line = second.lines().next().unwrap();
    let lines: Vec<_> = second.lines().collect();
    vec![
        (
            "cut short",
            format!("{first}{}", &second[..second.len() / 2]),
        ),
        (
            "cut inside the first",
            format!("{}{second}", &first[..first.len() / 2]),
        ),
        (
            "without its first line",
            format!("{first}{}", second.split_once('\n').unwrap().1),
        ),
        (
            "only its data",
            format!("{first}{}", lines[1..lines.len() - 1].join("\n")),
        ),
        (
            "a misspelt first line",
            format!("{first}{}", second.replacen("-----BEGIN", "----BEGIN", 1)),
        ),
        (
            "a letter lost",
            format!("{first}{}", second.replacen("MI", "M", 1)),
        ),
        (
            "another kind",
            format!("{first}{}", second.replace(&begin_line[11..], "PKCS7-----")),
        ),
    ]
}

#[test]
fn a_bundle_of_two_cas_is_read_completely_or_rejected() {
    let directory = Credentials::new();
    for (case, bytes) in valid_encodings(&directory.old_ca_pem, &directory.new_ca_pem) {
        fs::write(directory.file("ca.pem"), bytes).unwrap();
        let loaded = directory
            .load()
            .unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(loaded.trust().len(), 2, "{case}");
    }
    for (case, text) in damaged_encodings(&directory.old_ca_pem, &directory.new_ca_pem) {
        fs::write(directory.file("ca.pem"), text).unwrap();
        let error = directory.load().expect_err(case).to_string();
        assert!(error.contains("ca.pem, line "), "{case}: {error}");
    }
}

/// Otherwise every peer that presents its full chain would be rejected.
#[test]
fn a_new_crl_omits_a_ca_that_an_earlier_crl_revoked() {
    let authority = ClusterCa::generate(CLUSTER).unwrap();
    let self_revocation = authority.revoke(&[authority.certificate()]).unwrap();
    let revoked_identity = authority.issue(Role::Client).unwrap();
    let crl = authority.revoke_more(&[&revoked_identity.chain()[0]], &[self_revocation]);
    let crl = crl.unwrap();
    let (_, crl) = CertificateRevocationList::from_der(&crl).unwrap();
    assert_eq!(crl.iter_revoked_certificates().count(), 1);
}

#[test]
fn a_file_of_two_crls_is_read_completely_or_rejected() {
    let directory = Credentials::new();
    let crl = || {
        let authority = ClusterCa::load(directory.dir.path()).unwrap();
        let revoked_identity = authority.issue(Role::Client).unwrap();
        let crl = authority.revoke(&[&revoked_identity.chain()[0]]).unwrap();
        pem::encode(&pem::Pem::new("X509 CRL", crl.to_vec())).replace("\r\n", "\n")
    };
    let (first, second) = (crl(), crl());
    let file = directory.file("revoked.pem");
    let load = || directory.load().unwrap().with_crl_file(&file);
    for (case, bytes) in valid_encodings(&first, &second) {
        fs::write(&file, bytes).unwrap();
        let loaded = load().unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(loaded.revoked().len(), 2, "{case}");
    }
    for (case, text) in damaged_encodings(&first, &second) {
        fs::write(&file, text).unwrap();
        let error = load().expect_err(case).to_string();
        assert!(error.contains("revoked.pem, line "), "{case}: {error}");
    }
}

#[test]
fn a_certificate_and_its_key_are_read_as_editors_save_them() {
    let directory = Credentials::new();
    for name in ["node.pem", "node.key"] {
        let text = fs::read_to_string(directory.file(name)).unwrap();
        for (case, bytes) in [
            ("a byte order mark", format!("\u{feff}{text}")),
            ("Windows line ends", text.replace('\n', "\r\n")),
            ("indented", text.replace("\n-", "\n  -")),
            ("no last line end", text.trim_end().to_owned()),
        ] {
            fs::write(directory.file(name), bytes).unwrap();
            let loaded = directory.load();
            assert!(loaded.is_ok(), "{name}, {case}: {}", loaded.unwrap_err());
        }
        fs::write(directory.file(name), &text[..text.len() / 2]).unwrap();
        let error = directory.load().unwrap_err().to_string();
        assert!(error.contains(&format!("{name}, line 1")), "{error}");
        fs::write(directory.file(name), text).unwrap();
    }
}

fn openssl_fixture(name: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/openssl");
    directory.join(name)
}

/// Loads files that OpenSSL has written, with a key that only its owner can read.
fn load_openssl(
    directory: &Credentials,
    certificate: &str,
    key: &str,
) -> Result<Identity, NetError> {
    let private_key_file = directory.file(key);
    fs::copy(openssl_fixture(key), &private_key_file).unwrap();
    fs::set_permissions(&private_key_file, fs::Permissions::from_mode(0o600)).unwrap();
    Identity::load(
        &openssl_fixture(certificate),
        &private_key_file,
        &openssl_fixture("ca.pem"),
    )
}

#[tokio::test]
async fn keys_are_read_in_every_form_that_openssl_writes() {
    let directory = Credentials::new();
    for key_format in ["sec1", "pkcs1", "pkcs8-ec", "pkcs8-rsa", "pkcs8-ed25519"] {
        let (pem, key) = (format!("{key_format}.pem"), format!("{key_format}.key"));
        let identity = load_openssl(&directory, &pem, &key);
        let identity = identity.unwrap_or_else(|error| panic!("{key_format}: {error}"));
        // The key is saved in its original format, and still works.
        directory.save(&identity);
        let saved_files = (directory.file("node.pem"), directory.file("node.key"));
        let reloaded = Identity::load(&saved_files.0, &saved_files.1, &openssl_fixture("ca.pem"));
        assert_eq!(reloaded.unwrap().key(), identity.key(), "{key_format}");
        let bind_result = Endpoint::bind(EndpointConfig {
            node: NodeId(3),
            boot: Default::default(),
            disk: Default::default(),
            cluster: CLUSTER,
            address: ([127, 0, 0, 1], 0).into(),
            identity,
            members: BTreeMap::new(),
            limits: Limits::default(),
            link: None,
        });
        assert!(
            bind_result.is_ok(),
            "{key_format}: {}",
            bind_result.unwrap_err()
        );
    }
    for key_format in ["encrypted", "encrypted-sec1"] {
        let error = load_openssl(&directory, "sec1.pem", &format!("{key_format}.key")).unwrap_err();
        let error = error.to_string();
        assert!(error.contains(&format!("{key_format}.key")), "{error}");
        assert!(
            error.contains("encrypted") && error.contains("openssl pkey"),
            "{error}"
        );
    }
}

/// `openssl pkey -outform DER` writes such keys, whose length fits into one byte.
#[test]
fn small_keys_are_read_without_pem_too() {
    let directory = Credentials::new();
    for key_format in ["sec1", "pkcs8-ed25519"] {
        let (pem, key) = (format!("{key_format}.pem"), format!("{key_format}.key"));
        let identity = load_openssl(&directory, &pem, &key).unwrap();
        let bytes = identity.key().secret_der();
        assert!(bytes.len() < 130, "{key_format}");
        let (pem, key) = (openssl_fixture(&pem), directory.file(&key));
        fs::write(&key, bytes).unwrap();
        let reloaded = Identity::load(&pem, &key, &openssl_fixture("ca.pem"));
        let reloaded = reloaded.unwrap_or_else(|error| panic!("{key_format}: {error}"));
        assert_eq!(reloaded.key(), identity.key(), "{key_format}");
    }
}

#[test]
fn a_certificate_that_no_peer_would_accept_is_rejected_with_its_file_and_dates() {
    let directory = Credentials::new();
    let authority = ClusterCa::load(directory.dir.path()).unwrap();
    let now = SystemTime::now();
    for (valid_from, valid_until, expected) in [
        (now - 9 * DAY, now - 2 * DAY, "issue another"),
        (now + 2 * DAY, now + 9 * DAY, "set the clock"),
        // Both times are usually on today's date.
        (now - 2 * HOUR, now - HOUR, " UTC: issue another"),
        (now + HOUR, now + 2 * HOUR, " UTC: set the clock"),
    ] {
        directory.save(
            &authority
                .issue_between(NODE, valid_from, valid_until)
                .unwrap(),
        );
        let error = directory.load().unwrap_err();
        assert!(matches!(error, NetError::NotValidNow { .. }), "{error}");
        let error = error.to_string();
        assert!(
            error.contains("node.pem") && error.contains(expected),
            "{error}"
        );
        assert!(error.contains("valid from 20"), "{error}");
    }
    let foreign_ca = ClusterCa::generate(ClusterId(8)).unwrap();
    directory.save(&foreign_ca.issue(NODE).unwrap());
    let error = directory.load().unwrap_err();
    assert!(matches!(error, NetError::Unsigned { .. }), "{error}");
    let error = error.to_string();
    assert!(
        error.contains("node.pem") && error.contains("ca.pem"),
        "{error}"
    );

    directory.save(&authority.issue(NODE).unwrap());
    let key = fs::read(directory.file("node.key")).unwrap();
    directory.save(&authority.issue(NODE).unwrap());
    fs::write(directory.file("node.key"), key).unwrap();
    let error = directory.load().unwrap_err();
    assert!(matches!(error, NetError::OtherKey { .. }), "{error}");
}

/// For example, one issued by another program's CA.
#[test]
fn a_certificate_without_a_cluster_name_is_rejected_with_its_file_and_the_remedy() {
    let directory = Credentials::new();
    let foreign_certificate = rcgen::generate_simple_self_signed(["node-3".to_owned()]).unwrap();
    fs::write(directory.file("node.pem"), foreign_certificate.cert.pem()).unwrap();
    fs::write(
        directory.file("node.key"),
        foreign_certificate.signing_key.serialize_pem(),
    )
    .unwrap();
    let error = directory.load().unwrap_err();
    assert!(matches!(error, NetError::NotOurs(_)), "{error}");
    let error = error.to_string();
    assert!(
        error.contains("node.pem") && error.contains("issue it with this cluster's authority"),
        "{error}"
    );
}

/// During a rotation the file holds two CA certificates, and the one that matches the key signs.
#[test]
fn loading_a_ca_selects_the_certificate_that_matches_the_key() {
    let directory = Credentials::new();
    let ca_pem = fs::read_to_string(directory.file("ca.pem")).unwrap();
    for text in [
        format!("{}{ca_pem}", directory.new_ca_pem),
        format!("{ca_pem}{}", directory.new_ca_pem),
    ] {
        fs::write(directory.file("ca.pem"), text).unwrap();
        let authority = ClusterCa::load(directory.dir.path()).unwrap();
        directory.save(&authority.issue(NODE).unwrap());
        fs::write(directory.file("ca.pem"), &ca_pem).unwrap();
        directory.load().unwrap();
    }
}

/// Without the CA's key, no certificate could be renewed.
#[test]
fn an_authority_whose_key_is_lost_is_replaced_for_the_same_cluster() {
    let directory = Credentials::new();
    let old_ca = ClusterCa::load(directory.dir.path()).unwrap();
    fs::remove_file(directory.file("ca.key")).unwrap();
    let new_ca = ClusterCa::replace(directory.dir.path()).unwrap();
    let replaced_again = ClusterCa::replace(directory.dir.path()).unwrap();
    assert_eq!(new_ca.certificate(), replaced_again.certificate());
    let original_identity = directory.load().unwrap();
    assert_eq!(
        original_identity.trust(),
        [old_ca.certificate(), new_ca.certificate()].map(Clone::clone)
    );
    assert!(
        old_ca.has_issued(&original_identity.chain()[0])
            && !new_ca.has_issued(&original_identity.chain()[0])
    );

    let current_ca = ClusterCa::load(directory.dir.path()).unwrap();
    let (certificate, key) = (directory.file("node.pem"), directory.file("node.key"));
    current_ca.renew(&certificate, &key, 90 * DAY).unwrap();
    current_ca.save(directory.dir.path()).unwrap();
    let renewed = directory.load().unwrap();
    assert!(new_ca.has_issued(&renewed.chain()[0]));
    assert_eq!(
        (renewed.name().cluster, renewed.trust().len()),
        (CLUSTER, 1)
    );
}

/// Nodes may already trust the new CA, so generating another would not replace its key.
#[test]
fn a_new_authority_stays_when_its_key_cannot_be_read() {
    let directory = Credentials::new();
    ClusterCa::replace(directory.dir.path()).unwrap();
    let (ca_file, key) = (directory.file("ca.pem"), directory.file("ca.key"));
    let before = [&ca_file, &key].map(|file| fs::read(file).unwrap());
    // Copying a key through another file system can widen its permissions.
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    let error = ClusterCa::replace(directory.dir.path()).unwrap_err();
    assert!(matches!(error, NetError::KeyExposed { .. }), "{error}");
    assert!([&ca_file, &key].map(|file| fs::read(file).unwrap()) == before);

    fs::remove_file(&key).unwrap();
    symlink("unmounted/ca.key", &key).unwrap();
    let error = ClusterCa::replace(directory.dir.path())
        .unwrap_err()
        .to_string();
    assert!(error.contains("mount its disk"), "{error}");
    assert!(key.is_symlink() && fs::read(&ca_file).unwrap() == before[0]);
}

#[test]
fn a_revoked_key_gets_no_new_certificate() {
    let directory = Credentials::new();
    let authority = ClusterCa::load(directory.dir.path()).unwrap();
    let [leaked, replacement] = [NODE; 2].map(|role| authority.issue(role).unwrap());
    let (certificate, key) = (directory.file("node.pem"), directory.file("node.key"));
    let assert_rejected = || {
        let before = fs::read(&certificate).unwrap();
        let error = authority.renew(&certificate, &key, DAY).unwrap_err();
        assert!(
            matches!(error, NetError::UnusableCertificate { .. }),
            "{error}"
        );
        assert_eq!(fs::read(&certificate).unwrap(), before);
    };
    directory.save(&leaked);
    let crl = authority.revoke(&[&leaked.chain()[0]]).unwrap();
    let mut crl_text = pem::encode(&pem::Pem::new("X509 CRL", crl.to_vec()));
    fs::write(directory.file("revoked.pem"), &crl_text).unwrap();
    assert_rejected();

    // `certs --replace` was interrupted before it wrote the new key.
    crl_text.push_str(&fs::read_to_string(&certificate).unwrap());
    fs::write(directory.file("revoked.pem"), &crl_text).unwrap();
    replacement
        .save(&certificate, &directory.file("lost.key"))
        .unwrap();
    assert_rejected();

    directory.save(&replacement);
    authority.renew(&certificate, &key, DAY).unwrap();
}

/// An expired certificate is reissued for the same key, and the cluster keeps working.
#[test]
fn a_certificate_is_renewed_for_the_key_that_its_holder_has() {
    let directory = Credentials::new();
    let authority = ClusterCa::load(directory.dir.path()).unwrap();
    let now = SystemTime::now();
    let expired = authority
        .issue_between(NODE, now - 9 * DAY, now - DAY)
        .unwrap();
    directory.save(&expired);
    assert!(directory.load().is_err());
    let (certificate, key) = (directory.file("node.pem"), directory.file("node.key"));
    let name = authority.renew(&certificate, &key, 9 * DAY).unwrap();
    assert!(name.not_after > now + 8 * DAY);
    let renewed = directory.load().unwrap();
    assert_eq!((renewed.name().role, renewed.key()), (NODE, expired.key()));

    let foreign_ca = ClusterCa::generate(ClusterId(8)).unwrap();
    let error = foreign_ca.renew(&certificate, &key, DAY).unwrap_err();
    assert!(matches!(error, NetError::WrongIdentity { .. }), "{error}");
}

#[test]
fn a_certificate_in_one_file_with_its_key_and_others_is_renewed_and_replaced_there() {
    let directory = Credentials::new();
    let authority = ClusterCa::load(directory.dir.path()).unwrap();
    let (file, link) = (directory.file("node.pem"), directory.file("node.key"));
    let [certificate, key] = [&file, &link].map(|file| fs::read_to_string(file).unwrap());
    fs::write(&file, format!("{key}{certificate}{}", directory.new_ca_pem)).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    fs::remove_file(&link).unwrap();
    symlink("node.pem", &link).unwrap();
    let before = directory.load().unwrap();
    assert_eq!(before.chain().len(), 2);

    authority.renew(&file, &link, 90 * DAY).unwrap();
    let renewed = directory.load().unwrap();
    assert_eq!(renewed.key(), before.key());
    assert_ne!(renewed.chain()[0], before.chain()[0]);
    assert_eq!(renewed.chain()[1..], before.chain()[1..]);

    // Simulate `cargo xtask certs DIR --replace NAME`.
    let replacement = authority.issue(NODE).unwrap();
    directory.save(&replacement);
    assert_eq!(directory.load().unwrap().key(), replacement.key());
    assert!(link.is_symlink());

    // The symlink dangles until the certificate is written.
    fs::remove_file(&file).unwrap();
    directory.save(&replacement);
    assert_eq!(directory.load().unwrap().key(), replacement.key());
}

/// A node that runs as another user must be able to read the files that root renews.
#[test]
fn a_renewed_file_has_the_owner_and_the_mode_of_the_old_one() {
    let directory = Credentials::new();
    let authority = ClusterCa::load(directory.dir.path()).unwrap();
    let (file, key) = (directory.file("node.pem"), directory.file("node.key"));
    let both = [&file, &key].map(|file| fs::read_to_string(file).unwrap());
    fs::write(&file, both.concat()).unwrap();
    // The file's group reads the certificate here, and has the key in the other file.
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    for file in [&file, &key] {
        // Only root can change the owner. For other users it stays the same anyway.
        let _ = chown(file, Some(7), Some(8));
    }
    let permissions = || {
        [&file, &key].map(|file| {
            let metadata = fs::metadata(file).unwrap();
            (metadata.uid(), metadata.gid(), metadata.mode())
        })
    };
    let before = permissions();
    authority.renew(&file, &key, 90 * DAY).unwrap();
    assert_eq!(permissions(), before);
    directory.save(&authority.issue(NODE).unwrap());
    assert_eq!(permissions()[1], before[1]);
}

/// With a fast clock, a certificate that every node accepts would be replaced by one that is not
/// valid yet.
#[test]
fn renewal_keeps_the_original_not_before_date() {
    let directory = Credentials::new();
    let authority = ClusterCa::load(directory.dir.path()).unwrap();
    let now = SystemTime::now();
    let (valid_from, valid_until) = (now - 60 * DAY, now + 29 * DAY);
    directory.save(
        &authority
            .issue_between(NODE, valid_from, valid_until)
            .unwrap(),
    );
    let not_before = || {
        let identity = directory.load().unwrap();
        let (_, parsed) = X509Certificate::from_der(&identity.chain()[0]).unwrap();
        parsed.validity().not_before
    };
    let before = not_before();
    let (certificate, key) = (directory.file("node.pem"), directory.file("node.key"));
    let name = authority.renew(&certificate, &key, 90 * DAY).unwrap();
    assert!(name.not_after > valid_until + 50 * DAY);
    assert_eq!(not_before(), before);
}

/// Otherwise valid certificates would be replaced by expired ones, and all nodes would reject each
/// other.
#[test]
fn a_clock_that_is_behind_renews_nothing() {
    let directory = Credentials::new();
    let authority = ClusterCa::load(directory.dir.path()).unwrap();
    let (certificate, key) = (directory.file("node.pem"), directory.file("node.key"));
    let assert_renewal_is_rejected = || {
        let before = fs::read(&certificate).unwrap();
        let error = authority.renew(&certificate, &key, 90 * DAY).unwrap_err();
        assert!(matches!(error, NetError::ClockBehind { .. }), "{error}");
        assert!(error.to_string().contains("set the clock"), "{error}");
        assert_eq!(fs::read(&certificate).unwrap(), before);
        assert!(!directory.file("node.old.pem").exists());
    };
    let now = SystemTime::now();
    let not_yet_valid = authority.issue_between(NODE, now + 10 * DAY, now + 100 * DAY);
    directory.save(&not_yet_valid.unwrap());
    assert_renewal_is_rejected();

    // A renewed certificate keeps its original start date.
    directory.save(&authority.issue(NODE).unwrap());
    let dir = fs::File::open(directory.dir.path()).unwrap();
    dir.set_modified(now + 10 * DAY).unwrap();
    assert_renewal_is_rejected();
    // Some clock skew between machines is tolerated.
    dir.set_modified(now + DAY / 24).unwrap();
    authority.renew(&certificate, &key, 90 * DAY).unwrap();
}

#[test]
fn a_cluster_directory_renews_its_own_certificates() {
    let directory = Credentials::new();
    let dir = directory.file("cluster");
    let cluster = ClusterDir::open_or_create(&dir, &["127.0.0.1:1".parse().unwrap()]).unwrap();
    let authority = ClusterCa::load(&dir).unwrap();
    let now = SystemTime::now();
    let expired = authority
        .issue_between(Role::Client, now - 9 * DAY, now - DAY)
        .unwrap();
    expired
        .save(&dir.join("client.pem"), &dir.join("client.key"))
        .unwrap();
    let renewed = cluster.identity(Role::Client).unwrap();
    assert!(renewed.name().not_after > now + 80 * DAY);
    let reloaded = cluster.identity(Role::Client).unwrap();
    assert_eq!(reloaded.chain(), renewed.chain(), "there is time");
}
