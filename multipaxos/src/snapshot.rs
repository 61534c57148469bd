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

/// After so many heartbeat rounds without progress, a snapshot is ordered once more if its receiver still needs it. A
/// transfer that only stalls is not disturbed.
const QUIET_ROUNDS: u16 = 20;
/// After so many it may be replaced by a newer one. Ten minutes by default: a receiver whose link or machine
/// was down for less goes on where it was. The log that is kept for it meanwhile has a bound in bytes.
const ROUNDS_MAX: u16 = 12_000;
/// After so many a disk that asks for room gets back what is kept for the transfer: all groups of a node share one log, and
/// the bound in bytes is that of one group.
const ROUNDS_SPARED: u16 = 300;

/// A log this short is always kept for a node that is sent a snapshot.
const KEPT_ANYWAY: usize = 16 << 20;

/// A snapshot for another node. Until it is installed, part of it may have arrived there, which would be lost if a newer
/// one were sent.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Sending {
    pub(crate) to: NodeId,
    manifest: Box<Manifest>,
    /// The furthest byte that has arrived.
    bytes: u64,
    /// What that was when the transfer last failed.
    failed_at: u64,
    /// What its receiver knows as chosen, once that has installed it. It now needs the slots that follow. Without them it
    /// would be sent the next snapshot.
    reached: Option<Index>,
    /// The transfer has failed or may have: it is ordered once more when its receiver asks.
    is_due: bool,
    /// Heartbeat rounds since bytes last moved or, once it is installed, its receiver last learned slots.
    quiet: u16,
}

