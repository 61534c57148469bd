//! The storage of a [`HashedMap`](super::HashedMap): hash tables of bounded size, and a B-tree for
//! the keys that collide.
//!
//! *Growth* is linear hashing: whenever the average segment is full, the next segment in turn is
//! split. No insertion moves more than one segment.
//!
//! *Collisions.* The hash function has no seed, because protocols read no randomness, so clients
//! can compute keys that collide. A key goes to the B-tree if its segment is full or has too many
//! similar hashes. A lookup therefore costs at most one bounded segment and one B-tree search.

use alloc::{borrow::ToOwned, boxed::Box, collections::BTreeMap, vec::Vec};
use core::{borrow::Borrow, iter, mem};
use hashbrown::HashTable;

/// The capacity of a `HashTable` with 4,096 buckets.
const SEGMENT_LEN_MAX: usize = 3_584;
/// The segment that is split next has about twice the average, which must stay below the maximum.
const SEGMENT_LEN_AVERAGE: usize = 1_536;
/// The number of keys that an insertion may have to compare in a segment.
const COLLISIONS_MAX: usize = 8;

/// An entry that contains its key.
pub(crate) trait Keyed {
    type Key: ?Sized + Ord + ToOwned;

    fn key(&self) -> &Self::Key;

    /// The hash with which the entry is looked up.
    fn key_hash(&self) -> u64;
}

/// A set of entries `T`. `K` is the owned form of their keys.
#[derive(Clone)]
pub(crate) struct Table<K, T> {
    first_segment: HashTable<T>,
    /// `None` for most tables, which then cost no more than a plain `HashTable`.
    extension: Option<Box<Extension<K, T>>>,
}

#[derive(Clone)]
struct Extension<K, T> {
    /// The segments after the first.
    segments: Vec<HashTable<T>>,
    overflow: BTreeMap<K, T>,
    /// The number of entries in the whole table.
    len: usize,
}

/// The segment of `hash` among `segment_count` segments.
#[inline]
const fn segment_index(hash: u64, segment_count: usize) -> usize {
    // Mix the bits, so that the hashes within a segment have no bits in common.
    let mixed_hash = (hash.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize;
    let rounded_count = segment_count.next_power_of_two();
    let index = mixed_hash & (rounded_count - 1);
    if index < segment_count { index } else { index - rounded_count / 2 }
}

impl<K, T> Default for Table<K, T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, T> Table<K, T> {
    pub(crate) const fn new() -> Self {
        Self { first_segment: HashTable::new(), extension: None }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        match &self.extension {
            None => self.first_segment.len(),
            Some(extension) => extension.len,
        }
    }

    /// The caller must not let the order of the entries have any effect.
    pub(crate) fn iter_unordered(&self) -> impl Iterator<Item = &T> {
        let extension_entries = self.extension.iter().flat_map(|extension| {
            let segment_entries = extension.segments.iter().flatten();
            segment_entries.chain(extension.overflow.values())
        });
        self.first_segment.iter().chain(extension_entries)
    }

    /// See [`iter_unordered`](Self::iter_unordered).
    pub(crate) fn iter_unordered_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let extension_entries = self.extension.iter_mut().flat_map(|extension| {
            let segment_entries = extension.segments.iter_mut().flatten();
            segment_entries.chain(extension.overflow.values_mut())
        });
        self.first_segment.iter_mut().chain(extension_entries)
    }

    /// See [`iter_unordered`](Self::iter_unordered).
    pub(crate) fn into_unordered(self) -> impl Iterator<Item = T> {
        let (segments, overflow) = self
            .extension
            .map(|extension| (extension.segments, extension.overflow))
            .unwrap_or_default();
        let segment_entries = iter::once(self.first_segment).chain(segments).flatten();
        segment_entries.chain(overflow.into_values())
    }

    /// The entry that a lookup of `hash` would compare first. Does not read it. Only for prefetching.
    #[inline]
    pub(crate) fn candidate(&self, hash: u64) -> Option<&T> {
        self.segment(hash).find(hash, |_| true)
    }

    #[inline]
    fn segment(&self, hash: u64) -> &HashTable<T> {
        if let Some(Extension { segments, .. }) = self.extension.as_deref()
            && let Some(index) = segment_index(hash, segments.len() + 1).checked_sub(1)
        {
            return &segments[index];
        }
        &self.first_segment
    }

    #[inline]
    fn segment_mut(&mut self, hash: u64) -> &mut HashTable<T> {
        if let Some(Extension { segments, .. }) = self.extension.as_deref_mut()
            && let Some(index) = segment_index(hash, segments.len() + 1).checked_sub(1)
        {
            return &mut segments[index];
        }
        &mut self.first_segment
    }

    fn ensure_extension(&mut self) -> &mut Extension<K, T> {
        self.extension.get_or_insert_with(|| {
            Box::new(Extension {
                segments: Vec::new(),
                overflow: BTreeMap::new(),
                len: self.first_segment.len(),
            })
        })
    }
}

