//! Snapshots: the protocol exchanges manifests, the drivers move the bytes.

use crate::{
    group::Group,
    node::{MultiPaxos, Role},
    record::Record,
};
use alloc::{boxed::Box, sync::Arc};
use consensus_core::{
    Ballot, Effects, Index, NodeId,
    contract::replicated_log::{Event, Manifest, Membership, SnapshotId},
};

/// Heartbeat rounds without progress after which a snapshot is requested again, if the receiver
/// still needs it. This does not disturb a transfer that is merely stalled.
const QUIET_ROUNDS: u16 = 20;
/// Rounds without progress after which a newer snapshot may replace the one in transfer. Ten
/// minutes by default, so that a receiver resumes after a shorter outage. The log retained
/// meanwhile is bounded in bytes.
const ROUNDS_MAX: u16 = 12_000;
/// Rounds without progress after which the slots retained for a transfer may be reclaimed. All
/// groups of a node share one write-ahead log, while the byte bound is per group.
const RECLAIM_AFTER_ROUNDS: u16 = 300;
/// A receiver makes no progress while its application restores the snapshot. Its log is therefore
/// retained for [`RECLAIM_AFTER_ROUNDS`] more rounds for every so many bytes of the snapshot.
const RESTORE_BYTES: u64 = 64 << 20;

/// A log of up to this many bytes is always retained for a snapshot's receiver.
const RETAINED_BYTES_MIN: usize = 16 << 20;

/// An outgoing snapshot transfer. Switching to a newer snapshot would waste the part that has
/// already arrived.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct SnapshotTransfer {
    pub(crate) to: NodeId,
    manifest: Box<Manifest>,
    /// The highest offset that has arrived.
    bytes: u64,
    /// The value of `bytes` at the last failure.
    failed_at: u64,
    /// The receiver's chosen index, once it has installed the snapshot. It now needs the following
    /// slots, or it would be sent another snapshot.
    reached: Option<Index>,
    /// The transfer has or may have failed, and restarts when the receiver next asks.
    is_due: bool,
    /// Heartbeat rounds without progress: in bytes before the installation, in slots after it.
    quiet: u16,
}

impl MultiPaxos {
    /// Asks the driver to send the newest snapshot, unless a transfer is in progress: under steady
    /// writes, always switching to the newest would never finish. Returns the snapshot's last slot,
    /// or `None` if there is no snapshot.
    pub(crate) fn send_snapshot(
        &mut self,
        to: NodeId,
        effects: &mut Effects<Self>,
    ) -> Option<Index> {
        let base = self.slots.base();
        // A snapshot is useless once the slots that follow it are trimmed.
        self.sending
            .retain(|sending| sending.to != to || sending.manifest.index >= base);
        // Nothing of a checkpoint is in flight, so the newest snapshot can take its place.
        let newest = self.snapshot.as_ref().map(|manifest| manifest.id);
        self.sending.retain(|sending| {
            let id = sending.manifest.id;
            sending.to != to || !id.is_checkpoint() || Some(id) == newest
        });
        let existing = self.sending.iter().position(|sending| sending.to == to);
        let position = match existing {
            Some(position) => position,
            None => {
                self.sending.push(SnapshotTransfer {
                    to,
                    manifest: self.snapshot.clone()?,
                    bytes: 0,
                    failed_at: 0,
                    reached: None,
                    is_due: true,
                    quiet: 0,
                });
                self.sending.len() - 1
            }
        };
        let sending = &mut self.sending[position];
        if core::mem::take(&mut sending.is_due) {
            let manifest = sending.manifest.clone();
            effects.emit(Event::SendSnapshot { to, manifest });
        }
        Some(sending.manifest.index)
    }

