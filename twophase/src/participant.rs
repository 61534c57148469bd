//! The participant: prepares, votes, waits in doubt, and applies the outcome.

use crate::{
    Ballot, Message, Presumption, Record, Timer, TwoPhase,
    coordinator::transaction_lower_bound,
    extensions::garbage::OldestRecord,
    message::{BUSY_REASON, PreparePurpose},
    participant_state::{InDoubtState, Participant, ParticipantTransaction, RedoEntry, State},
    record::{is_read_only, read_only_redo, resource_redo},
};
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, Early, Effects, Lsn, NodeId,
    contract::atomic_commit::{Event, Kept, Outcome, Transaction, Vote},
};

// First phase.
impl TwoPhase {
    pub(crate) fn on_prepare(
        &mut self,
        transaction: Transaction,
        work: Bytes,
        participants: Vec<(NodeId, Boot)>,
        presumption: Presumption,
        effects: &mut Effects<Self>,
    ) {
        if let Some(participation) = self.participant.parts.get(&transaction) {
            if let State::Committed { one_phase: true, is_applied: true, .. } = participation.state
            {
                return self.send_one_phase_outcome(
                    transaction,
                    Outcome::Commit,
                    Bytes::new(),
                    effects,
                );
            }
            return match participation.vote_to_repeat() {
                Some(vote) => self.send_vote(transaction, vote, effects),
                // Still working. The coordinator keeps waiting as long as it gets this response.
                None => self.send_or_queue_local(
                    transaction.coordinator,
                    Message::Undecided { transaction },
                    effects,
                ),
            };
        }
        let Some(purpose) = PreparePurpose::decode(&participants, self.config.node()) else {
            self.counters.refused.foreign_transactions += 1;
            return;
        };
        if self.is_forgotten_by_coordinator(transaction) {
            // A late `Prepare`: the coordinator has already forgotten the transaction.
            return;
        }
        let needs_work_again = match purpose {
            PreparePurpose::Reminder => true,
            // This incarnation may have forgotten what another one did with the transaction.
            PreparePurpose::Work { addressed_boot } => {
                addressed_boot != self.boot && !planted!(self.config, LatePrepare)
            }
        };
        if needs_work_again {
            // Announce the current incarnation instead of voting. The coordinator then sends the
            // work again.
            let boot = self.boot;
            return self.send_or_queue_local(
                transaction.coordinator,
                Message::Hello { boot },
                effects,
            );
        }
        if self.is_full_for(transaction.coordinator) {
            if presumption == Presumption::Commit {
                // Do not vote. A no vote that is not remembered could be followed by a yes vote,
                // and the coordinator presumes commit once it has forgotten the abort. Without a
                // response, it aborts and waits for the acknowledgement.
                return;
            }
            let reason = Bytes::from_static(BUSY_REASON);
            return self.send_vote(transaction, Ballot::No(reason), effects);
        }
        let state = State::Working { one_phase: false };
        self.begin_working(transaction, work, participants, presumption, state, effects);
    }

    pub(crate) fn begin_working(
        &mut self,
        transaction: Transaction,
        work: Bytes,
        participants: Vec<(NodeId, Boot)>,
        presumption: Presumption,
        state: State,
        effects: &mut Effects<Self>,
    ) {
        let participation = ParticipantTransaction { presumption, participants, state };
        // A second request to the resource could produce another vote.
        let replaced_part = self.participant.parts.insert(transaction, participation);
        assert!(replaced_part.is_none(), "a participant works on {transaction:?} only once");
        // The request to the resource depends on no record and does not bind this node.
        let early_send_reason = Early::Authority(Lsn::ZERO);
        effects.emit_early(Event::Prepare { transaction, work }, early_send_reason);
    }

    /// Whether the participant tracks as many transactions of `coordinator` as it may, in flight and
    /// retained. The limit is not shared: only a coordinator's own messages discard its transactions,
    /// so those of an idle one would keep out all others.
    fn is_full_for(&self, coordinator: NodeId) -> bool {
        let options = self.config.options();
        let parts_max = options.span_max.max(options.running_max as u64).saturating_mul(2);
        let first = transaction_lower_bound(coordinator, Boot(0));
        let last = Transaction { coordinator, boot: Boot(u32::MAX), sequence: u64::MAX };
        let parts = &self.participant.parts;
        parts.len() as u64 >= parts_max && parts.count_in(&(first..=last)) as u64 >= parts_max
    }

    fn send_vote(&mut self, transaction: Transaction, vote: Ballot, effects: &mut Effects<Self>) {
        let boot = self.boot;
        let message = Message::Vote { transaction, vote, boot };
        self.send_or_queue_local(transaction.coordinator, message, effects);
    }

