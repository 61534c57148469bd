//! The key-value store that harnesses replicate, as a state machine.

use crate::{
    Decoder, Field, Index, NodeId, StateMachine, Wire,
    contract::register::Version,
    kv::{self, Operation, Outcome, decode, encode},
    wire::put_payload,
};
use alloc::{sync::Arc, vec, vec::Vec};
use bytes::Bytes;
use core::{cell::RefCell, fmt, hash::Hasher};
use hashbrown::HashTable;
use rustc_hash::FxHasher;

/// The number of parts that the keys are split into. Freezing the state shares all parts; a write to a shared
/// part copies it first. So the longest pause is a copy of this fraction of the state, whatever its size, and
/// a part that is not shared is written in place.
const PARTS: usize = 1024;
/// Up to so many keys are in one part: a node may have thousands of small stores, and the parts alone take 32 KiB.
const FEW: usize = 256;

/// A part, and whether a frozen state may share it. A part that was never shared needs no look at its
/// reference count, which would be an atomic operation on memory that is rarely in the cache.
#[derive(Clone)]
enum Held {
    Alone(Part),
    Shared(Arc<Part>),
}

impl Held {
    #[inline]
    fn part(&self) -> &Part {
        match self {
            Self::Alone(part) => part,
            Self::Shared(part) => part,
        }
    }

    #[inline]
    fn part_mut(&mut self) -> &mut Part {
        if let Self::Shared(part) = self {
            // Copied if a frozen state still shares it.
            *self = Self::Alone(Arc::unwrap_or_clone(core::mem::take(part)));
        }
        match self {
            Self::Alone(part) => part,
            Self::Shared(part) => Arc::make_mut(part),
        }
    }

    fn share(&mut self) -> Arc<Part> {
        let part = match self {
            Self::Alone(part) => Arc::new(core::mem::take(part)),
            Self::Shared(part) => Arc::clone(part),
        };
        *self = Self::Shared(Arc::clone(&part));
        part
    }
}

/// From so many bytes on, a frozen state shares a value instead of having it copied.
const LONG: usize = 4 << 10;

/// A key with its version and newest value. Key and value are in one allocation: a busy node writes to
/// another key each time, and each cache miss costs as much as the rest of the write.
#[derive(Clone, PartialEq, Eq)]
struct Entry {
    version: Version,
    key_bytes: usize,
    bytes: Vec<u8>,
    /// The value, if it is long.
    long: Option<Arc<Vec<u8>>>,
}

impl Entry {
    fn new(key: &[u8]) -> Self {
        Self {
            version: Version::ZERO,
            key_bytes: key.len(),
            bytes: key.to_vec(),
            long: None,
        }
    }

    #[inline]
    fn key(&self) -> &[u8] {
        &self.bytes[..self.key_bytes]
    }

    #[inline]
    fn value(&self) -> &[u8] {
        match &self.long {
            Some(long) => long,
            None => &self.bytes[self.key_bytes..],
        }
    }

    /// Reuses the allocation of the previous value, unless a long one leaves much more than is needed: a put of a known key
    /// allocates nothing.
    #[inline]
    fn set(&mut self, value: &[u8]) {
        self.version = self.version.next();
        self.bytes.truncate(self.key_bytes);
        if value.len() < LONG {
            self.long = None;
            self.bytes.extend_from_slice(value);
        } else if let Some(own) = self.long.as_mut().and_then(Arc::get_mut)
            && own.capacity() / 2 <= value.len()
        {
            own.clear();
            own.extend_from_slice(value);
        } else {
            self.long = Some(Arc::new(value.to_vec()));
        }
    }
}

/// A share of the keys. It is only iterated to be sorted, so nothing depends on the order of a hash.
#[derive(Clone, Default)]
struct Part(HashTable<Entry>);

impl Part {
    fn sorted(&self) -> Vec<&Entry> {
        let mut entries: Vec<&Entry> = self.0.iter().collect();
        entries.sort_unstable_by(|one, other| one.key().cmp(other.key()));
        entries
    }

    #[inline]
    fn find(&self, hash: u64, key: &[u8]) -> Option<&Entry> {
        self.0.find(hash, |entry| entry.key() == key)
    }

