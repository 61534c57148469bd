//! Tracks which segments hold records of which protocol group. This determines which segments can
//! be deleted and which groups prevent that.

use super::{
    index::{Location, RecordIndex},
    layout::GroupPosition,
};
use crate::{GroupId, Lsn, storage::LogUsage};
use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    ops::Range,
    vec::Vec,
};

#[derive(Debug)]
struct SegmentUsage {
    number: u64,
    /// The length of the file.
    bytes: u64,
    groups: BTreeMap<GroupId, Records>,
    /// The number of groups that still need records in this segment. Maintained as a counter
    /// because it is read after every sync, and thousands of groups may share the log.
    needed: usize,
    written: bool,
}

/// The records of one group in one segment.
#[derive(Debug)]
struct Records {
    first: Lsn,
    last: Lsn,
    /// Whether `last` has not been released yet.
    are_needed: bool,
}

/// The pending reclaim request. It stays fixed until the groups have fulfilled it. Otherwise the
/// records that they rewrite would lengthen the log and be reclaimed in turn.
#[derive(Clone, Copy, Debug)]
struct ReclaimRequest {
    /// The newest segment that must become deletable.
    last: u64,
    /// The number of segments that were needed at the time of the request, excluding the spared
    /// newest ones.
    needed: usize,
    /// The newest segment at the time of the request.
    newest: u64,
}

/// The contents of the segments. Reflects only durable records.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Oldest first. The last one is being written.
    segments: VecDeque<SegmentUsage>,
    last: BTreeMap<GroupId, Lsn>,
    released: BTreeMap<GroupId, Lsn>,
    reclaim_request: Option<ReclaimRequest>,
    /// The estimated number of segments that the last reclaim filled with rewritten records.
    alive: usize,
    /// The total size of the segments that have been deleted.
    deleted_bytes: u64,
    pub(super) index: RecordIndex,
    /// The newest write group.
    location: Location,
}

impl Ledger {
    /// Registers a new segment whose file is `bytes` long.
    pub(super) fn open(&mut self, number: u64, bytes: u64) {
        self.segments.push_back(SegmentUsage {
            number,
            bytes,
            groups: BTreeMap::new(),
            needed: 0,
            written: false,
        });
    }

    /// Records that the newest segment's file was truncated to at most `bytes`.
    pub(super) fn cut(&mut self, bytes: u64) {
        if let Some(newest) = self.segments.back_mut() {
            newest.bytes = newest.bytes.min(bytes);
        }
    }

