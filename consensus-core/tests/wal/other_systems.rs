//! Behaviour of file systems other than ext4: failing to delete a file, or to sync a parent
//! directory.

use crate::{
    faulty_disk::FaultyDisk,
    simulated::{dir, fill, formatted, open, recovered, segment, try_open},
    support::{GROUP, IDENTITY, Reports},
};
use consensus_core::{
    DiskId, Lsn,
    storage::{
        Disk,
        wal::{FileSystem, format_on},
    },
};

/// A full ZFS cannot delete files. The leftover file only wastes space.
#[test]
fn a_segment_that_cannot_be_deleted_is_not_fatal() {
    let disk = formatted();
    let (mut opened, reports) = open(&disk);
    disk.state().faults.keeps_files = true;
    let mut last = 0;
    while !disk.names().contains(&segment(4)) {
        last += 1;
        fill(&mut opened, &reports, last..=last);
    }
    opened.wal.release(GROUP, Lsn(last));
    fill(&mut opened, &reports, last + 1..=last + 2);
    let observed = reports.now();
    assert_eq!((observed.failure, observed.undeleted.len()), (None, 1));
    // A file that cannot be deleted does not prevent a start either.
    let killed = disk.state().killed();
    killed.state().faults.keeps_files = true;
    drop(try_open(&killed, &Reports::default()).expect("it starts"));
    assert!(killed.names().contains(&segment(1)));

    disk.state().faults.keeps_files = false;
    drop(opened);
    assert!(!disk.names().contains(&segment(1)), "it was tried again");
}

/// The directory is mounted into a read-only image, whose entries need no sync.
#[test]
fn a_directory_is_formatted_though_its_parent_cannot_be_synced() {
    let disk = FaultyDisk::default();
    disk.create_dir(dir()).expect("it can be made");
    disk.state().faults.unsynced = dir().parent().map(Into::into);
    format_on(&disk, dir(), IDENTITY, DiskId(0xd1)).expect("the directory was there before");
    assert_eq!(recovered(&disk).expect("it starts"), 0);
}
