//! The TLS parameters of connection strings. The client libraries parse all other parameters, but
//! reject most of these.

use core::fmt::Display;
use percent_encoding::percent_decode_str;
use rustls::{
    CertificateError, RootCertStore,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject as _},
    },
};
use std::{
    format,
    path::{Path, PathBuf},
    string::{String, ToString as _},
    vec::Vec,
};

/// Why a connection string cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionStringError {
    /// The string is malformed, or has an unknown parameter, an invalid value or parameters that
    /// contradict each other.
    #[error("invalid connection string: {0}")]
    Invalid(String),
    /// A certificate or key file is missing, unreadable or invalid.
    #[error("cannot use {} for TLS: {reason}; name a readable PEM file", .path.display())]
    File {
        /// The file, as the connection string names it.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
}

pub(crate) fn invalid_string_error(reason: impl Into<String>) -> ConnectionStringError {
    ConnectionStringError::Invalid(reason.into())
}

/// Offers each parameter of the URL's query to `consume_parameter`, decoded. Returns the URL without those for
/// which `consume_parameter` returns true.
pub(crate) fn extract_url_parameters(
    url: &str,
    mut consume_parameter: impl FnMut(&str, String) -> bool,
) -> Result<String, ConnectionStringError> {
    // A `?` in a password does not start the query, and an `@` in the query ends no password.
    let authority_start = url.find("://").map_or(0, |scheme_end| scheme_end + 3);
    let path_start =
        url[authority_start..].find('/').map_or(url.len(), |offset| authority_start + offset);
    let credentials_end = url[..path_start].find('@').unwrap_or(0);
    let Some(query_start) = url[credentials_end..].find('?').map(|offset| credentials_end + offset)
    else {
        return Ok(url.into());
    };
    let decode = |text| {
        let decoded = percent_decode_str(text).decode_utf8();
        decoded.map_err(|_| invalid_string_error("a parameter is not UTF-8"))
    };
    let mut retained_parameters = Vec::new();
    for parameter in url[query_start + 1..].split('&').filter(|text| !text.is_empty()) {
        let pair = parameter.split_once('=');
        let (key, value) =
            pair.ok_or_else(|| invalid_string_error("expected NAME=VALUE after `?` and `&`"))?;
        if !consume_parameter(&decode(key)?, decode(value)?.into()) {
            // `tokio_postgres` would take an `@` here for the end of the credentials.
            retained_parameters.push(parameter.replace('@', "%40"));
        }
    }
    Ok(match retained_parameters.is_empty() {
        true => url[..query_start].into(),
        false => format!("{}?{}", &url[..query_start], retained_parameters.join("&")),
    })
}

/// The files of a client certificate.
#[derive(Clone, Debug)]
pub(crate) struct ClientFiles {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

impl ClientFiles {
    /// Fails if only one of the files is given. `parameter_names` are the two parameters.
    pub(crate) fn new(
        certificate_path: Option<String>,
        key_path: Option<String>,
        parameter_names: &str,
    ) -> Result<Option<Self>, ConnectionStringError> {
        match (certificate_path, key_path) {
            (Some(certificate_path), Some(key_path)) => {
                Ok(Some(Self { certificate: certificate_path.into(), key: key_path.into() }))
            }
            (None, None) => Ok(None),
            _ => Err(invalid_string_error(format!(
                "a client certificate needs both {parameter_names}"
            ))),
        }
    }

    pub(crate) fn read(
        &self,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), ConnectionStringError> {
        let chain = read_certificates(&self.certificate)?;
        let key = PrivateKeyDer::from_pem_file(&self.key);
        let key = key.map_err(|error| match error {
            pem::Error::Io(_) => unusable_file_error(&self.key, error),
            _ => unusable_file_error(
                &self.key,
                "no unencrypted key found (`openssl pkey` converts an encrypted or DER key)",
            ),
        });
        Ok((chain, key?))
    }
}

/// Reads a bundle of CA certificates.
pub(crate) fn read_roots(path: &Path) -> Result<RootCertStore, ConnectionStringError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots.add(certificate).map_err(|error| unusable_file_error(path, error))?;
    }
    Ok(roots)
}

pub(crate) fn read_certificates(
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, ConnectionStringError> {
    let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let certificates: Vec<_> = certificates.map_err(|error| unusable_file_error(path, error))?;
    match certificates.is_empty() {
        true => Err(unusable_file_error(path, "no certificate found")),
        false => Ok(certificates),
    }
}

pub(crate) fn unusable_file_error(path: &Path, reason: impl Display) -> ConnectionStringError {
    ConnectionStringError::File { path: path.into(), reason: reason.to_string() }
}

/// Whether `name` is one of the servers' names for UTF-8.
pub(crate) fn is_utf8(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace(['-', '_'], "");
    ["utf8", "utf8mb3", "utf8mb4", "unicode"].contains(&name.as_str())
}

/// The remedy for a rejected certificate. rustls is stricter than the OpenSSL of the native clients,
/// and often reports only the name of a rule. `ca_parameter` names the file of trusted CAs.
pub(crate) fn certificate_remedy(error: &rustls::Error, ca_parameter: &str) -> Option<String> {
    use CertificateError as E;
    let rustls::Error::InvalidCertificate(error) = error else {
        return None;
    };
    Some(match error {
        E::UnknownIssuer => format!(
            "no trusted CA has signed the server's certificate: name that CA's file in {ca_parameter}"
        ),
        E::NotValidForName | E::NotValidForNameContext { .. } => {
            "connect to a host that the certificate lists, or reissue it with this host in its \
             subjectAltName; the common name is not enough"
                .into()
        }
        E::Expired | E::ExpiredContext { .. } | E::NotValidYet | E::NotValidYetContext { .. } => {
            "renew the server's certificate, or correct the clock".into()
        }
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "reissue the server's certificate with extendedKeyUsage=serverAuth".into()
        }
        E::Other(_) | E::BadEncoding => {
            "the certificates of server and client must be X.509 version 3, and not marked as a \
             CA, as self-signed ones often are: reissue them with basicConstraints=CA:FALSE and a \
             subjectAltName"
                .into()
        }
        _ => format!(
            "check that {ca_parameter} names the current CA, and reissue a certificate that uses \
             SHA-1 or an RSA key of fewer than 2048 bits"
        ),
    })
}
