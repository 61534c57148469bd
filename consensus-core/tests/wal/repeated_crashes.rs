//! A second crash of the log: during recovery from the first, and while recovered records are
//! rewritten.

use crate::{
    damaged_files::{expect_damage, multi_segment_log, small_segment_options},
    exhaustive::check_every_crash,
    faults::set_faults,
    faulty_disk::FaultyDisk,
    simulated::{
        append_range, dir, formatted_disk, group_offsets, open, open_with, payload,
        recovered_count, segment_path, try_open,
    },
    support::{GROUP, Reports, append_and_wait, contents, eventually, record, test_options},
};
use consensus_core::{
    Lsn,
    storage::{
        Append, Disk,
        wal::{OpenError, Options, Wal, places_on},
    },
};

/// ST-02, S1, S2: every crash image with a torn tail is opened, one more record is acknowledged,
/// and the power fails a second time at every step of that, keeping any subset of the unsynced
/// writes. No acknowledged record is lost, before the first crash or after.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn st_02_a_second_crash_while_a_torn_tail_is_cut_loses_nothing() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=1);
    disk.start_recording();
    // The last record has three sectors, any of which may be missing.
    append_range(&mut opened, &reports, 2..=2);
    let (mut torn_count, mut image_count) = (0, 0);
    for state in disk.history() {
        for survivor_mask in 0..1_u64 << state.pending_change_count() {
            let image = state.crash(survivor_mask);
            let opened_copy = try_open(&image.copy(), &Reports::default()).unwrap();
            if opened_copy.report.torn.is_none() {
                continue;
            }
            drop(opened_copy);
            torn_count += 1;
            image_count += crash_again(&image, state.acknowledged_lsn);
        }
    }
    println!("{torn_count} torn tails, {image_count} second crashes");
    assert!(torn_count >= 5 && image_count > 300);
}

fn crash_again(image: &FaultyDisk, acknowledged_lsn: u64) -> u64 {
    image.state().acknowledged_lsn = acknowledged_lsn;
    image.start_recording();
    let (mut opened, reports) = open(image);
    let next_lsn = opened.durable(GROUP).0 + 1;
    append_and_wait(&mut opened.wal, &reports, next_lsn, &payload(next_lsn));
    let history = image.history();
    drop(opened);
    check_every_crash(&history, 2)
}

/// P2, S2: the process is killed at any step, the operating system keeps running, and a new process
/// opens the log. Most of the records are only in the page cache, but it reports everything as
/// durable. Then the power fails at any later step, and loses any subset of the unsynced writes.
/// Every record reported as durable survives. This includes records that fill their segment
/// exactly, so that recovery truncates nothing.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn p2_a_kill_and_then_a_loss_of_power_lose_nothing_that_was_acknowledged() {
    let small_payload = |lsn: u64| payload(lsn);
    let segment_filling_payload = |lsn: u64| vec![lsn as u8; 1500 + 512 * (lsn as usize % 2)];
    let mut image_count = 0;
    for payload_of in [small_payload, segment_filling_payload] {
        let disk = formatted_disk();
        let reports = Reports::default();
        let options = Options { segment_bytes: 1024, ..test_options() };
        let mut opened = open_with(&disk, &reports, options).unwrap();
        disk.start_recording();
        for lsn in 1..=2 {
            append_and_wait(&mut opened.wal, &reports, lsn, &payload_of(lsn));
        }
        let history = disk.history();
        drop(opened);
        for state in history {
            image_count += lose_power(&state.after_kill(), options, &payload_of);
        }
    }
    println!("{image_count} losses of power after a kill");
    assert!(image_count > 1000);
}

