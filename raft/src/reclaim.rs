//! Reclaims disk space: rewrites the few small records that are still needed, and releases old
//! records.
//!
//! Entries are never rewritten. Replaying an append truncates the log at its first entry, so an old
//! entry in a new record would discard its successors. Only a snapshot frees entries. The hard
//! state and the snapshot record are rewritten at the end of the WAL.

use crate::{node::Raft, record::Record};
use alloc::{boxed::Box, collections::VecDeque};
use consensus_core::{Effects, Index, Lsn};

/// Usual distance between two marks, in entries.
const MARK_INTERVAL: u64 = 64;
/// A mark also follows this many bytes of entries, or this many records of other logs on the same
/// disk. Otherwise a few large or rare ones would pin the space that a snapshot should free.
const MARK_BYTES: usize = 16 << 10;
const MARK_RECORDS: u64 = 128;
/// A log on disk may be far larger than memory. At this many marks, every second one is dropped,
/// which only makes the WAL keep some records longer.
const MARKS_MAX: usize = 1 << 15;

/// The WAL positions of live state, used only by [`Raft::on_reclaim`]. Excluded from comparisons,
/// because nodes that differ only in absolute positions are equivalent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Marks {
    /// `(lsn, index)` pairs, ascending in both. Entries from `index` on are stored in records from
    /// `lsn` on.
    entries: VecDeque<(Lsn, Index)>,
    /// Bytes of the entries from the last mark on.
    unmarked_bytes: usize,
    hard_state: Lsn,
    snapshot: Lsn,
    /// Records before this position have been released.
    released: Lsn,
}

impl Marks {
    /// Notes that record `lsn` holds entries starting at `first`, replacing any earlier entries
    /// from that index on.
    #[inline]
    pub(crate) fn appended(&mut self, lsn: Lsn, first: Index, bytes: usize) {
        while self.entries.back().is_some_and(|(_, mark)| *mark >= first) {
            self.entries.pop_back();
        }
        self.unmarked_bytes += bytes;
        let is_due = self.entries.back().is_none_or(|(mark_lsn, mark)| {
            let is_far = self.unmarked_bytes > MARK_BYTES || mark_lsn.0 + MARK_RECORDS <= lsn.0;
            // In a long log, additional marks would only displace the older ones.
            mark.0 + MARK_INTERVAL <= first.0 || (is_far && self.entries.len() < MARKS_MAX / 4)
        });
        if is_due {
            self.unmarked_bytes = bytes;
            self.entries.push_back((lsn, first));
            if self.entries.len() > MARKS_MAX {
                self.entries = self.entries.iter().copied().step_by(2).collect();
            }
        }
    }

    /// An upper bound on the indexes stored in records before `before`.
    fn last_before(&self, before: Lsn) -> Index {
        let next_mark = self.entries.iter().find(|(lsn, _)| *lsn >= before);
        next_mark.map_or(Index(u64::MAX), |(_, first)| first.previous())
    }

    /// Notes that a snapshot covers the entries up to `base`.
    pub(crate) fn compacted(&mut self, base: Index, last: Index) {
        if base == last {
            self.entries.clear();
        }
        while self
            .entries
            .get(1)
            .is_some_and(|(_, next)| *next <= base.next())
        {
            self.entries.pop_front();
        }
    }

    pub(crate) const fn hard_state(&mut self, lsn: Lsn) {
        self.hard_state = lsn;
    }

    pub(crate) const fn snapshot(&mut self, lsn: Lsn) {
        self.snapshot = lsn;
    }
}

impl Raft {
    /// Handles the storage's request to free the records before `before`, rewriting any that are
    /// still needed.
    pub(crate) fn on_reclaim(&mut self, before: Lsn, effects: &mut Effects<Self>) {
        self.compact_through(self.marks.last_before(before));
        let oldest = self.marks.entries.front().map(|(lsn, _)| *lsn);
        let before = oldest.map_or(before, |oldest| oldest.min(before));
        if before <= self.marks.released {
            return;
        }
        // Lazy writes are enough: the old records are kept until the new ones are durable.
        if self.marks.hard_state < before && (self.term, self.vote) != (0, None) {
            let (term, vote) = (self.term, self.vote);
            let lsn = effects.persist_lazily(Record::HardState { term, vote });
            self.marks.hard_state(lsn);
        }
        if self.marks.snapshot < before
            && let Some(manifest) = self.members.snapshot().cloned().map(Box::new)
        {
            let lsn = effects.persist_lazily(Record::Snapshot { manifest });
            self.marks.snapshot(lsn);
        }
        self.marks.released = before;
        effects.release(before);
    }
}
