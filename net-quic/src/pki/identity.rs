//! Identities: the cluster and role that a certificate asserts, with its key and trust roots.

use crate::error::{NameError, NetError};
use crate::{
    atomic_rename,
    pki::{key_access, pem_file, revocation, verify},
};
use consensus_core::{ClusterId, NodeId, storage::install_file};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, PrivatePkcs1KeyDer,
    PrivatePkcs8KeyDer, PrivateSec1KeyDer,
};
use std::{
    fmt, fs, io,
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// What the holder of a certificate may do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// Act as this node towards its peers.
    Node(NodeId),
    /// Call the service.
    Client,
    /// Call the service, inspect nodes, and change emulated links.
    Operator,
    /// Issue certificates. Never used for connections.
    Authority,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node/{node}"),
            Self::Client => f.write_str("client"),
            Self::Operator => f.write_str("operator"),
            Self::Authority => f.write_str("authority"),
        }
    }
}

/// The identity that a certificate asserts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Name {
    /// The cluster.
    pub cluster: ClusterId,
    /// The role in that cluster.
    pub role: Role,
    /// When the certificate expires. For an [`Identity`], this is the earliest expiry of the
    /// certificate and its intermediate CAs.
    pub not_after: SystemTime,
}

impl Name {
    /// Parses the single subject alternative name `consensus://cluster/role`. SNI and the common
    /// name are ignored because they prove nothing.
    ///
    /// # Errors
    /// If the certificate has no such name, or more than one.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, NameError> {
        let (_, parsed_certificate) =
            X509Certificate::from_der(certificate).map_err(|_| NameError::Unparsable)?;
        let alt_names = match parsed_certificate.subject_alternative_name() {
            Ok(Some(alt_names)) => &alt_names.value.general_names[..],
            Ok(None) => &[],
            Err(_) => return Err(NameError::Unparsable),
        };
        let consensus_uris: Vec<&str> = alt_names
            .iter()
            .filter_map(|name| match name {
                GeneralName::URI(uri) => uri.strip_prefix("consensus://"),
                _ => None,
            })
            .collect();
        let [uri] = consensus_uris[..] else {
            return Err(NameError::NotOneName(consensus_uris.len()));
        };
        let (cluster, role) =
            parse_uri(uri).ok_or_else(|| NameError::Malformed(format!("consensus://{uri}")))?;
        Ok(Self { cluster, role, not_after: not_after_of(&parsed_certificate) })
    }
}

fn not_after_of(certificate: &X509Certificate<'_>) -> SystemTime {
    let seconds = u64::try_from(certificate.validity().not_after.timestamp());
    UNIX_EPOCH + Duration::from_secs(seconds.unwrap_or(0))
}

/// The earliest expiry of the leaf and its issuers in `chain`. The walk stops at the first
/// certificate issued by a CA in `trust`, as verification does. If an issuer appears twice because
/// it was renewed, the later expiry counts, since verifiers pick the valid certificate.
fn chain_expiry(chain: &[CertificateDer<'_>], trust: &[CertificateDer<'_>]) -> Option<SystemTime> {
    fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
        X509Certificate::from_der(der).ok().map(|(_, parsed)| parsed)
    }
    let trusted_cas: Vec<_> = trust.iter().filter_map(parse).collect();
    let leaf = parse(chain.first()?)?;
    let intermediates: Vec<_> = chain.iter().skip(1).filter_map(parse).collect();
    let mut unvisited_certificates: Vec<_> = intermediates.iter().collect();
    let (mut earliest_expiry, mut issuer) = (not_after_of(&leaf), leaf.issuer().as_raw());
    while !trusted_cas.iter().any(|candidate| candidate.subject().as_raw() == issuer) {
        // Visit each certificate only once: a root is its own issuer and would loop forever.
        let is_issuer = |candidate: &&X509Certificate<'_>| candidate.subject().as_raw() == issuer;
        let (issuers, non_issuers) =
            unvisited_certificates.into_iter().partition::<Vec<_>, _>(is_issuer);
        unvisited_certificates = non_issuers;
        let Some(issuer_certificate) =
            issuers.into_iter().max_by_key(|candidate| not_after_of(candidate))
        else {
            break;
        };
        earliest_expiry = earliest_expiry.min(not_after_of(issuer_certificate));
        issuer = issuer_certificate.issuer().as_raw();
    }
    Some(earliest_expiry)
}

/// Accepts exactly the format of [`identity_uri`], and no other spelling of the same identity.
fn parse_uri(text: &str) -> Option<(ClusterId, Role)> {
    let (cluster, role) = text.split_once('/')?;
    let cluster = ClusterId(u128::from_str_radix(cluster, 16).ok()?);
    let role = match role {
        "client" => Role::Client,
        "operator" => Role::Operator,
        "authority" => Role::Authority,
        _ => Role::Node(NodeId(role.strip_prefix("node/")?.parse().ok()?)),
    };
    (format!("consensus://{text}") == identity_uri(cluster, role)).then_some((cluster, role))
}

