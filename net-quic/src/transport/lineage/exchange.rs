//! Exchanges lineages and positions on a connection between two nodes.
//!
//! After the hellos, each end sends its lineage and then its [`Verdict`] on the other's. Nothing is
//! recorded and no message is read unless both accept, and their [partners](super::partners) agree.

use super::{
    Evidence, Lineage, Relation,
    partners::{Partner, find_fork},
    verdict::Verdict,
    witness::{CONFLICT_ADVICE, PeerDisk, PeerProcess},
};
use crate::transport::{
    bulk::{self, TransferMessage},
    close::CLOSED,
    frame::PREFIX_BYTES,
    handshake::{CloseReason, EstablishedConnection},
    hello::Hello,
    peer::{ConnectionRejected, Peer},
    send_queue::PushResult,
    shared::Shared,
    stats::Counter,
};
use consensus_core::{NodeId, Wire, codec, platform::NodeBug};
use quinn::Connection;
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::Ordering::{Acquire, Release},
    },
    time::Duration,
};
use tokio::time::timeout;

/// The first wire version in which nodes compare their partners.
const PARTNERS_SINCE: u8 = 8;
/// Enough for a verdict that lists every disk that a node remembers, and for its partners.
const FRAME_BYTES_MAX: u32 = 64 << 10;

/// How long a connected process has to respond when a later one connects from another address, in
/// addition to four round trips. A node that crashed and moved at once waits this long.
const ORIGINAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Begins a frame with a position: the reserved group ID 2³² − 1, and a kind that no message has.
const POSITION_TAG: [u8; 6] = [0xff, 0xff, 0xff, 0xff, 0x0f, 0];

const STOP_MESSAGE: &str =
    "this node runs on an old copy or a clone of its data directory, and stops";

#[derive(Clone, PartialEq, Eq, Debug)]
enum Announcement {
    NoDisk,
    Disk { lineage: Lineage },
    DiskAndPartners { lineage: Lineage, partners: Vec<Partner> },
}

codec! {
    Announcement version 2 {
        1 since 1 Control => NoDisk {},
        2 since 1 Control => Disk { lineage },
        3 since 2 Control => DiskAndPartners { lineage, partners },
    }
}

/// Exchanges lineages with `peer`. Returns where to record the positions that it announces.
///
/// # Errors
/// If the connection must not be used.
pub(crate) async fn run(
    shared: &Shared,
    connection: &Connection,
    peer: &Peer,
    established: &mut EstablishedConnection,
) -> Result<Arc<PeerProcess>, CloseReason> {
    check_not_stopped(shared)?;
    let witness = &shared.witness;
    let disk = (peer.node, established.hello.disk);
    let deadline = shared.limits.frame_deadline;
    let own_partners = witness.partners_for(disk, established.hello.boot);
    let announcement = match witness.own_lineage() {
        None => Announcement::NoDisk,
        Some(lineage) if established.version < PARTNERS_SINCE => Announcement::Disk { lineage },
        Some(lineage) => Announcement::DiskAndPartners { lineage, partners: own_partners.clone() },
    };
    let (lineage, forked_node) =
        match send_and_receive(established, &announcement, deadline).await? {
            _ if NodeBug::OldCopy.is_planted() => (None, None),
            Announcement::NoDisk => (None, None),
            Announcement::Disk { lineage } => (Some(lineage), None),
            Announcement::DiskAndPartners { lineage, partners } => {
                (Some(lineage), find_fork(&own_partners, &partners))
            }
        };
    let sent = match &lineage {
        Some(lineage) => judge(shared, connection, peer, &established.hello, lineage).await,
        None => Verdict::Accepted,
    };
    let sent = match (sent, witness.blocking_accuser(disk, shared.peer_table.all().len())) {
        (Verdict::Accepted, Some(accuser)) => Verdict::Withheld { accuser },
        (sent, _) => sent,
    };
    let received =
        send_and_receive(established, &sent, deadline.saturating_add(ORIGINAL_TIMEOUT)).await?;
    let conflict = describe_conflict(connection, shared.hello.node, peer.node, &sent, &received)
        .or_else(|| Some(describe_fork(shared.hello.node, peer.node, forked_node?)));
    let Some(description) = conflict else {
        return match lineage {
            Some(lineage) => record(shared, peer, &established.hello, lineage),
            None => Ok(Arc::default()),
        };
    };
    let close_reason =
        CloseReason::new(Counter::StaleBoot, format!("{description}. {CONFLICT_ADVICE}"));
    witness.set_conflict(peer.node, description);
    witness.record_verdict(peer.node, &received);
    if let Some(evidence) = received.objection()
        && witness.must_stop(peer.node, &sent, &received)
    {
        stop(shared, peer.node, evidence);
    }
    // Closing would discard a verdict that the peer has not acknowledged.
    let _ = established.send.finish();
    let _ = timeout(deadline, established.send.stopped()).await;
    close_reason.close_connection(connection);
    Err(close_reason)
}

