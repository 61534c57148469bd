//! Transactions over shards: the clients' requests, and the checker's view of the responses.
//!
//! A transaction does the same work as in plain two-phase commit: it changes one account at every
//! bank, and carries a note. There each node is a bank; here accounts are keys, hashed to shards.
//! For the checker, every change appends its transaction's number to the account, so that a later
//! read shows all changes in order. Otherwise it overwrites the account.

use crate::{app::kv as app, recorder::Outcome};
use bytes::Bytes;
use consensus_core::{
    Time, Wire as _,
    check::serializable::Entry,
    kv::encode,
    service::Answer,
    sharded::store::{self, Operation, Step, shard_of},
    sorted::SortedSet,
};
use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

/// The maximum number of banks, which is that of nodes.
const BANKS_MAX: u64 = 32;

/// Accounts are replaced after this many appends, because a shard logs each changed value whole.
const APPENDS_PER_GENERATION: u64 = 16;

/// Counts the appends to each key of the workload, and moves all clients to new accounts together.
#[derive(Default)]
pub(super) struct Generations {
    append_counts: Mutex<BTreeMap<u64, u64>>,
}

impl Generations {
    /// The number of the accounts that now stand for `key`, one of `key_count`.
    pub(super) fn account_number(&self, key: u64, key_count: u64, will_append: bool) -> u64 {
        let mut append_counts = self.append_counts.lock().unwrap_or_else(PoisonError::into_inner);
        let append_count = append_counts.entry(key).or_default();
        *append_count += u64::from(will_append);
        // A read goes to the accounts of the latest append.
        key + append_count.saturating_sub(1) / APPENDS_PER_GENERATION * key_count
    }
}

/// The accounts of one number: one at each bank.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Accounts {
    pub number: u64,
    pub bank_count: u16,
    pub shard_count: u16,
}

/// One transaction, for the checker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transaction {
    /// Unique in the run.
    element: u64,
    accounts: Accounts,
    is_read_only: bool,
}

impl Accounts {
    fn keys(self) -> impl Iterator<Item = Bytes> {
        (0..self.bank_count).map(move |bank| key(self.number, bank))
    }

    /// The zero-based indexes of the shards that hold these accounts.
    fn shard_indexes(self) -> SortedSet<usize> {
        self.keys().map(|key| shard_index(&key, self.shard_count)).collect()
    }

    /// Returns a transaction that changes all accounts, and its encoded body.
    pub(super) fn write_transaction(
        self,
        element: u64,
        note: Bytes,
        appends: bool,
    ) -> (Transaction, Bytes) {
        let value = Bytes::copy_from_slice(&element.to_le_bytes());
        let account_steps = self.keys().map(|key| {
            let value = value.clone();
            if appends { Step::Append { key, value } } else { Step::Put { key, value } }
        });
        // Put the note on the first account's shard, so that it involves no additional shard.
        let shard = shard_index(&key(self.number, 0), self.shard_count);
        let note_step = Step::Put {
            key: non_account_key_on_shard(shard, self.number, self.shard_count),
            value: note,
        };
        let steps = account_steps.chain([note_step]).collect();
        let transaction = Transaction { element, accounts: self, is_read_only: false };
        (transaction, encode(&Operation::Transact { steps }))
    }

    /// Returns a transaction that reads all accounts atomically, and its encoded body.
    pub(super) fn read_transaction(self, element: u64) -> (Transaction, Bytes) {
        let keys = self.keys().collect();
        let transaction = Transaction { element, accounts: self, is_read_only: true };
        (transaction, encode(&Operation::Read { keys }))
    }
}

/// Returns a transaction on one shard (zero-based) that touches no client's accounts. Probes pile
/// up during an outage, and would conflict afterwards unless each had a key of its own `number`.
pub(super) fn probe(shard: usize, shard_count: u16, number: u32) -> Bytes {
    let step = Step::Put {
        key: non_account_key_on_shard(shard, u64::MAX - u64::from(number), shard_count),
        value: Bytes::new(),
    };
    encode(&Operation::Transact { steps: vec![step] })
}

fn key(account_number: u64, bank: u16) -> Bytes {
    [&account_number.to_be_bytes()[..], &bank.to_be_bytes()].concat().into()
}

/// A key on this shard that is not an account.
fn non_account_key_on_shard(shard: usize, account_number: u64, shard_count: u16) -> Bytes {
    let keys = (BANKS_MAX as u16..).map(|unused_bank| key(account_number, unused_bank));
    let mut shard_keys = keys.filter(|key| shard_index(key, shard_count) == shard);
    shard_keys.next().expect("a hash reaches every shard")
}

fn shard_index(key: &[u8], shard_count: u16) -> usize {
    usize::from(shard_of(key, shard_count).0) - 1
}

/// Classifies a response.
pub(super) fn outcome(response: &Answer) -> Outcome {
    let Answer::Done(body) = response else {
        return app::outcome(response);
    };
    match store::Outcome::decode(body.clone()) {
        Ok(store::Outcome::Refused { .. }) => Outcome::Aborted,
        Ok(store::Outcome::Committed { .. } | store::Outcome::Values { .. }) => Outcome::Done,
        // The response cannot be decoded.
        _ => Outcome::Failed,
    }
}

