//! Moves snapshots between nodes.
//!
//! The protocol repeats `SendSnapshot` while a transfer makes no progress, and each time the node
//! sends a small offer. The receiver pulls the chunks, so a transfer resumes after any loss. A
//! snapshot holds only committed state, so none of these messages waits for the store.

use super::{
    Node, NodeProtocol, QueuedInput, Store,
    adapter::Adapter as _,
    download::{Download, UNWRITTEN_BYTES_MAX, chunk_range},
    journal::Piece,
    snapshots::index_of,
};
use crate::{
    DecodeError, Index, NodeId, Time, Wire as _,
    contract::replicated_log::{Manifest, Request, SnapshotId},
};
use alloc::{boxed::Box, collections::BTreeMap, vec::Vec};
use bytes::Bytes;
use core::{mem, time::Duration};

/// After this much silence from the sender, any other offer replaces a download.
const REPLACE_AFTER: Duration = Duration::from_secs(1);
/// After this much silence, either side frees the memory of a transfer.
const ABANDON_AFTER: Duration = Duration::from_secs(30);

/// `requested_at` is a time in nanoseconds on the receiver's clock, which the sender echoes.
enum TransferMessage {
    Offer {
        manifest: Box<Manifest>,
    },
    Request {
        id: SnapshotId,
        requested_at: u64,
        received_bytes: u64,
        chunks: Vec<u64>,
    },
    /// One for each requested chunk, or one without a chunk for an empty request.
    Response {
        id: SnapshotId,
        requested_at: u64,
        chunk: Option<(u64, Bytes)>,
    },
}

// Kind 1 is `KIND_PROTOCOL`. Kind 2 was a whole snapshot, for peers of release 0.1.3.
crate::codec! {
    TransferMessage version 2 {
        3 since 2 Control => Offer { manifest },
        4 since 2 Control => Request { id, requested_at, received_bytes, chunks },
        5 since 2 Log => Response { id, requested_at, chunk },
    }
}

/// Keeps an offered state, which a newer snapshot may replace during the transfer.
struct Upload {
    id: SnapshotId,
    state: Bytes,
    last_used: Time,
    has_begun: bool,
}

#[derive(Default)]
pub(super) struct Transfers {
    /// The protocol's `SendSnapshot` events of this step.
    pub(super) orders: Vec<(NodeId, Box<Manifest>)>,
    outbox: Vec<(NodeId, TransferMessage)>,
    uploads: BTreeMap<NodeId, Upload>,
    download: Option<Box<Download>>,
}

impl Transfers {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        !self.orders.is_empty() || !self.uploads.is_empty() || self.download.is_some()
    }

    #[inline]
    pub(super) const fn has_download(&self) -> bool {
        self.download.is_some()
    }

    #[inline]
    pub(super) fn deadline(&self) -> Option<Time> {
        let download = self.download.as_ref()?;
        download.state.is_none().then_some(download.probe_at)
    }
}

impl<P: NodeProtocol, S: Store> Node<P, S> {
    #[cold]
    pub(super) fn on_transfer_message(
        &mut self,
        peer: NodeId,
        body: Bytes,
    ) -> Result<(), DecodeError> {
        match TransferMessage::decode(body)? {
            TransferMessage::Offer { manifest } => self.on_offer(peer, manifest),
            TransferMessage::Request { id, requested_at, received_bytes, chunks } => {
                self.on_chunk_request(peer, id, requested_at, received_bytes, &chunks)
            }
            TransferMessage::Response { id, requested_at, chunk } => {
                self.on_chunk_response(peer, id, Time::from_nanos(requested_at), chunk)
            }
        }
    }

    /// A snapshot up to this index is of no use here.
    fn covered_index(&self) -> Index {
        self.log.last_delivered.max(self.log.snapshots.newest_index())
    }

    fn on_offer(&mut self, peer: NodeId, manifest: Box<Manifest>) -> Result<(), DecodeError> {
        if index_of(manifest.id) != manifest.index
            || manifest.index.0 > u64::MAX / 2
            || !manifest.members.is_sound()
            || manifest.coming.iter().any(|(_, members)| !members.is_sound())
        {
            return Err(DecodeError::OutOfRange { what: "snapshot manifest" });
        }
        let disk = self.peers.admitted_disk(peer);
        // Under Multi-Paxos several peers may offer, and switching between them would never finish.
        let should_replace = |current: &Download| {
            let is_silent = self.now.since(current.last_heard) > REPLACE_AFTER;
            if (current.sender, current.sender_disk) == (peer, disk) {
                // The sender cannot serve a download with a wrong size, but still responds to probes.
                (manifest.id, manifest.size) != (current.manifest.id, current.manifest.size)
                    && (is_silent || manifest.index >= current.manifest.index)
            } else {
                is_silent || self.protocol.leader() == Some(peer)
            }
        };
        if manifest.index > self.covered_index()
            && self.log.transfers.download.as_deref().is_none_or(should_replace)
        {
            let save_id = self.journal.new_save_id();
            let download = Download::new(peer, disk, manifest, save_id, self.now);
            self.log.transfers.download = Some(Box::new(download));
        }
        Ok(())
    }

