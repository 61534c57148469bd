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
    durable_lsn: Lsn,
    pending_facts: VecDeque<(Lsn, T)>,
}

impl<T> Unsynced<T> {
    /// Creates an empty queue. `durable_lsn` is the highest durable LSN.
    #[must_use]
    pub const fn new(durable_lsn: Lsn) -> Self {
        Self { durable_lsn, pending_facts: VecDeque::new() }
    }

    /// Queues `fact`, which becomes true once record `lsn` is durable.
    #[inline]
    pub fn push(&mut self, lsn: Lsn, fact: T) {
        self.pending_facts.push_back((lsn, fact));
    }

    /// Advances the durable LSN to `durable_lsn` and yields, in order, the facts that have become true.
    #[inline]
    pub fn settle(&mut self, durable_lsn: Lsn) -> impl Iterator<Item = T> + '_ {
        self.durable_lsn = durable_lsn;
        core::iter::from_fn(move || {
            self.pending_facts.front().is_some_and(|(lsn, _)| *lsn <= durable_lsn).then_some(())?;
            self.pending_facts.pop_front().map(|(_, fact)| fact)
        })
    }

    /// Like [`settle`](Self::settle), but returns only the newest fact that has become true. For
    /// facts that supersede each other.
    #[inline]
    pub fn settle_newest(&mut self, durable_lsn: Lsn) -> Option<T> {
        self.settle(durable_lsn).last()
    }

    /// Drops the facts for which `should_keep` returns `false`.
    pub fn retain(&mut self, mut should_keep: impl FnMut(&T) -> bool) {
        self.pending_facts.retain(|(_, fact)| should_keep(fact));
    }

    /// The facts that are still waiting, oldest first.
    #[doc(hidden)]
    pub fn pending(&self) -> impl ExactSizeIterator<Item = &T> {
        self.pending_facts.iter().map(|(_, fact)| fact)
    }

    /// Whether no fact is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pending_facts.is_empty()
    }

    fn comparison_keys(&self) -> impl Iterator<Item = (u64, &T)> + '_ {
        self.pending_facts.iter().map(|(lsn, fact)| (lsn.beyond(self.durable_lsn), fact))
    }
}

impl<T: PartialEq> PartialEq for Unsynced<T> {
    fn eq(&self, other: &Self) -> bool {
        self.comparison_keys().eq(other.comparison_keys())
    }
}

impl<T: Eq> Eq for Unsynced<T> {}

impl<T: Hash> Hash for Unsynced<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.pending_facts.len().hash(state);
        self.comparison_keys().for_each(|key| key.hash(state));
    }
}

/// Tracks whether the record that stores an authority (a term or a ballot) is durable. Equality and
/// hashing use only the record's distance from the durable LSN, so all durable values are equal.
#[derive(Clone, Copy, Debug)]
pub struct Since {
    lsn: Lsn,
    records_until_durable: u64,
}

impl Since {
    /// Tracks an authority stored in record `lsn`. `durable_lsn` is the highest durable LSN.
    #[must_use]
    pub const fn new(lsn: Lsn, durable_lsn: Lsn) -> Self {
        Self { lsn, records_until_durable: lsn.beyond(durable_lsn) }
    }

    /// Reports that all records up to `durable_lsn` are durable.
    #[inline]
    pub const fn settle(&mut self, durable_lsn: Lsn) {
        self.records_until_durable = self.lsn.beyond(durable_lsn);
    }

    /// Whether the authority's record is durable.
    #[inline]
    #[must_use]
    pub const fn is_durable(&self) -> bool {
        self.records_until_durable == 0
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
        self.records_until_durable == other.records_until_durable
    }
}

impl Eq for Since {}

impl Hash for Since {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.records_until_durable.hash(state);
    }
}
