//! Simulated malicious peers: bad certificates, malformed messages, and messages that never finish.

use crate::cluster::nodes::Nodes;
use anyhow::{Context as _, anyhow, bail};
use consensus_core::{
    ClusterId, NodeId,
    fault::{BadCertificate, Fault},
};
use net_quic::{
    ClusterCa, Counter, Identity, Role,
    hostile::{self, CLIENT, Hello, HostileError, PEER, Raw, frame},
};
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};
use tokio::{net::UdpSocket, task::JoinSet, time::sleep};

/// Pause between one attacker's attempts.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);
/// Pause between the bytes of a slow attacker.
const BYTE_INTERVAL: Duration = Duration::from_millis(500);
/// Number of concurrent slow connections.
const SLOW_CONNECTIONS: usize = 32;
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The transport counters in which the node records this attack.
fn rejection_counters(fault: &Fault) -> &'static [Counter] {
    match fault {
        Fault::Badcert(_, BadCertificate::WrongId) => &[Counter::IdentityMismatch],
        Fault::Badcert(_, BadCertificate::WrongCluster) => &[Counter::WrongCluster],
        Fault::Badcert(..) => &[Counter::HandshakeFailed],
        Fault::Garbage(_) => &[Counter::BadHello, Counter::OversizeFrame, Counter::Undecodable],
        _ => &[
            Counter::HandshakeTimeout,
            Counter::FrameTimeout,
            Counter::TurnedAway,
            Counter::Retried,
        ],
    }
}

/// An attack on one node. Dropping it stops the attack.
pub(super) struct Attack {
    node: NodeId,
    fault: Fault,
    attempt_count: Arc<AtomicU64>,
    rejected_before: u64,
    _attackers: JoinSet<()>,
}

/// The connection parameters of one attacker.
#[derive(Clone)]
struct Attacker {
    address: SocketAddr,
    target: (ClusterId, NodeId),
    identity: Identity,
    attempt_count: Arc<AtomicU64>,
}

impl Attack {
    /// Starts the attackers.
    ///
    /// # Errors
    /// If the node does not respond to an operator, or a certificate cannot be issued.
    pub(super) async fn begin(fault: &Fault, node: NodeId, nodes: &Nodes) -> anyhow::Result<Self> {
        let authority = nodes.authority()?;
        let identity = attacker_identity(fault, node, &authority)?;
        let cluster = identity.name().cluster;
        let attacker = Attacker {
            address: nodes.address(node).context("a node has an address")?,
            target: (cluster, node),
            identity,
            attempt_count: Arc::default(),
        };
        let rejected_before = rejection_count(fault, node, nodes).await?;
        let mut attackers = JoinSet::new();
        match fault {
            Fault::Badcert(_, reason) => {
                attackers.spawn(attacker.clone().send_bad_identity(*reason));
            }
            Fault::Garbage(_) => {
                attackers.spawn(attacker.clone().send_garbage());
                attackers.spawn(send_random_packets(attacker.address));
            }
            _ => {
                for connection_index in 0..SLOW_CONNECTIONS {
                    attackers.spawn(attacker.clone().send_slowly(connection_index % 2 == 0));
                }
            }
        }
        Ok(Self {
            node,
            fault: fault.clone(),
            attempt_count: attacker.attempt_count,
            rejected_before,
            _attackers: attackers,
        })
    }

    /// Stops the attackers, and reports how the node reacted.
    ///
    /// # Errors
    /// If the node has rejected none of them.
    pub(super) async fn end(self, nodes: &Nodes) -> anyhow::Result<String> {
        let attempt_count = self.attempt_count.load(Relaxed);
        if !nodes.running_nodes().contains(&self.node) {
            return Ok(format!("{attempt_count} tries; the node does not run any more"));
        }
        let rejected_total = rejection_count(&self.fault, self.node, nodes).await?;
        let rejected_count = rejected_total.saturating_sub(self.rejected_before);
        let counter_names: Vec<_> =
            rejection_counters(&self.fault).iter().map(|c| c.name()).collect();
        let summary = format!(
            "{attempt_count} tries at node {}, which counts {rejected_count} more as {}",
            self.node,
            counter_names.join(" or ")
        );
        // Slow connections are rejected only after a timeout.
        if rejected_count == 0 && !matches!(self.fault, Fault::Slowloris(_)) {
            bail!("{summary}: it has let malicious peers in");
        }
        Ok(summary)
    }
}

/// The number of attackers that the node has rejected so far.
async fn rejection_count(fault: &Fault, node: NodeId, nodes: &Nodes) -> anyhow::Result<u64> {
    let inspection = nodes.inspect(node).await;
    let inspection =
        inspection.ok_or_else(|| anyhow!("node {node} does not respond to an operator"))?;
    let counters = rejection_counters(fault).iter();
    Ok(counters.map(|counter| inspection.transport(counter.name())).sum())
}