fn lose_power(
    killed_disk: &FaultyDisk,
    options: Options,
    payload_of: &dyn Fn(u64) -> Vec<u8>,
) -> u64 {
    let mut image_count = 0;
    let acknowledged_lsn = killed_disk.state().acknowledged_lsn;
    killed_disk.start_recording();
    let opened = open_with(killed_disk, &Reports::default(), options).unwrap();
    let reported_lsn = opened.durable(GROUP);
    assert!(
        reported_lsn >= Lsn(acknowledged_lsn),
        "lost {acknowledged_lsn} without a loss of power"
    );
    let state_after_open = killed_disk.state().clone();
    let mut history = killed_disk.history();
    history.pop();
    drop(opened);
    let states_during_open = history.into_iter().map(|state| (state, Lsn(acknowledged_lsn)));
    for (state, required_lsn) in states_during_open.chain([(state_after_open, reported_lsn)]) {
        for survivor_mask in 0..1_u64 << state.pending_change_count() {
            let image = state.crash(survivor_mask);
            let reopened = open_with(&image, &Reports::default(), options)
                .unwrap_or_else(|error| panic!("kept {survivor_mask:b}: {error}"));
            assert!(
                reopened.durable(GROUP) >= required_lsn,
                "kept {survivor_mask:b}: lost {required_lsn}"
            );
            let recovered_records = contents(&reopened.records);
            assert!(recovered_records.iter().all(|(lsn, bytes)| *bytes == payload_of(*lsn)));
            image_count += 1;
        }
    }
    image_count
}

/// S10: however few bytes the system writes at a time, the group is complete.
#[test]
fn s10_writes_of_any_length_are_continued() {
    for write_bytes_max in [1, 2, 3, 7, 39, 40, 41, 100, 511, 512, 513] {
        let disk = formatted_disk();
        set_faults(&disk, |faults| faults.write_bytes_max = Some(write_bytes_max));
        let (mut opened, reports) = open(&disk);
        append_range(&mut opened, &reports, 1..=3);
        let crashed_disk = disk.state().crash(0);
        drop(opened);
        assert_eq!(recovered_count(&crashed_disk).unwrap(), 3, "{write_bytes_max} bytes at a time");
        assert_eq!(recovered_count(&disk).unwrap(), 3, "{write_bytes_max} bytes at a time");
    }
}

/// S3: damage in a released record, in a segment that is kept because of another record, is reported as well.
/// The log cannot know whether the lost record still mattered.
#[test]
fn s3_corruption_in_a_released_record_is_reported_too() {
    let image = multi_segment_log(small_segment_options(), 7);
    let (mut opened, reports) = open(&image);
    // The segment of records 3 and 4 stays: 4 is still needed.
    opened.wal.release(GROUP, Lsn(4));
    append_and_wait(&mut opened.wal, &reports, 8, &payload(8));
    drop(opened);
    let image = image.copy();
    assert!(!image.paths().contains(&segment_path(2)));
    let group_offset = group_offsets(&image, 3)[0];
    image.damage(&segment_path(3), |bytes| bytes[group_offset + 60] ^= 1);
    let Err(OpenError::Damaged(damage)) = recovered_count(&image) else {
        panic!("not reported as damage");
    };
    assert_eq!((damage.file, damage.offset), (segment_path(3), group_offset as u64));
    assert_eq!(damage.lost, Some((GROUP, Lsn(3))));
}

/// S13: a wiped disk is rejected, even if its empty directory remains.
#[test]
fn s13_a_wiped_disk_does_not_open() {
    let disk = FaultyDisk::default();
    assert!(matches!(
        try_open(&disk, &Reports::default()),
        Err(OpenError::NotFormatted { dir: reported_dir }) if reported_dir == dir()
    ));
}

/// ST-05, ST-06: a node whose last acknowledged record was damaged after a seal does not open, so it can
/// never deny that it had the record. A second attempt gives the same result.
#[test]
fn st_05_a_damaged_record_is_never_denied() {
    let image = crate::simulated::stopped_log();
    let last_group_offset = group_offsets(&image, 1)[2];
    for offset in last_group_offset..last_group_offset + 40 {
        let disk = image.copy();
        disk.damage(&segment_path(1), |bytes| bytes[offset] ^= 0x40);
        for _ in 0..2 {
            assert_eq!(expect_damage(&disk).lost, Some((GROUP, Lsn(3))));
        }
    }
}

