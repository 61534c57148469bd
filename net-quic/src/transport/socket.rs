//! Opens and releases the UDP socket of a QUIC endpoint.

use crate::error::NetError;
use crate::transport::link::LinkControl;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, TokioRuntime, UdpPoller};
use socket2::SockRef;
use std::{
    fmt,
    io::{self, IoSliceMut},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{io::Interest, time::sleep};

/// Size of the kernel receive buffer. The usual 208 KiB hold about 90 packets, which thousands of
/// clients can send while this process is descheduled.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// Binds `address`. The commands use `[::]` for nodes with host names, meaning all local addresses,
/// so it falls back to `0.0.0.0` if the kernel has no IPv6.
fn bind_with_ipv4_fallback<T>(
    address: SocketAddr,
    bind: impl Fn(SocketAddr) -> io::Result<T>,
) -> io::Result<T> {
    bind(address).or_else(|error| {
        if error.kind() == io::ErrorKind::AddrInUse || address.ip() != Ipv6Addr::UNSPECIFIED {
            return Err(error);
        }
        let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
        bind(wildcard).map_err(|_| error)
    })
}

/// Opens a socket, wrapped in emulated links if `link` is given. The address stays bound for as
/// long as the returned `Weak` has strong references.
pub(crate) fn open(
    address: SocketAddr,
    config: quinn::EndpointConfig,
    server_config: Option<quinn::ServerConfig>,
    link: Option<&LinkControl>,
) -> Result<(quinn::Endpoint, Weak<dyn AsyncUdpSocket>), NetError> {
    let bind_error = |source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => NetError::AddressInUse(address),
        _ => NetError::Bind { address, source },
    };
    let mut socket = bind_udp(address).map_err(bind_error)?;
    let runtime = Arc::new(TokioRuntime);
    let weak_socket = Arc::downgrade(&socket);
    if let Some(link) = link {
        socket = link.wrap(socket);
    }
    let endpoint =
        quinn::Endpoint::new_with_abstract_socket(config, server_config, socket, runtime);
    Ok((endpoint.map_err(bind_error)?, weak_socket))
}

/// A socket that needs one read per readiness event. Quinn's own socket does a second read just to
/// get `WouldBlock`.
#[derive(Debug)]
struct Socket {
    io: tokio::net::UdpSocket,
    state: UdpSocketState,
}

fn bind_udp(address: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    #[cfg(feature = "simulation")]
    if let Some(bind_result) = crate::simulation::bind(address) {
        return bind_result;
    }
    let socket = bind_with_ipv4_fallback(address, UdpSocket::bind)?;
    // Best effort: a smaller buffer only drops packets sooner.
    let _ = SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
    Ok(Arc::new(Socket::new(socket)?))
}

impl Socket {
    fn new(socket: UdpSocket) -> io::Result<Self> {
        Ok(Self {
            // This sets the socket to non-blocking, which `from_std` below requires.
            state: UdpSocketState::new((&socket).into())?,
            io: tokio::net::UdpSocket::from_std(socket)?,
        })
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { socket: self, readiness: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let send = || self.state.send((&self.io).into(), transmit);
        self.io.try_io(Interest::WRITABLE, send)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.io.poll_recv_ready(context))?;
            let mut received_count = None;
            let _ = self.io.try_io(Interest::READABLE, || {
                let datagram_count = self.state.recv((&self.io).into(), buffers, meta)?;
                received_count = Some(datagram_count);
                match datagram_count < buffers.len() {
                    // A partial batch means that the socket is drained, so clear its readiness.
                    // Tokio clears only the readiness seen before the read, so a datagram that has
                    // arrived since is still reported.
                    true => Err(io::Error::from(io::ErrorKind::WouldBlock)),
                    false => Ok(()),
                }
            });
            // Ignore errors: they concern one datagram or address, not the endpoint.
            if let Some(datagram_count) = received_count {
                return Poll::Ready(Ok(datagram_count));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Waits until a socket is writable. Each connection has its own, because tokio's poll method wakes
/// only the last task that called it.
struct WritablePoller {
    socket: Arc<Socket>,
    readiness: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writable").finish_non_exhaustive()
    }
}

impl UdpPoller for WritablePoller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let socket = Arc::clone(&self.socket);
        let wait_writable = || -> Pin<Box<dyn Future<Output = _> + Send + Sync>> {
            Box::pin(async move { socket.io.writable().await })
        };
        let result =
            ready!(self.readiness.get_or_insert_with(wait_writable).as_mut().poll(context));
        self.readiness = None;
        Poll::Ready(result)
    }
}

/// Detaches the socket from a closed endpoint, even if the endpoint is still referenced, and waits
/// until the address is free.
pub(crate) async fn release(endpoint: &quinn::Endpoint, socket: &Weak<dyn AsyncUdpSocket>) {
    if let Ok(address) = endpoint.local_addr() {
        // Rebind twice, because an endpoint also retains its previous socket.
        for _ in 0..2 {
            let _ = endpoint.rebind_abstract(Arc::new(NullSocket(address)));
        }
    }
    // Connections drop the socket the next time they are polled.
    while socket.strong_count() > 0 {
        sleep(Duration::from_millis(1)).await;
    }
}

/// A placeholder socket that receives nothing and discards what is sent.
#[derive(Debug)]
struct NullSocket(SocketAddr);

impl AsyncUdpSocket for NullSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysReady)
    }

    fn try_send(&self, _: &Transmit<'_>) -> io::Result<()> {
        Ok(())
    }

    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0)
    }
}

#[derive(Debug)]
pub(crate) struct AlwaysReady;

impl UdpPoller for AlwaysReady {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ipv6_wildcard_falls_back_to_ipv4() {
        let bind_without_ipv6 = |address: SocketAddr| match address {
            SocketAddr::V4(_) => Ok(address),
            SocketAddr::V6(_) => Err(io::ErrorKind::Unsupported.into()),
        };
        let bind_to = |text: &str| {
            bind_with_ipv4_fallback(text.parse().expect("an address"), bind_without_ipv6).ok()
        };
        assert_eq!(bind_to("[::]:4700"), "0.0.0.0:4700".parse().ok());
        assert_eq!(bind_to("[::1]:4700"), None, "that is one address");
    }
}
