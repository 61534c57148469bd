//! Rebuilding a node from its records.

use crate::{
    config::Config,
    extensions::{group::MembershipHistory, reclaim::WalMarks},
    flow::heartbeat::HeartbeatState,
    node::{MultiPaxos, Role},
    record::Record,
    slots::Slots,
};
use alloc::{boxed::Box, sync::Arc, vec::Vec};
use consensus_core::{
    Ballot, Boot, IgnoredInEq, Index, Lsn, NodeId, RecoverError, Since,
    contract::replicated_log::Manifest,
    log::{Eviction, Run},
};

/// The state of a node during log replay.
pub(crate) struct Recovery {
    config: Config,
    boot: Boot,
    promised: Ballot,
    promise_lsn: Lsn,
    last_lsn: Lsn,
    slots: Slots,
    chosen_index: Index,
    /// Records about chosen slots that follow a snapshot whose record has not been replayed yet.
    deferred_evidence: Vec<ChosenEvidence>,
    /// The highest slot that `deferred_evidence` concerns.
    deferred_through: Index,
    snapshot: Option<Box<Manifest>>,
    marks: WalMarks,
}

/// A record about chosen entries.
enum ChosenEvidence {
    /// These entries, which are in that record, are chosen.
    Learned(Run, Lsn),
    /// The accepted values up to this slot are chosen.
    Chosen(Index),
}

impl Recovery {
    pub(crate) fn new(config: Config, boot: Boot, log_memory_max: usize) -> Self {
        let mut slots = Slots::default();
        slots.eviction().set_bytes_max(log_memory_max);
        Self {
            config,
            boot,
            promised: Ballot::ZERO,
            promise_lsn: Lsn::ZERO,
            last_lsn: Lsn::ZERO,
            slots,
            chosen_index: Index::ZERO,
            deferred_evidence: Vec::new(),
            deferred_through: Index::ZERO,
            snapshot: None,
            marks: WalMarks::default(),
        }
    }

    pub(crate) fn replay(&mut self, lsn: Lsn, record: Record) -> Result<(), RecoverError> {
        self.last_lsn = lsn;
        if let Record::Accepted { run, .. } | Record::Kept { run, .. } | Record::Learned { run } =
            &record
        {
            self.marks.record_write(lsn, run.last(), run.payload_bytes());
        }
        match record {
            Record::Promised { ballot } => self.replay_promise(lsn, ballot)?,
            Record::Accepted { ballot, run } => {
                // Only an acceptance proves that this disk used the ballot. A promise may come from
                // the cluster whose backup bootstrapped this one.
                let own_boot = (ballot.node == self.config.node).then_some(ballot.boot);
                // A host restarts a group under its current boot number. That is safe here: a leader
                // proposes only once its own promise is durable, and the next ballot exceeds that promise.
                let other_boot = own_boot.filter(|boot| *boot != self.boot);
                RecoverError::check_boot(self.boot, lsn, other_boot)?;
                self.replay_promise(lsn, ballot)?;
                self.forget_chosen_from(run.first());
                self.put_unchosen(ballot, &run, lsn);
            }
            Record::Kept { ballot, run } => self.put_unchosen(ballot, &run, lsn),
            Record::Learned { run } => self.note_chosen(ChosenEvidence::Learned(run, lsn)),
            Record::Chosen { through } => self.note_chosen(ChosenEvidence::Chosen(through)),
            Record::Snapshot { manifest } => self.restore_snapshot(manifest),
        }
        self.slots.evict(self.slots.last(), lsn);
        Ok(())
    }

    fn replay_promise(&mut self, lsn: Lsn, ballot: Ballot) -> Result<(), RecoverError> {
        if ballot < self.promised {
            let reason = "its ballot is older than the promise before it";
            return Err(RecoverError { lsn, reason });
        }
        if ballot > self.promised {
            (self.promised, self.promise_lsn) = (ballot, lsn);
        }
        Ok(())
    }

    /// Applies a record about chosen entries. The record of the preceding snapshot may have been
    /// released and rewritten later in the log. This record is then deferred until that one,
    /// because its slots may still hold values that were not chosen.
    fn note_chosen(&mut self, evidence: ChosenEvidence) {
        let next_slot = self.chosen_index.next();
        let is_contiguous = match &evidence {
            ChosenEvidence::Learned(run, _) => run.first() <= next_slot,
            ChosenEvidence::Chosen(through) => {
                *through <= self.slots.filled_through(next_slot, *through)
            }
        };
        match evidence {
            evidence if !is_contiguous || !self.deferred_evidence.is_empty() => {
                let last_slot = match &evidence {
                    ChosenEvidence::Learned(run, _) => run.last(),
                    ChosenEvidence::Chosen(through) => *through,
                };
                self.deferred_through = self.deferred_through.max(last_slot);
                // Any number of records may come before the snapshot's, so keep no payloads.
                let is_memory_limited = self.slots.eviction().bytes_max() < usize::MAX;
                self.deferred_evidence.push(match evidence {
                    ChosenEvidence::Learned(run, lsn) if is_memory_limited => {
                        ChosenEvidence::Learned(Eviction::placeholder_for(run, lsn), lsn)
                    }
                    evidence => evidence,
                });
            }
            ChosenEvidence::Learned(run, lsn) => {
                self.put_unchosen(run.epoch().ballot(), &run, lsn);
                self.chosen_index = self.chosen_index.max(run.last());
            }
            ChosenEvidence::Chosen(through) => self.chosen_index = self.chosen_index.max(through),
        }
    }

