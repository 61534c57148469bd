//! Garbage collection, in memory and on disk.

use crate::{Message, Record, ThreePhase, Timer, coordinator::Phase, parts::State};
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

    fn is_before(self, before: Lsn) -> bool {
        self.0.is_some_and(|lsn| lsn < before)
    }
}

// In memory, while the transaction's coordinator is running: its `oldest_live` announces that all
// participants have acknowledged.
impl ThreePhase {
    /// Whether a message about `transaction` is stale: the transaction is finished everywhere, or
    /// its coordinator has restarted since.
    pub(crate) fn is_past(&self, transaction: Transaction) -> bool {
        let coordinator = transaction.coordinator;
        let oldest = self.participant.oldest_live.get(&coordinator);
        oldest.is_some_and(|oldest| transaction < *oldest) || self.is_orphan(transaction)
    }

    fn is_orphan(&self, transaction: Transaction) -> bool {
        let boot = self.boots.get(&transaction.coordinator);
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
        let watermark = watermarks
            .entry(oldest_live.coordinator)
            .or_insert(oldest_live);
        *watermark = oldest_live.max(*watermark);
        let first = Transaction {
            sequence: 0,
            ..oldest_live
        };
        let parts = self.participant.parts.range(first..oldest_live);
        let is_replay = effects.is_none();
        let obsolete = parts.filter(|(_, part)| match is_replay {
            true => part.outcome().is_some(),
            false => part.is_over(),
        });
        let obsolete: Vec<_> = obsolete.map(|(transaction, _)| *transaction).collect();
        for transaction in &obsolete {
            self.participant.parts.remove(transaction);
        }
        if let Some(effects) = effects {
            for transaction in obsolete {
                effects.cancel_timer(Timer::Participant(transaction));
            }
        }
    }

    pub(crate) fn drop_past(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let oldest = self.participant.oldest_live.get(&transaction.coordinator);
        let same_incarnation =
            oldest.is_some_and(|o| o.boot == transaction.boot && transaction < *o);
        if same_incarnation {
            self.forget(transaction, effects);
        }
    }

    fn forget(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        self.participant.parts.remove(&transaction);
        effects.cancel_timer(Timer::Participant(transaction));
    }
}

// In memory, after that coordinator has failed: the participants ask each other.
impl ThreePhase {
    /// Tries to forget a transaction that is decided on this node.
    pub(crate) fn settle(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let (orphan, me) = (self.is_orphan(transaction), self.config.node());
        let boot = self.boots.get(&transaction.coordinator).copied();
        let Some(part) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        if part.record.is_none() && part.is_over() && orphan {
            // This participant never voted yes, and will not be asked to vote again.
            return self.forget(transaction, effects);
        }
        if !orphan {
            // The coordinator will either announce that it is finished, or come back in a new
            // incarnation.
            if transaction.coordinator != me {
                effects.send(transaction.coordinator, Message::Greet {});
            }
        } else if let Some(boot) = boot
            && let Some(outcome) = part.outcome()
        {
            let others = part.others(me);
            let settling = part
                .settling
                .get_or_insert_with(|| others.into_iter().collect::<BTreeSet<_>>());
            let silent: Vec<_> = settling.iter().copied().collect();
            if silent.is_empty() && part.is_over() {
                return self.forget(transaction, effects);
            }
            for node in silent {
                let message = Message::Settle {
                    transaction,
                    outcome,
                    boot,
                };
                effects.send(node, message);
            }
        }
        self.wait_for_outcome(transaction, effects);
    }

    pub(crate) fn on_settle(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        outcome: Outcome,
        boot: Boot,
        effects: &mut Effects<Self>,
    ) {
        // Ignore a peer's claim about this node's own incarnation.
        if transaction.coordinator != self.config.node() {
            self.note_boot(transaction.coordinator, boot);
        }
        match self.participant.parts.get(&transaction) {
            Some(part) if part.outcome().is_none() => {
                return self.on_decision(transaction, outcome, effects);
            }
            Some(part) if !part.is_over() => return,
            Some(part) if part.outcome() != Some(outcome) => {
                // Classic mode ran outside its assumptions. Both sites now forget the transaction,
                // and only this counter remains as evidence.
                self.counters.refused.reversed_outcomes += 1;
            }
            Some(_) | None => {}
        }
        self.post(from, Message::Settled { transaction }, effects);
    }

