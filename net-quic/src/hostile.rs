//! A misbehaving client that writes raw bytes over quinn. Authentication tests use it, as do the
//! faults `badcert`, `garbage` and `slowloris` of real clusters. Requires the feature `hostile`.

use crate::{Identity, transport::config::PEER_VERSION_MIN};
use consensus_core::{ClusterId, NodeId};
use quinn::{Connection, Endpoint, RecvStream, SendStream, crypto::rustls::QuicClientConfig};
use rustls::{
    ClientConfig, RootCertStore,
    client::{ClientSessionStore, Resumption, Tls12Resumption},
};
use std::{fmt, io, net::SocketAddr, sync::Arc};

/// The ALPN protocol of peers.
pub const PEER: &[u8] = crate::pki::tls::PEER_ALPN;
/// The ALPN protocol of clients.
pub const CLIENT: &[u8] = crate::pki::tls::CLIENT_ALPN;

/// Why an operation of the client failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HostileError {
    /// The node rejected the connection, or was unreachable.
    #[error("the connection ended: {0}")]
    Ended(#[from] quinn::ConnectionError),
    /// The node no longer reads this stream.
    #[error("nothing can be written: {0}")]
    Write(#[from] quinn::WriteError),
    /// The node has closed this stream.
    #[error("nothing can be read: {0}")]
    Read(#[from] quinn::ReadExactError),
    /// The node's reply was not a hello.
    #[error("no hello came back")]
    NoHello,
    /// No socket could be opened, or the TLS library rejects the certificate.
    #[error("cannot dial: {0}")]
    Local(String),
}

impl From<io::Error> for HostileError {
    fn from(error: io::Error) -> Self {
        Self::Local(error.to_string())
    }
}

/// A connection on which anything can be sent.
pub struct Raw {
    /// Kept alive for the connection.
    pub endpoint: Endpoint,
    /// The connection.
    pub connection: Connection,
}

impl fmt::Debug for Raw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raw").finish_non_exhaustive()
    }
}

/// The fields of a hello, each of which can be forged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The magic number.
    pub magic: [u8; 8],
    /// The cluster ID.
    pub cluster: u128,
    /// The claimed node ID. Zero for a client.
    pub node: u16,
    /// The disk ID.
    pub disk: u128,
    /// The boot number.
    pub boot: u32,
    /// The oldest and the newest wire version.
    pub versions: (u8, u8),
    /// The largest frame that the sender accepts.
    pub frame_bytes_max: u32,
}

impl Hello {
    /// The hello of an honest node.
    #[must_use]
    pub fn of(cluster: ClusterId, node: u16, boot: u32) -> Self {
        Self {
            magic: *b"cnsnsus1",
            cluster: cluster.0,
            node,
            disk: node.into(),
            boot,
            versions: (1, if node == 0 { 1 } else { PEER_VERSION_MIN }),
            frame_bytes_max: 1 << 20,
        }
    }

    /// Encodes the hello as a length-prefixed frame.
    #[must_use]
    pub fn frame(&self) -> Vec<u8> {
        let mut bytes = self.magic.to_vec();
        bytes.extend(self.cluster.to_le_bytes());
        bytes.extend(self.node.to_le_bytes());
        bytes.extend(self.disk.to_le_bytes());
        bytes.extend(self.boot.to_le_bytes());
        bytes.extend([self.versions.0, self.versions.1]);
        bytes.extend(self.frame_bytes_max.to_le_bytes());
        frame(&bytes)
    }

    /// The hello and, from a node, the frames that its peer waits for: a lineage of the kind
    /// `NoDisk`, and the verdict `Accepted`.
    pub(crate) fn opening_frames(&self) -> Vec<u8> {
        if self.node == 0 {
            return self.frame();
        }
        [self.frame(), frame(&[1]), frame(&[1])].concat()
    }
}

/// Prefixes a payload with its length.
#[must_use]
pub fn frame(payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_le_bytes()[..], payload].concat()
}

/// Builds a client configuration that offers `alpn` and optionally presents the certificate of
/// `identity`. With a session `store`, it attempts resumption and early data.
///
/// # Errors
/// If the TLS library rejects the certificates.
pub fn config(
    identity: &Identity,
    presents_certificate: bool,
    alpn: &[u8],
    store: Option<Arc<dyn ClientSessionStore>>,
) -> Result<quinn::ClientConfig, HostileError> {
    let local_error = |error: &dyn fmt::Display| HostileError::Local(error.to_string());
    let mut roots = RootCertStore::empty();
    for authority in identity.trust() {
        roots.add(authority.clone()).map_err(|e| local_error(&e))?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| local_error(&e))?
        .with_root_certificates(roots);
    let mut config = if presents_certificate {
        config
            .with_client_auth_cert(identity.chain().to_vec(), identity.key().clone_key())
            .map_err(|e| local_error(&e))?
    } else {
        config.with_no_client_auth()
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    if let Some(store) = store {
        config.enable_early_data = true;
        config.resumption = Resumption::store(store).tls12_resumption(Tls12Resumption::Disabled);
    }
    let config = QuicClientConfig::try_from(config).map_err(|e| local_error(&e))?;
    Ok(quinn::ClientConfig::new(Arc::new(config)))
}

/// Opens a new socket to dial from.
///
/// # Errors
/// If no socket can be opened.
pub fn socket() -> Result<Endpoint, HostileError> {
    socket_at(1)
}

/// Like [`socket`], bound to 127.0.0.`host` to simulate another machine.
///
/// # Errors
/// If no socket can be opened.
pub fn socket_at(host: u8) -> Result<Endpoint, HostileError> {
    Ok(Endpoint::client(([127, 0, 0, host], 0).into())?)
}

/// Dials node `node` of `cluster` at `address`.
///
/// # Errors
/// If the node rejects the handshake or does not respond.
pub async fn dial(
    endpoint: Endpoint,
    address: SocketAddr,
    (cluster, node): (ClusterId, NodeId),
    config: quinn::ClientConfig,
) -> Result<Raw, HostileError> {
    let server_name = crate::pki::identity::dns_name(cluster, node);
    let connecting = endpoint
        .connect_with(config, address, &server_name)
        .map_err(|error| HostileError::Local(error.to_string()))?;
    let connection = connecting.await?;
    Ok(Raw { endpoint, connection })
}

impl Raw {
    /// Opens the hello stream and writes `first_bytes` to it.
    ///
    /// # Errors
    /// If the connection is closed.
    pub async fn begin(
        &self,
        first_bytes: &[u8],
    ) -> Result<(SendStream, RecvStream), HostileError> {
        let (mut send, recv) = self.connection.open_bi().await?;
        send.write_all(first_bytes).await?;
        Ok((send, recv))
    }

    /// Sends a hello and waits for the node's. As a peer, it also accepts the node's lineage.
    ///
    /// # Errors
    /// If no hello arrives.
    pub async fn settle(&self, hello: &Hello) -> Result<(SendStream, RecvStream), HostileError> {
        let (send, mut recv) = self.begin(&hello.opening_frames()).await?;
        let mut reply = vec![0; hello.frame().len()];
        recv.read_exact(&mut reply).await?;
        if reply[4..12] != hello.magic {
            return Err(HostileError::NoHello);
        }
        Ok((send, recv))
    }

    /// Opens a stream of the control class and writes `bytes` to it.
    ///
    /// # Errors
    /// If the connection is closed.
    pub async fn control(&self, bytes: &[u8]) -> Result<SendStream, HostileError> {
        let mut stream = self.connection.open_uni().await?;
        stream.write_all(&[1]).await?;
        stream.write_all(bytes).await?;
        Ok(stream)
    }
}
