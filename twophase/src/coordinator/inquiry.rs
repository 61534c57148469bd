//! Inquiries: how a coordinator responds to in-doubt participants and to clients that ask for an
//! outcome.

use super::{LiveTransaction, Phase};
use crate::{Ballot, Message, Presumption, TwoPhase};
use consensus_core::{
    Boot, Early, Effects, Lsn, NodeId, Token,
    contract::atomic_commit::{AbortReason, Event, Reason, Transaction},
};

/// Maximum number of clients that may wait for one transaction's outcome, besides the client that
/// began it.
const INQUIRIES_MAX: usize = 64;

impl TwoPhase {
    /// Handles an inquiry from an in-doubt participant.
    pub(crate) fn on_participant_inquiry(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        presumption: Presumption,
        effects: &mut Effects<Self>,
    ) {
        match self
            .coordinator
            .live
            .get(&transaction)
            .map(|live_transaction| &live_transaction.phase)
        {
            // Only a participant that voted yes inquires, so count the inquiry as that vote. Use
            // the incarnation that was asked: the participant may have restarted without announcing
            // it yet.
            Some(Phase::Collecting { participants, .. }) => {
                let participant = participants.iter().find(|(node, _)| *node == from);
                let boot = participant.map_or(Boot(0), |(_, boot)| *boot);
                self.count_vote(from, transaction, Ballot::Yes, boot, effects);
                self.reply_undecided(from, transaction, effects);
            }
            Some(Phase::Decided { .. }) => self.send_decision(transaction, Some(from), effects),
            Some(Phase::Greeting { .. } | Phase::Delegated { .. }) => {}
            None if transaction > self.coordinator.newest_transaction => {
                self.counters.refused.foreign_transactions += 1;
            }
            // There is no record, so respond with the presumption.
            None => {
                let message = Message::Decision {
                    transaction,
                    outcome: presumption.presumed(),
                    presumption,
                    oldest_live: Some(self.coordinator.oldest_live()),
                };
                self.send_or_queue_local(from, message, effects);
            }
        }
    }

    /// Responds with `Undecided` if votes are still being collected. This keeps the participant
    /// from asking the other participants, which would abort if they are still working.
    fn reply_undecided(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let live_transaction = self.coordinator.live.get(&transaction);
        if let Some(Phase::Collecting { .. }) =
            live_transaction.map(|live_transaction| &live_transaction.phase)
        {
            let message = Message::Undecided { transaction };
            if from == self.config.node() {
                self.local_messages.push_back(message);
            } else {
                // It depends on no record, and a replicated log may be queued behind the work.
                effects.send_early(from, message, Early::Authority(Lsn::ZERO));
            }
        }
    }

    pub(crate) fn on_client_inquiry(
        &mut self,
        token: Token,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let coordinator = transaction.coordinator;
        if coordinator != self.config.node() && self.config.members().contains(coordinator) {
            // Only the transaction's coordinator knows. A transaction that is unknown here may be
            // in flight, or committed on other nodes.
            let reason = Reason::NotCoordinator { hint: Some(coordinator) };
            return effects.emit(Event::Rejected { token, reason });
        }
        let known_outcome = match self.coordinator.live.get_mut(&transaction) {
            Some(LiveTransaction { phase: Phase::Decided { outcome, reason, .. }, .. }) => {
                Some((*outcome, reason.clone()))
            }
            Some(live_transaction) if live_transaction.inquiries.len() >= INQUIRIES_MAX => {
                let reason = Reason::Busy;
                return effects.emit(Event::Rejected { token, reason });
            }
            Some(live_transaction) => return live_transaction.inquiries.push(token),
            None => self.coordinator.retained_outcomes.get(&transaction).cloned(),
        };
        let presumes_for_clients = planted!(self.config, PresumesForClients);
        let presumed_outcome =
            (self.config.options().presumption.presumed(), AbortReason::Recovery);
        effects.emit(match known_outcome.or(presumes_for_clients.then_some(presumed_outcome)) {
            Some((outcome, reason)) => Event::Ended { token, transaction, outcome, reason },
            // The presumption is valid only for in-doubt participants, never for clients.
            None => Event::Forgotten { token, transaction },
        });
    }
}
