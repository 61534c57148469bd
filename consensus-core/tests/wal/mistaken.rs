//! Files of the log that are damaged, moved, missing, or restored from a backup.

use crate::{
    faulty_disk::FaultyDisk,
    simulated::{
        crashed, dir, fill, formatted, groups, open, open_with, payload, recovered, segment,
        stopped, try_open,
    },
    support::{GROUP, IDENTITY, Reports, put, quiet},
};
use consensus_core::{
    ClusterId, DiskId, Lsn, NodeId,
    storage::wal::{
        Damage, Identity, OpenError, Options, SegmentReport, Wal, format, format_on, inspect,
        inspect_on, places_on, read_damaged_group,
    },
};
use std::{path::PathBuf, sync::Arc};
use tempfile::TempDir;

fn rejected(disk: &FaultyDisk) -> OpenError {
    let before = (disk.names(), disk.bytes(&segment(1)));
    let error = recovered(disk).expect_err("the log opens");
    let after = (disk.names(), disk.bytes(&segment(1)));
    let lock = dir().join("lock");
    let names = |names: &[PathBuf]| names.iter().filter(|n| **n != lock).cloned().collect();
    let (names, names_after): (Vec<_>, Vec<_>) = (names(&before.0), names(&after.0));
    assert!(
        names == names_after && before.1 == after.1,
        "a rejected log was changed"
    );
    error
}

pub(crate) fn damage(disk: &FaultyDisk) -> Damage {
    match rejected(disk) {
        OpenError::Damaged(damage) => damage,
        other => panic!("not reported as damage: {other}"),
    }
}

/// A log of several segments, written and stopped by one process.
pub(crate) fn segments(options: Options, records: u64) -> FaultyDisk {
    let disk = formatted();
    let reports = Reports::default();
    let mut opened = open_with(&disk, &reports, options).unwrap();
    fill(&mut opened, &reports, 1..=records);
    drop(opened);
    disk.copy()
}

pub(crate) fn small() -> Options {
    Options {
        segment_bytes: 2048,
        ..quiet()
    }
}

/// ST-03, S3, on real files: damage in the middle is a typed error that names file, offset and first lost
/// record. Nothing is cut, and an inspection reports the same.
#[test]
fn st_03_corruption_in_the_middle_is_reported_and_never_truncated() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let reports = Reports::default();
    let mut opened = Wal::open(directory.path(), IDENTITY, quiet(), reports.clone()).unwrap();
    for lsn in 1..=4 {
        put(&mut opened.wal, &reports, lsn, b"precious");
    }
    drop(opened);
    let file = directory.path().join("0000000000000001.wal");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[512 * 3 + 80] ^= 4;
    std::fs::write(&file, &bytes).unwrap();
    for _ in 0..2 {
        let opened = Wal::open(directory.path(), IDENTITY, quiet(), Reports::default());
        let Err(OpenError::Damaged(damage)) = opened else {
            panic!("opened a damaged log");
        };
        assert_eq!((&damage.file, damage.offset), (&file, 512 * 3));
        assert_eq!(damage.lost, Some((GROUP, Lsn(3))));
        let message = damage.to_string();
        assert!(
            message.contains("damaged at byte 1536") && message.contains("record 3"),
            "{message}"
        );
    }
    assert_eq!(std::fs::read(&file).unwrap(), bytes);
    let inspection = inspect(directory.path()).unwrap();
    let flaw = inspection.segments[0].flaw.as_ref().unwrap();
    assert_eq!((flaw.offset, flaw.sealed), (512 * 3, true));
    assert!(matches!(inspection.problem, Some(OpenError::Damaged(_))));
}

/// S7: a failing disk usually fails only in some places.
#[test]
fn an_inspection_shows_the_segments_that_can_be_read() {
    let disk = segments(small(), 7);
    let intact = inspect_on(&disk, dir()).unwrap();
    assert!(intact.problem.is_none() && intact.segments.len() > 3);
    disk.state().faults.unreadable = Some(segment(2));
    let inspection = inspect_on(&disk, dir()).unwrap();
    let files = |segments: &[SegmentReport]| -> Vec<_> {
        let files = segments.iter().map(|segment| segment.file.clone());
        files.filter(|file| *file != segment(2)).collect()
    };
    assert_eq!(files(&inspection.segments), files(&intact.segments));
    match inspection.problem {
        Some(OpenError::Io { file, .. }) => assert_eq!(file, segment(2)),
        other => panic!("{other:?}"),
    }
    let readable = read_damaged_group(&disk, dir(), GROUP).unwrap();
    let last = intact.segments[0].records[&GROUP].last;
    assert_eq!(readable.last().map(|record| record.lsn), Some(last));
}

