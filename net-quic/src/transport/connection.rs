//! Runs one connection between two nodes, from the end of its handshake until it closes.

use crate::transport::acknowledged;
use crate::transport::bulk;
use crate::transport::close::{CLOSED, DROPPED_REASON};
use crate::transport::cluster_settings::{ConnectionId, Verdict, exchange::Exchange};
use crate::transport::congestion;
use crate::transport::frame::FrameReader;
use crate::transport::group::DeliveryOutcome;
use crate::transport::handshake::{CloseReason, EstablishedConnection};
use crate::transport::hello::ClaimKind;
use crate::transport::lineage::{exchange as lineage, witness::PeerProcess};
use crate::transport::peer::{CLASSES, ConnectionRejected, Peer, incarnation_of, index_of_class};
use crate::transport::shared::Shared;
use crate::transport::stats::Counter;
use bytes::Bytes;
use consensus_core::platform;
use consensus_core::{Class, Decoder, Field, GroupId};
use quinn::{Connection, ConnectionError, RecvStream};
use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

/// How long a replaced connection may still deliver frames that are in flight.
const REPLACED_LINGER: Duration = Duration::from_secs(1);

/// Runs `connection` until it closes. `is_dialer` is true if this node dialed it.
pub(crate) async fn run(
    shared: &Arc<Shared>,
    connection: Connection,
    mut established: EstablishedConnection,
    is_dialer: bool,
) {
    let node = established.hello.node;
    let peer = shared.get_or_create_peer(node);
    let attach_future = async {
        let lineage_result = lineage::run(shared, &connection, &peer, &mut established).await;
        // A member that a copy of the cluster has added proves nothing about this group. But a peer
        // that rejects this node's disk may close the connection before its verdict arrives.
        if lineage_result.is_ok() || CloseReason::is_from_peer(&connection, Counter::OtherDisk) {
            let listed_at = established.hello.claim().standing.listed_at();
            shared.bootstrap.growth.observe(GroupId(0), listed_at);
        }
        let peer_process = lineage_result?;
        let queue_epochs = attach(shared, &connection, &peer, &established, is_dialer).await?;
        Ok::<_, CloseReason>((queue_epochs, peer_process))
    };
    match attach_future.await {
        Ok((queue_epochs, peer_process)) => {
            let _open_connection = shared.witness.open_connection((node, established.hello.disk));
            shared.stats.add(Counter::PeersConnected, 1);
            bulk::allow_transfer_streams(&connection, &shared.limits);
            tracing::info!(peer = %node, boot = %established.hello.boot, "connected");
            let close_reason = serve(
                shared,
                &connection,
                &peer,
                established,
                queue_epochs,
                peer_process,
                is_dialer,
            )
            .await;
            if peer.detach_connection(&connection, queue_epochs) {
                match graceful_close_reason(&connection) {
                    Some(reason) => {
                        shared.stats.add(close_reason.counter, 1);
                        tracing::info!(peer = %node, "the node closed the connection: {reason}");
                    }
                    None => close_reason.close(&connection, &shared.stats, node),
                }
                shared.report_unreachable(node);
            } else if matches!(
                close_reason.counter,
                Counter::PeersLost | Counter::CertificateExpired
            ) {
                // A newer connection has replaced this one, perhaps with a renewed certificate, so
                // the peer is still reachable.
                connection.close(CLOSED, b"replaced by a newer connection");
            } else {
                close_reason.close(&connection, &shared.stats, node);
            }
        }
        Err(close_reason) => {
            // A peer closes a connection whose hello is out of date, and dials again.
            if graceful_close_reason(&connection).is_none()
                || close_reason.counter != Counter::PeersLost
            {
                close_reason.close(&connection, &shared.stats, node);
            }
        }
    }
}

/// The peer's reason for closing the connection, if it closed gracefully.
fn graceful_close_reason(connection: &Connection) -> Option<String> {
    match connection.close_reason()? {
        ConnectionError::ApplicationClosed(closed) if closed.error_code == CLOSED => {
            // A dropped connection has the same code but no reason.
            let is_graceful = !closed.reason.is_empty() && closed.reason != DROPPED_REASON;
            is_graceful.then(|| String::from_utf8_lossy(&closed.reason).into_owned())
        }
        _ => None,
    }
}

