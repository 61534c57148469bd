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
        let credentials = Self { dir, old_ca_pem, new_ca_pem };
        credentials.save(&authority.issue(NODE).unwrap());
        credentials
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn save(&self, identity: &Identity) {
        let (certificate_file, key_file) = (self.file("node.pem"), self.file("node.key"));
        identity.save(&certificate_file, &key_file).unwrap();
    }

    fn load(&self) -> Result<Identity, NetError> {
        let (certificate_file, key_file) = (self.file("node.pem"), self.file("node.key"));
        Identity::load(&certificate_file, &key_file, &self.file("ca.pem"))
    }
}

/// Valid ways to save two blocks in one file.
fn valid_encodings(first_block: &str, second_block: &str) -> Vec<(&'static str, Vec<u8>)> {
    let both_blocks = format!("{first_block}{second_block}");
    let utf16 = |encode_unit: fn(u16) -> [u8; 2]| {
        let units = std::iter::once(0xfeff).chain(both_blocks.encode_utf16());
        units.flat_map(encode_unit).collect::<Vec<u8>>()
    };
    vec![
        ("plain", both_blocks.clone().into()),
        ("no line end between", format!("{}{second_block}", first_block.trim_end()).into()),
        ("a byte order mark first", format!("\u{feff}{both_blocks}").into()),
        ("a byte order mark between", format!("{first_block}\u{feff}{second_block}").into()),
        ("old Mac line ends", both_blocks.replace('\n', "\r").into()),
        ("Windows line ends", both_blocks.replace('\n', "\r\n").into()),
        ("empty lines", both_blocks.replace('\n', "\n\n").into()),
        ("indented", format!("{first_block}  {}", second_block.replace('\n', "\n  ")).into()),
        ("blanks at the ends of lines", both_blocks.replace('\n', "  \n").into()),
        (
            "remarks",
            format!("old: until May\n{first_block}\n# ---- new ----\n{second_block}").into(),
        ),
        ("Notepad's Unicode", utf16(u16::to_le_bytes)),
        ("Unicode, big end first", utf16(u16::to_be_bytes)),
    ]
}

/// Ways in which one of the blocks is lost or corrupt.
fn damaged_encodings(first_block: &str, second_block: &str) -> Vec<(&'static str, String)> {
    let begin_line = second_block.lines().next().unwrap();
    let second_block_lines: Vec<_> = second_block.lines().collect();
    vec![
        ("cut short", format!("{first_block}{}", &second_block[..second_block.len() / 2])),
        (
            "cut inside the first",
            format!("{}{second_block}", &first_block[..first_block.len() / 2]),
        ),
        (
            "without its first line",
            format!("{first_block}{}", second_block.split_once('\n').unwrap().1),
        ),
        (
            "only its data",
            format!(
                "{first_block}{}",
                second_block_lines[1..second_block_lines.len() - 1].join("\n")
            ),
        ),
        (
            "a misspelt first line",
            format!("{first_block}{}", second_block.replacen("-----BEGIN", "----BEGIN", 1)),
        ),
        ("a letter lost", format!("{first_block}{}", second_block.replacen("MI", "M", 1))),
        (
            "another kind",
            format!("{first_block}{}", second_block.replace(&begin_line[11..], "PKCS7-----")),
        ),
    ]
}

