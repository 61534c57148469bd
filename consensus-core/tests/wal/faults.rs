//! Full disks, failing syncs, short writes.

use crate::{
    faulty_disk::{FailurePlan, Faults, FaultyDisk, Operation},
    simulated::{
        append_range, crashed_log, dir, formatted_disk, group_offsets, open, open_with, payload,
        recovered_count, segment_path, try_open,
    },
    support::{
        GROUP, IDENTITY, Reports, append_and_wait, batch, contents, eventually, record,
        test_options,
    },
};
use consensus_core::{
    DiskId, GroupId, Lsn,
    storage::{
        Disk, DiskFailure,
        wal::{FormatError, OpenError, Options, Wal, format_on, read_unwritten_group},
    },
};
use std::{io, path::PathBuf, sync::Arc};

pub(crate) fn set_faults(disk: &FaultyDisk, configure_faults: impl FnOnce(&mut Faults)) {
    let faults = &mut disk.state().faults;
    *faults = Faults::default();
    configure_faults(faults);
}

/// ST-14: the nth write finds the disk full halfway through, then there is space again. Everything is
/// acknowledged in the end, in order, and both changes are reported to the operator.
#[test]
fn st_14_a_record_that_found_no_room_is_written_when_there_is() {
    for nth_write in 1..=6 {
        let disk = formatted_disk();
        let (mut opened, reports) = open(&disk);
        set_faults(&disk, |faults| faults.full_at_write = Some(nth_write));
        for lsn in 1..=8 {
            opened.wal.append(record(lsn, &payload(lsn)));
        }
        reports.wait_durable(8);
        // There are as many writes as groups, so the fault may not have occurred.
        let observed = reports.wait_until("through with the full disk", |observed| {
            observed.disk_full_reports.len() != 1
        });
        assert!(
            observed.disk_full_reports.is_empty() || observed.disk_full_reports == [true, false],
            "{observed:?}"
        );
        assert_eq!(observed.failure, None);
        let crash_image = disk.state().crash(0);
        assert_eq!(recovered_count(&crash_image).unwrap(), 8, "write {nth_write}");
        drop(opened);
        assert_eq!(recovered_count(&disk).unwrap(), 8, "write {nth_write}");
    }
}

/// S9: with a disk that stays full, the log acknowledges the records that fit into the reserve,
/// queues the others, and resumes when there is space.
#[test]
fn a_full_disk_loses_nothing_and_is_not_fatal() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_and_wait(&mut opened.wal, &reports, 1, &payload(1));
    set_faults(&disk, |faults| faults.full_from_write = Some(1));
    opened.wal.append(record(2, &payload(2)));
    let observed = reports.wait_until("full", |observed| !observed.disk_full_reports.is_empty());
    assert_eq!((observed.durable(), observed.disk_full_reports), (Lsn(1), vec![true]));
    assert_eq!(opened.wal.backlog(), payload(2).len());
    // The partial record was rolled back, and the acknowledged ones remain.
    let image = disk.state().crash(u64::MAX);
    assert_eq!(recovered_count(&image).unwrap(), 1);
    set_faults(&disk, |_| {});
    let observed =
        reports.wait_until("with room again", |observed| observed.disk_full_reports.len() == 2);
    assert_eq!(observed.disk_full_reports, [true, false]);
    reports.wait_durable(2);
    assert_eq!(opened.wal.backlog(), 0);
    drop(opened);
    assert_eq!(recovered_count(&disk).unwrap(), 2);
}

#[test]
fn released_segments_are_deleted_while_a_write_waits_for_space() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=100);
    assert!(disk.paths().contains(&segment_path(5)));
    // These two commands delete at most one segment each.
    opened.wal.release(GROUP, Lsn(100));
    append_range(&mut opened, &reports, 101..=101);
    set_faults(&disk, |faults| faults.full_from_write = Some(1));
    opened.wal.append(record(102, &payload(102)));
    eventually("deleted", || !disk.paths().contains(&segment_path(5)));
    set_faults(&disk, |_| {});
    reports.wait_durable(102);
    drop(opened);
    assert_eq!(open(&disk).0.durable(GROUP), Lsn(102));
}

