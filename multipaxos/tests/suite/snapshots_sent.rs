//! Which snapshot a leader sends to a replica that is far behind, and which slots it keeps for it.

use crate::cluster::{Cluster, members};
use consensus_core::{
    Index, Input, NodeId,
    contract::replicated_log::{Event, Manifest, Request, SnapshotId},
};
use multipaxos::Options;
use std::time::Duration;

const MILLISECOND: Duration = Duration::from_millis(1);

/// A leader that sends a snapshot to a replica that has missed everything. The third node has no link to that one.
struct Sending {
    cluster: Cluster,
    leader: u16,
    behind: u16,
    first: Manifest,
}

impl Sending {
    fn start(options: Options) -> Self {
        Self::with_size(options, 0)
    }

    /// Like [`start`](Self::start), with snapshots of `size` bytes.
    fn with_size(options: Options, size: u64) -> Self {
        let mut cluster = Cluster::new(3, options);
        cluster.run(1000 * MILLISECOND);
        let leader = cluster.leaders()[0];
        let behind = if leader == 3 { 2 } else { 3 };
        (1..=3).for_each(|node| cluster.cut(node, behind));
        let first = Manifest {
            id: SnapshotId(0),
            index: Index::ZERO,
            epoch: cluster.status(leader).promised.into(),
            members: members(&[1, 2, 3]),
            coming: Vec::new(),
            size,
        };
        let mut sending = Self {
            cluster,
            leader,
            behind,
            first,
        };
        sending.first = sending.commit(4, "a");
        sending.connect();
        assert_eq!(sending.next_order(), sending.first.index);
        sending
    }

    fn connect(&mut self) {
        self.cluster.heal();
        self.cluster.cut(6 - self.leader - self.behind, self.behind);
    }

    /// Some commands are chosen, and the leader takes a snapshot.
    fn commit(&mut self, count: u32, command: &str) -> Manifest {
        for _ in 0..count {
            self.cluster.propose(self.leader, command);
            self.cluster.run(5 * MILLISECOND);
        }
        let index = self.cluster.status(self.leader).chosen;
        let manifest = Manifest {
            id: SnapshotId(index.0.into()),
            index,
            ..self.first.clone()
        };
        let taken = Request::SnapshotTaken(Box::new(manifest.clone()));
        self.cluster.ask(self.leader, taken);
        manifest
    }

    /// The snapshots that the leader was asked to send to the replica.
    fn orders(&self) -> Vec<Index> {
        let orders = self
            .cluster
            .events(self.leader)
            .filter_map(|event| match event {
                Event::SendSnapshot { to, manifest } if *to == NodeId(self.behind) => {
                    Some(manifest.index)
                }
                _ => None,
            });
        orders.collect()
    }

    fn next_order(&mut self) -> Index {
        let before = self.orders().len();
        for _ in 0..1000 {
            self.cluster.run(5 * MILLISECOND);
            if let Some(order) = self.orders().get(before) {
                return *order;
            }
        }
        panic!("nothing is sent");
    }

    fn moved(&mut self, bytes: u64) {
        let (peer, id) = (NodeId(self.behind), self.first.id);
        let progress = Request::SnapshotProgress { peer, id, bytes };
        self.cluster.ask(self.leader, progress);
    }

    fn failed(&mut self) {
        let (peer, id) = (NodeId(self.behind), self.first.id);
        let failed = Request::SnapshotFailed { peer, id };
        self.cluster.ask(self.leader, failed);
    }
}

fn keeps_nothing() -> Options {
    Options {
        keep_bytes: 0,
        ..Options::default()
    }
}

/// It is too large for the replica's disk, or damaged at the leader: every attempt ends at the same byte.
#[test]
fn a_snapshot_that_fails_twice_at_the_same_byte_gives_way_to_the_next() {
    let mut sending = Sending::start(keeps_nothing());
    sending.moved(100);
    let second = sending.commit(1, "b");
    sending.failed();
    assert_eq!(sending.next_order(), sending.first.index);
    sending.moved(100);
    sending.failed();
    assert_eq!(sending.next_order(), second.index);
}

/// The replica's disk hangs, but it still responds to heartbeats.
#[test]
fn a_transfer_that_stalls_and_fails_once_resumes() {
    let mut sending = Sending::start(keeps_nothing());
    sending.moved(100);
    sending.commit(1, "b");
    assert_eq!(
        sending.next_order(),
        sending.first.index,
        "in case it was lost"
    );
    sending.failed();
    assert_eq!(sending.next_order(), sending.first.index);
}

/// Its link or its machine is down, and the leader has taken the next snapshot.
#[test]
fn a_transfer_resumes_after_an_outage_of_minutes() {
    let mut sending = Sending::start(keeps_nothing());
    sending.moved(100);
    sending.commit(1, "b");
    sending.cluster.cut(sending.leader, sending.behind);
    sending.cluster.run(300_000 * MILLISECOND);
    sending.connect();
    assert_eq!(sending.next_order(), sending.first.index);
}

/// The log is long, so the storage repeatedly asks to reclaim while the replica catches up.
#[test]
fn a_replica_that_has_installed_a_snapshot_gets_the_slots_that_follow() {
    let mut sending = Sending::start(Options {
        append_bytes_max: 1,
        ..keeps_nothing()
    });
    let (leader, behind) = (sending.leader, sending.behind);
    sending.cluster.cut(leader, behind);
    let second = sending.commit(300, "b");
    let received = Request::SnapshotReceived {
        from: NodeId(leader),
        manifest: Box::new(sending.first.clone()),
    };
    sending.cluster.ask(behind, received);
    sending.connect();
    let before = sending.orders();
    for _ in 0..5000 {
        sending.cluster.run(MILLISECOND);
        let last = sending.cluster.written(leader);
        sending.cluster.input(leader, Input::Reclaim(last.next()));
    }
    assert_eq!(sending.orders(), before);
    assert_eq!(sending.cluster.status(behind).chosen, second.index);
    assert_eq!(sending.cluster.status(leader).base, second.index);
}

/// A replica makes no progress while it restores a snapshot.
#[test]
fn the_slots_are_retained_longer_for_a_larger_snapshot() {
    for (size, is_retained) in [(1 << 20, false), (1 << 30, true)] {
        let mut sending = Sending::with_size(keeps_nothing(), size);
        let leader = sending.leader;
        sending.cluster.cut(leader, sending.behind);
        sending.commit(4, "b");
        sending.cluster.run(60_000 * MILLISECOND);
        let last = sending.cluster.written(leader);
        sending.cluster.input(leader, Input::Reclaim(last.next()));
        let base = sending.cluster.status(leader).base;
        assert_eq!(base == sending.first.index, is_retained, "{size} bytes");
    }
}

/// Slots are retained for a snapshot in transfer. Once that reaches its bound, nothing
/// more is retained for that snapshot.
#[test]
fn a_slow_snapshot_does_not_make_the_leaders_log_grow_for_ever() {
    let mut sending = Sending::start(keeps_nothing());
    sending.cluster.cut(sending.leader, sending.behind);
    let command = "c".repeat(1 << 20);
    let mut kept = Vec::new();
    for bytes in 1..=10 {
        let newest = sending.commit(4, &command);
        sending.moved(bytes);
        kept.push(newest.index.0 - sending.cluster.status(sending.leader).base.0);
    }
    let cut = kept.iter().position(|slots| *slots == 0);
    assert!(cut.is_some_and(|cut| (3..7).contains(&cut)), "{kept:?}");
    assert!(kept.iter().skip(5).all(|slots| *slots == 0), "{kept:?}");
}
