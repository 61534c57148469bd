//! Snapshots of the group's log. A snapshot is the replica's copy of the hosted node's records.
//!
//! A snapshot's [records](super::pieces) precede the group's record that depends on it, so no
//! prefix of the machine's log has the latter without the former. A lagging replica receives the
//! snapshot in parts, and requests each part after the previous one has arrived. The transport's
//! message size limit thus bounds only the parts.
//!
//! An empty part is an *inquiry*: it asks how many bytes the replica has. It starts a transfer, and
//! is repeated when no request arrives, because resending data on a slow link would only delay the
//! next part. Replicas of every release respond to it. The wait before an inquiry follows the round
//! trip of the previous part, so a loss costs a few round trips, however short they are.

use super::{
    Message, Timer,
    host::{Host, LogAlgorithm},
    log::Log,
    message::SnapshotPart,
    pieces::{FollowUp, PendingSnapshot},
    rope::Rope,
};
use crate::{
    Algorithm, Effects, Epoch, Index, Lsn, NodeId, Time,
    contract::replicated_log::{Manifest, Request, SnapshotId},
};
use alloc::{boxed::Box, vec::Vec};
use bytes::Bytes;
use core::{ops::Range, time::Duration};

/// The longest wait before an inquiry. A part that takes longer is late.
const PART_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest wait before an inquiry. With less, every sync or pause would cause several.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// Number of unanswered inquiries after the longest wait that abort a transfer. The receiver keeps the parts that have
/// arrived.
const INQUIRIES_MAX: u8 = 5;
/// Size of the first part. The size doubles with each timely part, and halves after a late one.
const FIRST_PART_BYTES: usize = 64 << 10;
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
    pub(super) id: SnapshotId,
    /// The offset of the last part sent; `None` before the first.
    last_sent_offset: Option<u64>,
    /// Bytes of the next part.
    part_bytes: usize,
    last_sent_at: Time,
    /// The wait before the next inquiry. It doubles with each one.
    wait: Duration,
    /// Whether an inquiry has followed the newest part.
    has_inquired: bool,
    /// How many of those inquiries have followed the longest wait.
    late_inquiry_count: u8,
}

/// A partly received snapshot. Lost in a crash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct IncomingTransfer {
    manifest: Box<Manifest>,
    state: Vec<u8>,
}

impl IncomingTransfer {
    const fn new(manifest: Box<Manifest>) -> Self {
        let state = Vec::new();
        Self { manifest, state }
    }

    fn received_bytes(&self) -> u64 {
        self.state.len() as u64
    }

    /// Appends the next part. Returns false if it is not contiguous, or would exceed the snapshot's
    /// size.
    fn append_part(&mut self, offset: u64, part: &[u8]) -> bool {
        let is_next_part =
            offset == self.received_bytes() && offset + part.len() as u64 <= self.manifest.size;
        if is_next_part {
            self.state.extend_from_slice(part);
        }
        is_next_part
    }
}

impl<G: LogAlgorithm, P: Algorithm> Host<G, P> {
    /// The last entry that the newest snapshot covers.
    pub(super) fn snapshot_index(&self) -> Index {
        let snapshot_indexes = self.snapshots.iter().map(|snapshot| snapshot.manifest.index);
        snapshot_indexes.max().unwrap_or(Index::ZERO)
    }

    /// Whether a snapshot at `index` can be taken now, and would be the newest.
    pub(super) fn can_snapshot(&self, index: Index) -> bool {
        self.members.is_some() && index > self.snapshot_index() && self.pending_snapshots.is_empty()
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
        self.store_snapshot(PendingSnapshot::new(manifest, state, FollowUp::ReportTaken), effects);
    }

