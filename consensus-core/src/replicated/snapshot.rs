//! Snapshots of the group's log. A snapshot is the replica's copy of the hosted node's records.
//!
//! A snapshot's [records](super::pieces) precede the group's record that depends on it, so no
//! prefix of the machine's log has the latter without the former. A lagging replica receives the
//! snapshot in parts, and requests each part after the previous one has arrived. The transport's
//! message size limit thus bounds only the parts.
//!
//! An empty part is an *inquiry*: it asks how many bytes the replica has. It starts a transfer, and
//! is repeated when no request arrives, because resending data on a slow link would only delay the
//! next part. Replicas of every release respond to it.

use super::{
    Message, Timer,
    host::{Host, LogAlgorithm},
    log::Log,
    pieces::{FollowUp, PendingSnapshot},
    rope::Rope,
};
use crate::{
    Algorithm, Effects, Epoch, Index, Lsn, NodeId,
    contract::replicated_log::{Manifest, Request, SnapshotId},
};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;
use core::{
    ops::{Range, RangeInclusive},
    time::Duration,
};

/// The expected round trip of one part. After this, the leader sends an inquiry and shortens the
/// parts.
const EXPECTED: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(2);
/// Number of unanswered inquiries that abort a transfer. The receiver keeps the parts that have
/// arrived.
const INQUIRIES_MAX: u8 = 5;
/// Size of the first part. The size doubles with each timely part, and halves after a late one.
const FIRST: usize = 64 << 10;
const PART_BYTES_MIN: usize = 4 << 10;

/// A snapshot of the hosted node's disk, up to some entry of the group's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Snapshot {
    pub(super) manifest: Box<Manifest>,
    pub(super) state: Rope,
    /// Its record on the machine's disk.
    pub(super) lsn: Lsn,
}

/// An outgoing snapshot transfer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct OutgoingTransfer {
    id: SnapshotId,
    /// The offset of the last part sent; `None` before the first.
    newest: Option<u64>,
    /// Bytes of the next part.
    part: usize,
    /// Inquiries since the newest part.
    inquiries: u8,
}

/// A partly received snapshot. Lost in a crash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Incoming {
    manifest: Box<Manifest>,
    state: Vec<u8>,
}

impl Incoming {
    const fn new(manifest: Box<Manifest>) -> Self {
        let state = Vec::new();
        Self { manifest, state }
    }

    fn received_bytes(&self) -> u64 {
        self.state.len() as u64
    }

    /// Appends the next part. Returns false if it is not contiguous, or would exceed the snapshot's
    /// size.
    fn take(&mut self, offset: u64, part: &[u8]) -> bool {
        let fits =
            offset == self.received_bytes() && offset + part.len() as u64 <= self.manifest.size;
        if fits {
            self.state.extend_from_slice(part);
        }
        fits
    }
}

impl<G: LogAlgorithm, P: Algorithm> Host<G, P> {
    /// The last entry that the newest snapshot covers.
    pub(super) fn compacted(&self) -> Index {
        let newest = self
            .snapshots
            .iter()
            .map(|snapshot| snapshot.manifest.index);
        newest.max().unwrap_or(Index::ZERO)
    }

    /// Whether a snapshot at `index` can be taken now, and would be the newest.
    pub(super) fn can_snapshot(&self, index: Index) -> bool {
        self.members.is_some() && index > self.compacted() && self.unwritten.is_empty()
    }

    /// Writes `state` as the snapshot at the applied entry `index`, whose epoch is `epoch`.
    pub(super) fn take_snapshot(
        &mut self,
        index: Index,
        epoch: Epoch,
        state: Rope,
        effects: &mut Effects<Self>,
    ) {
        let Some((_, members)) = self.members.clone() else {
            return;
        };
        let (node, boot) = (u128::from(self.config.node.0), u128::from(self.boot.0));
        // `members` may come from an entry after the snapshot. The group's protocol replaces it
        // with the membership at the snapshot's index, and only that manifest is sent: see
        // `send_snapshot`.
        let manifest = Box::new(Manifest {
            id: SnapshotId(node << 112 | boot << 64 | u128::from(index.0)),
            index,
            epoch,
            members,
            coming: Vec::new(),
            size: state.len() as u64,
        });
        self.store_snapshot(
            PendingSnapshot::new(manifest, state, FollowUp::Taken),
            effects,
        );
    }