/// Release 0.1.0 would open the log as long as byte 12 of its identity file is 1.
#[test]
fn a_full_disk_acknowledges_no_record_before_the_no_downgrade_mark() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_and_wait(&mut opened.wal, &reports, 1, &payload(1));
    let identity_version = || disk.bytes(&dir().join("identity"))[12];
    set_faults(&disk, |faults| faults.full_from_write = Some(1));
    opened.wal.forbid_downgrade();
    opened.wal.append(record(2, &payload(2)));
    let observed = reports.wait_until("full", |observed| !observed.disk_full_reports.is_empty());
    assert_eq!((observed.durable(), identity_version()), (Lsn(1), 1));
    set_faults(&disk, |_| {});
    reports.wait_durable(2);
    assert_eq!(identity_version(), 2);
    drop(opened);
    assert_eq!(recovered_count(&disk).unwrap(), 2);
}

/// A reserved segment leaves space for the records that a reclaim writes. Allocations fail and writes
/// into reserved space succeed, as on a real disk.
#[test]
fn records_that_reclaim_space_can_be_written_on_a_full_disk() {
    let disk = formatted_disk();
    let reports = Reports::default();
    let options = Options { segment_bytes: 4096, ..test_options() };
    let mut opened = open_with(&disk, &reports, options).unwrap();
    set_faults(&disk, |faults| faults.files_cannot_grow = true);
    let mut lsn = 0;
    while reports.current().disk_full_reports.is_empty() {
        lsn += 1;
        append_and_wait(&mut opened.wal, &reports, lsn, &payload(0));
    }
    let paths_before = disk.paths();
    // The log now uses the reserve. Live records are rewritten, and the others released.
    lsn += 1;
    append_and_wait(&mut opened.wal, &reports, lsn, &payload(0));
    opened.wal.release(GROUP, Lsn(lsn));
    lsn += 1;
    append_and_wait(&mut opened.wal, &reports, lsn, &payload(0));
    // The group after the release is written when the release has been processed.
    lsn += 1;
    append_and_wait(&mut opened.wal, &reports, lsn, &payload(0));
    assert!(disk.paths().len() < paths_before.len(), "{:?}", disk.paths());
    set_faults(&disk, |_| {});
    let observed =
        reports.wait_until("with room again", |observed| observed.disk_full_reports.len() == 2);
    assert_eq!((observed.disk_full_reports, observed.failure), (vec![true, false], None));
}

/// A replica that restarts on a full disk must not see its unwritten records reported as
/// corruption.
#[test]
fn records_that_wait_for_space_are_not_reported_as_damage() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_and_wait(&mut opened.wal, &reports, 1, &payload(1));
    set_faults(&disk, |faults| faults.full_from_write = Some(1));
    opened.wal.append(record(2, &payload(2)));
    reports.wait_until("full", |observed| !observed.disk_full_reports.is_empty());
    let read_through = |last_lsn| read_unwritten_group(&disk, dir(), GROUP, Lsn(last_lsn));
    let error = read_through(2).expect_err("the second is not there");
    assert!(matches!(error, OpenError::Full { .. }), "{error}");
    assert_eq!(read_through(1).unwrap().len(), 1);
    set_faults(&disk, |_| {});
    reports.wait_durable(2);
    assert_eq!(read_through(2).unwrap().len(), 2);
}

/// A disk that stays full does not keep the node from stopping. Records that were not acknowledged are lost
/// then, as after a crash.
#[test]
fn a_full_disk_does_not_keep_the_log_from_closing() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_and_wait(&mut opened.wal, &reports, 1, &payload(1));
    set_faults(&disk, |faults| faults.full_from_write = Some(1));
    opened.wal.append(record(2, &payload(2)));
    drop(opened);
    assert_eq!(reports.current().durable(), Lsn(1));
    set_faults(&disk, |_| {});
    assert_eq!(recovered_count(&disk).unwrap(), 1);
}

/// Records queued behind one that found no space are dropped too. Otherwise the log would have a
/// gap, and never open again.
#[test]
fn a_log_closed_on_a_full_disk_has_no_gap() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_and_wait(&mut opened.wal, &reports, 1, &payload(1));
    set_faults(&disk, |faults| faults.files_cannot_grow = true);
    let mut last_lsn = 1;
    while reports.current().disk_full_reports.is_empty() {
        last_lsn += 1;
        append_and_wait(&mut opened.wal, &reports, last_lsn, &payload(last_lsn));
    }
    // The log now uses the reserve segment, which has space for a short record but not for a long
    // one.
    let writes_before = disk.state().faults.write_count;
    let large_record = vec![7; test_options().segment_bytes as usize];
    opened.wal.append(record(last_lsn + 1, &large_record));
    let has_retried_write = || disk.state().faults.write_count >= writes_before + 3;
    eventually("tried", has_retried_write);
    opened.wal.append(record(last_lsn + 2, &payload(0)));
    drop(opened);
    assert_eq!(reports.current().durable(), Lsn(last_lsn));
    set_faults(&disk, |_| {});
    assert_eq!(recovered_count(&disk).unwrap(), last_lsn);
}

