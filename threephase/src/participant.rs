//! The participant: votes, acknowledges pre-commits, and applies the outcome.

use crate::{
    Epoch, Message, Record, ThreePhase, Timer,
    config::{backoff, first},
    coordinator::reason_of_participants,
    garbage::OldestRecord,
    parts::{Effect, Part, Participant, State},
    record::{is_read_only, own, read_only},
};
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, Early, Effects, Lsn, NodeId,
    contract::atomic_commit::{Event, Kept, Outcome, Transaction, Vote},
};

// First phase.
impl ThreePhase {
    pub(crate) fn on_can_commit(
        &mut self,
        transaction: Transaction,
        work: Bytes,
        participants: Vec<(NodeId, Boot)>,
        effects: &mut Effects<Self>,
    ) {
        for (node, _) in &participants {
            // The coordinator has heard from this node, so it may be back. This is only a hint, as
            // the node may still be unreachable from here, but two participants may exchange no
            // other messages.
            if self.unreachable.contains(node) {
                self.reset_election_backoff(*node, effects);
            }
        }
        if let Some(part) = self.participant.parts.get(&transaction) {
            return match part.outcome() {
                Some(outcome) => {
                    self.send_outcome(transaction.coordinator, transaction, outcome, effects)
                }
                None if part.is_in_doubt() => self.vote(transaction, true, b"", effects),
                None => {}
            };
        }
        let me = self.config.node();
        let Some((_, boot)) = participants.iter().find(|(node, _)| *node == me) else {
            self.counters.refused.foreign_transactions += 1;
            return;
        };
        if self.is_past(transaction) {
            return;
        }
        if *boot != self.boot {
            // This incarnation has no record of a yes vote and will never write one. Also announce
            // it, or the coordinator would keep addressing the older incarnation.
            let boot = self.boot;
            effects.send(transaction.coordinator, Message::Hello { boot });
            return self.vote(transaction, false, b"restarted", effects);
        }
        // The abort may have overtaken this request and been dropped for lack of room. A yes vote
        // would then wait forever, because the other nodes have forgotten the transaction.
        let unremembered = self.participant.unremembered.get(&transaction.coordinator);
        let is_late = unremembered.is_some_and(|newest| transaction <= *newest);
        if is_late || self.participant.parts.len() >= self.config.options().parts_max {
            return self.vote(transaction, false, b"busy", effects);
        }
        let part = Part::new(transaction, participants, State::Working);
        self.participant.parts.insert(transaction, part);
        self.wait_for_outcome(transaction, effects);
        // The request to the resource depends on no record and does not bind this node.
        let justification = Early::Authority(Lsn::ZERO);
        effects.emit_early(Event::Prepare { transaction, work }, justification);
    }

    fn vote(
        &mut self,
        transaction: Transaction,
        yes: bool,
        reason: &'static [u8],
        effects: &mut Effects<Self>,
    ) {
        let message = Message::Vote {
            transaction,
            yes,
            reason: Bytes::from_static(reason),
        };
        self.post(transaction.coordinator, message, effects);
    }

    pub(crate) fn on_resource_votes(
        &mut self,
        transaction: Transaction,
        vote: Vote,
        effects: &mut Effects<Self>,
    ) {
        let part = self.participant.parts.get_mut(&transaction);
        let Some(part) = part.filter(|part| part.state == State::Working) else {
            // The transaction was aborted in the meantime, or no vote was requested.
            return;
        };
        let redo = match vote {
            Vote::Yes { redo } => own(redo),
            // A read-only participant goes through all phases, but its resource does not.
            Vote::ReadOnly => read_only(),
            Vote::No { reason } => {
                // A no vote needs no record, because the absence of a `Voted` record is never taken
                // as yes.
                part.state = State::Aborted { done: true };
                let message = Message::Vote {
                    transaction,
                    yes: false,
                    reason,
                };
                return self.post(transaction.coordinator, message, effects);
            }
        };
        part.redo = redo.clone();
        part.state = State::Wait;
        part.since = self.now;
        self.participant.in_doubt.insert(transaction);
        let oldest = self.participant.oldest_live.get(&transaction.coordinator);
        part.record = OldestRecord::new(effects.persist(Record::Voted {
            transaction,
            participants: part.participants.clone(),
            redo,
            oldest_live: oldest.copied().unwrap_or(transaction),
        }));
        self.wait_for_outcome(transaction, effects);
        if planted!(self.config, VoteBeforeDisk) && transaction.coordinator != self.config.node() {
            let message = Message::Vote {
                transaction,
                yes: true,
                reason: Bytes::new(),
            };
            return effects.send_early(transaction.coordinator, message, Early::QuorumHolds);
        }
        self.vote(transaction, true, b"", effects);
    }
}

