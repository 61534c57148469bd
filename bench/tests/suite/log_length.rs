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

const SECTOR: usize = 512;
/// Sectors of a segment.
const SECTORS: usize = 64;
/// Above this number of segments, the disk requests a reclaim.
const LIMIT: usize = 4;

#[derive(Default)]
struct Segment {
    first: Lsn,
    last: Lsn,
    sectors: usize,
}

/// The segments of one group, oldest first, and how many there have been.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<(VecDeque<Segment>, usize)>>);

impl Log {
    fn lock(&self) -> MutexGuard<'_, (VecDeque<Segment>, usize)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Segments<C> {
    log: Log,
    completion: C,
}

impl<C: Completion> Disk for Segments<C> {
    fn append(&mut self, append: Append) {
        if append.count() == 0 {
            return;
        }
        let mut log = self.log.lock();
        if log.0.back().is_none_or(|newest| newest.sectors >= SECTORS) {
            log.0.push_back(Segment {
                first: append.first,
                ..Segment::default()
            });
            log.1 += 1;
        }
        if let Some(newest) = log.0.back_mut() {
            newest.last = append.last();
            newest.sectors += append.bytes.len().div_ceil(SECTOR).max(1);
        }
        drop(log);
        self.completion.durable(append.group, append.last());
    }

    fn release(&mut self, _: GroupId, before: Lsn) {
        let mut log = self.log.lock();
        while log.0.len() > 1 && log.0.front().is_some_and(|oldest| oldest.last < before) {
            log.0.pop_front();
        }
    }

    fn backlog(&self) -> usize {
        0
    }

    fn reclaim(&self, _: GroupId) -> Option<Lsn> {
        let segments = &self.log.lock().0;
        (segments.len() > LIMIT).then(|| segments[segments.len() - LIMIT / 2].first)
    }

    fn length(&self) -> Option<u64> {
        Some((self.log.lock().0.len() * SECTORS * SECTOR) as u64)
    }
}

/// Stores snapshots immediately, and counts them.
struct CountingStore {
    reports: SnapshotReports,
    saved: Mutex<usize>,
    /// The size that is reported for each snapshot.
    size: u64,
}

impl SnapshotKeeper for CountingStore {
    fn keep(&self, manifest: Manifest, chunks: Chunks) {
        chunks.for_each(drop);
        *self.saved.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        let size = self.size;
        let saved = Manifest { size, ..manifest };
        self.reports.tell(SnapshotReport::Kept(saved));
    }
    fn send(&self, _: NodeId, _: Epoch, _: Manifest) {}
    fn open(&self, _: &Manifest) -> Result<Chunks, String> {
        Err("nothing is restored".into())
    }
    fn rests_on(&self, _: SnapshotId) {}
}

/// The final state of a node's log.
#[derive(Debug)]
struct Outcome {
    /// The most segments at a time.
    max_segments: usize,
    /// All that were written.
    written: usize,
    snapshots: usize,
}

/// Runs a single-node group for `minutes`. Its only client writes `writes_per_second` short values per
/// second, one at a time.
async fn run_for<A>(
    minutes: u64,
    writes_per_second: u32,
    state: u64,
    snapshot_bytes: usize,
) -> Outcome
where
    A: Runnable + Algorithm<Request = Request, Event = Event>,
    A::Options: Default,
{
    let parts = runtime::parts::<A>(1, &A::Options::default(), &Options::default());
    let mut parts = parts.into_iter().next().expect("one node");
    let log = Log::default();
    parts.disk = Box::new(Segments {
        log: log.clone(),
        completion: parts.reports.completion(),
    });
    let limits = Limits {
        snapshot_bytes,
        ..Limits::default()
    };
    let service = LogService::new(parts.node, KeyValue::default(), limits);
    let keeper = Arc::new(CountingStore {
        reports: SnapshotReports::default(),
        saved: Mutex::default(),
        size: state,
    });
    let snapshots = Snapshots {
        reports: keeper.reports.clone(),
        keeper: keeper.clone(),
    };
    let node = runtime::start_on(
        parts,
        Box::new(service),
        Some(snapshots),
        &Default::default(),
    )
    .expect("it starts");
    let (mut max_length, mut sequence) = (0, 0);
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
        max_length = max_length.max(log.lock().0.len());
    }
    assert!(sequence + 100 > minutes * 60 * u64::from(writes_per_second));
    node.shutdown().await.expect("it stops in order");
    let snapshots = *keeper.saved.lock().unwrap_or_else(PoisonError::into_inner);
    Outcome {
        max_segments: max_length,
        written: log.lock().1,
        snapshots,
    }
}

/// An idle leader writes a record now and then, to notice a disk that hangs.
#[tokio::test(start_paused = true)]
async fn an_idle_leader_does_not_fill_its_disk() {
    let idle = run_for::<Raft>(60, 0, 1 << 10, 1 << 30).await;
    assert!(
        idle.written > 40 && idle.max_segments <= LIMIT + 2,
        "{idle:?}"
    );
    assert!(idle.snapshots <= 2, "nothing is new: {idle:?}");
}

#[tokio::test(start_paused = true)]
async fn short_commands_do_not_fill_the_disk_before_the_next_snapshot() {
    let raft = run_for::<Raft>(20, 10, 1 << 10, 1 << 30).await;
    let multipaxos = run_for::<MultiPaxos>(20, 10, 1 << 10, 1 << 30).await;
    for stats in [raft, multipaxos] {
        assert!(
            stats.written > 100 && stats.max_segments <= LIMIT + 4,
            "{stats:?}"
        );
    }
}

/// Otherwise the whole state would be rewritten every few segments.
#[tokio::test(start_paused = true)]
async fn a_state_larger_than_the_log_is_not_written_to_shorten_it() {
    let large = (20 * SECTORS * SECTOR) as u64;
    let stats = run_for::<Raft>(20, 10, large, 1 << 30).await;
    assert!((15..30).contains(&stats.max_segments), "{stats:?}");
    assert!(stats.snapshots <= stats.written / 15, "{stats:?}");
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_taken_where_none_is_wanted() {
    let stats = run_for::<Raft>(20, 10, 1 << 10, 0).await;
    assert_eq!(stats.snapshots, 0, "{stats:?}");
}
