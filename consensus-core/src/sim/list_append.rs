//! A workload that checks sharded transactions for strict serializability.

use super::{chance::Chance, workload::Workload};
use crate::{
    Time, Violation, Wire as _,
    check::serializable::{self, Entry},
    kv::encode,
    service::Answer,
    sharded::store::{Item, Operation, Outcome, Step},
    sorted::SortedMap,
};
use alloc::{
    format,
    string::{String, ToString as _},
    vec,
    vec::Vec,
};
use bytes::Bytes;

const LIST_COUNT: u64 = 5;
const ACCOUNT_COUNT: u64 = 5;
const FLAG_COUNT: u64 = 3;

/// The workload of [`Sharded`](crate::sharded::Sharded): transfers between accounts on all shards,
/// list appends, deletions, and atomic reads of all keys.
///
/// Every transfer appends its number to a list, so a read reveals the order in which
/// transfers took effect. The account `total` holds the sum of all deposits. Other transactions
/// write or delete all *flags* together, so a read must find them equal. They append to no list, whose
/// version would show a reader the change that a forgotten deletion hides.
#[derive(Debug, Default)]
pub struct ListAppend {
    last_transaction_number: u64,
    history: SortedMap<u64, Entry>,
    /// Each client's pending transaction number and, for a read, its keys.
    pending_transactions: SortedMap<u32, (u64, Option<Vec<Bytes>>)>,
    /// The lists that each client last read, with their versions.
    last_read_lists: SortedMap<u32, Vec<(u64, Item)>>,
    audit_count: u64,
    /// The share of the operations that concern only the flags. Each run draws its own.
    flag_percent: Option<u64>,
    flag_read_count: u64,
    violation: Option<Violation>,
}

fn list_key(list_id: u64) -> Bytes {
    format!("list {list_id}").into()
}

fn account_key(account_id: u64) -> Bytes {
    format!("account {account_id}").into()
}

fn total_key() -> Bytes {
    Bytes::from_static(b"total")
}

fn flag_keys() -> impl Iterator<Item = Bytes> {
    (0..FLAG_COUNT).map(|flag_id| format!("flag {flag_id}").into())
}

/// All keys: the lists, the accounts, the total and the flags.
fn all_keys() -> Vec<Bytes> {
    let accounts = (0..ACCOUNT_COUNT).map(account_key);
    (0..LIST_COUNT).map(list_key).chain(accounts).chain([total_key()]).chain(flag_keys()).collect()
}

fn decode_elements(value: Option<&Bytes>) -> Vec<u64> {
    let bytes = value.map(|value| &value[..]).unwrap_or_default();
    let (numbers, _) = bytes.as_chunks::<8>();
    numbers.iter().map(|n| u64::from_le_bytes(*n)).collect()
}

fn parse_balance(value: Option<&Bytes>) -> i64 {
    let text = value.map_or("0".into(), |value| String::from_utf8_lossy(value));
    text.parse().expect("accounts hold numbers")
}

impl ListAppend {
    fn record_invocation(
        &mut self,
        client: u32,
        now: Time,
        read_keys: Option<Vec<Bytes>>,
    ) -> &mut Entry {
        self.last_transaction_number += 1;
        self.pending_transactions.insert(client, (self.last_transaction_number, read_keys));
        self.history.entry(self.last_transaction_number).or_insert(Entry {
            element: self.last_transaction_number,
            invoked: now,
            returned: None,
            appended: Vec::new(),
            read: Vec::new(),
        })
    }

    fn begin_read(&mut self, client: u32, now: Time, keys: Vec<Bytes>) -> Bytes {
        self.record_invocation(client, now, Some(keys.clone()));
        encode(&Operation::Read { keys })
    }

    fn next_on_flags(&mut self, client: u32, now: Time, rng: &mut Chance) -> Bytes {
        if rng.one_in(1, 2) {
            // The rounds of a read agree by mistake far more often on two shards than on three.
            let mut keys: Vec<_> = flag_keys().collect();
            keys.remove(rng.below(FLAG_COUNT) as usize);
            return self.begin_read(client, now, keys);
        }
        let element = self.record_invocation(client, now, None).element;
        let deletes = rng.one_in(1, 2);
        let step = |key| {
            if deletes {
                Step::Delete { key }
            } else {
                Step::Put { key, value: element.to_string().into() }
            }
        };
        encode(&Operation::Transact { steps: flag_keys().map(step).collect() })
    }

    fn check_flags(&mut self, keys: &[Bytes], items: &[Item]) {
        let flags = keys.iter().zip(items).filter(|(key, _)| key.starts_with(b"flag"));
        let values: Vec<_> = flags.map(|(_, item)| &item.value).collect();
        self.flag_read_count += u64::from(!values.is_empty());
        if values.iter().any(|value| *value != values[0]) {
            self.violation.get_or_insert(Violation {
                property: "atomic_deletions",
                detail: format!("keys that are written and deleted together hold {values:?}"),
            });
        }
    }

