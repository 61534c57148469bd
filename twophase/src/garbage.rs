//! Garbage collection, in memory and on disk.

use crate::{
    Record, TwoPhase,
    coordinator::{Phase, transaction_lower_bound},
    participant_state::{Part, Participant, State},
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
        self.0 = IgnoredInEq(Some(self.0.map_or(lsn, |oldest| oldest.min(lsn))));
    }

    pub(crate) const fn lsn(self) -> Option<Lsn> {
        self.0.0
    }

    fn is_before(self, before_lsn: Lsn) -> bool {
        self.0.is_some_and(|oldest| oldest < before_lsn)
    }
}

// In memory.
impl TwoPhase {
    /// Whether the coordinator of `transaction` is known to have forgotten it.
    pub(crate) fn is_forgotten_by_coordinator(&self, transaction: Transaction) -> bool {
        let oldest = self.participant.oldest_live.get(&transaction.coordinator);
        oldest.is_some_and(|oldest| transaction < *oldest)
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
        let obsolete: Vec<_> = self
            .participant
            .parts
            .range(lower_bound..oldest_live)
            .take(FORGET_BATCH_SIZE)
            .filter(|(_, part)| part.is_finished())
            .map(|(transaction, _)| *transaction)
            .collect();
        for transaction in obsolete {
            self.participant.forget(transaction);
        }
        let aborts = &mut self.participant.unilateral_aborts;
        while let Some((aborted, _)) = aborts.range(lower_bound..oldest_live).next() {
            let aborted = *aborted;
            aborts.remove(&aborted);
        }
        let aborts = &mut self.participant.unconfirmed_aborts;
        while let Some(aborted) = aborts.range(lower_bound..oldest_live).next().copied() {
            aborts.remove(&aborted);
        }
    }

    /// Like [`Self::forget_before`], for one transaction that has just finished.
    pub(crate) fn forget_if_obsolete(&mut self, transaction: Transaction) {
        let is_finished = |part: &Part| part.is_finished();
        if self.is_forgotten_by_coordinator(transaction)
            && self
                .participant
                .parts
                .get(&transaction)
                .is_some_and(is_finished)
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

    /// Notes which commits `state` covers. Returns false, and drops `state`, if another checkpoint
    /// is pending. That is safe: a checkpoint only shortens the log.
    pub(crate) fn accept_checkpoint(&mut self, state: Bytes) -> bool {
        let participant = &mut self.participant;
        if participant.pending_checkpoint.is_some() {
            return false;
        }
        let applied_commits = participant
            .redo
            .iter()
            .filter(|(_, redo_entry)| redo_entry.is_applied);
        let covered = applied_commits.map(|(order, _)| *order).collect();
        participant.pending_checkpoint = Some((state, covered));
        true
    }

    /// Logs the pending checkpoint. Commits since it was accepted are listed as open.
    pub(crate) fn log_checkpoint(&mut self, effects: &mut Effects<Self>) {
        let participant = &mut self.participant;
        let Some((state, covered)) = participant.pending_checkpoint.take() else {
            return;
        };
        let redo = &mut participant.redo;
        // Both are sorted, so one pass suffices.
        let mut covered = covered.into_iter().peekable();
        redo.retain(|order, _| {
            while covered.next_if(|next| *next < order).is_some() {}
            covered.peek() != Some(&order)
        });
        participant
            .heuristic_commits
            .retain(|_, order| redo.contains_key(order));
        let open = self.participant.open_commits();
        let record = OldestRecord::new(effects.persist_lazily(Record::Checkpoint {
            state: state.clone(),
            open,
        }));
        self.participant.checkpoint = Some((state, record));
    }
}

impl Participant {
    fn forget(&mut self, transaction: Transaction) {
        self.parts.remove(&transaction);
        self.acknowledged_heuristic_aborts.remove(&transaction);
    }

    pub(crate) fn open_commits(&self) -> Vec<Transaction> {
        let open = self.redo.values();
        open.map(|redo_entry| redo_entry.transaction).collect()
    }
}

impl Part {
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
        let mut budget = self.config.options().reclaim_step;
        let all_rewritten = self.rewrite_decisions(before_lsn, &mut budget, effects)
            && self.rewrite_in_doubt(before_lsn, &mut budget, effects)
            && self.rewrite_outcomes(before_lsn, &mut budget, effects)
            && self.rewrite_checkpoint_and_redo(before_lsn, &mut budget, effects);
        if all_rewritten {
            effects.release(before_lsn);
        }
    }

