//! Exhaustive tests of crashes and damage on a log of three records: every acknowledged record is
//! there, or opening fails with an error that names file and offset.

use crate::{
    faulty_disk::{FaultyDisk, State},
    simulated::{
        append_range, crashed_log, dir, formatted_disk, group_offsets, open, open_with, payload,
        recovered_count, segment_path, stopped_log, try_open,
    },
    support::{GROUP, Reports, append_and_wait, contents, test_options},
};
use consensus_core::{
    Lsn,
    storage::{
        Disk,
        wal::{Damage, OpenError, Options},
    },
};
use std::path::Path;

fn expect_damage(result: Result<u64, OpenError>) -> Damage {
    match result {
        Err(OpenError::Damaged(damage)) => damage,
        other => panic!("not reported as damage: {other:?}"),
    }
}

/// Every state of the disk during two starts, three records and a stop, each after a crash that keeps any
/// subset of the unsynced changes: the log opens, and holds every acknowledged record (S1, S2, S14, ST-09).
#[test]
fn no_crash_loses_an_acknowledged_record() {
    let disk = formatted_disk();
    disk.start_recording();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=3);
    drop(opened);
    drop(open(&disk));
    let image_count = check_every_crash(&disk.history(), 2);
    println!("{image_count} crash images of two starts and three records");
    assert!(image_count > 100);
}

/// The same, over several changes of segment and a release that deletes all but the last.
#[test]
#[ignore = "long tier: exhaustive search"]
fn st_09_no_crash_during_a_change_of_segment_loses_an_acknowledged_record() {
    let disk = formatted_disk();
    let reports = Reports::default();
    let options = Options { segment_bytes: 2048, ..test_options() };
    disk.start_recording();
    let mut opened = open_with(&disk, &reports, options).unwrap();
    append_range(&mut opened, &reports, 1..=6);
    assert!(disk.paths().len() > 5, "too few segments: {:?}", disk.paths());
    opened.wal.release(GROUP, Lsn(RELEASE_LSN));
    append_range(&mut opened, &reports, 7..=7);
    drop(opened);
    assert!(!disk.paths().contains(&segment_path(1)), "nothing was deleted");
    let image_count = check_every_crash_with_release(&disk.history(), 1, RELEASE_LSN);
    println!("{image_count} crash images of changes of segment and deletions");
    assert!(image_count > 250);
}

/// The same while the log is being marked as unreadable for release 0.1.0: version 2 at byte 12 of
/// its identity file.
#[test]
fn no_crash_lets_the_first_release_open_an_incompatible_log() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=1);
    disk.start_recording();
    opened.wal.forbid_downgrade();
    append_range(&mut opened, &reports, 2..=2);
    drop(opened);
    let history = disk.history();
    let identity_path = dir().join("identity");
    for state in history.iter().filter(|state| state.acknowledged_lsn == 2) {
        for survivor_mask in 0..1u64 << state.pending_change_count() {
            assert_eq!(state.crash(survivor_mask).bytes(&identity_path)[12], 2);
        }
    }
    let image_count = check_every_crash(&history, 1);
    println!("{image_count} crash images of a log that the first release must not open");
}

const RELEASE_LSN: u64 = 6;

/// Checks every crash image of a log that releases no records. Returns the number of images.
pub(crate) fn check_every_crash(history: &[State], start_count: u32) -> u64 {
    check_every_crash_with_release(history, start_count, 1)
}

/// Like [`check_every_crash`], but the records before `release_lsn` may be missing.
fn check_every_crash_with_release(history: &[State], start_count: u32, release_lsn: u64) -> u64 {
    let mut image_count = 0;
    for (step, state) in history.iter().enumerate() {
        let pending_count = state.pending_change_count();
        assert!(pending_count <= 12, "{pending_count} pending changes are too many to try");
        for survivor_mask in 0..1u64 << pending_count {
            let image = state.crash(survivor_mask);
            let case = format!("step {step}, kept {survivor_mask:b}");
            let opened = try_open(&image, &Reports::default())
                .unwrap_or_else(|error| panic!("{case}: {error}"));
            assert!(opened.durable(GROUP) >= Lsn(state.acknowledged_lsn), "{case}: lost");
            let recovered_records = contents(&opened.records);
            assert_records(&recovered_records, release_lsn, opened.durable(GROUP).0, &case);
            drop(opened);
            // Opened again: the first start left a sound log, and its boot number is not used twice.
            let reopened = try_open(&image, &Reports::default()).unwrap();
            assert_eq!(reopened.report.torn, None, "{case}: reported twice");
            assert!(reopened.boot.0 >= 2 && reopened.boot.0 <= start_count + 2, "{case}");
            image_count += 1;
        }
    }
    image_count
}

/// Checks that the records are those up to `last_lsn`, without gaps, and that only released ones are missing.
fn assert_records(
    recovered_records: &[(u64, Vec<u8>)],
    release_lsn: u64,
    last_lsn: u64,
    case: &str,
) {
    let first_lsn = recovered_records.first().map_or(last_lsn + 1, |(lsn, _)| *lsn);
    assert!(first_lsn <= release_lsn, "{case}: starts with {first_lsn}");
    let expected_records: Vec<_> = (first_lsn..=last_lsn).map(|lsn| (lsn, payload(lsn))).collect();
    assert!(recovered_records == expected_records, "{case}: other records than were written");
}