    /// Checks that a read of all keys is consistent: the accounts must sum to the total.
    fn audit(&mut self, items: &[Item]) {
        let balance_of = |item: &Item| parse_balance(item.value.as_ref());
        let account_items = &items[LIST_COUNT as usize..];
        let balance_sum: i64 = account_items[..ACCOUNT_COUNT as usize].iter().map(balance_of).sum();
        let deposit_total = balance_of(&account_items[ACCOUNT_COUNT as usize]);
        self.audit_count += 1;
        if balance_sum != deposit_total {
            self.violation.get_or_insert(Violation {
                property: "conserved_totals",
                detail: format!(
                    "accounts hold {balance_sum} together, and {deposit_total} was paid in"
                ),
            });
        }
    }
}

impl Workload for ListAppend {
    fn next(&mut self, client: u32, now: Time, rng: &mut Chance) -> Bytes {
        let draw_share = || [0, 0, 10, 100][rng.below(4) as usize];
        if *self.flag_percent.get_or_insert_with(draw_share) > rng.below(100) {
            return self.next_on_flags(client, now, rng);
        }
        let percentile = rng.below(100);
        if percentile < 25 {
            return self.begin_read(client, now, all_keys());
        }
        if percentile < 40 {
            let first_list = rng.below(LIST_COUNT);
            let keys =
                (0..=rng.below(2)).map(|offset| list_key((first_list + offset) % LIST_COUNT));
            return self.begin_read(client, now, keys.collect());
        }
        let mut steps = Vec::new();
        let mut read_lists = Vec::new();
        if percentile < 60 {
            // Make the transaction conditional on keys that the client has read.
            for (list_id, item) in self.last_read_lists.remove(&client).unwrap_or_default() {
                let version = item.version;
                let elements = decode_elements(item.value.as_ref());
                read_lists.push((list_id, elements));
                steps.push(Step::Expect { key: list_key(list_id), version });
            }
        }
        let amount = rng.within(1..=5) as i64;
        let from_account = rng.below(ACCOUNT_COUNT);
        let (debit_key, credit_key) = match rng.one_in(1, 3) {
            true => (account_key(from_account), total_key()),
            false => (account_key(from_account), account_key((from_account + 1) % ACCOUNT_COUNT)),
        };
        // A deposit increases both its account and the total.
        let sign = if credit_key == total_key() { 1 } else { -1 };
        steps.push(Step::Add { key: debit_key, amount: sign * amount });
        steps.push(Step::Add { key: credit_key, amount });
        let first_list = rng.below(LIST_COUNT);
        let appended_lists: Vec<u64> =
            (0..=rng.below(3)).map(|offset| (first_list + offset) % LIST_COUNT).collect();
        let entry = self.record_invocation(client, now, None);
        (entry.appended, entry.read) = (appended_lists.clone(), read_lists);
        let value = Bytes::copy_from_slice(&entry.element.to_le_bytes());
        steps.extend(
            appended_lists
                .iter()
                .map(|list_id| Step::Append { key: list_key(*list_id), value: value.clone() }),
        );
        if rng.one_in(1, 2) {
            // Reversing the steps makes another shard the coordinator.
            steps.reverse();
        }
        encode(&Operation::Transact { steps })
    }

    fn answered(&mut self, client: u32, now: Time, response: &Answer) {
        let Some((element, read_keys)) = self.pending_transactions.remove(&client) else {
            return;
        };
        let outcome = match response {
            Answer::Done(body) => Outcome::decode(body.clone()).ok(),
            Answer::Refused(_) => Some(Outcome::Refused { reason: Bytes::new() }),
            Answer::Unknown => None,
        };
        let Some(entry) = self.history.get_mut(&element) else {
            return;
        };
        match (outcome, read_keys) {
            (Some(Outcome::Values { items }), Some(read_keys)) => {
                entry.returned = Some(now);
                let lists = read_keys.iter().zip(&items).filter_map(|(key, item)| {
                    let list_id = (0..LIST_COUNT).find(|list_id| list_key(*list_id) == *key)?;
                    Some((list_id, item.clone()))
                });
                let lists: Vec<_> = lists.collect();
                let read_lists = lists.iter();
                let read_lists = read_lists
                    .map(|(list_id, item)| (*list_id, decode_elements(item.value.as_ref())));
                entry.read = read_lists.collect();
                let last_read_lists = lists.into_iter().take(2).collect();
                self.last_read_lists.insert(client, last_read_lists);
                self.check_flags(&read_keys, &items);
                if read_keys.len() > LIST_COUNT as usize {
                    self.audit(&items);
                }
            }
            (Some(Outcome::Committed { .. }), None) => entry.returned = Some(now),
            (None, None) => {}
            _ => drop(self.history.remove(&element)),
        }
    }

    fn closing(&self) -> Vec<Bytes> {
        let keys = all_keys();
        vec![encode(&Operation::Read { keys }); 2]
    }

    fn ask(&mut self, client: u32, now: Time, _: Bytes) {
        self.record_invocation(client, now, Some(all_keys()));
    }

    fn judge(&self) -> Result<Vec<(&'static str, u64)>, Violation> {
        if let Some(violation) = &self.violation {
            return Err(violation.clone());
        }
        let history: Vec<Entry> = self.history.values().cloned().collect();
        let checked_count = serializable::check(&history).map_err(|error| Violation {
            property: "strict_serializability",
            detail: error.to_string(),
        })?;
        Ok(vec![
            ("strict_serializability", checked_count as u64),
            ("conserved_totals", self.audit_count),
            ("atomic_deletions", self.flag_read_count),
        ])
    }
}
