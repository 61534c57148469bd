//! The keys of one shard: a participant's resource, in memory and rebuilt from the shard's log.

use super::{ITEM_BYTES, Item, Limits, Step, cut::Cuts, hash, refusal};
use crate::{
    ClientId, DecodeError, Decoder, Field, Sequence, Time,
    apps::locks::{Locks, Verdict},
    bank::{
        accounts::{Resource, Votes},
        refusal::LOCKED,
    },
    contract::atomic_commit::{Transaction, Vote},
    log::growth,
    wire::kept,
};
use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    string::ToString as _,
    vec::Vec,
};
use bytes::{Bytes, BytesMut};

/// Clients whose last call is remembered, as in a replicated log.
const CLIENTS_MAX: usize = 100_000;
/// Bytes that a transaction writes in one shard. As many as a message may have, so only appending to long values exceeds it.
const WRITES_MAX: usize = 8 << 20;
/// Transactions whose reads are remembered until the machine that called them asks, and bytes of what they have read.
const SEEN_MAX: usize = 256;
const SEEN_BYTES: usize = 64 << 20;
/// After this many bytes of log, a checkpoint is due however few commits there were.
const CHECKPOINT_BYTES: usize = 8 << 20;
/// Roughly the log space that a commit takes in addition to its keys and values.
const COMMIT_BYTES: usize = 128;

/// One shard's part of a transaction, as it is sent with the prepare.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Work {
    pub(super) age: u64,
    /// At the coordinator: the client's call, which is carried out once.
    pub(super) call: Option<(ClientId, Sequence)>,
    pub(super) steps: Vec<Step>,
    /// The call was refused for this reason, which has to be recorded.
    pub(super) refused: Option<Bytes>,
}

/// The result of a client's call: the transaction that recorded it, and why it was refused, if it was.
pub(super) type Told = (Transaction, Option<Bytes>);

impl Field for Work {
    fn put(&self, out: &mut Vec<u8>) {
        self.age.put(out);
        self.call.put(out);
        self.steps.put(out);
        self.refused.put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            age: Field::take(input)?,
            call: Field::take(input)?,
            steps: Field::take(input)?,
            refused: Field::take(input)?,
        })
    }
}

/// What is logged with the vote: the locks, and what the transaction writes.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Redo {
    age: u64,
    locks: Vec<u64>,
    call: Option<(ClientId, Sequence)>,
    writes: Vec<(Bytes, Option<Bytes>)>,
    refused: Option<Bytes>,
}

impl Field for Redo {
    fn put(&self, out: &mut Vec<u8>) {
        self.age.put(out);
        self.locks.put(out);
        self.call.put(out);
        self.writes.put(out);
        self.refused.put(out);
    }
    fn take(input: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(Self {
            age: Field::take(input)?,
            locks: Field::take(input)?,
            call: Field::take(input)?,
            writes: Field::take(input)?,
            refused: Field::take(input)?,
        })
    }
}

pub(super) fn encode(value: &impl Field) -> Bytes {
    let mut out = Vec::new();
    value.put(&mut out);
    out.into()
}

pub(super) fn decode<T: Field>(bytes: Bytes) -> Result<T, DecodeError> {
    let mut input = Decoder::new(bytes);
    let value = T::take(&mut input)?;
    input.finish("work of a shard")?;
    Ok(value)
}

/// What a transaction has read under its locks.
#[derive(Clone, Debug)]
struct Seen {
    by: Transaction,
    items: BTreeMap<Bytes, Item>,
    bytes: usize,
}

