//! The termination protocol: how an in-doubt participant learns the outcome, and heuristic
//! decisions by operators.

use crate::{
    Message, Presumption, Record, Timer, TwoPhase,
    config::{backlog_doublings, backoff},
    coordinator::transaction_lower_bound,
    extensions::garbage::OldestRecord,
    participant::next_commit_order,
    participant_state::{ParticipantTransaction, RedoEntry, State},
    record::is_read_only,
};
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, Effects, NodeId,
    contract::atomic_commit::{Event, Outcome, Transaction},
};

/// Number of inquiries after which a participant reports that it is blocked.
const BLOCKED_AFTER_ROUNDS: u32 = 3;
/// Inquiries about a coordinator's oldest in-doubt transaction serve as a probe. The probe interval
/// initially doubles this many times.
const PROBE_DOUBLINGS: u32 = 2;
/// After that, the probe interval doubles once per this many inquiries, so that it stays a small
/// fraction of the time for which locks have been held.
const PROBES_PER_DOUBLING: u32 = 32;

// In-doubt transactions.
impl TwoPhase {
    pub(crate) fn schedule_first_inquiry(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        if backlog_doublings(self.participant.in_doubt.len()) > 0 {
            self.participant.backlogged_coordinators.insert(transaction.coordinator);
        }
        self.schedule_inquiry(transaction, 0, effects);
    }

    /// Sends the inquiries that a backlog has postponed. A coordinator that greets has restarted or
    /// lost its connection, so its decisions are no longer queued.
    pub(crate) fn inquire_about_backlog(
        &mut self,
        coordinator: NodeId,
        effects: &mut Effects<Self>,
    ) {
        if self.participant.backlogged_coordinators.remove(&coordinator) {
            self.inquire_about_all(coordinator, effects);
        }
    }

    fn in_doubt_with(&self, coordinator: NodeId) -> Vec<Transaction> {
        self.participant.in_doubt.iter().copied().filter(|t| t.coordinator == coordinator).collect()
    }

    pub(crate) fn schedule_inquiry(
        &self,
        transaction: Transaction,
        round: u32,
        effects: &mut Effects<Self>,
    ) {
        // Any transaction may become the probe, so a backlog stretches its wait no further than that.
        let stretch = backlog_doublings(self.participant.in_doubt.len()).min(PROBE_DOUBLINGS);
        let timeout = backoff(self.config.options().inquire, round.max(stretch));
        effects.set_timer(Timer::Outcome(transaction), timeout);
    }

    pub(crate) fn on_outcome_timeout(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let (State::Prepared(in_doubt_state) | State::Heuristic { in_doubt_state, .. }) =
            &mut participation.state
        else {
            return;
        };
        let since = (*in_doubt_state.since).max(*in_doubt_state.last_timeout_at);
        in_doubt_state.last_timeout_at = self.now;
        let progress = self.coordinator_progress.get(&transaction.coordinator);
        let progress = progress.copied().unwrap_or_default();
        if progress.decisions.is_approaching(transaction, since) {
            return self.schedule_inquiry(transaction, 0, effects);
        }
        // The coordinator's response may be queued behind the work that is still arriving. Another
        // participant would abort the transaction if it were asked while its own work is queued.
        let is_response_queued = progress.may_be_queued(transaction, since);
        // Restart the count while the coordinator is collecting votes: the other participants
        // cannot know more.
        in_doubt_state.inquiry_rounds =
            match core::mem::take(&mut in_doubt_state.is_coordinator_collecting) {
                true => 1,
                false => in_doubt_state.inquiry_rounds.saturating_add(1),
            };
        let (inquiry_rounds, was_read_only) =
            (in_doubt_state.inquiry_rounds, is_read_only(&in_doubt_state.redo));
        if inquiry_rounds > 1 {
            self.participant.retried_coordinators.insert(transaction.coordinator);
        }
        if planted!(self.config, InDoubtTimesOut)
            && inquiry_rounds > 1
            && matches!(participation.state, State::Prepared(_))
        {
            return self.abort(transaction, effects);
        }
        // A read-only resource is not blocked, and neither is one with a heuristic decision.
        if inquiry_rounds == BLOCKED_AFTER_ROUNDS && !was_read_only && self.is_prepared(transaction)
        {
            let waiting_for = self.waiting_for(transaction);
            effects.emit(Event::Blocked { transaction, waiting_for });
        }
        self.inquire(transaction, inquiry_rounds > 1 && !is_response_queued, effects);
        // A coordinator does not always announce that it is reachable again, and a presumed abort
        // is sent only once. Frequent probes for one transaction detect its return on behalf of
        // thousands.
        let doublings = match self.oldest_in_doubt(transaction.coordinator) == Some(transaction) {
            true => inquiry_rounds.min(PROBE_DOUBLINGS + inquiry_rounds / PROBES_PER_DOUBLING),
            false => inquiry_rounds,
        };
        self.schedule_inquiry(transaction, doublings, effects);
    }

