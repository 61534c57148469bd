//! Ordered collections for keys that are allocated consecutively, such as transaction IDs.
//!
//! Entries are grouped into pages of 64 consecutive keys, and a bitmap locates an entry within its
//! page. A transaction in flight is thus found in constant time, and removing the oldest
//! moves no other entry. With scattered keys, operations are still logarithmic.

use super::pages::Pages;
use alloc::collections::VecDeque;
use core::{
    fmt,
    hash::{Hash, Hasher},
    mem,
    ops::{Bound, RangeBounds, RangeInclusive},
};

/// A key of a [`SequenceMap`].
pub trait Sequential: Copy + Ord {
    /// A number that is unique to this key, and has the same order.
    fn ordinal(self) -> u128;
}

impl Sequential for u64 {
    #[inline]
    fn ordinal(self) -> u128 {
        self.into()
    }
}

impl Sequential for crate::Token {
    #[inline]
    fn ordinal(self) -> u128 {
        self.0.into()
    }
}

/// The number of the page of `key`, and its bit there.
#[inline]
fn locate(key: impl Sequential) -> (u128, u64) {
    let ordinal = key.ordinal();
    (ordinal / 64, 1 << (ordinal % 64))
}

#[derive(Clone)]
struct Page<K, V> {
    occupied_bits: u64,
    /// In key order. Never empty.
    entries: VecDeque<(K, V)>,
}

impl<K, V> Page<K, V> {
    /// The index of the entry for `bit`, or else the index at which to insert it.
    #[inline]
    const fn find(&self, bit: u64) -> Result<usize, usize> {
        let index = (self.occupied_bits & (bit - 1)).count_ones() as usize;
        match self.occupied_bits & bit {
            0 => Err(index),
            _ => Ok(index),
        }
    }
}

/// An ordered map for mostly consecutive keys. Its methods behave like those of `BTreeMap`.
#[derive(Clone)]
pub struct SequenceMap<K, V> {
    pages: Pages<Page<K, V>>,
    len: usize,
    /// The empty buffer of the last page that was removed, which the next page reuses.
    spare_buffer: VecDeque<(K, V)>,
}

impl<K, V> SequenceMap<K, V> {
    /// An empty map.
    pub const fn new() -> Self {
        Self { pages: Pages::new(), len: 0, spare_buffer: VecDeque::new() }
    }

    /// The number of entries.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether the map is empty.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// All entries, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        let entries = self.pages.values().flat_map(|page| &page.entries);
        entries.map(|(key, value)| (key, value))
    }

    /// All entries in order, with mutable values.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let entries = self.pages.values_mut().flat_map(|page| &mut page.entries);
        entries.map(|(key, value)| (&*key, value))
    }

    /// All keys, in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// All values, in key order.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// Mutable references to all values, in key order.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }
}

impl<K: Sequential, V> SequenceMap<K, V> {
    /// The entry with the smallest key.
    #[inline]
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        let (key, value) = self.pages.first()?.entries.front()?;
        Some((key, value))
    }

    /// The value for `key`.
    #[inline]
    pub fn get(&self, key: &K) -> Option<&V> {
        let (page_number, bit) = locate(*key);
        let page = self.pages.get(page_number)?;
        Some(&page.entries[page.find(bit).ok()?].1)
    }

    /// A mutable reference to the value for `key`.
    #[inline]
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (page_number, bit) = locate(*key);
        let page = self.pages.get_mut(page_number)?;
        let index = page.find(bit).ok()?;
        Some(&mut page.entries[index].1)
    }

    /// Whether the map contains `key`.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Returns the value for `key`, first inserting the result of `create_value` if there is none.
    pub fn get_or_insert_with(&mut self, key: K, create_value: impl FnOnce() -> V) -> &mut V {
        let (page_number, bit) = locate(key);
        let page = self.pages.get_or_insert_with(page_number, |previous_page| {
            let mut entries = mem::take(&mut self.spare_buffer);
            // A page usually gets as full as the one before it.
            entries.reserve(previous_page.map_or(0, |page| page.entries.len().next_power_of_two()));
            Page { occupied_bits: 0, entries }
        });
        let index = page.find(bit).unwrap_or_else(|index| {
            match index == page.entries.len() {
                true => page.entries.push_back((key, create_value())),
                false => page.entries.insert(index, (key, create_value())),
            }
            page.occupied_bits |= bit;
            self.len += 1;
            index
        });
        &mut page.entries[index].1
    }

    /// Sets the value for `key` and returns the previous value.
    #[inline]
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let mut value = Some(value);
        let stored_value = self.get_or_insert_with(key, || value.take().expect("it was just set"));
        value.map(|value| mem::replace(stored_value, value))
    }

    /// Removes `key` and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (page_number, bit) = locate(*key);
        let page = self.pages.get_mut(page_number)?;
        let (_, value) = match page.find(bit).ok()? {
            0 => page.entries.pop_front(),
            index => page.entries.remove(index),
        }?;
        page.occupied_bits &= !bit;
        self.len -= 1;
        if page.occupied_bits == 0 {
            self.spare_buffer = self.pages.remove(page_number)?.entries;
        }
        Some(value)
    }

    /// Removes and returns the entry with the smallest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let key = *self.first_key_value()?.0;
        Some((key, self.remove(&key)?))
    }

    /// Keeps only the entries for which `should_keep` returns `true`. Visits them in order.
    pub fn retain(&mut self, mut should_keep: impl FnMut(&K, &mut V) -> bool) {
        self.pages.retain(|page| {
            page.entries.retain_mut(|(key, value)| {
                let is_kept = should_keep(key, value);
                if !is_kept {
                    page.occupied_bits &= !locate(*key).1;
                    self.len -= 1;
                }
                is_kept
            });
            page.occupied_bits != 0
        });
    }

    /// The entries whose keys are in `range`, in order.
    pub fn range(&self, range: impl RangeBounds<K>) -> impl Iterator<Item = (&K, &V)> {
        let (start, end) = (range.start_bound().cloned(), range.end_bound().cloned());
        let (first_page_number, first_bit) = match start {
            Bound::Included(key) | Bound::Excluded(key) => locate(key),
            Bound::Unbounded => (0, 1),
        };
        let (Ok(skipped_count) | Err(skipped_count)) =
            self.pages.get(first_page_number).map_or(Err(0), |page| page.find(first_bit));
        let entries = self.pages.values_from(first_page_number).flat_map(|page| &page.entries);
        entries
            .skip(skipped_count)
            .skip_while(move |(key, _)| !(start, Bound::Unbounded).contains(key))
            .take_while(move |(key, _)| (Bound::Unbounded, end).contains(key))
            .map(|(key, value)| (key, value))
    }

    /// The number of keys in `range`. Takes constant time if that is all of them, and otherwise one
    /// step per page.
    pub fn count_in(&self, range: &RangeInclusive<K>) -> usize {
        let is_inside = |key: Option<&K>| key.is_some_and(|key| range.contains(key));
        if is_inside(self.keys().next()) && is_inside(self.keys().next_back()) {
            return self.len;
        }
        let (first_page_number, _) = locate(*range.start());
        let mut count = 0;
        for Page { entries, .. } in self.pages.values_from(first_page_number) {
            let keys = || entries.iter().map(|(key, _)| key);
            if keys().next() > Some(range.end()) {
                break;
            } else if is_inside(keys().next()) && is_inside(keys().next_back()) {
                count += entries.len();
            } else {
                count += keys().filter(|key| range.contains(key)).count();
            }
        }
        count
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SequenceMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for SequenceMap<K, V> {}

impl<K: Hash, V: Hash> Hash for SequenceMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len.hash(state);
        self.iter().for_each(|entry| entry.hash(state));
    }
}

