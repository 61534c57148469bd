//! The connection parameters of libpq that the client library lacks or reads differently, apart
//! from those that select certificates.

use super::hosts::without_host;
use crate::extensions::database::connection_string::{
    ConnectionStringError, invalid_string_error, is_utf8,
};
use core::{str::FromStr, time::Duration};
use std::{format, string::String, vec::Vec};
use tokio_postgres::{
    Config,
    config::{Host, TargetSessionAttrs},
};

/// The parameters that [`apply`] handles.
pub(super) const PARAMETER_NAMES: [&str; 11] = [
    "client_encoding",
    "fallback_application_name",
    "gssencmode",
    "host",
    "keepalives_count",
    "port",
    "ssl_min_protocol_version",
    "sslcompression",
    "sslsni",
    "target_session_attrs",
    "tcp_user_timeout",
];

/// Adds `parameters` to the configuration that was parsed from the rest of a connection string.
pub(super) fn apply(
    parsed_config: &Config,
    parameters: &[(String, String)],
) -> Result<Config, ConnectionStringError> {
    let mut config = without_host(parsed_config);
    for (name, value) in parameters {
        let result = set_parameter(&mut config, name, value);
        result.map_err(|remedy| invalid_string_error(format!("{name}={value}: {remedy}")))?;
    }
    // `?host=` and `?port=` replace the parts of the URL. The client library would add to them.
    if config.get_hosts().is_empty() {
        for host in parsed_config.get_hosts() {
            match host {
                Host::Tcp(name) => config.host(name),
                Host::Unix(path) => config.host_path(path),
            };
        }
    }
    if config.get_ports().is_empty() {
        for port in parsed_config.get_ports() {
            config.port(*port);
        }
    }
    for address in parsed_config.get_hostaddrs() {
        config.hostaddr(*address);
    }
    let host_count = config.get_hosts().len().max(config.get_hostaddrs().len());
    match config.get_ports().len() {
        port_count if port_count > 1 && port_count != host_count => Err(invalid_string_error(
            format!("there are {port_count} ports: give one for all hosts, or one for each host"),
        )),
        _ => Ok(config),
    }
}

/// The error is the reason and the remedy.
fn set_parameter(config: &mut Config, name: &str, value: &str) -> Result<(), &'static str> {
    match (name, value) {
        ("host", _) => value.split(',').fold(config, Config::host),
        ("port", _) => {
            let parse_port = |port: &str| {
                if port.is_empty() { Ok(5432) } else { parse_number(port) }
            };
            let ports: Result<Vec<_>, _> = value.split(',').map(parse_port).collect();
            ports?.into_iter().fold(config, Config::port)
        }
        // The client library reads seconds. Zero selects the system's default, here and below.
        ("tcp_user_timeout", _) => match parse_number::<i64>(value)? {
            ..=0 => config,
            millis => config.tcp_user_timeout(Duration::from_millis(millis.unsigned_abs())),
        },
        ("keepalives_count", _) => match parse_number(value)? {
            0 => config,
            count => config.keepalives_retries(count),
        },
        ("target_session_attrs", _) => config.target_session_attrs(match value {
            "any" => TargetSessionAttrs::Any,
            // A participant itself also accepts a primary that is read-only by default.
            "primary" | "read-write" => TargetSessionAttrs::ReadWrite,
            "read-only" => TargetSessionAttrs::ReadOnly,
            _ => return Err("only a primary prepares transactions: use primary"),
        }),
        ("fallback_application_name", _) => match config.get_application_name() {
            Some(_) => config,
            None => config.application_name(value),
        },
        // Every connection satisfies these values.
        ("client_encoding", _) if is_utf8(value) || value == "auto" => config,
        ("gssencmode", "disable" | "prefer")
        | ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2")
        | ("sslcompression", "0")
        | ("sslsni", "1") => config,
        ("client_encoding", _) => {
            return Err("Rust's strings are UTF-8: use UTF8, which the server converts");
        }
        ("gssencmode", _) => {
            return Err(
                "GSSAPI is not supported: use disable, and encrypt with sslmode=verify-full",
            );
        }
        ("ssl_min_protocol_version", _) => {
            return Err("this client accepts TLSv1.2: set the minimum on the server instead");
        }
        _ => return Err("only the default is supported: remove the parameter"),
    };
    Ok(())
}

fn parse_number<T: FromStr>(value: &str) -> Result<T, &'static str> {
    value.parse().map_err(|_| "write a number in the valid range, without a unit")
}
