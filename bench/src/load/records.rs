//! Client records: the measurements of every operation, and the history for the checker.

mod figures;

use super::{
    client::Question,
    journal::{self, Event},
    store::{self, Generations},
};
use crate::recorder::{Kind, Outcome, Recorder, Sample, Window, breakdown::Breakdown};
use bytes::Bytes;
use consensus_core::{
    Time,
    check::{Entry, serializable},
    contract::register::Version,
    kv,
    service::Answer,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hasher as _},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// A second of the timeline is closed after this long. By then the figures of every load generator
/// have arrived, unless its connection is failing.
const CLOSING_DELAY: Duration = Duration::from_secs(30);

/// An operation that has started.
pub struct Begun {
    /// Index of the client.
    pub client: u32,
    /// The scheduled start time.
    pub intended: Duration,
    /// The time at which it was actually sent.
    pub started: Duration,
    /// Whether the operation reads or writes.
    pub kind: Kind,
    /// The operation; kept for the checker only.
    pub operation: Option<kv::Operation>,
}

/// How many operations, including the warm-up, were certainly executed, and how many possibly.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Transfers {
    /// Certainly executed.
    pub done: u64,
    /// Possibly executed.
    pub open: u64,
    /// The same two numbers of transfers for each account. Counted for the checker only.
    pub accounts: BTreeMap<u64, (u64, u64)>,
}

/// The records of some of the clients.
pub struct ClientRecords {
    recorder: Recorder,
    breakdown: Breakdown,
    transfers: Transfers,
    /// Measured reads that returned no value.
    empty_read_count: u64,
    retries: u64,
    interrupted: u64,
    history: Option<Vec<Entry>>,
    /// The history of transactions on shards.
    transactions: Option<Vec<serializable::Entry>>,
    /// Kept only after [`RecordShards::with_journal`].
    journal: Option<Vec<u8>>,
}

impl ClientRecords {
    fn new(window: Window, record_history: bool) -> Self {
        Self {
            recorder: Recorder::new(window),
            breakdown: Breakdown::new(window, 0),
            transfers: Transfers::default(),
            empty_read_count: 0,
            retries: 0,
            interrupted: 0,
            history: record_history.then(Vec::new),
            transactions: record_history.then(Vec::new),
            journal: None,
        }
    }

    /// Returns the recorded measurements.
    pub const fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// The same operations by client and by site.
    pub const fn breakdown(&self) -> &Breakdown {
        &self.breakdown
    }

    /// Outcomes of all operations.
    pub const fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    /// Measured reads that found no value.
    pub const fn found_nothing(&self) -> u64 {
        self.empty_read_count
    }

    /// Attempts that were aborted within the measured time without ending their operation.
    pub const fn retries(&self) -> u64 {
        self.retries
    }

    /// The run's aborted operations that lost no conflict, for example because a vote timed out.
    pub const fn interrupted(&self) -> u64 {
        self.interrupted
    }

    /// The history, if it was recorded.
    pub fn history(&self) -> Option<&[Entry]> {
        self.history.as_deref()
    }

    /// Describes the responses that cannot be decoded, if there are any.
    pub fn unreadable(&self) -> Option<String> {
        let entries = self.history.iter().flatten();
        let mut unreadable_entries = entries.filter(|entry| entry.is_unreadable());
        let first_entry = unreadable_entries.next()?;
        Some(format!(
            "{} responses are not results of key-value operations; the first went to client {} for {:?}",
            1 + unreadable_entries.count(),
            first_entry.client,
            first_entry.operation
        ))
    }

    /// The history of transactions, if it was recorded.
    pub fn transactions(&self) -> Option<&[serializable::Entry]> {
        self.transactions.as_deref()
    }

    fn end(
        &mut self,
        operation: Begun,
        ended_at: Duration,
        outcome: Outcome,
        result: Option<kv::Outcome>,
    ) {
        let sample = Sample {
            intended: operation.intended,
            started: operation.started,
            ended: ended_at,
            kind: operation.kind,
            outcome,
        };
        let is_empty = is_empty_read(result.as_ref());
        self.record(operation.client, Event::Ended { sample, is_empty });
        let times = (operation.started, ended_at);
        self.record_in_history(operation.client, operation.operation, times, outcome, result);
    }

