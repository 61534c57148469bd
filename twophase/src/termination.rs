//! Termination: what a participant in doubt does, and what an operator may do for it.

use crate::{
    Message, Presumption, Record, Timer, TwoPhase,
    config::backoff,
    coordinator::start_of,
    garbage::At,
    participant::next_order,
    parts::{Effect, Part, State},
    record::is_read_only,
};
use alloc::vec::Vec;
use bytes::Bytes;
use consensus_core::{
    Boot, Effects, NodeId,
    contract::atomic_commit::{Event, Outcome, Transaction},
};

/// Inquiries after which a participant says that it is blocked.
const BLOCKED_AFTER: u32 = 3;
/// The wait between inquiries about a coordinator's oldest transaction doubles so many times at once,
const PROBE_DOUBLINGS: u32 = 2;
/// and then once in so many inquiries: the next one adds only a small part to the time that locks have been held.
const PROBES_PER_DOUBLING: u32 = 32;

// In doubt.
impl TwoPhase {
    pub(crate) fn inquire_later(
        &self,
        transaction: Transaction,
        round: u32,
        effects: &mut Effects<Self>,
    ) {
        let after = backoff(self.config.options().inquire, round);
        effects.set_timer(Timer::Outcome(transaction), after);
    }

    pub(crate) fn on_outcome_late(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let Some(part) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let (State::Prepared(doubt) | State::ByHand { doubt, .. }) = &mut part.state else {
            return;
        };
        // While votes are being collected the others have nothing to add.
        doubt.rounds = match core::mem::take(&mut doubt.collecting) {
            true => 1,
            false => doubt.rounds.saturating_add(1),
        };
        let (rounds, has_read) = (doubt.rounds, is_read_only(&doubt.redo));
        if rounds > 1 {
            self.participant.asked_again.insert(transaction.coordinator);
        }
        if planted!(self.config, InDoubtTimesOut)
            && rounds > 1
            && matches!(part.state, State::Prepared(_))
        {
            return self.abort(transaction, effects);
        }
        // A resource that has only read waits for nothing, and neither does one for which an operator has decided.
        if rounds == BLOCKED_AFTER && !has_read && self.is_prepared(transaction) {
            let waiting_for = self.waiting_for(transaction);
            effects.emit(Event::Blocked {
                transaction,
                waiting_for,
            });
        }
        self.inquire(transaction, rounds > 1, effects);
        // Not every coordinator that can be reached again says so, and a presumed abort is sent only once. Inquiries about one
        // transaction find that out for thousands.
        let doublings = match self.oldest_in_doubt(transaction.coordinator) == Some(transaction) {
            true => rounds.min(PROBE_DOUBLINGS + rounds / PROBES_PER_DOUBLING),
            false => rounds,
        };
        self.inquire_later(transaction, doublings, effects);
    }

    fn oldest_in_doubt(&self, coordinator: NodeId) -> Option<Transaction> {
        let mut later = self
            .participant
            .doubts
            .range(start_of(coordinator, Boot(0))..);
        later
            .next()
            .copied()
            .filter(|t| t.coordinator == coordinator)
    }

    /// Whether an answer about `transaction` is one for which others in doubt have waited long.
    pub(crate) fn answers_probe(&self, transaction: Transaction) -> bool {
        let coordinator = transaction.coordinator;
        self.participant.asked_again.contains(&coordinator)
            && self.oldest_in_doubt(coordinator) == Some(transaction)
    }

    /// The oldest transaction of a coordinator that may still be away has ended: the next one takes its place.
    pub(crate) fn probe_with_next(&self, coordinator: NodeId, effects: &mut Effects<Self>) {
        if let Some(next) = self.oldest_in_doubt(coordinator) {
            self.inquire_later(next, PROBE_DOUBLINGS, effects);
        }
    }

    /// Asks the coordinator, and with `everybody` also all others that were asked to prepare.
    pub(crate) fn inquire(
        &mut self,
        transaction: Transaction,
        everybody: bool,
        effects: &mut Effects<Self>,
    ) {
        let Some(part) = self.participant.parts.get(&transaction) else {
            return;
        };
        let (me, coordinator) = (self.config.node(), transaction.coordinator);
        let presumption = part.presumption;
        let mut asked: Vec<(NodeId, Boot)> = part.participants.clone();
        asked.retain(|(node, _)| everybody && *node != me && *node != coordinator);
        asked.insert(0, (coordinator, part.boot_of(coordinator)));
        for (node, boot) in asked {
            let message = Message::Inquire {
                transaction,
                presumption,
                boot,
            };
            self.post(node, message, effects);
        }
    }

    /// A coordinator is back in a new incarnation: asks it for everything in doubt that an older one has
    /// begun. Otherwise the locks would be held until the next inquiry is due, which may be seconds away.
    pub(crate) fn inquire_of(
        &mut self,
        coordinator: NodeId,
        boot: Boot,
        effects: &mut Effects<Self>,
    ) {
        let older = start_of(coordinator, Boot(0))..start_of(coordinator, boot);
        let older = self.participant.doubts.range(older);
        let doubts: Vec<Transaction> = older.copied().collect();
        for transaction in doubts {
            self.inquire(transaction, false, effects);
        }
    }

