//! Translates the errors of the TLS library into a cause and a remedy.

use rustls::{CertRevocationListError, CertificateError, Error, ExtendedKeyPurpose};
use x509_parser::{
    der_parser::Oid,
    objects::{oid_registry, oid2sn},
    prelude::FromDer as _,
};

/// The key types that the crypto provider can sign and verify with.
pub(super) const SUPPORTED_KEYS: &str =
    "ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// Explains why verification of a certificate chain failed.
pub(super) fn explain_certificate_error(error: &Error) -> String {
    use CertificateError as E;
    let error = match error {
        Error::InvalidCertificate(error) => error,
        Error::InvalidCertRevocationList(error) => {
            return format!("its CA's revocation list is unusable: {}", explain_crl_error(error));
        }
        error => return error.to_string(),
    };
    let text = match error {
        E::NotValidForNameContext { expected, .. } => {
            return format!(
                "it lacks the DNS name {}, which peers and clients verify: issue it with that name",
                expected.to_str()
            );
        }
        E::InvalidPurposeContext { required, .. } => {
            let usage = match required {
                ExtendedKeyPurpose::ServerAuth => "serverAuth",
                _ => "clientAuth",
            };
            return format!(
                "it or an intermediate CA lacks the extended key usage {usage}: issue it with that \
                 usage"
            );
        }
        E::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: algorithm_id, ..
        }
        | E::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id: algorithm_id,
            ..
        } => {
            return format!(
                "it or an intermediate CA {}",
                explain_unsupported_signature(algorithm_id)
            );
        }
        E::Revoked => "it has been revoked: issue a new key and certificate",
        E::Expired | E::ExpiredContext { .. } => {
            "it or an intermediate CA has expired: renew the expired certificate"
        }
        E::NotValidYet | E::NotValidYetContext { .. } => {
            "it or an intermediate CA is not valid yet: check this machine's clock"
        }
        // rustls passes these errors of `webpki` through without a variant of its own.
        E::Other(other) => match format!("{:?}", other.0).as_str() {
            "NameConstraintViolation" => {
                "a name constraint of its CA excludes it: the CA must permit the DNS domain \
                 consensus.invalid, and must not constrain URIs or directory names, which the TLS \
                 library does not support"
            }
            "CaUsedAsEndEntity" => {
                "it is a CA certificate: issue it with basicConstraints=CA:false"
            }
            "EndEntityUsedAsCa" => {
                "its issuer is not a CA: issue the intermediate with basicConstraints=CA:true"
            }
            "PathLenConstraintViolated" => {
                "its chain is longer than a CA's pathlen allows: use fewer intermediate CAs"
            }
            "UnsupportedCriticalExtension" => {
                "it or an intermediate CA has an unsupported critical extension: issue it without \
                 that extension"
            }
            other => return format!("the TLS library rejects it ({other}): issue it again"),
        },
        error => return format!("the TLS library rejects it ({error}): issue it again"),
    };
    text.to_owned()
}

/// Explains why a certificate revocation list cannot be used.
pub(super) fn explain_crl_error(error: &CertRevocationListError) -> String {
    use CertRevocationListError as E;
    let text = match error {
        E::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: algorithm_id, ..
        }
        | E::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id: algorithm_id,
            ..
        } => return format!("the list {}", explain_unsupported_signature(algorithm_id)),
        E::BadSignature => {
            "the list's signature does not verify with the key of the CA that it names: have that \
             CA sign it again, with SHA-256 or SHA-384"
        }
        E::IssuerInvalidForCrl => {
            "the CA that signed the list lacks the key usage cRLSign: issue the CA with that usage"
        }
        // A version 1 list has no version field, and so fails to parse.
        E::ParseError | E::UnsupportedCrlVersion => {
            "the list must be an X.509 version 2 CRL with extensions and a next update: for \
             `openssl ca -gencrl`, set `crlnumber` in its configuration"
        }
        E::UnsupportedDeltaCrl | E::UnsupportedIndirectCrl => {
            "delta and indirect CRLs are not supported: use the CA's complete list"
        }
        error => return format!("the TLS library rejects the list ({error:?}): issue it again"),
    };
    text.to_owned()
}

/// `algorithm_id` is the content of an X.509 `AlgorithmIdentifier`, which starts with the algorithm's OID.
fn explain_unsupported_signature(algorithm_id: &[u8]) -> String {
    let algorithm_name = match Oid::from_der(algorithm_id) {
        Ok((_, oid)) => oid2sn(&oid, oid_registry()).map_or_else(|_| oid.to_string(), Into::into),
        Err(_) => "an unknown algorithm".to_owned(),
    };
    format!(
        "is signed with {algorithm_name}, and that signature algorithm is not supported for the CA's key: \
         sign with SHA-256 or SHA-384 and a key of type {SUPPORTED_KEYS}"
    )
}
