use super::*;
use crate::{Epoch, log::Tail};
use alloc::{format, string::ToString};

/// A log with a memory limit, and the WAL that holds its records.
struct LogWithWal {
    tail: Tail,
    wal: Vec<Run>,
}

fn payload(index: Index, epoch: Epoch) -> Vec<u8> {
    format!("{index}@{epoch}{}", "x".repeat(index.0 as usize % 90)).into_bytes()
}

impl LogWithWal {
    fn new(bytes_max: usize) -> Self {
        let mut tail = Tail::default();
        tail.eviction().set_bytes_max(bytes_max);
        let wal = Vec::new();
        Self { tail, wal }
    }

    /// Appends `run_count` runs of three entries each, without evicting.
    fn append(&mut self, term: u64, run_count: usize) {
        for _ in 0..run_count {
            let next_position = self.tail.next_place(Epoch::of_term(term));
            let mut commands = Commands::default();
            for index in next_position.first.0..next_position.first.0 + 3 {
                commands.push(&payload(Index(index), next_position.epoch));
            }
            let run = commands.place(next_position);
            self.wal.push(run.clone());
            self.tail.append_written(run, Lsn(self.wal.len() as u64));
        }
    }

    fn evict(&mut self) {
        self.tail.evict(Index(u64::MAX), Lsn(u64::MAX));
    }

    fn serve_read_back(&mut self) -> Result<(), MissingEntry> {
        let mut read_back = self.tail.eviction().wanted().expect("a read is wanted");
        for lsn in read_back.records().start().0..=read_back.records().end().0 {
            read_back.add(&self.wal[lsn as usize - 1]);
        }
        self.tail.eviction().load(&read_back)
    }

    /// Delivers the whole log, checks every entry, and returns the largest portion in bytes.
    fn replay(&mut self) -> usize {
        let (mut next_index, mut largest_portion_bytes) = (self.tail.base().next(), 0);
        loop {
            let mut runs = Vec::new();
            self.tail.eviction().begin_flush();
            let last_delivered =
                self.tail.deliver(next_index, self.tail.last(), |run| runs.push(run));
            self.evict();
            largest_portion_bytes =
                largest_portion_bytes.max(runs.iter().map(Run::payload_bytes).sum());
            for run in runs {
                assert_eq!(Some(run.previous()), self.tail.epoch(next_index.previous()));
                for entry in run.iter() {
                    let epoch = self.tail.epoch(next_index).expect("it is in the log");
                    assert_eq!(entry, payload(next_index, epoch));
                    next_index = next_index.next();
                }
            }
            assert_eq!(last_delivered.next(), next_index);
            if last_delivered == self.tail.last() {
                return largest_portion_bytes;
            }
            self.serve_read_back().expect("the WAL has every entry");
        }
    }
}

#[test]
fn a_long_log_stays_within_its_limit_and_is_delivered_in_portions() {
    let mut log = LogWithWal::new(10_000);
    for run_number in 1..=1_000 {
        log.append(1 + run_number / 300, 1);
        log.evict();
        assert!(log.tail.resident_bytes() <= 10_000);
    }
    assert_eq!(log.tail.bytes(), log.wal.iter().map(Run::payload_bytes).sum::<usize>());
    assert!(log.tail.bytes() > 100_000 && log.tail.runs().count() < 150);
    assert!(log.replay() <= 15_000);
}

#[test]
fn entries_that_are_not_durable_or_beyond_the_limit_index_stay() {
    let mut log = LogWithWal::new(0);
    log.append(1, 10);
    let evicted_count = |log: &LogWithWal| log.tail.runs().filter(|run| run.is_evicted()).count();
    log.tail.evict(Index(30), Lsn(4));
    assert_eq!(evicted_count(&log), 4);
    log.tail.evict(Index(20), Lsn(10));
    assert_eq!(evicted_count(&log), 6);
}

#[test]
fn truncation_and_compaction_may_cut_a_placeholder_anywhere() {
    for last_kept_index in 0..=60 {
        for compacted_index in (0..=last_kept_index).step_by(7) {
            let mut log = LogWithWal::new(2_000);
            log.append(1, 20);
            log.evict();
            log.tail.compact(Index(compacted_index));
            log.tail.truncate(Index(last_kept_index));
            log.append(2, 20);
            log.evict();
            log.replay();
            log.tail.compact(log.tail.last());
            assert_eq!((log.tail.bytes(), log.tail.resident_bytes()), (0, 0));
        }
    }
}

#[test]
fn an_entry_of_another_epoch_is_not_taken_for_the_evicted_one() {
    let (mut log, mut other_log) = (LogWithWal::new(0), LogWithWal::new(0));
    log.append(2, 1);
    log.evict();
    other_log.append(1, 1);
    log.wal = other_log.wal;
    assert_eq!(log.tail.read(Index(2), usize::MAX), None);
    assert_eq!(
        log.serve_read_back().expect_err("the entry is missing").to_string(),
        format!(
            "entry {} is missing from records {1} to {1}, to which it was written",
            Index(2),
            Lsn(1)
        )
    );
}

#[test]
fn a_paused_application_gets_no_entries_even_if_they_were_read_for_a_follower() {
    let mut log = LogWithWal::new(0);
    log.append(1, 1);
    log.evict();
    log.tail.eviction().pause_delivery(true);
    let deliver = |log: &mut LogWithWal| log.tail.deliver(Index(1), Index(3), drop);
    assert_eq!(deliver(&mut log), Index::ZERO);
    assert!(log.tail.eviction().wanted().is_none());
    assert_eq!(log.tail.read(Index(1), usize::MAX), None);
    log.serve_read_back().expect("the WAL has every entry");
    assert_eq!(log.tail.read(Index(1), usize::MAX).as_ref(), log.wal.first());
    assert_eq!(deliver(&mut log), Index::ZERO);
    log.tail.eviction().pause_delivery(false);
    assert_eq!(deliver(&mut log), Index(3));
}
