//! A simulated disk of records, which tracks the written, syncing and durable positions.
//!
//! A crash may lose or tear any unsynced records, and recovery returns the intact records before
//! the first gap. The result is always a prefix. This disk stores records rather than bytes; the
//! write-ahead log's tests show that recovery from bytes gives the same prefix.

use super::chance::Chance;
use crate::{
    Lsn,
    contract::replicated_log::{Manifest, SnapshotId},
    fault::FaultKind,
};
use alloc::{collections::VecDeque, vec::Vec};
use bytes::Bytes;
use core::ops::{Index, RangeInclusive};

/// Which unsynced records survive a crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keep {
    /// None of them.
    Synced,
    /// All of them: the kernel had written them.
    All,
    /// This many, counted from the oldest.
    Torn(u64),
}

/// The numbers of unsynced records that a crash kept and lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CrashLoss {
    pub(crate) kept_records: u64,
    pub(crate) lost_records: u64,
}

/// A stored snapshot.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotFile {
    pub(crate) manifest: Manifest,
    pub(crate) chunks: Vec<Bytes>,
}

/// The positions, faults and snapshots of a disk. Its [`Records`] are stored separately, because
/// their type depends on the algorithm.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    first_lsn: u64,
    last_lsn: u64,
    /// The last durable record. `first_lsn - 1 <= synced_lsn <= sync_target_lsn <= last_lsn`.
    synced_lsn: u64,
    /// The last record that a pending sync covers.
    sync_target_lsn: u64,
    /// The newest record that messages or events wait for.
    forced_lsn: u64,
    /// The last record that the invariants have seen.
    pub(crate) reported_lsn: u64,
    /// The number of pending syncs.
    pub(crate) syncs_in_flight: u32,
    /// There is no space: no sync starts.
    pub(crate) is_full: bool,
    /// No sync starts, and the node is not told why.
    pub(crate) is_hung: bool,
    /// The next sync fails.
    pub(crate) fails_next_sync: bool,
    /// Extra latency of every sync, in nanoseconds.
    pub(crate) extra_latency_nanos: u64,
    /// Complete snapshots, oldest first.
    pub(crate) snapshots: VecDeque<SnapshotFile>,
    /// The fault that has made this disk permanently unusable.
    pub(crate) damage: Option<FaultKind>,
}

impl Disk {
    pub(crate) fn new() -> Self {
        Self {
            first_lsn: 1,
            last_lsn: 0,
            synced_lsn: 0,
            sync_target_lsn: 0,
            forced_lsn: 0,
            reported_lsn: 0,
            syncs_in_flight: 0,
            is_full: false,
            is_hung: false,
            fails_next_sync: false,
            extra_latency_nanos: 0,
            snapshots: VecDeque::new(),
            damage: None,
        }
    }

    /// Discards all records and snapshots, but not the machine's faults. With `keeps_lsns`, LSNs
    /// continue, as in a log that other groups share.
    pub(crate) fn erase(&mut self, keeps_lsns: bool) {
        let last_lsn = if keeps_lsns { self.last_lsn } else { 0 };
        *self = Self {
            first_lsn: last_lsn + 1,
            last_lsn,
            synced_lsn: last_lsn,
            sync_target_lsn: last_lsn,
            forced_lsn: last_lsn,
            reported_lsn: last_lsn,
            is_full: self.is_full,
            extra_latency_nanos: self.extra_latency_nanos,
            ..Self::new()
        };
    }

    /// Makes the records of a restored log durable, and stores its snapshot.
    pub(crate) fn finish_restore(&mut self, snapshot: SnapshotFile) {
        self.mark_synced(self.last_lsn());
        self.store_snapshot(snapshot);
    }

    pub(crate) fn last_lsn(&self) -> Lsn {
        Lsn(self.last_lsn)
    }

    pub(crate) fn synced_lsn(&self) -> Lsn {
        Lsn(self.synced_lsn)
    }

    /// The number of records that a crash may lose.
    pub(crate) fn unsynced_count(&self) -> u64 {
        self.last_lsn - self.synced_lsn
    }

    pub(crate) fn first_lsn(&self) -> Lsn {
        Lsn(self.first_lsn)
    }

    pub(crate) fn retained_count(&self) -> usize {
        (self.last_lsn + 1 - self.first_lsn) as usize
    }

    /// Returns the LSN of the new record.
    pub(crate) fn append(&mut self) -> Lsn {
        self.last_lsn += 1;
        self.last_lsn()
    }