#[test]
fn a_bundle_of_two_cas_is_read_completely_or_rejected() {
    let credentials = Credentials::new();
    for (case, bytes) in valid_encodings(&credentials.old_ca_pem, &credentials.new_ca_pem) {
        fs::write(credentials.file("ca.pem"), bytes).unwrap();
        let loaded_identity = credentials.load().unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(loaded_identity.trust().len(), 2, "{case}");
    }
    for (case, text) in damaged_encodings(&credentials.old_ca_pem, &credentials.new_ca_pem) {
        fs::write(credentials.file("ca.pem"), text).unwrap();
        let error = credentials.load().expect_err(case).to_string();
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
    let credentials = Credentials::new();
    let crl = || {
        let authority = ClusterCa::load(credentials.dir.path()).unwrap();
        let revoked_identity = authority.issue(Role::Client).unwrap();
        let crl = authority.revoke(&[&revoked_identity.chain()[0]]).unwrap();
        pem::encode(&pem::Pem::new("X509 CRL", crl.to_vec())).replace("\r\n", "\n")
    };
    let (first_crl, second_crl) = (crl(), crl());
    let crl_file = credentials.file("revoked.pem");
    let load = || credentials.load().unwrap().with_crl_file(&crl_file);
    for (case, bytes) in valid_encodings(&first_crl, &second_crl) {
        fs::write(&crl_file, bytes).unwrap();
        let loaded_identity = load().unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(loaded_identity.revoked().len(), 2, "{case}");
    }
    for (case, text) in damaged_encodings(&first_crl, &second_crl) {
        fs::write(&crl_file, text).unwrap();
        let error = load().expect_err(case).to_string();
        assert!(error.contains("revoked.pem, line "), "{case}: {error}");
    }
}

#[test]
fn a_certificate_and_its_key_are_read_as_editors_save_them() {
    let credentials = Credentials::new();
    for name in ["node.pem", "node.key"] {
        let text = fs::read_to_string(credentials.file(name)).unwrap();
        for (case, bytes) in [
            ("a byte order mark", format!("\u{feff}{text}")),
            ("Windows line ends", text.replace('\n', "\r\n")),
            ("indented", text.replace("\n-", "\n  -")),
            ("no last line end", text.trim_end().to_owned()),
        ] {
            fs::write(credentials.file(name), bytes).unwrap();
            let load_result = credentials.load();
            assert!(load_result.is_ok(), "{name}, {case}: {}", load_result.unwrap_err());
        }
        fs::write(credentials.file(name), &text[..text.len() / 2]).unwrap();
        let error = credentials.load().unwrap_err().to_string();
        assert!(error.contains(&format!("{name}, line 1")), "{error}");
        fs::write(credentials.file(name), text).unwrap();
    }
}

fn openssl_fixture(name: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/openssl");
    directory.join(name)
}

/// Loads files that OpenSSL has written, with a key that only its owner can read.
fn load_openssl(
    credentials: &Credentials,
    certificate_name: &str,
    key_name: &str,
) -> Result<Identity, NetError> {
    let private_key_file = credentials.file(key_name);
    fs::copy(openssl_fixture(key_name), &private_key_file).unwrap();
    fs::set_permissions(&private_key_file, fs::Permissions::from_mode(0o600)).unwrap();
    Identity::load(
        &openssl_fixture(certificate_name),
        &private_key_file,
        &openssl_fixture("ca.pem"),
    )
}

#[tokio::test]
async fn keys_are_read_in_every_form_that_openssl_writes() {
    let credentials = Credentials::new();
    for key_format in ["sec1", "pkcs1", "pkcs8-ec", "pkcs8-rsa", "pkcs8-ed25519"] {
        let (pem_file, key_file) = (format!("{key_format}.pem"), format!("{key_format}.key"));
        let identity = load_openssl(&credentials, &pem_file, &key_file);
        let identity = identity.unwrap_or_else(|error| panic!("{key_format}: {error}"));
        // The key is saved in its original format, and still works.
        credentials.save(&identity);
        let saved_files = (credentials.file("node.pem"), credentials.file("node.key"));
        let reloaded_identity =
            Identity::load(&saved_files.0, &saved_files.1, &openssl_fixture("ca.pem"));
        assert_eq!(reloaded_identity.unwrap().key(), identity.key(), "{key_format}");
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
        assert!(bind_result.is_ok(), "{key_format}: {}", bind_result.unwrap_err());
    }
    for key_format in ["encrypted", "encrypted-sec1"] {
        let error =
            load_openssl(&credentials, "sec1.pem", &format!("{key_format}.key")).unwrap_err();
        let error = error.to_string();
        assert!(error.contains(&format!("{key_format}.key")), "{error}");
        assert!(error.contains("encrypted") && error.contains("openssl pkey"), "{error}");
    }
}

/// `openssl pkey -outform DER` writes such keys, whose length fits into one byte.
#[test]
fn small_keys_are_read_without_pem_too() {
    let credentials = Credentials::new();
    for key_format in ["sec1", "pkcs8-ed25519"] {
        let (pem_file, key_file) = (format!("{key_format}.pem"), format!("{key_format}.key"));
        let identity = load_openssl(&credentials, &pem_file, &key_file).unwrap();
        let bytes = identity.key().secret_der();
        assert!(bytes.len() < 130, "{key_format}");
        let (pem_file, key_file) = (openssl_fixture(&pem_file), credentials.file(&key_file));
        fs::write(&key_file, bytes).unwrap();
        let reloaded_identity = Identity::load(&pem_file, &key_file, &openssl_fixture("ca.pem"));
        let reloaded_identity =
            reloaded_identity.unwrap_or_else(|error| panic!("{key_format}: {error}"));
        assert_eq!(reloaded_identity.key(), identity.key(), "{key_format}");
    }
}

#[test]
fn a_certificate_that_no_peer_would_accept_is_rejected_with_its_file_and_dates() {
    let credentials = Credentials::new();
    let authority = ClusterCa::load(credentials.dir.path()).unwrap();
    let now = SystemTime::now();
    for (valid_from, valid_until, expected_text) in [
        (now - 9 * DAY, now - 2 * DAY, "issue another"),
        (now + 2 * DAY, now + 9 * DAY, "set the clock"),
        // Both times are usually on today's date.
        (now - 2 * HOUR, now - HOUR, " UTC: issue another"),
        (now + HOUR, now + 2 * HOUR, " UTC: set the clock"),
    ] {
        credentials.save(&authority.issue_between(NODE, valid_from, valid_until).unwrap());
        let error = credentials.load().unwrap_err();
        assert!(matches!(error, NetError::NotValidNow { .. }), "{error}");
        let error = error.to_string();
        assert!(error.contains("node.pem") && error.contains(expected_text), "{error}");
        assert!(error.contains("valid from 20"), "{error}");
    }
    let foreign_ca = ClusterCa::generate(ClusterId(8)).unwrap();
    credentials.save(&foreign_ca.issue(NODE).unwrap());
    let error = credentials.load().unwrap_err();
    assert!(matches!(error, NetError::Unsigned { .. }), "{error}");
    let error = error.to_string();
    assert!(error.contains("node.pem") && error.contains("ca.pem"), "{error}");

    credentials.save(&authority.issue(NODE).unwrap());
    let key = fs::read(credentials.file("node.key")).unwrap();
    credentials.save(&authority.issue(NODE).unwrap());
    fs::write(credentials.file("node.key"), key).unwrap();
    let error = credentials.load().unwrap_err();
    assert!(matches!(error, NetError::OtherKey { .. }), "{error}");
}

/// For example, one issued by another program's CA.
#[test]
fn a_certificate_without_a_cluster_name_is_rejected_with_its_file_and_the_remedy() {
    let credentials = Credentials::new();
    let foreign_certificate = rcgen::generate_simple_self_signed(["node-3".to_owned()]).unwrap();
    fs::write(credentials.file("node.pem"), foreign_certificate.cert.pem()).unwrap();
    fs::write(credentials.file("node.key"), foreign_certificate.signing_key.serialize_pem())
        .unwrap();
    let error = credentials.load().unwrap_err();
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
    let credentials = Credentials::new();
    let ca_pem = fs::read_to_string(credentials.file("ca.pem")).unwrap();
    for text in [
        format!("{}{ca_pem}", credentials.new_ca_pem),
        format!("{ca_pem}{}", credentials.new_ca_pem),
    ] {
        fs::write(credentials.file("ca.pem"), text).unwrap();
        let authority = ClusterCa::load(credentials.dir.path()).unwrap();
        credentials.save(&authority.issue(NODE).unwrap());
        fs::write(credentials.file("ca.pem"), &ca_pem).unwrap();
        credentials.load().unwrap();
    }
}

/// Without the CA's key, no certificate could be renewed.
#[test]
fn an_authority_whose_key_is_lost_is_replaced_for_the_same_cluster() {
    let credentials = Credentials::new();
    let old_ca = ClusterCa::load(credentials.dir.path()).unwrap();
    fs::remove_file(credentials.file("ca.key")).unwrap();
    let new_ca = ClusterCa::replace(credentials.dir.path()).unwrap();
    let ca_replaced_again = ClusterCa::replace(credentials.dir.path()).unwrap();
    assert_eq!(new_ca.certificate(), ca_replaced_again.certificate());
    let original_identity = credentials.load().unwrap();
    assert_eq!(
        original_identity.trust(),
        [old_ca.certificate(), new_ca.certificate()].map(Clone::clone)
    );
    assert!(
        old_ca.has_issued(&original_identity.chain()[0])
            && !new_ca.has_issued(&original_identity.chain()[0])
    );

    let current_ca = ClusterCa::load(credentials.dir.path()).unwrap();
    let (certificate_file, key_file) = (credentials.file("node.pem"), credentials.file("node.key"));
    current_ca.renew(&certificate_file, &key_file, 90 * DAY).unwrap();
    current_ca.save(credentials.dir.path()).unwrap();
    let renewed_identity = credentials.load().unwrap();
    assert!(new_ca.has_issued(&renewed_identity.chain()[0]));
    assert_eq!((renewed_identity.name().cluster, renewed_identity.trust().len()), (CLUSTER, 1));
}

/// Nodes may already trust the new CA, so generating another would not replace its key.
#[test]
fn a_new_authority_stays_when_its_key_cannot_be_read() {
    let credentials = Credentials::new();
    ClusterCa::replace(credentials.dir.path()).unwrap();
    let (ca_file, key_file) = (credentials.file("ca.pem"), credentials.file("ca.key"));
    let contents_before = [&ca_file, &key_file].map(|file| fs::read(file).unwrap());
    // Copying a key through another file system can widen its permissions.
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o644)).unwrap();
    let error = ClusterCa::replace(credentials.dir.path()).unwrap_err();
    assert!(matches!(error, NetError::KeyExposed { .. }), "{error}");
    assert!([&ca_file, &key_file].map(|file| fs::read(file).unwrap()) == contents_before);

    fs::remove_file(&key_file).unwrap();
    symlink("unmounted/ca.key", &key_file).unwrap();
    let error = ClusterCa::replace(credentials.dir.path()).unwrap_err().to_string();
    assert!(error.contains("mount its disk"), "{error}");
    assert!(key_file.is_symlink() && fs::read(&ca_file).unwrap() == contents_before[0]);
}

