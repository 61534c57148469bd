//! Caches the newest known value of each key, which determines the next version to propose. A stale
//! entry only costs a round trip.

use crate::{
    contract::register::{Key, Version},
    hashed::KeyIndex,
    prefetch::{load, load_shared, stage},
    wire::kept,
};
use alloc::{vec, vec::Vec};
use bytes::Bytes;

/// The result of a lookup.
pub(super) enum Lookup<'a> {
    /// The newest known version and its value.
    Known(Version, &'a Bytes),
    /// The key was cached before, so it probably has a value.
    Forgotten,
    /// This node has never learned anything about the key.
    New,
}

#[derive(Clone, Debug, Default)]
struct CacheEntry {
    key: Key,
    /// `None` once it is known to be stale.
    newest_value: Option<(Version, Bytes)>,
    /// The neighbours in a ring that is ordered by the last update.
    older_position: usize,
    newer_position: usize,
}

/// The entry that closes the ring, between the newest and the oldest. It has no key.
const SENTINEL: usize = 0;

/// Holds a bounded number of keys and evicts the least recently updated one.
#[derive(Clone, Debug)]
pub(super) struct Cache {
    keys_max: usize,
    positions: KeyIndex,
    entries: Vec<CacheEntry>,
    /// A Bloom filter of the evicted keys, with one hash function. Empty until the first eviction.
    evicted_filter: Vec<u64>,
}

impl Cache {
    pub(super) fn new(keys_max: usize) -> Self {
        Self {
            keys_max: keys_max.max(1),
            positions: KeyIndex::default(),
            entries: vec![CacheEntry::default()],
            evicted_filter: Vec::new(),
        }
    }

    pub(super) fn lookup(&self, key: &Key) -> Lookup<'_> {
        match self.positions.get(key).map(|position| &self.entries[position].newest_value) {
            Some(Some((version, value))) => Lookup::Known(*version, value),
            None if !self.may_have_been_evicted(key) => Lookup::New,
            Some(None) | None => Lookup::Forgotten,
        }
    }

    /// Loads the entries of `keys` into the CPU cache, and their neighbours if `will_update` is set.
    #[inline]
    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>, will_update: bool) {
        let entries = self.positions.candidates(keys).map(|position| &self.entries[position]);
        for entry in stage(
            entries.inspect(|entry| load((entry.newest_value.is_some(), entry.newer_position))),
        ) {
            if let Some((_, value)) = &entry.newest_value {
                load_shared(value);
                load(value.last().copied());
            }
            if will_update {
                load(self.entries[entry.older_position].newer_position);
                load(self.entries[entry.newer_position].older_position);
            }
        }
    }

    pub(super) fn version(&self, key: &Key) -> Option<Version> {
        match self.lookup(key) {
            Lookup::Known(version, _) => Some(version),
            Lookup::Forgotten | Lookup::New => None,
        }
    }

    /// The cached value, if it is that of exactly this version.
    pub(super) fn value(&self, key: &Key, version: Version) -> Option<&Bytes> {
        match self.lookup(key) {
            Lookup::Known(cached_version, value) if cached_version == version => Some(value),
            _ => None,
        }
    }

    /// Records that `value` was chosen.
    pub(super) fn update(&mut self, key: &Key, version: Version, value: &Bytes) {
        self.update_with(key, version, || kept(value));
    }

    /// Like [`update`](Self::update), where the caller decides whether the value needs a copy.
    pub(super) fn update_with(
        &mut self,
        key: &Key,
        version: Version,
        make_value: impl FnOnce() -> Bytes,
    ) {
        let position = self.positions.get(key);
        let position = position.unwrap_or_else(|| self.insert(key));
        let newest_value = &mut self.entries[position].newest_value;
        if newest_value.as_ref().is_none_or(|(cached_version, _)| *cached_version < version) {
            *newest_value = Some((version, make_value()));
            self.move_to_newest(position);
        }
    }

    pub(super) fn invalidate(&mut self, key: &Key) {
        if let Some(position) = self.positions.get(key) {
            self.entries[position].newest_value = None;
        }
    }

    /// Returns the position of an empty entry for `key`.
    fn insert(&mut self, key: &Key) -> usize {
        let position = if self.positions.count() < self.keys_max {
            let position = self.entries.len();
            self.entries.push(CacheEntry {
                older_position: position,
                newer_position: position,
                ..CacheEntry::default()
            });
            position
        } else {
            self.evict_oldest()
        };
        // Copy the key: a slice would keep the first value's buffer alive while the key is cached.
        let key = Key::copy_from_slice(key);
        self.positions.insert(&key, position);
        self.entries[position].key = key;
        position
    }

    fn evict_oldest(&mut self) -> usize {
        let oldest_position = self.entries[SENTINEL].newer_position;
        self.entries[oldest_position].newest_value = None;
        let key = &self.entries[oldest_position].key;
        self.positions.remove(key);
        let (word_index, bit_mask) = self.filter_bit(key);
        self.evicted_filter.resize(self.keys_max, 0);
        self.evicted_filter[word_index] |= bit_mask;
        oldest_position
    }

    fn move_to_newest(&mut self, position: usize) {
        let CacheEntry { older_position, newer_position, .. } = self.entries[position];
        self.link(older_position, newer_position);
        self.link(self.entries[SENTINEL].older_position, position);
        self.link(position, SENTINEL);
    }

    fn link(&mut self, older_position: usize, newer_position: usize) {
        self.entries[older_position].newer_position = newer_position;
        self.entries[newer_position].older_position = older_position;
    }

    fn may_have_been_evicted(&self, key: &Key) -> bool {
        let (word_index, bit_mask) = self.filter_bit(key);
        self.evicted_filter.get(word_index).is_some_and(|word| word & bit_mask != 0)
    }

    /// Uses FNV-1a, which unlike the map's hash is the same on every machine, so seeds replay.
    fn filter_bit(&self, key: &Key) -> (usize, u64) {
        let hash = key.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
        });
        ((hash / 64 % self.keys_max as u64) as usize, 1 << (hash % 64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_key_does_not_pin_its_source_buffer() {
        let source_buffer = Bytes::from(alloc::vec![7; 1 << 20]);
        let mut cache = Cache::new(2);
        let mut update = |key: &Bytes, version, value: &Bytes| {
            cache.update(key, Version(version), value);
            cache.positions.count()
        };
        update(&source_buffer.slice(..8), 1, &source_buffer.slice(8..));
        update(&source_buffer.slice(..8), 2, &source_buffer.slice(..100));
        assert!(source_buffer.is_unique());
        update(&"second".into(), 1, &source_buffer);
        assert_eq!(update(&"third".into(), 1, &source_buffer), 2);
        assert_eq!(cache.version(&source_buffer.slice(..8)), None, "the oldest one");
        assert_eq!(cache.entries.len(), 1 + 2);
    }

    #[test]
    fn the_least_recently_updated_key_is_evicted_and_is_not_taken_for_new() {
        let mut cache = Cache::new(3);
        for (version, key) in (1..).zip(["a", "b", "c", "a", "a", "d", "c", "e"]) {
            assert!(
                cache.version(&key.into()).is_some()
                    || matches!(cache.lookup(&key.into()), Lookup::New)
            );
            cache.update(&key.into(), Version(version), &Bytes::new());
        }
        let is_forgotten =
            |key: &'static str| matches!(cache.lookup(&key.into()), Lookup::Forgotten);
        assert_eq!(["a", "b", "c", "d", "e"].map(is_forgotten), [true, true, false, false, false]);
    }
}
