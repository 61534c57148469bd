//! Garbage collection, in memory and on disk.

use crate::{
    Record, TwoPhase,
    coordinator::{Phase, transaction_lower_bound},
    participant_state::{Participant, ParticipantTransaction, State},
};
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{Boot, Effects, IgnoredInEq, Lsn, contract::atomic_commit::Transaction};

/// How many past transactions one message examines. After recovery there is one for each commit
/// since the checkpoint, and none can be discarded until the resource has applied it again.
const FORGET_BATCH_SIZE: usize = 1_024;

/// The LSN of the oldest record that some state depends on. Ignored by `Eq` and `Hash`, because it
/// does not affect protocol behavior.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct OldestRecord(IgnoredInEq<Option<Lsn>>);

impl OldestRecord {
    pub(crate) const NONE: Self = Self(IgnoredInEq(None));

    pub(crate) const fn new(lsn: Lsn) -> Self {
        Self(IgnoredInEq(Some(lsn)))
    }

    /// Adds a dependency on the record at `lsn`.
    pub(crate) fn depend_on(&mut self, lsn: Lsn) {
        self.0 = IgnoredInEq(Some(self.0.map_or(lsn, |oldest_lsn| oldest_lsn.min(lsn))));
    }

    pub(crate) const fn lsn(self) -> Option<Lsn> {
        self.0.0
    }

    fn is_before(self, before_lsn: Lsn) -> bool {
        self.0.is_some_and(|oldest_lsn| oldest_lsn < before_lsn)
    }
}

// In memory.
impl TwoPhase {
    /// Whether the coordinator of `transaction` is known to have forgotten it.
    pub(crate) fn is_forgotten_by_coordinator(&self, transaction: Transaction) -> bool {
        let oldest_live = self.participant.oldest_live.get(&transaction.coordinator);
        oldest_live.is_some_and(|oldest_live| transaction < *oldest_live)
    }

    /// Discards the finished transactions before `oldest_live`, which their coordinator has
    /// forgotten.
    pub(crate) fn forget_before(&mut self, oldest_live: Transaction) {
        if planted!(self.config, LatePrepare) {
            return;
        }
        let coordinator = oldest_live.coordinator;
        let watermarks = &mut self.participant.oldest_live;
        let watermark = watermarks.entry(coordinator).or_insert(oldest_live);
        *watermark = oldest_live.max(*watermark);
        let lower_bound = transaction_lower_bound(coordinator, Boot(0));
        let obsolete_transactions: Vec<_> = self
            .participant
            .parts
            .range(lower_bound..oldest_live)
            .take(FORGET_BATCH_SIZE)
            .filter(|(_, participation)| participation.is_finished())
            .map(|(transaction, _)| *transaction)
            .collect();
        for transaction in obsolete_transactions {
            self.participant.forget(transaction);
        }
        let aborts = &mut self.participant.unilateral_aborts;
        while let Some((aborted_transaction, _)) = aborts.range(lower_bound..oldest_live).next() {
            let aborted_transaction = *aborted_transaction;
            aborts.remove(&aborted_transaction);
        }
        let aborts = &mut self.participant.unconfirmed_aborts;
        while let Some(aborted_transaction) = aborts.range(lower_bound..oldest_live).next().copied()
        {
            aborts.remove(&aborted_transaction);
        }
    }

    /// Like [`Self::forget_before`], for one transaction that has just finished.
    pub(crate) fn forget_if_obsolete(&mut self, transaction: Transaction) {
        let is_finished = |participation: &ParticipantTransaction| participation.is_finished();
        if self.is_forgotten_by_coordinator(transaction)
            && self.participant.parts.get(&transaction).is_some_and(is_finished)
        {
            self.participant.forget(transaction);
        }
    }

    /// Logs the resource's state. The commits that it covers are never sent to the resource again.
    pub(crate) fn on_checkpoint(&mut self, state: Bytes, effects: &mut Effects<Self>) {
        if self.accept_checkpoint(state) {
            self.log_checkpoint(effects);
        }
    }

    /// Logs a state that covers the commits up to `last_commit`, unless an earlier checkpoint does.
    pub(crate) fn on_checkpoint_at(
        &mut self,
        last_commit: Transaction,
        state: Bytes,
        effects: &mut Effects<Self>,
    ) -> bool {
        let redo_log = &self.participant.redo;
        let Some(position) = redo_log.values().position(|entry| entry.transaction == last_commit)
        else {
            return false;
        };
        let covered_orders = redo_log.iter().take(position + 1).map(|(order, _)| *order).collect();
        self.participant.pending_checkpoint = Some((state, covered_orders));
        self.log_checkpoint(effects);
        true
    }