/// The URI in a certificate's subject alternative name.
pub(crate) fn identity_uri(cluster: ClusterId, role: Role) -> String {
    format!("consensus://{cluster}/{role}")
}

/// The server name to dial, so that TLS verifies the node ID and not only the CA. It never resolves
/// in DNS.
pub(crate) fn dns_name(cluster: ClusterId, node: NodeId) -> String {
    format!("n{node}.{cluster}.consensus.invalid")
}

/// A certificate chain with its private key and trusted CAs.
pub struct Identity {
    name: Name,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    trust: Vec<CertificateDer<'static>>,
    crls: Vec<CertificateRevocationListDer<'static>>,
    /// The directory from which a node that starts with this identity loads its renewals.
    pub(crate) renewed_in: Option<Box<crate::ClusterDir>>,
}

// Not derived: a key must never reach a log.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("name", &self.name)
            .field("trusted", &self.trust.len())
            .field("revoked", &self.crls.len())
            .finish_non_exhaustive()
    }
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        Self {
            name: self.name,
            chain: self.chain.clone(),
            key: self.key.clone_key(),
            trust: self.trust.clone(),
            crls: self.crls.clone(),
            renewed_in: self.renewed_in.clone(),
        }
    }
}

impl Identity {
    /// Builds an identity. `trust` may hold several CAs, such as the old and the new one during a
    /// rotation.
    ///
    /// # Errors
    /// If the first certificate of `chain` asserts no identity.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        trust: Vec<CertificateDer<'static>>,
    ) -> Result<Self, NetError> {
        let leaf = chain.first().ok_or(NameError::Unparsable)?;
        let identity = Self {
            name: Name::of(leaf)?,
            chain,
            key,
            trust: Vec::new(),
            crls: Vec::new(),
            renewed_in: None,
        };
        Ok(identity.trusting(trust))
    }

    /// Reads PEM files. `trust_file` may hold several certificates.
    ///
    /// # Errors
    /// If a file cannot be read completely or has unexpected content, or the key is accessible to
    /// other users. A key that root owns may be readable by a group, as in a mounted Kubernetes
    /// Secret. Also if the certificate does not match the key or fails [`verify`](Self::verify).
    pub fn load(
        certificate_file: &Path,
        key_file: &Path,
        trust_file: &Path,
    ) -> Result<Self, NetError> {
        let (chain, authorities) =
            (read_certificates(certificate_file)?, read_certificates(trust_file)?);
        let identity = Self::new(chain, read_private_key(key_file)?, authorities);
        let identity = identity.map_err(|error| match error {
            NetError::NotOurs(source) => NetError::NotOurs(NameError::InFile {
                file: certificate_file.to_owned(),
                source: Box::new(source),
            }),
            error => error,
        })?;
        let files = verify::IdentityFiles {
            certificate: certificate_file,
            key: key_file,
            trust: trust_file,
        };
        verify::check_loaded(&identity, &files)?;
        Ok(identity)
    }

    /// Verifies the certificate as a peer with the same CAs and revocation lists would: as a
    /// client's and, for a node, also as a server's under the node's DNS name.
    ///
    /// # Errors
    /// If such a peer would currently reject the certificate.
    pub fn verify(&self) -> Result<(), NetError> {
        verify::check_identity(self)
    }

    /// Every error that prevents [`load`](Self::load) from loading these files. Empty if it
    /// succeeds.
    #[must_use]
    pub fn problems(certificate_file: &Path, key_file: &Path, trust_file: &Path) -> Vec<NetError> {
        let possible_errors = [
            read_certificates(certificate_file).err(),
            read_private_key(key_file).err(),
            read_certificates(trust_file).err(),
        ];
        let read_errors: Vec<_> = possible_errors.into_iter().flatten().collect();
        if read_errors.is_empty() {
            return Self::load(certificate_file, key_file, trust_file).err().into_iter().collect();
        }
        read_errors
    }

    /// Makes this identity reject the certificates revoked by the CRLs in a PEM file.
    ///
    /// # Errors
    /// If the file cannot be read, holds no CRL, or holds a CRL with which handshakes would fail.
    pub fn with_crl_file(self, file: &Path) -> Result<Self, NetError> {
        let crls = revocation::read_crls(file, &self)?;
        Ok(self.revoking(crls))
    }

    /// Writes the certificate and the key as PEM, the key with mode 0600. If both paths refer to
    /// the same file, it receives both.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn save(&self, certificate_file: &Path, key_file: &Path) -> Result<(), NetError> {
        let mut chain_pem = String::new();
        for der in &self.chain {
            chain_pem.push_str(&encode_pem("CERTIFICATE", der));
        }
        let label = match &self.key {
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        let key_pem = encode_pem(label, self.key.secret_der());
        if !is_same_file(certificate_file, key_file) {
            write_atomically(certificate_file, &chain_pem, 0o644)?;
            // Check again: a symlink that was dangling may resolve now that the certificate exists.
            if !is_same_file(certificate_file, key_file) {
                return write_atomically(key_file, &key_pem, 0o600);
            }
        }
        write_atomically(key_file, &(chain_pem + &key_pem), 0o600)
    }

    /// The identity that the certificate asserts.
    #[must_use]
    pub const fn name(&self) -> Name {
        self.name
    }

    /// The certificate, followed by its issuers.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// The private key.
    #[must_use]
    pub const fn key(&self) -> &PrivateKeyDer<'static> {
        &self.key
    }

    /// The trusted CAs.
    #[must_use]
    pub fn trust(&self) -> &[CertificateDer<'static>] {
        &self.trust
    }

    /// Replaces the trusted CAs.
    #[must_use]
    pub fn trusting(mut self, trust: Vec<CertificateDer<'static>>) -> Self {
        if let Some(expiry) = chain_expiry(&self.chain, &trust) {
            self.name.not_after = expiry;
        }
        self.trust = trust;
        self
    }

    /// The certificate revocation lists (CRLs).
    #[must_use]
    pub fn revoked(&self) -> &[CertificateRevocationListDer<'static>] {
        &self.crls
    }

    /// Makes this identity reject the certificates revoked by these CRLs. Each CRL must be signed
    /// by a trusted CA and applies to that CA's certificates. Serial numbers of 8 bytes or more
    /// also match certificates of other CAs, so that a new CA can revoke certificates that the old
    /// one issued.
    #[must_use]
    pub fn revoking(mut self, crls: Vec<CertificateRevocationListDer<'static>>) -> Self {
        self.crls = crls;
        self
    }
}

