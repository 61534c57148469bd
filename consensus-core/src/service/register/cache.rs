//! Caches the newest known value of each key, which determines the next version to propose. A stale
//! entry only costs a round trip.

use crate::{
    contract::register::{Key, Version},
    wire::kept,
};
use alloc::collections::BTreeMap;
use bytes::Bytes;

#[derive(Clone, Debug)]
struct Known {
    version: Version,
    value: Bytes,
    learned: u64,
}

/// Holds a bounded number of keys and evicts the least recently updated one.
#[derive(Clone, Debug)]
pub(super) struct Cache {
    keys_max: usize,
    known: BTreeMap<Key, Known>,
    /// The keys in the order of their last update.
    order: BTreeMap<u64, Key>,
    clock: u64,
}

impl Cache {
    pub(super) const fn new(keys_max: usize) -> Self {
        Self {
            keys_max,
            known: BTreeMap::new(),
            order: BTreeMap::new(),
            clock: 0,
        }
    }

    pub(super) fn version(&self, key: &Key) -> Option<Version> {
        self.known.get(key).map(|known| known.version)
    }

    pub(super) fn newest(&self, key: &Key) -> Option<(Version, &Bytes)> {
        let known = self.known.get(key)?;
        Some((known.version, &known.value))
    }

    /// The cached value, if it is that of exactly this version.
    pub(super) fn value(&self, key: &Key, version: Version) -> Option<&Bytes> {
        self.known
            .get(key)
            .filter(|known| known.version == version)
            .map(|known| &known.value)
    }

    /// Records that `value` was chosen.
    pub(super) fn learn(&mut self, key: &Key, version: Version, value: &Bytes) {
        if self.version(key).is_some_and(|known| known >= version) {
            return;
        }
        self.clock += 1;
        let known = Known {
            version,
            value: kept(value),
            learned: self.clock,
        };
        let key = match self.known.get_mut(key) {
            Some(old) => {
                let learned = core::mem::replace(old, known).learned;
                self.order.remove(&learned)
            }
            None => {
                // Copy the key: a slice would keep the first value's buffer alive while the key is
                // cached.
                let key = Key::copy_from_slice(key);
                self.known.insert(key.clone(), known);
                Some(key)
            }
        };
        self.order.extend(key.map(|key| (self.clock, key)));
        while self.known.len() > self.keys_max.max(1) {
            let Some((_, oldest)) = self.order.pop_first() else {
                return;
            };
            self.known.remove(&oldest);
        }
    }

    pub(super) fn forget(&mut self, key: &Key) {
        if let Some(known) = self.known.remove(key) {
            self.order.remove(&known.learned);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_key_does_not_pin_its_source_buffer() {
        let arrived = Bytes::from(alloc::vec![7; 1 << 20]);
        let mut cache = Cache::new(2);
        let mut learn = |key: &Bytes, version, value: &Bytes| {
            cache.learn(key, Version(version), value);
            cache.known.len()
        };
        learn(&arrived.slice(..8), 1, &arrived.slice(8..));
        learn(&arrived.slice(..8), 2, &arrived.slice(..100));
        assert!(arrived.is_unique());
        learn(&"second".into(), 1, &arrived);
        assert_eq!(learn(&"third".into(), 1, &arrived), 2);
        assert_eq!(cache.version(&arrived.slice(..8)), None, "the oldest one");
        assert_eq!(cache.order.len(), 2);
    }
}
