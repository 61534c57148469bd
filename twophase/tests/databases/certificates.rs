//! Certificates for the TLS tests, in a server's directory.

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use std::{
    fs,
    net::TcpListener,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
};

/// Writes `ca.pem`, an unrelated `other-ca.pem`, and two certificates with their keys:
/// `server.pem` is valid for 127.0.0.1 and not for `localhost`, and `client.pem` for the role
/// `bank`.
pub(crate) fn write(dir: &Path) {
    let owner = fs::metadata(dir).unwrap().uid();
    let write_file = |name: &str, pem: String| {
        let path = dir.join(name);
        fs::write(&path, pem).unwrap();
        // PostgreSQL rejects a key that others can read.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&path, Some(owner), None).unwrap();
    };
    let params_for = |name: &str| {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let [ca, _] = ["ca", "other-ca"].map(|name| {
        let mut params = params_for(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        write_file(&format!("{name}.pem"), ca.pem());
        ca
    });
    for (file_stem, common_name) in [("server", "127.0.0.1"), ("client", "bank")] {
        let key = KeyPair::generate().unwrap();
        let certificate = params_for(common_name).signed_by(&key, &ca).unwrap();
        write_file(&format!("{file_stem}.pem"), certificate.pem());
        write_file(&format!("{file_stem}.key"), key.serialize_pem());
    }
}

/// Replaces the server's certificate with a self-signed one for 127.0.0.1 that is marked as a CA, as
/// those of `openssl req -x509` are.
pub(crate) fn self_sign(dir: &Path, adjust_params: fn(&mut CertificateParams)) {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "localhost");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    adjust_params(&mut params);
    let key = KeyPair::generate().unwrap();
    fs::write(dir.join("server.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.join("server.key"), key.serialize_pem()).unwrap();
}

/// Replaces the CA, and issues X.509 version 1 certificates to the server and the client. `rcgen`
/// cannot create these, but `openssl ca` of OpenSSL 3.0 does.
pub(crate) fn use_version_1(dir: &Path) {
    fs::write(dir.join("ca.pem"), include_str!("version-1/ca.pem")).unwrap();
    for name in ["server", "client"] {
        fs::write(dir.join(format!("{name}.pem")), include_str!("version-1/leaf.pem")).unwrap();
        fs::write(dir.join(format!("{name}.key")), include_str!("version-1/leaf.key")).unwrap();
    }
}

/// A free TCP port on loopback, outside the range that the system assigns to connections.
pub(crate) fn free_port() -> u16 {
    loop {
        let address = net_quic::processes::free_addresses(1)[0];
        if TcpListener::bind(address).is_ok() {
            return address.port();
        }
    }
}