/// The keys of one shard, with their locks.
///
/// Locks are hashes of keys. Two keys with one hash are locked together, which costs a needless conflict and
/// nothing else.
#[derive(Clone, Debug)]
pub struct Store {
    items: BTreeMap<Bytes, Item>,
    /// The last call of each client that this shard coordinated, with its result, so that a repeat finds it, and its
    /// place among all that were recorded.
    calls: BTreeMap<ClientId, (u64, (Sequence, Told))>,
    /// Transactions that wait for locks, or hold them.
    under_way: BTreeMap<Transaction, Work>,
    locks: Locks,
    /// Committed since the last checkpoint: a repeat must change nothing.
    applied: BTreeSet<Transaction>,
    /// Committed between the last two checkpoints: a repeat may have been under way when the last one was taken.
    covered: BTreeSet<Transaction>,
    checkpoint_every: usize,
    /// Bytes of one value. A message between machines has room for it, and for its version.
    value_bytes_max: usize,
    /// The bytes of log that commits have taken since the last checkpoint, and its size.
    fresh: usize,
    covers: usize,
    /// The clients of `calls` in the order in which their calls were recorded. Not in that of the transactions' numbers:
    /// one that waited long is the newest.
    recorded: BTreeMap<u64, ClientId>,
    /// What the newest transactions have found that only lock keys, as reads do.
    seen: VecDeque<Seen>,
    cuts: Cuts,
    frees_readers: bool,
    cuts_at_once: bool,
}

fn lock_of_client(client: ClientId) -> u64 {
    hash(&client.0.to_le_bytes())
}

impl Work {
    /// Whether it makes a [cut](super::cut).
    const fn is_cut(&self) -> bool {
        self.steps.is_empty() && self.refused.is_none()
    }

    fn locks(&self) -> Vec<u64> {
        let keys = self.steps.iter().map(|step| hash(step.key()));
        let client = self.call.map(|(client, _)| lock_of_client(client));
        keys.chain(client).collect()
    }
}

impl Store {
    /// An empty shard.
    #[must_use]
    pub fn new(limits: &Limits) -> Self {
        Self {
            items: BTreeMap::new(),
            calls: BTreeMap::new(),
            under_way: BTreeMap::new(),
            locks: Locks::new(limits.policy),
            applied: BTreeSet::new(),
            covered: BTreeSet::new(),
            checkpoint_every: limits.checkpoint_every,
            value_bytes_max: limits.read_bytes_max.saturating_sub(ITEM_BYTES),
            fresh: 0,
            covers: 0,
            recorded: BTreeMap::new(),
            seen: VecDeque::new(),
            // Transactions that wait for a cut are repeated for twice as long.
            cuts: Cuts::new(limits.timeout / 2),
            frees_readers: false,
            cuts_at_once: false,
        }
    }

    /// Plants a bug: a transaction that only reads here frees its locks when it votes.
    #[cfg(feature = "faults")]
    pub(super) const fn free_readers(&mut self) {
        self.frees_readers = true;
    }

    /// Plants a bug: a cut does not wait for the transactions under way.
    #[cfg(feature = "faults")]
    pub(super) const fn cut_at_once(&mut self) {
        self.cuts_at_once = true;
    }

    /// Time has passed: cuts that last too long are given up.
    pub(super) fn pass(&mut self, now: Time, votes: &mut Votes) {
        if let Some(waiting) = self.cuts.expire(now) {
            self.under_way.remove(&waiting);
            votes.push((waiting, locked()));
        }
    }

    /// Makes the cut that waits, if no other transaction is under way any more.
    fn cut_when_drained(&mut self, votes: &mut Votes) {
        let Some(transaction) = self.cuts.waiting() else {
            return;
        };
        // The table also has transactions in doubt that an earlier run has prepared.
        if self.locks.held() + self.locks.waiting() == 0 || self.cuts_at_once {
            self.cuts.make(&self.items);
            self.lock(transaction, votes);
        }
    }

    /// The next keys of a cut: see [`Cuts::page`].
    pub(super) fn scan(
        &mut self,
        cut: Transaction,
        after: Option<Bytes>,
        bytes: usize,
    ) -> Option<Vec<(Bytes, Item)>> {
        self.cuts.page(&self.items, cut, after, bytes)
    }