async fn attach(
    shared: &Arc<Shared>,
    connection: &Connection,
    peer: &Peer,
    established: &EstablishedConnection,
    is_dialer: bool,
) -> Result<[u64; 3], CloseReason> {
    let is_dialed_by_lower_id =
        if is_dialer { shared.hello.node < peer.node } else { peer.node < shared.hello.node };
    let lost_error = |error: String| CloseReason::new(Counter::PeersLost, error);
    let mut streams = Vec::with_capacity(CLASSES.len());
    for (class_index, class) in CLASSES.into_iter().enumerate() {
        let open_future = timeout(shared.limits.handshake_deadline, connection.open_uni());
        let open_result =
            open_future.await.map_err(|_| lost_error("the node accepts no streams".into()))?;
        let mut stream = open_result.map_err(|error| lost_error(error.to_string()))?;
        // Prioritize control messages over log entries, and log entries over bulk data.
        let _ = stream.set_priority(1 - class_index as i32);
        let write_result = stream.write_all(&[class_byte(class)]).await;
        write_result.map_err(|error| lost_error(error.to_string()))?;
        streams.push(stream);
    }
    let streams =
        <[_; 3]>::try_from(streams).map_err(|_| lost_error("three streams were opened".into()))?;
    let adoption = peer.adopt_connection(
        connection,
        is_dialed_by_lower_id,
        established,
        streams,
        &shared.disk_policy(peer.node),
    );
    let adoption = adoption.map_err(|rejection| {
        let counter = match rejection {
            ConnectionRejected::StaleBoot
            | ConnectionRejected::Superseded
            | ConnectionRejected::OldCopy { .. } => Counter::StaleBoot,
            ConnectionRejected::Rejected(_) => Counter::OtherDisk,
            ConnectionRejected::Duplicate => Counter::Duplicate,
        };
        CloseReason::new(counter, rejection.to_string())
    })?;
    shared.close_if_claim_outdated(connection, established);
    // Before any stream of the connection is read.
    shared.update_gate(peer);
    for unfinished_frame in adoption.unfinished_frames {
        shared.spawn(unfinished_frame.write());
    }
    if let Some((previous_connection, is_same_incarnation)) = adoption.previous {
        shared.stats.add(Counter::Duplicate, u64::from(is_same_incarnation));
        let linger = if is_same_incarnation { REPLACED_LINGER } else { Duration::ZERO };
        shared.spawn(async move {
            sleep(linger).await;
            previous_connection.close(CLOSED, b"replaced by a newer connection");
        });
    }
    if adoption.has_restarted {
        // Quiescent groups rely on this report. Send it even if the loss was already reported:
        // messages sent since then were dropped, and so were the peer's first messages after its
        // restart.
        shared.report_unreachable(peer.node);
    }
    let hello = &established.hello;
    // On a shared host, a node that joined group 0 later may be an initial member of another group.
    if shared.tenancy.is_shared() || hello.claim_kind() == ClaimKind::None {
        let peer_disks = &shared.peer_disks;
        // Notify even if the disk is unchanged, because a group may be waiting to learn it.
        peer_disks.send_modify(|peer_disks| {
            peer_disks.insert(hello.node, hello.disk);
        });
    }
    Ok(adoption.epochs)
}

const fn class_byte(class: Class) -> u8 {
    index_of_class(class) as u8 + 1
}

