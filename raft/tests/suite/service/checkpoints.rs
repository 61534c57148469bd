//! When the service orders a checkpoint, and when a full snapshot.

use super::*;
use consensus_core::contract::replicated_log::Manifest;
use std::{iter, time::Duration};

/// Is durable up to `lag_commands` commands before the last one.
struct LaggingMachine {
    applied: Index,
    lag_commands: u64,
}

impl StateMachine for LaggingMachine {
    fn apply(&mut self, index: Index, _: &[u8]) -> Bytes {
        self.applied = index;
        Bytes::new()
    }

    fn applied(&self) -> Index {
        self.applied
    }

    fn make_durable(&mut self) -> Option<Index> {
        Some(Index(self.applied.0.saturating_sub(self.lag_commands)))
    }

    type Snapshot = iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

impl Node<LaggingMachine> {
    /// Has opened a session at index 1. Every command fills the snapshot interval.
    fn with_lag(lag_commands: u64) -> Self {
        let limits =
            Limits { snapshot_bytes: 100, snapshot_growth_percent: 100, ..Limits::default() };
        let applied = Index::ZERO;
        let mut node = Self::with_machine(1, LaggingMachine { applied, lag_commands }, limits);
        node.call(0, Bytes::new());
        let commands = node.take_proposed();
        node.commit(commands);
        node
    }

    fn write(&mut self) -> Option<Manifest> {
        self.call(self.service.applied().0, vec![0; 100].into());
        let commands = self.take_proposed();
        self.commit(commands);
        self.take_snapshot_order()
    }

    fn take_snapshot_order(&mut self) -> Option<Manifest> {
        self.outbox.snapshots.pop().map(|order| match order {
            SnapshotOrder::Keep { manifest, .. } => manifest,
            other => panic!("{other:?}"),
        })
    }

    fn report(&mut self, report: SnapshotReport) -> Option<Manifest> {
        self.service.snapshot(Time::ZERO, report, &mut self.outbox);
        self.take_snapshot_order()
    }

    fn request_snapshot_for_follower(
        &mut self,
        checkpoint: &Manifest,
        at_second: u64,
    ) -> Option<Manifest> {
        let (to, manifest) = (NodeId(2), Box::new(checkpoint.clone()));
        let now = Time::ZERO + Duration::from_secs(at_second);
        let event = Event::SendSnapshot { to, manifest };
        self.service.event(now, event, &mut self.outbox);
        self.take_snapshot_order()
    }
}

#[test]
fn a_checkpoint_waits_until_its_commands_are_durable() {
    let mut node = Node::with_lag(2);
    assert_eq!((node.write(), node.write()), (None, None));
    let checkpoint = node.write().expect("index 2 is durable");
    assert!(checkpoint.id.is_checkpoint() && checkpoint.index == Index(2));
}

#[test]
fn a_follower_causes_one_full_snapshot_which_does_not_delay_later_checkpoints() {
    let mut node = Node::with_lag(0);
    let checkpoint = node.write().expect("one is due");
    assert_eq!(node.report(SnapshotReport::Kept(checkpoint.clone())), None);
    let mut full_snapshot =
        node.request_snapshot_for_follower(&checkpoint, 0).expect("it is ordered");
    assert!(full_snapshot.completes(&checkpoint));
    assert_eq!(node.request_snapshot_for_follower(&checkpoint, 1), None);
    full_snapshot.size = 1 << 40;
    assert_eq!(node.report(SnapshotReport::Kept(full_snapshot)), None);
    assert_eq!(node.request_snapshot_for_follower(&checkpoint, 2), None);
    assert!(node.write().is_some_and(|next| next.id.is_checkpoint()));
}

#[test]
fn a_full_snapshot_that_failed_is_repeated_only_after_a_pause() {
    let mut node = Node::with_lag(0);
    let checkpoint = node.write().expect("one is due");
    node.report(SnapshotReport::Kept(checkpoint.clone()));
    let full_snapshot = node.request_snapshot_for_follower(&checkpoint, 0).expect("it is ordered");
    assert_eq!(node.report(SnapshotReport::NotKept(full_snapshot.id)), None);
    assert_eq!(node.request_snapshot_for_follower(&checkpoint, 1), None);
    assert_eq!(node.request_snapshot_for_follower(&checkpoint, 60), Some(full_snapshot));
}

/// Regression test: the leader waited for a commit, which needed the follower.
#[test]
fn a_restarted_node_serves_a_follower_while_its_state_is_ahead_of_the_commit_index() {
    let mut node_before_restart = Node::with_lag(0);
    node_before_restart.call(1, vec![0; 100].into());
    let commands = node_before_restart.take_proposed();
    node_before_restart.commit(commands);
    let Some(SnapshotOrder::Keep { manifest, chunks }) = node_before_restart.outbox.snapshots.pop()
    else {
        panic!("a checkpoint is due");
    };
    let (applied, lag_commands) = (Index(9), 0);
    let mut node =
        Node::with_machine(1, LaggingMachine { applied, lag_commands }, Limits::default());
    let checkpoint = manifest.clone();
    node.report(SnapshotReport::Opened { manifest, chunks });
    let full_snapshot = node.request_snapshot_for_follower(&checkpoint, 0).expect("it is ordered");
    assert!(full_snapshot.completes(&checkpoint));
    assert!(!full_snapshot.id.is_self_contained(), "it must not become a backup");
}
