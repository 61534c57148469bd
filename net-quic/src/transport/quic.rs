//! Configuration of quinn.

use crate::error::NetError;
use crate::pki::identity::Identity;
use crate::pki::tls;
use crate::transport::acknowledged::CountingFactory;
use crate::transport::config::Limits;
use crate::transport::deadline;
use crate::transport::uplink::Uplink;
use quinn::{
    AckFrequencyConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt,
    congestion::CubicConfig,
};
use quinn_proto::HashedConnectionIdGenerator;
use ring::{digest, hmac};
use std::{sync::Arc, time::Duration};

/// The initial congestion window. It fits a log batch, which suits the networks between peers.
const INITIAL_WINDOW_BYTES: u64 = 128 << 10;

/// The size that every path must carry [RFC 9000, section 14].
const DATAGRAM_BYTES_MIN: u16 = 1_200;
/// The upper bound for MTU discovery. With jumbo frames or loopback, larger packets save encryption
/// and acknowledgements. Quinn sends ten per system call, which must stay below the 64 KiB limit of
/// UDP.
const DATAGRAM_BYTES_MAX: u16 = 6_500;
const _: () = assert!(10 * DATAGRAM_BYTES_MAX as usize <= 65_507);

/// The number of packets that trigger a standalone ACK. Almost every message gets a reply that
/// carries the ACK, and a standalone one would needlessly wake the sender while it waits for its
/// disk.
const ACK_ELICITING_THRESHOLD: u32 = 10;
/// The longest that an ACK waits for a reply to travel with. Loss detection waits at least this
/// long, so QUIC's default of 25 ms would make one loss cost a hundred LAN round trips.
const MAX_ACK_DELAY: Duration = Duration::from_millis(5);

/// A packet is lost if a later one is acknowledged and this many round trips have passed, as in RACK
/// [RFC 8985]. QUIC's default is 9/8, or three later packets [RFC 9002, section 6.1], but quinn
/// never undoes a false verdict, so slight reordering would keep the congestion window small.
/// `tests/suite/loss_detection.rs` measures the rate under both reordering and real loss.
const LOSS_DELAY_ROUND_TRIPS: f32 = 1.25;

/// Derives a secret from the node's private key, so it is the same after a restart.
fn derive_secret(identity: &Identity, purpose: &[u8]) -> digest::Digest {
    let mut context = digest::Context::new(&digest::SHA256);
    context.update(purpose);
    context.update(identity.key().secret_der());
    context.finish()
}

/// Derives the keys for stateless resets and connection IDs from secrets that survive a restart. A
/// restarted node can then reset its old connections immediately, instead of leaving peers to wait
/// for the idle timeout.
pub(crate) fn endpoint_config(identity: &Identity) -> quinn::EndpointConfig {
    let reset_key = derive_secret(identity, b"consensus stateless reset 1");
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, reset_key.as_ref());
    let mut connection_id_key = [0; 8];
    connection_id_key
        .copy_from_slice(&derive_secret(identity, b"consensus connection id 1").as_ref()[..8]);
    let connection_id_key = u64::from_le_bytes(connection_id_key);
    let mut config = quinn::EndpointConfig::new(Arc::new(reset_key));
    // After a restart every client has a stale connection, and the default would reset only fifty
    // per second. A reset is shorter than the packet that triggers it, so it cannot amplify traffic
    // or loop.
    config.rng_seed(crate::random::bytes().ok());
    config.min_reset_interval(Duration::ZERO);
    // Fails only for sizes below 1200.
    let _ = config.max_udp_payload_size(DATAGRAM_BYTES_MAX);
    config
        .cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(connection_id_key)));
    #[cfg(feature = "simulation")]
    crate::simulation::handshake::seed_endpoint(&mut config, connection_id_key);
    config
}

/// The same for a socket that only sends probes. Its peers do not search for the MTU either.
pub(crate) fn probe_endpoint_config(identity: &Identity) -> quinn::EndpointConfig {
    let mut config = endpoint_config(identity);
    let _ = config.max_udp_payload_size(DATAGRAM_BYTES_MIN);
    config
}

/// At least three keep-alives per idle timeout, or packet loss would close idle connections.
fn keep_alive_interval(limits: &Limits) -> Duration {
    let configured_interval = deadline::bounded(limits.keep_alive);
    // QUIC counts in milliseconds, and zero disables the timeout.
    match limits.idle_timeout.as_millis() {
        0 => configured_interval,
        _ => configured_interval.min(limits.idle_timeout / 3),
    }
}

