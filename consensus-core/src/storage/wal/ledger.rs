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
    groups: BTreeMap<GroupId, RecordRange>,
    /// The number of groups that still need records in this segment. Maintained as a counter
    /// because it is read after every sync, and thousands of groups may share the log.
    pin_count: usize,
    has_records: bool,
}

/// The records of one group in one segment.
#[derive(Debug)]
struct RecordRange {
    first: Lsn,
    last: Lsn,
    /// Whether `last` has not been released yet.
    is_needed: bool,
}

/// The pending reclaim request. It stays fixed until the groups have fulfilled it. Otherwise the
/// records that they rewrite would lengthen the log and be reclaimed in turn.
#[derive(Clone, Copy, Debug)]
struct ReclaimRequest {
    /// The newest segment that must become deletable.
    last_segment: u64,
    /// The number of segments that were needed at the time of the request, excluding the spared
    /// newest ones.
    needed_segment_count: usize,
    /// The newest segment at the time of the request.
    newest_segment: u64,
}

/// The contents of the segments. Reflects only durable records.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Oldest first. The last one is being written.
    segments: VecDeque<SegmentUsage>,
    last_lsns: BTreeMap<GroupId, Lsn>,
    released_before: BTreeMap<GroupId, Lsn>,
    reclaim_request: Option<ReclaimRequest>,
    /// The estimated number of segments that the last reclaim filled with rewritten records.
    live_segment_count: usize,
    /// The total size of the segments that have been deleted.
    deleted_bytes: u64,
    pub(super) index: RecordIndex,
    /// The newest write group.
    location: Location,
}

impl Ledger {
    /// Registers a new segment whose file is `bytes` long.
    pub(super) fn add_segment(&mut self, number: u64, bytes: u64) {
        self.segments.push_back(SegmentUsage {
            number,
            bytes,
            groups: BTreeMap::new(),
            pin_count: 0,
            has_records: false,
        });
    }

    /// Records that the newest segment's file was truncated to at most `bytes`.
    pub(super) fn truncate_newest(&mut self, bytes: u64) {
        if let Some(newest) = self.segments.back_mut() {
            newest.bytes = newest.bytes.min(bytes);
        }
    }

    /// The total size of all segment files.
    pub(super) fn total_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// The bytes of the newest segment that follow its last write group.
    pub(super) fn unused_bytes(&self) -> u64 {
        match self.segments.back() {
            Some(newest) if newest.number == self.location.segment => {
                newest.bytes.saturating_sub(self.location.byte_range.end)
            }
            newest => newest.map_or(0, |newest| newest.bytes),
        }
    }

    pub(super) fn usage(&self, segment_bytes: u64) -> LogUsage {
        LogUsage {
            segment_bytes,
            allocated: self.deleted_bytes + self.total_bytes(),
            deleted: self.deleted_bytes,
            unused: self.unused_bytes(),
        }
    }

    /// Records that the records of `group` up to `last_lsn` were in segments that have been deleted.
    pub(super) fn set_base_lsn(&mut self, group: GroupId, last_lsn: Lsn) {
        self.last_lsns.insert(group, last_lsn);
    }

    /// Records a write group at `byte_range` of the newest segment, whose checksum seed is `seed`.
    pub(super) fn record_write(&mut self, seed: u32, byte_range: Range<u64>) {
        // On a full disk, a segment may start out shorter than its first write group.
        if let Some(newest) = self.segments.back_mut() {
            newest.bytes = newest.bytes.max(byte_range.end);
        }
        self.location = Location {
            segment: self.segments.back().map_or(0, |segment| segment.number),
            seed,
            byte_range,
        };
    }

    /// Records that `first_lsn..=last_lsn` of `group` are durable in the newest write group.
    pub(super) fn append(&mut self, group: GroupId, first_lsn: Lsn, last_lsn: Lsn) {
        self.last_lsns.insert(group, last_lsn);
        self.index.append(group, last_lsn, &self.location);
        let Some(segment) = self.segments.back_mut() else {
            return;
        };
        segment.has_records = true;
        let record_range = segment.groups.entry(group).or_insert(RecordRange {
            first: first_lsn,
            last: last_lsn,
            is_needed: false,
        });
        record_range.last = last_lsn;
        let released_before = || self.released_before.get(&group).copied().unwrap_or_default();
        if !record_range.is_needed && last_lsn >= released_before() {
            record_range.is_needed = true;
            segment.pin_count += 1;
        }
    }