/// Large records, which are written from the driver's buffer, between small ones in one group. They are
/// complete after a crash, and after a disk that was full in the middle of one; a flipped bit in any of them
/// is detected.
#[test]
fn large_records_among_small_ones_are_one_group() {
    let sizes = [10, 40_000, 20, 100_000, 0, 33_000];
    let payload_of = |lsn: usize| vec![lsn as u8; sizes[lsn - 1]];
    let options = Options { segment_bytes: 1 << 20, ..test_options() };
    for full_at_write in [None, Some(3), Some(5)] {
        let disk = formatted_disk();
        let reports = Reports::default();
        let mut opened = open_with(&disk, &reports, options).unwrap();
        // While one sync is stalled, all other records gather for the next group.
        disk.set_stalled(true);
        append_each(&mut opened.wal, &[vec![7]], 1);
        eventually("written", || disk.state().pending_change_count() > 0);
        let records: Vec<_> = (1..=sizes.len()).map(payload_of).collect();
        append_each(&mut opened.wal, &records, 2);
        set_faults(&disk, |faults| faults.full_at_write = full_at_write);
        disk.set_stalled(false);
        reports.wait_durable(1 + sizes.len() as u64);
        let image = disk.state().crash(0);
        drop(opened);
        let recovered_records =
            contents(&open_with(&image, &Reports::default(), options).unwrap().records);
        assert_eq!(recovered_records.len(), 7);
        assert!((2..).zip(records).eq(recovered_records.into_iter().skip(1)));

        let disk = disk.copy();
        let locations = places_on(&disk, dir()).unwrap();
        for location in locations.iter().filter(|location| location.bytes > 0) {
            let disk = disk.copy();
            disk.damage(&location.file, |bytes| {
                bytes[(location.offset + location.bytes / 2) as usize] ^= 1;
            });
            let Err(OpenError::Damaged(damage)) = open_with(&disk, &Reports::default(), options)
            else {
                panic!("a flipped bit in record {} is missed", location.lsn);
            };
            assert_eq!(damage.file, location.file);
        }
    }
}

/// Each record as a batch of its own.
fn append_each(wal: &mut Wal, records: &[Vec<u8>], first_lsn: u64) {
    for (lsn, bytes) in (first_lsn..).zip(records) {
        wal.append(record(lsn, bytes));
    }
}

/// The log returns a buffer when its batch is on disk, and the next batch uses it.
#[test]
fn a_large_buffer_is_used_again() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    assert_eq!(opened.wal.buffer().capacity(), 0);
    append_and_wait(&mut opened.wal, &reports, 1, &vec![1; 100_000]);
    // The log returns a buffer just before it reports the batch as durable.
    let buffer = opened.wal.buffer();
    assert!(buffer.capacity() >= 100_000);
    let mut append = Append::in_buffer(GROUP, Lsn(2), buffer);
    append.push(|out| out.extend_from_slice(b"small"));
    append.forced = true;
    opened.wal.append(append);
    reports.wait_durable(2);
    drop(opened);
    let (opened, _) = open(&disk);
    assert_eq!(contents(&opened.records)[1], (2, b"small".to_vec()));
}

/// ST-07: if the record of the newest term and vote is torn, nothing depended on it yet, and the older ones
/// hold. If it is damaged after that, the node does not start.
#[test]
fn st_07_a_torn_hard_state_falls_back_to_the_older_and_a_corrupt_one_fails_the_start() {
    let newest_offset = group_offsets(&crate::simulated::crashed_log(), 1)[2] + 40;
    let torn_disk = crate::simulated::crashed_log();
    torn_disk.damage(&segment_path(1), |bytes| bytes.truncate(newest_offset));
    assert_eq!(recovered_count(&torn_disk).unwrap(), 2);
    let corrupted_disk = crate::simulated::stopped_log();
    corrupted_disk.damage(&segment_path(1), |bytes| bytes[newest_offset] ^= 2);
    assert_eq!(expect_damage(&corrupted_disk).lost, Some((GROUP, Lsn(3))));
}

/// ST-06: the same record is damaged on every replica. None of them starts, and each names the record: an
/// operator can act on that, and no gap goes unnoticed.
#[test]
fn st_06_a_record_damaged_everywhere_is_named_everywhere() {
    let replicas = [(); 3].map(|()| crate::simulated::stopped_log());
    for replica in &replicas {
        let group_offset = group_offsets(replica, 1)[1];
        replica.damage(&segment_path(1), |bytes| bytes[group_offset + 70] ^= 8);
        assert_eq!(expect_damage(replica).lost, Some((GROUP, Lsn(2))));
    }
}
