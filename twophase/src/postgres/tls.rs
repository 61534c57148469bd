//! A TLS connector with libpq's levels of verification.

use super::self_signed::SelfSigned;
use crate::extensions::database::connection_string::{
    ClientFiles, ConnectionStringError, certificate_remedy, invalid_string_error,
    read_certificates, read_roots, unusable_file_error,
};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, RootCertStore,
    SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
    sign::{CertifiedKey, SingleCertAndKey},
};
use std::{format, io, path::PathBuf, sync::Arc, vec::Vec};
use tokio_postgres::{Socket, tls::MakeTlsConnect};
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_cert::{
    Certificate,
    der::{Decode as _, Encode as _},
    spki::SubjectPublicKeyInfoOwned,
};

/// The TLS connector that [`parse`](super::parse) returns. It also works with
/// `tokio_postgres::Config::connect`.
///
/// Every new connection rereads the certificate files, so renewing them needs no restart.
#[derive(Clone, Debug)]
pub struct Tls {
    /// `None` accepts any certificate.
    roots: Option<Roots>,
    verifies_name: bool,
    client_files: Option<ClientFiles>,
}

/// The trusted CAs.
#[derive(Clone, Debug)]
pub(super) enum Roots {
    File(PathBuf),
    System(Arc<RootCertStore>),
}

impl Roots {
    pub(super) fn system() -> Result<Self, ConnectionStringError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if roots.is_empty() {
            return Err(invalid_string_error(
                "the system has no CA certificates: install them, or add sslrootcert=FILE",
            ));
        }
        Ok(Self::System(Arc::new(roots)))
    }
}

impl Tls {
    pub(super) fn new(
        roots: Option<Roots>,
        verifies_name: bool,
        client_files: Option<ClientFiles>,
    ) -> Result<Self, ConnectionStringError> {
        let tls = Self { roots, verifies_name, client_files };
        // Report a bad file now, instead of as a connection failure that is retried.
        tls.build_config()?;
        Ok(tls)
    }

    fn build_config(&self) -> Result<ClientConfig, ConnectionStringError> {
        // Always name a provider: rustls panics if it has to choose between two.
        let installed_provider = CryptoProvider::get_default().cloned();
        let provider =
            installed_provider.unwrap_or_else(|| Arc::new(crypto::ring::default_provider()));
        let verifier = Verifier {
            roots: match &self.roots {
                Some(Roots::File(path)) => Some(Arc::new(read_roots(path)?)),
                Some(Roots::System(roots)) => Some(Arc::clone(roots)),
                None => None,
            },
            root_certificates: match &self.roots {
                Some(Roots::File(path)) => read_certificates(path)?,
                _ => Vec::new(),
            },
            verifies_name: self.verifies_name,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| {
                invalid_string_error(format!("the installed crypto provider is unusable: {error}"))
            })?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.client_files {
            Some(files) => {
                builder.with_client_cert_resolver(Arc::new(load_client_identity(files, &provider)?))
            }
            None => builder.with_no_client_auth(),
        };
        // `sslnegotiation=direct` requires ALPN.
        config.alpn_protocols = [b"postgresql".to_vec()].into();
        Ok(config)
    }
}

/// Loads a client certificate of any X.509 version: only the server has to accept it.
fn load_client_identity(
    files: &ClientFiles,
    provider: &CryptoProvider,
) -> Result<SingleCertAndKey, ConnectionStringError> {
    let (chain, key) = files.read()?;
    let key = provider.key_provider.load_private_key(key);
    let key = key.map_err(|error| unusable_file_error(&files.key, error))?;
    let certificate_key = public_key(&chain[0]).ok().and_then(|key| key.to_der().ok());
    if let (Some(public_key), Some(certificate_key)) = (key.public_key(), certificate_key)
        && public_key[..] != certificate_key[..]
    {
        return Err(unusable_file_error(&files.key, "it is not the key of sslcert"));
    }
    Ok(CertifiedKey::new(chain, key).into())
}

/// rustls cannot parse X.509 version 1, which `openssl x509 -req` long produced by default. This can.
fn public_key(certificate: &[u8]) -> Result<SubjectPublicKeyInfoOwned, CertificateError> {
    let parsed_certificate =
        Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed_certificate.tbs_certificate.subject_public_key_info)
}

fn with_remedy(error: Error) -> Error {
    match certificate_remedy(&error, "sslrootcert") {
        Some(remedy) => OtherError(Arc::new(io::Error::other(format!("{error}: {remedy}")))).into(),
        None => error,
    }
}

impl MakeTlsConnect<Socket> for Tls {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = ConnectionStringError;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, Self::Error> {
        let mut connector = MakeRustlsConnect::new(self.build_config()?);
        let Ok(tls_connect) = MakeTlsConnect::<Socket>::make_tls_connect(&mut connector, host);
        Ok(tls_connect)
    }
}

/// Verifies the chain and the name as far as the `sslmode` asks. The handshake signature is always
/// verified, because SCRAM channel binding relies on the server owning its certificate's key.
#[derive(Debug)]
struct Verifier {
    roots: Option<Arc<RootCertStore>>,
    /// The certificates in `sslrootcert`.
    root_certificates: Vec<CertificateDer<'static>>,
    verifies_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let server_name = self.verifies_name.then_some(server_name);
        let result =
            match (&self.roots, SelfSigned::find_trusted(&self.root_certificates, end_entity)) {
                (None, _) => Ok(()),
                (Some(_), Some(certificate)) => certificate.verify(server_name, now),
                (Some(roots), None) => {
                    ParsedCertificate::try_from(end_entity).and_then(|parsed_certificate| {
                        let algorithms = self.algorithms.all;
                        verify_server_cert_signed_by_trust_anchor(
                            &parsed_certificate,
                            roots,
                            intermediates,
                            now,
                            algorithms,
                        )?;
                        server_name.map_or(Ok(()), |server_name| {
                            verify_server_name(&parsed_certificate, server_name)
                        })
                    })
                }
            };
        result.map_err(with_remedy)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_err() {
            // rustls verifies with a bare key only under the stricter rules of TLS 1.3. Servers
            // normally choose a signature scheme that satisfies them.
            return self.verify_tls13_signature(message, certificate, signature);
        }
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
            .map_err(with_remedy)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.algorithms;
        if ParsedCertificate::try_from(certificate).is_ok() {
            return crypto::verify_tls13_signature(message, certificate, signature, algorithms)
                .map_err(with_remedy);
        }
        // Such a certificate gets here only if `sslrootcert` contains it, or the mode accepts any.
        let key = public_key(certificate)?.to_der();
        let key = key.map_err(|_| CertificateError::BadEncoding)?;
        crypto::verify_tls13_signature_with_raw_key(message, &key.into(), signature, algorithms)
            .map_err(with_remedy)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