    fn stored_snapshot(&self, id: SnapshotId) -> Option<&Snapshot> {
        self.snapshots
            .iter()
            .find(|snapshot| snapshot.manifest.id == id)
    }

    /// Sends a snapshot to a replica that needs compacted entries.
    pub(super) fn send_snapshot(
        &mut self,
        to: NodeId,
        manifest: &Manifest,
        effects: &mut Effects<Self>,
    ) {
        let (peer, id) = (to, manifest.id);
        let mut snapshots = self.snapshots.iter_mut();
        let Some(snapshot) = snapshots.find(|snapshot| snapshot.manifest.id == id) else {
            return self
                .group_requests
                .push(Request::SnapshotFailed { peer, id });
        };
        // The receiver treats the manifest's membership as committed. Only the protocol knows the
        // membership at the snapshot's last index [Ongaro14 §5.1].
        if !self.sends_appended_membership {
            *snapshot.manifest = manifest.clone();
        }
        // The group requests a stalled transfer again. Do not restart one that is in progress.
        if self.is_sending(to, id) {
            return;
        }
        let sending = OutgoingTransfer {
            id,
            newest: None,
            part: FIRST.min(self.config.snapshot_part),
            inquiries: 0,
        };
        self.sent.insert(to, sending);
        self.send_part(to, id, 0..0, effects);
    }

    fn is_sending(&self, to: NodeId, id: SnapshotId) -> bool {
        self.sent.get(&to).is_some_and(|sending| sending.id == id)
    }

    fn send_part(
        &mut self,
        to: NodeId,
        id: SnapshotId,
        bytes: Range<usize>,
        effects: &mut Effects<Self>,
    ) {
        let Some(snapshot) = self.stored_snapshot(id) else {
            return;
        };
        let message = Message::Snapshot {
            manifest: snapshot.manifest.clone(),
            at: bytes.start as u64,
            part: snapshot.state.slice(bytes.clone()),
        };
        effects.send(to, message);
        effects.set_timer(Timer::Snapshot(to), EXPECTED);
        if let Some(sending) = self.sent.get_mut(&to) {
            sending.inquiries += u8::from(bytes.is_empty());
        }
    }

    /// Handles a replica's request for the bytes from `offset`.
    pub(super) fn on_snapshot_wanted(
        &mut self,
        to: NodeId,
        id: SnapshotId,
        offset: u64,
        effects: &mut Effects<Self>,
    ) {
        let size = self
            .stored_snapshot(id)
            .map_or(0, |snapshot| snapshot.state.len());
        let sending = self.sent.get_mut(&to);
        let Some(sending) = sending.filter(|sending| sending.id == id) else {
            return;
        };
        if sending.inquiries == 0 {
            // A late response to an inquiry. The next part is already in flight.
            if sending.newest >= Some(offset) {
                return;
            }
            sending.part = (2 * sending.part).min(self.config.snapshot_part);
        }
        (sending.newest, sending.inquiries) = (Some(offset), 0);
        let part = sending.part;
        if offset > 0 {
            // Without progress reports, the group would abandon the transfer.
            let (peer, bytes) = (to, offset);
            self.group_requests
                .push(Request::SnapshotProgress { peer, id, bytes });
        }
        match usize::try_from(offset).ok().filter(|start| *start < size) {
            Some(start) => {
                let end = size.min(start.saturating_add(part));
                self.send_part(to, id, start..end, effects);
            }
            None => {
                self.sent.remove(&to);
                effects.cancel_timer(Timer::Snapshot(to));
            }
        }
    }

    /// Handles a timeout while waiting for the request for the next part.
    pub(super) fn on_snapshot_late(&mut self, peer: NodeId, effects: &mut Effects<Self>) {
        let min_part_bytes = PART_BYTES_MIN.min(self.config.snapshot_part);
        let Some(sending) = self.sent.get_mut(&peer) else {
            return;
        };
        let id = sending.id;
        // Only a leader retries. Otherwise this snapshot could displace one that the next leader is
        // sending.
        if self.leader == Some(self.config.node) && sending.inquiries < INQUIRIES_MAX {
            if sending.inquiries == 0 {
                sending.part = (sending.part / 2).max(min_part_bytes);
            }
            return self.send_part(peer, id, 0..0, effects);
        }
        self.sent.remove(&peer);
        // If the snapshot has arrived after all, this report is harmless.
        self.group_requests
            .push(Request::SnapshotFailed { peer, id });
    }

