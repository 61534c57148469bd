//! Connection strings with libpq's TLS parameters.

use super::{
    describe_error, libpq,
    tls::{Roots, Tls},
};
use crate::extensions::database::connection_string::{
    ClientFiles, ConnectionStringError, extract_url_parameters, invalid_string_error,
};
use std::{
    format,
    string::{String, ToString as _},
    vec::Vec,
};
use tokio_postgres::{Config, config::SslMode};

/// Parses a connection string, either a URL or `key=value` pairs, into the configuration for
/// [`Settings`](super::Settings) and the connector for
/// [`start_as_with`](super::Postgres::start_as_with).
///
/// ```no_run
/// # use consensus_core::{ClusterId, NodeId};
/// use twophase::postgres::{self, Perform, Postgres, Settings};
///
/// # async fn start(cluster: ClusterId, bank: impl Perform) -> Result<(), Box<dyn std::error::Error>> {
/// let url = "postgresql://bank:secret@db.example.org/bank?sslmode=verify-full&sslrootcert=ca.pem";
/// let (database, tls) = postgres::parse(url)?;
/// let settings = Settings::new(database, cluster);
/// let participant = Postgres::start_as_with(NodeId(2), settings, bank, tls).await?;
/// # Ok(())
/// # }
/// ```
///
/// | `sslmode` | encrypts | verifies |
/// |---|---|---|
/// | `disable` | never | nothing |
/// | `prefer` (default), `allow` | if the server offers TLS | the CA, if `sslrootcert` is given |
/// | `require` | always | the CA, if `sslrootcert` is given |
/// | `verify-ca` | always | the CA in `sslrootcert` |
/// | `verify-full` | always | the host name, and the CA in `sslrootcert` or else the system's |
///
/// `sslrootcert=system` implies `verify-full`. `sslcert` and `sslkey` name a client certificate.
/// Unlike libpq, this reads neither `~/.postgresql` nor `PG…` variables, does not retry without TLS
/// after a failure, and ignores the common name of a certificate that a CA has issued. `sslrootcert`
/// may name the server's own self-signed certificate. `docs/reference/postgresql.md` lists the other
/// parameters.
///
/// # Errors
/// Fails for an unknown parameter or value, and for a file that cannot be used.
pub fn parse(connection_string: &str) -> Result<(Config, Tls), ConnectionStringError> {
    let (mut ssl_mode, mut root_cert_path, mut certificate_path, mut key_path) =
        (None, None, None, None);
    let mut libpq_parameters = Vec::new();
    let consume_parameter = |name: &str, value: String| {
        match name {
            "sslmode" => ssl_mode = Some(value),
            // The JDBC spelling, which libpq also accepts.
            "ssl" if value == "true" => ssl_mode = Some("require".into()),
            "sslrootcert" => root_cert_path = Some(value),
            "sslcert" => certificate_path = Some(value),
            "sslkey" => key_path = Some(value),
            _ if libpq::PARAMETER_NAMES.contains(&name) => {
                libpq_parameters.push((name.into(), value))
            }
            _ => return false,
        }
        true
    };
    let schemes = ["postgres://", "postgresql://"];
    let remaining_string = match schemes.iter().any(|s| connection_string.starts_with(s)) {
        true => extract_url_parameters(connection_string, consume_parameter)?,
        false => extract_pair_parameters(connection_string, consume_parameter)?,
    };
    let parsed_config: Config = remaining_string.parse().map_err(|error| {
        let reason = describe_error(&error);
        invalid_string_error(format!(
            "{reason}: use only the parameters and values in docs/reference/postgresql.md"
        ))
    })?;
    let mut config = libpq::apply(&parsed_config, &libpq_parameters)?;

    let uses_system_roots = root_cert_path.as_deref() == Some("system");
    let default_mode = if uses_system_roots { "verify-full" } else { "prefer" };
    let ssl_mode = ssl_mode.as_deref().unwrap_or(default_mode);
    config.ssl_mode(match ssl_mode {
        "disable" => SslMode::Disable,
        "allow" | "prefer" => SslMode::Prefer,
        "require" | "verify-ca" | "verify-full" => SslMode::Require,
        _ => {
            return Err(invalid_string_error(format!(
                "sslmode={ssl_mode}: use disable, allow, prefer, require, verify-ca or verify-full"
            )));
        }
    });
    let verifies_host_name = ssl_mode == "verify-full";
    let roots = match root_cert_path {
        // Anyone can get a certificate from a public CA, so only the name identifies the server.
        Some(_) if uses_system_roots && !verifies_host_name => {
            return Err(invalid_string_error("sslrootcert=system needs sslmode=verify-full"));
        }
        None if ssl_mode == "verify-ca" => {
            return Err(invalid_string_error("sslmode=verify-ca needs sslrootcert=FILE"));
        }
        _ if ssl_mode == "disable" => return Ok((config, Tls::new(None, false, None)?)),
        Some(path) if !uses_system_roots => Some(Roots::File(path.into())),
        _ if verifies_host_name => Some(Roots::system()?),
        _ => None,
    };
    // The client library starts no handshake without a host name.
    if config.get_hosts().is_empty() {
        for address in config.get_hostaddrs().to_vec() {
            config.host(address.to_string());
        }
    }
    let client_files = ClientFiles::new(certificate_path, key_path, "sslcert and sslkey")?;
    Ok((config, Tls::new(roots, verifies_host_name, client_files)?))
}

