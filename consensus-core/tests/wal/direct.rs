//! Direct I/O produces the same logs and snapshots as buffered I/O, under any failure.

use crate::{
    exhaustive::check_every_crash,
    faulty_disk::{FailurePlan, FaultyDisk},
    simulated::{
        append_range, formatted_disk, open, open_with, payload, recovered_count, segment_path,
    },
    snapshots::{first_file, manifest, open_store, read},
    support::{IDENTITY, Reports, append_and_wait, contents, record, test_options},
};
use bytes::Bytes;
use consensus_core::{
    Lsn,
    storage::{
        Disk as _,
        wal::{Options, Wal, format},
    },
};
use std::io;
use tempfile::TempDir;

const BLOCK_BYTES: usize = 4096;

fn direct_io_disk(alignment: usize) -> FaultyDisk {
    let disk = formatted_disk();
    disk.state().direct_alignment = Some(alignment);
    disk
}

/// Records whose groups end anywhere in a block. Some are longer than one write, or than a segment.
fn records() -> Vec<(u64, Vec<u8>)> {
    let short_lengths = (0..40).map(|step| step * 509);
    let large_lengths = [33 << 10, 1, (4 << 20) - 600, 9 << 20, 1, 4096 - 72, 1];
    let record_bytes =
        |lsn: u64, length| (0..length).map(move |offset: usize| (offset % 251) as u8 ^ lsn as u8);
    (1..)
        .zip(short_lengths.chain(large_lengths))
        .map(|(lsn, length)| (lsn, record_bytes(lsn, length).collect()))
        .collect()
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn direct_and_buffered_writes_produce_identical_logs() {
    // Neither length is a whole number of blocks; the zeros of the second take several writes.
    for (segment_bytes, zero_ahead) in [(100_000, 0), ((16 << 20) + 512, 5 << 20)] {
        let options = Options { segment_bytes, zero_ahead, ..test_options() };
        // The last disk requires a larger alignment than the log provides.
        let disks =
            [formatted_disk(), direct_io_disk(BLOCK_BYTES), direct_io_disk(2 * BLOCK_BYTES)];
        for disk in &disks {
            let reports = Reports::default();
            let mut opened = open_with(disk, &reports, options).unwrap();
            for (lsn, bytes) in records() {
                append_and_wait(&mut opened.wal, &reports, lsn, &bytes);
            }
        }
        let [buffered_disk, direct_disks @ ..] = &disks;
        assert!(direct_disks[0].state().direct_write_count >= 40);
        for disk in direct_disks {
            assert_eq!(disk.paths(), buffered_disk.paths());
            for path in disk.paths() {
                assert!(disk.bytes(&path) == buffered_disk.bytes(&path), "{path:?}");
            }
        }
    }
}

#[test]
fn no_crash_loses_a_record_acknowledged_after_a_direct_write() {
    let disk = direct_io_disk(BLOCK_BYTES);
    disk.start_recording();
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=9);
    drop(opened);
    assert!(disk.paths().contains(&segment_path(2)) && disk.state().direct_write_count > 9);
    assert!(check_every_crash(&disk.history(), 1) > 100);
}

/// The log's last partial block is rewritten with the next write group, even after a truncation
/// within it.
#[test]
fn a_write_that_finds_the_disk_full_is_tried_again() {
    for nth_write in 1..=18 {
        let disk = direct_io_disk(BLOCK_BYTES);
        let (mut opened, reports) = open(&disk);
        let mut state = disk.state();
        state.faults = Default::default();
        state.faults.full_at_write = Some(nth_write);
        drop(state);
        append_range(&mut opened, &reports, 1..=18);
        assert_eq!(reports.current().disk_full_reports.first(), Some(&true), "write {nth_write}");
        assert_eq!(recovered_count(&disk.copy()).unwrap(), 18, "write {nth_write}");
    }
}

/// Only a rejected alignment causes a fallback to the page cache.
#[test]
fn a_device_error_fails_the_log() {
    let disk = direct_io_disk(BLOCK_BYTES);
    let (mut opened, reports) = open(&disk);
    append_range(&mut opened, &reports, 1..=2);
    let mut state = disk.state();
    state.faults = Default::default();
    state.faults.failure_plan =
        Some(FailurePlan { first_call: 1, is_persistent: false, kind: io::ErrorKind::Other });
    drop(state);
    opened.wal.append(record(3, &payload(3)));
    let observed = reports.wait_until("failed", |observed| observed.failure.is_some());
    assert_eq!(observed.durable(), Lsn(2));
    assert_eq!(recovered_count(&disk.copy()).unwrap(), 2);
}

/// A backup tool or `cargo xtask wal` leaves pages in the cache that the log then writes past.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_real_log_that_is_read_while_it_is_written_opens_whole() {
    let directory = TempDir::new().unwrap();
    format(directory.path(), IDENTITY).unwrap();
    let reports = Reports::default();
    let options = Options { segment_bytes: 1 << 20, ..test_options() };
    let mut opened = Wal::open(directory.path(), IDENTITY, options, reports.clone()).unwrap();
    for (lsn, bytes) in records() {
        opened.wal.append(record(lsn, &bytes));
        std::fs::read(directory.path().join(format!("{:016x}.wal", 1))).unwrap();
        reports.wait_durable(lsn);
    }
    drop(opened);
    let opened = Wal::open(directory.path(), IDENTITY, options, Reports::default()).unwrap();
    assert!(contents(&opened.records) == records());
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_snapshot_is_the_same_file_as_without_direct_writes() {
    let all_chunks: Vec<Bytes> = records().into_iter().map(|(_, bytes)| bytes.into()).collect();
    for chunks in [&all_chunks[..0], &all_chunks[..9], &all_chunks[..]] {
        let file_contents = [None, Some(BLOCK_BYTES), Some(2 * BLOCK_BYTES)].map(|alignment| {
            let disk = FaultyDisk::default();
            disk.state().direct_alignment = alignment;
            let store_result = open_store(&disk).keep(&manifest(1), chunks.iter().cloned());
            assert!(alignment != Some(BLOCK_BYTES) || disk.state().direct_write_count > 0);
            let crashed_disk = disk.state().crash(0);
            assert!(read(&open_store(&crashed_disk), 1).unwrap() == chunks);
            let bytes = crashed_disk.bytes(&first_file(&crashed_disk));
            assert_eq!(store_result.unwrap().size, bytes.len() as u64);
            bytes
        });
        assert!(file_contents.iter().all(|file| *file == file_contents[0]));
    }
}