fn check_not_stopped(shared: &Shared) -> Result<(), CloseReason> {
    match shared.witness.evidence() {
        Some(_) => Err(CloseReason::new(Counter::StaleBoot, STOP_MESSAGE)),
        None => Ok(()),
    }
}

async fn judge(
    shared: &Shared,
    connection: &Connection,
    peer: &Peer,
    hello: &Hello,
    lineage: &Lineage,
) -> Verdict {
    let disk = (peer.node, hello.disk);
    // A clone of an idle node lacks no record. In the other relations the records decide, and the
    // connected process may be the copy.
    let running_original = match shared.witness.lineage_of(disk) {
        Some(witnessed) if lineage.relation_to(&witnessed) == Relation::Successor => {
            running_original_address(connection, peer, hello).await.map(Evidence::OriginalRuns)
        }
        _ => None,
    };
    let connected_disks: Vec<PeerDisk> = shared
        .peer_table
        .all()
        .iter()
        .filter(|peer| peer.is_connected())
        .filter_map(|peer| Some((peer.node, peer.disk()?)))
        .collect();
    shared.witness.judge(disk, lineage, running_original, &connected_disks)
}

/// Records the lineage of a peer that this node has accepted.
fn record(
    shared: &Shared,
    peer: &Peer,
    hello: &Hello,
    lineage: Lineage,
) -> Result<Arc<PeerProcess>, CloseReason> {
    // Another peer may have stopped this node during the exchange.
    check_not_stopped(shared)?;
    let disk = (peer.node, hello.disk);
    // An old copy that the operator has accepted may have a lower boot number.
    let is_new_generation = shared
        .witness
        .lineage_of(disk)
        .is_some_and(|witnessed| witnessed.generation < lineage.generation);
    let decide = |relation| match relation {
        Relation::Same | Relation::Successor if !is_new_generation => Ok(()),
        Relation::Predecessor if peer.is_connected() => Err(ConnectionRejected::StaleBoot),
        Relation::Same | Relation::Successor | Relation::Predecessor | Relation::Original => {
            // The other process is shown the evidence when it reconnects.
            if let Some(copy_connection) = peer.forget_boot(hello.disk) {
                copy_connection.close(CLOSED, b"the original of this disk has connected");
            }
            Ok(())
        }
        // Another process has connected or written since the verdict.
        Relation::Superseded | Relation::Copy(_) => Err(ConnectionRejected::Superseded),
    };
    shared
        .witness
        .observe(disk, lineage, decide)
        .map_err(|reason| CloseReason::new(Counter::StaleBoot, reason.to_string()))
}