/// ST-03 in every group but the last, of every segment.
#[test]
fn corruption_in_any_segment_names_the_first_lost_record() {
    let image = segments(small(), 7);
    let mut lsn = 0;
    for number in 1.. {
        if !image.names().contains(&segment(number)) {
            assert!(number > 3);
            break;
        }
        for start in groups(&image, number) {
            lsn += 1;
            if lsn > 7 {
                break;
            }
            for offset in [start + 20, start + 60] {
                let disk = image.copy();
                disk.damage(&segment(number), |bytes| bytes[offset] ^= 0x10);
                let damage = damage(&disk);
                assert_eq!(damage.file, segment(number));
                assert_eq!(damage.offset, start as u64);
                assert_eq!(damage.lost, Some((GROUP, Lsn(lsn))));
                let readable = read_damaged_group(&disk, dir(), GROUP).unwrap();
                let readable: Vec<_> = readable.iter().map(|record| record.lsn.0).collect();
                assert_eq!(readable, (1..lsn).collect::<Vec<_>>());
            }
        }
    }
}

/// ST-10, S12: an older copy of a segment, with valid checksums, replaces the newer one.
#[test]
fn st_10_an_older_copy_of_a_segment_is_rejected() {
    let disk = formatted();
    let reports = Reports::default();
    let options = Options {
        segment_bytes: 4096,
        ..quiet()
    };
    let mut opened = open_with(&disk, &reports, options).unwrap();
    fill(&mut opened, &reports, 1..=2);
    let older = disk.bytes(&segment(1));
    fill(&mut opened, &reports, 3..=6);
    drop(opened);
    assert!(disk.names().contains(&segment(2)));
    disk.put(&segment(1), older);
    let damage = damage(&disk);
    assert_eq!(damage.file, segment(1));
    assert_eq!(damage.lost, Some((GROUP, Lsn(3))));
    assert!(damage.what.contains("older copy"), "{damage}");
}

/// ST-10: the newest segment is replaced by a copy from before a clean stop.
#[test]
fn st_10_an_older_copy_of_the_newest_segment_is_rejected_after_a_stop() {
    let disk = formatted();
    let (mut opened, reports) = open(&disk);
    fill(&mut opened, &reports, 1..=2);
    let older = disk.bytes(&segment(1));
    fill(&mut opened, &reports, 3..=3);
    drop(opened);
    disk.put(&segment(1), older);
    assert_eq!(damage(&disk).file, segment(1));
}

/// ST-10: the identity file is replaced by a copy from an earlier start, whose boot number would be used a
/// second time.
#[test]
fn st_10_an_older_copy_of_the_identity_is_rejected() {
    let disk = stopped();
    let identity = dir().join("identity");
    let older = disk.bytes(&identity);
    let (mut opened, reports) = open(&disk);
    fill(&mut opened, &reports, 4..=4);
    drop(opened);
    disk.put(&identity, older);
    let OpenError::OlderCopy { file, why } = rejected(&disk) else {
        panic!("taken");
    };
    assert_eq!(file, identity);
    assert!(why.contains("segment 2"), "{why}");
}

/// ST-10: a segment from an earlier use of the same directory replaces a newer one with the same
/// number.
#[test]
fn st_10_a_segment_of_another_branch_of_history_is_rejected() {
    let image = crashed();
    let (original, diverged) = (image.copy(), image.copy());
    for (disk, byte) in [(&original, 1), (&diverged, 2)] {
        let (mut opened, reports) = open(disk);
        put(&mut opened.wal, &reports, 4, &[byte; 100]);
        drop(opened);
        drop(open(disk));
    }
    original.put(&segment(2), diverged.bytes(&segment(2)));
    let error = rejected(&original);
    assert!(
        matches!(&error, OpenError::OlderCopy { file, .. } if *file == segment(2)),
        "{error}"
    );
}

/// ST-11: a segment of another cluster, of another node, of another disk; and a segment with the wrong number.
#[test]
fn st_11_a_file_of_another_node_is_rejected() {
    let others = [
        (
            "cluster",
            Identity {
                cluster: ClusterId(0xc2),
                ..IDENTITY
            },
            DiskId(0xd1),
        ),
        (
            "node",
            Identity {
                node: NodeId(4),
                ..IDENTITY
            },
            DiskId(0xd1),
        ),
        ("disk", IDENTITY, DiskId(0xd2)),
    ];
    for (field, identity, id) in others {
        let other = FaultyDisk::default();
        format_on(&other, dir(), identity, id).unwrap();
        let reports = Reports::default();
        let files = Arc::new(other.clone());
        let mut opened = Wal::open_on(files, dir(), identity, quiet(), reports.clone()).unwrap();
        fill(&mut opened, &reports, 1..=3);
        drop(opened);
        let disk = stopped();
        disk.put(&segment(1), other.bytes(&segment(1)));
        let OpenError::Foreign {
            what: actual, file, ..
        } = rejected(&disk)
        else {
            panic!("not foreign");
        };
        assert_eq!((actual, file), (field, segment(1)));
    }
    let disk = segments(small(), 6);
    disk.put(&segment(2), disk.bytes(&segment(3)));
    let error = rejected(&disk);
    assert!(matches!(&error, OpenError::OlderCopy { .. }), "{error}");
}