    #[inline]
    fn entry(&mut self, hash: u64, key: &[u8]) -> &mut Entry {
        let is_its = |entry: &Entry| entry.key() == key;
        let rehash = |entry: &Entry| self::hash(entry.key());
        self.0
            .entry(hash, is_its, rehash)
            .or_insert_with(|| Entry::new(key))
            .into_mut()
    }
}

impl PartialEq for Part {
    fn eq(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.sorted() == other.sorted()
    }
}

impl Eq for Part {}

impl fmt::Debug for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.sorted().into_iter();
        f.debug_map()
            .entries(entries.map(|entry| (entry.key(), (entry.version, entry.value()))))
            .finish()
    }
}

/// Keys with the version and the newest value of each.
#[derive(Clone)]
pub struct KeyValue {
    /// In a cell, because freezing changes how the state is held and not its value.
    parts: RefCell<Vec<Held>>,
}

impl Default for KeyValue {
    fn default() -> Self {
        Self {
            parts: RefCell::new(vec![Held::Alone(Part::default())]),
        }
    }
}

impl PartialEq for KeyValue {
    fn eq(&self, other: &Self) -> bool {
        let (own, others) = (self.parts.borrow(), other.parts.borrow());
        own.iter().map(Held::part).eq(others.iter().map(Held::part))
    }
}

impl Eq for KeyValue {}

impl fmt::Debug for KeyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts.borrow();
        f.debug_list()
            .entries(parts.iter().map(Held::part))
            .finish()
    }
}

#[inline]
fn hash(key: &[u8]) -> u64 {
    let mut hasher = FxHasher::default();
    hasher.write(key);
    hasher.finish()
}

/// Uses other bits of the hash than a part's own table does.
#[inline]
const fn place(hash: u64, parts: usize) -> usize {
    (hash >> 12) as usize & (parts - 1)
}

/// The entries of `whole` in [`PARTS`] parts.
#[cold]
fn split(whole: Part) -> Vec<Held> {
    let mut parts = vec![Held::Alone(Part::default()); PARTS];
    for entry in whole.0 {
        let rehash = |entry: &Entry| hash(entry.key());
        let hash = rehash(&entry);
        let Part(part) = parts[place(hash, PARTS)].part_mut();
        part.insert_unique(hash, entry, rehash);
    }
    parts
}

impl KeyValue {
    /// Calls `f` with the entry of a key, if there is one.
    #[inline]
    fn known<T>(&self, key: &[u8], f: impl FnOnce(Option<&Entry>) -> T) -> T {
        let hash = hash(key);
        let parts = self.parts.borrow();
        f(parts[place(hash, parts.len())].part().find(hash, key))
    }

    #[inline]
    fn entry(&mut self, key: &[u8]) -> &mut Entry {
        let hash = hash(key);
        let parts = self.parts.get_mut();
        // The number of keys alone decides, so that equal stores have equal parts.
        if let [whole] = &mut parts[..]
            && whole.part().0.len() == FEW
            && whole.part().find(hash, key).is_none()
        {
            *parts = split(core::mem::take(whole.part_mut()));
        }
        let place = place(hash, parts.len());
        parts[place].part_mut().entry(hash, key)
    }

    #[inline]
    fn write(&mut self, index: Index, key: &[u8], value: &[u8]) -> Outcome {
        let entry = self.entry(key);
        entry.set(value);
        Outcome::Written {
            position: index.0,
            version: entry.version,
        }
    }

    fn get(&self, index: Index, key: &Bytes) -> Outcome {
        self.known(key, |known| {
            let (version, value) = known.map_or((Version::ZERO, &[][..]), |entry| {
                (entry.version, entry.value())
            });
            Outcome::Value {
                position: index.0,
                version,
                value: Bytes::copy_from_slice(value),
            }
        })
    }
}

impl KeyValue {
    /// A command that cannot be decoded has no outcome.
    fn execute(&mut self, index: Index, command: &[u8]) -> Option<Outcome> {
        if let Some((key, value)) = kv::as_put(command) {
            return Some(self.write(index, key, value));
        }
        match decode(Bytes::copy_from_slice(command)) {
            Ok(Operation::Put { key, value }) => Some(self.write(index, &key, &value)),
            Ok(Operation::CompareAndSet {
                key,
                expected,
                value,
            }) => {
                let newest = self.known(&key, |known| {
                    known.map_or(Version::ZERO, |entry| entry.version)
                });
                Some(if newest == expected {
                    self.write(index, &key, &value)
                } else {
                    Outcome::Mismatch {
                        position: index.0,
                        version: newest,
                    }
                })
            }
            Ok(Operation::Get { key }) => Some(self.get(index, &key)),
            Ok(Operation::WhoLeads {}) | Err(_) => None,
        }
    }
}

