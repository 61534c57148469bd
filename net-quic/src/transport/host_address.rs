//! A node's advertised address: an IP address or a host name, and a port.

use consensus_core::text::visible;
use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    str::FromStr,
    sync::Arc,
};

/// The longest host name [RFC 1035 §2.3.4].
const NAME_BYTES_MAX: usize = 253;
/// The longest label of a host name.
const LABEL_BYTES_MAX: usize = 63;

/// A node's advertised address, such as `10.0.0.1:7000`, `[2001:db8::1]:7000` or
/// `node-1.example.org:7000`.
///
/// A host name is resolved for each new connection, so a node can move without changing its name.
/// Addresses that cannot be dialed, such as `0.0.0.0:7000`, are rejected on construction.
///
/// ```
/// use net_quic::HostAddress;
///
/// let address: HostAddress = "node-1.example.org:7000".parse()?;
/// assert_eq!(address.port(), 7000);
/// let error = "0.0.0.0:7000".parse::<HostAddress>().unwrap_err();
/// assert!(error.to_string().contains("to listen at"));
/// # Ok::<(), net_quic::AddressError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HostAddress(Host);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Host {
    Socket(SocketAddr),
    Name(Arc<str>, u16),
}

/// Why a string or socket address is not a valid [`HostAddress`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The port is missing.
    #[error(
        "`{0}` has no port: write 10.0.0.1:7000, [2001:db8::1]:7000 or node-1.example.org:7000"
    )]
    NoPort(String),
    /// The port is not a number from 1 to 65535.
    #[error("`{0}` has no port that can be reached: it must be a number from 1 to 65535")]
    Port(String),
    /// A wildcard address, which a node can listen on but not be dialed at.
    #[error(
        "`{0}` is an address to listen at, not one to reach a node at: write the machine's own address or name"
    )]
    Unspecified(SocketAddr),
    /// A multicast or broadcast address.
    #[error("`{0}` is an address of many machines: write the node's own address or name")]
    Many(SocketAddr),
    /// Neither an IP address nor a host name.
    #[error("`{0}` is neither an IP address nor a host name with a port")]
    Malformed(String),
}

/// Converts an IPv4-mapped address from a dual-stack socket to plain IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl HostAddress {
    /// The port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        match &self.0 {
            Host::Socket(address) => address.port(),
            Host::Name(_, port) => *port,
        }
    }

    /// The socket address, or `None` for a host name.
    #[must_use]
    pub const fn socket(&self) -> Option<SocketAddr> {
        match &self.0 {
            Host::Socket(address) => Some(*address),
            Host::Name(..) => None,
        }
    }

    /// The host name, or `None` for an IP address.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match &self.0 {
            Host::Socket(_) => None,
            Host::Name(name, _) => Some(name),
        }
    }
}

impl TryFrom<SocketAddr> for HostAddress {
    type Error = AddressError;

    fn try_from(address: SocketAddr) -> Result<Self, AddressError> {
        if address.port() == 0 {
            return Err(AddressError::Port(address.to_string()));
        }
        // A dual-stack socket reports IPv4 addresses mapped into IPv6.
        let ip = address.ip().to_canonical();
        if ip.is_unspecified() {
            return Err(AddressError::Unspecified(address));
        }
        if ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST) {
            return Err(AddressError::Many(address));
        }
        Ok(Self(Host::Socket(address)))
    }
}

impl FromStr for HostAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let text = visible(text);
        let text = text.trim();
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Self::try_from(address);
        }
        let malformed_error = || AddressError::Malformed(text.into());
        if text.parse::<IpAddr>().is_ok() {
            return Err(AddressError::NoPort(text.into()));
        }
        let (name, port) =
            text.rsplit_once(':').ok_or_else(|| AddressError::NoPort(text.into()))?;
        if !is_host_name(name) {
            return Err(malformed_error());
        }
        match port.parse() {
            Ok(port) if port > 0 => Ok(Self(Host::Name(name.to_ascii_lowercase().into(), port))),
            _ => Err(AddressError::Port(text.into())),
        }
    }
}

/// Whether `name` is a valid host name. The last label must not be all digits: some resolvers would
/// read the truncated address `10.0.1` as a different one.
fn is_host_name(name: &str) -> bool {
    let without_root = name.strip_suffix('.').unwrap_or(name);
    let is_label = |label: &str| {
        let mut bytes = label.bytes();
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
    };
    let last_label = without_root.rsplit('.').next().unwrap_or_default();
    without_root.len() <= NAME_BYTES_MAX
        && without_root.split('.').all(is_label)
        && !last_label.bytes().all(|byte| byte.is_ascii_digit())
}

impl fmt::Display for HostAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Host::Socket(address) => address.fmt(f),
            Host::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_are_parsed_and_normalized() {
        for (text, normalized) in [
            ("10.0.0.1:7000", "10.0.0.1:7000"),
            (" 10.0.0.1:7000\r\n", "10.0.0.1:7000"),
            ("10.0.0.2:7000\u{200b}", "10.0.0.2:7000"),
            ("\u{200e}db\u{200b}1:7000 \u{feff}", "db1:7000"),
            ("[2001:db8::1]:7000", "[2001:db8::1]:7000"),
            ("localhost:1", "localhost:1"),
            ("Node-1.Example.org:65535", "node-1.example.org:65535"),
            ("db_1:7000", "db_1:7000"),
            ("a.:7000", "a.:7000"),
        ] {
            let parsed: HostAddress = text.parse().unwrap();
            assert_eq!(parsed.to_string(), normalized);
            assert_eq!(normalized.parse(), Ok(parsed));
        }
    }

    #[test]
    fn unusable_address_is_rejected_by_name() {
        for (text, expected_text) in [
            ("0.0.0.0:7000", "to listen at"),
            ("[::]:7000", "to listen at"),
            ("[::ffff:0.0.0.0]:7000", "to listen at"),
            ("10.0.0.1:0", "1 to 65535"),
            ("localhost:0", "1 to 65535"),
            ("localhost:70000", "1 to 65535"),
            ("localhost:", "1 to 65535"),
            ("255.255.255.255:7000", "many machines"),
            ("224.0.0.1:7000", "many machines"),
            ("[ff02::1]:7000", "many machines"),
            ("10.0.0.1", "no port"),
            ("::1", "no port"),
            ("localhost", "no port"),
            ("10.0.1:7000", "neither"),
            ("a b:7000", "neither"),
            ("a..b:7000", "neither"),
            ("http://a:7000", "neither"),
            (":7000", "neither"),
            ("", "no port"),
        ] {
            let error = text.parse::<HostAddress>().unwrap_err().to_string();
            assert!(error.contains(expected_text), "{text}: {error}");
        }
    }

    /// Fuzz test: any accepted address round-trips through its text form.
    #[test]
    fn any_accepted_address_round_trips() {
        bolero::check!().for_each(|bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes);
            if let Ok(address) = text.parse::<HostAddress>() {
                assert_eq!(address.to_string().parse(), Ok(address));
            }
        });
    }
}
