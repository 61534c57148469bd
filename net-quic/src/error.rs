//! Error types. Their messages name a remedy where there is one.

use consensus_core::NodeId;
use std::{io, net::SocketAddr, path::PathBuf};

/// Why an endpoint, an identity or a certificate authority could not be created. Nothing has been
/// sent, and an operator has to fix the cause.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NetError {
    /// Another process holds the port.
    #[error(
        "address {0} is in use: stop the process that holds port {port}, or configure another address",
        port = .0.port()
    )]
    AddressInUse(SocketAddr),
    /// The socket cannot be bound.
    #[error("cannot bind {address}: {source}")]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file of the identity cannot be read or written.
    #[error("cannot {what} {}: {source}", file.display())]
    File {
        /// The operation, such as "read" or "write".
        what: &'static str,
        /// The file's path.
        file: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file has no PEM block of the required kind.
    #[error("{} holds no readable {what}: reissue it with the cluster's certificate authority", file.display())]
    Pem {
        /// The file's path.
        file: PathBuf,
        /// Certificate or private key.
        what: &'static str,
    },
    /// A PEM file has content outside a complete block. The whole file is rejected, because
    /// silently skipping a part would cause failures that are hard to trace.
    #[error("{}, line {line}: {problem}", file.display())]
    PemBlock {
        /// The file's path.
        file: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The cause and the remedy.
        problem: String,
    },
    /// The certificate has expired or is not valid yet.
    #[error(
        "the certificate in {} is valid from {from} to {until}, and this machine's clock says {now}: {}",
        file.display(),
        if now >= until { "issue another" } else { "set the clock, or issue another" }
    )]
    NotValidNow {
        /// The file's path.
        file: PathBuf,
        /// The start of its validity, such as `2026-12-31 18:10 UTC`.
        from: String,
        /// The end of its validity.
        until: String,
        /// The time on this machine's clock.
        now: String,
    },
    /// This machine's clock is behind, so a certificate issued now would expire too early or
    /// already be expired.
    #[error(
        "this machine's clock says {now}, but {} is dated {since}: set the clock. If it is \
         correct, it was ahead at that time: issue another certificate with a new key",
        file.display()
    )]
    ClockBehind {
        /// The file that is dated in the future.
        file: PathBuf,
        /// Its date.
        since: String,
        /// Today's date on this machine's clock.
        now: String,
    },
    /// The certificate is not signed by a trusted CA, so no node would accept it.
    #[error(
        "no authority in {} has signed the certificate in {}: one of the two files is another cluster's",
        trust.display(),
        file.display()
    )]
    Unsigned {
        /// The certificate's file.
        file: PathBuf,
        /// The file of the trusted CAs.
        trust: PathBuf,
    },
    /// Peers would reject the certificate, for example because it lacks a name or is revoked.
    #[error(
        "the certificate{} cannot be used: {problem}",
        file.as_ref().map(|file| format!(" in {}", file.display())).unwrap_or_default()
    )]
    #[non_exhaustive]
    UnusableCertificate {
        /// The certificate's file, if known.
        file: Option<PathBuf>,
        /// The cause and the remedy.
        problem: String,
    },
    /// A peer rejects this node's new certificate.
    #[error("node {node} rejects the new certificate: {reason}")]
    #[non_exhaustive]
    RejectedByPeer {
        /// The peer.
        node: NodeId,
        /// The cause and the remedy.
        reason: String,
    },
    /// No peer responded when this node presented its new certificate.
    #[error("no peer has confirmed that it accepts the new certificate; retry later")]
    Unconfirmed,
    /// The private key does not match the certificate.
    #[error(
        "the private key in {} is not that of the certificate in {}: restore a matching pair of \
         files",
        key.display(),
        file.display()
    )]
    OtherKey {
        /// The certificate's file.
        file: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// Other users can read the private key.
    #[error(
        "private key {} has mode {mode:o} and can be read by others: chmod 600 it, or move it to \
         a file system that supports permissions, and issue another if it may have leaked. Mount \
         a Kubernetes Secret with `defaultMode: 0440`",
        file.display()
    )]
    KeyExposed {
        /// The file's path.
        file: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The certificate has no valid `consensus://` name.
    #[error("the certificate names no cluster identity: {0}")]
    NotOurs(#[from] NameError),
    /// The certificate names another identity.
    #[error("the certificate names {found}, but {expected} was configured")]
    WrongIdentity {
        /// The identity in the certificate.
        found: String,
        /// The configured identity.
        expected: String,
    },
    /// The certificate authority could not issue a certificate.
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    /// The TLS library rejects this identity.
    #[error("cannot use this identity for TLS: {0}")]
    Tls(String),
}

/// Why a certificate names no identity.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The certificate is truncated or not X.509.
    #[error("it cannot be parsed")]
    Unparsable,
    /// The certificate does not have exactly one `consensus://` subject alternative name.
    #[error("it carries {0} names of the form consensus://cluster/role, and must carry one")]
    NotOneName(usize),
    /// The certificate in this file names no identity, so a foreign CA has issued it.
    #[error("{}: {source}: issue it with this cluster's authority", file.display())]
    InFile {
        /// The file's path.
        file: PathBuf,
        /// The problem with the certificate.
        source: Box<Self>,
    },
    /// The name does not follow the scheme.
    #[error("its name {0} is not of the form consensus://cluster/role")]
    Malformed(String),
}