    /// Records an event for the figures.
    fn record(&mut self, client: u32, event: Event) {
        if let Some(journal) = &mut self.journal {
            return journal::write(journal, client, event);
        }
        let (sample, is_empty) = match event {
            Event::Late { intended, lateness } => return self.recorder.late(intended, lateness),
            Event::Retried { at } => {
                self.retries += u64::from(self.recorder.window().contains(at));
                return;
            }
            Event::Interrupted { intended, ended } => {
                self.interrupted += u64::from(self.recorder.window().includes(intended, ended));
                return;
            }
            Event::Ended { sample, is_empty } => (sample, is_empty),
        };
        self.recorder.record(&sample);
        let response_time = self.recorder.counted_response_time(&sample);
        self.breakdown.record(client, &sample, response_time);
        let (done, uncertain) = execution_counts(sample.outcome);
        self.transfers.done += done;
        self.transfers.open += uncertain;
        self.empty_read_count += u64::from(is_empty && response_time.is_some());
    }

    /// Records for the checker: the operation, its start and end, and its outcome.
    fn record_in_history(
        &mut self,
        client: u32,
        operation: Option<kv::Operation>,
        (started_at, ended_at): (Duration, Duration),
        outcome: Outcome,
        result: Option<kv::Outcome>,
    ) {
        let (Some(history), Some(operation)) = (&mut self.history, operation) else {
            return;
        };
        let (returned_at, outcome) = match outcome {
            // Certainly not executed, so it is not part of the history.
            Outcome::Failed | Outcome::Aborted => return,
            Outcome::Done => (Some(to_checker_time(ended_at)), result.map(shorten_result)),
            Outcome::Timeout | Outcome::Unknown => (None, None),
        };
        history.push(Entry {
            client,
            invoked: to_checker_time(started_at),
            returned: returned_at,
            operation: shorten_operation(operation),
            outcome,
        });
    }
}

/// The records, sharded by client: enough shards to avoid lock contention, without a histogram per
/// client.
pub struct RecordShards {
    shards: Vec<Mutex<ClientRecords>>,
    /// Whether histories are recorded.
    records_history: bool,
    /// The current accounts on shards, if their histories are recorded.
    pub(super) generations: Option<Arc<Generations>>,
}

impl RecordShards {
    /// Creates empty record shards.
    pub fn new(window: Window, record_history: bool, shard_count: usize) -> Self {
        let new_shard = |_| Mutex::new(ClientRecords::new(window, record_history));
        Self {
            shards: (0..shard_count.max(1)).map(new_shard).collect(),
            records_history: record_history,
            generations: record_history.then(Arc::default),
        }
    }

    /// Also records latencies by site. Client `i` is at site `i % sites`.
    #[must_use]
    pub fn with_sites(mut self, site_count: usize) -> Self {
        for shard in &mut self.shards {
            let records = shard.get_mut().unwrap_or_else(PoisonError::into_inner);
            records.breakdown = Breakdown::new(*records.recorder.window(), site_count);
        }
        self
    }

