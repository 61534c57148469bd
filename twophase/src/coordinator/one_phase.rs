//! One-phase commit at the coordinator, which delegates the decision to the only participant.

use super::Phase;
use crate::{Message, TwoPhase};
use bytes::Bytes;
use consensus_core::{
    Early, Effects, Lsn, NodeId,
    contract::atomic_commit::{AbortReason, Outcome, Transaction},
};

impl TwoPhase {
    pub(crate) fn delegate(&mut self, transaction: Transaction, effects: &mut Effects<Self>) {
        let oldest_live = self.coordinator.oldest_live();
        if let Some(live_transaction) = self.coordinator.live.get_mut(&transaction)
            && let Phase::Delegated { to, boot, work } = &live_transaction.phase
        {
            live_transaction.wait.behind = self.coordinator.newest_transaction;
            self.coordinator.reminders.remove(&(*to, transaction));
            let progress = self.coordinator.progress.entry(*to).or_default();
            progress.large_work.on_sent(*self.now, transaction, work);
            let (to, boot, work) = (*to, *boot, work.clone());
            let message = Message::CommitOnePhase { transaction, work, boot, oldest_live };
            if to == self.config.node() {
                self.local_messages.push_back(message);
            } else {
                // As for `Prepare`, the boot number in the transaction ID is already durable.
                effects.send_early(to, message, Early::Authority(Lsn::ZERO));
            }
        }
    }

    pub(crate) fn on_one_phase_outcome(
        &mut self,
        from: NodeId,
        transaction: Transaction,
        outcome: Outcome,
        reason: Bytes,
        effects: &mut Effects<Self>,
    ) {
        self.on_work_answered(from, transaction);
        let live_transaction = self.coordinator.live.get(&transaction);
        let Some(Phase::Delegated { to, .. }) =
            live_transaction.map(|live_transaction| &live_transaction.phase)
        else {
            return;
        };
        if *to != from {
            return;
        }
        let reason = match outcome {
            Outcome::Commit => AbortReason::None,
            Outcome::Abort => AbortReason::VotedNo { node: from, reason },
        };
        self.stop_reminding(transaction, effects);
        self.notify_client(transaction, outcome, &reason, effects);
        self.forget(transaction, outcome, reason);
    }
}
