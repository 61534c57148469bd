//! [`KeyIndex`]: finds the position of a key's state without following a pointer to the key.

use super::HashedMap;
use crate::prefetch::{load, stage};
use bytes::Bytes;

const INLINE_BYTES: usize = 24;

/// A short key, padded with zeros, with its length in the last byte.
///
/// An array is hashed as bytes. The hash of a tuple would spread big-endian numbers poorly.
type InlineKey = [u64; 3];

/// Builds the words in registers. Reading them from a padded copy would stall until all earlier
/// writes have reached the cache.
#[inline]
fn to_inline_key(key: &[u8]) -> Option<InlineKey> {
    let word_at = |offset: usize| {
        let rest = key.get(offset..).unwrap_or_default();
        match rest.first_chunk() {
            Some(word) => u64::from_le_bytes(*word),
            None => rest.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)),
        }
    };
    (key.len() < INLINE_BYTES)
        .then(|| [word_at(0), word_at(8), word_at(16) | (key.len() as u64) << 56])
}

/// Maps keys to positions. Short keys are stored in the table itself, because comparing a key on
/// the heap costs a second cache miss in every lookup.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct KeyIndex {
    short_keys: HashedMap<InlineKey, usize>,
    long_keys: HashedMap<Bytes, usize>,
}

impl KeyIndex {
    /// The number of keys.
    #[inline]
    #[must_use]
    pub fn count(&self) -> usize {
        self.short_keys.len() + self.long_keys.len()
    }

    /// The position of `key`.
    #[inline]
    #[must_use]
    pub fn get(&self, key: &Bytes) -> Option<usize> {
        match to_inline_key(key) {
            Some(key) => self.short_keys.get(&key).copied(),
            None => self.long_keys.get(key).copied(),
        }
    }

    /// The positions that the short ones of `keys` probably have. Only for prefetching.
    #[doc(hidden)]
    #[inline]
    pub fn candidates<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = usize> {
        let keys = stage(keys.inspect(|key| load(key.first().copied())));
        stage(self.short_keys.candidates(keys.filter_map(to_inline_key)).copied())
    }

    /// Sets the position of `key`.
    pub fn insert(&mut self, key: &Bytes, position: usize) {
        match to_inline_key(key) {
            Some(key) => self.short_keys.insert(key, position),
            None => self.long_keys.insert(key.clone(), position),
        };
    }

    pub(crate) fn remove(&mut self, key: &Bytes) {
        match to_inline_key(key) {
            Some(key) => self.short_keys.remove(&key),
            None => self.long_keys.remove(key),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Poor hashes would move most keys to the B-tree, where there are no candidates.
    #[test]
    fn candidates_are_mostly_right() {
        for encode in [u64::to_be_bytes, u64::to_le_bytes] {
            let mut index = KeyIndex::default();
            for number in 0..4_000 {
                index.insert(&Bytes::copy_from_slice(&encode(number)), number as usize);
            }
            let is_right = |number: &u64| {
                let key = encode(*number);
                index.candidates(core::iter::once(&key[..])).eq([*number as usize])
            };
            assert!((0..4_000).filter(is_right).count() > 3_600);
        }
    }

    #[test]
    fn keys_that_differ_only_in_their_length_are_distinct() {
        let key = |length| Bytes::from(alloc::vec![0; length]);
        let mut index = KeyIndex::default();
        (0..50).for_each(|length| index.insert(&key(length), length));
        for length in 0..50 {
            assert_eq!(index.get(&key(length)), Some(length));
            index.remove(&key(length));
            assert_eq!(index.count(), 49 - length);
        }
    }
}
