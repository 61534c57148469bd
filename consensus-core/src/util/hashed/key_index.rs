//! [`KeyIndex`]: finds the position of a key's state without following a pointer to the key.

use super::HashedMap;
use bytes::Bytes;

const INLINE_BYTES: usize = 24;

/// A short key, padded with zeros, with its length in the last byte.
type InlineKey = [u8; INLINE_BYTES];

#[inline]
fn to_inline_key(key: &[u8]) -> Option<InlineKey> {
    let mut inline_key = [0; INLINE_BYTES];
    let [content @ .., length] = &mut inline_key;
    content.get_mut(..key.len())?.copy_from_slice(key);
    *length = key.len() as u8;
    Some(inline_key)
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
