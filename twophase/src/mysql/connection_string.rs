//! URLs with the TLS parameters of MySQL's own clients.

use crate::extensions::database::connection_string::{
    ClientFiles, ConnectionStringError, certificate_remedy, extract_url_parameters,
    invalid_string_error, is_utf8, read_roots,
};
use core::{error::Error, iter};
use mysql_async::{ClientIdentity, Opts, OptsBuilder, SslOpts, UrlError};
use rustls::crypto::{CryptoProvider, ring};
use std::{
    format, io,
    path::PathBuf,
    string::{String, ToString as _},
};

/// Parses a URL such as `mysql://bank:secret@db.example.org:3306/bank?ssl-mode=REQUIRED`. It may
/// also have any parameter of [`Opts::from_url`].
///
/// | `ssl-mode` | encrypts | verifies |
/// |---|---|---|
/// | `DISABLED` (default) | never | nothing |
/// | `REQUIRED` | always | as `VERIFY_CA` if `ssl-ca` is given, otherwise nothing |
/// | `VERIFY_CA` (default with `ssl-ca`) | always | the CA in `ssl-ca` |
/// | `VERIFY_IDENTITY` | always | the host name, and the CA in `ssl-ca` or else a public one |
///
/// `ssl-cert` and `ssl-key` name a client certificate, and imply `REQUIRED`. Spellings such as
/// `sslMode` and `ssl_mode` work too. `charset` must name UTF-8: sessions always use `utf8mb4`.
///
/// Two limits come from `mysql_async` 0.37. It cannot fall back to plain text, so `PREFERRED` is
/// rejected. And it checks the host name whenever it checks the CA, even if asked not to.
///
/// # Errors
/// Fails for an unknown parameter or value, and for a file that cannot be used.
pub fn parse(url: &str) -> Result<Opts, ConnectionStringError> {
    let (mut ssl_mode, mut ca_path, mut certificate_path, mut key_path) = (None, None, None, None);
    let (mut library_option, mut charset) = (None, None);
    let remaining_url = extract_url_parameters(url, |name, value| {
        if ["require_ssl", "verify_ca", "verify_identity", "built_in_roots"].contains(&name) {
            library_option = Some(name.to_string());
        }
        match &*name.to_ascii_lowercase().replace(['-', '_'], "") {
            "sslmode" => ssl_mode = Some(value.to_ascii_uppercase().replace('-', "_")),
            "sslca" => ca_path = Some(value),
            "sslcert" => certificate_path = Some(value),
            "sslkey" => key_path = Some(value),
            "charset" | "characterencoding" | "defaultcharacterset" => charset = Some(value),
            _ => return false,
        }
        true
    })?;
    if let Some(charset) = charset.filter(|charset| !is_utf8(charset)) {
        return Err(invalid_string_error(format!(
            "charset={charset} is not supported, because Rust's strings are UTF-8: use utf8mb4, \
             which the server converts for each column"
        )));
    }
    let mut opts = Opts::from_url(&remaining_url).map_err(|error| match error {
        UrlError::UnknownParameter { .. } => invalid_string_error(format!(
            "{error}: write mysql://USER:PASSWORD@HOST:PORT/DATABASE, with only the parameters in \
             docs/reference/mysql.md"
        )),
        _ => invalid_string_error(error.to_string()),
    })?;
    let client_files = ClientFiles::new(certificate_path, key_path, "ssl-cert and ssl-key")?;
    let implied_mode = match (&ca_path, &client_files) {
        (Some(_), _) => Some("VERIFY_CA"),
        (None, Some(_)) => Some("REQUIRED"),
        (None, None) => None,
    };
    match (ssl_mode.as_deref().or(implied_mode), library_option) {
        (Some(_), Some(name)) => {
            return Err(invalid_string_error(format!("use either {name} or ssl-mode, not both")));
        }
        // The client library would ignore the option, and connect in plain text.
        (None, Some(name))
            if opts.ssl_opts().is_none() && !remaining_url.contains("require_ssl=") =>
        {
            return Err(invalid_string_error(format!("{name} needs require_ssl=true")));
        }
        (None | Some("DISABLED"), _) => {}
        (Some(ssl_mode), None) => {
            let tls = tls_options(ssl_mode, ca_path, client_files)?;
            opts = OptsBuilder::from_opts(opts).ssl_opts(tls).into();
        }
    }
    if opts.ssl_opts().is_some() {
        if opts.socket().is_some() {
            return Err(invalid_string_error("TLS needs TCP: remove `socket` or the TLS options"));
        }
        // The caller may connect with these options before it starts a participant.
        install_crypto_provider();
    }
    Ok(opts)
}

