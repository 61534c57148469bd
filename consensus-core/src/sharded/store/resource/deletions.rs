//! The versions of recently deleted keys.
//!
//! A deleted key leaves the store and its checkpoints at once. Its version is remembered for at least
//! as long as a call may take, so that a client can expect the version that it has just read. After
//! that, or under the next leader, the key is like one that was never written.
//!
//! A key may thus have no version both before it is written and after it is deleted. That is harmless
//! to a transaction, which checks its expectations while it holds all its locks. The two rounds of a
//! read could miss the write, however, so they also compare the [generation](Deletions::generation).

use super::hash;
use crate::{Time, contract::atomic_commit::Transaction};
use alloc::collections::BTreeMap;
use core::{mem, time::Duration};

/// Keys are identified by their hashes, like locks, so a collision causes a spurious conflict.
#[derive(Clone, Debug)]
pub(super) struct Deletions {
    /// The deletions since `rotated_at`.
    newer: BTreeMap<u64, Transaction>,
    /// The deletions of the period before.
    older: BTreeMap<u64, Transaction>,
    rotated_at: Time,
    period: Duration,
    generation: u64,
}

#[cfg(all(feature = "faults", feature = "sim"))]
std::thread_local! {
    static IS_BUG_PLANTED: core::cell::Cell<bool> = const { core::cell::Cell::new(false) };
}

/// Runs `simulation` with a planted bug: shards forget a deletion at once, in the same generation.
#[cfg(all(feature = "faults", feature = "sim"))]
#[doc(hidden)]
pub fn with_forgotten_deletions<T>(simulation: impl FnOnce() -> T) -> T {
    IS_BUG_PLANTED.set(true);
    let result = simulation();
    IS_BUG_PLANTED.set(false);
    result
}

impl Deletions {
    /// Deletions are remembered for at least `period`.
    pub(super) const fn new(period: Duration) -> Self {
        Self {
            newer: BTreeMap::new(),
            older: BTreeMap::new(),
            rotated_at: Time::ZERO,
            period,
            generation: 0,
        }
    }

    pub(super) fn record(&mut self, key: &[u8], version: Transaction) {
        #[cfg(all(feature = "faults", feature = "sim"))]
        if IS_BUG_PLANTED.get() {
            return;
        }
        self.newer.insert(hash(key), version);
    }

    /// The version of a key that has no value.
    pub(super) fn version_of(&self, key: &[u8]) -> Option<Transaction> {
        let key_hash = hash(key);
        self.newer.get(&key_hash).or_else(|| self.older.get(&key_hash)).copied()
    }

    /// Increases whenever deletions are forgotten.
    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    /// Forgets the older deletions once per period.
    pub(super) fn expire(&mut self, now: Time) {
        if now.since(self.rotated_at) >= self.period {
            self.rotated_at = now;
            self.generation += u64::from(!self.older.is_empty());
            self.older = mem::take(&mut self.newer);
        }
    }
}
