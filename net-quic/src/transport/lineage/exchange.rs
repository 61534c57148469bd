//! Exchanges lineages and positions on a connection between two nodes.
//!
//! After the hellos, each end sends its lineage and then its [`Verdict`] on the other's. Nothing is
//! recorded and no message is read unless both accept, and their [partners](super::partners) agree.
//!
//! Release 0.1.3 sends no verdict. It accuses a peer by closing the connection with [`OLD_COPY`], and
//! stops whenever it receives that code. So only a node with a majority behind it sends the code,
//! and a node that receives it [withholds its votes](super::standing) instead of stopping.

use super::{
    Evidence, Lineage, Relation,
    partners::{Partner, find_fork},
    verdict::Verdict,
    witness::{CONFLICT_ADVICE, PeerDisk, PeerProcess},
};
use crate::transport::{
    bulk::{self, TransferMessage},
    close::{CLOSED, OLD_COPY},
    frame::PREFIX_BYTES,
    handshake::{CloseReason, EstablishedConnection},
    hello::Hello,
    peer::{ConnectionRejected, Peer},
    send_queue::PushResult,
    shared::Shared,
    stats::Counter,
};
use consensus_core::{NodeId, Wire, codec, majority, platform::NodeBug};
use quinn::{Connection, ConnectionError};
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::Ordering::{Acquire, Relaxed, Release},
    },
    time::Duration,
};
use tokio::time::timeout;

/// The first wire version in which nodes exchange lineages.
const LINEAGE_SINCE: u8 = 6;
/// The first wire version in which nodes exchange verdicts.
const VERDICT_SINCE: u8 = 7;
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
    let has_verdicts = established.version >= VERDICT_SINCE;
    let disk = (peer.node, established.hello.disk);
    let blocking_accuser = || witness.blocking_accuser(disk, peer_count(shared));
    // Without verdicts, the peer would record this lineage at once, and later reject the original.
    if !has_verdicts && let Some(accuser) = blocking_accuser() {
        let description = describe_withholding(shared.hello.node, peer.node, accuser);
        return Err(record_conflict(shared, peer.node, description));
    }
    if established.version < LINEAGE_SINCE {
        return Ok(Arc::default());
    }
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
    let sent = match (sent, blocking_accuser()) {
        (Verdict::Accepted, Some(accuser)) => Verdict::Withheld { accuser },
        (sent, _) => sent,
    };
    let received = if has_verdicts {
        send_and_receive(established, &sent, deadline.saturating_add(ORIGINAL_TIMEOUT)).await?
    } else {
        Verdict::Accepted
    };
    let conflict = describe_conflict(connection, shared.hello.node, peer.node, &sent, &received)
        .or_else(|| Some(describe_fork(shared.hello.node, peer.node, forked_node?)));
    let Some(description) = conflict else {
        return match lineage {
            Some(lineage) => record(shared, peer, &established.hello, lineage),
            None => Ok(Arc::default()),
        };
    };
    let close_reason = record_conflict(shared, peer.node, description);
    witness.record_verdict(peer.node, &received);
    if let Some(evidence) = received.objection()
        && witness.must_stop(peer.node, &sent, &received)
    {
        stop(shared, peer.node, evidence);
    }
    if has_verdicts {
        // Closing would discard a verdict that the peer has not acknowledged.
        let _ = established.send.finish();
        let _ = timeout(deadline, established.send.stopped()).await;
    } else if let Verdict::Accused { evidence, witnessed_lineage, connected_peers } = &sent
        && let Some(lineage) = &lineage
        && may_demand_stop(shared, lineage, witnessed_lineage, connected_peers.len())
    {
        connection.close(OLD_COPY, evidence.as_bytes());
    }
    // This also discards a demand to stop from a peer whose history this node rejects.
    close_reason.close_connection(connection);
    Err(close_reason)
}

/// Keeps `description` for readiness, and returns the reason for the log and for the peer.
fn record_conflict(shared: &Shared, peer: NodeId, description: String) -> CloseReason {
    let reason = CloseReason::new(Counter::StaleBoot, format!("{description}. {CONFLICT_ADVICE}"));
    shared.witness.set_conflict(peer, description);
    reason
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
    if address == connection.remote_address()
        || peer.version.load(Relaxed) < LINEAGE_SINCE
        || NodeBug::RunningClone.is_planted()
    {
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
        (None, Some(evidence)) => return Some(describe_accusation(peer, evidence)),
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

fn describe_accusation(peer: NodeId, evidence: &str) -> String {
    let evidence = evidence.escape_debug();
    format!("node {peer} takes this node for an old copy: {evidence}")
}

fn describe_withholding(accused: NodeId, peer: NodeId, accuser: NodeId) -> String {
    format!(
        "node {accused} withholds its votes from node {peer}, because node {accuser} takes node \
         {accused} for an old copy"
    )
}

/// The number of peers that this process has known.
fn peer_count(shared: &Shared) -> usize {
    shared.peer_table.all().len()
}

/// Whether to stop an accused peer of release 0.1.3, which cannot weigh the accusation itself.
fn may_demand_stop(
    shared: &Shared,
    claimed: &Lineage,
    witnessed: &Lineage,
    connected_count: usize,
) -> bool {
    let peer_count = peer_count(shared);
    // The copy's original may have been part of this node's majority, and is gone now.
    let is_first_start = claimed.first_boot_apart_from(witnessed) == claimed.current_start.boot;
    connected_count + 1 >= majority(peer_count + 1)
        || (is_first_start && shared.witness.is_accepted_by_majority(peer_count))
}

/// Handles an accusation by a `peer` of release 0.1.3. Call it before closing the connection here,
/// which overwrites the peer's reason.
pub(crate) fn check_close_reason(shared: &Shared, connection: &Connection, peer: NodeId) {
    if let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason()
        && close.error_code == OLD_COPY
        && let Some(own_lineage) = shared.witness.own_lineage()
    {
        let evidence = String::from_utf8_lossy(&close.reason);
        let description = describe_accusation(peer, &evidence);
        let warning = format!("{description}. {CONFLICT_ADVICE}");
        shared.stats.count_and_warn(Counter::StaleBoot, peer, &warning);
        shared.witness.set_conflict(peer, description);
        // The fork is unknown, so no contact of an earlier start counts.
        shared.witness.record_accusation(peer, own_lineage.current_start.boot);
    }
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
    if position > peer.announced_positions[class_index].load(Acquire)
        && peer.version.load(Relaxed) >= LINEAGE_SINCE
    {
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