    /// Asks for the locks of a transaction that is under way.
    fn lock(&mut self, transaction: Transaction, votes: &mut Votes) {
        let mut verdicts = Vec::new();
        if let Some(work) = self.under_way.get(&transaction) {
            self.locks
                .acquire(transaction, work.age, work.locks(), &mut verdicts);
        }
        self.settle(verdicts, votes);
    }

    /// The values of `keys`, and whether a transaction is under way on one of them.
    #[must_use]
    pub fn read(&self, keys: &[Bytes]) -> (Vec<Item>, bool) {
        let items = keys.iter().map(|key| self.items.get(key));
        let items = items
            .map(Option::<&Item>::cloned)
            .map(Option::unwrap_or_default);
        let locked = keys.iter().any(|key| self.locks.is_held(hash(key)));
        (items.collect(), locked)
    }

    /// The values of `keys` when `transaction` had all its locks, at this shard and at the others. None: that is not
    /// known here.
    pub(super) fn seen(&self, transaction: Transaction, keys: &[Bytes]) -> Option<Vec<Item>> {
        let seen = self.seen.iter().find(|seen| seen.by == transaction)?;
        keys.iter()
            .map(|key| seen.items.get(key).cloned())
            .collect()
    }

    /// Remembers what a transaction finds that has its locks now. Until the other shards have theirs, no transaction writes these keys.
    fn look(&mut self, transaction: Transaction) {
        let Some(work) = self.under_way.get(&transaction) else {
            return;
        };
        let is_lock = |step: &Step| matches!(step, Step::Lock { .. });
        if work.steps.is_empty() || !work.steps.iter().all(is_lock) {
            return;
        }
        let items = work.steps.iter().map(|step| {
            let item = self.items.get(step.key()).cloned();
            (step.key().clone(), item.unwrap_or_default())
        });
        let items: BTreeMap<_, _> = items.collect();
        let values = items.values().filter_map(|item| item.value.as_ref());
        let bytes = values.map(Bytes::len).sum();
        let by = transaction;
        self.seen.push_back(Seen { by, items, bytes });
        let is_much = |seen: &VecDeque<Seen>| {
            seen.len() > SEEN_MAX || seen.iter().map(|seen| seen.bytes).sum::<usize>() > SEEN_BYTES
        };
        while is_much(&self.seen) {
            self.seen.pop_front();
        }
    }

    /// Whether a call of this client is under way here.
    pub(super) fn is_calling(&self, client: ClientId) -> bool {
        self.locks.is_held(lock_of_client(client))
    }

    /// The last call of a client that has a result here.
    pub(super) fn last_call(&self, client: ClientId) -> Option<&(Sequence, Told)> {
        self.calls.get(&client).map(|(_, call)| call)
    }

    /// Remembers the last call of a client, and forgets the one that was recorded longest ago if there are too many.
    fn record(&mut self, client: ClientId, (sequence, (by, refused)): (Sequence, Told)) {
        let call = (sequence, (by, refused.as_ref().map(kept)));
        let place = self
            .recorded
            .last_key_value()
            .map_or(0, |(last, _)| last + 1);
        if let Some((before, _)) = self.calls.insert(client, (place, call)) {
            self.recorded.remove(&before);
        }
        self.recorded.insert(place, client);
        if self.calls.len() > CLIENTS_MAX
            && let Some((_, oldest)) = self.recorded.pop_first()
        {
            self.calls.remove(&oldest);
        }
    }

    /// Locks that are held.
    #[must_use]
    pub fn locks_held(&self) -> usize {
        self.locks.held()
    }

