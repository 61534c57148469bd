//! Verifies an identity by the rules that peers apply. The operator then gets an error that names
//! the cause, instead of rejected connections.

use crate::error::{NameError, NetError};
use crate::pki::identity::{Identity, Role, dns_name};
use crate::pki::{diagnosis, revocation::RevokedCertificates, tls};
use rustls::{
    CertificateError, Error, InconsistentKeys,
    client::{danger::ServerCertVerifier as _, verify_server_name},
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
    sign::CertifiedKey,
};
use std::{
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};
use x509_parser::{
    prelude::{ASN1Time, FromDer as _, X509Certificate},
    public_key::PublicKey,
};

/// The smallest RSA modulus whose signatures the crypto provider verifies.
const RSA_BITS_MIN: usize = 2048;

/// The files that an identity was loaded from.
pub(crate) struct IdentityFiles<'a> {
    pub(crate) certificate: &'a Path,
    pub(crate) key: &'a Path,
    pub(crate) trust: &'a Path,
}

/// Verifies an identity that was just read from `files`.
///
/// # Errors
/// If no node would currently accept the identity.
pub(crate) fn check_loaded(identity: &Identity, files: &IdentityFiles<'_>) -> Result<(), NetError> {
    let leaf = identity.chain().first().ok_or(NameError::Unparsable)?;
    let unusable_error = |problem| NetError::UnusableCertificate {
        file: Some(files.certificate.to_owned()),
        problem,
    };
    let key = identity.key().clone_key();
    let key = tls::crypto_provider().key_provider.load_private_key(key);
    let key = key.map_err(|_| {
        NetError::Tls(format!(
            "{}: the private key is damaged or of an unsupported type: use {}",
            files.key.display(),
            diagnosis::SUPPORTED_KEYS
        ))
    })?;
    match CertifiedKey::new(identity.chain().to_vec(), key).keys_match() {
        // Some key types do not support this check.
        Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => {}
        Err(Error::InconsistentKeys(_)) => {
            return Err(NetError::OtherKey {
                file: files.certificate.to_owned(),
                key: files.key.to_owned(),
            });
        }
        Err(error) => return Err(unusable_error(diagnosis::explain_certificate_error(&error))),
    }
    check_validity_period(leaf, files.certificate)?;
    match find_rejection(identity)? {
        None => Ok(()),
        Some(Rejection::Other(problem)) => Err(unusable_error(problem)),
        Some(Rejection::UnknownIssuer) => Err(NetError::Unsigned {
            file: files.certificate.to_owned(),
            trust: files.trust.to_owned(),
        }),
    }
}

/// Implements [`Identity::verify`].
pub(crate) fn check_identity(identity: &Identity) -> Result<(), NetError> {
    let problem = match find_rejection(identity)? {
        None => return Ok(()),
        Some(Rejection::Other(problem)) => problem,
        Some(Rejection::UnknownIssuer) => {
            "no trusted CA has signed it: add its CA, or its intermediate CAs".to_owned()
        }
    };
    let file = None;
    Err(NetError::UnusableCertificate { file, problem })
}

/// Verifies the identity that a reload puts in place of `current_identity`.
///
/// # Errors
/// If `new_identity` has another certificate, and peers would reject that certificate.
pub(crate) fn check_replacement(
    current_identity: &Identity,
    new_identity: &Identity,
) -> Result<(), NetError> {
    // New CAs and revocation lists must apply even if the certificate in use has stopped working.
    if new_identity.chain() == current_identity.chain() {
        return Ok(());
    }
    match find_rejection(new_identity)? {
        // A program may give an identity the CAs of its peers only, without its own issuer.
        None | Some(Rejection::UnknownIssuer) => Ok(()),
        Some(Rejection::Other(problem)) => {
            let file = None;
            Err(NetError::UnusableCertificate { file, problem })
        }
    }
}

/// Why a peer rejects a certificate.
enum Rejection {
    UnknownIssuer,
    /// With the cause and the remedy.
    Other(String),
}