fn tls_options(
    mode: &str,
    ca_path: Option<String>,
    client_files: Option<ClientFiles>,
) -> Result<SslOpts, ConnectionStringError> {
    if !["REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY"].contains(&mode) {
        return Err(invalid_string_error(format!(
            "ssl-mode={mode} is not supported: use DISABLED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY"
        )));
    }
    let mut tls = SslOpts::default().with_danger_skip_domain_validation(mode != "VERIFY_IDENTITY");
    // The files are read now so that a bad one is reported with its name, and not retried.
    match ca_path.map(PathBuf::from) {
        Some(path) => {
            read_roots(&path)?;
            tls = tls.with_root_certs([path.into()].into());
            tls = tls.with_disable_built_in_roots(true);
        }
        // Anyone can get a certificate from a public CA, so that check alone would prove nothing.
        None if mode == "VERIFY_CA" => {
            return Err(invalid_string_error("ssl-mode=VERIFY_CA needs ssl-ca=FILE"));
        }
        None => tls = tls.with_danger_accept_invalid_certs(mode == "REQUIRED"),
    }
    if let Some(files) = client_files {
        files.read()?;
        let identity = ClientIdentity::new(files.certificate.into(), files.key.into());
        tls = tls.with_client_identity(Some(identity));
    }
    Ok(tls)
}

/// The remedy, if a certificate has caused this error.
pub(super) fn tls_remedy(error: &(dyn Error + 'static)) -> Option<String> {
    iter::successors(Some(error), |cause| (*cause).source()).find_map(|cause| {
        // `source` skips the error that an I/O error wraps.
        let tls_error = match cause.downcast_ref::<io::Error>() {
            Some(io_error) => io_error.get_ref()?.downcast_ref()?,
            None => cause.downcast_ref()?,
        };
        certificate_remedy(tls_error, "ssl-ca")
    })
}

/// Makes `ring` the process-wide provider of rustls, unless the program has installed one. The
/// client library cannot be given a provider, and rustls panics if it has to choose between two,
/// as in any program that also depends on rustls with its default features.
pub(super) fn install_crypto_provider() {
    if CryptoProvider::get_default().is_none() {
        // This fails only if another thread has just installed one.
        let _ = ring::default_provider().install_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_with_query(query: &str) -> Result<Opts, ConnectionStringError> {
        parse(&format!("mysql://bank:secret@db:1/bank?{query}"))
    }

    #[test]
    fn the_mode_selects_encryption_and_verification() {
        for (query, expected_strictness) in [
            ("", None),
            ("charset=utf8mb4", None),
            ("characterEncoding=UTF-8", None),
            ("ssl-mode=DISABLED", None),
            ("require_ssl=false", None),
            ("ssl-mode=REQUIRED", Some(false)),
            ("sslMode=VERIFY_IDENTITY", Some(true)),
            ("ssl_mode=verify-identity", Some(true)),
            ("require_ssl=true", Some(true)),
        ] {
            let opts = parse_with_query(&format!("{query}&stmt_cache_size=7")).expect(query);
            let is_strict =
                |tls: &SslOpts| !tls.accept_invalid_certs() && !tls.skip_domain_validation();
            assert_eq!(opts.ssl_opts().map(is_strict), expected_strictness, "{query}");
            assert_eq!((opts.pass(), opts.stmt_cache_size()), (Some("secret"), 7));
        }
    }

    #[test]
    fn an_error_names_the_remedy_and_not_the_password() {
        for (query, expected_remedy) in [
            ("ssl-mode=PREFERRED", "use DISABLED, REQUIRED"),
            ("ssl-mode=VERIFY_CA", "needs ssl-ca"),
            ("ssl-ca=%2Fmissing.pem", "/missing.pem"),
            ("ssl-key=a.pem", "both ssl-cert and ssl-key"),
            ("charset=latin1", "use utf8mb4"),
            ("port=3307", "HOST:PORT"),
            ("ssl-crl=a.pem", "`ssl-crl'"),
            ("ssl-mode=DISABLED&require_ssl=true", "not both"),
            ("verify_identity=true", "needs require_ssl=true"),
            ("ssl-mode=REQUIRED&socket=/run/a", "TLS needs TCP"),
        ] {
            let error = parse_with_query(query).expect_err(query).to_string();
            assert!(error.contains(expected_remedy), "{query}: {error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
