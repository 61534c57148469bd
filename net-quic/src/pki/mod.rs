//! Certificates: the cluster's authority, identities, revocation and the TLS configuration.
//!
//! Start with `identity`, which defines the names that a certificate carries, then read `tls`.

pub(crate) mod ca;
mod diagnosis;
pub(crate) mod expiry;
pub(crate) mod identity;
mod key_access;
pub(crate) mod pem_file;
pub(crate) mod revocation;
pub(crate) mod tls;
pub(crate) mod verify;
pub(crate) mod watcher;