    /// What the transaction would write, now that it has its locks.
    fn carry_out(&self, work: &Work) -> Result<Vec<(Bytes, Option<Bytes>)>, &'static [u8]> {
        let mut written: BTreeMap<&Bytes, Option<Bytes>> = BTreeMap::new();
        let mut bytes = 0;
        for step in &work.steps {
            let (key, item) = (step.key(), self.items.get(step.key()));
            let size = |value: &Option<Bytes>| key.len() + value.as_ref().map_or(0, Bytes::len);
            let replaced = written.get(key).map_or(0, size);
            let stored = || item.and_then(|item| item.value.clone());
            let mut before = || written.get_mut(key).map_or_else(stored, Option::take);
            let value = match step {
                Step::Expect { version, .. } => {
                    if item.and_then(|item| item.version) != *version {
                        return Err(refusal::CHANGED);
                    }
                    continue;
                }
                Step::Lock { .. } => continue,
                Step::Put { value, .. } => Some(value.clone()),
                Step::Delete { .. } => None,
                Step::Add { amount, .. } => Some(add(before().as_deref(), *amount)?),
                Step::Append { value: more, .. } => {
                    // Copied once, however often the transaction appends to it.
                    let whole = before().unwrap_or_default().try_into_mut();
                    let mut whole = whole.unwrap_or_else(|stored| BytesMut::from(&*stored));
                    whole.extend_from_slice(more);
                    Some(whole.freeze())
                }
            };
            bytes = bytes + size(&value) - replaced;
            let most = self.value_bytes_max;
            // A scan returns the key too.
            let is_long = value.as_ref().is_some_and(|value| value.len() > most)
                || size(&value) > most + most / 8;
            if is_long || bytes > WRITES_MAX {
                return Err(refusal::TOO_LARGE);
            }
            written.insert(key, value);
        }
        let written = written.into_iter().map(|(key, value)| (key.clone(), value));
        Ok(written.collect())
    }

    fn judge(&self, transaction: Transaction) -> Vote {
        let refuse = |reason| Vote::No {
            reason: Bytes::from_static(reason),
        };
        let Some(work) = self.under_way.get(&transaction) else {
            return refuse(refusal::MALFORMED);
        };
        match self.carry_out(work) {
            Err(reason) => refuse(reason),
            Ok(writes) if writes.is_empty() && work.call.is_none() && self.frees_readers => {
                Vote::ReadOnly
            }
            // Yes even if it only reads here: its locks have to last until all other shards have theirs.
            Ok(writes) => Vote::Yes {
                redo: encode(&Redo {
                    age: work.age,
                    locks: work.locks(),
                    call: work.call,
                    writes,
                    refused: work.refused.clone(),
                }),
            },
        }
    }

    /// Turns what the lock table decided into votes. A vote that releases locks may decide more transactions.
    fn settle(&mut self, mut verdicts: Vec<Verdict>, votes: &mut Votes) {
        while !verdicts.is_empty() {
            let mut more = Vec::new();
            for verdict in verdicts.drain(..) {
                let (transaction, vote) = match verdict {
                    Verdict::Granted(transaction) => (transaction, self.judge(transaction)),
                    Verdict::Refused(transaction) | Verdict::Wounded(transaction) => {
                        (transaction, locked())
                    }
                };
                if matches!(vote, Vote::Yes { .. }) {
                    self.look(transaction);
                } else {
                    self.under_way.remove(&transaction);
                    self.locks.release(transaction, &mut more);
                }
                votes.push((transaction, vote));
            }
            verdicts = more;
        }
    }

    fn free(&mut self, transaction: Transaction, votes: &mut Votes) {
        self.under_way.remove(&transaction);
        let mut verdicts = Vec::new();
        self.locks.release(transaction, &mut verdicts);
        self.settle(verdicts, votes);
        self.cut_when_drained(votes);
    }
}

/// The vote on a transaction that may succeed when it is repeated.
const fn locked() -> Vote {
    let reason = Bytes::from_static(LOCKED);
    Vote::No { reason }
}

fn add(value: Option<&[u8]>, amount: i64) -> Result<Bytes, &'static [u8]> {
    let text = core::str::from_utf8(value.unwrap_or(b"0")).map_err(|_| refusal::NO_NUMBER)?;
    let number: i64 = text.parse().map_err(|_| refusal::NO_NUMBER)?;
    let sum = number.checked_add(amount).ok_or(refusal::NO_NUMBER)?;
    if sum < 0 {
        return Err(refusal::BELOW_ZERO);
    }
    Ok(sum.to_string().into())
}

