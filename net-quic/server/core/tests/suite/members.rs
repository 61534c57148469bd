//! Membership changes of real nodes under load: nodes join, vote, lead and leave, and nothing acknowledged is
//! lost.

#![allow(clippy::unwrap_used)]

use crate::support::{TIMEOUT, group::Group, load::Load, until, until_port_free};
use consensus_core::{
    DiskId, NodeId,
    runtime::{ManageError, Management},
    storage::{founding::Founding, wal::RealFileSystem},
};
use net_quic::{
    Counter, LinkControl,
    node::{Joins, LogProtocol, Settings},
};
use std::{fs, time::Duration};

async fn a_group_is_replaced_node_by_node<A: LogProtocol>(options: A::Options) {
    let mut group = Group::<A>::of_three(options).await;
    let operator = group.operator.clone();
    let load = Load::start(&group.client);
    load.wait_for_operations(200).await;

    // Requests that are impossible or too early are rejected with their reason.
    let unknown_node_result = operator.promote(NodeId(9), TIMEOUT).await;
    assert_eq!(unknown_node_result, Err(ManageError::Impossible));
    let disk = group.format(4);
    let address = ([127, 0, 0, 1], 9).into();
    let unreachable_member = net_quic::member(NodeId(4), disk, address);
    group.add_learner(unreachable_member).await;
    // An election may take the whole time of an attempt.
    let (no_leader_error, mut attempts) = (Err(ManageError::NotLeader(None)), 0..100);
    let early_promotion_result = loop {
        let early_promotion_result = operator.promote(NodeId(4), Duration::from_millis(100)).await;
        if early_promotion_result != no_leader_error || attempts.next().is_none() {
            break early_promotion_result;
        }
    };
    assert!(
        matches!(
            early_promotion_result,
            Err(ManageError::NotCaughtUp(NodeId(4)) | ManageError::Unknown)
        ),
        "{early_promotion_result:?}"
    );
    group.make_leader(1).await;
    let follower_response = group.nodes[&2].handle().remove(NodeId(4), TIMEOUT).await;
    assert!(matches!(follower_response, Err(ManageError::NotLeader(_))), "{follower_response:?}");
    group.remove(4).await;

    // A new node is started first, then added; it catches up, and votes.
    let address = group.join(4, Joins::New, None).await;
    let member = net_quic::member(NodeId(4), disk, address);
    group.add_learner(member).await;
    group.promote(4).await;
    // The response comes from the leader; the new node learns of it one message later.
    until("it votes, and applies the same entries as the others", || {
        let applied_count =
            |id| group.nodes[&id].counts().iter().find(|(name, _)| *name == "applied");
        let is_applying =
            applied_count(4).zip(applied_count(2)).is_some_and(|(applied_at_4, applied_at_2)| {
                applied_at_4.1 > 0 && applied_at_4.1 + 5000 > applied_at_2.1
            });
        let membership = group.nodes[&4].group();
        is_applying && membership.is_some_and(|membership| membership.is_voter(NodeId(4)))
    })
    .await;

    // The leader removes itself: it steps down, and the others elect another.
    let leader = NodeId(1);
    group.make_leader(leader.0).await;
    group.remove(leader.0).await;
    until("another leads", || {
        group.leader().is_some_and(|current_leader| current_leader != leader)
    })
    .await;
    load.wait_for_operations(50).await;
    group.stop(leader.0).await;
    until("no node dials it any more", || {
        let mut nodes = group.nodes.values();
        nodes.all(|node| {
            node.group().is_some_and(|known_membership| known_membership.member(leader).is_none())
        })
    })
    .await;
    group.make_leader(4).await;
    load.wait_for_operations(50).await;

    // A leader that joined later can be removed like any other, and comes back like a new node.
    group.remove(4).await;
    load.wait_for_operations(50).await;
    let member = net_quic::member(NodeId(4), disk, address);
    group.add_learner(member).await;
    group.promote(4).await;

    // Two of three are left, one of them the new node: its vote and its disk count.
    let other_node = *group.nodes.keys().find(|id| **id != 4).unwrap();
    group.stop(other_node).await;
    load.wait_for_operations(50).await;
    group.stop(4).await;

    // The same node number with another disk is not the member: the others reject its connections.
    fs::rename(group.directory.data(NodeId(4)), group.directory.scratch("kept")).unwrap();
    group.format(4);
    group.join(4, Joins::New, Some(address)).await;
    let remaining_node = *group.nodes.keys().find(|id| **id != 4).unwrap();
    until("it is turned away", || {
        group.nodes[&remaining_node].stats().count(Counter::OtherDisk) > 0
            || group.nodes[&4].stats().count(Counter::OtherDisk) > 0
    })
    .await;
    group.stop(4).await;
    fs::remove_dir_all(group.directory.data(NodeId(4))).unwrap();
    fs::rename(group.directory.scratch("kept"), group.directory.data(NodeId(4))).unwrap();
    group.join(4, Joins::New, Some(address)).await;
    load.wait_for_operations(50).await;
    load.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_raft_group_is_replaced_node_by_node_under_load() {
    a_group_is_replaced_node_by_node::<raft::Raft>(raft::Options {
        keep_bytes: 0,
        snapshot_bytes: 64 << 10,
        ..raft::Options::default()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_multipaxos_group_is_replaced_node_by_node_under_load() {
    a_group_is_replaced_node_by_node::<multipaxos::MultiPaxos>(multipaxos::Options {
        keep_bytes: 0,
        snapshot_bytes: 64 << 10,
        alpha: 64,
        ..multipaxos::Options::default()
    })
    .await;
}

/// A node that lost its disk returns under the same ID with a new disk. The group continues without
/// it, adds it as a learner, and counts its vote only once it has caught up.
async fn a_lost_disk_is_replaced<A: LogProtocol>(options: A::Options, specifies_disk_id: bool) {
    let mut group = Group::<A>::of_three(options).await;
    let operator = group.operator.clone();
    let load = Load::start(&group.client);
    load.wait_for_operations(200).await;
    let address = group.initial_members[&NodeId(2)];
    group.stop(2).await;
    fs::remove_dir_all(group.directory.data(NodeId(2))).unwrap();
    load.wait_for_operations(50).await;

    let disk = Some(group.format(2)).filter(|_| specifies_disk_id).unwrap_or_default();
    let member = net_quic::member(NodeId(2), disk, address);
    let admission_index = group.readmit(member.clone()).await;
    // Adding the node again fails, because it is now a member.
    let duplicate_add_result = operator.add_learner(member, TIMEOUT).await;
    assert_eq!(duplicate_add_result, Err(ManageError::Impossible));
    group.join(2, Joins::Again(admission_index), Some(address)).await;
    group.promote(2).await;

    until("everybody knows the new disk", || {
        let membership = group.nodes[&1].group();
        let membership = membership.filter(|membership| membership.index > admission_index);
        membership.is_some_and(|membership| {
            membership.member(NodeId(2)).is_some_and(|node_2| node_2.disk == disk)
        })
    })
    .await;
    group.stop(3).await;
    load.wait_for_operations(50).await;
    // The node is also accepted after a restart, because its log now contains its membership.
    group.stop(2).await;
    group.join(2, Joins::Again(admission_index), Some(address)).await;
    load.wait_for_operations(50).await;
    load.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_lost_disk_of_a_raft_group_is_replaced() {
    a_lost_disk_is_replaced::<raft::Raft>(raft::Options::default(), true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_may_be_readmitted_with_any_disk() {
    a_lost_disk_is_replaced::<raft::Raft>(raft::Options::default(), false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_lost_disk_of_a_multipaxos_group_is_replaced() {
    a_lost_disk_is_replaced::<multipaxos::MultiPaxos>(multipaxos::Options::default(), true).await;
}

/// Regression test: a node that had seen the old disk since its own start rejected the new one
/// permanently, unless they had connected while it was a learner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_follower_accepts_a_readmitted_disk_that_was_promoted_before_they_met() {
    let mut group = Group::<raft::Raft>::of_three(raft::Options::default()).await;
    let (node_2, address) = (NodeId(2), group.initial_members[&NodeId(2)]);
    until("the first node has kept the disk of the second", || {
        let bootstrap_record =
            Founding::read(&RealFileSystem, &group.directory.data(NodeId(1))).unwrap();
        bootstrap_record
            .is_some_and(|bootstrap_record| bootstrap_record.disks.contains_key(&node_2))
    })
    .await;
    group.make_leader(3).await;
    group.stop(2).await;
    fs::remove_dir_all(group.directory.data(NodeId(2))).unwrap();
    group.format(2);
    let member_with_any_disk = net_quic::member(node_2, DiskId::default(), address);
    let admission_index = group.readmit(member_with_any_disk).await;

    let link = LinkControl::new(1);
    link.command("cut 1").unwrap();
    until_port_free(address).await;
    let rejoin_with_cut_link = |settings: &mut Settings<_>| {
        (settings.joins, settings.link) = (Joins::Again(admission_index), Some(link.clone()));
    };
    group.start(2, rejoin_with_cut_link).await;
    // A busy machine may have made the first node the leader, which cannot reach the second.
    let knows_promotion = |node: u16| {
        let membership = group.nodes[&node].group();
        membership.is_some_and(|membership| membership.is_settled && membership.is_voter(node_2))
    };
    for _ in 0..30 {
        if knows_promotion(3) {
            break;
        }
        group.make_leader(3).await;
        let _ = group.operator.promote(node_2, TIMEOUT / 30).await;
    }
    until("the first node knows that the second votes", || knows_promotion(1)).await;
    link.command("heal").unwrap();
    group.stop(3).await;
    let load = Load::start(&group.client);
    load.wait_for_operations(50).await;
    load.stop_and_check().await;
}

/// The first node was down while the group grew. It and the blank disk are a majority of the members that it knows: it was elected,
/// and served without all that had been committed meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_that_is_far_behind_is_not_elected_by_a_blank_disk() {
    let mut group = Group::<raft::Raft>::of_three(raft::Options::default()).await;
    let initial_members = group.initial_members.clone();
    until("the first node has kept the disk of the third", || {
        let bootstrap_record =
            Founding::read(&RealFileSystem, &group.directory.data(NodeId(1))).unwrap();
        bootstrap_record
            .is_some_and(|bootstrap_record| bootstrap_record.disks.contains_key(&NodeId(3)))
    })
    .await;
    group.stop(1).await;
    group.add_voters(4..=5).await;
    group.stop(3).await;
    fs::remove_dir_all(group.directory.data(NodeId(3))).unwrap();
    let member = net_quic::member(NodeId(3), group.format(3), initial_members[&NodeId(3)]);
    let admission_index = group.readmit(member).await;
    let later_members = [4, 5].map(|id| (id, group.nodes[&id].address()));
    for id in [2, 4, 5] {
        group.stop(id).await;
    }

    let third_address = Some(initial_members[&NodeId(3)]);
    group.join(3, Joins::Again(admission_index), third_address).await;
    group.join(1, Joins::Founds, Some(initial_members[&NodeId(1)])).await;
    let rejection_count = || group.nodes[&1].stats().count(Counter::OtherDisk);
    until("it is turned away, or has voted", || rejection_count() > 2 || group.leader().is_some())
        .await;
    assert_eq!(group.leader(), None);

    // Once the third node has caught up, the first one accepts it although its own log names no
    // disk.
    group.stop(1).await;
    group.join(2, Joins::Founds, Some(initial_members[&NodeId(2)])).await;
    for (id, address) in later_members {
        group.join(id, Joins::New, Some(address)).await;
    }
    group.promote(3).await;
    group.make_leader(3).await;
    group.join(1, Joins::Founds, Some(initial_members[&NodeId(1)])).await;
    until("the first node has caught up", || {
        group.nodes[&1].group().is_some_and(|membership| membership.index > admission_index)
    })
    .await;
}

/// The first node's log lists a disk that the fourth has since lost. Regression test: it rejected
/// the new disk while the fourth node led, so there was no leader if only that node could be
/// elected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier: too slow without optimization"]
async fn a_node_that_is_behind_follows_a_leader_whose_earlier_disk_it_knows() {
    let mut group = Group::<raft::Raft>::of_three(raft::Options::default()).await;
    let node_4 = NodeId(4);
    group.add_voters(4..=4).await;
    until("the first node knows the fourth", || {
        group.nodes[&1].group().is_some_and(|membership| membership.is_voter(node_4))
    })
    .await;
    let address = group.nodes[&4].address();
    group.stop(1).await;
    group.remove(4).await;
    group.stop(4).await;
    fs::remove_dir_all(group.directory.data(NodeId(4))).unwrap();
    let member = net_quic::member(node_4, group.format(4), address);
    let admission_index = group.readmit(member).await;
    group.join(4, Joins::Again(admission_index), Some(address)).await;
    group.promote(4).await;
    group.make_leader(4).await;

    let first_address = group.initial_members[&NodeId(1)];
    group.join(1, Joins::Founds, Some(first_address)).await;
    until("the first node has caught up", || {
        group.nodes[&1].group().is_some_and(|membership| membership.index > admission_index)
    })
    .await;
}