/// Why a request got no response. [`is_unknown`](Self::is_unknown) tells whether it may have been
/// executed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No response arrived in time.
    #[error("no response in time; the request may have been executed")]
    Timeout,
    /// The connection was lost after the request had been sent.
    #[error("connection to node {0} lost; the request may have been executed")]
    Disconnected(NodeId),
    /// The node could not be reached; nothing was sent.
    #[error("node {node} cannot be reached: {reason}")]
    Unreachable {
        /// The node.
        node: NodeId,
        /// The transport's error.
        reason: String,
    },
    /// No address is known for the node.
    #[error("no address is known for node {0}")]
    UnknownNode(NodeId),
    /// The request exceeds the node's frame limit; nothing was sent.
    #[error("a call of {size} bytes exceeds the node's limit of {limit}")]
    TooLarge {
        /// The frame's size in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The request was executed, but its result exceeds the response size limit. A retry would fail
    /// in the same way, so ask for less at a time.
    #[error(
        "the request was executed, but its result of {size} bytes exceeds the limit of {limit}: \
         ask for less at a time"
    )]
    AnswerTooLong {
        /// The response's size in bytes.
        size: u64,
        /// The limit in bytes.
        limit: u64,
    },
    /// Another node has become the leader while the request was in flight.
    #[error("node {from} no longer leads, node {to} does; the request may have been executed")]
    LeaderChanged {
        /// The node to which the request was sent.
        from: NodeId,
        /// The new leader.
        to: NodeId,
    },
    /// The node rejected the request because of the client's role or the request's content.
    #[error("the node rejected the request: {0}")]
    Denied(String),
    /// The client has been closed.
    #[error("the client is closed")]
    Closed,
}

impl CallError {
    /// Whether the request may have been executed, or may still be. If false, it was not, and a
    /// retry is safe.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(
            self,
            Self::Timeout
                | Self::Disconnected(_)
                | Self::LeaderChanged { .. }
                | Self::AnswerTooLong { .. }
        )
    }
}

/// Why a command for an emulated link was rejected. Nothing has changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot read link command `{command}`: {reason}")]
pub struct LinkError {
    /// The command.
    pub command: String,
    /// The cause and the remedy.
    pub reason: String,
}

/// Formats an error and its causes as one line. Omits causes that the message already contains.
///
/// ```
/// let error = "many".parse::<u16>().unwrap_err();
/// assert_eq!(net_quic::explain(&error), "invalid digit found in string");
/// ```
#[must_use]
pub fn explain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    for cause in causes.map(ToString::to_string) {
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}
