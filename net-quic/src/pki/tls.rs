//! TLS configuration. Quinn's convenience constructors are never used, because they request no
//! client certificate and enable early data.

use crate::error::NetError;
use crate::pki::identity::Identity;
use consensus_core::platform;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::{
    RootCertStore,
    client::{Resumption, WebPkiServerVerifier},
    crypto::{CryptoProvider, ring as provider},
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};
use rustls::{pki_types::UnixTime, time_provider::TimeProvider};
use std::sync::Arc;
use std::time::SystemTime;

/// The ALPN protocol of peers.
pub(crate) const PEER_ALPN: &[u8] = b"consensus/1";
/// The ALPN protocol of clients.
pub(crate) const CLIENT_ALPN: &[u8] = b"consensus-client/1";
/// The ALPN protocol of a node that asks whether its new certificate is accepted.
pub(crate) const PROBE_ALPN: &[u8] = b"consensus-probe/1";

/// TLS 1.3 cipher suites only. All are strong enough, so the cheapest comes first.
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    let mut provider = provider::default_provider();
    provider.cipher_suites = vec![
        provider::cipher_suite::TLS13_AES_128_GCM_SHA256,
        provider::cipher_suite::TLS13_AES_256_GCM_SHA384,
        provider::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    #[cfg(feature = "simulation")]
    crate::simulation::handshake::seed_tls(&mut provider);
    Arc::new(provider)
}

pub(crate) fn root_store(identity: &Identity) -> Result<Arc<RootCertStore>, NetError> {
    let mut roots = RootCertStore::empty();
    for authority in identity.trust() {
        roots.add(authority.clone()).map_err(tls_error)?;
    }
    Ok(Arc::new(roots))
}

fn tls_error(error: impl std::fmt::Display) -> NetError {
    NetError::Tls(error.to_string())
}

/// Verifies the certificates of those who dial `identity`.
pub(super) fn client_verifier(
    identity: &Identity,
) -> Result<Arc<dyn ClientCertVerifier>, NetError> {
    WebPkiClientVerifier::builder_with_provider(root_store(identity)?, crypto_provider())
        .with_crls(identity.revoked().to_vec())
        // During a CA rotation, one CA may have a CRL while the other has none.
        .allow_unknown_revocation_status()
        .build()
        .map_err(tls_error)
}

/// Verifies the certificates of the nodes that `identity` dials.
pub(super) fn server_verifier(identity: &Identity) -> Result<Arc<WebPkiServerVerifier>, NetError> {
    WebPkiServerVerifier::builder_with_provider(root_store(identity)?, crypto_provider())
        .with_crls(identity.revoked().to_vec())
        .allow_unknown_revocation_status()
        .build()
        .map_err(tls_error)
}

/// Server configuration. Every dialer must present a certificate of the cluster. Early data,
/// tickets and resumption are disabled: a resumed session restores the stored chain without
/// verifying it, which would bypass rotation and revocation.
pub(crate) fn server_config(identity: &Identity) -> Result<QuicServerConfig, NetError> {
    let mut config =
        rustls::ServerConfig::builder_with_details(crypto_provider(), Arc::new(WallClock))
            .with_protocol_versions(&[&TLS13])
            .map_err(tls_error)?
            .with_client_cert_verifier(client_verifier(identity)?)
            .with_single_cert(identity.chain().to_vec(), identity.key().clone_key())
            .map_err(tls_error)?;
    config.max_early_data_size = 0;
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.alpn_protocols = vec![PEER_ALPN.to_vec(), PROBE_ALPN.to_vec(), CLIENT_ALPN.to_vec()];
    QuicServerConfig::try_from(config).map_err(tls_error)
}

/// Client configuration.
pub(crate) fn client_config(
    identity: &Identity,
    alpn: &[u8],
) -> Result<QuicClientConfig, NetError> {
    let mut config =
        rustls::ClientConfig::builder_with_details(crypto_provider(), Arc::new(WallClock))
            .with_protocol_versions(&[&TLS13])
            .map_err(tls_error)?
            .with_webpki_verifier(server_verifier(identity)?)
            .with_client_auth_cert(identity.chain().to_vec(), identity.key().clone_key())
            .map_err(tls_error)?;
    config.enable_early_data = false;
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![alpn.to_vec()];
    QuicClientConfig::try_from(config).map_err(tls_error)
}

/// Gives rustls and quinn the same wall clock as the rest of the node.
#[derive(Debug)]
pub(crate) struct WallClock;

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now())
    }
}

impl quinn::TimeSource for WallClock {
    fn now(&self) -> SystemTime {
        platform::wall_clock()
    }
}

pub(super) fn now() -> UnixTime {
    let since_epoch = platform::wall_clock().duration_since(SystemTime::UNIX_EPOCH);
    UnixTime::since_unix_epoch(since_epoch.unwrap_or_default())
}
