//! Recovery: replays the log, then resumes unfinished transactions at startup.

use crate::{
    Message, Presumption, Record, TwoPhase,
    coordinator::{LiveTransaction, Phase},
    extensions::garbage::OldestRecord,
    flow::resend::Wait,
    participant_state::{InDoubtState, Participant, ParticipantTransaction, RedoEntry, State},
    record::is_read_only,
};
use alloc::vec::Vec;
use consensus_core::{
    Boot, Effects, IgnoredInEq, Lsn, NodeId,
    contract::atomic_commit::{AbortReason, Event, Outcome, Transaction},
};

// Replay.
impl TwoPhase {
    pub(crate) fn replay(&mut self, lsn: Lsn, record: Record) {
        match record {
            Record::Collecting { transaction, participants } => {
                // `Collecting` means abort unless a commit record follows.
                let (presumption, outcome) = (Presumption::Commit, Outcome::Abort);
                self.replay_decision(lsn, transaction, presumption, outcome, participants);
            }
            Record::Decided { transaction, outcome, presumption, participants } => {
                self.replay_decision(lsn, transaction, presumption, outcome, participants)
            }
            Record::End { transaction } => {
                self.coordinator.live.remove(&transaction);
            }
            Record::Prepared { transaction, presumption, participants, redo } => {
                self.replay_prepared(lsn, transaction, presumption, participants, redo)
            }
            Record::Committed { transaction, order, redo } => {
                self.replay_committed(lsn, transaction, order, redo)
            }
            Record::Aborted { transaction } => {
                let participation = self.participation_or_insert(transaction);
                let previous_state = core::mem::replace(
                    &mut participation.state,
                    State::Aborted { is_applied: true },
                );
                // A read-only resource is not told the outcome.
                if !matches!(previous_state, State::Prepared(in_doubt_state) if is_read_only(&in_doubt_state.redo))
                {
                    self.participant.unconfirmed_aborts.insert(transaction);
                }
                self.participant.mark_heuristic_commit_wrong(transaction);
                let aborts = &mut self.participant.unilateral_aborts;
                aborts.insert(transaction, OldestRecord::new(lsn));
            }
            Record::ByHand { transaction, outcome, order } => {
                self.replay_heuristic(transaction, outcome, order)
            }
            Record::Damage { transaction, by_hand: heuristic_outcome, truth: actual_outcome } => {
                self.participation_or_insert(transaction).state = match actual_outcome {
                    Outcome::Commit => State::Committed {
                        order: 0,
                        one_phase: false,
                        is_applied: true,
                        decision_record: OldestRecord::NONE,
                    },
                    Outcome::Abort => State::Aborted { is_applied: true },
                };
                if actual_outcome == Outcome::Abort {
                    self.participant.mark_heuristic_commit_wrong(transaction);
                }
                self.participant.unconfirmed_aborts.remove(&transaction);
                let damage = (heuristic_outcome, actual_outcome, OldestRecord::new(lsn));
                self.participant.damage.insert(transaction, damage);
            }
            Record::Seen { transaction } => {
                self.participant.acknowledge_damage(transaction);
            }
            Record::Checkpoint { state, open: mut open_commits } => {
                let participant = &mut self.participant;
                let redo_log = &mut participant.redo;
                open_commits.sort_unstable();
                redo_log.retain(|_, redo_entry| {
                    open_commits.binary_search(&redo_entry.transaction).is_ok()
                });
                let heuristic_commits = &mut participant.heuristic_commits;
                heuristic_commits.retain(|_, order| redo_log.contains_key(order));
                self.participant.checkpoint = Some((state, OldestRecord::new(lsn)));
            }
        }
    }