/// ST-15, S8: the nth sync fails, and later ones succeed without effect. Nothing more is acknowledged in this
/// process, and the next start has everything acknowledged before.
#[test]
fn st_15_nothing_is_acknowledged_after_a_failed_sync() {
    for nth_sync in 1..=5 {
        let disk = formatted_disk();
        let (mut opened, reports) = open(&disk);
        set_faults(&disk, |faults| faults.fail_at_sync = Some(nth_sync));
        for lsn in 1..=6 {
            opened.wal.append(record(lsn, &payload(lsn)));
            let observed = reports.wait_until("told", |observed| {
                observed.failure.is_some() || observed.durable() >= Lsn(lsn)
            });
            if observed.failure.is_some() {
                break;
            }
        }
        let observed = reports.current();
        let Some(DiskFailure::Broken { operation, file, .. }) = &observed.failure else {
            panic!("sync {nth_sync} was believed");
        };
        assert_eq!(*operation, "fdatasync");
        assert!(file.ends_with("0001.wal"), "{file}");
        assert_eq!(observed.durable(), Lsn(nth_sync as u64 - 1));
        // Later records are not written at all.
        let (next_lsn, pending_count_before) =
            (observed.durable().0 + 2, disk.state().pending_change_count());
        opened.wal.append(record(next_lsn, &payload(next_lsn)));
        drop(opened);
        assert_eq!(disk.state().pending_change_count(), pending_count_before);
        assert_eq!(reports.current().durable(), observed.durable());
        assert_eq!(recovered_count(&disk.state().crash(0)).unwrap(), nth_sync as u64 - 1);
    }
}

/// After a failed sync the operating system marks pages as clean that are not on the disk. The next start
/// finds them complete in memory; every record that it then reports as durable survives a loss of power.
#[test]
fn data_that_a_failed_sync_left_in_memory_is_rewritten_before_it_is_trusted() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_and_wait(&mut opened.wal, &reports, 1, &payload(1));
    set_faults(&disk, |faults| faults.fail_at_sync = Some(1));
    opened.wal.append(record(2, &payload(2)));
    reports.wait_until("broken", |observed| observed.failure.is_some());
    drop(opened);
    // The process exits, and the operating system keeps running.
    let disk = disk.state().after_kill();
    let (opened, _) = open(&disk);
    assert_eq!(opened.durable(GROUP), Lsn(2), "its bytes are all there to be read");
    let crash_image = disk.state().crash(0);
    assert_eq!(recovered_count(&crash_image).unwrap(), 2);
}

/// Three nodes whose data directories share a 64 MiB volume start and run with the default options.
#[test]
fn three_nodes_have_room_on_a_small_volume() {
    let disk = FaultyDisk::default();
    disk.state().faults.capacity = Some(64 << 20);
    let nodes = [1, 2, 3].map(|node| {
        let dir = PathBuf::from(format!("/volume/node-{node}"));
        format_on(&disk, &dir, IDENTITY, DiskId(node)).unwrap();
        let reports = Reports::default();
        let (file_system, options) = (Arc::new(disk.clone()), Options::default());
        let opened = Wal::open_on(file_system, &dir, IDENTITY, options, reports.clone()).unwrap();
        (opened, reports)
    });
    for (mut opened, reports) in nodes {
        // More than the space reserved at the start, less than the length at which the log requests a reclaim.
        for lsn in 1..=12 {
            append_and_wait(&mut opened.wal, &reports, lsn, &[7; 256 << 10]);
        }
        let observed = reports.current();
        assert_eq!((observed.failure, observed.disk_full_reports), (None, vec![]));
    }
}

/// Some file systems cannot sync a directory. The error names the remedy, and the directory can be
/// formatted once the sync works.
#[test]
fn a_directory_that_cannot_be_synced_is_rejected_with_a_remedy_and_left_unchanged() {
    let remedy = "choose a data directory on a local disk";
    let mut rejection_count = 0;
    for nth_call in 1..=12 {
        let disk = FaultyDisk::default();
        set_faults(&disk, |faults| {
            faults.failure_plan = Some(FailurePlan {
                first_call: nth_call,
                is_persistent: false,
                kind: io::ErrorKind::InvalidInput,
            });
        });
        let format_result = format_on(&disk, dir(), IDENTITY, DiskId(1));
        if disk.state().faults.failed_operation != Some(Operation::SyncDir) {
            continue;
        }
        rejection_count += 1;
        let Err(FormatError::Io { source, .. }) = format_result else {
            panic!("call {nth_call}: {format_result:?}");
        };
        assert!(source.to_string().contains(remedy), "{source}");
        format_on(&disk, dir(), IDENTITY, DiskId(2)).unwrap();
    }
    assert!(rejection_count >= 3, "the directory twice, the one above it once");
}

