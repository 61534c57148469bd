//! The bank on one node: in-memory accounts that are rebuilt from the participant's log.

use crate::apps::locks::{LockPolicy, Locks, Verdict};
use crate::{
    DecodeError, Decoder, Field, NodeId,
    bank::{Update, Work, refusal},
    contract::atomic_commit::{Transaction, Vote},
    log::growth,
    prefetch::{load, stage},
    sorted::{SequenceMap, SequenceSet},
    util::{arena::Arena, short_list::ShortList},
};
use alloc::{borrow::ToOwned, format, string::String, vec::Vec};
use bytes::Bytes;

/// The votes that a resource has decided on.
pub type Votes = Vec<(Transaction, Vote)>;

/// A participant's resource whose state is recovered from the participant's log.
pub trait Resource {
    /// Prepares `work`. The vote may be cast immediately, or later when the locks become free.
    fn prepare(&mut self, transaction: Transaction, work: Bytes, votes: &mut Votes);
    /// Reacquires the locks of an in-doubt transaction that was prepared before a restart.
    fn recovered(&mut self, transaction: Transaction, redo: Bytes);
    /// Applies a committed transaction. Idempotent.
    fn commit(&mut self, transaction: Transaction, redo: Bytes, votes: &mut Votes);
    /// Rolls back a transaction, which may never have been prepared here.
    fn abort(&mut self, transaction: Transaction, votes: &mut Votes);
    /// Returns the whole state if enough transactions have committed since the last checkpoint to
    /// justify a new one.
    fn checkpoint(&mut self) -> Option<Bytes>;
    /// Replaces the state with a result of [`checkpoint`](Self::checkpoint).
    fn restore(&mut self, state: Bytes);
    /// Why [`restore`](Self::restore) failed, with the remedy. Check this after every restore: a
    /// resource that failed lacks committed transactions, so its node must stop. Default: `None`.
    fn restore_failure(&self) -> Option<&str> {
        None
    }
}

/// The cause and the remedy for a checkpoint that `resource` cannot decode.
pub(crate) fn undecodable_checkpoint(resource: &str, error: &DecodeError) -> String {
    format!(
        "the checkpoint of {resource} cannot be decoded ({error}): keep the data directory, and \
         start the node with the application and release that wrote the checkpoint"
    )
}

/// The work of a transaction that holds its locks or waits for them.
#[derive(Clone, Debug)]
struct PreparedWork {
    updates: ShortList<Update>,
    /// The work as it arrived. The vote takes it, because it keeps a receive buffer alive.
    encoded: Bytes,
}

/// A set of accounts that all have the same initial balance.
#[derive(Clone, Debug)]
pub struct Bank {
    node: NodeId,
    initial_balance: i64,
    /// Each account's difference from the initial balance. Absent if it is zero.
    balance_deltas: SequenceMap<u64, i64>,
    prepared: SequenceMap<Transaction, PreparedWork>,
    redo_arena: Arena,
    locks: Locks,
    /// The lock table's output. Empty between calls.
    verdicts: Vec<Verdict>,
    /// Scratch space for the updates of one transaction.
    sorted_updates: Vec<Update>,
    /// The transactions committed since the last checkpoint, to ignore duplicate commits.
    applied_since_checkpoint: SequenceSet<Transaction>,
    /// The transactions committed between the last two checkpoints. A duplicate commit may have
    /// been in flight when the last checkpoint was taken.
    applied_before_checkpoint: SequenceSet<Transaction>,
    /// The bytes of work in the commits since the last checkpoint.
    work_bytes_since_checkpoint: usize,
    checkpoint_every: usize,
    /// The size of the last checkpoint.
    checkpoint_bytes: usize,
    restore_failure: Option<String>,
}

/// Roughly the log space that one commit takes in addition to its work.
const COMMIT_OVERHEAD_BYTES: usize = 128;
/// After this many bytes of work, a checkpoint is due however few commits there were. The log keeps
/// every commit until the next checkpoint, so large transfers would otherwise fill a small volume.
const CHECKPOINT_WORK_BYTES: usize = 1 << 20;