    /// Records a durable release of the records of `group` before `before_lsn`. Returns whether the
    /// group has now fulfilled the pending [reclaim request](Self::start_reclaim).
    pub(super) fn release(&mut self, group: GroupId, before_lsn: Lsn) -> bool {
        let released_before = self.released_before.entry(group).or_default();
        if before_lsn <= *released_before {
            return false;
        }
        *released_before = before_lsn;
        self.index.release(group, before_lsn);
        // Find the oldest segment with records that this group still needs. Later segments hold
        // only later records.
        let mut oldest_needed_segment = None;
        for segment in &mut self.segments {
            let Some(record_range) = segment.groups.get_mut(&group) else {
                continue;
            };
            if record_range.last >= before_lsn {
                oldest_needed_segment = Some(segment.number);
                break;
            }
            if mem::take(&mut record_range.is_needed) {
                segment.pin_count -= 1;
            }
        }
        self.reclaim_request.is_some_and(|request| {
            oldest_needed_segment
                .is_none_or(|oldest_needed_segment| oldest_needed_segment > request.last_segment)
        })
    }

    /// The newest LSN of `group`.
    pub(super) fn last_lsn(&self, group: GroupId) -> Lsn {
        self.last_lsns.get(&group).copied().unwrap_or_default()
    }

    /// The newest LSN of every group.
    pub(super) fn last_lsns(&self) -> &BTreeMap<GroupId, Lsn> {
        &self.last_lsns
    }

    /// The LSN before which the records of `group` are released.
    pub(super) fn released_before(&self, group: GroupId) -> Lsn {
        self.released_before.get(&group).copied().unwrap_or_default()
    }

    pub(super) fn oldest_segment(&self) -> u64 {
        self.segments.front().map_or(0, |segment| segment.number)
    }

    pub(super) fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Whether a segment after `segment_number` holds records.
    pub(super) fn has_records_after(&self, segment_number: u64) -> bool {
        let mut newer_segments = self.segments.iter().filter(|s| s.number > segment_number);
        newer_segments.any(|segment| segment.has_records)
    }

    /// The per-group positions for the next segment's header.
    pub(super) fn positions(&self) -> Vec<GroupPosition> {
        let position_of = |(group, last_lsn): (&GroupId, &Lsn)| GroupPosition {
            group: *group,
            last_lsn: *last_lsn,
            released_before: self.released_before(*group),
        };
        self.last_lsns.iter().map(position_of).collect()
    }

    /// The oldest segment, if none of its records is needed. The newest segment is never deletable.
    pub(super) fn deletable_segment(&self) -> Option<u64> {
        let oldest = self.segments.front().filter(|_| self.segments.len() > 1)?;
        (oldest.pin_count == 0).then_some(oldest.number)
    }

    /// Records that the oldest segment was deleted.
    pub(super) fn remove_oldest(&mut self) {
        self.deleted_bytes += self.segments.pop_front().map_or(0, |segment| segment.bytes);
    }

    /// Starts a reclaim. Returns the groups that keep more than `segment_limit` segments from being
    /// deleted, each with the LSN before which it should rewrite its live records and then release.
    /// That leaves it `segment_limit / 2` segments. Returns `None` if there are no such groups or a request
    /// is still pending.
    ///
    /// If the live data is larger than that, the groups are asked again only once the log has grown
    /// by as much as they rewrote. Otherwise they would rewrite the same records over and over.
    ///
    /// `segment_capacity` is the number of segments that the file system has space for, besides
    /// other programs' data. If it cannot hold a second copy of the live data, the groups are asked
    /// earlier. Zero means that the disk is full and any freed space helps.
    pub(super) fn start_reclaim(
        &mut self,
        segment_limit: usize,
        segment_capacity: usize,
    ) -> Option<BTreeMap<GroupId, Lsn>> {
        let (segment_limit, spared_count) = (segment_limit.max(1), segment_limit.max(2) / 2);
        let segments = self.segments.iter();
        let unneeded_count = segments.take_while(|segment| segment.pin_count == 0).count();
        let needed_segment_count = self.segments.len() - unneeded_count;
        let oldest_needed_segment = self.segments.get(unneeded_count).map(|segment| segment.number);
        let is_fulfilled = |request: &mut ReclaimRequest| {
            oldest_needed_segment
                .is_none_or(|oldest_needed_segment| oldest_needed_segment > request.last_segment)
        };
        if let Some(request) = self.reclaim_request.take_if(is_fulfilled) {
            // Estimate the live data: it was rewritten into the segments created since the request,
            // mixed with new records. A replicated log rewrites nothing, because a snapshot
            // replaces its records.
            let newest_segment = self.segments.back().map_or(0, |segment| segment.number);
            let segments_since_request =
                usize::try_from(newest_segment - request.newest_segment).unwrap_or(usize::MAX);
            self.live_segment_count = needed_segment_count
                .saturating_sub(spared_count)
                .min(request.needed_segment_count)
                .min(segments_since_request);
        }
        let available_count = (segment_capacity / 5 * 4).saturating_sub(self.live_segment_count);
        let needed_count_max =
            segment_limit.max(available_count.min(spared_count + 2 * self.live_segment_count));
        if self.reclaim_request.is_some() || needed_segment_count <= needed_count_max {
            return None;
        }
        let segment_number_from_end =
            |count: usize| self.segments[self.segments.len() - count].number;
        // `last_segment` is the newest segment that must go. Records in `first_spared_segment` and later segments
        // need not be rewritten.
        let (last_segment, first_spared_segment) =
            (segment_number_from_end(segment_limit + 1), segment_number_from_end(spared_count));
        let mut reclaim_lsns = BTreeMap::new();
        let old_segments = self.segments.iter();
        for segment in old_segments.take_while(|segment| segment.number <= last_segment) {
            let groups = segment.groups.iter();
            for (group, _) in groups.filter(|(_, record_range)| record_range.is_needed) {
                reclaim_lsns
                    .entry(*group)
                    .or_insert_with(|| self.first_lsn_from(*group, first_spared_segment));
            }
        }
        self.reclaim_request = Some(ReclaimRequest {
            last_segment,
            needed_segment_count: needed_segment_count.saturating_sub(spared_count),
            newest_segment: segment_number_from_end(1),
        });
        Some(reclaim_lsns)
    }

