//! When a long log asks its group to rewrite its live records.

use crate::{
    faults::set_faults,
    faulty_disk::FaultyDisk,
    simulated::{
        append_range, dir, formatted_disk, open, open_with, payload, segment_path, try_open,
    },
    support::{GROUP, Reports, append_and_wait, batch, test_options},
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
    last_lsn: u64,
    newest_lsns: Vec<u64>,
}

impl Registers {
    /// Eight registers of 1 KiB fill eight segments of 2 KiB, and the log asks at more than four.
    fn new(disk: &FaultyDisk) -> Self {
        let reports = Reports::default();
        let options = Options { segment_bytes: 2048, reclaim_segments: 4, ..test_options() };
        let opened = open_with(disk, &reports, options).unwrap();
        let mut registers = Self { opened, reports, last_lsn: 0, newest_lsns: vec![0; 8] };
        (0..8).for_each(|register| registers.write(register));
        registers
    }

    fn append_record(&mut self, bytes: &[u8]) {
        self.last_lsn += 1;
        append_and_wait(&mut self.opened.wal, &self.reports, self.last_lsn, bytes);
    }

    fn write(&mut self, register: usize) {
        self.append_record(&[7; 1024]);
        self.newest_lsns[register] = self.last_lsn;
    }

    /// Serves the log's reclaim request, if there is one.
    fn reclaim(&mut self) -> bool {
        let Some(reclaim_before) = self.opened.wal.reclaim(GROUP) else {
            return false;
        };
        for register in 0..8 {
            if Lsn(self.newest_lsns[register]) < reclaim_before {
                self.write(register);
            }
        }
        self.opened.wal.release(GROUP, reclaim_before);
        // The release is processed when the next batch is written.
        self.append_record(b"traffic");
        self.append_record(b"traffic");
        true
    }
}

/// The live data exceeds the segment limit. It is rewritten only after as much new data has
/// arrived, not continuously.
#[test]
fn a_log_whose_records_are_all_alive_is_not_rewritten_again_and_again() {
    let mut registers = Registers::new(&formatted_disk());
    let reclaim_count = (0..20).take_while(|_| registers.reclaim()).count();
    assert!((1..20).contains(&reclaim_count), "asked {reclaim_count} times");
    let mut write_count = 0;
    while !registers.reclaim() {
        registers.write(0);
        write_count += 1;
        assert!(write_count < 50, "never asked again");
    }
    assert!(write_count > 4, "asked after {write_count} writes");
}

/// Only rewritten records count as live, not those that arrived before the release.
#[test]
fn a_late_release_leaves_no_long_log() {
    let mut registers = Registers::new(&formatted_disk());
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
    let disk = formatted_disk();
    let mut registers = Registers::new(&disk);
    while registers.reclaim() {}
    set_faults(&disk, |faults| faults.files_cannot_grow = true);
    while registers.reports.current().disk_full_reports.is_empty() {
        registers.append_record(b"traffic");
    }
    assert!(registers.opened.wal.reclaim(GROUP).is_some());
    set_faults(&disk, |_| {});
}

/// An inactive group pins the oldest segment until its records are copied to the end of the log.
/// After any crash, each record is there exactly once.
#[test]
fn no_crash_loses_records_that_are_rewritten_or_brings_the_old_ones_back() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=3);
    disk.start_recording();
    let records = [1, 2, 3].map(payload);
    let rewritten_batch = batch(GROUP, 4, &records.each_ref().map(|bytes| &bytes[..]));
    assert!(opened.wal.write_anew(rewritten_batch));
    reports.wait_durable(6);
    drop(opened);
    let (mut old_image_count, mut new_image_count) = (0, 0);
    for state in disk.history() {
        let pending_count = state.pending_change_count();
        assert!(pending_count <= 12, "{pending_count} pending changes are too many");
        for survivor_mask in 0..1_u64 << pending_count {
            let opened = try_open(&state.crash(survivor_mask), &Reports::default()).unwrap();
            let (lsns, recovered_payloads): (Vec<_>, Vec<_>) =
                opened.records.iter().map(|record| (record.lsn.0, record.bytes.to_vec())).unzip();
            assert_eq!(recovered_payloads, records);
            match &lsns[..] {
                [1, 2, 3] if state.acknowledged_lsn == 3 => old_image_count += 1,
                [4, 5, 6] => new_image_count += 1,
                _ => panic!("{lsns:?}, {} acknowledged", state.acknowledged_lsn),
            }
        }
    }
    assert!(
        old_image_count > 0 && new_image_count > 0,
        "{old_image_count} crashes before, {new_image_count} after"
    );
}

/// A group without a replica would keep everything that others have written since.
#[test]
fn the_log_is_short_again_when_the_records_of_a_silent_group_are_rewritten() {
    const IDLE_GROUP: GroupId = GroupId(9);
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    opened.wal.append(batch(IDLE_GROUP, 1, &[b"a", b"bc"]));
    reports.wait_until("silent", |observed| observed.durable.contains_key(&IDLE_GROUP));
    let mut last_lsn = 0;
    let mut write_until = |opened: &mut Opened, is_done: &dyn Fn(&Opened) -> bool| {
        while !is_done(opened) {
            last_lsn += 1;
            assert!(last_lsn < 1000, "never");
            append_and_wait(&mut opened.wal, &reports, last_lsn, &payload(last_lsn));
            opened.wal.release(GROUP, Lsn(last_lsn));
        }
    };
    write_until(&mut opened, &|opened| opened.wal.reclaim(IDLE_GROUP).is_some());
    assert!(disk.paths().contains(&segment_path(1)));

    // The other group exceeds the limit, which does not affect this one.
    let last_lsns = BTreeMap::from([(IDLE_GROUP, Lsn(2)), (GROUP, Lsn(1))]);
    let read_idle_group = |bytes_max| {
        let mut records_by_group = read_short_groups(&disk, dir(), &last_lsns, bytes_max).unwrap();
        assert_eq!((records_by_group.len(), records_by_group.remove(&GROUP)), (2, Some(None)));
        records_by_group.remove(&IDLE_GROUP).flatten()
    };
    assert_eq!((read_idle_group(0), read_idle_group(2)), (None, None));
    let records = read_idle_group(3).expect("three bytes");
    let mut rewritten_batch = batch(IDLE_GROUP, 3, &[]);
    for record in &records {
        rewritten_batch.push(|out| out.extend_from_slice(&record.bytes));
    }
    assert!(opened.wal.write_anew(rewritten_batch));
    write_until(&mut opened, &|opened| opened.wal.reclaim(IDLE_GROUP).is_none());
    write_until(&mut opened, &|_| !disk.paths().contains(&segment_path(1)));
    let recovered_records = read_group(&disk, dir(), IDLE_GROUP, Lsn(4)).unwrap();
    let recovered_records: Vec<_> =
        recovered_records.iter().map(|r| (r.lsn.0, &r.bytes[..])).collect();
    assert_eq!(recovered_records, [(3, &b"a"[..]), (4, b"bc")]);
}