    /// Lowers `covered` to retain the slots that follow a snapshot in transfer, until its receiver
    /// has caught up.
    fn needed_after(&self, covered: Index, rounds: u16) -> Index {
        let moving = self.sending.iter().filter(|sending| {
            u64::from(sending.quiet / rounds) <= sending.manifest.size / RESTORE_BYTES
        });
        let needed = moving.map(|sending| {
            let last = sending.reached.unwrap_or(sending.manifest.index);
            (last, sending.manifest.size)
        });
        // Retention is bounded, so that a slow receiver cannot fill the disk. Once the first slots after the
        // snapshot are trimmed, the others are useless to the receiver.
        let is_kept = |(last, size): &(Index, u64)| {
            let size = usize::try_from(*size).unwrap_or(usize::MAX);
            let bytes_max = self.config.options.keep_bytes.saturating_mul(4);
            *last >= self.slots.base()
                && self.slots.bytes() <= bytes_max.max(size).max(RETAINED_BYTES_MIN)
        };
        needed
            .filter(is_kept)
            .map(|(last, _)| last)
            .fold(covered, Index::min)
    }

    /// Frees log space: trims slots that a snapshot covers and that were retained only to spare
    /// lagging replicas a snapshot transfer.
    pub(crate) fn trim_through(&mut self, last: Index) {
        let Some(manifest) = &self.snapshot else {
            return;
        };
        let (covered, newest) = (manifest.index, manifest.epoch);
        let through = self.needed_after(covered.min(last), RECLAIM_AFTER_ROUNDS);
        let epoch = if through == covered {
            Some(newest)
        } else {
            self.slots.epoch(through)
        };
        if let Some(epoch) = epoch {
            self.slots.compact(through, epoch);
        }
    }

    /// Whether a snapshot is being sent to `node`.
    pub(crate) fn is_sending_to(&self, node: NodeId) -> bool {
        let mut sending = self.sending.iter();
        sending.any(|sending| sending.to == node && sending.reached.is_none())
    }

    /// Updates the transfers at the end of a heartbeat round, and marks stalled ones for a retry.
    /// `chosen` is the chosen index at the start of the round.
    pub(crate) fn snapshot_round_over(&mut self, chosen: Index) {
        let heartbeats = &self.heartbeats;
        self.sending.retain_mut(|sending| {
            sending.quiet += 1;
            sending.is_due |= sending.quiet.is_multiple_of(QUIET_ROUNDS);
            let reached = heartbeats.chosen_at(sending.to);
            let reached = reached.filter(|reached| *reached >= sending.manifest.index);
            if reached > sending.reached {
                (sending.reached, sending.quiet) = (reached, 0);
            }
            sending.quiet < ROUNDS_MAX && sending.reached.is_none_or(|reached| reached < chosen)
        });
    }

    /// Records that a transfer to or from `peer` has reached offset `bytes`.
    pub(crate) fn on_snapshot_progress(&mut self, peer: NodeId, id: SnapshotId, bytes: u64) {
        for sending in self.sending.iter_mut().filter(|s| s.to == peer) {
            sending.quiet = 0;
            if sending.manifest.id == id {
                sending.bytes = sending.bytes.max(bytes);
            }
        }
    }

    /// Abandons the snapshot if the transfer got no further than at its previous failure. The file
    /// may be missing or corrupt here, or too large for the receiver.
    pub(crate) fn on_snapshot_failed(&mut self, peer: NodeId) {
        self.sending.retain_mut(|sending| {
            if sending.to != peer {
                return true;
            }
            sending.is_due = true;
            let before = core::mem::replace(&mut sending.failed_at, sending.bytes);
            sending.reached.is_some() || sending.bytes > before
        });
    }

    pub(crate) fn on_snapshot_sent(&mut self, _through: Index) {
        self.heartbeats.heard_from_leader |= self.leader != Ballot::ZERO;
    }

