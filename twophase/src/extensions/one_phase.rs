//! One-phase commit at the participant, which decides immediately and is the only node that logs
//! the decision.

use crate::{
    Message, Record, TwoPhase,
    coordinator::transaction_lower_bound,
    extensions::garbage::OldestRecord,
    message::RESTARTED_REASON,
    participant::next_commit_order,
    participant_state::{ParticipantTransaction, State},
    record::resource_redo,
};
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, Effects, NodeId,
    contract::atomic_commit::{Outcome, Transaction, Vote},
};

impl TwoPhase {
    pub(crate) fn on_commit_one_phase(
        &mut self,
        transaction: Transaction,
        work: Bytes,
        boot: Boot,
        effects: &mut Effects<Self>,
    ) {
        let known_outcome = match self
            .participant
            .parts
            .get(&transaction)
            .map(|participation| &participation.state)
        {
            Some(State::Committed { is_applied: true, .. } | State::ReadOnly) => {
                Some((Outcome::Commit, Bytes::new()))
            }
            Some(State::VotedNo { reason }) => Some((Outcome::Abort, reason.clone())),
            Some(State::Aborted { .. }) => Some((Outcome::Abort, Bytes::new())),
            // The response follows when the resource is done. No other states occur here.
            Some(_) => None,
            None if self.is_forgotten_by_coordinator(transaction)
                || self.is_abandoned(transaction) =>
            {
                None
            }
            // The log has no commit, so the addressed incarnation did not commit. Also announce
            // this incarnation, which accepts only requests addressed to it.
            None if boot != self.boot => {
                let boot = self.boot;
                self.send_or_queue_local(transaction.coordinator, Message::Hello { boot }, effects);
                Some((Outcome::Abort, Bytes::from_static(RESTARTED_REASON)))
            }
            None => {
                let (participants, presumption) = (Vec::new(), self.config.options().presumption);
                let state = State::Working { one_phase: true };
                self.begin_working(transaction, work, participants, presumption, state, effects);
                None
            }
        };
        if let Some((outcome, reason)) = known_outcome {
            self.send_one_phase_outcome(transaction, outcome, reason, effects);
        }
    }

    /// Whether the coordinator has restarted since it delegated the decision. It then has no record
    /// of the delegation, and treats the transaction as finished.
    fn is_abandoned(&self, transaction: Transaction) -> bool {
        let coordinator_boot = self.known_boots.get(&transaction.coordinator);
        coordinator_boot.is_some_and(|coordinator_boot| *coordinator_boot > transaction.boot)
    }

    /// Aborts the one-phase transactions still in progress that an older incarnation of
    /// `coordinator` delegated to this participant.
    pub(crate) fn abort_abandoned(
        &mut self,
        coordinator: NodeId,
        coordinator_boot: Boot,
        effects: &mut Effects<Self>,
    ) {
        let is_working = |participation: &ParticipantTransaction| {
            matches!(participation.state, State::Working { one_phase: true })
        };
        let older_id_range = transaction_lower_bound(coordinator, Boot(0))
            ..transaction_lower_bound(coordinator, coordinator_boot);
        let older_transactions = self.participant.parts.range(older_id_range);
        let abandoned_transactions: Vec<Transaction> = older_transactions
            .filter(|(_, participation)| is_working(participation))
            .map(|(transaction, _)| *transaction)
            .collect();
        for transaction in abandoned_transactions {
            self.abort(transaction, effects);
        }
    }

    /// Decides a one-phase transaction. The participant's `Committed` record is the commit point.
    pub(crate) fn decide_one_phase(
        &mut self,
        transaction: Transaction,
        vote: Vote,
        effects: &mut Effects<Self>,
    ) {
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        // A participant of a two-phase transaction must leave a commit to the coordinator.
        assert!(
            matches!(participation.state, State::Working { one_phase: true }),
            "a participant decides only a delegated transaction, and only once: {transaction:?}"
        );
        match vote {
            Vote::Yes { redo } => {
                let redo = resource_redo(redo);
                let commit_order = next_commit_order(&mut self.participant.commit_count);
                let record = OldestRecord::new(effects.persist(Record::Committed {
                    transaction,
                    order: commit_order,
                    redo: Some(redo.clone()),
                }));
                participation.state = State::Committed {
                    order: commit_order,
                    one_phase: true,
                    is_applied: false,
                    decision_record: record,
                };
                self.apply_commit(transaction, commit_order, redo, record, effects);
            }
            Vote::ReadOnly => {
                participation.state = State::ReadOnly;
                self.send_one_phase_outcome(transaction, Outcome::Commit, Bytes::new(), effects);
            }
            Vote::No { reason } => {
                participation.state = State::VotedNo { reason: reason.clone() };
                self.send_one_phase_outcome(transaction, Outcome::Abort, reason, effects);
            }
        }
    }

    pub(crate) fn send_one_phase_outcome(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        reason: Bytes,
        effects: &mut Effects<Self>,
    ) {
        let message = Message::Ended { transaction, outcome, reason };
        self.send_or_queue_local(transaction.coordinator, message, effects);
    }
}