impl Bank {
    /// Creates a bank whose accounts all hold `initial_balance`, and that requests a checkpoint after every
    /// `checkpoint_every` commits: sooner if transfers are large, and later if checkpoints are.
    #[must_use]
    pub fn new(
        node: NodeId,
        initial_balance: i64,
        policy: LockPolicy,
        checkpoint_every: usize,
    ) -> Self {
        Self {
            node,
            initial_balance,
            balance_deltas: SequenceMap::new(),
            prepared: SequenceMap::new(),
            redo_arena: Arena::new(),
            locks: Locks::new(policy),
            verdicts: Vec::new(),
            sorted_updates: Vec::new(),
            applied_since_checkpoint: SequenceSet::default(),
            applied_before_checkpoint: SequenceSet::default(),
            work_bytes_since_checkpoint: 0,
            checkpoint_every,
            checkpoint_bytes: 0,
            restore_failure: None,
        }
    }

    /// The node that this bank belongs to.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Whether a transfer with these updates, of any nodes, would now be refused for a lock here.
    pub(crate) fn must_refuse(&self, updates: &[Update]) -> bool {
        updates.iter().any(|update| update.node == self.node && self.locks.refuses(update.account))
    }

    /// The accounts that differ from the initial balance, and the prepared transactions.
    #[must_use]
    pub fn holdings(&self) -> (Vec<Update>, Vec<(Transaction, Vec<Update>)>) {
        let balance_deltas = self.balance_deltas.iter().map(|(account, delta)| Update {
            node: self.node,
            account: *account,
            delta: *delta,
        });
        let prepared =
            self.prepared.iter().map(|(transaction, work)| (*transaction, work.updates.to_vec()));
        (balance_deltas.collect(), prepared.collect())
    }

    /// The number of locks held.
    #[must_use]
    pub fn locks_held(&self) -> usize {
        self.locks.held()
    }

    /// Loads the first balance and lock of each prepared transaction into the CPU cache.
    pub(crate) fn prefetch(&self, transactions: impl Iterator<Item = Transaction>) {
        let work = stage(transactions.filter_map(|transaction| self.prepared.get(&transaction)));
        let accounts = stage(work.filter_map(|work| Some(work.updates.first()?.account)));
        let balances =
            stage(accounts.clone().filter_map(|account| self.balance_deltas.get(&account)));
        balances.for_each(|balance| load(*balance));
        self.locks.prefetch(accounts);
    }

    fn decide_vote(&mut self, transaction: Transaction) -> Vote {
        let Some(work) = self.prepared.get_mut(&transaction) else {
            return Vote::No { reason: Bytes::from_static(refusal::MALFORMED) };
        };
        if work.updates.iter().all(|update| update.delta == 0) {
            return Vote::ReadOnly;
        }
        work.updates[..].clone_into(&mut self.sorted_updates);
        self.sorted_updates.sort_by_key(|update| update.account);
        let mut is_overdrawn = false;
        for updates in
            self.sorted_updates.chunk_by(|previous, next| previous.account == next.account)
        {
            let old_delta = self.balance_deltas.get(&updates[0].account).copied().unwrap_or(0);
            let mut deltas = updates.iter().map(|update| update.delta);
            let Some(new_delta) = deltas.try_fold(old_delta, i64::checked_add) else {
                // Saturating here would create or lose money.
                return Vote::No { reason: Bytes::from_static(refusal::OVERFLOW) };
            };
            is_overdrawn |= self.initial_balance.saturating_add(new_delta) < 0;
        }
        if is_overdrawn {
            return Vote::No { reason: Bytes::from_static(refusal::FUNDS) };
        }
        Vote::Yes { redo: self.redo_arena.copy(&core::mem::take(&mut work.encoded)) }
    }

    /// Turns the lock table's verdicts into votes. Any vote but yes releases its locks, which may
    /// produce further verdicts.
    fn process_lock_verdicts(&mut self, votes: &mut Votes) {
        let mut verdict_index = 0;
        while let Some(verdict) = self.verdicts.get(verdict_index).cloned() {
            verdict_index += 1;
            let (transaction, vote) = match verdict {
                Verdict::Granted(transaction) => (transaction, self.decide_vote(transaction)),
                Verdict::Refused(transaction) => {
                    (transaction, Vote::No { reason: Bytes::from_static(refusal::LOCKED) })
                }
                Verdict::Wounded(transaction) => {
                    (transaction, Vote::No { reason: Bytes::from_static(refusal::WOUNDED) })
                }
            };
            if !matches!(vote, Vote::Yes { .. }) {
                self.prepared.remove(&transaction);
                self.locks.release(transaction, &mut self.verdicts);
            }
            votes.push((transaction, vote));
        }
        self.verdicts.clear();
    }
}