/// ST-17: three batches in one group, and its sync fails: none of the three is acknowledged, though
/// the first one's bytes were written.
#[test]
fn st_17_a_failed_group_acknowledges_none_of_its_waiters() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    set_faults(&disk, |faults| faults.fail_at_sync = Some(1));
    let mut first_batch = record(1, b"one");
    first_batch.forced = false;
    let mut other_group_batch = batch(GroupId(9), 1, &[b"other"]);
    other_group_batch.forced = false;
    opened.wal.append(first_batch);
    opened.wal.append(other_group_batch);
    opened.wal.append(record(2, b"two"));
    let observed = reports.wait_until("failed", |observed| observed.failure.is_some());
    drop(opened);
    assert_eq!(observed.durable, [].into());
    assert_eq!(reports.current().durable, [].into());
}

/// S10.
#[test]
fn short_writes_are_continued() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    set_faults(&disk, |faults| faults.write_bytes_max = Some(13));
    append_range(&mut opened, &reports, 1..=3);
    drop(opened);
    assert_eq!(recovered_count(&disk).unwrap(), 3);
}

/// A failed sync while opening is an error. The next start has every record, and a new boot number.
#[test]
fn a_start_that_fails_can_be_repeated() {
    let image = crashed_log();
    let mut rejection_count = 0;
    for nth_sync in 1..=4 {
        let disk = image.copy();
        set_faults(&disk, |faults| faults.fail_at_sync = Some(nth_sync));
        if let Err(error) = try_open(&disk, &Reports::default()) {
            assert!(matches!(error, OpenError::Io { .. }), "{error}");
            rejection_count += 1;
        }
        for survivor_mask in [0, u64::MAX] {
            let crash_image = disk.state().crash(survivor_mask);
            set_faults(&crash_image, |_| {});
            assert_eq!(recovered_count(&crash_image).unwrap(), 3);
        }
    }
    assert!(rejection_count >= 3, "only {rejection_count} syncs while opening");
}

/// A record longer than a segment gets a segment of its own size.
#[test]
fn a_record_may_be_longer_than_a_segment() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    let large_record = vec![7; 3 * test_options().segment_bytes as usize];
    append_and_wait(&mut opened.wal, &reports, 1, b"short");
    append_and_wait(&mut opened.wal, &reports, 2, &large_record);
    append_and_wait(&mut opened.wal, &reports, 3, b"short");
    drop(opened);
    let (opened, _) = open(&disk);
    let expected_records = [(1, b"short".to_vec()), (2, large_record), (3, b"short".to_vec())];
    assert!(contents(&opened.records) == expected_records);
}

/// When a group has many records, the log requests a reclaim. Once the group releases them, old segments are
/// deleted, and recovery starts after the release.
#[test]
fn a_long_log_requests_a_reclaim_and_shrinks() {
    let disk = formatted_disk();
    let reports = Reports::default();
    let options = Options { segment_bytes: 2048, reclaim_segments: 2, ..test_options() };
    let mut opened = open_with(&disk, &reports, options).unwrap();
    assert_eq!(opened.wal.reclaim(GROUP), None);
    let mut lsn = 0;
    let reclaim_before = loop {
        lsn += 1;
        append_and_wait(&mut opened.wal, &reports, lsn, &payload(0));
        if let Some(reclaim_before) = opened.wal.reclaim(GROUP) {
            break reclaim_before;
        }
        assert!(lsn < 100, "never asked");
    };
    assert!(reclaim_before > Lsn(1) && reclaim_before <= Lsn(lsn + 1), "{reclaim_before}");
    assert_eq!(opened.wal.reclaim(GroupId(5)), None);
    opened.wal.release(GROUP, reclaim_before);
    lsn += 1;
    append_and_wait(&mut opened.wal, &reports, lsn, &payload(0));
    // The group after the release is written when the release has been processed.
    lsn += 1;
    append_and_wait(&mut opened.wal, &reports, lsn, &payload(0));
    assert_eq!(opened.wal.reclaim(GROUP), None);
    assert!(!disk.paths().contains(&segment_path(1)));
    drop(opened);
    let (opened, _) = open(&disk);
    assert_eq!(opened.records[0].lsn, reclaim_before);
    assert_eq!(opened.durable(GROUP), Lsn(lsn));
}