/// The attackers' certificate: valid, unless the fault is a bad certificate.
fn attacker_identity(
    fault: &Fault,
    node: NodeId,
    authority: &ClusterCa,
) -> anyhow::Result<Identity> {
    let peer_role = Role::Node(NodeId(if node.0 == 1 { 2 } else { 1 }));
    let now = SystemTime::now();
    let trusted_certificates = vec![authority.certificate().clone()];
    Ok(match fault {
        Fault::Badcert(_, BadCertificate::Untrusted) => {
            let own_cluster = authority.issue(peer_role)?.name().cluster;
            ClusterCa::generate(own_cluster)?.issue(peer_role)?.trusting(trusted_certificates)
        }
        Fault::Badcert(_, BadCertificate::Expired) => {
            authority.issue_between(peer_role, now - 2 * DAY, now - DAY)?
        }
        Fault::Badcert(..) => authority.issue(peer_role)?,
        _ => authority.issue(Role::Client)?,
    })
}

impl Attacker {
    async fn dial(&self, alpn: &[u8]) -> Result<Raw, HostileError> {
        self.attempt_count.fetch_add(1, Relaxed);
        let config = hostile::config(&self.identity, true, alpn, None)?;
        hostile::dial(hostile::socket()?, self.address, self.target, config).await
    }

    /// Connects with a bad certificate, or with a valid one and a false hello.
    async fn send_bad_identity(self, reason: BadCertificate) {
        let valid_hello = match self.identity.name().role {
            Role::Node(NodeId(node)) => Hello::of(self.target.0, node, 1),
            _ => Hello::of(self.target.0, 0, 1),
        };
        let hello = match reason {
            BadCertificate::WrongId => Hello { node: valid_hello.node + 1, ..valid_hello },
            BadCertificate::WrongCluster => {
                Hello { cluster: valid_hello.cluster ^ 1, ..valid_hello }
            }
            BadCertificate::Untrusted | BadCertificate::Expired => valid_hello,
        };
        loop {
            if let Ok(raw_connection) = self.dial(PEER).await {
                let _streams = raw_connection.begin(&hello.frame()).await;
                raw_connection.connection.closed().await;
            }
            sleep(ATTEMPT_INTERVAL).await;
        }
    }

    /// Sends invalid bytes: in place of a hello, and after one.
    async fn send_garbage(self) {
        let hello = Hello::of(self.target.0, 0, 0).frame();
        let after_hello = |bytes: &[u8]| [&hello[..], bytes].concat();
        let payloads = [
            frame(b"GET / HTTP/1.1\r\n\r\nHost: localhost\r\n"),
            vec![0xff; 64],
            after_hello(&[0xff, 0xff, 0xff, 0x7f]),
            after_hello(&frame(&[0xee; 100])),
            after_hello(&[0; 4]),
        ];
        for payload in payloads.iter().cycle() {
            if let Ok(raw_connection) = self.dial(CLIENT).await {
                let _streams = raw_connection.begin(payload).await;
                raw_connection.connection.closed().await;
            }
            sleep(ATTEMPT_INTERVAL).await;
        }
    }

    /// Sends one byte at long intervals: of a hello, or of a frame after one.
    async fn send_slowly(self, sends_hello: bool) {
        let hello = Hello::of(self.target.0, 0, 0).frame();
        let initial_bytes = if sends_hello { &hello[..] } else { &hello[..1] };
        loop {
            if let Ok(raw_connection) = self.dial(CLIENT).await
                && let Ok((mut send, _recv)) = raw_connection.begin(initial_bytes).await
            {
                let length = 200_u32.to_le_bytes();
                let remaining_bytes = if sends_hello { &length } else { &hello[1..] };
                for byte in remaining_bytes.iter().cycle() {
                    sleep(BYTE_INTERVAL).await;
                    if send.write_all(&[*byte]).await.is_err() {
                        break;
                    }
                }
            }
            sleep(ATTEMPT_INTERVAL).await;
        }
    }
}

/// Sends packets that are not QUIC.
async fn send_random_packets(address: SocketAddr) {
    let Ok(socket) = UdpSocket::bind(("127.0.0.1", 0)).await else {
        return;
    };
    loop {
        let mut packet = [0; 1200];
        rand::fill(&mut packet);
        let _ = socket.send_to(&packet, address).await;
        sleep(Duration::from_millis(1)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::fault::FaultFamily;

    #[test]
    fn each_kind_of_attack_has_its_own_counters() {
        for (text, name) in [
            ("badcert:2/untrusted", "handshake_failed"),
            ("badcert:2/expired", "handshake_failed"),
            ("badcert:2/wrong-id", "identity_mismatch"),
            ("badcert:2/wrong-cluster", "wrong_cluster"),
            ("garbage:2", "bad_hello"),
            ("slowloris:2", "handshake_timeout"),
        ] {
            let spec: consensus_core::fault::FaultSpec = text.parse().expect("a fault");
            assert_eq!(spec.fault.family(), FaultFamily::Peer);
            assert_eq!(rejection_counters(&spec.fault)[0].name(), name);
        }
    }
}