    pub(crate) fn on_resource_vote(
        &mut self,
        transaction: Transaction,
        vote: Vote,
        effects: &mut Effects<Self>,
    ) {
        let participation = self.participant.parts.get_mut(&transaction);
        let Some(participation) = participation
            .filter(|participation| matches!(participation.state, State::Working { .. }))
        else {
            // The transaction was aborted in the meantime, or no vote was requested.
            return;
        };
        if let State::Working { one_phase: true } = participation.state {
            return self.decide_one_phase(transaction, vote, effects);
        }
        let presumes_nothing = participation.presumption == Presumption::Nothing;
        // Whether a read-only participant skips the second phase.
        let skips_second_phase = self.config.options().read_only && !presumes_nothing;
        match vote {
            Vote::Yes { redo } => self.prepare(transaction, resource_redo(redo), effects),
            Vote::ReadOnly if !skips_second_phase => {
                self.prepare(transaction, read_only_redo(), effects)
            }
            Vote::ReadOnly => {
                participation.state = State::ReadOnly;
                self.send_vote(transaction, Ballot::ReadOnly, effects);
            }
            Vote::No { reason } => {
                participation.state = State::VotedNo { reason: reason.clone() };
                self.send_vote(transaction, Ballot::No(reason), effects);
            }
        }
    }

    fn prepare(&mut self, transaction: Transaction, redo: Bytes, effects: &mut Effects<Self>) {
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        assert!(
            matches!(participation.state, State::Working { one_phase: false }),
            "a vote never changes: {transaction:?}"
        );
        // A yes vote gives up the right to abort, even after a crash. The vote therefore waits for
        // this record, which holds the data to commit and the nodes to ask for the outcome.
        let oldest_record = OldestRecord::new(effects.persist(Record::Prepared {
            transaction,
            presumption: participation.presumption,
            participants: participation.participants.clone(),
            redo: redo.clone(),
        }));
        participation.state = State::Prepared(InDoubtState {
            redo,
            record: oldest_record,
            since: self.now,
            ..InDoubtState::default()
        });
        self.participant.in_doubt.insert(transaction);
        self.schedule_first_inquiry(transaction, effects);
        let coordinator = transaction.coordinator;
        if planted!(self.config, VoteBeforeDisk) && coordinator != self.config.node() {
            let (vote, boot) = (Ballot::Yes, self.boot);
            let message = Message::Vote { transaction, vote, boot };
            return effects.send_early(coordinator, message, Early::QuorumHolds);
        }
        self.send_vote(transaction, Ballot::Yes, effects);
    }
}

