//! Which snapshot a leader offers to a follower that is far behind, and which log it keeps for it. Node 1 leads, and node 3
//! has missed everything.

use crate::cluster::{Group, Node, NodeExt as _, config};
use consensus_core::{
    Epoch, Index, Input, NodeId, Protocol as _,
    contract::replicated_log::{Event, Manifest, Request, SnapshotId},
    log::Commands,
};
use raft::{Message, Timer};

const MIB: usize = 1 << 20;
const BEHIND: NodeId = NodeId(3);

/// Node 1 takes this snapshot and offers it to node 3.
fn offered() -> (Group, Manifest) {
    let start = |node| {
        let mut config = config(node, 3);
        config.keep_bytes = 0;
        Node::with(config, [])
    };
    let mut group = Group((1..=3).map(start).collect());
    group.stand(1);
    group.settle(|_, _| {});
    let manifest = commit(&mut group, 3);
    assert_eq!(next_offer(&mut group), manifest.index);
    (group, manifest)
}

/// Nodes 1 and 2 commit `count` entries of 1 MiB, and node 1 takes a snapshot. Messages to node 3
/// are lost.
fn commit(group: &mut Group, count: u64) -> Manifest {
    for _ in 0..count {
        group.node(1).propose(Commands::one(&[0; MIB]));
        for _ in 0..4 {
            for from in [1, 2] {
                let mut sent = group.node(from).take_sent();
                sent.retain(|(to, _)| *to != BEHIND);
                for (to, message) in sent {
                    group.node(to.0).receive(from, message);
                }
            }
        }
    }
    let committed = group.node(1).protocol.status().commit;
    group.node(1).snapshot(committed, Epoch::of_term(1))
}

/// A heartbeat round in which every message arrives.
fn heartbeat(group: &mut Group) {
    group.node(1).batch([Input::Timer(Timer::Heartbeat)]);
    group.settle(|_, _| {});
}

/// The snapshots that node 3 was offered since this was last called.
fn offers(group: &mut Group) -> Vec<Index> {
    let told = std::mem::take(&mut group.node(1).events);
    let offers = told.into_iter().filter_map(|event| match event {
        Event::SendSnapshot { to, manifest } if to == BEHIND => Some(manifest.index),
        _ => None,
    });
    offers.collect()
}

/// The snapshot that node 3 is offered within the next heartbeat rounds.
fn next_offer(group: &mut Group) -> Index {
    offers(group);
    for _ in 0..10 {
        heartbeat(group);
        if let Some(offer) = offers(group).first() {
            return *offer;
        }
    }
    panic!("nothing is offered");
}

fn moved(group: &mut Group, id: SnapshotId, bytes: u64) {
    let peer = BEHIND;
    let progress = Request::SnapshotProgress { peer, id, bytes };
    group.node(1).batch([Input::Request(progress)]);
}

fn failed(group: &mut Group, id: SnapshotId) {
    let failed = Request::SnapshotFailed { peer: BEHIND, id };
    group.node(1).batch([Input::Request(failed)]);
}

/// It is too large for the follower's disk, or damaged at the leader: every attempt ends at the same byte.
#[test]
fn a_snapshot_that_fails_twice_at_the_same_byte_gives_way_to_the_next() {
    let (mut group, first) = offered();
    moved(&mut group, first.id, 100);
    let second = commit(&mut group, 1);
    failed(&mut group, first.id);
    assert_eq!(next_offer(&mut group), first.index);
    moved(&mut group, first.id, 200);
    failed(&mut group, first.id);
    assert_eq!(next_offer(&mut group), first.index, "it got further");
    // From the beginning.
    for bytes in [50, 200] {
        moved(&mut group, first.id, bytes);
    }
    failed(&mut group, first.id);
    assert_eq!(next_offer(&mut group), second.index);
}

/// The follower's disk hangs, but it still responds to heartbeats.
#[test]
fn a_transfer_that_stalls_and_fails_once_resumes() {
    let (mut group, first) = offered();
    moved(&mut group, first.id, 100);
    commit(&mut group, 1);
    for _ in 0..25 {
        heartbeat(&mut group);
    }
    assert_eq!(offers(&mut group), [first.index], "in case it was lost");
    failed(&mut group, first.id);
    assert_eq!(next_offer(&mut group), first.index);
}

/// The host reports that the node is lost, and the driver that the transfer has failed.
#[test]
fn one_outage_is_one_failure() {
    let (mut group, first) = offered();
    moved(&mut group, first.id, 100);
    commit(&mut group, 1);
    group.node(1).batch([Input::Unreachable(BEHIND)]);
    failed(&mut group, first.id);
    assert_eq!(next_offer(&mut group), first.index);
}

/// Its link or its machine is down, and the leader has taken the next snapshot.
#[test]
fn a_transfer_resumes_after_an_outage_of_minutes() {
    let (mut group, first) = offered();
    moved(&mut group, first.id, 100);
    commit(&mut group, 1);
    // Five minutes.
    for _ in 0..6000 {
        group.node(1).batch([Input::Timer(Timer::Heartbeat)]);
        group.node(1).take_sent();
    }
    assert_eq!(next_offer(&mut group), first.index);
}

/// The log is long, so the storage asks to reclaim as soon as the snapshot has arrived.
#[test]
fn a_follower_that_has_installed_a_snapshot_gets_the_log_that_follows() {
    let (mut group, first) = offered();
    let second = commit(&mut group, 6);
    let manifest = Box::new(Manifest {
        members: config(3, 3).members,
        ..first.clone()
    });
    let from = NodeId(1);
    let received = Request::SnapshotReceived { from, manifest };
    group.node(3).batch([Input::Request(received)]);
    for (to, message) in group.node(3).take_sent() {
        assert!(matches!(message, Message::Appended { matched, .. } if matched == first.index));
        group.node(to.0).receive(3, message);
    }
    let reclaim = |group: &mut Group| {
        let (last, _) = group
            .node(1)
            .disk
            .last_key_value()
            .expect("something is written");
        let input = Input::Reclaim(last.next());
        group.node(1).batch([input]);
    };
    reclaim(&mut group);
    assert_eq!(group.node(1).protocol.status().base, first.index);
    // The driver reports a failure some seconds after a snapshot has arrived.
    failed(&mut group, first.id);
    reclaim(&mut group);
    for _ in 0..10 {
        heartbeat(&mut group);
    }
    assert_eq!(offers(&mut group), []);
    assert_eq!(group.node(3).protocol.status().commit, second.index);
    reclaim(&mut group);
    assert_eq!(group.node(1).protocol.status().base, second.index);
}

/// The entries after a snapshot in transfer are retained in memory. Once that reaches its bound,
/// nothing more is retained for that snapshot.
#[test]
fn a_slow_snapshot_does_not_make_the_leaders_log_grow_for_ever() {
    let (mut group, first) = offered();
    let mut lengths = Vec::new();
    for bytes in 1..=10 {
        commit(&mut group, 4);
        moved(&mut group, first.id, bytes);
        lengths.push(group.node(1).protocol.status().log_bytes);
    }
    let most = lengths.iter().max().copied().unwrap_or_default();
    assert!(((8 * MIB)..(24 * MIB)).contains(&most), "{lengths:?}");
    let after = lengths.iter().skip_while(|length| **length < most).skip(1);
    let after: Vec<_> = after.collect();
    assert!(after.len() > 2, "{lengths:?}");
    assert!(after.iter().all(|length| **length < 4 * MIB), "{lengths:?}");
}
