//! Accepts incoming connections, and limits their number until they are authenticated.

use crate::pki::identity::Role;
use crate::transport::close;
use crate::transport::handshake::{self, CloseReason, EstablishedConnection};
use crate::transport::probe;
use crate::transport::quota::ConnectionCounts;
use crate::transport::server::Serve;
use crate::transport::shared::Shared;
use crate::transport::stats::Counter;
use crate::{pki::tls, transport::connection};
use quinn::{Connection, ConnectionError, Incoming, VarInt, crypto::rustls::HandshakeData};
use std::{
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc, PoisonError,
        atomic::{AtomicUsize, Ordering::AcqRel},
    },
};
use tokio::time::timeout;

/// A slot in an endpoint-wide limit, released on drop.
pub(crate) struct Slot {
    shared: Arc<Shared>,
    select_counter: fn(&Shared) -> &AtomicUsize,
}

impl Slot {
    /// Takes a slot, unless `limit` are in use.
    pub(crate) fn try_acquire(
        shared: &Arc<Shared>,
        select_counter: fn(&Shared) -> &AtomicUsize,
        limit: usize,
    ) -> Option<Self> {
        let count = select_counter(shared).fetch_add(1, AcqRel);
        let slot = Self { shared: Arc::clone(shared), select_counter };
        (count < limit).then_some(slot)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        (self.select_counter)(&self.shared).fetch_sub(1, AcqRel);
        let is_closing = *self.shared.closing.borrow();
        if is_closing {
            // Wakes the task that waits for the last client to disconnect.
            self.shared.closing.send_modify(|_| {});
        }
    }
}

/// A slot in a per-key limit, released on drop.
struct KeyedSlot<K: Ord> {
    shared: Arc<Shared>,
    select_counts: fn(&Shared) -> &ConnectionCounts<K>,
    key: K,
}

impl<K: Ord + Clone> KeyedSlot<K> {
    /// Takes a slot, unless `limit` are in use for `key`.
    fn try_acquire(
        shared: &Arc<Shared>,
        select_counts: fn(&Shared) -> &ConnectionCounts<K>,
        key: K,
        limit: usize,
    ) -> Option<Self> {
        let mut counts = select_counts(shared).0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.get(&key).copied().unwrap_or(0);
        if count >= limit {
            return None;
        }
        counts.insert(key.clone(), count + 1);
        drop(counts);
        Some(Self { shared: Arc::clone(shared), select_counts, key })
    }
}

impl<K: Ord> Drop for KeyedSlot<K> {
    fn drop(&mut self) {
        let counts = &(self.select_counts)(&self.shared).0;
        let mut counts = counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

/// The key for per-address limits: an IPv4 address, or the /64 IPv6 network that one subscriber
/// controls.
fn address_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Addr::from(u128::from(address) >> 64 << 64).into(),
    }
}

/// Accepts connections until the socket is closed.
pub(crate) async fn run(shared: Arc<Shared>) {
    let limits = shared.limits.clone();
    while let Some(incoming) = shared.quinn.accept().await {
        let handshakes_in_progress =
            shared.handshake_count.load(std::sync::atomic::Ordering::Acquire);
        let is_address_validated = incoming.remote_address_validated();
        // Under load, send a stateless retry. A spoofed flood then costs one small packet each, and
        // no state.
        if !is_address_validated
            && handshakes_in_progress >= limits.handshakes_unvalidated
            && incoming.may_retry()
        {
            shared.stats.add(Counter::Retried, 1);
            let _ = incoming.retry();
            continue;
        }
        let Some(slot) = Slot::try_acquire(&shared, |s| &s.handshake_count, limits.handshakes)
        else {
            shared.stats.add(Counter::TurnedAway, 1);
            incoming.refuse();
            continue;
        };
        // A single address must not be able to take all handshake slots.
        let address_key = address_limit_key(incoming.remote_address().ip());
        let max_handshakes = limits.handshakes_from_one;
        let Some(address_slot) = KeyedSlot::try_acquire(
            &shared,
            |s| &s.handshakes_by_address,
            address_key,
            max_handshakes,
        ) else {
            shared.stats.add(Counter::TurnedAway, 1);
            incoming.refuse();
            continue;
        };
        shared.spawn(handle_incoming(Arc::clone(&shared), incoming, (slot, address_slot)));
    }
}

