//! One settled connection between two nodes, from its first frame to its end.

use crate::transport::bulk;
use crate::transport::close::{CLOSED, DROPPED};
use crate::transport::cluster_settings::{ConnectionId, Verdict, exchange::Exchange};
use crate::transport::frame::Frames;
use crate::transport::group::Delivered;
use crate::transport::handshake::{Refused, Settled};
use crate::transport::hello::Admission;
use crate::transport::peer::{CLASSES, NotTaken, Peer, place, run_of};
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

/// A connection that was replaced may deliver what is under way for this long.
const REPLACED_LINGER: Duration = Duration::from_secs(1);

/// Runs `connection` until it ends. `is_ours`: whether this node has dialled.
pub(crate) async fn run(
    shared: &Arc<Shared>,
    connection: Connection,
    settled: Settled,
    is_ours: bool,
) {
    let node = settled.hello.node;
    let peer = shared.enter(node);
    match attach(shared, &connection, &peer, &settled, is_ours).await {
        Ok(epochs) => {
            shared.stats.add(Counter::PeersConnected, 1);
            bulk::admit(&connection, &shared.limits);
            tracing::info!(peer = %node, boot = %settled.hello.boot, "connected");
            let refused = serve(shared, &connection, &peer, settled, epochs, is_ours).await;
            if peer.lose_connection(&connection, epochs) {
                match farewell(&connection) {
                    Some(why) => {
                        shared.stats.add(refused.counter, 1);
                        tracing::info!(peer = %node, "the node has ended the connection: {why}");
                    }
                    None => refused.close(&connection, &shared.stats, node),
                }
                shared.unreachable(node);
            } else if matches!(
                refused.counter,
                Counter::PeersLost | Counter::CertificateExpired
            ) {
                // Another has taken its place, perhaps with a renewed certificate: the peer is not lost.
                connection.close(CLOSED, b"replaced by a newer connection");
            } else {
                refused.close(&connection, &shared.stats, node);
            }
        }
        Err(refused) => refused.close(&connection, &shared.stats, node),
    }
}

/// Why the other node has ended the connection, if it did so in good order.
fn farewell(connection: &Connection) -> Option<String> {
    match connection.close_reason()? {
        ConnectionError::ApplicationClosed(closed) if closed.error_code == CLOSED => {
            // A connection that is merely dropped has the same code, and no reason.
            let is_farewell = !closed.reason.is_empty() && closed.reason != DROPPED;
            is_farewell.then(|| String::from_utf8_lossy(&closed.reason).into_owned())
        }
        _ => None,
    }
}

async fn attach(
    shared: &Arc<Shared>,
    connection: &Connection,
    peer: &Peer,
    settled: &Settled,
    is_ours: bool,
) -> Result<[u64; 3], Refused> {
    let is_regular = if is_ours {
        shared.hello.node < peer.node
    } else {
        peer.node < shared.hello.node
    };
    let lost = |error: String| Refused::new(Counter::PeersLost, error);
    let mut streams = Vec::with_capacity(CLASSES.len());
    for (place, class) in CLASSES.into_iter().enumerate() {
        let open = timeout(shared.limits.handshake_deadline, connection.open_uni());
        let opened = open
            .await
            .map_err(|_| lost("the node accepts no streams".into()))?;
        let mut stream = opened.map_err(|error| lost(error.to_string()))?;
        // A heartbeat never waits behind a log, nor a log behind a snapshot.
        let _ = stream.set_priority(1 - place as i32);
        let written = stream.write_all(&[class_byte(class)]).await;
        written.map_err(|error| lost(error.to_string()))?;
        streams.push(stream);
    }
    let streams =
        <[_; 3]>::try_from(streams).map_err(|_| lost("three streams were opened".into()))?;
    let taken = peer.take_connection(
        connection,
        is_regular,
        settled,
        streams,
        (&shared.admissions, shared.accepted_disks()),
    );
    let taken = taken.map_err(|refused| {
        let counter = match refused {
            NotTaken::StaleBoot | NotTaken::OldCopy { .. } => Counter::StaleBoot,
            NotTaken::Rejected(_) | NotTaken::UnknownJoined => Counter::OtherDisk,
            NotTaken::Duplicate => Counter::Duplicate,
        };
        Refused::new(counter, refused.to_string())
    })?;
    shared.end_outdated(connection, settled);
    for last in taken.last {
        shared.spawn(last.write());
    }
    if let Some((before, is_same_run)) = taken.before {
        shared.stats.add(Counter::Duplicate, u64::from(is_same_run));
        let linger = if is_same_run {
            REPLACED_LINGER
        } else {
            Duration::ZERO
        };
        shared.spawn(async move {
            sleep(linger).await;
            before.close(CLOSED, b"replaced by a newer connection");
        });
    }
    if taken.has_restarted {
        // Groups at rest rely on this report. It also comes when the loss was reported: what a protocol has sent since then was
        // dropped, and so was what the new run has sent at its start.
        shared.unreachable(peer.node);
    }
    let hello = &settled.hello;
    // Another group of a host may have been founded by a node that the first has added.
    if shared.is_host || hello.admission() == Admission::None {
        let met = &shared.disks_met;
        // Also when it has the same disk: a group may wait to learn which one it has.
        met.send_modify(|met| {
            met.insert(hello.node, hello.disk);
        });
    }
    Ok(taken.epochs)
}

