//! [`HashedMap`]: a hash map for deterministic code whose keys come from clients.

mod key_index;
mod table;
#[cfg(test)]
mod tests;

pub use key_index::KeyIndex;
pub(crate) use table::{Keyed, Table};

use crate::{digest, prefetch::stage};
use alloc::vec::{self, Vec};
use core::{
    borrow::Borrow,
    fmt,
    hash::{Hash, Hasher},
    mem,
    ops::Index,
};

/// A hash map that behaves like a `BTreeMap`.
///
/// - Nothing exposes the hash order. Iteration, `Hash` and `Debug` sort the entries on each call, so
///   keep them off hot paths. The scans that take an `Fn` do not sort all entries.
/// - It grows by a few thousand entries at a time, whatever its size.
/// - With keys that were chosen to collide, an operation takes logarithmic time.
#[derive(Clone)]
pub struct HashedMap<K, V> {
    table: Table<K, (K, V)>,
}

impl<K: Hash + Ord + Clone, V> Keyed for (K, V) {
    type Key = K;

    #[inline]
    fn key(&self) -> &K {
        &self.0
    }

    #[inline]
    fn key_hash(&self) -> u64 {
        digest(&self.0)
    }
}

impl<K, V> HashedMap<K, V> {
    /// An empty map. Does not allocate.
    #[must_use]
    pub const fn new() -> Self {
        Self { table: Table::new() }
    }

    /// The number of entries.
    #[inline]
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether the map is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all entries and frees their memory.
    pub fn clear(&mut self) {
        *self = Self::new();
    }

    /// The caller must not let the order of the entries have any effect.
    pub(crate) fn iter_unordered(&self) -> impl Iterator<Item = &(K, V)> {
        self.table.iter_unordered()
    }

    /// The number of entries that satisfy `predicate`.
    pub fn count_where(&self, predicate: impl Fn(&K, &V) -> bool) -> usize {
        let entries = self.table.iter_unordered();
        entries.filter(|(key, value)| predicate(key, value)).count()
    }

    /// The smallest result of `measure`.
    pub fn min_of<T: Ord>(&self, measure: impl Fn(&K, &V) -> Option<T>) -> Option<T> {
        let entries = self.table.iter_unordered();
        entries.filter_map(|(key, value)| measure(key, value)).min()
    }

    /// The largest result of `measure`.
    pub fn max_of<T: Ord>(&self, measure: impl Fn(&K, &V) -> Option<T>) -> Option<T> {
        let entries = self.table.iter_unordered();
        entries.filter_map(|(key, value)| measure(key, value)).max()
    }
}

impl<K: Hash + Ord + Clone, V> HashedMap<K, V> {
    /// The value of `key`.
    #[inline]
    pub fn get(&self, key: &K) -> Option<&V> {
        Some(&self.table.find(digest(key), key)?.1)
    }

    /// The values that `keys` probably have. Only for [prefetching](crate::prefetch).
    #[inline]
    pub(crate) fn candidates(
        &self,
        keys: impl Iterator<Item = impl Borrow<K>>,
    ) -> impl Iterator<Item = &V> {
        let hashes = stage(keys.map(|key| digest(key.borrow())));
        stage(hashes.filter_map(|hash| Some(&self.table.candidate(hash)?.1)))
    }

    /// A mutable reference to the value of `key`.
    #[inline]
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        Some(&mut self.table.find_mut(digest(key), key)?.1)
    }

    /// Whether `key` has a value.
    #[inline]
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// The value of `key`. If there is none, inserts the result of `create_entry`, whose key must be equal
    /// to `key`.
    #[inline]
    pub fn get_or_insert_with(&mut self, key: &K, create_entry: impl FnOnce() -> (K, V)) -> &mut V {
        &mut self.table.find_or_insert_with(digest(key), key, create_entry).1
    }

    /// The value of `key`. If there is none, inserts the default.
    #[inline]
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        self.get_or_insert_with(&key, || (key.clone(), V::default()))
    }

    /// Sets the value of `key`, and returns the previous value.
    #[inline]
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let hash = digest(&key);
        if let Some((_, stored_value)) = self.table.find_mut(hash, &key) {
            return Some(mem::replace(stored_value, value));
        }
        self.table.insert_unique(hash, (key, value));
        None
    }

    /// Removes and returns the value of `key`.
    #[inline]
    pub fn remove(&mut self, key: &K) -> Option<V> {
        Some(self.table.remove(digest(key), key)?.1)
    }

    /// Removes the entries that do not satisfy `predicate`.
    pub fn retain(&mut self, predicate: impl Fn(&K, &V) -> bool) {
        for key in self.keys_where(|key, value| !predicate(key, value)) {
            self.remove(&key);
        }
    }

    /// The keys of the entries that satisfy `predicate`, in order.
    pub fn keys_where(&self, predicate: impl Fn(&K, &V) -> bool) -> Vec<K> {
        let entries = self.table.iter_unordered();
        let matching_entries = entries.filter(|(key, value)| predicate(key, value));
        let mut keys: Vec<K> = matching_entries.map(|(key, _)| key.clone()).collect();
        keys.sort_unstable();
        keys
    }

    /// All entries, sorted by key.
    pub fn iter(&self) -> vec::IntoIter<(&K, &V)> {
        let sorted_entries = self.table.sorted_entries().into_iter();
        let entries: Vec<_> = sorted_entries.map(|(key, value)| (key, value)).collect();
        entries.into_iter()
    }

    /// All entries, sorted by key, with mutable values.
    pub fn iter_mut(&mut self) -> vec::IntoIter<(&K, &mut V)> {
        let entries = self.table.iter_unordered_mut();
        sort_by_key(entries.map(|(key, value)| (&*key, value)).collect())
    }

    /// All keys, sorted.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + ExactSizeIterator + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// All values, sorted by key.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + ExactSizeIterator + Clone {
        self.iter().map(|(_, value)| value)
    }
}

fn sort_by_key<K: Ord, V>(mut entries: Vec<(K, V)>) -> vec::IntoIter<(K, V)> {
    entries.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    entries.into_iter()
}

impl<K, V> Default for HashedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Hash + Ord + Clone, V: PartialEq> PartialEq for HashedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let mut entries = self.table.iter_unordered();
        self.len() == other.len() && entries.all(|(key, value)| other.get(key) == Some(value))
    }
}

impl<K: Hash + Ord + Clone, V: Eq> Eq for HashedMap<K, V> {}

impl<K: Hash + Ord + Clone, V: Hash> Hash for HashedMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.table.sorted_entries().hash(state);
    }
}

impl<K: Hash + Ord + Clone + fmt::Debug, V: fmt::Debug> fmt::Debug for HashedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Hash + Ord + Clone, V> Index<&K> for HashedMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key is in the map")
    }
}

impl<K: Hash + Ord + Clone, V> Extend<(K, V)> for HashedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Hash + Ord + Clone, V> FromIterator<(K, V)> for HashedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<'a, K: Hash + Ord + Clone, V> IntoIterator for &'a HashedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Ord, V> IntoIterator for HashedMap<K, V> {
    type Item = (K, V);
    type IntoIter = vec::IntoIter<(K, V)>;

    fn into_iter(self) -> Self::IntoIter {
        sort_by_key(self.table.into_unordered().collect())
    }
}