    fn stored_snapshot(&self, id: SnapshotId) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.manifest.id == id)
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
            return self.group_requests.push(Request::SnapshotFailed { peer, id });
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
        let transfer = OutgoingTransfer {
            id,
            last_sent_offset: None,
            part_bytes: FIRST_PART_BYTES.min(self.config.snapshot_part_bytes),
            last_sent_at: Time::ZERO,
            wait: PART_TIMEOUT,
            has_inquired: true,
            // The opening inquiry counts towards `INQUIRIES_MAX`.
            late_inquiry_count: 1,
        };
        self.outgoing_transfers.insert(to, transfer);
        self.send_part(to, id, 0..0, effects);
    }

    fn is_sending(&self, to: NodeId, id: SnapshotId) -> bool {
        self.outgoing_transfers.get(&to).is_some_and(|transfer| transfer.id == id)
    }

    fn send_part(
        &mut self,
        to: NodeId,
        id: SnapshotId,
        byte_range: Range<usize>,
        effects: &mut Effects<Self>,
    ) {
        let Some(snapshot) = self.stored_snapshot(id) else {
            return;
        };
        let message = Message::Snapshot {
            manifest: snapshot.manifest.clone(),
            at: byte_range.start as u64,
            part: snapshot.state.slice(byte_range),
        };
        effects.send(to, message);
        if let Some(transfer) = self.outgoing_transfers.get(&to) {
            effects.set_timer(Timer::Snapshot(to), transfer.wait..=2 * transfer.wait);
        }
    }

    /// Handles a replica's request for the bytes from `offset`.
    pub(super) fn on_part_request(
        &mut self,
        now: Time,
        to: NodeId,
        id: SnapshotId,
        offset: u64,
        effects: &mut Effects<Self>,
    ) {
        let snapshot_bytes = self.stored_snapshot(id).map_or(0, |snapshot| snapshot.state.len());
        let transfer = self.outgoing_transfers.get_mut(&to);
        let Some(transfer) = transfer.filter(|transfer| transfer.id == id) else {
            return;
        };
        if transfer.last_sent_offset.is_some_and(|last_sent_offset| last_sent_offset < offset) {
            // The next part may take twice as long. The margin also lets the responses to earlier
            // inquiries arrive first, which would otherwise be taken for a loss.
            transfer.wait = (4 * now.since(transfer.last_sent_at)).clamp(WAIT_MIN, PART_TIMEOUT);
            if transfer.late_inquiry_count == 0 {
                transfer.part_bytes =
                    (2 * transfer.part_bytes).min(self.config.snapshot_part_bytes);
            }
        } else if !transfer.has_inquired {
            // A late response to an inquiry. The next part is already in flight.
            return;
        }
        (transfer.last_sent_offset, transfer.last_sent_at) = (Some(offset), now);
        (transfer.has_inquired, transfer.late_inquiry_count) = (false, 0);
        let part_bytes = transfer.part_bytes;
        if offset > 0 {
            // Without progress reports, the group would abandon the transfer.
            let (peer, bytes) = (to, offset);
            self.group_requests.push(Request::SnapshotProgress { peer, id, bytes });
        }
        match usize::try_from(offset).ok().filter(|start_offset| *start_offset < snapshot_bytes) {
            Some(start_offset) => {
                let end_offset = snapshot_bytes.min(start_offset.saturating_add(part_bytes));
                self.send_part(to, id, start_offset..end_offset, effects);
            }
            None => {
                self.outgoing_transfers.remove(&to);
                effects.cancel_timer(Timer::Snapshot(to));
            }
        }
    }

    /// Handles a timeout while waiting for the request for the next part.
    pub(super) fn on_part_timeout(&mut self, peer: NodeId, effects: &mut Effects<Self>) {
        let min_part_bytes = PART_BYTES_MIN.min(self.config.snapshot_part_bytes);
        let Some(transfer) = self.outgoing_transfers.get_mut(&peer) else {
            return;
        };
        let id = transfer.id;
        // Only a leader retries. Otherwise this snapshot could displace one that the next leader is
        // sending.
        if self.leader == Some(self.config.node) && transfer.late_inquiry_count < INQUIRIES_MAX {
            let is_late = transfer.wait == PART_TIMEOUT;
            if is_late && transfer.late_inquiry_count == 0 {
                transfer.part_bytes = (transfer.part_bytes / 2).max(min_part_bytes);
            }
            transfer.late_inquiry_count += u8::from(is_late);
            (transfer.wait, transfer.has_inquired) = ((2 * transfer.wait).min(PART_TIMEOUT), true);
            return self.send_part(peer, id, 0..0, effects);
        }
        self.outgoing_transfers.remove(&peer);
        // If the snapshot has arrived after all, this report is harmless.
        self.group_requests.push(Request::SnapshotFailed { peer, id });
    }

    pub(super) fn on_snapshot_part(
        &mut self,
        from: NodeId,
        manifest: Box<Manifest>,
        offset: u64,
        part: SnapshotPart<'_>,
        effects: &mut Effects<Self>,
    ) {
        let (id, snapshot_bytes) = (manifest.id, manifest.size);
        let is_already_covered =
            manifest.index <= self.applied_index || self.is_writing_snapshot(id);
        let part = match part {
            SnapshotPart::Data(bytes) => bytes,
            SnapshotPart::Inquiry => {
                if is_already_covered || self.stored_snapshot(id).is_some() {
                    effects.send(from, Message::SnapshotWanted { id, at: snapshot_bytes });
                }
                &[]
            }
        };
        if is_already_covered {
            return;
        }
        if self.stored_snapshot(id).is_some() {
            return self.group_requests.push(Request::SnapshotReceived { from, manifest });
        }
        // Without a response, the sender repeats only its inquiry.
        if snapshot_bytes > self.disk_room_bytes {
            return;
        }
        let is_other_snapshot =
            |incoming_transfer: &IncomingTransfer| incoming_transfer.manifest.id != id;
        if offset == 0 && self.incoming_transfer.as_ref().is_none_or(is_other_snapshot) {
            self.incoming_transfer = Some(IncomingTransfer::new(manifest));
        }
        let Some(incoming_transfer) = self
            .incoming_transfer
            .as_mut()
            .filter(|incoming_transfer| !is_other_snapshot(incoming_transfer))
        else {
            return;
        };
        let (was_accepted, received_bytes) =
            (incoming_transfer.append_part(offset, part), incoming_transfer.received_bytes());
        if received_bytes == incoming_transfer.manifest.size
            && let Some(IncomingTransfer { manifest, state }) = self.incoming_transfer.take()
        {
            let state = Bytes::from(state);
            // Once stored, an invalid snapshot would make `restore` panic at every start. The
            // sender's next inquiry restarts the transfer.
            if Log::<P::Record>::decode(state.clone()).is_err()
                || !self.take_disk_room(snapshot_bytes)
            {
                return;
            }
            let follow_up = FollowUp::ReportReceived(from);
            self.store_snapshot(PendingSnapshot::new(manifest, state.into(), follow_up), effects);
        } else if was_accepted || offset == 0 {
            // Respond to a duplicate part only once, or all later parts would be duplicated too. A
            // restarted transfer resumes after the bytes that have already arrived.
            effects.send(from, Message::SnapshotWanted { id, at: received_bytes });
        }
    }

    /// Replaces this replica's copy of the hosted node's records with a snapshot.
    pub(super) fn restore(&mut self, manifest: &Manifest, effects: &mut Effects<Self>) {
        let stored_state =
            self.stored_snapshot(manifest.id).map(|snapshot| snapshot.state.to_bytes());
        let Some(Ok(log)) = stored_state.map(Log::decode) else {
            panic!("the log depends on snapshot {:?}, whose record must precede it", manifest.id);
        };
        (self.log, self.bytes_since_snapshot) = (log, 0);
        self.snapshot_points.clear();
        self.restore_count += 1;
        (self.applied_index, self.applied_epoch) = (manifest.index, manifest.epoch);
        if let Some((node, ..)) = self.log.host_claim {
            self.record_latest_host(self.log.incarnation, node);
        }
        // A start that was proposed earlier may precede the release of records that a trailing
        // snapshot omits.
        self.end_incarnation_and_retry(effects);
    }

    /// Drops unneeded snapshots, and returns the first LSN that the others occupy. Keeps the one
    /// that the group's log depends on, the newest, those being sent, and all that are still to be
    /// restored: a newer one may arrive while those are being written.
    pub(super) fn prune_snapshots(&mut self) -> Option<Lsn> {
        let base_snapshot_id = self.group.protocol.snapshot();
        let newest_index = self.snapshot_index();
        let transfers = &self.outgoing_transfers;
        self.snapshots.retain(|snapshot| {
            let Manifest { id, index, .. } = *snapshot.manifest;
            let is_being_sent = transfers.values().any(|transfer| transfer.id == id);
            Some(id) == base_snapshot_id
                || index == newest_index
                || index > self.applied_index
                || is_being_sent
        });
        self.snapshots.iter().map(|snapshot| snapshot.lsn).min()
    }

    /// Rewrites the snapshots whose records precede `before_lsn`, as far as they fit.
    pub(super) fn reclaim_snapshots(&mut self, before_lsn: Lsn, effects: &mut Effects<Self>) {
        let old_snapshots = self.snapshots.iter().filter(|snapshot| snapshot.lsn < before_lsn);
        let old_snapshots =
            old_snapshots.filter(|snapshot| !self.is_writing_snapshot(snapshot.manifest.id));
        let to_rewrite = |snapshot: &Snapshot| {
            PendingSnapshot::new(
                snapshot.manifest.clone(),
                snapshot.state.clone(),
                FollowUp::ReleaseOldCopy,
            )
        };
        let rewrites: Vec<PendingSnapshot> = old_snapshots.map(to_rewrite).collect();
        for snapshot in rewrites {
            if self.take_disk_room(snapshot.unwritten_bytes()) {
                self.store_snapshot(snapshot, effects);
            }
        }
    }
}
