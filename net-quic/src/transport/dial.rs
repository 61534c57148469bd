//! Dialling between peers. The node with the lower id keeps a connection to the other, replaces it
//! before it is too old, and reconnects after a loss with pauses that grow and are never the same
//! on two nodes. The node with the higher id dials too when the lower has not for a while: one of
//! the two may not know the other yet.

use crate::pki::identity::dns;
use crate::transport::connection;
use crate::transport::deadline;
use crate::transport::handshake::{self, Refused, Settled};
use crate::transport::host_address::{HostAddress, canonical};
use crate::transport::peer::Peer;
use crate::transport::race;
use crate::transport::shared::Shared;
use crate::transport::stats::Counter;
use consensus_core::NodeId;
use consensus_core::platform;
use quinn::Connection;
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until, timeout},
};

impl Shared {
    /// The peer; a new one is dialled from now on, once its address is known.
    pub(crate) fn enter(self: &Arc<Self>, node: NodeId) -> Arc<Peer> {
        let (peer, is_new) = self.peer_table.enter(node, &self.limits);
        if is_new {
            self.spawn(keep(Arc::clone(self), Arc::clone(&peer)));
        }
        peer
    }
}

/// An attempt is given up after this, and the next one asks anew at once: a node that has just come
/// up is found sooner than by the growing repetitions of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// For this long the node with the higher id leaves it to the lower.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);

/// One of so many attempts gets the whole handshake deadline: some networks are slow.
const LONG_EVERY: u32 = 3;

/// No connection is replaced because a certificate ends sooner than this. With one that is not renewed, each connection
/// lasts a shorter time than the one before.
const RENEWAL_MIN: Duration = Duration::from_secs(1);

/// Keeps a connection to `peer`, for ever.
pub(crate) async fn keep(shared: Arc<Shared>, peer: Arc<Peer>) {
    let shortest = *shared.limits.backoff.start();
    let mut pause = shortest;
    let mut attempt = 0;
    // The address that answered last is tried first.
    let mut answered = None;
    // A connection that this node has dialled, and that becomes too old. This node replaces it, and tries for as long as
    // it stands: the other side may not be able to dial.
    let mut old: Option<Connection> = None;
    loop {
        let replaces = old.as_ref().is_some_and(|old| old.close_reason().is_none());
        if peer.node < shared.hello.node && !replaces {
            missed(&shared, &peer).await;
        }
        let hosts = hosts(&peer).await;
        let begun = Instant::now();
        // Read before the handshake, during which another certificate may come into use.
        let own_end = *shared.not_after.borrow();
        let is_long = attempt % LONG_EVERY == LONG_EVERY - 1;
        let changed = peer.changed.notified();
        let dialled = tokio::select! {
            dialled = dial(&shared, &peer, &hosts, answered, is_long) => dialled,
            // No node will answer there any more.
            () = moved(&peer, &hosts, changed) => {
                pause = shortest;
                continue;
            }
        };
        match dialled {
            Ok((connection, settled)) => {
                attempt = 0;
                answered = Some(canonical(connection.remote_address()));
                old = None;
                if hold(&shared, connection.clone(), settled, own_end).await {
                    old = Some(connection);
                    continue;
                }
                if begun.elapsed() > *shared.limits.backoff.end() {
                    pause = shortest;
                }
            }
            Err(refused) => {
                attempt += 1;
                // A node that is down is not logged, and is tried for as long as it takes.
                if !is_silence(&refused) {
                    shared
                        .stats
                        .refuse(refused.counter, peer.node, &refused.why);
                }
            }
        }
        let changed = peer.changed.notified();
        let wait = pause.mul_f64(0.5 + 0.5 * shared.draw());
        pause = (pause * 2).min(*shared.limits.backoff.end());
        tokio::select! {
            () = sleep(wait) => {}
            () = moved(&peer, &hosts, changed) => pause = shortest,
        }
    }
}

/// Waits for a change of the addresses alone.
async fn moved(peer: &Peer, from: &[HostAddress], first: tokio::sync::futures::Notified<'_>) {
    first.await;
    while peer.hosts() == from {
        peer.changed.notified().await;
    }
}

/// Waits until the peer is a member that can be reached somewhere.
async fn hosts(peer: &Peer) -> Vec<HostAddress> {
    loop {
        let changed = peer.changed.notified();
        let hosts = peer.hosts();
        if !hosts.is_empty() {
            return hosts;
        }
        changed.await;
    }
}

