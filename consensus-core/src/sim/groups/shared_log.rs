//! The order in which the groups of one machine have written to its log. A sync and a crash both keep a prefix of it.

use crate::Lsn;
use alloc::{collections::VecDeque, vec, vec::Vec};

#[derive(Clone, Debug)]
pub(super) struct SharedLog {
    /// Records that a crash may lose, oldest first, each with its group.
    unsynced: VecDeque<(usize, Lsn)>,
    /// The newest record of each group.
    last: Vec<Lsn>,
    /// The newest durable record of each group.
    synced: Vec<Lsn>,
}

impl SharedLog {
    pub(super) fn new(groups: usize) -> Self {
        Self {
            unsynced: VecDeque::new(),
            last: vec![Lsn::ZERO; groups],
            synced: vec![Lsn::ZERO; groups],
        }
    }

    /// The newest durable record of `group`.
    pub(super) fn synced(&self, group: usize) -> Lsn {
        self.synced[group]
    }

    /// `group` has written its records up to `last`.
    pub(super) fn write(&mut self, group: usize, last: Lsn) {
        while self.last[group] < last {
            self.last[group] = self.last[group].next();
            self.unsynced.push_back((group, self.last[group]));
        }
    }

    /// Marks the records of `group` up to `upto` as durable, along with all earlier writes.
    pub(super) fn sync(&mut self, group: usize, upto: Lsn) {
        while self.synced[group] < upto
            && let Some((writer, lsn)) = self.unsynced.pop_front()
        {
            self.synced[writer] = lsn;
        }
    }

    /// Applies a crash in which `group` kept its records up to `last_kept`. The log ends somewhere
    /// before that group's next record: `surviving` receives the number of other groups' records in
    /// between, and returns how many survive. These count as [synced](Self::synced). Returns
    /// whether any record was lost.
    pub(super) fn crash(
        &mut self,
        group: usize,
        last_kept: Lsn,
        surviving: impl FnOnce(u64) -> u64,
    ) -> bool {
        self.write(group, last_kept);
        self.sync(group, last_kept);
        let of_others = self.unsynced.iter();
        let in_doubt = of_others.take_while(|(writer, _)| *writer != group).count();
        let surviving = surviving(in_doubt as u64) as usize;
        let has_lost = surviving < self.unsynced.len();
        for (writer, lsn) in self.unsynced.drain(..).take(surviving) {
            self.synced[writer] = lsn;
        }
        self.last.clone_from(&self.synced);
        has_lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written in the order a1 b1 a2 b2 b3 c1 a3 c2.
    fn interleaved() -> SharedLog {
        let mut log = SharedLog::new(3);
        for (group, last) in [(0, 1), (1, 1), (0, 2), (1, 3), (2, 1), (0, 3), (2, 2)] {
            log.write(group, Lsn(last));
        }
        log
    }

    fn synced(log: &SharedLog) -> [u64; 3] {
        [0, 1, 2].map(|group| log.synced(group).0)
    }

    #[test]
    fn sync_covers_the_earlier_writes_of_every_group_and_no_later_one() {
        let mut log = interleaved();
        log.sync(2, Lsn(1));
        assert_eq!(synced(&log), [2, 3, 1]);
        log.sync(1, Lsn(2));
        assert_eq!(synced(&log), [2, 3, 1]);
    }

    #[test]
    fn crash_leaves_any_prefix_consistent_with_the_records_one_group_kept() {
        let crash_keeping = |surviving| {
            let mut log = interleaved();
            assert!(log.crash(0, Lsn(2), |in_doubt| in_doubt.min(surviving)));
            synced(&log)
        };
        assert_eq!(
            [0, 1, 2, 9].map(crash_keeping),
            [[2, 1, 0], [2, 2, 0], [2, 3, 0], [2, 3, 1]]
        );
    }

    #[test]
    fn lsns_of_lost_records_are_reused() {
        let mut log = interleaved();
        log.crash(1, Lsn(1), |in_doubt| in_doubt);
        assert_eq!(synced(&log), [2, 1, 0]);
        log.write(2, Lsn(1));
        log.write(1, Lsn(2));
        log.sync(1, Lsn(2));
        assert_eq!(synced(&log), [2, 2, 1]);
    }
}
