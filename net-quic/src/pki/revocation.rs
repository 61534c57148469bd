//! Certificate revocation lists (CRLs).

use crate::error::NetError;
use crate::pki::{diagnosis, identity::Identity, pem_file, tls};
use rustls::{
    CertRevocationListError,
    client::{VerifierBuilderError, WebPkiServerVerifier},
    pki_types::{CertificateDer, CertificateRevocationListDer},
};
use std::{collections::BTreeSet, path::Path, sync::Arc};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate, X509Name};

/// The close reason sent to the peer.
pub(crate) const REVOKED_REASON: &str = "the certificate was revoked";

/// Minimum length of a random serial number. Shorter ones are assumed to be sequential, so other
/// CAs may have issued them too.
const RANDOM_SERIAL_BYTES_MIN: usize = 8;

/// Revoked certificates.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct RevokedCertificates(
    BTreeSet<CertificateKey>,
    /// The CRLs that revoke them.
    pub(crate) Vec<CertificateRevocationListDer<'static>>,
);

impl RevokedCertificates {
    /// Parses CRLs without checking their signatures, which TLS does at each handshake. For each
    /// certificate, TLS consults only the first CRL of its issuer.
    ///
    /// # Errors
    /// If a CRL cannot be parsed.
    pub(crate) fn from_crls(
        crls: &[CertificateRevocationListDer<'static>],
    ) -> Result<Self, NetError> {
        let mut revoked_keys = BTreeSet::new();
        for crl in crls {
            let (_, crl) = CertificateRevocationList::from_der(crl).map_err(|error| {
                NetError::Tls(format!("a list of revoked certificates: {error}"))
            })?;
            let revoked_entries = crl.iter_revoked_certificates();
            revoked_keys.extend(
                revoked_entries.map(|entry| certificate_key(entry.raw_serial(), crl.issuer())),
            );
        }
        Ok(Self(revoked_keys, crls.to_vec()))
    }

    /// Whether any of these certificates is revoked. Unparsable certificates count as not revoked.
    pub(crate) fn contains_any(&self, certificates: &[CertificateDer<'_>]) -> bool {
        certificates.iter().any(|certificate| {
            X509Certificate::from_der(certificate).is_ok_and(|(_, parsed)| {
                self.0.contains(&certificate_key(parsed.raw_serial(), parsed.issuer()))
            })
        })
    }
}

/// Identifies a certificate by serial number and, if the serial is sequential, by issuer name. A
/// random serial is unique by itself, which lets a new CA's CRL revoke certificates of the previous
/// CA.
type CertificateKey = (Vec<u8>, Vec<u8>);

fn certificate_key(serial: &[u8], issuer: &X509Name<'_>) -> CertificateKey {
    // An encoder may add leading zeros.
    let leading_zeros = serial.iter().take_while(|byte| **byte == 0).count();
    let serial_number = serial[leading_zeros..].to_vec();
    let issuer = match serial_number.len() < RANDOM_SERIAL_BYTES_MIN {
        true => issuer.as_raw().to_vec(),
        false => Vec::new(),
    };
    (serial_number, issuer)
}

/// Reads all CRLs in a PEM file, for use by `identity`.
///
/// # Errors
/// If there is none, or one would prevent a start or make handshakes fail.
pub(crate) fn read_crls(
    file: &Path,
    identity: &Identity,
) -> Result<Vec<CertificateRevocationListDer<'static>>, NetError> {
    let roots = tls::root_store(identity)?;
    let mut crls = Vec::new();
    for (line, der) in
        pem_file::read_matching_blocks(file, pem_file::CRL_LABELS, "list of revoked certificates")?
    {
        let der = CertificateRevocationListDer::from(der);
        let Ok(([], parsed_crl)) = CertificateRevocationList::from_der(&der) else {
            let problem = "this is not a list of revoked certificates";
            return Err(pem_file::error_at_line(file, line, problem));
        };
        // The TLS library has its own, stricter parser.
        let builder =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), tls::crypto_provider());
        let check_result = match builder.with_crls([der.clone()]).build() {
            Err(VerifierBuilderError::InvalidCrl(error)) => Err(error),
            _ => check_issuer(&parsed_crl, identity),
        };
        check_result.map_err(|error| {
            pem_file::error_at_line(file, line, diagnosis::explain_crl_error(&error))
        })?;
        crls.push(der);
    }
    Ok(crls)
}

