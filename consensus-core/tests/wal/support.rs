//! Test helpers: disk reports that can be awaited, and a temporary directory.

use consensus_core::{
    ClusterId, GroupId, Lsn, NodeId,
    storage::{
        Append, Completion, Disk, DiskFailure, Recovered,
        wal::{Identity, Options, Wal},
    },
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Condvar, Mutex},
    thread,
    time::{Duration, Instant},
};

pub(crate) const GROUP: GroupId = GroupId(0);
pub(crate) const IDENTITY: Identity = Identity { cluster: ClusterId(0xc1), node: NodeId(3) };

/// The reports of a disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObservedReports {
    pub(crate) durable: BTreeMap<GroupId, Lsn>,
    pub(crate) failure: Option<DiskFailure>,
    pub(crate) disk_full_reports: Vec<bool>,
    pub(crate) undeleted_files: Vec<String>,
}

impl ObservedReports {
    pub(crate) fn durable(&self) -> Lsn {
        self.durable.get(&GROUP).copied().unwrap_or_default()
    }
}

#[derive(Clone, Default)]
pub(crate) struct Reports(Arc<(Mutex<ObservedReports>, Condvar)>);

impl Reports {
    fn record(&self, update_reports: impl FnOnce(&mut ObservedReports)) {
        update_reports(&mut self.0.0.lock().expect("no panic under the lock"));
        self.0.1.notify_all();
    }

    /// Waits until `is_done`. The one-minute timeout only guards against a hang.
    pub(crate) fn wait_until(
        &self,
        description: &str,
        is_done: impl Fn(&ObservedReports) -> bool,
    ) -> ObservedReports {
        let observed = self.0.0.lock().expect("no panic under the lock");
        let timeout = Duration::from_secs(60);
        let wait_result =
            self.0.1.wait_timeout_while(observed, timeout, |observed| !is_done(observed));
        let (observed, timeout_result) = wait_result.expect("no panic under the lock");
        assert!(!timeout_result.timed_out(), "never {description}: {observed:?}");
        observed.clone()
    }

    pub(crate) fn wait_durable(&self, lsn: u64) {
        self.wait_until(&format!("durable up to {lsn}"), |observed| observed.durable() >= Lsn(lsn));
    }

    pub(crate) fn current(&self) -> ObservedReports {
        self.0.0.lock().expect("no panic under the lock").clone()
    }
}

impl Completion for Reports {
    fn durable(&self, group: GroupId, lsn: Lsn) {
        self.record(|observed| {
            let previous_lsn = observed.durable.insert(group, lsn);
            assert!(previous_lsn < Some(lsn), "a watermark went back");
        });
    }

    fn failed(&self, failure: DiskFailure) {
        self.record(|observed| observed.failure = Some(failure));
    }

    fn full(&self, is_full: bool) {
        self.record(|observed| observed.disk_full_reports.push(is_full));
    }

    fn undeleted(&self, file: &str, _: &str) {
        self.record(|observed| observed.undeleted_files.push(file.to_owned()));
    }
}

/// Polls for a condition that the log does not report.
pub(crate) fn eventually(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "never {description}");
        thread::sleep(Duration::from_millis(1));
    }
}

/// A forced batch of one record.
pub(crate) fn record(lsn: u64, bytes: &[u8]) -> Append {
    batch(GROUP, lsn, &[bytes])
}

pub(crate) fn batch(group: GroupId, first_lsn: u64, records: &[&[u8]]) -> Append {
    let mut append = Append::new(group, Lsn(first_lsn));
    for bytes in records {
        append.push(|out| out.extend_from_slice(bytes));
    }
    append.forced = true;
    append
}

/// Appends one forced record and waits for it: a group of its own.
pub(crate) fn append_and_wait(wal: &mut Wal, reports: &Reports, lsn: u64, bytes: &[u8]) {
    wal.append(record(lsn, bytes));
    reports.wait_durable(lsn);
}

pub(crate) fn contents(records: &[Recovered]) -> Vec<(u64, Vec<u8>)> {
    records.iter().map(|record| (record.lsn.0, record.bytes.to_vec())).collect()
}

/// Small segments. Seals are only written at the end.
pub(crate) fn test_options() -> Options {
    Options { segment_bytes: 8 << 10, seal_after: Duration::from_secs(3600), ..Options::default() }
}
