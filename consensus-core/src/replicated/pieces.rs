//! Writes large snapshots to the machine's disk in pieces, each once the previous one is durable.
//! Otherwise other records, including a leader's, would wait for the whole snapshot.
//!
//! The last piece carries the snapshot's real manifest. Earlier pieces have a manifest with index
//! zero, whose `size` is the piece's byte offset. Pieces of different snapshots are never
//! interleaved.

use super::{
    Record,
    host::{Host, LogAlgorithm},
    rope::Rope,
    snapshot::Snapshot,
};
use crate::{
    Algorithm, Effects, Epoch, Index, Lsn, NodeId,
    contract::replicated_log::{Manifest, Membership, Request, SnapshotId},
};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;

/// Bytes per piece, which bounds how long other records wait.
const PIECE_BYTES: usize = 2 << 20;

/// What to do once a snapshot is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FollowUp {
    /// Tell the group that it may drop the covered entries.
    ReportTaken,
    /// Tell the group to continue from the snapshot, which came from the given machine.
    ReportReceived(NodeId),
    /// The snapshot was rewritten, so its older copy can be released.
    ReleaseOldCopy,
}

/// A snapshot that is not completely written.
#[derive(Clone, Debug)]
pub(super) struct PendingSnapshot {
    manifest: Box<Manifest>,
    state: Rope,
    follow_up: FollowUp,
    /// Bytes written so far. `written_lsns` holds the first and last LSN of those pieces.
    written_bytes: usize,
    written_lsns: Option<(Lsn, Lsn)>,
}

impl PendingSnapshot {
    pub(super) const fn new(manifest: Box<Manifest>, state: Rope, follow_up: FollowUp) -> Self {
        Self { manifest, state, follow_up, written_bytes: 0, written_lsns: None }
    }

    pub(super) fn unwritten_bytes(&self) -> u64 {
        (self.state.len() - self.written_bytes) as u64
    }
}

fn piece_manifest(id: SnapshotId, offset: usize) -> Box<Manifest> {
    Box::new(Manifest {
        id,
        index: Index::ZERO,
        epoch: Epoch::ZERO,
        members: Membership::default(),
        coming: Vec::new(),
        size: offset as u64,
    })
}

impl<G: LogAlgorithm, P: Algorithm> Host<G, P> {
    pub(super) fn store_snapshot(
        &mut self,
        snapshot: PendingSnapshot,
        effects: &mut Effects<Self>,
    ) {
        self.pending_snapshots.push_back(snapshot);
        self.write_snapshots(effects);
    }

    /// The room that the pending snapshots have yet to take.
    pub(crate) fn unwritten_snapshot_bytes(&self) -> u64 {
        self.pending_snapshots.iter().map(PendingSnapshot::unwritten_bytes).sum()
    }

    /// Whether this snapshot is being written.
    pub(super) fn is_writing_snapshot(&self, id: SnapshotId) -> bool {
        let mut pending_snapshots = self.pending_snapshots.iter();
        pending_snapshots.any(|snapshot| snapshot.manifest.id == id)
    }

