//! An application that panics halfway through a command.

use super::*;
use crate::{
    ClientId as Client, Epoch, Index, Time,
    contract::replicated_log::{Manifest, SnapshotId},
    runtime::{SnapshotKeeper, SnapshotReports, Snapshots, start_on},
    service::{Applying, Call, CallId, Chunks, Outbox, Service, SnapshotOrder},
};
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

/// Changes half of its state, and panics. Meanwhile an operator asks for a backup.
struct PanickingService {
    reports: SnapshotReports,
    is_applying: bool,
}

impl Service<Toy> for PanickingService {
    fn call(&mut self, _: Time, call: Call, out: &mut Outbox<Toy>) {
        out.requests.push(call.id);
    }

    fn event(&mut self, _: Time, _: CallId, _: &mut Outbox<Toy>) {
        self.is_applying = true;
        self.reports.request_snapshot();
        panic!("halfway through");
    }

    fn applying(&self) -> Option<Applying> {
        self.is_applying.then_some(Applying {
            index: Index(1),
            epoch: Epoch::ZERO,
            client: Client(1),
            sequence: Sequence(1),
            bytes: 1,
        })
    }

    fn keep_snapshot(&mut self, _: Time, out: &mut Outbox<Toy>) {
        let manifest = Manifest {
            id: SnapshotId(1),
            index: Index::ZERO,
            epoch: Epoch::ZERO,
            members: Default::default(),
            coming: Vec::new(),
            size: 0,
        };
        let chunks = Chunks::new([]);
        out.snapshots.push(SnapshotOrder::Keep { manifest, chunks });
    }

    fn abandon(&mut self, _: Time, _: CallId, _: &mut Outbox<Toy>) {}
}

#[derive(Default)]
struct CountingStore(AtomicU32);

impl SnapshotKeeper for CountingStore {
    fn keep(&self, _: Manifest, _: Chunks) {
        self.0.fetch_add(1, SeqCst);
    }
    fn send(&self, _: NodeId, _: Epoch, _: Manifest) {}
    fn open(&self, _: &Manifest) -> Result<Chunks, alloc::string::String> {
        Err("nothing is kept".into())
    }
    fn rests_on(&self, _: SnapshotId) {}
}

async fn assert_no_snapshot_after_partial_apply(placement: Placement) {
    let options = Options { placement, ..Options::default() };
    let parts = crate::runtime::parts::<Toy>(1, &Blocker::default(), &options);
    let (store, reports) = (Arc::new(CountingStore::default()), SnapshotReports::default());
    let service = PanickingService { reports: reports.clone(), is_applying: false };
    let snapshots = Snapshots { keeper: store.clone(), reports };
    let parts = parts.into_iter().next().expect("one node");
    let mut node =
        start_on(parts, Box::new(service), Some(snapshots), &Default::default()).expect("starts");
    assert_eq!(call(&node, "a").await, Answer::Unknown);
    let error = node.wait().await.expect_err("the state is not what it was");
    assert!(matches!(error, NodeError::Apply { .. }), "{error}");
    let error_message = error.to_string();
    assert!(error_message.contains("if that is a full or failing disk"), "{error_message}");
    assert_eq!(store.0.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn a_partly_applied_command_is_in_no_snapshot() {
    assert_no_snapshot_after_partial_apply(Placement::Apart).await;
    assert_no_snapshot_after_partial_apply(Placement::Together).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partly_applied_command_is_in_no_snapshot_on_several_threads() {
    assert_no_snapshot_after_partial_apply(Placement::Apart).await;
}