// Second phase.
impl TwoPhase {
    pub(crate) fn on_decision(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        presumption: Presumption,
        effects: &mut Effects<Self>,
    ) {
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return self.on_decision_for_unknown_transaction(
                transaction,
                outcome,
                presumption,
                effects,
            );
        };
        if outcome == Outcome::Abort
            && let State::Aborted { is_applied } = &mut participation.state
            && self.participant.unconfirmed_aborts.remove(&transaction)
        {
            // An acknowledgement asserts that the resource holds nothing of the transaction, so
            // have the resource confirm the abort first.
            *is_applied = false;
            return effects.emit(Event::Abort { transaction });
        }
        match (&participation.state, outcome) {
            (State::Prepared(_), Outcome::Commit) => self.commit(transaction, effects),
            (State::Prepared(_) | State::Working { one_phase: false }, Outcome::Abort) => {
                self.abort(transaction, effects);
            }
            (State::Heuristic { .. }, actual_outcome) => {
                self.learn_actual_outcome(transaction, actual_outcome, effects)
            }
            // These votes exist only in memory. Log the abort if the coordinator waits for an
            // acknowledgement.
            (State::VotedNo { .. } | State::ReadOnly, Outcome::Abort) => {
                participation.state = State::Aborted { is_applied: true };
                self.record_abort(transaction, presumption, effects);
            }
            (State::Committed { is_applied, .. }, Outcome::Commit)
            | (State::Aborted { is_applied }, Outcome::Abort) => {
                if *is_applied {
                    self.acknowledge(transaction, outcome, presumption, effects);
                }
            }
            (State::ReadOnly, Outcome::Commit) => {
                self.acknowledge(transaction, outcome, presumption, effects);
            }
            // No correct coordinator sends this.
            (State::Working { .. } | State::VotedNo { .. }, _)
            | (State::Committed { .. } | State::Aborted { .. }, _) => {
                self.counters.refused.reversed_outcomes += 1;
            }
        }
    }

    /// Handles a decision on a transaction for which this participant has no state.
    fn on_decision_for_unknown_transaction(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        presumption: Presumption,
        effects: &mut Effects<Self>,
    ) {
        if outcome == Outcome::Commit || self.is_forgotten_by_coordinator(transaction) {
            // The commit was already applied and forgotten, or the transaction is so old that no
            // `Prepare` for it will be accepted.
            return self.acknowledge(transaction, outcome, presumption, effects);
        }
        if planted!(self.config, LatePrepare) {
            return self.acknowledge(transaction, outcome, presumption, effects);
        }
        // A full participant still accepts the abort of each coordinator's oldest transaction.
        // Until that is acknowledged, the coordinator's `oldest_live` cannot advance and this node
        // can discard nothing newer, so both would wait forever.
        let oldest_live = self.participant.oldest_live.get(&transaction.coordinator);
        if oldest_live != Some(&transaction) && self.is_full_for(transaction.coordinator) {
            // The coordinator will resend the decision.
            return;
        }
        // An earlier incarnation may have prepared the transaction. Its records may have been
        // released since, and the resource may hold a heuristic commit.
        let must_ask_resource = presumption.acknowledges(Outcome::Abort) && self.boot > Boot(1);
        let participation = ParticipantTransaction {
            presumption,
            participants: Vec::new(),
            state: State::Aborted { is_applied: !must_ask_resource },
        };
        self.participant.parts.insert(transaction, participation);
        if !must_ask_resource {
            return self.record_abort(transaction, presumption, effects);
        }
        effects.persist(Record::Aborted { transaction });
        effects.emit(Event::Abort { transaction });
    }

    /// Ensures that a transaction that is not prepared here never will be. The record is forced
    /// before the acknowledgement. Otherwise, under presumed commit, this node could vote yes on a
    /// late `Prepare`, inquire, and be told that the transaction committed.
    fn record_abort(
        &mut self,
        transaction: Transaction,
        presumption: Presumption,
        effects: &mut Effects<Self>,
    ) {
        if presumption.acknowledges(Outcome::Abort) {
            effects.persist(Record::Aborted { transaction });
            self.acknowledge(transaction, Outcome::Abort, presumption, effects);
        }
    }

    pub(crate) fn acknowledge(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        presumption: Presumption,
        effects: &mut Effects<Self>,
    ) {
        if presumption.acknowledges(outcome) {
            let message = Message::Acknowledge { transaction };
            self.send_or_queue_local(transaction.coordinator, message, effects);
        }
    }

    fn commit(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let State::Prepared(in_doubt_state) = &mut participation.state else {
            return;
        };
        let (redo, oldest_record) =
            (core::mem::take(&mut in_doubt_state.redo), in_doubt_state.record);
        let commit_order = next_commit_order(&mut self.participant.commit_count);
        participation.state = State::Committed {
            order: commit_order,
            one_phase: false,
            is_applied: false,
            decision_record: OldestRecord::NONE,
        };
        self.participant.in_doubt.remove(&transaction);
        let must_force = participation.presumption.acknowledges(Outcome::Commit);
        let record = Record::Committed { transaction, order: commit_order, redo: None };
        match must_force {
            true => effects.persist(record),
            // If the record is lost, this participant inquires again.
            false => effects.persist_lazily(record),
        };
        effects.cancel_timer(Timer::Outcome(transaction));
        self.apply_commit(transaction, commit_order, redo, oldest_record, effects);
    }

    pub(crate) fn apply_commit(
        &mut self,
        transaction: Transaction,
        commit_order: u64,
        redo: Bytes,
        oldest_record: OldestRecord,
        effects: &mut Effects<Self>,
    ) {
        if is_read_only(&redo) {
            return self.on_done(transaction, Kept::Resource, effects);
        }
        let redo_entry = RedoEntry {
            transaction,
            redo: redo.clone(),
            is_applied: false,
            is_contradicted: false,
            record: oldest_record,
        };
        self.participant.redo.insert(commit_order, redo_entry);
        effects.emit(Event::Commit { transaction, redo });
    }

    pub(crate) fn abort(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let (was_prepared, was_read_only) = match &participation.state {
            State::Prepared(in_doubt_state) => (true, is_read_only(&in_doubt_state.redo)),
            _ => (false, false),
        };
        assert!(
            was_prepared || matches!(participation.state, State::Working { .. }),
            "a decision never changes: {transaction:?}"
        );
        participation.state = State::Aborted { is_applied: false };
        self.participant.in_doubt.remove(&transaction);
        let record = Record::Aborted { transaction };
        // After the acknowledgement, the coordinator forgets the abort, so the record must be
        // durable. Under presumed abort, an inquiry replaces a lost record [Mohan86].
        if participation.presumption.acknowledges(Outcome::Abort) {
            effects.persist(record);
        } else if was_prepared {
            effects.persist_lazily(record);
        }
        effects.cancel_timer(Timer::Outcome(transaction));
        if was_read_only {
            return self.on_done(transaction, Kept::Resource, effects);
        }
        effects.emit(Event::Abort { transaction });
    }

    /// Handles the resource's confirmation that it has applied an outcome.
    pub(crate) fn on_done(
        &mut self,
        transaction: Transaction,
        durability: Kept,
        effects: &mut Effects<Self>,
    ) {
        self.participant.unconfirmed_aborts.remove(&transaction);
        let participation = self.participant.parts.get(&transaction);
        let commit_order = match participation.map(|participation| &participation.state) {
            Some(
                State::Committed { order: commit_order, .. }
                | State::Heuristic { order: commit_order, .. },
            ) => Some(*commit_order),
            _ => self.participant.heuristic_commits.get(&transaction).copied(),
        };
        if let Some(commit_order) = commit_order {
            self.participant.mark_redo_applied(commit_order, durability);
        }
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let presumption = participation.presumption;
        match &mut participation.state {
            State::Committed { is_applied, one_phase: false, .. } => {
                *is_applied = true;
                self.acknowledge(transaction, Outcome::Commit, presumption, effects);
            }
            State::Committed { is_applied, .. } => {
                *is_applied = true;
                self.send_one_phase_outcome(transaction, Outcome::Commit, Bytes::new(), effects);
            }
            State::Aborted { is_applied } => {
                *is_applied = true;
                self.acknowledge(transaction, Outcome::Abort, presumption, effects);
            }
            // The resource applied a heuristic decision, which no node waits for.
            State::Heuristic { .. } => {}
            State::Working { .. }
            | State::VotedNo { .. }
            | State::ReadOnly
            | State::Prepared(_) => {}
        }
        self.forget_if_obsolete(transaction);
    }
}