    /// Forgets that the slots from `first_slot` on were chosen, because a later record accepts values in
    /// them. That normally cannot happen. But the first release lost chosen entries at startup if
    /// the preceding snapshot's record had been rewritten. A group that lost them on all nodes has
    /// chosen other values since, and those count.
    fn forget_chosen_from(&mut self, first_slot: Index) {
        if first_slot <= self.chosen_index {
            self.chosen_index = first_slot.previous().max(self.slots.base());
        }
        if first_slot > self.deferred_through {
            return;
        }
        self.deferred_evidence.retain_mut(|evidence| match evidence {
            ChosenEvidence::Learned(run, _) => match run.cut(run.first()..first_slot) {
                Some(prefix) => {
                    *run = prefix;
                    true
                }
                None => false,
            },
            ChosenEvidence::Chosen(through) => {
                *through = first_slot.previous().min(*through);
                true
            }
        });
    }

    /// Stores accepted entries, except in chosen slots.
    fn put_unchosen(&mut self, ballot: Ballot, run: &Run, lsn: Lsn) {
        if let Some(unchosen_run) = run.cut(self.chosen_index.next()..run.last().next()) {
            self.slots.put_written(ballot, unchosen_run, lsn);
        }
    }

    fn restore_snapshot(&mut self, manifest: Box<Manifest>) {
        // The log may lack slots that the snapshot covers, because a replica can learn that a slot
        // is chosen before the entry is durable locally.
        self.chosen_index = self.chosen_index.max(manifest.index);
        self.slots.compact(manifest.index, manifest.epoch);
        self.snapshot = Some(manifest);
        for evidence in core::mem::take(&mut self.deferred_evidence) {
            self.note_chosen(evidence);
        }
    }

    /// Rebuilds the memberships from the snapshot and the entries chosen since.
    fn rebuild_memberships(&self, chosen_index: Index) -> MembershipHistory {
        let options = &self.config.options;
        let mut memberships = match &self.snapshot {
            Some(manifest) => MembershipHistory::from_manifest(manifest, options),
            None => MembershipHistory::new(self.config.members.clone(), options),
        };
        let snapshot_index = self.snapshot.as_ref().map_or(Index::ZERO, |m| m.index);
        self.slots.for_each_membership(
            snapshot_index.next(),
            chosen_index,
            |entry_index, members| {
                memberships.record_membership(entry_index, members, options);
            },
        );
        memberships.retire_configurations(chosen_index);
        memberships
    }

    pub(crate) fn finish(self) -> MultiPaxos {
        let base_slot = self.slots.base();
        let chosen_index = self.chosen_index.max(base_slot);
        let memberships = self.rebuild_memberships(chosen_index);
        MultiPaxos {
            base_ballot: Ballot { round: 0, node: self.config.node, boot: self.boot },
            heartbeats: HeartbeatState::new(&memberships, self.config.node),
            config: IgnoredInEq(self.config),
            promised: self.promised,
            slots: self.slots,
            snapshot: self.snapshot,
            wal_marks: IgnoredInEq(self.marks),
            memberships: Arc::new(memberships),
            own_disk: IgnoredInEq(None),
            admitted_at: Some(Index::ZERO),
            roster_version: IgnoredInEq(0),
            membership_changed: false,
            configuration_ended: false,
            handover_index: None,
            own_membership_index: Index::ZERO,
            snapshot_transfers: Vec::new(),
            chosen_index,
            delivered_index: base_slot,
            chosen_recorded: chosen_index,
            leader_chosen: Index::ZERO,
            peer_ahead: (Index::ZERO, NodeId(0)),
            catch_up: crate::replica::CatchUp::new(),
            deferred_requests: Vec::new(),
            pending_ack: None,
            lease_grant: None,
            promise_record: Since::new(self.promise_lsn, self.last_lsn),
            overwrite_record: Since::new(Lsn::ZERO, self.last_lsn),
            role: Role::Follower,
            leader_ballot: Ballot::ZERO,
            reported_leader: None,
            quiesce_after_rounds: None,
            first_election: None,
            quiesced_round: None,
        }
    }
}
