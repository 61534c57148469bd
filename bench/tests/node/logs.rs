//! Membership, snapshots and the outcomes of proposals. `List` fails on any entry that is not one
//! of its commands.

use crate::{
    applications::{List, Log},
    cluster::{Cluster, MEMBERS},
};
use consensus_core::{
    NodeId, Token,
    contract::replicated_log::{MemberChange, Membership},
    node::{DropReason, Node},
};

/// Returns a cluster that has committed commands, its leader and a follower.
fn started<P: Log>(options: P::Options, seed: u64) -> (Cluster<P, List>, NodeId, NodeId) {
    let mut cluster = Cluster::new(options, seed, None);
    cluster.complete(3);
    cluster.converge();
    let leader = cluster.node(NodeId(1)).leader().unwrap();
    (cluster, leader, NodeId(leader.0 % 3 + 1))
}

#[track_caller]
fn change<P: Log>(
    cluster: &mut Cluster<P, List>,
    change: MemberChange,
    is_done: impl Fn(Membership) -> bool,
) {
    cluster.run_until("the membership change", |cluster| {
        let nodes = cluster.running.values_mut().map(|(node, _)| node);
        for leader in nodes.filter(|node| node.leader() == Some(node.id())) {
            if leader.committed_members().is_some_and(&is_done) {
                return true;
            }
            leader.change_members(Token(0), [change.clone()]);
        }
        false
    });
}

fn has_dropped<P: Log>(cluster: &Cluster<P, List>, reason: &DropReason) -> bool {
    let mut drops = cluster
        .running
        .values()
        .flat_map(|(node, _)| node.dropped());
    drops.any(|(_, _, other)| other == reason)
}

/// Returns the number of crash points.
fn replace_store<P: Log>(options: P::Options, crash_after: Option<u64>) -> u64 {
    let (mut cluster, leader, lost) = started::<P>(options, 0);
    let store = cluster.replace_store(lost);
    let node = Node::<P, _>::join(lost, &MEMBERS, store, cluster.options.clone()).unwrap();
    let member = node.member();
    assert_eq!(node.committed_members(), None);
    cluster.running.insert(lost, (node, List::default()));
    cluster.complete(2);
    assert!(has_dropped(&cluster, &DropReason::ReceiverReplaced));

    let start = cluster.points.passed.get();
    cluster
        .points
        .fail_at
        .set(crash_after.map(|points| start + points));
    change(&mut cluster, MemberChange::Remove(lost), |members| {
        members.find(lost).is_none()
    });
    change(&mut cluster, MemberChange::AddLearner(member), |members| {
        members.find(lost).is_some()
    });
    change(&mut cluster, MemberChange::Promote(lost), |members| {
        members.voters.len() == 3
    });
    cluster.converge();
    // The new store is now needed for a majority.
    cluster.running.remove(&leader);
    cluster.restart(lost);
    cluster.complete(2);
    cluster.converge();
    cluster.points.passed.get() - start
}

fn a_lost_store_is_replaced_despite_any_crash<P: Log>() {
    replace_store::<P>(P::Options::default(), None);
    for point in 0..replace_store::<P>(P::cheap_changes(), None) {
        replace_store::<P>(P::cheap_changes(), Some(point));
    }
}

fn a_wiped_node_completes_no_quorum<P: Log>() {
    let (mut cluster, leader, wiped) = started::<P>(P::Options::default(), 1);
    cluster.running.clear();
    cluster.replace_store(wiped);
    cluster.restart(wiped);
    cluster.restart(leader);
    cluster.run(500);
    assert!(has_dropped(&cluster, &DropReason::SenderReplaced));
    assert!(
        cluster
            .running
            .values()
            .all(|(node, _)| node.leader().is_none())
    );
}

fn a_deposed_leader_resolves_its_proposals<P: Log>() {
    // With the small limit, the others compact the entries that replace the proposals.
    for (compact_bytes, unknown) in [(u64::MAX, 0), (200, 2)] {
        let (mut cluster, ..) = started::<P>(P::Options::default(), 2);
        cluster.options.compact_bytes = compact_bytes;
        MEMBERS.into_iter().for_each(|id| cluster.restart(id));
        cluster.complete(1);
        cluster.converge();
        let leader = cluster.node(NodeId(1)).leader().unwrap();
        cluster.isolated = Some(leader);
        cluster.submit();
        cluster.run(200);
        assert_eq!(cluster.running[&leader].1.proposals.len(), 2);
        cluster.complete(100);
        cluster.isolated = None;
        cluster.converge();
        assert!(cluster.running[&leader].1.proposals.is_empty());
        assert_eq!(cluster.history.unknown, unknown);
        assert!(cluster.history.reads > 0);
    }
}

fn a_snapshot_carries_only_the_committed_membership<P: Log>() {
    let (mut cluster, leader, behind) = started::<P>(P::Options::default(), 3);
    cluster.isolated = Some(behind);
    cluster.complete(200);
    cluster.run(20);
    // The leader takes a snapshot while it has a change that will never be committed.
    cluster.running.remove(&behind);
    cluster.isolated = Some(leader);
    let (node, list) = cluster.running.get_mut(&leader).unwrap();
    node.change_members(
        Token(0),
        [MemberChange::Remove(NodeId(6 - leader.0 - behind.0))],
    );
    node.snapshot(list.state()).unwrap();
    cluster.run(2);
    cluster.running.retain(|id, _| *id == leader);
    cluster.isolated = None;
    cluster.restart(behind);
    cluster.run(1);
    let restores = cluster.history.restores;
    for _ in 0..1_000 {
        cluster.run(1);
        if cluster.history.restores > restores {
            return assert_eq!(
                cluster
                    .node(behind)
                    .committed_members()
                    .unwrap()
                    .voters
                    .len(),
                3
            );
        }
    }
    panic!("no snapshot arrived");
}

macro_rules! for_both_logs {
    ($($test:ident),*) => {$(
        mod $test {
            #[test]
            fn raft() {
                super::$test::<raft::Raft>();
            }
            #[test]
            fn multipaxos() {
                super::$test::<multipaxos::MultiPaxos>();
            }
        }
    )*};
}
for_both_logs!(
    a_lost_store_is_replaced_despite_any_crash,
    a_wiped_node_completes_no_quorum,
    a_deposed_leader_resolves_its_proposals,
    a_snapshot_carries_only_the_committed_membership
);
