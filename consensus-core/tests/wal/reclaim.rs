//! When a long log asks its group to rewrite its live records.

use crate::{
    faults::set_faults,
    faulty_disk::FaultyDisk,
    simulated::{dir, fill, formatted, open, open_with, payload, segment, try_open},
    support::{GROUP, Reports, batch, put, quiet},
};
use consensus_core::{
    GroupId, Lsn,
    storage::{
        Disk,
        wal::{Opened, Options, read_group, read_short_groups},
    },
};
use std::collections::BTreeMap;

/// A group that always needs the newest record of each of its registers.
struct Registers {
    opened: Opened,
    reports: Reports,
    last: u64,
    newest: Vec<u64>,
}

impl Registers {
    /// Eight registers of 1 KiB fill eight segments of 2 KiB, and the log asks at more than four.
    fn new(disk: &FaultyDisk) -> Self {
        let reports = Reports::default();
        let options = Options {
            segment_bytes: 2048,
            reclaim_segments: 4,
            ..quiet()
        };
        let opened = open_with(disk, &reports, options).unwrap();
        let mut registers = Self {
            opened,
            reports,
            last: 0,
            newest: vec![0; 8],
        };
        (0..8).for_each(|register| registers.write(register));
        registers
    }

    fn put(&mut self, bytes: &[u8]) {
        self.last += 1;
        put(&mut self.opened.wal, &self.reports, self.last, bytes);
    }

    fn write(&mut self, register: usize) {
        self.put(&[7; 1024]);
        self.newest[register] = self.last;
    }

    /// Serves the log's reclaim request, if there is one.
    fn reclaim(&mut self) -> bool {
        let Some(before) = self.opened.wal.reclaim(GROUP) else {
            return false;
        };
        for register in 0..8 {
            if Lsn(self.newest[register]) < before {
                self.write(register);
            }
        }
        self.opened.wal.release(GROUP, before);
        // The release is processed when the group after it is written.
        self.put(b"traffic");
        self.put(b"traffic");
        true
    }
}

/// The live data exceeds the segment limit. It is rewritten only after as much new data has
/// arrived, not continuously.
#[test]
fn a_log_whose_records_are_all_alive_is_not_rewritten_again_and_again() {
    let mut registers = Registers::new(&formatted());
    let reclaim_count = (0..20).take_while(|_| registers.reclaim()).count();
    assert!(
        (1..20).contains(&reclaim_count),
        "asked {reclaim_count} times"
    );
    let mut written = 0;
    while !registers.reclaim() {
        registers.write(0);
        written += 1;
        assert!(written < 50, "never asked again");
    }
    assert!(written > 4, "asked after {written} writes");
}

/// Only rewritten records count as live, not those that arrived before the release.
#[test]
fn a_late_release_leaves_no_long_log() {
    let mut registers = Registers::new(&formatted());
    assert!(registers.opened.wal.reclaim(GROUP).is_some());
    for _ in 0..100 {
        registers.write(0);
    }
    assert!(registers.reclaim());
    let mut reclaim_count = 0;
    while registers.reclaim() {
        reclaim_count += 1;
    }
    assert!(reclaim_count > 0, "a hundred dead records stay");
}

/// On a full disk, any freed space helps.
#[test]
fn a_full_disk_still_requests_a_reclaim() {
    let disk = formatted();
    let mut registers = Registers::new(&disk);
    while registers.reclaim() {}
    set_faults(&disk, |faults| faults.full_files = true);
    while registers.reports.now().full.is_empty() {
        registers.put(b"traffic");
    }
    assert!(registers.opened.wal.reclaim(GROUP).is_some());
    set_faults(&disk, |_| {});
}

/// An inactive group pins the oldest segment until its records are copied to the end of the log.
/// After any crash, each record is there exactly once.
#[test]
fn no_crash_loses_records_that_are_rewritten_or_brings_the_old_ones_back() {
    let disk = formatted();
    let (mut opened, reports) = open(&disk);
    fill(&mut opened, &reports, 1..=3);
    disk.record();
    let records = [1, 2, 3].map(payload);
    let rewritten = batch(GROUP, 4, &records.each_ref().map(|bytes| &bytes[..]));
    assert!(opened.wal.write_anew(rewritten));
    reports.until_durable(6);
    drop(opened);
    let (mut old, mut new) = (0, 0);
    for state in disk.history() {
        let pending = state.pending();
        assert!(pending <= 12, "{pending} pending changes are too many");
        for survivor_mask in 0..1_u64 << pending {
            let opened = try_open(&state.crash(survivor_mask), &Reports::default()).unwrap();
            let (numbers, recovered): (Vec<_>, Vec<_>) = opened
                .records
                .iter()
                .map(|record| (record.lsn.0, record.bytes.to_vec()))
                .unzip();
            assert_eq!(recovered, records);
            match &numbers[..] {
                [1, 2, 3] if state.acknowledged == 3 => old += 1,
                [4, 5, 6] => new += 1,
                _ => panic!("{numbers:?}, {} acknowledged", state.acknowledged),
            }
        }
    }
    assert!(old > 0 && new > 0, "{old} crashes before, {new} after");
}

/// A group without a replica would keep everything that others have written since.
#[test]
fn the_log_is_short_again_when_the_records_of_a_silent_group_are_rewritten() {
    const SILENT: GroupId = GroupId(9);
    let disk = formatted();
    let (mut opened, reports) = open(&disk);
    opened.wal.append(batch(SILENT, 1, &[b"a", b"bc"]));
    reports.until("silent", |observed| observed.durable.contains_key(&SILENT));
    let mut last = 0;
    let mut go_on = |opened: &mut Opened, until: &dyn Fn(&Opened) -> bool| {
        while !until(opened) {
            last += 1;
            assert!(last < 1000, "never");
            put(&mut opened.wal, &reports, last, &payload(last));
            opened.wal.release(GROUP, Lsn(last));
        }
    };
    go_on(&mut opened, &|opened| opened.wal.reclaim(SILENT).is_some());
    assert!(disk.names().contains(&segment(1)));

    // The other group exceeds the limit, which does not affect this one.
    let last_lsns = BTreeMap::from([(SILENT, Lsn(2)), (GROUP, Lsn(1))]);
    let read = |bytes_max| {
        let mut read = read_short_groups(&disk, dir(), &last_lsns, bytes_max).unwrap();
        assert_eq!((read.len(), read.remove(&GROUP)), (2, Some(None)));
        read.remove(&SILENT).flatten()
    };
    assert_eq!((read(0), read(2)), (None, None));
    let records = read(3).expect("three bytes");
    let mut rewritten = batch(SILENT, 3, &[]);
    for record in &records {
        rewritten.push(|out| out.extend_from_slice(&record.bytes));
    }
    assert!(opened.wal.write_anew(rewritten));
    go_on(&mut opened, &|opened| opened.wal.reclaim(SILENT).is_none());
    go_on(&mut opened, &|_| !disk.names().contains(&segment(1)));
    let recovered = read_group(&disk, dir(), SILENT, Lsn(4)).unwrap();
    let recovered: Vec<_> = recovered.iter().map(|r| (r.lsn.0, &r.bytes[..])).collect();
    assert_eq!(recovered, [(3, &b"a"[..]), (4, b"bc")]);
}