/// Reads all certificates in a PEM file. Fails if there is none.
pub(crate) fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, NetError> {
    let blocks = pem_file::read_matching_blocks(file, pem_file::CERTIFICATE_LABELS, "certificate")?;
    let certificates =
        blocks.into_iter().map(|(line, der)| match X509Certificate::from_der(&der) {
            Ok(([], _)) => Ok(der.into()),
            _ => Err(pem_file::error_at_line(file, line, "this is not a certificate")),
        });
    certificates.collect()
}

/// Reads the private key in a PEM file, in any format that OpenSSL writes. The file must not be
/// accessible to other users.
pub(crate) fn read_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, NetError> {
    let metadata = fs::metadata(file).map_err(|source| pem_file::read_error(file, source))?;
    let mode = metadata.permissions().mode() & 0o7777;
    if !key_access::is_private(&metadata) {
        let file = file.to_owned();
        return Err(NetError::KeyExposed { file, mode });
    }
    let missing_key_error = || NetError::Pem { file: file.to_owned(), what: "private key" };
    let blocks = match pem_file::read(file)? {
        pem_file::Content::Der(der) => {
            return PrivateKeyDer::try_from(der).map_err(|_| missing_key_error());
        }
        pem_file::Content::Blocks(blocks) => blocks,
    };
    let keys = blocks.into_iter().filter(|block| block.label.ends_with("PRIVATE KEY"));
    let keys: Vec<_> = keys.collect();
    let reject = |line, problem| Err(pem_file::error_at_line(file, line, problem));
    match &keys[..] {
        [] => Err(missing_key_error()),
        [key] if key.is_encrypted => reject(
            key.line,
            "the private key is encrypted, and a node cannot prompt for a password: decrypt it \
             with `openssl pkey -in OLD -out NEW`, and make it readable only by its owner",
        ),
        [key] => match &key.label[..] {
            "PRIVATE KEY" => Ok(PrivatePkcs8KeyDer::from(key.der.clone()).into()),
            "EC PRIVATE KEY" => Ok(PrivateSec1KeyDer::from(key.der.clone()).into()),
            "RSA PRIVATE KEY" => Ok(PrivatePkcs1KeyDer::from(key.der.clone()).into()),
            _ => reject(
                key.line,
                "the private key has an unsupported format: write it as `PRIVATE KEY` (PKCS#8)",
            ),
        },
        [_, second_key, ..] => reject(second_key.line, "a second private key: which one is meant?"),
    }
}

/// Whether `mode` grants any permission to group or others.
const fn is_exposed(mode: u32) -> bool {
    mode & 0o077 != 0
}

