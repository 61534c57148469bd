//! The log length of a node that writes little: a disk frees space only in whole segments, and each
//! record takes a sector however short it is.

use bytes::Bytes;
use consensus_core::{
    Algorithm, ClientId, Epoch, GroupId, Lsn, NodeId, Sequence,
    contract::replicated_log::{Event, Manifest, Request, SnapshotId},
    kv,
    runtime::{self, Options, Runnable, SnapshotKeeper, SnapshotReports, Snapshots},
    service::{
        Answer, Chunks, SnapshotReport,
        key_value::KeyValue,
        replicated_log::{Limits, LogService},
    },
    storage::{Append, Completion, Disk},
};
use multipaxos::MultiPaxos;
use raft::Raft;
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

const SECTOR_BYTES: usize = 512;
/// Sectors of a segment.
const SECTORS_PER_SEGMENT: usize = 64;
/// Above this number of segments, the disk requests a reclaim.
const RECLAIM_THRESHOLD_SEGMENTS: usize = 4;

#[derive(Default)]
struct Segment {
    first_lsn: Lsn,
    last_lsn: Lsn,
    sector_count: usize,
}

/// The segments of one group, oldest first, and how many there have been.
#[derive(Clone, Default)]
struct SegmentList(Arc<Mutex<(VecDeque<Segment>, usize)>>);

impl SegmentList {
    fn lock(&self) -> MutexGuard<'_, (VecDeque<Segment>, usize)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct SegmentedDisk<C> {
    log: SegmentList,
    completion: C,
}

impl<C: Completion> Disk for SegmentedDisk<C> {
    fn append(&mut self, append: Append) {
        if append.count() == 0 {
            return;
        }
        let mut log = self.log.lock();
        if log.0.back().is_none_or(|newest| newest.sector_count >= SECTORS_PER_SEGMENT) {
            log.0.push_back(Segment { first_lsn: append.first, ..Segment::default() });
            log.1 += 1;
        }
        if let Some(newest) = log.0.back_mut() {
            newest.last_lsn = append.last();
            newest.sector_count += append.bytes.len().div_ceil(SECTOR_BYTES).max(1);
        }
        drop(log);
        self.completion.durable(append.group, append.last());
    }

    fn release(&mut self, _: GroupId, before: Lsn) {
        let mut log = self.log.lock();
        while log.0.len() > 1 && log.0.front().is_some_and(|oldest| oldest.last_lsn < before) {
            log.0.pop_front();
        }
    }

    fn backlog(&self) -> usize {
        0
    }

    fn reclaim(&self, _: GroupId) -> Option<Lsn> {
        let segments = &self.log.lock().0;
        (segments.len() > RECLAIM_THRESHOLD_SEGMENTS)
            .then(|| segments[segments.len() - RECLAIM_THRESHOLD_SEGMENTS / 2].first_lsn)
    }

    fn length(&self) -> Option<u64> {
        Some((self.log.lock().0.len() * SECTORS_PER_SEGMENT * SECTOR_BYTES) as u64)
    }
}

/// Stores snapshots immediately, and counts them.
struct CountingStore {
    reports: SnapshotReports,
    saved_count: Mutex<usize>,
    /// The size that is reported for each snapshot.
    snapshot_size: u64,
}

impl SnapshotKeeper for CountingStore {
    fn keep(&self, manifest: Manifest, chunks: Chunks) {
        chunks.for_each(drop);
        *self.saved_count.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        let size = self.snapshot_size;
        let saved_manifest = Manifest { size, ..manifest };
        self.reports.tell(SnapshotReport::Kept(saved_manifest));
    }
    fn send(&self, _: NodeId, _: Epoch, _: Manifest) {}
    fn open(&self, _: &Manifest) -> Result<Chunks, String> {
        Err("nothing is restored".into())
    }
    fn rests_on(&self, _: SnapshotId) {}
}

/// The final state of a node's log.
#[derive(Debug)]
struct LogStats {
    /// The peak number of segments.
    max_segments: usize,
    /// The total number of segments written.
    segments_written: usize,
    snapshot_count: usize,
}

