//! When the service orders a checkpoint, and when a full snapshot.

use super::*;
use consensus_core::contract::replicated_log::Manifest;
use std::{iter, time::Duration};

/// Is durable up to `lag` commands before the last one.
struct Lagging {
    applied: Index,
    lag: u64,
}

impl StateMachine for Lagging {
    fn apply(&mut self, index: Index, _: &[u8]) -> Bytes {
        self.applied = index;
        Bytes::new()
    }

    fn applied(&self) -> Index {
        self.applied
    }

    fn make_durable(&mut self) -> Option<Index> {
        Some(Index(self.applied.0.saturating_sub(self.lag)))
    }

    type Snapshot = iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

impl Node<Lagging> {
    /// Has opened a session at index 1. Every command fills the snapshot interval.
    fn lagging(lag: u64) -> Self {
        let limits = Limits {
            snapshot_bytes: 100,
            snapshot_growth_percent: 100,
            ..Limits::default()
        };
        let applied = Index::ZERO;
        let mut node = Self::with_machine(1, Lagging { applied, lag }, limits);
        node.call(0, Bytes::new());
        let proposed = node.proposed();
        node.committed(proposed);
        node
    }

    fn write(&mut self) -> Option<Manifest> {
        self.call(self.service.applied().0, vec![0; 100].into());
        let proposed = self.proposed();
        self.committed(proposed);
        self.ordered()
    }

    fn ordered(&mut self) -> Option<Manifest> {
        self.out.snapshots.pop().map(|order| match order {
            SnapshotOrder::Keep { manifest, .. } => manifest,
            other => panic!("{other:?}"),
        })
    }

    fn report(&mut self, report: SnapshotReport) -> Option<Manifest> {
        self.service.snapshot(Time::ZERO, report, &mut self.out);
        self.ordered()
    }

    fn follower_needs(&mut self, checkpoint: &Manifest, seconds: u64) -> Option<Manifest> {
        let (to, manifest) = (NodeId(2), Box::new(checkpoint.clone()));
        let now = Time::ZERO + Duration::from_secs(seconds);
        let event = Event::SendSnapshot { to, manifest };
        self.service.event(now, event, &mut self.out);
        self.ordered()
    }
}

#[test]
fn a_checkpoint_waits_until_its_commands_are_durable() {
    let mut node = Node::lagging(2);
    assert_eq!((node.write(), node.write()), (None, None));
    let checkpoint = node.write().expect("index 2 is durable");
    assert!(checkpoint.id.is_checkpoint() && checkpoint.index == Index(2));
}

#[test]
fn a_follower_causes_one_full_snapshot_which_does_not_delay_later_checkpoints() {
    let mut node = Node::lagging(0);
    let checkpoint = node.write().expect("one is due");
    assert_eq!(node.report(SnapshotReport::Kept(checkpoint.clone())), None);
    let mut full = node.follower_needs(&checkpoint, 0).expect("it is ordered");
    assert!(full.completes(&checkpoint));
    assert_eq!(node.follower_needs(&checkpoint, 1), None);
    full.size = 1 << 40;
    assert_eq!(node.report(SnapshotReport::Kept(full)), None);
    assert_eq!(node.follower_needs(&checkpoint, 2), None);
    assert!(node.write().is_some_and(|next| next.id.is_checkpoint()));
}

#[test]
fn a_full_snapshot_that_failed_is_repeated_only_after_a_pause() {
    let mut node = Node::lagging(0);
    let checkpoint = node.write().expect("one is due");
    node.report(SnapshotReport::Kept(checkpoint.clone()));
    let full = node.follower_needs(&checkpoint, 0).expect("it is ordered");
    assert_eq!(node.report(SnapshotReport::NotKept(full.id)), None);
    assert_eq!(node.follower_needs(&checkpoint, 1), None);
    assert_eq!(node.follower_needs(&checkpoint, 60), Some(full));
}

/// Regression test: the leader waited for a commit, which needed the follower.
#[test]
fn a_restarted_node_serves_a_follower_while_its_state_is_ahead_of_the_commit_index() {
    let mut before = Node::lagging(0);
    before.call(1, vec![0; 100].into());
    let proposed = before.proposed();
    before.committed(proposed);
    let Some(SnapshotOrder::Keep { manifest, chunks }) = before.out.snapshots.pop() else {
        panic!("a checkpoint is due");
    };
    let (applied, lag) = (Index(9), 0);
    let mut node = Node::with_machine(1, Lagging { applied, lag }, Limits::default());
    let checkpoint = manifest.clone();
    node.report(SnapshotReport::Opened { manifest, chunks });
    let full = node.follower_needs(&checkpoint, 0).expect("it is ordered");
    assert!(full.completes(&checkpoint));
    assert!(!full.id.is_self_contained(), "it must not become a backup");
}