    pub(crate) fn on_settled(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let Some(part) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let is_finished = part.is_over();
        if let Some(settling) = &mut part.settling {
            settling.remove(&from);
            if settling.is_empty() && is_finished {
                self.forget(transaction, effects);
            }
        }
    }
}

// On disk.
impl ThreePhase {
    /// Logs the resource's state. The commits that it covers are never sent to the resource again.
    pub(crate) fn on_checkpoint(&mut self, state: Bytes, effects: &mut Effects<Self>) {
        self.participant.redo.retain(|_, effect| !effect.done);
        let open = self.open();
        let record = OldestRecord::new(effects.persist_lazily(Record::Checkpoint {
            state: state.clone(),
            open,
        }));
        self.participant.checkpoint = Some((state, record));
    }

    fn open(&self) -> Vec<Transaction> {
        let open = self.participant.redo.values();
        open.map(|effect| effect.transaction).collect()
    }

    /// Rewrites the live records below `before`, a few per call, and releases that log prefix once
    /// none is left.
    pub(crate) fn on_reclaim(&mut self, before: Lsn, effects: &mut Effects<Self>) {
        let mut budget = self.config.options().reclaim_step;
        let open = self.open();
        if let Some((state, record)) = &mut self.participant.checkpoint
            && record.is_before(before)
        {
            let state = state.clone();
            *record = OldestRecord::new(effects.persist_lazily(Record::Checkpoint { state, open }));
        }
        let done = self.rewrite_commits(before, &mut budget, effects)
            && self.rewrite_parts(before, &mut budget, effects)
            && self.rewrite_effects(before, &mut budget, effects);
        if done {
            effects.release(before);
        }
    }

    fn rewrite_commits(
        &mut self,
        before: Lsn,
        budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (transaction, live) in self.coordinator.live.iter_mut() {
            let Phase::Decided { unacknowledged, .. } = &live.phase else {
                continue;
            };
            if live.record.is_before(before) {
                if !spend(budget) {
                    return false;
                }
                live.record = OldestRecord::new(effects.persist_lazily(Record::Committed {
                    transaction: *transaction,
                    participants: unacknowledged.iter().collect(),
                }));
            }
        }
        true
    }

    fn rewrite_parts(
        &mut self,
        before: Lsn,
        budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (transaction, part) in self.participant.parts.iter_mut() {
            if !part.record.is_before(before) {
                continue;
            }
            if !spend(budget) {
                return false;
            }
            let (transaction, participants) = (*transaction, part.participants.clone());
            if let Some(outcome) = part.outcome() {
                // The work of a commit is kept in its own `Effect` record or in the checkpoint.
                part.record = OldestRecord::new(effects.persist_lazily(Record::Over {
                    transaction,
                    participants,
                    outcome,
                }));
                continue;
            }
            part.record = OldestRecord::new(effects.persist_lazily(Record::Voted {
                transaction,
                participants,
                redo: part.redo.clone(),
                // Sequence 0 claims nothing about older transactions.
                oldest_live: Transaction {
                    sequence: 0,
                    ..transaction
                },
            }));
            let outcome = match part.state {
                State::PreCommitted => Some(Outcome::Commit),
                State::PreAborted => Some(Outcome::Abort),
                _ => None,
            };
            if let Some(outcome) = outcome {
                let epoch = part.attempt;
                effects.persist_lazily(Record::Attempted {
                    transaction,
                    epoch,
                    outcome,
                });
            }
            let epoch = part.elected;
            effects.persist_lazily(Record::Elected { transaction, epoch });
        }
        true
    }

    fn rewrite_effects(
        &mut self,
        before: Lsn,
        budget: &mut usize,
        effects: &mut Effects<Self>,
    ) -> bool {
        for (order, effect) in self.participant.redo.iter_mut() {
            if !effect.record.is_before(before) {
                continue;
            }
            if !spend(budget) {
                return false;
            }
            effect.record = OldestRecord::new(effects.persist_lazily(Record::Effect {
                transaction: effect.transaction,
                order: *order,
                redo: effect.redo.clone(),
            }));
        }
        true
    }
}

/// Takes one unit from `budget`. Returns false if it is exhausted.
fn spend(budget: &mut usize) -> bool {
    let has_budget = *budget > 0;
    *budget = budget.saturating_sub(1);
    has_budget
}