    /// Notes which commits `state` covers. Returns false, and drops `state`, if another checkpoint
    /// is pending. That is safe: a checkpoint only shortens the log.
    pub(crate) fn accept_checkpoint(&mut self, state: Bytes) -> bool {
        let participant = &mut self.participant;
        if participant.pending_checkpoint.is_some() {
            return false;
        }
        let applied_commits =
            participant.redo.iter().filter(|(_, redo_entry)| redo_entry.is_applied);
        let covered_commit_orders =
            applied_commits.map(|(commit_order, _)| *commit_order).collect();
        participant.pending_checkpoint = Some((state, covered_commit_orders));
        true
    }

    /// Logs the pending checkpoint. Commits since it was accepted are listed as open.
    pub(crate) fn log_checkpoint(&mut self, effects: &mut Effects<Self>) {
        let participant = &mut self.participant;
        let Some((state, covered_commit_orders)) = participant.pending_checkpoint.take() else {
            return;
        };
        let redo_log = &mut participant.redo;
        // Both are sorted, so one pass suffices.
        let mut covered_commit_orders = covered_commit_orders.into_iter().peekable();
        redo_log.retain(|commit_order, _| {
            while covered_commit_orders
                .next_if(|covered_order| *covered_order < commit_order)
                .is_some()
            {}
            covered_commit_orders.peek() != Some(&commit_order)
        });
        participant.heuristic_commits.retain(|_, commit_order| redo_log.contains_key(commit_order));
        let open_commits = self.participant.open_commits();
        let record = OldestRecord::new(
            effects.persist_lazily(Record::Checkpoint { state: state.clone(), open: open_commits }),
        );
        self.participant.checkpoint = Some((state, record));
    }
}

impl Participant {
    fn forget(&mut self, transaction: Transaction) {
        self.parts.remove(&transaction);
        self.acknowledged_heuristic_aborts.remove(&transaction);
    }

    pub(crate) fn open_commits(&self) -> Vec<Transaction> {
        let redo_entries = self.redo.values();
        redo_entries.map(|redo_entry| redo_entry.transaction).collect()
    }
}

impl ParticipantTransaction {
    const fn is_finished(&self) -> bool {
        match self.state {
            State::VotedNo { .. } | State::ReadOnly => true,
            State::Committed { is_applied, .. } | State::Aborted { is_applied } => is_applied,
            State::Working { .. } | State::Prepared(_) | State::Heuristic { .. } => false,
        }
    }
}

// On disk.
impl TwoPhase {
    /// Rewrites the live records below `before_lsn`, a few per call, and releases that log prefix once
    /// none is left.
    pub(crate) fn on_reclaim(&mut self, before_lsn: Lsn, effects: &mut Effects<Self>) {
        let mut record_budget = self.config.options().reclaim_step;
        let all_rewritten = self.rewrite_decisions(before_lsn, &mut record_budget, effects)
            && self.rewrite_in_doubt(before_lsn, &mut record_budget, effects)
            && self.rewrite_outcomes(before_lsn, &mut record_budget, effects)
            && self.rewrite_checkpoint_and_redo(before_lsn, &mut record_budget, effects);
        if all_rewritten {
            effects.release(before_lsn);
        }
    }

    fn rewrite_decisions(
        &mut self,
        before_lsn: Lsn,
        record_budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (transaction, live_transaction) in self.coordinator.live.iter_mut() {
            if !live_transaction.oldest_record.is_before(before_lsn) {
                continue;
            }
            let record = match &live_transaction.phase {
                Phase::Collecting { participants, .. } => Record::Collecting {
                    transaction: *transaction,
                    participants: participants.iter().map(|(node, _)| *node).collect(),
                },
                Phase::Decided { outcome, unacknowledged, .. } => Record::Decided {
                    transaction: *transaction,
                    outcome: *outcome,
                    presumption: live_transaction.presumption,
                    participants: unacknowledged.iter().collect(),
                },
                Phase::Greeting { .. } | Phase::Delegated { .. } => continue,
            };
            if !try_spend_budget(record_budget) {
                return false;
            }
            live_transaction.oldest_record = OldestRecord::new(effects.persist_lazily(record));
        }
        true
    }