impl Resource for Store {
    fn prepare(&mut self, transaction: Transaction, work: Bytes, votes: &mut Votes) {
        let Ok(work) = decode::<Work>(work) else {
            let reason = Bytes::from_static(refusal::MALFORMED);
            return votes.push((transaction, Vote::No { reason }));
        };
        // It must not wait here: at another shard the cut may wait for it.
        if self.cuts.is_holding() {
            return votes.push((transaction, locked()));
        }
        let is_cut = work.is_cut();
        self.under_way.insert(transaction, work);
        if is_cut {
            self.cuts.hold(transaction);
            return self.cut_when_drained(votes);
        }
        self.lock(transaction, votes);
    }

    fn recovered(&mut self, transaction: Transaction, redo: Bytes) {
        // Decoding cannot fail: this shard logged it.
        if let Ok(redo) = decode::<Redo>(redo) {
            self.locks.hold(transaction, redo.age, redo.locks);
        }
    }

    fn commit(&mut self, transaction: Transaction, redo: Bytes, votes: &mut Votes) {
        if let Ok(redo) = decode::<Redo>(redo)
            && !self.covered.contains(&transaction)
            && self.applied.insert(transaction)
        {
            let version = Some(transaction);
            self.fresh += COMMIT_BYTES;
            for (key, value) in redo.writes {
                self.fresh += key.len() + value.as_ref().map_or(0, Bytes::len);
                // A slice, however long, would keep all other values of the record.
                let value = value.as_deref().map(Bytes::copy_from_slice);
                let item = Item { version, value };
                let known = self.items.get_mut(&key);
                self.cuts.overwrite(&key, known.as_deref());
                match known {
                    Some(known) => *known = item,
                    // The key stays for ever, and the values that came with it do not.
                    None => drop(self.items.insert(Bytes::copy_from_slice(&key), item)),
                }
            }
            if let Some((client, sequence)) = redo.call {
                self.record(client, (sequence, (transaction, redo.refused)));
            }
        }
        self.cuts.release(transaction);
        self.free(transaction, votes);
    }

    fn abort(&mut self, transaction: Transaction, votes: &mut Votes) {
        self.cuts.forget(transaction);
        self.free(transaction, votes);
    }

    fn checkpoint(&mut self) -> Option<Bytes> {
        let is_due = self.applied.len() >= self.checkpoint_every || self.fresh >= CHECKPOINT_BYTES;
        if !is_due || self.fresh < growth::by_default(self.covers) {
            return None;
        }
        self.covered = core::mem::take(&mut self.applied);
        let mut out = Vec::new();
        let items = self.items.iter();
        let items = items.map(|(key, item)| (key.clone(), item.clone()));
        items.collect::<Vec<_>>().put(&mut out);
        let calls = self.recorded.values();
        let calls = calls.filter_map(|client| Some((*client, self.last_call(*client)?.clone())));
        calls.collect::<Vec<_>>().put(&mut out);
        (self.fresh, self.covers) = (0, out.len());
        Some(out.into())
    }

    fn restore(&mut self, state: Bytes) {
        type State = (Vec<(Bytes, Item)>, Vec<(ClientId, (Sequence, Told))>);
        (self.fresh, self.covers) = (0, state.len());
        if let Ok((items, calls)) = decode::<State>(state) {
            let items = items.into_iter().map(|(key, mut item)| {
                item.value = item.value.as_deref().map(Bytes::copy_from_slice);
                (Bytes::copy_from_slice(&key), item)
            });
            self.items = items.collect();
            (self.calls, self.recorded) = (BTreeMap::new(), BTreeMap::new());
            for (client, call) in calls {
                self.record(client, call);
            }
        }
    }
}

#[cfg(test)]
mod tests;
