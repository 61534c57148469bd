//! Exclusive locks with three deadlock prevention policies \[RosenkrantzStearnsLewis78\].
//!
//! A transaction requests all its locks in one call and acquires them in ascending order. It is
//! *prepared* as soon as it holds them all. A prepared holder has voted yes, so its locks cannot be
//! preempted.

use crate::{
    contract::atomic_commit::Transaction, hashed::HashedMap, sorted::SequenceMap,
    util::short_list::ShortList,
};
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
struct LockRequest {
    age: Age,
    accounts: ShortList<u64>,
    /// The length of the prefix of `accounts` that the transaction holds.
    held_count: usize,
}

/// The lock table: which transaction holds which lock, and which transactions wait.
#[derive(Clone, Debug, Default)]
pub struct Locks {
    policy: LockPolicy,
    holders: HashedMap<u64, Transaction>,
    requests: SequenceMap<Transaction, LockRequest>,
    /// The transactions that still lack a lock, oldest first. Freed locks are offered in this
    /// order.
    waiting: BTreeSet<Age>,
    /// Whether a rejected transaction has freed locks, which must now be offered to the waiters.
    has_freed_locks: bool,
}

impl Locks {
    /// An empty table.
    #[must_use]
    pub fn new(policy: LockPolicy) -> Self {
        Self { policy, ..Self::default() }
    }

    /// Requests the locks of all `accounts`. Does nothing if the transaction is already known.
    pub fn acquire(
        &mut self,
        transaction: Transaction,
        age: u64,
        accounts: Vec<u64>,
        verdicts: &mut Vec<Verdict>,
    ) {
        self.acquire_listed(transaction, age, accounts.into(), verdicts);
    }

    pub(crate) fn acquire_listed(
        &mut self,
        transaction: Transaction,
        age: u64,
        mut accounts: ShortList<u64>,
        verdicts: &mut Vec<Verdict>,
    ) {
        if self.requests.contains_key(&transaction) {
            return;
        }
        if let ShortList::Other(accounts) = &mut accounts {
            accounts.sort_unstable();
            accounts.dedup();
        }
        let age = (age, transaction);
        // Most transactions find all their locks free, and never enter the queue.
        let mut try_lock = |account: u64| {
            *self.holders.get_or_insert_with(&account, || (account, transaction)) == transaction
        };
        let held_count = accounts.iter().take_while(|account| try_lock(**account)).count();
        let is_granted = held_count == accounts.len();
        self.requests.insert(transaction, LockRequest { age, accounts, held_count });
        if is_granted {
            return verdicts.push(Verdict::Granted(transaction));
        }
        self.waiting.insert(age);
        self.has_freed_locks = false;
        self.acquire_remaining(transaction, verdicts);
        if self.has_freed_locks {
            self.offer_locks_to_waiters(verdicts);
        }
    }

    /// Reacquires the locks of a transaction that was prepared before a restart.
    pub fn hold(&mut self, transaction: Transaction, age: u64, accounts: Vec<u64>) {
        for account in &accounts {
            self.holders.insert(*account, transaction);
        }
        let held_count = accounts.len();
        self.requests.insert(
            transaction,
            LockRequest { age: (age, transaction), accounts: accounts.into(), held_count },
        );
    }

    /// Releases all locks of a transaction and offers them to the waiters.
    pub fn release(&mut self, transaction: Transaction, verdicts: &mut Vec<Verdict>) {
        self.remove_request(transaction);
        if !self.waiting.is_empty() {
            self.offer_locks_to_waiters(verdicts);
        }
    }

    /// Loads the held locks of `accounts` into the CPU cache.
    pub(crate) fn prefetch(&self, accounts: impl Iterator<Item = u64>) {
        self.holders.candidates(accounts).for_each(|holder| crate::prefetch::load(holder.sequence));
    }

    /// Whether a transaction holds the lock of `account`.
    #[must_use]
    pub fn is_held(&self, account: u64) -> bool {
        self.holders.contains_key(&account)
    }

    /// Whether a request for `account` would be refused, whatever its age.
    pub(crate) fn refuses(&self, account: u64) -> bool {
        self.policy == LockPolicy::NoWait && self.is_held(account)
    }