    pub(crate) fn force(&mut self, last_lsn: Lsn) {
        self.forced_lsn = last_lsn.0;
    }

    /// Whether output waits for records that no pending sync covers.
    pub(crate) fn needs_sync(&self) -> bool {
        self.forced_lsn > self.sync_target_lsn && !self.is_full && !self.is_hung
    }

    /// Whether there are records that no pending sync covers.
    pub(crate) fn is_dirty(&self) -> bool {
        self.last_lsn > self.sync_target_lsn && !self.is_full && !self.is_hung
    }

    /// Starts a sync of everything written so far.
    pub(crate) fn start_sync(&mut self) -> Lsn {
        self.sync_target_lsn = self.last_lsn;
        self.syncs_in_flight += 1;
        Lsn(self.sync_target_lsn)
    }

    /// Starts a sync of only the records up to `target_lsn`, as if later ones were written while it ran.
    pub(crate) fn start_sync_up_to(&mut self, target_lsn: Lsn) -> Lsn {
        self.sync_target_lsn = target_lsn.0.clamp(self.sync_target_lsn, self.last_lsn);
        self.syncs_in_flight += 1;
        Lsn(self.sync_target_lsn)
    }

    /// Ends a sync. Returns whether it made any record durable.
    pub(crate) fn end_sync(&mut self, target_lsn: Lsn) -> bool {
        self.syncs_in_flight -= 1;
        let has_advanced = target_lsn.0 > self.synced_lsn;
        self.synced_lsn = self.synced_lsn.max(target_lsn.0);
        has_advanced
    }

    /// A sync that another group asked for has covered the records up to `target_lsn`.
    pub(crate) fn mark_synced(&mut self, target_lsn: Lsn) {
        self.sync_target_lsn = self.sync_target_lsn.max(target_lsn.0);
        self.synced_lsn = self.synced_lsn.max(target_lsn.0);
    }

    /// The oldest durable record that the invariants have not seen.
    pub(crate) fn next_unreported(&mut self) -> Option<Lsn> {
        if self.reported_lsn >= self.synced_lsn {
            return None;
        }
        self.reported_lsn = (self.reported_lsn + 1).max(self.first_lsn);
        (self.reported_lsn <= self.last_lsn).then_some(Lsn(self.reported_lsn))
    }

    /// Deletes whole segments, of `segment_records` records each, that precede `first_kept_lsn`.
    pub(crate) fn release(&mut self, first_kept_lsn: Lsn, segment_records: u64) {
        // Never release beyond the synced LSN: the gate holds a release until then.
        let first_kept_lsn = first_kept_lsn.0.min(self.synced_lsn + 1);
        while self.first_lsn + segment_records <= first_kept_lsn {
            self.first_lsn += segment_records;
        }
    }

    /// Stores a complete, durable snapshot. Old ones are dropped, because only the newest that a
    /// record names is ever read.
    pub(crate) fn store_snapshot(&mut self, file: SnapshotFile) {
        self.snapshots.retain(|stored_file| stored_file.manifest.id != file.manifest.id);
        self.snapshots.push_back(file);
        if self.snapshots.len() > 8 {
            self.snapshots.pop_front();
        }
    }

    pub(crate) fn find_snapshot(&self, id: SnapshotId) -> Option<&SnapshotFile> {
        self.snapshots.iter().find(|file| file.manifest.id == id)
    }

    pub(crate) fn draw_loss(&self, rng: &mut Chance, may_lose: bool, may_tear: bool) -> Keep {
        let unsynced_count = self.unsynced_count();
        // Most crashes lose or tear the pending writes.
        match rng.below(10) {
            0 => Keep::All,
            1..=3 if may_tear && unsynced_count > 1 => {
                Keep::Torn(rng.within(1..=unsynced_count - 1))
            }
            _ if may_lose => Keep::Synced,
            _ if may_tear => Keep::Torn(rng.below(unsynced_count + 1)),
            _ => Keep::All,
        }
    }

    /// A crash of the process.
    pub(crate) fn crash(&mut self, keep: Keep) -> CrashLoss {
        let unsynced_count = self.unsynced_count();
        let kept_records = match keep {
            Keep::Synced => 0,
            Keep::All => unsynced_count,
            Keep::Torn(kept_records) => kept_records.min(unsynced_count),
        };
        let lost_records = unsynced_count - kept_records;

        self.last_lsn -= lost_records;
        // A restart syncs all recovered records before anything depends on them.
        self.synced_lsn = self.last_lsn;
        self.sync_target_lsn = self.last_lsn;
        self.forced_lsn = self.last_lsn;
        self.syncs_in_flight = 0;
        self.fails_next_sync = false;
        CrashLoss { kept_records, lost_records }
    }

