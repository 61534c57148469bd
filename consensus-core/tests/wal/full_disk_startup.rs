//! Starts on a full disk.

use crate::{
    faulty_disk::FaultyDisk,
    simulated::{
        append_range, dir, formatted_disk, open, open_with, payload, recovered_count, segment_path,
    },
    support::{GROUP, Reports, append_and_wait, test_options},
};
use consensus_core::{
    Lsn,
    storage::{
        Append, Disk,
        wal::{OpenError, Options},
    },
};

/// Bytes of all files together.
fn total_bytes(disk: &FaultyDisk) -> u64 {
    let paths = disk.paths();
    paths.iter().map(|path| disk.bytes(path).len() as u64).sum()
}

/// The first start uses the reserve. Later starts have only the space that the previous segment
/// frees, and another program takes whatever they leave.
#[test]
fn a_node_starts_again_and_again_on_a_full_disk() {
    const CAPACITY_BYTES: u64 = 16 << 20;
    let (disk, filler_path) = (formatted_disk(), dir().join("../filler"));
    let options = Options { segment_bytes: 256 << 10, ..test_options() };
    for start_number in 1..=4 {
        let reports = Reports::default();
        let mut opened = open_with(&disk, &reports, options).expect("it starts");
        assert_eq!(opened.records.len(), start_number - 1);
        append_and_wait(&mut opened.wal, &reports, start_number as u64, b"a record");
        drop(opened);
        disk.delete(&filler_path);
        disk.put(&filler_path, vec![1; (CAPACITY_BYTES - total_bytes(&disk)) as usize]);
        disk.state().faults.capacity = Some(CAPACITY_BYTES);
    }
}

/// A node that is killed after a release may have deleted only the first of many segments.
#[test]
fn released_segments_make_room_for_a_start() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    let mut last_lsn = 0;
    while !disk.paths().contains(&segment_path(5)) {
        last_lsn += 1;
        append_range(&mut opened, &reports, last_lsn..=last_lsn);
    }
    opened.wal.release(GROUP, Lsn(last_lsn));
    append_and_wait(&mut opened.wal, &reports, last_lsn + 1, &payload(last_lsn + 1));
    let killed_disk = disk.state().after_kill();
    assert!(killed_disk.paths().contains(&segment_path(3)));
    killed_disk.delete(&dir().join("reserve"));
    killed_disk.state().faults.capacity = Some(total_bytes(&killed_disk));
    let reports = Reports::default();
    let opened = open_with(&killed_disk, &reports, test_options()).expect("it makes room");
    assert_eq!(opened.records.len(), 2);
    assert!(!killed_disk.paths().contains(&segment_path(3)));
}

/// With no space at all, the start fails and nothing is lost.
#[test]
fn a_start_without_any_room_is_rejected() {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=3);
    drop(opened);
    let full_disk = disk.copy();
    full_disk.state().faults.full_from_write = Some(1);
    full_disk.delete(&dir().join("reserve"));
    let options = Options { segment_bytes: 256 << 10, ..test_options() };
    let result = open_with(&full_disk, &Reports::default(), options);
    assert!(matches!(result, Err(OpenError::Full { .. })));
    full_disk.state().faults.full_from_write = None;
    assert_eq!(recovered_count(&full_disk).expect("there is room again"), 3);
}

/// Regression: the first segment took all the space that its predecessor had freed.
#[test]
fn a_node_starts_on_a_full_disk_that_needs_space_to_create_a_file() {
    const CAPACITY_BYTES: u64 = 32 << 20;
    let options = Options { segment_bytes: 512 << 10, ..test_options() };
    // In the first case, the segment is taken from the reserve. In the second, it just fits.
    for (free_bytes, creation_bytes) in [(0, 700 << 10), (100 << 10, 200 << 10)] {
        let (disk, reports) = (formatted_disk(), Reports::default());
        let mut opened = open_with(&disk, &reports, options).expect("there is room");
        append_and_wait(&mut opened.wal, &reports, 1, b"a record");
        drop(opened);
        let filler = vec![1; (CAPACITY_BYTES - total_bytes(&disk) - free_bytes) as usize];
        disk.put(&dir().join("../filler"), filler);
        disk.state().faults.capacity = Some(CAPACITY_BYTES);
        disk.state().faults.creation_bytes = creation_bytes;
        let reports = Reports::default();
        let mut opened = open_with(&disk, &reports, options).expect("it starts");
        assert_eq!(opened.records.len(), 1);
        append_and_wait(&mut opened.wal, &reports, 2, b"another record");
    }
}

/// A follower keeps appending on a full disk, until its reserve is used up too.
#[test]
fn a_node_starts_after_its_log_has_filled_the_reserve() {
    const CAPACITY_BYTES: u64 = 32 << 20;
    const RECORD_COUNT: usize = 100;
    let options = Options { segment_bytes: 512 << 10, ..test_options() };
    let (disk, reports) = (formatted_disk(), Reports::default());
    let mut opened = open_with(&disk, &reports, options).expect("there is room");
    let filler = vec![1; (CAPACITY_BYTES - total_bytes(&disk)) as usize];
    disk.put(&dir().join("../filler"), filler);
    disk.state().faults.capacity = Some(CAPACITY_BYTES);
    for lsn in 1..=RECORD_COUNT {
        let mut append = Append::new(GROUP, Lsn(lsn as u64));
        append.push(|out| out.extend_from_slice(&[7; 16 << 10]));
        opened.wal.append(append);
    }
    drop(opened);
    let opened = open_with(&disk, &Reports::default(), options).expect("it starts");
    assert!((33..RECORD_COUNT).contains(&opened.records.len()));
}

/// Regression: the log waited forever beside an unused reserve.
#[test]
fn a_segment_that_leaves_no_room_for_the_identity_file_does_not_block_the_log() {
    let options = Options { segment_bytes: 64 << 10, ..test_options() };
    let disk = formatted_disk();
    let reports = Reports::default();
    let mut opened = open_with(&disk, &reports, options).expect("there is room");
    let capacity_bytes = total_bytes(&disk) + (80 << 10);
    disk.state().faults.capacity = Some(capacity_bytes);
    disk.state().faults.creation_bytes = 32 << 10;
    for lsn in 1..=2 {
        append_and_wait(&mut opened.wal, &reports, lsn, &[7; 40 << 10]);
    }
    assert!(!disk.paths().contains(&dir().join("reserve")));
}
