//! The key-value state machine that the harnesses replicate.

use super::entry::Entry;
use crate::{
    Decoder, Field, Index, NodeId, StateMachine, Wire,
    contract::register::Version,
    hashed::{Keyed, Table},
    kv::{self, Operation, Outcome, decode, encode},
    prefetch::{load, load_bytes, stage},
    wire::put_payload,
};
use alloc::{sync::Arc, vec, vec::Vec};
use bytes::Bytes;
use core::{cell::RefCell, fmt, hash::Hasher};
use rustc_hash::FxHasher;

/// The number of hash partitions. A snapshot shares all partitions, and a write to a shared
/// partition copies it first. The longest pause is therefore the copy of one partition rather than
/// of the whole state. A partition that is not shared is written in place.
const PARTITION_COUNT: usize = 1024;
/// A store with at most this many keys has a single partition. A node may have thousands of small
/// stores, and the empty partitions alone would take 40 KiB per store.
const SINGLE_PARTITION_KEYS_MAX: usize = 256;

/// A partition, and whether a snapshot may share it. An unshared partition needs no check of a
/// reference count, which would be an atomic operation on memory that is rarely cached.
#[derive(Clone)]
enum PartitionSlot {
    Owned(Partition),
    Shared(Arc<Partition>),
}

impl PartitionSlot {
    #[inline]
    fn partition(&self) -> &Partition {
        match self {
            Self::Owned(partition) => partition,
            Self::Shared(partition) => partition,
        }
    }

    #[inline]
    fn partition_mut(&mut self) -> &mut Partition {
        if let Self::Shared(partition) = self {
            // Copies the partition if a snapshot still shares it.
            *self = Self::Owned(Arc::unwrap_or_clone(core::mem::take(partition)));
        }
        match self {
            Self::Owned(partition) => partition,
            Self::Shared(partition) => Arc::make_mut(partition),
        }
    }

    fn share(&mut self) -> Arc<Partition> {
        let partition = match self {
            Self::Owned(partition) => Arc::new(core::mem::take(partition)),
            Self::Shared(partition) => Arc::clone(partition),
        };
        *self = Self::Shared(Arc::clone(&partition));
        partition
    }
}

/// One partition of the keys. Iteration is always followed by a sort, so nothing depends on hash
/// order.
#[derive(Clone, Default)]
struct Partition(Table<Vec<u8>, Entry>);

impl Keyed for Entry {
    type Key = [u8];

    #[inline]
    fn key(&self) -> &[u8] {
        self.key()
    }

    #[inline]
    fn key_hash(&self) -> u64 {
        hash(self.key())
    }
}

impl Partition {
    fn sorted_entries(&self) -> Vec<&Entry> {
        self.0.sorted_entries()
    }

    #[inline]
    fn find(&self, hash: u64, key: &[u8]) -> Option<&Entry> {
        self.0.find(hash, key)
    }

    #[inline]
    fn entry(&mut self, hash: u64, key: &[u8]) -> &mut Entry {
        self.0.find_or_insert_with(hash, key, || Entry::new(key))
    }
}

impl PartialEq for Partition {
    fn eq(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.sorted_entries() == other.sorted_entries()
    }
}

impl Eq for Partition {}

impl fmt::Debug for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.sorted_entries().into_iter();
        f.debug_map()
            .entries(entries.map(|entry| (entry.key(), (entry.version, entry.value()))))
            .finish()
    }
}

/// A key-value store that keeps the version and the newest value of each key.
#[derive(Clone)]
pub struct KeyValue {
    /// In a `RefCell` because taking a snapshot changes the representation, though not the value.
    partitions: RefCell<Vec<PartitionSlot>>,
}

impl Default for KeyValue {
    fn default() -> Self {
        Self { partitions: RefCell::new(vec![PartitionSlot::Owned(Partition::default())]) }
    }
}

impl PartialEq for KeyValue {
    fn eq(&self, other: &Self) -> bool {
        let (own_partitions, other_partitions) =
            (self.partitions.borrow(), other.partitions.borrow());
        own_partitions
            .iter()
            .map(PartitionSlot::partition)
            .eq(other_partitions.iter().map(PartitionSlot::partition))
    }
}

impl Eq for KeyValue {}

