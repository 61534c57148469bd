//! Snapshots [Ongaro14 §5]: the protocol exchanges manifests, the drivers move the bytes.

use crate::{
    membership::Configurations,
    message::Message,
    node::{Raft, Role},
    progress::{Progress, ROUNDS_MAX, ROUNDS_SPARED},
    record::Record,
};
use alloc::boxed::Box;
use consensus_core::{
    Early, Effects, Index, NodeId,
    contract::replicated_log::{Event, Manifest, SnapshotId},
};

/// A log this short is always kept for a node that is sent a snapshot.
const KEPT_ANYWAY: usize = 16 << 20;

/// Reports of bytes that move, one after the other without a message from the leader, that count as contact with it. They
/// come every 20 ms or so.
const REPORTS_MAX: u8 = 100;

/// Sends a snapshot to a follower that needs entries no longer in the log, which follows `base`: the one that it may have
/// a part of, if the log has what comes after that, or else the newest.
pub(crate) fn send_snapshot(
    (members, base): (&Configurations, Index),
    progress: &mut Progress,
    term: u64,
    why: Early,
    effects: &mut Effects<Raft>,
) {
    let again = progress.offered();
    let again = again.filter(|offered| offered.index >= base && !offered.id.is_checkpoint());
    let Some(manifest) = again.or(members.snapshot()).cloned().map(Box::new) else {
        return;
    };
    progress.needs_snapshot(manifest.clone());
    // A checkpoint is not announced. The event makes the application take a full snapshot.
    if !manifest.id.is_checkpoint() {
        let message = Message::InstallSnapshot {
            term,
            manifest: manifest.clone(),
        };
        effects.send_early(progress.peer, message, why);
    }
    effects.emit(Event::SendSnapshot {
        to: progress.peer,
        manifest,
    });
}

impl Raft {
    /// This node's own snapshot is whole on its disk: what it covers may leave the log.
    pub(crate) fn on_snapshot_taken(
        &mut self,
        mut manifest: Box<Manifest>,
        effects: &mut Effects<Self>,
    ) {
        let newest = self.members.snapshot();
        let is_newer = manifest.index > newest.map_or(Index::ZERO, |m| m.index)
            || newest.is_some_and(|newest| manifest.completes(newest));
        if !is_newer || manifest.index > self.told {
            return;
        }
        let Some(epoch) = self.log.epoch(manifest.index) else {
            return;
        };
        // A follower that received this snapshot would take the guess for the committed membership.
        if self.guesses_membership_at(manifest.index) {
            return;
        }
        // With another epoch a restart would take the log that follows for one that contradicts the snapshot.
        manifest.epoch = epoch;
        // The application may not know this membership: it is notified when one is appended.
        manifest.members = self.members.as_of(manifest.index).clone();
        let lsn = effects.persist(Record::Snapshot {
            manifest: manifest.clone(),
        });
        self.marks.snapshot(lsn);
        let through = self.compaction_point(manifest.index);
        let is_full = !manifest.id.is_checkpoint();
        self.members.restored(manifest);
        self.log.compact(through);
        self.marks.compacted(self.log.base(), self.log.last());
        if is_full {
            self.send_awaited_snapshot(effects);
        }
    }

    /// Offers the new full snapshot to the followers for which there was only a checkpoint. Waiting
    /// for their next probe would let another checkpoint replace it first.
    fn send_awaited_snapshot(&mut self, effects: &mut Effects<Self>) {
        let why = Early::Authority(self.authority());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        for progress in &mut leader.progress {
            if progress.offered().is_some_and(|m| m.id.is_checkpoint()) {
                let snapshots = (&self.members, self.log.base());
                send_snapshot(snapshots, progress, self.term, why, effects);
            }
        }
    }

    /// Up to where the log may go: `covered`, less what is kept for followers that are a little behind
    /// and for those that are being sent an older snapshot.
    fn compaction_point(&self, covered: Index) -> Index {
        let mut through = covered;
        if let Role::Leader(leader) = &self.role {
            // One that is silent may be starting again.
            let behind = leader.progress.iter().map(|p| p.matched).min();
            let mut kept = 0;
            for run in self
                .log
                .runs_reversed()
                .skip_while(|run| run.first() > covered)
            {
                kept += run.payload_bytes();
                if kept > self.config.keep_bytes || behind.is_none_or(|b| b >= run.last()) {
                    break;
                }
                through = run.first().previous();
            }
        }
        self.needed_after(through, ROUNDS_MAX)
    }