fn accounts(work: &Work) -> Vec<u64> {
    work.updates.iter().map(|update| update.account).collect()
}

impl Resource for Bank {
    fn prepare(&mut self, transaction: Transaction, work: Bytes, votes: &mut Votes) {
        // A caller that does not check `restore_failure` must not spend balances that are wrong.
        if let Some(failure) = &self.restore_failure {
            let reason = Bytes::from(failure.clone());
            return votes.push((transaction, Vote::No { reason }));
        }
        let encoded = work.clone();
        let Ok(work) = Work::decode(work) else {
            let reason = Bytes::from_static(refusal::MALFORMED);
            return votes.push((transaction, Vote::No { reason }));
        };
        let (age, needed_accounts) = (work.age, accounts(&work));
        self.prepared.insert(transaction, PreparedWork { updates: work.updates.into(), encoded });
        self.locks.acquire(transaction, age, needed_accounts, &mut self.verdicts);
        self.process_lock_verdicts(votes);
    }

    fn recovered(&mut self, transaction: Transaction, redo: Bytes) {
        // Decoding cannot fail: this node logged the work, and checksums protect the log.
        if let Ok(work) = Work::decode(redo) {
            self.locks.hold(transaction, work.age, accounts(&work));
            self.prepared.insert(
                transaction,
                PreparedWork { updates: work.updates.into(), encoded: Bytes::new() },
            );
        }
    }

    fn commit(&mut self, transaction: Transaction, redo: Bytes, votes: &mut Votes) {
        let prepared_updates = self.prepared.remove(&transaction).map(|work| work.updates);
        let work_bytes = redo.len();
        if let Some(updates) =
            prepared_updates.or_else(|| Some(Work::decode(redo).ok()?.updates.into()))
            && !self.applied_before_checkpoint.contains(&transaction)
            && self.applied_since_checkpoint.insert(transaction)
        {
            self.work_bytes_since_checkpoint += work_bytes;
            for update in updates.iter() {
                let net_change = self.balance_deltas.get_or_insert_with(update.account, || 0);
                // Saturates only for work that was prepared by a version that did not reject
                // overflows.
                *net_change = net_change.saturating_add(update.delta);
                if *net_change == 0 {
                    self.balance_deltas.remove(&update.account);
                }
            }
        }
        self.locks.release(transaction, &mut self.verdicts);
        self.process_lock_verdicts(votes);
    }

    fn abort(&mut self, transaction: Transaction, votes: &mut Votes) {
        self.prepared.remove(&transaction);
        self.locks.release(transaction, &mut self.verdicts);
        self.process_lock_verdicts(votes);
    }

    fn checkpoint(&mut self) -> Option<Bytes> {
        // A new checkpoint would replace the only copy of the state that was not restored.
        if self.restore_failure.is_some() {
            return None;
        }
        let commit_count = self.applied_since_checkpoint.len();
        let is_due = commit_count >= self.checkpoint_every
            || self.work_bytes_since_checkpoint >= CHECKPOINT_WORK_BYTES;
        let log_bytes = commit_count * COMMIT_OVERHEAD_BYTES + self.work_bytes_since_checkpoint;
        if !is_due || log_bytes < growth::default_log_bytes_before_rewrite(self.checkpoint_bytes) {
            return None;
        }
        self.work_bytes_since_checkpoint = 0;
        self.applied_before_checkpoint = core::mem::take(&mut self.applied_since_checkpoint);
        let mut out = Vec::with_capacity(self.checkpoint_bytes + self.checkpoint_bytes / 8);
        (self.balance_deltas.len() as u64).put(&mut out);
        for (&account, &delta) in self.balance_deltas.iter() {
            let node = self.node;
            Update { node, account, delta }.put(&mut out);
        }
        self.checkpoint_bytes = out.len();
        Some(out.into())
    }

    fn restore(&mut self, state: Bytes) {
        self.checkpoint_bytes = state.len();
        let mut input = Decoder::new(state);
        let decode_result = Vec::<Update>::take(&mut input)
            .and_then(|updates| input.finish("the balances").map(|()| updates));
        match decode_result {
            Ok(balance_deltas) => {
                self.balance_deltas =
                    balance_deltas.into_iter().map(|u| (u.account, u.delta)).collect();
            }
            Err(error) => self.restore_failure = Some(undecodable_checkpoint("the bank", &error)),
        }
    }