/// ST-12, S5: the right bytes at the wrong offset of the same file.
#[test]
fn st_12_a_misdirected_write_is_found() {
    let image = stopped();
    let starts = groups(&image, 1);
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 1)] {
        let disk = image.copy();
        disk.damage(&segment(1), |bytes| {
            let sector = bytes[starts[from]..starts[from] + 512].to_vec();
            bytes[starts[to]..starts[to] + 512].copy_from_slice(&sector);
        });
        let damage = damage(&disk);
        assert_eq!(damage.offset, starts[to] as u64);
        assert_eq!(damage.lost, Some((GROUP, Lsn(to as u64 + 1))));
    }
}

/// ST-13, S6: the write of an acknowledged group never reached the disk, while later ones did.
#[test]
fn st_13_a_lost_write_is_found_when_anything_follows() {
    let image = crashed();
    let starts = groups(&image, 1);
    for lost in 0..2 {
        let disk = image.copy();
        disk.damage(&segment(1), |bytes| {
            bytes[starts[lost]..starts[lost + 1]].fill(0);
        });
        let damage = damage(&disk);
        assert_eq!(damage.offset, starts[lost] as u64);
        assert_eq!(damage.lost, Some((GROUP, Lsn(lost as u64 + 1))));
    }
    // In a log that was stopped, even the loss of the very last group is detected.
    let disk = stopped();
    let last = groups(&disk, 1)[3];
    disk.damage(&segment(1), |bytes| bytes[last..].fill(0));
    assert_eq!(damage(&disk).offset, last as u64);
}

/// S12: a file is missing.
#[test]
fn a_missing_file_is_named() {
    let image = segments(small(), 6);
    let newest = (1..)
        .take_while(|n| image.names().contains(&segment(*n)))
        .last()
        .unwrap();
    assert!(newest > 3);
    for number in 1..=newest {
        let disk = image.copy();
        disk.delete(&segment(number));
        let missing = match recovered(&disk) {
            Err(OpenError::MissingSegment { file, .. }) => file,
            other => panic!("segment {number} is not missed: {other:?}"),
        };
        assert_eq!(missing, segment(number));
    }
    let disk = image.copy();
    disk.delete(&dir().join("identity"));
    assert_eq!(damage(&disk).file, dir().join("identity"));
}

/// Each record is at its reported offset. The last record is sealed only by the next write.
#[test]
fn every_record_is_found_at_its_offset() {
    for (image, sealed) in [(crashed(), 2), (stopped(), 3), (segments(small(), 3), 3)] {
        let locations = places_on(&image, dir()).unwrap();
        assert_eq!(locations.len(), 3);
        for (location, lsn) in locations.iter().zip(1..) {
            let (start, end) = (
                location.offset as usize,
                (location.offset + location.bytes) as usize,
            );
            assert_eq!(image.bytes(&location.file)[start..end], payload(lsn));
            assert_eq!((location.group, location.lsn), (GROUP, Lsn(lsn)));
            assert_eq!(location.sealed, lsn <= sealed);
        }
    }
}

/// An inspection counts groups and seals, and changes nothing.
#[test]
fn an_inspection_shows_groups_seals_and_the_torn_tail() {
    let disk = crashed();
    let before: Vec<_> = disk.names();
    let inspection = inspect_on(&disk, dir()).unwrap();
    assert_eq!(disk.names(), before);
    assert!(inspection.problem.is_none() && inspection.torn.is_none());
    let summary = &inspection.segments[0];
    assert_eq!(
        (summary.groups, summary.seals, summary.sealed),
        (3, 0, false)
    );
    assert_eq!(summary.records[&GROUP].last, Lsn(3));

    disk.damage(&segment(1), |bytes| {
        let last = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        bytes[last] ^= 1;
    });
    let inspection = inspect_on(&disk, dir()).unwrap();
    assert!(inspection.problem.is_none() && inspection.torn.is_some());
    let message = inspection.to_string();
    assert!(
        message.contains("records 1..=2") && message.ends_with("verdict  sound"),
        "{message}"
    );

    let (mut opened, reports) = open(&disk);
    put(&mut opened.wal, &reports, 3, &payload(3));
    drop(opened);
    let inspection = inspect_on(&disk, dir()).unwrap();
    assert_eq!(inspection.segments.len(), 2);
    let newest = &inspection.segments[1];
    assert_eq!((newest.groups, newest.seals, newest.sealed), (1, 1, true));
    assert!(try_open(&disk, &Reports::default()).is_ok());
}
