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
pub(crate) struct Loss {
    pub(crate) kept: u64,
    pub(crate) lost: u64,
}

/// A stored snapshot.
#[derive(Clone, Debug)]
pub(crate) struct File {
    pub(crate) manifest: Manifest,
    pub(crate) chunks: Vec<Bytes>,
}

/// The positions, faults and snapshots of a disk. Its [`Records`] are stored separately, because
/// their type depends on the algorithm.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    first: u64,
    last: u64,
    /// The last durable record. Invariant: first − 1 ≤ synced ≤ asked ≤ last.
    synced: u64,
    /// The last record that a pending sync covers.
    sync_target: u64,
    /// The newest record that messages or events wait for.
    forced: u64,
    /// The last record that the invariants have seen.
    pub(crate) reported: u64,
    /// The number of pending syncs.
    pub(crate) outstanding: u32,
    /// There is no space: no sync starts.
    pub(crate) full: bool,
    /// The next sync fails.
    pub(crate) fails: bool,
    /// Extra latency of every sync, in nanoseconds.
    pub(crate) extra_latency: u64,
    /// Complete snapshots, oldest first.
    pub(crate) files: VecDeque<File>,
    /// The fault that has made this disk permanently unusable.
    pub(crate) damage: Option<FaultKind>,
}

impl Disk {
    pub(crate) fn new() -> Self {
        Self {
            first: 1,
            last: 0,
            synced: 0,
            sync_target: 0,
            forced: 0,
            reported: 0,
            outstanding: 0,
            full: false,
            fails: false,
            extra_latency: 0,
            files: VecDeque::new(),
            damage: None,
        }
    }

    /// Discards all records and snapshots, but not the machine's faults. With `keeps_numbers`, LSNs
    /// continue, as in a log that other groups share.
    pub(crate) fn erase(&mut self, keeps_numbers: bool) {
        let last = if keeps_numbers { self.last } else { 0 };
        *self = Self {
            first: last + 1,
            last,
            synced: last,
            sync_target: last,
            forced: last,
            reported: last,
            full: self.full,
            extra_latency: self.extra_latency,
            ..Self::new()
        };
    }

    /// Makes the records of a restored log durable, and stores its snapshot.
    pub(crate) fn seed(&mut self, snapshot: File) {
        self.cover(self.last());
        self.keep_file(snapshot);
    }

    pub(crate) fn last(&self) -> Lsn {
        Lsn(self.last)
    }

    pub(crate) fn synced(&self) -> Lsn {
        Lsn(self.synced)
    }

    /// The number of records that a crash may lose.
    pub(crate) fn pending(&self) -> u64 {
        self.last - self.synced
    }

    pub(crate) fn first(&self) -> Lsn {
        Lsn(self.first)
    }

    pub(crate) fn retained(&self) -> usize {
        (self.last + 1 - self.first) as usize
    }

    /// Returns the LSN of the new record.
    pub(crate) fn append(&mut self) -> Lsn {
        self.last += 1;
        self.last()
    }

    pub(crate) fn force(&mut self, upto: Lsn) {
        self.forced = upto.0;
    }

    /// Whether output waits for records that no pending sync covers.
    pub(crate) fn needs_sync(&self) -> bool {
        self.forced > self.sync_target && !self.full
    }

    /// Whether there are records that no pending sync covers.
    pub(crate) fn is_dirty(&self) -> bool {
        self.last > self.sync_target && !self.full
    }

    /// Starts a sync of everything written so far.
    pub(crate) fn start_sync(&mut self) -> Lsn {
        self.sync_target = self.last;
        self.outstanding += 1;
        Lsn(self.sync_target)
    }

    /// Starts a sync of only the records up to `upto`, as if later ones were written while it ran.
    pub(crate) fn start_sync_up_to(&mut self, upto: Lsn) -> Lsn {
        self.sync_target = upto.0.clamp(self.sync_target, self.last);
        self.outstanding += 1;
        Lsn(self.sync_target)
    }

    /// Ends a sync. Returns whether it made any record durable.
    pub(crate) fn end_sync(&mut self, upto: Lsn) -> bool {
        self.outstanding -= 1;
        let has_advanced = upto.0 > self.synced;
        self.synced = self.synced.max(upto.0);
        has_advanced
    }

    /// A sync that another group asked for has covered the records up to `upto`.
    pub(crate) fn cover(&mut self, upto: Lsn) {
        self.sync_target = self.sync_target.max(upto.0);
        self.synced = self.synced.max(upto.0);
    }

    /// The oldest durable record that the invariants have not seen.
    pub(crate) fn unreported(&mut self) -> Option<Lsn> {
        if self.reported >= self.synced {
            return None;
        }
        self.reported = (self.reported + 1).max(self.first);
        (self.reported <= self.last).then_some(Lsn(self.reported))
    }

    /// Deletes whole segments, of `segment` records each, that precede `before`.
    pub(crate) fn release(&mut self, before: Lsn, segment: u64) {
        // Never release beyond the synced LSN: the gate holds a release until then.
        let before = before.0.min(self.synced + 1);
        while self.first + segment <= before {
            self.first += segment;
        }
    }