    /// Writes the next pieces, as long as the previous piece is durable.
    pub(super) fn write_snapshots(&mut self, effects: &mut Effects<Self>) {
        while let Some(pending_snapshot) = self.pending_snapshots.front_mut() {
            if pending_snapshot
                .written_lsns
                .is_some_and(|(_, last_piece_lsn)| last_piece_lsn > effects.durable())
            {
                return;
            }
            let (piece_offset, state_bytes) =
                (pending_snapshot.written_bytes, pending_snapshot.state.len());
            pending_snapshot.written_bytes = state_bytes.min(piece_offset + PIECE_BYTES);
            let piece = pending_snapshot.state.slice(piece_offset..pending_snapshot.written_bytes);
            if pending_snapshot.written_bytes < state_bytes {
                let manifest = piece_manifest(pending_snapshot.manifest.id, piece_offset);
                let piece_lsn = effects.persist(Record::Snapshot { manifest, state: piece });
                pending_snapshot.written_lsns = Some((
                    pending_snapshot
                        .written_lsns
                        .map_or(piece_lsn, |(first_piece_lsn, _)| first_piece_lsn),
                    piece_lsn,
                ));
                return;
            }
            // A lazy write is enough: the group's record that depends on the snapshot forces it to
            // disk.
            let manifest = pending_snapshot.manifest.clone();
            let last_lsn = effects.persist_lazily(Record::Snapshot { manifest, state: piece });
            let first_lsn = pending_snapshot
                .written_lsns
                .map_or(last_lsn, |(first_piece_lsn, _)| first_piece_lsn);
            if let Some(written_snapshot) = self.pending_snapshots.pop_front() {
                self.on_snapshot_written(written_snapshot, first_lsn);
            }
        }
    }

    fn on_snapshot_written(&mut self, written_snapshot: PendingSnapshot, first_lsn: Lsn) {
        let PendingSnapshot { manifest, state, follow_up, .. } = written_snapshot;
        let request = match follow_up {
            FollowUp::ReportTaken => Request::SnapshotTaken(manifest.clone()),
            FollowUp::ReportReceived(from) => {
                Request::SnapshotReceived { from, manifest: manifest.clone() }
            }
            FollowUp::ReleaseOldCopy => {
                let mut snapshots = self.snapshots.iter_mut();
                if let Some(snapshot) =
                    snapshots.find(|snapshot| snapshot.manifest.id == manifest.id)
                {
                    snapshot.lsn = first_lsn;
                }
                return;
            }
        };
        self.group_requests.push(request);
        self.snapshots.push(Snapshot { manifest, state, lsn: first_lsn });
    }

    /// The first LSN needed by the retained snapshots or the one being written.
    pub(super) fn oldest_needed_snapshot_lsn(&mut self) -> Option<Lsn> {
        let written_range = self
            .pending_snapshots
            .front()
            .and_then(|pending_snapshot| pending_snapshot.written_lsns);
        let first_written_lsn = written_range.map(|(first_piece_lsn, _)| first_piece_lsn);
        self.prune_snapshots().into_iter().chain(first_written_lsn).min()
    }
}

/// Reassembles snapshots from their records during recovery.
#[derive(Default)]
pub(super) struct SnapshotAssembler {
    pub(super) snapshots: Vec<Snapshot>,
    /// The ID, first LSN and bytes so far of an incomplete snapshot.
    partial_snapshot: Option<(SnapshotId, Lsn, Vec<u8>)>,
}

impl SnapshotAssembler {
    pub(super) fn add_piece(&mut self, lsn: Lsn, manifest: Box<Manifest>, state: Bytes) {
        let id = manifest.id;
        if manifest.index == Index::ZERO {
            if manifest.size == 0 {
                self.partial_snapshot = Some((id, lsn, Vec::new()));
            }
            if let Some((partial_id, _, partial_state)) = &mut self.partial_snapshot
                && (*partial_id, partial_state.len() as u64) == (id, manifest.size)
            {
                partial_state.extend_from_slice(&state);
            }
            return;
        }
        let (first_lsn, state) = match self.partial_snapshot.take() {
            _ if state.len() as u64 == manifest.size => (lsn, state),
            Some((partial_id, first_lsn, mut partial_state))
                if partial_id == id
                    && (partial_state.len() + state.len()) as u64 == manifest.size =>
            {
                partial_state.extend_from_slice(&state);
                (first_lsn, partial_state.into())
            }
            // The snapshot's first pieces were released, so either a newer copy follows or it is
            // not needed.
            _ => return,
        };
        // A rewritten snapshot replaces its older copy.
        self.snapshots.retain(|snapshot| snapshot.manifest.id != id);
        self.snapshots.push(Snapshot { manifest, state: state.into(), lsn: first_lsn });
    }
}