impl Transaction {
    /// The zero-based indexes of the shards that the transaction touches.
    pub fn concerned(self) -> SortedSet<usize> {
        self.accounts.shard_indexes()
    }

    /// The entry for the checker. `None` if the transaction certainly had no effect, or is a read
    /// without a response.
    pub fn entry(
        self,
        (invoked, ended_at): (Time, Time),
        outcome: Outcome,
        response: Option<&Answer>,
    ) -> Option<Entry> {
        let is_done = match outcome {
            Outcome::Done => true,
            Outcome::Timeout | Outcome::Unknown if !self.is_read_only => false,
            _ => return None,
        };
        let Accounts { number, bank_count, .. } = self.accounts;
        let accounts = (0..u64::from(bank_count)).map(|bank| number * BANKS_MAX + bank);
        let (appended, read) = match self.is_read_only {
            false => (accounts.collect(), Vec::new()),
            true => (Vec::new(), accounts.zip(decode_account_lists(response?)?).collect()),
        };
        Some(Entry {
            element: self.element,
            invoked,
            returned: is_done.then_some(ended_at),
            appended,
            read,
        })
    }
}

/// The account number that a transaction has changed at every bank.
pub(super) fn changed_account_number(entry: &Entry) -> Option<u64> {
    Some(entry.appended.first()? / BANKS_MAX)
}

/// The changes of each account that was read.
fn decode_account_lists(response: &Answer) -> Option<Vec<Vec<u64>>> {
    let Answer::Done(body) = response else {
        return None;
    };
    let Ok(store::Outcome::Values { items }) = store::Outcome::decode(body.clone()) else {
        return None;
    };
    let decode_list = |item: &store::Item| {
        let value = item.value.as_deref().unwrap_or_default();
        let (elements, _) = value.as_chunks::<8>();
        elements.iter().map(|e| u64::from_le_bytes(*e)).collect()
    };
    Some(items.iter().map(decode_list).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCOUNTS: Accounts = Accounts { number: 5, bank_count: 3, shard_count: 4 };

    #[test]
    fn note_touches_only_the_shards_of_the_accounts() {
        for number in 0..100 {
            let accounts = Accounts { number, ..ACCOUNTS };
            let (_, body) = accounts.write_transaction(1, Bytes::from_static(b"note"), true);
            let Ok(Operation::Transact { steps }) = Operation::decode(body) else {
                panic!("a change is a transaction")
            };
            let shards: SortedSet<_> =
                steps.iter().map(|step| shard_index(step.key(), 4)).collect();
            assert_eq!(steps.len(), 4);
            assert_eq!(shards, accounts.shard_indexes());
        }
    }

    #[test]
    fn probe_touches_only_its_shard() {
        for shard in 0..64 {
            let Ok(Operation::Transact { steps }) = Operation::decode(probe(shard, 64, 7)) else {
                panic!("a probe is a transaction")
            };
            assert_eq!(shard_index(steps[0].key(), 64), shard);
        }
    }

    #[test]
    fn history_includes_every_transaction_that_may_have_taken_effect() {
        let times = (Time::from_nanos(1), Time::from_nanos(2));
        let (append_transaction, _) = ACCOUNTS.write_transaction(7, Bytes::new(), true);
        let (read_transaction, _) = ACCOUNTS.read_transaction(8);
        let timed_out_entry = append_transaction.entry(times, Outcome::Timeout, None);
        let timed_out_entry = timed_out_entry.expect("it may have taken effect");
        assert_eq!(
            (timed_out_entry.returned, &timed_out_entry.appended[..]),
            (None, &[160, 161, 162][..])
        );
        assert_eq!(append_transaction.entry(times, Outcome::Aborted, None), None);
        assert_eq!(read_transaction.entry(times, Outcome::Timeout, None), None);
        let item = |value: &[u64]| store::Item {
            version: None,
            value: Some(value.iter().flat_map(|e| e.to_le_bytes()).collect()),
        };
        let items = vec![item(&[7, 9]), store::Item::default(), item(&[7])];
        let response = Answer::Done(encode(&store::Outcome::Values { items }));
        let read_entry = read_transaction.entry(times, Outcome::Done, Some(&response));
        let read_accounts = read_entry.expect("the read has a response").read;
        assert_eq!(read_accounts, [(160, vec![7, 9]), (161, vec![]), (162, vec![7])]);
    }

    #[test]
    fn no_account_grows_with_the_length_of_a_run() {
        let (_, body) = ACCOUNTS.write_transaction(1, Bytes::new(), false);
        let Ok(Operation::Transact { steps }) = Operation::decode(body) else {
            panic!("a change is a transaction")
        };
        assert!(steps.iter().all(|step| matches!(step, Step::Put { .. })));

        let generations = Generations::default();
        let mut append_counts = BTreeMap::<u64, u64>::new();
        for key in (0..3).cycle().take(3_000) {
            let number = generations.account_number(key, 3, true);
            assert_eq!(generations.account_number(key, 3, false), number);
            assert_eq!(number % 3, key);
            *append_counts.entry(number).or_default() += 1;
        }
        assert_eq!(append_counts.into_values().max(), Some(APPENDS_PER_GENERATION));
    }
}