fn transport_config(limits: &Limits, uplink: &Uplink) -> TransportConfig {
    let mut config = TransportConfig::default();
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW_BYTES);
    let mut mtu_discovery = MtuDiscoveryConfig::default();
    mtu_discovery.upper_bound(DATAGRAM_BYTES_MAX);
    let mut ack_frequency = AckFrequencyConfig::default();
    ack_frequency
        .ack_eliciting_threshold(VarInt::from_u32(ACK_ELICITING_THRESHOLD))
        .max_ack_delay(Some(MAX_ACK_DELAY))
        // A packet that was overtaken is acknowledged at once. On a short path, it would otherwise be taken
        // for lost while its acknowledgement waits.
        .reordering_threshold(VarInt::from_u32(1));
    config
        .mtu_discovery_config(Some(mtu_discovery))
        .ack_frequency_config(Some(ack_frequency))
        .time_threshold(LOSS_DELAY_ROUND_TRIPS)
        // No count suits every link: the faster it is, the more packets one can overtake.
        .packet_threshold(u32::MAX)
        // The hello stream, which clients keep using, and one stream per message class.
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(3))
        .receive_window(VarInt::from_u32(limits.receive_window))
        .stream_receive_window(VarInt::from_u32(limits.stream_receive_window))
        .send_window(limits.send_window)
        .max_idle_timeout(IdleTimeout::try_from(limits.idle_timeout).ok())
        .keep_alive_interval(Some(keep_alive_interval(limits)))
        .initial_rtt(limits.initial_rtt)
        .congestion_controller_factory(Arc::new(CountingFactory(
            Arc::new(congestion),
            uplink.clone(),
        )))
        .datagram_receive_buffer_size(None)
        .allow_spin(false);
    config
}

/// The configuration for accepting connections.
pub(crate) fn server_config(
    identity: &Identity,
    limits: &Limits,
    uplink: &Uplink,
) -> Result<quinn::ServerConfig, NetError> {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls::server_config(identity)?));
    config
        .transport_config(Arc::new(transport_config(limits, uplink)))
        .time_source(Arc::new(tls::WallClock))
        .max_incoming(limits.handshakes)
        .incoming_buffer_size(64 << 10)
        .incoming_buffer_size_total(2 << 20);
    #[cfg(feature = "simulation")]
    crate::simulation::handshake::seed_server(&mut config);
    Ok(config)
}

/// The configuration for dialing.
pub(crate) fn client_config(
    identity: &Identity,
    alpn: &[u8],
    limits: &Limits,
    uplink: &Uplink,
) -> Result<quinn::ClientConfig, NetError> {
    let mut config = quinn::ClientConfig::new(Arc::new(tls::client_config(identity, alpn)?));
    let mut transport = transport_config(limits, uplink);
    if alpn == tls::PROBE_ALPN {
        // The search for the MTU would take more of a thin link than the probe itself.
        transport.mtu_discovery_config(None);
    }
    config.transport_config(Arc::new(transport));
    #[cfg(feature = "simulation")]
    crate::simulation::handshake::seed_client(&mut config);
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterCa, Role};
    use consensus_core::{ClusterId, NodeId};
    use quinn_proto::{ConnectionIdGenerator as _, DatagramEvent};
    use std::{net::SocketAddr, time::Instant};

    #[test]
    fn keep_alives_are_sent_well_within_the_idle_timeout() {
        let effective_interval = |idle_timeout, keep_alive_every| {
            keep_alive_interval(&Limits {
                idle_timeout,
                keep_alive: keep_alive_every,
                ..Limits::default()
            })
        };
        let [one_second, ten_seconds] = [1, 10].map(Duration::from_secs);
        assert_eq!(keep_alive_interval(&Limits::default()), Limits::default().keep_alive);
        assert_eq!(effective_interval(one_second, ten_seconds), one_second / 3);
        assert_eq!(effective_interval(ten_seconds, one_second), one_second);
        assert_eq!(effective_interval(Duration::ZERO, one_second), one_second, "it is never lost");
    }

    /// A client that is not notified waits for the idle timeout.
    #[test]
    fn every_client_of_an_earlier_incarnation_receives_a_reset() {
        let authority = ClusterCa::generate(ClusterId(7)).unwrap();
        let identity = authority.issue(Role::Node(NodeId(1))).unwrap();
        let config = Arc::new(endpoint_config(&identity));
        let listener_config =
            Arc::new(server_config(&identity, &Limits::default(), &Uplink::default()).unwrap());
        let mut node = quinn_proto::Endpoint::new(config, Some(listener_config), true, None);
        // Generate connection IDs as the previous incarnation did.
        let mut connection_id_key = [0; 8];
        connection_id_key
            .copy_from_slice(&derive_secret(&identity, b"consensus connection id 1").as_ref()[..8]);
        let mut id_generator =
            HashedConnectionIdGenerator::from_key(u64::from_le_bytes(connection_id_key));
        let (now, mut reset_count) = (Instant::now(), 0);
        for port in 1..=4000 {
            let mut packet = vec![0x40];
            packet.extend_from_slice(&id_generator.generate_cid());
            packet.resize(100, 7);
            let from = SocketAddr::from(([127, 0, 0, 1], port));
            let mut response = Vec::new();
            let event = node.handle(now, from, None, None, packet[..].into(), &mut response);
            reset_count += u32::from(matches!(event, Some(DatagramEvent::Response(_))));
        }
        assert_eq!(reset_count, 4000);
    }
}
