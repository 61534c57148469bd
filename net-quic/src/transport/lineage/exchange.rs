//! Exchanges lineages and positions on a connection between two nodes.
//!
//! Each end sends its lineage after the hellos, and reads no message before it has checked the
//! other's. It rejects a copy by closing the connection with [`OLD_COPY`] and the evidence.

use super::{Evidence, Lineage, Relation, witness::PeerPosition};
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
use consensus_core::{NodeId, Wire, codec, platform::NodeBug};
use quinn::{Connection, ConnectionError};
use std::{
    net::SocketAddr,
    sync::atomic::Ordering::{Acquire, Relaxed, Release},
    time::Duration,
};
use tokio::time::timeout;

/// The first wire version in which nodes exchange lineages.
const LINEAGE_SINCE: u8 = 6;
const LINEAGE_BYTES_MAX: u32 = 4 << 10;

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
}

codec! {
    Announcement version 1 {
        1 since 1 Control => NoDisk {},
        2 since 1 Control => Disk { lineage },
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
) -> Result<PeerPosition, CloseReason> {
    if shared.witness.evidence().is_some() {
        return Err(CloseReason::new(Counter::StaleBoot, STOP_MESSAGE));
    }
    if established.version < LINEAGE_SINCE {
        return Ok(PeerPosition::default());
    }
    let announcement_future =
        timeout(shared.limits.frame_deadline, send_and_receive(shared, established));
    let timeout_error = |_| CloseReason::new(Counter::HandshakeTimeout, "no lineage in time");
    let lineage = match announcement_future.await.map_err(timeout_error)?? {
        Announcement::Disk { lineage } if !NodeBug::OldCopy.is_planted() => lineage,
        _ => return Ok(PeerPosition::default()),
    };
    let hello = &established.hello;
    let peer_disk = (peer.node, hello.disk);
    // A clone of an idle node lacks no record. In the other relations the records decide, and the
    // connected process may be the copy.
    if shared.witness.relation_of(peer_disk, &lineage) == Some(Relation::Successor)
        && let Some(address) = running_original_address(connection, peer, hello).await
    {
        return Err(reject_copy(connection, Evidence::OriginalRuns(address)));
    }
    let reject_stale =
        |reason: ConnectionRejected| Err(CloseReason::new(Counter::StaleBoot, reason.to_string()));
    let decide = |relation| match relation {
        Relation::Same | Relation::Successor => Ok(()),
        Relation::Predecessor if peer.is_connected() => reject_stale(ConnectionRejected::StaleBoot),
        Relation::Predecessor | Relation::Original => {
            // The copy is shown the evidence when it reconnects.
            if let Some(copy_connection) = peer.forget_boot(hello.disk) {
                copy_connection.close(CLOSED, b"the original of this disk has connected");
            }
            Ok(())
        }
        Relation::Superseded => reject_stale(ConnectionRejected::Superseded),
        Relation::Copy(evidence) => Err(reject_copy(connection, evidence)),
    };
    shared.witness.observe(peer_disk, lineage, decide)
}

async fn send_and_receive(
    shared: &Shared,
    established: &mut EstablishedConnection,
) -> Result<Announcement, CloseReason> {
    let own_lineage = shared.witness.own_lineage();
    let mut frame = vec![0; PREFIX_BYTES];
    own_lineage
        .map_or(Announcement::NoDisk, |lineage| Announcement::Disk { lineage })
        .encode(&mut frame);
    let length = (frame.len() - PREFIX_BYTES) as u32;
    frame[..PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
    // The read reports a lost connection, with its cause.
    let _ = established.send.write_all(&frame).await;
    established.frames.set_limits(LINEAGE_BYTES_MAX, shared.limits.frame_deadline);
    let closed_error = || CloseReason::new(Counter::PeersLost, "the stream ended after the hello");
    let frame = established.frames.read_one().await?.ok_or_else(closed_error)?;
    Announcement::decode(frame)
        .map_err(|error| CloseReason::new(Counter::Undecodable, error.to_string()))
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

/// Sends the evidence to the copy, and returns the line for this node's log.
fn reject_copy(connection: &Connection, evidence: Evidence) -> CloseReason {
    connection.close(OLD_COPY, evidence.to_string().as_bytes());
    let reason = format!(
        "the node runs on an old copy of its data folder at {}, and is told to stop: {evidence}",
        connection.remote_address()
    );
    CloseReason::new(Counter::StaleBoot, reason)
}

/// Cuts this node off if `peer` has closed `connection` with proof that it runs on a copy. Call it
/// before closing the connection here, which overwrites the peer's reason.
pub(crate) fn check_close_reason(shared: &Shared, connection: &Connection, peer: NodeId) {
    if let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason()
        && close.error_code == OLD_COPY
        && shared.witness.own_lineage().is_some()
    {
        let evidence = String::from_utf8_lossy(&close.reason);
        let evidence = format!("node {peer} reports that {}", evidence.escape_debug());
        shared.witness.set_evidence(evidence);
        // Peers that have seen less would keep counting this node until its replicas have stopped.
        let peers = shared.peer_table.all();
        for connection in peers.iter().filter_map(|peer| peer.connection()) {
            connection.close(CLOSED, STOP_MESSAGE.as_bytes());
        }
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