impl StateMachine for KeyValue {
    /// A command that cannot be decoded gets an empty result.
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        self.execute(index, command)
            .map_or_else(Bytes::new, |outcome| encode(&outcome))
    }

    fn apply_into(&mut self, index: Index, command: &[u8], result: &mut Vec<u8>) {
        if let Some(outcome) = self.execute(index, command) {
            outcome.encode(result);
        }
    }

    fn is_read(&self, body: &[u8]) -> bool {
        // The kind is the first byte, so a get is recognised without decoding.
        body.first() == Some(&1)
    }

    fn read(&self, applied: Index, query: &[u8]) -> Bytes {
        match decode(Bytes::copy_from_slice(query)) {
            Ok(Operation::Get { key }) => encode(&self.get(applied, &key)),
            _ => Bytes::new(),
        }
    }

    fn who_leads(&self, body: &[u8], leader: Option<NodeId>) -> Option<Bytes> {
        (body == Operation::WHO_LEADS).then(|| {
            let node = leader.unwrap_or(NodeId(0));
            encode(&Outcome::Leader { node })
        })
    }

    type Snapshot = Frozen;

    /// Shares everything and copies nothing, except for the short values of a store with few keys.
    fn snapshot(&self) -> Frozen {
        let mut parts = self.parts.borrow_mut();
        let share = |parts: &mut [Held]| parts.iter_mut().map(Held::share).collect();
        let shared: Vec<_> = match &parts[..] {
            // A chunk has a part at least, and few values may be long ones.
            [whole] => share(&mut split(whole.part().clone())),
            _ => share(&mut parts),
        };
        Frozen(shared.into_iter())
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        *self = Self::default();
        for chunk in chunks {
            let mut input = Decoder::new(chunk);
            while input.remaining() > 0 {
                let mut entry = || {
                    let key = <Bytes as Field>::take(&mut input)?;
                    let version = Version::take(&mut input)?;
                    let value = <Bytes as Field>::take(&mut input)?;
                    Ok::<_, crate::DecodeError>((key, version, value))
                };
                let (key, version, value) =
                    entry().map_err(|_| "the snapshot's entries are damaged")?;
                let entry = self.entry(&key);
                entry.set(&value);
                entry.version = version;
            }
        }
        Ok(())
    }
}

/// What an entry of a snapshot takes beside its key and its value, at most: a version and two lengths.
const ENTRY_BYTES_MAX: usize = 3 * 10;

/// A frozen [`KeyValue`], read in chunks of 64 KiB or a part. Parts are dropped once they were read.
#[derive(Debug)]
pub struct Frozen(vec::IntoIter<Arc<Part>>);