    pub(super) fn on_snapshot(
        &mut self,
        from: NodeId,
        manifest: Box<Manifest>,
        offset: u64,
        part: &[u8],
        effects: &mut Effects<Self>,
    ) {
        let (id, size) = (manifest.id, manifest.size);
        let is_known = manifest.index <= self.applied || self.is_writing(id);
        if part.is_empty() && (is_known || self.stored_snapshot(id).is_some()) {
            effects.send(from, Message::SnapshotWanted { id, at: size });
        }
        if is_known {
            return;
        }
        if self.stored_snapshot(id).is_some() {
            return self
                .group_requests
                .push(Request::SnapshotReceived { from, manifest });
        }
        let other = |incoming: &Incoming| incoming.manifest.id != id;
        if offset == 0 && self.incoming.as_ref().is_none_or(other) {
            self.incoming = Some(Incoming::new(manifest));
        }
        let Some(incoming) = self.incoming.as_mut().filter(|incoming| !other(incoming)) else {
            return;
        };
        let (was_accepted, received_bytes) =
            (incoming.take(offset, part), incoming.received_bytes());
        if received_bytes == incoming.manifest.size
            && let Some(Incoming { manifest, state }) = self.incoming.take()
        {
            let follow_up = FollowUp::Received(from);
            self.store_snapshot(
                PendingSnapshot::new(manifest, Bytes::from(state).into(), follow_up),
                effects,
            );
        } else if was_accepted || offset == 0 {
            // Respond to a duplicate part only once, or all later parts would be duplicated too. A
            // restarted transfer resumes after the bytes that have already arrived.
            effects.send(
                from,
                Message::SnapshotWanted {
                    id,
                    at: received_bytes,
                },
            );
        }
    }

    /// Replaces this replica's copy of the hosted node's records with a snapshot.
    pub(super) fn restore(&mut self, manifest: &Manifest, effects: &mut Effects<Self>) {
        let stored_state = self
            .stored_snapshot(manifest.id)
            .map(|snapshot| snapshot.state.to_bytes());
        let Some(Ok(log)) = stored_state.map(Log::decode) else {
            panic!(
                "the log depends on snapshot {:?}, whose record must precede it",
                manifest.id
            );
        };
        (self.log, self.uncompacted) = (log, 0);
        self.marks.clear();
        self.restored += 1;
        (self.applied, self.applied_epoch) = (manifest.index, manifest.epoch);
        if let Some((node, ..)) = self.log.holder {
            self.note_host(self.log.run, node);
        }
        // A start that was proposed earlier may precede the release of records that a trailing
        // snapshot omits.
        self.lose(effects);
    }

    /// Drops unneeded snapshots, and returns the first LSN that the others occupy. Keeps the one
    /// that the group's log depends on, the newest, those being sent, and all that are still to be
    /// restored: a newer one may arrive while those are being written.
    pub(super) fn forget_snapshots(&mut self) -> Option<Lsn> {
        let rests_on = self.group.protocol.snapshot();
        let newest = self.compacted();
        let sent = &self.sent;
        self.snapshots.retain(|snapshot| {
            let Manifest { id, index, .. } = *snapshot.manifest;
            let is_sent = sent.values().any(|sending| sending.id == id);
            Some(id) == rests_on || index == newest || index > self.applied || is_sent
        });
        self.snapshots.iter().map(|snapshot| snapshot.lsn).min()
    }

    /// Rewrites the snapshots whose records precede `before`.
    pub(super) fn reclaim_snapshots(&mut self, before: Lsn, effects: &mut Effects<Self>) {
        let old = self
            .snapshots
            .iter()
            .filter(|snapshot| snapshot.lsn < before);
        let old = old.filter(|snapshot| !self.is_writing(snapshot.manifest.id));
        let renewed = |snapshot: &Snapshot| {
            PendingSnapshot::new(
                snapshot.manifest.clone(),
                snapshot.state.clone(),
                FollowUp::Renewed,
            )
        };
        let renewed: Vec<PendingSnapshot> = old.map(renewed).collect();
        for snapshot in renewed {
            self.store_snapshot(snapshot, effects);
        }
    }
}