/// Cut at every length (S1): complete groups are kept, the rest is reported and cut once. A cut beyond the
/// last group loses nothing.
#[test]
#[ignore = "long tier: exhaustive search"]
fn st_01_a_file_cut_at_any_byte_is_torn_and_never_more() {
    let image = crashed_log();
    let file = segment_path(1);
    let group_starts = group_offsets(&image, 1);
    assert_eq!(group_starts.len(), 3);
    let bytes = image.bytes(&file);
    let mut case_count = 0;
    for cut_len in 0..bytes.len() {
        for pads_with_zeros in [false, true] {
            let disk = image.copy();
            disk.damage(&file, |bytes| {
                bytes.truncate(cut_len);
                if pads_with_zeros {
                    bytes.resize(4096, 0);
                }
            });
            case_count += 1;
            let complete_group_count =
                group_ends(&image).iter().filter(|end| **end <= cut_len).count();
            if disk.bytes(&file).get(..SEGMENT_HEADER_BYTES) != bytes.get(..SEGMENT_HEADER_BYTES) {
                let damage = expect_damage(recovered_count(&disk));
                assert_eq!((damage.file, damage.offset), (file.clone(), 0));
                continue;
            }
            let opened = try_open(&disk, &Reports::default()).unwrap();
            assert_eq!(opened.records.len(), complete_group_count, "cut at {cut_len}");
            let has_partial_group = cut_len.min(used_bytes(&image))
                > group_starts.get(complete_group_count).map_or(cut_len, |s| *s);
            assert_eq!(opened.report.torn.is_some(), has_partial_group, "cut at {cut_len}");
        }
    }
    println!("{case_count} cuts of a log that crashed");
}

/// After a clean stop, every missing byte is detected, wherever the file is cut.
#[test]
fn a_stopped_log_that_is_cut_does_not_open() {
    let image = stopped_log();
    let file = segment_path(1);
    let used_len = used_bytes(&image);
    for cut_len in 0..used_len {
        let disk = image.copy();
        disk.damage(&file, |bytes| bytes.truncate(cut_len));
        let damage = expect_damage(recovered_count(&disk));
        assert_eq!(damage.file, file);
        assert!(damage.offset <= cut_len.next_multiple_of(512) as u64);
    }
    println!("{used_len} cuts of a log that was stopped");
}

/// Every single flipped bit and every inverted byte of every file (S3, S4, S7).
#[test]
#[ignore = "long tier: exhaustive search"]
fn a_flipped_bit_is_detected_or_harmless() {
    let mut case_count = 0;
    for (image, sealed_record_count) in [(stopped_log(), 3), (crashed_log(), 2)] {
        for file in [segment_path(1), dir().join("identity")] {
            let used_len = if file == segment_path(1) { used_bytes(&image) } else { 72 };
            for offset in 0..used_len + 64 {
                for flip_mask in [0x01, 0x80, 0xff] {
                    case_count +=
                        check_bit_flip(&image, sealed_record_count, &file, offset, flip_mask);
                }
            }
        }
    }
    println!("{case_count} flips");
}

fn check_bit_flip(
    image: &FaultyDisk,
    sealed_record_count: u64,
    file: &Path,
    offset: usize,
    flip_mask: u8,
) -> u64 {
    let disk = image.copy();
    if offset >= disk.bytes(file).len() {
        return 0;
    }
    disk.damage(file, |bytes| bytes[offset] ^= flip_mask);
    match recovered_count(&disk) {
        Ok(3) => {}
        Ok(record_count) => assert!(
            record_count >= sealed_record_count,
            "byte {offset} ^ {flip_mask:#x}: {record_count} records"
        ),
        Err(error) => {
            let damage = expect_damage(Err(error));
            assert_eq!(damage.file, file);
            assert!(damage.offset <= offset as u64, "{damage} but byte {offset} was flipped");
            if let Some((_, lsn)) = damage.lost {
                let group_starts = group_offsets(image, 1);
                let group_index = group_starts.iter().rposition(|start| *start <= offset).unwrap();
                assert_eq!(lsn.0, group_index as u64 + 1, "{damage}");
                assert_eq!(damage.offset, group_starts[group_index] as u64);
            }
        }
    }
    1
}

/// ST-01, ST-02: after a torn tail of any length two records are appended and acknowledged; a second
/// crash does not lose them behind the old garbage.
#[test]
fn st_02_records_after_a_torn_tail_survive_the_next_crash() {
    let image = crashed_log();
    let file = segment_path(1);
    let last_group_offset = group_offsets(&image, 1)[2];
    for cut_len in (last_group_offset..used_bytes(&image)).step_by(7) {
        let disk = image.copy();
        disk.damage(&file, |bytes| bytes.truncate(cut_len));
        let (mut opened, reports) = open(&disk);
        assert_eq!(opened.records.len(), 2);
        assert_eq!(opened.report.torn.is_some(), cut_len > last_group_offset);
        for lsn in 3..=4 {
            append_and_wait(&mut opened.wal, &reports, lsn, &payload(lsn));
        }
        let crashed_disk = disk.state().crash(0);
        drop(opened);
        assert_eq!(recovered_count(&crashed_disk).unwrap(), 4);
    }
}

const SEGMENT_HEADER_BYTES: usize = 88;

/// The end of each group's bytes, without padding.
fn group_ends(image: &FaultyDisk) -> Vec<usize> {
    let bytes = image.bytes(&segment_path(1));
    let group_length =
        |start: &usize| u32::from_le_bytes(bytes[start + 16..start + 20].try_into().unwrap());
    let group_starts = group_offsets(image, 1);
    group_starts.iter().map(|start| start + group_length(start) as usize).collect()
}

fn used_bytes(image: &FaultyDisk) -> usize {
    group_ends(image).last().copied().unwrap()
}