    fn rewrite_decisions(
        &mut self,
        before_lsn: Lsn,
        budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (transaction, live) in self.coordinator.live.iter_mut() {
            if !live.oldest_record.is_before(before_lsn) {
                continue;
            }
            let record = match &live.phase {
                Phase::Collecting { participants, .. } => Record::Collecting {
                    transaction: *transaction,
                    participants: participants.iter().map(|(node, _)| *node).collect(),
                },
                Phase::Decided {
                    outcome,
                    unacknowledged,
                    ..
                } => Record::Decided {
                    transaction: *transaction,
                    outcome: *outcome,
                    presumption: live.presumption,
                    participants: unacknowledged.iter().collect(),
                },
                Phase::Greeting { .. } | Phase::Delegated { .. } => continue,
            };
            if !try_spend_budget(budget) {
                return false;
            }
            live.oldest_record = OldestRecord::new(effects.persist_lazily(record));
        }
        true
    }

    fn rewrite_in_doubt(
        &mut self,
        before_lsn: Lsn,
        budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        let Participant {
            parts,
            in_doubt,
            redo,
            ..
        } = &mut self.participant;
        for transaction in in_doubt.iter().copied() {
            let Some(part) = parts.get_mut(&transaction) else {
                continue;
            };
            let heuristic = match part.state {
                State::Heuristic { outcome, order, .. } => Some((outcome, order)),
                _ => None,
            };
            let (State::Prepared(prepared)
            | State::Heuristic {
                in_doubt_state: prepared,
                ..
            }) = &mut part.state
            else {
                continue;
            };
            if !prepared.record.is_before(before_lsn) {
                continue;
            }
            if !try_spend_budget(budget) {
                return false;
            }
            prepared.record = OldestRecord::new(effects.persist_lazily(Record::Prepared {
                transaction,
                presumption: part.presumption,
                participants: part.participants.clone(),
                redo: prepared.redo.clone(),
            }));
            if let Some((outcome, order)) = heuristic {
                effects.persist_lazily(Record::ByHand {
                    transaction,
                    outcome,
                    // Order 0 means that the resource already holds the commit, so it is not
                    // replayed.
                    order: if redo.contains_key(&order) { order } else { 0 },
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
        budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (transaction, (heuristic, actual, record)) in &mut self.participant.damage {
            if record.is_before(before_lsn) {
                *record = OldestRecord::new(effects.persist_lazily(Record::Damage {
                    transaction: *transaction,
                    by_hand: *heuristic,
                    truth: *actual,
                }));
            }
        }
        for (transaction, record) in &mut self.participant.unilateral_aborts {
            if !record.is_before(before_lsn) {
                continue;
            }
            if !try_spend_budget(budget) {
                return false;
            }
            let transaction = *transaction;
            *record = OldestRecord::new(effects.persist_lazily(Record::Aborted { transaction }));
        }
        let Participant { parts, redo, .. } = &mut self.participant;
        for (transaction, part) in parts.iter_mut() {
            let State::Committed {
                one_phase: true,
                order,
                decision_record,
                ..
            } = &mut part.state
            else {
                continue;
            };
            // A commit that is still in `redo` is rewritten by `rewrite_checkpoint_and_redo`.
            if !decision_record.is_before(before_lsn) || redo.contains_key(order) {
                continue;
            }
            if !try_spend_budget(budget) {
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
        budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        let open = self.participant.open_commits();
        if let Some((state, record)) = &mut self.participant.checkpoint
            && record.is_before(before_lsn)
        {
            // List every commit that is open now, because the commits after the old checkpoint are
            // rewritten after this record anyway.
            *record = OldestRecord::new(effects.persist_lazily(Record::Checkpoint {
                state: state.clone(),
                open,
            }));
        }
        let Participant { parts, redo, .. } = &mut self.participant;
        for (order, redo_entry) in redo.iter_mut() {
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
            if !try_spend_budget(budget) {
                return false;
            }
            redo_entry.record = OldestRecord::NONE;
            if redo_entry.is_contradicted {
                // Without this abort, recovery would conclude from the commit record that the
                // heuristic decision was right.
                let aborted = Record::Aborted { transaction };
                redo_entry.record.depend_on(effects.persist_lazily(aborted));
            }
            redo_entry
                .record
                .depend_on(effects.persist_lazily(Record::Committed {
                    transaction,
                    order: *order,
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
