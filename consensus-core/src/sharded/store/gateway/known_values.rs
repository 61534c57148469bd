//! A shard omits the large values that the gateway already has.
//!
//! A read of several shards takes two rounds, and a hot key is read again and again. Copies of an
//! unchanged value would fill the link from its shard, and delay the write that replaces it.

use super::Item;
use crate::contract::atomic_commit::Transaction;
use alloc::{collections::BTreeMap, vec::Vec};
use bytes::Bytes;

/// A smaller value fits the packet of its reply.
const VALUE_BYTES_MIN: usize = 1 << 10;

/// The large values of one round, by key.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownValues(BTreeMap<Bytes, Item>);

impl KnownValues {
    pub(super) fn new(keys: &[Bytes], items: &[Item]) -> Self {
        let is_large = |item: &Item| {
            item.version.is_some()
                && item.value.as_ref().is_some_and(|value| value.len() >= VALUE_BYTES_MIN)
        };
        let large_items = keys.iter().zip(items).filter(|(_, item)| is_large(item));
        Self(large_items.map(|(key, item)| (key.clone(), item.clone())).collect())
    }

    /// The known version of each key, unless none is known.
    pub(super) fn versions(&self, keys: &[Bytes]) -> Option<Vec<Option<Transaction>>> {
        let versions = keys.iter().map(|key| self.0.get(key)?.version);
        versions.clone().any(|version| version.is_some()).then(|| versions.collect())
    }

    /// Restores the value of `item` if it was omitted. A transaction leaves one value in a key.
    pub(super) fn complete(&self, key: &Bytes, item: Item) -> Item {
        self.0.get(key).filter(|known| known.version == item.version).cloned().unwrap_or(item)
    }
}
