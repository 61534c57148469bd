//! Garbage collection, in memory and on disk.

use crate::{Message, Record, ThreePhase, Timer, coordinator::Phase, participant_state::State};
use alloc::{collections::BTreeSet, vec::Vec};
use bytes::Bytes;
use consensus_core::{
    Boot, Effects, IgnoredInEq, Lsn, NodeId,
    contract::atomic_commit::{Outcome, Transaction},
};

/// The LSN of the oldest record that some state depends on. Ignored by `Eq` and `Hash`, because it
/// does not affect protocol behavior.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct OldestRecord(IgnoredInEq<Option<Lsn>>);

impl OldestRecord {
    pub(crate) const NONE: Self = Self(IgnoredInEq(None));

    pub(crate) const fn new(lsn: Lsn) -> Self {
        Self(IgnoredInEq(Some(lsn)))
    }

    const fn is_none(self) -> bool {
        self.0.0.is_none()
    }

    pub(crate) const fn lsn(self) -> Option<Lsn> {
        self.0.0
    }

    fn is_before(self, before_lsn: Lsn) -> bool {
        self.0.is_some_and(|lsn| lsn < before_lsn)
    }
}

// In memory, while the transaction's coordinator is running: its `oldest_live` announces that all
// participants have acknowledged.
impl ThreePhase {
    /// Whether a message about `transaction` is stale: the transaction is finished everywhere, or
    /// its coordinator has restarted since.
    pub(crate) fn is_stale(&self, transaction: Transaction) -> bool {
        let coordinator = transaction.coordinator;
        let oldest_live = self.participant.oldest_live.get(&coordinator);
        oldest_live.is_some_and(|oldest_live| transaction < *oldest_live)
            || self.is_orphan(transaction)
    }

    fn is_orphan(&self, transaction: Transaction) -> bool {
        let boot = self.known_boots.get(&transaction.coordinator);
        boot.is_some_and(|boot| *boot > transaction.boot)
    }

    /// Discards the transactions of the same incarnation before `oldest_live`, which are finished
    /// everywhere. `effects` is `None` during replay, when `oldest_live` is the only evidence that
    /// the local resource has applied them too.
    pub(crate) fn forget_before(
        &mut self,
        oldest_live: Transaction,
        effects: Option<&mut Effects<Self>>,
    ) {
        let watermarks = &mut self.participant.oldest_live;
        let watermark = watermarks.entry(oldest_live.coordinator).or_insert(oldest_live);
        *watermark = oldest_live.max(*watermark);
        let incarnation_start = Transaction { sequence: 0, ..oldest_live };
        let participations = self.participant.transactions.range(incarnation_start..oldest_live);
        let is_replay = effects.is_none();
        let obsolete_transactions = participations.filter(|(_, participation)| match is_replay {
            true => participation.outcome().is_some(),
            false => participation.is_outcome_applied(),
        });
        let obsolete_transactions: Vec<_> =
            obsolete_transactions.map(|(transaction, _)| *transaction).collect();
        for transaction in &obsolete_transactions {
            self.participant.transactions.remove(transaction);
        }
        if let Some(effects) = effects {
            for transaction in obsolete_transactions {
                effects.cancel_timer(Timer::Participant(transaction));
            }
        }
    }

    pub(crate) fn forget_if_finished_everywhere(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let oldest_live = self.participant.oldest_live.get(&transaction.coordinator);
        let is_finished_everywhere = oldest_live
            .is_some_and(|oldest| oldest.boot == transaction.boot && transaction < *oldest);
        if is_finished_everywhere {
            self.forget(transaction, effects);
        }
    }

    fn forget(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        // A site without state may respond to `Elect` with abort, and confirms every `Settle`.
        let forgotten_participation = self.participant.transactions.remove(&transaction);
        assert!(
            forgotten_participation.is_none_or(|participation| participation.is_outcome_applied()),
            "{transaction:?} is forgotten before its outcome is applied"
        );
        effects.cancel_timer(Timer::Participant(transaction));
    }
}