    fn replay_decision(
        &mut self,
        lsn: Lsn,
        transaction: Transaction,
        presumption: Presumption,
        outcome: Outcome,
        participants: Vec<NodeId>,
    ) {
        if participants.is_empty() {
            // The presumption is the correct response to any participant that may still inquire.
            self.coordinator.live.remove(&transaction);
            return;
        }
        let mut oldest_record = OldestRecord::new(lsn);
        if let Some(live_transaction) = self.coordinator.live.get(&transaction) {
            oldest_record = live_transaction.oldest_record;
        }
        let live_transaction = LiveTransaction {
            presumption,
            phase: Phase::Decided {
                outcome,
                reason: match outcome {
                    Outcome::Commit => AbortReason::None,
                    Outcome::Abort => AbortReason::Recovery,
                },
                unacknowledged: participants.into_iter().collect(),
            },
            token: None,
            inquiries: Vec::new(),
            retransmission_rounds: 0,
            wait: IgnoredInEq(Wait::new(*self.now, transaction)),
            oldest_record,
            decided_or_begun_at: IgnoredInEq::default(),
        };
        self.coordinator.live.insert(transaction, live_transaction);
    }

    fn participation_or_insert(&mut self, transaction: Transaction) -> &mut ParticipantTransaction {
        let presumption = self.config.options().presumption;
        let parts = &mut self.participant.parts;
        parts.get_or_insert_with(transaction, || ParticipantTransaction {
            presumption,
            participants: Vec::new(),
            state: State::Aborted { is_applied: true },
        })
    }

    fn replay_prepared(
        &mut self,
        lsn: Lsn,
        transaction: Transaction,
        presumption: Presumption,
        participants: Vec<(NodeId, Boot)>,
        redo: bytes::Bytes,
    ) {
        // A rewritten record may come after the outcome of its transaction.
        if self.participant.parts.contains_key(&transaction) {
            return;
        }
        let in_doubt_state =
            InDoubtState { redo, record: OldestRecord::new(lsn), ..InDoubtState::default() };
        let participation = ParticipantTransaction {
            presumption,
            participants,
            state: State::Prepared(in_doubt_state),
        };
        self.participant.parts.insert(transaction, participation);
    }

    fn replay_committed(
        &mut self,
        lsn: Lsn,
        transaction: Transaction,
        order: u64,
        redo: Option<bytes::Bytes>,
    ) {
        self.participant.commit_count = self.participant.commit_count.max(order);
        let is_rewritten = redo.is_some();
        let state =
            self.participant.parts.get(&transaction).map(|participation| &participation.state);
        // A preceding abort record is the actual outcome of a heuristic commit.
        let is_contradicted = matches!(state, Some(State::Aborted { .. }));
        if is_contradicted {
            // The damage was already reported and acknowledged.
            self.participant.unconfirmed_aborts.remove(&transaction);
        }
        let (prepared_work, is_one_phase) = match state {
            Some(State::Prepared(in_doubt_state)) => {
                (Some((in_doubt_state.redo.clone(), in_doubt_state.record)), false)
            }
            Some(State::Heuristic { .. }) => (None, false),
            // Without a `Prepared` record in the remaining log, treat it as a one-phase decision.
            _ => (redo.map(|redo| (redo, OldestRecord::new(lsn))), true),
        };
        if !is_contradicted && !self.participant.damage.contains_key(&transaction) {
            self.participation_or_insert(transaction).state = State::Committed {
                order,
                one_phase: is_one_phase,
                is_applied: true,
                decision_record: OldestRecord::new(lsn),
            };
        }
        if let Some((redo, oldest_record)) = prepared_work
            && !is_read_only(&redo)
        {
            let redo_entry = RedoEntry {
                transaction,
                redo,
                is_applied: false,
                is_contradicted,
                record: oldest_record,
            };
            if !self.participant.redo.contains_key(&order) {
                self.participant.redo.insert(order, redo_entry);
            }
            if is_rewritten {
                // A rewritten record may be the last trace of a heuristic commit. If that commit
                // was wrong, an abort record precedes it.
                self.participant.heuristic_commits.insert(transaction, order);
            }
        }
    }

    fn replay_heuristic(&mut self, transaction: Transaction, outcome: Outcome, order: u64) {
        self.participant.commit_count = self.participant.commit_count.max(order);
        let Some(participation) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let State::Prepared(in_doubt_state) = &mut participation.state else {
            return;
        };
        let in_doubt_state = core::mem::take(in_doubt_state);
        // Order 0 means that the resource already holds the commit.
        if outcome == Outcome::Commit && order > 0 {
            let redo_entry = RedoEntry {
                transaction,
                redo: in_doubt_state.redo.clone(),
                is_applied: false,
                is_contradicted: false,
                record: in_doubt_state.record,
            };
            self.participant.redo.insert(order, redo_entry);
            self.participant.heuristic_commits.insert(transaction, order);
        }
        participation.state = State::Heuristic { outcome, order, in_doubt_state };
    }
}