    /// Keeps a journal for another process to [replay](Self::replay), instead of figures.
    #[deprecated(
        since = "0.1.5",
        note = "a journal grows with every operation; use `take_figures`"
    )]
    #[must_use]
    pub fn with_journal(self) -> Self {
        for index in 0..self.shards.len() {
            self.shard(index as u32).journal = Some(Vec::new());
        }
        self
    }

    /// Removes and returns the journal.
    pub fn take_journal(&self) -> Vec<u8> {
        let shard_indexes = 0..self.shards.len() as u32;
        let shard_journals = shard_indexes.filter_map(|index| self.shard(index).journal.take());
        shard_journals.collect::<Vec<_>>().concat()
    }

    /// Records the operations in the journal of another process. The load has `client_count` clients.
    ///
    /// # Errors
    /// When the journal is damaged.
    pub fn replay(&self, journal: &[u8], client_count: u32) -> anyhow::Result<()> {
        for entry in journal::read(journal) {
            let Some((client, event)) = entry.filter(|(client, _)| *client < client_count) else {
                anyhow::bail!("the journal of operations is damaged");
            };
            if let Event::Ended { sample, .. } = event {
                self.issue(client, sample.intended);
            }
            self.shard(client).record(client, event);
        }
        Ok(())
    }

    /// Frees the memory that the figures before `now` no longer need. A long run calls this regularly.
    pub fn compact(&self, now: Duration) {
        let closed_until = now.saturating_sub(CLOSING_DELAY);
        let mut first = self.shard(0);
        for index in 1..self.shards.len() as u32 {
            let mut other = self.shard(index);
            first.recorder.adopt_seconds(&mut other.recorder, closed_until);
            first.breakdown.adopt_completions(&mut other.breakdown);
        }
        first.recorder.close_seconds(closed_until);
        first.breakdown.settle();
    }

    /// The number of operations in the recorded history.
    pub fn history_len(&self) -> usize {
        let shard_len = |index| {
            let records = self.shard(index);
            let transaction_count = records.transactions.as_ref().map_or(0, Vec::len);
            records.history.as_ref().map_or(0, Vec::len) + transaction_count
        };
        (0..self.shards.len() as u32).map(shard_len).sum()
    }

    /// Records that an operation was scheduled to start at `intended`.
    pub fn issue(&self, client: u32, intended: Duration) {
        self.shard(client).recorder.issue(intended);
    }

    /// Records that a client was idle at `intended`, but started the operation late by `lateness`.
    pub fn late(&self, client: u32, intended: Duration, lateness: Duration) {
        self.shard(client).record(client, Event::Late { intended, lateness });
    }

    /// Records an aborted attempt of an operation that continues.
    pub(super) fn record_retry(&self, client: u32, aborted_at: Duration) {
        self.shard(client).record(client, Event::Retried { at: aborted_at });
    }

    /// Records that an operation was aborted without a conflict.
    pub(super) fn record_interruption(&self, client: u32, intended: Duration, ended: Duration) {
        self.shard(client).record(client, Event::Interrupted { intended, ended });
    }

    /// Records the end of an operation. `result` is its response, if it completed.
    pub fn end(
        &self,
        operation: Begun,
        ended_at: Duration,
        outcome: Outcome,
        result: Option<kv::Outcome>,
    ) {
        self.shard(operation.client).end(operation, ended_at, outcome, result);
    }

    /// Records a preload write or a final read, for the checker only.
    pub fn remember(
        &self,
        client: u32,
        operation: Option<kv::Operation>,
        times: (Duration, Duration),
        outcome: Outcome,
        result: Option<kv::Outcome>,
    ) {
        self.shard(client).record_in_history(client, operation, times, outcome, result);
    }

    /// Records the outcome of a transfer, for the checker only.
    pub fn transferred(&self, client: u32, account: u64, outcome: Outcome) {
        let counts = execution_counts(outcome);
        if self.records_history && counts != (0, 0) {
            let accounts = &mut self.shard(client).transfers.accounts;
            add_counts(accounts.entry(account).or_default(), counts);
        }
    }

    /// Records the outcome of a transaction on shards, for the checker only. Ignores other
    /// operations.
    pub fn transacted(
        &self,
        client: u32,
        request: &Question,
        (started_at, ended_at): (Duration, Duration),
        outcome: Outcome,
        response: Option<&Answer>,
    ) {
        let Some(transaction) = request.transaction.filter(|_| self.records_history) else {
            return;
        };
        let times = (to_checker_time(started_at), to_checker_time(ended_at));
        if let Some(entry) = transaction.entry(times, outcome, response) {
            self.shard(client).transactions.get_or_insert_default().push(entry);
        }
    }

    /// All keys that may have been written.
    pub fn written(&self) -> BTreeSet<Bytes> {
        let mut written_keys = BTreeSet::new();
        for records in &self.shards {
            let records = records.lock().unwrap_or_else(PoisonError::into_inner);
            for entry in records.history.iter().flatten() {
                if let kv::Operation::Put { key, .. } = &entry.operation
                    && !written_keys.contains(key)
                {
                    written_keys.insert(key.clone());
                }
            }
        }
        written_keys
    }

    /// The numbers of all accounts that transactions may have changed.
    pub fn changed(&self) -> BTreeSet<u64> {
        let mut changed_accounts = BTreeSet::new();
        for records in &self.shards {
            let records = records.lock().unwrap_or_else(PoisonError::into_inner);
            let entries = records.transactions.iter().flatten();
            changed_accounts.extend(entries.filter_map(store::changed_account_number));
        }
        changed_accounts
    }

    /// Whether any transaction has read a value.
    pub fn have_reads(&self) -> bool {
        self.shards.iter().any(|records| {
            let records = records.lock().unwrap_or_else(PoisonError::into_inner);
            let mut entries = records.transactions.iter().flatten();
            entries.any(|entry| !entry.read.is_empty())
        })
    }

    /// Merges the records of all clients.
    pub fn close(self) -> ClientRecords {
        let mut shards = self
            .shards
            .into_iter()
            .map(|records| records.into_inner().unwrap_or_else(PoisonError::into_inner));
        let mut merged_records = shards.next().expect("there is at least one shard");
        for records in shards {
            merged_records.recorder.merge(&records.recorder);
            merged_records.breakdown.merge(&records.breakdown);
            merged_records.transfers.done += records.transfers.done;
            merged_records.transfers.open += records.transfers.open;
            for (account, counts) in records.transfers.accounts {
                add_counts(merged_records.transfers.accounts.entry(account).or_default(), counts);
            }
            merged_records.empty_read_count += records.empty_read_count;
            merged_records.retries += records.retries;
            merged_records.interrupted += records.interrupted;
            if let (Some(merged_entries), Some(shard_entries)) =
                (&mut merged_records.history, records.history)
            {
                merged_entries.extend(shard_entries);
            }
            if let (Some(merged_entries), Some(shard_entries)) =
                (&mut merged_records.transactions, records.transactions)
            {
                merged_entries.extend(shard_entries);
            }
        }
        merged_records.breakdown.settle();
        merged_records
    }

    fn shard(&self, client: u32) -> MutexGuard<'_, ClientRecords> {
        let records = &self.shards[client as usize % self.shards.len()];
        records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How many operations this outcome counts as certainly executed, and how many as possibly.
