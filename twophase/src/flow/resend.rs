//! Overdue votes: a timer sends a small reminder, and work is resent only on evidence of loss.
//!
//! A *reminder* is a `Prepare` without work that is addressed to no incarnation, so no participant
//! acts on it. It follows the work on the same stream. A participant that has the work responds as
//! to any repeated `Prepare`, and one that lacks it responds with `Hello`. On an ordered link
//! without loss, work is therefore sent once, however slow the link or the resource is.

use super::large_work::LargeWork;
use crate::{
    Message, Timer, TwoPhase,
    config::{backlog_doublings, backoff},
    coordinator::{Phase, transaction_lower_bound},
    message::NO_INCARNATION,
};
use alloc::{vec, vec::Vec};
use bytes::Bytes;
use consensus_core::{
    Boot, Effects, NodeId, Time,
    contract::atomic_commit::{AbortReason, Outcome, Transaction},
    queue_progress::Progress,
};
use core::time::Duration;

/// A participant that is known to run gets this many vote deadlines. The wait must still end,
/// because a full participant may withhold its vote.
const DEADLINES_WHILE_ALIVE: u32 = 10;

/// The responses that a coordinator has received from one participant.
#[derive(Clone, Debug, Default)]
pub(crate) struct ParticipantProgress {
    pub(crate) votes: Progress,
    pub(crate) acknowledgements: Progress,
    pub(crate) large_work: LargeWork,
    /// When the participant was last reported to run. Only shards report this.
    alive_at: Option<Time>,
    greeted_at: Option<Time>,
}

impl ParticipantProgress {
    /// Whether to send a `Greet`. Transactions share one per round, because a `Hello` that arrives
    /// late would be taken for a report of lost work. Simultaneous ones are answered together.
    pub(crate) fn take_due_greeting(&mut self, now: Time, resend: Duration) -> bool {
        let is_due = self.greeted_at.is_none_or(|at| at == now || now.since(at) >= resend);
        if is_due {
            self.greeted_at = Some(now);
        }
        is_due
    }
}

/// A transaction's current wait for votes or acknowledgements.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    /// When the timer was set.
    pub(crate) since: Time,
    /// The newest transaction whose work may be queued ahead of this one's latest message.
    pub(crate) behind: Transaction,
    /// The number of rounds that the vote timer spans. More than one only with a backlog.
    round_count: u32,
}

impl Wait {
    pub(crate) const fn new(since: Time, behind: Transaction) -> Self {
        Self { since, behind, round_count: 1 }
    }
}

impl TwoPhase {
    /// Notes that `from` has received the work of `transaction`, which may have ended since. Returns
    /// whether a reminder was unanswered.
    pub(crate) fn on_work_answered(&mut self, from: NodeId, transaction: Transaction) -> bool {
        if !self.coordinator.has_begun(transaction) {
            return false;
        }
        let progress = self.coordinator.progress.entry(from).or_default();
        progress.votes.record(transaction, *self.now);
        progress.large_work.on_answered(*self.now, transaction);
        self.coordinator.reminders.remove(&(from, transaction))
    }

    pub(crate) fn on_participant_alive(&mut self, now: Time, node: NodeId) {
        self.coordinator.progress.entry(node).or_default().alive_at = Some(now);
    }

    /// Handles a lost connection. It does not count as a vote; reminders find out what was lost.
    pub(crate) fn on_unreachable(&mut self, node: NodeId, effects: &mut Effects<Self>) {
        // The peer may restart, so the next transaction first asks for its incarnation.
        self.known_boots.remove(&node);
        // The peer may also have restarted already, and its `Hello` may have been lost.
        self.reset_inquiry_backoff(node, effects);
        self.coordinator.progress.remove(&node);
    }