async fn send_and_receive<T: Wire>(
    established: &mut EstablishedConnection,
    message: &T,
    deadline: Duration,
) -> Result<T, CloseReason> {
    let mut frame = vec![0; PREFIX_BYTES];
    message.encode(&mut frame);
    let length = (frame.len() - PREFIX_BYTES) as u32;
    frame[..PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
    established.frames.set_limits(FRAME_BYTES_MAX, deadline);
    let exchange = async {
        // The read reports a lost connection, with its cause.
        let _ = established.send.write_all(&frame).await;
        established.frames.read_one().await
    };
    let response = timeout(deadline, exchange)
        .await
        .map_err(|_| CloseReason::new(Counter::HandshakeTimeout, "no lineage in time"))??
        .ok_or_else(|| CloseReason::new(Counter::PeersLost, "the stream ended after the hello"))?;
    T::decode(response).map_err(|error| CloseReason::new(Counter::Undecodable, error.to_string()))
}

/// The address of an earlier process that still has the log of this disk ID open. The sender of
/// `hello` has locked its own directory by now, so there are two directories.
async fn running_original_address(
    connection: &Connection,
    peer: &Peer,
    hello: &Hello,
) -> Option<SocketAddr> {
    let earlier_connection = peer.connection_before(hello.disk, hello.boot)?;
    let address = earlier_connection.remote_address();
    // Two processes cannot share an address, so an ordinary restart does not wait.
    if address == connection.remote_address() || NodeBug::RunningClone.is_planted() {
        return None;
    }
    let deadline = ORIGINAL_TIMEOUT + 4 * earlier_connection.rtt();
    let response = bulk::query(&earlier_connection, &TransferMessage::AskLog, deadline).await;
    matches!(response, Ok(TransferMessage::Log { is_open: true })).then_some(address)
}

/// The text for the log and for readiness. `None` if both ends accept each other.
fn describe_conflict(
    connection: &Connection,
    node: NodeId,
    peer: NodeId,
    sent: &Verdict,
    received: &Verdict,
) -> Option<String> {
    let address = connection.remote_address();
    let finding = match (sent.objection(), received.objection()) {
        (None, None) => {
            return match (sent, received) {
                (Verdict::Withheld { accuser }, _) => {
                    Some(describe_withholding(node, peer, *accuser))
                }
                (_, Verdict::Withheld { accuser }) => {
                    Some(describe_withholding(peer, node, *accuser))
                }
                _ => None,
            };
        }
        (None, Some(evidence)) => {
            format!("node {peer} takes this node for an old copy: {}", evidence.escape_debug())
        }
        (Some(evidence), None) => format!(
            "node {peer} at {address} seems to run on an old copy of its data directory: {evidence}"
        ),
        (Some(_), Some(_)) => format!(
            "this node and node {peer} at {address} each take the other for an old copy, so two \
             copies of the cluster have run"
        ),
    };
    Some(finding)
}

fn describe_fork(node: NodeId, peer: NodeId, forked_node: NodeId) -> String {
    format!(
        "nodes {} and {} have different histories, because one of them has written with an old \
         copy of node {forked_node}. Each may hold acknowledged writes that the other lacks",
        node.min(peer),
        node.max(peer)
    )
}

fn describe_withholding(accused: NodeId, peer: NodeId, accuser: NodeId) -> String {
    format!(
        "node {accused} withholds its votes from node {peer}, because node {accuser} takes node \
         {accused} for an old copy"
    )
}

/// Cuts this node off, and has its directory marked as a copy.
fn stop(shared: &Shared, accuser: NodeId, evidence: &str) {
    shared.witness.set_evidence(format!("node {accuser} reports that {}", evidence.escape_debug()));
    // Peers that have seen less would keep counting this node until its replicas have stopped.
    for connection in shared.peer_table.all().iter().filter_map(|peer| peer.connection()) {
        connection.close(CLOSED, STOP_MESSAGE.as_bytes());
    }
}

/// Queues this node's position on a stream to `peer`, if it has advanced. Call it before queuing a
/// message: a peer that reads an acknowledgement then knows a position that covers it.
#[inline]
pub(crate) fn announce_position(shared: &Shared, peer: &Peer, class_index: usize) {
    let position = shared.witness.position();
    if position > peer.announced_positions[class_index].load(Acquire) {
        queue_position(shared, peer, class_index, position);
    }
}

fn queue_position(shared: &Shared, peer: &Peer, class_index: usize, position: u64) {
    let push_result = peer.queues[class_index].push(usize::MAX, |out, _| {
        out.extend_from_slice(&POSITION_TAG);
        out.extend_from_slice(&position.to_le_bytes());
    });
    if let PushResult::Queued { dropped: dropped_count, .. } = push_result {
        peer.announced_positions[class_index].store(position, Release);
        if dropped_count > 0 {
            shared.stats.add(Counter::DroppedFull, dropped_count as u64);
        }
    }
}

/// The position in `frame`. `None` for a message.
#[inline]
pub(crate) fn position_in(frame: &[u8]) -> Option<u64> {
    let position = frame.strip_prefix(&POSITION_TAG)?;
    Some(u64::from_le_bytes(position.try_into().ok()?))
}
