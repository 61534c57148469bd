//! The receiver's side of a transfer.

use super::{
    BulkError, MESSAGE_BYTES_MAX, NO_REPLICA, PROGRESS_INTERVAL, TransferMessage, lost,
    read_message, unexpected, write_message,
};
use crate::transport::frame::Frames;
use crate::transport::shared::Shared;
use crate::transport::snapshots::{SnapshotTransfers, blocking};
use bytes::Bytes;
use consensus_core::{
    Epoch, NodeId,
    contract::replicated_log::Manifest,
    storage::snapshots::{Incoming, SnapshotError},
};
use quinn::{RecvStream, SendStream};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// Handles one transfer stream from a peer. Outlives the connection until the received bytes have
/// been written.
pub(crate) async fn receive(
    shared: Arc<Shared>,
    from: NodeId,
    mut responses: SendStream,
    stream: RecvStream,
) {
    let deadline = shared.limits.frame_deadline;
    let mut frames = Frames::new(stream, MESSAGE_BYTES_MAX, deadline);
    let transfer = async {
        let offer = read_message(&mut frames, deadline).await?;
        if let Some(response) = offer
            .as_ref()
            .and_then(|request| reply_to(&shared, from, request))
        {
            // Ignore errors: a joining node asks all peers, and stops listening after the first
            // reply.
            let _ = write_message(&mut responses, &response).await;
            return Ok(());
        }
        let Some(TransferMessage::Offer {
            group,
            epoch,
            manifest,
        }) = offer
        else {
            return Err(unexpected(offer.as_ref()));
        };
        let transfers = shared.transfers(group);
        let transfers = transfers.ok_or_else(|| BulkError::Refused(NO_REPLICA.into()))?;
        let transfer = take(
            &transfers,
            from,
            epoch,
            manifest,
            &mut responses,
            frames,
            deadline,
        );
        let transfer = transfer.await;
        transfers.watch_leftover();
        transfer
    };
    match transfer.await {
        Ok(()) => {}
        // Send no rejection. Without a reply the sender offers the snapshot again, to the restarted
        // replica.
        Err(BulkError::Ended) => {
            tracing::info!(peer = %from, "the replica stopped while it was receiving a snapshot");
        }
        Err(error) => {
            // The sender's error says that the receiver has rejected the snapshot.
            let reason = match error {
                BulkError::Refused(reason) => reason,
                error => error.to_string(),
            };
            tracing::warn!(peer = %from, "a snapshot did not arrive: {reason}");
            let _ = write_message(&mut responses, &TransferMessage::No { why: reason }).await;
        }
    }
    let _ = responses.finish();
    let _ = timeout(deadline, responses.stopped()).await;
}

/// The reply to a query. `None` for any other message.
fn reply_to(shared: &Shared, from: NodeId, request: &TransferMessage) -> Option<TransferMessage> {
    if let TransferMessage::AskDisk { group } = request {
        return Some(shared.disk_on_record(from, *group));
    }
    if *request == TransferMessage::AskLog {
        let is_open = shared.witness.is_log_open() && shared.witness.evidence().is_none();
        return Some(TransferMessage::Log { is_open });
    }
    let (TransferMessage::AskLimit { group } | TransferMessage::AskRoom { group }) = request else {
        return None;
    };
    let Some(transfers) = shared.transfers(*group) else {
        let reason = NO_REPLICA.into();
        return Some(TransferMessage::No { why: reason });
    };
    Some(match request {
        TransferMessage::AskRoom { .. } => TransferMessage::Room {
            is_free: transfers.has_room(),
        },
        _ => TransferMessage::Limit {
            sessions: transfers.session_limit(),
        },
    })
}