#[test]
fn a_revoked_key_gets_no_new_certificate() {
    let credentials = Credentials::new();
    let authority = ClusterCa::load(credentials.dir.path()).unwrap();
    let [leaked_identity, new_identity] = [NODE; 2].map(|role| authority.issue(role).unwrap());
    let (certificate_file, key_file) = (credentials.file("node.pem"), credentials.file("node.key"));
    let assert_rejected = || {
        let certificate_before = fs::read(&certificate_file).unwrap();
        let error = authority.renew(&certificate_file, &key_file, DAY).unwrap_err();
        assert!(matches!(error, NetError::UnusableCertificate { .. }), "{error}");
        assert_eq!(fs::read(&certificate_file).unwrap(), certificate_before);
    };
    credentials.save(&leaked_identity);
    let crl = authority.revoke(&[&leaked_identity.chain()[0]]).unwrap();
    let mut crl_text = pem::encode(&pem::Pem::new("X509 CRL", crl.to_vec()));
    fs::write(credentials.file("revoked.pem"), &crl_text).unwrap();
    assert_rejected();

    // `certs --replace` was interrupted before it wrote the new key.
    crl_text.push_str(&fs::read_to_string(&certificate_file).unwrap());
    fs::write(credentials.file("revoked.pem"), &crl_text).unwrap();
    new_identity.save(&certificate_file, &credentials.file("lost.key")).unwrap();
    assert_rejected();

    credentials.save(&new_identity);
    authority.renew(&certificate_file, &key_file, DAY).unwrap();
}

