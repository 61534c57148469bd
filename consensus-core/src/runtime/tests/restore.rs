//! A state that is restored from a snapshot, which may take long.

use super::*;
use crate::{
    Epoch, Index, Time,
    contract::replicated_log::{Manifest, SnapshotId},
    runtime::{SnapshotKeeper, SnapshotReports, Snapshots, start_on},
    service::{Call, CallId, Chunks, Group, Outbox, Service, SnapshotOrder},
};
use alloc::string::String;
use std::sync::OnceLock;
use tokio::sync::watch;

/// Learns its membership and its snapshot in one batch, like a starting node.
struct RestoringService;

impl Service<Toy> for RestoringService {
    fn call(&mut self, _: Time, call: Call, out: &mut Outbox<Toy>) {
        out.requests.push(call.id);
    }

    fn event(&mut self, _: Time, _: CallId, out: &mut Outbox<Toy>) {
        out.group = Some(Box::default());
        let manifest = Manifest {
            id: SnapshotId(1),
            index: Index(1),
            epoch: Epoch::ZERO,
            members: Default::default(),
            coming: Vec::new(),
            size: 0,
        };
        out.snapshots.push(SnapshotOrder::Open { manifest });
    }

    fn abandon(&mut self, _: Time, _: CallId, _: &mut Outbox<Toy>) {}
}

/// Reports whether the transport knew the group when the snapshot was opened.
#[derive(Default)]
struct ObservingStore(OnceLock<watch::Receiver<Option<Arc<Group>>>>);

impl SnapshotKeeper for ObservingStore {
    fn keep(&self, _: Manifest, _: Chunks) {}
    fn send(&self, _: NodeId, _: Epoch, _: Manifest) {}
    fn open(&self, _: &Manifest) -> Result<Chunks, String> {
        let membership_rx = self.0.get().expect("the node runs");
        Err(format!("known: {}", membership_rx.borrow().is_some()))
    }
    fn rests_on(&self, _: SnapshotId) {}
}

/// Until then the transport treats its peers as the initial members, and they drop its messages.
#[tokio::test(start_paused = true)]
async fn the_network_knows_the_members_before_a_state_is_restored() {
    let options = Options::default();
    let parts = crate::runtime::parts::<Toy>(1, &Blocker::default(), &options);
    let store = Arc::new(ObservingStore::default());
    let snapshots = Snapshots { keeper: store.clone(), reports: SnapshotReports::default() };
    let parts = parts.into_iter().next().expect("one node");
    let mut node =
        start_on(parts, Box::new(RestoringService), Some(snapshots), &Default::default())
            .expect("starts");
    assert!(store.0.set(node.group()).is_ok());
    assert_eq!(call(&node, "a").await, Answer::Unknown);
    let error = node.wait().await.expect_err("nothing is restored");
    assert!(error.to_string().contains("known: true"), "{error}");
}