/// Another group's records are not deleted with the released ones.
#[test]
fn a_release_of_one_group_deletes_nothing_of_another() {
    let disk = formatted_disk();
    let reports = Reports::default();
    let options = Options { segment_bytes: 2048, ..test_options() };
    let mut opened = open_with(&disk, &reports, options).unwrap();
    opened.wal.append(batch(GroupId(9), 1, &[b"other"]));
    append_range(&mut opened, &reports, 1..=6);
    opened.wal.release(GROUP, Lsn(7));
    append_range(&mut opened, &reports, 7..=7);
    drop(opened);
    assert!(disk.paths().contains(&segment_path(1)));
    let (opened, _) = open(&disk);
    let recovered_lsns: Vec<_> = opened.records.iter().map(|r| (r.group, r.lsn)).collect();
    assert_eq!(recovered_lsns, [(GROUP, Lsn(7)), (GroupId(9), Lsn(1))]);
}

/// A group that released all its records continues with the next LSN.
#[test]
fn a_fully_released_log_keeps_its_last_lsn() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=3);
    opened.wal.release(GROUP, Lsn(4));
    drop(opened);
    let (mut opened, reports) = open(&disk);
    assert!(opened.records.is_empty());
    assert_eq!(opened.durable(GROUP), Lsn(3));
    append_range(&mut opened, &reports, 4..=4);
}

/// An idle log seals itself. After that, a damaged last record counts as damage, not as a torn tail.
#[test]
fn an_idle_log_seals_itself() {
    let disk = formatted_disk();
    let reports = Reports::default();
    let options = Options { seal_after: core::time::Duration::from_millis(1), ..test_options() };
    let mut opened = open_with(&disk, &reports, options).unwrap();
    append_and_wait(&mut opened.wal, &reports, 1, &payload(1));
    eventually("sealed", || group_offsets(&disk, 1).len() >= 2);
    // The seal's sync may still be missing, and a crash could lose the seal, so this one keeps all writes.
    let image = disk.state().crash(u64::MAX);
    image.damage(&segment_path(1), |bytes| bytes[600] ^= 1);
    let Err(OpenError::Damaged(damage)) = try_open(&image, &Reports::default()) else {
        panic!("cut a sealed record");
    };
    assert_eq!((damage.offset, damage.lost), (512, Some((GROUP, Lsn(1)))));
}

/// Records with a gap in their numbers would make an acknowledgement ambiguous.
#[test]
#[should_panic(expected = "numbered without a gap")]
fn an_lsn_gap_panics() {
    let (mut opened, _) = open(&formatted_disk());
    opened.wal.append(record(2, b"two"));
}

/// Unfinished reserves and files of a crashed process are removed or replaced.
#[test]
fn leftovers_of_a_crash_are_cleared_away() {
    let disk = crashed_log();
    for name in ["segment.new", "identity.new", "reserve"] {
        disk.put(&dir().join(name), b"half".to_vec());
    }
    assert_eq!(recovered_count(&disk).unwrap(), 3);
    assert!(disk.bytes(&dir().join("reserve")).iter().all(|b| *b == 0));
    assert!(!disk.paths().contains(&dir().join("segment.new")));
}

/// Each start truncates the previous segment to its contents, so frequent restarts leave many short
/// segments.
#[test]
fn a_log_is_as_long_as_its_files() {
    let disk = formatted_disk();
    for lsn in 1..=6 {
        let (mut opened, reports) = open(&disk);
        append_and_wait(&mut opened.wal, &reports, lsn, &payload(lsn));
        let segment_lengths =
            (1..=lsn).map(|number| disk.bytes(&segment_path(number)).len() as u64);
        let total_bytes: u64 = segment_lengths.sum();
        assert_eq!(opened.wal.length(), Some(total_bytes));
    }
}

#[test]
fn a_truncated_reserve_is_reallocated() {
    let disk = crashed_log();
    let reserve_path = dir().join("reserve");
    let original_bytes = disk.bytes(&reserve_path);
    disk.damage(&reserve_path, |bytes| bytes.truncate(512));
    assert_eq!(recovered_count(&disk).unwrap(), 3);
    assert!(disk.bytes(&reserve_path) == original_bytes);
}