/// Like [`extract_url_parameters`], for `key=value` pairs. A value may be in single quotes, and a backslash
/// escapes the next character.
fn extract_pair_parameters(
    text: &str,
    mut consume_parameter: impl FnMut(&str, String) -> bool,
) -> Result<String, ConnectionStringError> {
    // The message quotes nothing, because the malformed part may be a password.
    let malformed_error = || {
        invalid_string_error("expected a postgresql:// URL, or pairs such as host=db user='a b'")
    };
    let (mut retained_pairs, mut rest) = (String::new(), text.trim_start());
    while !rest.is_empty() {
        let (key, after_key) = rest.split_once('=').ok_or_else(malformed_error)?;
        let key = key.trim_end();
        if key.is_empty() || !key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Err(malformed_error());
        }
        let (value, after_value) =
            read_value(after_key.trim_start()).ok_or_else(malformed_error)?;
        if !consume_parameter(key, value) {
            retained_pairs.push_str(&rest[..rest.len() - after_value.len()]);
            retained_pairs.push(' ');
        }
        rest = after_value.trim_start();
    }
    Ok(retained_pairs)
}

/// Returns the value at the start of `text` and the remaining text, or `None` for an open quote.
fn read_value(text: &str) -> Option<(String, &str)> {
    let after_open_quote = text.strip_prefix('\'');
    let (mut value, mut chars) = (String::new(), after_open_quote.unwrap_or(text).chars());
    loop {
        match chars.next() {
            Some('\\') => value.extend(chars.next()),
            Some('\'') if after_open_quote.is_some() => break,
            Some(c) if after_open_quote.is_some() || !c.is_whitespace() => value.push(c),
            None if after_open_quote.is_some() => return None,
            _ => break,
        }
    }
    Some((value, chars.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_parameters_reach_the_client_library_unchanged() {
        for (input, equivalent_string) in [
            (
                r"host=a password='x sslmode=disable \' y' sslmode = 'require' user=b\ c",
                r"host=a password='x sslmode=disable \' y' user='b c' sslmode=require",
            ),
            (
                "postgresql://u:p?w@a:1/d?sslmode=require&channel_binding=require&options=-c%20x",
                "host=a port=1 user=u password=p?w dbname=d sslmode=require \
                 channel_binding=require options='-c x'",
            ),
            ("postgres://a?ssl=true", "host=a port=5432 sslmode=require"),
            ("host=/run/a", "host=/run/a sslmode=prefer"),
            ("hostaddr=127.0.0.1", "hostaddr=127.0.0.1 host=127.0.0.1"),
            ("sslmode=disable sslrootcert=/missing", "sslmode=disable"),
        ] {
            let (config, _) = parse(input).expect(input);
            assert_eq!(config, equivalent_string.parse().expect(equivalent_string), "{input}");
        }
    }

    #[test]
    fn parameters_mean_what_they_mean_to_libpq() {
        for (input, equivalent_string) in [
            ("postgres://a/d?port=6", "host=a port=6 dbname=d"),
            ("postgres://a:1,b:2?port=6", "host=a,b port=6"),
            ("postgres://a:1?host=/run/b", "host=/run/b port=1"),
            ("postgres://?host=a,b&port=1,", "host=a,b port=1,5432"),
            ("postgres://a:1/?user=u@b", "host=a port=1 user=u@b"),
            ("tcp_user_timeout=9000", "tcp_user_timeout=9"),
            ("keepalives_count=3", "keepalives_retries=3"),
            ("tcp_user_timeout=0 keepalives_count=0", ""),
            ("target_session_attrs=primary", "target_session_attrs=read-write"),
            ("gssencmode=disable client_encoding=utf-8 sslsni=1", ""),
            ("fallback_application_name=b", "application_name=b"),
            ("application_name=a fallback_application_name=b", "application_name=a"),
        ] {
            let (config, _) = parse(input).expect(input);
            assert_eq!(config, equivalent_string.parse().expect(equivalent_string), "{input}");
        }
    }

    #[test]
    fn an_error_names_the_remedy_and_not_the_password() {
        for (input, expected_remedy) in [
            ("sslmode=verify_full", "verify-ca or verify-full"),
            ("sslmode=verify-ca", "needs sslrootcert"),
            ("sslmode=require sslrootcert=system", "needs sslmode=verify-full"),
            ("sslcert=a.pem", "both sslcert and sslkey"),
            ("gssencmode=require", "encrypt with sslmode"),
            ("client_encoding=LATIN1", "use UTF8"),
            ("target_session_attrs=standby", "use primary"),
            ("ssl_min_protocol_version=TLSv1.3", "on the server"),
            ("tcp_user_timeout=5s", "without a unit"),
            ("host=a port=1,2", "one for each host"),
            ("requirepeer=postgres", "postgresql.md"),
            ("sslcrl=a.pem", "unknown option `sslcrl`"),
            ("sslrootcert='/missing ca.pem'", "/missing ca.pem"),
            ("sslrootcert=/dev/null", "no certificate found"),
            ("postgres://a/d?sslrootcert=%2Fmissing@ca", "/missing@ca"),
            ("postgres://u:secret@a/d?sslmode", "NAME=VALUE"),
            ("host=a =b sslmode=require", "pairs such as"),
            ("password='secret", "pairs such as"),
            ("pg://u:secret@a/d?sslmode=require", "postgresql:// URL"),
        ] {
            let error = parse(input).expect_err(input).to_string();
            assert!(error.contains(expected_remedy), "{input}: {error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