/// Serves the connection's streams, and returns the reason why it ended.
async fn serve(
    shared: &Arc<Shared>,
    connection: &Connection,
    peer: &Arc<Peer>,
    established: EstablishedConnection,
    queue_epochs: [u64; 3],
    peer_process: Arc<PeerProcess>,
    is_dialer: bool,
) -> CloseReason {
    let mut tasks: JoinSet<Result<(), CloseReason>> = JoinSet::new();
    for (class_index, epoch) in queue_epochs.into_iter().enumerate() {
        let peer = Arc::clone(peer);
        tasks.spawn(async move {
            peer.queues[class_index].drain(epoch).await;
            Ok(())
        });
    }
    let exchange = Exchange::new(&shared.cluster_settings, peer.node);
    let source = MessageSource {
        incarnation: incarnation_of(&established.hello),
        connection: exchange.connection,
    };
    let opened_classes = Arc::new(Mutex::new([false; 3]));
    let expiry = wait_for_expiry(shared, established.name.not_after, is_dialer);
    let exchange_task =
        exchange.run(established.send, established.frames, shared.limits.frame_deadline);
    let revocation = shared.wait_until_revoked(connection);
    let losses = congestion::watch_losses(shared, peer, connection);
    let pacing = acknowledged::pace(connection, shared.limits.send_window);
    tokio::pin!(expiry, revocation, exchange_task, losses, pacing);
    loop {
        tokio::select! {
            close_reason = &mut expiry => return close_reason,
            close_reason = &mut revocation => return close_reason,
            close_reason = &mut exchange_task => return close_reason,
            never = &mut losses => never,
            never = &mut pacing => never,
            stream = connection.accept_uni() => match stream {
                Ok(stream) => {
                    // A peer opens streams only if it accepts this lineage.
                    shared.witness.record_acceptance(peer.node);
                    let (shared, peer) = (Arc::clone(shared), Arc::clone(peer));
                    let (opened_classes, peer_process) = (Arc::clone(&opened_classes), Arc::clone(&peer_process));
                    tasks.spawn(async move {
                        read_stream(&shared, &peer, source, &peer_process, stream, &opened_classes).await
                    });
                }
                Err(error) => return CloseReason::new(Counter::PeersLost, error.to_string()),
            },
            stream = connection.accept_bi() => match stream {
                Ok((response_stream, stream)) => {
                    let task_shared = Arc::clone(shared);
                    // This task outlives the connection, so that data already received is still
                    // written.
                    shared.spawn(bulk::receive(task_shared, peer.node, response_stream, stream));
                }
                Err(error) => return CloseReason::new(Counter::PeersLost, error.to_string()),
            },
            Some(task_result) = tasks.join_next() => match task_result {
                Ok(Ok(())) => {}
                Ok(Err(close_reason)) => return close_reason,
                Err(error) => return CloseReason::new(Counter::PeersLost, error.to_string()),
            },
        }
    }
}

/// Waits until the connection reaches its maximum age or the peer's certificate expires. The dialer
/// normally replaces it earlier: see `dial`.
async fn wait_for_expiry(shared: &Shared, not_after: SystemTime, is_dialer: bool) -> CloseReason {
    let remaining_validity = not_after.duration_since(platform::wall_clock());
    let remaining_validity = remaining_validity.unwrap_or_default();
    let max_age = shared.limits.connection_age;
    // The dialer redials at a random time below the maximum age. Allow extra time for that.
    let max_age = match is_dialer {
        true => max_age.saturating_mul(2),
        false => max_age.saturating_add(max_age / 4),
    };
    if remaining_validity < max_age {
        sleep(remaining_validity).await;
        return CloseReason::new(Counter::CertificateExpired, "the certificate has expired");
    }
    sleep(max_age).await;
    CloseReason::new(Counter::PeersLost, "the connection has reached its maximum age")
}

/// Where the messages of a stream come from.
#[derive(Clone, Copy)]
struct MessageSource {
    /// The peer's incarnation: see [`incarnation_of`].
    incarnation: u64,
    connection: ConnectionId,
}