impl<K, V> Default for SequenceMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Sequential, V> FromIterator<(K, V)> for SequenceMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SequenceMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// An ordered set of mostly consecutive keys. Its methods behave like those of `BTreeSet`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct SequenceSet<K>(SequenceMap<K, ()>);

impl<K: Sequential> SequenceSet<K> {
    /// The number of elements.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the set is empty.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set contains `key`.
    pub fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    /// Adds an element and returns whether it was new.
    pub fn insert(&mut self, key: K) -> bool {
        self.0.insert(key, ()).is_none()
    }

    /// Removes an element and returns whether it was present.
    pub fn remove(&mut self, key: &K) -> bool {
        self.0.remove(key).is_some()
    }

    /// All elements, in order.
    pub fn iter(&self) -> impl Iterator<Item = &K> + Clone {
        self.0.keys()
    }

    /// The elements in `range`, in order.
    pub fn range(&self, range: impl RangeBounds<K>) -> impl Iterator<Item = &K> {
        self.0.range(range).map(|(key, ())| key)
    }
}

impl<K> Default for SequenceSet<K> {
    fn default() -> Self {
        Self(SequenceMap::new())
    }
}

impl<K: Sequential> FromIterator<K> for SequenceSet<K> {
    fn from_iter<I: IntoIterator<Item = K>>(keys: I) -> Self {
        Self(keys.into_iter().map(|key| (key, ())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Boot, NodeId, contract::atomic_commit::Transaction};
    use alloc::collections::BTreeMap;

    /// Keys that cross pages, and reach the limits of each field.
    fn key(number: u64) -> Transaction {
        Transaction {
            coordinator: NodeId([1, u16::MAX][number as usize % 2]),
            boot: Boot([0, u32::MAX][number as usize / 2 % 2]),
            sequence: (number / 4 * 9).wrapping_sub(10),
        }
    }

    proptest::proptest! {
        #[test]
        fn behaves_like_a_btree(steps in proptest::collection::vec((0..10, 0..60_u64, 0..60_u64), 0..100)) {
            let (mut map, mut model) = (SequenceMap::new(), BTreeMap::new());
            for (operation, number, value) in steps {
                let (key, other_key) = (key(number), key(value));
                match operation {
                    0 => assert_eq!(map.pop_first(), model.pop_first()),
                    1 => {
                        map.retain(|_, stored_value| *stored_value % 8 != value % 8);
                        model.retain(|_, stored_value| *stored_value % 8 != value % 8);
                    }
                    2 | 3 => assert_eq!(map.remove(&key), model.remove(&key)),
                    _ => assert_eq!(map.insert(key, value), model.insert(key, value)),
                }
                assert_eq!((map.len(), map.get(&other_key)), (model.len(), model.get(&other_key)));
                let range = key.min(other_key)..key.max(other_key);
                assert!(map.range(range.clone()).eq(model.range(range.clone())));
                let range = range.start..=range.end;
                assert_eq!(map.count_in(&range), model.range(range).count());
            }
            // The model checker needs equality to be independent of the history.
            assert_eq!(map, SequenceMap::from_iter(model));
        }
    }
}