/// An expired certificate is reissued for the same key, and the cluster keeps working.
#[test]
fn a_certificate_is_renewed_for_the_key_that_its_holder_has() {
    let credentials = Credentials::new();
    let authority = ClusterCa::load(credentials.dir.path()).unwrap();
    let now = SystemTime::now();
    let expired_identity = authority.issue_between(NODE, now - 9 * DAY, now - DAY).unwrap();
    credentials.save(&expired_identity);
    assert!(credentials.load().is_err());
    let (certificate_file, key_file) = (credentials.file("node.pem"), credentials.file("node.key"));
    let certificate_info = authority.renew(&certificate_file, &key_file, 9 * DAY).unwrap();
    assert!(certificate_info.not_after > now + 8 * DAY);
    let renewed_identity = credentials.load().unwrap();
    assert_eq!(
        (renewed_identity.name().role, renewed_identity.key()),
        (NODE, expired_identity.key())
    );

    let foreign_ca = ClusterCa::generate(ClusterId(8)).unwrap();
    let error = foreign_ca.renew(&certificate_file, &key_file, DAY).unwrap_err();
    assert!(matches!(error, NetError::WrongIdentity { .. }), "{error}");
}

#[test]
fn a_certificate_in_one_file_with_its_key_and_others_is_renewed_and_replaced_there() {
    let credentials = Credentials::new();
    let authority = ClusterCa::load(credentials.dir.path()).unwrap();
    let (certificate_file, key_symlink) =
        (credentials.file("node.pem"), credentials.file("node.key"));
    let [certificate, key] =
        [&certificate_file, &key_symlink].map(|file| fs::read_to_string(file).unwrap());
    fs::write(&certificate_file, format!("{key}{certificate}{}", credentials.new_ca_pem)).unwrap();
    fs::set_permissions(&certificate_file, fs::Permissions::from_mode(0o600)).unwrap();
    fs::remove_file(&key_symlink).unwrap();
    symlink("node.pem", &key_symlink).unwrap();
    let original_identity = credentials.load().unwrap();
    assert_eq!(original_identity.chain().len(), 2);

    authority.renew(&certificate_file, &key_symlink, 90 * DAY).unwrap();
    let renewed_identity = credentials.load().unwrap();
    assert_eq!(renewed_identity.key(), original_identity.key());
    assert_ne!(renewed_identity.chain()[0], original_identity.chain()[0]);
    assert_eq!(renewed_identity.chain()[1..], original_identity.chain()[1..]);

    // Simulate `cargo xtask certs DIR --replace NAME`.
    let new_identity = authority.issue(NODE).unwrap();
    credentials.save(&new_identity);
    assert_eq!(credentials.load().unwrap().key(), new_identity.key());
    assert!(key_symlink.is_symlink());

    // The symlink dangles until the certificate is written.
    fs::remove_file(&certificate_file).unwrap();
    credentials.save(&new_identity);
    assert_eq!(credentials.load().unwrap().key(), new_identity.key());
}