/// Waits until a member with a lower id has not been connected for a while.
async fn missed(shared: &Shared, peer: &Peer) {
    loop {
        let changed = peer.changed.notified();
        if peer.is_connected() || !peer.is_member() {
            changed.await;
            continue;
        }
        tokio::select! {
            () = sleep(TAKEOVER_DELAY.mul_f64(1.0 + shared.draw())) => return,
            () = changed => {}
        }
    }
}

/// How old a connection may become on certificates of which the first ends after `left`. There is as much time to replace
/// it before that end as before the other side finds it too old.
fn age_max(age: Duration, left: Duration) -> Duration {
    if left < RENEWAL_MIN {
        return age;
    }
    age.min(left / 5 * 4)
}

/// Holds a connection; true when it is time for another while this one still works. `own_end`: when the certificate ends
/// that this node has shown.
async fn hold(
    shared: &Arc<Shared>,
    connection: Connection,
    settled: Settled,
    own_end: SystemTime,
) -> bool {
    let end = own_end.min(settled.name.not_after);
    let left = end
        .duration_since(platform::wall_clock())
        .unwrap_or_default();
    let age = age_max(shared.limits.connection_age, left);
    let replace = deadline::within(age - (age / 4).mul_f64(shared.draw()));
    let (lost, ended) = oneshot::channel::<()>();
    let held = Arc::clone(shared);
    shared.spawn(async move {
        connection::run(&held, connection, settled, true).await;
        drop(lost);
    });
    tokio::select! {
        _ = ended => false,
        () = sleep_until(replace) => true,
    }
}

async fn dial(
    shared: &Shared,
    peer: &Peer,
    hosts: &[HostAddress],
    answered: Option<SocketAddr>,
    is_long: bool,
) -> Result<(Connection, Settled), Refused> {
    let mut addresses = shared.resolve(hosts).await;
    let has_any = !addresses.is_empty();
    // A name often has addresses of both kinds.
    if shared.quinn.local_addr().is_ok_and(|own| own.is_ipv4()) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    if has_any && addresses.is_empty() {
        let why = "it has only IPv6 addresses, and this node listens on IPv4 only";
        return Err(Refused::new(Counter::HandshakeFailed, why));
    }
    addresses.sort_by_key(|address| Some(*address) != answered);
    let name = dns(shared.hello.cluster, peer.node);
    let deadline = match is_long {
        true => shared.limits.handshake_deadline,
        false => shared.limits.handshake_deadline.min(ATTEMPT_TIMEOUT),
    };
    let connected = race::first(addresses, async |address| {
        let failed = |why: String| Refused::new(Counter::HandshakeFailed, why);
        let connecting = shared.quinn.connect_with(shared.dialer(), address, &name);
        let connecting = connecting.map_err(|error| failed(error.to_string()))?;
        let late = |_| Refused::new(Counter::HandshakeTimeout, "no handshake in time");
        let connected = timeout(deadline, connecting).await.map_err(late)?;
        connected.map_err(|error| match error {
            quinn::ConnectionError::TransportError(error) => failed(error.to_string()),
            other => Refused::new(Counter::PeersLost, other.to_string()),
        })
    });
    let connection = connected.await.map_err(most_telling)?;
    let settled = match shared.check_revoked(&connection) {
        Ok(()) => handshake::dialled(&connection, &shared.hello(), &shared.limits, peer.node).await,
        Err(revoked) => Err(revoked),
    };
    match settled {
        Ok(settled) => Ok((connection, settled)),
        Err(refused) => {
            refused.tell(&connection);
            Err(refused)
        }
    }
}

/// Of several failures the one that an operator has to see: any other than that a node is down.
fn most_telling(mut failures: Vec<Refused>) -> Refused {
    let is_news = |refused: &Refused| !is_silence(refused);
    let at = failures.iter().position(is_news).unwrap_or(0);
    if failures.is_empty() {
        return Refused::new(Counter::PeersLost, "its host name has no address");
    }
    failures.swap_remove(at)
}

const fn is_silence(refused: &Refused) -> bool {
    matches!(
        refused.counter,
        Counter::PeersLost | Counter::HandshakeTimeout
    )
}