/// Runs the verifiers of the handshake, as a peer with the same CAs and revocation lists would.
///
/// # Errors
/// If the CAs or the revocation lists cannot be used.
fn find_rejection(identity: &Identity) -> Result<Option<Rejection>, NetError> {
    let [leaf, intermediates @ ..] = identity.chain() else {
        return Err(NameError::Unparsable.into());
    };
    let (certificate_info, now) = (identity.name(), tls::now());
    let mut verify_results = Vec::new();
    // TLS consults only one list per issuer, whereas nodes apply them all.
    if RevokedCertificates::from_crls(identity.revoked())?.contains_any(identity.chain()) {
        verify_results.push(Err(CertificateError::Revoked.into()));
    }
    let client_result =
        tls::client_verifier(identity)?.verify_client_cert(leaf, intermediates, now);
    verify_results.push(client_result.map(drop));
    if let Role::Node(node) = certificate_info.role {
        let server_name = ServerName::try_from(dns_name(certificate_info.cluster, node));
        let server_name = server_name.map_err(|error| NetError::Tls(error.to_string()))?;
        let verifier = tls::server_verifier(identity)?;
        let server_result =
            verifier.verify_server_cert(leaf, intermediates, &server_name, &[], now);
        verify_results.push(server_result.map(drop));
        // The verifier checks the name only once it has found the issuer.
        let parsed = ParsedCertificate::try_from(leaf);
        verify_results.push(parsed.and_then(|parsed| verify_server_name(&parsed, &server_name)));
    }
    let mut rejection = None;
    for error in verify_results.into_iter().filter_map(Result::err) {
        let problem = match error {
            Error::InvalidCertificate(CertificateError::BadSignature)
                if has_short_rsa_key(identity) =>
            {
                let supported_keys = diagnosis::SUPPORTED_KEYS;
                format!(
                    "the RSA key of its CA is too short: use a CA with a key of type {supported_keys}"
                )
            }
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => {
                rejection = Some(Rejection::UnknownIssuer);
                continue;
            }
            error => diagnosis::explain_certificate_error(&error),
        };
        return Ok(Some(Rejection::Other(problem)));
    }
    Ok(rejection)
}

/// The crypto provider reports a valid signature by such a key as a bad signature.
fn has_short_rsa_key(identity: &Identity) -> bool {
    let mut certificates = identity.chain().iter().chain(identity.trust());
    certificates.any(|der| {
        X509Certificate::from_der(der).is_ok_and(|(_, certificate)| {
            let key = certificate.public_key().parsed();
            matches!(key, Ok(PublicKey::RSA(key)) if key.key_size() < RSA_BITS_MIN)
        })
    })
}

/// Checks that the current time is within the certificate's validity period.
fn check_validity_period(certificate: &CertificateDer<'_>, file: &Path) -> Result<(), NetError> {
    let parsed = X509Certificate::from_der(certificate);
    let (_, parsed) = parsed.map_err(|_| NameError::Unparsable)?;
    let validity = parsed.validity();
    let now = ASN1Time::from_timestamp(tls::now().as_secs().try_into().unwrap_or(i64::MAX));
    let now = now.unwrap_or(validity.not_after);
    if validity.is_valid_at(now) {
        return Ok(());
    }
    Err(NetError::NotValidNow {
        file: file.to_owned(),
        from: format_asn1_time(validity.not_before),
        until: format_asn1_time(validity.not_after),
        now: format_asn1_time(now),
    })
}

/// Formats the date of `time`.
pub(crate) fn format_date(time: SystemTime) -> String {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = i64::try_from(since_epoch.as_secs()).unwrap_or(0);
    ASN1Time::from_timestamp(seconds).map_or_else(|_| format!("second {seconds}"), format_asn1_date)
}

/// Formats a time to the minute, to tell apart times on the same day: 2026-12-31 18:10 UTC.
fn format_asn1_time(time: ASN1Time) -> String {
    let time = time.to_datetime();
    let (hour, minute) = (time.hour(), time.minute());
    format!("{} {hour:02}:{minute:02} UTC", time.date())
}

/// Formats a date as 2026-12-31.
fn format_asn1_date(time: ASN1Time) -> String {
    time.to_datetime().date().to_string()
}
