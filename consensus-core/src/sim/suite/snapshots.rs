//! Tests of which snapshot the leader of a replicated log offers to a lagging follower, and which
//! entries it retains meanwhile. The `options` must retain no entries that a snapshot covers, and
//! have a heartbeat interval of 50 ms.

use super::replicated_log::{LogProtocol, empty_manifest, log_view, start_and_elect};
use crate::{
    Index, Input, NodeId,
    contract::replicated_log::{Event, LogView, Manifest, Member, Request},
    log::Commands,
    sim::manual_cluster::Cluster,
};
use alloc::{boxed::Box, vec, vec::Vec};
use core::{mem, time::Duration};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
const MIB: usize = 1 << 20;

/// A leader that has offered a snapshot to a follower. The test plays the driver, which moves the
/// bytes. The third node has no link to the follower.
#[non_exhaustive]
pub struct Transfer<A: LogProtocol> {
    /// The three nodes.
    pub cluster: Cluster<A>,
    /// The sender.
    pub leader: u16,
    /// The receiver, which has missed all commands.
    pub follower: u16,
    /// The snapshot that was offered first.
    pub first: Manifest,
}

impl<A: LogProtocol> Transfer<A> {
    /// Starts a cluster whose snapshots have `snapshot_bytes` bytes, and runs it until the first offer.
    pub fn start(options: &A::Options, snapshot_bytes: u64) -> Self {
        let (mut cluster, leader, follower) = start_and_elect::<A>(options);
        // The snapshots are invented, and a history would keep every payload alive.
        (cluster.invariants, cluster.keeps_history) = (None, false);
        (1..=3).for_each(|node| cluster.cut(node, follower));
        let mut first_snapshot = empty_manifest(&cluster[leader].protocol);
        let member = |node| Member {
            node: NodeId(node),
            disk: Default::default(),
            context: Default::default(),
        };
        (first_snapshot.members.voters, first_snapshot.size) =
            ((1..=3).map(member).collect(), snapshot_bytes);
        let mut transfer = Self { cluster, leader, follower, first: first_snapshot };
        transfer.first = transfer.commit(4, 1);
        transfer.connect();
        assert_eq!(transfer.next_offer(), transfer.first.index);
        transfer
    }

    /// Restores the link between the leader and the follower.
    pub fn connect(&mut self) {
        let third_node = 6 - self.leader - self.follower;
        self.cluster.heal();
        self.cluster.cut(third_node, self.follower);
    }

    /// Cuts that link.
    pub fn disconnect(&mut self) {
        self.cluster.cut(self.leader, self.follower);
    }

    /// Commits `count` commands of `command_bytes` each, and takes a snapshot at the leader.
    pub fn commit(&mut self, command_count: u32, command_bytes: usize) -> Manifest {
        for _ in 0..command_count {
            let (token, commands) = (None, Commands::one(&vec![0; command_bytes]));
            self.request(Request::Propose { token, commands });
            self.cluster.run(HEARTBEAT_INTERVAL / 10);
        }
        let mut manifest = empty_manifest(&self.cluster[self.leader].protocol);
        (manifest.members, manifest.size) = (self.first.members.clone(), self.first.size);
        self.request(Request::SnapshotTaken(Box::new(manifest.clone())));
        manifest
    }

    fn request(&mut self, request: Request) {
        self.cluster.ask(self.leader, request);
    }

    /// The log of a node.
    pub fn log(&self, node: u16) -> LogView {
        log_view(&self.cluster[node].protocol)
    }

    /// The snapshots that were offered since the last call.
    pub fn take_offers(&mut self) -> Vec<Index> {
        let events = mem::take(&mut self.cluster.node(self.leader).events);
        let offers = events.into_iter().filter_map(|event| match event {
            Event::SendSnapshot { to, manifest } if to.0 == self.follower => Some(manifest.index),
            _ => None,
        });
        offers.collect()
    }

    /// The next snapshot that is offered. Panics if that takes more than ten heartbeats.
    pub fn next_offer(&mut self) -> Index {
        self.take_offers();
        self.await_offers(10 * HEARTBEAT_INTERVAL)[0]
    }

    /// Runs until there are offers to take.
    fn await_offers(&mut self, timeout: Duration) -> Vec<Index> {
        let deadline = self.cluster.now + timeout;
        loop {
            let offers = self.take_offers();
            if !offers.is_empty() {
                return offers;
            }
            assert!(self.cluster.now < deadline, "no snapshot is offered");
            self.cluster.run(HEARTBEAT_INTERVAL / 10);
        }
    }

