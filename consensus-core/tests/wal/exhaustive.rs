//! Exhaustive tests of crashes and damage on a log of three records: every acknowledged record is
//! there, or opening fails with an error that names file and offset.

use crate::{
    faulty_disk::{FaultyDisk, State},
    simulated::{
        crashed, dir, fill, formatted, groups, open, open_with, payload, recovered, segment,
        stopped, try_open,
    },
    support::{GROUP, Reports, contents, put, quiet},
};
use consensus_core::{
    Lsn,
    storage::{
        Disk,
        wal::{Damage, OpenError, Options},
    },
};
use std::path::Path;

fn damage(result: Result<u64, OpenError>) -> Damage {
    match result {
        Err(OpenError::Damaged(damage)) => damage,
        other => panic!("not reported as damage: {other:?}"),
    }
}

/// Every state of the disk during two starts, three records and a stop, each after a crash that keeps any
/// subset of the unsynced changes: the log opens, and holds every acknowledged record (S1, S2, S14, ST-09).
#[test]
fn no_crash_loses_an_acknowledged_record() {
    let disk = formatted();
    disk.record();
    let (mut opened, reports) = open(&disk);
    fill(&mut opened, &reports, 1..=3);
    drop(opened);
    drop(open(&disk));
    let cases = every_crash(&disk.history(), 2);
    println!("{cases} crash images of two starts and three records");
    assert!(cases > 100);
}

/// The same, over several changes of segment and a release that deletes all but the last.
#[test]
fn st_09_no_crash_during_a_change_of_segment_loses_an_acknowledged_record() {
    let disk = formatted();
    let reports = Reports::default();
    let options = Options {
        segment_bytes: 2048,
        ..quiet()
    };
    disk.record();
    let mut opened = open_with(&disk, &reports, options).unwrap();
    fill(&mut opened, &reports, 1..=6);
    assert!(
        disk.names().len() > 5,
        "too few segments: {:?}",
        disk.names()
    );
    opened.wal.release(GROUP, Lsn(RELEASED));
    fill(&mut opened, &reports, 7..=7);
    drop(opened);
    assert!(!disk.names().contains(&segment(1)), "nothing was deleted");
    let cases = every_crash(&disk.history(), 1);
    println!("{cases} crash images of changes of segment and deletions");
    assert!(cases > 250);
}

/// The same while the log is being marked as unreadable for release 0.1.0: version 2 at byte 12 of
/// its identity file.
#[test]
fn no_crash_lets_the_first_release_open_an_incompatible_log() {
    let disk = formatted();
    let (mut opened, reports) = open(&disk);
    fill(&mut opened, &reports, 1..=1);
    disk.record();
    opened.wal.forbid_downgrade();
    fill(&mut opened, &reports, 2..=2);
    drop(opened);
    let history = disk.history();
    let identity = dir().join("identity");
    for state in history.iter().filter(|state| state.acknowledged == 2) {
        for survivor_mask in 0..1u64 << state.pending() {
            assert_eq!(state.crash(survivor_mask).bytes(&identity)[12], 2);
        }
    }
    let cases = every_crash(&history, 1);
    println!("{cases} crash images of a log that the first release must not open");
}

const RELEASED: u64 = 6;

pub(crate) fn every_crash(history: &[State], starts: u32) -> u64 {
    let mut cases = 0;
    for (step, state) in history.iter().enumerate() {
        let pending = state.pending();
        assert!(
            pending <= 12,
            "{pending} pending changes are too many to try"
        );
        for survivor_mask in 0..1u64 << pending {
            let image = state.crash(survivor_mask);
            let case = format!("step {step}, kept {survivor_mask:b}");
            let opened = try_open(&image, &Reports::default())
                .unwrap_or_else(|error| panic!("{case}: {error}"));
            assert!(
                opened.durable(GROUP) >= Lsn(state.acknowledged),
                "{case}: lost"
            );
            assert_records(&contents(&opened.records), opened.durable(GROUP).0, &case);
            drop(opened);
            // Opened again: the first start left a sound log, and its boot number is not used twice.
            let reopened = try_open(&image, &Reports::default()).unwrap();
            assert_eq!(reopened.report.torn, None, "{case}: reported twice");
            assert!(
                reopened.boot.0 >= 2 && reopened.boot.0 <= starts + 2,
                "{case}"
            );
            cases += 1;
        }
    }
    cases
}

/// Checks that the records are those up to `last`, without gaps, and that only released ones are missing.
fn assert_records(recovered: &[(u64, Vec<u8>)], last: u64, case: &str) {
    let first = recovered.first().map_or(last + 1, |(lsn, _)| *lsn);
    assert!(
        first == 1 || first <= RELEASED,
        "{case}: starts with {first}"
    );
    let expected: Vec<_> = (first..=last).map(|lsn| (lsn, payload(lsn))).collect();
    assert!(
        recovered == expected,
        "{case}: other records than were written"
    );
}