    /// A coordinator may be back: it greets this participant, has restarted, or its oldest transaction is answered. What is in doubt
    /// here may have ended meanwhile, and after inquiries in vain the next one may be many seconds away.
    pub(crate) fn inquire_again(&mut self, coordinator: NodeId, effects: &mut Effects<Self>) {
        // After an outage a greeting comes for each transaction that waits there: only the first one finds a long wait.
        if !self.participant.asked_again.remove(&coordinator) {
            return;
        }
        let doubts = self.participant.doubts.iter().copied();
        let doubts: Vec<Transaction> = doubts.filter(|t| t.coordinator == coordinator).collect();
        for transaction in doubts {
            let part = self.participant.parts.get_mut(&transaction);
            let state = part.map(|part| &mut part.state);
            let Some(State::Prepared(doubt) | State::ByHand { doubt, .. }) = state else {
                continue;
            };
            if doubt.rounds > 1 {
                doubt.rounds = 1;
                self.inquire(transaction, false, effects);
                self.inquire_later(transaction, 1, effects);
            }
        }
    }

    pub(crate) fn on_inquire(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        presumption: Presumption,
        boot: Boot,
        effects: &mut Effects<Self>,
    ) {
        if transaction.coordinator == self.config.node() {
            return self.on_participant_inquires(from, transaction, presumption, effects);
        }
        let undecided = Message::Undecided { transaction };
        let state = self
            .participant
            .parts
            .get(&transaction)
            .map(|part| &part.state);
        let outcome = match state {
            Some(State::Committed { .. }) => Outcome::Commit,
            // Without this vote no node can commit.
            Some(State::Aborted { .. }) => Outcome::Abort,
            // Not voted: it aborts now, and never votes for it. Or it voted no, which only its memory knows: if that
            // vote was lost, the coordinator would ask the next incarnation, and that one might vote yes.
            Some(State::Working { one_phase: false } | State::Refused { .. }) => {
                self.renounce(transaction, presumption, effects);
                Outcome::Abort
            }
            None if self.never_voted(transaction, boot) => {
                self.renounce(transaction, presumption, effects);
                Outcome::Abort
            }
            // A heuristic decision proves nothing to other nodes.
            Some(State::Prepared(_) | State::ByHand { .. })
            | Some(State::ReadOnly | State::Working { .. })
            | None => return self.post(from, undecided, effects),
        };
        let message = Message::Decision {
            transaction,
            outcome,
            presumption,
            oldest_live: None,
        };
        self.post(from, message, effects);
    }

    /// Without a record, only the incarnation that was asked to prepare knows that it has not voted:
    /// another may have voted read-only, or have committed, acknowledged and forgotten. So may this one
    /// if the coordinator has forgotten the transaction.
    fn never_voted(&self, transaction: Transaction, boot: Boot) -> bool {
        planted!(self.config, AmnesiacVoter) || (boot == self.boot && !self.is_past(transaction))
    }

    /// Aborts what was not voted for. Forced before any node gets the answer.
    fn renounce(
        &mut self,
        transaction: Transaction,
        presumption: Presumption,
        effects: &mut Effects<Self>,
    ) {
        let part = self.participant.parts.get(&transaction);
        let done = !part.is_some_and(|part| matches!(part.state, State::Working { .. }));
        let part = Part {
            presumption,
            participants: Vec::new(),
            state: State::Aborted { done },
        };
        self.participant.parts.insert(transaction, part);
        let at = At::new(effects.persist(Record::Aborted { transaction }));
        self.participant.unilateral_aborts.insert(transaction, at);
        if !done {
            effects.emit(Event::Abort { transaction });
        }
    }

    pub(crate) fn on_undecided(&mut self, from: NodeId, transaction: Transaction) {
        let part = self.participant.parts.get_mut(&transaction);
        if let Some(State::Prepared(doubt) | State::ByHand { doubt, .. }) =
            part.map(|part| &mut part.state)
        {
            if from == transaction.coordinator {
                doubt.collecting = true;
            } else if !doubt.undecided.contains(&from) && self.config.members().contains(from) {
                doubt.undecided.push(from);
            }
        }
    }

    /// The nodes whose answer could end it: the coordinator, and all participants that have not
    /// answered that they do not know.
    pub(crate) fn waiting_for(&self, transaction: Transaction) -> Vec<NodeId> {
        let mut nodes = alloc::vec![transaction.coordinator];
        let Some(part) = self.participant.parts.get(&transaction) else {
            return nodes;
        };
        let (State::Prepared(doubt) | State::ByHand { doubt, .. }) = &part.state else {
            return nodes;
        };
        let me = self.config.node();
        let others = part.participants.iter().map(|(node, _)| *node);
        nodes.extend(others.filter(|node| {
            *node != me && *node != transaction.coordinator && !doubt.undecided.contains(node)
        }));
        nodes
    }