    /// Reports that the first snapshot has arrived up to the offset `offset`.
    pub fn progress(&mut self, offset: u64) {
        let (peer, id) = (NodeId(self.follower), self.first.id);
        self.request(Request::SnapshotProgress { peer, id, bytes: offset });
    }

    /// Reports that the transfer of the first snapshot has failed.
    pub fn fail(&mut self) {
        let (peer, id) = (NodeId(self.follower), self.first.id);
        self.request(Request::SnapshotFailed { peer, id });
    }

    /// Hands the first snapshot to the follower.
    pub fn complete(&mut self) {
        let (from, manifest) = (NodeId(self.leader), Box::new(self.first.clone()));
        let request = Request::SnapshotReceived { from, manifest };
        self.cluster.ask(self.follower, request);
    }

    /// Asks the leader to reclaim its whole log. Returns its last compacted entry.
    pub fn reclaim(&mut self) -> Index {
        let last_lsn = self.cluster[self.leader].last();
        self.cluster.input(self.leader, Input::Reclaim(last_lsn.next()));
        self.log(self.leader).base
    }
}

/// The snapshot is too large for the follower's disk, or damaged at the leader.
pub fn a_snapshot_that_fails_twice_at_the_same_byte_gives_way_to_the_next<A: LogProtocol>(
    options: &A::Options,
) {
    for offsets in [&[100][..], &[100, 200]] {
        let mut transfer = Transfer::<A>::start(options, 0);
        transfer.progress(100);
        let second_snapshot = transfer.commit(1, MIB);
        for offset in offsets {
            transfer.progress(*offset);
            transfer.fail();
            assert_eq!(transfer.next_offer(), transfer.first.index, "{offset}");
        }
        // This attempt starts from the beginning, and gets no further than the last one.
        transfer.progress(50);
        transfer.progress(offsets[offsets.len() - 1]);
        transfer.fail();
        assert_eq!(transfer.next_offer(), second_snapshot.index);
    }
}

/// The follower's disk hangs, but it still responds to heartbeats. If offers wait for requests
/// of the follower, `backoff` is the longest pause between those.
pub fn a_transfer_that_stalls_and_fails_once_resumes<A: LogProtocol>(
    options: &A::Options,
    backoff: Duration,
) {
    let mut transfer = Transfer::<A>::start(options, 0);
    transfer.progress(100);
    transfer.commit(1, MIB);
    transfer.cluster.run(25 * HEARTBEAT_INTERVAL);
    // The offer is repeated in case it was lost.
    assert_eq!(transfer.await_offers(backoff), [transfer.first.index]);
    transfer.fail();
    let offers = transfer.await_offers(10 * HEARTBEAT_INTERVAL + backoff);
    assert_eq!(offers, [transfer.first.index]);
}

/// The follower's link or machine is down, and the leader has taken the next snapshot.
pub fn a_transfer_resumes_after_an_outage_of_minutes<A: LogProtocol>(options: &A::Options) {
    let mut transfer = Transfer::<A>::start(options, 0);
    transfer.progress(100);
    transfer.commit(1, MIB);
    transfer.disconnect();
    transfer.cluster.run(Duration::from_secs(300));
    transfer.connect();
    assert_eq!(transfer.next_offer(), transfer.first.index);
}

/// The leader retains about 16 MiB of entries after a snapshot in transfer, and then none.
pub fn a_slow_snapshot_does_not_make_the_leaders_log_grow_for_ever<A: LogProtocol>(
    options: &A::Options,
) {
    let mut transfer = Transfer::<A>::start(options, 0);
    transfer.disconnect();
    let (mut retained_entry_counts, mut retained_bytes) = (Vec::new(), Vec::new());
    for offset in 1..=10 {
        let newest_snapshot = transfer.commit(4, MIB);
        transfer.progress(offset);
        let log = transfer.log(transfer.leader);
        retained_entry_counts.push(newest_snapshot.index.0 - log.base.0);
        retained_bytes.push(log.bytes);
    }
    let retaining_round_count =
        retained_entry_counts.iter().take_while(|count| **count > 0).count();
    assert!((3..=5).contains(&retaining_round_count), "{retained_entry_counts:?}");
    assert_eq!(
        retained_entry_counts[retaining_round_count..].iter().max(),
        Some(&0),
        "{retained_entry_counts:?}"
    );
    let peak_bytes = retained_bytes[retaining_round_count - 1];
    assert_eq!(retained_bytes.iter().max(), Some(&peak_bytes), "{retained_bytes:?}");
    assert!((8 * MIB..24 * MIB).contains(&peak_bytes), "{retained_bytes:?}");
    assert!(
        retained_bytes[retaining_round_count..].iter().max() < Some(&(4 * MIB)),
        "{retained_bytes:?}"
    );
}