    fn oldest_in_doubt(&self, coordinator: NodeId) -> Option<Transaction> {
        let mut candidates =
            self.participant.in_doubt.range(transaction_lower_bound(coordinator, Boot(0))..);
        candidates.next().copied().filter(|t| t.coordinator == coordinator)
    }

    /// Whether `transaction` is the probe for a coordinator that has been unresponsive, so that
    /// other in-doubt transactions are waiting on its response.
    pub(crate) fn is_probe(&self, transaction: Transaction) -> bool {
        let coordinator = transaction.coordinator;
        self.participant.retried_coordinators.contains(&coordinator)
            && self.oldest_in_doubt(coordinator) == Some(transaction)
    }

    /// Makes the next oldest transaction the probe, after the previous probe was resolved while the
    /// coordinator may still be down.
    pub(crate) fn probe_with_next(&self, coordinator: NodeId, effects: &mut Effects<Self>) {
        if let Some(next_probe) = self.oldest_in_doubt(coordinator) {
            self.schedule_inquiry(next_probe, PROBE_DOUBLINGS, effects);
        }
    }

    /// Sends `Inquire` to the coordinator and, if `asks_peers` is set, to all other participants.
    pub(crate) fn inquire(
        &mut self,
        transaction: Transaction,
        asks_peers: bool,
        effects: &mut Effects<Self>,
    ) {
        let Some(participation) = self.participant.parts.get(&transaction) else {
            return;
        };
        let (own_id, coordinator) = (self.config.node(), transaction.coordinator);
        let presumption = participation.presumption;
        let mut recipients: Vec<(NodeId, Boot)> = participation.participants.clone();
        recipients.retain(|(node, _)| asks_peers && *node != own_id && *node != coordinator);
        recipients.insert(0, (coordinator, participation.boot_of(coordinator)));
        for (node, boot) in recipients {
            let message = Message::Inquire { transaction, presumption, boot };
            self.send_or_queue_local(node, message, effects);
        }
    }

    /// Asks a coordinator that has restarted or reconnected about all its in-doubt transactions.
    /// Otherwise their locks would be held until the next scheduled inquiry, which may be seconds
    /// away.
    pub(crate) fn inquire_about_all(&mut self, coordinator: NodeId, effects: &mut Effects<Self>) {
        for transaction in self.in_doubt_with(coordinator) {
            self.inquire(transaction, false, effects);
        }
    }

    /// Inquires immediately and resets the backoff because a coordinator may be back: it sent
    /// `Greet`, restarted, or responded to the probe. Its transactions may have been decided in the
    /// meantime, and the next scheduled inquiry may be many seconds away.
    pub(crate) fn reset_inquiry_backoff(
        &mut self,
        coordinator: NodeId,
        effects: &mut Effects<Self>,
    ) {
        // After an outage, the coordinator sends one `Greet` per waiting transaction. Only the
        // first needs to reset the backoff.
        if !self.participant.retried_coordinators.remove(&coordinator) {
            return;
        }
        for transaction in self.in_doubt_with(coordinator) {
            let participation = self.participant.parts.get_mut(&transaction);
            let state = participation.map(|participation| &mut participation.state);
            let Some(State::Prepared(in_doubt_state) | State::Heuristic { in_doubt_state, .. }) =
                state
            else {
                continue;
            };
            if in_doubt_state.inquiry_rounds > 1 {
                in_doubt_state.inquiry_rounds = 1;
                self.inquire(transaction, false, effects);
                self.schedule_inquiry(transaction, 1, effects);
            }
        }
    }

    pub(crate) fn on_inquire(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        presumption: Presumption,
        asked_boot: Boot,
        effects: &mut Effects<Self>,
    ) {
        if transaction.coordinator == self.config.node() {
            return self.on_participant_inquiry(from, transaction, presumption, effects);
        }
        let undecided_response = Message::Undecided { transaction };
        let state =
            self.participant.parts.get(&transaction).map(|participation| &participation.state);
        let outcome = match state {
            Some(State::Committed { .. }) => Outcome::Commit,
            // The transaction cannot commit without this participant's vote.
            Some(State::Aborted { .. }) => Outcome::Abort,
            // Abort durably before responding. A participant that has not voted must never vote yes
            // afterwards. A no vote exists only in memory: if it was lost, the coordinator would
            // ask the next incarnation, which might vote yes.
            Some(State::Working { one_phase: false } | State::VotedNo { .. }) => {
                self.abort_unilaterally(transaction, presumption, effects);
                Outcome::Abort
            }
            None if self.never_voted(transaction, asked_boot) => {
                self.abort_unilaterally(transaction, presumption, effects);
                Outcome::Abort
            }
            // None of these states proves an outcome, not even a heuristic decision.
            Some(State::Prepared(_) | State::Heuristic { .. })
            | Some(State::ReadOnly | State::Working { .. })
            | None => return self.send_or_queue_local(from, undecided_response, effects),
        };
        let message = Message::Decision { transaction, outcome, presumption, oldest_live: None };
        self.send_or_queue_local(from, message, effects);
    }