    /// The first so many transactions in doubt here, with the nodes whose answer could end each.
    pub(crate) fn in_doubt(&self, most: usize) -> Vec<(Transaction, Vec<NodeId>)> {
        let doubts = self.participant.doubts.iter().take(most);
        doubts
            .map(|transaction| (*transaction, self.waiting_for(*transaction)))
            .collect()
    }

    /// Those that still hold locks here, or that an operator may still decide. A heuristic decision is not answered, and the
    /// true outcome may not be known for days: only by this list does an operator see that the decision has had an effect.
    pub(crate) fn undecided(&self) -> Vec<(Transaction, Vec<NodeId>)> {
        let mut transactions = self.in_doubt(usize::MAX);
        transactions.retain(|(transaction, _)| self.is_prepared(*transaction));
        transactions
    }

    fn is_prepared(&self, transaction: Transaction) -> bool {
        let part = self.participant.parts.get(&transaction);
        part.is_some_and(|part| matches!(part.state, State::Prepared(_)))
    }
}

// Heuristic decisions.
impl TwoPhase {
    pub(crate) fn on_decide_by_hand(
        &mut self,
        transaction: Transaction,
        outcome: Outcome,
        effects: &mut Effects<Self>,
    ) {
        let Some(part) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        // Only a participant in doubt has anything to decide.
        let State::Prepared(doubt) = &mut part.state else {
            return;
        };
        let (redo, doubt) = (doubt.redo.clone(), core::mem::take(doubt));
        let prepared = doubt.at;
        let has_read = is_read_only(&redo);
        let order = match outcome {
            Outcome::Commit if !has_read => next_order(&mut self.participant.commits),
            Outcome::Commit | Outcome::Abort => 0,
        };
        part.state = State::ByHand {
            outcome,
            order,
            doubt,
        };
        effects.persist(Record::ByHand {
            transaction,
            outcome,
            order,
        });
        match outcome {
            // The resource takes no part in this.
            _ if has_read => {}
            Outcome::Commit => {
                let effect = Effect {
                    transaction,
                    redo: redo.clone(),
                    done: false,
                    wrong: false,
                    at: prepared,
                };
                self.participant.redo.insert(order, effect);
                self.participant.by_hand.insert(transaction, order);
                effects.emit(Event::Commit { transaction, redo });
            }
            Outcome::Abort => effects.emit(Event::Abort { transaction }),
        }
    }

    /// The true outcome of a heuristic decision.
    pub(crate) fn learn_truth(
        &mut self,
        transaction: Transaction,
        truth: Outcome,
        effects: &mut Effects<Self>,
    ) {
        let Some(part) = self.participant.parts.get_mut(&transaction) else {
            return;
        };
        let State::ByHand { outcome, order, .. } = part.state else {
            return;
        };
        let presumption = part.presumption;
        part.state = match truth {
            Outcome::Commit => State::Committed {
                order,
                one_phase: false,
                done: true,
                at: At::NONE,
            },
            Outcome::Abort => State::Aborted { done: true },
        };
        self.participant.doubts.remove(&transaction);
        effects.cancel_timer(Timer::Outcome(transaction));
        if truth == Outcome::Abort {
            self.participant.contradict(transaction);
        }
        if outcome == truth {
            let record = match truth {
                Outcome::Commit => Record::Committed {
                    transaction,
                    order,
                    redo: None,
                },
                Outcome::Abort => Record::Aborted { transaction },
            };
            effects.persist(record);
        } else {
            let at = At::new(effects.persist(Record::Damage {
                transaction,
                by_hand: outcome,
                truth,
            }));
            self.participant
                .damage
                .insert(transaction, (outcome, truth, at));
            effects.emit(Event::Damage {
                transaction,
                by_hand: outcome,
                truth,
            });
        }
        self.acknowledge(transaction, truth, presumption, effects);
        self.drop_past(transaction);
    }

    /// After a restart of the resource: whatever it holds that has no record here was never voted for.
    pub(crate) fn on_found_prepared(
        &mut self,
        transactions: Vec<Transaction>,
        effects: &mut Effects<Self>,
    ) {
        for transaction in transactions {
            let part = self.participant.parts.get(&transaction);
            let effect = self.participant.redo.values();
            let mut effect = effect.filter(|effect| effect.transaction == transaction);
            match (part.map(|part| &part.state), effect.next()) {
                (_, Some(effect)) => {
                    let redo = effect.redo.clone();
                    effects.emit(Event::Commit { transaction, redo });
                }
                (None | Some(State::Aborted { .. } | State::Refused { .. }), None) => {
                    effects.emit(Event::Abort { transaction });
                }
                // A heuristic decision has aborted it, and the resource has not carried that out.
                (Some(_), None) if self.participant.was_aborted_by_hand(transaction) => {
                    effects.emit(Event::Abort { transaction });
                }
                // It was committed before, and the resource has lost that: a lagging standby took over.
                (Some(State::Committed { .. }), None) => {
                    let redo = Bytes::new();
                    effects.emit(Event::Commit { transaction, redo });
                }
                // It is being prepared right now, or in doubt.
                (Some(_), None) => {}
            }
        }
    }
}