// In memory, after that coordinator has failed: the participants ask each other.
impl ThreePhase {
    /// Tries to forget a transaction that is decided on this node.
    pub(crate) fn try_forget(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let (is_orphan, own_id) = (self.is_orphan(transaction), self.config.node());
        let coordinator_boot = self.known_boots.get(&transaction.coordinator).copied();
        let Some(participation) = self.participant.transactions.get_mut(&transaction) else {
            return;
        };
        if participation.record.is_none() && participation.is_outcome_applied() && is_orphan {
            // This participant never voted yes, and will not be asked to vote again.
            return self.forget(transaction, effects);
        }
        if !is_orphan {
            // The coordinator will either announce that it is finished, or come back in a new
            // incarnation. Its next transaction shows both, so an idle cluster need not poll.
            if self.unreachable.contains(&transaction.coordinator) {
                effects.send(transaction.coordinator, Message::Greet {});
            }
        } else if let Some(coordinator_boot) = coordinator_boot
            && let Some(outcome) = participation.outcome()
        {
            let other_participants = participation.other_participants(own_id);
            let unconfirmed_peers = participation
                .unconfirmed_peers
                .get_or_insert_with(|| other_participants.into_iter().collect::<BTreeSet<_>>());
            let recipients: Vec<_> = unconfirmed_peers.iter().copied().collect();
            if recipients.is_empty() && participation.is_outcome_applied() {
                return self.forget(transaction, effects);
            }
            for node in recipients {
                let message = Message::Settle { transaction, outcome, boot: coordinator_boot };
                effects.send(node, message);
            }
        }
        self.set_participant_timer(transaction, effects);
    }

    pub(crate) fn on_settle(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        outcome: Outcome,
        coordinator_boot: Boot,
        effects: &mut Effects<Self>,
    ) {
        // Ignore a peer's claim about this node's own incarnation.
        if transaction.coordinator != self.config.node() {
            self.note_boot(transaction.coordinator, coordinator_boot);
        }
        match self.participant.transactions.get(&transaction) {
            Some(participation) if participation.outcome().is_none() => {
                return self.on_decision(transaction, outcome, effects);
            }
            Some(participation) if !participation.is_outcome_applied() => return,
            Some(participation) if participation.outcome() != Some(outcome) => {
                // Classic mode ran outside its assumptions. Both sites now forget the transaction,
                // and only this counter remains as evidence.
                self.counters.refused.reversed_outcomes += 1;
            }
            Some(_) | None => {}
        }
        self.send(from, Message::Settled { transaction }, effects);
    }

    pub(crate) fn on_settled(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let Some(participation) = self.participant.transactions.get_mut(&transaction) else {
            return;
        };
        let is_applied = participation.is_outcome_applied();
        if let Some(unconfirmed_peers) = &mut participation.unconfirmed_peers {
            unconfirmed_peers.remove(&from);
            if unconfirmed_peers.is_empty() && is_applied {
                self.forget(transaction, effects);
            }
        }
    }
}

// On disk.
impl ThreePhase {
    /// Logs the resource's state. The commits that it covers are never sent to the resource again.
    pub(crate) fn on_checkpoint(&mut self, state: Bytes, effects: &mut Effects<Self>) {
        self.participant.redo_log.retain(|_, redo_entry| !redo_entry.is_applied);
        self.log_checkpoint(state, effects);
    }

    /// Logs a state that covers the commits up to `last_commit`, unless an earlier checkpoint does.
    pub(crate) fn on_checkpoint_at(
        &mut self,
        last_commit: Transaction,
        state: Bytes,
        effects: &mut Effects<Self>,
    ) -> bool {
        let redo_log = &mut self.participant.redo_log;
        let Some((&last_order, _)) =
            redo_log.iter().find(|(_, entry)| entry.transaction == last_commit)
        else {
            return false;
        };
        redo_log.retain(|commit_order, _| *commit_order > last_order);
        self.log_checkpoint(state, effects);
        true
    }

    fn log_checkpoint(&mut self, state: Bytes, effects: &mut Effects<Self>) {
        let uncheckpointed_commits = self.uncheckpointed_commits();
        let record = OldestRecord::new(effects.persist_lazily(Record::Checkpoint {
            state: state.clone(),
            open: uncheckpointed_commits,
        }));
        self.participant.checkpoint = Some((state, record));
    }

