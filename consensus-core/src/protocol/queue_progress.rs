//! Lets a commit protocol tell a peer at the end of a long queue from a silent one.

use crate::{Time, contract::atomic_commit::Transaction};

/// How far one kind of message from one peer has advanced through a coordinator's transactions.
/// It only postpones the effects of timers, so safety does not depend on it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    newest: Option<Transaction>,
    advanced_at: Time,
}

impl Progress {
    /// Notes that a message about `transaction` has arrived.
    pub fn record(&mut self, transaction: Transaction, now: Time) {
        if self.newest < Some(transaction) {
            self.newest = Some(transaction);
            self.advanced_at = now;
        }
    }

    fn has_advanced_since(&self, time: Time) -> bool {
        self.advanced_at > time
    }

    fn has_passed(&self, transaction: Transaction) -> bool {
        self.newest > Some(transaction)
    }

    /// Whether the peer has advanced after `since`, but not beyond `transaction`. The awaited message
    /// is then probably still queued. This cannot hold forever: only so many transactions are older.
    #[must_use]
    pub fn is_approaching(&self, transaction: Transaction, since: Time) -> bool {
        self.has_advanced_since(since) && !self.has_passed(transaction)
    }
}

/// The messages that a participant has received from one coordinator.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct CoordinatorProgress {
    /// The requests to vote.
    pub work: Progress,
    /// The outcomes.
    pub decisions: Progress,
}

impl CoordinatorProgress {
    /// Whether the outcome of `transaction` may be queued behind messages that are still arriving.
    #[must_use]
    pub fn may_be_queued(&self, transaction: Transaction, since: Time) -> bool {
        let has_later_work =
            self.work.has_advanced_since(since) && self.work.has_passed(transaction);
        (has_later_work || self.decisions.has_advanced_since(since))
            && !self.decisions.has_passed(transaction)
    }
}