impl fmt::Debug for KeyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let partitions = self.partitions.borrow();
        f.debug_list().entries(partitions.iter().map(PartitionSlot::partition)).finish()
    }
}

#[inline]
fn hash(key: &[u8]) -> u64 {
    let mut hasher = FxHasher::default();
    hasher.write(key);
    hasher.finish()
}

/// The partition for `hash`. Uses different bits than the partition's own hash table.
#[inline]
const fn partition_index(hash: u64, partition_count: usize) -> usize {
    (hash >> 12) as usize & (partition_count - 1)
}

/// Distributes the entries of `only_partition` over [`PARTITION_COUNT`] partitions.
#[cold]
fn split(only_partition: Partition) -> Vec<PartitionSlot> {
    let mut partitions = vec![PartitionSlot::Owned(Partition::default()); PARTITION_COUNT];
    for entry in only_partition.0.into_unordered() {
        let hash = entry.key_hash();
        let Partition(partition) =
            partitions[partition_index(hash, PARTITION_COUNT)].partition_mut();
        partition.insert_unique(hash, entry);
    }
    partitions
}

impl KeyValue {
    /// Calls `f` with the entry of a key, if there is one.
    #[inline]
    fn with_entry<T>(&self, key: &[u8], f: impl FnOnce(Option<&Entry>) -> T) -> T {
        let hash = hash(key);
        let partitions = self.partitions.borrow();
        f(partitions[partition_index(hash, partitions.len())].partition().find(hash, key))
    }

    #[inline]
    fn entry(&mut self, key: &[u8]) -> &mut Entry {
        let hash = hash(key);
        let partitions = self.partitions.get_mut();
        // Split based on the number of keys alone, so that equal stores have equal partitions.
        if let [only_partition] = &mut partitions[..]
            && only_partition.partition().0.len() == SINGLE_PARTITION_KEYS_MAX
            && only_partition.partition().find(hash, key).is_none()
        {
            *partitions = split(core::mem::take(only_partition.partition_mut()));
        }
        let slot_index = partition_index(hash, partitions.len());
        partitions[slot_index].partition_mut().entry(hash, key)
    }

    #[inline]
    fn write(&mut self, index: Index, key: &[u8], value: &[u8]) -> Outcome {
        let entry = self.entry(key);
        entry.set(value);
        Outcome::Written { position: index.0, version: entry.version }
    }

    fn get(&self, index: Index, key: &Bytes) -> Outcome {
        self.with_entry(key, |stored_entry| {
            let (version, value) = stored_entry
                .map_or((Version::ZERO, &[][..]), |entry| (entry.version, entry.value()));
            Outcome::Value { position: index.0, version, value: Bytes::copy_from_slice(value) }
        })
    }
}

impl KeyValue {
    /// Returns `None` for a command that cannot be decoded.
    fn execute(&mut self, index: Index, command: &[u8]) -> Option<Outcome> {
        if let Some((key, value)) = kv::as_put(command) {
            return Some(self.write(index, key, value));
        }
        match decode(Bytes::copy_from_slice(command)) {
            Ok(Operation::Put { key, value }) => Some(self.write(index, &key, &value)),
            Ok(Operation::CompareAndSet { key, expected, value }) => {
                let current_version = self.with_entry(&key, |stored_entry| {
                    stored_entry.map_or(Version::ZERO, |entry| entry.version)
                });
                Some(if current_version == expected {
                    self.write(index, &key, &value)
                } else {
                    Outcome::Mismatch { position: index.0, version: current_version }
                })
            }
            Ok(Operation::Get { key }) => Some(self.get(index, &key)),
            Ok(Operation::WhoLeads {}) | Err(_) => None,
        }
    }
}