    /// The first LSN of `group` in segment `segment_number` or later, or its next LSN if it has no record
    /// there.
    fn first_lsn_from(&self, group: GroupId, segment_number: u64) -> Lsn {
        let mut newer_segments =
            self.segments.iter().filter(|segment| segment.number >= segment_number);
        newer_segments
            .find_map(|segment| segment.groups.get(&group).map(|record_range| record_range.first))
            .unwrap_or_else(|| self.last_lsn(group).next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const GROUP: GroupId = GroupId(1);

    #[test]
    fn a_write_group_that_extends_its_segment_counts_in_the_length() {
        let mut ledger = Ledger::default();
        ledger.add_segment(1, 100);
        ledger.record_write(0, 10..60);
        assert_eq!((ledger.usage(100).length(), ledger.unused_bytes()), (100, 40));
        ledger.record_write(0, 60..900);
        assert_eq!((ledger.usage(100).length(), ledger.unused_bytes()), (900, 0));
    }

    /// Live data exists twice while it is being rewritten, and both copies must fit.
    #[test]
    fn log_is_rewritten_earlier_when_less_space_is_free() {
        let segments_at_reclaim = |segment_capacity| {
            let (mut ledger, mut last_number) = (Ledger::default(), 0);
            let mut write_segments = |ledger: &mut Ledger, count| {
                for _ in 0..count {
                    last_number += 1;
                    ledger.add_segment(last_number, 1);
                    ledger.append(GROUP, Lsn(last_number), Lsn(last_number));
                }
            };
            write_segments(&mut ledger, 42);
            // Forty segments are rewritten.
            let reclaim_before =
                ledger.start_reclaim(4, segment_capacity).expect("it is long")[&GROUP];
            write_segments(&mut ledger, 40);
            ledger.release(GROUP, reclaim_before);
            while ledger.deletable_segment().is_some() {
                ledger.remove_oldest();
            }
            while ledger.start_reclaim(4, segment_capacity).is_none() {
                write_segments(&mut ledger, 1);
            }
            ledger.segment_count()
        };
        assert_eq!((segments_at_reclaim(usize::MAX), segments_at_reclaim(125)), (83, 61));
    }

    /// Compares the counters with a scan of every group in every segment.
    #[test]
    fn counts_match_a_full_search() {
        let (mut ledger, mut requests, mut request_count) = (Ledger::default(), BTreeMap::new(), 0);
        let mut rng_state = 1_u64;
        let mut random_below = |bound: u64| {
            rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (rng_state >> 33) % bound
        };
        for step in 0..10_000 {
            if step % 7 == 0 {
                ledger.add_segment(step / 7, 1);
            }
            let group = GroupId(random_below(9) as u32);
            let last_lsn = ledger.last_lsn(group);
            if random_below(3) > 0 {
                ledger.append(group, last_lsn.next(), Lsn(last_lsn.0 + 1 + random_below(3)));
            } else if ledger.release(group, Lsn(last_lsn.0 + 1 - random_below(4).min(last_lsn.0))) {
                requests.remove(&group);
            }
            while ledger.deletable_segment().is_some() {
                ledger.remove_oldest();
            }
            if let Some(new_requests) = ledger.start_reclaim(4, usize::MAX) {
                (requests, request_count) = (new_requests, request_count + 1);
            }
            let last_reclaimed_segment = ledger.reclaim_request.map(|request| request.last_segment);
            let mut pinning_groups = BTreeSet::new();
            for segment in &ledger.segments {
                let groups = segment.groups.iter();
                let needing_groups =
                    groups.filter(|(group, range)| range.last >= ledger.released_before(**group));
                let needing_groups: Vec<_> = needing_groups.map(|(group, _)| *group).collect();
                assert_eq!(segment.pin_count, needing_groups.len());
                if Some(segment.number) <= last_reclaimed_segment {
                    pinning_groups.extend(needing_groups);
                }
            }
            assert!(requests.keys().eq(&pinning_groups), "{requests:?}, not {pinning_groups:?}");
        }
        assert!(request_count > 10, "asked {request_count} times");
    }
}