/// Checks the CRL against its issuer, as TLS does in each handshake with a certificate of that
/// issuer. A CRL of an unknown issuer passes: it may be left over from a CA that was replaced.
fn check_issuer(
    crl: &CertificateRevocationList<'_>,
    identity: &Identity,
) -> Result<(), CertRevocationListError> {
    let algorithms = tls::crypto_provider().signature_verification_algorithms.all;
    let (signed_bytes, signature) = (crl.tbs_cert_list.as_ref(), &crl.signature_value.data);
    let mut result = Ok(());
    for der in identity.trust().iter().chain(identity.chain().iter().skip(1)) {
        let Ok((_, issuer)) = X509Certificate::from_der(der) else {
            continue;
        };
        if issuer.subject().as_raw() != crl.issuer().as_raw() {
            continue;
        }
        let key = &issuer.public_key().subject_public_key.data;
        let mut algorithms = algorithms.iter();
        // TLS ignores the key usage of a trust anchor.
        let may_sign = identity.trust().contains(der)
            || !matches!(issuer.key_usage(), Ok(Some(usage)) if !usage.value.crl_sign());
        if !algorithms
            .any(|algorithm| algorithm.verify_signature(key, signed_bytes, signature).is_ok())
        {
            // Keep looking: a renewed CA may have the same name and another key.
            result = Err(CertRevocationListError::BadSignature);
        } else if may_sign {
            return Ok(());
        } else {
            result = Err(CertRevocationListError::IssuerInvalidForCrl);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{
        CertificateParams, CertificateRevocationListParams, DnType, Issuer, KeyIdMethod, KeyPair,
        RevokedCertParams, SerialNumber, date_time_ymd,
    };

    type Authority = Issuer<'static, KeyPair>;

    fn authority(name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        Issuer::new(params, KeyPair::generate().unwrap())
    }

    fn issue(issuer: &Authority, serial_number: &[u8]) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.serial_number = Some(SerialNumber::from_slice(serial_number));
        let certificate = params.signed_by(&KeyPair::generate().unwrap(), issuer);
        certificate.unwrap().into()
    }

    fn revoke(issuer: &Authority, serial_number: &[u8]) -> CertificateRevocationListDer<'static> {
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2026, 1, 1),
            next_update: date_time_ymd(2027, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: SerialNumber::from_slice(serial_number),
                revocation_time: date_time_ymd(2026, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(issuer).unwrap().into()
    }

    /// `openssl ca` assigns sequential serials. Regression test: the new CA's third certificate was
    /// rejected because the old CA had revoked its own third.
    #[test]
    fn a_sequential_serial_is_revoked_only_by_its_issuer() {
        let [old_ca, new_ca] = ["old", "new"].map(authority);
        let is_revoked = |crls: &[_], certificate| {
            let revoked_certificates = RevokedCertificates::from_crls(crls).unwrap();
            revoked_certificates.contains_any(&[certificate])
        };
        let crls = [revoke(&old_ca, &[3]), revoke(&new_ca, &[4])];
        assert!(is_revoked(&crls, issue(&old_ca, &[3])));
        assert!(is_revoked(&crls, issue(&new_ca, &[4])));
        assert!(!is_revoked(&crls, issue(&new_ca, &[3])));
        assert!(!is_revoked(&crls, issue(&old_ca, &[4])));

        let serial = [7; 16];
        assert!(is_revoked(&[revoke(&new_ca, &serial)], issue(&old_ca, &serial)));
    }
}