impl Iterator for Frozen {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut chunk = Vec::new();
        for part in self.0.by_ref() {
            let entries = part.sorted();
            let sizes = entries
                .iter()
                .map(|entry| ENTRY_BYTES_MAX + entry.key().len() + entry.value().len());
            chunk.reserve(sizes.sum());
            for entry in entries {
                put_payload(entry.key(), &mut chunk);
                entry.version.put(&mut chunk);
                put_payload(entry.value(), &mut chunk);
            }
            if chunk.len() >= 64 * 1024 {
                break;
            }
        }
        (!chunk.is_empty()).then(|| chunk.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(machine: &mut KeyValue, index: u64, key: u64, value: &[u8]) {
        let command = encode(&Operation::Put {
            key: Bytes::copy_from_slice(&key.to_le_bytes()),
            value: Bytes::copy_from_slice(value),
        });
        machine.apply(Index(index), &command);
    }

    /// The contract of [`StateMachine`]: a snapshot is the state of one moment, whatever is applied later.
    #[test]
    fn a_frozen_state_stays_as_it_was_while_the_state_goes_on() {
        let mut machine = KeyValue::default();
        for key in 0..5_000 {
            put(&mut machine, key + 1, key, &[7; 100]);
        }
        let before = machine.clone();
        let mut frozen = machine.snapshot();
        let mut chunks = vec![frozen.next().expect("there is more than nothing")];
        for key in (0..6_000).step_by(3) {
            put(&mut machine, 5_001 + key, key, &[8; 90]);
        }
        chunks.extend(frozen);
        assert!(chunks.len() > 5 && chunks.iter().all(|chunk| chunk.len() < 1 << 20));
        let mut restored = KeyValue::default();
        put(&mut restored, 1, 9_999, b"gone");
        restored.restore(chunks.into_iter()).expect("it is whole");
        assert!(restored == before && restored != machine);
    }

    #[test]
    fn a_small_store_has_one_part_and_loses_nothing_when_it_grows() {
        let mut machine = KeyValue::default();
        for keys in 1..=FEW as u64 + 2 {
            put(&mut machine, 2 * keys, keys, &[7; LONG]);
            put(&mut machine, 2 * keys + 1, 1, b"known");
            let parts = if keys <= FEW as u64 { 1 } else { PARTS };
            assert_eq!(machine.parts.borrow().len(), parts);
            if keys + 2 > FEW as u64 {
                assert!(machine.snapshot().all(|chunk| chunk.len() < 100 << 10));
                let mut restored = KeyValue::default();
                restored.restore(machine.snapshot()).expect("it is whole");
                assert!(restored == machine, "{keys} keys");
                let has = |key: u64| restored.known(&key.to_le_bytes(), |entry| entry.is_some());
                assert!((1..=keys).all(has), "{keys} keys");
            }
        }
    }

    #[test]
    fn only_what_is_written_while_a_state_is_frozen_is_copied() {
        let mut machine = KeyValue::default();
        // So many keys that no part is empty: empty parts are shared anyhow.
        for key in 0..20_000 {
            put(&mut machine, key + 1, key, &[7; 100]);
        }
        let frozen = machine.snapshot();
        for index in 0..50 {
            put(&mut machine, 20_001 + index, 3, b"again and again");
        }
        let shared = |machine: &KeyValue| {
            let is_shared =
                |held: &&Held| matches!(held, Held::Shared(part) if Arc::strong_count(part) > 1);
            machine.parts.borrow().iter().filter(is_shared).count()
        };
        assert_eq!(shared(&machine), PARTS - 1);
        drop(frozen);
        put(&mut machine, 21_000, 4, b"in place");
        assert_eq!(shared(&machine), 0);
    }

    #[test]
    fn a_long_value_is_shared_with_a_frozen_state_until_it_is_written() {
        let mut machine = KeyValue::default();
        let long = [7; 2 * LONG];
        put(&mut machine, 1, 1, &long);
        let before = machine.clone();
        let frozen = machine.snapshot();
        put(&mut machine, 2, 1, &[8; 3 * LONG]);
        let mut restored = KeyValue::default();
        restored.restore(frozen).expect("it is whole");
        assert_eq!(restored, before);
        let key = 1u64.to_le_bytes();
        for value in [&long[..], &[9; LONG], b"short", &long] {
            put(&mut machine, 3, 1, value);
            assert!(machine.known(&key, |entry| {
                entry.is_some_and(|entry| entry.value() == value)
            }));
        }
    }

    /// A million keys that had 1 MiB once would take a terabyte.
    #[test]
    fn a_shorter_value_gives_memory_back() {
        let mut machine = KeyValue::default();
        let mut capacity = |bytes| {
            put(&mut machine, 1, 1, &vec![7; bytes]);
            machine.known(&1u64.to_le_bytes(), |entry| {
                let long = entry.and_then(|entry| entry.long.as_ref());
                long.map(|long| long.capacity())
            })
        };
        assert_eq!(capacity(1 << 20), Some(1 << 20));
        assert_eq!(capacity(600 << 10), Some(1 << 20), "it is used again");
        assert_eq!(capacity(5_000), Some(5_000));
    }

    /// Keys that are numbers, or names that end in numbers, are spread evenly enough.
    #[test]
    fn parts_are_of_similar_size() {
        for name in ["", "key-", "user/profile/"] {
            let mut sizes = vec![0; PARTS];
            for number in 0..100_000_u32 {
                let text = alloc::format!("{name}{number}");
                sizes[place(hash(text.as_bytes()), PARTS)] += 1;
            }
            let most = sizes.iter().max().copied().unwrap_or(0);
            assert!(most < 3 * 100_000 / PARTS, "{name}: {most}");
        }
    }
}