    fn uncheckpointed_commits(&self) -> Vec<Transaction> {
        let redo_entries = self.participant.redo_log.values();
        redo_entries.map(|redo_entry| redo_entry.transaction).collect()
    }

    /// Rewrites the live records below `before_lsn`, a few per call, and releases that log prefix once
    /// none is left.
    pub(crate) fn on_reclaim(&mut self, before_lsn: Lsn, effects: &mut Effects<Self>) {
        let mut record_budget = self.config.options().reclaim_step;
        let uncheckpointed_commits = self.uncheckpointed_commits();
        if let Some((state, record)) = &mut self.participant.checkpoint
            && record.is_before(before_lsn)
        {
            let state = state.clone();
            *record = OldestRecord::new(
                effects.persist_lazily(Record::Checkpoint { state, open: uncheckpointed_commits }),
            );
        }
        let all_rewritten = self.rewrite_commits(before_lsn, &mut record_budget, effects)
            && self.rewrite_participations(before_lsn, &mut record_budget, effects)
            && self.rewrite_redo_log(before_lsn, &mut record_budget, effects);
        if all_rewritten {
            effects.release(before_lsn);
        }
    }

    fn rewrite_commits(
        &mut self,
        before_lsn: Lsn,
        record_budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (transaction, live_transaction) in self.coordinator.live.iter_mut() {
            let Phase::Decided { unacknowledged, .. } = &live_transaction.phase else {
                continue;
            };
            if live_transaction.record.is_before(before_lsn) {
                if !take_budget(record_budget) {
                    return false;
                }
                live_transaction.record =
                    OldestRecord::new(effects.persist_lazily(Record::Committed {
                        transaction: *transaction,
                        participants: unacknowledged.iter().collect(),
                    }));
            }
        }
        true
    }

    fn rewrite_participations(
        &mut self,
        before_lsn: Lsn,
        record_budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (transaction, participation) in self.participant.transactions.iter_mut() {
            if !participation.record.is_before(before_lsn) {
                continue;
            }
            if !take_budget(record_budget) {
                return false;
            }
            let (transaction, participants) = (*transaction, participation.participants.clone());
            if let Some(outcome) = participation.outcome() {
                // The work of a commit is kept in its own `Effect` record or in the checkpoint.
                participation.record = OldestRecord::new(effects.persist_lazily(Record::Over {
                    transaction,
                    participants,
                    outcome,
                }));
                continue;
            }
            participation.record = OldestRecord::new(effects.persist_lazily(Record::Voted {
                transaction,
                participants,
                redo: participation.redo.clone(),
                // Sequence 0 claims nothing about older transactions.
                oldest_live: Transaction { sequence: 0, ..transaction },
            }));
            let outcome = match participation.state {
                State::PreCommitted => Some(Outcome::Commit),
                State::PreAborted => Some(Outcome::Abort),
                _ => None,
            };
            if let Some(outcome) = outcome {
                let epoch = participation.attempt_epoch;
                effects.persist_lazily(Record::Attempted { transaction, epoch, outcome });
            }
            let epoch = participation.joined_epoch;
            effects.persist_lazily(Record::Elected { transaction, epoch });
        }
        true
    }

    fn rewrite_redo_log(
        &mut self,
        before_lsn: Lsn,
        record_budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (commit_order, redo_entry) in self.participant.redo_log.iter_mut() {
            if !redo_entry.record.is_before(before_lsn) {
                continue;
            }
            if !take_budget(record_budget) {
                return false;
            }
            redo_entry.record = OldestRecord::new(effects.persist_lazily(Record::Effect {
                transaction: redo_entry.transaction,
                order: *commit_order,
                redo: redo_entry.redo.clone(),
            }));
        }
        true
    }
}

/// Takes one unit from `budget`. Returns false if it is exhausted.
fn take_budget(budget: &mut usize) -> bool {
    let has_budget = *budget > 0;
    *budget = budget.saturating_sub(1);
    has_budget
}
