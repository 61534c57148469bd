//! Behaviour of file systems other than ext4: failing to delete a file, or to sync a parent
//! directory.

use crate::{
    faulty_disk::FaultyDisk,
    simulated::{append_range, dir, formatted_disk, open, recovered_count, segment_path, try_open},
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
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    disk.state().faults.fails_deletions = true;
    let mut last_lsn = 0;
    while !disk.paths().contains(&segment_path(4)) {
        last_lsn += 1;
        append_range(&mut opened, &reports, last_lsn..=last_lsn);
    }
    opened.wal.release(GROUP, Lsn(last_lsn));
    append_range(&mut opened, &reports, last_lsn + 1..=last_lsn + 2);
    let observed = reports.current();
    assert_eq!((observed.failure, observed.undeleted_files.len()), (None, 1));
    // A file that cannot be deleted does not prevent a start either.
    let killed_disk = disk.state().after_kill();
    killed_disk.state().faults.fails_deletions = true;
    drop(try_open(&killed_disk, &Reports::default()).expect("it starts"));
    assert!(killed_disk.paths().contains(&segment_path(1)));

    disk.state().faults.fails_deletions = false;
    drop(opened);
    assert!(!disk.paths().contains(&segment_path(1)), "it was tried again");
}

/// The directory is mounted into a read-only image, whose entries need no sync.
#[test]
fn a_directory_is_formatted_though_its_parent_cannot_be_synced() {
    let disk = FaultyDisk::default();
    disk.create_dir(dir()).expect("it can be made");
    disk.state().faults.unsyncable_dir = dir().parent().map(Into::into);
    format_on(&disk, dir(), IDENTITY, DiskId(0xd1)).expect("the directory was there before");
    assert_eq!(recovered_count(&disk).expect("it starts"), 0);
}