    /// Stores a complete, durable snapshot. Old ones are dropped, because only the newest that a
    /// record names is ever read.
    pub(crate) fn keep_file(&mut self, file: File) {
        self.files
            .retain(|existing| existing.manifest.id != file.manifest.id);
        self.files.push_back(file);
        if self.files.len() > 8 {
            self.files.pop_front();
        }
    }

    pub(crate) fn file(&self, id: SnapshotId) -> Option<&File> {
        self.files.iter().find(|file| file.manifest.id == id)
    }

    pub(crate) fn draw_loss(&self, rng: &mut Chance, lost: bool, torn: bool) -> Keep {
        let pending = self.pending();
        // Most crashes lose or tear the pending writes.
        match rng.below(10) {
            0 => Keep::All,
            1..=3 if torn && pending > 1 => Keep::Torn(rng.within(1..=pending - 1)),
            _ if lost => Keep::Synced,
            _ if torn => Keep::Torn(rng.below(pending + 1)),
            _ => Keep::All,
        }
    }

    /// A crash of the process.
    pub(crate) fn crash(&mut self, keep: Keep) -> Loss {
        let pending = self.pending();
        let kept_records = match keep {
            Keep::Synced => 0,
            Keep::All => pending,
            Keep::Torn(kept_records) => kept_records.min(pending),
        };
        let lost = pending - kept_records;

        self.last -= lost;
        // A restart syncs all recovered records before anything depends on them.
        self.synced = self.last;
        self.sync_target = self.last;
        self.forced = self.last;
        self.outstanding = 0;
        self.fails = false;
        Loss {
            kept: kept_records,
            lost,
        }
    }

    /// The records in `range` that are durable and have not been deleted.
    pub(crate) fn readable(&self, range: RangeInclusive<Lsn>) -> impl Iterator<Item = Lsn> + use<> {
        (range.start().0.max(self.first)..=range.end().0.min(self.synced)).map(Lsn)
    }
}

/// The records on a [`Disk`].
pub(crate) struct Records<R> {
    /// The LSN of the oldest record.
    first: u64,
    records: VecDeque<R>,
}

impl<R> Index<Lsn> for Records<R> {
    type Output = R;

    fn index(&self, lsn: Lsn) -> &R {
        &self.records[(lsn.0 - self.first) as usize]
    }
}

impl<R> Records<R> {
    pub(crate) const fn new() -> Self {
        Self {
            first: 1,
            records: VecDeque::new(),
        }
    }

    /// Stores the record that the disk has just appended.
    pub(crate) fn push(&mut self, record: R) {
        self.records.push_back(record);
    }

    /// Drops the records that `disk` has released, lost or erased.
    pub(crate) fn trim(&mut self, disk: &Disk) {
        let released = disk.first.saturating_sub(self.first) as usize;
        self.records.drain(..released.min(self.records.len()));
        self.records.truncate(disk.retained());
        self.first = disk.first;
        assert_eq!(
            self.records.len(),
            disk.retained(),
            "a record was not stored"
        );
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Lsn, &R)> + '_ {
        let first = self.first;
        self.records
            .iter()
            .enumerate()
            .map(move |(i, record)| (Lsn(first + i as u64), record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(written: u64, synced: u64) -> Disk {
        let mut disk = Disk::new();
        for record in 1..=written {
            if record == synced + 1 {
                let upto = disk.start_sync();
                disk.end_sync(upto);
            }
            disk.append();
        }
        disk
    }

    /// The records that are left of `written`, each of which holds its LSN.
    fn surviving_records(disk: &Disk, written: u64) -> Vec<u64> {
        let mut records = Records::new();
        (1..=written).for_each(|record| records.push(record));
        records.trim(disk);
        assert!(records.iter().all(|(lsn, record)| lsn.0 == *record));
        records.iter().map(|(lsn, _)| records[lsn]).collect()
    }

    #[test]
    fn a_crash_leaves_a_prefix_and_never_less_than_was_synced() {
        for (keep, surviving) in [
            (Keep::Synced, 3),
            (Keep::Torn(1), 4),
            (Keep::Torn(9), 5),
            (Keep::All, 5),
        ] {
            let mut disk = disk(5, 3);
            assert_eq!(disk.pending(), 2);
            disk.crash(keep);
            assert_eq!(
                surviving_records(&disk, 5),
                (1..=surviving).collect::<Vec<_>>()
            );
            assert_eq!((disk.last(), disk.pending()), (Lsn(surviving), 0));
        }
    }

    #[test]
    fn whole_segments_are_forgotten_and_nothing_unsynced() {
        let mut disk = disk(10, 7);
        disk.release(Lsn(6), 2);
        assert_eq!(disk.first(), Lsn(5));
        disk.release(Lsn(10), 1);
        assert_eq!(disk.first(), Lsn(8));
        assert_eq!(surviving_records(&disk, 10), [8, 9, 10]);
        disk.erase(false);
        assert!(surviving_records(&disk, 10).is_empty());
    }

    #[test]
    fn the_next_sync_covers_all_that_came_while_one_was_running() {
        let mut disk = Disk::new();
        disk.append();
        disk.force(Lsn(1));
        let first = disk.start_sync();
        disk.append();
        disk.append();
        disk.force(Lsn(3));
        assert!(disk.needs_sync());
        assert!(disk.end_sync(first));
        assert_eq!((disk.start_sync(), disk.synced()), (Lsn(3), Lsn(1)));
        assert!(!disk.needs_sync());
    }
}
