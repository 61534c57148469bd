//! Every call to the file system fails once: with a device error (S7, S8) or a full disk (ST-14, S9), while
//! opening and while writing. Every acknowledged record is there afterwards.

use crate::{
    damaged_files::small_segment_options,
    faulty_disk::{FailurePlan, FaultyDisk, Operation},
    simulated::{crashed_log, dir, formatted_disk, open_with, payload, recovered_count},
    support::{GROUP, IDENTITY, ObservedReports, Reports, contents, record, test_options},
};
use consensus_core::{
    DiskId, Lsn,
    storage::{
        Disk,
        wal::{OpenError, Opened, Options, format_on},
    },
};
use std::{collections::BTreeMap, io};

const RECORD_COUNT: u64 = 8;
const RELEASE_LSN: u64 = 6;

fn set_failure_plan(disk: &FaultyDisk, failure_plan: Option<FailurePlan>) {
    let mut state = disk.state();
    state.faults = Default::default();
    state.faults.failure_plan = failure_plan;
}

/// Appends one record after another, each when the one before is on disk. Ends early when the log breaks.
/// `before_wait` is called before the wait for each record.
fn write_records(
    opened: &mut Opened,
    reports: &Reports,
    mut before_wait: impl FnMut(u64, &ObservedReports),
) -> ObservedReports {
    for lsn in 1..=RECORD_COUNT {
        opened.wal.append(record(lsn, &payload(lsn)));
        if lsn == RELEASE_LSN {
            opened.wal.release(GROUP, Lsn(RELEASE_LSN));
        }
        let is_settled = |observed: &ObservedReports| {
            observed.failure.is_some() || observed.durable() >= Lsn(lsn)
        };
        let observed = reports.wait_until("settled or full", |observed| {
            is_settled(observed) || observed.disk_full_reports.last() == Some(&true)
        });
        before_wait(lsn, &observed);
        let observed = reports.wait_until("settled", is_settled);
        if observed.failure.is_some() {
            break;
        }
    }
    reports.current()
}

/// After a crash that keeps any subset of the unsynced writes, the log holds every acknowledged
/// record.
fn assert_survives_crashes(disk: &FaultyDisk, acknowledged_lsn: Lsn, case: &str) -> u64 {
    let state = disk.state().clone();
    // All subsets of a few changes. Of many changes: none, all, each one alone, and all but each one.
    let pending_count = state.pending_change_count();
    let full_mask = 1_u64.checked_shl(pending_count as u32).map_or(u64::MAX, |n| n - 1);
    let survivor_masks: Vec<u64> = match pending_count {
        0..=6 => (0..=full_mask).collect(),
        _ => (0..pending_count as u32)
            .flat_map(|bit| [1 << bit, full_mask ^ (1 << bit)])
            .chain([0, full_mask])
            .collect(),
    };
    for survivor_mask in &survivor_masks {
        let image = state.crash(*survivor_mask);
        let opened = open_with(&image, &Reports::default(), small_segment_options())
            .unwrap_or_else(|error| panic!("{case}, kept {survivor_mask:b}: {error}"));
        let last_lsn = opened.durable(GROUP);
        assert!(
            last_lsn >= acknowledged_lsn,
            "{case}, kept {survivor_mask:b}: lost after {last_lsn}"
        );
        let recovered_records = contents(&opened.records);
        let first_lsn = recovered_records.first().map_or(last_lsn.0 + 1, |(lsn, _)| *lsn);
        assert!(first_lsn <= RELEASE_LSN, "{case}: starts with {first_lsn}");
        let expected_records: Vec<_> =
            (first_lsn..=last_lsn.0).map(|lsn| (lsn, payload(lsn))).collect();
        assert!(recovered_records == expected_records, "{case}: other records than were written");
    }
    survivor_masks.len() as u64
}

/// Counts the cases by the operation that failed.
#[derive(Default)]
struct Coverage(BTreeMap<Operation, usize>);

impl Coverage {
    fn record(&mut self, operation: Operation) {
        *self.0.entry(operation).or_default() += 1;
    }

    fn assert_covers(&self, operations: &[Operation]) {
        for operation in operations {
            assert!(self.0.contains_key(operation), "{operation:?} never failed: {:?}", self.0);
        }
    }
}

const WRITE_PATH_OPERATIONS: [Operation; 8] = [
    Operation::Create,
    Operation::Rename,
    Operation::Remove,
    Operation::SyncDir,
    Operation::Write,
    Operation::Sync,
    Operation::Allocate,
    Operation::Read,
];