/// Fails if a key file that was created owner-only has a wider `actual_mode`. FAT, and Windows
/// drives in WSL, silently give all files the same mode.
fn check_mode_preserved(actual_mode: u32) -> io::Result<()> {
    if is_exposed(actual_mode) {
        return Err(io::Error::other(format!(
            "its file system does not support permissions, so others could read it (mode {:o}): \
             choose a directory on another file system",
            actual_mode & 0o7777
        )));
    }
    Ok(())
}

/// Whether two paths refer to the same file.
fn is_same_file(first: &Path, second: &Path) -> bool {
    match (fs::canonicalize(first), fs::canonicalize(second)) {
        (Ok(first), Ok(second)) => first == second,
        _ => first == second,
    }
}

/// Replaces a file atomically: a concurrent reader sees either the old or the new content, and a
/// key is never readable by others in between. The old file's owner is preserved if this process
/// may change ownership, so that a node running as another user can read a file that root renewed.
pub(crate) fn write_atomically(file: &Path, text: &str, mode: u32) -> Result<(), NetError> {
    // Write through a symlink instead of replacing it.
    let target = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    let temp_path = atomic_rename::temporary_path(&target);
    let old_metadata = fs::metadata(&target).ok();
    let try_write = || {
        let mut options = fs::OpenOptions::new();
        let temp_file = options.write(true).create_new(true).mode(mode).open(&temp_path)?;
        let is_group_preserved = old_metadata
            .as_ref()
            .is_none_or(|old_metadata| fchown(&temp_file, None, Some(old_metadata.gid())).is_ok());
        // If the group could not be preserved, do not pass its permissions on to another group.
        let is_world_accessible = mode & 0o007 != 0;
        let mode = if is_group_preserved || is_world_accessible { mode } else { mode & 0o700 };
        // Set the mode explicitly, because the umask applied at creation.
        temp_file.set_permissions(fs::Permissions::from_mode(mode))?;
        if !is_exposed(mode) {
            check_mode_preserved(temp_file.metadata()?.permissions().mode())?;
        }
        if let Some(old_metadata) = &old_metadata {
            let _ = fchown(&temp_file, Some(old_metadata.uid()), None);
        }
        install_file(temp_file, &temp_path, &target, text.as_bytes())
    };
    try_write().map_err(|source| {
        let _ = fs::remove_file(&temp_path);
        NetError::File { what: "write", file: file.to_owned(), source }
    })
}

/// Encodes `der` as PEM.
pub(crate) fn encode_pem(label: &str, der: &[u8]) -> String {
    pem::encode(&pem::Pem::new(label, der))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, Issuer, KeyPair, SanType};

    #[test]
    fn a_key_is_not_written_where_others_could_read_it() {
        assert!(check_mode_preserved(0o100_600).is_ok());
        for (mode, expected) in [(0o100_755, "mode 755"), (0o100_640, "mode 640")] {
            let error = check_mode_preserved(mode).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    fn certificate(name: &str, issuer: &str, expiry_year: i32) -> CertificateDer<'static> {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        let mut issuer_params = params.clone();
        params.distinguished_name.push(DnType::CommonName, name);
        issuer_params.distinguished_name.push(DnType::CommonName, issuer);
        params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
        let name = identity_uri(ClusterId(7), Role::Client).try_into().unwrap();
        params.subject_alt_names = vec![SanType::URI(name)];
        let signed_certificate = params.signed_by(&key, &Issuer::from_params(&issuer_params, &key));
        signed_certificate.unwrap().into()
    }

    /// The operator has to renew an expiring intermediate CA too.
    #[test]
    fn identity_expires_with_the_earliest_certificate_that_peers_verify() {
        let [root, other_root] = ["root", "other"].map(|name| certificate(name, name, 2099));
        let leaf = certificate("client", "between", 2060);
        // A renewal may leave the old certificate in the file.
        let [old_intermediate, renewed_intermediate] =
            [2020, 2050].map(|year| certificate("between", "root", year));
        let expiry_of = |candidate| Name::of(candidate).unwrap().not_after;
        let chain =
            vec![leaf.clone(), old_intermediate, renewed_intermediate.clone(), root.clone()];
        let expiry_when_trusting = |trusted_ca: &CertificateDer<'static>| {
            let key = PrivatePkcs8KeyDer::from(Vec::new()).into();
            let identity = Identity::new(chain.clone(), key, vec![trusted_ca.clone()]);
            identity.unwrap().name().not_after
        };
        assert_eq!(expiry_when_trusting(&root), expiry_of(&renewed_intermediate));
        assert_eq!(expiry_when_trusting(&other_root), expiry_of(&renewed_intermediate));
        // Verifiers ignore the rest of the chain once they reach a trusted CA.
        assert_eq!(expiry_when_trusting(&renewed_intermediate), expiry_of(&leaf));
    }
}