const fn execution_counts(outcome: Outcome) -> (u64, u64) {
    match outcome {
        Outcome::Done => (1, 0),
        Outcome::Timeout | Outcome::Unknown => (0, 1),
        Outcome::Failed | Outcome::Aborted => (0, 0),
    }
}

fn add_counts((done, uncertain): &mut (u64, u64), increment: (u64, u64)) {
    *done += increment.0;
    *uncertain += increment.1;
}

/// Whether a read returned no value.
fn is_empty_read(result: Option<&kv::Outcome>) -> bool {
    matches!(result, Some(kv::Outcome::Value { version, .. }) if *version == Version::ZERO)
}

/// Longer values are shortened: a history of thousands of reads per second would not fit into memory.
const MAX_FULL_VALUE_BYTES: usize = 64;

fn shorten_operation(operation: kv::Operation) -> kv::Operation {
    match operation {
        kv::Operation::Put { key, value } => {
            // The key is a slice of the request, and would keep the whole value alive.
            kv::Operation::Put { key: Bytes::copy_from_slice(&key), value: shorten_value(value) }
        }
        other => other,
    }
}

fn shorten_result(result: kv::Outcome) -> kv::Outcome {
    match result {
        kv::Outcome::Value { position, version, value } => {
            kv::Outcome::Value { position, version, value: shorten_value(value) }
        }
        other => other,
    }
}

/// Shortens a value to its unique prefix plus a hash of the whole value, so that a different suffix
/// is still detected.
fn shorten_value(value: Bytes) -> Bytes {
    if value.len() <= MAX_FULL_VALUE_BYTES {
        return value;
    }
    let mut hasher = DefaultHasher::new();
    hasher.write(&value);
    let hash = hasher.finish().to_le_bytes();
    [&value[..MAX_FULL_VALUE_BYTES], &hash].concat().into()
}

/// Converts a time in the run to the checker's time.
fn to_checker_time(time: Duration) -> Time {
    Time::from_nanos(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
}