/// Runs a single-node group for `minutes`. Its only client writes `writes_per_second` short values per
/// second, one at a time.
async fn run_for<A>(
    minutes: u64,
    writes_per_second: u32,
    state_bytes: u64,
    snapshot_threshold_bytes: usize,
) -> LogStats
where
    A: Runnable + Algorithm<Request = Request, Event = Event>,
    A::Options: Default,
{
    let parts = runtime::parts::<A>(1, &A::Options::default(), &Options::default());
    let mut parts = parts.into_iter().next().expect("one node");
    let log = SegmentList::default();
    parts.disk =
        Box::new(SegmentedDisk { log: log.clone(), completion: parts.reports.completion() });
    let limits = Limits { snapshot_bytes: snapshot_threshold_bytes, ..Limits::default() };
    let service = LogService::new(parts.node, KeyValue::default(), limits);
    let snapshot_store = Arc::new(CountingStore {
        reports: SnapshotReports::default(),
        saved_count: Mutex::default(),
        snapshot_size: state_bytes,
    });
    let snapshots =
        Snapshots { reports: snapshot_store.reports.clone(), keeper: snapshot_store.clone() };
    let node = runtime::start_on(parts, Box::new(service), Some(snapshots), &Default::default())
        .expect("it starts");
    let (mut max_segments, mut sequence) = (0, 0);
    for _ in 0..minutes * 60 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        for _ in 0..writes_per_second {
            let body = match sequence {
                0 => Bytes::new(),
                _ => kv::put(b"key", b"value"),
            };
            let response = node.handle().call(ClientId(1), Sequence(sequence), body);
            if matches!(response.await, Answer::Done(_)) {
                sequence += 1;
            }
        }
        max_segments = max_segments.max(log.lock().0.len());
    }
    assert!(sequence + 100 > minutes * 60 * u64::from(writes_per_second));
    node.shutdown().await.expect("it stops in order");
    let snapshot_count = *snapshot_store.saved_count.lock().unwrap_or_else(PoisonError::into_inner);
    LogStats { max_segments, segments_written: log.lock().1, snapshot_count }
}

/// An idle leader writes a record now and then, to notice a disk that hangs.
#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn an_idle_leader_does_not_fill_its_disk() {
    let stats = run_for::<Raft>(60, 0, 1 << 10, 1 << 30).await;
    assert!(
        stats.segments_written > 40 && stats.max_segments <= RECLAIM_THRESHOLD_SEGMENTS + 2,
        "{stats:?}"
    );
    assert!(stats.snapshot_count <= 2, "nothing is new: {stats:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn short_commands_do_not_fill_the_disk_before_the_next_snapshot() {
    let raft_stats = run_for::<Raft>(20, 10, 1 << 10, 1 << 30).await;
    let multipaxos_stats = run_for::<MultiPaxos>(20, 10, 1 << 10, 1 << 30).await;
    for stats in [raft_stats, multipaxos_stats] {
        assert!(
            stats.segments_written > 100 && stats.max_segments <= RECLAIM_THRESHOLD_SEGMENTS + 4,
            "{stats:?}"
        );
    }
}

/// Otherwise the whole state would be rewritten every few segments.
#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn a_state_larger_than_the_log_is_not_snapshotted_to_reclaim_space() {
    let large_state_bytes = (20 * SECTORS_PER_SEGMENT * SECTOR_BYTES) as u64;
    let stats = run_for::<Raft>(20, 10, large_state_bytes, 1 << 30).await;
    assert!((15..30).contains(&stats.max_segments), "{stats:?}");
    assert!(stats.snapshot_count <= stats.segments_written / 15, "{stats:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier: too slow without optimization"]
async fn no_snapshot_is_taken_when_snapshots_are_disabled() {
    let stats = run_for::<Raft>(20, 10, 1 << 10, 0).await;
    assert_eq!(stats.snapshot_count, 0, "{stats:?}");
}