    /// A local snapshot is complete and durable, so the slots that it covers may be trimmed.
    pub(crate) fn on_snapshot_taken(
        &mut self,
        mut manifest: Box<Manifest>,
        effects: &mut Effects<Self>,
    ) {
        if let Some(checkpoint) = self.snapshot.as_mut().filter(|m| manifest.completes(m)) {
            (checkpoint.id, checkpoint.size) = (manifest.id, manifest.size);
            let manifest = checkpoint.clone();
            effects.persist(Record::Snapshot { manifest });
            return self.send_awaited_snapshot(effects);
        }
        let snapshot_index = self.snapshot.as_ref().map_or(Index::ZERO, |m| m.index);
        if manifest.index <= snapshot_index.max(self.slots.base())
            || manifest.index > self.delivered_index
        {
            return;
        }
        // A node that joined later is configured with some members to contact, and no entry holds the
        // true initial membership. A replica that received this snapshot would decide by that guess.
        if self.has_joined() && self.group.is_initial_after(manifest.index) {
            return;
        }
        (manifest.members, manifest.coming) = self.group.as_of(manifest.index);
        Arc::make_mut(&mut self.group).forget(manifest.index);
        effects.persist(Record::Snapshot {
            manifest: manifest.clone(),
        });
        let through = self.trimming_point(manifest.index);
        if let Some(epoch) = self.slots.epoch(through) {
            self.slots.compact(through, epoch);
        }
        let is_full = !manifest.id.is_checkpoint();
        self.snapshot = Some(manifest);
        if is_full {
            self.send_awaited_snapshot(effects);
        }
    }

    /// Sends the new full snapshot to the nodes for which there was only a checkpoint. Waiting for
    /// their next request would let another checkpoint replace it first.
    fn send_awaited_snapshot(&mut self, effects: &mut Effects<Self>) {
        let awaits_snapshot = |sending: &&SnapshotTransfer| {
            sending.manifest.id.is_checkpoint() && sending.reached.is_none()
        };
        while let Some(to) = self
            .sending
            .iter()
            .find(awaits_snapshot)
            .map(|sending| sending.to)
        {
            self.send_snapshot(to, effects);
        }
    }

    /// The last slot that may be trimmed: `covered`, minus the slots retained for slightly lagging
    /// replicas.
    fn trimming_point(&self, covered: Index) -> Index {
        let covered = self.needed_after(covered, ROUNDS_MAX);
        let Role::Leader(leader) = &self.role else {
            return covered;
        };
        // A window counts chosen slots as accepted even if the peer lacks them, which only its
        // heartbeat reports reveal. Include silent nodes, which may be restarting. Without elections
        // there are no reports.
        let reports = self.config.options.elections;
        let reached = leader.windows.iter().map(|window| match reports {
            true => window.holds_through(self.heartbeats.reported(window.peer)),
            false => window.through,
        });
        let slowest = reached.min().unwrap_or(covered);
        let mut through = covered;
        let mut kept_bytes = 0;
        for accepted in self
            .slots
            .runs()
            .rev()
            .skip_while(|accepted| accepted.run.first() > covered)
        {
            kept_bytes += accepted.run.payload_bytes();
            if kept_bytes > self.config.options.keep_bytes || slowest >= accepted.run.last() {
                break;
            }
            through = accepted.run.first().previous();
        }
        through
    }

    /// Installs a received snapshot, which is complete, durable and verified. Later slots are kept,
    /// because this node has accepted their values.
    pub(crate) fn on_snapshot_received(
        &mut self,
        manifest: Box<Manifest>,
        effects: &mut Effects<Self>,
    ) {
        if manifest.index <= self.chosen || matches!(self.role, Role::Leader(_)) {
            return;
        }
        let upcoming = manifest.coming.iter().map(|(_, members)| members);
        // Only a broken or hostile peer sends a snapshot of a group without a valid set of voters.
        if !upcoming
            .chain([&manifest.members])
            .all(Membership::is_sound)
        {
            return;
        }
        effects.persist(Record::Snapshot {
            manifest: manifest.clone(),
        });
        self.slots.compact(manifest.index, manifest.epoch);
        (self.chosen, self.delivered_index) = (manifest.index, manifest.index);
        self.group = Arc::new(Group::restored(&manifest, &self.config.options));
        (self.group_changed, self.unsettled) = (true, None);
        self.update_admission();
        self.discard_stale_promises(None);
        self.chosen_recorded = manifest.index;
        self.snapshot = Some(manifest.clone());
        // This event and all later ones wait for the disk, so the application never applies the
        // next entry to the old state.
        effects.emit(Event::Restore(manifest));
    }
}
