//! The handshake after TLS: checks the certificate and the hello, and agrees on a version.

use crate::pki::identity::{Name, Role};
use crate::transport::config::{Limits, PEER_VERSION_MIN};
use crate::transport::frame::{FrameError, FrameReader};
use crate::transport::hello::{ClaimDetails, ClaimKind, Hello, newest_common_version};
use crate::transport::stats::{Counter, Stats};
use consensus_core::NodeId;
use quinn::{Connection, ConnectionError, ReadError, SendStream, VarInt};
use rustls::pki_types::CertificateDer;
use std::{fmt, time::Duration};
use tokio::time::timeout;

/// The reason for closing a connection. Its counter also determines the QUIC close code.
#[derive(Debug)]
pub(crate) struct CloseReason {
    pub(crate) counter: Counter,
    pub(crate) reason: String,
}

impl CloseReason {
    pub(crate) fn new(counter: Counter, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { counter, reason }
    }

    /// Closes the connection, counts the reason, and logs it at most once per minute and peer.
    pub(crate) fn close(&self, connection: &Connection, stats: &Stats, peer: impl fmt::Display) {
        self.close_connection(connection);
        stats.count_and_warn(self.counter, peer, &self.reason);
    }

    /// Closes the connection with this reason.
    pub(crate) fn close_connection(&self, connection: &Connection) {
        connection.close(Self::code(self.counter), self.reason.as_bytes());
    }

    /// Whether the peer has closed `connection` for a reason with this `counter`.
    pub(crate) fn is_from_peer(connection: &Connection, counter: Counter) -> bool {
        matches!(connection.close_reason(), Some(ConnectionError::ApplicationClosed(close))
            if close.error_code == Self::code(counter))
    }

    const fn code(counter: Counter) -> VarInt {
        VarInt::from_u32(counter as u32 + 1)
    }
}

impl From<FrameError> for CloseReason {
    fn from(error: FrameError) -> Self {
        let counter = match error {
            FrameError::Oversize(_) => Counter::OversizeFrame,
            FrameError::Empty | FrameError::Torn => Counter::Undecodable,
            FrameError::Slow => Counter::FrameTimeout,
            FrameError::Lost(_) => Counter::PeersLost,
        };
        let reason = match error {
            // The error's own message is "connection lost", without the cause.
            FrameError::Lost(ReadError::ConnectionLost(cause)) => cause.to_string(),
            error => error.to_string(),
        };
        Self::new(counter, reason)
    }
}

/// A connection that has completed the handshake.
#[derive(Debug)]
pub(crate) struct EstablishedConnection {
    pub(crate) name: Name,
    pub(crate) hello: Hello,
    /// The kind of claim that this node sent in its own hello.
    pub(crate) sent_claim: ClaimKind,
    pub(crate) version: u8,
    /// The stream that carried the hellos. Clients keep using it for requests.
    pub(crate) send: SendStream,
    pub(crate) frames: FrameReader,
}

