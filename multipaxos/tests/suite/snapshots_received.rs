//! Snapshots that arrive faster than the service restores them.

use crate::cluster::members;
use consensus_core::{
    Epoch, Index, NodeId, Time,
    contract::replicated_log::{Event, Manifest, Request, SnapshotId},
    runtime::{self, Options, Placement, SnapshotKeeper, SnapshotReports, Snapshots},
    service::{Call, Chunks, Outbox, Service, SnapshotOrder, SnapshotReport},
};
use multipaxos::MultiPaxos;
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// The snapshots that are kept, and those that the service has restored.
#[derive(Clone, Default)]
struct SnapshotRecorder(Arc<Mutex<(Vec<SnapshotId>, Vec<SnapshotId>)>>);

impl SnapshotRecorder {
    fn lock(&self) -> MutexGuard<'_, (Vec<SnapshotId>, Vec<SnapshotId>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Deletes a snapshot as soon as it may.
impl SnapshotKeeper for SnapshotRecorder {
    fn keep(&self, _: Manifest, _: Chunks) {}
    fn send(&self, _: NodeId, _: Epoch, _: Manifest) {}
    fn open(&self, manifest: &Manifest) -> Result<Chunks, String> {
        let is_kept = self.lock().0.contains(&manifest.id);
        let chunks = is_kept.then(|| Chunks::new([]));
        chunks.ok_or_else(|| format!("snapshot {} is gone", manifest.id.0))
    }
    fn rests_on(&self, id: SnapshotId) {
        self.lock().0.retain(|stored_id| *stored_id >= id);
    }
}

/// A state machine that only restores snapshots.
impl Service<MultiPaxos> for SnapshotRecorder {
    fn call(&mut self, _: Time, _: Call, _: &mut Outbox<MultiPaxos>) {}

    fn event(&mut self, _: Time, event: Event, out: &mut Outbox<MultiPaxos>) {
        if let Event::Restore(manifest) = event {
            let manifest = *manifest;
            out.snapshots.push(SnapshotOrder::Open { manifest });
        }
    }

    fn snapshot(&mut self, _: Time, report: SnapshotReport, out: &mut Outbox<MultiPaxos>) {
        match report {
            SnapshotReport::Received { from, manifest } => {
                let manifest = Box::new(manifest);
                out.requests.push(Request::SnapshotReceived { from, manifest });
            }
            SnapshotReport::Opened { manifest, .. } => self.lock().1.push(manifest.id),
            _ => {}
        }
    }
}

async fn assert_both_snapshots_are_restored(placement: Placement) {
    let options = Options { placement, status_every: Duration::ZERO, ..Options::default() };
    let protocol_options =
        multipaxos::Options { elections: false, ..multipaxos::Options::default() };
    let node_parts = runtime::parts::<MultiPaxos>(3, &protocol_options, &options);
    let node_parts = node_parts.into_iter().next().expect("three nodes");
    let (recorder, reports) = (SnapshotRecorder::default(), SnapshotReports::default());
    let both_ids = [SnapshotId(1), SnapshotId(2)];
    recorder.lock().0.extend(both_ids);
    for id in both_ids {
        let manifest = Manifest {
            id,
            index: Index(id.0 as u64 * 10),
            epoch: Epoch::ZERO,
            members: members(&[1, 2, 3]),
            coming: Vec::new(),
            size: 0,
        };
        let from = NodeId(2);
        reports.tell(SnapshotReport::Received { from, manifest });
    }
    let snapshots = Snapshots { keeper: Arc::new(recorder.clone()), reports };
    let node = runtime::start_on(
        node_parts,
        Box::new(recorder.clone()),
        Some(snapshots),
        &Default::default(),
    );
    let node = node.expect("it starts");
    let deadline = Instant::now() + Duration::from_secs(60);
    while recorder.lock().0.len() > 1 || recorder.lock().1.len() < 2 {
        assert!(Instant::now() < deadline, "{:?}", recorder.lock());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(*recorder.lock(), (vec![both_ids[1]], both_ids.to_vec()));
    node.shutdown().await.expect("it has not failed");
}

#[tokio::test]
async fn an_older_snapshot_stays_until_it_is_restored() {
    assert_both_snapshots_are_restored(Placement::Together).await;
    assert_both_snapshots_are_restored(Placement::Apart).await;
}
