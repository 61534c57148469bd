//! Lists the certificates in a directory, and which of them can be renewed there.

use super::replace::certificates_in;
use crate::exit_status::{refusal, refused};
use net_quic::{Name, Role};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The certificates in a directory, excluding CA certificates and archived ones.
pub(super) struct Listing {
    /// Certificates whose key is next to them. Never empty.
    pub(super) with_keys: Vec<PathBuf>,
    /// Node, client and operator certificates whose key is elsewhere.
    pub(super) without_keys: Vec<PathBuf>,
}

impl Listing {
    /// # Errors
    /// A refusal if the directory cannot be read or holds no key.
    pub(super) fn of(directory: &Path) -> anyhow::Result<Self> {
        let (mut with_keys, mut without_keys) = (Vec::new(), Vec::new());
        for entry in fs::read_dir(directory).map_err(refused)? {
            let entry = entry.map_err(refused)?;
            let (file, name) = (entry.path(), entry.file_name());
            let name = name.to_string_lossy();
            // macOS leaves a `._client.pem` next to `client.pem` on foreign file systems.
            if !name.ends_with(".pem") || name.starts_with('.') || name == "ca.pem" {
                continue;
            }
            if name.ends_with(".old.pem") || name == "revoked.pem" {
                continue;
            }
            match (file.with_extension("key").exists(), is_leaf_certificate(&file)) {
                // A saved CA certificate, or another program's file.
                (_, Some(false)) | (false, None) => {}
                (true, _) => with_keys.push(file),
                (false, _) => without_keys.push(file),
            }
        }
        if with_keys.is_empty() {
            let directory = directory.display();
            return Err(refusal(format!(
                "{directory} holds no certificate with its key next to it"
            )));
        }
        with_keys.sort();
        without_keys.sort();
        Ok(Self { with_keys, without_keys })
    }
}

/// Whether a file starts with a node, client or operator certificate. An unreadable file is assumed
/// to. `None` if it holds no certificate.
fn is_leaf_certificate(file: &Path) -> Option<bool> {
    let Ok(chain) = certificates_in(file) else {
        return Some(true);
    };
    let certificate_name = Name::of(&chain.first()?[..].into());
    Some(certificate_name.is_ok_and(|certificate_name| certificate_name.role != Role::Authority))
}
