//! Collects the records that a reader of the log keeps in memory.

use crate::{GroupId, Lsn, storage::Recovered};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

/// Which records a reader wants.
#[derive(Clone, Debug)]
pub(super) enum Selection {
    All,
    /// No records, for a reader that only validates the log.
    Nothing,
    /// The newest records of these groups, up to about this many bytes per group.
    Newest(BTreeSet<GroupId>, usize),
    /// The same for every group.
    NewestOfAll(usize),
}

#[derive(Debug)]
pub(super) struct RecordCollector {
    selection: Selection,
    pub(super) by_group: BTreeMap<GroupId, Vec<Recovered>>,
    /// The accounting for each group of which only the newest records are wanted.
    usage_by_group: BTreeMap<GroupId, GroupUsage>,
}

#[derive(Debug, Default)]
struct GroupUsage {
    /// The total size of the group's retained records.
    bytes: usize,
    /// The newest record that was dropped to stay within the size limit.
    last_dropped: Lsn,
}

impl RecordCollector {
    pub(super) const fn new(selection: Selection) -> Self {
        Self { selection, by_group: BTreeMap::new(), usage_by_group: BTreeMap::new() }
    }

    pub(super) const fn wants_records(&self) -> bool {
        !matches!(self.selection, Selection::Nothing)
    }

    /// The newest record of `group` that was dropped to stay within the size limit.
    pub(super) fn last_dropped(&self, group: GroupId) -> Lsn {
        self.usage_by_group.get(&group).map_or(Lsn::ZERO, |usage| usage.last_dropped)
    }

    /// Adds the records of a frame, if they are wanted.
    pub(super) fn add_frame(
        &mut self,
        group: GroupId,
        first_lsn: Lsn,
        bytes: &[u8],
        end_offsets: &[u32],
    ) {
        let bytes_max = match &self.selection {
            Selection::All => None,
            Selection::Newest(groups, bytes_max) if groups.contains(&group) => Some(*bytes_max),
            Selection::Nothing | Selection::Newest(..) => return,
            Selection::NewestOfAll(bytes_max) => Some(*bytes_max),
        };
        let records = self.by_group.entry(group).or_default();
        copy_records(group, first_lsn, bytes, end_offsets, records);
        let Some(bytes_max) = bytes_max else { return };
        let usage = self.usage_by_group.entry(group).or_default();
        usage.bytes += end_offsets.last().map_or(0, |end| *end as usize);
        // Drop in bulk, at twice the limit. Dropping one at a time would shift all other records
        // each time.
        if usage.bytes / 2 > bytes_max {
            let excess_records = records.iter().take_while(|record| {
                let is_over_limit = usage.bytes > bytes_max;
                if is_over_limit {
                    usage.bytes -= record.bytes.len();
                }
                is_over_limit
            });
            let excess_count = excess_records.count();
            usage.last_dropped = records[excess_count - 1].lsn;
            records.drain(..excess_count);
        }
    }
}

/// Copies each record of a frame into a buffer of its own. A protocol may keep one record for good,
/// which must not keep the obsolete records of its batch in memory.
pub(super) fn copy_records(
    group: GroupId,
    first_lsn: Lsn,
    bytes: &[u8],
    end_offsets: &[u32],
    out: &mut Vec<Recovered>,
) {
    let mut start = 0;
    for (i, end) in end_offsets.iter().enumerate() {
        out.push(Recovered {
            group,
            lsn: Lsn(first_lsn.0 + i as u64),
            bytes: Bytes::copy_from_slice(&bytes[start..*end as usize]),
        });
        start = *end as usize;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_does_not_pin_the_other_records_of_its_batch() {
        let mut records = Vec::new();
        copy_records(GroupId(0), Lsn(1), b"firstsecond, and padding", &[5, 11], &mut records);
        assert!(records.iter().map(|record| &record.bytes).eq(["first", "second"]));
        assert!(records.iter().all(|record| record.bytes.is_unique()));
    }
}
