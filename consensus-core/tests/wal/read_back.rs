//! Reading records from a log that is open, and opening a log that does not fit into memory.

use crate::{
    simulated::{append_range, dir, formatted_disk, open, payload},
    support::{GROUP, IDENTITY, Reports, batch, contents, test_options},
};
use consensus_core::{
    GroupId, Lsn,
    storage::{
        Disk, GroupRecords,
        wal::{self, Wal},
    },
};
use std::{fs::OpenOptions, ops::RangeInclusive, os::unix::fs::FileExt, sync::Arc};
use tempfile::TempDir;

fn assert_records(records: &GroupRecords, lsns: RangeInclusive<u64>) {
    let records: Vec<_> = records.iter().collect::<Result<_, _>>().unwrap();
    let expected_records: Vec<_> = lsns.map(|lsn| (lsn, payload(lsn))).collect();
    assert!(contents(&records) == expected_records);
}

#[test]
fn records_are_read_back_across_segments_and_restarts_until_they_are_released() {
    let (disk, other_group) = (formatted_disk(), GroupId(9));
    let (mut opened, reports) = open(&disk);
    for lsn in 1..=40 {
        opened.wal.append(batch(other_group, lsn, &[b"other"]));
        append_range(&mut opened, &reports, lsn..=lsn);
    }
    let reader = opened.wal.reader().unwrap();
    assert_records(&GroupRecords::on_disk(reader.clone(), GROUP, Lsn(40)), 1..=40);
    opened.wal.release(GROUP, Lsn(18));
    assert_eq!(reader.read(GROUP, Lsn(3)).unwrap()[0].lsn, Lsn(18));
    assert_eq!(reader.read(GROUP, Lsn(41)).unwrap(), []);
    drop(opened);

    for (bytes_max, is_on_disk) in [(2_000, true), (1 << 20, false)] {
        let (file_system, reports) = (Arc::new(disk.clone()), Reports::default());
        let (_opened, records_by_group) =
            Wal::open_within(file_system, dir(), IDENTITY, test_options(), reports, bytes_max)
                .unwrap();
        assert_eq!(records_by_group[&GROUP].is_on_disk(), is_on_disk);
        assert_records(&records_by_group[&GROUP], 18..=40);
        assert!(
            !records_by_group[&other_group].is_on_disk()
                && records_by_group[&other_group].iter().count() == 40
        );
    }
}

#[test]
fn a_record_that_was_corrupted_after_the_start_is_not_read_back() {
    let (directory, reports) = (TempDir::new().unwrap(), Reports::default());
    wal::format(directory.path(), IDENTITY).unwrap();
    let mut opened =
        Wal::open(directory.path(), IDENTITY, test_options(), reports.clone()).unwrap();
    append_range(&mut opened, &reports, 1..=3);
    let location = &wal::places(directory.path()).unwrap()[1];
    let file = OpenOptions::new().write(true).open(&location.file).unwrap();
    file.write_all_at(&[0], location.offset).unwrap();
    let result = opened.wal.reader().unwrap().read(GROUP, Lsn(2));
    let error = result.unwrap_err().to_string();
    let mentions_file = error.contains(&*location.file.to_string_lossy());
    assert!(mentions_file && error.contains("checksum"), "{error}");
}
