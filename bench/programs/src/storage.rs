//! Durable appends: the write-ahead log, compared with the bare disk under it and with no disk at all.
//!
//! One iteration appends B records of 256 bytes in one batch, as a driver does after a step, and
//! waits until all are durable. `raw` writes the same bytes to a growing file with one write and
//! one `fdatasync`, the best that the disk can do without preallocation. `group` waits only for the
//! previous batch, so that one is always in flight; its time is the inverse of a rate, not a
//! client's latency.
#![allow(missing_docs, clippy::unwrap_used)]

use consensus_core::{
    ClusterId, GroupId, Lsn, NodeId,
    storage::{
        Append, Completion, Disk, DiskFailure, MemoryDisk,
        wal::{Identity, Options, Wal, format},
    },
};
use criterion::{Criterion, SamplingMode, Throughput, criterion_group};
use std::{
    fs::{File, remove_dir_all},
    io::Write,
    path::PathBuf,
    sync::mpsc::{Receiver, Sender, channel},
    time::Duration,
};

const PAYLOAD: [u8; 256] = [0x5a; 256];
const IDENTITY: Identity = Identity { cluster: ClusterId(1), node: NodeId(1) };

struct DurableSender(Sender<Lsn>);

impl Completion for DurableSender {
    fn durable(&self, _: GroupId, lsn: Lsn) {
        // The benchmark may have ended already.
        let _ = self.0.send(lsn);
    }
    fn failed(&self, failure: DiskFailure) {
        panic!("{failure}");
    }
    fn full(&self, is_full: bool) {
        assert!(!is_full, "the disk is full");
    }
}

/// A new directory on the disk that holds the build.
fn temporary_path(name: &str) -> PathBuf {
    let path = crate::settings::temporary_directory()
        .join("bench-storage")
        .join(format!("{name}-{}", std::process::id()));
    let _ = remove_dir_all(&path);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    path
}

/// A disk, and the progress of its writes.
struct Log<D> {
    disk: D,
    durable_lsns: Receiver<Lsn>,
    next_lsn: u64,
    durable_lsn: u64,
    released_lsn: u64,
}

impl<D: Disk> Log<D> {
    fn new(disk: D, durable_lsns: Receiver<Lsn>) -> Self {
        Self { disk, durable_lsns, next_lsn: 1, durable_lsn: 0, released_lsn: 1 }
    }

    /// Appends `batch_records` records and waits until at most `backlog_records` records are not durable.
    fn append_and_wait(&mut self, batch_records: u64, backlog_records: u64) {
        let mut append = Append::in_buffer(GroupId(0), Lsn(self.next_lsn), self.disk.buffer());
        for _ in 0..batch_records {
            append.push(|out| out.extend_from_slice(&PAYLOAD));
        }
        append.forced = true;
        self.disk.append(append);
        self.next_lsn += batch_records;
        while self.durable_lsn + backlog_records < self.next_lsn - 1 {
            self.durable_lsn = self.durable_lsns.recv().unwrap().0;
        }
        // Release old records, as a node does after a snapshot, to bound disk usage.
        if self.next_lsn - self.released_lsn > 500_000 {
            self.released_lsn = self.next_lsn;
            self.disk.release(GroupId(0), Lsn(self.next_lsn - 1));
        }
    }
}

fn appends(c: &mut Criterion) {
    let mut group = c.benchmark_group("append");
    group
        .sampling_mode(SamplingMode::Flat)
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(2));
    for batch_records in [1, 16, 256, 4096] {
        group.throughput(Throughput::ElementsAndBytes {
            elements: batch_records,
            bytes: batch_records * PAYLOAD.len() as u64,
        });
        // Criterion calls the closure once per sample. Set up the log only once, or its first write
        // would dominate the measurement.
        if batch_records < 4096 {
            let (sender, durable_lsns) = channel();
            let mut log = Log::new(MemoryDisk::new(DurableSender(sender)), durable_lsns);
            group.bench_function(format!("memory/batch{batch_records}"), |b| {
                b.iter(|| log.append_and_wait(batch_records, 0));
            });
        }
        let path = temporary_path("raw");
        let mut file = File::create(&path).unwrap();
        let bytes = PAYLOAD.repeat(batch_records as usize);
        group.bench_function(format!("raw/batch{batch_records}"), |b| {
            b.iter(|| {
                file.write_all(&bytes).unwrap();
                file.sync_data().unwrap();
            });
        });
        drop(file);
        std::fs::remove_file(path).unwrap();
        for (name, backlog_records) in [("wal", 0), ("group", batch_records)] {
            let path = temporary_path(name);
            format(&path, IDENTITY).unwrap();
            let (sender, durable_lsns) = channel();
            let opened_wal =
                Wal::open(&path, IDENTITY, Options::default(), DurableSender(sender)).unwrap();
            let mut log = Log::new(opened_wal.wal, durable_lsns);
            log.append_and_wait(batch_records, backlog_records);
            group.bench_function(format!("{name}/batch{batch_records}"), |b| {
                b.iter(|| log.append_and_wait(batch_records, backlog_records));
            });
            drop(log);
            remove_dir_all(path).unwrap();
        }
    }
    group.finish();
}

criterion_group!(benches, appends);