impl<K: Ord + Borrow<T::Key>, T: Keyed<Key: ToOwned<Owned = K>>> Table<K, T> {
    /// All entries in key order.
    pub(crate) fn sorted_entries(&self) -> Vec<&T> {
        let mut entries = Vec::with_capacity(self.len());
        entries.extend(self.iter_unordered());
        entries.sort_unstable_by(|one, other| one.key().cmp(other.key()));
        entries
    }

    #[inline]
    fn find_bucket(&self, hash: u64, key: &T::Key) -> Option<usize> {
        let segment = self.segment(hash);
        segment.find_bucket_index(hash, |entry| entry.key() == key)
    }

    #[inline]
    fn find_in_overflow(&self, key: &T::Key) -> Option<&T> {
        self.extension.as_ref()?.overflow.get(key)
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64, key: &T::Key) -> Option<&T> {
        let segment_entry = self.segment(hash).find(hash, |entry| entry.key() == key);
        segment_entry.or_else(|| self.find_in_overflow(key))
    }

    #[inline]
    pub(crate) fn find_mut(&mut self, hash: u64, key: &T::Key) -> Option<&mut T> {
        match self.find_bucket(hash, key) {
            Some(bucket) => self.segment_mut(hash).get_bucket_mut(bucket),
            None => self.extension.as_mut()?.overflow.get_mut(key),
        }
    }

    #[inline]
    pub(crate) fn find_or_insert_with(
        &mut self,
        hash: u64,
        key: &T::Key,
        create_entry: impl FnOnce() -> T,
    ) -> &mut T {
        let found_entry = match self.find_bucket(hash, key) {
            Some(bucket) => self.segment_mut(hash).get_bucket_mut(bucket),
            None if self.find_in_overflow(key).is_some() => {
                self.ensure_extension().overflow.get_mut(key)
            }
            None => return self.insert_unique(hash, create_entry()),
        };
        found_entry.expect("the entry has just been found")
    }

    /// Inserts an entry whose key is not in the table.
    pub(crate) fn insert_unique(&mut self, hash: u64, entry: T) -> &mut T {
        debug_assert_eq!(hash, entry.key_hash(), "the entry has another key");
        let extra_segment_count = self.extension.as_ref().map_or(0, |e| e.segments.len());
        if self.len() >= (extra_segment_count + 1) * SEGMENT_LEN_AVERAGE {
            self.split();
        }
        let segment = self.segment(hash);
        if segment.len() >= SEGMENT_LEN_MAX || segment.iter_hash(hash).nth(COLLISIONS_MAX).is_some()
        {
            let extension = self.ensure_extension();
            extension.len += 1;
            let key = entry.key().to_owned();
            return extension.overflow.entry(key).or_insert(entry);
        }
        if let Some(extension) = &mut self.extension {
            extension.len += 1;
        }
        let segment = self.segment_mut(hash);
        segment.insert_unique(hash, entry, T::key_hash).into_mut()
    }

    #[inline]
    pub(crate) fn remove(&mut self, hash: u64, key: &T::Key) -> Option<T> {
        let segment = self.segment_mut(hash);
        let removed_entry = match segment.find_entry(hash, |entry| entry.key() == key) {
            Ok(occupied) => occupied.remove().0,
            Err(_) => self.extension.as_mut()?.overflow.remove(key)?,
        };
        if let Some(extension) = &mut self.extension {
            extension.len -= 1;
            // Otherwise every scan would visit the segments that one burst has left behind.
            if extension.len == 0 {
                *self = Self::new();
            }
        }
        Some(removed_entry)
    }

    /// Adds a segment, which takes about half of the entries of one other segment.
    #[cold]
    fn split(&mut self) {
        let segments = &mut self.ensure_extension().segments;
        segments.push(HashTable::new());
        let extra_segment_count = segments.len();
        let segment_to_split =
            match (extra_segment_count - (1 << extra_segment_count.ilog2())).checked_sub(1) {
                Some(index) => &mut segments[index],
                None => &mut self.first_segment,
            };
        for entry in mem::take(segment_to_split) {
            let hash = entry.key_hash();
            self.segment_mut(hash).insert_unique(hash, entry, T::key_hash);
        }
    }
}