    /// The total size of all segment files.
    pub(super) fn length(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    pub(super) fn usage(&self, segment_bytes: u64) -> LogUsage {
        LogUsage {
            segment_bytes,
            allocated: self.deleted_bytes + self.length(),
            deleted: self.deleted_bytes,
        }
    }

    /// Records that the records of `group` up to `last` were in segments that have been deleted.
    pub(super) fn start(&mut self, group: GroupId, last: Lsn) {
        self.last.insert(group, last);
    }

    /// Records a write group at `bytes` of the newest segment, whose checksum seed is `seed`.
    pub(super) fn record_write(&mut self, seed: u32, bytes: Range<u64>) {
        self.location = Location {
            segment: self.segments.back().map_or(0, |segment| segment.number),
            seed,
            bytes,
        };
    }

    /// Records that `first..=last` of `group` are durable in the newest write group.
    pub(super) fn append(&mut self, group: GroupId, first: Lsn, last: Lsn) {
        self.last.insert(group, last);
        self.index.append(group, last, &self.location);
        let Some(segment) = self.segments.back_mut() else {
            return;
        };
        segment.written = true;
        let records = segment.groups.entry(group).or_insert(Records {
            first,
            last,
            are_needed: false,
        });
        records.last = last;
        let released = || self.released.get(&group).copied().unwrap_or_default();
        if !records.are_needed && last >= released() {
            records.are_needed = true;
            segment.needed += 1;
        }
    }

    /// Records a durable release of the records of `group` before `before`. Returns whether the
    /// group has now fulfilled the pending [reclaim request](Self::reclaim).
    pub(super) fn release(&mut self, group: GroupId, before: Lsn) -> bool {
        let released = self.released.entry(group).or_default();
        if before <= *released {
            return false;
        }
        *released = before;
        self.index.release(group, before);
        // Find the oldest segment with records that this group still needs. Later segments hold
        // only later records.
        let mut oldest = None;
        for segment in &mut self.segments {
            let Some(records) = segment.groups.get_mut(&group) else {
                continue;
            };
            if records.last >= before {
                oldest = Some(segment.number);
                break;
            }
            if mem::take(&mut records.are_needed) {
                segment.needed -= 1;
            }
        }
        self.reclaim_request
            .is_some_and(|request| oldest.is_none_or(|oldest| oldest > request.last))
    }

    /// The newest LSN of `group`.
    pub(super) fn last(&self, group: GroupId) -> Lsn {
        self.last.get(&group).copied().unwrap_or_default()
    }

    /// The newest LSN of every group.
    pub(super) fn last_lsns(&self) -> &BTreeMap<GroupId, Lsn> {
        &self.last
    }

    /// The LSN before which the records of `group` are released.
    pub(super) fn released(&self, group: GroupId) -> Lsn {
        self.released.get(&group).copied().unwrap_or_default()
    }

    pub(super) fn oldest(&self) -> u64 {
        self.segments.front().map_or(0, |segment| segment.number)
    }

    pub(super) fn count(&self) -> usize {
        self.segments.len()
    }

    /// Whether a segment after `number` holds records.
    pub(super) fn newest_with_groups(&self, number: u64) -> bool {
        let mut newer = self.segments.iter().filter(|s| s.number > number);
        newer.any(|segment| segment.written)
    }

    /// The per-group positions for the next segment's header.
    pub(super) fn positions(&self) -> Vec<GroupPosition> {
        let position_of = |(group, last): (&GroupId, &Lsn)| GroupPosition {
            group: *group,
            last: *last,
            released: self.released(*group),
        };
        self.last.iter().map(position_of).collect()
    }

    /// The oldest segment, if none of its records is needed. The newest segment is never deletable.
    pub(super) fn deletable(&self) -> Option<u64> {
        let oldest = self.segments.front().filter(|_| self.segments.len() > 1)?;
        (oldest.needed == 0).then_some(oldest.number)
    }

    /// Records that the oldest segment was deleted.
    pub(super) fn deleted(&mut self) {
        self.deleted_bytes += self.segments.pop_front().map_or(0, |segment| segment.bytes);
    }

    /// Starts a reclaim. Returns the groups that keep more than `limit` segments from being
    /// deleted, each with the LSN before which it should rewrite its live records and then release.
    /// That leaves it `limit / 2` segments. Returns `None` if there are no such groups or a request
    /// is still pending.
    ///
    /// If the live data is larger than that, the groups are asked again only once the log has grown
    /// by as much as they rewrote. Otherwise they would rewrite the same records over and over.
    ///
    /// `segment_capacity` is the number of segments that the file system has space for, besides
    /// other programs' data. If it cannot hold a second copy of the live data, the groups are asked
    /// earlier. Zero means that the disk is full and any freed space helps.
    pub(super) fn reclaim(
        &mut self,
        limit: usize,
        segment_capacity: usize,
    ) -> Option<BTreeMap<GroupId, Lsn>> {
        let (limit, spared) = (limit.max(1), limit.max(2) / 2);
        let segments = self.segments.iter();
        let unneeded = segments.take_while(|segment| segment.needed == 0).count();
        let needed = self.segments.len() - unneeded;
        let oldest = self.segments.get(unneeded).map(|segment| segment.number);
        let is_done =
            |request: &mut ReclaimRequest| oldest.is_none_or(|oldest| oldest > request.last);
        if let Some(request) = self.reclaim_request.take_if(is_done) {
            // Estimate the live data: it was rewritten into the segments created since the request,
            // mixed with new records. A replicated log rewrites nothing, because a snapshot
            // replaces its records.
            let newest = self.segments.back().map_or(0, |segment| segment.number);
            let segments_since = usize::try_from(newest - request.newest).unwrap_or(usize::MAX);
            self.alive = needed
                .saturating_sub(spared)
                .min(request.needed)
                .min(segments_since);
        }
        let fits = (segment_capacity / 5 * 4).saturating_sub(self.alive);
        let max_segments = limit.max(fits.min(spared + 2 * self.alive));
        if self.reclaim_request.is_some() || needed <= max_segments {
            return None;
        }
        let from_end = |count: usize| self.segments[self.segments.len() - count].number;
        // `last` is the newest segment that must go. Records in `last_spared` and later segments
        // need not be rewritten.
        let (last, last_spared) = (from_end(limit + 1), from_end(spared));
        let mut reclaim = BTreeMap::new();
        let old = self.segments.iter();
        for segment in old.take_while(|segment| segment.number <= last) {
            let groups = segment.groups.iter();
            for (group, _) in groups.filter(|(_, records)| records.are_needed) {
                reclaim
                    .entry(*group)
                    .or_insert_with(|| self.first_from(*group, last_spared));
            }
        }
        self.reclaim_request = Some(ReclaimRequest {
            last,
            needed: needed.saturating_sub(spared),
            newest: from_end(1),
        });
        Some(reclaim)
    }

    /// The first LSN of `group` in segment `number` or later, or its next LSN if it has no record
    /// there.
    fn first_from(&self, group: GroupId, number: u64) -> Lsn {
        let mut newer = self
            .segments
            .iter()
            .filter(|segment| segment.number >= number);
        newer
            .find_map(|segment| segment.groups.get(&group).map(|records| records.first))
            .unwrap_or_else(|| self.last(group).next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const GROUP: GroupId = GroupId(1);

    /// Live data exists twice while it is being rewritten, and both copies must fit.
    #[test]
    fn log_is_rewritten_earlier_when_less_space_is_free() {
        let asks_at = |segment_capacity| {
            let (mut ledger, mut last) = (Ledger::default(), 0);
            let mut write = |ledger: &mut Ledger, count| {
                for _ in 0..count {
                    last += 1;
                    ledger.open(last, 1);
                    ledger.append(GROUP, Lsn(last), Lsn(last));
                }
            };
            write(&mut ledger, 42);
            // Forty segments are rewritten.
            let before = ledger.reclaim(4, segment_capacity).expect("it is long")[&GROUP];
            write(&mut ledger, 40);
            ledger.release(GROUP, before);
            while ledger.deletable().is_some() {
                ledger.deleted();
            }
            while ledger.reclaim(4, segment_capacity).is_none() {
                write(&mut ledger, 1);
            }
            ledger.count()
        };
        assert_eq!((asks_at(usize::MAX), asks_at(125)), (83, 61));
    }

    /// Compares the counters with a scan of every group in every segment.
    #[test]
    fn counts_match_a_full_search() {
        let (mut ledger, mut requests, mut times) = (Ledger::default(), BTreeMap::new(), 0);
        let mut random = 1_u64;
        let mut draw = |below: u64| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (random >> 33) % below
        };
        for step in 0..10_000 {
            if step % 7 == 0 {
                ledger.open(step / 7, 1);
            }
            let group = GroupId(draw(9) as u32);
            let last = ledger.last(group);
            if draw(3) > 0 {
                ledger.append(group, last.next(), Lsn(last.0 + 1 + draw(3)));
            } else if ledger.release(group, Lsn(last.0 + 1 - draw(4).min(last.0))) {
                requests.remove(&group);
            }
            while ledger.deletable().is_some() {
                ledger.deleted();
            }
            if let Some(groups) = ledger.reclaim(4, usize::MAX) {
                (requests, times) = (groups, times + 1);
            }
            let until = ledger.reclaim_request.map(|request| request.last);
            let mut pinning_groups = BTreeSet::new();
            for segment in &ledger.segments {
                let groups = segment.groups.iter();
                let needed = groups.filter(|(group, usage)| usage.last >= ledger.released(**group));
                let needed: Vec<_> = needed.map(|(group, _)| *group).collect();
                assert_eq!(segment.needed, needed.len());
                if Some(segment.number) <= until {
                    pinning_groups.extend(needed);
                }
            }
            assert!(
                requests.keys().eq(&pinning_groups),
                "{requests:?}, not {pinning_groups:?}"
            );
        }
        assert!(times > 10, "asked {times} times");
    }
}