/// A node that runs as another user must be able to read the files that root renews.
#[test]
fn a_renewed_file_has_the_owner_and_the_mode_of_the_old_one() {
    let credentials = Credentials::new();
    let authority = ClusterCa::load(credentials.dir.path()).unwrap();
    let (certificate_file, key_file) = (credentials.file("node.pem"), credentials.file("node.key"));
    let file_contents =
        [&certificate_file, &key_file].map(|file| fs::read_to_string(file).unwrap());
    fs::write(&certificate_file, file_contents.concat()).unwrap();
    // The file's group reads the certificate here, and has the key in the other file.
    fs::set_permissions(&certificate_file, fs::Permissions::from_mode(0o640)).unwrap();
    for file in [&certificate_file, &key_file] {
        // Only root can change the owner. For other users it stays the same anyway.
        let _ = chown(file, Some(7), Some(8));
    }
    let permissions = || {
        [&certificate_file, &key_file].map(|file| {
            let metadata = fs::metadata(file).unwrap();
            (metadata.uid(), metadata.gid(), metadata.mode())
        })
    };
    let permissions_before = permissions();
    authority.renew(&certificate_file, &key_file, 90 * DAY).unwrap();
    assert_eq!(permissions(), permissions_before);
    credentials.save(&authority.issue(NODE).unwrap());
    assert_eq!(permissions()[1], permissions_before[1]);
}

