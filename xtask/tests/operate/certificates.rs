//! Certificates whose keys have leaked.

use super::cluster::{Cluster, PATIENCE, TestDir, listed, places};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use std::{
    fs::{self, File},
    os::unix::fs::{PermissionsExt as _, symlink},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

/// A certificate that names no member of a cluster.
const WEB: &str = "-----BEGIN CERTIFICATE-----
MIIBMjCB5aADAgECAhQEe8m/58bPmhmgQHRxGbo4aVGIGDAFBgMrZXAwDjEMMAoG
A1UEAwwDd2ViMCAXDTI2MTIyNDE1MjM1OVoYDzIxMjYxMTMwMTUyMzU5WjAOMQww
CgYDVQQDDAN3ZWIwKjAFBgMrZXADIQCqNzABSQIv3L8U+tsQruk7v02hDxRahiMv
qUIzZxPGLKNTMFEwHQYDVR0OBBYEFLJ+b/rVLFRMm8BDkOxiTULCtIj5MB8GA1Ud
IwQYMBaAFLJ+b/rVLFRMm8BDkOxiTULCtIj5MA8GA1UdEwEB/wQFMAMBAf8wBQYD
K2VwA0EAeFZHpoLZzvw00/ZhpKLb91jHng/USIlAZb8IdAaQkzpcg2k0eFR++cQ5
gmvFUiQd4CyB1PPESFq1qdbO0fMiBw==
-----END CERTIFICATE-----
";

#[test]
fn a_replaced_key_is_rejected_and_the_new_one_accepted() {
    let directory = TestDir::new("replaced");
    let places = places(1);
    directory.ended(0, &["found", "old", "--at", &listed(&places)]);
    fs::create_dir(directory.0.join("stolen")).unwrap();
    for name in ["operator.pem", "operator.key", "ca.pem"] {
        let (from, to) = (directory.0.join("old"), directory.0.join("stolen"));
        fs::copy(from.join(name), to.join(name)).unwrap();
    }
    let cluster = Cluster::start(directory.0.join("old"), places);
    let kv = ["kv", "key", "value", "--config", "old/node-1.toml"];
    let stolen = [&kv[..], &["--operator", "stolen"]].concat();
    directory.ended(0, &stolen);

    // The certificate that was stolen with the key is no longer the newest one.
    directory.ended(0, &["certs", "old", "--renew"]);
    directory.ended(0, &["certs", "old", "--replace", "operator"]);
    // The list still names the certificate that was replaced before.
    directory.ended(0, &["certs", "old", "--replace", "client"]);
    cluster.hang_up();
    cluster.until_logged(1, "and revoked certificates are rejected");
    let until = Instant::now() + PATIENCE;
    while directory.run(&stolen).status.success() {
        assert!(Instant::now() < until, "the old key is still taken");
    }
    directory.ended(0, &kv);

    // The second time as after a full disk: the new certificate is there, and the new key is not.
    let key = directory.0.join("old/node-1.key");
    let stolen = fs::read(&key).unwrap();
    directory.ended(0, &["certs", "old", "--replace", "node-1"]);
    fs::write(&key, stolen).unwrap();
    directory.ended(0, &["certs", "old", "--replace", "node-1"]);
    // The process at the address still has the old key.
    directory.ended(2, &kv);
    cluster.hang_up();
    let until = Instant::now() + PATIENCE;
    while !directory.run(&kv).status.success() {
        assert!(Instant::now() < until, "the node does not use its new key");
    }
    let said = directory.ended(2, &["certs", "old", "--replace", "node-9"]);
    assert!(said.contains("no certificate"), "{said}");
}

/// Its file comes from the command that adds it.
#[test]
fn a_node_that_is_added_later_rejects_revoked_certificates_too() {
    let directory = TestDir::new("revoked-added");
    let places = places(1);
    directory.ended(0, &["found", "old", "--at", &listed(&places)]);
    fs::create_dir(directory.0.join("stolen")).unwrap();
    for name in ["operator.pem", "operator.key", "ca.pem"] {
        let (from, to) = (directory.0.join("old"), directory.0.join("stolen"));
        fs::copy(from.join(name), to.join(name)).unwrap();
    }
    directory.ended(0, &["certs", "old", "--replace", "operator"]);
    let file = directory.0.join("old/node-1.toml");
    let text = fs::read_to_string(&file).unwrap();
    let text = text.replace("[identity]\n", "[identity]\nrevoked = \"revoked.pem\"\n");
    fs::write(&file, text).unwrap();
    let mut cluster = Cluster::start(directory.0.join("old"), places);
    cluster.add_node(&directory, 2);
    let inspect = ["inspect", "--config", "old/node-2.toml"];
    directory.ended(0, &inspect);
    let said = directory.ended(2, &[&inspect[..], &["--operator", "stolen"]].concat());
    assert!(said.contains("no node answers"), "{said}");
}

/// Its key is lost, so that certificates cannot be renewed. The node runs all the while.
#[test]
fn an_authority_is_replaced_while_the_cluster_runs() {
    let directory = TestDir::new("authority");
    let places = places(1);
    directory.ended(0, &["found", "old", "--at", &listed(&places)]);
    let (old, stolen) = (directory.0.join("old"), directory.0.join("stolen"));
    fs::create_dir(&stolen).unwrap();
    for name in ["operator.pem", "operator.key"] {
        fs::copy(old.join(name), stolen.join(name)).unwrap();
    }
    let cluster = Cluster::start(old.clone(), places);
    let kv = ["kv", "key", "value", "--config", "old/node-1.toml"];
    let with_old = [&kv[..], &["--operator", "stolen"]].concat();
    directory.ended(0, &kv);
    fs::remove_file(old.join("ca.key")).unwrap();
    let certs =
        |status, words: &[&str]| directory.ended(status, &[&["certs", "old"], words].concat());
    certs(2, &["--renew"]);
    for step in [&["--replace", "ca"][..], &["--renew"], &["--drop-old-ca"]] {
        // An interrupted step is repeated.
        certs(0, step);
        certs(0, step);
        if step == ["--replace", "ca"] {
            let said = certs(2, &["--drop-old-ca"]);
            assert!(said.contains("--renew"), "{said}");
            // A holder of a certificate from the old CA trusts both CAs.
            fs::copy(old.join("ca.pem"), stolen.join("ca.pem")).unwrap();
            directory.ended(0, &with_old);
        }
        cluster.hang_up();
        let until = Instant::now() + PATIENCE;
        while !directory.run(&kv).status.success() {
            assert!(Instant::now() < until, "no service after {step:?}");
        }
    }
    let until = Instant::now() + PATIENCE;
    while directory.run(&with_old).status.success() {
        assert!(Instant::now() < until, "the old authority is still trusted");
    }
}

/// Otherwise it looks as if the node used the new certificate, when another copy of its files was renewed.
#[test]
fn a_node_logs_the_validity_of_a_reloaded_certificate() {
    let directory = TestDir::new("read-again");
    let places = places(1);
    directory.ended(0, &["found", "old", "--at", &listed(&places)]);
    let cluster = Cluster::start(directory.0.join("old"), places);
    let kv = ["kv", "key", "value", "--config", "old/node-1.toml"];
    directory.ended(0, &kv);
    directory.ended(0, &["certs", "old", "--renew", "--days", "200"]);
    cluster.hang_up();
    cluster.until_logged(1, "the certificate is valid for 199 days");
}

/// The old authority has not been removed yet when the key of the new one leaks. A repetition without a leak must not make an
/// authority that no node knows.
#[test]
fn an_authority_is_replaced_again_when_its_key_leaks_during_the_exchange() {
    let directory = TestDir::new("authority-again");
    directory.ended(0, &["certs", "new", "--nodes", "1"]);
    let certs = |words: &[&str]| {
        let output = directory.run(&[&["certs", "new"], words].concat());
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{said}");
        said
    };
    let key = || fs::read(directory.0.join("new/ca.key")).unwrap();
    let replace = ["--replace", "ca"];
    assert!(!certs(&replace).contains("resuming"));
    let leaked = key();
    // The operator believes that the command was interrupted.
    let said = certs(&replace);
    assert!(
        said.contains("resuming") && said.contains("delete new/ca.key"),
        "{said}"
    );
    assert_eq!(key(), leaked);
    // A copy of the directory may have lost its access rights.
    let allow = |mode| {
        let mode = fs::Permissions::from_mode(mode);
        fs::set_permissions(directory.0.join("new/ca.key"), mode).unwrap();
    };
    allow(0o644);
    let said = directory.ended(2, &[&["certs", "new"], &replace[..]].concat());
    assert!(
        said.contains("chmod 600") && said.contains("delete new/ca.key"),
        "{said}"
    );
    assert_eq!(key(), leaked);
    allow(0o600);

    certs(&["--renew"]);
    let trusted = || fs::read_to_string(directory.0.join("new/ca.pem")).unwrap();
    let before = trusted();
    let said = directory.ended(2, &[&["certs", "new"], &replace[..]].concat());
    assert!(
        said.contains("new --renew`") && said.contains("delete new/ca.key"),
        "{said}"
    );
    assert_eq!((key(), trusted()), (leaked.clone(), before));

    fs::remove_file(directory.0.join("new/ca.key")).unwrap();
    let said = certs(&replace);
    assert!(
        said.contains("copied it before") && !said.contains("resuming"),
        "{said}"
    );
    assert_ne!(key(), leaked);
    certs(&["--renew"]);
    certs(&["--drop-old-ca"]);
    assert_eq!(trusted().matches("BEGIN CERTIFICATE").count(), 1);
}

/// Otherwise the second writes a list of revoked certificates without those of the first.
#[test]
fn commands_that_change_certificates_wait_for_each_other() {
    let directory = TestDir::new("certs-locked");
    directory.ended(0, &["certs", "new", "--nodes", "1"]);
    let held = File::open(directory.0.join("new")).unwrap();
    for words in [
        &["--replace", "client"][..],
        &["--replace", "ca"],
        &["--renew"],
        &["--drop-old-ca"],
    ] {
        held.lock().unwrap();
        let mut command = Command::new(crate::program());
        let command = command.args(["certs", "new"]).args(words);
        let command = command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut running = command.current_dir(&directory.0).spawn().unwrap();
        let id = running.id().to_string();
        let waits = |line: &str| line.contains("->") && line.split(' ').any(|word| word == id);
        let until = Instant::now() + PATIENCE;
        while !fs::read_to_string("/proc/locks")
            .unwrap()
            .lines()
            .any(waits)
        {
            assert!(Instant::now() < until, "{words:?} is not seen to wait");
            let ended = running.try_wait().unwrap();
            assert!(ended.is_none(), "{words:?} has not waited");
            thread::sleep(Duration::from_millis(5));
        }
        held.unlock().unwrap();
        assert!(running.wait().unwrap().success(), "{words:?}");
    }
}

/// After the last step all others would reject it.
#[test]
fn the_old_authority_stays_for_a_certificate_whose_key_is_elsewhere() {
    let directory = TestDir::new("certs-keyless");
    directory.ended(0, &["certs", "new", "--nodes", "2"]);
    directory.ended(0, &["certs", "new", "--replace", "ca"]);
    let (here, away) = (directory.0.join("new/node-2.key"), directory.0.join("away"));
    fs::rename(&here, &away).unwrap();
    let renew = ["certs", "new", "--renew"];
    let output = directory.run(&renew);
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{said}");
    assert!(said.contains("node-2.pem is not renewed"), "{said}");
    let last = ["certs", "new", "--drop-old-ca"];
    let said = directory.ended(2, &last);
    assert!(
        said.contains("node-2.pem") && said.contains("copy its key here"),
        "{said}"
    );

    // Its content is unknown: it is damaged, or a symlink to a disk that is not mounted.
    let certificate = directory.0.join("new/node-2.pem");
    let whole = fs::read_to_string(&certificate).unwrap();
    let mut lines = whole.lines().collect::<Vec<_>>();
    lines.remove(3);
    fs::write(&certificate, lines.join("\n")).unwrap();
    let said = directory.ended(2, &last);
    assert!(
        said.contains("node-2.pem") && said.contains("damaged"),
        "{said}"
    );
    fs::remove_file(&certificate).unwrap();
    symlink("unmounted/node-2.pem", &certificate).unwrap();
    let said = directory.ended(2, &last);
    assert!(said.contains("node-2.pem"), "{said}");
    fs::remove_file(&certificate).unwrap();
    fs::write(&certificate, whole).unwrap();

    fs::rename(&away, &here).unwrap();
    directory.ended(0, &renew);
    // With a certificate of the new authority it may be anywhere.
    fs::rename(&here, &away).unwrap();
    directory.ended(0, &last);
}

#[test]
fn an_invalid_certificate_file_does_not_block_other_renewals() {
    let directory = TestDir::new("certs-stray");
    directory.ended(0, &["certs", "new", "--nodes", "1"]);
    let file = |name: &str| directory.0.join("new").join(name);
    let renewed = |status| {
        let before = fs::read(file("node-1.pem")).unwrap();
        let said = directory.ended(status, &["certs", "new", "--renew"]);
        assert_ne!(fs::read(file("node-1.pem")).unwrap(), before);
        said
    };
    // As a Mac leaves them.
    for name in ["._client.pem", "._client.key"] {
        fs::write(file(name), b"\x00\x05\x16\x07\x00\x02").unwrap();
    }
    // A saved authority, and the certificate of another program.
    for kind in ["pem", "key"] {
        let saved = file(&format!("ca-old.{kind}"));
        fs::copy(file(&format!("ca.{kind}")), saved).unwrap();
    }
    fs::write(file("web.pem"), WEB).unwrap();
    fs::write(file("web.key"), "its own").unwrap();
    // As Windows exports it.
    let body: String = WEB.lines().filter(|line| !line.starts_with('-')).collect();
    let der = BASE64_STANDARD.decode(body).unwrap();
    fs::write(file("der.pem"), der).unwrap();
    fs::write(file("der.key"), "its own").unwrap();
    renewed(0);
    let [saved, used] = ["ca-old.pem", "ca.pem"].map(|name| fs::read(file(name)).unwrap());
    assert_eq!(saved, used);
    assert_eq!(fs::read_to_string(file("web.pem")).unwrap(), WEB);
    directory.ended(0, &["certs", "new", "--drop-old-ca"]);

    fs::write(file("client.pem"), "").unwrap();
    let said = renewed(2);
    assert!(said.contains("new/client.pem holds no"), "{said}");
}

#[test]
fn a_revoked_certificate_fails_the_check_and_the_start() {
    let directory = TestDir::new("own-revoked");
    directory.ended(0, &["found", "old", "--at", &listed(&places(1))]);
    let files = ["pem", "key"].map(|kind| directory.0.join(format!("old/node-1.{kind}")));
    let leaked = files.each_ref().map(|file| fs::read(file).unwrap());
    directory.ended(0, &["certs", "old", "--replace", "node-1"]);
    let file = directory.0.join("old/node-1.toml");
    let text = fs::read_to_string(&file).unwrap();
    let text = text.replace("[identity]\n", "[identity]\nrevoked = \"revoked.pem\"\n");
    fs::write(&file, text).unwrap();
    let check = ["node", "--config", "old/node-1.toml", "--check"];
    directory.ended(0, &check);
    for (file, content) in files.iter().zip(leaked) {
        fs::write(file, content).unwrap();
    }
    for command in [&check[..], &check[..3]] {
        let said = directory.ended(2, command);
        assert!(said.contains("has been revoked"), "{said}");
    }
}
