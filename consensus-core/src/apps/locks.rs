//! Exclusive locks with three deadlock prevention policies \[RosenkrantzStearnsLewis78\].
//!
//! A transaction requests all its locks in one call and acquires them in ascending order. It is
//! *prepared* as soon as it holds them all. A prepared holder has voted yes, so its locks cannot be
//! preempted.

use crate::{contract::atomic_commit::Transaction, hashed::HashedMap, sorted::SequenceMap};
use alloc::{collections::BTreeSet, vec::Vec};
use core::ops::Bound;

/// What a transaction does when it needs a lock that another holds.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum LockPolicy {
    /// It is rejected immediately.
    #[default]
    NoWait,
    /// It waits if it is older than the holder, and is rejected otherwise.
    WaitDie,
    /// It preempts a younger holder that is not prepared yet, waits for a younger holder that is,
    /// and is rejected by an older holder.
    ///
    /// In the paper it waits for an older holder, and a prepared holder is aborted through its
    /// coordinator. A participant cannot retract its vote here, and waiting in both directions of
    /// age deadlocks across nodes.
    WoundWait,
}

/// A timestamp, with the transaction ID as the tie-breaker. Lower is older.
type Age = (u64, Transaction);

/// The effect of a change to the lock table on one transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The transaction holds all its locks.
    Granted(Transaction),
    /// The policy does not let the transaction wait. It holds no locks.
    Refused(Transaction),
    /// An older transaction has preempted this one. It holds no locks.
    Wounded(Transaction),
}

#[derive(Clone, Debug)]
struct Claim {
    age: Age,
    accounts: Vec<u64>,
    /// The length of the prefix of `accounts` that the transaction holds.
    held_count: usize,
}

/// The lock table: which transaction holds which lock, and which transactions wait.
#[derive(Clone, Debug, Default)]
pub struct Locks {
    policy: LockPolicy,
    holders: HashedMap<u64, Transaction>,
    claims: SequenceMap<Transaction, Claim>,
    /// The transactions that still lack a lock, oldest first. Freed locks are offered in this
    /// order.
    waiting: BTreeSet<Age>,
    /// Whether a rejected transaction has freed locks, which must now be offered to the waiters.
    freed: bool,
}

impl Locks {
    /// An empty table.
    #[must_use]
    pub fn new(policy: LockPolicy) -> Self {
        Self {
            policy,
            ..Self::default()
        }
    }

    /// Requests the locks of all `accounts`. Does nothing if the transaction is already known.
    pub fn acquire(
        &mut self,
        transaction: Transaction,
        age: u64,
        mut accounts: Vec<u64>,
        verdicts: &mut Vec<Verdict>,
    ) {
        if self.claims.contains_key(&transaction) {
            return;
        }
        accounts.sort_unstable();
        accounts.dedup();
        let age = (age, transaction);
        // Most transactions find all their locks free, and never enter the queue.
        let mut take = |account: u64| {
            *self
                .holders
                .get_or_insert_with(&account, || (account, transaction))
                == transaction
        };
        let held = accounts
            .iter()
            .take_while(|account| take(**account))
            .count();
        let is_granted = held == accounts.len();
        self.claims.insert(
            transaction,
            Claim {
                age,
                accounts,
                held_count: held,
            },
        );
        if is_granted {
            return verdicts.push(Verdict::Granted(transaction));
        }
        self.waiting.insert(age);
        self.freed = false;
        self.advance(transaction, verdicts);
        if self.freed {
            self.offer(verdicts);
        }
    }

    /// Reacquires the locks of a transaction that was prepared before a restart.
    pub fn hold(&mut self, transaction: Transaction, age: u64, accounts: Vec<u64>) {
        for account in &accounts {
            self.holders.insert(*account, transaction);
        }
        let held_count = accounts.len();
        self.claims.insert(
            transaction,
            Claim {
                age: (age, transaction),
                accounts,
                held_count,
            },
        );
    }

    /// Releases all locks of a transaction and offers them to the waiters.
    pub fn release(&mut self, transaction: Transaction, verdicts: &mut Vec<Verdict>) {
        self.drop_claim(transaction);
        if !self.waiting.is_empty() {
            self.offer(verdicts);
        }
    }