const fn class_byte(class: Class) -> u8 {
    place(class) as u8 + 1
}

/// Returns why the connection has ended.
async fn serve(
    shared: &Arc<Shared>,
    connection: &Connection,
    peer: &Arc<Peer>,
    settled: Settled,
    epochs: [u64; 3],
    is_ours: bool,
) -> Refused {
    let mut tasks: JoinSet<Result<(), Refused>> = JoinSet::new();
    for (place, epoch) in epochs.into_iter().enumerate() {
        let peer = Arc::clone(peer);
        tasks.spawn(async move {
            peer.queues[place].drain(epoch).await;
            Ok(())
        });
    }
    let exchange = Exchange::new(&shared.cluster_settings, peer.node, settled.version);
    let source = Source {
        run: run_of(&settled.hello),
        connection: exchange.connection,
    };
    let opened = Arc::new(Mutex::new([false; 3]));
    let age = end(shared, settled.name.not_after, is_ours);
    let exchanging = exchange.run(settled.send, settled.frames, shared.limits.frame_deadline);
    let revoked = shared.revoked(connection);
    tokio::pin!(age, revoked, exchanging);
    loop {
        tokio::select! {
            refused = &mut age => return refused,
            refused = &mut revoked => return refused,
            refused = &mut exchanging => return refused,
            stream = connection.accept_uni() => match stream {
                Ok(stream) => {
                    let (shared, peer) = (Arc::clone(shared), Arc::clone(peer));
                    let opened = Arc::clone(&opened);
                    tasks.spawn(async move { read(&shared, &peer, source, stream, &opened).await });
                }
                Err(error) => return Refused::new(Counter::PeersLost, error.to_string()),
            },
            stream = connection.accept_bi() => match stream {
                Ok((answers, stream)) => {
                    let shared_too = Arc::clone(shared);
                    // Outlives the connection: what has arrived is written first.
                    shared.spawn(bulk::receive(shared_too, peer.node, answers, stream));
                }
                Err(error) => return Refused::new(Counter::PeersLost, error.to_string()),
            },
            Some(ended) = tasks.join_next() => match ended {
                Ok(Ok(())) => {}
                Ok(Err(refused)) => return refused,
                Err(error) => return Refused::new(Counter::PeersLost, error.to_string()),
            },
        }
    }
}

/// Waits for the moment at which this connection must be over. The side that dialled has replaced it
/// before; see `dial`.
async fn end(shared: &Shared, not_after: SystemTime, is_ours: bool) -> Refused {
    let left = not_after.duration_since(platform::wall_clock());
    let left = left.unwrap_or_default();
    let most = shared.limits.connection_age;
    // The dialer draws its moment below the age, and gets some time on top to make another.
    let most = match is_ours {
        true => most.saturating_mul(2),
        false => most.saturating_add(most / 4),
    };
    if left < most {
        sleep(left).await;
        return Refused::new(Counter::CertificateExpired, "the certificate has expired");
    }
    sleep(most).await;
    Refused::new(Counter::PeersLost, "the connection has reached its age")
}

/// Where the messages of a stream come from.
#[derive(Clone, Copy)]
struct Source {
    /// The run of the peer: see [`run_of`].
    run: u64,
    connection: ConnectionId,
}