    /// Whether the absence of state proves that this participant never voted. That holds only for
    /// the incarnation that was asked to prepare: another one may have voted read-only, or
    /// committed, acknowledged and forgotten. Even this incarnation may have done so if the
    /// coordinator has forgotten the transaction.
    fn never_voted(&self, transaction: Transaction, asked_boot: Boot) -> bool {
        planted!(self.config, AmnesiacVoter)
            || (asked_boot == self.boot && !self.is_forgotten_by_coordinator(transaction))
    }

    /// Unilaterally aborts a transaction for which this participant has not voted yes. The record
    /// is forced before any node receives the response.
    fn abort_unilaterally(
        &mut self,
        transaction: Transaction,
        presumption: Presumption,
        effects: &mut Effects<Self>,
    ) {
        let participation = self.participant.parts.get(&transaction);
        assert!(
            matches!(
                participation.map(|participation| &participation.state),
                None | Some(State::Working { .. } | State::VotedNo { .. })
            ),
            "a participant aborts by itself only before it votes to commit: {transaction:?}"
        );
        let is_applied = !participation
            .is_some_and(|participation| matches!(participation.state, State::Working { .. }));
        let participation = ParticipantTransaction {
            presumption,
            participants: Vec::new(),
            state: State::Aborted { is_applied },
        };
        self.participant.parts.insert(transaction, participation);
        let record = OldestRecord::new(effects.persist(Record::Aborted { transaction }));
        self.participant.unilateral_aborts.insert(transaction, record);
        if !is_applied {
            effects.emit(Event::Abort { transaction });
        }
    }

    pub(crate) fn on_undecided(&mut self, from: NodeId, transaction: Transaction) {
        let participation = self.participant.parts.get_mut(&transaction);
        if let Some(State::Prepared(in_doubt_state) | State::Heuristic { in_doubt_state, .. }) =
            participation.map(|participation| &mut participation.state)
        {
            if from == transaction.coordinator {
                in_doubt_state.is_coordinator_collecting = true;
            } else if !in_doubt_state.undecided_peers.contains(&from)
                && self.config.members().contains(from)
            {
                in_doubt_state.undecided_peers.push(from);
            }
        }
    }

    /// The nodes that could resolve `transaction`: the coordinator, and every participant that has
    /// not responded with `Undecided`.
    pub(crate) fn waiting_for(&self, transaction: Transaction) -> Vec<NodeId> {
        let mut resolvers = alloc::vec![transaction.coordinator];
        let Some(participation) = self.participant.parts.get(&transaction) else {
            return resolvers;
        };
        let (State::Prepared(in_doubt_state) | State::Heuristic { in_doubt_state, .. }) =
            &participation.state
        else {
            return resolvers;
        };
        let own_id = self.config.node();
        let participants = participation.participants.iter().map(|(node, _)| *node);
        resolvers.extend(participants.filter(|node| {
            *node != own_id
                && *node != transaction.coordinator
                && !in_doubt_state.undecided_peers.contains(node)
        }));
        resolvers
    }

    /// The first `limit` in-doubt transactions, each with the nodes that could resolve it.
    pub(crate) fn list_in_doubt(&self, limit: usize) -> Vec<(Transaction, Vec<NodeId>)> {
        let in_doubt = self.participant.in_doubt.iter().take(limit);
        in_doubt.map(|transaction| (*transaction, self.waiting_for(*transaction))).collect()
    }

    /// The in-doubt transactions without a heuristic decision, which may still hold locks.
    /// `DecideByHand` has no response and the actual outcome may be unknown for days, so this list
    /// is how an operator sees that a decision took effect.
    pub(crate) fn list_undecided(&self) -> Vec<(Transaction, Vec<NodeId>)> {
        let mut transactions = self.list_in_doubt(usize::MAX);
        transactions.retain(|(transaction, _)| self.is_prepared(*transaction));
        transactions
    }

    fn is_prepared(&self, transaction: Transaction) -> bool {
        let participation = self.participant.parts.get(&transaction);
        participation.is_some_and(|participation| matches!(participation.state, State::Prepared(_)))
    }
}