/// ST-15, S7, S8: the nth call of a node's whole life fails, whatever it is. The node does not start, or
/// stops with an error; nothing is acknowledged from then on; the next start has everything acknowledged
/// before.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn st_15_an_error_of_the_device_at_any_call_loses_nothing_acknowledged() {
    let (mut coverage, mut image_count) = (Coverage::default(), 0);
    for nth_call in 1.. {
        let disk = formatted_disk();
        let failure_plan =
            FailurePlan { first_call: nth_call, is_persistent: false, kind: io::ErrorKind::Other };
        set_failure_plan(&disk, Some(failure_plan));
        let reports = Reports::default();
        let (observed, open_failed) = match open_with(&disk, &reports, small_segment_options()) {
            Ok(mut opened) => {
                write_records(&mut opened, &reports, |_, _| {});
                // Stopping writes as well.
                drop(opened);
                (reports.current(), false)
            }
            Err(error) => {
                assert!(matches!(error, OpenError::Io { .. }), "call {nth_call}: {error}");
                (ObservedReports::default(), true)
            }
        };
        let Some(failed_operation) = disk.state().faults.failed_operation else {
            break;
        };
        coverage.record(failed_operation);
        let case = format!("call {nth_call}, {failed_operation:?}");
        // Reading or removing leftovers may fail, and so may reserving space for later.
        let harmless_operations = [Operation::Read, Operation::Remove, Operation::Allocate];
        assert!(
            open_failed
                || observed.failure.is_some()
                || harmless_operations.contains(&failed_operation),
            "{case}: no error was reported"
        );
        set_failure_plan(&disk, None);
        image_count += assert_survives_crashes(&disk, observed.durable(), &case);
    }
    coverage.assert_covers(&WRITE_PATH_OPERATIONS);
    println!("{:?} calls failed, {image_count} crash images", coverage.0);
    assert!(coverage.0.values().sum::<usize>() > 60);
}

/// A signal interrupts the nth call of a node's whole life, from the formatting on, without any effect.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn an_interrupted_call_is_retried_transparently() {
    let mut coverage = Coverage::default();
    for nth_call in 1.. {
        let disk = FaultyDisk::default();
        let failure_plan = FailurePlan {
            first_call: nth_call,
            is_persistent: false,
            kind: io::ErrorKind::Interrupted,
        };
        set_failure_plan(&disk, Some(failure_plan));
        format_on(&disk, dir(), IDENTITY, DiskId(0xd1)).unwrap();
        let reports = Reports::default();
        let mut opened = open_with(&disk, &reports, small_segment_options()).unwrap();
        let observed = write_records(&mut opened, &reports, |_, _| {});
        assert_eq!(
            (observed.failure, observed.disk_full_reports),
            (None, vec![]),
            "call {nth_call}"
        );
        drop(opened);
        assert_eq!(reports.current().failure, None, "call {nth_call}");
        drop(open_with(&disk, &Reports::default(), small_segment_options()).unwrap());
        let Some(failed_operation) = disk.state().faults.failed_operation else {
            break;
        };
        coverage.record(failed_operation);
        assert_survives_crashes(
            &disk,
            Lsn(RECORD_COUNT),
            &format!("call {nth_call}, {failed_operation:?}"),
        );
    }
    coverage.assert_covers(&WRITE_PATH_OPERATIONS);
    coverage.assert_covers(&[Operation::List]);
}

