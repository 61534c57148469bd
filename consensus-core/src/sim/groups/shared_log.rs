//! The order in which the groups of one machine have written to its log. A sync and a crash both keep a prefix of it.

use crate::Lsn;
use alloc::{collections::VecDeque, vec, vec::Vec};

#[derive(Clone, Debug)]
pub(super) struct SharedLog {
    /// Records that a crash may lose, oldest first, each with its group.
    unsynced_records: VecDeque<(usize, Lsn)>,
    /// The newest record of each group.
    last_lsns: Vec<Lsn>,
    /// The newest durable record of each group.
    synced_lsns: Vec<Lsn>,
}

impl SharedLog {
    pub(super) fn new(group_count: usize) -> Self {
        Self {
            unsynced_records: VecDeque::new(),
            last_lsns: vec![Lsn::ZERO; group_count],
            synced_lsns: vec![Lsn::ZERO; group_count],
        }
    }

    /// The newest durable record of `group`.
    pub(super) fn synced_lsn(&self, group: usize) -> Lsn {
        self.synced_lsns[group]
    }

    /// `group` has written its records up to `last_lsn`.
    pub(super) fn write(&mut self, group: usize, last_lsn: Lsn) {
        while self.last_lsns[group] < last_lsn {
            self.last_lsns[group] = self.last_lsns[group].next();
            self.unsynced_records.push_back((group, self.last_lsns[group]));
        }
    }

    /// Marks the records of `group` up to `last_lsn` as durable, along with all earlier writes.
    pub(super) fn sync(&mut self, group: usize, last_lsn: Lsn) {
        while self.synced_lsns[group] < last_lsn
            && let Some((writer, lsn)) = self.unsynced_records.pop_front()
        {
            self.synced_lsns[writer] = lsn;
        }
    }

    /// Applies a crash in which `group` kept its records up to `last_kept_lsn`. The log ends somewhere
    /// before that group's next record: `draw_survivors` receives the number of other groups' records in
    /// between, and returns how many survive. These count as [synced](Self::synced_lsn). Returns
    /// whether any record was lost.
    pub(super) fn crash(
        &mut self,
        group: usize,
        last_kept_lsn: Lsn,
        draw_survivors: impl FnOnce(u64) -> u64,
    ) -> bool {
        self.write(group, last_kept_lsn);
        self.sync(group, last_kept_lsn);
        let records = self.unsynced_records.iter();
        let in_doubt_count = records.take_while(|(writer, _)| *writer != group).count();
        let survivor_count = draw_survivors(in_doubt_count as u64) as usize;
        let has_lost_records = survivor_count < self.unsynced_records.len();
        for (writer, lsn) in self.unsynced_records.drain(..).take(survivor_count) {
            self.synced_lsns[writer] = lsn;
        }
        self.last_lsns.clone_from(&self.synced_lsns);
        has_lost_records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written in the order a1 b1 a2 b2 b3 c1 a3 c2.
    fn interleaved_log() -> SharedLog {
        let mut log = SharedLog::new(3);
        for (group, last_lsn) in [(0, 1), (1, 1), (0, 2), (1, 3), (2, 1), (0, 3), (2, 2)] {
            log.write(group, Lsn(last_lsn));
        }
        log
    }

    fn synced_lsns(log: &SharedLog) -> [u64; 3] {
        [0, 1, 2].map(|group| log.synced_lsn(group).0)
    }

    #[test]
    fn sync_covers_the_earlier_writes_of_every_group_and_no_later_one() {
        let mut log = interleaved_log();
        log.sync(2, Lsn(1));
        assert_eq!(synced_lsns(&log), [2, 3, 1]);
        log.sync(1, Lsn(2));
        assert_eq!(synced_lsns(&log), [2, 3, 1]);
    }

    #[test]
    fn crash_leaves_any_prefix_consistent_with_the_records_one_group_kept() {
        let crash_keeping = |surviving_count| {
            let mut log = interleaved_log();
            assert!(log.crash(0, Lsn(2), |in_doubt_count| { in_doubt_count.min(surviving_count) }));
            synced_lsns(&log)
        };
        assert_eq!([0, 1, 2, 9].map(crash_keeping), [[2, 1, 0], [2, 2, 0], [2, 3, 0], [2, 3, 1]]);
    }

    #[test]
    fn lsns_of_lost_records_are_reused() {
        let mut log = interleaved_log();
        log.crash(1, Lsn(1), |in_doubt_count| in_doubt_count);
        assert_eq!(synced_lsns(&log), [2, 1, 0]);
        log.write(2, Lsn(1));
        log.write(1, Lsn(2));
        log.sync(1, Lsn(2));
        assert_eq!(synced_lsns(&log), [2, 2, 1]);
    }
}