    fn on_chunk_request(
        &mut self,
        peer: NodeId,
        id: SnapshotId,
        requested_at: u64,
        received_bytes: u64,
        chunks: &[u64],
    ) -> Result<(), DecodeError> {
        let Transfers { uploads, outbox, .. } = &mut self.log.transfers;
        let Some(upload) = uploads.get_mut(&peer).filter(|upload| upload.id == id) else {
            return Ok(());
        };
        let out_of_range = || DecodeError::OutOfRange { what: "snapshot chunk" };
        if !chunks.is_sorted_by(|earlier, later| earlier < later) {
            return Err(out_of_range());
        }
        upload.last_used = self.now;
        upload.has_begun = true;
        for number in chunks {
            let range = chunk_range(*number, upload.state.len() as u64).ok_or_else(out_of_range)?;
            let chunk = Some((*number, upload.state.slice(range)));
            outbox.push((peer, TransferMessage::Response { id, requested_at, chunk }));
        }
        if chunks.is_empty() {
            outbox.push((peer, TransferMessage::Response { id, requested_at, chunk: None }));
        } else {
            self.handle_log_request(Request::SnapshotProgress { peer, id, bytes: received_bytes });
        }
        Ok(())
    }

    fn on_chunk_response(
        &mut self,
        peer: NodeId,
        id: SnapshotId,
        requested_at: Time,
        chunk: Option<(u64, Bytes)>,
    ) -> Result<(), DecodeError> {
        let source = (peer, self.peers.admitted_disk(peer), id);
        let download = self.log.transfers.download.as_mut();
        let Some(download) = download.filter(|download| {
            (download.sender, download.sender_disk, download.manifest.id) == source
        }) else {
            return Ok(());
        };
        download.on_response(requested_at, self.now);
        if let Some((number, bytes)) = chunk {
            let range = chunk_range(number, download.manifest.size);
            if range.is_none_or(|range| range.len() != bytes.len()) {
                // Asking again would count as progress, so the sender would never offer anew.
                self.log.transfers.download = None;
                return Err(DecodeError::OutOfRange { what: "snapshot chunk" });
            }
            download.on_chunk(number, bytes, self.now);
            let bytes = download.received_bytes();
            self.handle_log_request(Request::SnapshotProgress { peer, id, bytes });
        }
        Ok(())
    }

    fn next_download_piece(&self) -> Option<Piece> {
        let download = self.log.transfers.download.as_deref()?;
        self.journal.next_piece(download.save_id, download.bytes(), download.state.is_some())
    }

    pub(super) fn is_download_save_due(&self) -> bool {
        let was_offered =
            self.log.transfers.download.as_ref().is_some_and(|download| download.was_offered);
        !was_offered && self.next_download_piece().is_some()
    }

    /// Writes a part of the download, or offers all of it to the protocol. Raft accepts it only from
    /// its leader, which it may have forgotten during a slow transfer, so every step repeats the offer.
    pub(super) fn save_download(&mut self) {
        let (Some(piece), Some(download)) =
            (self.next_download_piece(), self.log.transfers.download.as_deref_mut())
        else {
            return;
        };
        if piece == Piece::Part {
            self.journal.push_part(download.save_id, download.bytes());
            if download.state.is_some() {
                // The sender owes nothing more, so its silence is no reason to start again.
                download.last_heard = self.now;
            }
        } else if let Some(state) = download.state.clone() {
            download.was_offered = true;
            let (save_id, manifest) = (download.save_id, download.manifest.clone());
            let id = manifest.id;
            let report = Request::SnapshotReceived { from: download.sender, manifest };
            self.offer_snapshot(id, save_id, state, report);
        }
    }

    #[cold]
    pub(super) fn advance_transfers(&mut self, send: &mut impl FnMut(NodeId, &[u8])) {
        for (peer, manifest) in mem::take(&mut self.log.transfers.orders) {
            self.begin_upload(peer, manifest);
        }
        let now = self.now;
        let covered_index = self.covered_index();
        let Transfers { uploads, download, outbox, .. } = &mut self.log.transfers;
        uploads.retain(|_, upload| now.since(upload.last_used) < ABANDON_AFTER);
        download.take_if(|download| {
            download.manifest.index <= covered_index
                || now.since(download.last_heard) >= ABANDON_AFTER
        });
        if let Some(download) = download
            && let unwritten_bytes =
                self.journal.unwritten_bytes(download.save_id, download.bytes())
            && let is_paused = unwritten_bytes > self.journal.part_bytes() + UNWRITTEN_BYTES_MAX
            && let Some(chunks) = download.next_request(now, is_paused)
        {
            let request = TransferMessage::Request {
                id: download.manifest.id,
                requested_at: now.as_nanos(),
                received_bytes: download.received_bytes(),
                chunks,
            };
            outbox.push((download.sender, request));
        }
        for (peer, message) in outbox.drain(..) {
            let buffer = self.peers.begin_message(peer);
            message.encode(buffer);
            send(peer, buffer);
            self.peers.shrink_buffer();
        }
    }

    /// The manifest is the protocol's, which has filled in the committed membership.
    fn begin_upload(&mut self, peer: NodeId, manifest: Box<Manifest>) {
        let id = manifest.id;
        let transfers = &mut self.log.transfers;
        let previous = transfers.uploads.remove(&peer);
        let resumed = previous.filter(|upload| upload.id == id && upload.has_begun);
        let has_begun = resumed.is_some();
        let state = resumed.map(|upload| upload.state).or_else(|| self.log.snapshots.state(id));
        if let Some(state) = state.filter(|_| self.peers.has_heard_from(peer)) {
            transfers.uploads.insert(peer, Upload { id, state, last_used: self.now, has_begun });
            transfers.outbox.push((peer, TransferMessage::Offer { manifest }));
        } else {
            // The protocol tries again later, with its newest snapshot.
            let failure = P::Event::log_request(Request::SnapshotFailed { peer, id });
            self.queued_inputs.extend(failure.map(QueuedInput::Request));
        }
    }
}
