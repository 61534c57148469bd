//! Decides when a leader's disk is too slow for it to keep leading.

use consensus_core::{Index, Since};
use core::{ops::RangeInclusive, time::Duration};

/// A leader gives up after this many maximum election timeouts, even if no other disk seems faster.
const TIMEOUTS_MAX: u32 = 4;

/// A leader's record that is not durable yet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct PendingWrite {
    pub(crate) record: Since,
    /// The end of the log when the record was noted.
    last_index: Index,
    /// The quorum checks that it has waited, and those at which `last_index` was committed.
    check_count: u32,
    overtaken_count: u32,
}

impl PendingWrite {
    pub(crate) const fn new(record: Since, last_index: Index) -> Self {
        Self { record, last_index, check_count: 0, overtaken_count: 0 }
    }

    /// Counts a quorum check, and returns whether the followers have been ahead for the maximum
    /// election timeout. The minimum would be too strict, because disks occasionally stall that long.
    /// If the followers are as slow, another leader would be no better.
    pub(crate) fn is_overdue_after_check(
        &mut self,
        commit: Index,
        election_timeout: &RangeInclusive<Duration>,
    ) -> bool {
        let (check_interval, timeout) = election_timeout.clone().into_inner();
        self.check_count += 1;
        self.overtaken_count += u32::from(commit >= self.last_index);
        check_interval * self.overtaken_count >= timeout
            || check_interval * self.check_count >= TIMEOUTS_MAX * timeout
    }
}