async fn handle_incoming(
    shared: Arc<Shared>,
    incoming: Incoming,
    slots: (Slot, KeyedSlot<IpAddr>),
) {
    let address = incoming.remote_address();
    // Fails immediately if the remote end offers no supported ALPN protocol.
    let connecting = match incoming.accept() {
        Ok(connecting) => connecting,
        Err(error) => {
            return shared.stats.count_and_warn(Counter::HandshakeFailed, address.ip(), error);
        }
    };
    let connection = match timeout(shared.limits.handshake_deadline, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) if is_abandoned(&error) => {
            tracing::debug!(%address, "the remote end abandoned the handshake");
            return;
        }
        Ok(Err(error)) => {
            let counter = if is_revoked(&error) {
                Counter::CertificateRevoked
            } else {
                Counter::HandshakeFailed
            };
            return shared.stats.count_and_warn(counter, address.ip(), error);
        }
        Err(_) => {
            let reason = "no handshake in time";
            return shared.stats.count_and_warn(Counter::HandshakeTimeout, address.ip(), reason);
        }
    };
    if negotiated_alpn(&connection).as_deref() == Some(tls::PROBE_ALPN) {
        return probe::respond(&shared, &connection);
    }
    let establish_result = establish(&shared, &connection).await;
    drop(slots);
    match establish_result {
        Ok((established, None)) => connection::run(&shared, connection, established, false).await,
        Ok((established, Some(admitted_client))) => {
            serve_client(&shared, connection, established, admitted_client).await
        }
        // `admit_client` has already logged the cases that an operator can fix.
        Err(close_reason) if close_reason.counter == Counter::TurnedAway => {
            shared.stats.add(Counter::TurnedAway, 1);
            close_reason.close_connection(&connection);
        }
        Err(close_reason) => close_reason.close(&connection, &shared.stats, address.ip()),
    }
}

/// Whether the remote end abandoned the handshake without an error. It does that to the slower of
/// two parallel attempts, such as IPv4 and IPv6.
fn is_abandoned(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ConnectionClosed(close)
        if close.error_code == quinn_proto::TransportErrorCode::APPLICATION_ERROR)
}

/// Whether a handshake failed with the TLS alert for a revoked certificate.
fn is_revoked(error: &ConnectionError) -> bool {
    let alert = u8::from(rustls::AlertDescription::CertificateRevoked);
    matches!(error, ConnectionError::TransportError(error)
        if error.code == quinn_proto::TransportErrorCode::crypto(alert))
}

/// The negotiated ALPN protocol.
fn negotiated_alpn(connection: &Connection) -> Option<Vec<u8>> {
    let data = connection.handshake_data()?;
    data.downcast::<HandshakeData>().ok()?.protocol
}

