//! Starts on a full disk.

use crate::{
    faulty_disk::FaultyDisk,
    simulated::{dir, fill, formatted, open, open_with, payload, recovered, segment},
    support::{GROUP, Reports, put, quiet},
};
use consensus_core::{
    Lsn,
    storage::{
        Append, Disk,
        wal::{OpenError, Options},
    },
};

/// Bytes of all files together.
fn size(disk: &FaultyDisk) -> u64 {
    let names = disk.names();
    names.iter().map(|name| disk.bytes(name).len() as u64).sum()
}

/// The first start uses the reserve. Later starts have only the space that the previous segment
/// frees, and another program takes whatever they leave.
#[test]
fn a_node_starts_again_and_again_on_a_full_disk() {
    const CAPACITY: u64 = 16 << 20;
    let (disk, filler) = (formatted(), dir().join("../filler"));
    let options = Options {
        segment_bytes: 256 << 10,
        ..quiet()
    };
    for start in 1..=4 {
        let reports = Reports::default();
        let mut opened = open_with(&disk, &reports, options).expect("it starts");
        assert_eq!(opened.records.len(), start - 1);
        put(&mut opened.wal, &reports, start as u64, b"a record");
        drop(opened);
        disk.delete(&filler);
        disk.put(&filler, vec![1; (CAPACITY - size(&disk)) as usize]);
        disk.state().faults.capacity = Some(CAPACITY);
    }
}

/// A node that is killed after a release may have deleted only the first of many segments.
#[test]
fn released_segments_make_room_for_a_start() {
    let disk = formatted();
    let (mut opened, reports) = open(&disk);
    let mut last = 0;
    while !disk.names().contains(&segment(5)) {
        last += 1;
        fill(&mut opened, &reports, last..=last);
    }
    opened.wal.release(GROUP, Lsn(last));
    put(&mut opened.wal, &reports, last + 1, &payload(last + 1));
    let killed = disk.state().killed();
    assert!(killed.names().contains(&segment(3)));
    killed.delete(&dir().join("reserve"));
    killed.state().faults.capacity = Some(size(&killed));
    let reports = Reports::default();
    let opened = open_with(&killed, &reports, quiet()).expect("it makes room");
    assert_eq!(opened.records.len(), 2);
    assert!(!killed.names().contains(&segment(3)));
}

/// With no space at all, the start fails and nothing is lost.
#[test]
fn a_start_without_any_room_is_rejected() {
    let disk = formatted();
    let (mut opened, reports) = open(&disk);
    fill(&mut opened, &reports, 1..=3);
    drop(opened);
    let full = disk.copy();
    full.state().faults.full_from = Some(1);
    full.delete(&dir().join("reserve"));
    let options = Options {
        segment_bytes: 256 << 10,
        ..quiet()
    };
    let rejected = open_with(&full, &Reports::default(), options);
    assert!(matches!(rejected, Err(OpenError::Full { .. })));
    full.state().faults.full_from = None;
    assert_eq!(recovered(&full).expect("there is room again"), 3);
}

/// Regression: the first segment took all the space that its predecessor had freed.
#[test]
fn a_node_starts_on_a_full_disk_that_needs_space_to_create_a_file() {
    const CAPACITY: u64 = 32 << 20;
    let options = Options {
        segment_bytes: 512 << 10,
        ..quiet()
    };
    // In the first case, the segment is taken from the reserve. In the second, it just fits.
    for (free, creation_bytes) in [(0, 700 << 10), (100 << 10, 200 << 10)] {
        let (disk, reports) = (formatted(), Reports::default());
        let mut opened = open_with(&disk, &reports, options).expect("there is room");
        put(&mut opened.wal, &reports, 1, b"a record");
        drop(opened);
        let filler = vec![1; (CAPACITY - size(&disk) - free) as usize];
        disk.put(&dir().join("../filler"), filler);
        disk.state().faults.capacity = Some(CAPACITY);
        disk.state().faults.creation_bytes = creation_bytes;
        let reports = Reports::default();
        let mut opened = open_with(&disk, &reports, options).expect("it starts");
        assert_eq!(opened.records.len(), 1);
        put(&mut opened.wal, &reports, 2, b"another record");
    }
}

/// A follower keeps appending on a full disk, until its reserve is used up too.
#[test]
fn a_node_starts_after_its_log_has_filled_the_reserve() {
    const CAPACITY: u64 = 32 << 20;
    const RECORDS: usize = 100;
    let options = Options {
        segment_bytes: 512 << 10,
        ..quiet()
    };
    let (disk, reports) = (formatted(), Reports::default());
    let mut opened = open_with(&disk, &reports, options).expect("there is room");
    let filler = vec![1; (CAPACITY - size(&disk)) as usize];
    disk.put(&dir().join("../filler"), filler);
    disk.state().faults.capacity = Some(CAPACITY);
    for lsn in 1..=RECORDS {
        let mut append = Append::new(GROUP, Lsn(lsn as u64));
        append.push(|out| out.extend_from_slice(&[7; 16 << 10]));
        opened.wal.append(append);
    }
    drop(opened);
    let opened = open_with(&disk, &Reports::default(), options).expect("it starts");
    assert!((33..RECORDS).contains(&opened.records.len()));
}
