//! Set-up of a log on the simulated disk.

use crate::{
    faulty_disk::FaultyDisk,
    support::{IDENTITY, Reports, append_and_wait, contents, test_options},
};
use consensus_core::{
    Boot, DiskId, GroupId, Lsn,
    storage::{
        Completion, DiskFailure,
        wal::{OpenError, Opened, Options, Wal, format_on},
    },
};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

pub(crate) fn dir() -> &'static Path {
    Path::new("/log")
}

pub(crate) fn segment_path(number: u64) -> PathBuf {
    dir().join(format!("{number:016x}.wal"))
}

pub(crate) fn formatted_disk() -> FaultyDisk {
    let disk = FaultyDisk::default();
    format_on(&disk, dir(), IDENTITY, DiskId(0xd1)).unwrap();
    disk
}

/// Notes on the disk which records were acknowledged, so that each recorded state contains it.
#[derive(Clone)]
pub(crate) struct AckRecorder(pub(crate) FaultyDisk, pub(crate) Reports);

impl Completion for AckRecorder {
    fn durable(&self, group: GroupId, lsn: Lsn) {
        self.0.state().acknowledged_lsn = lsn.0;
        self.1.durable(group, lsn);
    }
    fn failed(&self, failure: DiskFailure) {
        self.1.failed(failure);
    }
    fn full(&self, is_full: bool) {
        self.1.full(is_full);
    }
    fn undeleted(&self, file: &str, reason: &str) {
        self.1.undeleted(file, reason);
    }
}

pub(crate) fn try_open(disk: &FaultyDisk, reports: &Reports) -> Result<Opened, OpenError> {
    open_with(disk, reports, test_options())
}

pub(crate) fn open_with(
    disk: &FaultyDisk,
    reports: &Reports,
    options: Options,
) -> Result<Opened, OpenError> {
    let recorder = AckRecorder(disk.clone(), reports.clone());
    Wal::open_on(Arc::new(disk.clone()), dir(), IDENTITY, options, recorder)
}

pub(crate) fn open(disk: &FaultyDisk) -> (Opened, Reports) {
    let reports = Reports::default();
    let opened = try_open(disk, &reports).expect("the log opens");
    (opened, reports)
}

/// The record numbered `lsn`: of a size that fills between one and three sectors.
pub(crate) fn payload(lsn: u64) -> Vec<u8> {
    vec![lsn as u8 | 0x80; 100 + 450 * (lsn as usize % 3)]
}

/// Appends the records with these LSNs, each in a write group of its own.
pub(crate) fn append_range(
    opened: &mut Opened,
    reports: &Reports,
    lsns: core::ops::RangeInclusive<u64>,
) {
    for lsn in lsns {
        append_and_wait(&mut opened.wal, reports, lsn, &payload(lsn));
    }
}

/// Three acknowledged records, each in a group of its own. The process ended without a stop, so the third one
/// is not sealed.
pub(crate) fn crashed_log() -> FaultyDisk {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=3);
    disk.copy()
}

/// Three records and a clean stop.
pub(crate) fn stopped_log() -> FaultyDisk {
    let disk = formatted_disk();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=3);
    drop(opened);
    disk.copy()
}

/// Opens the log and returns the number of its records, which must be an exact prefix of the
/// written records.
pub(crate) fn recovered_count(disk: &FaultyDisk) -> Result<u64, OpenError> {
    let opened = try_open(disk, &Reports::default())?;
    assert!(opened.boot > Boot(0));
    let recovered_records = contents(&opened.records);
    let record_count = recovered_records.len() as u64;
    let expected_records: Vec<_> = (1..=record_count).map(|lsn| (lsn, payload(lsn))).collect();
    assert!(recovered_records == expected_records, "other records than were written");
    Ok(record_count)
}

/// The offset of each write group, including seals, in segment `segment_number`.
pub(crate) fn group_offsets(disk: &FaultyDisk, segment_number: u64) -> Vec<usize> {
    let bytes = disk.bytes(&segment_path(segment_number));
    (0..bytes.len())
        .step_by(512)
        .filter(|offset| bytes.get(offset + 4..offset + 8) == Some(b"grp\x01"))
        .collect()
}
