//! Checks the atomicity of distributed transactions: each has one outcome, and money is conserved.

use crate::{
    NodeId,
    contract::atomic_commit::{Outcome, Transaction},
};
use alloc::{collections::BTreeMap, string::String};

/// The transaction outcomes that nodes have reported during a run.
///
/// Detects a violation of AC1 or AC2 of [`atomic_commit`](crate::contract::atomic_commit) as soon
/// as it occurs. A transaction has one outcome on all nodes and at all times, so every report must
/// match the first.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Outcomes {
    first_reports: BTreeMap<Transaction, (NodeId, Outcome)>,
    outcomes_by_node: BTreeMap<(Transaction, NodeId), Outcome>,
}

/// A violation: a transaction has two outcomes, or money was created or lost.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Broken {
    /// AC1: two nodes reached different outcomes for one transaction.
    #[error("transaction {transaction}: {first:?} at node {at}, {then:?} at node {and}")]
    Agreement {
        /// The transaction.
        transaction: Transaction,
        /// The outcome reported first.
        first: Outcome,
        /// The node that reported it.
        at: NodeId,
        /// The conflicting outcome.
        then: Outcome,
        /// The node that reported it.
        and: NodeId,
    },
    /// AC2: a node reversed its outcome.
    #[error("transaction {transaction}: node {node} went from {first:?} to {then:?}")]
    Stability {
        /// The transaction.
        transaction: Transaction,
        /// The node.
        node: NodeId,
        /// The node's first outcome.
        first: Outcome,
        /// The node's later outcome.
        then: Outcome,
    },
    /// The accounts do not add up.
    #[error("{found} in accounts and {in_doubt} in doubt are not the {endowed} there were; {note}")]
    Total {
        /// The initial total.
        endowed: i128,
        /// The sum of all accounts.
        found: i128,
        /// The amount that in-doubt transactions have debited but not yet credited.
        in_doubt: i128,
        /// Whether money was created or lost, and how much.
        note: String,
    },
}

impl Outcomes {
    /// Records that `transaction` ended with `outcome` on `node`. Duplicate reports are allowed.
    ///
    /// # Errors
    /// [`Broken::Stability`] if this node reported a different outcome before, or
    /// [`Broken::Agreement`] if another node did.
    pub fn record(
        &mut self,
        node: NodeId,
        transaction: Transaction,
        outcome: Outcome,
    ) -> Result<(), Broken> {
        let node_outcome = *self.outcomes_by_node.entry((transaction, node)).or_insert(outcome);
        if node_outcome != outcome {
            return Err(Broken::Stability {
                transaction,
                node,
                first: node_outcome,
                then: outcome,
            });
        }
        let (first_node, first_outcome) =
            *self.first_reports.entry(transaction).or_insert((node, outcome));
        if first_outcome != outcome {
            return Err(Broken::Agreement {
                transaction,
                first: first_outcome,
                at: first_node,
                then: outcome,
                and: node,
            });
        }
        Ok(())
    }

    /// The outcome of a transaction, if any node has reported it.
    #[must_use]
    pub fn of(&self, transaction: Transaction) -> Option<Outcome> {
        self.first_reports.get(&transaction).map(|(_, outcome)| *outcome)
    }

    /// The number of transactions that ended with `outcome`.
    #[must_use]
    pub fn count(&self, outcome: Outcome) -> usize {
        let outcomes = self.first_reports.values();
        outcomes.filter(|(_, actual)| *actual == outcome).count()
    }
}

/// Checks that transfers neither created nor lost money.
///
/// `initial_total` is the expected total, including any deposits and withdrawals. `balances` yields
/// the committed balance of every account. `in_doubt` yields debits minus credits for every
/// transfer that is applied on some of its participants but not yet on all.
///
/// # Errors
/// [`Broken::Total`] if the totals differ.
pub fn conserved(
    initial_total: i128,
    balances: impl IntoIterator<Item = i128>,
    in_doubt: impl IntoIterator<Item = i128>,
) -> Result<(), Broken> {
    let total: i128 = balances.into_iter().sum();
    let in_doubt: i128 = in_doubt.into_iter().sum();
    let difference = total + in_doubt - initial_total;
    if difference == 0 {
        return Ok(());
    }
    Err(Broken::Total {
        endowed: initial_total,
        found: total,
        in_doubt,
        note: if difference > 0 {
            alloc::format!("{difference} came from nowhere")
        } else {
            alloc::format!("{} is lost", -difference)
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Boot;

    const TRANSACTION: Transaction =
        Transaction { coordinator: NodeId(1), boot: Boot(1), sequence: 1 };

    #[test]
    fn two_outcomes_of_one_transaction_break_agreement() {
        let mut outcomes = Outcomes::default();
        assert_eq!(outcomes.record(NodeId(1), TRANSACTION, Outcome::Commit), Ok(()));
        assert_eq!(outcomes.record(NodeId(2), TRANSACTION, Outcome::Commit), Ok(()));
        assert!(matches!(
            outcomes.record(NodeId(3), TRANSACTION, Outcome::Abort),
            Err(Broken::Agreement { .. })
        ));
    }

    #[test]
    fn a_reversed_outcome_breaks_stability() {
        let mut outcomes = Outcomes::default();
        assert_eq!(outcomes.record(NodeId(1), TRANSACTION, Outcome::Abort), Ok(()));
        assert_eq!(outcomes.record(NodeId(1), TRANSACTION, Outcome::Abort), Ok(()));
        assert!(matches!(
            outcomes.record(NodeId(1), TRANSACTION, Outcome::Commit),
            Err(Broken::Stability { .. })
        ));
        assert_eq!(outcomes.of(TRANSACTION), Some(Outcome::Abort));
        assert_eq!((outcomes.count(Outcome::Commit), outcomes.count(Outcome::Abort)), (0, 1));
    }

    #[test]
    fn money_is_conserved_including_amounts_in_doubt() {
        assert_eq!(conserved(300, [100, 100, 100], []), Ok(()));
        assert_eq!(conserved(300, [70, 100, 100], [30]), Ok(()));
        let error = conserved(300, [70, 100, 100], []).expect_err("30 are missing");
        assert!(alloc::string::ToString::to_string(&error).ends_with("30 is lost"));
        assert!(conserved(300, [100, 130, 100], []).is_err());
    }
}