// Heuristic decisions.
impl TwoPhase {
    pub(crate) fn on_heuristic_decision(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        effects: &mut Effects<Self>,
    ) {
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        // Only an in-doubt transaction can be decided heuristically.
        let State::Prepared(in_doubt_state) = &mut participation.state else {
            return;
        };
        let (redo, in_doubt_state) = (in_doubt_state.redo.clone(), core::mem::take(in_doubt_state));
        let prepared_record = in_doubt_state.record;
        let was_read_only = is_read_only(&redo);
        let commit_order = match outcome {
            Outcome::Commit if !was_read_only => {
                next_commit_order(&mut self.participant.commit_count)
            }
            Outcome::Commit | Outcome::Abort => 0,
        };
        participation.state = State::Heuristic { outcome, order: commit_order, in_doubt_state };
        effects.persist(Record::ByHand { transaction, outcome, order: commit_order });
        match outcome {
            // The resource has nothing to apply for a read-only transaction.
            _ if was_read_only => {}
            Outcome::Commit => {
                let redo_entry = RedoEntry {
                    transaction,
                    redo: redo.clone(),
                    is_applied: false,
                    is_contradicted: false,
                    record: prepared_record,
                };
                self.participant.redo.insert(commit_order, redo_entry);
                self.participant.heuristic_commits.insert(transaction, commit_order);
                effects.emit(Event::Commit { transaction, redo });
            }
            Outcome::Abort => effects.emit(Event::Abort { transaction }),
        }
    }

    /// Records the actual outcome of a transaction that was decided heuristically, and reports
    /// damage if the two differ.
    pub(crate) fn learn_actual_outcome(
        &mut self,
        transaction: Transaction,
        actual_outcome: Outcome,
        effects: &mut Effects<Self>,
    ) {
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let State::Heuristic { outcome: heuristic_outcome, order: commit_order, .. } =
            participation.state
        else {
            return;
        };
        let presumption = participation.presumption;
        participation.state = match actual_outcome {
            Outcome::Commit => State::Committed {
                order: commit_order,
                one_phase: false,
                is_applied: true,
                decision_record: OldestRecord::NONE,
            },
            Outcome::Abort => State::Aborted { is_applied: true },
        };
        self.participant.in_doubt.remove(&transaction);
        effects.cancel_timer(Timer::Outcome(transaction));
        if actual_outcome == Outcome::Abort {
            self.participant.mark_heuristic_commit_wrong(transaction);
        }
        if heuristic_outcome == actual_outcome {
            let record = match actual_outcome {
                Outcome::Commit => {
                    Record::Committed { transaction, order: commit_order, redo: None }
                }
                Outcome::Abort => Record::Aborted { transaction },
            };
            effects.persist(record);
        } else {
            let record = OldestRecord::new(effects.persist(Record::Damage {
                transaction,
                by_hand: heuristic_outcome,
                truth: actual_outcome,
            }));
            self.participant
                .damage
                .insert(transaction, (heuristic_outcome, actual_outcome, record));
            effects.emit(Event::Damage {
                transaction,
                by_hand: heuristic_outcome,
                truth: actual_outcome,
            });
        }
        self.acknowledge(transaction, actual_outcome, presumption, effects);
        self.forget_if_obsolete(transaction);
    }

    /// Reconciles the transactions that a restarted resource holds as prepared. This participant
    /// never voted for one of which it has no record.
    pub(crate) fn on_found_prepared(
        &mut self,
        transactions: Vec<Transaction>,
        effects: &mut Effects<Self>,
    ) {
        for transaction in transactions {
            let participation = self.participant.parts.get(&transaction);
            let redo_entries = self.participant.redo.values();
            let mut matching_entries =
                redo_entries.filter(|redo_entry| redo_entry.transaction == transaction);
            match (participation.map(|participation| &participation.state), matching_entries.next())
            {
                (_, Some(redo_entry)) => {
                    let redo = redo_entry.redo.clone();
                    effects.emit(Event::Commit { transaction, redo });
                }
                (None | Some(State::Aborted { .. } | State::VotedNo { .. }), None) => {
                    effects.emit(Event::Abort { transaction });
                }
                // The resource has not applied a heuristic abort yet.
                (Some(_), None) if self.participant.was_aborted_heuristically(transaction) => {
                    effects.emit(Event::Abort { transaction });
                }
                // The resource applied the commit and then lost it, because a lagging standby took
                // over.
                (Some(State::Committed { .. }), None) => {
                    let redo = Bytes::new();
                    effects.emit(Event::Commit { transaction, redo });
                }
                // The transaction is being prepared or is in doubt.
                (Some(_), None) => {}
            }
        }
    }
}