    /// The transaction that holds the lock of `account`.
    pub(crate) fn holder(&self, account: u64) -> Option<Transaction> {
        self.holders.get(&account).copied()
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

    fn remove_request(&mut self, transaction: Transaction) {
        let Some(lock_request) = self.requests.remove(&transaction) else {
            return;
        };
        self.waiting.remove(&lock_request.age);
        for account in &lock_request.accounts[..lock_request.held_count] {
            self.holders.remove(account);
        }
    }

    /// Offers free locks to the waiters, oldest first, and restarts from the oldest whenever that
    /// frees more locks. A loop rather than recursion, because thousands of transactions may be
    /// rejected in a row.
    fn offer_locks_to_waiters(&mut self, verdicts: &mut Vec<Verdict>) {
        let mut cursor = Bound::Unbounded;
        while let Some(age) = self.waiting.range((cursor, Bound::Unbounded)).next().copied() {
            self.has_freed_locks = false;
            self.acquire_remaining(age.1, verdicts);
            cursor = match self.has_freed_locks {
                true => Bound::Unbounded,
                false => Bound::Excluded(age),
            };
        }
    }

    /// Acquires the transaction's remaining locks in order, until it has all, must wait or is
    /// rejected.
    fn acquire_remaining(&mut self, transaction: Transaction, verdicts: &mut Vec<Verdict>) {
        loop {
            let Some(lock_request) = self.requests.get_mut(&transaction) else {
                return;
            };
            let Some(account) = lock_request.accounts.get(lock_request.held_count).copied() else {
                let age = lock_request.age;
                if self.waiting.remove(&age) {
                    verdicts.push(Verdict::Granted(transaction));
                }
                return;
            };
            let Some(holder) = self.holders.get(&account).copied() else {
                lock_request.held_count += 1;
                self.holders.insert(account, transaction);
                continue;
            };
            let age = lock_request.age;
            if !self.resolve_conflict(transaction, age, holder, verdicts) {
                return;
            }
        }
    }

    /// Applies the policy to a lock that `holder` has. Returns whether `transaction` can retry the
    /// lock immediately.
    fn resolve_conflict(
        &mut self,
        transaction: Transaction,
        age: Age,
        holder: Transaction,
        verdicts: &mut Vec<Verdict>,
    ) -> bool {
        let Some(holder_age) = self.requests.get(&holder).map(|lock_request| lock_request.age)
        else {
            return false;
        };
        match self.policy {
            LockPolicy::WoundWait if age < holder_age && self.waiting.contains(&holder_age) => {
                // The holder's other locks are free now.
                self.has_freed_locks = true;
                self.remove_request(holder);
                verdicts.push(Verdict::Wounded(holder));
                true
            }
            // Only older transactions wait for younger ones, so no cycle can form on any nodes.
            LockPolicy::WaitDie | LockPolicy::WoundWait if age < holder_age => false,
            LockPolicy::NoWait | LockPolicy::WaitDie | LockPolicy::WoundWait => {
                let held_count = self
                    .requests
                    .get(&transaction)
                    .map_or(0, |lock_request| lock_request.held_count);
                self.has_freed_locks |= held_count > 0;
                self.remove_request(transaction);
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

    fn transaction_id(sequence: u64) -> Transaction {
        Transaction { coordinator: NodeId(1), boot: Boot(1), sequence }
    }

    fn table(policy: LockPolicy) -> (Locks, Vec<Verdict>) {
        (Locks::new(policy), vec![])
    }

    #[test]
    fn no_wait_rejects_the_second_transaction() {
        let (mut locks, mut verdicts) = table(LockPolicy::NoWait);
        locks.acquire(transaction_id(1), 1, vec![5], &mut verdicts);
        locks.acquire(transaction_id(2), 2, vec![4, 5], &mut verdicts);
        assert_eq!(
            verdicts,
            [Verdict::Granted(transaction_id(1)), Verdict::Refused(transaction_id(2))]
        );
        assert_eq!(locks.held(), 1, "the rejected transaction holds no lock");
    }

    #[test]
    fn wait_die_lets_only_the_older_wait() {
        let (mut locks, mut verdicts) = table(LockPolicy::WaitDie);
        locks.acquire(transaction_id(2), 2, vec![5], &mut verdicts);
        locks.acquire(transaction_id(3), 3, vec![5], &mut verdicts);
        locks.acquire(transaction_id(1), 1, vec![5], &mut verdicts);
        assert_eq!(
            verdicts,
            [Verdict::Granted(transaction_id(2)), Verdict::Refused(transaction_id(3))]
        );
        verdicts.clear();
        locks.release(transaction_id(2), &mut verdicts);
        assert_eq!(verdicts, [Verdict::Granted(transaction_id(1))]);
    }

    #[test]
    fn wound_wait_takes_from_the_younger_unless_it_is_prepared() {
        let (mut locks, mut verdicts) = table(LockPolicy::WoundWait);
        locks.acquire(transaction_id(9), 9, vec![2], &mut verdicts); // prepared
        locks.acquire(transaction_id(5), 5, vec![1, 2], &mut verdicts); // holds 1, waits for 2
        locks.acquire(transaction_id(1), 1, vec![1], &mut verdicts); // takes 1
        assert_eq!(
            verdicts,
            [
                Verdict::Granted(transaction_id(9)),
                Verdict::Wounded(transaction_id(5)),
                Verdict::Granted(transaction_id(1))
            ]
        );
        verdicts.clear();
        locks.acquire(transaction_id(2), 2, vec![2], &mut verdicts);
        assert_eq!(verdicts, [], "a prepared holder cannot be wounded");
        locks.release(transaction_id(9), &mut verdicts);
        assert_eq!(verdicts, [Verdict::Granted(transaction_id(2))]);
    }

    #[test]
    fn thousands_may_be_rejected_in_a_row() {
        let (mut locks, mut verdicts) = table(LockPolicy::WaitDie);
        let (hot_account, waiter_count) = (u64::MAX, 10_000);
        locks.acquire(transaction_id(waiter_count), waiter_count, vec![hot_account], &mut verdicts);
        for sequence in (0..waiter_count).rev() {
            // Each waiter holds a lock of its own, so that every rejection frees one.
            locks.acquire(
                transaction_id(sequence),
                sequence,
                vec![sequence, hot_account],
                &mut verdicts,
            );
        }
        locks.release(transaction_id(waiter_count), &mut verdicts);
        assert_eq!(verdicts.len() as u64, 1 + waiter_count);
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
                let (mut verdicts, mut granted_on_one_node) = (vec![], BTreeSet::new());
                for &request_index in &arrivals {
                    let age = request_index as u64 / 2;
                    nodes[request_index % 2].acquire(transaction_id(age), age, accounts[request_index].clone(), &mut verdicts);
                }
                while let Some(verdict) = verdicts.pop() {
                    let ended_transaction = match verdict {
                        Verdict::Granted(transaction) if granted_on_one_node.insert(transaction) => continue,
                        Verdict::Granted(ended_transaction) | Verdict::Refused(ended_transaction) | Verdict::Wounded(ended_transaction) => ended_transaction,
                    };
                    for node in &mut nodes {
                        node.release(ended_transaction, &mut verdicts);
                    }
                }
                assert_eq!(nodes.map(|node| node.waiting() + node.held()), [0, 0], "{policy:?}");
            }
        }
    }

    /// TP-29: opposite orders do not deadlock at one node, under any policy.
    #[test]
    fn all_locks_are_free_after_all_transactions_end() {
        for policy in [LockPolicy::NoWait, LockPolicy::WaitDie, LockPolicy::WoundWait] {
            let (mut locks, mut verdicts) = table(policy);
            for sequence in 0..50u64 {
                locks.acquire(
                    transaction_id(sequence),
                    sequence * 7 % 50,
                    vec![sequence % 5, sequence % 3, sequence % 7],
                    &mut verdicts,
                );
                while let Some(verdict) = verdicts.pop() {
                    if let Verdict::Granted(granted_transaction) = verdict
                        && granted_transaction.sequence % 2 == 0
                    {
                        locks.release(granted_transaction, &mut verdicts);
                    }
                }
            }
            for sequence in 0..50 {
                locks.release(transaction_id(sequence), &mut verdicts);
            }
            assert_eq!((locks.held(), locks.waiting()), (0, 0), "{policy:?}");
        }
    }
}