// Second phase.
impl ThreePhase {
    /// Handles a pre-commit or pre-abort of round `epoch`.
    pub(crate) fn on_attempt(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        epoch: Epoch,
        outcome: Outcome,
        effects: &mut Effects<Self>,
    ) {
        let Some(part) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        if let Some(outcome) = part.outcome() {
            return self.send_outcome(from, transaction, outcome, effects);
        }
        if !part.is_in_doubt() || epoch.node != from {
            self.counters.refused.foreign_transactions += 1;
            return;
        }
        if epoch < part.elected {
            let elected = part.elected;
            let message = Message::Refuse {
                transaction,
                elected,
            };
            return self.post(from, message, effects);
        }
        let target = match outcome {
            Outcome::Commit => State::PreCommitted,
            Outcome::Abort => State::PreAborted,
        };
        if part.attempt != epoch {
            effects.persist(Record::Attempted {
                transaction,
                epoch,
                outcome,
            });
            (part.elected, part.attempt, part.state) = (epoch, epoch, target);
            part.election = None;
            self.wait_for_outcome(transaction, effects);
        }
        let message = Message::Attempted { transaction, epoch };
        if planted!(self.config, UnloggedPreCommit) && from != self.config.node() {
            return effects.send_early(from, message, Early::QuorumHolds);
        }
        self.post(from, message, effects);
    }

    pub(crate) fn on_attempted(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        epoch: Epoch,
        effects: &mut Effects<Self>,
    ) {
        if epoch == first(transaction) {
            self.on_ready(from, transaction, effects);
        } else {
            self.on_attempt_acknowledged(from, transaction, epoch, effects);
        }
    }
}

// Third phase.
impl ThreePhase {
    /// Handles the outcome, which may come from any node that knows it.
    pub(crate) fn on_decision(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        effects: &mut Effects<Self>,
    ) {
        self.adopt(transaction, outcome, effects);
        let Some(part) = self.participant.parts.get(&transaction) else {
            // An abort may overtake `CanCommit`, so remember it, except at the coordinator, which
            // has already sent that request. A full participant does not, or it would grow with
            // every transaction that it rejects.
            let has_room = self.participant.parts.len() < self.config.options().parts_max;
            let is_open = outcome == Outcome::Abort
                && transaction.coordinator != self.config.node()
                && !self.is_past(transaction);
            // The resource may have prepared the transaction in an earlier incarnation that crashed
            // before logging its vote, and may hold a heuristic commit by now.
            let must_inquire = is_open && self.boot > Boot(1);
            if is_open && has_room {
                let state = State::Aborted {
                    done: !must_inquire,
                };
                let part = Part::new(transaction, Vec::new(), state);
                self.participant.parts.insert(transaction, part);
                self.wait_for_outcome(transaction, effects);
            } else if outcome == Outcome::Abort && !has_room {
                let unremembered = &mut self.participant.unremembered;
                let newest = unremembered
                    .entry(transaction.coordinator)
                    .or_insert(transaction);
                *newest = transaction.max(*newest);
            }
            if must_inquire {
                return effects.emit(Event::Abort { transaction });
            }
            // A commit without any state here was already applied and forgotten.
            return self.acknowledge(transaction, effects);
        };
        match (part.state, outcome) {
            (State::Wait, Outcome::Commit) => {
                // Skipping the pre-commit is safe, because a decision is final: its sender knew
                // that all had voted yes.
                self.counters.skipped += 1;
                self.apply_outcome(transaction, outcome, effects);
            }
            (State::PreCommitted | State::PreAborted, Outcome::Commit)
            | (
                State::Working | State::Wait | State::PreCommitted | State::PreAborted,
                Outcome::Abort,
            ) => self.apply_outcome(transaction, outcome, effects),
            (State::Committed { done, .. }, Outcome::Commit)
            | (State::Aborted { done }, Outcome::Abort) => {
                if done {
                    self.acknowledge(transaction, effects);
                }
            }
            // No correct node decides to commit without this participant's vote, or against an
            // earlier decision.
            (State::Working | State::Aborted { .. }, Outcome::Commit)
            | (State::Committed { .. }, Outcome::Abort) => {
                self.counters.refused.reversed_outcomes += 1;
            }
        }
    }