    /// Whether a transaction holds the lock of `account`.
    #[must_use]
    pub fn is_held(&self, account: u64) -> bool {
        self.holders.contains_key(&account)
    }

    /// The number of locks held.
    #[must_use]
    pub fn held(&self) -> usize {
        self.holders.len()
    }

    /// The number of waiting transactions.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    fn drop_claim(&mut self, transaction: Transaction) {
        let Some(claim) = self.claims.remove(&transaction) else {
            return;
        };
        self.waiting.remove(&claim.age);
        for account in &claim.accounts[..claim.held_count] {
            self.holders.remove(account);
        }
    }

    /// Offers free locks to the waiters, oldest first, and restarts from the oldest whenever that
    /// frees more locks. A loop rather than recursion, because thousands of transactions may be
    /// rejected in a row.
    fn offer(&mut self, verdicts: &mut Vec<Verdict>) {
        let mut after = Bound::Unbounded;
        while let Some(age) = self
            .waiting
            .range((after, Bound::Unbounded))
            .next()
            .copied()
        {
            self.freed = false;
            self.advance(age.1, verdicts);
            after = match self.freed {
                true => Bound::Unbounded,
                false => Bound::Excluded(age),
            };
        }
    }

    /// Acquires the transaction's remaining locks in order, until it has all, must wait or is
    /// rejected.
    fn advance(&mut self, transaction: Transaction, verdicts: &mut Vec<Verdict>) {
        loop {
            let Some(claim) = self.claims.get_mut(&transaction) else {
                return;
            };
            let Some(account) = claim.accounts.get(claim.held_count).copied() else {
                let age = claim.age;
                if self.waiting.remove(&age) {
                    verdicts.push(Verdict::Granted(transaction));
                }
                return;
            };
            let Some(holder) = self.holders.get(&account).copied() else {
                claim.held_count += 1;
                self.holders.insert(account, transaction);
                continue;
            };
            let age = claim.age;
            if !self.contend(transaction, age, holder, verdicts) {
                return;
            }
        }
    }

    /// Applies the policy to a lock that `holder` has. Returns whether `transaction` can retry the
    /// lock immediately.
    fn contend(
        &mut self,
        transaction: Transaction,
        age: Age,
        holder: Transaction,
        verdicts: &mut Vec<Verdict>,
    ) -> bool {
        let Some(other) = self.claims.get(&holder).map(|claim| claim.age) else {
            return false;
        };
        match self.policy {
            LockPolicy::WoundWait if age < other && self.waiting.contains(&other) => {
                // The holder's other locks are free now.
                self.freed = true;
                self.drop_claim(holder);
                verdicts.push(Verdict::Wounded(holder));
                true
            }
            // Only older transactions wait for younger ones, so no cycle can form on any nodes.
            LockPolicy::WaitDie | LockPolicy::WoundWait if age < other => false,
            LockPolicy::NoWait | LockPolicy::WaitDie | LockPolicy::WoundWait => {
                let held_count = self
                    .claims
                    .get(&transaction)
                    .map_or(0, |claim| claim.held_count);
                self.freed |= held_count > 0;
                self.drop_claim(transaction);
                verdicts.push(Verdict::Refused(transaction));
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Boot, NodeId};
    use alloc::vec;

    fn t(sequence: u64) -> Transaction {
        Transaction {
            coordinator: NodeId(1),
            boot: Boot(1),
            sequence,
        }
    }

    fn table(policy: LockPolicy) -> (Locks, Vec<Verdict>) {
        (Locks::new(policy), vec![])
    }

    #[test]
    fn no_wait_rejects_the_second_transaction() {
        let (mut locks, mut verdicts) = table(LockPolicy::NoWait);
        locks.acquire(t(1), 1, vec![5], &mut verdicts);
        locks.acquire(t(2), 2, vec![4, 5], &mut verdicts);
        assert_eq!(verdicts, [Verdict::Granted(t(1)), Verdict::Refused(t(2))]);
        assert_eq!(locks.held(), 1, "the rejected transaction holds no lock");
    }

    #[test]
    fn wait_die_lets_only_the_older_wait() {
        let (mut locks, mut verdicts) = table(LockPolicy::WaitDie);
        locks.acquire(t(2), 2, vec![5], &mut verdicts);
        locks.acquire(t(3), 3, vec![5], &mut verdicts);
        locks.acquire(t(1), 1, vec![5], &mut verdicts);
        assert_eq!(verdicts, [Verdict::Granted(t(2)), Verdict::Refused(t(3))]);
        verdicts.clear();
        locks.release(t(2), &mut verdicts);
        assert_eq!(verdicts, [Verdict::Granted(t(1))]);
    }

    #[test]
    fn wound_wait_takes_from_the_younger_unless_it_is_prepared() {
        let (mut locks, mut verdicts) = table(LockPolicy::WoundWait);
        locks.acquire(t(9), 9, vec![2], &mut verdicts); // prepared
        locks.acquire(t(5), 5, vec![1, 2], &mut verdicts); // holds 1, waits for 2
        locks.acquire(t(1), 1, vec![1], &mut verdicts); // takes 1
        assert_eq!(
            verdicts,
            [
                Verdict::Granted(t(9)),
                Verdict::Wounded(t(5)),
                Verdict::Granted(t(1))
            ]
        );
        verdicts.clear();
        locks.acquire(t(2), 2, vec![2], &mut verdicts);
        assert_eq!(verdicts, [], "a prepared holder cannot be wounded");
        locks.release(t(9), &mut verdicts);
        assert_eq!(verdicts, [Verdict::Granted(t(2))]);
    }

    #[test]
    fn thousands_may_be_rejected_in_a_row() {
        let (mut locks, mut verdicts) = table(LockPolicy::WaitDie);
        let (hot_account, waiting) = (u64::MAX, 10_000);
        locks.acquire(t(waiting), waiting, vec![hot_account], &mut verdicts);
        for n in (0..waiting).rev() {
            // Each waiter holds a lock of its own, so that every rejection frees one.
            locks.acquire(t(n), n, vec![n, hot_account], &mut verdicts);
        }
        locks.release(t(waiting), &mut verdicts);
        assert_eq!(verdicts.len() as u64, 1 + waiting);
        assert_eq!(locks.waiting(), 0);
    }

    proptest::proptest! {
        /// Each transaction locks accounts on two nodes, and ends once both have granted them or
        /// either has rejected it.
        #[test]
        fn no_policy_deadlocks_across_nodes(
            arrivals in proptest::strategy::Strategy::prop_shuffle(proptest::strategy::Just(Vec::from_iter(0..10_usize))),
            accounts in proptest::collection::vec(proptest::collection::vec(0..3_u64, 1..3), 10),
        ) {
            for policy in [LockPolicy::NoWait, LockPolicy::WaitDie, LockPolicy::WoundWait] {
                let mut nodes = [Locks::new(policy), Locks::new(policy)];
                let (mut verdicts, mut granted_once) = (vec![], BTreeSet::new());
                for &request in &arrivals {
                    let age = request as u64 / 2;
                    nodes[request % 2].acquire(t(age), age, accounts[request].clone(), &mut verdicts);
                }
                while let Some(verdict) = verdicts.pop() {
                    let ended = match verdict {
                        Verdict::Granted(granted) if granted_once.insert(granted) => continue,
                        Verdict::Granted(ended) | Verdict::Refused(ended) | Verdict::Wounded(ended) => ended,
                    };
                    for node in &mut nodes {
                        node.release(ended, &mut verdicts);
                    }
                }
                assert_eq!(nodes.map(|node| node.waiting() + node.held()), [0, 0], "{policy:?}");
            }
        }
    }

    /// TP-29: opposite orders do not deadlock at one node, under any policy.
    #[test]
    fn all_locks_are_free_after_all_transactions_end() {
        for policy in [
            LockPolicy::NoWait,
            LockPolicy::WaitDie,
            LockPolicy::WoundWait,
        ] {
            let (mut locks, mut verdicts) = table(policy);
            for n in 0..50u64 {
                locks.acquire(t(n), n * 7 % 50, vec![n % 5, n % 3, n % 7], &mut verdicts);
                while let Some(verdict) = verdicts.pop() {
                    if let Verdict::Granted(done) = verdict
                        && done.sequence % 2 == 0
                    {
                        locks.release(done, &mut verdicts);
                    }
                }
            }
            for n in 0..50 {
                locks.release(t(n), &mut verdicts);
            }
            assert_eq!((locks.held(), locks.waiting()), (0, 0), "{policy:?}");
        }
    }
}
