//! Verifies a self-signed server certificate that `sslrootcert` itself contains.
//!
//! `openssl req -x509`, which PostgreSQL's manual suggests, marks such a certificate as a CA, and
//! names the host only in its common name. rustls accepts neither.

use rustls::{
    CertificateError, Error,
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_cert::{
    Certificate, TbsCertificate, Version,
    der::{Decode as _, oid::ObjectIdentifier},
    ext::pkix::{ExtendedKeyUsage, SubjectAltName},
};

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");

/// A certificate that the user trusts byte for byte, so that there is no chain to verify.
pub(super) struct SelfSigned<'a> {
    der: &'a CertificateDer<'a>,
    fields: TbsCertificate,
}

impl<'a> SelfSigned<'a> {
    /// `None` unless the certificate is its own issuer, and is among `trusted_certificates`.
    pub(super) fn find_trusted(
        trusted_certificates: &[CertificateDer<'_>],
        der: &'a CertificateDer<'a>,
    ) -> Option<Self> {
        trusted_certificates.iter().find(|root| root[..] == der[..])?;
        let fields = Certificate::from_der(der).ok()?.tbs_certificate;
        (fields.issuer == fields.subject).then_some(Self { der, fields })
    }

    /// Checks the validity period, the purpose and, if one is given, the host name.
    pub(super) fn verify(
        &self,
        server_name: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let fields = &self.fields;
        if fields.version == Version::V3 {
            // Rejects unknown critical extensions.
            ParsedCertificate::try_from(self.der)?;
        }
        if now.as_secs() < fields.validity.not_before.to_unix_duration().as_secs() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now.as_secs() > fields.validity.not_after.to_unix_duration().as_secs() {
            return Err(CertificateError::Expired.into());
        }
        let malformed_error = |_| CertificateError::BadEncoding;
        let purposes = fields.get::<ExtendedKeyUsage>().map_err(malformed_error)?;
        if purposes.is_some_and(|(_, purposes)| !purposes.0.contains(&SERVER_AUTH)) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        let Some(server_name) = server_name else {
            return Ok(());
        };
        if fields.get::<SubjectAltName>().map_err(malformed_error)?.is_some() {
            return verify_server_name(&ParsedCertificate::try_from(self.der)?, server_name);
        }
        let mut attributes = fields.subject.0.iter().flat_map(|part| part.0.iter());
        let common_name = attributes.find(|attribute| attribute.oid == COMMON_NAME);
        match common_name.map(|attribute| attribute.value.value()) {
            Some(host) if host.eq_ignore_ascii_case(server_name.to_str().as_bytes()) => Ok(()),
            _ => Err(CertificateError::NotValidForName.into()),
        }
    }
}