/// The certificate chain that the remote end presented, if any.
pub(crate) fn peer_chain(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = connection.peer_identity();
    let chain = identity.and_then(|erased| erased.downcast::<Vec<CertificateDer<'static>>>().ok());
    chain.map_or_else(Vec::new, |chain| *chain)
}

/// Reads the remote end's name from its certificate, and checks the cluster ID. TLS has already
/// verified the chain.
pub(crate) fn peer_certificate_info(
    connection: &Connection,
    own_hello: &Hello,
) -> Result<Name, CloseReason> {
    let unnamed_error = |reason: String| CloseReason::new(Counter::UnnamedCertificate, reason);
    let chain = peer_chain(connection);
    let leaf = chain.first().ok_or_else(|| unnamed_error("no certificate was presented".into()))?;
    let certificate_info = Name::of(leaf).map_err(|error| unnamed_error(error.to_string()))?;
    if certificate_info.cluster != own_hello.cluster {
        let reason = format!("the certificate belongs to cluster {}", certificate_info.cluster);
        return Err(CloseReason::new(Counter::WrongCluster, reason));
    }
    Ok(certificate_info)
}

/// Checks a hello against the certificate, and returns the negotiated wire version.
fn check_hello(
    certificate_info: Name,
    hello: &Hello,
    own_hello: &Hello,
) -> Result<u8, CloseReason> {
    if hello.cluster != own_hello.cluster {
        let reason = format!("the hello names cluster {}", hello.cluster);
        return Err(CloseReason::new(Counter::WrongCluster, reason));
    }
    let certified_node = match certificate_info.role {
        Role::Node(node) => node,
        _ => NodeId(0),
    };
    if hello.node != certified_node {
        let reason =
            format!("a certificate of {} claims to be node {}", certificate_info.role, hello.node);
        return Err(CloseReason::new(Counter::IdentityMismatch, reason));
    }
    let version = newest_common_version(&own_hello.versions, &hello.versions).ok_or_else(|| {
        let (peer_versions, own_versions) = (&hello.versions, &own_hello.versions);
        let reason = format!(
            "it speaks wire versions {} to {}, this node {} to {}: upgrade the older one",
            peer_versions.start(),
            peer_versions.end(),
            own_versions.start(),
            own_versions.end()
        );
        CloseReason::new(Counter::UnknownVersion, reason)
    })?;
    let is_between_nodes = hello.node != NodeId(0) && own_hello.node != NodeId(0);
    if is_between_nodes && version < PEER_VERSION_MIN {
        let older_node = if *hello.versions.end() == version { hello.node } else { own_hello.node };
        let reason = format!(
            "node {older_node} speaks wire version {version}, of a release before 0.1.4: upgrade \
             through each release, or stop all nodes and upgrade them together"
        );
        return Err(CloseReason::new(Counter::UnknownVersion, reason));
    }
    Ok(version)
}

async fn write_hello(send_stream: &mut SendStream, own_hello: &Hello) -> Result<(), CloseReason> {
    let mut bytes = Vec::new();
    let mut push_frame = |payload: &[u8]| {
        bytes.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        bytes.extend_from_slice(payload);
    };
    push_frame(&own_hello.encode());
    if let Some(listed_at) = own_hello.listed_at.filter(|_| own_hello.joined) {
        push_frame(&listed_at.0.to_le_bytes());
    }
    if let Some(details) = &own_hello.details {
        push_frame(&details.encode());
    }
    let lost_error =
        |error: quinn::WriteError| CloseReason::new(Counter::PeersLost, error.to_string());
    send_stream.write_all(&bytes).await.map_err(lost_error)
}

async fn read_hello(frames: &mut FrameReader, deadline: Duration) -> Result<Hello, CloseReason> {
    let bad_hello = |reason: String| CloseReason::new(Counter::BadHello, reason);
    let frame = match frames.read_one().await {
        Ok(Some(frame)) => frame,
        Ok(None) => return Err(bad_hello("the stream ended before a hello".into())),
        Err(FrameError::Lost(error)) => {
            return Err(CloseReason::new(Counter::PeersLost, error.to_string()));
        }
        Err(FrameError::Oversize(length)) => {
            let reason = format!("a first frame of {length} bytes is too large for a hello");
            return Err(CloseReason::new(Counter::OversizeFrame, reason));
        }
        Err(error) => return Err(bad_hello(format!("instead of a hello: {error}"))),
    };
    let mut hello =
        Hello::decode(&frame).ok_or_else(|| bad_hello("the first frame is not a hello".into()))?;
    if let Some(listed_at) = &mut hello.listed_at {
        let frame = frames.read_one().await?.unwrap_or_default();
        let bytes = frame[..].try_into();
        listed_at.0 =
            u64::from_le_bytes(bytes.map_err(|_| bad_hello("no entry follows the hello".into()))?);
    }
    if let Some(details) = &mut hello.details {
        frames.set_limits(ClaimDetails::BYTES_MAX, deadline);
        let frame = frames.read_one().await?.unwrap_or_default();
        let decoded = ClaimDetails::decode(&frame);
        *details = decoded.ok_or_else(|| bad_hello("no claim follows the hello".into()))?;
    }
    Ok(hello)
}

async fn with_deadline<T>(
    deadline: Duration,
    hello_exchange: impl Future<Output = Result<T, CloseReason>>,
) -> Result<T, CloseReason> {
    let timeout_error = || CloseReason::new(Counter::HandshakeTimeout, "no hello in time");
    timeout(deadline, hello_exchange).await.unwrap_or_else(|_| Err(timeout_error()))
}

fn connection_lost(error: ConnectionError) -> CloseReason {
    CloseReason::new(Counter::PeersLost, error.to_string())
}

/// The dialer's side of the handshake: sends its hello, then waits for the reply. `expected_node` is the
/// node that it expects.
pub(crate) async fn run_as_dialer(
    connection: &Connection,
    own_hello: &Hello,
    limits: &Limits,
    expected_node: NodeId,
) -> Result<EstablishedConnection, CloseReason> {
    let certificate_info = peer_certificate_info(connection, own_hello)?;
    if certificate_info.role != Role::Node(expected_node) {
        let reason = format!(
            "dialed node {expected_node}, but got a certificate of {}",
            certificate_info.role
        );
        return Err(CloseReason::new(Counter::IdentityMismatch, reason));
    }
    with_deadline(limits.handshake_deadline, async {
        let (mut send_stream, recv_stream) = connection.open_bi().await.map_err(connection_lost)?;
        write_hello(&mut send_stream, own_hello).await?;
        let mut frames = FrameReader::new(recv_stream, Hello::BYTES, limits.handshake_deadline);
        let hello = read_hello(&mut frames, limits.handshake_deadline).await?;
        establish(certificate_info, hello, own_hello, send_stream, frames, limits)
    })
    .await
}

/// The listener's side of the handshake: reads the dialer's hello, then sends its own. The dialer
/// treats that reply as acceptance, so `admit` runs first.
pub(crate) async fn run_as_listener<T>(
    connection: &Connection,
    certificate_info: Name,
    own_hello: &Hello,
    limits: &Limits,
    admit: impl FnOnce() -> Result<T, CloseReason>,
) -> Result<(EstablishedConnection, T), CloseReason> {
    with_deadline(limits.handshake_deadline, async {
        let (send_stream, recv_stream) = connection.accept_bi().await.map_err(connection_lost)?;
        let mut frames = FrameReader::new(recv_stream, Hello::BYTES, limits.handshake_deadline);
        let hello = read_hello(&mut frames, limits.handshake_deadline).await?;
        let mut established =
            establish(certificate_info, hello, own_hello, send_stream, frames, limits)?;
        // Close with the reason before the stream is dropped. Otherwise the dialer would see the
        // end of the stream first, and report that.
        let admission =
            admit().inspect_err(|close_reason| close_reason.close_connection(connection))?;
        write_hello(&mut established.send, own_hello).await?;
        Ok((established, admission))
    })
    .await
}

fn establish(
    certificate_info: Name,
    hello: Hello,
    own_hello: &Hello,
    send_stream: SendStream,
    mut frames: FrameReader,
    limits: &Limits,
) -> Result<EstablishedConnection, CloseReason> {
    let version = check_hello(certificate_info, &hello, own_hello)?;
    frames.set_limits(limits.frame_bytes_max, limits.frame_deadline);
    Ok(EstablishedConnection {
        name: certificate_info,
        hello,
        sent_claim: own_hello.claim_kind(),
        version,
        send: send_stream,
        frames,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ClusterCa,
        pki::{identity::dns_name, tls},
        transport::quic,
    };
    use consensus_core::{Boot, ClusterId, DiskId};

    /// Several tasks notice a lost connection, and any of them may report it first.
    #[test]
    fn a_stream_whose_connection_is_lost_reports_the_cause() {
        let read_error = ReadError::ConnectionLost(ConnectionError::TimedOut);
        assert_eq!(CloseReason::from(FrameError::Lost(read_error)).reason, "timed out");
    }

    /// A client sends requests as soon as it has the node's hello, and would lose them if it were
    /// rejected afterwards.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_hello_is_sent_before_the_admission_decision() {
        let (cluster, node, limits) = (ClusterId(7), NodeId(1), Limits::default());
        let authority = ClusterCa::generate(cluster).unwrap();
        let hello = |node: NodeId| Hello {
            cluster,
            node,
            disk: DiskId(0),
            boot: Boot(0),
            versions: limits.versions.clone(),
            frame_bytes_max: limits.frame_bytes_max,
            joined: false,
            listed_at: None,
            details: None,
        };
        let any_port = ([127, 0, 0, 1], 0).into();
        let identity = authority.issue(Role::Node(node)).unwrap();
        let server_config = quic::server_config(&identity, &limits, &Default::default()).unwrap();
        let server = quinn::Endpoint::server(server_config, any_port).unwrap();
        let identity = authority.issue(Role::Client).unwrap();
        let config =
            quic::client_config(&identity, tls::CLIENT_ALPN, &limits, &Default::default()).unwrap();
        let client = quinn::Endpoint::client(any_port).unwrap();
        let address = server.local_addr().unwrap();
        let connecting = client.connect_with(config, address, &dns_name(cluster, node));
        let connecting = connecting.unwrap();
        let accepting = async { server.accept().await.unwrap().await };
        let (dialer_connection, connection) = tokio::try_join!(connecting, accepting).unwrap();
        let admit = || {
            let sent_frame_count = || connection.stats().frame_tx.stream;
            for _ in 0..50 {
                if sent_frame_count() > 0 {
                    break;
                }
                // Give other threads time to send anything that has been written.
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok(sent_frame_count())
        };
        let (certificate_result, listener_hello, dialer_hello) =
            (peer_certificate_info(&connection, &hello(node)), hello(node), hello(NodeId(0)));
        let (listener_result, dialer_result) = tokio::join!(
            run_as_listener(
                &connection,
                certificate_result.unwrap(),
                &listener_hello,
                &limits,
                admit
            ),
            run_as_dialer(&dialer_connection, &dialer_hello, &limits, node),
        );
        assert_eq!(listener_result.unwrap().1, 0);
        dialer_result.unwrap();
    }
}
