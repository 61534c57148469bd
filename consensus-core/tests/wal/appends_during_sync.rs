//! A log that receives more records during every sync.

use crate::{
    faults::set_faults,
    simulated::{dir, formatted_disk, payload},
    support::{IDENTITY, ObservedReports, Reports, batch, record, test_options},
};
use consensus_core::{
    GroupId, Lsn,
    storage::{
        Completion, Disk, DiskFailure,
        wal::{Options, Wal},
    },
};
use std::sync::{Arc, Mutex};

const BULK_GROUP: GroupId = GroupId(1);
const QUIET_GROUP: GroupId = GroupId(2);

/// Notes in which order records become durable.
#[derive(Clone, Default)]
struct OrderRecorder(Reports, Arc<Mutex<Vec<(GroupId, Lsn)>>>);

impl Completion for OrderRecorder {
    fn durable(&self, group: GroupId, lsn: Lsn) {
        self.1.lock().unwrap().push((group, lsn));
        self.0.durable(group, lsn);
    }
    fn failed(&self, failure: DiskFailure) {
        self.0.failed(failure);
    }
    fn full(&self, is_full: bool) {
        self.0.full(is_full);
    }
}

/// A leader whose own record waits too long steps down.
#[test]
#[ignore = "long tier: too slow without optimization"]
fn a_record_does_not_wait_for_the_bulk_writes_of_another_group() {
    let disk = formatted_disk();
    let recorder = OrderRecorder::default();
    let options = Options { segment_bytes: 32 << 20, ..test_options() };
    let open_result =
        Wal::open_on(Arc::new(disk.clone()), dir(), IDENTITY, options, recorder.clone());
    let mut wal = open_result.unwrap().wal;
    let wait_durable = |group, lsn| {
        let is_durable =
            |observed: &ObservedReports| observed.durable.get(&group) >= Some(&Lsn(lsn));
        recorder.0.wait_until("durable", is_durable);
    };
    wal.append(batch(BULK_GROUP, 1, &[b"known"]));
    wal.append(batch(QUIET_GROUP, 1, &[b"known"]));
    wait_durable(BULK_GROUP, 1);
    wait_durable(QUIET_GROUP, 1);

    disk.set_stalled(true);
    wal.append(batch(BULK_GROUP, 2, &[b"on its way"]));
    let large_record = vec![7; 1 << 20];
    for lsn in 3..=14 {
        wal.append(batch(BULK_GROUP, lsn, &[&large_record]));
    }
    wal.append(batch(QUIET_GROUP, 2, &[b"short"]));
    disk.set_stalled(false);
    wait_durable(BULK_GROUP, 14);
    wait_durable(QUIET_GROUP, 2);
    let durable_order = recorder.1.lock().unwrap();
    let position_of = |report| durable_order.iter().position(|observed| *observed == report);
    assert!(
        position_of((QUIET_GROUP, Lsn(2))) < position_of((BULK_GROUP, Lsn(14))),
        "{durable_order:?}"
    );
}

/// Appends the next record whenever one is on disk.
#[derive(Clone, Default)]
struct ContinuousAppender(Reports, Arc<Mutex<Option<Wal>>>);

impl Completion for ContinuousAppender {
    fn durable(&self, group: GroupId, lsn: Lsn) {
        if let Some(wal) = &mut *self.1.lock().unwrap() {
            wal.append(record(lsn.0 + 1, &payload(0)));
        }
        self.0.durable(group, lsn);
    }
    fn failed(&self, failure: DiskFailure) {
        self.0.failed(failure);
    }
    fn full(&self, is_full: bool) {
        self.0.full(is_full);
    }
}

/// Otherwise the node would reject writes for as long as the load lasts.
#[test]
fn a_busy_log_notices_that_its_disk_has_room_again() {
    let disk = formatted_disk();
    let appender = ContinuousAppender::default();
    let file_system = Arc::new(disk.clone());
    let opened =
        Wal::open_on(file_system, dir(), IDENTITY, test_options(), appender.clone()).unwrap();
    set_faults(&disk, |faults| faults.files_cannot_grow = true);
    let mut wal = appender.1.lock().unwrap();
    wal.insert(opened.wal).append(record(1, &payload(0)));
    drop(wal);
    let observed = appender.0.wait_until("full", |observed| !observed.disk_full_reports.is_empty());
    set_faults(&disk, |_| {});
    // These syncs take far longer than the log's retry interval.
    let target_lsn = Lsn(observed.durable().0 + 200_000);
    let observed = appender.0.wait_until("done", |observed| {
        observed.disk_full_reports.len() == 2 || observed.durable() >= target_lsn
    });
    let wal = appender.1.lock().unwrap().take();
    drop(wal);
    assert_eq!(observed.disk_full_reports, [true, false]);
}