/// Checks the certificate's role and exchanges hellos. For a client, also returns its admission.
async fn establish(
    shared: &Arc<Shared>,
    connection: &Connection,
) -> Result<(EstablishedConnection, Option<AdmittedClient>), CloseReason> {
    let is_peer = match negotiated_alpn(connection).as_deref() {
        Some(tls::PEER_ALPN) => true,
        Some(tls::CLIENT_ALPN) => false,
        _ => {
            return Err(CloseReason::new(Counter::UnknownVersion, "no known protocol was offered"));
        }
    };
    let certificate_info = handshake::peer_certificate_info(connection, &shared.hello)?;
    let is_allowed = match certificate_info.role {
        Role::Node(_) => is_peer,
        Role::Client | Role::Operator => !is_peer,
        Role::Authority => false,
    };
    if !is_allowed {
        let protocol = if is_peer { "peers" } else { "clients" };
        let reason = format!(
            "a certificate of {} may not speak the protocol of {protocol}",
            certificate_info.role
        );
        return Err(CloseReason::new(Counter::RoleRefused, reason));
    }
    let hello = &shared.hello_to(certificate_info.role);
    if certificate_info.role == Role::Node(hello.node) {
        let reason = "the connection shows this node's own certificate";
        return Err(CloseReason::new(Counter::IdentityMismatch, reason));
    }
    let admit = || {
        shared.check_revoked(connection)?;
        match is_peer {
            true => Ok(None),
            false => admit_client(shared, connection).map(Some),
        }
    };
    handshake::run_as_listener(connection, certificate_info, hello, &shared.limits, admit).await
}

/// A client that has passed the connection limits.
struct AdmittedClient {
    service: Arc<dyn Serve>,
    slots: (Slot, KeyedSlot<Vec<u8>>),
}

fn admit_client(
    shared: &Arc<Shared>,
    connection: &Connection,
) -> Result<AdmittedClient, CloseReason> {
    let rejection = |reason: &str| CloseReason::new(Counter::TurnedAway, reason);
    let slots = acquire_client_slots(shared, connection).map_err(|reason| {
        let remote_ip = connection.remote_address().ip();
        let message = format!("{reason}: raise `Limits::clients`, or `clients` in the node's file");
        shared.stats.count_and_warn(Counter::ClientsRefused, remote_ip, message);
        rejection(reason)
    })?;
    let service = shared.service();
    let service = service.ok_or_else(|| rejection("not serving yet"))?;
    Ok(AdmittedClient { service, slots })
}

/// Takes the slots that a client holds while it is connected, or returns the limit that was
/// reached.
fn acquire_client_slots(
    shared: &Arc<Shared>,
    connection: &Connection,
) -> Result<(Slot, KeyedSlot<Vec<u8>>), &'static str> {
    let (max_clients, max_per_certificate) = (shared.limits.clients, shared.limits.clients_of_one);
    let slot =
        Slot::try_acquire(shared, |s| &s.client_count, max_clients).ok_or("too many clients")?;
    let chain = handshake::peer_chain(connection);
    let certificate = chain.first().map(|first| first.to_vec());
    let certificate_slot = KeyedSlot::try_acquire(
        shared,
        |s| &s.clients_by_certificate,
        certificate.unwrap_or_default(),
        max_per_certificate,
    );
    let certificate_slot = certificate_slot.ok_or("too many clients with this certificate")?;
    Ok((slot, certificate_slot))
}

async fn serve_client(
    shared: &Arc<Shared>,
    connection: Connection,
    established: EstablishedConnection,
    AdmittedClient { service, slots }: AdmittedClient,
) {
    shared.stats.add(Counter::ClientsConnected, 1);
    connection.set_max_concurrent_uni_streams(VarInt::from_u32(0));
    let close_reason = service.run(Arc::clone(shared), connection.clone(), established).await;
    drop(slots);
    match close_reason {
        Some(close_reason) => {
            close_reason.close(&connection, &shared.stats, connection.remote_address().ip())
        }
        None => connection.close(close::CLOSED, b"good-bye"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_key_is_an_ipv6_network_or_an_ipv4_address() {
        let key_of = |text: &str| address_limit_key(text.parse().expect("an address"));
        assert_eq!(key_of("2001:db8:1:2::1"), key_of("2001:db8:1:2:ffff::9"));
        assert_ne!(key_of("2001:db8:1:2::1"), key_of("2001:db8:1:3::1"));
        assert_ne!(key_of("192.0.2.1"), key_of("192.0.2.2"));
        assert_eq!(key_of("::ffff:192.0.2.1"), key_of("192.0.2.1"));
    }
}