/// ST-14, S9: the disk is full from the nth call on, and has space again a little later. Nothing is
/// acknowledged early or lost, and the node resumes without stopping. Only a sync that fails on a
/// full disk is an error, because it is unknown which bytes it wrote.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn st_14_a_disk_that_fills_up_at_any_call_continues_when_there_is_room() {
    let (mut coverage, mut image_count, mut was_full_at_start) = (Coverage::default(), 0, false);
    for nth_call in 1.. {
        let disk = formatted_disk();
        let failure_plan = FailurePlan {
            first_call: nth_call,
            is_persistent: true,
            kind: io::ErrorKind::StorageFull,
        };
        set_failure_plan(&disk, Some(failure_plan));
        let reports = Reports::default();
        let open_result = open_with(&disk, &reports, small_segment_options());
        let open_failed = open_result.as_ref().is_err_and(|error| {
            let is_expected_error = matches!(error, OpenError::Full { .. } | OpenError::Io { .. });
            assert!(is_expected_error, "full from call {nth_call}: {error}");
            was_full_at_start |= matches!(error, OpenError::Full { .. });
            true
        });
        let mut is_fault_cleared = false;
        if let Ok(mut opened) = open_result {
            write_records(&mut opened, &reports, |lsn, observed| {
                if observed.durable() < Lsn(lsn) && observed.failure.is_none() && !is_fault_cleared
                {
                    let case = format!("full from call {nth_call}");
                    image_count += assert_survives_crashes(&disk, observed.durable(), &case);
                    let failed_operation = disk.state().faults.failed_operation;
                    set_failure_plan(&disk, None);
                    disk.state().faults.failed_operation = failed_operation;
                    is_fault_cleared = true;
                }
            });
        }
        let Some(failed_operation) = disk.state().faults.failed_operation else {
            break;
        };
        coverage.record(failed_operation);
        let observed = reports.current();
        let case = format!("full from call {nth_call}, {failed_operation:?}");
        let fatal_operations = [Operation::Sync, Operation::SyncDir, Operation::SetLen];
        if !open_failed && !fatal_operations.contains(&failed_operation) {
            assert_eq!(
                (observed.failure.clone(), observed.durable()),
                (None, Lsn(RECORD_COUNT)),
                "{case}"
            );
        }
        set_failure_plan(&disk, None);
        image_count += assert_survives_crashes(&disk, observed.durable(), &case);
    }
    coverage.assert_covers(&[
        Operation::Create,
        Operation::Rename,
        Operation::Write,
        Operation::Sync,
        Operation::Allocate,
    ]);
    println!("{:?} calls found no room, {image_count} crash images", coverage.0);
    assert!(was_full_at_start, "a start without space reports it");
}

/// S7: a log that cannot be read is not an empty one. Nothing is changed, and the start after it has
/// every record.
#[test]
fn s7_a_log_that_cannot_be_read_is_never_taken_for_an_empty_one() {
    let image = crashed_log();
    let mut coverage = Coverage::default();
    for nth_call in 1.. {
        let disk = image.copy();
        let failure_plan =
            FailurePlan { first_call: nth_call, is_persistent: false, kind: io::ErrorKind::Other };
        set_failure_plan(&disk, Some(failure_plan));
        let recovery_result = recovered_count(&disk);
        let Some(failed_operation) = disk.state().faults.failed_operation else {
            break;
        };
        if matches!(failed_operation, Operation::Read | Operation::List | Operation::Open) {
            coverage.record(failed_operation);
            match recovery_result {
                Ok(record_count) => {
                    assert_eq!(record_count, 3, "call {nth_call}, {failed_operation:?}")
                }
                Err(OpenError::Io { file, .. }) => assert!(file.starts_with(dir())),
                Err(other) => panic!("call {nth_call}, {failed_operation:?}: {other}"),
            }
        }
        set_failure_plan(&disk, None);
        assert_eq!(recovered_count(&disk).unwrap(), 3, "call {nth_call}, {failed_operation:?}");
    }
    coverage.assert_covers(&[Operation::Read, Operation::List, Operation::Open]);
    println!("{:?} failed while opening", coverage.0);
}

/// S11: while one sync is stalled, new records are accepted, counted and not acknowledged; when the
/// disk resumes, one more sync covers them all.
#[test]
fn s11_a_stalled_disk_acknowledges_nothing_and_catches_up_in_one_sync() {
    let disk = formatted_disk();
    let reports = Reports::default();
    let options = Options { segment_bytes: 1 << 20, ..test_options() };
    let mut opened = open_with(&disk, &reports, options).unwrap();
    disk.set_stalled(true);
    let syncs_before = disk.state().faults.sync_count;
    opened.wal.append(record(1, &payload(1)));
    for lsn in 2..=1000 {
        opened.wal.append(record(lsn, &payload(lsn)));
    }
    let total_bytes: usize = (1..=1000).map(|lsn| payload(lsn).len()).sum();
    assert_eq!(opened.wal.backlog(), total_bytes);
    assert_eq!(reports.current().durable(), Lsn(0));
    disk.set_stalled(false);
    reports.wait_durable(1000);
    assert_eq!(opened.wal.backlog(), 0);
    let sync_count = disk.state().faults.sync_count - syncs_before;
    assert!(sync_count <= 3, "{sync_count} syncs for the records that arrived during one");
}
