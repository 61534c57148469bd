//! Checks that UDP from this machine reaches remote nodes. A bastion or a cloud firewall often
//! passes only ssh.

use super::Nodes;
use anyhow::{Context as _, bail};
use consensus_core::NodeId;
use futures_util::future::{join_all, try_join_all};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};
use tokio::{
    net::UdpSocket,
    time::{Instant, timeout},
};

/// Time limit for a response to any probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between probes, which may be lost.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The number of timed probes. The fastest counts, to filter out CPU delays.
const TIMED_PROBE_COUNT: usize = 5;
/// A timed probe counts as lost after this long.
const TIMED_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Nodes {
    /// The longest round trip between the machines of two nodes, without emulated delay. `None` if a
    /// machine cannot measure it. The nodes' own estimates are no substitute: so soon after their start,
    /// those mostly contain the CPU time of the handshakes.
    pub(super) async fn probe_peer_round_trips(&self) -> Option<Duration> {
        // One node stands for each machine, and two for a single machine.
        let probed_count = self.hosts.for_nodes().count().max(2);
        let probed: Vec<_> = self.addresses.iter().take(probed_count).collect();
        let longest_from = async |index: usize| {
            let later_addresses: Vec<_> =
                probed[index + 1..].iter().map(|(_, address)| **address).collect();
            self.hosts.host_of(*probed[index].0)?.longest_round_trip(&later_addresses).await
        };
        let round_trips = join_all((0..probed.len() - 1).map(longest_from)).await;
        round_trips.into_iter().try_fold(Duration::ZERO, |longest, next| Some(longest.max(next?)))
    }

    /// Waits until every remote node has responded to a datagram.
    ///
    /// # Errors
    /// Names the first node that has not, and the remedy.
    pub(super) async fn check_reachable(&mut self) -> anyhow::Result<()> {
        let probes = self.addresses.iter();
        let probes = probes.map(|(node, address)| self.probe(*node, *address));
        let Err(error) = try_join_all(probes).await else {
            return Ok(());
        };
        Err(self.unexpected_exit().unwrap_or(error))
    }

    async fn probe(&self, node: NodeId, address: SocketAddr) -> anyhow::Result<()> {
        let Some(host) = self.hosts.host_of(node) else {
            return Ok(());
        };
        // Do not spend the whole time limit in every run on a host that never responded.
        let time_limit = match host.first_probe_succeeded.get() {
            Some(false) => PROBE_TIMEOUT / 10,
            _ => PROBE_TIMEOUT,
        };
        let is_responsive =
            responds(address, time_limit + self.slack).await.with_context(|| {
                format!(
                    "cannot send UDP to node {node} at {address}; check the route and the firewall"
                )
            })?;
        host.first_probe_succeeded.get_or_init(|| is_responsive);
        if !is_responsive {
            bail!(
                "node {node} listens at {address}, but does not respond to UDP from this machine; \
                 allow all UDP ports in the firewall, or run this command inside the nodes' network"
            );
        }
        Ok(())
    }
}

/// The hidden command `round-trip`.
///
/// # Errors
/// If a node does not respond.
pub(crate) fn print_round_trip(addresses: &[SocketAddr]) -> anyhow::Result<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let round_trips = runtime.block_on(try_join_all(addresses.iter().copied().map(round_trip)))?;
    let round_trips: Option<Vec<_>> = round_trips.into_iter().collect();
    let longest = round_trips.context("a node does not respond to UDP")?.into_iter().max();
    crate::output::showln!("{}", longest.unwrap_or_default().as_micros());
    Ok(crate::exit_status::DONE)
}

/// The round trip from this machine to the QUIC endpoint at `address`; `None` if it does not respond.
///
/// # Errors
/// If nothing can be sent there.
pub(in crate::cluster) async fn round_trip(address: SocketAddr) -> io::Result<Option<Duration>> {
    let mut round_trips = Vec::new();
    for _ in 0..TIMED_PROBE_COUNT {
        // A new socket cannot receive the late response to an earlier probe.
        let socket = socket_for(address).await?;
        let sent_at = Instant::now();
        socket.send_to(&PROBE, address).await?;
        if let Ok(result) = timeout(TIMED_PROBE_TIMEOUT, socket.recv_from(&mut [0; 1200])).await {
            round_trips.push(result.map(|_| sent_at.elapsed())?);
        }
    }
    Ok(round_trips.into_iter().min())
}

/// A long header, a reserved version and a connection ID of 8 bytes, padded to the minimum size.
///
/// An endpoint responds with the versions that it supports (RFC 9000, section 6). That needs neither
/// certificates nor a protocol that is ready, so their failures are not blamed on the network.
const PROBE: [u8; 1200] = {
    let mut probe = [0; 1200];
    probe.split_at_mut(6).0.copy_from_slice(&[0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8]);
    probe
};

async fn socket_for(address: SocketAddr) -> io::Result<UdpSocket> {
    let local_ip: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    UdpSocket::bind((local_ip, 0)).await
}

/// Whether a QUIC endpoint at `address` responds within `time_limit`.
async fn responds(address: SocketAddr, time_limit: Duration) -> io::Result<bool> {
    let socket = socket_for(address).await?;
    let mut response = [0; 1200];
    for _ in 0..time_limit.as_millis() / PROBE_INTERVAL.as_millis() {
        socket.send_to(&PROBE, address).await?;
        if let Ok(receive_result) = timeout(PROBE_INTERVAL, socket.recv_from(&mut response)).await
            && receive_result?.1.port() == address.port()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_port_that_drops_datagrams_is_diagnosed_within_fifteen_seconds() {
        let silent_socket = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        let (address, started_at) =
            (silent_socket.local_addr().expect("it is bound"), Instant::now());
        assert!(!responds(address, PROBE_TIMEOUT).await.expect("it is sent"));
        assert!(started_at.elapsed() < Duration::from_secs(15));
    }

    #[tokio::test]
    async fn a_lost_probe_is_repeated() {
        let lossy_socket = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        let address = lossy_socket.local_addr().expect("it is bound");
        tokio::spawn(async move {
            let mut buffer = [0; 1200];
            lossy_socket.recv_from(&mut buffer).await?;
            let (_, sender) = lossy_socket.recv_from(&mut buffer).await?;
            lossy_socket.send_to(b"versions", sender).await
        });
        assert!(responds(address, PROBE_TIMEOUT).await.expect("it is sent"));
    }
}