impl MultiPaxos {
    /// Has the driver send this node's newest snapshot, unless one is on its way: a newer one would take its place, and
    /// under steady writes none would ever arrive. Returns what it covers; none if there is none.
    pub(crate) fn send_snapshot(
        &mut self,
        to: NodeId,
        effects: &mut Effects<Self>,
    ) -> Option<Index> {
        let base = self.slots.base();
        // Without the slots that follow it, it would be of no use.
        self.sending
            .retain(|sending| sending.to != to || sending.manifest.index >= base);
        // Nothing of a checkpoint is in flight, so the newest snapshot can take its place.
        let newest = self.snapshot.as_ref().map(|manifest| manifest.id);
        self.sending.retain(|sending| {
            let id = sending.manifest.id;
            sending.to != to || !id.is_checkpoint() || Some(id) == newest
        });
        let known = self.sending.iter().position(|sending| sending.to == to);
        let place = match known {
            Some(place) => place,
            None => {
                self.sending.push(Sending {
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
        let sending = &mut self.sending[place];
        if core::mem::take(&mut sending.is_due) {
            let manifest = sending.manifest.clone();
            effects.emit(Event::SendSnapshot { to, manifest });
        }
        Some(sending.manifest.index)
    }

    /// What follows a snapshot on its way is kept until its receiver has caught up.
    fn needed_after(&self, covered: Index, rounds: u16) -> Index {
        let moving = self.sending.iter().filter(|sending| sending.quiet < rounds);
        let needed = moving.map(|sending| {
            let last = sending.reached.unwrap_or(sending.manifest.index);
            (last, sending.manifest.size)
        });
        // Slots are held in memory, so what is kept for a transfer has a bound. Once slots after the snapshot are gone, the
        // rest is of no use to its receiver.
        let is_kept = |(last, size): &(Index, u64)| {
            let size = usize::try_from(*size).unwrap_or(usize::MAX);
            let most = self.config.options.keep_bytes.saturating_mul(4);
            *last >= self.slots.base() && self.slots.bytes() <= most.max(size).max(KEPT_ANYWAY)
        };
        needed
            .filter(is_kept)
            .map(|(last, _)| last)
            .fold(covered, Index::min)
    }

    /// The disk asks for room: lets go of slots that a snapshot covers and that were kept only to spare replicas that
    /// are behind a transfer.
    pub(crate) fn trim_through(&mut self, last: Index) {
        let Some(manifest) = &self.snapshot else {
            return;
        };
        let (covered, newest) = (manifest.index, manifest.epoch);
        let through = self.needed_after(covered.min(last), ROUNDS_SPARED);
        let epoch = if through == covered {
            Some(newest)
        } else {
            self.slots.epoch(through)
        };
        if let Some(epoch) = epoch {
            self.slots.compact(through, epoch);
        }
    }

    /// Whether a snapshot is on its way to `node`.
    pub(crate) fn is_sending_to(&self, node: NodeId) -> bool {
        let mut sending = self.sending.iter();
        sending.any(|sending| sending.to == node && sending.reached.is_none())
    }

    /// A heartbeat round is over, before which everything up to `chosen` was chosen: a transfer without progress for long
    /// may be tried again.
    pub(crate) fn snapshot_round_over(&mut self, chosen: Index) {
        let pulse = &self.pulse;
        self.sending.retain_mut(|sending| {
            sending.quiet += 1;
            sending.is_due |= sending.quiet.is_multiple_of(QUIET_ROUNDS);
            let reached = pulse.chosen_at(sending.to);
            let reached = reached.filter(|reached| *reached >= sending.manifest.index);
            if reached > sending.reached {
                (sending.reached, sending.quiet) = (reached, 0);
            }
            sending.quiet < ROUNDS_MAX && sending.reached.is_none_or(|reached| reached < chosen)
        });
    }

    /// `bytes` of a snapshot have moved to or from `peer`.
    pub(crate) fn on_snapshot_progress(&mut self, peer: NodeId, id: SnapshotId, bytes: u64) {
        for sending in self.sending.iter_mut().filter(|s| s.to == peer) {
            sending.quiet = 0;
            if sending.manifest.id == id {
                sending.bytes = sending.bytes.max(bytes);
            }
        }
    }

    /// If no more of it arrived than before the last failure, it may be gone or damaged here, or too large there, and is not
    /// sent again.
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
        self.pulse.leader_spoke |= self.leader != Ballot::ZERO;
    }

    /// This node's own snapshot is whole on its disk: what it covers may be trimmed.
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
        let known = self.snapshot.as_ref().map_or(Index::ZERO, |m| m.index);
        if manifest.index <= known.max(self.slots.base()) || manifest.index > self.told {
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
        let waits =
            |sending: &&Sending| sending.manifest.id.is_checkpoint() && sending.reached.is_none();
        while let Some(to) = self.sending.iter().find(waits).map(|sending| sending.to) {
            self.send_snapshot(to, effects);
        }
    }

    /// Up to where slots may go: `covered`, less what is kept for replicas that are a little behind.
    fn trimming_point(&self, covered: Index) -> Index {
        let covered = self.needed_after(covered, ROUNDS_MAX);
        let Role::Leader(leader) = &self.role else {
            return covered;
        };
        // A window counts what is chosen as accepted, also where it is missing. A node that is silent may be starting
        // again. Without elections there are no heartbeats, and no reports.
        let reports = self.config.options.elections;
        let reached = leader.windows.iter().map(|window| match reports {
            true => self.pulse.reported(window.peer),
            false => window.through,
        });
        let behind = reached.min().unwrap_or(covered);
        let mut through = covered;
        let mut kept = 0;
        for accepted in self
            .slots
            .runs()
            .rev()
            .skip_while(|accepted| accepted.run.first() > covered)
        {
            kept += accepted.run.payload_bytes();
            if kept > self.config.options.keep_bytes || behind >= accepted.run.last() {
                break;
            }
            through = accepted.run.first().previous();
        }
        through
    }

    /// Another node's snapshot is whole, synced and verified here: the state begins anew from it. What
    /// stands in later slots stays, for it was accepted there.
    pub(crate) fn on_snapshot_received(
        &mut self,
        manifest: Box<Manifest>,
        effects: &mut Effects<Self>,
    ) {
        if manifest.index <= self.chosen || matches!(self.role, Role::Leader(_)) {
            return;
        }
        let coming = manifest.coming.iter().map(|(_, members)| members);
        // Only a broken or hostile peer sends a snapshot of a group without a valid set of voters.
        if !coming.chain([&manifest.members]).all(Membership::is_sound) {
            return;
        }
        effects.persist(Record::Snapshot {
            manifest: manifest.clone(),
        });
        self.slots.compact(manifest.index, manifest.epoch);
        (self.chosen, self.told) = (manifest.index, manifest.index);
        self.group = Arc::new(Group::restored(&manifest, &self.config.options));
        (self.group_changed, self.unsettled) = (true, None);
        self.update_admission();
        self.doubt_promises(None);
        self.chosen_recorded = manifest.index;
        self.snapshot = Some(manifest.clone());
        // Held, and so is every event behind it: the application never applies the next entry to the
        // old state.
        effects.emit(Event::Restore(manifest));
    }
}