    /// If this node coordinates the transaction, adopts a decision that other nodes made.
    fn adopt(&mut self, transaction: Transaction, outcome: Outcome, effects: &mut Effects<Self>) {
        use crate::coordinator::Phase;
        let live = self.coordinator.live.get(&transaction);
        match live.map(|live| &live.phase) {
            Some(Phase::Collecting { .. } | Phase::PreCommitting { .. }) => {
                let reason = reason_of_participants(outcome);
                self.decide(transaction, outcome, reason, effects);
            }
            Some(Phase::Greeting { .. } | Phase::Decided { .. }) | None => {}
        }
    }

    /// Makes `outcome` final on this node: logs it if this node voted yes, and passes it to the
    /// resource.
    pub(crate) fn apply_outcome(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        effects: &mut Effects<Self>,
    ) {
        let Some(part) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let (voted, redo) = (part.is_in_doubt(), core::mem::take(&mut part.redo));
        let inquiries = core::mem::take(&mut part.inquiries);
        self.participant.in_doubt.remove(&transaction);
        part.election = None;
        part.rounds = 0;
        let order = match outcome {
            Outcome::Commit => self.participant.commits + 1,
            Outcome::Abort => 0,
        };
        part.state = match outcome {
            Outcome::Commit => State::Committed { order, done: false },
            Outcome::Abort => State::Aborted { done: false },
        };
        if voted {
            effects.persist(Record::Decided {
                transaction,
                outcome,
                order,
            });
        }
        for token in inquiries {
            effects.emit(Event::Ended {
                token,
                transaction,
                outcome,
                reason: reason_of_participants(outcome),
            });
        }
        effects.cancel_timer(Timer::Election(transaction));
        if outcome == Outcome::Commit {
            self.participant.commits = order;
        }
        if is_read_only(&redo) {
            self.wait_for_outcome(transaction, effects);
            return self.on_done(transaction, Kept::Resource, effects);
        }
        match outcome {
            Outcome::Commit => {
                let effect = Effect {
                    transaction,
                    redo: redo.clone(),
                    done: false,
                    record: part.record,
                };
                self.participant.redo.insert(order, effect);
                effects.emit(Event::Commit { transaction, redo });
            }
            Outcome::Abort => effects.emit(Event::Abort { transaction }),
        }
        self.wait_for_outcome(transaction, effects);
    }

    pub(crate) fn send_outcome(
        &mut self,
        to: NodeId,
        transaction: Transaction,
        outcome: Outcome,
        effects: &mut Effects<Self>,
    ) {
        self.post(to, Message::decision(transaction, outcome), effects);
    }

    fn acknowledge(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let message = Message::Acknowledge { transaction };
        self.post(transaction.coordinator, message, effects);
    }

    /// Handles the resource's confirmation that it has applied an outcome.
    pub(crate) fn on_done(
        &mut self,
        transaction: Transaction,
        durability: Kept,
        effects: &mut Effects<Self>,
    ) {
        let part = self.participant.parts.get_mut(&transaction);
        let order = match part.map(|part| &mut part.state) {
            Some(State::Committed { order, done }) => {
                *done = true;
                Some(*order)
            }
            Some(State::Aborted { done }) => {
                *done = true;
                None
            }
            Some(State::Working | State::Wait | State::PreCommitted | State::PreAborted) => return,
            // The transaction is finished everywhere, and was replayed only to rebuild the
            // resource.
            None => {
                let mut redo = self.participant.redo.iter();
                let entry = redo.find(|(_, effect)| effect.transaction == transaction);
                entry.map(|(order, _)| *order)
            }
        };
        if let Some(order) = order {
            self.participant.effect_done(order, durability);
        }
        self.acknowledge(transaction, effects);
        self.drop_past(transaction, effects);
    }