    fn restore_failure(&self) -> Option<&str> {
        self.restore_failure.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Boot;
    use alloc::vec;

    fn transaction_id(sequence: u64) -> Transaction {
        Transaction { coordinator: NodeId(1), boot: Boot(1), sequence }
    }

    fn work(account: u64, delta: i64) -> Bytes {
        let node = NodeId(2);
        let work =
            Work { age: 1, updates: vec![Update { node, account, delta }], note: Bytes::new() };
        work.encode()
    }

    fn bank() -> Bank {
        Bank::new(NodeId(2), 10, LockPolicy::NoWait, 1)
    }

    fn prepare(bank: &mut Bank, transaction: Transaction, work: Bytes) -> Vote {
        let mut votes = Votes::new();
        bank.prepare(transaction, work, &mut votes);
        votes.pop().expect("no-wait votes immediately").1
    }

    #[test]
    fn large_transfers_bring_the_checkpoint_forward() {
        let mut bank = Bank::new(NodeId(2), 10, LockPolicy::NoWait, 4_096);
        let large_work = Work {
            note: vec![0; CHECKPOINT_WORK_BYTES / 4].into(),
            ..Work::decode(work(5, 1)).expect("valid work")
        };
        let takes_checkpoint = |sequence: &u64| {
            let redo = large_work.encode();
            bank.commit(transaction_id(*sequence), redo, &mut Votes::new());
            bank.checkpoint().is_some()
        };
        let checkpointed_commits: Vec<_> = (1..=9).filter(takes_checkpoint).collect();
        assert_eq!(checkpointed_commits, [4, 8]);
    }

    #[test]
    fn repeated_commit_changes_nothing_even_after_a_checkpoint() {
        let (mut bank, mut votes) = (bank(), Votes::new());
        let Vote::Yes { redo } = prepare(&mut bank, transaction_id(1), work(5, 3)) else {
            panic!("nothing stands in the way")
        };
        bank.commit(transaction_id(1), redo.clone(), &mut votes);
        assert!(bank.checkpoint().is_some());
        bank.commit(transaction_id(1), redo, &mut votes);
        assert_eq!(bank.holdings().0[0].delta, 3);
    }

    #[test]
    fn in_doubt_transaction_holds_its_locks_after_a_restart() {
        let mut bank_before_restart = bank();
        let Vote::Yes { redo } = prepare(&mut bank_before_restart, transaction_id(1), work(5, -3))
        else {
            panic!("nothing stands in the way")
        };
        let mut bank = bank();
        bank.recovered(transaction_id(1), redo);
        let vote = prepare(&mut bank, transaction_id(2), work(5, 1));
        assert!(matches!(vote, Vote::No { reason } if reason == refusal::LOCKED));
        bank.abort(transaction_id(1), &mut Votes::new());
        assert_eq!((bank.locks_held(), bank.holdings().0), (0, vec![]));
    }

    #[test]
    fn overflowing_amount_is_rejected_and_not_truncated() {
        let (mut bank, mut votes) = (bank(), Votes::new());
        let Vote::Yes { redo } = prepare(&mut bank, transaction_id(1), work(5, i64::MAX)) else {
            panic!("it can be counted")
        };
        bank.commit(transaction_id(1), redo, &mut votes);
        let vote = prepare(&mut bank, transaction_id(2), work(5, 1));
        assert!(matches!(vote, Vote::No { reason } if reason == refusal::OVERFLOW));
        assert_eq!(bank.holdings().0[0].delta, i64::MAX);
    }

    #[test]
    fn a_bank_votes_no_after_a_failed_restore() {
        let mut bank = bank();
        bank.restore(Bytes::from_static(&[1]));
        let failure = bank.restore_failure().expect("the balance is missing");
        let reason = Bytes::copy_from_slice(failure.as_bytes());
        let vote = prepare(&mut bank, transaction_id(1), work(5, -1));
        assert_eq!(vote, Vote::No { reason });
        assert_eq!(bank.locks_held(), 0);
    }

    #[test]
    fn an_account_never_goes_below_zero() {
        let mut bank = bank();
        let vote = prepare(&mut bank, transaction_id(1), work(5, -11));
        assert!(matches!(vote, Vote::No { reason } if reason == refusal::FUNDS));
        assert_eq!(bank.locks_held(), 0);
        assert!(matches!(prepare(&mut bank, transaction_id(2), work(5, -10)), Vote::Yes { .. }));
    }
}
