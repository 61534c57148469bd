//! Reclaims disk space: rewrites the few small records that are still needed, and releases old
//! records.
//!
//! The record of a slot is released once a snapshot covers the slot, or a later record has replaced
//! it. Slots make up most of the WAL, and moving them to free earlier records would copy them over
//! and over. The promise and the snapshot record are rewritten at the end of the WAL.

use crate::{node::MultiPaxos, record::Record};
use alloc::collections::VecDeque;
use consensus_core::{Ballot, Effects, Index, Lsn};

/// Approximate distance between two marks, in slots.
const MARK_INTERVAL_SLOTS: u64 = 64;
/// A mark also follows this many bytes of slots, or this many records of other logs on the same
/// disk. Otherwise a few large or rare ones would pin the space that a snapshot should free.
const MARK_INTERVAL_BYTES: usize = 16 << 10;
const MARK_INTERVAL_RECORDS: u64 = 128;
/// A log on disk may be far larger than memory. At this many marks, adjacent ones are merged, which
/// only makes the WAL keep some records longer.
const MARKS_MAX: usize = 1 << 15;

/// The WAL positions of slots, used only by [`MultiPaxos::on_reclaim`]. Excluded from comparisons,
/// because nodes that differ only in absolute positions are equivalent.
#[derive(Clone, Debug, Default)]
pub(crate) struct WalMarks {
    /// `(lsn, slot)` pairs, ascending in both. No record before a mark's `lsn` holds a slot beyond
    /// the previous mark's `slot`.
    marks: VecDeque<(Lsn, Index)>,
    /// The last slot of the record that opened the latest mark.
    latest_mark_start: Index,
    /// Bytes of the slots from that record on.
    bytes_since_mark: usize,
    /// Records before this position have been released.
    released_before: Lsn,
}

impl WalMarks {
    /// Notes that the newest record, `lsn`, holds slots up to `last_slot`.
    #[inline]
    pub(crate) fn record_write(&mut self, lsn: Lsn, last_slot: Index, payload_bytes: usize) {
        self.bytes_since_mark += payload_bytes;
        let exceeds_interval = |(mark_lsn, _): &(Lsn, Index)| {
            self.bytes_since_mark > MARK_INTERVAL_BYTES
                || mark_lsn.0 + MARK_INTERVAL_RECORDS <= lsn.0
        };
        // In a long log, additional marks would only displace the older ones.
        let is_mark_due = last_slot.0 >= self.latest_mark_start.0 + MARK_INTERVAL_SLOTS
            || (self.marks.back().is_some_and(exceeds_interval)
                && self.marks.len() < MARKS_MAX / 4);
        match self.marks.back_mut() {
            // No new mark is needed if an earlier record must be retained as long, or nearly as
            // long.
            Some((_, marked_index)) if *marked_index >= last_slot => {}
            Some((_, marked_index)) if !is_mark_due => *marked_index = last_slot,
            _ => {
                (self.latest_mark_start, self.bytes_since_mark) = (last_slot, payload_bytes);
                self.marks.push_back((lsn, last_slot));
                if self.marks.len() > MARKS_MAX {
                    let pairs = self.marks.make_contiguous().chunks(2);
                    self.marks = pairs.map(|pair| (pair[0].0, pair[pair.len() - 1].1)).collect();
                }
            }
        }
    }

    /// An upper bound on the slots stored in records before `before_lsn`.
    fn last_slot_before(&self, before_lsn: Lsn) -> Index {
        let earlier_mark = self.marks.iter().rev().find(|(lsn, _)| *lsn < before_lsn);
        earlier_mark.map_or(Index::ZERO, |(_, last_slot)| *last_slot)
    }

    /// A lower bound on the records that hold slots beyond `base_slot`. `None` if there are none.
    pub(crate) fn first_lsn_beyond(&self, base_slot: Index) -> Option<Lsn> {
        self.marks.iter().find(|(_, last_slot)| *last_slot > base_slot).map(|(lsn, _)| *lsn)
    }