    pub(crate) fn on_vote_timeout(
        &mut self,
        transaction: Transaction,
        effects: &mut Effects<Self>,
    ) {
        let options = self.config.options();
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        let (mut overdue, working): (Vec<NodeId>, _) = match &mut live_transaction.phase {
            Phase::Greeting { work } => {
                let unknown = work.keys().filter(|node| !self.known_boots.contains_key(node));
                (unknown.copied().collect(), Default::default())
            }
            Phase::Collecting { missing, working, .. } => {
                (missing.keys().copied().collect(), core::mem::take(working))
            }
            Phase::Delegated { to, .. } => (vec![*to], Default::default()),
            Phase::Decided { .. } => return,
        };
        let Wait { since, behind, round_count } = *live_transaction.wait;
        live_transaction.wait.since = *self.now;
        let progress = &self.coordinator.progress;
        overdue.retain(|node| {
            !progress.get(node).is_some_and(|peer| peer.votes.is_approaching(behind, since))
        });
        // Count only rounds in which a participant was silent. The participants decide how long
        // their work may take.
        let mut silent = overdue.iter().copied().filter(|node| !working.contains(node)).peekable();
        let rounds = match silent.peek() {
            Some(_) => live_transaction.retransmission_rounds.saturating_add(round_count),
            None => 0,
        };
        live_transaction.retransmission_rounds = rounds;
        // One deadline, by the actual length of a round, which a driver may have stretched.
        let now = *self.now;
        let round = now.since(since) / round_count;
        let report_lifetime = round.saturating_mul(options.vote_rounds);
        let timed_out = silent.find(|node| {
            let large_work = progress.get(node).map(|peer| &peer.large_work);
            let extra_rounds =
                large_work.map_or(0, |work| work.extra_rounds(options.resend, round));
            let alive_at = progress.get(node).and_then(|peer| peer.alive_at);
            let is_alive = alive_at.is_some_and(|at| now.since(at) < report_lifetime);
            let deadline_count = if is_alive { DEADLINES_WHILE_ALIVE } else { 1 };
            rounds
                >= options.vote_rounds.saturating_mul(deadline_count).saturating_add(extra_rounds)
        });
        let mut doublings = 0;
        match (&mut live_transaction.phase, timed_out) {
            (Phase::Greeting { .. }, Some(node)) => {
                let reason = AbortReason::Timeout { node };
                return self.abort_before_prepare(transaction, reason, effects);
            }
            (Phase::Greeting { .. }, None) => self.start_prepare(transaction, effects),
            (Phase::Collecting { missing, yes_voters, .. }, Some(node)) => {
                if planted!(self.config, SilenceIsConsent) {
                    yes_voters.extend(core::mem::take(missing).keys().copied());
                    return self.decide(transaction, Outcome::Commit, AbortReason::None, effects);
                }
                let reason = AbortReason::Timeout { node };
                return self.decide(transaction, Outcome::Abort, reason, effects);
            }
            (Phase::Collecting { .. }, None) => self.remind(transaction, &overdue, effects),
            // The coordinator cannot time out: the participant may already have committed.
            (Phase::Delegated { .. }, _) => {
                doublings = rounds;
                self.remind(transaction, &overdue, effects);
            }
            (Phase::Decided { .. }, _) => {}
        }
        self.set_vote_timer(transaction, doublings, effects);
    }

    pub(crate) fn set_vote_timer(
        &mut self,
        transaction: Transaction,
        doublings: u32,
        effects: &mut Effects<Self>,
    ) {
        let options = self.config.options();
        // A backlog does not extend the deadline, and leaves time for a reminder before it.
        let stretch_max = (options.vote_rounds / 2).checked_ilog2().unwrap_or(0);
        let stretch = backlog_doublings(self.coordinator.live.len()).min(stretch_max);
        if let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) {
            live_transaction.wait.round_count = 1 << stretch;
        }
        effects
            .set_timer(Timer::Votes(transaction), backoff(options.resend, doublings.max(stretch)));
    }

    fn remind(&mut self, transaction: Transaction, nodes: &[NodeId], effects: &mut Effects<Self>) {
        let oldest_live = self.coordinator.oldest_live();
        let Some(live_transaction) = self.coordinator.live.get_mut(&transaction) else {
            return;
        };
        for &node in nodes {
            live_transaction.wait.behind = self.coordinator.newest_transaction;
            self.coordinator.reminders.insert((node, transaction));
            let message = Message::Prepare {
                transaction,
                work: Bytes::new(),
                participants: vec![(node, NO_INCARNATION)],
                presumption: live_transaction.presumption,
                oldest_live,
            };
            if node == self.config.node() {
                self.local_messages.push_back(message);
            } else {
                live_transaction.send_prepare(node, message, effects);
            }
        }
    }

    /// Handles a `Hello`, with which `node` reports missing work. It names no transaction, but each
    /// reminder gets one response, so it stands for one of the unanswered reminders.
    pub(crate) fn resend_lost_work(&mut self, node: NodeId, effects: &mut Effects<Self>) {
        let oldest = transaction_lower_bound(self.config.node(), Boot(0));
        let range = (node, oldest)..=(node, self.coordinator.newest_transaction);
        if let Some(&(_, transaction)) = self.coordinator.reminders.range(range).next() {
            // Only the call that fits the transaction's phase has an effect.
            self.send_prepares(transaction, Some(node), effects);
            self.delegate(transaction, effects);
        }
    }

    /// Ends a transaction's wait for votes.
    pub(crate) fn stop_reminding(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        effects.cancel_timer(Timer::Votes(transaction));
        if !self.coordinator.reminders.is_empty() {
            for node in self.config.members().iter() {
                self.coordinator.reminders.remove(&(node, transaction));
            }
        }
    }
}