/// Cut at every length (S1): complete groups are kept, the rest is reported and cut once. A cut beyond the
/// last group loses nothing.
#[test]
fn st_01_a_file_cut_at_any_byte_is_torn_and_never_more() {
    let image = crashed();
    let file = segment(1);
    let starts = groups(&image, 1);
    assert_eq!(starts.len(), 3);
    let bytes = image.bytes(&file);
    let mut cases = 0;
    for length in 0..bytes.len() {
        for zeros in [false, true] {
            let disk = image.copy();
            disk.damage(&file, |bytes| {
                bytes.truncate(length);
                if zeros {
                    bytes.resize(4096, 0);
                }
            });
            cases += 1;
            let complete_count = group_ends(&image)
                .iter()
                .filter(|end| **end <= length)
                .count();
            if disk.bytes(&file).get(..HEADER) != bytes.get(..HEADER) {
                let damage = damage(recovered(&disk));
                assert_eq!((damage.file, damage.offset), (file.clone(), 0));
                continue;
            }
            let opened = try_open(&disk, &Reports::default()).unwrap();
            assert_eq!(opened.records.len(), complete_count, "cut at {length}");
            let rest = length.min(used(&image)) > starts.get(complete_count).map_or(length, |s| *s);
            assert_eq!(opened.report.torn.is_some(), rest, "cut at {length}");
        }
    }
    println!("{cases} cuts of a log that crashed");
}

/// After a clean stop, every missing byte is detected, wherever the file is cut.
#[test]
fn a_stopped_log_that_is_cut_does_not_open() {
    let image = stopped();
    let file = segment(1);
    let used = used(&image);
    for length in 0..used {
        let disk = image.copy();
        disk.damage(&file, |bytes| bytes.truncate(length));
        let damage = damage(recovered(&disk));
        assert_eq!(damage.file, file);
        assert!(damage.offset <= length.next_multiple_of(512) as u64);
    }
    println!("{used} cuts of a log that was stopped");
}

/// Every single flipped bit and every inverted byte of every file (S3, S4, S7).
#[test]
fn a_flipped_bit_is_detected_or_harmless() {
    let mut cases = 0;
    for (image, sealed) in [(stopped(), 3), (crashed(), 2)] {
        for file in [segment(1), dir().join("identity")] {
            let used = if file == segment(1) { used(&image) } else { 72 };
            for offset in 0..used + 64 {
                for flip in [0x01, 0x80, 0xff] {
                    cases += flipped(&image, sealed, &file, offset, flip);
                }
            }
        }
    }
    println!("{cases} flips");
}

fn flipped(image: &FaultyDisk, sealed: u64, file: &Path, offset: usize, flip: u8) -> u64 {
    let disk = image.copy();
    if offset >= disk.bytes(file).len() {
        return 0;
    }
    disk.damage(file, |bytes| bytes[offset] ^= flip);
    match recovered(&disk) {
        Ok(3) => {}
        Ok(recovered) => assert!(
            recovered >= sealed,
            "byte {offset} ^ {flip:#x}: {recovered} records"
        ),
        Err(error) => {
            let damage = damage(Err(error));
            assert_eq!(damage.file, file);
            assert!(
                damage.offset <= offset as u64,
                "{damage} but byte {offset} was flipped"
            );
            if let Some((_, lsn)) = damage.lost {
                let starts = groups(image, 1);
                let group = starts.iter().rposition(|start| *start <= offset).unwrap();
                assert_eq!(lsn.0, group as u64 + 1, "{damage}");
                assert_eq!(damage.offset, starts[group] as u64);
            }
        }
    }
    1
}

/// ST-01, ST-02: after a torn tail of any length two records are appended and acknowledged; a second
/// crash does not lose them behind the old garbage.
#[test]
fn st_02_records_after_a_torn_tail_survive_the_next_crash() {
    let image = crashed();
    let file = segment(1);
    let start = groups(&image, 1)[2];
    for length in (start..used(&image)).step_by(7) {
        let disk = image.copy();
        disk.damage(&file, |bytes| bytes.truncate(length));
        let (mut opened, reports) = open(&disk);
        assert_eq!(opened.records.len(), 2);
        assert_eq!(opened.report.torn.is_some(), length > start);
        for lsn in 3..=4 {
            put(&mut opened.wal, &reports, lsn, &payload(lsn));
        }
        let crashed = disk.state().crash(0);
        drop(opened);
        assert_eq!(recovered(&crashed).unwrap(), 4);
    }
}

const HEADER: usize = 88;

/// The end of each group's bytes, without padding.
fn group_ends(image: &FaultyDisk) -> Vec<usize> {
    let bytes = image.bytes(&segment(1));
    let length =
        |start: &usize| u32::from_le_bytes(bytes[start + 16..start + 20].try_into().unwrap());
    let starts = groups(image, 1);
    starts
        .iter()
        .map(|start| start + length(start) as usize)
        .collect()
}

fn used(image: &FaultyDisk) -> usize {
    group_ends(image).last().copied().unwrap()
}