impl ParticipantTransaction {
    /// The vote to repeat for a duplicate `Prepare`, or `None` if there is none yet.
    fn vote_to_repeat(&self) -> Option<Ballot> {
        match &self.state {
            State::Working { .. } | State::Committed { one_phase: true, .. } => None,
            State::VotedNo { reason } => Some(Ballot::No(reason.clone())),
            State::Aborted { .. } => Some(Ballot::No(Bytes::from_static(b"aborted"))),
            State::ReadOnly => Some(Ballot::ReadOnly),
            State::Prepared(_) | State::Heuristic { .. } | State::Committed { .. } => {
                Some(Ballot::Yes)
            }
        }
    }
}

/// Allocates the next commit order number.
pub(crate) const fn next_commit_order(commit_count: &mut u64) -> u64 {
    *commit_count += 1;
    *commit_count
}

impl Participant {
    /// Marks the transaction's heuristic commit, if any, as wrong.
    pub(crate) fn mark_heuristic_commit_wrong(&mut self, transaction: Transaction) {
        let commit_order = self.heuristic_commits.get(&transaction);
        if let Some(redo_entry) =
            commit_order.and_then(|commit_order| self.redo.get_mut(*commit_order))
        {
            redo_entry.is_contradicted = true;
        }
    }

    pub(crate) fn was_aborted_heuristically(&self, transaction: Transaction) -> bool {
        let damage = self.damage.get(&transaction);
        let heuristic_outcome =
            match self.parts.get(&transaction).map(|participation| &participation.state) {
                Some(State::Heuristic { outcome, .. }) => Some(*outcome),
                _ => damage.map(|(heuristic_outcome, ..)| *heuristic_outcome),
            };
        heuristic_outcome == Some(Outcome::Abort)
            || self.acknowledged_heuristic_aborts.contains(&transaction)
    }

    /// Clears the damage that an operator has acknowledged. Returns whether there was any.
    pub(crate) fn acknowledge_damage(&mut self, transaction: Transaction) -> bool {
        let damage = self.damage.remove(&transaction);
        // A transaction without a part is aborted anyway if the resource still holds it.
        if matches!(damage, Some((Outcome::Abort, ..))) && self.parts.contains_key(&transaction) {
            self.acknowledged_heuristic_aborts.insert(transaction);
        }
        damage.is_some()
    }

    fn mark_redo_applied(&mut self, commit_order: u64, durability: Kept) {
        match durability {
            Kept::Resource => {
                if let Some(redo_entry) = self.redo.remove(commit_order) {
                    self.heuristic_commits.remove(&redo_entry.transaction);
                }
            }
            Kept::Log => {
                if let Some(redo_entry) = self.redo.get_mut(commit_order) {
                    redo_entry.is_applied = true;
                }
            }
        }
    }
}