    /// Reconciles the transactions that the resource holds as prepared. Those without a yes vote
    /// from this participant are aborted, committed ones are committed again, and the rest wait for
    /// their outcome.
    pub(crate) fn on_found_prepared(
        &self,
        transactions: Vec<Transaction>,
        effects: &mut Effects<Self>,
    ) {
        for transaction in transactions {
            let part = self.participant.parts.get(&transaction);
            let mut redo = self.participant.redo.values();
            let committed = redo.find(|effect| effect.transaction == transaction);
            match (part.map(|part| part.state), committed) {
                (_, Some(effect)) => {
                    let redo = effect.redo.clone();
                    effects.emit(Event::Commit { transaction, redo });
                }
                (None | Some(State::Aborted { .. }), None) => {
                    effects.emit(Event::Abort { transaction });
                }
                // A checkpoint covers the commit, but the resource lost it because a lagging
                // standby took over.
                (Some(State::Committed { .. }), None) => {
                    let redo = Bytes::new();
                    effects.emit(Event::Commit { transaction, redo });
                }
                // The transaction is being prepared or is in doubt.
                (
                    Some(State::Working | State::Wait | State::PreCommitted | State::PreAborted),
                    None,
                ) => {}
            }
        }
    }
}

impl Participant {
    fn effect_done(&mut self, order: u64, durability: Kept) {
        match durability {
            Kept::Resource => {
                self.redo.remove(&order);
            }
            Kept::Log => {
                if let Some(effect) = self.redo.get_mut(&order) {
                    effect.done = true;
                }
            }
        }
    }
}

// Timeouts.
impl ThreePhase {
    /// Sets the participant's timer for the next expected step. Timeouts are staggered by node ID,
    /// lowest first, so that elections do not collide. All of them leave a live coordinator enough
    /// time to act first.
    pub(crate) fn wait_for_outcome(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let Some(part) = self.participant.parts.get(&transaction) else {
            return;
        };
        let (me, options) = (self.config.node(), self.config.options());
        let before = part.participants.iter().filter(|(node, _)| *node < me);
        let rank = before.count() as u32;
        let base = match part.state {
            State::Working | State::Wait if !part.recovered => options
                .votes
                .saturating_add(options.bound.saturating_mul(4)),
            State::Committed { .. } | State::Aborted { .. } => options.bound.saturating_mul(30),
            _ => options.bound.saturating_mul(4),
        };
        let after = base.saturating_add(options.bound.saturating_mul(rank));
        let after = backoff(after, part.rounds.saturating_sub(1));
        effects.set_timer(Timer::Participant(transaction), after);
    }

    /// Resets the election backoff of each in-doubt transaction that involves `node`, which is
    /// back. Elections that failed without that node have become infrequent, and wait a long time
    /// for its report.
    pub(crate) fn reset_election_backoff(&mut self, node: NodeId, effects: &mut Effects<Self>) {
        let in_doubt: Vec<Transaction> = self.participant.in_doubt.iter().copied().collect();
        for transaction in in_doubt {
            let Some(part) = self.participant.parts.get_mut(&transaction) else {
                continue;
            };
            let is_named = part
                .participants
                .iter()
                .any(|(participant, _)| *participant == node);
            // After a single timeout, the backoff has not grown yet.
            if part.rounds > 1 && (is_named || transaction.coordinator == node) {
                part.rounds = 0;
                self.wait_for_outcome(transaction, effects);
            }
        }
    }

    pub(crate) fn on_participant_late(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let Some(part) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        part.rounds = part.rounds.saturating_add(1);
        match part.state {
            // The participant has not voted yes, so it may abort unilaterally.
            State::Working => {
                self.vote(transaction, false, b"timeout", effects);
                self.apply_outcome(transaction, Outcome::Abort, effects);
            }
            State::Wait | State::PreCommitted | State::PreAborted => {
                self.campaign(transaction, effects);
                self.wait_for_outcome(transaction, effects);
            }
            State::Committed { .. } | State::Aborted { .. } => self.settle(transaction, effects),
        }
    }

    /// The first `limit` in-doubt transactions, each with the nodes that could resolve it.
    pub(crate) fn in_doubt(&self, limit: usize) -> Vec<(Transaction, Vec<NodeId>)> {
        let me = self.config.node();
        let in_doubt = self.participant.in_doubt().take(limit);
        let in_doubt = in_doubt.map(|(transaction, part)| {
            let (mut nodes, coordinator) = (part.others(me), transaction.coordinator);
            // Add the coordinator, which need not be a participant. A coordinator without other
            // participants lists itself, because an empty list means that an operator is needed.
            if !nodes.contains(&coordinator) && (coordinator != me || nodes.is_empty()) {
                nodes.push(coordinator);
            }
            (*transaction, nodes)
        });
        in_doubt.collect()
    }
}
