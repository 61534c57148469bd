//! Postpones timeouts while a full link is still delivering earlier messages. An abort would not
//! shorten the queue, and the client's retry would lengthen it.
//!
//! This applies only to quorum mode. The safety of classic mode rests on its fixed timeouts.

use crate::{Message, ThreePhase, Timer, coordinator::Phase};
use consensus_core::{
    NodeId, Time,
    contract::atomic_commit::Transaction,
    queue_progress::{CoordinatorProgress, Progress},
};

/// The messages that have arrived from one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerProgress {
    votes: Progress,
    as_coordinator: CoordinatorProgress,
}

impl ThreePhase {
    pub(crate) fn record_progress(&mut self, from: NodeId, message: &Message) {
        if self.config.is_classic() {
            return;
        }
        let peer = self.peer_progress.entry(from).or_default();
        match *message {
            Message::Vote { transaction, .. } => peer.votes.record(transaction, *self.now),
            Message::CanCommit { transaction, .. } => {
                peer.as_coordinator.work.record(transaction, *self.now)
            }
            Message::DoCommit { transaction } | Message::DoAbort { transaction }
                if transaction.coordinator == from =>
            {
                peer.as_coordinator.decisions.record(transaction, *self.now);
            }
            _ => {}
        }
    }

    /// Whether the message that `timer` waits for is probably still queued.
    pub(crate) fn awaits_queued_message(&self, timer: Timer) -> bool {
        let since = self.now.since(Time::ZERO).saturating_sub(self.config.options().votes);
        let since = Time::ZERO + since;
        match timer {
            Timer::Coordinator(transaction) => self.are_votes_queued(transaction, since),
            Timer::Participant(transaction) if self.participant.in_doubt.contains(&transaction) => {
                let peer = self.peer_progress.get(&transaction.coordinator);
                peer.is_some_and(|peer| peer.as_coordinator.may_be_queued(transaction, since))
                    || self.are_votes_queued(transaction, since)
            }
            Timer::Participant(_) | Timer::Election(_) => false,
        }
    }

    fn are_votes_queued(&self, transaction: Transaction, since: Time) -> bool {
        let Some(live_transaction) = self.coordinator.live.get(&transaction) else {
            return false;
        };
        let Phase::CollectingVotes { yes } = &live_transaction.phase else {
            return false;
        };
        live_transaction.participants.iter().filter(|node| !yes.contains(node)).all(|node| {
            self.peer_progress
                .get(node)
                .is_some_and(|peer| peer.votes.is_approaching(transaction, since))
        })
    }
}