impl StateMachine for KeyValue {
    fn application_name(&self) -> &'static str {
        crate::application::BUILT_IN_APPLICATION
    }

    /// A command that cannot be decoded gets an empty result.
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        self.execute(index, command).map_or_else(Bytes::new, |outcome| encode(&outcome))
    }

    fn apply_into(&mut self, index: Index, command: &[u8], result: &mut Vec<u8>) {
        if let Some(outcome) = self.execute(index, command) {
            outcome.encode(result);
        }
    }

    fn prefetch_commands(&self, commands: &[&[u8]]) {
        let partitions = self.partitions.borrow();
        // A store with a single partition is small enough to stay in the cache.
        if partitions.len() == 1 {
            return;
        }
        let hashes =
            stage(commands.iter().filter_map(|command| Some(hash(kv::as_put(command)?.0))));
        let tables = stage(hashes.map(|hash| {
            (hash, &partitions[partition_index(hash, partitions.len())].partition().0)
        }));
        let entries = stage(tables.filter_map(|(hash, table)| table.candidate(hash)));
        entries.clone().for_each(|entry| load((entry.version, entry.value().len())));
        entries.clone().for_each(Entry::prefetch);
        entries.for_each(|entry| load_bytes(entry.bytes()));
    }

    /// Keys cannot be deleted, but their values can be emptied.
    fn frees_space(&self, command: &[u8]) -> bool {
        match decode(Bytes::copy_from_slice(command)) {
            Ok(Operation::Put { key, value } | Operation::CompareAndSet { key, value, .. }) => {
                value.is_empty() && self.with_entry(&key, |entry| entry.is_some())
            }
            _ => false,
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

    fn checksum(&self) -> Option<crate::application::checksum::Checksum> {
        Some(super::checksum::of_snapshot(self.snapshot()))
    }

    type Snapshot = Frozen;

    /// Shares the data instead of copying it, except for the short values of a store with few keys.
    fn snapshot(&self) -> Frozen {
        let mut partitions = self.partitions.borrow_mut();
        let share_all = |partitions: &mut [PartitionSlot]| {
            partitions.iter_mut().map(PartitionSlot::share).collect()
        };
        let shared_partitions: Vec<_> = match &partitions[..] {
            // A chunk holds at least one whole partition, and even a few values may be large.
            [only_partition] => share_all(&mut split(only_partition.partition().clone())),
            _ => share_all(&mut partitions),
        };
        Frozen(shared_partitions.into_iter())
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        *self = Self::default();
        for chunk in chunks {
            let mut input = Decoder::new(chunk);
            while input.remaining() > 0 {
                let mut decode_entry = || {
                    let key = <Bytes as Field>::take(&mut input)?;
                    let version = Version::take(&mut input)?;
                    let value = <Bytes as Field>::take(&mut input)?;
                    Ok::<_, crate::DecodeError>((key, version, value))
                };
                let (key, version, value) =
                    decode_entry().map_err(|_| "the snapshot's entries are damaged")?;
                let entry = self.entry(&key);
                entry.set(&value);
                entry.version = version;
            }
        }
        Ok(())
    }
}

/// The maximum overhead of an entry in a snapshot: a version and two lengths.
const ENTRY_OVERHEAD_BYTES_MAX: usize = 3 * 10;

/// A snapshot of a [`KeyValue`]. A chunk consists of whole partitions and ends once it reaches 64
/// KiB. Each partition is dropped once it has been read.
#[derive(Debug)]
pub struct Frozen(vec::IntoIter<Arc<Partition>>);

impl Iterator for Frozen {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut chunk = Vec::new();
        for partition in self.0.by_ref() {
            let entries = partition.sorted_entries();
            let entry_sizes = entries
                .iter()
                .map(|entry| ENTRY_OVERHEAD_BYTES_MAX + entry.key().len() + entry.value().len());
            chunk.reserve(entry_sizes.sum());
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

    const LARGE_VALUE_BYTES: usize = 4 << 10;

    fn put(machine: &mut KeyValue, index: u64, key: u64, value: &[u8]) {
        let command = encode(&Operation::Put {
            key: Bytes::copy_from_slice(&key.to_le_bytes()),
            value: Bytes::copy_from_slice(value),
        });
        machine.apply(Index(index), &command);
    }

    /// The contract of [`StateMachine`]: a snapshot is unaffected by commands applied later.
    #[test]
    fn a_snapshot_is_unaffected_by_later_writes() {
        let mut machine = KeyValue::default();
        for key in 0..5_000 {
            put(&mut machine, key + 1, key, &[7; 100]);
        }
        let state_at_snapshot = machine.clone();
        let mut snapshot = machine.snapshot();
        let mut chunks = vec![snapshot.next().expect("there is more than nothing")];
        for key in (0..6_000).step_by(3) {
            put(&mut machine, 5_001 + key, key, &[8; 90]);
        }
        chunks.extend(snapshot);
        assert!(chunks.len() > 5 && chunks.iter().all(|chunk| chunk.len() < 1 << 20));
        let mut restored = KeyValue::default();
        put(&mut restored, 1, 9_999, b"gone");
        restored.restore(chunks.into_iter()).expect("it is whole");
        assert!(restored == state_at_snapshot && restored != machine);
    }

    #[test]
    fn a_small_store_has_one_partition_and_keeps_its_keys_when_split() {
        let mut machine = KeyValue::default();
        for key_count in 1..=SINGLE_PARTITION_KEYS_MAX as u64 + 2 {
            put(&mut machine, 2 * key_count, key_count, &[7; LARGE_VALUE_BYTES]);
            put(&mut machine, 2 * key_count + 1, 1, b"known");
            let expected_partitions =
                if key_count <= SINGLE_PARTITION_KEYS_MAX as u64 { 1 } else { PARTITION_COUNT };
            assert_eq!(machine.partitions.borrow().len(), expected_partitions);
            if key_count + 2 > SINGLE_PARTITION_KEYS_MAX as u64 {
                assert!(machine.snapshot().all(|chunk| chunk.len() < 100 << 10));
                let mut restored = KeyValue::default();
                restored.restore(machine.snapshot()).expect("it is whole");
                assert!(restored == machine, "{key_count} keys");
                let has_key =
                    |key: u64| restored.with_entry(&key.to_le_bytes(), |entry| entry.is_some());
                assert!((1..=key_count).all(has_key), "{key_count} keys");
            }
        }
    }

    #[test]
    fn only_data_written_while_the_state_is_frozen_is_copied() {
        let mut machine = KeyValue::default();
        // Enough keys that no partition is empty; empty partitions are shared anyway.
        for key in 0..20_000 {
            put(&mut machine, key + 1, key, &[7; 100]);
        }
        let snapshot = machine.snapshot();
        for index in 0..50 {
            put(&mut machine, 20_001 + index, 3, b"again and again");
        }
        let count_shared = |machine: &KeyValue| {
            let is_shared = |slot: &&PartitionSlot| matches!(slot, PartitionSlot::Shared(partition) if Arc::strong_count(partition) > 1);
            machine.partitions.borrow().iter().filter(is_shared).count()
        };
        assert_eq!(count_shared(&machine), PARTITION_COUNT - 1);
        drop(snapshot);
        put(&mut machine, 21_000, 4, b"in place");
        assert_eq!(count_shared(&machine), 0);
    }

    #[test]
    fn a_long_value_is_shared_with_a_snapshot_until_overwritten() {
        let mut machine = KeyValue::default();
        let large_value = [7; 2 * LARGE_VALUE_BYTES];
        put(&mut machine, 1, 1, &large_value);
        let state_at_snapshot = machine.clone();
        let snapshot = machine.snapshot();
        put(&mut machine, 2, 1, &[8; 3 * LARGE_VALUE_BYTES]);
        let mut restored = KeyValue::default();
        restored.restore(snapshot).expect("it is whole");
        assert_eq!(restored, state_at_snapshot);
        let key = 1u64.to_le_bytes();
        for value in [&large_value[..], &[9; LARGE_VALUE_BYTES], b"short", &large_value] {
            put(&mut machine, 3, 1, value);
            assert!(
                machine.with_entry(&key, |entry| {
                    entry.is_some_and(|entry| entry.value() == value)
                })
            );
        }
    }

    /// Keys that are numbers, or names that end in numbers, are spread evenly enough.
    #[test]
    fn partitions_are_of_similar_size() {
        for key_prefix in ["", "key-", "user/profile/"] {
            let mut keys_per_partition = vec![0; PARTITION_COUNT];
            for number in 0..100_000_u32 {
                let key = alloc::format!("{key_prefix}{number}");
                keys_per_partition[partition_index(hash(key.as_bytes()), PARTITION_COUNT)] += 1;
            }
            let largest_size = keys_per_partition.iter().max().copied().unwrap_or(0);
            assert!(largest_size < 3 * 100_000 / PARTITION_COUNT, "{key_prefix}: {largest_size}");
        }
    }
}
