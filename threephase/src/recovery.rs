//! Recovery: replays the log, then resumes unfinished transactions at startup.

use crate::{
    Message, Record, ThreePhase,
    coordinator::LiveTransaction,
    extensions::garbage::OldestRecord,
    participant_state::{ParticipantTransaction, RedoEntry, State},
    record::is_read_only,
};
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Effects, Lsn,
    contract::atomic_commit::{Event, Outcome, Transaction},
};

// Replay.
impl ThreePhase {
    pub(crate) fn replay(&mut self, lsn: Lsn, record: Record) {
        match record {
            Record::Voted { transaction, participants, redo, oldest_live } => {
                self.forget_before(oldest_live, None);
                let participation = ParticipantTransaction {
                    redo,
                    recovered: true,
                    record: OldestRecord::new(lsn),
                    ..ParticipantTransaction::new(transaction, participants, State::Wait)
                };
                // A rewritten record may come after the outcome of its transaction.
                self.participant.transactions.get_or_insert_with(transaction, || participation);
            }
            Record::Elected { transaction, epoch } => {
                if let Some(participation) = self.participant.transactions.get_mut(&transaction) {
                    participation.joined_epoch = participation.joined_epoch.max(epoch);
                }
            }
            Record::Attempted { transaction, epoch, outcome } => {
                if let Some(participation) = self.participant.transactions.get_mut(&transaction)
                    && participation.is_in_doubt()
                    && epoch >= participation.attempt_epoch
                {
                    participation.state = match outcome {
                        Outcome::Commit => State::PreCommitted,
                        Outcome::Abort => State::PreAborted,
                    };
                    participation.attempt_epoch = epoch;
                    participation.joined_epoch = participation.joined_epoch.max(epoch);
                }
            }
            Record::Decided { transaction, outcome, order: commit_order } => {
                self.replay_decision(transaction, outcome, commit_order)
            }
            Record::Committed { transaction, participants } => {
                let live_transaction =
                    LiveTransaction::recovered_commit(participants, OldestRecord::new(lsn));
                self.coordinator.live.insert(transaction, live_transaction);
            }
            Record::End { transaction } => {
                self.coordinator.live.remove(&transaction);
            }
            Record::Over { transaction, participants, outcome } => {
                let state = match outcome {
                    Outcome::Commit => State::Committed { order: 0, is_applied: true },
                    Outcome::Abort => State::Aborted { is_applied: false },
                };
                let participation = ParticipantTransaction {
                    record: OldestRecord::new(lsn),
                    ..ParticipantTransaction::new(transaction, participants, state)
                };
                self.participant.transactions.get_or_insert_with(transaction, || participation);
            }
            Record::Effect { transaction, order: commit_order, redo } => {
                self.participant.commit_count = self.participant.commit_count.max(commit_order);
                let redo_entry = RedoEntry {
                    transaction,
                    redo,
                    is_applied: false,
                    record: OldestRecord::new(lsn),
                };
                self.participant.redo_log.get_or_insert_with(commit_order, || redo_entry);
            }
            Record::Checkpoint { state, open: uncheckpointed_commits } => {
                let redo_log = &mut self.participant.redo_log;
                redo_log.retain(|_, redo_entry| {
                    uncheckpointed_commits.contains(&redo_entry.transaction)
                });
                self.participant.checkpoint = Some((state, OldestRecord::new(lsn)));
            }
        }
    }

    fn replay_decision(&mut self, transaction: Transaction, outcome: Outcome, commit_order: u64) {
        self.participant.commit_count = self.participant.commit_count.max(commit_order);
        let Some(participation) = self.participant.transactions.get_mut(&transaction) else {
            return;
        };
        if !participation.is_in_doubt() {
            return;
        }
        match outcome {
            Outcome::Commit => {
                participation.state = State::Committed { order: commit_order, is_applied: true };
                let redo = core::mem::take(&mut participation.redo);
                if is_read_only(&redo) {
                    return;
                }
                let redo_entry = RedoEntry {
                    transaction,
                    redo,
                    is_applied: false,
                    record: participation.record,
                };
                self.participant.redo_log.insert(commit_order, redo_entry);
            }
            Outcome::Abort => {
                // The log does not show whether the resource applied the abort. A read-only
                // resource is not told the outcome.
                let is_applied = is_read_only(&participation.redo);
                participation.state = State::Aborted { is_applied };
                participation.redo = Bytes::new();
            }
        }
    }
}

// Startup.
impl ThreePhase {
    pub(crate) fn start(&mut self, effects: &mut Effects<Self>) {
        self.rebuild_resource(effects);
        self.repeat_aborts(effects);
        let transactions: Vec<_> = self.participant.transactions.keys().copied().collect();
        for transaction in &transactions {
            // Restore the locks before any request is served.
            if let Some(participation) = self.participant.transactions.get(transaction)
                && participation.is_in_doubt()
                && !is_read_only(&participation.redo)
            {
                effects.emit(Event::Recovered {
                    transaction: *transaction,
                    redo: participation.redo.clone(),
                });
            }
        }
        for transaction in transactions {
            self.set_participant_timer(transaction, effects);
        }
        let live_transactions: Vec<_> = self.coordinator.live.keys().copied().collect();
        for transaction in live_transactions {
            self.send_phase_message(transaction, effects);
        }
        let (boot, own_id) = (self.boot, self.config.node());
        let sole_coordinator = self.config.options().coordinator;
        // Announce this incarnation. Coordinators send `CanCommit` only to known incarnations, and
        // all nodes must learn that a coordinator has restarted.
        let members = self.config.members().clone();
        for node in members.others(own_id) {
            if sole_coordinator.is_none_or(|sole_coordinator| {
                sole_coordinator == node || sole_coordinator == own_id
            }) {
                effects.send(node, Message::Hello { boot });
            }
        }
    }

    /// Repeats the aborts to the resource, which may not have applied them or may hold a heuristic
    /// commit instead. No node is told that they are finished until the resource confirms.
    fn repeat_aborts(&self, effects: &mut Effects<Self>) {
        for (transaction, participation) in self.participant.transactions.iter() {
            if participation.state == (State::Aborted { is_applied: false }) {
                let transaction = *transaction;
                effects.emit(Event::Abort { transaction });
            }
        }
    }

    /// Sends the resource its last checkpoint, then the commits that the checkpoint does not
    /// include, in order.
    fn rebuild_resource(&mut self, effects: &mut Effects<Self>) {
        if let Some((state, _)) = &self.participant.checkpoint {
            let state = state.clone();
            effects.emit(Event::Restore { state });
        }
        for (commit_order, redo_entry) in self.participant.redo_log.iter() {
            let transaction = redo_entry.transaction;
            effects.emit(Event::Commit { transaction, redo: redo_entry.redo.clone() });
            // The transaction is not finished until the resource has applied it again.
            if let Some(participation) = self.participant.transactions.get_mut(&transaction)
                && participation.outcome() == Some(Outcome::Commit)
            {
                participation.state = State::Committed { order: *commit_order, is_applied: false };
            }
        }
    }
}
