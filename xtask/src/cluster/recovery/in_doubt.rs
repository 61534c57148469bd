//! Measures how long the surviving participants hold the locks of the transactions that a fault
//! interrupted. Three-phase commit and a replicated coordinator exist to bound this time.

use bench::{app::bank::body, report::model::InDoubt};
use consensus_core::{
    NodeId, Wire as _,
    bank::{Operation, Outcome},
    contract::atomic_commit::Transaction,
    service::Answer,
};
use net_quic::Client;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// A response lists all accounts, so a long wait is polled less often: to within a twentieth.
const POLL_INTERVAL_DIVISOR: u32 = 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The transactions in each participant's first response after a fault.
#[derive(Debug, Default)]
pub(super) struct InDoubtTracker {
    transactions: BTreeSet<Transaction>,
    lock_count: u64,
    unresolved_transactions: BTreeMap<NodeId, BTreeSet<Transaction>>,
    last_release_at: Duration,
}

impl InDoubtTracker {
    /// Records a participant's undecided transactions, `elapsed` after the fault. Breaks once none
    /// of its first ones is left.
    pub(super) fn observe(
        &mut self,
        node: NodeId,
        elapsed: Duration,
        transactions: &BTreeSet<Transaction>,
        lock_count: u64,
    ) -> ControlFlow<()> {
        let unresolved_transactions =
            self.unresolved_transactions.entry(node).or_insert_with(|| {
                self.transactions.extend(transactions);
                self.lock_count += lock_count;
                transactions.clone()
            });
        if !unresolved_transactions.is_subset(transactions) {
            unresolved_transactions.retain(|transaction| transactions.contains(transaction));
            self.last_release_at = self.last_release_at.max(elapsed);
        }
        match unresolved_transactions.is_empty() {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }

    pub(super) fn report(&self) -> InDoubt {
        let is_resolved = self.unresolved_transactions.values().all(BTreeSet::is_empty);
        let mut report = InDoubt::default();
        (report.transactions, report.locks) = (self.transactions.len() as u64, self.lock_count);
        report.ms = is_resolved.then_some(self.last_release_at.as_secs_f64() * 1000.0);
        report
    }
}

/// Passes a participant's undecided transactions and its number of locks to `observe`, until that
/// breaks. The node's `in_doubt` counter would not tell old transactions from new ones.
pub(super) async fn poll(
    client: Arc<Client>,
    node: NodeId,
    mut observe: impl FnMut(&BTreeSet<Transaction>, u64) -> ControlFlow<()>,
) {
    let started_at = Instant::now();
    loop {
        let response = client.read_at(node, body(&Operation::Audit {}), RESPONSE_TIMEOUT).await;
        if let Ok(Answer::Done(result)) = response
            && let Ok(Outcome::Holdings { prepared, locks, .. }) = Outcome::decode(result)
            && observe(&prepared.iter().map(|(id, _)| *id).collect(), locks).is_break()
        {
            return;
        }
        sleep(POLL_INTERVAL_MIN.max(started_at.elapsed() / POLL_INTERVAL_DIVISOR)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::Boot;

    #[test]
    fn in_doubt_time_ends_when_every_interrupted_transaction_is_resolved() {
        let mut tracker = InDoubtTracker::default();
        let mut observe = |node, elapsed_ms, sequences: &[u64]| {
            let transaction = |sequence: &u64| Transaction {
                coordinator: NodeId(1),
                boot: Boot(1),
                sequence: *sequence,
            };
            let transactions = sequences.iter().map(transaction).collect();
            let flow = tracker.observe(
                NodeId(node),
                Duration::from_millis(elapsed_ms),
                &transactions,
                sequences.len() as u64,
            );
            (flow.is_break(), tracker.report().ms)
        };
        assert_eq!(observe(2, 1, &[1, 2]), (false, None));
        assert_eq!(observe(3, 2, &[2, 3]), (false, None));
        assert_eq!(observe(2, 100, &[]), (true, None));
        assert_eq!(observe(3, 200, &[3, 4]), (false, None));
        assert_eq!(observe(3, 250, &[4, 5]), (true, Some(250.0)));
        let report = tracker.report();
        assert_eq!((report.transactions, report.locks), (3, 4));
    }
}