async fn take(
    transfers: &Arc<SnapshotTransfers>,
    from: NodeId,
    epoch: Epoch,
    manifest: Manifest,
    responses: &mut SendStream,
    frames: Frames,
    deadline: Duration,
) -> Result<(), BulkError> {
    let turn = transfers.turn(epoch, manifest.id)?;
    let stopped_error = || BulkError::Refused("the replica has ended".into());
    let preempted_error = || match transfers.has_ended() {
        true => stopped_error(),
        false => BulkError::Refused("preempted by a later offer".into()),
    };
    // The previous stream holds this lock until it notices that it was preempted, or has finished
    // verifying.
    let mut slot = tokio::select! {
        place = transfers.arriving.lock() => place,
        // The sender may have timed out and offered again. Give up, because streams are scarce.
        () = turn.revoked() => return Err(preempted_error()),
    };
    if turn.is_over() {
        return Err(preempted_error());
    }
    let files = Arc::clone(transfers);
    let (before, offered) = (slot.take(), manifest.clone());
    let incoming = blocking(move || {
        files.write(|store| match before {
            Some(before) if *before.manifest() == offered => Ok(Some(before)),
            before => {
                if let Some(before) = before {
                    store.discard(before);
                }
                store.receive(&offered)
            }
        })
    });
    let Some(mut incoming) = incoming.await.ok_or_else(stopped_error)?? else {
        transfers.received(from, manifest);
        return write_message(responses, &TransferMessage::Have).await;
    };
    let offset = incoming.offset();
    if let Err(error) = write_message(responses, &TransferMessage::Go { offset }).await {
        *slot = Some(incoming);
        return Err(error);
    }
    let (mut stream, early) = frames.into_parts();
    if !early.is_empty() {
        *slot = Some(incoming);
        return Err(lost("data arrived before it was requested"));
    }
    let mut last_report = Instant::now();
    while !incoming.is_whole() {
        let mut pieces = vec![Bytes::new(); 64];
        let read = tokio::select! {
            read = timeout(deadline, stream.read_chunks(&mut pieces)) => read,
            () = turn.revoked() => {
                if transfers.has_ended() {
                    // Closing the last handle of a large deleted file is slow.
                    blocking(move || drop(incoming)).await;
                    return Err(BulkError::Ended);
                }
                *slot = Some(incoming);
                return Err(preempted_error());
            }
        };
        let count = match read {
            Ok(Ok(Some(count))) => count,
            other => {
                *slot = Some(incoming);
                return Err(match other {
                    Err(_) => BulkError::Stalled(deadline),
                    Ok(Err(error)) => lost(error),
                    Ok(_) => lost("it ended before the file did"),
                });
            }
        };
        pieces.truncate(count);
        let (returned, written) = blocking(move || write_all(incoming, &pieces)).await;
        incoming = returned;
        if let Err(error) = written {
            let store = Arc::clone(&transfers.store);
            blocking(move || store.discard(incoming)).await;
            transfers.arrives_no_more();
            return Err(error.into());
        }
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            let bytes = incoming.offset();
            transfers.arrived(from, &manifest, bytes);
            if let Err(error) = write_message(responses, &TransferMessage::At { bytes }).await {
                *slot = Some(incoming);
                return Err(error);
            }
        }
    }
    let files = Arc::clone(transfers);
    let finished = blocking(move || files.write(|store| store.finish(incoming)));
    tokio::pin!(finished);
    let finished = loop {
        // Verification rereads the whole file, which may take minutes. Keep reporting progress, or
        // the sender and the protocol's leader would time out.
        match timeout(10 * PROGRESS_INTERVAL, &mut finished).await {
            Ok(finished) => break finished.ok_or(BulkError::Ended)?,
            Err(_) => {
                let bytes = manifest.size;
                // The snapshot is complete even if the sender has gone.
                let _ = write_message(responses, &TransferMessage::At { bytes }).await;
            }
        }
    };
    if let Err(error) = finished {
        transfers.arrives_no_more();
        return Err(match error {
            // This error's own message describes a file that was corrupted later, on disk.
            SnapshotError::Damaged { offset, what, .. } => {
                BulkError::ArrivedDamaged { offset, what }
            }
            error => error.into(),
        });
    }
    transfers.received(from, manifest);
    write_message(responses, &TransferMessage::Whole).await
}

fn write_all(mut incoming: Incoming, pieces: &[Bytes]) -> (Incoming, Result<(), SnapshotError>) {
    let written = pieces.iter().try_for_each(|piece| incoming.write(piece));
    (incoming, written)
}