/// Hands what comes on one stream to the groups.
async fn read(
    shared: &Shared,
    peer: &Peer,
    source: Source,
    mut stream: RecvStream,
    opened: &Mutex<[bool; 3]>,
) -> Result<(), Refused> {
    let mut first = [0];
    let begun = timeout(shared.limits.frame_deadline, stream.read_exact(&mut first)).await;
    let begun =
        begun.map_err(|_| Refused::new(Counter::FrameTimeout, "a stream without a class"))?;
    begun.map_err(|error| Refused::new(Counter::PeersLost, error.to_string()))?;
    let class = CLASSES
        .into_iter()
        .find(|class| class_byte(*class) == first[0]);
    let class = class.ok_or_else(|| {
        Refused::new(
            Counter::Undecodable,
            format!("unknown class {} of a stream", first[0]),
        )
    })?;
    let twice = {
        let mut opened = opened.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut opened[place(class)], true)
    };
    if twice {
        return Err(Refused::new(
            Counter::Undecodable,
            "two streams of one class",
        ));
    }
    let mut frames = Frames::new(
        stream,
        shared.limits.frame_bytes_max,
        shared.limits.frame_deadline,
    );
    let mut batch = Vec::new();
    loop {
        let mut group = None;
        let mut bytes = 0;
        let mut count = 0;
        while let Some(frame) = frames.next()? {
            bytes += frame.len() + crate::transport::frame::PREFIX;
            count += 1;
            let (to, message) = split(frame)?;
            if let Some(other) = group.filter(|other| *other != to) {
                deliver(shared, peer, source, other, &mut batch).await?;
            }
            group = Some(to);
            batch.push(message);
        }
        if let Some(group) = group {
            shared.stats.received(class, count, bytes);
            deliver(shared, peer, source, group, &mut batch).await?;
        }
        if !frames.fill().await? {
            return Ok(());
        }
    }
}

/// The group that a frame is for, and the message.
fn split(mut frame: Bytes) -> Result<(GroupId, Bytes), Refused> {
    let mut input = Decoder::new(frame.clone());
    let group = GroupId::take(&mut input);
    let group = group.map_err(|error| Refused::new(Counter::Undecodable, error.to_string()))?;
    let message = frame.split_off(frame.len() - input.remaining());
    Ok((group, message))
}

/// Returns the counter of a reason to drop the messages for `group`, if there is one.
async fn reason_to_drop(shared: &Shared, source: Source, group: GroupId) -> Option<Counter> {
    if shared.bootstrap.hold_of(group).is_some() {
        // Waiting would block the other groups of a host, which share the stream.
        if shared.is_host {
            return Some(Counter::DroppedEarly);
        }
        shared.bootstrap.released(group).await;
    }
    let settings = &shared.cluster_settings;
    let verdict = match settings.verdict(source.connection, group) {
        Verdict::Incomplete => settings.final_verdict(source.connection, group).await,
        verdict => verdict,
    };
    match verdict {
        Verdict::Deliver => None,
        Verdict::Differs => Some(Counter::SettingsDiffer),
        Verdict::Incomplete | Verdict::Unannounced => Some(Counter::DroppedEarly),
    }
}

async fn deliver(
    shared: &Shared,
    peer: &Peer,
    source: Source,
    group: GroupId,
    batch: &mut Vec<Bytes>,
) -> Result<(), Refused> {
    let Some(handler) = shared.group(group) else {
        shared.stats.add(Counter::UnknownGroup, batch.len() as u64);
        batch.clear();
        return Ok(());
    };
    // After the lookup: a replica's hold and settings are in place before its handler is.
    if let Some(counter) = reason_to_drop(shared, source, group).await {
        shared.stats.add(counter, batch.len() as u64);
        batch.clear();
        return Ok(());
    }
    match handler.deliver(peer, source.run, batch).await {
        Ok(Delivered::All) => Ok(()),
        Ok(Delivered::Stale(count)) => {
            // The rest of the counting is done by the refusal itself.
            shared.stats.add(Counter::StaleBoot, count as u64 - 1);
            Err(Refused::new(
                Counter::StaleBoot,
                "a frame of an earlier run of the node",
            ))
        }
        Err(error) => Err(Refused::new(Counter::Undecodable, error.to_string())),
    }
}