    fn rewrite_in_doubt(
        &mut self,
        before_lsn: Lsn,
        record_budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        let Participant { parts, in_doubt, redo: redo_log, .. } = &mut self.participant;
        for transaction in in_doubt.iter().copied() {
            let Some(participation) = parts.get_mut(&transaction) else {
                continue;
            };
            let heuristic_decision = match participation.state {
                State::Heuristic { outcome, order, .. } => Some((outcome, order)),
                _ => None,
            };
            let (State::Prepared(in_doubt_state) | State::Heuristic { in_doubt_state, .. }) =
                &mut participation.state
            else {
                continue;
            };
            if !in_doubt_state.record.is_before(before_lsn) {
                continue;
            }
            if !try_spend_budget(record_budget) {
                return false;
            }
            in_doubt_state.record = OldestRecord::new(effects.persist_lazily(Record::Prepared {
                transaction,
                presumption: participation.presumption,
                participants: participation.participants.clone(),
                redo: in_doubt_state.redo.clone(),
            }));
            if let Some((outcome, order)) = heuristic_decision {
                effects.persist_lazily(Record::ByHand {
                    transaction,
                    outcome,
                    // Order 0 means that the resource already holds the commit, so it is not
                    // replayed.
                    order: if redo_log.contains_key(&order) { order } else { 0 },
                });
            }
        }
        true
    }

    /// Rewrites unacknowledged damage, unilateral aborts and one-phase decisions. The coordinator
    /// may still ask for these outcomes, and only this participant knows them.
    fn rewrite_outcomes(
        &mut self,
        before_lsn: Lsn,
        record_budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (transaction, (heuristic_outcome, actual_outcome, record)) in
            &mut self.participant.damage
        {
            if record.is_before(before_lsn) {
                *record = OldestRecord::new(effects.persist_lazily(Record::Damage {
                    transaction: *transaction,
                    by_hand: *heuristic_outcome,
                    truth: *actual_outcome,
                }));
            }
        }
        for (transaction, record) in &mut self.participant.unilateral_aborts {
            if !record.is_before(before_lsn) {
                continue;
            }
            if !try_spend_budget(record_budget) {
                return false;
            }
            let transaction = *transaction;
            *record = OldestRecord::new(effects.persist_lazily(Record::Aborted { transaction }));
        }
        let Participant { parts, redo: redo_log, .. } = &mut self.participant;
        for (transaction, participation) in parts.iter_mut() {
            let State::Committed { one_phase: true, order, decision_record, .. } =
                &mut participation.state
            else {
                continue;
            };
            // A commit that is still in `redo_log` is rewritten by `rewrite_checkpoint_and_redo`.
            if !decision_record.is_before(before_lsn) || redo_log.contains_key(order) {
                continue;
            }
            if !try_spend_budget(record_budget) {
                return false;
            }
            *decision_record = OldestRecord::new(effects.persist_lazily(Record::Committed {
                transaction: *transaction,
                order: *order,
                redo: None,
            }));
        }
        true
    }

    fn rewrite_checkpoint_and_redo(
        &mut self,
        before_lsn: Lsn,
        record_budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        let open_commits = self.participant.open_commits();
        if let Some((state, record)) = &mut self.participant.checkpoint
            && record.is_before(before_lsn)
        {
            // List every commit that is open now, because the commits after the old checkpoint are
            // rewritten after this record anyway.
            *record =
                OldestRecord::new(effects.persist_lazily(Record::Checkpoint {
                    state: state.clone(),
                    open: open_commits,
                }));
        }
        let Participant { parts, redo: redo_log, .. } = &mut self.participant;
        for (commit_order, redo_entry) in redo_log.iter_mut() {
            if !redo_entry.record.is_before(before_lsn) {
                continue;
            }
            let transaction = redo_entry.transaction;
            if let Some(State::Heuristic { in_doubt_state, .. }) =
                parts.get(&transaction).map(|p| &p.state)
            {
                // The actual outcome is still unknown, so the records of the heuristic decision
                // suffice.
                redo_entry.record = in_doubt_state.record;
                continue;
            }
            if !try_spend_budget(record_budget) {
                return false;
            }
            redo_entry.record = OldestRecord::NONE;
            if redo_entry.is_contradicted {
                // Without this abort, recovery would conclude from the commit record that the
                // heuristic decision was right.
                let abort_record = Record::Aborted { transaction };
                redo_entry.record.depend_on(effects.persist_lazily(abort_record));
            }
            redo_entry.record.depend_on(effects.persist_lazily(Record::Committed {
                transaction,
                order: *commit_order,
                redo: Some(redo_entry.redo.clone()),
            }));
        }
        true
    }
}

/// Takes one unit from `budget`. Returns false if it is exhausted.
fn try_spend_budget(budget: &mut usize) -> bool {
    let has_budget = *budget > 0;
    *budget = budget.saturating_sub(1);
    has_budget
}
