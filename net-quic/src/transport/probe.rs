//! Asks a peer whether it accepts a certificate, before this node starts to use that certificate.
//!
//! A probe is a TLS handshake and nothing more. In TLS 1.3 the dialer completes its handshake
//! before the listener has verified the dialer's certificate, so the result is the way in which the
//! listener closes the connection: with a TLS alert, or at the application level.

use crate::pki::identity::dns_name;
use crate::pki::revocation::REVOKED_REASON;
use crate::transport::{close, shared::Shared};
use consensus_core::NodeId;
use quinn::{Connection, ConnectionError};
use rustls::AlertDescription;
use std::net::SocketAddr;
use tokio::time::timeout;

/// QUIC reports a TLS alert as this error code plus the alert's number (RFC 9001, section 4.8).
const CRYPTO_ERROR_BASE: u64 = 0x100;

/// The result of a probe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Accepted,
    /// With the reason.
    Rejected(String),
    /// The peer did not respond, or the handshake failed for another reason.
    Unknown,
}

/// Presents the certificate of `config` to `node`.
pub(crate) async fn present_certificate(
    shared: &Shared,
    config: quinn::ClientConfig,
    node: NodeId,
    address: SocketAddr,
) -> Verdict {
    let server_name = dns_name(shared.hello.cluster, node);
    let Ok(connecting) = shared.quinn.connect_with(config, address, &server_name) else {
        return Verdict::Unknown;
    };
    let close_future = async {
        match connecting.await {
            Ok(connection) => connection.closed().await,
            Err(error) => error,
        }
    };
    let close_result = timeout(shared.limits.handshake_deadline, close_future).await;
    close_result.map_or(Verdict::Unknown, |error| verdict_from_close(&error))
}

fn verdict_from_close(close_error: &ConnectionError) -> Verdict {
    match close_error {
        ConnectionError::ApplicationClosed(close) if close.reason == REVOKED_REASON.as_bytes() => {
            Verdict::Rejected(REVOKED_REASON.to_owned())
        }
        // A node closes the connection only after TLS has accepted the certificate.
        ConnectionError::ApplicationClosed(_) => Verdict::Accepted,
        ConnectionError::ConnectionClosed(close) => {
            let alert = u64::from(close.error_code).checked_sub(CRYPTO_ERROR_BASE);
            let alert = alert.and_then(|alert| u8::try_from(alert).ok());
            alert.map_or(Verdict::Unknown, |alert| Verdict::Rejected(explain_alert(alert.into())))
        }
        _ => Verdict::Unknown,
    }
}

fn explain_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it does not trust the issuer; add the CA to its trusted certificates".to_owned()
        }
        AlertDescription::CertificateExpired => {
            "the certificate is not valid by its clock; compare the clocks".to_owned()
        }
        AlertDescription::CertificateRevoked => REVOKED_REASON.to_owned(),
        alert => format!("TLS alert {alert:?}; see its log"),
    }
}

/// Responds to a probe whose certificate TLS has accepted.
pub(crate) fn respond(shared: &Shared, connection: &Connection) {
    match shared.check_revoked(connection) {
        Ok(()) => connection.close(close::CLOSED, b"the certificate is accepted"),
        Err(close_reason) => close_reason.close_connection(connection),
    }
}