    /// The records in `range` that are durable and have not been deleted.
    pub(crate) fn readable_lsns(
        &self,
        range: RangeInclusive<Lsn>,
    ) -> impl Iterator<Item = Lsn> + use<> {
        (range.start().0.max(self.first_lsn)..=range.end().0.min(self.synced_lsn)).map(Lsn)
    }
}

/// The records on a [`Disk`].
pub(crate) struct Records<R> {
    /// The LSN of the oldest record.
    first_lsn: u64,
    records: VecDeque<R>,
}

impl<R> Index<Lsn> for Records<R> {
    type Output = R;

    fn index(&self, lsn: Lsn) -> &R {
        &self.records[(lsn.0 - self.first_lsn) as usize]
    }
}

impl<R> Records<R> {
    pub(crate) const fn new() -> Self {
        Self { first_lsn: 1, records: VecDeque::new() }
    }

    /// Stores the record that the disk has just appended.
    pub(crate) fn push(&mut self, record: R) {
        self.records.push_back(record);
    }

    /// Drops the records that `disk` has released, lost or erased.
    pub(crate) fn trim(&mut self, disk: &Disk) {
        let released_count = disk.first_lsn.saturating_sub(self.first_lsn) as usize;
        self.records.drain(..released_count.min(self.records.len()));
        self.records.truncate(disk.retained_count());
        self.first_lsn = disk.first_lsn;
        assert_eq!(self.records.len(), disk.retained_count(), "a record was not stored");
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Lsn, &R)> + '_ {
        let first_lsn = self.first_lsn;
        self.records.iter().enumerate().map(move |(i, record)| (Lsn(first_lsn + i as u64), record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(written_count: u64, synced_count: u64) -> Disk {
        let mut disk = Disk::new();
        for lsn in 1..=written_count {
            if lsn == synced_count + 1 {
                let target_lsn = disk.start_sync();
                disk.end_sync(target_lsn);
            }
            disk.append();
        }
        disk
    }

    /// The records that are left of `written_count`, each of which holds its LSN.
    fn surviving_records(disk: &Disk, written_count: u64) -> Vec<u64> {
        let mut records = Records::new();
        (1..=written_count).for_each(|record| records.push(record));
        records.trim(disk);
        assert!(records.iter().all(|(lsn, record)| lsn.0 == *record));
        records.iter().map(|(lsn, _)| records[lsn]).collect()
    }

    #[test]
    fn a_crash_leaves_a_prefix_and_never_less_than_was_synced() {
        for (keep, surviving_count) in
            [(Keep::Synced, 3), (Keep::Torn(1), 4), (Keep::Torn(9), 5), (Keep::All, 5)]
        {
            let mut disk = disk(5, 3);
            assert_eq!(disk.unsynced_count(), 2);
            disk.crash(keep);
            assert_eq!(surviving_records(&disk, 5), (1..=surviving_count).collect::<Vec<_>>());
            assert_eq!((disk.last_lsn(), disk.unsynced_count()), (Lsn(surviving_count), 0));
        }
    }

    #[test]
    fn only_whole_synced_segments_are_released() {
        let mut disk = disk(10, 7);
        disk.release(Lsn(6), 2);
        assert_eq!(disk.first_lsn(), Lsn(5));
        disk.release(Lsn(10), 1);
        assert_eq!(disk.first_lsn(), Lsn(8));
        assert_eq!(surviving_records(&disk, 10), [8, 9, 10]);
        disk.erase(false);
        assert!(surviving_records(&disk, 10).is_empty());
    }

    #[test]
    fn the_next_sync_covers_records_appended_during_the_previous_sync() {
        let mut disk = Disk::new();
        disk.append();
        disk.force(Lsn(1));
        let first_sync_lsn = disk.start_sync();
        disk.append();
        disk.append();
        disk.force(Lsn(3));
        assert!(disk.needs_sync());
        assert!(disk.end_sync(first_sync_lsn));
        assert_eq!((disk.start_sync(), disk.synced_lsn()), (Lsn(3), Lsn(1)));
        assert!(!disk.needs_sync());
    }
}