/// Reads one stream, and delivers its messages to their groups.
async fn read_stream(
    shared: &Shared,
    peer: &Peer,
    source: MessageSource,
    peer_process: &PeerProcess,
    mut stream: RecvStream,
    opened_classes: &Mutex<[bool; 3]>,
) -> Result<(), CloseReason> {
    let mut header = [0];
    let header_read = timeout(shared.limits.frame_deadline, stream.read_exact(&mut header)).await;
    let header_read = header_read
        .map_err(|_| CloseReason::new(Counter::FrameTimeout, "a stream without a class"))?;
    header_read.map_err(|error| CloseReason::new(Counter::PeersLost, error.to_string()))?;
    let class = CLASSES.into_iter().find(|class| class_byte(*class) == header[0]);
    let class = class.ok_or_else(|| {
        CloseReason::new(Counter::Undecodable, format!("unknown class {} of a stream", header[0]))
    })?;
    let is_duplicate = {
        let mut opened_classes = opened_classes.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut opened_classes[index_of_class(class)], true)
    };
    if is_duplicate {
        return Err(CloseReason::new(Counter::Undecodable, "two streams of one class"));
    }
    let mut frames =
        FrameReader::new(stream, shared.limits.frame_bytes_max, shared.limits.frame_deadline);
    let mut batch = Vec::new();
    loop {
        let mut group = None;
        let mut received_bytes = 0;
        let mut frame_count = 0;
        while let Some(frame) = frames.next()? {
            if let Some(announced_position) = lineage::position_in(&frame) {
                shared.witness.record_position(peer_process, announced_position);
                continue;
            }
            if let Some(delay) = congestion::delay_in(&frame) {
                peer.congestion_delay.record(delay);
                continue;
            }
            received_bytes += frame.len() + crate::transport::frame::PREFIX_BYTES;
            frame_count += 1;
            let (target_group, message) = split_frame(frame)?;
            if let Some(batch_group) = group.filter(|batch_group| *batch_group != target_group) {
                deliver(shared, peer, source, batch_group, &mut batch).await?;
            }
            group = Some(target_group);
            batch.push(message);
        }
        if let Some(group) = group {
            shared.witness.record_arrival(peer_process);
            shared.stats.record_received(class, frame_count, received_bytes);
            deliver(shared, peer, source, group, &mut batch).await?;
        }
        if !frames.fill().await? {
            return Ok(());
        }
    }
}

/// Splits a frame into its group ID and its message.
fn split_frame(frame: Bytes) -> Result<(GroupId, Bytes), CloseReason> {
    let mut input = Decoder::new(frame);
    let group = GroupId::take(&mut input);
    let group = group.map_err(|error| CloseReason::new(Counter::Undecodable, error.to_string()))?;
    Ok((group, input.rest()))
}

/// Returns the counter of a reason to drop the messages for `group`, if there is one.
async fn reason_to_drop(
    shared: &Shared,
    peer: &Peer,
    source: MessageSource,
    group: GroupId,
) -> Option<Counter> {
    if shared.bootstrap.hold_of(group).is_some() {
        // Waiting would block the other groups of a host, which share the stream.
        if shared.tenancy.is_shared() {
            return Some(Counter::DroppedEarly);
        }
        shared.bootstrap.wait_until_released(group).await;
    }
    let settings = &shared.cluster_settings;
    let verdict = match settings.verdict(source.connection, group) {
        Verdict::Incomplete => settings.final_verdict(source.connection, group).await,
        verdict => verdict,
    };
    match verdict {
        Verdict::Deliver => shared.reason_not_to_admit(peer, group),
        Verdict::Differs => Some(Counter::SettingsDiffer),
        Verdict::Incomplete | Verdict::Unannounced => Some(Counter::DroppedEarly),
    }
}

async fn deliver(
    shared: &Shared,
    peer: &Peer,
    source: MessageSource,
    group: GroupId,
    batch: &mut Vec<Bytes>,
) -> Result<(), CloseReason> {
    let Some(handler) = shared.group_handler(group) else {
        shared.stats.add(Counter::UnknownGroup, batch.len() as u64);
        batch.clear();
        return Ok(());
    };
    // After the lookup: a replica's hold and settings are in place before its handler is.
    if let Some(counter) = reason_to_drop(shared, peer, source, group).await {
        shared.stats.add(counter, batch.len() as u64);
        batch.clear();
        return Ok(());
    }
    match handler.deliver(peer, source.incarnation, batch).await {
        Ok(DeliveryOutcome::All) => Ok(()),
        Ok(DeliveryOutcome::Stale(stale_count)) => {
            // Closing the connection counts one more.
            shared.stats.add(Counter::StaleBoot, stale_count as u64 - 1);
            Err(CloseReason::new(Counter::StaleBoot, "a frame from before the node's restart"))
        }
        Err(error) => Err(CloseReason::new(Counter::Undecodable, error.to_string())),
    }
}