/// With a fast clock, a certificate that every node accepts would be replaced by one that is not
/// valid yet.
#[test]
fn renewal_keeps_the_original_not_before_date() {
    let credentials = Credentials::new();
    let authority = ClusterCa::load(credentials.dir.path()).unwrap();
    let now = SystemTime::now();
    let (valid_from, valid_until) = (now - 60 * DAY, now + 29 * DAY);
    credentials.save(&authority.issue_between(NODE, valid_from, valid_until).unwrap());
    let not_before = || {
        let identity = credentials.load().unwrap();
        let (_, parsed_certificate) = X509Certificate::from_der(&identity.chain()[0]).unwrap();
        parsed_certificate.validity().not_before
    };
    let original_not_before = not_before();
    let (certificate_file, key_file) = (credentials.file("node.pem"), credentials.file("node.key"));
    let certificate_info = authority.renew(&certificate_file, &key_file, 90 * DAY).unwrap();
    assert!(certificate_info.not_after > valid_until + 50 * DAY);
    assert_eq!(not_before(), original_not_before);
}

/// Otherwise valid certificates would be replaced by expired ones, and all nodes would reject each
/// other.
#[test]
fn a_clock_that_is_behind_renews_nothing() {
    let credentials = Credentials::new();
    let authority = ClusterCa::load(credentials.dir.path()).unwrap();
    let (certificate_file, key_file) = (credentials.file("node.pem"), credentials.file("node.key"));
    let assert_renewal_is_rejected = || {
        let certificate_before = fs::read(&certificate_file).unwrap();
        let error = authority.renew(&certificate_file, &key_file, 90 * DAY).unwrap_err();
        assert!(matches!(error, NetError::ClockBehind { .. }), "{error}");
        assert!(error.to_string().contains("set the clock"), "{error}");
        assert_eq!(fs::read(&certificate_file).unwrap(), certificate_before);
        assert!(!credentials.file("node.old.pem").exists());
    };
    let now = SystemTime::now();
    let future_identity = authority.issue_between(NODE, now + 10 * DAY, now + 100 * DAY);
    credentials.save(&future_identity.unwrap());
    assert_renewal_is_rejected();

    // A renewed certificate keeps its original start date.
    credentials.save(&authority.issue(NODE).unwrap());
    let dir = fs::File::open(credentials.dir.path()).unwrap();
    dir.set_modified(now + 10 * DAY).unwrap();
    assert_renewal_is_rejected();
    // Some clock skew between machines is tolerated.
    dir.set_modified(now + DAY / 24).unwrap();
    authority.renew(&certificate_file, &key_file, 90 * DAY).unwrap();
}

#[test]
fn a_cluster_directory_renews_its_own_certificates() {
    let credentials = Credentials::new();
    let dir = credentials.file("cluster");
    let cluster = ClusterDir::open_or_create(&dir, &["127.0.0.1:1".parse().unwrap()]).unwrap();
    let authority = ClusterCa::load(&dir).unwrap();
    let now = SystemTime::now();
    let expired_identity = authority.issue_between(Role::Client, now - 9 * DAY, now - DAY).unwrap();
    expired_identity.save(&dir.join("client.pem"), &dir.join("client.key")).unwrap();
    let renewed_identity = cluster.identity(Role::Client).unwrap();
    assert!(renewed_identity.name().not_after > now + 80 * DAY);
    let reloaded_identity = cluster.identity(Role::Client).unwrap();
    assert_eq!(reloaded_identity.chain(), renewed_identity.chain(), "there is time");
}