    /// What follows a snapshot under way is kept until its receiver has caught up: a follower that takes longer for that
    /// than this node to take the next one would be sent one after the other.
    fn needed_after(&self, covered: Index, rounds: u16) -> Index {
        let Role::Leader(leader) = &self.role else {
            return covered;
        };
        let followers = leader.progress.iter();
        let needed = followers.filter_map(|progress| progress.needs_log_after(rounds));
        // The log that is kept for a transfer has a bound. Once entries after the snapshot are gone,
        // the rest is of no use to its receiver.
        let is_kept = |(last, size): &(Index, u64)| {
            let size = usize::try_from(*size).unwrap_or(usize::MAX);
            let most = self.config.keep_bytes.saturating_mul(4);
            *last >= self.log.base() && self.log.bytes() <= most.max(size).max(KEPT_ANYWAY)
        };
        needed
            .filter(is_kept)
            .map(|(last, _)| last)
            .fold(covered, Index::min)
    }

    /// The disk asks for room: lets go of entries that a snapshot covers and that were kept only to spare followers that
    /// are behind a transfer.
    pub(crate) fn compact_through(&mut self, last: Index) {
        let covered = self.members.snapshot().map_or(Index::ZERO, |m| m.index);
        let through = self.needed_after(covered.min(last), ROUNDS_SPARED);
        if through > self.log.base() {
            self.log.compact(through);
            self.marks.compacted(self.log.base(), self.log.last());
        }
    }

    /// A leader announces a snapshot. The drivers move its bytes, and while they do, the leader counts
    /// as heard.
    pub(crate) fn on_install_snapshot(
        &mut self,
        from: NodeId,
        manifest: &Manifest,
        effects: &mut Effects<Self>,
    ) {
        if self.hear_leader(from, effects) && manifest.index <= self.commit {
            // It came twice, or the log has caught up meanwhile: that is success.
            self.verified = self.verified.max(manifest.index);
            self.ack = true;
        }
    }

    /// A leader's snapshot is whole, synced and verified here: the state and, unless it agrees, the log
    /// begin anew from it [Ongaro14 §5.3]. Uncommitted membership changes in that log no longer count.
    pub(crate) fn on_snapshot_received(
        &mut self,
        from: NodeId,
        manifest: Box<Manifest>,
        effects: &mut Effects<Self>,
    ) {
        // Only a broken or hostile peer sends a snapshot of a group without a valid set of voters.
        if self.leader != Some(from) || !manifest.members.is_sound() {
            return;
        }
        if manifest.index <= self.commit {
            // The log has caught up meanwhile, and the leader, which may not have heard of that, sends
            // nothing else until it hears that the snapshot has arrived.
            self.verified = self.verified.max(manifest.index);
            self.ack = true;
            return;
        }
        let lsn = effects.persist(Record::Snapshot {
            manifest: manifest.clone(),
        });
        self.marks.snapshot(lsn);
        if self.log.epoch(manifest.index) == Some(manifest.epoch) {
            self.log.compact(manifest.index);
        } else {
            self.log.reset(manifest.index, manifest.epoch);
            self.members.truncate(Index::ZERO);
        }
        self.marks.compacted(self.log.base(), self.log.last());
        (self.commit, self.told) = (manifest.index, manifest.index);
        self.commit_recorded = manifest.index;
        self.verified = self.verified.max(manifest.index);
        self.ack = true;
        self.members.restored(manifest.clone());
        // Held, and so is every event behind it: the application never applies the next entry to the
        // old state.
        if planted!(self.config, CommitOvertakesSnapshot) {
            #[cfg(feature = "faults")]
            self.late_restore.replace(manifest);
        } else {
            effects.emit(Event::Restore(manifest));
        }
        self.tell_members(effects);
    }

    /// Bytes of a snapshot moved: the other node is alive.
    pub(crate) fn on_snapshot_progress(&mut self, peer: NodeId, id: SnapshotId, bytes: u64) {
        if self.leader == Some(peer) {
            // A leader that has stepped down still sends what it has begun to send: no node would be elected meanwhile.
            if self.reports < REPORTS_MAX {
                self.reports += 1;
                self.heard = true;
            }
        } else if let Some(progress) = self.progress_of(peer) {
            progress.snapshot_moves(id, bytes);
        }
    }
}