// Startup.
impl TwoPhase {
    pub(crate) fn start(&mut self, effects: &mut Effects<Self>) {
        self.rebuild_resource(effects);
        self.repeat_aborts(effects);
        self.resume_in_doubt(effects);
        self.resume_decisions(effects);
        self.announce_boot(effects);
        for (transaction, (heuristic_outcome, actual_outcome, _)) in &self.participant.damage {
            effects.emit(Event::Damage {
                transaction: *transaction,
                by_hand: *heuristic_outcome,
                truth: *actual_outcome,
            });
        }
    }

    /// Sends the resource its last checkpoint, then the commits that the checkpoint does not
    /// include, in order.
    fn rebuild_resource(&mut self, effects: &mut Effects<Self>) {
        if let Some((state, _)) = &self.participant.checkpoint {
            let state = state.clone();
            effects.emit(Event::Restore { state });
        }
        for redo_entry in self.participant.redo.values() {
            effects.emit(Event::Commit {
                transaction: redo_entry.transaction,
                redo: redo_entry.redo.clone(),
            });
            // Keep the transaction until the resource has applied it, because it may have to be
            // sent again.
            if let Some(participation) = self.participant.parts.get_mut(&redo_entry.transaction)
                && let State::Committed { is_applied, .. } = &mut participation.state
            {
                *is_applied = false;
            }
        }
    }

    /// Repeats to the resource the aborts that no coordinator will resend. The resource may not
    /// have applied them, or may hold a heuristic commit instead.
    fn repeat_aborts(&mut self, effects: &mut Effects<Self>) {
        let Participant { parts, heuristic_commits, unconfirmed_aborts, .. } =
            &mut self.participant;
        unconfirmed_aborts.retain(|transaction| {
            let Some(participation) = parts.get_mut(transaction) else {
                return false;
            };
            if participation.presumption.acknowledges(Outcome::Abort) {
                // The resource is asked when the coordinator resends its decision.
                return true;
            }
            // Skip heuristic commits made through this protocol, which are tracked as damage.
            if let State::Aborted { is_applied } = &mut participation.state
                && !heuristic_commits.contains_key(transaction)
            {
                *is_applied = false;
                effects.emit(Event::Abort { transaction: *transaction });
            }
            false
        });
    }

    /// Restores the locks of in-doubt transactions before any request is served, then inquires.
    fn resume_in_doubt(&mut self, effects: &mut Effects<Self>) {
        let in_doubt_transactions: Vec<_> = self.participant.in_doubt.iter().copied().collect();
        for transaction in &in_doubt_transactions {
            let participation = self.participant.parts.get(transaction);
            if let Some(State::Prepared(in_doubt_state)) =
                participation.map(|participation| &participation.state)
                && !is_read_only(&in_doubt_state.redo)
            {
                effects.emit(Event::Recovered {
                    transaction: *transaction,
                    redo: in_doubt_state.redo.clone(),
                });
            }
        }
        for transaction in in_doubt_transactions {
            self.inquire(transaction, false, effects);
            self.schedule_inquiry(transaction, 0, effects);
        }
    }

    /// Resends the decisions that a participant may not have received.
    fn resume_decisions(&mut self, effects: &mut Effects<Self>) {
        let live_transactions: Vec<_> = self.coordinator.live.keys().copied().collect();
        for transaction in live_transactions {
            self.send_decision(transaction, None, effects);
            self.set_ack_timer(transaction, 0, effects);
        }
    }

    /// Announces this incarnation to the coordinators, which send `Prepare` only to known
    /// incarnations. A coordinator announces itself to all nodes, so that in-doubt participants
    /// inquire immediately.
    fn announce_boot(&mut self, effects: &mut Effects<Self>) {
        let boot = self.boot;
        let coordinator = self.config.options().coordinator;
        let (members, own_id) = (self.config.members().clone(), self.config.node());
        for node in members.others(own_id) {
            if coordinator.is_none_or(|coordinator| coordinator == node || coordinator == own_id) {
                effects.send(node, Message::Hello { boot });
            }
        }
    }
}