    /// Like [`Self::first_lsn_beyond`], and drops the earlier marks.
    fn oldest_needed_lsn(&mut self, base_slot: Index) -> Option<Lsn> {
        while self.marks.pop_front_if(|(_, last_slot)| *last_slot <= base_slot).is_some() {}
        self.marks.front().map(|(lsn, _)| *lsn)
    }
}

impl MultiPaxos {
    /// Handles the storage's request to free the records before `before_lsn`, rewriting any that are
    /// still needed.
    pub(crate) fn on_reclaim(&mut self, before_lsn: Lsn, effects: &mut Effects<Self>) {
        self.trim_through(self.wal_marks.last_slot_before(before_lsn));
        if before_lsn <= self.wal_marks.released_before {
            return;
        }
        // The marks retain every copy of a slot. Each new leader adds a copy of the unchosen slots, so
        // repeated elections would fill the disk before a snapshot could cover them.
        let oldest_current_lsn = self.slots.oldest_lsn_if_replaced(self.wal_marks.released_before);
        let oldest_needed_lsn =
            self.wal_marks.oldest_needed_lsn(self.slots.base()).max(oldest_current_lsn);
        let before_lsn = oldest_needed_lsn
            .map_or(before_lsn, |oldest_needed_lsn| oldest_needed_lsn.min(before_lsn));
        if before_lsn <= self.wal_marks.released_before {
            return;
        }
        self.wal_marks.released_before = before_lsn;
        // Lazy writes are enough: the old records are kept until the new ones are durable. These
        // are small, so rewrite them even if their old copies are not being released.
        if let Some(manifest) = &self.snapshot {
            effects.persist_lazily(Record::Snapshot { manifest: manifest.clone() });
        }
        if self.promised != Ballot::ZERO {
            effects.persist_lazily(Record::Promised { ballot: self.promised });
        }
        self.record_chosen(effects);
        effects.release(before_lsn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_records_covered_by_the_snapshot_are_released() {
        for slots_per_record in [1, 7, 32, 64, 100] {
            let mut marks = WalMarks::default();
            for record in 1..=2_000 {
                marks.record_write(Lsn(record), Index(record * slots_per_record), 0);
            }
            let last_covered_record = 1_000;
            let oldest_lsn = marks
                .oldest_needed_lsn(Index(last_covered_record * slots_per_record))
                .map(|lsn| lsn.0);
            // The next record must be retained, and only a few before it are.
            let first_needed_record = last_covered_record + 1;
            assert!(
                oldest_lsn.is_some_and(|oldest_lsn| oldest_lsn <= first_needed_record
                    && oldest_lsn + 2 * MARK_INTERVAL_SLOTS > first_needed_record),
                "{slots_per_record} slots a record: {oldest_lsn:?}"
            );
            assert_eq!(marks.oldest_needed_lsn(Index(2_000 * slots_per_record)), None);
        }
    }

    #[test]
    fn a_very_long_log_has_few_marks_and_releases_nothing_that_it_needs() {
        let (mut marks, record_count) = (WalMarks::default(), 3 * MARKS_MAX as u64);
        for record in 1..=record_count {
            marks.record_write(Lsn(record), Index(record * 100), 0);
        }
        assert!(marks.marks.len() <= MARKS_MAX);
        for last_covered_record in 1..record_count {
            let oldest_lsn = marks
                .oldest_needed_lsn(Index(last_covered_record * 100))
                .expect("later slots are left");
            assert!(
                oldest_lsn.0 <= last_covered_record + 1 && oldest_lsn.0 + 32 > last_covered_record
            );
        }
    }

    #[test]
    fn a_record_of_high_slots_retains_later_records_of_low_slots() {
        let mut marks = WalMarks::default();
        marks.record_write(Lsn(1), Index(1_000), 0);
        marks.record_write(Lsn(2), Index(10), 0);
        assert_eq!(marks.oldest_needed_lsn(Index(5)), Some(Lsn(1)));
        assert_eq!(marks.oldest_needed_lsn(Index(1_000)), None);
    }
}
