//! Tracks local facts that count only once their record is durable, such as this node's own vote or
//! its own acknowledgement.

use crate::Lsn;
use alloc::collections::VecDeque;
use core::hash::{Hash, Hasher};

/// A queue of facts in LSN order, each waiting for its record to become durable. Equality and
/// hashing use LSNs relative to the durable LSN, so states that differ only in their numbering are
/// equal.
#[derive(Clone, Debug)]
pub struct Unsynced<T> {
    durable: Lsn,
    waiting: VecDeque<(Lsn, T)>,
}

impl<T> Unsynced<T> {
    /// Creates an empty queue. `durable` is the highest durable LSN.
    #[must_use]
    pub const fn new(durable: Lsn) -> Self {
        Self {
            durable,
            waiting: VecDeque::new(),
        }
    }

    /// Queues `fact`, which becomes true once record `lsn` is durable.
    #[inline]
    pub fn push(&mut self, lsn: Lsn, fact: T) {
        self.waiting.push_back((lsn, fact));
    }

    /// Advances the durable LSN to `durable` and yields, in order, the facts that have become true.
    #[inline]
    pub fn settle(&mut self, durable: Lsn) -> impl Iterator<Item = T> + '_ {
        self.durable = durable;
        core::iter::from_fn(move || {
            self.waiting
                .front()
                .is_some_and(|(lsn, _)| *lsn <= durable)
                .then_some(())?;
            self.waiting.pop_front().map(|(_, fact)| fact)
        })
    }

    /// Like [`settle`](Self::settle), but returns only the newest fact that has become true. For
    /// facts that supersede each other.
    #[inline]
    pub fn settle_newest(&mut self, durable: Lsn) -> Option<T> {
        self.settle(durable).last()
    }

    /// Drops the facts for which `keep` returns `false`.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.waiting.retain(|(_, fact)| keep(fact));
    }

    /// Whether no fact is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn parts(&self) -> impl Iterator<Item = (u64, &T)> + '_ {
        self.waiting
            .iter()
            .map(|(lsn, fact)| (lsn.beyond(self.durable), fact))
    }
}

impl<T: PartialEq> PartialEq for Unsynced<T> {
    fn eq(&self, other: &Self) -> bool {
        self.parts().eq(other.parts())
    }
}

impl<T: Eq> Eq for Unsynced<T> {}

impl<T: Hash> Hash for Unsynced<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.waiting.len().hash(state);
        self.parts().for_each(|part| part.hash(state));
    }
}

/// Tracks whether the record that stores an authority (a term or a ballot) is durable. Equality and
/// hashing use only the record's distance from the durable LSN, so all durable values are equal.
#[derive(Clone, Copy, Debug)]
pub struct Since {
    lsn: Lsn,
    behind: u64,
}

impl Since {
    /// Tracks an authority stored in record `lsn`. `durable` is the highest durable LSN.
    #[must_use]
    pub const fn new(lsn: Lsn, durable: Lsn) -> Self {
        Self {
            lsn,
            behind: lsn.beyond(durable),
        }
    }

    /// Reports that all records up to `durable` are durable.
    #[inline]
    pub const fn settle(&mut self, durable: Lsn) {
        self.behind = self.lsn.beyond(durable);
    }

    /// Whether the authority's record is durable.
    #[inline]
    #[must_use]
    pub const fn is_durable(&self) -> bool {
        self.behind == 0
    }

    /// The LSN of the authority's record, for [`Early::Authority`](crate::Early::Authority).
    #[inline]
    #[must_use]
    pub const fn lsn(&self) -> Lsn {
        self.lsn
    }
}

impl PartialEq for Since {
    fn eq(&self, other: &Self) -> bool {
        self.behind == other.behind
    }
}

impl Eq for Since {}

impl Hash for Since {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.behind.hash(state);
    }
}
